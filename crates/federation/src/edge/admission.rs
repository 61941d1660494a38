//! Takes a message through the guards, and then routes or rejects it.

use mesh_core::guard::{Now, Outcome, Refusal};
use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{
    EdgeCode, Envelope, ErrorBody, InternalRequest, MsgType, Plane, Profile, RemoteReply, ReplyId,
    ReplyRoute, Topic, without_mx,
};
use mesh_core::port::Clock;
use mesh_core::subject::Subject;

use super::action::{
    Action, DropCause, DroppedMessage, LocalEvent, LocalRequest, OutgoingReply, PendingCheck,
};
use super::decisions::{DecisionRecord, MessageSummary};
use super::engine::Edge;
use super::guard_set::{GuardContext, GuardSet, Progress};
use super::incoming::IncomingMessage;
use super::pending::Caller;
use crate::counters::increment;
use crate::lease::via;
use crate::limiter::{LimitReached, Permit};
use crate::remote::is_watch_path;

/// The guard name reported for checks made after the guards.
const ROUTE: &str = "route";

/// The guard name reported when a concurrency limit is reached.
pub(super) const OVERLOAD: &str = "overload";

/// The routing decision for a message that passed all guards.
enum Route<'a> {
    Request(ReplyId, Message),
    Event(Message),
    Reply(RemoteReply<'a>),
}

/// A refused message, which may still hold reservations.
pub(super) struct Rejected<'a> {
    context: Box<GuardContext<'a>>,
    outcome: Outcome,
}

impl<'a> PendingCheck<'a> {
    /// Runs the asynchronous guard and the guards after it. If the message is refused, all of its
    /// reservations are released before this returns.
    pub async fn run(self, edge: &Edge, clock: &dyn Clock) -> Action<'a> {
        let Self { mut context, permit } = self;
        // The clock is read again after each wait, since a guard may take seconds.
        let now = || Now::from_clock(clock);
        let mut rejected = match context.check_async(now()).await {
            Ok(()) => match edge.advance(context, permit, now()) {
                Ok(action) => return action,
                Err(rejected) => rejected,
            },
            Err(outcome) => Rejected { context, outcome },
        };
        // Release before replying, or an immediate retry could be taken for a duplicate.
        rejected.context.release().await;
        edge.reject(rejected, now())
    }
}

