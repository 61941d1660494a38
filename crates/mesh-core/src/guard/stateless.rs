//! Guards that keep no state.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::{Guard, GuardResult, Inbound, Now, Refusal, Stage};
use crate::mx::EdgeCode;
use crate::name::RealmName;

/// Drops messages addressed to another realm. A legacy message without a destination realm passes.
///
/// Realms are compared byte for byte (protocol §1).
#[derive(Debug, Clone)]
pub struct DestinationGuard {
    realm: RealmName,
}

impl DestinationGuard {
    /// Creates a guard that accepts messages for `realm`.
    #[must_use]
    pub const fn new(realm: RealmName) -> Self {
        Self { realm }
    }
}

impl Guard for DestinationGuard {
    fn name(&self) -> &'static str {
        "addressed"
    }

    fn stage(&self) -> Stage {
        Stage::Addressed
    }

    fn check(&self, inbound: &Inbound<'_>, _now: Now) -> GuardResult {
        match inbound.to_realm {
            Some(realm) if realm != self.realm.as_str() => {
                GuardResult::Refuse(Refusal::silent("addressed to another realm"))
            }
            _ => GuardResult::Pass,
        }
    }
}

/// Drops a message once the wall clock has reached its `timestamp + ttlMs` (protocol §8), and a
/// request or event whose `timestamp` is too far in the future.
///
/// A message without a timestamp or `ttlMs` does not expire.
#[derive(Debug, Clone, Copy)]
pub struct ExpiryGuard {
    leeway_ms: i64,
    max_skew_ms: i64,
}

impl ExpiryGuard {
    /// The default limit on how far a timestamp may be in the future. It tolerates unsynchronised
    /// clocks, and is short enough that a short-lived message expires before its replay entry.
    pub const DEFAULT_MAX_SKEW: Duration = Duration::from_secs(120);

    /// Creates a guard that extends every lifetime by `leeway`, and accepts timestamps up to
    /// `max_skew` in the future.
    #[must_use]
    pub fn new(leeway: Duration, max_skew: Duration) -> Self {
        let millis = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        Self { leeway_ms: millis(leeway), max_skew_ms: millis(max_skew) }
    }
}

impl Default for ExpiryGuard {
    fn default() -> Self {
        Self::new(Duration::ZERO, Self::DEFAULT_MAX_SKEW)
    }
}

impl Guard for ExpiryGuard {
    fn name(&self) -> &'static str {
        "expiry"
    }

    fn stage(&self) -> Stage {
        Stage::Expiry
    }

    fn check(&self, inbound: &Inbound<'_>, now: Now) -> GuardResult {
        let Some(sent) = inbound.timestamp else { return GuardResult::Pass };
        let sent_ms = sent.as_millis();
        let now_ms = now.wall.as_millis();

        // Replies are exempt: dropping one would only hide the outcome of a command that has run.
        let is_too_far_ahead = sent_ms > now_ms.saturating_add(self.max_skew_ms);
        if is_too_far_ahead && !inbound.kind.is_reply() {
            return GuardResult::Refuse(Refusal::silent("timestamp is too far in the future"));
        }

        let Some(ttl_ms) = inbound.ttl_ms else { return GuardResult::Pass };
        let ttl_ms = i64::try_from(ttl_ms).unwrap_or(i64::MAX);
        let expires_ms = sent_ms.saturating_add(ttl_ms).saturating_add(self.leeway_ms);
        if now_ms >= expires_ms {
            return GuardResult::Refuse(Refusal::silent("expired"));
        }
        GuardResult::Pass
    }
}

/// Drops messages whose `replyTo.realm` differs from `from.realm` (protocol §8).
///
/// This prevents replies to a third realm. A message without a reply realm passes.
#[derive(Debug, Clone, Copy, Default)]
pub struct RelayGuard;

impl Guard for RelayGuard {
    fn name(&self) -> &'static str {
        "relay"
    }

    fn stage(&self) -> Stage {
        Stage::Relay
    }

    fn check(&self, inbound: &Inbound<'_>, _now: Now) -> GuardResult {
        match inbound.reply_to_realm {
            Some(reply_realm) if inbound.from_realm != Some(reply_realm) => {
                GuardResult::Refuse(Refusal::silent("reply realm differs from sender realm"))
            }
            _ => GuardResult::Pass,
        }
    }
}

