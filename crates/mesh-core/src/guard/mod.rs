#![doc = include_str!("README.md")]

mod builder;
mod chain;
mod counters;
mod decision;
mod hash;
mod rate;
mod replay;
mod stateless;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::mx::{Envelope, MsgType, MxPath, MxRealm, Profile, ReplyEnvelopeLegacy};
use crate::port::Clock;
use crate::time::Timestamp;

pub use builder::{ChainBuilder, GuardConfig};
pub use chain::{GuardChain, Reservations};
pub use counters::{ChainCounters, GuardCounters};
pub use decision::{Decision, Outcome, Step, StepResult, Trace};
pub use hash::HashSecret;
pub use rate::{Quota, RateLimitGuard, RateLimits};
pub use replay::{ReplayGuard, ReplayLimits, ReplayUsage};
pub use stateless::{
    DestinationGuard, ExpiryGuard, Policy, PolicyDecision, PolicyGuard, PrefixDeny, RelayGuard,
};

/// One check in a [`GuardChain`].
///
/// An implementation must:
/// - not block or perform I/O;
/// - keep its memory bounded for any input;
/// - use the time that is passed in;
/// - return [`GuardResult::Reserved`] if it records the message, and undo that in
///   [`release`](Self::release), so that a message rejected by a later guard can be retried;
/// - behave the same in enforcing and shadow mode.
pub trait Guard: Send + Sync + fmt::Debug {
    /// Returns the name used in decisions, traces and counters. It must be unique within a chain.
    fn name(&self) -> &'static str;

    /// Returns the stage, which determines the guard's position in the chain.
    ///
    /// Use [`Stage::Policy`] for a guard that restricts paths. A gateway asks only the guards of that
    /// stage whether another realm may watch an event.
    fn stage(&self) -> Stage;

    /// Checks a message.
    fn check(&self, inbound: &Inbound<'_>, now: Now) -> GuardResult;

    /// Undoes a reservation. Called at most once per reservation, with the same message.
    fn release(&self, inbound: &Inbound<'_>, reservation: Reservation) {
        let _ = (inbound, reservation);
    }

    /// Frees entries that have expired at `now` and returns their number. Called periodically.
    fn reclaim(&self, now: Now) -> usize {
        let _ = now;
        0
    }

    /// Returns guard-specific metrics, such as table sizes and rejections by reason.
    fn metrics(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}

impl<G: Guard + ?Sized> Guard for Arc<G> {
    fn name(&self) -> &'static str {
        (**self).name()
    }

    fn stage(&self) -> Stage {
        (**self).stage()
    }

    fn check(&self, inbound: &Inbound<'_>, now: Now) -> GuardResult {
        (**self).check(inbound, now)
    }

    fn release(&self, inbound: &Inbound<'_>, reservation: Reservation) {
        (**self).release(inbound, reservation);
    }

    fn reclaim(&self, now: Now) -> usize {
        (**self).reclaim(now)
    }

    fn metrics(&self) -> Vec<(&'static str, u64)> {
        (**self).metrics()
    }
}

/// The result of [`Guard::check`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum GuardResult {
    /// The guard accepted the message.
    Pass,
    /// The guard accepted and recorded the message. If a later guard rejects the message, the chain
    /// passes this reservation to [`Guard::release`] to undo the record.
    Reserved(Reservation),
    /// The guard rejected the message.
    Refuse(Refusal),
}

/// An opaque handle for the state that a guard recorded for a message, such as its ID. The guard
/// uses it to undo the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reservation(u64);

impl Reservation {
    /// Creates a handle.
    #[must_use]
    pub const fn new(id: u64) -> Self {
        Self(id)
    }

    /// Returns the guard-defined ID.
    #[must_use]
    pub const fn id(self) -> u64 {
        self.0
    }
}

/// The reason for a rejection, with an error code if the sender should receive a reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    reason: Cow<'static, str>,
    code: Option<&'static str>,
}

impl Refusal {
    /// Rejects without a reply. Use this for forged, misdirected or expired messages.
    #[must_use]
    pub fn silent(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { reason: reason.into(), code: None }
    }

    /// Rejects with an error reply if the message is a request.
    #[must_use]
    pub fn with_reply(code: &'static str, message: impl Into<Cow<'static, str>>) -> Self {
        Self { reason: message.into(), code: Some(code) }
    }

