//! Makes a module's event subscription follow the fence on the source.
//!
//! Once the module's queue is drained, the orchestrator denies reading it, and the subscription there
//! ends. A rollback allows reading again, and tells the process to return. That request travels through
//! the target and can be lost. The process therefore also tries the queue by itself, unless it prefers
//! the target and its latest check of the marker has succeeded.
//!
//! An ordered module's events also pass through a [`Gate`].

use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_core::cutover::QueueAccess;
use mesh_core::port::{
    Deliveries, ErrorKind, Incoming, Operation, ReceiveError, TransportError, timeout,
};
use mesh_core::topology::ConsumerRef;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::gate::Gate;
use super::{Shared, SideKind};

/// The interval of attempts to read a denied queue.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The state that the two subscriptions of one event consumer share.
#[derive(Debug)]
pub(super) struct Events {
    shared: Arc<Shared>,
    pub(super) consumer: ConsumerRef,
    /// `None` unless the consumer is ordered.
    pub(super) gate: Option<Arc<Gate>>,
    _gate_task: JoinSet<!>,
    /// The latest unexpected failure of the source.
    error: Mutex<Option<TransportError>>,
}

impl Events {
    pub(super) fn new(shared: &Arc<Shared>, consumer: ConsumerRef, is_ordered: bool) -> Arc<Self> {
        let gate = is_ordered.then(|| Gate::new(Arc::clone(shared), consumer.clone()));
        let events = Arc::new(Self {
            shared: Arc::clone(shared),
            consumer,
            _gate_task: JoinSet::from_iter(gate.clone().map(Gate::run)),
            gate,
            error: Mutex::default(),
        });
        let mut state = shared.state.lock();
        state.events = Arc::downgrade(&events);
        state.consumer = Some(events.consumer.clone());
        events
    }

    /// Waits until the process may subscribe on `side`.
    pub(super) async fn wait_for_turn(&self, side: SideKind) {
        if side == SideKind::Source {
            self.wait_while_denied().await;
        }
        if let Some(gate) = &self.gate {
            gate.wait_for_turn(side).await;
        }
    }

    /// Applies the fence and the gate to the result of subscribing on `side`.
    pub(super) fn guard(
        self: &Arc<Self>,
        side: SideKind,
        opened: Result<Deliveries, TransportError>,
    ) -> Result<Deliveries, TransportError> {
        let gated = |deliveries| match &self.gate {
            Some(gate) => gate.guard(side, deliveries),
            None => deliveries,
        };
        if side == SideKind::Target {
            return opened.map(gated);
        }
        let deliveries = opened.inspect_err(|error| self.source_failed(error))?;
        *self.error.lock() = None;
        self.shared.set_queue_access(QueueAccess::Allowed);
        Ok(Arc::clone(self).until_denied(gated(deliveries)))
    }

    /// Returns why no events are delivered.
    pub(super) fn error(&self) -> Option<TransportError> {
        let gate = self.gate.as_ref();
        let needs_source =
            !self.shared.prefers_target() || gate.is_some_and(|gate| gate.needs_source());
        let waiting = gate.and_then(|gate| gate.error());
        waiting.or_else(|| self.error.lock().clone().filter(|_| needs_source))
    }

    fn source_failed(&self, error: &TransportError) {
        let is_denied = error.kind() == ErrorKind::Denied;
        // With `Conflict`, the gate has unsubscribed.
        let is_expected =
            error.kind() == ErrorKind::Conflict || (is_denied && self.shared.prefers_target());
        *self.error.lock() = (!is_expected).then(|| error.clone());
        if is_denied {
            self.shared.set_queue_access(QueueAccess::Denied);
        }
    }

    /// Waits until the orchestrator allows the queue, or its request may have been lost.
    async fn wait_while_denied(&self) {
        loop {
            let changed = self.shared.changed.notified();
            let Some(target) = self.shared.target() else { return };
            if self.shared.queue_access() == QueueAccess::Allowed {
                return;
            }
            let is_due = timeout(self.shared.clock(), RETRY_INTERVAL, changed).await.is_none();
            // While the marker is known to exist, no rollback has begun.
            if is_due && (!self.shared.prefers_target() || target.marker.lock().is_stale) {
                return;
            }
        }
    }

    /// Ends the subscription on the source when the orchestrator denies the queue.
    fn until_denied(self: Arc<Self>, mut deliveries: Deliveries) -> Deliveries {
        let denials = self.shared.state.lock().queue_denials;
        Incoming::new(stream::poll_fn(move |context| {
            if self.shared.state.lock().queue_denials != denials {
                let error = TransportError::new(ErrorKind::Denied, Operation::Consume);
                return Poll::Ready(Some(Err(ReceiveError::Ended(error))));
            }
            let item = ready!(deliveries.poll_next_unpin(context));
            if let Some(Err(ReceiveError::Ended(error))) = &item {
                self.source_failed(error);
            }
            Poll::Ready(item)
        }))
    }
}
