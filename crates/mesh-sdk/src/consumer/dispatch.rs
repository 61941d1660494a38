//! Runs the handlers that match a delivery, and settles it according to their results.
//!
//! ```text
//!                 (1)              (2)           (3)              (4)
//!  in the broker ────▶ awaiting ───────▶ awaiting ───▶ awaiting ───────▶ running
//!    ▲    ▲            handlers          its key       a permit          │  │  │
//!    │    │               │                 │           │   ▲     failed │  │  │
//!    │    └───────────────┴─────── (5) ─────┴───────────┘   │            │  │  │
//!    │                                              ordered │            │  │  │
//!    └──────────────────── unordered ──────────── awaiting a retry ◀─────┘  │  │
//!                                                                           │  │
//!                          dead-lettered ◀──── (6) ──── no attempts left ───┘  │
//!                           acknowledged ◀──── (7) ──── succeeded ─────────────┘
//! ```
//!
//! | | Guard | Invariant |
//! |---|---|---|
//! | 1 | A handler is free, and less than 64 MiB is held ([`HandlerPool`]) | A waiting event delays no other, and a busy process leaves events to its replicas |
//! | 2 | Each matching entry of `consumes` has a handler, or startup is over ([`Registry`]) | No handler misses the backlog by being registered second |
//! | 3 | The earlier events of the key are settled, or a shared store has their success ([`Ticket`]) | First runs follow stream order, and no repeat follows a newer event |
//! | 4 | The rate allows a start ([`Pacer`]), and the store has recorded it ([`Runner`]) | A success is not repeated, and a crash is counted |
//! | 5 | The broker is closing, or the delivery is revoked; this ends every wait | No event starts that another process may hold, and no attempt is used |
//! | 6 | The broker has stored the failure record | A failed event is never just dropped |
//! | 7 | Every matching handler has succeeded for this ID, and at least one for this event | An acknowledged event needs no further run, and was not mistaken for another |
//!
//! The process reports progress for every event that it holds. Retries on an ordered consumer stay
//! in the process, because a successor starts only when it can hold every unsettled event.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::event::{EVENT_ID, EventPattern, PatternError};
use mesh_core::log_limit::LogLimit;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AckKind, Capability, Clock, Connection, Delivery, ErrorKind, Operation, Reason, timeout,
};
use mesh_core::subject::Filter;
use mesh_core::text::Printable;
use mesh_core::topology::Topology;
use parking_lot::Mutex;

use super::delivery::{DecodedEvent, Task, decode};
use super::failing_keys::FailingKeys;
use super::handler::{Handler, HandlerState};
use super::pacer::Pacer;
use super::pool::{HandlerPool, Permit};
use super::registry::{Match, OrderKey, PendingEvent, Registry};
use super::retry::Circumstance;
use super::runner::Runner;
use super::window::Window;
use crate::keyed::Ticket;
use crate::observe::{self, Gauge, Labels};
use crate::settings::Settings;
use crate::timeout::{DEFAULT_TIMEOUT, RECOVERY_BACKOFF, with_timeout};
use crate::worker::{Outcome, Release, Slot};

/// How long after the first subscription events wait for further handlers (protocol §3).
const STARTUP: Duration = Duration::from_secs(30);
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(10);
/// The number of instants in each interval at which progress is reported.
const PROGRESS_BURSTS: u32 = 4;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const CONFLICT: &str = "a different event with this name and ID has already been handled; publish \
    this one under a new ID";
const REQUEUE: AckKind = AckKind::Nak { delay: None };

/// The metric labels of one consumed pattern.
struct DestinationLabels {
    labels: Labels,
    receive_labels: Labels,
}

pub(super) struct Dispatcher {
    clock: Arc<dyn Clock>,
    pub(super) pool: Arc<HandlerPool>,
    pub(super) runner: Runner,
    /// Whether the broker can delay a redelivery.
    has_delayed_nak: bool,
    /// Whether the process that takes over would skip the events that have succeeded here.
    has_shared_store: bool,