    /// Returns the reason, which may be sent to the sender.
    #[must_use]
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Returns the error code, or `None` for a silent rejection.
    #[must_use]
    pub const fn code(&self) -> Option<&'static str> {
        self.code
    }

    fn into_reason(self) -> Cow<'static, str> {
        self.reason
    }
}

/// A borrowed, profile-independent view of an envelope from another realm.
///
/// The fields are untrusted. [`from_realm`](Self::from_realm) is only a claim unless
/// [`authenticated`](Self::authenticated) is set or the backbone authenticates it.
///
/// ```
/// use mesh_core::guard::Inbound;
/// use mesh_core::mx::MsgType;
///
/// let mut inbound = Inbound::new(MsgType::Cmd);
/// inbound.from_realm = Some("acme.com");
/// inbound.to_path = Some("mail.accepts.send");
/// inbound.msg_id = Some("m-1");
/// assert!(inbound.kind.expects_reply());
/// assert!(inbound.path().is_some_and(|path| path.component_path() == "mail"));
/// assert!(inbound.sender().is_some_and(|realm| realm.as_str() == "acme.com"));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inbound<'a> {
    /// The message type.
    pub kind: MsgType,
    /// The profile name, such as `mxenv1`. Empty if unknown.
    pub profile: &'a str,
    /// The text of [`sender`](Self::sender).
    pub from_realm: Option<&'a str>,
    /// The destination realm.
    pub to_realm: Option<&'a str>,
    /// The text of [`path`](Self::path), in the form used for routing.
    pub to_path: Option<&'a str>,
    /// The realm that should receive the reply.
    pub reply_to_realm: Option<&'a str>,
    /// The message ID.
    pub msg_id: Option<&'a str>,
    /// The ID that correlates a reply with its request.
    pub correlation_id: Option<&'a str>,
    /// A string that identifies the principal on whose behalf the message was sent (protocol §8).
    pub principal_key: Option<&'a str>,
    /// The send time by the sender's clock.
    pub timestamp: Option<Timestamp>,
    /// The lifetime after [`timestamp`](Self::timestamp), in milliseconds. Not a hop count.
    pub ttl_ms: Option<u64>,
    /// The size of the encoded envelope.
    pub encoded_bytes: usize,
    /// Whether a security guard has authenticated [`from_realm`](Self::from_realm).
    pub authenticated: bool,
    /// Set by the gateway for the first reply to a pending request. Such replies bypass rate
    /// limiting and replay protection, since there can be no more of them than this realm has sent
    /// requests.
    pub awaited: bool,
    /// Set by the gateway for an event or notice that is addressed to an active watch and comes from
    /// the watched realm. A gateway exempts these and all replies from its policy. A custom guard
    /// that denies by default must allow both itself. With replicas, only the guards of [`Stage::Rate`]
    /// and later stages can rely on this field.
    pub watched: bool,
}

impl Inbound<'_> {
    /// Creates a view with all optional fields unset.
    #[must_use]
    pub const fn new(kind: MsgType) -> Self {
        Self {
            kind,
            profile: "",
            from_realm: None,
            to_realm: None,
            to_path: None,
            reply_to_realm: None,
            msg_id: None,
            correlation_id: None,
            principal_key: None,
            timestamp: None,
            ttl_ms: None,
            encoded_bytes: 0,
            authenticated: false,
            awaited: false,
            watched: false,
        }
    }
}

impl<'a> Inbound<'a> {
    /// Creates a view of `envelope`. Compute the `principal_key` argument with
    /// [`principal_key`](crate::mx::principal_key).
    #[must_use]
    pub fn from_envelope(
        envelope: &'a Envelope<'_>,
        profile: Profile,
        principal_key: Option<&'a str>,
        encoded_bytes: usize,
    ) -> Self {
        Self {
            kind: envelope.kind,
            profile: profile.name(),
            from_realm: Some(envelope.from.realm.as_str()),
            to_realm: Some(envelope.to.realm.as_str()),
            to_path: Some(envelope.to.path.as_str()),
            reply_to_realm: envelope.reply_to.as_ref().map(|reply| reply.realm.as_str()),
            msg_id: envelope.msg_id.as_deref(),
            correlation_id: envelope.correlation_id.as_deref(),
            principal_key,
            timestamp: envelope.timestamp.map(to_timestamp),
            ttl_ms: envelope.ttl_ms,
            encoded_bytes,
            authenticated: false,
            awaited: false,
            watched: false,
        }
    }

