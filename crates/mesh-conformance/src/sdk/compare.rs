//! Compares a line or message with the fields that a fixture lists.

use std::collections::BTreeSet;

use mesh_core::text::Printable;
use mesh_core::time::Timestamp;
use serde_json::Value;
use uuid::Uuid;

/// The maximum number of characters shown of one value.
const MAX_SHOWN: usize = 600;

/// The placeholders that may end an expected string, and the text that each stands for.
const FORMATS: [(&str, &str); 4] = [
    ("<uuidv7>", "a new version 7 UUID, in lowercase with hyphens"),
    ("<time>", "RFC 3339 with milliseconds and Z, such as 2026-01-02T03:04:05.678Z"),
    ("<random>", "one subject token with 128 new random bits, such as 32 hexadecimal digits"),
    ("<text>", "any text"),
];

/// Compares the values of one case.
#[derive(Default)]
pub(crate) struct Comparer {
    /// Each UUID and the start of each random token so far, with the path of its field.
    used_ids: BTreeSet<String>,
}

impl Comparer {
    /// Describes each field of `expected` that differs in `actual`. A `null` field must be absent.
    pub(crate) fn diff(&mut self, path: &str, expected: &Value, actual: &Value) -> Vec<String> {
        if let (Value::Object(fields), Value::Object(_)) = (expected, actual) {
            let prefix = if path.is_empty() { String::new() } else { format!("{path}.") };
            let diff = |(name, value)| self.diff(&format!("{prefix}{name}"), value, &actual[name]);
            return fields.iter().flat_map(diff).collect();
        }
        let template = expected.as_str().unwrap_or_default();
        let (is_match, note) = match FORMATS.iter().find(|(name, _)| template.ends_with(name)) {
            Some((name, description)) => {
                let prefix = template.trim_end_matches(name);
                let rest = actual.as_str().and_then(|text| text.strip_prefix(prefix));
                let is_match = rest.is_some_and(|rest| self.has_format(path, rest, name));
                (is_match, format!(", where {name} is {description}"))
            }
            None if template == "<number>" => (actual.is_u64(), ", a JSON integer".to_owned()),
            None => (expected == actual, String::new()),
        };
        if is_match {
            return Vec::new();
        }
        vec![format!(
            "{path}:\n  - expected {}{note}\n  + actual   {}",
            show(expected),
            show(actual)
        )]
    }

    fn has_format(&mut self, path: &str, text: &str, placeholder: &str) -> bool {
        match placeholder {
            "<uuidv7>" => {
                let is_canonical = |id: Uuid| id.get_version_num() == 7 && id.to_string() == text;
                text.parse().is_ok_and(is_canonical)
                    && self.used_ids.insert(format!("{path} {text}"))
            }
            "<time>" => text.parse::<Timestamp>().is_ok_and(|time| time.to_string() == text),
            "<random>" => {
                // 128 bits need at least 20 printable characters.
                let is_token = text.len() >= 20 && !text.contains(['.', '*', '>']);
                // Tokens that are made from a counter or a clock start alike.
                is_token && self.used_ids.insert(format!("{path} {text:.8}"))
            }
            _ => true,
        }
    }
}

/// Renders a value on one line. A string has no JSON escapes, so that a body stays readable.
pub(crate) fn show(value: &Value) -> String {
    let text = match value {
        Value::Null => "(absent)".to_owned(),
        Value::String(text) => format!("`{text}`"),
        other => other.to_string(),
    };
    match text.char_indices().nth(MAX_SHOWN) {
        Some((end, _)) => format!("{}…", Printable(&text[..end])),
        None => Printable(&text).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn diff_names_each_differing_field_and_ignores_unlisted_ones() {
        let expected = json!({"body": "[1]", "headers": {"a": "1", "b": null, "c": "1"}});
        let actual = json!({"body": "[1]\n", "headers": {"A": "1", "b": "2", "c": "1"}});
        let diff = [
            "body:\n  - expected `[1]`\n  + actual   `[1]\\n`",
            "headers.a:\n  - expected `1`\n  + actual   (absent)",
            "headers.b:\n  - expected (absent)\n  + actual   `2`",
        ];
        assert_eq!(Comparer::default().diff("", &expected, &actual), diff);
    }

    #[test]
    fn placeholders_check_their_format() {
        let mut comparer = Comparer::default();
        for (template, actual, is_accepted) in [
            ("<time>", json!("2026-01-02T03:04:05.000Z"), true),
            ("<time>", json!("2026-01-02T03:04:05Z"), false),
            ("<time>", json!("2026-01-02T03:04:05.678+00:00"), false),
            ("<uuidv7>", json!("019b7c9e-1c2a-4d3e-8f40-123456789abc"), false),
            ("<uuidv7>", json!("019b7c9e-1c2a-7d3e-8f40-123456789abc"), true),
            ("<uuidv7>", json!("019b7c9e-1c2a-7d3e-8f40-123456789abc"), false), // repeated
            ("a.<random>", json!("a.0123456789abcdef0123456789abcdef"), true),
            ("a.<random>", json!("a.0123456789abcdef0123456789abcdf0"), false), // a counter
            ("a.<random>", json!("b.0123456789abcdef0123456789abcdef"), false),
            ("a.<random>", json!("a.fedcba9876543210fedcba9876543210.1"), false),
            ("<number>", json!("1"), false),
            ("<text>", json!(null), false),
        ] {
            let diff = comparer.diff("field", &json!(template), &actual);
            assert_eq!(diff.is_empty(), is_accepted, "{template} {actual}");
        }
    }
}
