//! Runs one handler for one event, and counts its attempts in the deduplication store (protocol §3).
//!
//! A run is two calls to the store with the handler between them. `begin` is a compare-and-set on
//! the [`RunHistory`]: the runner states the history that it expects, at first an empty one, so a
//! new event needs no separate read.
//!
//! | `begin` returns | Meaning | Next step |
//! |---|---|---|
//! | `Started` | The start is recorded, so a crash will be counted | Call the handler, then `finish` with its outcome |
//! | `Processed` | The handler has already succeeded | Skip it |
//! | `Running` | Another process is running it | Wait, and ask again |
//! | `Changed` | Earlier runs failed or were interrupted | Give up, or ask again once the retry is due |

use std::collections::HashSet;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::manifest::{EventPattern, PatternError, RetryPolicy};
use mesh_core::name::ConsumerName;
use mesh_core::port::{Clock, Delivery, Reason, Transport, timeout};
use mesh_core::store::{
    DedupKey, DedupStatus, DedupStore, RunFailure, RunHistory, RunKey, RunOutcome, StoreError,
    StoreErrorKind,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::text::Printable;
use mesh_core::topology::Topology;
use parking_lot::Mutex;
use tracing::field::Empty;

use crate::broker::Inner;
use crate::event::{HandlerError, ReceivedEvent};
use crate::keyed::KeyedQueue;
use crate::observe::{self, Gauge, HandlerContext, Labels, Observer, operation_span};
use crate::pool::{Permit, Sharing};
use crate::registry::DecodedEvent;
use crate::retry::{DEFAULT_TIMEOUT, RECOVERY_BACKOFF, WaitingRetries};
use crate::subscribe_options::{Callback, KeyFn, SubscribeOptions};
use crate::worker::{Release, Slot};

const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether another process has finished its run of the same event.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum delay after [`HandlerError::store_unavailable`].
const POSTPONEMENT: Duration = Duration::from_secs(1);
/// An event is dead-lettered after this many interruptions. Only its last run is alone, so that a
/// single kill does not slow down the next process.
const MAX_INTERRUPTIONS: u32 = 3;

pub(crate) struct Handler {
    /// Identifies the handler in the store, in metrics and in health.
    pub(crate) name: Filter,
    pub(crate) pattern: EventPattern,
    pub(crate) key_fn: Option<KeyFn>,
    callback: Callback,
    labels: Labels,
    process_labels: Labels,
}

impl Handler {
    pub(crate) fn new(
        options: SubscribeOptions,
        callback: Callback,
        consumer: &Labels,
    ) -> Result<Self, PatternError> {
        let pattern = EventPattern::new(options.pattern.as_str())?;
        // Equivalent patterns, such as `shop.#` and `shop.>`, have the same name.
        let name = match pattern.filters() {
            [only] => only.clone(),
            _ => options.pattern,
        };
        let labels = consumer.destination(Topology::events(&name));
        let process_labels = labels.operation("process", "process");
        Ok(Self { name, pattern, key_fn: options.key_fn, callback, labels, process_labels })
    }

    /// Returns a handler that always fails, so that an event without a handler is retried and
    /// dead-lettered like any other. No subscription can have its name.
    pub(crate) fn missing(consumer: &Labels) -> Result<Self, PatternError> {
        let callback: Callback = Box::new(|ReceivedEvent { module, name, .. }| {
            Box::pin(ready(Err(HandlerError::retry(format!("no handler for {module}.{name}")))))
        });
        let name = Filter::new(">")?;
        Ok(Self { name: name.clone(), ..Self::new(name.into(), callback, consumer)? })
    }
}

/// Returns whether `pattern` matches the name `<module>.<event>`.
pub(crate) fn matches(pattern: &EventPattern, name: &Subject) -> bool {
    pattern.filters().iter().any(|filter| filter.matches(name))
}

/// The state of an event for one handler.
#[derive(Debug)]
pub(crate) enum HandlerState {
    Processed,
    /// The handler failed and has attempts left.
    Retry {
        delay: Duration,
        error: String,
    },
    /// The handler will not run again.
    Failed(Reason),
}

/// The result of asking the store to start a run.
enum Start {
    Recorded,
    /// The history already decides the result, so the handler must not run.
    Refused(HandlerState),
}

/// Whether the retry after a failure is delayed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Backoff {
    Wait,
    Skip,
}

/// A delivery that is being processed.
pub(crate) struct Task<'a> {
    pub(crate) delivery: &'a Delivery,
    pub(crate) slot: &'a Slot,
    pub(crate) permit: Permit,
}

impl Task<'_> {
    /// Awaits `future` without occupying a handler permit.
    pub(crate) async fn wait<T>(
        &mut self,
        future: impl Future<Output = T> + Send,
    ) -> Result<T, Release> {
        self.permit.release();
        unless_released(self.delivery, self.slot, future).await
    }
}

