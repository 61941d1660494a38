//! The example mesh is valid, matches the published schemas and uses every feature.

use std::fs;
use std::path::{Path, PathBuf};

use mesh_core::identity::Principal;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::tool::ToolRef;
use mesh_manifest::{DiagnosticKind, Mesh, MeshFile, ModuleManifest};
use serde_json::Value;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn mesh() -> Mesh {
    let file = MeshFile::parse("mesh.toml", &read("crates/mesh-cli/example/mesh.toml")).unwrap();
    let manifests: Vec<ModuleManifest> = file
        .assignments
        .iter()
        .map(|assignment| {
            let text = read(&format!("crates/mesh-cli/example/{}", assignment.manifest));
            ModuleManifest::parse(&assignment.manifest, &text).unwrap()
        })
        .collect();
    Mesh::resolve(&file, &manifests).unwrap()
}

#[test]
fn example_mesh_uses_every_feature() {
    let mesh = mesh();
    let module = |name: &str| ModuleName::new(name).unwrap();
    let tool = |text: &str| text.parse::<ToolRef>().unwrap();
    assert_eq!(mesh.nodes().len(), 2);
    assert_eq!(mesh.modules().filter(|module| !module.nodes.is_empty()).count(), 3);

    let reversed = EventName::new("entry.reversed").unwrap();
    let ledger = module("ledger");
    let consumers: Vec<String> =
        mesh.consumers_of(&ledger, &reversed).map(|consumer| consumer.to_string()).collect();
    assert_eq!(consumers, ["audit on north", "mail on north", "mail on south"]);

    let audit = Principal::Module { node: "north".parse().unwrap(), module: module("audit") };
    let mail = Principal::Module { node: "north".parse().unwrap(), module: module("mail") };
    assert!(mesh.may_call(&audit, &tool("ledger.balance")));
    assert!(!mesh.may_call(&mail, &tool("ledger.balance")));
    assert!(mesh.may_call(&audit, &tool("vault.open")), "the call is permitted");
    assert!(!mesh.is_served(&tool("vault.open")), "the tool has no responder");

    let person = |name: &str| Principal::Person { name: name.parse().unwrap() };
    assert!(mesh.may_call(&person("alice"), &tool("ledger.post")));
    assert!(!mesh.may_call(&person("alice"), &tool("ledger.provision_grant")));
    assert!(mesh.may_call(&person("bob"), &tool("ledger.balance")));
    assert!(!mesh.may_call(&person("bob"), &tool("ledger.post")));
    assert!(!mesh.may_call(&person("mallory"), &tool("mail.send")));

    let kinds: Vec<&DiagnosticKind> = mesh.warnings().iter().map(|warning| &warning.kind).collect();
    let unassigned = DiagnosticKind::NoNodes(module("vault"));
    let unserved = DiagnosticKind::UnservedTool(tool("vault.open"));
    assert_eq!(kinds, [&unassigned, &unserved], "unexpected warnings");
}

#[test]
fn example_files_match_the_schemas() {
    let schema = |name: &str| -> Value {
        serde_json::from_str(&read(&format!("docs/schema/{name}.schema.json"))).unwrap()
    };
    let check = |schema: &Value, path: &str| {
        let document: Value = toml::from_str(&read(path)).unwrap();
        assert_eq!(schema_errors(schema, &document, path), Vec::<String>::new());
    };
    check(&schema("mesh"), "crates/mesh-cli/example/mesh.toml");
    for name in ["audit", "ledger", "mail", "vault"] {
        check(&schema("module"), &format!("crates/mesh-cli/example/modules/{name}.toml"));
    }
    let invalid = serde_json::json!({"name": 5, "tools": [{"name": "a", "x": 1}]});
    assert_eq!(schema_errors(&schema("module"), &invalid, "m").len(), 4);
}

fn schema_errors(schema: &Value, value: &Value, path: &str) -> Vec<String> {
    let validator = jsonschema::validator_for(schema).unwrap();
    validator.iter_errors(value).map(|error| format!("{path}: {error}")).collect()
}

#[test]
fn readme_examples_match_the_compiled_ones() {
    let readme = include_str!("../../../README.md");
    let compiled = include_str!("../../../crates/mesh-service/README.md");
    let code = compiled.split("```").nth(1).unwrap().strip_prefix("no_run").unwrap();
    assert!(readme.contains(code), "copy the example of mesh-service into README.md");

    let compiled = include_str!("../../../examples/tests/guides/routing.rs");
    let property = compiled.split("\n\n").find(|item| item.starts_with("#[tokio::test]")).unwrap();
    assert!(readme.contains(property), "copy the property in routing.rs into README.md");
}