    pub(super) registry: Arc<Registry>,
    /// The monotonic time at which [`STARTUP`] ends.
    startup_end: Duration,
    missing_handler: Arc<Handler>,
    pub(super) window: Window,
    window_warnings: LogLimit,
    failing_keys: Mutex<FailingKeys>,

    pub(super) labels: Labels,
    destinations: Vec<(Filter, DestinationLabels)>,
    other_destination: DestinationLabels,
    in_flight: Gauge,
    pub(super) awaiting_handler: Gauge,
    pub(super) ordering_blocked: Gauge,
    pub(super) awaiting_dead_letter: Gauge,
}

impl Dispatcher {
    pub(super) fn new(
        connection: &Connection,
        settings: &Settings,
        window: Window,
        runner: Runner,
        labels: Labels,
    ) -> Result<Self, PatternError> {
        let clock = connection.clock();
        let capabilities = connection.transport().capabilities();
        let destination = |pattern: &str| {
            let labels = labels.destination(Topology::events(pattern));
            DestinationLabels { receive_labels: labels.operation("subscribe", "receive"), labels }
        };
        let consumes = EventPattern::minimal_filters(&settings.consumes);
        Ok(Self {
            pool: Arc::new(HandlerPool::new(
                settings.concurrency,
                settings.delivery.rate,
                Arc::clone(clock),
            )),
            has_shared_store: settings.delivery.shared_store || runner.has_shared_store(),
            runner,
            clock: Arc::clone(clock),
            has_delayed_nak: capabilities.has(Capability::DelayedNak),
            registry: Arc::new(Registry::new(&settings.consumes)),
            startup_end: clock.monotonic().saturating_add(STARTUP),
            missing_handler: Arc::new(Handler::missing(&labels)?),
            window,
            window_warnings: LogLimit::new(1, WARNING_INTERVAL),
            failing_keys: Mutex::default(),
            destinations: consumes
                .iter()
                .map(|filter| (filter.clone(), destination(filter.as_str())))
                .collect(),
            other_destination: destination(">"),
            in_flight: Gauge::new(observe::EVENTS_IN_FLIGHT, &labels),
            awaiting_handler: Gauge::new(observe::AWAITING_HANDLER, &labels),
            ordering_blocked: Gauge::new(observe::ORDERING_BLOCKED, &labels),
            awaiting_dead_letter: Gauge::new(observe::AWAITING_DEAD_LETTER, &labels),
            labels,
        })
    }

    /// Immediately reserves the delivery's position among events with the same ordering key, and
    /// returns the future that processes it.
    pub(super) fn dispatch(
        self: &Arc<Self>,
        delivery: Delivery,
        slot: Slot,
    ) -> impl Future<Output = Outcome> + Send + use<> {
        let queued =
            decode(&delivery, self.consumer()).map(|decoded| self.registry.enqueue(decoded));
        match &queued {
            Ok(_) => self.runner.observer.record_valid_event(),
            Err(reason) => {
                tracing::warn!(subject = %delivery.message().subject(), %reason, "invalid event");
                self.runner.observer.record_refusal(&self.labels, Operation::Consume);
            }
        }
        // The event is counted before its task starts, so that the worker does not take too many.
        let message = delivery.message();
        let permit = self.pool.admit(message.payload().len() + message.headers().wire_bytes());
        let dispatcher = Arc::clone(self);
        async move { dispatcher.process(delivery, queued, slot, permit).await }
    }

