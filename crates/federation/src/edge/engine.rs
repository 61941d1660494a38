//! The gateway's state machine, which performs no I/O.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mesh_core::guard::{ChainCounters, HashSecret, Now, Outcome, Refusal, ReplayGuard, Trace};
use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{
    EdgeCode, Envelope, ErrorBody, InternalRequest, MailboxKind, MsgType, Plane, Profile,
    RemoteReply, ReplyId, ReplyMetadata, ReplyRoute, Topic, decode, decode_reply, without_mx,
};
use mesh_core::name::RealmName;
use mesh_core::port::{Clock, ErrorKind};
use parking_lot::{Mutex, RwLock};
use tokio::sync::broadcast;

use super::config::{EdgeConfig, EdgeLimits};
use super::decisions::{DecisionRecord, DecisionStream, MessageSummary};
use super::facade_policy::{FacadePolicy, FacadeRules};
use super::guards::{EdgeRules, GuardContext, GuardSet, RulesError};
use super::incoming::IncomingMessage;
use super::losses::Losses;
use super::pending::{Caller, PendingTable};
use super::status::{Counters, EdgeCounters};
use crate::counters::increment;
use crate::lease::via;
use crate::limiter::{LimitReached, ListedRealms, Permit, RealmLimiter};
use crate::{PendingRequests, Random};

/// The guard name reported for checks made after the guards.
const ROUTE: &str = "route";

/// The guard name reported when a concurrency limit is reached.
const OVERLOAD: &str = "overload";

/// The number of decisions buffered for a slow subscriber.
const DECISION_BUFFER: usize = 1_024;

/// A gateway without connections or a clock, for tests, fuzzing and simulation.
/// [`EdgeGateway`](super::EdgeGateway) runs one on real connections.
///
/// To handle a message:
///
/// 1. Call [`receive`](Self::receive), and [`PendingCheck::run`] while the result is
///    [`Action::AwaitGuard`].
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
    realm: RealmName,
    pub(super) limits: EdgeLimits,
    pub(super) timeout: Duration,
    include_inbound_envelope: bool,
    random: Arc<dyn Random>,
    guards: RwLock<Arc<GuardSet>>,
    facade_policy: Arc<FacadePolicy>,
    pub(super) listed: ListedRealms,
    /// Limits the messages that wait for an asynchronous guard.
    waiting: RealmLimiter,
    pub(super) in_flight: RealmLimiter,
    pub(super) pending: Mutex<PendingTable>,
    pub(super) counters: Counters,
    /// This realm's outgoing requests and watches.
    pub(super) pending_requests: Option<PendingRequests>,
    /// Created on first use, because the channel allocates its whole buffer.
    decisions: OnceLock<broadcast::Sender<Arc<DecisionRecord>>>,
    losses: Losses,
}

/// The action to take for one incoming message.
///
/// Whatever the input, the gateway publishes only to the local bus or to the mailbox of the realm
/// that the message names as its sender.
#[derive(Debug)]
#[must_use]
#[expect(clippy::exhaustive_enums, reason = "callers handle every case")]
pub enum Action<'a> {
    /// Do nothing: the message was dropped.
    Drop(DroppedMessage),
    /// Send this error reply: the request was refused.
    Reject(OutgoingReply),
    /// Send `MX.EDGE.OUTCOME_UNKNOWN` for a duplicate request, but only once the reply to its first
    /// copy can no longer be sent. Both copies may have the same `correlationId`, and the caller
    /// uses the first reply that it receives.
    RejectDuplicate {
        /// The error reply.
        reply: OutgoingReply,
        /// The time since the first copy arrived at this gateway or a replica.
        age: Duration,
    },
    /// Forward a request to a component.
    ForwardRequest(LocalRequest<'a>),
    /// Forward an event to the local bus.
    ForwardEvent(LocalEvent<'a>),
    /// Complete one of this realm's own requests.
    CompleteRequest(RemoteReply<'a>),
    /// Run an asynchronous guard with [`PendingCheck::run`].
    AwaitGuard(PendingCheck<'a>),
}

/// A message that was dropped without a reply.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DroppedMessage {
    /// The name of the guard that dropped the message, or `decode` if it could not be decoded, or
    /// `overload` at a concurrency limit, or `route` if it failed a check after the guards.
    pub guard: &'static str,
    /// The reason.
    pub reason: Cow<'static, str>,
}

/// A request to publish on the local bus. It is already registered as pending, so even an immediate
/// reply is matched. Call [`Edge::request_failed`] if publishing fails.
#[derive(Debug)]
#[must_use]
pub struct LocalRequest<'a> {
    /// The ID in the request's reply topic.
    pub id: ReplyId,
    /// The internal request, addressed to `mx/1/<realm>/<toPath>`.
    pub message: Message,
    context: Box<GuardContext<'a>>,
}

/// An event to publish on the local bus. Call [`Edge::event_failed`] if publishing fails.
#[derive(Debug)]
#[must_use]
pub struct LocalEvent<'a> {
    /// The event's body, addressed to `mx/1/<realm>/<toPath>`.
    pub message: Message,
    context: Box<GuardContext<'a>>,
}

