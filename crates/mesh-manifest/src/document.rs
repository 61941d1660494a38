//! TOML parsing that is safe for untrusted files, and lenient inspection of invalid ones.

use std::ops::Range;
use std::{fmt, mem};

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor,
};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{MAX_FILE_BYTES, MeshFile, ModuleManifest};

/// Deserializes TOML, rejecting nesting deeper than 128 and arrays in place of tables.
///
/// ```
/// #[derive(serde::Deserialize)]
/// struct File { span: std::ops::Range<u8> }
///
/// let read = mesh_manifest::from_toml::<File>;
/// assert_eq!(read("span = { start = 1, end = 2 }")?.span, 1..2);
/// assert!(read("span = [1, 2, 3]").is_err());
/// # Ok::<(), toml::de::Error>(())
/// ```
///
/// # Errors
/// Returns the first error. A depth error has no location.
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, toml::de::Error> {
    let (mut table, errors) = DeTable::parse_recoverable(text);
    if prune(table.get_mut()).is_some() {
        return Err(Error::custom(too_deep_message()));
    }
    if let Some(first) = errors.into_iter().next() {
        return Err(first);
    }
    T::deserialize(StrictTables(toml::de::Deserializer::from(table))).map_err(|mut error| {
        error.set_input(Some(text));
        error
    })
}

/// The kind of a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// A [`MeshFile`].
    Mesh,
    /// A [`ModuleManifest`].
    Module,
}

impl FileKind {
    /// Guesses the kind of a possibly invalid file from its top-level keys: `nodes` or
    /// `assignments` for a mesh file, or at least two manifest keys for a manifest.
    ///
    /// ```
    /// use mesh_manifest::FileKind;
    ///
    /// assert_eq!(FileKind::detect("nodes = ["), Some(FileKind::Mesh));
    /// let misspelt = "nam = 'mail'\nversion = 1\nemits = []";
    /// assert_eq!(FileKind::detect(misspelt), Some(FileKind::Module));
    /// assert_eq!(FileKind::detect("[package]\nname = 'mail'\nversion = '1'"), None);
    /// ```
    #[must_use]
    pub fn detect(text: &str) -> Option<Self> {
        const MODULE: [&str; 10] = [
            "name", "version", "emits", "consumes", "calls", "tools", "provides", "requires",
            "claims", "delivery",
        ];
        let table = parse_lenient(text);
        if table.contains_key("nodes") || table.contains_key("assignments") {
            return Some(Self::Mesh);
        }
        let keys = MODULE.iter().filter(|key| table.contains_key(**key)).count();
        (keys >= 2).then_some(Self::Module)
    }
}

impl MeshFile {
    /// Returns the manifest paths in a possibly invalid mesh file, in order.
    #[must_use]
    pub fn manifest_paths(text: &str) -> Vec<String> {
        let table = parse_lenient(text);
        let assignments = table.get("assignments").and_then(|value| value.get_ref().as_array());
        let manifests = assignments
            .into_iter()
            .flatten()
            .filter_map(|table| table.get_ref().get("manifest")?.get_ref().as_str());
        manifests.map(str::to_owned).collect()
    }
}

impl ModuleManifest {
    /// Returns the unvalidated module name in a possibly invalid manifest.
    #[must_use]
    pub fn peek_name(text: &str) -> Option<String> {
        parse_lenient(text).get("name")?.get_ref().as_str().map(str::to_owned)
    }
}

/// Parses as much of `text` as possible.
fn parse_lenient(text: &str) -> DeTable<'_> {
    let (table, _) = DeTable::parse_recoverable(&text[..text.floor_char_boundary(MAX_FILE_BYTES)]);
    let mut table = table.into_inner();
    prune(&mut table);
    table
}

/// The maximum nesting depth. The `toml` crate limits brackets and dotted keys separately, so their
/// combination can be deep enough to overflow the stack.
const MAX_DEPTH: usize = 128;

/// Returns the error message for a file that is nested deeper than [`MAX_DEPTH`].
pub(super) fn too_deep_message() -> String {
    format!("arrays and tables are nested more than {MAX_DEPTH} levels deep")
}

/// Removes values nested deeper than [`MAX_DEPTH`] and returns the span of one of them.
pub(super) fn prune(table: &mut DeTable<'_>) -> Option<Range<usize>> {
    let mut detached = Vec::new();
    table.iter_mut().for_each(|(_, value)| detach_deep(value, 0, &mut detached));
    let span = detached.first().map(Spanned::span);
    // Dropping a value is recursive and could overflow the stack, so split each one into shallow
    // pieces first.
    while let Some(mut value) = detached.pop() {
        detach_deep(&mut value, 0, &mut detached);
    }
    span
}

fn detach_deep<'i>(
    value: &mut Spanned<DeValue<'i>>,
    depth: usize,
    detached: &mut Vec<Spanned<DeValue<'i>>>,
) {
    if depth > MAX_DEPTH {
        let placeholder = Spanned::new(value.span(), DeValue::Boolean(true));
        detached.push(mem::replace(value, placeholder));
        return;
    }
    let visit = |inner| detach_deep(inner, depth + 1, detached);
    match value.get_mut() {
        DeValue::Table(table) => table.iter_mut().map(|(_, inner)| inner).for_each(visit),
        DeValue::Array(items) => items.iter_mut().for_each(visit),
        _ => {}
    }
}

/// A deserializer that rejects arrays in place of structs, except inside enums. By default, serde
/// would assign the items to the fields in order and `toml` would ignore any extra items.
#[derive(Debug)]
struct StrictTables<D>(D);

/// Applies [`StrictTables`] to nested values.
struct Nested<T>(T);

/// A struct visitor that accepts only tables.
struct TableOnly<V>(V);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for StrictTables<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(Nested(visitor))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_option(Nested(visitor))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_newtype_struct(name, Nested(visitor))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_struct(name, fields, TableOnly(visitor))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map identifier ignored_any
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for TableOnly<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Nested(map))
    }
}

macro_rules! forward_scalars {
    ($($visit:ident: $type:ty),*) => {
        $(fn $visit<E: Error>(self, value: $type) -> Result<Self::Value, E> {
            self.0.$visit(value)
        })*
    };
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Nested<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    forward_scalars! {
        visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128,
        visit_f64: f64, visit_str: &str, visit_borrowed_str: &'de str, visit_string: String
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(StrictTables(inner))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(StrictTables(inner))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Nested(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Nested(map))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Nested<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(Nested(seed))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Nested<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Nested(seed))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Nested<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, inner: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(StrictTables(inner))
    }
}
