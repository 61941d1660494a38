//! An index from subject filters to values.
//!
//! ```
//! use mesh_core::index::FilterIndex;
//! use mesh_core::subject::{Filter, Subject};
//!
//! let mut index = FilterIndex::new();
//! index.add(&Filter::new("mesh.events.mail.>")?, "mail")?;
//! let audit = index.add(&Filter::new("mesh.events.*.>")?, "audit")?;
//!
//! let subject = Subject::new("mesh.events.mail.letter.sent")?;
//! let mut found = index.matches(&subject);
//! found.sort();
//! assert_eq!(found, [&"audit", &"mail"]);
//!
//! assert_eq!(index.remove(audit), Some("audit"));
//! assert_eq!(index.matches(&subject), [&"mail"]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::collections::{BTreeMap, HashMap};
use std::str::Split;

use foldhash::fast::FixedState;

use crate::subject::{Filter, Subject};

/// A token trie that stores values under filters and looks them up by subject.
///
/// A filter can hold any number of values, including equal ones.
#[derive(Debug, Clone)]
pub struct FilterIndex<T> {
    root: Node<T>,
    filters: BTreeMap<EntryId, Filter>,
    next_id: u64,
}

/// A handle for removing a value from a [`FilterIndex`]. An index never reuses an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId(u64);

/// The error returned when a [`FilterIndex`] has used all 2⁶⁴ entry IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the filter index is full")]
#[non_exhaustive]
pub struct IndexFull;

#[derive(Debug, Clone)]
struct Node<T> {
    /// Children by token. `*` and `>` are ordinary keys, since no subject contains them.
    children: HashMap<Box<str>, Self, FixedState>,
    /// The values of the filter that ends at this node.
    values: BTreeMap<EntryId, T>,
}

impl<T> FilterIndex<T> {
    /// Creates an empty index with a fixed hash seed. Use [`with_seed`](Self::with_seed) for
    /// untrusted filters.
    #[must_use]
    pub fn new() -> Self {
        Self::with_seed(0)
    }

    /// Creates an empty index with the given hash seed. A random seed makes it hard to choose
    /// colliding tokens.
    #[must_use]
    pub fn with_seed(seed: u64) -> Self {
        Self { root: Node::new(FixedState::with_seed(seed)), filters: BTreeMap::new(), next_id: 0 }
    }

    /// Stores `value` under `filter`.
    ///
    /// # Errors
    /// Returns [`IndexFull`] if no entry ID is left.
    pub fn add(&mut self, filter: &Filter, value: T) -> Result<EntryId, IndexFull> {
        let id = EntryId(self.next_id);
        self.next_id = self.next_id.checked_add(1).ok_or(IndexFull)?;
        let mut node = &mut self.root;
        for token in filter.tokens() {
            let hasher = node.children.hasher().clone();
            node = node.children.entry(token.into()).or_insert_with(|| Node::new(hasher));
        }
        node.values.insert(id, value);
        self.filters.insert(id, filter.clone());
        Ok(id)
    }

    /// Removes and returns the value with this ID, if present.
    pub fn remove(&mut self, id: EntryId) -> Option<T> {
        let filter = self.filters.remove(&id)?;
        self.root.remove(filter.as_str().split('.'), id)
    }

    /// Calls `visit` for every value whose filter matches `subject`, in unspecified order.
    pub fn for_each_match<'a>(&'a self, subject: &Subject, mut visit: impl FnMut(&'a T)) {
        self.root.visit(subject.as_str().split('.'), &mut visit);
    }

    /// Returns the values whose filters match `subject`, in unspecified order.
    #[must_use]
    pub fn matches(&self, subject: &Subject) -> Vec<&T> {
        let mut matches = Vec::new();
        self.for_each_match(subject, |value| matches.push(value));
        matches
    }

    /// Returns the number of values.
    #[must_use]
    pub fn len(&self) -> usize {
        self.filters.len()
    }

    /// Returns `true` if the index holds no values.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.filters.is_empty()
    }
}

impl<T> Default for FilterIndex<T> {
    fn default() -> Self {
        Self::new()
    }
}

// Recursion depth is at most 128, the number of tokens in the longest filter.
impl<T> Node<T> {
    fn new(hasher: FixedState) -> Self {
        Self { children: HashMap::with_hasher(hasher), values: BTreeMap::new() }
    }

    fn visit<'a>(&'a self, mut tokens: Split<'_, char>, visit: &mut impl FnMut(&'a T)) {
        let Some(token) = tokens.next() else {
            return self.values.values().for_each(visit);
        };
        if let Some(tail) = self.children.get(">") {
            tail.values.values().for_each(&mut *visit);
        }
        for child in [token, "*"].into_iter().filter_map(|key| self.children.get(key)) {
            child.visit(tokens.clone(), visit);
        }
    }

    /// Removes a value and prunes the nodes that become empty.
    fn remove(&mut self, mut tokens: Split<'_, char>, id: EntryId) -> Option<T> {
        let Some(token) = tokens.next() else {
            return self.values.remove(&id);
        };
        let child = self.children.get_mut(token)?;
        let value = child.remove(tokens, id);
        if child.values.is_empty() && child.children.is_empty() {
            self.children.remove(token);
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn deepest_filters_match() {
        let mut index = FilterIndex::new();
        for last in ["*", ">"] {
            index.add(&Filter::new("*.".repeat(127) + last).unwrap(), last).unwrap();
        }
        let count = |dots| index.matches(&Subject::new("a.".repeat(dots) + "b").unwrap()).len();
        assert_eq!((count(127), count(126)), (2, 0));
    }

    proptest! {
        #[test]
        fn index_agrees_with_linear_scan_and_prunes_empty_nodes(
            filters in prop::collection::vec(r"([ab*]\.){0,3}[ab*>]", 1..30),
            subjects in prop::collection::vec(r"([abc]\.){0,4}[abc]", 8),
            seed: u64,
        ) {
            let mut index = FilterIndex::with_seed(seed);
            let mut entries = Vec::new();
            for text in filters {
                let filter = Filter::new(text).unwrap();
                entries.push((index.add(&filter, filter.clone()).unwrap(), filter));
            }
            while !entries.is_empty() {
                prop_assert_eq!(index.len(), entries.len());
                for subject in subjects.iter().map(|text| Subject::new(&**text).unwrap()) {
                    let scan = entries.iter().map(|(_, filter)| filter);
                    let mut expected: Vec<_> = scan.filter(|f| f.matches(&subject)).collect();
                    let mut found = index.matches(&subject);
                    expected.sort();
                    found.sort();
                    prop_assert_eq!(found, expected);
                }
                let (id, filter) = entries.swap_remove(entries.len() / 2);
                prop_assert_eq!(index.remove(id), Some(filter));
                prop_assert_eq!(index.remove(id), None);
            }
            prop_assert!(index.is_empty() && index.root.children.is_empty());
        }
    }
}
