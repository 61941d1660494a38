//! Runs the module's handlers on behalf of the SDK.
//!
//! The SDK cancels a Rust handler by dropping its future. That would not stop a handler in another
//! process, so a run ends only with the module's response, or with the module:
//!
//! ```text
//!  running ── timeout or close ──▶ cancelling ── grace period ──▶ module failed
//!     │                                │                               │
//!  response                         response                      module exits
//!     ▼                                ▼                               ▼
//!  its result            succeeded, failed or requeued     the runtime exits; interrupted
//! ```
//!
//! Until then the SDK holds the event and its ordering key, so a retry never runs beside the
//! original. A handler that returns early can look as if it had succeeded. A cancelled run therefore
//! succeeds only if the client reports that the handler was *unaffected* by the cancellation.
//!
//! A call is never retried, so a tool that ignores its cancellation does not fail the module. It may
//! have blocked the module's event loop, though, which the runtime's own probes would not show. Such
//! a call is *overdue* after the grace period, and the module is unready until it is answered. Once it
//! has also run for longer than an event handler may, the module is *hung*, and not live.

use std::collections::HashMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join;
use mesh_core::port::Reason;
use mesh_core::tool::{ToolFailure, codes};
use mesh_postgres::internal::Attachment;
use mesh_sdk::{HandlerError, ReceivedEvent, ToolCall};
use mesh_service::internal::EventIds;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use serde_json::value::RawValue;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::peer::Peer;
use crate::postgres::Database;
use crate::protocol::{Batch, Call, CallResult, Context, Event, EventResult, RunResult};

/// Why a run has no result.
enum Stopped {
    TimedOut,
    Closing,
    InvalidResponse(String),
}

struct Run<'a> {
    id: u64,
    method: &'static str,
    /// The handler's pattern or tool.
    name: &'a str,
    body: Option<&'a str>,
    timeout: Option<Duration>,
}

/// A handler of events in the module.
pub(crate) struct Subscriber {
    /// The number that the client has chosen.
    pub(crate) handler: u64,
    pub(crate) pattern: String,
    pub(crate) database: Option<Arc<Database>>,
}

impl Subscriber {
    fn attachment(&self) -> Option<&Attachment> {
        self.database.as_deref().map(|database| &database.attachment)
    }
}

pub(crate) struct RemoteHandlers {
    peer: Arc<Peer>,
    event_timeout: Duration,
    pub(crate) grace: Duration,
    /// Becomes `true` to cancel all runs. Each run holds a receiver.
    cancel_all: watch::Sender<bool>,
    /// The sources of event IDs, by the ID of the run.
    event_ids: Mutex<HashMap<u64, Arc<EventIds>>>,
    pub(crate) timeouts: AtomicU64,
    ended: AtomicU64,
    /// Each overdue call holds a receiver of the first, and each hung run one of the second.
    overdue: watch::Sender<()>,
    hung: watch::Sender<()>,
}

impl RemoteHandlers {
    pub(crate) fn new(peer: Arc<Peer>, event_timeout: Duration, grace: Duration) -> Self {
        Self {
            peer,
            event_timeout,
            grace,
            cancel_all: watch::Sender::new(false),
            event_ids: Mutex::default(),
            timeouts: AtomicU64::new(0),
            ended: AtomicU64::new(0),
            overdue: watch::Sender::new(()),
            hung: watch::Sender::new(()),
        }
    }

    /// Returns the number of calls that are unanswered a grace period after their cancellation.
    pub(crate) fn overdue_calls(&self) -> usize {
        self.overdue.receiver_count()
    }

    /// Returns whether only a restart can be expected to help the module.
    pub(crate) fn is_hung(&self) -> bool {
        self.hung.receiver_count() > 0
    }

    pub(crate) async fn event(
        &self,
        subscriber: &Subscriber,
        received: ReceivedEvent,
    ) -> Result<(), HandlerError> {
        let id = self.peer.next_id();
        let params = self.begin_event(subscriber, id, &received);
        let body = Some(received.event.data().as_str());
        let result = self.deliver(subscriber, id, "event", &params, body).await;
        self.event_ids.lock().remove(&id);
        result
    }

