//! Decides when a module reads each broker, and keeps the events of an ordered consumer in order.
//!
//! With the marker, the source has the older events. Without it, the target has. The gate passes
//! events on in that order, and never waits for a handler: the dispatcher's per-key queues do.
//!
//! | Guard | Invariant |
//! |---|---|
//! | With the marker, an event from the target is held until the process has *afterwards* caught up with the source | The event's predecessor was confirmed before it was sent, and has therefore been passed on |
//! | Without the marker, the source is read only once the process has caught up with the target | The target is closed by then, so one check is enough. A standby cannot catch up while the active process holds events |
//! | A standby on the source does not read the target, except to finish its events in a rollback | One process is active on both brokers |
//!
//! None of the guards applies once the queue is denied, because the orchestrator has then seen it
//! empty. A broker that stays unreachable is skipped, which can reorder events.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use mesh_core::cutover::QueueAccess;
use mesh_core::port::{
    Deliveries, Delivery, ErrorKind, Incoming, Operation, ReceiveError, TransportError, timeout,
};
use mesh_core::topology::ConsumerRef;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::marker::{CHECK_TIMEOUT, Marker};
use super::{Shared, Side};

/// How long a broker may be unreachable before it is skipped.
const MAX_OUTAGE: Duration = Duration::from_secs(5);
/// How long a process stands by on the source before it leaves the target to the active one. A lost
/// round of the election is shorter.
const MAX_STANDBY: Duration = Duration::from_secs(2);
/// The interval of progress reports for held events, and of attempts to read a denied queue.
const TICK: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_HELD_EVENTS: usize = 256;
const MAX_HELD_BYTES: usize = 8 << 20;

type Item = Result<Delivery, ReceiveError>;

/// The state that the two subscriptions of one event consumer share.
#[derive(Debug)]
pub(super) struct Gate {
    shared: Arc<Shared>,
    pub(super) consumer: ConsumerRef,
    pub(super) is_ordered: bool,
    state: Mutex<State>,
    /// Notified when an event is added to `held`.
    arrived: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The events from the target that the application has not received yet.
    held: VecDeque<Delivery>,
    /// How many of them it may receive.
    passed: usize,
    waker: Option<Waker>,
    /// The latest role on the source, and the monotonic time at which it was first seen.
    role: Option<(Role, Duration)>,
    /// Since when the source is known to have a backlog.
    behind_since: Option<Duration>,
    /// Whether the source is waiting until the process has caught up with the target.
    is_returning: bool,
    /// The latest failure of the source.
    error: Option<TransportError>,
}

/// The relation of a process to its queue on the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Active,
    Standby,
    Unreachable,
    /// The queue is denied, or the process has left one of the brokers.
    Released,
}

impl Gate {
    pub(super) fn new(shared: &Arc<Shared>, consumer: ConsumerRef, is_ordered: bool) -> Arc<Self> {
        let gate = Arc::new(Self {
            shared: Arc::clone(shared),
            consumer,
            is_ordered,
            state: Mutex::default(),
            arrived: Notify::new(),
        });
        let mut state = shared.state.lock();
        state.gate = Arc::downgrade(&gate);
        state.consumer = Some(gate.consumer.clone());
        gate
    }

    /// Waits until the process may subscribe on `side`.
    pub(super) async fn wait_for_turn(&self, side: &Side) {
        if side.is_source() {
            self.wait_while_denied().await;
            self.catch_up_with_target().await;
        } else {
            while self.is_ordered && !self.may_read_target() {
                self.shared.clock().sleep(4 * POLL_INTERVAL).await;
            }
        }
    }

    /// Applies the guards to the result of subscribing on `side`.
    pub(super) fn guard(
        self: &Arc<Self>,
        side: &Arc<Side>,
        opened: Result<Deliveries, TransportError>,
    ) -> Result<Deliveries, TransportError> {
        if side.is_source() {
            let deliveries = opened.inspect_err(|error| self.source_failed(error))?;
            self.state.lock().error = None;
            self.shared.set_queue_access(QueueAccess::Allowed);
            Ok(Arc::clone(self).guard_source(deliveries))
        } else if self.is_ordered {
            Ok(self.guard_target(Arc::clone(side), opened?))
        } else {
            opened
        }
    }

    /// Returns the failure of the source, if it keeps events from being delivered.
    pub(super) fn error(&self) -> Option<TransportError> {
        let has_marker = self.shared.target()?.has_marker();
        let state = self.state.lock();
        let needs_source = !has_marker || state.waiting() > 0;
        state.error.clone().filter(|_| needs_source)
    }

