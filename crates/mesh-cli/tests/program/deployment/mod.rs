//! Tests of the commands that operate a mesh, and their fixture.
#![allow(clippy::panic, clippy::future_not_send, reason = "test helpers")]

mod access;
mod access_sequences;
mod adoption;
mod brokers;
mod bus;
mod client;
mod cluster;
mod credential;
mod federation;
mod first_mesh;
mod formats;
mod from_url;
#[cfg(target_os = "linux")]
mod kubernetes;
mod leaked_keys;
mod perm;
mod plane;
mod rabbitmq;
mod running_server;
mod standalone;
mod supervisor;
mod up;

use std::cell::RefCell;
use std::fs::{self, File, Permissions};
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use mesh_core::credential::{Credential, Login};
use mesh_core::port::{Connection, ErrorKind, TransportError};
use mesh_secrets::{SecretStore, State};
use mesh_server::dir::BusDir;
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::nats::find_program;
use mesh_tests::servers::{Certificate, Port};
use mesh_tests::wait::{block_until, poll_every, wait, wait_until};
use mesh_transport_nats::{CredentialProvider, NatsOptions, connect};
use rustix::process::{Pid, Signal, getpgid, kill_process};
use serde_json::Value;

use crate::{program, text};

const TIMEOUT: Duration = Duration::from_secs(60);
const ADA: &str = "{ name = 'ada', tools = [] }, ";
const MAIL_ASSIGNMENT: &str = "{ module = 'mail', manifest = 'mail.toml', nodes = ['n1'] }";
const MAIL: &str =
    "name = 'mail'\nversion = '1'\nemits = ['sent', 'lost']\nconsumes = ['mail.sent']\n";
const MAIL_FILE: &str = "creds/n1.mail.json";

const ADA_FILE: &str = "creds/person.ada.json";
const APPLY: &str = "apply --yes";
const INSTALL: &str = "apply --yes --first-install";
const ISSUE: &str = "operator issue";
const ROTATE: &str = "credential rotate";
const REVOKE: &str = "credential revoke";
const RESTORE: &str = "credential restore";
const LIST: &str = "credential list";

/// Asserts that a text contains every given substring.
macro_rules! assert_contains {
    ($text:expr, $($part:expr),+) => {{
        let text = $text;
        $(assert!(text.contains($part), "expected {:?} in:\n{text}", $part);)+
    }};
}
use assert_contains;

/// A temporary directory with the files of a one-module mesh and a certificate.
struct Project {
    dir: tempfile::TempDir,
    certificate: Certificate,
    ports: [Port; 2],
    /// Everything that the commands have printed.
    output: RefCell<String>,
}

impl Project {
    fn empty() -> Self {
        schedule::declare(Weight::Normal);
        Self {
            dir: tempfile::tempdir().unwrap(),
            certificate: Certificate::local().unwrap(),
            ports: [(); 2].map(|()| Port::reserve().unwrap()),
            output: RefCell::default(),
        }
    }

    /// Creates the files. `extra` is appended to the mesh file's `[bus]` table.
    fn new(extra: &str) -> Self {
        let project = Self::empty();
        let [listen, monitor] = project.ports.each_ref().map(Port::address);
        project.write(
            "mesh.toml",
            format!(
                "credentials = 'creds'\nnodes = [{{ name = 'n1', builder = true }}]\n\
             people = [{ADA}{{ name = 'bob', tools = [] }}]\n\
             assignments = [{MAIL_ASSIGNMENT}]\n\
             [bus]\nlisten = '{listen}'\nmonitor = '{monitor}'\n{extra}\n"
            ),
        );
        project.write("mail.toml", MAIL);
        project.write(".mesh/bus/tls/cert.pem", project.certificate.cert_pem());
        project.write(".mesh/bus/tls/key.pem", project.certificate.key_pem());
        project
    }

    /// Creates the files and applies them, with the credentials in `creds`.
    fn composed(extra: &str) -> Self {
        let project = Self::new(extra);
        project.ok(&[APPLY]);
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
        self.chmod(name, 0o600);
    }

    /// Replaces text in a file and returns the previous content.
    fn edit(&self, name: &str, from: &str, to: &str) -> String {
        let old = self.read(name);
        assert_contains!(&old, from);
        self.write(name, old.replace(from, to));
        old
    }

    /// Copies the project with its state, as a second operator might.
    fn copy(&self) -> Self {
        let copy = Self::empty();
        // A running controller can rename a temporary file meanwhile.
        block_until(|| {
            let mut command = Command::new("cp");
            command.arg("-Rpf").args([self.path("."), copy.path("")]).status().unwrap().success()
        });
        copy
    }

    /// Checks that every command which would change the bus is refused.
    fn assert_outdated(&self, node: &str) {
        let remove = format!("node remove {node}");
        for command in [
            APPLY,
            "credential rotate mail",
            "credential revoke mail",
            "credential restore mail",
            &remove,
            "bus export out",
            "controller run",
        ] {
            assert_contains!(self.fails(&[command]), "another copy of .mesh");
        }
    }

    fn chmod(&self, name: &str, mode: u32) {
        fs::set_permissions(self.path(name), Permissions::from_mode(mode)).unwrap();
    }

    fn mode(&self, name: &str) -> u32 {
        fs::symlink_metadata(self.path(name)).unwrap().permissions().mode() & 0o777
    }

