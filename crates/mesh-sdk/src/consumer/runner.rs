//! Runs one handler for one event, and counts its attempts in the deduplication store (protocol §3).
//!
//! The broker can deliver an event again at any time, and to another process. The store therefore
//! records whether the handler has succeeded, and keeps a [`RunHistory`] of its failures and crashes.
//!
//! A run is two calls to the store, `begin` and `finish`, with the handler between them. `begin` is a
//! compare-and-set: the runner states the history that it expects, and the run starts only if that is
//! the stored one. The runner first expects an empty history, so a new event needs no separate read.
//!
//! | `begin` returns | Meaning | Next step |
//! |---|---|---|
//! | `Started` | The start is recorded, so a crash will be counted | Call the handler, then `finish` with its outcome |
//! | `Processed` | The handler has already succeeded | Skip it. If the [`Fingerprint`]s differ, report a conflict |
//! | `Running` | Another process is running it | Wait, and ask again |
//! | `Changed` | Earlier runs failed or were interrupted | Give up, or ask again once the retry is due |
//!
//! After a failure, [`after_failure`] decides whether to retry, postpone or give up.
//!
//! A final failure is a verdict on one publish. If the publisher sends the event again with the same
//! ID, perhaps corrected, it gets a history of its own, as a replay does. To tell such a publish from a
//! redelivery, a final failure is also written to the history of the publish that has caused it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::event::{Event, RetryPolicy};
use mesh_core::log_limit::LogLimit;
use mesh_core::port::{Clock, Connection, Reason, Transport, timeout};
use mesh_core::store::{
    DedupKey, DedupStatus, DedupStore, Fingerprint, RunFailure, RunHistory, RunKey, RunOutcome,
    StoreError, StoreErrorKind,
};
use mesh_core::text::Printable;
use parking_lot::Mutex;
use siphasher::sip::SipHasher;

use super::batch::Verdict;
use super::delivery::{DecodedEvent, Task, unless_released};
use super::failures::{OutageDetector, WaitingRetries};
use super::handler::{Handler, HandlerState};
use super::pool::Sharing;
use super::retry::{Awaited, Circumstance, Decision, Facts, after_failure};
use super::window::Window;
use crate::event::{HandlerError, ReceivedEvent};
use crate::keyed::KeyedQueue;
use crate::observe::{self, Gauge, HandlerContext, Labels, Observer};
use crate::settings::Settings;
use crate::timeout::{DEFAULT_TIMEOUT, RECOVERY_BACKOFF};
use crate::worker::{Release, Slot};

const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether another process has finished its run of the same event.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An event is dead-lettered after this many interruptions. Only its last run is alone, so that a
/// single kill does not slow down the next process.
const MAX_INTERRUPTIONS: u32 = 3;
/// The minimum time between warnings about skipped events. An outbox can repeat thousands at once.
const SKIP_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The result of asking the store to start a run.
enum Start {
    Recorded(Sharing),
    /// The history already decides the result, so the handler must not run.
    Refused(HandlerState),
}

/// A run without a recorded outcome.
#[derive(Default)]
struct Unfinished {
    /// Whether a full stream has refused the latest event that the handler tried to publish.
    is_refused: bool,
}

pub(super) struct Runner {
    clock: Arc<dyn Clock>,
    transport: Arc<dyn Transport>,
    store: Arc<dyn DedupStore>,
    retry: RetryPolicy,
    retries: Mutex<WaitingRetries>,
    outage: Mutex<OutageDetector>,
    handler_timeout: Duration,
    /// A larger batch could never fill.
    max_batch: usize,
    /// Makes a redelivered copy of an event wait for the result of the running one.
    running: KeyedQueue<DedupKey>,
    /// The runs that the store may have recorded as started.
    unfinished: Mutex<HashMap<RunKey, Unfinished>>,
    skip_warnings: LogLimit,
    pub(super) observer: Arc<Observer>,
    pub(super) awaiting_store: Gauge,
}

