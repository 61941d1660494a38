//! Gateway configuration.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::guard::{Policy, ReplayLimits};
use mesh_core::mx::DEFAULT_MAX_BYTES;
use mesh_core::name::RealmName;
use mesh_core::port::{Clock, Connection, QueueGroup};
use mesh_core::time::Backoff;
use parking_lot::RwLock;

use super::facade_policy::{FacadePolicy, FacadeRules};
use super::guards::{EdgeRules, RulesError};
use crate::{
    ListedRealms, OsRandom, PendingRequests, Random, SharedReplayGuard, SharedReplayOptions, Sign,
    Stores,
};

/// Configuration of an [`EdgeGateway`](super::EdgeGateway).
#[derive(Debug)]
#[non_exhaustive]
pub struct EdgeConfig {
    /// The local realm.
    pub realm: RealmName,
    /// The initial guard rules.
    pub rules: EdgeRules,
    /// Minimum capacity of the replay cache, which is [raised](ReplayLimits::sized_for) to match the
    /// rate limits. A reload keeps all entries.
    pub replay: ReplayLimits,
    /// Concurrency and size limits.
    pub limits: EdgeLimits,
    /// Timeout for a component's reply. Default: 5 s (protocol §8).
    #[doc(alias = "internalTimeoutMs")]
    pub internal_timeout: Duration,
    /// Whether components also receive the original envelope, as `envelope`. Default: `false`.
    pub include_inbound_envelope: bool,
    pub(super) facade_rules: Arc<RwLock<FacadeRules>>,
    pub(super) listed: ListedRealms,
    pub(super) shared_replay: Option<Arc<SharedReplayGuard>>,
}

impl EdgeConfig {
    /// Returns the protocol's defaults for `realm`, with no policy.
    #[must_use]
    pub fn new(realm: RealmName) -> Self {
        Self {
            realm,
            rules: EdgeRules::default(),
            replay: ReplayLimits::default(),
            limits: EdgeLimits::default(),
            internal_timeout: Duration::from_secs(5),
            include_inbound_envelope: false,
            facade_rules: Arc::default(),
            listed: ListedRealms::default(),
            shared_replay: None,
        }
    }

    /// Records replay entries in `stores` too, whatever rules a reload applies.
    pub(crate) fn share_replay(
        &mut self,
        stores: &Stores,
        clock: Arc<dyn Clock>,
        random: &dyn Random,
    ) {
        let store = Arc::clone(&stores.replay);
        let options = SharedReplayOptions::default();
        let guard = SharedReplayGuard::new(store, self.realm.clone(), clock, random, options);
        self.shared_replay = Some(Arc::new(guard));
    }

    /// Returns the policy for the lease and session facades. It starts from the current
    /// [`rules`](Self::rules) and follows every reload of the gateway that uses this configuration.
    ///
    /// A lease requires access to both its source and `_federation.accepts.subscribe`, from the policy
    /// and from the [custom guards](EdgeRules::guards) of its stage. They take the time from `clock`.
    /// A session requires that any policy allows the session commands, even in shadow mode, and a
    /// principal that the realm [may assert](super::AsyncGuard::allows_principal).
    #[must_use]
    pub fn facade_policy(&self, clock: Arc<dyn Clock>) -> Arc<dyn Policy> {
        *self.facade_rules.write() = (&self.rules).into();
        Arc::new(FacadePolicy { rules: Arc::clone(&self.facade_rules), clock })
    }

    /// Returns the [listed](mesh_core::guard::RateLimits::listed) realms, for the lease facade and
    /// the session directory. Like [`facade_policy`](Self::facade_policy), they follow every reload.
    #[must_use]
    pub fn listed_realms(&self) -> ListedRealms {
        self.listed.replace(self.rules.rate.listed.keys().cloned());
        self.listed.clone()
    }
}

/// Concurrency and size limits. A request that exceeds a concurrency limit is refused with
/// `MX.EDGE.RATE_LIMITED` and can be retried with the same `msgId`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EdgeLimits {
    /// Maximum number of requests in flight from all [unlisted](EdgeRules::rate) realms, from arrival
    /// until the reply is sent. Default: 8,192.
    pub pending: usize,
    /// Maximum number of requests in flight from one realm. Default: 1,024.
    ///
    /// An attacker can avoid this limit by inventing realm names unless realms are authenticated.
    pub pending_per_realm: usize,
    /// Maximum number of messages waiting for an [`AsyncGuard`](super::AsyncGuard), for each listed
    /// realm and for all other realms together. Default: 1,024.
    pub max_waiting: usize,
    /// Maximum size in bytes of an envelope or a component's reply. Default: 1 MiB.
    pub max_bytes: usize,
    /// Maximum size in bytes of a reply to another realm. Default: 1 MiB, or the backbone's payload
    /// limit if that is lower.
    pub max_reply_bytes: usize,
    /// Maximum length in bytes of a request's `msgId`, `correlationId` or `traceId`. Default: 512.
    pub max_id_bytes: usize,
}

