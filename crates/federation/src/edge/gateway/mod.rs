//! Runs an [`Edge`] between a backbone connection and a local connection.
//!
//! This module starts and stops the gateway. `tasks` contains its background tasks, `forward`
//! carries out the [`Action`](super::Action) for one message, and `replicas` talks to the realm's
//! other gateways.
//!
//! | Phase | Mailbox tasks | Other tasks |
//! |---|---|---|
//! | `Running` | receive messages | relay replies, time out requests and clean up |
//! | `Draining` | unsubscribe, finish the messages that the broker has sent, and end | continue, so that pending requests are answered |
//! | `Stopped` | ended or aborted | finish their jobs, unless draining timed out |
//!
//! Only [`EdgeGateway::close`] changes the phase, and only in that order.

mod forward;
mod replicas;
mod tasks;

use std::iter;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use mesh_core::guard::{ChainCounters, Now};
use mesh_core::log_limit::LogLimit;
use mesh_core::message::Message;
use mesh_core::mx::MailboxKind;
use mesh_core::name::RealmName;
use mesh_core::port::{
    self, Capability, Connection, ConnectionState, PublishOptions, QueueGroup, SubscribeOptions,
    TransportError,
};
use mesh_core::text::error_chain;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use super::config::{EdgeConfig, GatewayOptions, QueueGroupMode, ReplySubscriptionMode};
use super::decisions::DecisionStream;
use super::engine::Edge;
use super::guards::{EdgeRules, RulesError};
use super::ordering::EventOrder;
use super::status::{EdgeStatus, Metrics, MonitoredSubscription, Side, SubscriptionStatus};
use crate::PendingRequests;
use crate::limiter::RealmLimiter;
use crate::local::reply_filter;

/// The number of warnings about single messages per cleanup interval.
const MAX_WARNINGS: u32 = 10;

/// A running gateway between a backbone and a realm's local bus.
///
/// Dropping it stops it immediately. Use [`close`](Self::close) for a graceful shutdown.
///
/// ```
/// use std::time::Duration;
/// use mesh_core::{guard::PrefixDeny, port::Connection};
/// use mesh_federation::edge::{EdgeConfig, EdgeGateway, GatewayOptions};
///
/// # async fn run(backbone: Connection, local: Connection) -> Result<(), Box<dyn std::error::Error>> {
/// let mut config = EdgeConfig::new("acme.com".parse()?);
/// config.rules = config.rules.policy(PrefixDeny::new(["admin"]));
/// let gateway = EdgeGateway::start(config, backbone, local, GatewayOptions::default()).await?;
/// assert!(gateway.status().is_healthy());
/// gateway.close(Duration::from_secs(5)).await;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct EdgeGateway {
    shared: Arc<Shared>,
    tasks: Mutex<Option<Tasks>>,
}

/// The gateway's tasks. At shutdown the mailbox tasks stop first, so that the others can still
/// deliver replies.
#[derive(Debug, Default)]
struct Tasks {
    mailboxes: JoinSet<()>,
    others: JoinSet<()>,
}

/// An error from [`EdgeGateway::start`].
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// The configuration is invalid.
    #[error(transparent)]
    Rules(#[from] RulesError),
    /// A subscription failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// A subscription on the [second backbone](GatewayOptions::also_listen) failed.
    #[error("cannot listen on the second backbone: {}", error_chain(.0))]
    AlsoListen(TransportError),
}

/// The outcome of the work that was in flight when [`EdgeGateway::close`] was called.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EdgeReport {
    /// Requests that completed during shutdown.
    pub finished: u64,
    /// Requests that were ended early with `MX.EDGE.TIMEOUT`.
    pub timed_out: u64,
    /// Messages and replies that were lost.
    pub abandoned: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Running,
    /// The mailboxes are unsubscribed, and work in flight continues.
    Draining,
    Stopped,
}

