//! Keeps the events of an ordered consumer in order across two brokers.
//!
//! The [`machine`] makes every decision. This module gives it the facts, runs the checks that it
//! asks for, and owns both subscriptions, so that it can end one even while the application is too
//! busy to poll it.

mod machine;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use mesh_core::cutover::{QueueAccess, UserPhase};
use mesh_core::port::{
    AckKind, Acker, DEFAULT_TIMEOUT, Deliveries, Delivery, ErrorKind, Incoming, Operation, Reason,
    ReceiveError, TransportError, timeout,
};
use mesh_core::topology::ConsumerRef;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio::task::coop::unconstrained;

use self::machine::{Facts, Finding, Machine, Role};
use super::marker::CHECK_TIMEOUT;
use super::{Shared, SideKind};

/// How long a role lasts before it is stable, and how long the target may take to answer before it
/// is silent. A lost round of the election is shorter.
const GRACE: Duration = Duration::from_secs(2);
/// The interval of progress reports for held events.
const TICK: Duration = Duration::from_secs(1);
/// How often a process that waits for its turn reads its role. Adapters do not announce changes.
const ROLE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before a check that has changed nothing is repeated. It grows to a tenth of the wait,
/// because a standby waits for as long as the active process drains the target.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const MAX_HELD_EVENTS: usize = 256;
const MAX_HELD_BYTES: usize = 8 << 20;

const WAITING_FOR_SOURCE: &str = "waiting for the cutover's source, which may hold older events; \
    restore it, or see `mesh cutover finish --source-lost` if it is permanently lost";
const WAITING_FOR_TARGET: &str = "waiting for the cutover's target, which may hold older events; \
    restore it, or give up their order with `mesh cutover rollback --unordered`";

type Item = Result<Delivery, ReceiveError>;

#[derive(Debug)]
pub(super) struct Gate {
    shared: Arc<Shared>,
    consumer: ConsumerRef,
    state: Mutex<State>,
    /// Notified when the machine may decide differently.
    changed: Notify,
}

/// Times are monotonic.
#[derive(Debug, Default)]
struct State {
    machine: Machine,
    /// Indexed by [`SideKind`].
    lanes: [Lane; 2],
    /// The events from the target that the application has not received yet.
    held: VecDeque<Delivery>,
    /// The session in which the source was last read.
    session: u64,
    /// Until when the process leaves its queue to the other replicas.
    yields_until: Duration,
    role: Role,
    role_since: Duration,
    /// The broker that is being checked, and since when it has not answered.
    unanswered: Option<(SideKind, Duration)>,
}

/// The events of one broker.
#[derive(Debug)]
struct Lane {
    subscription: Option<Deliveries>,
    /// Has no permits, and is closed to revoke the deliveries that have passed so far.
    revocation: Arc<Semaphore>,
}

impl Default for Lane {
    fn default() -> Self {
        Self { subscription: None, revocation: Arc::new(Semaphore::new(0)) }
    }
}

impl Gate {
    /// Creates a gate, which works while [`run`](Self::run) is polled.
    pub(super) fn new(shared: Arc<Shared>, consumer: ConsumerRef) -> Arc<Self> {
        let state = State { role_since: shared.clock().monotonic(), ..State::default() };
        Arc::new(Self { shared, consumer, state: Mutex::new(state), changed: Notify::new() })
    }

    pub(super) async fn run(self: Arc<Self>) -> ! {
        join(self.run_checks(), self.tick()).await.0
    }

    /// Waits until the process may subscribe on `side`.
    pub(super) async fn wait_for_turn(&self, side: SideKind) {
        if side == SideKind::Source {
            let clock = self.shared.clock();
            let pause = self.state.lock().yields_until.saturating_sub(clock.monotonic());
            if !pause.is_zero() {
                clock.sleep(pause).await;
            }
            self.update(|state| state.machine.recheck());
        }
        loop {
            let changed = self.changed.notified();
            if self.observe().machine.may_subscribe(side) {
                return;
            }
            timeout(self.shared.clock(), ROLE_INTERVAL, changed).await;
        }
    }