impl EdgeLimits {
    pub(super) fn validate(&self) -> Result<(), RulesError> {
        let limits = [
            ("pending", self.pending),
            ("pending_per_realm", self.pending_per_realm),
            ("max_waiting", self.max_waiting),
            ("max_bytes", self.max_bytes),
            ("max_reply_bytes", self.max_reply_bytes),
            ("max_id_bytes", self.max_id_bytes),
        ];
        let zero = limits.into_iter().find(|(_, limit)| *limit == 0);
        zero.map_or(Ok(()), |(name, _)| Err(RulesError::ZeroLimit(name)))
    }
}

impl Default for EdgeLimits {
    fn default() -> Self {
        Self {
            pending: 8_192,
            pending_per_realm: 1_024,
            max_waiting: 1_024,
            max_bytes: DEFAULT_MAX_BYTES,
            max_reply_bytes: DEFAULT_MAX_BYTES,
            max_id_bytes: 512,
        }
    }
}

/// Options for the connections and tasks of an [`EdgeGateway`](super::EdgeGateway).
#[derive(Debug, Clone)]
pub struct GatewayOptions {
    /// A second backbone on which the gateway receives, but never sends. Default: none.
    ///
    /// It lets realms move to another broker one at a time. First, every realm adds the new broker
    /// here. Each then swaps its two connections, and drops the old one when its peers have swapped
    /// too. Messages from both backbones pass the same guards, so the less secure one determines who
    /// can send.
    pub also_listen: Option<Connection>,
    /// Whether to also subscribe to the legacy mailbox with the unescaped realm name (protocol §8).
    /// Default: `false`.
    pub legacy_raw_mailbox: bool,
    /// How replicas of the gateway share the realm's mailboxes.
    pub queue_group: QueueGroupMode,
    /// How the gateway subscribes to replies from components.
    pub reply_subscription: ReplySubscriptionMode,
    /// The table that receives replies to this realm's own requests. Default: none.
    pub pending_requests: Option<PendingRequests>,
    /// Whether to cooperate with other replicas over the local bus: to forward the replies that match
    /// no local request, and to report gaps and conflicts. Default: `true`.
    pub forward_replies: bool,
    /// Whether to send a [`Notice`](crate::lease::Notice) to local sinks whose events this gateway
    /// dropped or could not publish. Default: `true`.
    ///
    /// Notices are batched per [`cleanup_interval`](Self::cleanup_interval) and never sent for an
    /// event that the policy denies. The gateway needs permission to publish
    /// `<component>.emits.lease-notice`.
    pub notify_sinks: bool,
    /// Signs MXENV/1 replies (MXSEC/1). Legacy replies cannot be signed. Default: none.
    pub signer: Option<Arc<dyn Sign>>,
    /// Buffer size of each mailbox subscription, in messages. Default: 1,024.
    ///
    /// This also limits the events that wait for the local bus: this many per
    /// realm, and four times as many for all unlisted realms. Error replies that are being sent are
    /// limited to half as many per realm, and this many for all unlisted realms.
    pub buffer: NonZeroUsize,
    /// Maximum number of messages processed concurrently per mailbox, not counting those that wait
    /// for a guard, for the local bus to take an event, or for an error reply to be sent. Default: 256.
    pub concurrency: NonZeroUsize,
    /// How long to retry sending a reply, and how long an event waits for earlier events.
    /// Default: 5 s.
    pub send_timeout: Duration,
    /// Delay between attempts to send a reply. Default: 50 ms to 1 s.
    pub backoff: Backoff,
    /// Interval at which expired guard state is freed, metrics are reported and the gateway
    /// announces itself to its replicas. Default: 5 s.
    pub cleanup_interval: Duration,
    /// The source of IDs.
    pub random: Arc<dyn Random>,
}

impl Default for GatewayOptions {
    fn default() -> Self {
        Self {
            also_listen: None,
            legacy_raw_mailbox: false,
            queue_group: QueueGroupMode::Auto,
            reply_subscription: ReplySubscriptionMode::Auto,
            pending_requests: None,
            forward_replies: true,
            notify_sinks: true,
            signer: None,
            buffer: NonZeroUsize::MIN.saturating_add(1_023),
            concurrency: NonZeroUsize::MIN.saturating_add(255),
            send_timeout: Duration::from_secs(5),
            backoff: Backoff { min: Duration::from_millis(50), max: Duration::from_secs(1) },
            cleanup_interval: Duration::from_secs(5),
            random: Arc::new(OsRandom::new()),
        }
    }
}

/// The queue group for a realm's mailboxes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueueGroupMode {
    /// The group `mx-edge` if the backbone supports queue groups, and otherwise none.
    Auto,
    /// The given group.
    Named(QueueGroup),
    /// No group: this gateway receives every message.
    None,
}

/// How a gateway subscribes to replies from components.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplySubscriptionMode {
    /// One subscription to `mx/1/<realm>/_reply.*` if the local bus supports wildcards, and
    /// otherwise one per request.
    Auto,
    /// One subscription per request. This costs a round trip to the broker, but replicas do not
    /// receive each other's replies.
    PerRequest,
}
