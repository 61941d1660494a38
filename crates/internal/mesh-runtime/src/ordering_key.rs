//! Checks an ordering key against the JSON Schema of its handler's payload.

use mesh_sdk::JsonPointer;
use serde_json::Value;

/// Ends the search in a schema that refers to itself.
const MAX_DEPTH: usize = 64;

/// Returns `false` if the schema rules out a value at `pointer`. In doubt, it returns `true`.
///
/// A type that lists its fields counts as complete, unless it allows others explicitly.
pub(crate) fn may_exist(pointer: &JsonPointer, schema: &Value) -> bool {
    search(schema, schema, pointer.tokens(), 0)
}

fn search(root: &Value, schema: &Value, path: &[String], depth: usize) -> bool {
    let Some((token, rest)) = path.split_first().filter(|_| depth < MAX_DEPTH) else { return true };
    let within = |schema, path| search(root, schema, path, depth + 1);
    if let Some(reference) = schema["$ref"].as_str() {
        let target = reference.strip_prefix('#').and_then(|target| root.pointer(target));
        return target.is_none_or(|target| within(target, path));
    }
    if let Some(field) = schema["properties"].get(token) {
        return within(field, rest);
    }
    if let Some(members) = ["anyOf", "oneOf", "allOf"].iter().find_map(|it| schema[it].as_array()) {
        return members.iter().any(|member| within(member, path));
    }
    match (schema["type"].as_str(), &schema["additionalProperties"]) {
        (Some("string" | "number" | "integer" | "boolean" | "null"), _) => false,
        (Some("array"), _) => token.parse::<usize>().is_ok(),
        _ if schema.get("patternProperties").is_some() => true,
        (_, Value::Null) => schema.get("properties").is_none(),
        (_, Value::Bool(allows_others)) => *allows_others,
        (_, others) => within(others, rest),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_type_without_the_field_is_refused() {
        let order = json!({ "properties": { "order_id": { "type": "integer" } } });
        let optional = json!({ "anyOf": [{ "$ref": "#/$defs/Order" }, { "type": "null" }] });
        let nested = json!({ "properties": { "order": optional }, "$defs": { "Order": order } });
        for (pointer, schema, expected) in [
            ("/order_id", &order, true),
            ("/id", &order, false),
            ("/order_id/0", &order, false),
            ("/order/order_id", &nested, true),
            ("/order/id", &nested, false),
            ("/id", &json!({}), true),
            ("/id", &json!({ "properties": {}, "additionalProperties": {} }), true),
            ("/id", &json!({ "$ref": "#" }), true),
            ("/0", &json!({ "type": "array" }), true),
            ("/id", &json!({ "type": "array" }), false),
        ] {
            assert_eq!(
                may_exist(&pointer.parse().unwrap(), schema),
                expected,
                "{pointer} {schema}"
            );
        }
    }
}
