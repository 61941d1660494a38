//! Lists, groups, replays and removes dead letters on the controller's connection (protocol §2).
//!
//! Each function visits the dead letters that exist when it starts, oldest first, so a replayed
//! event that fails again is not replayed twice. Cancelling a call loses no dead letter.
//!
//! RabbitMQ cannot read a queue without consuming from it. A call therefore holds the dead letters
//! until it returns, and a concurrent call waits for it.

mod cursor;
mod group;
mod preview;
mod replay;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::dead_letter::{DeadLetter, DeadLetterError, DeadLetterReason};
use mesh_core::event::EVENT_ID;
use mesh_core::event::EventPattern;
use mesh_core::message::{HeaderValue, Message, names};
use mesh_core::name::ConsumerName;
use mesh_core::port::{Connection, TransportError};
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, MeshSubject};
use mesh_manifest::Inspect;
use serde::{Deserialize, Serialize};

pub use self::cursor::{Cursor, content_id};
pub use self::group::{Group, Groups};
pub use self::preview::{Page, Preview, Sample, page, preview};
pub use self::replay::{Refusal, Risk, replay};

/// A stored dead letter.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Entry {
    /// The sequence number in EVENTS_DEAD. On RabbitMQ, a hash of the consumer and the event, which
    /// identical copies share.
    pub id: String,
    /// The metadata, or the reason why it is unreadable.
    pub letter: Result<DeadLetter, DeadLetterError>,
    /// The event's body and headers, with the `x-dead-*` headers.
    pub message: Message,
}

impl Entry {
    /// Reads the metadata of a stored message.
    #[must_use]
    pub fn new(id: String, message: Message) -> Self {
        Self { id, letter: DeadLetter::parse(&message), message }
    }

    /// Removes the event's body, and its headers except for its ID.
    fn without_event(self) -> Self {
        let metadata = [
            names::DEAD_SUBJECT,
            names::DEAD_CONSUMER,
            names::DEAD_SEQUENCE,
            names::DEAD_DELIVERIES,
            names::DEAD_ATTEMPTS,
            names::DEAD_REASON,
            names::DEAD_ERROR,
            names::DEAD_TIME,
        ];
        let mut headers = self.message.headers().clone();
        headers.retain(|name, _| name == EVENT_ID || metadata.iter().any(|it| it.as_str() == name));
        Self::new(self.id, Message::new(self.message.subject().clone(), "").with_headers(headers))
    }

    /// Removes what `grant` does not allow. Do this before filtering or grouping, whose results
    /// would let the reader guess the error.
    fn visible_with(self, grant: Inspect) -> Self {
        if grant == Inspect::Contents {
            return self;
        }
        let Self { id, message, .. } = self.without_event();
        let mut headers = message.headers().clone();
        headers.retain(|name, _| name != names::DEAD_ERROR.as_str());
        if let Ok(placeholder) = HeaderValue::new("(hidden)") {
            headers.set(names::DEAD_ERROR, placeholder);
        }
        Self::new(id, message.with_headers(headers))
    }

    /// Returns the event's name, such as `shop.order.placed`, if it is known.
    #[must_use]
    pub fn event(&self) -> Option<&str> {
        let subject = self.letter.as_ref().ok()?.subject.as_ref()?.as_str();
        Some(subject.strip_prefix("mesh.events.").unwrap_or(subject))
    }

    /// Returns the reason, such as `max-attempts`, or `unreadable`.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        self.letter.as_ref().map_or("unreadable", |letter| letter.reason.as_str())
    }

    /// Returns the handler's error if the broker recorded it, or why the dead letter is unreadable.
    /// The text is untrusted, so escape it for display.
    #[must_use]
    pub fn error(&self) -> Option<String> {
        match &self.letter {
            Ok(letter) => {
                let text = letter.error.as_ref()?.as_str();
                Some(text.strip_prefix(&format!("{}: ", letter.reason)).unwrap_or(text).to_owned())
            }
            Err(error) => Some(error.to_string()),
        }
    }
}