    /// Takes a delivery through the states in the module's diagram, and settles it.
    async fn process(
        &self,
        delivery: Delivery,
        queued: Result<PendingEvent, Reason>,
        slot: Slot,
        permit: Permit,
    ) -> Outcome {
        let _in_flight = self.in_flight.enter();
        let DestinationLabels { labels, receive_labels } = match &queued {
            Ok(queued) => self.destination(queued).unwrap_or(&self.other_destination),
            Err(_) => &self.other_destination,
        };
        receive_labels.increment(observe::CONSUMED);
        let is_repeat = delivery.info().delivery_count > 1;
        if is_repeat {
            labels.increment(observe::REDELIVERED);
        }

        let ordered = queued.as_ref().ok().filter(|_| delivery.info().ordered);
        let arrival = ordered
            .and_then(|queued| self.failing_keys.lock().take_arrival(&queued.decoded))
            .unwrap_or_else(|| self.clock.monotonic());

        // The tickets in `matches` keep the next events of their keys waiting.
        let mut matches = Vec::new();
        let pacer = self.pool.pacer.as_ref();
        let paced_before = pacer.map_or(Duration::ZERO, Pacer::waited);
        let mut task = Task {
            delivery: &delivery,
            slot: &slot,
            permit,
            pacer,
            paced_before,
            arrival,
            is_repeat,
        };
        let work = async {
            let ack = match &queued {
                Ok(queued) => self.handle(queued, &mut matches, labels, &mut task).await?,
                Err(reason) => AckKind::Terminate(reason.clone()),
            };
            self.prepare_to_settle(ack, labels, &mut task).await
        };
        let decision = tokio::select! {
            biased;
            decision = work => decision,
            never = self.report_progress(&delivery) => never,
        };
        let outcome = if decision.is_ok() { Outcome::Finished } else { Outcome::Released };
        if let (Outcome::Released, Some(queued)) = (outcome, ordered) {
            self.failing_keys.lock().record_release(&queued.decoded, arrival);
        }

        // The permit is held until the acknowledgement is queued, so that an event that runs alone
        // can flush it.
        let Task { permit: _permit, .. } = task;
        let is_safe_to_repeat = self.has_shared_store && matches!(decision, Ok(AckKind::Ack));
        let settle = delivery.settle(decision.unwrap_or(REQUEUE));
        let settle = with_timeout(&*self.clock, DEFAULT_TIMEOUT, Operation::Settle, settle);
        // NATS takes a round trip to confirm an ordered acknowledgement. The keys wait for that only
        // if a redelivery could run the handler again.
        let release_keys = async {
            if is_safe_to_repeat {
                matches.clear();
            }
        };
        let (settled, ()) = tokio::join!(biased; settle, release_keys);
        // A released event is redelivered even if its nak is lost, so that needs no warning.
        if let Err(error) = settled
            && outcome == Outcome::Finished
        {
            tracing::warn!(%error, "failed to settle a delivery; it will be redelivered");
        }
        outcome
    }

    /// Returns the labels of the entry of `consumes` that matches the event, if there is one.
    fn destination(&self, queued: &PendingEvent) -> Option<&DestinationLabels> {
        let name = &queued.decoded.name;
        let (_, labels) = self.destinations.iter().find(|(pattern, _)| pattern.matches(name))?;
        Some(labels)
    }

    /// Records metrics for `ack`, and waits until a termination is certain to leave a dead letter.
    async fn prepare_to_settle(
        &self,
        ack: AckKind,
        labels: &Labels,
        task: &mut Task<'_>,
    ) -> Result<AckKind, Release> {
        match &ack {
            AckKind::Terminate(reason) => {
                self.record_failure(reason, task).await?;
                let message = task.delivery.message();
                let id = Printable(message.headers().value(EVENT_ID).unwrap_or_default());
                let error = Printable(reason.as_str());
                let reason = reason.kind();
                tracing::warn!(consumer = %self.consumer().display_name(),
                    subject = %message.subject(), event = %id, %reason, %error,
                    "dead-lettering an event");
                labels.with("mesh.reason", reason.as_str()).increment(observe::DEAD_LETTERED);
            }
            AckKind::Nak { delay } => {
                self.report_retry(labels);
                if !self.has_delayed_nak {
                    // The redelivered event waits here for the delay that the store has recorded.
                    return Ok(REQUEUE);
                }
                self.runner.record_retry(delay.unwrap_or_default());
            }
            AckKind::Ack => {}
        }
        Ok(ack)
    }

