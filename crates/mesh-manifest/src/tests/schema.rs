use serde_json::Value;

use super::*;

/// Compares the keys of each table in `schema` with those that `parse` allows and requires.
///
/// `wrap` nests the text of an inline table at the path that `schema` describes.
fn assert_keys_match(
    schema: &Value,
    path: &str,
    wrap: &dyn Fn(&str) -> String,
    parse: &dyn Fn(&str) -> Diagnostics,
) {
    let document = wrap("{ surplus = 1 }");
    let diagnostics = parse(&document[1..document.len() - 1]);
    let mut allowed = Vec::new();
    let mut required = Vec::new();
    for diagnostic in diagnostics {
        match diagnostic.kind {
            DiagnosticKind::UnknownKey { known, .. } => allowed = known,
            // `anyOf` describes keys that are required only in the absence of another.
            DiagnosticKind::MissingKey(_) if schema.get("anyOf").is_some() => {}
            DiagnosticKind::MissingKey(key) if diagnostic.field == format!("{path}{key}") => {
                required.push(key);
            }
            _ => {}
        }
    }
    allowed.sort();
    let properties = schema["properties"].as_object().unwrap();
    assert_eq!(Vec::from_iter(properties.keys().cloned()), allowed, "{path}");
    assert_eq!(schema.get("required").unwrap_or(&Value::Array(vec![])), &Value::from(required));
    assert_eq!(schema["additionalProperties"], false);
    for (key, child) in properties {
        let (child, index, open, close) = match child.get("items") {
            Some(items) => (items, "[0]", "[", "]"),
            None => (child, "", "", ""),
        };
        if child.get("additionalProperties") == Some(&Value::Bool(false)) {
            let wrap = |inner: &str| wrap(&format!("{{ {key} = {open}{inner}{close} }}"));
            assert_keys_match(child, &format!("{path}{key}{index}."), &wrap, parse);
        }
    }
}

#[test]
fn published_schemas_list_parsed_keys() {
    let check = |schema, parse: &dyn Fn(&str) -> Diagnostics| {
        assert_keys_match(&serde_json::from_str(schema).unwrap(), "", &str::to_owned, parse);
    };
    let module = include_str!("../../../../docs/schema/module.schema.json");
    check(module, &|text| ModuleManifest::parse("m.toml", text).unwrap_err());
    let mesh = include_str!("../../../../docs/schema/mesh.schema.json");
    check(mesh, &|text| MeshFile::parse("mesh.toml", text).unwrap_err());
}
