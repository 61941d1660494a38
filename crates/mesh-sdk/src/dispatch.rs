//! Runs the handlers that match a delivery, and settles it according to their results.
//!
//! An event is acknowledged only after every matching handler has succeeded. An event without a
//! handler waits for one to be registered, and is requeued if none is.

use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_core::event::Event;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AckKind, Capability, Clock, Delivery, DeliveryInfo, Operation, Reason, timeout,
};
use mesh_core::store::{DedupKey, DedupStatus, DedupStore, StoreError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{MeshSubject, Topology};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::field::Empty;

use crate::broker::Inner;
use crate::dedup::Cache;
use crate::event::{HandlerError, ReceivedEvent};
use crate::keyed::{KeyedQueue, Ticket};
use crate::observe::{self, Gauge, HandlerContext, Labels, Observer, operation_span};
use crate::retry::{DEFAULT_TIMEOUT, RetryPolicy, with_timeout};
use crate::subscribe_options::SubscribeOptions;
use crate::worker::{Outcome, ParkReason, Slot, Stopped};

/// How long an event waits for a handler to be registered (protocol §3).
const HANDLER_TIMEOUT: Duration = Duration::from_secs(30);
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between progress reports if the transport gives no acknowledgement timeout.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(10);
/// How many handler rejections are cached. If a rejection is evicted, its handler runs again when
/// the event is redelivered.
const MAX_REJECTIONS: usize = 10_000;
/// How many distinct event names get a "no handler" warning. This is limited because publishers
/// choose the names.
const MAX_WARNINGS: usize = 100;
const REQUEUE: AckKind = AckKind::Nak { delay: None };

pub(crate) type Callback =
    Box<dyn Fn(ReceivedEvent) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

/// A handler's pattern and the ordering key of an event.
type OrderKey = (Filter, String);

struct Handler {
    options: SubscribeOptions,
    callback: Callback,
    labels: Labels,
    process_labels: Labels,
}

/// A handler that matches an event.
struct Match {
    handler: Arc<Handler>,
    /// The event's position among those with its key, if the subscription is ordered.
    ticket: Option<Result<Ticket<OrderKey>, HandlerError>>,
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
    store: Arc<dyn DedupStore>,
    retry: RetryPolicy,
    /// Whether the broker redelivers an event unless progress is reported.
    has_ack_wait: bool,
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
    /// Keeps two copies of an event from running in the same handler concurrently.
    running: KeyedQueue<DedupKey>,
    /// Prevents a handler that rejected an event from running again when the event is redelivered
    /// for another handler's retry.
    rejections: Mutex<Cache<Reason>>,
    warned: Mutex<HashSet<String>>,

    observer: Arc<Observer>,
    pub(crate) labels: Labels,
    destinations: Vec<(Filter, DestinationLabels)>,
    other_destination: DestinationLabels,
    in_flight: Gauge,
    pub(crate) awaiting_handler: Gauge,
    pub(crate) ordering_blocked: Gauge,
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
            consumer,
            clock: Arc::clone(clock),
            store: Arc::clone(&broker.dedup_store),
            retry: broker.settings.retry,
            has_ack_wait: capabilities.has(Capability::AckWait),
            has_delayed_nak: capabilities.has(Capability::DelayedNak),
            handlers: Mutex::new(Some(Vec::new())),
            pending: Mutex::default(),
            registered: Notify::new(),
            order: KeyedQueue::new(),
            running: KeyedQueue::new(),
            rejections: Mutex::new(Cache::new(
                Arc::clone(clock),
                MAX_REJECTIONS,
                RetryPolicy::MAX_RETRY_WINDOW,
            )),
            warned: Mutex::default(),
            observer: Arc::clone(&broker.observer),
            destinations: consumes
                .map(|filter| (filter.clone(), destination(filter.as_str())))
                .collect(),
            other_destination: destination(">"),
            in_flight: Gauge::new(observe::EVENTS_IN_FLIGHT, &labels),
            awaiting_handler: Gauge::new(observe::AWAITING_HANDLER, &labels),
            ordering_blocked: Gauge::new(observe::ORDERING_BLOCKED, &labels),
            labels,
        }
    }

    /// Adds a handler, replacing any with the same pattern. Returns `false` after `close`.
    pub(crate) fn register(&self, options: SubscribeOptions, callback: Callback) -> bool {
        let pattern = options.pattern.clone();
        let labels = self.labels.destination(Topology::events(&pattern));
        let process_labels = labels.operation("process", "process");
        let handler = Arc::new(Handler { options, callback, labels, process_labels });
        let mut pending = self.pending.lock();
        match &mut *self.handlers.lock() {
            Some(handlers) => {
                handlers.retain(|other| other.options.pattern != pattern);
                handlers.push(Arc::clone(&handler));
            }
            None => return false,
        }
        for (decoded, matches) in pending.events.values_mut() {
            matches.retain(|other| other.handler.options.pattern != pattern);
            matches.extend(self.try_match(&handler, decoded));
        }
        self.registered.notify_waiters();
        true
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
        if let Err(reason) = &queued {
            tracing::warn!(subject = %delivery.message().subject(), %reason, "invalid event");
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
                .map_err(|_| HandlerError::reject("the ordering key function panicked"))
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
        let info = *delivery.info();
        let destination = self.destinations.iter().find(|(pattern, _)| {
            queued.as_ref().is_ok_and(|queued| pattern.matches(&queued.decoded.name))
        });
        let DestinationLabels { labels, receive_labels } =
            destination.map_or(&self.other_destination, |(_, destination)| destination);
        receive_labels.increment(observe::CONSUMED);
        if info.delivery_count > 1 {
            labels.increment(observe::REDELIVERED);
        }
        // An event that is being requeued keeps its tickets until the nak is sent, so that events
        // with the same key are requeued in order.
        let mut matches = Vec::new();
        let work = async {
            let ack = match &queued {
                Ok(queued) => self.run_handlers(queued, &mut matches, info, labels, &slot).await,
                Err(reason) => Ok(AckKind::Terminate(reason.clone())),
            };
            if let Ok(ack) = ack {
                matches.clear();
                return self.apply_nak_delay(ack, labels, &slot).await;
            }
            for matched in &matches {
                if let Some(Ok(ticket)) = &matched.ticket {
                    ticket.wait().await;
                }
            }
            (REQUEUE, Outcome::Released)
        };
        let (ack, outcome) = tokio::select! {
            biased;
            result = work => result,
            never = self.report_progress(&delivery), if self.has_ack_wait => match never {},
        };
        let settle = delivery.settle(ack);
        if let Err(error) =
            with_timeout(&*self.clock, DEFAULT_TIMEOUT, Operation::Settle, settle).await
        {
            tracing::warn!(%error, "failed to settle a delivery; it will be redelivered");
        }
        outcome
    }

    /// Records metrics for `ack`. If `ack` is a delayed nak and the broker cannot delay redelivery,
    /// waits for the delay locally (protocol §7).
    async fn apply_nak_delay(
        &self,
        ack: AckKind,
        labels: &Labels,
        slot: &Slot,
    ) -> (AckKind, Outcome) {
        match &ack {
            AckKind::Terminate(reason) => {
                labels
                    .with("mesh.reason", reason.kind().as_str())
                    .increment(observe::DEAD_LETTERED);
            }
            AckKind::Nak { delay: Some(delay) } => {
                labels.increment(observe::RETRIES);
                if !self.has_delayed_nak {
                    let waited = slot.park(ParkReason::Retry, self.clock.sleep(*delay)).await;
                    return (REQUEUE, waited.map_or(Outcome::Released, |()| Outcome::Finished));
                }
            }
            AckKind::Ack | AckKind::Nak { delay: None } => {}
        }
        (ack, Outcome::Finished)
    }

    async fn report_progress(&self, delivery: &Delivery) -> Infallible {
        let interval = delivery.info().ack_wait.map_or(PROGRESS_INTERVAL, |wait| wait / 3);
        let interval = interval.max(MIN_PROGRESS_INTERVAL);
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
        info: DeliveryInfo,
        labels: &Labels,
        slot: &Slot,
    ) -> Result<AckKind, Stopped> {
        let found = self.wait_for_handler(queued, slot).await;
        if matches!(found, Ok(false)) {
            return Ok(self.on_missing_handler(&queued.decoded.name, info));
        }
        *matches = queued.take_matches();
        found?;

        let event = &queued.decoded.event;
        let (mut succeeded, mut failed, mut stopped) = (Vec::new(), Vec::new(), false);
        for Match { handler, ticket } in matches.iter() {
            let key = DedupKey {
                consumer: self.consumer.clone(),
                handler: handler.options.pattern.clone(),
                module: event.module.clone(),
                event: event.event.id().clone(),
            };
            let run = |attempt| self.run(handler, &key, ReceivedEvent { attempt, ..event.clone() });
            let result = match ticket {
                None => Ok(run(info.delivery_count).await),
                Some(Ok(ticket)) => self.run_in_order(run, ticket, info, labels, slot).await,
                Some(Err(error)) => Ok(Err(error.clone())),
            };
            match result {
                Ok(Ok(())) => succeeded.push(key),
                Ok(Err(error)) => failed.push((key, error)),
                Err(Stopped) => {
                    stopped = true;
                    break;
                }
            }
        }

        let errors = || failed.iter().map(|(_, error)| error);
        let ack = match errors().find(|error| error.is_retry()).or_else(|| errors().next()) {
            _ if stopped => REQUEUE,
            None => AckKind::Ack,
            Some(error) if error.is_retry() && !info.is_last_delivery() => {
                AckKind::Nak { delay: Some(self.retry_delay(error, info.delivery_count)) }
            }
            Some(error) => AckKind::Terminate(Reason::new(error.to_string())),
        };
        // If the event will be redelivered, renew its rejection and deduplication entries. The next
        // attempt needs them, and they may be close to expiry after a slow handler.
        let redelivered = matches!(ack, AckKind::Nak { .. });
        for (key, error) in failed {
            if redelivered && !error.is_retry() {
                self.rejections.lock().insert(key, Reason::new(error.to_string()));
            } else {
                self.rejections.lock().remove(&key);
            }
        }
        if !redelivered {
            return Ok(ack);
        }
        for key in succeeded {
            if let Err(error) = self.call_store(self.store.record(key)).await {
                tracing::warn!(consumer = %self.consumer, %error, "failed to record a handled event; it may be handled twice");
            }
        }
        if stopped { Err(Stopped) } else { Ok(ack) }
    }

    /// Returns whether a matching handler was registered within [`HANDLER_TIMEOUT`].
    async fn wait_for_handler(&self, queued: &PendingEvent, slot: &Slot) -> Result<bool, Stopped> {
        if queued.has_handler() {
            return Ok(true);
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
        let registered = timeout(&*self.clock, HANDLER_TIMEOUT, registered);
        if slot.park(ParkReason::Handler, registered).await?.is_none() {
            return Ok(false);
        }
        slot.resume().await.map(|()| true)
    }

    /// Requeues an event that has no handler, or dead-letters it on its last attempt. The backoff
    /// keeps it from crowding out events that do have a handler.
    fn on_missing_handler(&self, name: &Subject, info: DeliveryInfo) -> AckKind {
        let mut warned = self.warned.lock();
        if warned.len() < MAX_WARNINGS && warned.insert(name.to_string()) {
            tracing::warn!(consumer = %self.consumer, "no handler for {name}: each event is held \
                for {HANDLER_TIMEOUT:?}, requeued, and dead-lettered after its last attempt");
        }
        if info.is_last_delivery() {
            return AckKind::Terminate(Reason::new(format!("no handler for {name}")));
        }
        AckKind::Nak { delay: Some(self.retry.delay_after(info.delivery_count)) }
    }

    /// Calls `run` once all earlier events with the same key are done. Retries happen locally,
    /// because after a nak the broker would deliver later events with that key first.
    async fn run_in_order<W: Future<Output = Result<(), HandlerError>> + Send>(
        &self,
        run: impl Fn(u32) -> W + Send,
        ticket: &Ticket<OrderKey>,
        info: DeliveryInfo,
        labels: &Labels,
        slot: &Slot,
    ) -> Result<Result<(), HandlerError>, Stopped> {
        if !ticket.is_first() {
            let _ordering_blocked = self.ordering_blocked.enter();
            slot.suspend(ticket.wait()).await?;
        }
        let mut attempt = info.delivery_count;
        loop {
            let running = run(attempt);
            let error = match running.await {
                Err(error) if error.is_retry() => error,
                result => return Ok(result),
            };
            if info.max_deliveries.is_some_and(|max| attempt >= max) {
                return Ok(Err(HandlerError::reject(error.to_string())));
            }
            labels.increment(observe::RETRIES);
            slot.suspend(self.clock.sleep(self.retry_delay(&error, attempt))).await?;
            attempt += 1;
        }
    }

    /// Runs one handler unless it has already handled or rejected the event, and records the result.
    async fn run(
        &self,
        handler: &Handler,
        key: &DedupKey,
        mut event: ReceivedEvent,
    ) -> Result<(), HandlerError> {
        let _running = self.running.lock(key.clone()).await;
        if event.attempt <= 1 {
            // A first attempt may be a replayed dead letter, which must run again.
            self.rejections.lock().remove(key);
        } else if let Some(reason) = self.rejections.lock().get(key) {
            return Err(HandlerError::reject(reason.as_str()));
        }
        match self.call_store(self.store.begin(key)).await? {
            DedupStatus::Processed => {
                handler.labels.increment(observe::DUPLICATES);
                return Ok(());
            }
            DedupStatus::New => {}
            DedupStatus::Interrupted => {
                event.interrupted = true;
                self.observer.interrupted_events.fetch_add(1, Ordering::Relaxed);
                let DedupKey { consumer, handler, module, event } = key;
                tracing::warn!(%consumer, %handler, %module, %event, "rerunning an interrupted handler");
            }
        }
        let Err(error) = self.call_handler(handler, event).await else {
            return self.call_store(self.store.record(key.clone())).await;
        };
        if let Err(error) = self.call_store(self.store.forget(key)).await {
            tracing::warn!(consumer = %self.consumer, %error,
                "store update failed; the failed handler may later be reported as interrupted");
        }
        if !error.is_retry() {
            // Cache the rejection before a duplicate of this event acquires the `running` lock.
            self.rejections.lock().insert(key.clone(), Reason::new(error.to_string()));
        }
        Err(error)
    }

    async fn call_handler(
        &self,
        handler: &Handler,
        received: ReceivedEvent,
    ) -> Result<(), HandlerError> {
        let ReceivedEvent { module, name, event, attempt, .. } = &received;
        let span = operation_span!(
            "process",
            parent: None,
            kind: "consumer",
            self.observer,
            otel.name = format_args!("process {}", Topology::events(format_args!("{module}.{name}"))),
            messaging.operation.type = "process",
            messaging.destination.name = %Topology::events(format_args!("{module}.{name}")),
            messaging.destination.template = %Topology::events(&handler.options.pattern),
            messaging.consumer.group.name = %self.consumer,
            messaging.message.id = %event.id(),
            messaging.message.body.size = event.data().as_bytes().len(),
            mesh.attempt = *attempt,
            trace_id = Empty,
            span_id = Empty,
        );
        let context =
            HandlerContext { cause: Some(event.id().clone()), trace: event.trace().clone() };
        let call = async move { (handler.callback)(received).await };
        self.observer.process(span, &handler.process_labels, context, call).await
    }

    /// Awaits a call to the deduplication store. A failure is retried after the longest delay,
    /// because it affects every event and tends to persist.
    async fn call_store<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>> + Send,
    ) -> Result<T, HandlerError> {
        let message = match timeout(&*self.clock, STORE_TIMEOUT, call).await {
            Some(Ok(value)) => return Ok(value),
            Some(Err(error)) => error.to_string(),
            None => "the deduplication store timed out".to_owned(),
        };
        Err(HandlerError::retry_after(message, self.retry.max_delay))
    }

    fn retry_delay(&self, error: &HandlerError, attempt: u32) -> Duration {
        let delay = error.delay().unwrap_or_else(|| self.retry.delay_after(attempt));
        if delay > RetryPolicy::MAX_DELAY {
            tracing::warn!(consumer = %self.consumer, ?delay, "retry delay capped at the maximum");
        }
        delay.min(RetryPolicy::MAX_DELAY)
    }
}

/// Decodes the event in a delivery and verifies its source.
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
    event.verify_source(&module).map_err(|error| Reason::unverifiable(error.to_string()))?;
    let attempt = delivery.info().delivery_count;
    Ok(DecodedEvent {
        name: Subject::new(format!("{module}.{name}")).map_err(|error| undecodable(&error))?,
        event: ReceivedEvent { module, name, event, attempt, replayed, interrupted: false },
    })
}