    /// Takes over a new subscription, and returns the events that may pass. The stream ends with
    /// `Conflict` when the gate has unsubscribed.
    pub(super) fn guard(self: &Arc<Self>, side: SideKind, deliveries: Deliveries) -> Deliveries {
        self.update(|state| {
            state.lanes[side as usize].subscription = Some(deliveries);
            if side == SideKind::Source {
                state.session = self.shared.source.connection.transport().session();
                state.machine.recheck();
            }
        });
        let next = |reader: Reader| async move { Some((reader.next().await?, reader)) };
        Incoming::new(stream::unfold(Reader { gate: Arc::clone(self), side }, next))
    }

    /// Returns an error while the module waits for a broker that does not answer.
    pub(super) fn error(&self) -> Option<TransportError> {
        let state = self.observe();
        let side = state.machine.waits_for().filter(|side| self.is_silent(&state, *side))?;
        let detail = match side {
            SideKind::Source => WAITING_FOR_SOURCE,
            SideKind::Target => WAITING_FOR_TARGET,
        };
        Some(TransportError::new(ErrorKind::Disconnected, Operation::Consume).with_detail(detail))
    }

    /// Returns whether the target's events have to wait for the source.
    pub(super) fn needs_source(&self) -> bool {
        self.observe().machine.waits_for() == Some(SideKind::Source)
    }

