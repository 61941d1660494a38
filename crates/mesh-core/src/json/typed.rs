//! Safe conversion between JSON and serde types.
//!
//! serde_json reserves object keys that start with `$serde_json::private::`. Under such a key,
//! `serde_json::Value` parses a *string* as JSON and restarts its count of the nesting depth.
//! Untrusted input could exploit this to be read differently than by other parsers, or to overflow
//! the stack.

use std::fmt;

use memchr::{memchr_iter, memchr2};
use serde::Deserialize;
use serde::de::Error as _;
use serde::ser::{self, Serialize};

use super::SerializeError;
use super::scan::escape;

/// The prefix of the keys that serde_json reserves.
pub const RESERVED_KEY_PREFIX: &str = "$serde_json::private::";

/// Deserializes `json` with serde_json, but rejects reserved keys.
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
/// Returns serde_json's error, or the offset of a key that starts with [`RESERVED_KEY_PREFIX`].
pub fn from_slice<'de, T: Deserialize<'de>>(json: &'de [u8]) -> Result<T, serde_json::Error> {
    match reserved_key(json) {
        None => serde_json::from_slice(json),
        Some(offset) => Err(serde_json::Error::custom(format_args!(
            "the key at offset {offset} begins with {RESERVED_KEY_PREFIX}, which is reserved"
        ))),
    }
}

/// Returns the offset of the first reserved key. The result is arbitrary after a syntax error.
fn reserved_key(json: &[u8]) -> Option<usize> {
    // A reserved key starts with a literal or escaped `$`.
    memchr2(b'$', b'\\', json)?;
    let is_escaped =
        |offset: usize| json[..offset].iter().rev().take_while(|b| **b == b'\\').count() % 2 == 1;
    let mut quotes = memchr_iter(b'"', json).filter(|offset| !is_escaped(*offset));
    loop {
        let open = quotes.next()?;
        let close = quotes.next()?;
        let is_key = || json[close + 1..].trim_ascii_start().starts_with(b":");
        if is_reserved(&json[open + 1..close]) && is_key() {
            return Some(open);
        }
    }
}

/// Returns `true` if `content`, the text between a string's quotes, starts with the reserved prefix
/// once it is unescaped.
fn is_reserved(content: &[u8]) -> bool {
    let end = RESERVED_KEY_PREFIX.chars().try_fold(0, |offset, expected| {
        let (found, after) = match *content.get(offset)? {
            b'\\' => escape(content, offset).ok()?,
            byte => (char::from(byte), offset + 1),
        };
        (found == expected).then_some(after)
    });
    end.is_some()
}

pub(super) fn check_finite<T: Serialize + ?Sized>(value: &T) -> Result<(), SerializeError> {
    match value.serialize(FiniteCheck) {
        // Other errors are reported when the value is serialized.
        Ok(()) | Err(FiniteError::Other) => Ok(()),
        Err(FiniteError::NotFinite) => Err(SerializeError::NotFinite),
    }
}

#[derive(Debug, Clone, Copy)]
struct FiniteCheck;

#[derive(Debug, thiserror::Error)]
enum FiniteError {
    #[error("not finite")]
    NotFinite,
    #[error("custom serialisation error")]
    Other,
}

impl ser::Error for FiniteError {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Other
    }
}

macro_rules! accept_scalars {
    ($($method:ident($($argument:ty),*))*) => {
        $(fn $method(self, $(_: $argument),*) -> Result<(), FiniteError> { Ok(()) })*
    };
}

macro_rules! compounds {
    ($($method:ident($($argument:ty),*) as $assoc:ident)*) => {
        $(fn $method(self, $(_: $argument),*) -> Result<Self::$assoc, FiniteError> { Ok(self) })*
    };
}

