//! Adapts a tool's input schema to what MCP clients accept.
//!
//! Some clients drop a tool, or refuse the whole list, if its schema is a combination of others at
//! the top level. Such a schema is *flattened* into one object with the fields of all its parts.

use std::collections::{BTreeMap, BTreeSet};

use rmcp::model::JsonObject;
use serde_json::{Value, json};

const CHOICES: [&str; 2] = ["anyOf", "oneOf"];
const ALL_OF: &str = "allOf";
/// The keywords that flattening replaces.
const COMBINATORS: [&str; 4] = ["anyOf", "oneOf", ALL_OF, "$ref"];
/// How many subschemas are merged. References can form cycles, and each further one counts as "any".
const MAX_SUBSCHEMAS: usize = 256;

pub(super) fn has_top_level_combinator(schema: &JsonObject) -> bool {
    COMBINATORS.into_iter().any(|keyword| schema.contains_key(keyword))
}

/// Flattens a schema, and removes the malformed parts for which clients reject the list of tools.
pub(super) fn for_clients(mut schema: JsonObject) -> JsonObject {
    if has_top_level_combinator(&schema) {
        schema = flatten(schema);
    }
    schema.retain(|keyword, value| match keyword.as_str() {
        "required" => value.as_array().is_some_and(|names| names.iter().all(Value::is_string)),
        "$schema" => value.is_string(),
        _ => true,
    });
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        for property in properties.values_mut().filter(|property| !property.is_object()) {
            *property = json!({});
        }
    }
    schema
}

fn flatten(mut schema: JsonObject) -> JsonObject {
    let root = Value::Object(schema.clone());
    let mut budget = MAX_SUBSCHEMAS;
    let Fields { properties, required } = Fields::of(&root, &root, &mut budget);
    let property = |(name, forms): (&str, Vec<&Value>)| match forms[..] {
        [only] => (name.to_owned(), only.clone()),
        _ => (name.to_owned(), json!({ "anyOf": forms })),
    };
    schema.insert("properties".into(), properties.into_iter().map(property).collect());
    schema.insert("required".into(), json!(required));
    schema.insert("type".into(), json!("object"));
    for keyword in COMBINATORS.into_iter().chain(["discriminator", "unevaluatedProperties"]) {
        schema.remove(keyword);
    }
    schema.values_mut().for_each(remove_dangling_references);
    schema
}

/// Removes the references into the parts that flattening has replaced.
fn remove_dangling_references(value: &mut Value) {
    match value {
        Value::Object(schema) => {
            let reference = schema.get("$ref").and_then(Value::as_str);
            let root = reference.and_then(|it| it.strip_prefix("#/")?.split('/').next());
            if root.is_some_and(|root| COMBINATORS.contains(&root)) {
                schema.remove("$ref");
            }
            schema.values_mut().for_each(remove_dangling_references);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_dangling_references),
        _ => {}
    }
}

/// What a schema and its subschemas say about the fields of an object.
#[derive(Default)]
struct Fields<'a> {
    /// The distinct schemas of each field.
    properties: BTreeMap<&'a str, Vec<&'a Value>>,
    /// The fields that every valid object has.
    required: BTreeSet<&'a str>,
}

impl<'a> Fields<'a> {
    fn of(schema: &'a Value, root: &'a Value, budget: &mut usize) -> Self {
        let mut fields = Self::default();
        let Some(rest) = budget.checked_sub(1) else { return fields };
        *budget = rest;
        let list = |keyword| schema[keyword].as_array().into_iter().flatten();
        for (name, form) in schema["properties"].as_object().into_iter().flatten() {
            fields.properties.insert(name, vec![form]);
        }
        fields.required.extend(list("required").filter_map(Value::as_str));

        let pointer = schema["$ref"].as_str().and_then(|reference| reference.strip_prefix('#'));
        for part in list(ALL_OF).chain(pointer.and_then(|pointer| root.pointer(pointer))) {
            let Self { properties, required } = Self::of(part, root, budget);
            fields.add(properties);
            fields.required.extend(required);
        }
        for keyword in CHOICES {
            let mut common = None;
            for choice in list(keyword) {
                let Self { properties, required } = Self::of(choice, root, budget);
                fields.add(properties);
                common = Some(common.map_or(required.clone(), |common| &common & &required));
            }
            fields.required.extend(common.unwrap_or_default());
        }
        fields
    }

    fn add(&mut self, properties: BTreeMap<&'a str, Vec<&'a Value>>) {
        for (name, mut forms) in properties {
            let known = self.properties.entry(name).or_default();
            forms.retain(|form| !known.contains(form));
            known.extend(forms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn adapted(schema: &Value) -> Value {
        for_clients(schema.as_object().unwrap().clone()).into()
    }

    #[test]
    fn choice_becomes_one_object_that_requires_the_common_fields() {
        let kind = |name| json!({ "const": name });
        let text = json!({ "type": "string" });
        let card = json!({ "properties": { "kind": kind("card"), "number": text }, "required": ["kind", "number"] });
        let bank = json!({ "properties": { "kind": kind("bank"), "iban": text }, "required": ["kind", "iban"] });
        for keyword in CHOICES {
            let schema =
                json!({ keyword: [{ "$ref": "#/$defs/Card" }, bank], "$defs": { "Card": card } });
            let expected = json!({
                "type": "object",
                "properties": { "kind": { "anyOf": [kind("card"), kind("bank")] }, "number": text, "iban": text },
                "required": ["kind"],
                "$defs": { "Card": card },
            });
            assert_eq!(adapted(&schema), expected);
        }
    }

    #[test]
    fn top_level_reference_is_resolved_and_no_reference_dangles() {
        let part = json!({ "properties": { "a": { "type": "string" }, "b": { "$ref": "#/allOf/0/properties/a" } } });
        let definitions = json!({ "Base": { "required": ["a"] } });
        let schema = json!({ "$ref": "#/$defs/Base", "allOf": [part], "$defs": definitions });
        let expected = json!({
            "type": "object", "properties": { "a": { "type": "string" }, "b": {} }, "required": ["a"], "$defs": definitions,
        });
        assert_eq!(adapted(&schema), expected);
    }

    #[test]
    fn conjunction_requires_the_fields_of_every_part_even_with_a_cycle() {
        let parts =
            json!([{ "required": ["a"] }, { "required": ["b"] }, { "$ref": "#" }, { "$ref": "#" }]);
        let expected = json!({ "type": "object", "properties": {}, "required": ["a", "b"] });
        assert_eq!(adapted(&json!({ "allOf": parts })), expected);
    }
}
