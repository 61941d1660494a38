//! A strict parser for nats-server configuration files.
//!
//! A file must be validated exactly as the server will interpret it: a setting that this parser and
//! nats-server read differently is a security hole. This parser therefore accepts only the syntax
//! that composed files use, and rejects variables, includes, ambiguous unquoted strings and
//! duplicate keys. It also computes the configuration [digest](Conf::digest) in the same way as the
//! server, so equal digests prove that both read the file identically.

mod error;
mod go_json;
mod parser;
mod scanner;
#[cfg(test)]
mod tests;

use std::fmt;

pub use error::ConfError;

use mesh_secrets::digest::Digest;

/// A parsed configuration file.
///
/// ```
/// use mesh_server::conf::{Conf, Value};
///
/// # fn main() -> Result<(), mesh_server::conf::ConfError> {
/// let conf = Conf::parse("# a comment\nlisten: \"127.0.0.1:4222\", max_payload: 1MB\n")?;
/// let limit = conf.root().get("max_payload").map(|node| (node.line, &node.value));
/// assert!(matches!(limit, Some((2, Value::Integer(1_048_576)))));
/// // Comments and layout do not affect the digest.
/// let reordered = Conf::parse("max_payload = 1048576; listen: '127.0.0.1:4222'")?;
/// assert_eq!(conf.digest(), reordered.digest());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq)]
pub struct Conf {
    root: Map,
}

impl Conf {
    /// Parses a configuration file.
    ///
    /// # Errors
    /// Fails if the file is invalid or uses syntax that this parser does not support.
    pub fn parse(text: &str) -> Result<Self, ConfError> {
        parser::parse_file(text).map(|root| Self { root })
    }

    /// Returns the top-level map.
    #[must_use]
    pub fn root(&self) -> &Map {
        &self.root
    }

    /// Returns the `config_digest` that nats-server reports for this file.
    #[must_use]
    pub fn digest(&self) -> Digest {
        go_json::digest(&self.root)
    }
}

/// Key-value pairs in file order. Keys are unique, ignoring ASCII case.
#[derive(Clone, Default, PartialEq)]
pub struct Map(Vec<(String, Node)>);

impl Map {
    /// Returns the value of `key`. Like nats-server, it ignores ASCII case.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Node> {
        self.iter().find(|(other, _)| other.eq_ignore_ascii_case(key)).map(|(_, node)| node)
    }

    /// Iterates over the entries in file order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Node)> {
        self.0.iter().map(|(key, node)| (key.as_str(), node))
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the map has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A value and its position in the file.
#[derive(Clone, PartialEq)]
#[non_exhaustive]
pub struct Node {
    /// The one-based line on which the value, or its key, starts.
    pub line: u32,
    /// The value.
    pub value: Value,
}

/// A configuration value.
#[derive(Clone, PartialEq)]
pub enum Value {
    /// A quoted or unquoted string.
    String(String),
    /// `true`, `yes`, `on`, and their opposites.
    Bool(bool),
    /// An integer, multiplied by its size suffix.
    Integer(i64),
    /// A number with a decimal point.
    Float(f64),
    /// An array, `[…]`.
    List(Vec<Node>),
    /// A map, `{…}`.
    Map(Map),
}

impl Value {
    /// Returns the string, or `None` for any other type.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    /// Returns the map, or `None` for any other type.
    #[must_use]
    pub fn as_map(&self) -> Option<&Map> {
        if let Self::Map(map) = self { Some(map) } else { None }
    }

    /// Returns whether two values are equal, ignoring line numbers and key order.
    #[must_use]
    pub fn is_equivalent(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::List(left), Self::List(right)) => {
                let pairs = || left.iter().zip(right);
                left.len() == right.len()
                    && pairs().all(|(one, other)| one.value.is_equivalent(&other.value))
            }
            (Self::Map(left), Self::Map(right)) => {
                let same = |(key, node): (&str, &Node)| {
                    right.get(key).is_some_and(|other| node.value.is_equivalent(&other.value))
                };
                left.len() == right.len() && left.iter().all(same)
            }
            _ => self == other,
        }
    }

    /// Returns the list elements, or `None` for any other type.
    #[must_use]
    pub fn as_list(&self) -> Option<&[Node]> {
        if let Self::List(list) = self { Some(list) } else { None }
    }
}

/// Prints only the type, because values include passwords and their hashes.
impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::String(_) => "a string",
            Self::Bool(_) => "a boolean",
            Self::Integer(_) | Self::Float(_) => "a number",
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
        })
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on line {}", self.value, self.line)
    }
}

impl fmt::Debug for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl fmt::Debug for Conf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Conf").field(&self.root).finish()
    }
}

/// Returns the map that `map` holds under `key`, if there is one.
pub(crate) fn block<'m>(map: &'m Map, key: &str) -> Option<&'m Map> {
    map.get(key)?.value.as_map()
}
