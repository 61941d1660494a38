//! The state of a broker and of its subscriptions and tools.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use mesh_core::name::ToolName;
use mesh_core::port::{ConnectionState, CutoverState};
use mesh_core::subject::Filter;

use crate::broker::{Broker, State};
use crate::consumer::Consumer;
use crate::scope::Scope;
use crate::worker::SubscriptionState;

/// A snapshot of a broker's state. A closed broker has no subscriptions and no tools.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Health {
    /// The connection state, or `None` if the transport does not report it immediately.
    pub connection: Option<ConnectionState>,
    /// The brokers in use, if the connection can move from one broker to another.
    pub cutover: Option<CutoverState>,
    /// The subscribed patterns. A pattern is also lost while the consumer lacks its filter or its
    /// ordering, until `mesh apply` has applied the manifest. AMQP cannot detect that.
    pub subscriptions: BTreeMap<Filter, SubscriptionState>,
    /// The served tools.
    pub tools: BTreeMap<ToolName, SubscriptionState>,
    /// Whether `close` has been called and is waiting for running handlers.
    pub draining: bool,
    /// The total number of calls that timed out before a handler was free. A rising count means
    /// that the module is overloaded.
    pub expired_calls: u64,
    /// The total number of replies that the transport reported as undeliverable.
    pub failed_replies: u64,
    /// The total number of events and calls that failed validation and reached no handler, such as
    /// undecodable events and AMQP messages without `user_id`. The log gives each reason.
    pub refused_messages: u64,
    /// Whether every event so far was refused, which suggests an incompatible emitter.
    ///
    /// The flag is cleared permanently by the first valid event, or 60 s after the first refusal,
    /// so a hostile emitter cannot keep a service unhealthy.
    pub refusing_all_events: bool,
    /// The number of events waiting for a handler to be registered, in the first 30 s after the first
    /// subscription. Later, an event without a handler fails and is retried.
    pub events_awaiting_handler: usize,
    /// The number of retries that this process has scheduled and that have not started yet.
    pub events_awaiting_retry: usize,
    /// Whether failing events keep new ones from being delivered: retries are waiting, and the
    /// unsettled events have reached `max_in_flight`, or 64 MiB in this process.
    pub blocked: bool,
    /// Whether retries are waiting because every event fails: no handler has succeeded for six
    /// minutes or since the start, and at least eight events have failed.
    pub outage: bool,
    /// Whether the broker did not store the latest event that a handler published, for example
    /// because the stream is full or RabbitMQ has a resource alarm. The flag is cleared by the next
    /// success, or after two minutes.
    pub handlers_cannot_publish: bool,
    /// Whether the module is ordered and another process is the active one. A standby is healthy.
    pub standby: bool,
    /// The number of events waiting for an earlier event with the same
    /// [key](crate::SubscribeOptions::ordered_by).
    pub ordering_blocked_events: usize,
    /// The total number of handler runs marked [`interrupted`](crate::ReceivedEvent::interrupted).
    pub interrupted_events: u64,
    /// The total number of handler runs that exceeded the
    /// [handler timeout](crate::BrokerBuilder::handler_timeout).
    pub timed_out_handlers: u64,
    /// Whether every event handler is busy and none has finished for 30 s.
    pub stalled: bool,
    /// The number of events that are held because the deduplication store is failing.
    pub events_awaiting_store: usize,
    /// The number of failed events that are held because the broker refuses their failure records.
    /// Either maintenance is not running or the dead-letter stream is full.
    pub events_awaiting_dead_letter: usize,
}

impl Health {
    /// Returns whether the transport is connected.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connection.as_ref().is_some_and(ConnectionState::is_connected)
    }

    /// Returns whether the broker is connected and not draining, every subscription and tool is
    /// active, no event is held for the store or the dead letters, handlers
    /// [can publish](Self::handlers_cannot_publish), and the broker is not [blocked](Self::blocked),
    /// in an [outage](Self::outage) or [refusing all events](Self::refusing_all_events).
    ///
    /// Being [`stalled`](Self::stalled) does not count, because it is normal for slow handlers.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        let mut states = self.subscriptions.values().chain(self.tools.values());
        let held = self.events_awaiting_store + self.events_awaiting_dead_letter;
        self.is_connected()
            && !self.draining
            && held == 0
            && !self.blocked
            && !self.outage
            && !self.handlers_cannot_publish
            && !self.refusing_all_events
            && states.all(SubscriptionState::is_active)
    }
}

impl<S: Scope> Broker<S> {
    /// Returns the current state. This causes no network traffic.
    ///
    /// ```
    /// # fn run(broker: mesh_sdk::Broker) {
    /// let status = if broker.health().is_healthy() { 200 } else { 503 };
    /// # }
    /// ```
    #[must_use]
    pub fn health(&self) -> Health {
        let inner = &self.0;
        let tools = (inner.tools.lock().iter())
            .filter_map(|(tool, status)| Some((tool.clone(), status.as_ref()?.state())))
            .collect();
        let consumer = inner.consumer.get().map(Consumer::health).unwrap_or_default();
        Health {
            connection: inner.connection.transport().states().next().now_or_never().flatten(),
            cutover: inner.connection.transport().cutover(),
            subscriptions: consumer.subscriptions,
            tools,
            draining: matches!(*inner.state.lock(), State::Draining),
            expired_calls: inner.observer.expired_calls.load(Ordering::Relaxed),
            failed_replies: inner.observer.failed_replies.load(Ordering::Relaxed),
            refused_messages: inner.observer.refused_messages.load(Ordering::Relaxed),
            refusing_all_events: inner.observer.is_refusing_all_events(),
            events_awaiting_handler: consumer.awaiting_handler,
            events_awaiting_retry: consumer.awaiting_retry,
            blocked: consumer.is_blocked,
            outage: consumer.is_outage,
            handlers_cannot_publish: inner.observer.handlers_cannot_publish(),
            standby: consumer.is_standby,
            ordering_blocked_events: consumer.awaiting_key,
            interrupted_events: inner.observer.interrupted_events.load(Ordering::Relaxed),
            timed_out_handlers: inner.observer.timed_out_handlers.load(Ordering::Relaxed),
            stalled: consumer.is_stalled,
            events_awaiting_store: consumer.awaiting_store,
            events_awaiting_dead_letter: consumer.awaiting_dead_letter,
        }
    }
}