    pub(crate) async fn batch(
        &self,
        subscriber: &Subscriber,
        events: Vec<ReceivedEvent>,
    ) -> Result<(), HandlerError> {
        let runs = Vec::from_iter(events.iter().map(|_| self.peer.next_id()));
        let events = events.iter().zip(&runs).map(|(received, run)| Event {
            body: Some(received.event.data().as_str()),
            ..self.begin_event(subscriber, *run, received)
        });
        let params = Batch { handler: subscriber.handler, events: events.collect() };
        let result = self.deliver(subscriber, self.peer.next_id(), "batch", &params, None).await;
        let mut event_ids = self.event_ids.lock();
        for run in runs {
            event_ids.remove(&run);
        }
        result
    }

    /// Gives the run its source of event IDs, and returns the event as the client receives it.
    fn begin_event<'a>(&self, to: &Subscriber, run: u64, received: &'a ReceivedEvent) -> Event<'a> {
        self.event_ids.lock().insert(run, Arc::new(EventIds::new(&to.pattern, received)));
        let ticket = to.attachment().and_then(|it| it.inbox_ticket(&to.pattern, received));
        Event::new(to.handler, run, received, ticket)
    }

    async fn deliver(
        &self,
        to: &Subscriber,
        id: u64,
        method: &'static str,
        params: &(impl Serialize + Sync),
        body: Option<&str>,
    ) -> Result<(), HandlerError> {
        let had_outage = to.attachment().map(Attachment::watch_for_outage);
        let limit = self.event_timeout;
        let run = Run { id, method, name: &to.pattern, body, timeout: Some(limit) };
        let result = self.run::<EventResult>(run, params).await;
        let has_failed = match &result {
            Ok(result) => result.outcome == "failed",
            Err(stopped) => matches!(stopped, Stopped::TimedOut),
        };
        if let Some(had_outage) = had_outage.filter(|_| has_failed)
            && had_outage.await
        {
            return Err(HandlerError::store_unavailable("PostgreSQL is unavailable"));
        }
        match result {
            Ok(result) => to_handler_result(result),
            Err(Stopped::TimedOut) => {
                self.timeouts.fetch_add(1, Ordering::Relaxed);
                Err(HandlerError::retry(format!("the handler timed out after {limit:?}")))
            }
            Err(Stopped::Closing) => Err(HandlerError::cancelled()),
            Err(Stopped::InvalidResponse(error)) => Err(HandlerError::retry(error)),
        }
    }

    pub(crate) async fn call(
        &self,
        handler: u64,
        tool: &str,
        call: ToolCall,
    ) -> Result<Box<RawValue>, ToolFailure> {
        let id = self.peer.next_id();
        let params = Call {
            handler,
            context: Context::new(id, call.context),
            headers: (&call.extra).into(),
            caller: call.caller.map(|caller| caller.to_string()),
            timeout_ms: call.timeout.map(|timeout| timeout.as_millis()),
        };
        let failed = |message: String| ToolFailure::new(codes::FAILED, message);
        let run =
            Run { id, method: "call", name: tool, body: Some(call.input.as_str()), timeout: None };
        let mut has_expired = false;
        let cancel_when_expired = async {
            sleep_for(call.timeout).await;
            has_expired = true;
            // The notification waits if the module has stopped reading.
            join(self.cancel(id), self.watch_expired(tool, call.timeout.unwrap_or_default()))
                .await
                .1
        };
        let result = tokio::select! {
            biased;
            result = self.run(run, &params) => result,
            never = cancel_when_expired => never,
        };
        match result {
            // This reply can overtake the caller's own timer, and is not the handler's fault.
            Ok(CallResult { failure: Some(_), .. }) if has_expired => {
                Err(ToolFailure::new(codes::TIMED_OUT, "the handler was cancelled at the timeout"))
            }
            Ok(CallResult { failure: Some(failure), .. }) => Err(failure.into()),
            Ok(CallResult { body, .. }) => RawValue::from_string(body.unwrap_or_default())
                .map_err(|error| failed(format!("output: {error}"))),
            Err(Stopped::InvalidResponse(error)) => Err(failed(error)),
            Err(Stopped::TimedOut | Stopped::Closing) => {
                Err(failed("the handler was cancelled, because its module is closing".to_owned()))
            }
        }
    }

    /// Counts a call that has been cancelled after `elapsed` as overdue and then as hung, until the
    /// future is dropped.
    async fn watch_expired(&self, tool: &str, elapsed: Duration) -> ! {
        sleep(self.grace).await;
        if self.overdue_calls() == 0 {
            tracing::warn!(
                "the module is not ready, because the tool {tool} is still running {:?} after it \
                 was cancelled; it may be blocking the event loop",
                self.grace
            );
        }
        let _overdue = self.overdue.subscribe();
        sleep(self.event_timeout.saturating_sub(elapsed)).await;
        if !self.is_hung() {
            tracing::error!(
                "the module is not live, because the tool {tool} has exceeded the handler timeout"
            );
        }
        let _hung = self.hung.subscribe();
        pending().await
    }

    /// Returns the source of event IDs of an event handler that is still running.
    pub(crate) fn event_ids(&self, run: u64) -> Option<Arc<EventIds>> {
        self.event_ids.lock().get(&run).cloned()
    }

    pub(crate) fn running(&self) -> usize {
        self.cancel_all.receiver_count()
    }

    /// Returns the number of runs that have ended.
    pub(crate) fn ended(&self) -> u64 {
        self.ended.load(Ordering::Relaxed)
    }

    /// Cancels the running handlers, waits until they have stopped, and starts no others.
    pub(crate) async fn cancel_all(&self) {
        self.cancel_all.send_replace(true);
        self.cancel_all.closed().await;
    }

    async fn run<T: RunResult>(
        &self,
        run: Run<'_>,
        params: &(impl Serialize + Sync),
    ) -> Result<T, Stopped> {
        let result = self.request_run(run, params).await;
        self.ended.fetch_add(1, Ordering::Relaxed);
        result
    }

    async fn request_run<T: RunResult>(
        &self,
        run: Run<'_>,
        params: &(impl Serialize + Sync),
    ) -> Result<T, Stopped> {
        let mut is_closing = self.cancel_all.subscribe();
        if *is_closing.borrow() {
            return Err(Stopped::Closing);
        }
        let mut response = pin!(self.peer.request(run.id, run.method, params, run.body));
        let stopped = tokio::select! {
            biased;
            result = &mut response => return result.map_err(Stopped::InvalidResponse),
            () = sleep_for(run.timeout) => Stopped::TimedOut,
            _ = is_closing.changed() => Stopped::Closing,
        };

        let mut confirmed = pin!(join(response, self.cancel(run.id)));
        let Ok((result, ())) = timeout(self.grace, &mut confirmed).await else {
            let reason = format!(
                "the handler for {} is still running {:?} after it was cancelled",
                run.name, self.grace
            );
            // Process 1 of a container cannot be killed from inside, but a liveness probe can end it.
            let _hung = self.hung.subscribe();
            drop(join(self.peer.fail(&reason), confirmed).await);
            return Err(stopped);
        };
        result.ok().filter(T::is_unaffected_success).ok_or(stopped)
    }

    async fn cancel(&self, run: u64) {
        self.peer.notify("cancel", json!({ "id": run })).await;
    }
}

/// Sleeps forever if there is no timeout.
async fn sleep_for(timeout: Option<Duration>) {
    match timeout {
        Some(timeout) => sleep(timeout).await,
        None => pending().await,
    }
}

fn to_handler_result(result: EventResult) -> Result<(), HandlerError> {
    let EventResult { outcome, message, delay_ms, .. } = result;
    Err(match (outcome.as_str(), delay_ms) {
        ("succeeded", _) => return Ok(()),
        ("rejected", _) => HandlerError::reject(message),
        ("undecodable", _) => HandlerError::reject(Reason::undecodable(message).as_str()),
        ("failed", Some(delay)) => HandlerError::retry_after(message, Duration::from_millis(delay)),
        ("failed", None) => HandlerError::retry(message),
        _ => HandlerError::retry(format!("invalid response to `event`: outcome {outcome:?}")),
    })
}