/// The state that all tasks of a gateway share.
#[derive(Debug)]
struct Shared {
    edge: Edge,
    backbone: Connection,
    local: Connection,
    options: GatewayOptions,
    replica_id: String,
    /// Whether one wildcard subscription receives all component replies.
    wildcard_replies: bool,
    /// Limits the error replies that the mailbox tasks are sending.
    error_replies: RealmLimiter,
    /// Limits the delayed replies to duplicate requests.
    duplicates: RealmLimiter,
    warnings: LogLimit,
    /// For the warning about rate-limited watched events, which the others must not displace.
    rate_warnings: LogLimit,
    order: EventOrder,
    /// Limits the events that wait for earlier events or for their confirmation.
    queued_events: RealmLimiter,
    /// Events that passed all guards.
    admitted_events: AtomicU64,
    /// Wakes the timeout task when it has no deadline to wait for.
    request_added: Notify,
    /// The monotonic time until which a replica with other state counts as running.
    conflict_until: Mutex<Duration>,
    conflict_found: Notify,
    metrics: Metrics,
    mailboxes: Mutex<Vec<Arc<Mutex<SubscriptionStatus>>>>,
    local_subscriptions: Vec<Arc<Mutex<SubscriptionStatus>>>,
    phase: watch::Sender<Phase>,
}

impl EdgeGateway {
    /// Subscribes to the realm's mailboxes and spawns the gateway's tasks on the current runtime.
    /// On the backbone, it subscribes only to those exact subjects.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or a subscription fails. The messages that have arrived
    /// by then are still handled.
    pub async fn start(
        mut config: EdgeConfig,
        backbone: Connection,
        local: Connection,
        options: GatewayOptions,
    ) -> Result<Self, GatewayError> {
        let max_payload = backbone.transport().capabilities().limits().max_payload;
        config.limits.max_reply_bytes = config.limits.max_reply_bytes.min(max_payload);
        let timeout = config.internal_timeout;
        let mut edge = Edge::new(config, Arc::clone(&options.random))?;
        edge.pending_requests.clone_from(&options.pending_requests);

        // The local subscriptions open first, so that no reply is missed once requests arrive.
        let subscriptions = LocalSubscriptions {
            replies: subscribe_to_replies(&edge, &local, &options).await?,
            forwarded: subscribe_to_replicas(edge.realm(), &local, &options).await?,
        };
        let shared = Arc::new(Shared::new(edge, backbone, local, options, &subscriptions));
        let tasks = Tasks::spawn(&shared, subscriptions);
        let gateway = Self { shared, tasks: Mutex::new(Some(tasks)) };
        if let Err(error) = gateway.open_mailboxes().await {
            gateway.close(timeout).await;
            return Err(error);
        }
        Ok(gateway)
    }

    /// Serves each mailbox as soon as it is open. The broker gives it a share of the realm's messages
    /// from then on, even if the next subscription stalls or fails.
    async fn open_mailboxes(&self) -> Result<(), GatewayError> {
        let shared = &self.shared;
        let second = shared.options.also_listen.iter().map(|it| (Side::AlsoListen, it));
        for (side, backbone) in iter::once((Side::Backbone, &shared.backbone)).chain(second) {
            for kind in mailbox_kinds(shared.edge.realm(), &shared.options) {
                let mailbox = subscribe_to_mailbox(shared, backbone, side, kind).await;
                let mailbox = mailbox.map_err(|error| match side {
                    Side::AlsoListen => GatewayError::AlsoListen(error),
                    _ => GatewayError::Transport(error),
                })?;
                shared.mailboxes.lock().push(Arc::clone(&mailbox.status));
                let messages = mailbox.drain_on(shared.reached(Phase::Draining).boxed());
                let task = Arc::clone(shared).run_mailbox(kind, messages, Phase::Stopped);
                if let Some(tasks) = self.tasks.lock().as_mut() {
                    tasks.mailboxes.spawn(task);
                }
            }
        }
        Ok(())
    }

