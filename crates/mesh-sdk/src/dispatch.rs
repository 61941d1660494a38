//! Runs the handlers that match a delivery, and settles it according to their results.
//!
//! An event is acknowledged only after every matching handler has succeeded. An event without a
//! handler waits for one to be registered, and fails an attempt if none is.

use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::future::{pending, ready};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::event::Event;
use mesh_core::message::names;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AckKind, Capability, Clock, Delivery, DeliveryInfo, ErrorKind, Operation, Reason,
    TransportError, timeout,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{MeshSubject, Topology};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::broker::Inner;
use crate::error::SubscribeError;
use crate::event::{HandlerError, ReceivedEvent};
use crate::keyed::{KeyedQueue, Ticket};
use crate::observe::{self, Gauge, Labels};
use crate::pool::{HandlerPool, WhenBusy};
use crate::retry::{DEFAULT_TIMEOUT, RECOVERY_BACKOFF, with_timeout};
use crate::runner::{Callback, Handler, HandlerState, Runner, Task};
use crate::subscribe_options::SubscribeOptions;
use crate::worker::{Outcome, Release, Slot};

/// How long an event waits for a handler to be registered (protocol §3).
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(10);
/// How many distinct event names get a "no handler" warning. This is limited because publishers
/// choose the names.
const MAX_WARNINGS: usize = 100;
const REQUEUE: AckKind = AckKind::Nak { delay: None };

/// A handler's pattern and the ordering key of an event.
type OrderKey = (Filter, String);

/// A handler that matches an event.
struct Match {
    handler: Arc<Handler>,
    /// The event's position among those with its key, if the subscription is ordered.
    ticket: Option<Result<Ticket<OrderKey>, Reason>>,
}

/// Events that have arrived but whose handlers have not started, in arrival order. A newly
/// registered handler is matched against these events too, so ordering also applies to events that
/// arrived before `subscribe` was called.
#[derive(Default)]
struct PendingEvents {
    events: BTreeMap<u64, (Arc<DecodedEvent>, Vec<Match>)>,
    next_sequence: u64,
}

struct DecodedEvent {
    /// `<module>.<event>`
    name: Subject,
    event: ReceivedEvent,
    /// The ID of the replay, if the event is a replayed dead letter.
    replay: Option<u64>,
}

/// The guard of an entry in [`PendingEvents`]. Dropping it removes the entry.
struct PendingEvent {
    dispatcher: Arc<Dispatcher>,
    sequence: u64,
    decoded: Arc<DecodedEvent>,
}

impl PendingEvent {
    fn has_handler(&self) -> bool {
        let pending = self.dispatcher.pending.lock();
        pending.events.get(&self.sequence).is_some_and(|(_, matches)| !matches.is_empty())
    }

    /// Removes the entry and returns its matches, unordered handlers first.
    fn take_matches(&self) -> Vec<Match> {
        let entry = self.dispatcher.pending.lock().events.remove(&self.sequence);
        let mut matches = entry.map(|(_, matches)| matches).unwrap_or_default();
        matches.sort_by_key(|matched| matched.ticket.is_some());
        matches
    }
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        self.take_matches();
    }
}

/// The metric labels of one consumed pattern.
struct DestinationLabels {
    labels: Labels,
    receive_labels: Labels,
}

pub(crate) struct Dispatcher {
    consumer: ConsumerName,
    clock: Arc<dyn Clock>,
    pub(crate) pool: Arc<HandlerPool>,
    pub(crate) runner: Runner,
    /// Whether the broker can delay a redelivery.
    has_delayed_nak: bool,

    /// `None` after `close`. Never locked while user code runs, because that code may call
    /// `Broker::health`, which takes this lock.
    handlers: Mutex<Option<Vec<Arc<Handler>>>>,
    /// Always locked before `handlers`. The lock is held while ordering keys are computed, so that
    /// events join their key's queue in arrival order.
    pending: Mutex<PendingEvents>,
    registered: Notify,
    order: KeyedQueue<OrderKey>,
    warned: Mutex<HashSet<String>>,

    pub(crate) labels: Labels,
    destinations: Vec<(Filter, DestinationLabels)>,
    other_destination: DestinationLabels,
    in_flight: Gauge,
    pub(crate) awaiting_handler: Gauge,
    pub(crate) ordering_blocked: Gauge,
    pub(crate) awaiting_dead_letter: Gauge,
}

