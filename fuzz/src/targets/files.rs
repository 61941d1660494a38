//! The files of a mesh: what is read of them, and what is composed from them for a server; and the other
//! files that people write.

use mesh_control::compose::rabbit::{Definitions, PasswordHash};
use mesh_control::compose::{Composition, More, Place, Source, Verifier, Verifiers};
use mesh_control::conf::{Conf, Value};
use mesh_core::manifest::{
    FileKind, MAX_FILE_BYTES, Mesh, MeshFile, ModuleManifest, Problem, SecretKind, ToolRef,
};

use super::check::{comes_back, legible, texts};
use super::{gateway, replays};

/// A first byte with which no TOML begins says what the rest is. Any other input is the files of a mesh.
///
/// # Panics
/// Where a mistake is told outside of its file, something that was read is not TOML, or what is composed
/// can't be read by who reads it.
pub fn files(input: &[u8]) {
    match input {
        [1, rest @ ..] => texts(rest).for_each(gateway::file),
        [2, rest @ ..] => replays::recording(rest),
        [3, rest @ ..] => texts(rest).for_each(replays::faults),
        _ => of_mesh(input),
    }
}

/// The first text is the mesh's file, all others are manifests.
fn of_mesh(input: &[u8]) {
    let texts: Vec<&str> = texts(input).take(6).collect();
    let Some((mesh, manifests)) = texts.split_first() else { return };
    let file = mesh_file(mesh);
    let read: Vec<_> = manifests.iter().filter_map(|text| manifest(text)).collect();
    if let Some(file) = file {
        resolved(&file, &read, mesh);
        composed(mesh, manifests);
    }
}

/// Each mistake stands in the text, and says so in one line.
fn told(problems: &[Problem], text: &str) {
    assert!(!problems.is_empty());
    for problem in problems {
        legible(problem, text.as_bytes());
        let line = text.split('\n').nth(problem.line.wrapping_sub(1));
        let line = line.unwrap_or_else(|| panic!("{problem}: no such line"));
        let column = problem.column;
        assert!((1..=line.chars().count() + 1).contains(&column), "{problem}: no such column");
        assert!(text.get(problem.span.clone()).is_some(), "{problem}: {:?}", problem.span);
        assert!(!problem.kind.code().is_empty());
    }
}

fn mesh_file(text: &str) -> Option<MeshFile> {
    let named = MeshFile::manifests_named(text);
    match MeshFile::parse("mesh.toml", text) {
        Ok(file) => {
            assert!(text.parse::<toml::Table>().is_ok());
            let assigned: Vec<_> = file.assignments.iter().map(|each| &each.manifest).collect();
            assert_eq!(named.iter().collect::<Vec<_>>(), assigned);
            assert_eq!(FileKind::of(text), Some(FileKind::Mesh));
            Some(file)
        }
        Err(problems) => {
            told(&problems, text);
            None
        }
    }
}

fn manifest(text: &str) -> Option<ModuleManifest> {
    let name = ModuleManifest::name_in(text);
    match ModuleManifest::parse("module.toml", text) {
        Ok(manifest) => {
            assert!(text.parse::<toml::Table>().is_ok());
            assert_eq!(name.as_deref(), Some(manifest.name.as_str()));
            assert_eq!(FileKind::of(text), Some(FileKind::Module));
            for tool in &manifest.calls {
                comes_back(tool, &tool.to_string(), str::parse::<ToolRef>);
            }
            for tool in &manifest.tools {
                assert_eq!(manifest.tool(&tool.name), Some(tool));
            }
            Some(manifest)
        }
        Err(problems) => {
            assert!(text.len() <= MAX_FILE_BYTES);
            told(&problems, text);
            None
        }
    }
}

/// What a mesh is made of is the same however far it was resolved, and what it says of people and modules can
/// be worked out for each.
fn resolved(file: &MeshFile, manifests: &[ModuleManifest], text: &str) {
    let (far, problems) = Mesh::resolve_as_far(file, manifests);
    for problem in &problems {
        legible(problem, text.as_bytes());
    }
    if let Ok(mesh) = Mesh::resolve(file, manifests) {
        assert_eq!(mesh.nodes(), far.nodes());
        let instances: Vec<_> = mesh.instances().collect();
        for instance in instances {
            let principal = instance.into();
            if let (Ok(permissions), Ok(_)) = (mesh.permissions(&principal), mesh.topology()) {
                assert_eq!(mesh.permissions(&principal).as_ref(), Ok(&permissions));
            }
        }
    }
}

/// Everybody is proven by the same.
struct Anybody(Verifier);

impl Verifiers for Anybody {
    fn verifier(&self, _: &str) -> Option<Verifier> {
        Some(self.0.clone())
    }
}

const HASH: &str = "$2b$04$EgcJGzFHQy0BvbkZVsYpHOFH8JqRTPu3ZGcJk7nRYG8/wqCYyxGsi";
const KEY: &str = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";

/// What is composed for a server is read by our own reader of its files, with everybody in it.
fn composed(mesh: &str, manifests: &[&str]) {
    let names = MeshFile::manifests_named(mesh);
    let sources: Vec<Source<'_>> =
        names.iter().zip(manifests).map(|(file, text)| Source { file, text }).collect();
    let source = Source { file: "mesh.toml", text: mesh };
    let Ok(composition) = Composition::of(source, &sources, &More::default()) else { return };
    let verifier = match composition.bus().secrets {
        SecretKind::NKey => Verifier::nkey(KEY),
        _ => Verifier::bcrypt(HASH),
    };
    let verifiers = Anybody(verifier.expect("a verifier"));
    match composition.nats(&verifiers, &Place::default()) {
        Ok(written) => {
            let conf = Conf::read(&written).unwrap_or_else(|error| panic!("{error}\n{written}"));
            let accounts = conf.root().field("accounts").expect("accounts");
            let users = users(&accounts.value);
            assert!(users >= composition.users().len(), "{users} users in\n{written}");
            let again = composition.nats(&verifiers, &Place::default());
            assert_eq!(again.ok().as_ref(), Some(&written));
        }
        Err(error) => legible(&error, mesh.as_bytes()),
    }
    let hash = PasswordHash::of([0; PasswordHash::SALT], [0; 32]);
    match composition.rabbit("mesh", &|_| Some(hash.clone())) {
        Ok(definitions) => {
            let text = definitions.text();
            let read = Definitions::parse(&text).expect("definitions");
            assert!(read.text() == text, "{text}");
        }
        Err(error) => legible(&error, mesh.as_bytes()),
    }
}

/// How many users there are in all accounts.
fn users(accounts: &Value) -> usize {
    let each = accounts.map().into_iter().flat_map(|accounts| accounts.iter());
    let lists = each.filter_map(|(_, account)| account.value.map()?.field("users")?.value.list());
    lists.map(<[_]>::len).sum()
}
