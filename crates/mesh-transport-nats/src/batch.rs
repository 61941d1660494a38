//! Group commit: a busy publisher's events share their syncs to disk (protocol §3).
//!
//! A server that syncs every event stores them one after another, so a busy publisher's events queue up
//! there. This module makes them wait in the client instead, and sends them as one JetStream *atomic
//! batch*. Each is still stored as an ordinary message. Batches are never sent to a cluster.
//!
//! ```text
//!            MIN_EVENTS are unconfirmed
//!   direct ──────────────────────────────▶ in rounds
//!          ◀──────────────────────────────
//!            BUSY_TIME without a batch, a failed batch, or a distant server
//! ```
//!
//! In `direct`, each event is sent at once. In rounds, events wait until those of the previous round
//! are confirmed. They then leave together: as a batch if there are enough, and otherwise singly. The
//! server is idle for one round trip between rounds, so a distant server gets its events directly.
//!
//! No event is sent while a batch is unanswered. If the batch fails, its events can therefore be sent
//! singly without losing their order. Each then has its own result and retries.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use async_nats::ServerInfo;
use async_nats::jetstream::publish::PublishAck;
use async_nats::message::OutboundMessage;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::Inbox;
use mesh_transport_util::{InFlight, NatsVersion, deadline};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::error;
use crate::jetstream::{error_code, parse_ack};
use crate::publish::{random_id, send_single};
use crate::session::{RESEND_INTERVAL, Session};

const APPEND: Operation = Operation::Append;
/// The server creates and syncs files for each batch, so fewer events are faster singly.
const MIN_EVENTS: usize = 24;
/// The limit in the server's generated configuration.
const MAX_EVENTS: usize = 100;
/// The server writes a batch twice, which outweighs the saved syncs if its events are large.
const MAX_BYTES: usize = 1 << 20;
/// How long rounds continue after a batch, whose callers publish their next events one by one.
const BUSY_TIME: Duration = Duration::from_millis(100);
/// The server idles for a round trip between rounds, so a more distant one gets events directly.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(10);
/// How many round trips in a row must be slower. Fewer only show that a machine is busy.
const DISTANT_AFTER: u8 = 10;
/// The time without batches after a failed one, whose events were all sent twice.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// The error code of a stream that allows no batches.
const DISABLED: u64 = 10174;

type Ack = Result<PublishAck, TransportError>;

/// The batching state of a session.
pub(crate) struct Batcher {
    state: Mutex<State>,
    /// The unconfirmed events that were sent singly.
    singles: Arc<InFlight>,
}

struct State {
    /// Bounded by the connection's append window.
    waiting: VecDeque<Waiting>,
    /// Whether [`run_rounds`] is running.
    has_task: bool,
    busy_until: Instant,
    /// When batches may be sent, or `None` for never.
    allowed_from: Option<Instant>,
    /// The number of consecutive slow round trips, and when to measure the next.
    slow_round_trips: u8,
    measure_at: Instant,
}

struct Waiting {
    message: OutboundMessage,
    deadline: Instant,
    caller: oneshot::Sender<Sent>,
}

/// An event that has left the queue. Its caller drives `ack`, so cancelling stops the resends.
struct Sent {
    ack: BoxFuture<'static, Ack>,
    /// Whether a failed batch may have stored the event.
    maybe_stored: bool,
}

impl Batcher {
    pub(crate) fn new(server: &ServerInfo) -> Self {
        // On a full disk, nats-server 2.12 confirms a batch of which it has stored only a part.
        let is_safe = NatsVersion::parse(&server.version).is_some_and(|it| !it.needs_workarounds());
        let now = Instant::now();
        let state = State {
            waiting: VecDeque::new(),
            has_task: false,
            busy_until: now,
            allowed_from: (is_safe && server.cluster.is_none()).then_some(now),
            slow_round_trips: 0,
            measure_at: now,
        };
        Self { state: Mutex::new(state), singles: Arc::default() }
    }
}

impl State {
    /// Returns whether events should wait for a round, and keeps the server's distance current.
    fn uses_rounds(&mut self, session: &Arc<Session>, runtime: &Handle) -> bool {
        let now = Instant::now();
        if session.batcher.singles.active() + self.waiting.len() >= MIN_EVENTS {
            self.busy_until = now + BUSY_TIME;
        }
        if now >= self.busy_until || self.allowed_from.is_none_or(|from| now < from) {
            return false;
        }
        if now >= self.measure_at {
            self.measure_at = now + BUSY_TIME;
            let session = Arc::clone(session);
            runtime.spawn(async move {
                // A barrier does not wait for the server's disk.
                let is_near = session.barrier(APPEND, deadline(MAX_ROUND_TRIP)).await.is_ok();
                let slow = &mut session.batcher.state.lock().slow_round_trips;
                *slow = if is_near { 0 } else { slow.saturating_add(1) };
            });
        }
        self.slow_round_trips < DISTANT_AFTER
    }

    /// Returns how many of the waiting events fit into a batch.
    fn batch_size(&self, session: &Session) -> usize {
        let mut bytes = 0;
        let fits = |Waiting { message, .. }: &&Waiting| {
            bytes += message.payload.len();
            // One denied subject would fail the whole batch.
            bytes <= MAX_BYTES && session.pending.is_allowed(&message.subject)
        };
        self.waiting.iter().take(MAX_EVENTS).take_while(fits).count()
    }
}

