//! The consumer on the broker, and its *window*: the unsettled events that the broker allows it.

use std::sync::Arc;

use mesh_core::event::DeliverySettings;
use mesh_core::name::ConsumerName;
use mesh_core::port::{Capability, Connection, Streams, SubscriberState};
use mesh_core::topology::{ConsumerRef, StreamName, is_lavinmq};
use parking_lot::Mutex;

use crate::settings::Settings;

/// How many events RabbitMQ may send ahead for each handler. Fewer would leave handlers waiting for
/// the network, and more would keep a short backlog from the other replicas.
const READ_AHEAD_PER_HANDLER: usize = 5;

pub(super) struct Window {
    streams: Arc<dyn Streams>,
    /// The consumer that is being read, which follows a change of the credential.
    consumer: Mutex<ConsumerRef>,
    /// Whether the manifest asks for order.
    is_ordered: bool,
    /// The number of unsettled events at which the broker stops delivering.
    pub(super) size: usize,
    pub(super) read_ahead: usize,
    /// What to tell the user when failing events have filled the window.
    pub(super) advice: &'static str,
}

impl Window {
    pub(super) fn new(
        connection: &Connection,
        settings: &Settings,
        streams: Arc<dyn Streams>,
        consumer: ConsumerName,
        batch_size: usize,
    ) -> Self {
        let Settings { concurrency, delivery, .. } = *settings;
        let mut read_ahead = delivery.prefetch(concurrency.saturating_mul(READ_AHEAD_PER_HANDLER));
        if batch_size > 1 && !delivery.ordered {
            // The next batch fills while the others run. The transport asks for more if that is too little.
            let wanted =
                delivery.prefetch(concurrency.saturating_add(1)).saturating_mul(batch_size);
            let limit = DeliverySettings::FIXED_PREFETCH.max(2 * batch_size);
            read_ahead = read_ahead.max(wanted.min(limit));
        }
        let has_ack_wait = connection.transport().capabilities().has(Capability::AckWait);
        let size = if delivery.ordered && !has_ack_wait {
            read_ahead
        } else {
            delivery.consumer_config().max_ack_pending
        };
        Self {
            streams,
            consumer: Mutex::new(ConsumerRef::new(StreamName::Events, consumer)),
            is_ordered: delivery.ordered,
            size,
            read_ahead,
            advice: advice(connection.broker(), delivery.ordered),
        }
    }

    pub(super) fn consumer(&self) -> ConsumerRef {
        self.consumer.lock().clone()
    }

    pub(super) fn set_consumer(&self, consumer: ConsumerName) {
        self.consumer.lock().consumer = consumer;
    }

    /// Returns what the transport knows about the consumer, or else what the manifest says.
    pub(super) fn state(&self) -> SubscriberState {
        let known = self.streams.subscriber_state(&self.consumer());
        known.unwrap_or_else(|| SubscriberState { ordered: self.is_ordered, ..Default::default() })
    }
}

/// Explains a full window on `broker`, which is a product name and version.
fn advice(broker: Option<&str>, is_ordered: bool) -> &'static str {
    if broker.is_some_and(is_lavinmq) && !is_ordered {
        "failing events have filled the window, so no new event is delivered; fix their handler, \
        because `max_in_flight` cannot raise the window beyond 1,024 on LavinMQ"
    } else {
        "failing events have filled `max_in_flight`, so no new event is delivered; fix their \
        handler, or raise the limit under `[delivery]`"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_window_is_advised_only_where_it_has_an_effect() {
        for (broker, is_ordered, is_advised) in [
            ("LavinMQ 2.9.1", false, false),
            ("LavinMQ 2.9.1", true, true),
            ("RabbitMQ 4.2.5", false, true),
        ] {
            let text = advice(Some(broker), is_ordered);
            assert_eq!(text.contains("raise the limit"), is_advised, "{broker}: {text}");
        }
    }
}