    /// Holds the event until the broker has accepted its failure record (protocol §2).
    async fn record_failure(&self, reason: &Reason, task: &mut Task<'_>) -> Result<(), Release> {
        let mut failures = 0;
        // Counts the event in health from the first failure until this function returns.
        let mut waiting = None;
        loop {
            let record = task.delivery.record_failure(reason);
            let record = with_timeout(&*self.clock, DEFAULT_TIMEOUT, Operation::Append, record);
            let error = match record.await {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Closed => return Err(Release),
                Err(error) => error,
            };
            waiting.get_or_insert_with(|| {
                tracing::warn!(consumer = %self.consumer().display_name(), %error,
                    "holding a failed event until it can be dead-lettered; see `mesh status`");
                self.awaiting_dead_letter.enter()
            });
            task.wait(self.clock.sleep(RECOVERY_BACKOFF.max_delay(failures))).await?;
            failures = failures.saturating_add(1);
        }
    }

    /// Keeps extending the ack wait, if the delivery has one.
    ///
    /// An ordered module with a backlog holds its whole window, and so sends about 2,500 reports a
    /// second. One at a time, each would be a separate write on every member of a cluster, which slows
    /// the module further. Each report is therefore brought forward to share an instant with others.
    async fn report_progress(&self, delivery: &Delivery) -> ! {
        let Some(ack_wait) = delivery.info().ack_wait else { pending::<!>().await };
        let interval = (ack_wait / 3).max(MIN_PROGRESS_INTERVAL);
        let burst_spacing = interval / PROGRESS_BURSTS;
        loop {
            let since_burst = self.clock.monotonic().as_nanos() % burst_spacing.as_nanos();
            self.clock.sleep(interval.saturating_sub(Duration::from_nanos_u128(since_burst))).await;
            let report = delivery.progress();
            if let Err(error) =
                with_timeout(&*self.clock, interval, Operation::Progress, report).await
            {
                tracing::debug!(%error, "failed to report progress");
            }
        }
    }

    /// Moves the event's matches into `matches`, and runs them until the event can be settled.
    async fn handle(
        &self,
        queued: &PendingEvent,
        matches: &mut Vec<Match>,
        labels: &Labels,
        task: &mut Task<'_>,
    ) -> Result<AckKind, Release> {
        self.wait_for_startup(queued, task).await?;
        loop {
            if queued.has_handler() {
                *matches = queued.take_matches();
            } else if matches.is_empty() {
                // The event stays in the registry, in case it gets a handler before its retry.
                matches.push(Match { handler: Arc::clone(&self.missing_handler), ticket: None });
            }
            // An unordered consumer returns a retry to the broker. An ordered one keeps it here.
            let delay = match self.run_handlers(&queued.decoded, matches, labels, task).await? {
                AckKind::Nak { delay: Some(delay) } if task.delivery.info().ordered => delay,
                ack => return Ok(ack),
            };
            // The ordered handlers have finished with the event, so their keys can move on.
            for matched in matches.iter_mut() {
                matched.ticket.take_if(|ticket| ticket.is_ok());
            }
            task.is_repeat = true;
            self.report_retry(labels);
            self.runner.wait_for_retry(delay, task).await?;
        }
    }

    pub(super) fn is_starting(&self) -> bool {
        self.clock.monotonic() < self.startup_end
    }

    /// During startup, waits for the handlers that the manifest suggests are still to come.
    async fn wait_for_startup(
        &self,
        queued: &PendingEvent,
        task: &mut Task<'_>,
    ) -> Result<(), Release> {
        let remaining = self.startup_end.saturating_sub(self.clock.monotonic());
        if remaining.is_zero() || queued.has_all_handlers() {
            return Ok(());
        }
        // An event of another version's manifest cannot get a handler in this process.
        if self.destination(queued).is_none() {
            return Ok(());
        }
        let _awaiting_handler = self.awaiting_handler.enter();
        let registered = self.registry.wait_until(|| queued.has_all_handlers());
        task.wait(timeout(&*self.clock, remaining, registered)).await.map(drop)
    }

