//! Reading and writing JSON objects.

use std::borrow::Cow;
use std::collections::HashSet;

use super::scan::{unescape, write_string};
use super::{JsonError, JsonErrorKind, MAX_UNKNOWN_FIELDS, RawJson, Scanner};

/// A validated value and its position in the document.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Value<'a> {
    /// The exact text, without surrounding whitespace.
    pub(crate) text: &'a str,
    /// Byte offset in the document.
    pub(crate) offset: usize,
}

impl<'a> Value<'a> {
    /// Unescapes a value that is known to be a string.
    pub(crate) fn string(self) -> Cow<'a, str> {
        unescape(self.text)
    }

    /// Returns the unescaped text if the value is a string.
    pub(crate) fn as_string(self) -> Option<Cow<'a, str>> {
        self.text.starts_with('"').then(|| self.string())
    }

    /// Converts to a [`RawJson`].
    pub(crate) fn raw(self) -> RawJson<'a> {
        RawJson::from_checked(Cow::Borrowed(self.text))
    }

    pub(crate) fn is_null(self) -> bool {
        self.text == "null"
    }
}

/// The members of an object: `N` known ones by index, and the unknown ones in order.
#[derive(Debug)]
pub(crate) struct Fields<'a, const N: usize> {
    known: [Option<Value<'a>>; N],
    pub(crate) unknown: UnknownFields<'a>,
}

impl<'a, const N: usize> Fields<'a, N> {
    /// Reads an object. `index` maps a known key to its slot. Duplicate keys are rejected.
    pub(crate) fn read(
        scanner: &mut Scanner<'a>,
        index: impl Fn(&str) -> Option<usize>,
    ) -> Result<Self, JsonError> {
        let mut known = [None; N];
        let mut unknown = UnknownFields::default();
        scanner.object(|key, offset, value| {
            let is_duplicate = match index(&key).and_then(|i| known.get_mut(i)) {
                Some(slot) => slot.replace(value).is_some(),
                None => {
                    let is_duplicate = unknown.get(&key).is_some();
                    unknown.0.push((key, value.raw()));
                    is_duplicate
                }
            };
            if is_duplicate {
                return Err(JsonError::new(JsonErrorKind::DuplicateKey, offset));
            }
            if unknown.0.len() > MAX_UNKNOWN_FIELDS {
                return Err(JsonError::new(JsonErrorKind::TooManyFields, offset));
            }
            Ok(())
        })?;
        Ok(Self { known, unknown })
    }

    pub(crate) fn into_parts(self) -> ([Option<Value<'a>>; N], UnknownFields<'a>) {
        (self.known, self.unknown)
    }

    pub(crate) fn get(&self, index: usize) -> Option<Value<'a>> {
        self.known.get(index).copied().flatten()
    }

    pub(crate) fn take(&mut self, index: usize) -> Option<Value<'a>> {
        self.known.get_mut(index).and_then(Option::take)
    }
}

/// Unrecognised fields of an object, retained so that they can be forwarded.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct UnknownFields<'a>(Vec<(Cow<'a, str>, RawJson<'a>)>);

impl<'a> UnknownFields<'a> {
    /// Returns the value of `key`.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&RawJson<'a>> {
        self.iter().find(|(k, _)| *k == key).map(|(_, value)| value)
    }

    /// Iterates over the fields in their original order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &RawJson<'a>)> {
        self.0.iter().map(|(key, value)| (key.as_ref(), value))
    }

    /// Returns `true` if empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets a field, replacing any previous value.
    pub fn insert(&mut self, key: &'a str, value: RawJson<'a>) {
        self.remove(key);
        self.push(key, value);
    }

    /// Removes a field and returns its value.
    pub fn remove(&mut self, key: &str) -> Option<RawJson<'a>> {
        let index = self.0.iter().position(|(k, _)| k == key)?;
        Some(self.0.remove(index).1)
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> UnknownFields<'static> {
        UnknownFields(
            self.0
                .into_iter()
                .map(|(key, value)| (Cow::Owned(key.into_owned()), value.into_owned()))
                .collect(),
        )
    }

    pub(crate) fn push(&mut self, key: impl Into<Cow<'a, str>>, value: RawJson<'a>) {
        self.0.push((key.into(), value));
    }

    pub(crate) fn write(&self, out: &mut ObjectWriter<'_>) {
        for (key, value) in self.iter() {
            out.raw(key, value);
        }
    }
}

