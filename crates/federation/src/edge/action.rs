//! What [`Edge`](super::Edge) asks its caller to do.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use mesh_core::message::Message;
use mesh_core::mx::{Envelope, MailboxKind, MsgType, RemoteReply, ReplyId};
use mesh_core::name::RealmName;

use super::guard_set::GuardContext;
use super::pending::Caller;
use crate::limiter::Permit;

/// The action to take for one incoming message.
///
/// Whatever the input, the gateway publishes only to the local bus or to the mailbox of the realm
/// that the message names as its sender.
#[derive(Debug)]
#[must_use]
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
    /// The guard that dropped the message, as in [`DecisionRecord`](super::DecisionRecord).
    pub guard: &'static str,
    /// The reason.
    pub reason: Cow<'static, str>,
    pub(super) cause: DropCause,
}

/// Why a message was dropped, as far as that matters to the sink of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DropCause {
    /// The message was never valid for this realm.
    Invalid,
    /// This gateway has received it before. The first copy may still await a guard.
    LocalDuplicate,
    /// It was in the shared replay store, or the gateway had no capacity to find that out.
    PossibleDuplicate,
    /// It was above the sender's quota.
    RateLimited,
    /// A guard after the rate limit denied it. That guard may exempt watched events.
    Denied,
}

/// A request to publish on the local bus. It is already registered as pending, so even an immediate
/// reply is matched. Call [`Edge::request_failed`](super::Edge::request_failed) if publishing
/// fails.
#[derive(Debug)]
#[must_use]
pub struct LocalRequest<'a> {
    /// The ID in the request's reply topic.
    pub id: ReplyId,
    /// The internal request, addressed to `mx/1/<realm>/<toPath>`.
    pub message: Message,
    pub(super) context: Box<GuardContext<'a>>,
}

/// An event to publish on the local bus. Call [`Edge::event_failed`](super::Edge::event_failed) if
/// publishing fails.
#[derive(Debug)]
#[must_use]
pub struct LocalEvent<'a> {
    /// The event's body, addressed to `mx/1/<realm>/<toPath>`.
    pub message: Message,
    pub(super) context: Box<GuardContext<'a>>,
}

/// A message that waits for an [`AsyncGuard`](super::AsyncGuard).
#[derive(Debug)]
#[must_use]
pub struct PendingCheck<'a> {
    pub(super) context: Box<GuardContext<'a>>,
    /// Counts the message against `max_waiting`. An awaited reply has none.
    pub(super) permit: Option<Permit>,
}

/// A reply to another realm. Its request counts against the concurrency limits until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct OutgoingReply {
    pub(super) caller: Caller,
    pub(super) bytes: Bytes,
}

/// The result of [`Edge::handle_reply`](super::Edge::handle_reply).
#[derive(Debug)]
#[must_use]
#[allow(clippy::large_enum_variant, reason = "destructured immediately")]
pub enum ReplyOutcome {
    /// The reply to send to the calling realm.
    Forward(OutgoingReply),
    /// The request has already completed.
    Late,
    /// The request belongs to another replica or completed long ago.
    Unknown,
}

/// The result of [`Edge::request_failed`](super::Edge::request_failed). Both fields are `None` if
/// the request may have been delivered.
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

impl<'a> PendingRelease<'a> {
    pub(super) fn new(mut context: Box<GuardContext<'a>>) -> Self {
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
