//! The state of a broker and of its subscriptions and tools.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;
use mesh_core::name::ToolName;
use mesh_core::port::{ConnectionState, TransportError};
use mesh_core::subject::Filter;

use crate::broker::{Broker, State};
use crate::scope::Scope;

/// Whether a subscription or a served tool is receiving messages.
///
/// The error's [kind](TransportError::kind) gives the reason if it is not: `NotFound` for a retired
/// consumer, `Denied` for a revoked permission, `Disconnected`, or `Closed`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Binding {
    /// The broker is delivering messages.
    Bound,
    /// Delivery has stopped, and the SDK is trying to restore it.
    Lost(TransportError),
    /// Delivery has stopped permanently.
    Over(TransportError),
}

impl Binding {
    /// Returns whether the broker is delivering messages.
    #[must_use]
    pub fn is_bound(&self) -> bool {
        matches!(self, Self::Bound)
    }

    /// Returns the reason why delivery has stopped.
    #[must_use]
    pub fn error(&self) -> Option<&TransportError> {
        match self {
            Self::Bound => None,
            Self::Lost(error) | Self::Over(error) => Some(error),
        }
    }
}

/// A snapshot of a broker's state. A closed broker has no subscriptions and no tools.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Health {
    /// The connection state, or `None` if the transport does not report it immediately.
    pub connection: Option<ConnectionState>,
    /// The subscribed patterns. They share one consumer and therefore one binding.
    pub subscriptions: BTreeMap<Filter, Binding>,
    /// The served tools.
    pub tools: BTreeMap<ToolName, Binding>,
    /// Whether `close` has been called and is waiting for running handlers.
    pub draining: bool,
    /// The total number of calls that timed out before a handler was free. Growth means overload.
    pub expired_calls: u64,
    /// The total number of replies that the transport reported as undeliverable.
    pub lost_answers: u64,
    /// The number of events waiting for a handler to be registered. If it stays above zero, the
    /// manifest consumes events that the module does not subscribe to; the log names them.
    pub unhandled_events: usize,
    /// The number of events waiting for an earlier event with the same
    /// [key](crate::Subscription::ordered_by).
    pub held_back_events: usize,
    /// The total number of handler runs marked [`interrupted`](crate::ReceivedEvent::interrupted).
    pub interrupted_events: u64,
}

impl Health {
    /// Returns whether the transport is connected.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connection.as_ref().is_some_and(ConnectionState::is_connected)
    }

    /// Returns whether the broker is connected and not draining, and every subscription and tool
    /// is bound.
    #[must_use]
    pub fn is_well(&self) -> bool {
        let mut bindings = self.subscriptions.values().chain(self.tools.values());
        self.is_connected() && !self.draining && bindings.all(Binding::is_bound)
    }
}

impl<S: Scope> Broker<S> {
    /// Returns the current state. This causes no network traffic.
    #[must_use]
    pub fn health(&self) -> Health {
        let inner = &self.0;
        let tools = (inner.tools.lock().iter())
            .filter_map(|(tool, status)| Some((tool.clone(), status.as_ref()?.binding())))
            .collect();
        let mut health = Health {
            connection: inner.connection.transport().states().next().now_or_never().flatten(),
            subscriptions: BTreeMap::new(),
            tools,
            draining: matches!(*inner.state.lock(), State::Draining),
            expired_calls: inner.observer.expired_calls.load(Ordering::Relaxed),
            lost_answers: inner.observer.lost_answers.load(Ordering::Relaxed),
            unhandled_events: 0,
            held_back_events: 0,
            interrupted_events: inner.observer.interrupted_events.load(Ordering::Relaxed),
        };
        if let Some((dispatcher, status)) = inner.consumer.get() {
            let (patterns, binding) = (dispatcher.patterns().into_iter(), status.binding());
            health.subscriptions = patterns.map(|pattern| (pattern, binding.clone())).collect();
            health.unhandled_events = dispatcher.unhandled.get();
            health.held_back_events = dispatcher.held_back.get();
        }
        health
    }
}