/// The members of an object, looked up by name. Unlike [`Fields`], their number is not limited.
#[derive(Debug)]
pub(crate) struct Members<'a>(Vec<(Cow<'a, str>, Value<'a>)>);

/// A type mismatch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValueError {
    pub(crate) expected: &'static str,
    pub(crate) offset: usize,
}

impl<'a> Members<'a> {
    /// Parses a document that is a single object without duplicate keys.
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self, JsonError> {
        let mut scanner = Scanner::new(bytes, usize::MAX)?;
        let members = Self::read(&mut scanner)?;
        scanner.end()?;
        Ok(members)
    }

    /// Parses a nested object.
    pub(crate) fn object(&self, value: Value<'a>) -> Result<Self, JsonError> {
        Self::read(&mut Scanner::for_value(value))
    }

    fn read(scanner: &mut Scanner<'a>) -> Result<Self, JsonError> {
        if scanner.peek() != Some(b'{') {
            return Err(JsonError::new(JsonErrorKind::NotAnObject, scanner.offset()));
        }
        let mut members = Vec::new();
        let mut keys = HashSet::new();
        let mut duplicate = None;
        scanner.object(|key, offset, value| {
            if !keys.insert(key.clone()) {
                duplicate.get_or_insert(offset);
            }
            members.push((key, value));
            Ok::<_, JsonError>(())
        })?;
        match duplicate {
            Some(offset) => Err(JsonError::new(JsonErrorKind::DuplicateKey, offset)),
            None => Ok(Self(members)),
        }
    }

    /// Returns the value unless it is absent or `null`.
    pub(crate) fn value(&self, name: &str) -> Option<Value<'a>> {
        self.value_or_null(name).filter(|value| !value.is_null())
    }

    /// Returns the value, including `null`.
    pub(crate) fn value_or_null(&self, name: &str) -> Option<Value<'a>> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| *value)
    }

    /// Returns a string value unless it is absent or `null`.
    pub(crate) fn text(&self, name: &str) -> Result<Option<Cow<'a, str>>, ValueError> {
        self.value(name).map(expect_string).transpose()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, Value<'a>)> {
        self.0.iter().map(|(key, value)| (&**key, *value))
    }
}

pub(crate) fn expect_string(value: Value<'_>) -> Result<Cow<'_, str>, ValueError> {
    value.as_string().ok_or(ValueError { expected: "a string", offset: value.offset })
}

/// Writes a JSON object. The caller must not repeat a key.
#[derive(Debug)]
pub(crate) struct ObjectWriter<'o> {
    out: &'o mut Vec<u8>,
    first: bool,
}

impl<'o> ObjectWriter<'o> {
    pub(crate) fn write(out: &'o mut Vec<u8>, members: impl FnOnce(&mut Self)) {
        out.push(b'{');
        let mut writer = Self { out, first: true };
        members(&mut writer);
        writer.out.push(b'}');
    }

    pub(crate) fn string(&mut self, key: &str, value: &str) {
        self.key(key);
        write_string(self.out, value);
    }

    pub(crate) fn raw(&mut self, key: &str, value: &RawJson<'_>) {
        self.key(key);
        self.out.extend_from_slice(value.as_str().as_bytes());
    }

    pub(crate) fn number(&mut self, key: &str, value: u64) {
        self.key(key);
        self.out.extend_from_slice(value.to_string().as_bytes());
    }

    pub(crate) fn bool(&mut self, key: &str, value: bool) {
        self.key(key);
        let literal: &[u8] = if value { b"true" } else { b"false" };
        self.out.extend_from_slice(literal);
    }

    pub(crate) fn object(&mut self, key: &str, members: impl FnOnce(&mut ObjectWriter<'_>)) {
        self.key(key);
        ObjectWriter::write(self.out, members);
    }

    pub(crate) fn opt_string(&mut self, key: &str, value: Option<&str>) {
        if let Some(value) = value {
            self.string(key, value);
        }
    }

    pub(crate) fn opt_raw(&mut self, key: &str, value: Option<&RawJson<'_>>) {
        if let Some(value) = value {
            self.raw(key, value);
        }
    }

    pub(crate) fn opt_number(&mut self, key: &str, value: Option<u64>) {
        if let Some(value) = value {
            self.number(key, value);
        }
    }

    fn key(&mut self, key: &str) {
        if !self.first {
            self.out.push(b',');
        }
        self.first = false;
        write_string(self.out, key);
        self.out.push(b':');
    }
}