    /// Locks the state, and gives the machine the current facts.
    fn observe(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let Some(phase) = self.shared.phase() else {
            state.machine.observe(Facts::default());
            return state;
        };
        let now = self.shared.clock().monotonic();
        let role = self.role(&state);
        if std::mem::replace(&mut state.role, role) != role {
            state.role_since = now;
        }
        let target = self.shared.target();
        let was_denied = self.shared.state.lock().was_denied;
        let facts = Facts {
            phase: Some(phase),
            has_marker: target.as_ref().is_some_and(|target| target.has_marker()),
            role,
            is_role_stable: now >= state.role_since + GRACE,
            was_denied,
            is_target_silent: self.is_silent(&state, SideKind::Target),
            has_target_events: target.is_some_and(|target| !target.unsettled.is_idle()),
        };
        state.machine.observe(facts);
        state
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.observe());
        self.changed.notify_waiters();
        result
    }

    fn role(&self, state: &State) -> Role {
        if self.shared.queue_access() == QueueAccess::Denied {
            return Role::Denied;
        }
        let subscription = state.lanes[SideKind::Source as usize].subscription.as_ref();
        match subscription.and_then(|_| self.shared.source.subscriber_state(&self.consumer)) {
            Some(subscriber) if subscriber.standby => Role::Standby,
            Some(_) => Role::Active,
            None => Role::Detached,
        }
    }

    fn is_silent(&self, state: &State, side: SideKind) -> bool {
        let (broker, limit) = match side {
            // A slow source only slows the module down, whereas a slow target revokes its turn.
            SideKind::Source => (Some(Arc::clone(&self.shared.source)), CHECK_TIMEOUT),
            SideKind::Target => (self.shared.target(), GRACE),
        };
        let now = self.shared.clock().monotonic();
        let is_late = |(asked, since)| asked == side && now >= since + limit;
        broker.is_none_or(|broker| broker.is_disconnected())
            || state.unanswered.is_some_and(is_late)
    }

    /// Returns whether the process is armed, but could not read the target for its module.
    ///
    /// Only the active subscriber reads the target, so such a process would stall the module after
    /// a switch. The orchestrator then disconnects all the replicas, but this one would usually be
    /// the first to attach again. It therefore yields the queue at the start of each session.
    fn must_yield(&self) -> bool {
        let is_armed = self.shared.phase().is_some_and(|phase| phase != UserPhase::Unordered);
        let target = self.shared.target();
        is_armed && target.is_none_or(|it| it.is_disconnected() || it.marker.lock().is_stale)
    }

    /// Runs the checks that the machine asks for, one at a time.
    async fn run_checks(&self) -> ! {
        let clock = self.shared.clock();
        let mut waited = Duration::ZERO;
        loop {
            let changed = self.changed.notified();
            let check = {
                let mut state = self.observe();
                let check = state.machine.next_check();
                state.unanswered = check.map(|check| {
                    let earlier = state.unanswered.filter(|(side, _)| *side == check.side);
                    earlier.unwrap_or((check.side, clock.monotonic()))
                });
                check
            };
            let Some(check) = check else {
                changed.await;
                continue;
            };
            if let Some(finding) = self.ask(check.side).await {
                self.update(|state| {
                    state.unanswered = None;
                    state.machine.checked(check, finding);
                });
            }
            if self.observe().machine.next_check() == Some(check) {
                let pause = (waited / 10).clamp(CHECK_INTERVAL, MAX_CHECK_INTERVAL);
                waited += pause;
                clock.sleep(pause).await;
            } else {
                waited = Duration::ZERO;
            }
        }
    }

    /// Returns `None` if the broker does not answer.
    async fn ask(&self, side: SideKind) -> Option<Finding> {
        let backlog = match side {
            SideKind::Source => self.shared.source.backlog(&self.consumer, DEFAULT_TIMEOUT).await,
            SideKind::Target => {
                let target = self.shared.target()?;
                if self.shared.check_marker(&target, CHECK_TIMEOUT).await? {
                    return Some(Finding::Marker);
                }
                target.backlog(&self.consumer, CHECK_TIMEOUT).await
            }
        };
        Some(if backlog.ok()?.caught_up { Finding::CaughtUp } else { Finding::Behind })
    }

    /// Applies the facts that change with time, reports progress for the held events, and logs
    /// when a wait for a silent broker begins and ends.
    async fn tick(&self) -> ! {
        let mut was_waiting = false;
        loop {
            let changed = self.shared.changed.notified();
            self.update(|state| {
                if state.machine.must_leave_target() {
                    state.unsubscribe(SideKind::Target);
                }
                for delivery in &state.held {
                    // If a report cannot be queued at once, the next one is still in time.
                    let _ = unconstrained(delivery.progress()).now_or_never();
                }
            });
            let error = self.error();
            let is_armed = self.shared.phase().is_some();
            match (std::mem::replace(&mut was_waiting, error.is_some()), error) {
                (false, Some(error)) => tracing::warn!(%error, "ordered delivery has paused"),
                (true, None) if is_armed => tracing::info!("ordered delivery has resumed"),
                (true, None) => tracing::warn!(
                    "the cutover has ended; continuing without the unreachable broker's events"
                ),
                _ => {}
            }
            if is_armed {
                timeout(self.shared.clock(), TICK, changed).await;
            } else {
                changed.await;
            }
        }
    }
}

impl State {
    fn unsubscribe(&mut self, side: SideKind) {
        // The subscription ends first, so that the held events go to another process.
        self.lanes[side as usize].subscription = None;
        if side == SideKind::Target {
            self.held.clear();
            self.machine.discard_held();
        }
    }

    fn has_room(&self) -> bool {
        let bytes: usize = self.held.iter().map(|it| it.message().payload().len()).sum();
        self.held.len() < MAX_HELD_EVENTS && bytes < MAX_HELD_BYTES
    }
}

/// Reads one of the gate's subscriptions, and ends it when dropped.
struct Reader {
    gate: Arc<Gate>,
    side: SideKind,
}