/// Selects the dead letters that meet all of its conditions. The default selects all.
///
/// An unreadable dead letter can meet only the conditions on IDs, the group and the error.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// The [IDs](Entry::id), or an empty set for any ID.
    pub ids: BTreeSet<String>,
    /// A consumer such as `n1_stock`, or a module such as `stock` for its consumers on all nodes.
    pub consumer: Option<ConsumerName>,
    /// The [ID of a group](Group::id).
    pub group: Option<String>,
    /// The events, such as `shop.order.placed` or `shop.>`.
    pub event: Option<EventPattern>,
    /// A part of the [error](Entry::error), or of the [error of its group](Group::error).
    pub error: Option<String>,
    /// The reason for dead-lettering.
    pub reason: Option<DeadLetterReason>,
    /// The earliest time of dead-lettering, inclusive.
    pub since: Option<Timestamp>,
    /// The latest time of dead-lettering, exclusive.
    pub before: Option<Timestamp>,
}

impl Selection {
    fn matches(&self, entry: &Entry) -> bool {
        let letter = entry.letter.as_ref();
        let is_consumer = |name: &ConsumerName, consumer: &ConsumerName| {
            let module = consumer.module().map(|(_, module)| module);
            name == consumer || module.is_some_and(|module| module.as_str() == name.as_str())
        };
        let is_event = |pattern: &EventPattern| {
            let subject = letter.ok().and_then(|letter| letter.subject.as_ref());
            matches!(
                subject.map(MeshSubject::parse),
                Some(Ok(MeshSubject::Event { module, event })) if pattern.matches(&module, &event)
            )
        };
        // An operator may have the ID from a person who sees no errors, and thus larger groups.
        let is_group = |id: &String| {
            *id == Group::empty(entry).id
                || *id == Group::empty(&entry.clone().visible_with(Inspect::Status)).id
        };
        let has_error = |part: &str| {
            entry.error().is_some_and(|it| it.contains(part) || group::mask_ids(&it).contains(part))
        };
        (self.ids.is_empty() || self.ids.contains(&entry.id))
            && self.group.as_ref().is_none_or(is_group)
            && self.event.as_ref().is_none_or(is_event)
            && self.error.as_deref().is_none_or(has_error)
            && self.consumer.as_ref().is_none_or(|name| {
                letter.is_ok_and(|letter| is_consumer(name, &letter.consumer.consumer))
            })
            && self.reason.is_none_or(|reason| letter.is_ok_and(|letter| letter.reason == reason))
            && self.since.is_none_or(|since| letter.is_ok_and(|letter| letter.time >= since))
            && self.before.is_none_or(|before| letter.is_ok_and(|letter| letter.time < before))
    }
}

/// An error that ends a call before it has visited every dead letter.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ScanError {
    /// The broker has no dead-letter stream or queue.
    #[error("EVENTS_DEAD does not exist")]
    Missing,
    /// Another client stayed subscribed to RabbitMQ's dead-letter queue for 10 s.
    #[error("another client is reading the dead letters")]
    Busy,
    /// RabbitMQ stopped delivering, because another client took dead letters or some expired.
    #[error("received only {received} of {expected} dead letters")]
    Incomplete {
        /// The number of dead letters that were received.
        received: u64,
        /// The number of dead letters at the start.
        expected: u64,
    },
    /// A request to the broker failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

/// Calls `visit` for each selected dead letter.
///
/// # Errors
/// Returns [`ScanError`] if the listing is incomplete.
pub async fn list(
    controller: &Connection,
    selection: &Selection,
    mut visit: impl FnMut(Entry) + Send,
) -> Result<(), ScanError> {
    let mut cursor = Cursor::open(controller, selection).await?;
    while let Some(entry) = cursor.next().await? {
        visit(entry);
    }
    cursor.close().await
}

/// Counts the readable dead letters of each consumer that has some.
///
/// # Errors
/// Fails like [`list`].
pub async fn count_by_consumer(
    controller: &Connection,
) -> Result<BTreeMap<ConsumerRef, u64>, ScanError> {
    let mut counts = BTreeMap::new();
    let count = |entry: Entry| {
        if let Ok(letter) = entry.letter {
            *counts.entry(letter.consumer).or_default() += 1;
        }
    };
    list(controller, &Selection::default(), count).await?;
    Ok(counts)
}

/// Deletes each selected dead letter, and then calls `visit` for it.
///
/// # Errors
/// Returns [`ScanError`] if selected dead letters may remain.
pub async fn remove(
    controller: &Connection,
    selection: &Selection,
    mut visit: impl FnMut(Entry) + Send,
) -> Result<(), ScanError> {
    let mut cursor = Cursor::open(controller, selection).await?;
    while let Some(entry) = cursor.next().await? {
        cursor.remove().await?;
        visit(entry);
    }
    cursor.close().await
}