impl Edge {
    /// Runs the next chain of guards, and routes the message if that chain was the last. `permit` is
    /// the one with which the message has already waited for an asynchronous guard.
    pub(super) fn advance<'a>(
        &self,
        mut context: Box<GuardContext<'a>>,
        permit: Option<Permit>,
        now: Now,
    ) -> Result<Action<'a>, Rejected<'a>> {
        let outcome = match context.check(now) {
            Ok(Progress::Passed) => match self.route(&context.incoming, now) {
                Ok(route) => return Ok(self.accept(context, route, now)),
                Err(outcome) => outcome,
            },
            Ok(Progress::AwaitsGuard) => match self.waiting_permit(&context.incoming, permit) {
                Ok(permit) => return Ok(Action::AwaitGuard(PendingCheck { context, permit })),
                Err(_) => self.overloaded(&context.incoming, "too many messages await a guard"),
            },
            Err(outcome) => outcome,
        };
        Err(Rejected { context, outcome })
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

    fn accept<'a>(&self, context: Box<GuardContext<'a>>, route: Route<'a>, now: Now) -> Action<'a> {
        self.record_decision(&context, &Outcome::Pass, now);
        // The context goes with the message, so that a failed publish can release its reservations.
        match route {
            Route::Request(id, message) => {
                Action::ForwardRequest(LocalRequest { id, message, context })
            }
            Route::Event(message) => Action::ForwardEvent(LocalEvent { message, context }),
            Route::Reply(reply) => Action::CompleteRequest(reply),
        }
    }

    fn route<'a>(&self, incoming: &IncomingMessage<'a>, now: Now) -> Result<Route<'a>, Outcome> {
        match incoming.envelope() {
            Some(event) if event.kind == MsgType::Evt => self.route_event(incoming, event),
            Some(request) if !request.kind.is_reply() => self.route_request(incoming, request, now),
            // A legacy reply has no envelope.
            _ => self.route_reply(incoming),
        }
    }

    fn route_reply<'a>(&self, incoming: &IncomingMessage<'a>) -> Result<Route<'a>, Outcome> {
        let Some(reply) = incoming.to_reply() else {
            return Err(self.unroutable(incoming, Refusal::silent("reply without correlationId")));
        };
        increment(&self.counters.replies_received);
        Ok(Route::Reply(reply))
    }

    fn route_event<'a>(
        &self,
        incoming: &IncomingMessage<'_>,
        event: &Envelope<'_>,
    ) -> Result<Route<'a>, Outcome> {
        if event.to.path.plane() != Plane::Emits {
            return Err(self.unroutable(incoming, Refusal::silent("event sent to a command path")));
        }
        if self.losses.is_abandoned(event) {
            let refusal = Refusal::silent("event already reported as missed");
            return Err(Outcome::from_refusal(ROUTE, refusal, incoming.inbound().kind));
        }
        let subject = self.local_subject(incoming, event)?;
        // Components trust `_mx`, so another realm must not supply it.
        let body = event.body.as_ref().map_or(RawJson::NULL, without_mx);
        let message = Message::new(subject, body.as_str().to_owned());
        Ok(Route::Event(via::mark(message, event)))
    }

    /// Makes the request pending, and returns the message for its component.
    fn route_request<'a>(
        &self,
        incoming: &IncomingMessage<'_>,
        request: &Envelope<'_>,
        now: Now,
    ) -> Result<Route<'a>, Outcome> {
        let route = self
            .reply_route(request, incoming.profile())
            .map_err(|reason| self.unroutable(incoming, Refusal::silent(reason)))?;
        if request.to.path.plane() != Plane::Accepts {
            return Err(self.bad_request(incoming, "command sent to an event path"));
        }
        let subject = self.local_subject(incoming, request)?;
        let permit = self.in_flight_permit(incoming, &route)?;

        // Nothing below can fail, so a pending request is always handed to the caller.
        let id = self.random.reply_id();
        let payload = self.encode_request(incoming, request, &route, id);
        increment(&self.counters.requests_forwarded);
        let received = now.monotonic;
        let caller = Caller { route, mailbox: incoming.mailbox(), received, _permit: Some(permit) };
        self.pending.lock().insert(id, caller, received.saturating_add(self.timeout));
        Ok(Route::Request(id, Message::new(subject, payload)))
    }

    /// Returns the subject of the envelope's destination on the local bus.
    fn local_subject(
        &self,
        incoming: &IncomingMessage<'_>,
        envelope: &Envelope<'_>,
    ) -> Result<Subject, Outcome> {
        Topic::internal(&self.realm, &envelope.to.path)
            .map_err(|_| self.bad_request(incoming, "path too long"))
    }

    fn in_flight_permit(
        &self,
        incoming: &IncomingMessage<'_>,
        route: &ReplyRoute,
    ) -> Result<Permit, Outcome> {
        self.in_flight.try_acquire(route.realm()).map_err(|reached| {
            let reason = match reached {
                LimitReached::Realm(_) => "too many requests from this realm",
                LimitReached::Total(_) => "too many requests in flight",
            };
            self.overloaded(incoming, reason)
        })
    }

    /// Encodes the internal request, which asks the component to reply on the topic `id`.
    fn encode_request(
        &self,
        incoming: &IncomingMessage<'_>,
        envelope: &Envelope<'_>,
        route: &ReplyRoute,
        id: ReplyId,
    ) -> Vec<u8> {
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
        request.encode()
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

    fn bad_request(&self, incoming: &IncomingMessage<'_>, reason: &'static str) -> Outcome {
        self.unroutable(incoming, Refusal::with_reply(EdgeCode::BadRequest.as_str(), reason))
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

    /// Drops a refused message or builds its error reply. The caller must have released the
    /// reservations of asynchronous guards.
    pub(super) fn reject<'a>(&self, rejected: Rejected<'_>, now: Now) -> Action<'a> {
        let Rejected { mut context, outcome } = rejected;
        context.release_sync();
        self.record_decision(&context, &outcome, now);

        let reply = match (&outcome, context.incoming.envelope()) {
            (Outcome::Nack { code, message, .. }, _) => {
                self.nack(&context.incoming, code, message, now).map(Action::Reject)
            }
            (Outcome::Drop { guard, .. }, Some(request)) if request.kind.expects_reply() => {
                self.reject_duplicate(&context, guard, now)
            }
            (Outcome::Drop { guard, .. }, Some(event)) if event.kind == MsgType::Evt => {
                self.report_dropped_event(&context, event, guard, now);
                None
            }
            _ => None,
        };
        reply.unwrap_or_else(|| self.dropped(&context.guards, outcome))
    }

    /// Builds the error reply to a request that was not forwarded, if it has a valid reply address.
    fn nack(
        &self,
        incoming: &IncomingMessage<'_>,
        code: &str,
        message: &str,
        now: Now,
    ) -> Option<OutgoingReply> {
        let route = self.reply_route(incoming.envelope()?, incoming.profile()).ok()?;
        increment(&self.counters.nacked);
        let caller =
            Caller { route, mailbox: incoming.mailbox(), received: now.monotonic, _permit: None };
        Some(self.error_reply(caller, &ErrorBody::new(code, message), now))
    }

    /// Returns the delayed reply if `guard` dropped the request as a duplicate.
    fn reject_duplicate<'a>(
        &self,
        context: &GuardContext<'_>,
        guard: &str,
        now: Now,
    ) -> Option<Action<'a>> {
        let age = context.duplicate_age(guard, now)?;
        let message = "duplicate request; its first copy may have been handled";
        let reply =
            self.nack(&context.incoming, EdgeCode::OutcomeUnknown.as_str(), message, now)?;
        Some(Action::RejectDuplicate { reply, age })
    }

    /// Tells the watch or sink of an event that `guard` dropped it.
    fn report_dropped_event(
        &self,
        context: &GuardContext<'_>,
        event: &Envelope<'_>,
        guard: &str,
        now: Now,
    ) {
        let at_least = match context.guards.cause(guard) {
            // A resent event is counted once.
            DropCause::RateLimited => {
                let is_new = !self.losses.is_abandoned(event);
                self.losses.abandon(event);
                u64::from(is_new)
            }
            DropCause::PossibleDuplicate => {
                self.losses.abandon(event);
                0
            }
            // Abandoning the event would refuse its first copy too.
            DropCause::LocalDuplicate => 0,
            // Only a watch has asked for such an event. It was never valid for another sink.
            DropCause::Invalid | DropCause::Denied => {
                self.report_to_watch(event, 0);
                return;
            }
        };
        if self.report_to_watch(event, at_least) {
            return;
        }
        // The policy has not seen this event, and a notice must not reach a sink that it closes.
        // The sink of a watch on another replica is exempt from the policy.
        let is_open = is_watch_path(&event.to.path) || context.is_allowed(now);
        let is_recorded = is_open && self.losses.record(event, at_least);
        if !is_recorded {
            increment(&self.counters.loss_notifications_failed);
        }
    }

    pub(super) fn dropped<'a>(&self, guards: &GuardSet, outcome: Outcome) -> Action<'a> {
        increment(&self.counters.dropped);
        let (guard, reason) = match outcome {
            Outcome::Drop { guard, reason } => (guard, reason),
            Outcome::Nack { guard, message, .. } => (guard, message),
            Outcome::Pass => (ROUTE, "no route".into()),
        };
        Action::Drop(DroppedMessage { guard, reason, cause: guards.cause(guard) })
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
}