impl Runner {
    pub(super) fn new(
        connection: &Connection,
        settings: &Settings,
        store: Arc<dyn DedupStore>,
        observer: Arc<Observer>,
        window: &Window,
        labels: &Labels,
    ) -> Self {
        Self {
            clock: Arc::clone(connection.clock()),
            transport: Arc::clone(connection.transport()),
            store,
            retry: settings.delivery.retry,
            retries: Mutex::default(),
            outage: Mutex::default(),
            handler_timeout: settings.delivery.handler_timeout,
            max_batch: window.size.max(1),
            running: KeyedQueue::new(),
            unfinished: Mutex::default(),
            skip_warnings: LogLimit::new(1, SKIP_WARNING_INTERVAL),
            observer,
            awaiting_store: Gauge::new(observe::AWAITING_STORE, labels),
        }
    }

    /// Runs `handler` once, unless its history shows that it has finished with the event.
    pub(super) async fn run(
        &self,
        handler: &Handler,
        decoded: &DecodedEvent,
        circumstance: Circumstance,
        task: &mut Task<'_>,
    ) -> Result<HandlerState, Release> {
        let event = &decoded.event;
        let key = DedupKey {
            consumer: event.consumer.clone(),
            handler: handler.name.clone(),
            module: event.module.clone(),
            name: event.name.clone(),
            event: event.event.id().clone(),
        };
        // Copies of an event take turns, so that each finds the result of the previous one.
        let turn = self.running.join(key.clone(), None);
        if !turn.is_first() {
            task.wait(turn.wait()).await?;
        }

        let fingerprint = decoded.fingerprint;
        let mut run = RunKey { key, replay: decoded.replay };
        let mut history = RunHistory::default();
        let mut postponements = 0;
        loop {
            let is_postponed = postponements > 0;
            let mut start =
                self.start(handler, &run, fingerprint, &mut history, is_postponed, task).await?;
            if matches!(start, Start::Refused(HandlerState::Failed(_)))
                && has_given_up(&history)
                && let Some(own_run) = run_of_publish(&run, &event.event)
            {
                run = own_run;
                let first = std::mem::take(&mut history);
                let own_start = self
                    .start(handler, &run, fingerprint, &mut history, is_postponed, task)
                    .await?;
                // If this publish has caused the first failure, only that has its number of attempts.
                if history.last_failure != first.last_failure {
                    start = own_start;
                }
            }
            let sharing = match start {
                Start::Recorded(sharing) => sharing,
                Start::Refused(state) => return Ok(state),
            };
            let attempt = history.failures.saturating_add(1);
            let interrupted = history.interruptions > 0 || history.cancelled;
            let began_in_outage =
                self.outage.lock().recent_runs().excuse(attempt, self.clock.monotonic());
            let received = ReceivedEvent { attempt, interrupted, ..event.clone() };
            handler.report_interruption(&received, &self.observer);
            let result = match sharing {
                Sharing::Batch(size) => {
                    Box::pin(self.call_in_batch(handler, &run, received, size, task)).await?
                }
                _ => self.call(handler, received).await,
            };
            let Err(error) = result else {
                self.outage.lock().record_success(self.clock.monotonic());
                self.finish(&run, &RunOutcome::Succeeded(fingerprint), task.slot).await;
                return Ok(HandlerState::Processed);
            };
            if error.is_cancelled() && task.slot.is_stopping() {
                // The run stays unfinished, like one that is aborted at the deadline of `close`.
                return Err(Release);
            }
            let is_refused = self.unfinished.lock().get(&run).is_some_and(|run| run.is_refused);
            let facts = Facts {
                policy: self.retry,
                error: &error,
                attempt,
                postponements,
                circumstance: circumstance.excusing(task.paced()),
                is_refused,
                is_ordered: task.delivery.info().ordered,
                began_in_outage,
                recent_runs: self.outage.lock().with_failure(&run.key),
            };
            let delay = match after_failure(&facts, self.clock.monotonic()) {
                Decision::Retry(delay) => Some(delay),
                Decision::GiveUp => None,
                Decision::Postpone(awaited, delay) => {
                    postponements += 1;
                    self.postpone(&run, &error, awaited, delay, task).await?;
                    continue;
                }
            };
            return Ok(self.fail(&run, &event.event, attempt, &error, delay, task).await);
        }
    }