/// Awaits `future`, unless the worker stops or the delivery is revoked. Both affect all waiting
/// events at once, so an event never starts because its predecessor was released.
async fn unless_released<T>(
    delivery: &Delivery,
    slot: &Slot,
    future: impl Future<Output = T> + Send,
) -> Result<T, Release> {
    tokio::select! {
        biased;
        () = delivery.revoked() => Err(Release),
        output = slot.unless_stopped(future) => output,
    }
}

pub(crate) struct Runner {
    consumer: ConsumerName,
    clock: Arc<dyn Clock>,
    transport: Arc<dyn Transport>,
    store: Arc<dyn DedupStore>,
    retry: RetryPolicy,
    retries: Mutex<WaitingRetries>,
    handler_timeout: Duration,
    /// Makes a redelivered copy of an event wait for the result of the running one.
    running: KeyedQueue<DedupKey>,
    /// The runs that the store may have recorded as started.
    unfinished: Mutex<HashSet<RunKey>>,
    pub(crate) observer: Arc<Observer>,
    pub(crate) awaiting_store: Gauge,
}

impl Runner {
    pub(crate) fn new(consumer: ConsumerName, broker: &Inner, labels: &Labels) -> Self {
        Self {
            consumer,
            clock: Arc::clone(broker.connection.clock()),
            transport: Arc::clone(broker.connection.transport()),
            store: Arc::clone(&broker.dedup_store),
            retry: broker.settings.delivery.retry,
            retries: Mutex::new(WaitingRetries::new(broker.settings.delivery.retry)),
            handler_timeout: broker.settings.delivery.handler_timeout,
            running: KeyedQueue::new(),
            unfinished: Mutex::default(),
            observer: Arc::clone(&broker.observer),
            awaiting_store: Gauge::new(observe::AWAITING_STORE, labels),
        }
    }

    /// Runs `handler` once, unless its history shows that it has finished with the event.
    pub(crate) async fn run(
        &self,
        handler: &Handler,
        decoded: &DecodedEvent,
        backoff: Backoff,
        task: &mut Task<'_>,
    ) -> Result<HandlerState, Release> {
        let event = &decoded.event;
        let key = DedupKey {
            consumer: self.consumer.clone(),
            handler: handler.name.clone(),
            module: event.module.clone(),
            event: event.event.id().clone(),
        };
        // Copies of an event take turns, so that each finds the result of the previous one.
        let turn = self.running.join(key.clone(), None);
        if !turn.is_first() {
            task.wait(turn.wait()).await?;
        }

        let run = RunKey { key, replay: decoded.replay };
        let mut history = RunHistory::default();
        let error = loop {
            if let Start::Refused(state) = self.start(handler, &run, &mut history, task).await? {
                return Ok(state);
            }
            let attempt = history.failures.saturating_add(1);
            let interrupted = history.interruptions > 0 || history.cancelled;
            let event = ReceivedEvent { attempt, interrupted, ..event.clone() };
            match self.call_handler(handler, event).await {
                Ok(()) => {
                    self.finish(&run, &RunOutcome::Succeeded, task.slot).await;
                    return Ok(HandlerState::Processed);
                }
                Err(error) if error.is_store_unavailable() => {
                    self.postpone(&run, &error, task).await?;
                }
                Err(error) => break error,
            }
        };
        if error.is_cancelled() && task.slot.is_stopping() {
            // The run stays unfinished, like one that is aborted at the deadline of `close`.
            return Err(Release);
        }
        Ok(self.fail(&run, history, &error, backoff, task.slot).await)
    }

    /// Waits until the handler may run, and records the start. Updates `history` from the store.
    async fn start(
        &self,
        handler: &Handler,
        run: &RunKey,
        history: &mut RunHistory,
        task: &mut Task<'_>,
    ) -> Result<Start, Release> {
        loop {
            // The permit comes first: a crash must not count against an event that is only waiting.
            self.acquire_permit(history, task).await?;
            match self.begin(run, history, task.slot).await? {
                DedupStatus::Started => return Ok(Start::Recorded),
                DedupStatus::Processed => {
                    handler.labels.increment(observe::DUPLICATES);
                    return Ok(Start::Refused(HandlerState::Processed));
                }
                DedupStatus::Running => task.wait(self.clock.sleep(POLL_INTERVAL)).await?,
                DedupStatus::Changed(current) => {
                    *history = current;
                    if let Some(reason) = self.final_failure(history) {
                        return Ok(Start::Refused(HandlerState::Failed(reason)));
                    }
                    // A restart or a lost connection redelivers the event before its retry is due.
                    let delay = self.remaining_delay(history);
                    if !delay.is_zero() {
                        self.wait_for_retry(delay, task).await?;
                    }
                }
            }
        }
    }

