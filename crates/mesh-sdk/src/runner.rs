//! Runs one handler for one event, and counts its attempts in the deduplication store (protocol §3).

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use mesh_core::manifest::RetryPolicy;
use mesh_core::name::ConsumerName;
use mesh_core::port::{Clock, Delivery, Operation, Reason, Transport, timeout};
use mesh_core::store::{
    DedupKey, DedupStatus, DedupStore, RunFailure, RunHistory, RunKey, RunOutcome, StoreError,
    StoreErrorKind,
};
use mesh_core::text::Printable;
use mesh_core::topology::Topology;
use parking_lot::Mutex;
use tracing::field::Empty;

use crate::broker::Inner;
use crate::event::{HandlerError, ReceivedEvent};
use crate::keyed::KeyedQueue;
use crate::observe::{self, Gauge, HandlerContext, Labels, Observer, operation_span};
use crate::pool::Permit;
use crate::retry::{DEFAULT_TIMEOUT, RECOVERY_BACKOFF, with_timeout};
use crate::subscribe_options::SubscribeOptions;
use crate::worker::{Release, Slot};

const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether another process has finished its run of the same event.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An event is dead-lettered after this many interruptions. Every run after the first is alone.
const MAX_INTERRUPTIONS: u32 = 2;

pub(crate) type Callback =
    Box<dyn Fn(ReceivedEvent) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

pub(crate) struct Handler {
    pub(crate) options: SubscribeOptions,
    callback: Callback,
    labels: Labels,
    process_labels: Labels,
}

impl Handler {
    pub(crate) fn new(options: SubscribeOptions, callback: Callback, consumer: &Labels) -> Self {
        let labels = consumer.destination(Topology::events(&options.pattern));
        Self { options, callback, process_labels: labels.operation("process", "process"), labels }
    }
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
        self.slot.unless_stopped(future).await
    }
}