impl Dispatcher {
    pub(crate) fn new(consumer: ConsumerName, broker: &Inner) -> Self {
        let clock = broker.connection.clock();
        let capabilities = broker.connection.transport().capabilities();
        let labels = broker.observer.labels.consumer(&consumer);
        let destination = |pattern: &str| {
            let labels = labels.destination(Topology::events(pattern));
            DestinationLabels { receive_labels: labels.operation("subscribe", "receive"), labels }
        };
        let consumes = broker.settings.consumes.iter();
        Self {
            pool: Arc::new(HandlerPool::new(broker.settings.concurrency, Arc::clone(clock))),
            runner: Runner::new(consumer.clone(), broker, &labels),
            consumer,
            clock: Arc::clone(clock),
            has_delayed_nak: capabilities.has(Capability::DelayedNak),
            handlers: Mutex::new(Some(Vec::new())),
            pending: Mutex::default(),
            registered: Notify::new(),
            order: KeyedQueue::new(),
            warned: Mutex::default(),
            destinations: consumes
                .map(|filter| (filter.clone(), destination(filter.as_str())))
                .collect(),
            other_destination: destination(">"),
            in_flight: Gauge::new(observe::EVENTS_IN_FLIGHT, &labels),
            awaiting_handler: Gauge::new(observe::AWAITING_HANDLER, &labels),
            ordering_blocked: Gauge::new(observe::ORDERING_BLOCKED, &labels),
            awaiting_dead_letter: Gauge::new(observe::AWAITING_DEAD_LETTER, &labels),
            labels,
        }
    }

    /// Adds a handler.
    pub(crate) fn register(
        &self,
        options: SubscribeOptions,
        callback: Callback,
    ) -> Result<(), SubscribeError> {
        let pattern = options.pattern.clone();
        let handler = Arc::new(Handler::new(options, callback, &self.labels));
        let mut pending = self.pending.lock();
        match &mut *self.handlers.lock() {
            Some(handlers) if handlers.iter().any(|other| other.options.pattern == pattern) => {
                return Err(SubscribeError::AlreadySubscribed { pattern });
            }
            Some(handlers) => handlers.push(Arc::clone(&handler)),
            None => return Err(TransportError::new(ErrorKind::Closed, Operation::Subscribe).into()),
        }
        for (decoded, matches) in pending.events.values_mut() {
            matches.extend(self.try_match(&handler, decoded));
        }
        self.registered.notify_waiters();
        Ok(())
    }

    pub(crate) fn patterns(&self) -> Vec<Filter> {
        let handlers = self.handlers.lock();
        handlers.iter().flatten().map(|handler| handler.options.pattern.clone()).collect()
    }

    /// Drops the handlers, which may hold clones of the broker.
    pub(crate) fn close(&self) {
        let handlers = self.handlers.lock().take();
        drop(handlers);
    }

    /// Immediately reserves the delivery's position among events with the same ordering key, and
    /// returns the future that processes it.
    pub(crate) fn dispatch(
        self: &Arc<Self>,
        delivery: Delivery,
        slot: Slot,
    ) -> impl Future<Output = Outcome> + Send + use<> {
        let queued = decode(&delivery).map(|decoded| self.enqueue(Arc::new(decoded)));
        match &queued {
            Ok(_) => self.runner.observer.record_valid_event(),
            Err(reason) => {
                tracing::warn!(subject = %delivery.message().subject(), %reason, "invalid event");
                self.runner.observer.record_refusal(&self.labels, Operation::Consume);
            }
        }
        let dispatcher = Arc::clone(self);
        async move { dispatcher.process(delivery, queued, slot).await }
    }

    fn enqueue(self: &Arc<Self>, decoded: Arc<DecodedEvent>) -> PendingEvent {
        let mut pending = self.pending.lock();
        let handlers = self.handlers.lock().clone().unwrap_or_default();
        let matches = handlers.iter().filter_map(|handler| self.try_match(handler, &decoded));
        let sequence = pending.next_sequence;
        pending.next_sequence += 1;
        pending.events.insert(sequence, (Arc::clone(&decoded), matches.collect()));
        PendingEvent { dispatcher: Arc::clone(self), sequence, decoded }
    }

    fn try_match(&self, handler: &Arc<Handler>, decoded: &DecodedEvent) -> Option<Match> {
        let SubscribeOptions { pattern, key_fn } = &handler.options;
        if !pattern.matches(&decoded.name) {
            return None;
        }
        let ticket = key_fn.as_ref().map(|key_fn| {
            catch_unwind(AssertUnwindSafe(|| key_fn(&decoded.event)))
                .map(|key| self.order.join((pattern.clone(), key)))
                .map_err(|_| Reason::new("the ordering key function panicked"))
        });
        Some(Match { handler: Arc::clone(handler), ticket })
    }