impl ser::Serializer for FiniteCheck {
    type Ok = ();
    type Error = FiniteError;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    accept_scalars! {
        serialize_bool(bool)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_none() serialize_unit() serialize_unit_struct(&'static str)
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    compounds! {
        serialize_seq(Option<usize>) as SerializeSeq
        serialize_tuple(usize) as SerializeTuple
        serialize_tuple_struct(&'static str, usize) as SerializeTupleStruct
        serialize_tuple_variant(&'static str, u32, &'static str, usize) as SerializeTupleVariant
        serialize_map(Option<usize>) as SerializeMap
        serialize_struct(&'static str, usize) as SerializeStruct
        serialize_struct_variant(&'static str, u32, &'static str, usize) as SerializeStructVariant
    }

    fn serialize_f32(self, value: f32) -> Result<(), FiniteError> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<(), FiniteError> {
        if value.is_finite() { Ok(()) } else { Err(FiniteError::NotFinite) }
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), FiniteError> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), FiniteError> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<(), FiniteError> {
        value.serialize(self)
    }
}

macro_rules! elements {
    ($($trait_name:ident :: $method:ident($($key:ty)?))*) => {
    $(impl ser::$trait_name for FiniteCheck {
            type Ok = ();
            type Error = FiniteError;
            fn $method<T: Serialize + ?Sized>(&mut self, $(_: $key,)? value: &T) -> Result<(), FiniteError> {
                value.serialize(*self)
            }
            fn end(self) -> Result<(), FiniteError> {
                Ok(())
            }
        })*
    };
}

elements! {
    SerializeSeq::serialize_element()
    SerializeTuple::serialize_element()
    SerializeTupleStruct::serialize_field()
    SerializeTupleVariant::serialize_field()
    SerializeStruct::serialize_field(&'static str)
    SerializeStructVariant::serialize_field(&'static str)
}

impl ser::SerializeMap for FiniteCheck {
    type Ok = ();
    type Error = FiniteError;

    // The real serializer rejects float keys.
    fn serialize_key<T: Serialize + ?Sized>(&mut self, _: &T) -> Result<(), FiniteError> {
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), FiniteError> {
        value.serialize(*self)
    }

    fn end(self) -> Result<(), FiniteError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::json::JsonText;

    const KEY: &str = "$serde_json::private::RawValue";

    #[test]
    fn json_nested_in_strings_does_not_overflow_stack() {
        let open = "[".repeat(120);
        let close = "]".repeat(120);
        let nested = (0..100).fold("0".to_owned(), |inner, _| {
            let inner = inner.replace('\\', r"\u005c").replace('"', r"\u0022");
            format!(r#"{open}{{"{KEY}":"{inner}"}}{close}"#)
        });
        let text = JsonText::new(nested).unwrap();
        for result in [text.decode::<Value>(), text.raw().decode::<Value>()] {
            assert!(result.unwrap_err().to_string().starts_with("the key at offset 121 "));
        }
    }

    #[test]
    fn serializing_refuses_what_a_receiver_refuses() {
        struct WrongLength;
        impl Serialize for WrongLength {
            fn serialize<S: ser::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut sequence = serializer.serialize_seq(Some(0))?;
                ser::SerializeSeq::serialize_element(&mut sequence, &1)?;
                ser::SerializeSeq::end(sequence)
            }
        }
        assert!(JsonText::from_value(&WrongLength).is_err());

        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        for (text, is_valid) in
            [(nested(126), true), (nested(127), false), (r#""\ud800""#.to_owned(), false)]
        {
            let raw = serde_json::value::RawValue::from_string(text).unwrap();
            assert_eq!(JsonText::from_value(&raw).is_ok(), is_valid, "{raw}");
        }
    }

    #[test]
    fn private_serde_prefix_is_allowed_outside_keys() {
        let value = json!({ "a": KEY, "b": format!(r#"{{"{KEY}":1}}"#), format!("\"{KEY}"): 1 });
        assert_eq!(from_slice::<Value>(value.to_string().as_bytes()).unwrap(), value);
    }

    proptest! {
        #[test]
        fn private_serde_key_is_rejected_in_any_escaping(
            before in r#"["\\:a$]{0,8}"#,
            escaped in any::<[bool; 30]>(),
            space in "[ \n\r\t]{0,2}",
        ) {
            let encoded_key = KEY.chars().zip(escaped).map(|(c, escaped)| match escaped {
                true => format!("\\u{:04X}", u32::from(c)),
                false => c.to_string(),
            });
            let text = format!(r#"[{},{{"{}"{space}:"1"}}]"#, json!(before), encoded_key.collect::<String>());
            prop_assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), json!([before, 1]));
            prop_assert!(from_slice::<Value>(text.as_bytes()).is_err());
        }
    }
}