    /// Creates a view of a legacy reply, which has no destination realm or path.
    #[must_use]
    pub fn from_legacy_reply(reply: &'a ReplyEnvelopeLegacy<'_>, encoded_bytes: usize) -> Self {
        Self {
            profile: Profile::Matrix3.name(),
            from_realm: reply.from_realm.as_ref().map(AsRef::as_ref),
            correlation_id: Some(&reply.correlation_id),
            timestamp: reply.timestamp.map(to_timestamp),
            encoded_bytes,
            ..Self::new(if reply.ok { MsgType::Result } else { MsgType::Nack })
        }
    }

    /// Returns the destination path, or `None` for a legacy reply, which has none.
    ///
    /// Compare its parts instead of its text: `eu/billing.accepts.pay` also reaches a component
    /// named `billing`, under the mount `eu`.
    #[must_use]
    pub fn path(&self) -> Option<MxPath<'a>> {
        MxPath::new(self.to_path?).ok()
    }

    /// Returns the realm that the message claims to come from. Some legacy replies omit it.
    #[must_use]
    pub fn sender(&self) -> Option<MxRealm<'a>> {
        MxRealm::new(self.from_realm?).ok()
    }

    /// Returns the ID used for replay detection: `msgId`, or else `correlationId` (protocol §8).
    #[must_use]
    pub fn replay_id(&self) -> Option<ReplayId<'a>> {
        let present = |id: &&str| !id.is_empty();
        match (self.msg_id.filter(present), self.correlation_id.filter(present)) {
            (Some(id), _) => Some(ReplayId::Message(id)),
            (None, Some(id)) if self.kind.is_reply() => Some(ReplayId::Reply(id)),
            (None, Some(id)) => Some(ReplayId::Message(id)),
            (None, None) => None,
        }
    }
}

/// An ID used for replay detection. Message IDs and the correlation IDs of replies are tracked
/// separately. A reply's correlation ID was chosen by the local realm, so the remote realm may
/// happen to use the same ID for a request of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ReplayId<'a> {
    /// A message ID chosen by the sender.
    Message(&'a str),
    /// The correlation ID of a reply without a message ID.
    Reply(&'a str),
}

/// A guard's position in the order of protocol §8. The chain sorts by stage, and guards of the same
/// stage keep their insertion order.
///
/// A custom guard runs after the standard guard of its stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Stage {
    /// 1. Checks the destination realm.
    Addressed,
    /// 2. Checks the expiry time.
    Expiry,
    /// 3. Checks that the reply goes to the sender's realm.
    Relay,
    /// 4. Authenticates the sender.
    Security,
    /// 5. Detects duplicates.
    Replay,
    /// 6. Applies rate limits.
    Rate,
    /// 7. Applies the access policy.
    Policy,
    /// 8. Uses a store. This stage is last, so that rejected messages cause no storage access.
    Storage,
}

/// The effect of a guard's rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Mode {
    /// The message is rejected.
    Enforce,
    /// The rejection is counted and traced, but the message continues. The guard still updates its
    /// state.
    Shadow,
}

/// The current time by the wall clock and the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The wall-clock time, used for comparison with sender timestamps. It may jump.
    pub wall: Timestamp,
    /// The time since an arbitrary start. Replay entries and token buckets use this clock.
    pub monotonic: Duration,
}

impl Now {
    /// Reads `clock`.
    #[must_use]
    pub fn from_clock(clock: &(impl Clock + ?Sized)) -> Self {
        Self { wall: clock.now(), monotonic: clock.monotonic() }
    }

    /// Returns the monotonic time in nanoseconds, capped at 146 years so that sums cannot overflow.
    fn nanos(self) -> u64 {
        const MAX_NANOS: u64 = u64::MAX / 4;
        u64::try_from(self.monotonic.as_nanos()).map_or(MAX_NANOS, |nanos| nanos.min(MAX_NANOS))
    }
}

/// Converts a sender's milliseconds, saturating at [`Timestamp::MAX`].
fn to_timestamp(millis: u64) -> Timestamp {
    i64::try_from(millis).map_or(Timestamp::MAX, Timestamp::from_millis)
}
