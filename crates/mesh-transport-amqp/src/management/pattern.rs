//! Reversible restrictions of RabbitMQ's permission patterns.
//!
//! A pattern matches anywhere in a name, and an empty pattern is treated as `^$`.

use fancy_regex::{Regex, escape};

/// A wrapper that removes some names from a pattern, and keeps its meaning for all others.
pub(super) struct Exclusion(String);

impl Exclusion {
    pub(super) fn new(names: &[&str]) -> Self {
        let names: Vec<_> = names.iter().map(|name| escape(name)).collect();
        Self(format!(r"^(?!(?:{})\z)", names.join("|")))
    }

    /// Returns the pattern that `pattern` wraps, or `None` if it has no wrapper.
    pub(super) fn original<'a>(&self, pattern: &'a str) -> Option<&'a str> {
        match pattern.strip_prefix(&self.0)? {
            "$" => Some(""),
            rest => rest.strip_prefix("(?s:.*?)(?:")?.strip_suffix(')').filter(|p| !p.is_empty()),
        }
    }

    /// Returns `pattern` with or without the wrapper.
    pub(super) fn set(&self, pattern: &str, excluded: bool) -> String {
        match self.original(pattern).unwrap_or(pattern) {
            original if !excluded => original.to_owned(),
            "" => format!("{}$", self.0),
            original => format!("{}(?s:.*?)(?:{original})", self.0),
        }
    }
}

/// Returns whether `pattern` matches `name`, or cannot be evaluated.
pub(super) fn may_match(pattern: &str, name: &str) -> bool {
    !pattern.is_empty() && Regex::new(pattern).map_or(true, |r| r.is_match(name).unwrap_or(true))
}
