//! `sdk`, `sdks` and the catalogue's module name.

use super::*;

/// Returns the SDK diagnostics for a manifest with these `fields`, if `mesh-py` has `passed`.
fn check(fields: &str, passed: &str) -> Vec<Diagnostic> {
    let file = mesh_file(&format!(
        "nodes = []\nassignments = [{{ module = 'm', manifest = 'm.toml', nodes = [] }}]
        sdks = [{{ name = 'mesh-py', passed = [{passed}] }}]"
    ));
    let manifest = module(&format!("name = 'm'\nversion = '1'\n{fields}"));
    let errors = Mesh::resolve(&file, &[manifest]).err().into_iter().flatten();
    errors.filter(|it| ["unknown-sdk", "missing-capability"].contains(&it.kind.code())).collect()
}

#[test]
fn missing_capability_is_reported_at_the_field_that_uses_it() {
    for (field, value, capability) in [
        ("emits", "['sent']", "events"),
        ("consumes", "['a.sent']", "events"),
        ("tools", "[{ name = 't', description = 'T' }]", "tools"),
        ("calls", "['a.t']", "tools"),
        ("provides", "[{ name = 'db', credential = [] }]", "provisioning"),
        ("requires", "[{ provision = 'db' }]", "provisioning"),
    ] {
        let fields = |sdk| format!("{sdk}\n{field} = {value}");
        let errors = check(&fields("sdk = 'mesh-py'"), "");
        assert_eq!(Vec::from_iter(errors.iter().map(|it| it.field.as_str())), ["sdk", field]);
        let reason =
            format!("uses the capability `{capability}`, which SDK mesh-py has not passed");
        assert!(errors[1].to_string().contains(&reason), "{errors:?}");
        assert_eq!(check(&fields("sdk = 'mesh-py'"), &format!("'connection', '{capability}'")), []);
        assert_eq!(check(&fields("sdk = 'mesh-sdk'"), ""), []);
        assert_eq!(check(&fields(""), ""), []);
    }
}

#[test]
fn python_and_typescript_sdks_are_built_in_without_provisioning() {
    for sdk in ["mesh-python", "mesh-typescript"] {
        let fields = format!("sdk = '{sdk}'\nemits = ['sent']\ncalls = ['a.t']");
        assert_eq!(check(&fields, ""), []);
        let errors = check(&format!("{fields}\nrequires = [{{ provision = 'db' }}]"), "");
        assert_eq!(Vec::from_iter(errors.iter().map(|it| it.field.as_str())), ["requires"]);
    }
}

#[test]
fn unknown_sdk_gets_suggestion() {
    assert_eq!(
        messages(&check("sdk = 'mesh-pi'", "")),
        ["m.toml:3:7: error: sdk: unknown SDK mesh-pi (did you mean `mesh-py`?)"]
    );
}

#[test]
fn sdk_entries_are_validated() {
    let text = "nodes = []
        sdks = [{ name = 'a', passed = ['event'] }, { name = 'a' }, { name = 'A', passed = [] }]";
    let errors = MeshFile::parse("mesh.toml", text).unwrap_err();
    let codes: Vec<_> = errors.iter().map(|it| it.kind.code()).collect();
    assert_eq!(codes, ["bad-choice", "missing-key", "duplicate", "bad-name"]);
}

#[test]
fn catalogue_module_name_is_reserved() {
    let reason = "module name \"mesh-catalog\": reserved by the mesh";
    assert!(manifest_errors("name = 'mesh-catalog'\nversion = '1'")[0].contains(reason));
    let file =
        "nodes = []\nassignments = [{ module = 'mesh-catalog', manifest = 'm', nodes = [] }]";
    assert!(mesh_file_errors(file)[0].contains(reason));
}