pub(crate) struct Runner {
    consumer: ConsumerName,
    clock: Arc<dyn Clock>,
    transport: Arc<dyn Transport>,
    store: Arc<dyn DedupStore>,
    retry: RetryPolicy,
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
        event: &ReceivedEvent,
        replay: Option<u64>,
        task: &mut Task<'_>,
    ) -> Result<HandlerState, Release> {
        let key = DedupKey {
            consumer: self.consumer.clone(),
            handler: handler.options.pattern.clone(),
            module: event.module.clone(),
            event: event.event.id().clone(),
        };
        let turn = self.running.join(key.clone());
        if !turn.is_first() {
            task.wait(turn.wait()).await?;
        }
        let run = RunKey { key, replay };
        let mut history = RunHistory::default();
        loop {
            self.acquire_permit(&history, task).await?;
            match self.begin(&run, &history, task.slot).await? {
                DedupStatus::Started => break,
                DedupStatus::Processed => {
                    handler.labels.increment(observe::DUPLICATES);
                    return Ok(HandlerState::Processed);
                }
                DedupStatus::Running => task.wait(self.clock.sleep(POLL_INTERVAL)).await?,
                DedupStatus::Changed(current) => {
                    history = current;
                    if let Some(reason) = self.final_failure(&history) {
                        return Ok(HandlerState::Failed(reason));
                    }
                    // A restart or a lost connection redelivers the event before its retry is due.
                    let delay = self.remaining_delay(&history);
                    if !delay.is_zero() {
                        task.wait(self.clock.sleep(delay)).await?;
                    }
                }
            }
        }

        let attempt = history.failures.saturating_add(1);
        let interrupted = history.interruptions > 0 || history.cancelled;
        let event = ReceivedEvent { attempt, interrupted, ..event.clone() };
        let Err(error) = self.call_handler(handler, event).await else {
            self.finish(&run, &RunOutcome::Succeeded, task.slot).await;
            return Ok(HandlerState::Processed);
        };
        let delay = self.retry_delay(&error, attempt);
        let retry_at = error.is_retry().then(|| self.clock.now().saturating_add(delay));
        let error = Reason::new(error.to_string()).to_string();
        let outcome = RunOutcome::Failed(RunFailure { error: error.clone(), retry_at });
        self.finish(&run, &outcome, task.slot).await;
        let failure = history.after(outcome).and_then(|history| self.final_failure(&history));
        Ok(failure.map_or(HandlerState::Retry { delay, error }, HandlerState::Failed))
    }

    /// Waits for a permit. An event that was running when its process died waits for all permits,
    /// so that it is the only suspect if the process dies again.
    async fn acquire_permit(
        &self,
        history: &RunHistory,
        task: &mut Task<'_>,
    ) -> Result<(), Release> {
        let alone = history.interruptions > 0;
        task.slot.unless_stopped(task.permit.acquire(alone)).await??;
        if alone {
            // If this fails, other events are redelivered after a crash and skipped as duplicates.
            if let Some(Err(error)) =
                timeout(&*self.clock, DEFAULT_TIMEOUT, self.transport.flush(DEFAULT_TIMEOUT)).await
            {
                tracing::debug!(%error, "failed to flush acknowledgements");
            }
        }
        // Without an ack wait, a progress report only checks that the delivery can still be
        // settled. If it cannot, the broker has already passed the event to another subscriber.
        if task.delivery.info().ack_wait.is_none() {
            let check = task.delivery.progress();
            with_timeout(&*self.clock, DEFAULT_TIMEOUT, Operation::Progress, check)
                .await
                .or(Err(Release))?;
        }
        Ok(())
    }

    /// Returns the reason why the handler must not run again, if there is one.
    fn final_failure(&self, history: &RunHistory) -> Option<Reason> {
        let reason = match &history.last_failure {
            _ if history.interruptions >= MAX_INTERRUPTIONS => {
                Reason::crashed("the process died twice while the handler was running")
            }
            Some(RunFailure { error, retry_at: None }) => Reason::new(error),
            Some(RunFailure { error, .. }) if history.failures >= self.retry.max_attempts => {
                Reason::max_attempts(error)
            }
            _ => return None,
        };
        Some(reason.with_attempts(history.failures.saturating_add(history.interruptions)))
    }

    fn remaining_delay(&self, history: &RunHistory) -> Duration {
        let retry_at = history.last_failure.as_ref().and_then(|failure| failure.retry_at);
        let delay = retry_at.map_or(Duration::ZERO, |due| due.saturating_since(self.clock.now()));
        // The wall clock may have been set back.
        delay.min(RetryPolicy::MAX_DELAY)
    }

    fn retry_delay(&self, error: &HandlerError, attempt: u32) -> Duration {
        let delay = error.delay().unwrap_or_else(|| self.retry.delay_after(attempt));
        if delay > RetryPolicy::MAX_DELAY {
            tracing::warn!(consumer = %self.consumer, ?delay, "retry delay capped at the maximum");
        }
        delay.min(RetryPolicy::MAX_DELAY)
    }

    async fn call_handler(
        &self,
        handler: &Handler,
        received: ReceivedEvent,
    ) -> Result<(), HandlerError> {
        let ReceivedEvent { module, name, event, attempt, interrupted, .. } = &received;
        let (consumer, pattern, cause) =
            (&self.consumer, &handler.options.pattern, event.id().clone());
        let id = Printable(cause.as_str());
        if *interrupted {
            self.observer.interrupted_events.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(%consumer, handler = %pattern, event = %id, "rerunning an interrupted handler");
        }
        let span = operation_span!(
            "process",
            parent: None,
            kind: "consumer",
            self.observer,
            otel.name = format_args!("process {}", Topology::events(format_args!("{module}.{name}"))),
            messaging.operation.type = "process",
            messaging.destination.name = %Topology::events(format_args!("{module}.{name}")),
            messaging.destination.template = %Topology::events(pattern),
            messaging.consumer.group.name = %consumer,
            messaging.message.id = %id,
            messaging.message.body.size = event.data().as_bytes().len(),
            mesh.attempt = *attempt,
            trace_id = Empty,
            span_id = Empty,
        );
        let context = HandlerContext { cause: Some(cause.clone()), trace: event.trace().clone() };
        let call = async move {
            let limit = self.handler_timeout;
            timeout(&*self.clock, limit, (handler.callback)(received)).await.unwrap_or_else(|| {
                self.observer.timed_out_handlers.fetch_add(1, Ordering::Relaxed);
                handler.labels.increment(observe::TIMED_OUT);
                tracing::warn!(%consumer, handler = %pattern, event = %id, ?limit, "handler timed out");
                Err(HandlerError::retry(format!("the handler timed out after {limit:?}")))
            })
        };
        self.observer.process(span, &handler.process_labels, context, call).await
    }

    async fn begin(
        &self,
        run: &RunKey,
        expected: &RunHistory,
        slot: &Slot,
    ) -> Result<DedupStatus, Release> {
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
        let (mut failures, mut waiting) = (0, None);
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