/// A message that waits for an [`AsyncGuard`](super::AsyncGuard).
#[derive(Debug)]
#[must_use]
pub struct PendingCheck<'a> {
    context: Box<GuardContext<'a>>,
    permit: Option<Permit>,
}

/// A reply to another realm. Its request counts against the concurrency limits until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct OutgoingReply {
    pub(super) caller: Caller,
    bytes: Bytes,
}

/// The result of [`Edge::handle_reply`].
#[derive(Debug)]
#[must_use]
#[expect(clippy::exhaustive_enums, reason = "callers handle every case")]
#[allow(clippy::large_enum_variant, reason = "destructured immediately")]
pub enum ReplyOutcome {
    /// The reply to send to the calling realm.
    Forward(OutgoingReply),
    /// The request has already completed.
    Late,
    /// The request belongs to another replica or completed long ago.
    Unknown,
}

/// The result of [`Edge::request_failed`]. Both fields are `None` if the request may have been
/// delivered.
#[derive(Debug, Default)]
#[must_use]
#[non_exhaustive]
pub struct RequestFailure<'a> {
    /// The error reply to send.
    pub reply: Option<OutgoingReply>,
    /// The reservations to release so that the request can be retried.
    pub release: Option<PendingRelease<'a>>,
}

/// The state that asynchronous guards stored for a message that was then not delivered, such as an
/// entry in a shared replay store. Releasing these reservations lets the sender retry.
#[derive(Debug)]
#[must_use = "the reservations remain unless `finish` is called"]
pub struct PendingRelease<'a>(Box<GuardContext<'a>>);

/// The routing decision for a message that passed all guards.
enum Route<'a> {
    Request(ReplyId, Message),
    Event(Message),
    Reply(RemoteReply<'a>),
}

type Rejected<'a> = (Box<GuardContext<'a>>, Outcome);