    async fn process(
        &self,
        delivery: Delivery,
        queued: Result<PendingEvent, Reason>,
        slot: Slot,
    ) -> Outcome {
        let _in_flight = self.in_flight.enter();
        let destination = self.destinations.iter().find(|(pattern, _)| {
            queued.as_ref().is_ok_and(|queued| pattern.matches(&queued.decoded.name))
        });
        let DestinationLabels { labels, receive_labels } =
            destination.map_or(&self.other_destination, |(_, destination)| destination);
        receive_labels.increment(observe::CONSUMED);
        if delivery.info().delivery_count > 1 {
            labels.increment(observe::REDELIVERED);
        }
        // An event that is being requeued keeps its tickets until the nak is sent, so that events
        // with the same key are requeued in order.
        let mut matches = Vec::new();
        let mut task = Task { delivery: &delivery, slot: &slot, permit: self.pool.permit() };
        let work = async {
            let ack = match &queued {
                Ok(queued) => self.run_handlers(queued, &mut matches, labels, &mut task).await,
                Err(reason) => Ok(AckKind::Terminate(reason.clone())),
            };
            if let Ok(ack) = ack {
                matches.clear();
                return self.prepare_to_settle(ack, labels, &mut task).await;
            }
            task.permit.release();
            for matched in &matches {
                if let Some(Ok(ticket)) = &matched.ticket {
                    ticket.wait().await;
                }
            }
            Err(Release)
        };
        let (ack, outcome) = tokio::select! {
            biased;
            ack = work => ack.map_or((REQUEUE, Outcome::Released), |ack| (ack, Outcome::Finished)),
            never = self.report_progress(&delivery) => match never {},
        };
        // The permit is held until the acknowledgement is queued, so that an event that runs alone
        // can flush it.
        let Task { permit: _permit, .. } = task;
        let settle = delivery.settle(ack);
        if let Err(error) =
            with_timeout(&*self.clock, DEFAULT_TIMEOUT, Operation::Settle, settle).await
        {
            // A lost nak has the same effect as a delivered one.
            if outcome == Outcome::Finished {
                tracing::warn!(%error, "failed to settle a delivery; it will be redelivered");
            }
        }
        outcome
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
                // The error text is not logged, because it may contain secrets.
                let (subject, reason) = (task.delivery.message().subject(), reason.kind());
                tracing::warn!(consumer = %self.consumer, %subject, %reason,
                    "event rejected; asking the broker to dead-letter it");
                labels.with("mesh.reason", reason.as_str()).increment(observe::DEAD_LETTERED);
            }
            AckKind::Nak { .. } => {
                labels.increment(observe::RETRIES);
                if !self.has_delayed_nak {
                    // The redelivered event waits here for the delay that the store has recorded.
                    return Ok(REQUEUE);
                }
            }
            AckKind::Ack => {}
        }
        Ok(ack)
    }

    /// Holds the event until the broker has accepted its failure record (protocol §2).
    async fn record_failure(&self, reason: &Reason, task: &mut Task<'_>) -> Result<(), Release> {
        let (mut failures, mut waiting) = (0, None);
        loop {
            let record = task.delivery.record_failure(reason);
            let error = match with_timeout(&*self.clock, DEFAULT_TIMEOUT, Operation::Append, record)
                .await
            {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Closed => return Err(Release),
                Err(error) => error,
            };
            waiting.get_or_insert_with(|| {
                tracing::warn!(consumer = %self.consumer, %error,
                    "holding a failed event until it can be dead-lettered; see `mesh status`");
                self.awaiting_dead_letter.enter()
            });
            task.wait(self.clock.sleep(RECOVERY_BACKOFF.max_delay(failures))).await?;
            failures = failures.saturating_add(1);
        }
    }

    /// Keeps extending the ack wait, if the delivery has one.
    async fn report_progress(&self, delivery: &Delivery) -> Infallible {
        let Some(ack_wait) = delivery.info().ack_wait else { return pending().await };
        let interval = (ack_wait / 3).max(MIN_PROGRESS_INTERVAL);
        loop {
            self.clock.sleep(interval).await;
            let report = delivery.progress();
            if let Err(error) =
                with_timeout(&*self.clock, interval, Operation::Progress, report).await
            {
                tracing::debug!(%error, "failed to report progress");
            }
        }
    }

    /// Waits for a handler, moves the event's matches into `matches`, and runs them.
    async fn run_handlers(
        &self,
        queued: &PendingEvent,
        matches: &mut Vec<Match>,
        labels: &Labels,
        task: &mut Task<'_>,
    ) -> Result<AckKind, Release> {
        let waited = self.wait_for_handler(queued, task.slot).await;
        *matches = queued.take_matches();
        waited?;
        let DecodedEvent { name, event, replay } = &*queued.decoded;
        if matches.is_empty() {
            matches.push(self.missing_handler(name));
        }
        let info = *task.delivery.info();
        task.permit.when_busy = Self::when_busy(matches, info);

        let (mut retry, mut failure) = (None::<Duration>, None);
        for Match { handler, ticket } in matches.iter() {
            let state = match ticket {
                None => self.runner.run(handler, event, *replay, task).await?,
                Some(Ok(ticket)) => {
                    self.run_in_order(handler, &queued.decoded, ticket, labels, task).await?
                }
                Some(Err(reason)) => HandlerState::Failed(reason.clone()),
            };
            match state {
                HandlerState::Processed => {}
                HandlerState::Retry { error, .. } if info.is_last_delivery() => {
                    failure = failure.or(Some(Reason::max_attempts(error)));
                }
                HandlerState::Retry { delay, .. } => {
                    retry = Some(retry.map_or(delay, |other| other.min(delay)));
                }
                HandlerState::Failed(reason) => failure = failure.or(Some(reason)),
            }
        }
        // Each handler gets all its attempts before the event is dead-lettered.
        Ok(match (retry, failure) {
            (Some(delay), _) => AckKind::Nak { delay: Some(delay) },
            (None, Some(reason)) => AckKind::Terminate(reason),
            (None, None) => AckKind::Ack,
        })
    }

    /// Returns how the event waits for a permit. A release counts as a delivery, so only the first
    /// quarter of the broker's limit may be spent on releases. Ordered events keep their position.
    fn when_busy(matches: &[Match], info: DeliveryInfo) -> WhenBusy {
        if info.ack_wait.is_none() || matches.iter().any(|matched| matched.ticket.is_some()) {
            WhenBusy::Wait
        } else if info.max_deliveries.is_some_and(|max| info.delivery_count >= max / 4) {
            WhenBusy::Pause
        } else {
            WhenBusy::PauseAndRelease
        }
    }

    /// Waits up to [`REGISTRATION_TIMEOUT`] for a matching handler to be registered.
    async fn wait_for_handler(&self, queued: &PendingEvent, slot: &Slot) -> Result<(), Release> {
        if queued.has_handler() {
            return Ok(());
        }
        let registered = async {
            let _awaiting_handler = self.awaiting_handler.enter();
            loop {
                let registered = self.registered.notified();
                if queued.has_handler() {
                    return;
                }
                registered.await;
            }
        };
        slot.unless_stopped(timeout(&*self.clock, REGISTRATION_TIMEOUT, registered)).await.map(drop)
    }

    /// Returns a handler that always fails, so that an event without a handler is retried and
    /// dead-lettered like any other. No subscription can have its pattern.
    fn missing_handler(&self, name: &Subject) -> Match {
        let mut warned = self.warned.lock();
        if warned.len() < MAX_WARNINGS && warned.insert(name.to_string()) {
            tracing::warn!(consumer = %self.consumer, "no handler for {name}: each event is held \
                for {REGISTRATION_TIMEOUT:?}, requeued, and dead-lettered after its last attempt");
        }
        let error = HandlerError::retry(format!("no handler for {name}"));
        let callback: Callback = Box::new(move |_| ready(Err(error.clone())).boxed());
        let pattern = Filter::new(">").unwrap_or_else(|_| name.clone().into());
        let options = SubscribeOptions { pattern, key_fn: None };
        Match { handler: Arc::new(Handler::new(options, callback, &self.labels)), ticket: None }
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
        loop {
            let state = self.runner.run(handler, &decoded.event, decoded.replay, task).await?;
            let HandlerState::Retry { delay, .. } = state else { return Ok(state) };
            labels.increment(observe::RETRIES);
            task.wait(self.clock.sleep(delay)).await?;
        }
    }
}

