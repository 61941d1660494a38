//! Selects an ordering key from the data of an event.

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;

use mesh_core::json::{JsonText, from_slice};
use serde_json::Value;
use serde_json::value::RawValue;

/// A JSON pointer ([RFC 6901](https://www.rfc-editor.org/rfc/rfc6901)), such as `/customer/id`. See
/// [`SubscribeOptions::ordered_by_pointer`](crate::SubscribeOptions::ordered_by_pointer).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JsonPointer {
    tokens: Vec<String>,
}

/// The text is not a [`JsonPointer`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid JSON pointer {0:?}: expected a path such as \"/customer/id\", with `~` only in `~0` \
     and `~1`"
)]
pub struct JsonPointerError(String);

impl FromStr for JsonPointer {
    type Err = JsonPointerError;

    fn from_str(text: &str) -> Result<Self, JsonPointerError> {
        let is_absolute = text.is_empty() || text.starts_with('/');
        let has_valid_escapes = text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
        if !is_absolute || !has_valid_escapes {
            return Err(JsonPointerError(text.to_owned()));
        }
        let unescape = |token: &str| token.replace("~1", "/").replace("~0", "~");
        Ok(Self { tokens: text.split('/').skip(1).map(unescape).collect() })
    }
}

impl fmt::Display for JsonPointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escape = |token: &String| token.replace('~', "~0").replace('/', "~1");
        self.tokens.iter().try_for_each(|token| write!(f, "/{}", escape(token)))
    }
}

impl JsonPointer {
    /// Returns the names and indexes of the path, without their escapes.
    #[must_use]
    pub fn tokens(&self) -> &[String] {
        &self.tokens
    }

    /// Returns the selected value as its author wrote it.
    #[must_use]
    pub fn select<'a>(&self, root: &'a RawValue) -> Option<&'a RawValue> {
        self.tokens.iter().try_fold(root, |value, token| child(value, token))
    }

    /// Returns the selected value in a form that does not depend on how its publisher wrote it.
    pub(crate) fn key(&self, data: &JsonText) -> Option<String> {
        // Only the selected value is converted, so a number such as 1e400 elsewhere does no harm.
        let root: &RawValue = serde_json::from_str(data.as_str()).ok()?;
        let selected = self.select(root)?.get();
        Some(match from_slice(selected.as_bytes()) {
            Ok(Value::String(text)) => text,
            // Some languages write 7 as 7.0.
            Ok(Value::Number(number)) if number.is_f64() => number.as_f64()?.to_string(),
            Ok(mut value) => {
                value.sort_all_objects();
                value.to_string()
            }
            Err(_) => selected.to_owned(),
        })
    }
}

/// Returns a member of an object, or an element of an array.
fn child<'a>(value: &'a RawValue, token: &str) -> Option<&'a RawValue> {
    if value.get().starts_with('[') {
        let elements: Vec<&RawValue> = serde_json::from_str(value.get()).ok()?;
        return elements.get(token.parse::<usize>().ok()?).copied();
    }
    let members: HashMap<String, &RawValue> = serde_json::from_str(value.get()).ok()?;
    members.get(token).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_have_the_same_key() {
        for (pointer, data, expected) in [
            ("/id", r#"{"id": 7, "big": 1e400}"#, Some("7")),
            ("/id", r#"{"id": 7.0}"#, Some("7")),
            ("/id", r#" {"\u0069d": "\u0037"}"#, Some("7")),
            ("/a~1b/1/~01", r#"{"a/b": [0, {"~1": true}]}"#, Some("true")),
            ("", r#"{"b": 1, "a": 2}"#, Some(r#"{"a":2,"b":1}"#)),
            ("/id", r#"{"id": null}"#, Some("null")),
            ("/id", "{}", None),
            ("/id/0", r#"{"id": "text"}"#, None),
        ] {
            let parsed = pointer.parse::<JsonPointer>().unwrap();
            assert_eq!(parsed.to_string(), pointer);
            let key = parsed.key(&JsonText::new(data).unwrap());
            assert_eq!(key.as_deref(), expected, "{pointer} in {data}");
        }
        for invalid in ["id", "/a~", "/a~2"] {
            assert!(invalid.parse::<JsonPointer>().is_err(), "{invalid}");
        }
    }
}