    /// Returns a queue for envelopes that arrive over HTTPS; see [`routes`](crate::discovery::routes()).
    ///
    /// They are handled, and replied to, as if the mailbox `mx/in/1/<realm>/00` had received them.
    /// The queue closes with the gateway. No broker authenticates these senders, so the rules should
    /// require MXSEC/1 for every realm.
    #[cfg(feature = "discovery")]
    #[must_use]
    pub fn ingress(&self, capacity: NonZeroUsize) -> tokio::sync::mpsc::Sender<bytes::Bytes> {
        use futures_util::{StreamExt as _, stream};

        let (sender, mut receiver) = tokio::sync::mpsc::channel(capacity.get());
        let kind = MailboxKind::default();
        let subject = kind.subject(self.shared.edge.realm());
        let messages = stream::poll_fn(move |context| receiver.poll_recv(context))
            .map(move |envelope: bytes::Bytes| Message::new(subject.clone(), envelope));
        if let Some(tasks) = self.tasks.lock().as_mut() {
            let shared = Arc::clone(&self.shared);
            tasks.mailboxes.spawn(shared.run_mailbox(kind, messages.boxed(), Phase::Draining));
        }
        sender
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
        self.shared.edge.reload(rules)
    }

    /// Subscribes to decisions, with a buffer of 1,024. Decisions are traced only while a
    /// subscriber exists.
    #[must_use]
    pub fn decisions(&self) -> DecisionStream {
        self.shared.edge.decisions()
    }

    /// Returns each guard's totals.
    #[must_use]
    pub fn guard_counters(&self) -> ChainCounters {
        self.shared.edge.guard_counters()
    }

    #[cfg(test)]
    pub(super) fn edge(&self) -> &Edge {
        &self.shared.edge
    }

    /// Returns the current state and counters.
    #[must_use]
    pub fn status(&self) -> EdgeStatus {
        self.shared.status()
    }

    /// Shuts down gracefully: unsubscribes from the mailboxes, handles the messages in transit and
    /// waits up to `timeout` for components. Remaining requests receive `MX.EDGE.TIMEOUT`, which can
    /// take another [`send_timeout`](GatewayOptions::send_timeout).
    ///
    /// The connections stay open. A second call returns an empty report.
    pub async fn close(&self, timeout: Duration) -> EdgeReport {
        let Some(Tasks { mut mailboxes, mut others }) = self.tasks.lock().take() else {
            return EdgeReport::default();
        };
        let shared = &*self.shared;
        let edge = &shared.edge;
        let before = edge.counters();

        shared.phase.send_replace(Phase::Draining);
        let drain = async {
            while mailboxes.join_next().await.is_some() {}
            edge.in_flight.idle().await;
        };
        let drained = port::timeout(&**shared.backbone.clock(), timeout, drain).await.is_some();
        let mut report = EdgeReport::default();
        if !drained {
            // The messages that are about to be abandoned may include other replicas' watched events.
            (report.timed_out, _) = tokio::join!(shared.time_out_all(), shared.announce_gap());
            report.abandoned = (edge.in_flight() + edge.waiting()) as u64;
        }

        shared.phase.send_replace(Phase::Stopped);
        if drained {
            // The cleanup task still sends the last loss notices.
            while others.join_next().await.is_some() {}
        }
        mailboxes.shutdown().await;
        others.shutdown().await;

        // An event is abandoned unless it was forwarded, or had already failed before the shutdown.
        let after = edge.counters();
        let admitted = shared.admitted_events.load(Ordering::Relaxed);
        report.abandoned += admitted.saturating_sub(after.events_forwarded + before.events_failed);
        let completed = (after.replied - before.replied) + (after.timed_out - before.timed_out);
        report.finished = completed.saturating_sub(report.timed_out);
        report
    }
}

/// The gateway's subscriptions on the local bus.
struct LocalSubscriptions {
    /// All replies from components, if one wildcard subscription receives them.
    replies: Option<MonitoredSubscription>,
    /// The messages between replicas.
    forwarded: Option<MonitoredSubscription>,
}