    async fn call(&self, handler: &Handler, event: ReceivedEvent) -> Result<(), HandlerError> {
        handler.call(event, self.handler_timeout, &*self.clock, &self.observer).await
    }

    /// Calls the handler with a batch that contains `event`, and with that alone if the batch fails.
    async fn call_in_batch(
        &self,
        handler: &Handler,
        run: &RunKey,
        event: ReceivedEvent,
        size: usize,
        task: &mut Task<'_>,
    ) -> Result<Result<(), HandlerError>, Release> {
        let Self { clock, observer, handler_timeout, .. } = self;
        let result = async {
            if let Some(batcher) = handler.batcher() {
                let call =
                    |events| handler.call_batch(events, *handler_timeout, &**clock, observer);
                let verdict = batcher.run(event.clone(), size, &**clock, task, call).await?;
                if let Verdict::Final(result) = verdict {
                    return Ok(result);
                }
            }
            let permit = task.permit.acquire(Sharing::Concurrent);
            unless_released(task.delivery, task.slot, permit).await?;
            let turn = task.turn().await?;
            task.use_turn(turn).await;
            task.check_held()?;
            // The batch may have had effects.
            Ok(self.call(handler, ReceivedEvent { interrupted: true, ..event }).await)
        }
        .await;
        if result.is_err() {
            self.finish(run, &RunOutcome::Cancelled, task.slot).await;
        }
        result
    }