impl Edge {
    /// Creates a gateway that takes IDs and hash keys from `random`.
    ///
    /// # Errors
    /// Fails if the rules or limits are invalid.
    pub fn new(config: EdgeConfig, random: Arc<dyn Random>) -> Result<Self, RulesError> {
        let EdgeConfig {
            realm,
            rules,
            replay,
            limits,
            internal_timeout: timeout,
            include_inbound_envelope,
            facade_policy,
            listed,
        } = config;
        *facade_policy.0.write() = FacadeRules::from(&rules);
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
            facade_policy,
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
            Err(error) => {
                let outcome = guards.undecodable(&error);
                self.broadcast(|| DecisionRecord {
                    time: now.wall,
                    mailbox,
                    message: None,
                    bytes: bytes.len(),
                    outcome: outcome.clone(),
                    trace: Trace::default(),
                });
                return self.dropped(outcome);
            }
        };
        let mut incoming = IncomingMessage::new(decoded, bytes, mailbox, &self.realm);
        incoming.listed =
            incoming.inbound().from_realm.is_some_and(|from| self.listed.contains(from));
        if let Some(pending_requests) = &self.pending_requests {
            incoming.match_request(pending_requests);
        }
        let traced = self.decision_subscribers().is_some();
        let context = Box::new(GuardContext::new(incoming, guards, traced));
        self.advance(context, None, now).unwrap_or_else(|rejected| self.reject(rejected, now))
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
            Ok(body) => OutgoingReply {
                bytes: caller.route.encode_ok(&self.reply_metadata(now), &body).into(),
                caller,
            },
            Err(error) => self.error_reply(caller, &error, now),
        };
        let fits = reply.bytes.len() <= self.limits.max_reply_bytes;
        ReplyOutcome::Forward(if fits { reply } else { self.replace_oversized(reply, now) })
    }

    /// Returns the error to send instead of a reply that is too large for the backbone.
    pub fn replace_oversized(&self, reply: OutgoingReply, now: Now) -> OutgoingReply {
        increment(&self.counters.oversized);
        self.error_reply(
            reply.caller,
            &ErrorBody::from_edge_code(EdgeCode::HandlerError, "reply too large"),
            now,
        )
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
        let (counter, code, message) = match error {
            ErrorKind::NoResponders => (
                &self.counters.no_responders,
                EdgeCode::HandlerError,
                "no responders for this path",
            ),
            ErrorKind::TooLarge => (
                &self.counters.requests_failed,
                EdgeCode::BadRequest,
                "request too large for the local bus",
            ),
            _ if is_undelivered(error) => (
                &self.counters.requests_failed,
                EdgeCode::HandlerError,
                "request rejected by the local bus",
            ),
            _ => return RequestFailure::default(),
        };
        // A request that is no longer pending has had its reply or timeout.
        let Some(caller) = self.pending.lock().remove(request.id) else {
            return RequestFailure::default();
        };
        increment(counter);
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
        if let Some(envelope) = event.context.incoming.envelope()
            && !self.report_to_watch(envelope, undelivered.into())
            && !self.losses.record(envelope, undelivered.into())
        {
            increment(&self.counters.loss_notifications_failed);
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
    #[must_use]
    pub fn take_notices(&self) -> Vec<Message> {
        self.losses.take_notices(&self.realm)
    }

    /// Applies new rules to all later messages. The replay cache and the counters are kept, and so
    /// are the token buckets if the rate limits are unchanged.
    ///
    /// A message that is waiting for an asynchronous guard finishes under the old rules, and its
    /// remaining checks are not included in [`guard_counters`](Self::guard_counters).
    ///
    /// # Errors
    /// Fails if the rules are invalid. The current rules then stay in effect.
    pub fn reload(&self, rules: EdgeRules) -> Result<(), RulesError> {
        let listed: Vec<_> = rules.rate.listed.keys().cloned().collect();
        let mut guards = self.guards.write();
        let facade_rules = FacadeRules::from(&rules);
        *guards = Arc::new(guards.reload(rules)?);
        *self.facade_policy.0.write() = facade_rules;
        self.listed.replace(listed);
        Ok(())
    }

    /// Frees expired guard state and returns the number of entries removed. Call it every few seconds.
    pub fn reclaim(&self, now: Now) -> usize {
        self.guard_set().reclaim(now)
    }

    /// Subscribes to decisions, with a buffer of 1,024. Decisions are traced only while a
    /// subscriber exists.
    #[must_use]
    pub fn decisions(&self) -> DecisionStream {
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

    /// Returns the number of requests in flight, including those whose reply is being sent, and the
    /// number of realms that sent them.
    #[must_use]
    pub fn in_flight(&self) -> (usize, usize) {
        self.in_flight.usage()
    }

    /// Returns the number of messages that wait for an [`AsyncGuard`](super::AsyncGuard).
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.usage().0
    }

    /// Returns the local realm.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        &self.realm
    }

    fn guard_set(&self) -> Arc<GuardSet> {
        Arc::clone(&self.guards.read())
    }

    /// Runs the next chain of guards, and routes the message if that chain was the last.
    fn advance<'a>(
        &self,
        mut context: Box<GuardContext<'a>>,
        permit: Option<Permit>,
        now: Now,
    ) -> Result<Action<'a>, Rejected<'a>> {
        let route = match context.check(now) {
            Ok(true) => self.route(&context.incoming, now),
            Ok(false) => match self.waiting_permit(&context.incoming, permit) {
                Ok(permit) => return Ok(Action::AwaitGuard(PendingCheck { context, permit })),
                Err(_) => {
                    Err(self.overloaded(&context.incoming, "too many messages await a guard"))
                }
            },
            Err(outcome) => Err(outcome),
        };
        let route = match route {
            Ok(route) => route,
            Err(outcome) => return Err((context, outcome)),
        };
        self.record_decision(&context, &Outcome::Pass, now);
        Ok(match route {
            Route::Request(id, message) => {
                Action::ForwardRequest(LocalRequest { id, message, context })
            }
            Route::Event(message) => Action::ForwardEvent(LocalEvent { message, context }),
            Route::Reply(reply) => Action::CompleteRequest(reply),
        })
    }

    /// Acquires a permit to wait for an asynchronous guard, unless the message already holds one.
    /// An awaited reply needs none, since it may not name its realm.
    fn waiting_permit(
        &self,
        incoming: &IncomingMessage<'_>,
        held: Option<Permit>,
    ) -> Result<Option<Permit>, LimitReached> {
        let inbound = incoming.inbound();
        if held.is_some() || inbound.awaited {
            return Ok(held);
        }
        let sender = inbound.from_realm.and_then(|realm| realm.parse().ok());
        self.waiting.try_acquire(sender.as_ref().unwrap_or(&self.realm)).map(Some)
    }

    fn route<'a>(&self, incoming: &IncomingMessage<'a>, now: Now) -> Result<Route<'a>, Outcome> {
        let drop_with = |reason| self.unroutable(incoming, Refusal::silent(reason));
        let bad_request = |reason| {
            self.unroutable(incoming, Refusal::with_reply(EdgeCode::BadRequest.as_str(), reason))
        };
        let Some(envelope) = incoming.envelope().filter(|envelope| !envelope.kind.is_reply())
        else {
            let reply =
                incoming.to_reply().ok_or_else(|| drop_with("reply without correlationId"))?;
            increment(&self.counters.replies_received);
            return Ok(Route::Reply(reply));
        };
        let path = &envelope.to.path;
        let subject =
            || Topic::internal(&self.realm, path).map_err(|_| bad_request("path too long"));
        if envelope.kind == MsgType::Evt {
            if path.plane() != Plane::Emits {
                return Err(drop_with("event sent to a command path"));
            }
            let body = envelope.body.as_ref().map_or(RawJson::NULL, without_mx);
            let message = Message::new(subject()?, body.as_str().to_owned());
            return Ok(Route::Event(via::mark(message, envelope)));
        }

        let route = self.reply_route(envelope, incoming.profile()).map_err(drop_with)?;
        if path.plane() != Plane::Accepts {
            return Err(bad_request("command sent to an event path"));
        }
        let subject = subject()?;
        let permit =
            self.in_flight.try_acquire(route.realm()).map_err(|reached| match reached {
                LimitReached::Realm(_) => {
                    self.overloaded(incoming, "too many requests from this realm")
                }
                LimitReached::Total(_) => self.overloaded(incoming, "too many requests in flight"),
            })?;
        let id = self.random.reply_id();
        let reply_to = Topic::internal_reply(&self.realm, id);
        let correlation_id = route.correlation_id().to_owned();
        let mut request =
            InternalRequest::from_envelope(envelope, incoming.profile(), correlation_id, reply_to);
        if let Some(mx) = &mut request.mx {
            mx.authenticated = incoming.inbound().authenticated;
        }
        if self.include_inbound_envelope {
            request.envelope = RawJson::from_slice(incoming.bytes(), self.limits.max_bytes).ok();
        }
        increment(&self.counters.requests_forwarded);
        let received = now.monotonic;
        let caller = Caller { route, mailbox: incoming.mailbox(), received, _permit: Some(permit) };
        self.pending.lock().insert(id, caller, received.saturating_add(self.timeout));
        Ok(Route::Request(id, Message::new(subject, request.encode())))
    }

    /// Returns the route for a reply. A reply can go only to the realm that sent the request,
    /// regardless of what the guards decided.
    fn reply_route(
        &self,
        envelope: &Envelope<'_>,
        profile: Profile,
    ) -> Result<ReplyRoute, &'static str> {
        let ids = [&envelope.msg_id, &envelope.correlation_id, &envelope.trace_id];
        if ids.into_iter().flatten().any(|id| id.len() > self.limits.max_id_bytes) {
            return Err("ID too long");
        }
        let route = ReplyRoute::for_request(envelope, profile);
        route.filter(|route| envelope.from.realm == *route.realm()).ok_or("no reply address")
    }

    fn unroutable(&self, incoming: &IncomingMessage<'_>, refusal: Refusal) -> Outcome {
        increment(&self.counters.unroutable);
        Outcome::from_refusal(ROUTE, refusal, incoming.inbound().kind)
    }

    fn overloaded(&self, incoming: &IncomingMessage<'_>, reason: &'static str) -> Outcome {
        increment(&self.counters.overloaded);
        let refusal = Refusal::with_reply(EdgeCode::RateLimited.as_str(), reason);
        Outcome::from_refusal(OVERLOAD, refusal, incoming.inbound().kind)
    }

    /// Drops a refused message or builds its error reply.
    fn reject<'a>(&self, (mut context, outcome): Rejected<'_>, now: Now) -> Action<'a> {
        context.release_sync();
        self.record_decision(&context, &outcome, now);
        let incoming = &context.incoming;
        let nack = |code: &str, message: &str| {
            let route = self.reply_route(incoming.envelope()?, incoming.profile()).ok()?;
            increment(&self.counters.nacked);
            let (mailbox, received) = (incoming.mailbox(), now.monotonic);
            let caller = Caller { route, mailbox, received, _permit: None };
            Some(self.error_reply(caller, &ErrorBody::new(code, message), now))
        };
        match (&outcome, incoming.envelope()) {
            (Outcome::Nack { code, message, .. }, _) => {
                if let Some(reply) = nack(code, message) {
                    return Action::Reject(reply);
                }
            }
            (Outcome::Drop { guard, .. }, Some(request)) if request.kind.expects_reply() => {
                let message = "duplicate request; its first copy may have been handled";
                if let Some(age) = context.duplicate_age(guard, now)
                    && let Some(reply) = nack(EdgeCode::OutcomeUnknown.as_str(), message)
                {
                    return Action::RejectDuplicate { reply, age };
                }
            }
            (Outcome::Drop { guard, .. }, Some(event)) if event.kind == MsgType::Evt => {
                // A rate-limited event is lost. One refused by a replay guard, or by overload before
                // that guard, may be a duplicate. Events refused by other guards were never valid for
                // the sink.
                let at_least = u64::from(*guard == "rate");
                if !self.report_to_watch(event, at_least)
                    && matches!(*guard, "rate" | OVERLOAD | "replay" | "shared-replay")
                    && !(context.is_allowed(now) && self.losses.record(event, at_least))
                {
                    increment(&self.counters.loss_notifications_failed);
                }
            }
            _ => {}
        }
        self.dropped(outcome)
    }

    fn report_to_watch(&self, event: &Envelope<'_>, at_least: u64) -> bool {
        let (realm, sink) = (event.from.realm.as_str(), event.to.path.as_str());
        self.pending_requests
            .as_ref()
            .is_some_and(|requests| requests.report_loss(realm, sink, at_least))
    }

    fn dropped<'a>(&self, outcome: Outcome) -> Action<'a> {
        increment(&self.counters.dropped);
        Action::Drop(match outcome {
            Outcome::Drop { guard, reason } => DroppedMessage { guard, reason },
            Outcome::Nack { guard, message, .. } => DroppedMessage { guard, reason: message },
            Outcome::Pass => DroppedMessage { guard: ROUTE, reason: "no route".into() },
        })
    }

    fn error_reply(&self, caller: Caller, error: &ErrorBody<'_>, now: Now) -> OutgoingReply {
        OutgoingReply {
            bytes: caller.route.encode_error(&self.reply_metadata(now), error).into(),
            caller,
        }
    }

    fn reply_metadata(&self, now: Now) -> ReplyMetadata {
        ReplyMetadata::new(
            self.random.id(),
            u64::try_from(now.wall.as_millis()).unwrap_or_default(),
        )
    }

    fn decision_subscribers(&self) -> Option<&broadcast::Sender<Arc<DecisionRecord>>> {
        self.decisions.get().filter(|sender| sender.receiver_count() > 0)
    }

    fn record_decision(&self, context: &GuardContext<'_>, outcome: &Outcome, now: Now) {
        let Some(trace) = &context.trace else { return };
        self.broadcast(|| DecisionRecord {
            time: now.wall,
            mailbox: context.incoming.mailbox(),
            message: Some(MessageSummary::new(&context.incoming)),
            bytes: context.incoming.bytes().len(),
            outcome: outcome.clone(),
            trace: trace.clone(),
        });
    }

    fn broadcast(&self, record: impl FnOnce() -> DecisionRecord) {
        if let Some(sender) = self.decision_subscribers() {
            // Fails only if the last subscriber has just been dropped.
            let _ = sender.send(Arc::new(record()));
        }
    }
}