impl LocalSubscriptions {
    fn statuses(&self) -> Vec<Arc<Mutex<SubscriptionStatus>>> {
        let all = self.replies.iter().chain(&self.forwarded);
        all.map(|subscription| Arc::clone(&subscription.status)).collect()
    }
}

async fn subscribe_to_replies(
    edge: &Edge,
    local: &Connection,
    options: &GatewayOptions,
) -> Result<Option<MonitoredSubscription>, TransportError> {
    let uses_wildcard = options.reply_subscription == ReplySubscriptionMode::Auto
        && supports(local, Capability::Wildcards);
    if !uses_wildcard {
        return Ok(None);
    }
    // Leaves room for duplicate replies and for replies to other replicas.
    let buffer = NonZeroUsize::new(edge.limits.pending.saturating_mul(2)).unwrap_or(options.buffer);
    let subscribe = SubscribeOptions { buffer, ..SubscribeOptions::default() };
    let filter = reply_filter(edge.realm())?;
    Ok(Some(MonitoredSubscription::open(local, Side::Local, filter, subscribe).await?))
}

async fn subscribe_to_replicas(
    realm: &RealmName,
    local: &Connection,
    options: &GatewayOptions,
) -> Result<Option<MonitoredSubscription>, TransportError> {
    if !options.forward_replies {
        return Ok(None);
    }
    let filter = replicas::subject(realm)?.into();
    let subscribe = SubscribeOptions { buffer: options.buffer, ..SubscribeOptions::default() };
    let mut messages = MonitoredSubscription::open(local, Side::Local, filter, subscribe).await?;
    // They include watched events, and the gaps of other replicas.
    messages.pending_requests.clone_from(&options.pending_requests);
    Ok(Some(messages))
}

fn mailbox_kinds(realm: &RealmName, options: &GatewayOptions) -> Vec<MailboxKind> {
    let mut kinds = vec![MailboxKind::Legacy, MailboxKind::default()];
    // For a name that needs no escaping, both legacy mailboxes are the same subject.
    let is_escaped = MailboxKind::LegacyRaw.subject(realm) != MailboxKind::Legacy.subject(realm);
    if options.legacy_raw_mailbox && is_escaped {
        kinds.push(MailboxKind::LegacyRaw);
    }
    kinds
}

async fn subscribe_to_mailbox(
    shared: &Shared,
    backbone: &Connection,
    side: Side,
    kind: MailboxKind,
) -> Result<MonitoredSubscription, TransportError> {
    let options = &shared.options;
    let group = match &options.queue_group {
        QueueGroupMode::Auto => {
            supports(backbone, Capability::QueueGroups).then(QueueGroup::mailboxes)
        }
        QueueGroupMode::Named(group) => Some(group.clone()),
        QueueGroupMode::None => None,
    };
    let filter = kind.subject(shared.edge.realm()).into();
    let subscribe =
        SubscribeOptions { group, buffer: options.buffer, ..SubscribeOptions::default() };
    let mut mailbox = MonitoredSubscription::open(backbone, side, filter, subscribe).await?;
    mailbox.pending_requests.clone_from(&options.pending_requests);
    Ok(mailbox)
}

impl Tasks {
    fn spawn(shared: &Arc<Shared>, subscriptions: LocalSubscriptions) -> Self {
        let mut tasks = Self::default();
        if let Some(replies) = subscriptions.replies {
            tasks.others.spawn(Arc::clone(shared).run_replies(replies.into_stream()));
        }
        if let Some(forwarded) = subscriptions.forwarded {
            tasks.others.spawn(Arc::clone(shared).run_forwarded(forwarded.into_stream()));
            tasks.others.spawn(Arc::clone(shared).run_announcements());
        }
        tasks.others.spawn(Arc::clone(shared).run_timeouts());
        tasks.others.spawn(Arc::clone(shared).run_cleanup());
        tasks
    }
}

