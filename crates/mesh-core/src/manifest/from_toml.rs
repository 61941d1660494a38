//! Other files than a mesh's own, read by the same rules.

use serde::de::{DeserializeOwned, Error as _};
use toml::de::{DeTable, Deserializer, Error};

use super::depth::{prune, too_deep};
use super::keyed::Keyed;

/// Reads TOML as manifests are read: at most 128 deep, and no list is taken for a table.
///
/// ```
/// #[derive(serde::Deserialize)]
/// struct File { span: std::ops::Range<u8> }
///
/// let read = mesh_core::manifest::from_toml::<File>;
/// assert_eq!(read("span = { start = 1, end = 2 }")?.span, 1..2);
/// assert!(read("span = [1, 2, 3]").is_err());
/// # Ok::<(), toml::de::Error>(())
/// ```
///
/// # Errors
/// The first mistake, with its place unless it is the depth.
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    let (mut table, errors) = DeTable::parse_recoverable(text);
    if prune(table.get_mut()).is_some() {
        return Err(Error::custom(too_deep()));
    }
    if let Some(first) = errors.into_iter().next() {
        return Err(first);
    }
    T::deserialize(Keyed(Deserializer::from(table))).map_err(|mut error| {
        error.set_input(Some(text));
        error
    })
}