    /// Records the failure of the run that followed `history`, and decides whether to retry.
    async fn fail(
        &self,
        run: &RunKey,
        history: RunHistory,
        error: &HandlerError,
        backoff: Backoff,
        slot: &Slot,
    ) -> HandlerState {
        let attempt = history.failures.saturating_add(1);
        let delay = match backoff {
            Backoff::Wait => self.retry_delay(error, attempt),
            Backoff::Skip => Duration::ZERO,
        };
        tracing::warn!(
            consumer = %self.consumer,
            handler = %run.key.handler,
            event = %Printable(run.key.event.as_str()),
            attempt,
            error = %Printable(&error.to_string()),
            "handler failed"
        );

        // The due time is stored, so that another process also waits for it. A rejection has none.
        let retry_at = error.is_retry().then(|| self.clock.now().saturating_add(delay));
        let error = Reason::new(error.to_string()).to_string();
        let outcome = RunOutcome::Failed(RunFailure { error: error.clone(), retry_at });
        self.finish(run, &outcome, slot).await;

        match history.after(outcome).and_then(|history| self.final_failure(&history)) {
            Some(reason) => HandlerState::Failed(reason),
            None => HandlerState::Retry { delay, error },
        }
    }

    /// Ends a run without using an attempt, and holds the event before the next one.
    async fn postpone(
        &self,
        run: &RunKey,
        error: &HandlerError,
        task: &mut Task<'_>,
    ) -> Result<(), Release> {
        tracing::warn!(consumer = %self.consumer, error = %Printable(&error.to_string()),
            "holding an event until its handler's database recovers");
        self.finish(run, &RunOutcome::Cancelled, task.slot).await;
        let _awaiting_store = self.awaiting_store.enter();
        task.wait(self.clock.sleep(POSTPONEMENT)).await
    }

    /// Counts a retry that waits in the broker.
    pub(crate) fn record_retry(&self, delay: Duration) {
        self.retries.lock().add(self.clock.monotonic(), delay);
    }

    /// Holds the event in this process until its retry is due.
    pub(crate) async fn wait_for_retry(
        &self,
        delay: Duration,
        task: &mut Task<'_>,
    ) -> Result<(), Release> {
        self.record_retry(delay);
        task.wait(self.clock.sleep(delay)).await
    }

    pub(crate) fn waiting_retries(&self) -> usize {
        self.retries.lock().count(self.clock.monotonic())
    }

    /// Waits for a permit. An event that was running when two processes died waits for all permits,
    /// so that it is the only suspect if the process dies again.
    async fn acquire_permit(
        &self,
        history: &RunHistory,
        task: &mut Task<'_>,
    ) -> Result<(), Release> {
        let is_suspect = history.interruptions >= MAX_INTERRUPTIONS - 1;
        let sharing = if is_suspect { Sharing::Alone } else { Sharing::Concurrent };
        unless_released(task.delivery, task.slot, task.permit.acquire(sharing)).await?;
        if is_suspect {
            // A crash is likely, so the acknowledgements of other events go out first. If that
            // fails, those events are redelivered and skipped as duplicates.
            let flush = self.transport.flush(DEFAULT_TIMEOUT);
            if let Some(Err(error)) = timeout(&*self.clock, DEFAULT_TIMEOUT, flush).await {
                tracing::debug!(%error, "failed to flush acknowledgements");
            }
        }
        Ok(())
    }

    /// Returns the reason why the handler must not run again, if there is one.
    fn final_failure(&self, history: &RunHistory) -> Option<Reason> {
        let reason = match &history.last_failure {
            _ if history.interruptions >= MAX_INTERRUPTIONS => {
                Reason::crashed("the process died three times while the handler was running")
            }
            // The handler has rejected the event.
            Some(RunFailure { error, retry_at: None }) => Reason::new(error),
            Some(RunFailure { error, .. }) if history.failures >= self.retry.max_attempts => {
                Reason::max_attempts(error)
            }
            _ => return None,
        };
        Some(reason.with_attempts(history.failures.saturating_add(history.interruptions)))
    }

    /// Returns the time until the recorded retry is due.
    fn remaining_delay(&self, history: &RunHistory) -> Duration {
        let retry_at = history.last_failure.as_ref().and_then(|failure| failure.retry_at);
        let delay = retry_at.map_or(Duration::ZERO, |due| due.saturating_since(self.clock.now()));
        // The wall clock may have been set back.
        delay.min(RetryPolicy::MAX_DELAY)
    }