impl Shared {
    fn new(
        edge: Edge,
        backbone: Connection,
        local: Connection,
        options: GatewayOptions,
        subscriptions: &LocalSubscriptions,
    ) -> Self {
        let buffer = options.buffer.get();
        let limiter =
            |total, per_realm| RealmLimiter::new(total, per_realm).with_listed(&edge.listed);
        Self {
            replica_id: options.random.id(),
            wildcard_replies: subscriptions.replies.is_some(),
            error_replies: limiter(buffer, buffer.div_ceil(2)),
            duplicates: limiter(buffer, buffer.div_ceil(2)),
            warnings: LogLimit::new(MAX_WARNINGS, options.cleanup_interval),
            rate_warnings: LogLimit::new(1, options.cleanup_interval),
            order: EventOrder::default(),
            queued_events: limiter(buffer.saturating_mul(4), buffer),
            admitted_events: AtomicU64::new(0),
            request_added: Notify::new(),
            conflict_until: Mutex::default(),
            conflict_found: Notify::new(),
            metrics: Metrics::new(backbone.system(), edge.realm()),
            mailboxes: Mutex::default(),
            local_subscriptions: subscriptions.statuses(),
            phase: watch::Sender::new(Phase::Running),
            edge,
            backbone,
            local,
            options,
        }
    }

    fn now(&self) -> Now {
        Now::from_clock(&**self.backbone.clock())
    }

    fn may_warn(&self) -> bool {
        self.warnings.admit(self.backbone.clock().monotonic())
    }

    /// Waits until the gateway is in `phase` or a later one.
    fn reached(&self, phase: Phase) -> impl Future<Output = ()> + use<> {
        let mut phases = self.phase.subscribe();
        // This fails only if the gateway has been dropped, which ends every phase.
        async move { drop(phases.wait_for(|current| *current >= phase).await) }
    }

    async fn publish_local(&self, message: Message) -> Result<(), TransportError> {
        self.local.transport().publish(message, PublishOptions::confirmed()).await
    }

    /// Answers all pending requests with `MX.EDGE.TIMEOUT`, and returns their number.
    async fn time_out_all(&self) -> u64 {
        let message = "the gateway closed before the component replied";
        let mut sends = Vec::new();
        while let Some(reply) = self.edge.time_out(Duration::MAX, message, self.now()) {
            sends.push(self.send_reply(reply));
        }
        join_all(sends).await.len() as u64
    }

    fn status(&self) -> EdgeStatus {
        let mailboxes = self.mailboxes.lock().clone();
        let subscriptions = mailboxes.iter().chain(&self.local_subscriptions).map(|status| {
            let mut status = status.lock().clone();
            // A subscription survives a disconnect but receives nothing during it.
            let connection = match (status.side, &self.options.also_listen) {
                (Side::Local, _) => &self.local,
                (Side::AlsoListen, Some(second)) => second,
                _ => &self.backbone,
            };
            let state = connection.transport().states().next().now_or_never().flatten();
            status.active &= state.as_ref().is_none_or(ConnectionState::is_connected);
            if let Some(ConnectionState::Disconnected(error)) = state {
                status.last_error = Some(error);
            }
            status
        });
        EdgeStatus {
            realm: self.edge.realm().clone(),
            subscriptions: subscriptions.collect(),
            guards: self.edge.guard_counters(),
            counters: self.edge.counters(),
            pending: self.edge.pending(),
            in_flight: self.edge.in_flight(),
            realms: self.edge.in_flight.realms(),
            waiting: self.edge.waiting(),
            outgoing_requests: self.options.pending_requests.as_ref().map(PendingRequests::counts),
            replica_conflict: self.has_replica_conflict(),
        }
    }
}

fn supports(connection: &Connection, capability: Capability) -> bool {
    connection.transport().capabilities().has(capability)
}
