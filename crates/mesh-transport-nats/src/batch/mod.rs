//! Group commit: a busy publisher's events share their syncs to disk (protocol §3).
//!
//! A server that syncs every event stores them one after another, so a busy publisher's events queue up
//! there. This module makes them wait in the client instead, and sends them as one JetStream *atomic
//! batch*. Each is still stored as an ordinary message. Batches are never sent to a cluster.
//!
//! ```text
//!            enough for a batch are unconfirmed
//!   direct ──────────────────────────────▶ in rounds
//!          ◀──────────────────────────────
//!            too few for a batch, a failed batch, or a distant server
//! ```
//!
//! In `direct`, each event is sent at once. In rounds, events wait until those of the previous round
//! are confirmed. They then leave together: as a batch if there are enough, and otherwise singly. The
//! [`Pacer`] decides how many are enough, and how long a batch lingers for more. The server is idle for
//! one round trip between rounds, so a distant server gets its events directly.
//!
//! No event is sent while a batch is unanswered. If the batch fails, its events can therefore be sent
//! singly without losing their order. Each then has its own result and retries.

mod pacer;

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
use tokio::sync::{Notify, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout, timeout_at};

use self::pacer::{Linger, Pacer};
use crate::error::error;
use crate::jetstream::{error_code, parse_ack};
use crate::publish::{random_id, send_single};
use crate::session::{RESEND_INTERVAL, Session};

const APPEND: Operation = Operation::Append;
/// The limit in the server's generated configuration.
const MAX_EVENTS: usize = 100;
/// The server writes a batch twice, which outweighs the saved syncs if its events are large.
const MAX_BYTES: usize = 1 << 20;
/// How long a round waits for the single events before it.
const SINGLES_TIMEOUT: Duration = Duration::from_millis(100);
/// How often a busy publisher measures the round trip.
const MEASURE_INTERVAL: Duration = Duration::from_millis(100);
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
    /// Notified when [`State::expected`] events are waiting.
    filled: Notify,
    /// Has a lock of its own, because a single event can end while `state` is locked.
    pacer: Mutex<Pacer>,
}

struct State {
    /// Bounded by the connection's append window.
    waiting: VecDeque<Waiting>,
    /// Whether [`run_rounds`] is running.
    has_task: bool,
    /// The number of events that the next batch lingers for, while it does.
    expected: Option<usize>,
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
            expected: None,
            allowed_from: (is_safe && server.cluster.is_none()).then_some(now),
            slow_round_trips: 0,
            measure_at: now,
        };
        Self {
            state: Mutex::new(state),
            singles: Arc::default(),
            filled: Notify::new(),
            pacer: Mutex::new(Pacer::new(now)),
        }
    }
}

