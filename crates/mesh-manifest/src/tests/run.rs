//! The `[run]` table and `builder = true`.

use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;

use super::*;

fn manifest(run: &str) -> String {
    let artefact = format!("artefact = {{ url = 'file:///m', sha256 = '{}' }}", "a".repeat(64));
    format!("name = 'm'\nversion = '1'\n[run]\n{}", run.replace("ARTEFACT", &artefact))
}

#[test]
fn command_defaults_to_the_artefact() {
    let run = module(&manifest("ARTEFACT\nenv = { LOG = '' }")).run.unwrap();
    assert_eq!(run.command, [Artefact::PLACEHOLDER]);
    assert_eq!(run.env, [("LOG".to_owned(), String::new())].into());
    assert_eq!(run.artefact.unwrap().url(), "file:///m");
}

#[test]
fn env_separates_text_from_references_to_secrets() {
    let table = "command = ['m']\nenv = { A = 'a', B = { file = 'b' }, C = { variable = 'D' } }";
    let run = module(&manifest(table)).run.unwrap();
    assert_eq!(Vec::from_iter(run.env.keys()), ["A"]);
    assert_eq!(run.secrets["B"], SecretSource::File("b".into()));
    assert_eq!(run.secrets["C"], SecretSource::Variable("D".into()));
}

#[test]
fn readiness_is_declared_in_milliseconds() {
    let table = "command = ['m']\nsignals_ready = false\nstable_for = '0s'";
    let readiness = module(&manifest(table)).run.unwrap().readiness;
    let json = serde_json::to_string(&readiness).unwrap();
    assert_eq!(json, r#"{"signals":false,"timeoutMs":60000,"stableForMs":0}"#);
    assert_eq!(serde_json::from_str::<Readiness>(&json).unwrap(), readiness);
}

#[test]
fn host_is_told_only_a_shutdown_timeout_that_is_not_the_default() {
    for (timeout, declared, stop) in [("8s", None, 23), ("2m", Some(120_000), 135)] {
        let table = format!("command = ['m']\n[delivery]\nshutdown_timeout = '{timeout}'");
        let json = serde_json::to_value(module(&manifest(&table)).run).unwrap();
        assert_eq!(json["shutdownTimeoutMs"].as_u64(), declared);
        assert_eq!(serde_json::from_value::<Run>(json).unwrap().stop_timeout().as_secs(), stop);
    }
}

#[test]
fn invalid_run_tables_have_one_error() {
    for (run, field, code) in [
        ("", "run.command", "missing-key"),
        ("command = []", "run.command", "empty"),
        ("command = ['']", "run.command", "empty"),
        ("command = 'm --flag'", "run.command", "wrong-type"),
        ("command = [1]", "run.command[0]", "wrong-type"),
        ("command = ['{artefact}']", "run.command", "artefact-placeholder"),
        ("command = ['m']\nARTEFACT", "run.command", "artefact-placeholder"),
        ("command = ['m']\nenv = { MESH_STATE = '/' }", "run.env.MESH_STATE", "bad-variable"),
        ("command = ['m']\nenv = { A-B = '' }", "run.env.A-B", "bad-variable"),
        ("command = ['m']\nenv.A = { value = 'x' }", "run.env.A", "bad-value"),
        ("command = ['m']\nenv.A = { file = 'a', variable = 'B' }", "run.env.A", "bad-value"),
        ("command = ['m']\nenv.A = { variable = 'sk-1' }", "run.env.A", "bad-value"),
        ("artefact = { url = 'ftp://m', sha256 = 'a' }", "run.artefact", "bad-artefact"),
        ("artefact = { url = 'file:///m', sha256 = 'a' }", "run.artefact", "bad-artefact"),
    ] {
        let errors = ModuleManifest::parse("m.toml", &manifest(run)).unwrap_err();
        let errors: Vec<_> = errors.iter().map(|it| (it.field.as_str(), it.kind.code())).collect();
        assert_eq!(errors, [(field, code)], "{run}");
    }
}

#[test]
fn only_marked_nodes_have_builder_permissions() {
    let nodes =
        "nodes = [{ name = 'a', builder = true }, { name = 'b', builder = false }, { name = 'c' }]";
    let mesh = Mesh::resolve(&mesh_file(nodes), &[]).unwrap();
    let may_build = mesh.nodes().iter().map(|node| {
        let builder = Principal::Builder { node: node.clone() };
        mesh.permissions(&builder).unwrap() != Permissions::default()
    });
    assert_eq!(Vec::from_iter(may_build), [true, false, false]);
}