    fn source_failed(&self, error: &TransportError) {
        let is_denied = error.kind() == ErrorKind::Denied;
        let is_expected = is_denied && self.shared.target().is_some_and(|it| it.has_marker());
        self.state.lock().error = (!is_expected).then(|| error.clone());
        if is_denied {
            self.shared.set_queue_access(QueueAccess::Denied);
        }
    }

    /// Returns the current role, and for how long the process has had it.
    fn role(&self) -> (Role, Duration) {
        let is_released =
            self.shared.target().is_none() || self.shared.queue_access() == QueueAccess::Denied;
        let role = match self.shared.source.subscriber_state(&self.consumer) {
            _ if is_released => Role::Released,
            Some(state) if state.standby => Role::Standby,
            Some(_) => Role::Active,
            None => Role::Unreachable,
        };
        let now = self.shared.clock().monotonic();
        let mut state = self.state.lock();
        let since = match state.role {
            Some((known, since)) if known == role => since,
            _ => now,
        };
        state.role = Some((role, since));
        (role, now.saturating_sub(since))
    }

    fn may_read_target(&self) -> bool {
        match self.role() {
            (Role::Active | Role::Released, _) => true,
            (Role::Unreachable, time) if time >= MAX_OUTAGE => true,
            // In a rollback, the target must be read before the process can be active on the source.
            _ => self.state.lock().is_returning,
        }
    }

    fn must_leave_target(&self) -> bool {
        let (role, time) = self.role();
        if role != Role::Standby || time < MAX_STANDBY || self.state.lock().is_returning {
            return false;
        }
        // A process also stands by while it attaches to the source. Leaving revokes its deliveries,
        // and in a rollback they would return behind the source's newer events.
        let holds_older_events =
            |target: Arc<Side>| !target.has_marker() && !target.unsettled.is_idle();
        !self.shared.target().is_some_and(holds_older_events)
    }

    /// Waits until the orchestrator allows the queue, or its request may have been lost.
    async fn wait_while_denied(&self) {
        loop {
            let changed = self.shared.changed.notified();
            let Some(target) = self.shared.target() else { return };
            if self.shared.queue_access() == QueueAccess::Allowed {
                return;
            }
            let is_due = timeout(self.shared.clock(), TICK, changed).await.is_none();
            // While the marker is known to exist, no rollback has begun.
            let may_be_rolled_back =
                !target.has_marker() || target.marker.lock().stale_since.is_some();
            if is_due && may_be_rolled_back {
                return;
            }
        }
    }

    /// Without the marker, waits until the application has received all of the target's events.
    async fn catch_up_with_target(&self) {
        let clock = self.shared.clock();
        let mut answered_at = clock.monotonic();
        while self.is_ordered
            && let Some(target) = self.shared.target()
        {
            let backlog = match self.shared.check_marker(&target, CHECK_TIMEOUT).await {
                // The source has the older events, so it need not wait.
                Some(true) => break,
                Some(false) => target.backlog(&self.consumer, CHECK_TIMEOUT).await.ok(),
                None => None,
            };
            // The outage may have begun before this call.
            let Marker { stale_since, has_existed, .. } = *target.marker.lock();
            let outage_start = stale_since.map_or(answered_at, |since| since.min(answered_at));
            let is_done = {
                let mut state = self.state.lock();
                if let Some(backlog) = backlog {
                    answered_at = clock.monotonic();
                    state.is_returning = true;
                    backlog.caught_up && state.held.is_empty()
                } else {
                    // An outage of a target that was never used must not delay the source.
                    let may_have_events = state.is_returning || has_existed;
                    !may_have_events || clock.monotonic() >= outage_start + MAX_OUTAGE
                }
            };
            if is_done {
                break;
            }
            clock.sleep(POLL_INTERVAL).await;
        }
        self.state.lock().is_returning = false;
    }

    /// With the marker, waits until the application has received all of the source's events.
    async fn catch_up_with_source(&self, target: &Side) {
        let clock = self.shared.clock();
        loop {
            let (role, time) = self.role();
            // Skipping a long backlog would reorder all of it, so that case waits for the source.
            let behind_since = self.state.lock().behind_since;
            let had_backlog =
                behind_since.is_some_and(|since| clock.monotonic() - since >= time + TICK);
            let is_skipped = role == Role::Unreachable && time >= MAX_OUTAGE && !had_backlog;
            if role == Role::Released || is_skipped {
                break;
            }
            // Without the marker, the target has the older events. A fresh check confirms that.
            if !target.has_marker()
                && self.shared.check_marker(target, CHECK_TIMEOUT).await == Some(false)
            {
                break;
            }
            let backlog = self.shared.source.backlog(&self.consumer, CHECK_TIMEOUT).await;
            {
                let mut state = self.state.lock();
                state.error = backlog.as_ref().err().cloned();
                match backlog {
                    Ok(backlog) if backlog.caught_up => break,
                    Ok(_) => {
                        state.behind_since.get_or_insert(clock.monotonic());
                    }
                    Err(_) => {}
                }
            }
            clock.sleep(POLL_INTERVAL).await;
        }
        self.state.lock().behind_since = None;
    }

