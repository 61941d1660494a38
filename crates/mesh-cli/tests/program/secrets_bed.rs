//! A mesh whose secrets are given and taken away, without a server.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Output;

use mesh_control::compose::{Composition, More, Source};
use mesh_control::secrets::{Method, SecretStore, State};
use mesh_core::credential::Credential;
use mesh_core::name::UserName;
use mesh_core::time::Timestamp;
use mesh_tests::servers::Certificate;

use super::{Folder, program, text};

pub(crate) const MESH: &str = "\
nodes = [{ name = 'n1' }]
people = [{ name = 'ada', tools = [] }, { name = 'bob', administrator = true }]
[[assignments]]
module = 'mail'
manifest = 'mail.toml'
nodes = ['n1']
";
pub(crate) const MAIL: &str = "name = 'mail'\nversion = '1'\nemits = ['sent']\n";

/// A mesh whose modules have secrets already, and its bus's folder, from which no server runs.
pub(crate) struct Bed {
    pub(crate) folder: Folder,
    pub(crate) certificate: Certificate,
    /// All that was printed.
    pub(crate) shown: String,
}

impl Bed {
    pub(crate) fn new(name: &str, bus: &str) -> Self {
        let folder = Folder::new(name);
        folder.write("mesh.toml", format!("{MESH}[bus]\n{bus}\n"));
        folder.write("mail.toml", MAIL);
        let certificate = Certificate::local().unwrap();
        folder.write("bus/tls/cert.pem", certificate.cert_pem());
        let bed = Self { folder, certificate, shown: String::new() };
        let composition = bed.composition();
        let users = composition.users().iter().map(|user| user.name());
        let users = users.filter(|user| !user.starts_with("person."));
        let users: Vec<UserName> = users.map(|user| user.parse().unwrap()).collect();
        let mut store = SecretStore::create(bed.path("store"), "a test").unwrap();
        let method = Method::of(composition.bus());
        for minted in store.ensure(&users, method, Timestamp::UNIX_EPOCH).unwrap() {
            store.handed_over(minted.user(), &[]).unwrap();
        }
        bed
    }

    pub(crate) fn composition(&self) -> Composition {
        let text = fs::read_to_string(self.path("mesh.toml")).unwrap();
        let mesh = Source { file: "mesh.toml", text: &text };
        let mail = Source { file: "mail.toml", text: MAIL };
        Composition::of(mesh, &[mail], &More::default()).unwrap()
    }

    pub(crate) fn path(&self, name: &str) -> std::path::PathBuf {
        self.folder.0.join(name)
    }

    pub(crate) fn run(&mut self, command: &str) -> Output {
        let run = program().current_dir(&self.folder.0).args(command.split(' ')).output().unwrap();
        self.shown.push_str(&text(&run.stdout));
        self.shown.push_str(&text(&run.stderr));
        run
    }

    pub(crate) fn good(&mut self, command: &str) -> String {
        let run = self.run(command);
        assert_eq!(run.status.code(), Some(0), "{command}: {}", text(&run.stderr));
        assert_eq!(text(&run.stderr), "", "{command}");
        text(&run.stdout)
    }

    pub(crate) fn refused(&mut self, command: &str) -> String {
        let run = self.run(command);
        assert_eq!(run.status.code(), Some(2), "{command}: {}", text(&run.stdout));
        assert_eq!(text(&run.stdout), "", "{command}");
        text(&run.stderr)
    }

    pub(crate) fn operator(&mut self, rest: &str) -> String {
        self.good(&operator(rest))
    }

    pub(crate) fn composed(&self) -> String {
        fs::read_to_string(self.path("bus/nats-server.conf")).unwrap_or_default()
    }

    pub(crate) fn state(&self, user: &str) -> Option<State> {
        let store = SecretStore::open(self.path("store"), "a test").unwrap();
        store.record(user).map(|record| record.state)
    }
}

/// A verb with the places that each needs.
pub(crate) fn operator(rest: &str) -> String {
    // Who takes away reads no file of the mesh's.
    let mesh = if rest.starts_with("revoke") { "" } else { " --mesh mesh.toml" };
    format!("operator {rest}{mesh} --store store --bus bus")
}

pub(crate) fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().permissions().mode() & 0o7777
}

pub(crate) fn password(path: &Path) -> String {
    let credential = Credential::parse(fs::read(path).unwrap()).unwrap();
    let login = credential.url().server().unwrap().login().unwrap();
    login.password().expose().to_owned()
}
