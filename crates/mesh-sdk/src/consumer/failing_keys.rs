//! Keeps the retry times of one ordering key from adding up (protocol §3).
//!
//! The events of a key run one at a time, and by default a failing event is retried for six minutes.
//! If every event of a key failed and got that time in turn, a hundred events would take ten hours.
//! Later ones would meanwhile fill the consumer's limit of unacknowledged events, and stop other keys.
//!
//! So once an event has used all its attempts, the events that were waiting behind it count their retry
//! time from their arrival, and not from their first attempt. Each still runs at least once. A success
//! in between changes nothing, or a key with every second event failing would be just as slow.

use std::collections::HashMap;
use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_core::event::{DeliverySettings, EventId};
use mesh_core::subject::{Filter, Subject};

use super::delivery::DecodedEvent;
use super::handler::{Handler, HandlerState};
use super::registry::OrderKey;
use super::retry::Circumstance;
use crate::keyed::Ticket;

/// Released events that another process handles never return, so their number needs a limit.
const MAX_RELEASED: usize = 2 * DeliverySettings::MAX_IN_FLIGHT as usize;

/// The name, ID and replay of an event.
type Identity = (Subject, EventId, Option<u64>);

/// All times are monotonic.
#[derive(Default)]
pub(super) struct FailingKeys {
    /// When each handler last gave up on an event of a key. The failure of one handler says nothing
    /// about another.
    exhausted: HashMap<OrderKey, HashMap<Filter, Duration>>,
    /// The arrivals of the events that went back to the broker. RabbitMQ can take them back every
    /// 30 minutes, which must not restart their retry time.
    released: HashMap<Identity, Duration>,
}

impl FailingKeys {
    /// Returns the first arrival of an event that this process has released.
    pub(super) fn take_arrival(&mut self, event: &DecodedEvent) -> Option<Duration> {
        if self.released.is_empty() { None } else { self.released.remove(&identity(event)) }
    }

    pub(super) fn record_release(&mut self, event: &DecodedEvent, arrival: Duration) {
        if self.released.len() >= MAX_RELEASED {
            // Forgetting is safe, because it only gives events more attempts.
            *self = Self::default();
        }
        self.released.insert(identity(event), arrival);
    }

    /// Returns the circumstance of the event whose turn it is.
    pub(super) fn circumstance(
        &self,
        key: &OrderKey,
        handler: &Handler,
        arrival: Duration,
    ) -> Circumstance {
        match self.exhausted.get(key).and_then(|handlers| handlers.get(&handler.name)) {
            Some(time) if arrival <= *time => Circumstance::BehindFailure { arrival },
            _ => Circumstance::Ordinary,
        }
    }

    /// Records how a handler has finished with the event that holds `ticket`.
    pub(super) fn record_result(
        &mut self,
        ticket: &Ticket<OrderKey>,
        handler: &Handler,
        state: &HandlerState,
        now: Duration,
    ) {
        let key = ticket.key();
        match state {
            _ if ticket.is_last() => drop(self.exhausted.remove(key)),
            HandlerState::Failed(reason) if reason.kind() == DeadLetterReason::MaxAttempts => {
                self.exhausted.entry(key.clone()).or_default().insert(handler.name.clone(), now);
            }
            _ => {}
        }
    }
}

fn identity(decoded: &DecodedEvent) -> Identity {
    (decoded.name.clone(), decoded.event.event.id().clone(), decoded.replay)
}