impl State {
    /// Returns whether events should wait for a round, and keeps the server's distance current.
    fn uses_rounds(&mut self, session: &Arc<Session>, runtime: &Handle) -> bool {
        let now = Instant::now();
        let Batcher { singles, pacer, .. } = &session.batcher;
        let is_busy = singles.active() + self.waiting.len() >= pacer.lock().min_events(now);
        if !is_busy || self.allowed_from.is_none_or(|from| now < from) {
            return false;
        }
        if now >= self.measure_at {
            self.measure_at = now + MEASURE_INTERVAL;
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
    let Batcher { state, singles, filled, .. } = &session.batcher;
    let queued = {
        let mut state = state.lock();
        let must_wait =
            state.has_task || (state.uses_rounds(session, runtime) && !singles.is_idle());
        must_wait.then(|| {
            let (caller, sent) = oneshot::channel();
            state.waiting.retain(|event| !event.caller.is_closed());
            state.waiting.push_back(Waiting { message: build(), deadline, caller });
            if state.expected.is_some_and(|expected| state.waiting.len() >= expected) {
                filled.notify_waiters();
            }
            if !std::mem::replace(&mut state.has_task, true) {
                runtime.spawn(run_rounds(Arc::clone(session)));
            }
            sent
        })
    };
    let Some(queued) = queued else {
        let _single = singles.begin();
        return send_timed(session, build, subject, deadline).await;
    };
    let Ok(Ok(sent)) = timeout_at(deadline, queued).await else {
        return Err(error(ErrorKind::TimedOut, APPEND, subject));
    };
    *maybe_stored |= sent.maybe_stored;
    sent.ack.await
}

/// Runs until no event is waiting or expected.
async fn run_rounds(session: Arc<Session>) {
    let Batcher { state, singles, pacer, .. } = &session.batcher;
    let runtime = Handle::current();
    let mut started = Instant::now();
    loop {
        let uses_rounds = state.lock().uses_rounds(&session, &runtime);
        if uses_rounds && !singles.is_idle() {
            // A single event stays unconfirmed if the server ignores it or its caller is not polled.
            let _ = timeout(SINGLES_TIMEOUT, singles.wait_until_idle()).await;
            // The callers of the last round may have further events.
            tokio::task::yield_now().await;
            started = Instant::now();
        }
        let batch = {
            let mut state = state.lock();
            state.waiting.retain(|event| !event.caller.is_closed());
            let size = state.batch_size(&session);
            if !uses_rounds || size < pacer.lock().min_events(started) {
                // The lock keeps a new event from passing these.
                state.waiting.drain(..).for_each(|event| start_single(&session, event, false));
                state.has_task = false;
                return;
            }
            Vec::from_iter(state.waiting.drain(..size))
        };
        let next = commit(&session, batch, started).await;
        started = Instant::now();
        match next {
            Some(next) => linger(&session, next).await,
            None => tokio::task::yield_now().await,
        }
    }
}

/// Waits for the events that the callers of the last round are expected to publish.
async fn linger(session: &Session, Linger { events, until }: Linger) {
    let Batcher { state, filled, pacer, .. } = &session.batcher;
    let expected = events.min(MAX_EVENTS);
    let filled = filled.notified();
    let is_full = {
        let mut state = state.lock();
        state.expected = Some(expected);
        state.waiting.len() >= expected || state.batch_size(session) < state.waiting.len()
    };
    let has_filled = is_full || timeout_at(until, filled).await.is_ok();
    state.lock().expected = None;
    pacer.lock().record_linger(has_filled);
}

/// Sends the batch of the round that began at `started`, and passes a result to each of its callers.
async fn commit(session: &Arc<Session>, batch: Vec<Waiting>, started: Instant) -> Option<Linger> {
    let Batcher { state, pacer, .. } = &session.batcher;
    let sent = Instant::now();
    match send_batch(session, &batch).await {
        Ok(last) => {
            let callers = batch.len() + state.lock().waiting.len();
            // The events of a batch have consecutive sequence numbers.
            let first = last.sequence.saturating_sub(batch.len() as u64) + 1;
            for (sequence, event) in (first..=last.sequence).zip(batch) {
                let ack = ready(Ok(PublishAck { sequence, ..last.clone() })).boxed();
                let _ = event.caller.send(Sent { ack, maybe_stored: false });
            }
            let (mut pacer, now) = (pacer.lock(), Instant::now());
            pacer.record_batch(now - started, now);
            pacer.next_linger(callers, now - sent, now)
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
            None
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

/// Sends an event singly, and tells the pacer how long that took.
async fn send_timed(
    session: &Session,
    build: impl Fn() -> OutboundMessage + Send + Sync,
    subject: &str,
    deadline: Instant,
) -> Ack {
    let (sent, position) = (Instant::now(), session.batcher.singles.active());
    let ack = send_single(session, build, subject, deadline).await?;
    session.batcher.pacer.lock().record_single(sent.elapsed(), position);
    Ok(ack)
}

/// Sends an event singly, and leaves the wait for its acknowledgement to its caller.
fn start_single(session: &Arc<Session>, event: Waiting, maybe_stored: bool) {
    let Waiting { message, deadline, caller } = event;
    let single = session.batcher.singles.begin_owned();
    let session = Arc::clone(session);
    let mut ack: BoxFuture<'_, _> = Box::pin(async move {
        let _single = single;
        send_timed(&session, || message.clone(), &message.subject, deadline).await
    });
    // The first poll queues the message. The callers' tasks could run in any order.
    if let Some(result) = unconstrained(&mut ack).now_or_never() {
        ack = ready(result).boxed();
    }
    let _ = caller.send(Sent { ack, maybe_stored });
}