impl Reader {
    async fn next(&self) -> Option<Item> {
        loop {
            tokio::select! {
                biased;
                () = self.gate.changed.notified() => {}
                item = poll_fn(|context| self.poll_next(context)) => return item,
            }
        }
    }

    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        let state = &mut *self.gate.observe();
        let Some(mut subscription) = state.lanes[self.side as usize].subscription.take() else {
            return unsubscribed();
        };
        let item = match self.side {
            SideKind::Source => self.poll_source(state, &mut subscription, context),
            SideKind::Target => self.poll_target(state, &mut subscription, context),
        };
        state.lanes[self.side as usize].subscription = Some(subscription);
        item.map_ok(|delivery| self.pass(state, delivery))
    }

    fn poll_source(
        &self,
        state: &mut State,
        subscription: &mut Deliveries,
        context: &mut Context<'_>,
    ) -> Poll<Option<Item>> {
        // The adapter attaches again in each session.
        let session = self.gate.shared.source.connection.transport().session();
        if std::mem::replace(&mut state.session, session) != session {
            state.machine.recheck();
            self.gate.changed.notify_waiters();
            if self.gate.must_yield() {
                state.yields_until = self.gate.shared.clock().monotonic() + GRACE;
                return unsubscribed();
            }
        }
        if !state.machine.may_pass(SideKind::Source) {
            return Poll::Pending;
        }
        subscription.poll_next_unpin(context)
    }

    fn poll_target(
        &self,
        state: &mut State,
        subscription: &mut Deliveries,
        context: &mut Context<'_>,
    ) -> Poll<Option<Item>> {
        let may_pass = state.machine.may_pass(SideKind::Target);
        loop {
            if may_pass && let Some(delivery) = state.held.pop_front() {
                return Poll::Ready(Some(Ok(delivery)));
            }
            // Reading ahead lets one check clear many events.
            if !state.has_room() {
                return Poll::Pending;
            }
            match ready!(subscription.poll_next_unpin(context)) {
                Some(Ok(delivery)) => state.held.push_back(delivery),
                other => return Poll::Ready(other),
            }
            state.machine.arrive();
            if !may_pass {
                self.gate.changed.notify_waiters();
            }
        }
    }

    fn pass(&self, state: &mut State, mut delivery: Delivery) -> Delivery {
        let message = delivery.take_message();
        let info = *delivery.info();
        let is_verified = delivery.is_sender_verified();
        let acker = GatedAcker {
            delivery,
            gate: Arc::clone(&self.gate),
            side: self.side,
            position: state.machine.pass(self.side),
            revocation: Arc::clone(&state.lanes[self.side as usize].revocation),
        };
        Delivery::new(message, info, Box::new(acker)).with_sender_verified(is_verified)
    }
}

/// Ends a stream with the error that makes its owner drop it, and wait for its next turn.
fn unsubscribed() -> Poll<Option<Item>> {
    let error = TransportError::new(ErrorKind::Conflict, Operation::Consume);
    Poll::Ready(Some(Err(ReceiveError::Ended(error))))
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.gate.state.lock().unsubscribe(self.side);
    }
}

/// Extends the revocation of a delivery to the later deliveries from the other broker.
struct GatedAcker {
    delivery: Delivery,
    gate: Arc<Gate>,
    side: SideKind,
    position: u64,
    revocation: Arc<Semaphore>,
}

#[async_trait]
impl Acker for GatedAcker {
    async fn settle(self: Box<Self>, kind: AckKind) -> Result<(), TransportError> {
        self.delivery.settle(kind).await
    }

    async fn progress(&self) -> Result<(), TransportError> {
        self.delivery.progress().await
    }

    async fn record_failure(&self, reason: &Reason) -> Result<(), TransportError> {
        self.delivery.record_failure(reason).await
    }

    async fn revoked(&self) {
        tokio::select! {
            biased;
            _ = unconstrained(self.revocation.acquire()) => return,
            () = self.delivery.revoked() => {}
        }
        // The dispatcher starts the key's next event only after this has returned.
        self.gate.update(|state| {
            if state.machine.revoke(self.side, self.position) {
                // An adapter returns released events in order only after it has unsubscribed.
                let other = self.side.other();
                state.unsubscribe(other);
                std::mem::take(&mut state.lanes[other as usize]).revocation.close();
            }
        });
    }

    fn release(self: Box<Self>) {}
}