    /// Returns the handler's or the policy's delay, or a longer one if many retries are waiting.
    fn retry_delay(&self, error: &HandlerError, attempt: u32) -> Duration {
        let delay = error.delay().unwrap_or_else(|| self.retry.delay_after(attempt));
        if delay > RetryPolicy::MAX_DELAY {
            tracing::warn!(consumer = %self.consumer, ?delay, "retry delay capped at the maximum");
        }
        let min_delay = self.retries.lock().min_delay(self.clock.monotonic());
        delay.max(min_delay).min(RetryPolicy::MAX_DELAY)
    }

    /// Calls the handler in its span, with the handler timeout.
    async fn call_handler(
        &self,
        handler: &Handler,
        received: ReceivedEvent,
    ) -> Result<(), HandlerError> {
        let cause = received.event.id().clone();
        if received.interrupted {
            self.observer.interrupted_events.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                consumer = %self.consumer,
                handler = %handler.name,
                event = %Printable(cause.as_str()),
                "rerunning an interrupted handler"
            );
        }
        let span = self.process_span(handler, &received);
        let context = HandlerContext { cause: Some(cause), trace: received.event.trace().clone() };
        let call = async move {
            let limit = self.handler_timeout;
            // `Observer::process` has made `context` current, with the trace of this run's span.
            let received = ReceivedEvent { context: HandlerContext::current(), ..received };
            let run = self.observer.wrap_handler((handler.callback)(received));
            timeout(&*self.clock, limit, run).await.unwrap_or_else(|| {
                self.observer.timed_out_handlers.fetch_add(1, Ordering::Relaxed);
                handler.labels.increment(observe::TIMED_OUT);
                Err(HandlerError::retry(format!("the handler timed out after {limit:?}")))
            })
        };
        self.observer.process(span, &handler.process_labels, context, call).await
    }

    fn process_span(&self, handler: &Handler, received: &ReceivedEvent) -> tracing::Span {
        let ReceivedEvent { module, name, event, attempt, .. } = received;
        operation_span!(
            "process",
            parent: None,
            kind: "consumer",
            self.observer,
            otel.name = format_args!("process {}", Topology::events(format_args!("{module}.{name}"))),
            messaging.operation.type = "process",
            messaging.destination.name = %Topology::events(format_args!("{module}.{name}")),
            messaging.destination.template = %Topology::events(&handler.name),
            messaging.consumer.group.name = %self.consumer,
            messaging.message.id = %Printable(event.id().as_str()),
            messaging.message.body.size = event.data().as_bytes().len(),
            mesh.attempt = *attempt,
            trace_id = Empty,
            span_id = Empty,
        )
    }

    async fn begin(
        &self,
        run: &RunKey,
        expected: &RunHistory,
        slot: &Slot,
    ) -> Result<DedupStatus, Release> {
        // The store may record the start even if this call is cancelled.
        self.unfinished.lock().insert(run.clone());
        let status = self.call_store(slot, || self.store.begin(run, expected)).await?;
        if status != DedupStatus::Started {
            self.unfinished.lock().remove(run);
        }
        Ok(status)
    }

    /// Records an outcome. If the store is still failing at shutdown, the event is settled without
    /// a record.
    async fn finish(&self, run: &RunKey, outcome: &RunOutcome, slot: &Slot) {
        if self.call_store(slot, || self.store.finish(run, outcome.clone())).await.is_ok() {
            self.unfinished.lock().remove(run);
        }
    }

    /// Records that the remaining runs were stopped by a shutdown, so that the next process does
    /// not mistake them for a crash.
    pub(crate) async fn cancel_unfinished(&self) {
        let runs = std::mem::take(&mut *self.unfinished.lock());
        let cancellations = runs.iter().map(|run| self.store.finish(run, RunOutcome::Cancelled));
        if let Some(error) = join_all(cancellations).await.into_iter().find_map(Result::err) {
            tracing::warn!(consumer = %self.consumer, %error, "failed to record cancelled handlers");
        }
    }

    /// Repeats a call to the store until it succeeds. The event is held meanwhile, so an outage of
    /// the store uses no attempt.
    async fn call_store<T, F: Future<Output = Result<T, StoreError>> + Send>(
        &self,
        slot: &Slot,
        call: impl Fn() -> F + Send,
    ) -> Result<T, Release> {
        let mut failures = 0;
        // Counts the event in health from the first failure until this function returns.
        let mut waiting = None;
        loop {
            let pending = call();
            let error = match timeout(&*self.clock, STORE_TIMEOUT, pending).await {
                Some(Ok(value)) => return Ok(value),
                Some(Err(error)) => error,
                None => StoreError::new(StoreErrorKind::Unavailable, "timed out"),
            };
            waiting.get_or_insert_with(|| {
                tracing::warn!(consumer = %self.consumer, %error, "holding an event until the deduplication store recovers");
                self.awaiting_store.enter()
            });
            slot.unless_stopped(self.clock.sleep(RECOVERY_BACKOFF.max_delay(failures))).await?;
            failures = failures.saturating_add(1);
        }
    }
}