    /// Waits until the handler may run, and records the start. Updates `history` from the store.
    async fn start(
        &self,
        handler: &Handler,
        run: &RunKey,
        fingerprint: Fingerprint,
        history: &mut RunHistory,
        is_postponed: bool,
        task: &mut Task<'_>,
    ) -> Result<Start, Release> {
        loop {
            // The permit comes first: a crash must not count against an event that is only waiting.
            let sharing = self.sharing(handler, history, is_postponed);
            self.acquire_permit(sharing, task).await?;
            let turn = if let Sharing::Batch(_) = sharing { None } else { task.turn().await? };
            let status = self.begin(run, history, task.slot).await?;
            task.use_turn(turn.filter(|_| status == DedupStatus::Started)).await;
            match status {
                // Another process may have taken over while this one waited for the store.
                DedupStatus::Started if task.check_held().is_err() => {
                    self.finish(run, &RunOutcome::Cancelled, task.slot).await;
                    return Err(Release);
                }
                DedupStatus::Started => return Ok(Start::Recorded(sharing)),
                DedupStatus::Processed(recorded) if !recorded.matches(fingerprint) => {
                    return Ok(Start::Refused(HandlerState::Conflict));
                }
                DedupStatus::Processed(_) => {
                    handler.labels.increment(observe::DUPLICATES);
                    // Redeliveries and replays routinely reach handlers that have succeeded.
                    if !task.is_repeat && run.replay.is_none() {
                        self.warn_of_skip(&run.key);
                    }
                    return Ok(Start::Refused(HandlerState::Processed));
                }
                DedupStatus::Running => task.wait(self.clock.sleep(POLL_INTERVAL)).await?,
                DedupStatus::Changed(current) => {
                    *history = current;
                    if let Some(reason) = final_failure(history) {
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

    /// Reports an event that is new to the broker but not to the store. Either it was published
    /// twice, or the store has also served another broker. Only the user can tell which.
    fn warn_of_skip(&self, key: &DedupKey) {
        if !self.skip_warnings.admit(self.clock.monotonic()) {
            return;
        }
        tracing::warn!(
            consumer = %key.consumer.display_name(),
            name = %format_args!("{}.{}", key.module, key.name),
            event = %Printable(key.event.as_str()),
            store = %self.store.location(),
            "skipping a repeat of an event that was already handled; that is normal if its publisher \
             retried, but otherwise use a new ID, or a separate store for each environment"
        );
    }

    /// Records a failure, which is final if there is no `delay`.
    async fn fail(
        &self,
        run: &RunKey,
        event: &Event,
        attempt: u32,
        error: &HandlerError,
        delay: Option<Duration>,
        task: &mut Task<'_>,
    ) -> HandlerState {
        let message = error.to_string();
        tracing::warn!(
            consumer = %run.key.consumer.display_name(),
            handler = %run.key.handler,
            event = %Printable(run.key.event.as_str()),
            attempt,
            error = %Printable(&message),
            "handler failed"
        );
        if error.is_retry() {
            self.outage.lock().record_failure(&run.key);
        }
        if let Some(requested) = error.delay() {
            task.permit.pause_retry_place();
            if delay.is_some_and(|delay| delay < requested) {
                tracing::warn!(delay = ?requested, "retry delay capped at the maximum");
            }
        }

        // The decision is stored, so that another process also follows it.
        let is_exhausted = error.is_retry() && delay.is_none();
        let reason =
            if is_exhausted { Reason::max_attempts(message) } else { Reason::new(message) };
        let failure = RunFailure {
            error: reason.to_string(),
            retry_at: delay.map(|delay| self.clock.now().saturating_add(delay)),
            delay_ms: delay.unwrap_or_default().as_millis().try_into().unwrap_or(u32::MAX),
        };
        let outcome = RunOutcome::Failed(failure);
        // This comes first, or a crash in between would make a redelivery look like another publish.
        if delay.is_none()
            && let Some(own_run) = run_of_publish(run, event)
        {
            self.finish(&own_run, &outcome, task.slot).await;
        }
        self.finish(run, &outcome, task.slot).await;
        match delay {
            Some(delay) => HandlerState::Retry { delay, error: reason.to_string() },
            None => HandlerState::Failed(reason.with_attempts(attempt)),
        }
    }

    /// Ends a run without using an attempt, and holds the event before the next one.
    async fn postpone(
        &self,
        run: &RunKey,
        error: &HandlerError,
        awaited: Awaited,
        delay: Duration,
        task: &mut Task<'_>,
    ) -> Result<(), Release> {
        tracing::warn!(consumer = %run.key.consumer.display_name(),
            error = %Printable(&error.to_string()),
            "holding an event without using an attempt");
        self.finish(run, &RunOutcome::Cancelled, task.slot).await;
        match awaited {
            Awaited::Store => {
                let _awaiting_store = self.awaiting_store.enter();
                task.wait(self.clock.sleep(delay)).await
            }
            Awaited::RoomInStream => self.wait_for_retry(delay, task).await,
        }
    }

    /// Records whether a full stream refuses what the handler of `context` publishes. The handler's
    /// error cannot show this, because it may be wrapped or come from another language.
    pub(super) fn set_refused(&self, context: &HandlerContext, is_refused: bool) {
        let Some((id, (module, name))) = context.cause.as_ref().zip(context.cause_name.as_ref())
        else {
            return;
        };
        for (run, unfinished) in self.unfinished.lock().iter_mut() {
            if (&run.key.module, &run.key.name, &run.key.event) == (module, name, id) {
                unfinished.is_refused = is_refused;
            }
        }
    }

    pub(super) fn has_shared_store(&self) -> bool {
        self.store.is_shared()
    }

    pub(super) fn is_outage(&self) -> bool {
        self.outage.lock().recent_runs().is_outage(self.clock.monotonic())
    }

    /// Counts a retry that waits in the broker.
    pub(super) fn record_retry(&self, delay: Duration) {
        self.retries.lock().add(self.clock.monotonic(), delay);
    }

    /// Holds the event in this process until its retry is due.
    pub(super) async fn wait_for_retry(
        &self,
        delay: Duration,
        task: &mut Task<'_>,
    ) -> Result<(), Release> {
        self.record_retry(delay);
        task.wait(self.clock.sleep(delay)).await
    }

    pub(super) fn waiting_retries(&self) -> usize {
        self.retries.lock().count(self.clock.monotonic())
    }

    /// An event that was running when two processes died waits for all permits, so that it is the only
    /// suspect if the process dies again.
    fn sharing(&self, handler: &Handler, history: &RunHistory, is_postponed: bool) -> Sharing {
        if history.interruptions >= MAX_INTERRUPTIONS - 1 {
            Sharing::Alone
        } else if is_postponed || history.failures > 0 {
            Sharing::Retry
        } else if handler.batcher().is_some() {
            Sharing::Batch(handler.batch_size().min(self.max_batch))
        } else {
            Sharing::Concurrent
        }
    }

    async fn acquire_permit(&self, sharing: Sharing, task: &mut Task<'_>) -> Result<(), Release> {
        unless_released(task.delivery, task.slot, task.permit.acquire(sharing)).await?;
        if sharing == Sharing::Alone {
            // A crash is likely, so the acknowledgements of other events go out first. If that
            // fails, those events are redelivered and skipped as duplicates.
            let flush = self.transport.flush(DEFAULT_TIMEOUT);
            if let Some(Err(error)) = timeout(&*self.clock, DEFAULT_TIMEOUT, flush).await {
                tracing::debug!(%error, "failed to flush acknowledgements");
            }
        }
        Ok(())
    }

    /// Returns the time until the recorded retry is due.
    fn remaining_delay(&self, history: &RunHistory) -> Duration {
        let Some(RunFailure { retry_at: Some(due), delay_ms, .. }) = history.last_failure else {
            return Duration::ZERO;
        };
        let remaining = due.saturating_since(self.clock.now());
        // The event has usually waited in the broker, so it is due if the clock cannot tell.
        let is_clock_set_back = remaining.as_millis() > delay_ms.into();
        if is_clock_set_back { Duration::ZERO } else { remaining }
    }

    async fn begin(
        &self,
        run: &RunKey,
        expected: &RunHistory,
        slot: &Slot,
    ) -> Result<DedupStatus, Release> {
        // The store may record the start even if this call is cancelled.
        self.unfinished.lock().insert(run.clone(), Unfinished::default());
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

    /// Records that a shutdown has begun, so that a kill does not count against the running events.
    pub(super) async fn mark_stopping(&self) {
        let runs = Vec::from_iter(self.unfinished.lock().keys().cloned());
        let marks = join_all(runs.iter().map(|run| self.store.mark_stopping(run))).await;
        if let Some(error) = marks.into_iter().find_map(Result::err) {
            tracing::warn!(%error, "failed to record the shutdown");
        }
    }

    /// Records that the remaining runs were stopped by a shutdown, so that the next process does
    /// not mistake them for a crash.
    pub(super) async fn cancel_unfinished(&self) {
        let runs = std::mem::take(&mut *self.unfinished.lock());
        let cancellations = runs.keys().map(|run| self.store.finish(run, RunOutcome::Cancelled));
        if let Some(error) = join_all(cancellations).await.into_iter().find_map(Result::err) {
            tracing::warn!(%error, "failed to record cancelled handlers");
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
                tracing::warn!(%error, "holding an event until the deduplication store recovers");
                self.awaiting_store.enter()
            });
            slot.unless_stopped(self.clock.sleep(RECOVERY_BACKOFF.max_delay(failures))).await?;
            failures = failures.saturating_add(1);
        }
    }
}

/// Returns the key of the history that only this publish of the event has, unless `run` already has a
/// separate one. Every copy of a publish has the same time and data, on either broker.
fn run_of_publish(run: &RunKey, event: &Event) -> Option<RunKey> {
    if run.replay.is_some() {
        return None;
    }
    // Unlike the standard library's hasher, this one is the same in every version.
    let hasher = SipHasher::new_with_keys(event.time().as_millis().cast_unsigned(), 0);
    Some(RunKey { key: run.key.clone(), replay: Some(hasher.hash(event.data().as_bytes())) })
}

/// Returns whether the handler has rejected the event, or used all its attempts.
fn has_given_up(history: &RunHistory) -> bool {
    history.last_failure.as_ref().is_some_and(|failure| failure.retry_at.is_none())
}

/// Returns the reason why the handler must not run again, if there is one.
fn final_failure(history: &RunHistory) -> Option<Reason> {
    let reason = match &history.last_failure {
        _ if history.interruptions >= MAX_INTERRUPTIONS => {
            Reason::crashed("the process died three times while the handler was running")
        }
        Some(RunFailure { error, retry_at: None, .. }) => Reason::new(error),
        _ => return None,
    };
    Some(reason.with_attempts(history.failures.saturating_add(history.interruptions)))
}