/// Makes one attempt to store an event. Sets `maybe_stored` if a duplicate may be the event itself.
pub(crate) async fn send(
    session: &Arc<Session>,
    runtime: &Handle,
    build: impl Fn() -> OutboundMessage + Send + Sync,
    subject: &str,
    deadline: Instant,
    maybe_stored: &mut bool,
) -> Ack {
    let Batcher { state, singles } = &session.batcher;
    let queued = {
        let mut state = state.lock();
        let must_wait =
            state.has_task || (state.uses_rounds(session, runtime) && !singles.is_idle());
        must_wait.then(|| {
            let (caller, sent) = oneshot::channel();
            state.waiting.retain(|event| !event.caller.is_closed());
            state.waiting.push_back(Waiting { message: build(), deadline, caller });
            if !std::mem::replace(&mut state.has_task, true) {
                runtime.spawn(run_rounds(Arc::clone(session)));
            }
            sent
        })
    };
    let Some(queued) = queued else {
        let _single = singles.begin();
        return send_single(session, build, subject, deadline).await;
    };
    let Ok(Ok(sent)) = timeout_at(deadline, queued).await else {
        return Err(error(ErrorKind::TimedOut, APPEND, subject));
    };
    *maybe_stored |= sent.maybe_stored;
    sent.ack.await
}

/// Runs until no event is waiting.
async fn run_rounds(session: Arc<Session>) {
    let Batcher { state, singles } = &session.batcher;
    let runtime = Handle::current();
    loop {
        let uses_rounds = state.lock().uses_rounds(&session, &runtime);
        if uses_rounds {
            // A single event stays unconfirmed if the server ignores it or its caller is not polled.
            let _ = timeout(BUSY_TIME, singles.wait_until_idle()).await;
            // The callers of the last round may have further events.
            tokio::task::yield_now().await;
        }
        let batch = {
            let mut state = state.lock();
            state.waiting.retain(|event| !event.caller.is_closed());
            let size = state.batch_size(&session);
            if !uses_rounds || size < MIN_EVENTS {
                // The lock keeps a new event from passing these.
                state.waiting.drain(..).for_each(|event| start_single(&session, event, false));
                state.has_task = false;
                return;
            }
            Vec::from_iter(state.waiting.drain(..size))
        };
        commit(&session, batch).await;
    }
}

/// Sends a batch, and passes a result to each of its callers.
async fn commit(session: &Arc<Session>, batch: Vec<Waiting>) {
    let state = &session.batcher.state;
    match send_batch(session, &batch).await {
        Ok(last) => {
            state.lock().busy_until = deadline(BUSY_TIME);
            // The events of a batch have consecutive sequence numbers.
            let first = last.sequence.saturating_sub(batch.len() as u64) + 1;
            for (sequence, event) in (first..=last.sequence).zip(batch) {
                let ack = ready(Ok(PublishAck { sequence, ..last.clone() })).boxed();
                let _ = event.caller.send(Sent { ack, maybe_stored: false });
            }
        }
        Err(error) => {
            tracing::debug!(%error, "a batch failed; sending its events singly");
            let is_disabled = error_code(&error).is_some_and(|code| code.0 == DISABLED);
            state.lock().allowed_from = (!is_disabled).then(|| deadline(FAILURE_PAUSE));
            let now = Instant::now();
            let is_awaited = |event: &Waiting| !event.caller.is_closed() && now < event.deadline;
            for event in batch.into_iter().filter(is_awaited) {
                start_single(session, event, !is_refusal(&error));
            }
        }
    }
}

/// Returns the acknowledgement of the last event, which covers the others.
async fn send_batch(session: &Session, batch: &[Waiting]) -> Ack {
    // Another module could add to a batch whose ID it can guess.
    let id = random_id();
    let deadline = batch.iter().map(|event| event.deadline).fold(Instant::now(), Instant::max);
    let message = |index: usize| {
        let mut message = batch[index].message.clone();
        let headers = message.headers.get_or_insert_default();
        headers.insert("Nats-Batch-Id", id.as_str());
        headers.insert("Nats-Batch-Sequence", (index + 1).to_string());
        message
    };
    for index in 0..batch.len() - 1 {
        session.send(APPEND, message(index), deadline).await?;
    }
    let mut last = message(batch.len() - 1);
    last.headers.get_or_insert_default().insert("Nats-Batch-Commit", "1");
    let response = tokio::select! {
        biased;
        response = session.request(APPEND, last, Inbox::confirmation, deadline) => response?,
        () = session.wait_until_lost(APPEND, RESEND_INTERVAL) => {
            return Err(error(ErrorKind::TimedOut, APPEND, "batch"));
        }
    };
    parse_ack("batch", &response.payload)
}

/// Returns whether a batch has certainly stored nothing. A storage error can leave a part of it.
fn is_refusal(error: &TransportError) -> bool {
    match error_code(error).map(|code| code.0) {
        // A message is too large, missing or a duplicate, or a limit on batches is reached.
        Some(DISABLED | 10054 | 10176 | 10199 | 10201 | 10210) => true,
        Some(10077) => error.kind() == ErrorKind::Full,
        _ => false,
    }
}

/// Sends an event singly, and leaves the wait for its acknowledgement to its caller.
fn start_single(session: &Arc<Session>, event: Waiting, maybe_stored: bool) {
    let Waiting { message, deadline, caller } = event;
    let single = session.batcher.singles.begin_owned();
    let session = Arc::clone(session);
    let mut ack: BoxFuture<'_, _> = Box::pin(async move {
        let _single = single;
        send_single(&session, || message.clone(), &message.subject, deadline).await
    });
    // The first poll queues the message. The callers' tasks could run in any order.
    if let Some(result) = unconstrained(&mut ack).now_or_never() {
        ack = ready(result).boxed();
    }
    let _ = caller.send(Sent { ack, maybe_stored });
}