    /// Checks the target again in each session, because a rollback may have begun in between. Ends
    /// the subscription when the orchestrator denies the queue.
    fn guard_source(self: Arc<Self>, mut deliveries: Deliveries) -> Deliveries {
        let denials = self.shared.state.lock().queue_denials;
        let mut checked_session = None;
        let mut check = None::<BoxFuture<'static, ()>>;
        Incoming::new(stream::poll_fn(move |context| {
            if self.shared.state.lock().queue_denials != denials {
                return Poll::Ready(Some(ended(ErrorKind::Denied)));
            }
            let session = self.shared.source.connection.transport().session();
            if checked_session != Some(session) {
                checked_session = Some(session);
                let gate = Arc::clone(&self);
                check = Some(Box::pin(async move { gate.catch_up_with_target().await }));
            }
            if let Some(running) = &mut check {
                ready!(running.poll_unpin(context));
                check = None;
            }
            let item = ready!(deliveries.poll_next_unpin(context));
            if let Some(Err(ReceiveError::Ended(error))) = &item {
                self.source_failed(error);
            }
            Poll::Ready(item)
        }))
    }

    /// Holds the target's events until [`pass_events`](Self::pass_events) lets them through.
    fn guard_target(self: &Arc<Self>, target: Arc<Side>, deliveries: Deliveries) -> Deliveries {
        // A task is needed, because the application does not poll while all its handlers are busy.
        let gate = Arc::clone(self);
        let mut task = JoinSet::new();
        task.spawn(async move { join(gate.pass_events(&target), gate.tick()).await.0 });
        let mut reader = TargetReader { gate: Arc::clone(self), deliveries, _task: task };
        Incoming::new(stream::poll_fn(move |context| reader.poll_next(context)))
    }

    async fn pass_events(&self, target: &Side) -> Infallible {
        loop {
            self.arrived.notified().await;
            // Only the events that arrived before the check of the source may pass after it.
            let waiting = self.state.lock().waiting();
            if waiting > 0 {
                self.catch_up_with_source(target).await;
                let mut state = self.state.lock();
                state.passed = state.held.len().min(state.passed + waiting);
                state.wake();
            }
        }
    }

    /// Reports progress for the held events, and lets the reader notice a change of role.
    async fn tick(&self) -> Infallible {
        loop {
            self.shared.clock().sleep(TICK).await;
            let mut state = self.state.lock();
            for delivery in &state.held {
                // If a report cannot be queued at once, the next one is still in time.
                let _ = tokio::task::coop::unconstrained(delivery.progress()).now_or_never();
            }
            state.wake();
        }
    }
}

impl State {
    /// Returns the number of held events that the application may not receive yet.
    fn waiting(&self) -> usize {
        self.held.len() - self.passed
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn has_room(&self) -> bool {
        let bytes: usize = self.held.iter().map(|it| it.message().payload().len()).sum();
        self.held.len() < MAX_HELD_EVENTS && bytes < MAX_HELD_BYTES
    }
}

/// The subscription of an ordered consumer on the target.
struct TargetReader {
    gate: Arc<Gate>,
    deliveries: Deliveries,
    _task: JoinSet<Infallible>,
}

impl TargetReader {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        if self.gate.must_leave_target() {
            return Poll::Ready(Some(ended(ErrorKind::Conflict)));
        }
        let (role, _) = self.gate.role();
        let mut state = self.gate.state.lock();
        state.waker = Some(context.waker().clone());
        if state.passed > 0 {
            state.passed -= 1;
            return Poll::Ready(state.held.pop_front().map(Ok));
        }
        // Nothing more comes from the source, and no held event could be overtaken.
        if role == Role::Released && state.held.is_empty() {
            return self.deliveries.poll_next_unpin(context);
        }
        // Reading ahead lets one check of the source pass many events.
        while state.has_room() {
            match ready!(self.deliveries.poll_next_unpin(context)) {
                Some(Ok(delivery)) => state.held.push_back(delivery),
                other => return Poll::Ready(other),
            }
            self.gate.arrived.notify_one();
        }
        Poll::Pending
    }
}

impl Drop for TargetReader {
    fn drop(&mut self) {
        // Unsubscribing comes first, so that the held events go to another process.
        self.deliveries = Incoming::new(stream::empty());
        let mut state = self.gate.state.lock();
        state.passed = 0;
        state.held.clear();
    }
}

fn ended(kind: ErrorKind) -> Item {
    Err(ReceiveError::Ended(TransportError::new(kind, Operation::Consume)))
}
