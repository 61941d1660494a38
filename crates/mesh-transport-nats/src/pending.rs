//! The operations of a session that wait for the server.
//!
//! The server does not acknowledge core NATS operations. It rejects them with an `-ERR` that names
//! only the subject. Each operation is therefore registered here before it is sent, and completes in
//! one of four ways: a response arrives on its reply subject, a denial (a permissions `-ERR`) names
//! its subject, a later round trip to the server (a barrier, see [`session`](crate::session)) shows
//! that it was accepted, or the session ends.

use std::collections::{HashSet, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_nats::{Message, Subject};
use mesh_core::port::{Call, ErrorKind, Operation, ReceiveError, TransportError};
use mesh_transport_util::Queue;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use crate::convert::is_delivery;
use crate::error::{error, interrupted};
use crate::server_error::Denial;

/// Capacity of the cache of allowed subjects.
const MAX_ALLOWED: usize = 4096;
/// Number of recent replies for which a denial can be reported to the responder.
const MAX_REPLIES: usize = 4096;
/// Messages that are sent without waiting for the server are confirmed together by one barrier. The
/// barrier is sent after this many messages or after [`BARRIER_INTERVAL`].
const MESSAGES_PER_BARRIER: u64 = 32;
const BARRIER_INTERVAL: Duration = Duration::from_secs(1);

/// A random operation ID. For a request, it is also the last token of the reply subject.
pub(crate) type Key = u128;

/// The response to an operation, or `None` if a barrier completed it.
pub(crate) type Outcome = Result<Option<Message>, TransportError>;

pub(crate) enum Kind {
    Publish {
        reply: Option<Subject>,
    },
    Subscribe {
        group: Option<String>,
    },
    /// An established subscription. Completes only if it is revoked or the session ends.
    Subscription {
        group: Option<String>,
    },
    Barrier,
}

struct Entry {
    operation: Operation,
    subject: Subject,
    kind: Kind,
    /// Registration order.
    sequence: u64,
    sender: oneshot::Sender<Outcome>,
}

impl Entry {
    fn fail(self, kind: ErrorKind, detail: &str) {
        let error = error(kind, self.operation, &self.subject).with_detail(detail.to_owned());
        let _ = self.sender.send(Err(error));
    }

    /// Returns whether the denial can refer to this operation.
    fn matches(&self, denial: &Denial) -> bool {
        match (&self.kind, denial) {
            (Kind::Publish { .. }, Denial::Publish(subject)) => self.subject.as_str() == subject,
            (Kind::Publish { reply }, Denial::Reply(subject)) => reply.as_deref() == Some(subject),
            (
                Kind::Subscribe { group },
                Denial::Subscription { subject, queue, revoked: false },
            )
            | (
                Kind::Subscription { group },
                Denial::Subscription { subject, queue, revoked: true },
            ) => {
                // The server does not always name the queue group.
                self.subject.as_str() == subject && (queue.is_none() || queue == group)
            }
            _ => false,
        }
    }
}

/// A reply that was sent without waiting for the server.
pub(crate) struct SentReply {
    pub(crate) reply_subject: Subject,
    pub(crate) request_subject: mesh_core::subject::Subject,
    /// Receives [`ReceiveError::ReplyFailed`] if the server denies the reply.
    pub(crate) calls: Weak<Queue<Call>>,
}

/// The operations covered by one barrier.
#[derive(Default)]
pub(crate) struct Batch {
    keys: Vec<Key>,
    permits: Vec<OwnedSemaphorePermit>,
    /// Number of messages sent without waiting for the server.
    pub(crate) messages: u64,
}

#[derive(Default)]
struct State {
    /// Keys are random and generated locally, so a fast hasher is safe.
    entries: FxHashMap<Key, Entry>,
    next_sequence: u64,
    next_batch: Batch,
    /// The sequence of the last operation ahead of the barrier in flight.
    barrier_sequence: u64,
    barrier_progress: Option<Instant>,
    /// Subjects on which the server has accepted a publish in this session.
    allowed: HashSet<Box<str>>,
    replies: VecDeque<SentReply>,
}

#[derive(Default)]
pub(crate) struct Pending {
    state: Mutex<State>,
    barrier_requested: Notify,
    /// Set once, when the session ends.
    ended: watch::Sender<Option<TransportError>>,
}

impl Pending {
    /// Registers an operation. Must be called before the operation is sent.
    pub(crate) fn register(
        self: &Arc<Self>,
        key: Key,
        operation: Operation,
        subject: Subject,
        kind: Kind,
    ) -> Registration {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if let Some(cause) = &*self.ended.borrow() {
            let _ = sender.send(Err(interrupted(operation, &subject, cause.clone())));
        } else {
            state.next_sequence += 1;
            let sequence = state.next_sequence;
            state.entries.insert(key, Entry { operation, subject, kind, sequence, sender });
        }
        Registration { pending: Arc::clone(self), key, receiver: Some(receiver) }
    }

    /// Requests a barrier after everything sent so far. The barrier completes the operation `key` and
    /// releases `permit`.
    pub(crate) fn request_barrier(&self, key: Option<Key>, permit: OwnedSemaphorePermit) {
        let mut state = self.state.lock();
        if !self.has_ended() {
            state.next_batch.keys.extend(key);
            state.next_batch.permits.push(permit);
            self.barrier_requested.notify_one();
        }
    }

    /// Requests a barrier, and returns its outcome. It causes no denial, so it needs no permit.
    pub(crate) fn barrier(self: &Arc<Self>, operation: Operation) -> Registration {
        let key = rand::random();
        let outcome = self.register(key, operation, Subject::from(""), Kind::Barrier);
        self.state.lock().next_batch.keys.push(key);
        self.barrier_requested.notify_one();
        outcome
    }

    /// Returns when the barrier in flight was sent, or a request ahead of it was last answered.
    pub(crate) fn barrier_progress(&self) -> Option<Instant> {
        self.state.lock().barrier_progress
    }

    /// Waits until the barrier in flight has made no progress for `limit`. Its total time is not
    /// limited, because a new session would send the whole backlog of a slow link again.
    pub(crate) async fn barrier_stalled(&self, limit: Duration) {
        while let Some(progress) = self.barrier_progress().filter(|time| time.elapsed() < limit) {
            sleep_until(progress + limit).await;
        }
    }

    /// Waits until a barrier is requested and returns the operations that it will cover.
    pub(crate) async fn next_batch(&self) -> Batch {
        loop {
            let _ = tokio::time::timeout(BARRIER_INTERVAL, self.barrier_requested.notified()).await;
            let mut state = self.state.lock();
            if !state.next_batch.permits.is_empty() || !state.next_batch.keys.is_empty() {
                state.barrier_sequence = state.next_sequence;
                state.barrier_progress = Some(Instant::now());
                return std::mem::take(&mut state.next_batch);
            }
        }
    }

    /// Completes the operations of a batch that have not already failed.
    pub(crate) fn complete(&self, batch: Batch) {
        let mut state = self.state.lock();
        state.barrier_progress = None;
        for key in batch.keys {
            if let Some(entry) = state.entries.remove(&key) {
                let _ = entry.sender.send(Ok(None));
            }
        }
    }

    /// Passes an inbox message to the request that waits for it. Returns `false` if there is none.
    pub(crate) fn respond(&self, message: Message) -> bool {
        let token = message.subject.rsplit('.').next().unwrap_or_default();
        let Ok(key) = Key::from_str_radix(token, 16) else { return false };
        let mut state = self.state.lock();
        // The whole subject must match: it names the only responder that may publish to it.
        let expected = state.entries.get(&key).is_some_and(|entry| {
            matches!(&entry.kind, Kind::Publish { reply: Some(reply) } if *reply == message.subject)
        });
        let entry =
            if expected && !is_delivery(&message) { state.entries.remove(&key) } else { None };
        if entry.as_ref().is_some_and(|entry| entry.sequence <= state.barrier_sequence) {
            state.barrier_progress = state.barrier_progress.map(|_| Instant::now());
        }
        drop(state);
        entry.is_some_and(|entry| entry.sender.send(Ok(Some(message))).is_ok())
    }

    /// Fails the operations that a denial refers to. Returns `false` if there are none.
    pub(crate) fn deny(&self, denial: &Denial, text: &str) -> bool {
        let mut state = self.state.lock();
        let mut queue = &None;
        match denial {
            Denial::Subscription { revoked: true, .. } => {
                let revoked = state.entries.extract_if(|_, entry| entry.matches(denial));
                return revoked.map(|(_, entry)| entry.fail(ErrorKind::Denied, text)).count() > 0;
            }
            Denial::Subscription { queue: named, .. } => queue = named,
            Denial::Publish(subject) => drop(state.allowed.remove(subject.as_str())),
            Denial::Reply(_) => {}
        }
        // Denials arrive in the order of the operations, so the oldest exact match is the cause.
        let matching = state.entries.iter().filter(|(_, entry)| entry.matches(denial));
        let oldest = matching.min_by_key(|(_, entry)| {
            (matches!(&entry.kind, Kind::Subscribe { group } if group != queue), entry.sequence)
        });
        if let Some(entry) = oldest.map(|(key, _)| *key).and_then(|key| state.entries.remove(&key))
        {
            entry.fail(ErrorKind::Denied, text);
            return true;
        }

        let Denial::Publish(subject) = denial else { return false };
        let index = state.replies.iter().position(|reply| reply.reply_subject.as_str() == subject);
        let Some(reply) = index.and_then(|index| state.replies.remove(index)) else { return false };
        drop(state);
        let error =
            error(ErrorKind::Denied, Operation::Reply, subject).with_detail(text.to_owned());
        tracing::warn!(subject = %reply.request_subject, %error, "the server denied a reply");
        if let Some(calls) = reply.calls.upgrade() {
            calls.push_error(ReceiveError::ReplyFailed { subject: reply.request_subject, error });
        }
        true
    }

    /// Fails every subscribe in progress. The server's limit error does not say which one it rejected.
    pub(crate) fn reject_subscribes(&self) {
        let mut state = self.state.lock();
        let is_subscribe =
            |_: &Key, entry: &mut Entry| matches!(entry.kind, Kind::Subscribe { .. });
        for (_, entry) in state.entries.extract_if(is_subscribe) {
            entry.fail(ErrorKind::Broker, "maximum subscriptions exceeded");
        }
    }

    pub(crate) fn is_allowed(&self, subject: &str) -> bool {
        self.state.lock().allowed.contains(subject)
    }

    /// Records that the server accepted a publish to `subject`.
    pub(crate) fn allow(&self, subject: &str) {
        let mut state = self.state.lock();
        if state.allowed.len() >= MAX_ALLOWED {
            state.allowed.clear();
        }
        state.allowed.insert(subject.into());
    }

    /// Records a reply so that its denial can be reported. Must be called before the reply is sent.
    pub(crate) fn record_reply(&self, reply: SentReply) {
        let mut state = self.state.lock();
        state.replies.push_back(reply);
        if state.replies.len() > MAX_REPLIES {
            state.replies.pop_front();
        }
    }

    /// Records a message that was sent without waiting for the server. The next barrier confirms it
    /// and releases `permit`.
    pub(crate) fn record_unconfirmed(&self, permit: OwnedSemaphorePermit) {
        let mut state = self.state.lock();
        if !self.has_ended() {
            state.next_batch.permits.push(permit);
            state.next_batch.messages += 1;
            if state.next_batch.messages == MESSAGES_PER_BARRIER {
                self.barrier_requested.notify_one();
            }
        }
    }

    /// Returns the number of calls that wait for the server.
    pub(crate) fn calls(&self) -> usize {
        let state = self.state.lock();
        let kinds = state.entries.values().map(|entry| &entry.kind);
        kinds.filter(|kind| !matches!(kind, Kind::Subscription { .. })).count()
    }

    /// Ends the session and fails all operations. Only the first call has an effect.
    pub(crate) fn end(&self, cause: &TransportError) {
        let mut state = self.state.lock();
        if self.has_ended() {
            return;
        }
        self.ended.send_replace(Some(cause.clone()));
        state.next_batch = Batch::default();
        for (_, Entry { operation, subject, sender, .. }) in state.entries.drain() {
            let _ = sender.send(Err(interrupted(operation, &subject, cause.clone())));
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.borrow().is_some()
    }

    /// Waits for the session to end and returns the cause.
    pub(crate) async fn ended(&self) -> TransportError {
        let mut ended = self.ended.subscribe();
        let cause = ended.wait_for(Option::is_some).await.ok().and_then(|cause| cause.clone());
        cause.unwrap_or_else(|| TransportError::new(ErrorKind::Closed, Operation::Connect))
    }
}

/// Resolves to the outcome of a registered operation, and stays pending if it is polled again.
/// Dropping it unregisters the operation.
pub(crate) struct Registration {
    pending: Arc<Pending>,
    key: Key,
    receiver: Option<oneshot::Receiver<Outcome>>,
}

impl Future for Registration {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        let Some(receiver) = &mut self.receiver else { return Poll::Pending };
        let outcome = ready!(Pin::new(receiver).poll(context));
        self.receiver = None;
        let dropped = |_| Err(TransportError::new(ErrorKind::Disconnected, Operation::Connect));
        Poll::Ready(outcome.unwrap_or_else(dropped))
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if self.receiver.is_some() {
            self.pending.state.lock().entries.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn error_kind(registration: &mut Registration) -> Option<ErrorKind> {
        registration.now_or_never().map(|outcome| outcome.unwrap_err().kind())
    }

    fn response(subject: &str) -> Message {
        Message {
            subject: subject.into(),
            reply: None,
            payload: "".into(),
            headers: None,
            status: None,
            description: None,
            length: 0,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_responses_to_earlier_requests_extend_a_barrier() {
        let pending = Arc::<Pending>::default();
        let request = |key: Key| {
            let kind = Kind::Publish { reply: Some(key.to_string().into()) };
            pending.register(key, Operation::Append, "a".into(), kind)
        };
        let started = Instant::now();
        let _earlier = request(1);
        let _barrier = pending.barrier(Operation::Append);
        let _batch = pending.next_batch().await;
        let _later = request(2);
        for subject in ["1", "2"] {
            tokio::time::advance(Duration::from_secs(5)).await;
            assert!(pending.respond(response(subject)));
        }
        pending.barrier_stalled(Duration::from_secs(20)).await;
        assert_eq!(started.elapsed().as_secs(), 25);
    }

    #[test]
    fn response_must_match_the_whole_reply_subject() {
        let pending = Arc::<Pending>::default();
        let kind = Kind::Publish { reply: Some("_INBOX.mail.n1.crm.0a".into()) };
        let _request = pending.register(10, Operation::Request, "a".into(), kind);
        for other in ["_INBOX.mail.n1.evil.0a", "_INBOX.mail.n1.crm.0A", "_INBOX.mail.n1.crm.x"] {
            assert!(!pending.respond(response(other)), "{other}");
        }
        let reply = Some("$JS.ACK.EVENTS.n1_evil.1.1.1.1.0".into());
        assert!(!pending.respond(Message { reply, ..response("_INBOX.mail.n1.crm.0a") }));
        assert!(pending.respond(response("_INBOX.mail.n1.crm.0a")));
    }

    #[test]
    fn subscription_denial_matches_queue_group_and_state() {
        let pending = Arc::<Pending>::default();
        let register = |key, kind| pending.register(key, Operation::Subscribe, "a".into(), kind);
        let mut active = register(1, Kind::Subscription { group: Some("g".into()) });
        let mut grouped = register(2, Kind::Subscribe { group: Some("g".into()) });
        let mut plain = register(3, Kind::Subscribe { group: None });
        let deny = |queue: Option<&str>, revoked| {
            let queue = queue.map(Into::into);
            pending.deny(&Denial::Subscription { subject: "a".into(), queue, revoked }, "denied")
        };
        assert!(deny(None, false) && !deny(Some("h"), false) && !deny(Some("h"), true));
        assert_eq!(error_kind(&mut plain), Some(ErrorKind::Denied));
        assert_eq!(error_kind(&mut active), None);
        assert!(deny(None, true));
        assert_eq!(error_kind(&mut active), Some(ErrorKind::Denied));
        assert_eq!(error_kind(&mut grouped), None);
    }
}
