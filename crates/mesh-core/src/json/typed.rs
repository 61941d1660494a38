//! The one way from a stranger's JSON to a type that is, or may hold, a `serde_json::Value`.
//!
//! serde_json keeps some keys for itself. Under one of them a `Value` reads a *text* as JSON, in place of the
//! object, and counts its depth anew: it sees something else than every other reader, and a few dozen kilobytes
//! bring any stack to its end.

use memchr::{memchr_iter, memchr2};
use serde::Deserialize;
use serde::de::Error as _;

use super::string::escape;

/// What the keys begin with that serde_json keeps for itself.
pub const RESERVED_KEY_PREFIX: &str = "$serde_json::private::";

/// Reads `json` as serde_json does, unless it has a key that serde_json keeps for itself.
///
/// ```
/// use mesh_core::json::from_slice;
/// use serde_json::Value;
///
/// assert_eq!(from_slice::<Value>(br#"{"$ref": 1}"#)?["$ref"], 1);
/// assert!(from_slice::<Value>(br#"{"$serde_json::private::RawValue": "1"}"#).is_err());
/// # Ok::<(), serde_json::Error>(())
/// ```
///
/// # Errors
/// serde_json's, with line and column; and one with the byte offset of a key, at any depth and however it is
/// escaped, that begins with `$serde_json::private::`.
pub fn from_slice<'de, T: Deserialize<'de>>(json: &'de [u8]) -> Result<T, serde_json::Error> {
    match reserved_key(json) {
        None => serde_json::from_slice(json),
        Some(offset) => Err(serde_json::Error::custom(format_args!(
            "the key at offset {offset} begins with {RESERVED_KEY_PREFIX}, which is reserved"
        ))),
    }
}

/// Where the first begins. Of what is no JSON it says anything, from where serde_json stops too.
fn reserved_key(json: &[u8]) -> Option<usize> {
    // Most have neither way to write its first character.
    memchr2(b'$', b'\\', json)?;
    let is_escaped =
        |at: usize| json[..at].iter().rev().take_while(|b| **b == b'\\').count() % 2 == 1;
    let mut quotes = memchr_iter(b'"', json).filter(|at| !is_escaped(*at));
    loop {
        let (open, close) = (quotes.next()?, quotes.next()?);
        let is_key = || json[close + 1..].trim_ascii_start().starts_with(b":");
        if is_reserved(&json[open + 1..close]) && is_key() {
            return Some(open);
        }
    }
}

/// Of what stands between a string's quotes.
fn is_reserved(inside: &[u8]) -> bool {
    let end = RESERVED_KEY_PREFIX.chars().try_fold(0, |at, wanted| {
        let (found, after) = match *inside.get(at)? {
            b'\\' => escape(inside, at).ok()?,
            byte => (char::from(byte), at + 1),
        };
        (found == wanted).then_some(after)
    });
    end.is_some()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::json::JsonText;

    const KEY: &str = "$serde_json::private::RawValue";

    #[test]
    fn json_nested_inside_texts_does_not_overflow_the_stack() {
        let (open, close) = ("[".repeat(120), "]".repeat(120));
        let nested = (0..100).fold("0".to_owned(), |inner, _| {
            let inner = inner.replace('\\', r"\u005c").replace('"', r"\u0022");
            format!(r#"{open}{{"{KEY}":"{inner}"}}{close}"#)
        });
        let text = JsonText::new(nested).unwrap();
        for read in [text.decode::<Value>(), text.raw().to::<Value>()] {
            assert!(read.unwrap_err().to_string().starts_with("the key at offset 121 "));
        }
    }

    #[test]
    fn the_same_words_are_taken_where_they_begin_no_key() {
        let value = json!({ "a": KEY, "b": format!(r#"{{"{KEY}":1}}"#), format!("\"{KEY}"): 1 });
        assert_eq!(from_slice::<Value>(value.to_string().as_bytes()).unwrap(), value);
    }

    proptest! {
        #[test]
        fn no_spelling_hides_it_and_nothing_before_it(
            before in r#"["\\:a$]{0,8}"#,
            escaped in any::<[bool; 30]>(),
            space in "[ \n\r\t]{0,2}",
        ) {
            let spelt = KEY.chars().zip(escaped).map(|(c, escaped)| match escaped {
                true => format!("\\u{:04X}", u32::from(c)),
                false => c.to_string(),
            });
            let text = format!(r#"[{},{{"{}"{space}:"1"}}]"#, json!(before), spelt.collect::<String>());
            prop_assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), json!([before, 1]));
            prop_assert!(from_slice::<Value>(text.as_bytes()).is_err());
        }
    }
}
