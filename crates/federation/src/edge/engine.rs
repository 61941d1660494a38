//! The gateway's state machine, which performs no I/O.
//!
//! A gateway receives a request from another realm on the backbone, and checks it with its guards. It
//! then publishes the request on the local bus, and sends the component's reply back. Most guards
//! decide at once. An asynchronous guard may have to wait, for example for a shared store.
//!
//! A request passes through these states:
//!
//! ```text
//! receive ──► checking ──► pending ──► replying ──► done
//!              │   ▲ │                    ▲
//!              ▼   │ └───── refused ──────┘
//!             waiting
//! ```
//!
//! | State | The request is | Represented by | Ends with |
//! |---|---|---|---|
//! | checking | in a chain of synchronous guards | `GuardContext` | the chain's outcome |
//! | waiting | in an asynchronous guard | `PendingCheck` | `PendingCheck::run` |
//! | pending | on the local bus | an entry in `PendingTable` | `handle_reply`, `request_failed` or `expire` |
//! | replying | being answered on the backbone | `OutgoingReply` | dropping the reply |
//!
//! Events and replies from other realms are checked in the same way, but are then handed to the
//! caller, and leave no state here. The `admission` module covers the first two states.
//!
//! # Invariants
//!
//! - **A forwarded request is answered once.** Its reply is built from a `Caller`, and only the
//!   first of the three ways to end the pending state can take that from the table.
//! - **A command runs at most once per replay entry.** The replay guard records each message ID in such
//!   an entry, and drops repeats. The entry is released, so that the sender can retry, only if the
//!   request certainly reached no component.
//! - **A reply goes only to the realm that sent the request.** `reply_route` checks this again,
//!   whatever the guards decided.
//! - **Memory is bounded.** A waiting message holds a permit of `waiting`. A forwarded request holds
//!   one of `in_flight` until its reply is dropped, so a slow backbone slows admission too.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_core::guard::{ChainCounters, HashSecret, Now, ReplayGuard, Trace};
use mesh_core::message::Message;
use mesh_core::mx::{
    DecodeError, EdgeCode, Envelope, ErrorBody, MailboxKind, ReplyId, ReplyMetadata, decode,
    decode_reply,
};
use mesh_core::name::RealmName;
use mesh_core::port::ErrorKind;
use parking_lot::{Mutex, RwLock};
use tokio::sync::broadcast;

use super::action::{
    Action, LocalEvent, LocalRequest, OutgoingReply, PendingRelease, ReplyOutcome, RequestFailure,
};
use super::config::{EdgeConfig, EdgeLimits};
use super::decisions::{DecisionRecord, DecisionStream};
use super::facade_policy::FacadeRules;
use super::guard_set::{GuardContext, GuardSet};
use super::guards::{EdgeRules, RulesError};
use super::incoming::IncomingMessage;
use super::losses::Losses;
use super::pending::{Caller, PendingTable};
use super::status::{Counters, EdgeCounters};
use crate::counters::increment;
use crate::limiter::{ListedRealms, RealmLimiter};
use crate::{PendingRequests, Random, SharedReplayGuard};

/// The number of decisions buffered for a slow subscriber.
const DECISION_BUFFER: usize = 1_024;

