//! Counts dead letters by consumer, event and error.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mesh_core::name::ConsumerName;
use mesh_core::time::Timestamp;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::Entry;

/// Dead letters with the same consumer, event, reason and error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Group {
    /// Twelve hexadecimal digits that [select](super::Selection::group) exactly this group. They are the
    /// same on every read and, unlike the error, are safe to paste into a shell.
    pub id: String,
    /// The consumer that failed, unless the dead letters are unreadable.
    pub consumer: Option<ConsumerName>,
    /// The [event](Entry::event).
    pub event: Option<String>,
    /// The [reason](Entry::reason).
    pub reason: &'static str,
    /// The [error](Entry::error), with `*` for each word that contains a digit. It is untrusted.
    pub error: Option<String>,
    /// The number of dead letters.
    pub count: u64,
    /// The time of the oldest one.
    pub first: Option<Timestamp>,
    /// The time of the newest one.
    pub last: Option<Timestamp>,
}

impl Group {
    /// Returns the group to which `entry` belongs, with a count of zero.
    #[must_use]
    pub fn empty(entry: &Entry) -> Self {
        let consumer = entry.letter.as_ref().ok().map(|letter| letter.consumer.consumer.clone());
        let event = entry.event().map(str::to_owned);
        let reason = entry.reason();
        let error = entry.error().as_deref().map(mask_ids);

        let mut hash = Sha256::new();
        let name = consumer.as_ref().map(ConsumerName::as_str);
        for part in [name, event.as_deref(), Some(reason), error.as_deref()] {
            hash.update(part.unwrap_or_default());
            hash.update("\n");
        }
        let id = hex::encode(&hash.finalize()[..6]);
        Self { id, consumer, event, reason, error, count: 0, first: None, last: None }
    }
}

/// Replaces each word that contains a digit with `*`, so that errors which differ only in numbers,
/// times or IDs are equal.
pub(super) fn mask_ids(error: &str) -> String {
    let is_separator = |c: char| !c.is_alphanumeric() && c != '-' && c != '_';
    let mut masked = String::new();
    for piece in error.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        masked += if word.contains(|c: char| c.is_ascii_digit()) { "*" } else { word };
        masked += &piece[word.len()..];
    }
    masked
}

/// The groups of some dead letters. It holds no bodies and at most [`MAX`](Self::MAX) groups.
///
/// Pass it the entries of [`list`](super::list).
#[derive(Debug, Clone, Default)]
pub struct Groups {
    by_id: BTreeMap<String, Group>,
    ungrouped: u64,
}

impl Groups {
    /// The maximum number of groups.
    pub const MAX: usize = 1_000;

    /// Counts a dead letter. Returns its group, unless that would be one too many.
    pub fn add(&mut self, entry: &Entry) -> Option<&Group> {
        let empty = Group::empty(entry);
        if self.by_id.len() >= Self::MAX && !self.by_id.contains_key(&empty.id) {
            self.ungrouped += 1;
            return None;
        }
        let group = self.by_id.entry(empty.id.clone()).or_insert(empty);
        let time = entry.letter.as_ref().ok().map(|letter| letter.time);
        group.count += 1;
        group.first = group.first.into_iter().chain(time).min();
        group.last = group.last.max(time);
        Some(group)
    }

    /// Returns the groups, largest first.
    #[must_use]
    pub fn largest_first(&self) -> Vec<&Group> {
        let mut groups = Vec::from_iter(self.by_id.values());
        groups.sort_by_key(|group| (Reverse(group.count), group.first));
        groups
    }

    /// Returns the number of dead letters whose groups did not fit.
    #[must_use]
    pub fn ungrouped(&self) -> u64 {
        self.ungrouped
    }
}
