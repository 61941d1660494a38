//! A mesh with as many people as one asks for.

use mesh_core::manifest::{Bus, Mesh, MeshFile, ModuleManifest};
use mesh_core::permissions::{Answers, Permissions};
use mesh_testkit::fixtures::{permissions, person};
use mesh_tests::servers::nats::{Account, Layout, User};

const TOOL: &str = "name = 'tool'
version = '1'
tools = [
    { name = 'echo', description = 'Answers what it is asked.' },
    { name = 'slow', description = 'The same, when the server has read its file some times meanwhile.' },
]
";
const CALLER: &str = "name = 'caller'\nversion = '1'\ncalls = ['tool.echo', 'tool.slow']\n";
const SOURCE: &str = "name = 'source'\nversion = '1'\nemits = ['made']\n";
const SINK: &str = "name = 'sink'\nversion = '1'\nconsumes = ['source.made']\n";

/// Four modules that call, answer, emit and consume.
pub fn mesh() -> Mesh {
    mesh_with(TOOL)
}

fn mesh_with(tool: &str) -> Mesh {
    let file = "nodes = [{ name = 'n1' }]\nassignments = [
        { module = 'tool', manifest = 'tool.toml', nodes = ['n1'] },
        { module = 'caller', manifest = 'caller.toml', nodes = ['n1'] },
        { module = 'source', manifest = 'source.toml', nodes = ['n1'] },
        { module = 'sink', manifest = 'sink.toml', nodes = ['n1'] },
    ]\n";
    let modules = [
        ("tool.toml", tool),
        ("caller.toml", CALLER),
        ("source.toml", SOURCE),
        ("sink.toml", SINK),
    ];
    let modules: Vec<_> = modules
        .into_iter()
        .map(|(file, text)| ModuleManifest::parse(file, text).unwrap())
        .collect();
    Mesh::resolve(&MeshFile::parse("mesh.toml", file).unwrap(), &modules).unwrap()
}

/// The mesh's users.
pub fn layout() -> Layout {
    Layout::split(&mesh()).unwrap()
}

/// The same users, who answer so. A budget of answers lasts as long as the slowest tool may take, if that is longer
/// than it says: here none may take more than a second.
pub fn answering(answers: Answers) -> Layout {
    let mut bus = Bus::default();
    bus.answers = answers;
    let quick = TOOL.replace("description", "timeout = '1s', description");
    Layout::composed(&mesh_with(&quick), &bus).unwrap()
}

/// The same with one more person.
pub fn with(layout: &Layout, name: &str) -> Layout {
    layout.clone().with_user(user(name))
}

pub fn user(name: &str) -> User {
    let person = person(name);
    let rights: Permissions = permissions(&person, &[], &[]);
    User::named(name, Account::Edge, person, rights).unwrap()
}