/// Decodes the event in a delivery. The emitter is the module in the subject.
fn decode(delivery: &Delivery) -> Result<DecodedEvent, Reason> {
    let message = delivery.message();
    let undecodable = |error: &dyn std::fmt::Display| Reason::undecodable(error.to_string());
    let (module, name, replayed) = match MeshSubject::parse(message.subject()) {
        Ok(MeshSubject::Event { module, event }) => (module, event, false),
        Ok(MeshSubject::Replay { module, event, .. }) => (module, event, true),
        Ok(_) => return Err(Reason::undecodable("not the subject of an event")),
        Err(error) => return Err(undecodable(&error)),
    };
    let event = Event::decode(message.headers().iter(), message.payload().clone())
        .map_err(|error| undecodable(&error))?;
    let replay_id = || message.headers().value(names::REPLAY_ID.as_str())?.parse().ok();
    Ok(DecodedEvent {
        name: Subject::new(format!("{module}.{name}")).map_err(|error| undecodable(&error))?,
        event: ReceivedEvent {
            module,
            sender_verified: delivery.is_sender_verified(),
            name,
            event,
            attempt: 1,
            replayed,
            interrupted: false,
        },
        replay: replayed.then(|| replay_id().or(delivery.info().sequence).unwrap_or_default()),
    })
}