/// A gateway without connections or a clock, for tests, fuzzing and simulation.
/// [`EdgeGateway`](super::EdgeGateway) runs one on real connections.
///
/// To handle a message:
///
/// 1. Call [`receive`](Self::receive), and [`PendingCheck::run`](super::PendingCheck::run)
///    while the result is [`Action::AwaitGuard`].
/// 2. For [`Action::ForwardRequest`], publish the request. If that fails, call
///    [`request_failed`](Self::request_failed).
/// 3. Call [`handle_reply`](Self::handle_reply) when the component replies, or
///    [`expire`](Self::expire) at [`next_deadline`](Self::next_deadline), and publish the result.
///
/// ```
/// use std::sync::Arc;
/// use std::time::Duration;
/// use mesh_core::{guard::Now, mx::MailboxKind, time::Timestamp};
/// use mesh_federation::{SeededRandom, edge::{Action, Edge, EdgeConfig}};
///
/// let edge = Edge::new(EdgeConfig::new("acme.com".parse()?), Arc::new(SeededRandom::new(7)))?;
/// let now = Now { wall: Timestamp::from_millis(0), monotonic: Duration::ZERO };
///
/// let bytes = br#"{"fromRealm":"shop","toPath":"stock.accepts.count","correlationId":"c-1"}"#;
/// let action = edge.receive(bytes, MailboxKind::Legacy, now);
/// let Action::ForwardRequest(request) = action else { panic!() };
/// assert_eq!(request.message.subject().as_str(), "mx/1/acme.com/stock.accepts.count");
///
/// let reply = edge.handle_reply(request.id, b"[1]", now).into_reply().expect("first reply");
/// assert_eq!(reply.message().subject().as_str(), "public.ingress.shop");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Edge {
    pub(super) realm: RealmName,
    pub(super) limits: EdgeLimits,
    /// How long a component has to reply.
    pub(super) timeout: Duration,
    pub(super) include_inbound_envelope: bool,
    pub(super) random: Arc<dyn Random>,
    guards: RwLock<Arc<GuardSet>>,
    facade_rules: Arc<RwLock<FacadeRules>>,
    /// Is added to the rules of every reload.
    shared_replay: Option<Arc<SharedReplayGuard>>,
    pub(super) listed: ListedRealms,
    /// Limits the messages that wait for an asynchronous guard.
    pub(super) waiting: RealmLimiter,
    /// Limits the requests that are pending or whose reply is being sent.
    pub(super) in_flight: RealmLimiter,
    pub(super) pending: Mutex<PendingTable>,
    pub(super) counters: Counters,
    /// This realm's outgoing requests and watches.
    pub(super) pending_requests: Option<PendingRequests>,
    /// Created on first use, because the channel allocates its whole buffer.
    decisions: OnceLock<broadcast::Sender<Arc<DecisionRecord>>>,
    pub(super) losses: Losses,
}

impl Edge {
    /// Creates a gateway that takes IDs and hash keys from `random`.
    ///
    /// # Errors
    /// Fails if the rules or limits are invalid.
    pub fn new(config: EdgeConfig, random: Arc<dyn Random>) -> Result<Self, RulesError> {
        let EdgeConfig {
            realm,
            mut rules,
            replay,
            limits,
            internal_timeout: timeout,
            include_inbound_envelope,
            facade_rules,
            listed,
            shared_replay,
        } = config;
        rules.add_shared_replay(shared_replay.as_ref());
        *facade_rules.write() = FacadeRules::from(&rules);
        limits.validate()?;
        listed.replace(rules.rate.listed.keys().cloned());
        let limiter = |total, per_realm| RealmLimiter::new(total, per_realm).with_listed(&listed);
        let secret = HashSecret::new(random.bits());
        let replay = Arc::new(ReplayGuard::new(replay, secret.clone()));
        let guards = GuardSet::new(rules, realm.clone(), secret, replay, None)?;
        Ok(Self {
            guards: RwLock::new(Arc::new(guards)),
            waiting: limiter(limits.max_waiting, limits.max_waiting),
            in_flight: limiter(limits.pending, limits.pending_per_realm),
            pending: Mutex::default(),
            counters: Counters::default(),
            pending_requests: None,
            decisions: OnceLock::new(),
            losses: Losses::new(&listed),
            facade_rules,
            shared_replay,
            listed,
            realm,
            limits,
            timeout,
            include_inbound_envelope,
            random,
        })
    }