    /// Builds a command. Each part may hold several arguments separated by spaces.
    fn command(&self, parts: &[&str]) -> Command {
        let mut command = program();
        command.current_dir(&self.dir).env("XDG_CONFIG_HOME", self.path("config"));
        command.args(parts.iter().flat_map(|part| part.split_whitespace()));
        command
    }

    /// Runs a command, checks its exit code, and returns stdout followed by stderr.
    #[track_caller]
    fn run(&self, code: i32, parts: &[&str]) -> String {
        let result = self.command(parts).output().unwrap();
        let output = text(&result.stdout) + &text(&result.stderr);
        assert_eq!(result.status.code(), Some(code), "{parts:?}: {output}");
        self.output.borrow_mut().push_str(&output);
        output
    }

    #[track_caller]
    fn ok(&self, parts: &[&str]) -> String {
        self.run(0, parts)
    }

    /// Runs a command that removes access while no server is running.
    #[track_caller]
    fn unconfirmed(&self, parts: &[&str]) -> String {
        let output = self.run(1, parts);
        assert_contains!(&output, "not confirmed");
        output
    }

    #[track_caller]
    fn fails(&self, parts: &[&str]) -> String {
        self.run(2, parts)
    }

    #[track_caller]
    fn json(&self, code: i32, parts: &[&str]) -> Value {
        let output = self.run(code, &[parts, &["--json"]].concat());
        serde_json::from_str(output.lines().next().unwrap()).unwrap()
    }

    /// Runs `mesh apply --yes`, and returns its result.
    #[track_caller]
    fn apply(&self, code: i32) -> Value {
        let output = self.run(code, &[APPLY, "--json"]);
        serde_json::from_str(output.lines().find(|line| line.contains("mesh.apply/1")).unwrap())
            .unwrap()
    }

    fn bus(&self) -> BusDir {
        BusDir::new(self.path(".mesh/bus"))
    }

    fn config(&self) -> String {
        self.read(".mesh/bus/nats-server.conf")
    }

    fn store(&self) -> SecretStore {
        SecretStore::open_with_timeout(self.path(".mesh/secrets/nats"), "test", TIMEOUT, |_| {})
            .unwrap()
    }

    fn state(&self, user: &str) -> Option<State> {
        self.store().state(user)
    }

    fn login(&self, file: &str) -> Login {
        Credential::parse(self.read(file)).unwrap().url().server().unwrap().login().unwrap().clone()
    }

    fn supervisor_command(&self, extra: &str) -> Command {
        let mut command = self.command(&["bus run --dir .mesh/bus --interval 50ms", extra]);
        command.env("MESH_NATS_SERVER", find_program().unwrap());
        command
    }

    /// Starts `mesh bus run` and waits until the server is live.
    fn start(&self) -> Supervisor {
        let mut supervisor = Supervisor::spawn(self.supervisor_command(""));
        supervisor.wait_for_line("live");
        supervisor
    }

    fn server_pid(&self) -> u32 {
        self.bus().report().unwrap().unwrap().pid.unwrap()
    }

    async fn connect(&self, file: &str) -> Result<Connection, TransportError> {
        connect(CredentialProvider::from_file(self.path(file)), NatsOptions::default()).await
    }

    async fn assert_denied(&self, file: &str) {
        // During a reload, the server can close a refused connection before the error arrives.
        for _ in 0..3 {
            let kind = self.connect(file).await.unwrap_err().kind();
            if kind != ErrorKind::Disconnected {
                return assert_eq!(kind, ErrorKind::Denied, "{file}");
            }
        }
        panic!("{file}: disconnected three times without a reason");
    }

    /// Locks the bus directory, imitating a supervisor that never reports a reload.
    fn silent_supervisor(&self) -> File {
        let lock = File::create(self.path(".mesh/bus/.supervisor.lock")).unwrap();
        lock.lock().unwrap();
        lock
    }
}

/// A long-running command, which is stopped when dropped.
struct Supervisor {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Supervisor {
    fn spawn(mut command: Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        Self { stdout: BufReader::new(child.stdout.take().unwrap()), child }
    }

    fn wait_for_line(&mut self, part: &str) -> String {
        let mut lines = (&mut self.stdout).lines().map(Result::unwrap);
        lines.find(|line| line.contains(part)).unwrap_or_else(|| panic!("exited without {part:?}"))
    }

    /// Waits for the exit and returns the exit code and the remaining output.
    fn wait(mut self) -> (Option<i32>, String) {
        let mut rest = String::new();
        self.stdout.read_to_string(&mut rest).unwrap();
        (self.child.wait().unwrap().code(), rest)
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        terminate(&mut self.child);
    }
}

fn terminate(child: &mut Child) {
    if let Ok(None) = child.try_wait() {
        signal(child.id(), Signal::TERM);
        drop(child.wait());
    }
}

/// A server without a supervisor, killed when dropped.
struct Orphan(u32);

impl Orphan {
    /// Kills a server's watchdog, which leads its process group, so that it can outlive its supervisor.
    fn without_watchdog(server: u32) -> Self {
        let watchdog = getpgid(Pid::from_raw(server.try_into().unwrap())).unwrap();
        kill_process(watchdog, Signal::KILL).unwrap();
        Self(server)
    }
}

impl Drop for Orphan {
    fn drop(&mut self) {
        signal(self.0, Signal::KILL);
    }
}

fn signal(pid: u32, signal: Signal) {
    let _ = kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal);
}
