//! Derives the IDs of the events that a handler publishes, so that a retry repeats them
//! (protocol §3). Any change would duplicate the events of handlers that are retried across an
//! upgrade.

use std::collections::HashMap;

use mesh_core::event::EventId;
use mesh_core::json::JsonText;
use mesh_core::name::{ConsumerName, EventName, ModuleName};
use mesh_sdk::{PublishError, ReceivedEvent};
use parking_lot::Mutex;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

/// The source of event IDs for one run of an event handler.
#[derive(Debug)]
pub struct EventIds {
    consumer: ConsumerName,
    pattern: String,
    emitter: ModuleName,
    cause_name: EventName,
    cause: EventId,
    /// The number of IDs so far, by the hash of everything else that determines them.
    counts: Mutex<HashMap<[u8; 32], u64>>,
}

impl EventIds {
    /// Starts a run of the handler for `pattern`.
    #[must_use]
    pub fn new(pattern: &str, cause: &ReceivedEvent) -> Self {
        Self {
            consumer: cause.consumer.clone(),
            pattern: pattern.to_owned(),
            emitter: cause.module.clone(),
            cause_name: cause.name.clone(),
            cause: cause.event.id().clone(),
            counts: Mutex::default(),
        }
    }

    /// Returns the emitter and name of the handled event.
    #[must_use]
    pub fn cause_name(&self) -> (ModuleName, EventName) {
        (self.emitter.clone(), self.cause_name.clone())
    }

    /// Returns the next ID for the event `<module>.<event>` with this payload.
    pub(crate) fn for_payload(
        &self,
        name: &str,
        payload: &impl Serialize,
    ) -> Result<EventId, PublishError> {
        Ok(self.next(name, "payload", &sorted_json(payload)?))
    }

    /// Returns the next ID for the event `<module>.<event>` with this key.
    pub fn for_key(&self, name: &str, key: &str) -> EventId {
        self.next(name, "key", key)
    }

    fn next(&self, name: &str, kind: &str, value: &str) -> EventId {
        let Self { consumer, pattern, emitter, cause_name, cause, counts } = self;
        let mut hash = Sha256::new();
        let fields = [
            consumer.as_str(),
            pattern,
            emitter.as_str(),
            cause_name.as_str(),
            cause.as_str(),
            name,
            kind,
            value,
        ];
        for field in fields {
            // With its length in front, a field cannot run into the next one.
            hash.update((field.len() as u64).to_be_bytes());
            hash.update(field);
        }
        let hash = hash.finalize().into();
        // Identical events in one run are numbered, so that each has its own ID.
        let earlier = *counts.lock().entry(hash).and_modify(|count| *count += 1).or_default();
        let id = Sha256::new().chain_update(hash).chain_update(earlier.to_be_bytes()).finalize();
        EventId::from_hash(std::array::from_fn(|index| id[index]))
    }
}

/// Serializes with sorted keys, because the order of a `HashMap` differs between runs.
fn sorted_json(payload: &impl Serialize) -> Result<String, PublishError> {
    match serde_json::to_value(payload) {
        Ok(mut value) => {
            value.sort_all_objects();
            Ok(value.to_string())
        }
        // `Value` cannot hold a 128-bit integer.
        Err(_) => Ok(JsonText::from_value(payload)?.as_str().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_id_matches_the_example_in_the_protocol() {
        let ids = EventIds {
            consumer: "n1_stock".parse().unwrap(),
            pattern: "shop.order.*".to_owned(),
            emitter: "shop".parse().unwrap(),
            cause_name: "order.placed".parse().unwrap(),
            cause: "e1".parse().unwrap(),
            counts: Mutex::default(),
        };
        let id = ids.for_key("stock.reserved", "lamp");
        assert_eq!(id.as_str(), "65423a1e-fdc7-8c55-9cd2-bd55f93de34e");
    }
}