/// A custom access policy for messages from other realms.
///
/// The sender is only a claim unless the message is [`authenticated`](Inbound::authenticated).
/// Require authentication before granting access by realm.
pub trait Policy: Send + Sync + fmt::Debug {
    /// Decides whether the message is allowed.
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision;
}

impl<P: Policy + ?Sized> Policy for Arc<P> {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        (**self).decide(inbound)
    }
}

/// The decision of a [`Policy`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum PolicyDecision {
    /// The message is allowed.
    Allow,
    /// The message is denied. The text is sent in the error reply to a request.
    Deny(Cow<'static, str>),
}

/// Applies a [`Policy`] and reports denials as [`EdgeCode::PolicyDenied`].
#[derive(Debug, Clone)]
pub struct PolicyGuard<P> {
    policy: P,
}

impl<P: Policy> PolicyGuard<P> {
    /// Creates a guard for `policy`.
    #[must_use]
    pub const fn new(policy: P) -> Self {
        Self { policy }
    }
}

impl<P: Policy> Guard for PolicyGuard<P> {
    fn name(&self) -> &'static str {
        "policy"
    }

    fn stage(&self) -> Stage {
        Stage::Policy
    }

    fn check(&self, inbound: &Inbound<'_>, _now: Now) -> GuardResult {
        match self.policy.decide(inbound) {
            PolicyDecision::Allow => GuardResult::Pass,
            PolicyDecision::Deny(message) => {
                GuardResult::Refuse(Refusal::with_reply(EdgeCode::PolicyDenied.as_str(), message))
            }
        }
    }
}

/// A policy that denies paths with any of the given prefixes and allows all others.
///
/// Prefixes match whole path parts: `admin` denies `admin.accepts.stop` and
/// `admin/users.accepts.list`, but not `administration.accepts.list`. An empty prefix denies all.
///
/// **A prefix matches from the start of the path, including its mounts.** `admin` therefore does not
/// deny `eu/admin.accepts.stop`; list `eu/admin` too. To close a component under every mount, write
/// a [`Policy`] that compares the `component_path` of [`Inbound::path`].
///
/// ```
/// use mesh_core::guard::{Inbound, Policy, PrefixDeny, PolicyDecision};
/// use mesh_core::mx::MsgType;
///
/// let policy = PrefixDeny::new(["admin"]);
/// let mut inbound = Inbound::new(MsgType::Cmd);
/// inbound.to_path = Some("admin.accepts.stop");
/// assert!(matches!(policy.decide(&inbound), PolicyDecision::Deny(_)));
/// inbound.to_path = Some("eu/admin.accepts.stop");
/// assert_eq!(policy.decide(&inbound), PolicyDecision::Allow);
/// ```
#[derive(Debug, Clone)]
pub struct PrefixDeny {
    prefixes: Vec<String>,
}

impl PrefixDeny {
    /// Creates a policy that denies these prefixes.
    #[must_use]
    pub fn new(prefixes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { prefixes: prefixes.into_iter().map(Into::into).collect() }
    }
}

impl Policy for PrefixDeny {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        let path = inbound.to_path.unwrap_or("");
        if self.prefixes.iter().any(|prefix| starts_with_parts(path, prefix)) {
            PolicyDecision::Deny(Cow::Borrowed("this path is closed to other realms"))
        } else {
            PolicyDecision::Allow
        }
    }
}

/// Returns `true` if `path` starts with `prefix`, and the prefix does not end inside a part.
fn starts_with_parts(path: &str, prefix: &str) -> bool {
    const SEPARATORS: [char; 2] = ['.', '/'];
    let Some(rest) = path.strip_prefix(prefix) else { return false };
    let prefix_ends_part = prefix.is_empty() || prefix.ends_with(SEPARATORS);
    let rest_starts_part = rest.is_empty() || rest.starts_with(SEPARATORS);
    prefix_ends_part || rest_starts_part
}