    /// Decodes, checks and routes a message. A panic in a synchronous guard is propagated.
    pub fn receive<'a>(&self, bytes: &'a [u8], mailbox: MailboxKind, now: Now) -> Action<'a> {
        increment(&self.counters.received);
        let guards = self.guard_set();
        let decoded = match decode(bytes, self.limits.max_bytes) {
            Ok(decoded) => decoded,
            Err(error) => return self.drop_undecodable(&guards, &error, bytes, mailbox, now),
        };
        let mut incoming = IncomingMessage::new(decoded, bytes, mailbox, &self.realm);
        incoming.listed =
            incoming.inbound().from_realm.is_some_and(|from| self.listed.contains(from));
        if let Some(pending_requests) = &self.pending_requests {
            incoming.match_request(pending_requests);
        }

        let trace = self.decision_subscribers().map(|_| Trace::default());
        let context = Box::new(GuardContext::new(incoming, guards, trace));
        match self.advance(context, None, now) {
            Ok(action) => action,
            // No asynchronous guard has run yet, so none has anything to release.
            Err(rejected) => self.reject(rejected, now),
        }
    }

    /// Handles a component's reply on the reply topic `id`. Only the first reply is used.
    ///
    /// See [`decode_reply`] for the accepted formats. A reply that exceeds
    /// [`max_reply_bytes`](EdgeLimits::max_reply_bytes) becomes `MX.EDGE.HANDLER_ERROR`.
    pub fn handle_reply(&self, id: ReplyId, bytes: &[u8], now: Now) -> ReplyOutcome {
        let mut pending = self.pending.lock();
        let Some(caller) = pending.remove(id) else {
            if pending.recently_completed(id) {
                increment(&self.counters.late_replies);
                return ReplyOutcome::Late;
            }
            increment(&self.counters.other_replies);
            return ReplyOutcome::Unknown;
        };
        drop(pending);
        increment(&self.counters.replied);

        let reply = match decode_reply(bytes, self.limits.max_bytes) {
            Ok(body) => {
                let bytes = caller.route.encode_ok(&self.reply_metadata(now), &body).into();
                OutgoingReply { caller, bytes }
            }
            Err(error) => self.error_reply(caller, &error, now),
        };
        if reply.bytes.len() > self.limits.max_reply_bytes {
            return ReplyOutcome::Forward(self.replace_oversized(reply, now));
        }
        ReplyOutcome::Forward(reply)
    }

    /// Returns the error to send instead of a reply that is too large for the backbone.
    pub(crate) fn replace_oversized(&self, reply: OutgoingReply, now: Now) -> OutgoingReply {
        increment(&self.counters.oversized);
        let error = ErrorBody::from_edge_code(EdgeCode::HandlerError, "reply too large");
        self.error_reply(reply.caller, &error, now)
    }

    /// Handles a failure to publish a request on the local bus.
    ///
    /// If the request was certainly not delivered, the caller receives `MX.EDGE.BAD_REQUEST` (too
    /// large) or `MX.EDGE.HANDLER_ERROR`. If it may have been delivered, as after a timeout or a
    /// disconnect, it stays pending and keeps its replay entry so that it cannot run twice.
    pub fn request_failed<'a>(
        &self,
        request: LocalRequest<'a>,
        error: ErrorKind,
        now: Now,
    ) -> RequestFailure<'a> {
        if !is_undelivered(error) {
            return RequestFailure::default();
        }
        // A request that is no longer pending has had its reply or timeout.
        let Some(caller) = self.pending.lock().remove(request.id) else {
            return RequestFailure::default();
        };
        increment(match error {
            ErrorKind::NoResponders => &self.counters.no_responders,
            _ => &self.counters.requests_failed,
        });
        let (code, message) = match error {
            ErrorKind::NoResponders => (EdgeCode::HandlerError, "no responders for this path"),
            ErrorKind::TooLarge => (EdgeCode::BadRequest, "request too large for the local bus"),
            _ => (EdgeCode::HandlerError, "request rejected by the local bus"),
        };
        let reply = self.error_reply(caller, &ErrorBody::from_edge_code(code, message), now);
        RequestFailure { reply: Some(reply), release: Some(PendingRelease::new(request.context)) }
    }

    /// Handles a failure to publish an event, and records the loss for its sink. Returns the
    /// reservations to release if the event was certainly not delivered.
    pub fn event_failed<'a>(
        &self,
        event: LocalEvent<'a>,
        error: ErrorKind,
    ) -> Option<PendingRelease<'a>> {
        increment(&self.counters.events_failed);
        let undelivered = is_undelivered(error);
        if let Some(envelope) = event.context.incoming.envelope() {
            self.losses.abandon(envelope);
            // An event that may have been delivered is a gap, but not a certain loss.
            let at_least = u64::from(undelivered);
            let is_reported =
                self.report_to_watch(envelope, at_least) || self.losses.record(envelope, at_least);
            if !is_reported {
                increment(&self.counters.loss_notifications_failed);
            }
        }
        undelivered.then(|| PendingRelease::new(event.context))
    }

    /// Returns the `MX.EDGE.TIMEOUT` reply for one expired request. Call it until it returns `None`.
    pub fn expire(&self, now: Now) -> Option<OutgoingReply> {
        self.time_out(now.monotonic, "the component did not reply in time", now)
    }

    /// Times out one request whose deadline is at or before `until`.
    pub(super) fn time_out(
        &self,
        until: Duration,
        message: &str,
        now: Now,
    ) -> Option<OutgoingReply> {
        let caller = self.pending.lock().pop_expired(until)?;
        increment(&self.counters.timed_out);
        Some(self.error_reply(caller, &ErrorBody::new(EdgeCode::Timeout.as_str(), message), now))
    }

    /// Returns the earliest deadline of a pending request, in monotonic time.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        self.pending.lock().next_deadline()
    }

    /// Returns the notices (protocol §8) to publish on the local bus, for sinks that lost
    /// events since the last call. A [`Watch`](crate::Watch) is notified directly instead.
    pub(crate) fn take_notices(&self) -> Vec<Message> {
        self.losses.take_notices(&self.realm)
    }

    /// See [`EdgeGateway::reload`](super::EdgeGateway::reload).
    pub(crate) fn reload(&self, mut rules: EdgeRules) -> Result<(), RulesError> {
        rules.add_shared_replay(self.shared_replay.as_ref());
        let listed: Vec<_> = rules.rate.listed.keys().cloned().collect();
        let mut guards = self.guards.write();
        let facade_rules = FacadeRules::from(&rules);
        *guards = Arc::new(guards.reload(rules)?);
        *self.facade_rules.write() = facade_rules;
        self.listed.replace(listed);
        Ok(())
    }

    /// Frees expired guard state and returns the number of entries removed. Call it every few seconds.
    pub fn reclaim(&self, now: Now) -> usize {
        self.guard_set().reclaim(now)
    }

    pub(crate) fn decisions(&self) -> DecisionStream {
        DecisionStream(
            self.decisions.get_or_init(|| broadcast::Sender::new(DECISION_BUFFER)).subscribe(),
        )
    }

    /// Returns each guard's totals, including those from before a reload.
    #[must_use]
    pub fn guard_counters(&self) -> ChainCounters {
        self.guard_set().counters()
    }

    /// Returns the message totals.
    #[must_use]
    pub fn counters(&self) -> EdgeCounters {
        self.counters.read()
    }

    /// Returns the number of requests that wait for a component's reply.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending.lock().len()
    }

    /// Returns the number of requests in flight, including those whose reply is being sent.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight.permits()
    }

    /// Returns the number of messages that wait for an [`AsyncGuard`](super::AsyncGuard).
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.permits()
    }

    /// Returns the local realm.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        &self.realm
    }

    pub(super) fn guard_set(&self) -> Arc<GuardSet> {
        Arc::clone(&self.guards.read())
    }

    fn drop_undecodable<'a>(
        &self,
        guards: &GuardSet,
        error: &DecodeError,
        bytes: &[u8],
        mailbox: MailboxKind,
        now: Now,
    ) -> Action<'a> {
        let outcome = guards.undecodable(error);
        self.broadcast(|| DecisionRecord {
            time: now.wall,
            mailbox,
            message: None,
            bytes: bytes.len(),
            outcome: outcome.clone(),
            trace: Trace::default(),
        });
        self.dropped(guards, outcome)
    }

    /// Reports lost events to the watch that `event` belongs to. Returns `false` if there is none.
    pub(super) fn report_to_watch(&self, event: &Envelope<'_>, at_least: u64) -> bool {
        let Some(requests) = &self.pending_requests else { return false };
        requests.report_loss(event.from.realm.as_str(), event.to.path.as_str(), at_least)
    }

    pub(super) fn error_reply(
        &self,
        caller: Caller,
        error: &ErrorBody<'_>,
        now: Now,
    ) -> OutgoingReply {
        let bytes = caller.route.encode_error(&self.reply_metadata(now), error).into();
        OutgoingReply { caller, bytes }
    }

    fn reply_metadata(&self, now: Now) -> ReplyMetadata {
        let timestamp = u64::try_from(now.wall.as_millis()).unwrap_or_default();
        ReplyMetadata::new(self.random.id(), timestamp)
    }

    fn decision_subscribers(&self) -> Option<&broadcast::Sender<Arc<DecisionRecord>>> {
        self.decisions.get().filter(|sender| sender.receiver_count() > 0)
    }

    /// Sends a decision to the subscribers. Without any, `record` is not called.
    pub(super) fn broadcast(&self, record: impl FnOnce() -> DecisionRecord) {
        if let Some(sender) = self.decision_subscribers() {
            // Fails only if the last subscriber has just been dropped.
            let _ = sender.send(Arc::new(record()));
        }
    }
}

/// Returns whether a publish that failed with `kind` certainly reached no subscriber.
pub(crate) fn is_undelivered(kind: ErrorKind) -> bool {
    use ErrorKind::{Closed, Denied, Full, Invalid, NoResponders, NotFound, TooLarge, Unsupported};
    matches!(
        kind,
        NoResponders | Denied | TooLarge | Closed | Unsupported | Invalid | NotFound | Full
    )
}