    /// Runs each handler that has not finished with the event, and combines the results.
    async fn run_handlers(
        &self,
        decoded: &DecodedEvent,
        matches: &[Match],
        labels: &Labels,
        task: &mut Task<'_>,
    ) -> Result<AckKind, Release> {
        let is_last_delivery = task.delivery.info().is_last_delivery();
        let mut earliest_retry: Option<Duration> = None;
        let mut first_failure = None;
        let mut conflicts = 0;
        for Match { handler, ticket } in matches {
            let state = match ticket {
                None => self.runner.run(handler, decoded, self.circumstance(handler), task).await?,
                Some(Ok(ticket)) => {
                    self.run_in_order(handler, decoded, ticket, labels, task).await?
                }
                // The event has no ordering key.
                Some(Err(reason)) => HandlerState::Failed(reason.clone()),
            };
            match state {
                HandlerState::Processed => {}
                HandlerState::Conflict => conflicts += 1,
                // The broker would not redeliver the event.
                HandlerState::Retry { error, .. } if is_last_delivery => {
                    first_failure.get_or_insert(Reason::max_attempts(error));
                }
                // The store makes a handler with a longer delay wait after the redelivery.
                HandlerState::Retry { delay, .. } => {
                    earliest_retry = Some(earliest_retry.map_or(delay, |other| other.min(delay)));
                }
                HandlerState::Failed(reason) => {
                    first_failure.get_or_insert(reason);
                }
            }
        }
        // Each handler gets all its attempts before the event is dead-lettered.
        Ok(match (earliest_retry, first_failure) {
            (Some(delay), _) => AckKind::Nak { delay: Some(delay) },
            (None, Some(reason)) => AckKind::Terminate(reason),
            // A correction conflicts only for the handlers that had accepted the wrong event.
            (None, None) if conflicts == matches.len() => {
                AckKind::Terminate(Reason::conflict(CONFLICT))
            }
            (None, None) => AckKind::Ack,
        })
    }

    fn circumstance(&self, handler: &Arc<Handler>) -> Circumstance {
        if !Arc::ptr_eq(handler, &self.missing_handler) {
            return Circumstance::Ordinary;
        }
        let is_half_full = self.waiting_retries() >= self.window.size / 2;
        // On NATS, the retries of other replicas are in the same window.
        if is_half_full || self.window.state().full {
            Circumstance::Crowding
        } else {
            Circumstance::Ordinary
        }
    }

    fn consumer(&self) -> ConsumerName {
        self.window.consumer().consumer
    }

    /// Returns the number of retries that are not due yet, or wait for a place.
    pub(super) fn waiting_retries(&self) -> usize {
        self.runner.waiting_retries() + self.pool.queued_retries()
    }

    /// Counts a retry, and warns if the window leaves handlers idle.
    fn report_retry(&self, labels: &Labels) {
        labels.increment(observe::RETRIES);
        let leaves_handlers_idle = self.pool.has_free_handler() && self.window.state().full;
        if leaves_handlers_idle && self.window_warnings.admit(self.clock.monotonic()) {
            tracing::warn!(consumer = %self.consumer().display_name(), "{}", self.window.advice);
        }
    }

    /// Runs `handler` once all earlier events with the same key are done. Retries happen locally,
    /// because after a nak the broker would deliver later events with that key first.
    async fn run_in_order(
        &self,
        handler: &Handler,
        decoded: &DecodedEvent,
        ticket: &Ticket<OrderKey>,
        labels: &Labels,
        task: &mut Task<'_>,
    ) -> Result<HandlerState, Release> {
        if !ticket.is_first() {
            let _ordering_blocked = self.ordering_blocked.enter();
            task.wait(ticket.wait()).await?;
        }
        let circumstance =
            self.failing_keys.lock().circumstance(ticket.key(), handler, task.arrival);
        loop {
            let state = self.runner.run(handler, decoded, circumstance, task).await?;
            let HandlerState::Retry { delay, .. } = state else {
                let now = self.clock.monotonic();
                self.failing_keys.lock().record_result(ticket, handler, &state, now);
                return Ok(state);
            };
            self.report_retry(labels);
            self.runner.wait_for_retry(delay, task).await?;
        }
    }
}