/// Returns whether a publish that failed with `kind` certainly reached no subscriber.
fn is_undelivered(kind: ErrorKind) -> bool {
    use ErrorKind::{Closed, Denied, Full, Invalid, NoResponders, NotFound, TooLarge, Unsupported};
    matches!(
        kind,
        NoResponders | Denied | TooLarge | Closed | Unsupported | Invalid | NotFound | Full
    )
}

impl Action<'_> {
    /// Returns the envelope if this is an event that has passed the guards or is still waiting for
    /// one.
    pub(super) fn event(&self) -> Option<&Envelope<'_>> {
        let (Self::ForwardEvent(LocalEvent { context, .. })
        | Self::AwaitGuard(PendingCheck { context, .. })) = self
        else {
            return None;
        };
        context.incoming.envelope().filter(|envelope| envelope.kind == MsgType::Evt)
    }
}

impl<'a> PendingCheck<'a> {
    /// Runs the asynchronous guard and the guards after it. If the message is refused, all of its
    /// reservations are released before this returns.
    pub async fn run(self, edge: &Edge, clock: &dyn Clock) -> Action<'a> {
        let Self { mut context, permit } = self;
        let (mut context, outcome) = match context.check_async(Now::from_clock(clock)).await {
            Ok(()) => match edge.advance(context, permit, Now::from_clock(clock)) {
                Ok(action) => return action,
                Err(rejected) => rejected,
            },
            Err(outcome) => (context, outcome),
        };
        context.release().await;
        edge.reject((context, outcome), Now::from_clock(clock))
    }
}

impl<'a> PendingRelease<'a> {
    fn new(mut context: Box<GuardContext<'a>>) -> Self {
        context.release_sync();
        Self(context)
    }

    /// Releases the reservations.
    pub async fn finish(mut self) {
        self.0.release().await;
    }
}

impl ReplyOutcome {
    /// Returns the reply to send, if any.
    #[must_use]
    pub fn into_reply(self) -> Option<OutgoingReply> {
        match self {
            Self::Forward(reply) => Some(reply),
            Self::Late | Self::Unknown => None,
        }
    }
}

impl OutgoingReply {
    /// Returns the destination, which is the realm that sent the request.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        self.caller.route.realm()
    }

    /// Returns the kind of mailbox to use, which is the kind that received the request.
    #[must_use]
    pub fn mailbox(&self) -> MailboxKind {
        self.caller.mailbox
    }

    /// Returns the reply, encoded in the profile of the request.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the message to publish on the backbone.
    #[must_use]
    pub fn message(&self) -> Message {
        Message::new(self.mailbox().subject(self.realm()), self.bytes.clone())
    }
}
