//! The regular expressions in RabbitMQ's permissions and policies.
//!
//! RabbitMQ limits the length of a pattern, in some releases to 1,024 bytes. A short pattern lists its
//! alternatives in full, which an operator can read. A long one writes each common prefix once:
//! `shop\.order_(?:paid|placed|shipped)`.

use std::collections::BTreeSet;

/// The longest plain list. It leaves room for the exceptions and for a cutover's restrictions.
const MAX_PLAIN_BYTES: usize = 768;

/// A set of alternatives in a regular expression.
#[derive(Default)]
pub(super) struct Alternation(BTreeSet<String>);

impl Alternation {
    /// Adds a pattern. It must have no `|` outside a group, and no quantifier after a literal.
    pub(super) fn add(&mut self, pattern: impl Into<String>) {
        self.0.insert(pattern.into());
    }

    /// Returns an anchored pattern that excludes `except`. An empty set yields an empty pattern,
    /// which matches nothing.
    pub(super) fn to_pattern(&self, except: &Self) -> String {
        match (self.0.is_empty(), except.0.is_empty()) {
            (true, _) => String::new(),
            (false, true) => format!(r"^(?:{})\z", self.to_list()),
            (false, false) => format!(r"^(?!(?:{})\z)(?:{})\z", except.to_list(), self.to_list()),
        }
    }

    /// Returns the alternatives, separated by `|`.
    pub(super) fn to_list(&self) -> String {
        let plain = Vec::from_iter(self.0.iter().map(String::as_str)).join("|");
        if plain.len() <= MAX_PLAIN_BYTES {
            return plain;
        }
        let mut alternatives = Vec::from_iter(self.0.iter().map(|pattern| atoms(pattern)));
        alternatives.sort_unstable();
        factor(&alternatives, 0).join("|")
    }
}

/// Splits a pattern into its leading literal characters, and the rest.
fn atoms(mut pattern: &str) -> Vec<&str> {
    let mut atoms = Vec::new();
    while !pattern.is_empty() {
        let length = match pattern.as_bytes() {
            [b'\\', escaped, ..] if escaped.is_ascii_punctuation() => 2,
            [literal, ..] if literal.is_ascii_alphanumeric() => 1,
            _ => pattern.len(),
        };
        let atom;
        (atom, pattern) = pattern.split_at(length);
        // These two need no escape.
        atoms.push(if matches!(atom, r"\_" | r"\-") { &atom[1..] } else { atom });
    }
    atoms
}

/// Returns patterns for what follows the first `start` atoms, which the sorted `alternatives` share.
fn factor(alternatives: &[Vec<&str>], start: usize) -> Vec<String> {
    let mut patterns = Vec::new();
    for group in alternatives.chunk_by(|left, right| left.get(start) == right.get(start)) {
        let [first, .., last] = group else {
            patterns.extend(group.iter().map(|only| only[start..].concat()));
            continue;
        };
        // In sorted order, what the first and the last have in common is common to all.
        let shared = first.iter().zip(last).take_while(|(left, right)| left == right).count();
        let prefix = first[start..shared].concat();
        if first == last {
            patterns.push(prefix);
            continue;
        }
        let suffixes = factor(group, shared);
        if prefix.len() * (suffixes.len() - 1) > "(?:)".len() {
            patterns.push(format!("{prefix}(?:{})", suffixes.join("|")));
        } else {
            patterns.extend(suffixes.iter().map(|suffix| format!("{prefix}{suffix}")));
        }
    }
    patterns
}

/// Returns a regular expression that matches the routing keys that `filter` covers, and also
/// binding keys that are no broader than `filter`.
pub(super) fn key_pattern(filter: &str) -> String {
    let token = |token: &str| match token {
        // Characters that are invalid in a subject are also excluded from routing keys.
        "*" => r"[^.#\x00-\x20\x7f]+".to_owned(),
        ">" => r"[^\x00-\x20\x7f]+".to_owned(),
        name => escape_regex(name),
    };
    filter.split('.').map(token).collect::<Vec<_>>().join(r"\.")
}

pub(super) fn escape_regex(text: &str) -> String {
    let mut escaped = String::new();
    for char in text.chars() {
        if !char.is_ascii_alphanumeric() && char.is_ascii() {
            escaped.push('\\');
        }
        escaped.push(char);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use fancy_regex::Regex;
    use proptest::prelude::*;

    use super::*;

    fn alternation(filters: impl IntoIterator<Item = String>) -> Alternation {
        Alternation(filters.into_iter().map(|filter| key_pattern(&filter)).collect())
    }

    #[test]
    fn long_list_writes_each_prefix_once() {
        let events = (0..130).map(|number| format!("shop.order_event_number_{number}"));
        let pattern = alternation(events).to_pattern(&Alternation::default());
        assert!(pattern.starts_with(r"^(?:shop\.order_event_number_(?:0|1(?:"), "{pattern}");
        assert!(pattern.len() < 500, "{pattern}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn factored_pattern_matches_the_same_keys_as_the_plain_list(
            filters in prop::collection::vec(r"shop\.[ab_é|-]{1,4}(\.[ab*>])?", 150),
            others in prop::collection::vec(r"shop\.[ab_é|-]{0,5}(\.[abc]){0,2}", 200),
        ) {
            let list = alternation(filters.clone());
            let plain = Vec::from_iter(list.0.iter().cloned()).join("|");
            let factored = list.to_list();
            prop_assert!(factored.len() < plain.len());
            let [plain, factored] =
                [plain, factored].map(|list| Regex::new(&format!(r"^(?:{list})\z")).unwrap());
            for key in filters.iter().chain(&others) {
                prop_assert_eq!(factored.is_match(key).unwrap(), plain.is_match(key).unwrap(), "{}", key);
            }
        }
    }
}
