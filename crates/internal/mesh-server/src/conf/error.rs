use std::fmt;

use thiserror::Error;

/// A syntax error in a configuration file. It quotes only keys and single characters, never values.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub struct ConfError {
    /// The one-based line.
    pub line: u32,
    /// The one-based column, in characters.
    pub column: u32,
    /// A description of the error.
    pub message: String,
}

impl fmt::Display for ConfError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}: {}", self.line, self.column, self.message)
    }
}
