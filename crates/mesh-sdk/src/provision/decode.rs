//! Deserializes a credential without leaking its values. Ordinary serde errors may quote the
//! offending value, so their messages are discarded.

use std::fmt;

use mesh_core::json::{JsonText, RESERVED_KEY_PREFIX};
use mesh_core::provision::GrantedCredential;
use serde::de::value::BorrowedStrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, Visitor};
use serde::forward_to_deserialize_any;

/// An error from deserializing a credential. It names fields but never contains their values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialDecodeError {
    /// The credential lacks a field that the type requires.
    #[error("missing field `{field}`")]
    MissingField {
        /// The name of the field.
        field: &'static str,
    },
    /// The credential has a field that the type does not accept.
    #[error("unknown field `{field}`")]
    UnknownField {
        /// The name of the field.
        field: String,
    },
    /// The value of a field has the wrong type.
    #[error("invalid type for field `{field}`")]
    InvalidType {
        /// The name of the field.
        field: String,
    },
    /// The type rejected the credential for a reason that is not specific to one field.
    #[error("the credential does not match the requested type")]
    Invalid,
}

pub(super) fn decode<T: DeserializeOwned>(
    granted: &GrantedCredential,
) -> Result<T, CredentialDecodeError> {
    T::deserialize(CredentialDeserializer { fields: granted.fields(), current: None })
}

struct CredentialDeserializer<'g, I> {
    fields: I,
    /// The field whose key was returned last.
    current: Option<(&'g str, &'g JsonText)>,
}

impl<'de, I> Deserializer<'de> for CredentialDeserializer<'de, I>
where
    I: Iterator<Item = (&'de str, &'de JsonText)>,
{
    type Error = CredentialDecodeError;

    fn deserialize_any<V: Visitor<'de>>(
        self,
        visitor: V,
    ) -> Result<V::Value, CredentialDecodeError> {
        visitor.visit_map(self)
    }

    fn deserialize_option<V: Visitor<'de>>(
        self,
        visitor: V,
    ) -> Result<V::Value, CredentialDecodeError> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, CredentialDecodeError> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de, I> MapAccess<'de> for CredentialDeserializer<'de, I>
where
    I: Iterator<Item = (&'de str, &'de JsonText)>,
{
    type Error = CredentialDecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, CredentialDecodeError> {
        self.current = self.fields.next();
        match self.current {
            Some((name, _)) if name.starts_with(RESERVED_KEY_PREFIX) => {
                Err(CredentialDecodeError::UnknownField { field: name.to_owned() })
            }
            Some((name, _)) => seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some),
            None => Ok(None),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, CredentialDecodeError> {
        let (field, value) = self.current.take().ok_or(CredentialDecodeError::Invalid)?;
        let invalid_type = |_| CredentialDecodeError::InvalidType { field: field.to_owned() };
        // `decode` rejects the `$serde_json::private::` keys that serde_json reserves for itself.
        // The plain deserializer below would accept them.
        value.decode::<de::IgnoredAny>().map_err(invalid_type)?;
        seed.deserialize(&mut serde_json::Deserializer::from_slice(value.as_bytes()))
            .map_err(invalid_type)
    }
}

impl de::Error for CredentialDecodeError {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Invalid
    }

    fn missing_field(field: &'static str) -> Self {
        Self::MissingField { field }
    }

    fn unknown_field(field: &str, _: &'static [&'static str]) -> Self {
        Self::UnknownField { field: field.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_value_marker_is_rejected_at_any_depth() {
        let key = "$serde_json::private::RawValue";
        let decode_error = |field: &str, value| {
            let body = serde_json::json!({ "credential": { field: value } }).to_string();
            let granted = GrantedCredential::decode(body.as_bytes(), &[field]).unwrap();
            decode::<serde_json::Value>(&granted).unwrap_err()
        };
        let text = serde_json::json!("1");
        let nested = serde_json::json!({ key: "1" });
        assert_eq!(
            decode_error(key, text),
            CredentialDecodeError::UnknownField { field: key.to_owned() }
        );
        assert_eq!(
            decode_error("a", nested),
            CredentialDecodeError::InvalidType { field: "a".to_owned() }
        );
    }
}
