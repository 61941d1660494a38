//! Runs an [`Edge`] between a backbone connection and a local connection.

use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{FutureExt as _, StreamExt as _};
use mesh_core::guard::{ChainCounters, Now};
use mesh_core::message::{HeaderName, HeaderValue, Message};
use mesh_core::mx::{
    Envelope, MailboxKind, MsgType, MxPath, Profile, ReplyId, Topic, TopicError, decode,
};
use mesh_core::name::RealmName;
use mesh_core::port::{
    self, Capability, Connection, ConnectionState, ErrorKind, Operation, PublishOptions,
    QueueGroup, SubscribeOptions, TransportError,
};
use mesh_core::subject::Subject;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::task::coop::unconstrained;

use super::config::{EdgeConfig, GatewayOptions, QueueGroupMode, ReplySubscriptionMode};
use super::decisions::DecisionStream;
use super::engine::{Action, DroppedMessage, Edge, LocalEvent, LocalRequest, OutgoingReply};
use super::guards::{EdgeRules, RulesError};
use super::ordering::{EventOrder, Ticket};
use super::status::{EdgeStatus, Metrics, MonitoredSubscription, Side, SubscriptionStatus};
use crate::counters::increment;
use crate::limiter::RealmLimiter;
use crate::local::{first_message, reply_filter};
use crate::remote::is_watch_path;
use crate::{PendingRequests, ReplyMatch, SignError};

/// The header that identifies the replica that forwarded a reply.
const REPLICA_HEADER: &str = "x-mx-edge";

/// The number of warnings about single messages per cleanup interval. Other realms can cause any
/// number of failures, which the counters still include.
const MAX_WARNINGS: u64 = 10;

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
    /// The number of failures in this cleanup interval that called for a warning.
    warnings: AtomicU64,
    order: EventOrder,
    /// Limits the events that wait for earlier events.
    queued_events: RealmLimiter,
    /// Events that passed all guards.
    admitted_events: AtomicU64,
    request_added: Notify,
    metrics: Metrics,
    subscriptions: Vec<Arc<Mutex<SubscriptionStatus>>>,
    phase: watch::Sender<Phase>,
}

impl EdgeGateway {
    /// Subscribes to the realm's mailboxes and spawns the gateway's tasks on the current runtime.
    /// On the backbone, it subscribes only to those exact subjects.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or a subscription fails.
    pub async fn start(
        mut config: EdgeConfig,
        backbone: Connection,
        local: Connection,
        options: GatewayOptions,
    ) -> Result<Self, GatewayError> {
        let max_payload = backbone.transport().capabilities().limits().max_payload;
        config.limits.max_reply_bytes = config.limits.max_reply_bytes.min(max_payload);
        let mut edge = Edge::new(config, Arc::clone(&options.random))?;
        edge.pending_requests.clone_from(&options.pending_requests);
        let (realm, max_pending) = (edge.realm(), edge.limits.pending);
        let buffered = |buffer| SubscribeOptions { buffer, ..SubscribeOptions::default() };

        let mut replies = None;
        if options.reply_subscription == ReplySubscriptionMode::Auto
            && supports(&local, Capability::Wildcards)
        {
            // Leaves room for duplicate replies and for replies to other replicas.
            let buffer = NonZeroUsize::new(max_pending.saturating_mul(2)).unwrap_or(options.buffer);
            let (filter, buffer) = (reply_filter(realm)?, buffered(buffer));
            replies = Some(MonitoredSubscription::open(&local, Side::Local, filter, buffer).await?);
        }
        let mut forwarded = None;
        if options.pending_requests.is_some() && options.forward_replies {
            let subject = replica_subject(realm).map_err(|error| {
                TransportError::new(ErrorKind::Invalid, Operation::Subscribe).with_source(error)
            })?;
            let (filter, buffer) = (subject.into(), buffered(options.buffer));
            forwarded =
                Some(MonitoredSubscription::open(&local, Side::Local, filter, buffer).await?);
        }
        let group = match &options.queue_group {
            QueueGroupMode::Auto => {
                supports(&backbone, Capability::QueueGroups).then(QueueGroup::mailboxes)
            }
            QueueGroupMode::Named(group) => Some(group.clone()),
            QueueGroupMode::None => None,
        };
        let mut kinds = vec![MailboxKind::Legacy, MailboxKind::default()];
        let is_escaped =
            MailboxKind::LegacyRaw.subject(realm) != MailboxKind::Legacy.subject(realm);
        kinds.extend((options.legacy_raw_mailbox && is_escaped).then_some(MailboxKind::LegacyRaw));
        let mut mailboxes = Vec::new();
        for kind in &kinds {
            let filter = kind.subject(realm).into();
            let grouped = SubscribeOptions { group: group.clone(), ..buffered(options.buffer) };
            let mut mailbox =
                MonitoredSubscription::open(&backbone, Side::Backbone, filter, grouped).await?;
            mailbox.pending_requests.clone_from(&options.pending_requests);
            mailboxes.push(mailbox);
        }

        let subscriptions = mailboxes.iter().chain(&replies).chain(&forwarded);
        let buffer = options.buffer.get();
        let limiter =
            |total, per_realm| RealmLimiter::new(total, per_realm).with_listed(&edge.listed);
        let shared = Arc::new(Shared {
            replica_id: options.random.id(),
            wildcard_replies: replies.is_some(),
            error_replies: limiter(buffer, buffer.div_ceil(2)),
            duplicates: limiter(buffer, buffer.div_ceil(2)),
            warnings: AtomicU64::new(0),
            order: EventOrder::default(),
            queued_events: limiter(buffer.saturating_mul(4), buffer),
            admitted_events: AtomicU64::new(0),
            request_added: Notify::new(),
            metrics: Metrics::new(backbone.system(), realm),
            subscriptions: subscriptions.map(|opened| Arc::clone(&opened.status)).collect(),
            phase: watch::Sender::new(Phase::Running),
            edge,
            backbone,
            local,
            options,
        });
        let mut tasks = Tasks::default();
        if let Some(replies) = replies {
            tasks.others.spawn(Arc::clone(&shared).run_replies(replies.into_stream()));
        }
        if let Some(forwarded) = forwarded {
            tasks.others.spawn(Arc::clone(&shared).run_forwarded(forwarded.into_stream()));
        }
        tasks.others.spawn(Arc::clone(&shared).run_timeouts());
        tasks.others.spawn(Arc::clone(&shared).run_cleanup());
        for (kind, mailbox) in kinds.into_iter().zip(mailboxes) {
            tasks.mailboxes.spawn(Arc::clone(&shared).run_mailbox(kind, mailbox.into_stream()));
        }
        Ok(Self { shared, tasks: Mutex::new(Some(tasks)) })
    }

    /// Returns a queue for envelopes that arrive over HTTPS; see [`routes`](crate::discovery::routes()).
    ///
    /// They are handled, and replied to, as if the mailbox `mx/in/1/<realm>/00` had received them.
    /// The queue closes with the gateway. No broker authenticates these senders, so the rules should
    /// require MXSEC/1 for every realm.
    #[cfg(feature = "discovery")]
    #[must_use]
    pub fn ingress(&self, capacity: NonZeroUsize) -> tokio::sync::mpsc::Sender<bytes::Bytes> {
        let (sender, mut receiver) = tokio::sync::mpsc::channel(capacity.get());
        let kind = MailboxKind::default();
        let subject = kind.subject(self.shared.edge.realm());
        let messages = stream::poll_fn(move |context| receiver.poll_recv(context))
            .map(move |envelope: bytes::Bytes| Message::new(subject.clone(), envelope));
        if let Some(tasks) = self.tasks.lock().as_mut() {
            tasks.mailboxes.spawn(Arc::clone(&self.shared).run_mailbox(kind, messages.boxed()));
        }
        sender
    }

    /// Applies new rules to all later messages; see [`Edge::reload`].
    ///
    /// # Errors
    /// Fails if the rules are invalid. The current rules then stay in effect.
    pub fn reload(&self, rules: EdgeRules) -> Result<(), RulesError> {
        self.shared.edge.reload(rules)
    }

    /// Subscribes to decisions; see [`Edge::decisions`].
    #[must_use]
    pub fn decisions(&self) -> DecisionStream {
        self.shared.edge.decisions()
    }

    /// Returns each guard's totals.
    #[must_use]
    pub fn guard_counters(&self) -> ChainCounters {
        self.shared.edge.guard_counters()
    }

    /// Returns the underlying state machine.
    #[must_use]
    pub fn edge(&self) -> &Edge {
        &self.shared.edge
    }

    /// Returns the current state and counters.
    #[must_use]
    pub fn status(&self) -> EdgeStatus {
        self.shared.status()
    }

    /// Shuts down gracefully: unsubscribes from the mailboxes, handles the buffered messages and
    /// waits up to `timeout` for components. Remaining requests receive `MX.EDGE.TIMEOUT`, which can
    /// take another [`send_timeout`](GatewayOptions::send_timeout).
    ///
    /// The connections stay open. A second call returns an empty report.
    pub async fn close(&self, timeout: Duration) -> EdgeReport {
        let Some(Tasks { mut mailboxes, mut others }) = self.tasks.lock().take() else {
            return EdgeReport::default();
        };
        let (shared, edge) = (&*self.shared, &self.shared.edge);
        let before = edge.counters();
        shared.phase.send_replace(Phase::Draining);
        let drain = async {
            while mailboxes.join_next().await.is_some() {}
            edge.in_flight.idle().await;
        };
        let drained = port::timeout(&**shared.backbone.clock(), timeout, drain).await.is_some();
        let mut report = EdgeReport::default();
        if !drained {
            let message = "the gateway closed before the component replied";
            let replies =
                std::iter::from_fn(|| edge.time_out(Duration::MAX, message, shared.now()));
            let sends: Vec<_> = replies.map(|reply| shared.send_reply(reply)).collect();
            report.timed_out = join_all(sends).await.len() as u64;
            report.abandoned = (edge.in_flight().0 + edge.waiting()) as u64;
        }
        shared.phase.send_replace(Phase::Stopped);
        while drained && others.join_next().await.is_some() {}
        mailboxes.shutdown().await;
        others.shutdown().await;
        let after = edge.counters();
        let events = shared.admitted_events.load(Ordering::Relaxed);
        report.abandoned += events.saturating_sub(after.events_forwarded + before.events_failed);
        let completed = (after.replied - before.replied) + (after.timed_out - before.timed_out);
        report.finished = completed.saturating_sub(report.timed_out);
        report
    }
}

impl Shared {
    fn now(&self) -> Now {
        Now::from_clock(&**self.backbone.clock())
    }

    fn may_warn(&self) -> bool {
        self.warnings.fetch_add(1, Ordering::Relaxed) < MAX_WARNINGS
    }

    /// Returns the number of jobs in a wait that another realm can prolong. Such jobs have limits
    /// per realm, and must not block the messages of other realms.
    fn waiting_jobs(&self) -> usize {
        let limiters = [&self.queued_events, &self.error_replies, &self.duplicates];
        limiters.iter().map(|limiter| limiter.usage().0).sum::<usize>() + self.edge.waiting()
    }

    async fn reached(&self, phase: Phase) {
        // Cannot fail: `self` owns the sender.
        let _ = self.phase.subscribe().wait_for(|current| *current >= phase).await;
    }

    async fn publish_local(&self, message: Message) -> Result<(), TransportError> {
        self.local.transport().publish(message, PublishOptions::confirmed()).await
    }

    fn status(&self) -> EdgeStatus {
        let subscriptions = self.subscriptions.iter().map(|status| {
            let mut status = status.lock().clone();
            // A subscription survives a disconnect but receives nothing during it.
            let connection =
                if status.side == Side::Backbone { &self.backbone } else { &self.local };
            let state = connection.transport().states().next().now_or_never().flatten();
            status.active &= state.as_ref().is_none_or(ConnectionState::is_connected);
            if let Some(ConnectionState::Disconnected(error)) = state {
                status.last_error = Some(error);
            }
            status
        });
        let (in_flight, realms) = self.edge.in_flight();
        EdgeStatus {
            realm: self.edge.realm().clone(),
            subscriptions: subscriptions.collect(),
            guards: self.edge.guard_counters(),
            counters: self.edge.counters(),
            pending: self.edge.pending(),
            in_flight,
            realms,
            waiting: self.edge.waiting(),
            outgoing_requests: self.options.pending_requests.as_ref().map(PendingRequests::counts),
        }
    }

    /// Runs up to `concurrency` of the futures from `jobs` at a time, starting them in order.
    ///
    /// When the stream ends or the gateway reaches `until`, this finishes the running and buffered
    /// jobs and returns. A panic ends only the job that raised it.
    async fn drive<Job: Future<Output = ()> + Send>(
        &self,
        mut jobs: BoxStream<'_, Job>,
        concurrency: usize,
        until: Phase,
    ) {
        let isolate = |job: Job| {
            AssertUnwindSafe(job).catch_unwind().map(|result| {
                if result.is_err() {
                    increment(&self.edge.counters.panicked);
                    tracing::error!(realm = %self.edge.realm(), "message processing panicked");
                }
            })
        };
        let mut stopped = pin!(self.reached(until));
        let mut running = FuturesUnordered::new();
        loop {
            let count = running.len();
            let next = poll_fn(|context| {
                let limit = concurrency.saturating_add(self.waiting_jobs());
                if count < limit { jobs.poll_next_unpin(context) } else { Poll::Pending }
            });
            tokio::select! {
                biased;
                Some(()) = running.next() => {}
                () = &mut stopped => break,
                job = next => match job {
                    Some(job) => running.push(isolate(job)),
                    None => break,
                },
            }
        }
        // Buffered messages would be lost with the subscription. `unconstrained` prevents an
        // exhausted task budget from making the buffer look empty.
        while let Some(Some(job)) = unconstrained(jobs.next()).now_or_never() {
            if running.len() >= concurrency {
                running.next().await;
            }
            running.push(isolate(job));
        }
        drop(jobs);
        while running.next().await.is_some() {}
    }

    async fn run_mailbox(
        self: Arc<Self>,
        kind: MailboxKind,
        messages: BoxStream<'static, Message>,
    ) {
        let mut concurrency = self.options.concurrency.get();
        if !self.wildcard_replies {
            // Without a wildcard subscription, each request waits for its reply in this task.
            concurrency = concurrency.saturating_add(self.edge.limits.pending);
        }
        let jobs = messages.map(|message| self.handle(kind, message));
        self.drive(jobs.boxed(), concurrency, Phase::Draining).await;
    }

    /// Handles the wildcard subscription for component replies.
    async fn run_replies(self: Arc<Self>, messages: BoxStream<'static, Message>) {
        let this = &*self;
        let jobs = messages.map(|message| async move {
            match message.subject().as_str().parse() {
                Ok(Topic::InternalReply(_, id)) => this.relay_reply(id, &message).await,
                _ => increment(&this.edge.counters.other_replies),
            }
        });
        // The limits on requests in flight already bound these jobs.
        self.drive(jobs.boxed(), usize::MAX, Phase::Stopped).await;
    }

    /// Handles the replies and watched events that other replicas forward.
    async fn run_forwarded(self: Arc<Self>, messages: BoxStream<'static, Message>) {
        let this = &*self;
        let jobs = messages.map(|message| async move {
            if message.headers().value(REPLICA_HEADER) == Some(&*this.replica_id) {
                return;
            }
            if let Some(event) = this.watch_event(&message) {
                let requests = this.options.pending_requests.as_ref();
                if requests.is_some_and(|requests| requests.is_watched(&event)) {
                    this.handle(MailboxKind::default(), message.clone()).await;
                }
                return;
            }
            let decoded = decode(message.payload(), this.edge.limits.max_bytes);
            let reply = decoded.ok().and_then(|decoded| decoded.as_reply());
            match reply
                .zip(this.options.pending_requests.as_ref())
                .map(|(reply, table)| table.complete(&reply))
            {
                Some(ReplyMatch::Matched) => increment(&this.edge.counters.replies_from_replica),
                _ => increment(&this.edge.counters.replies_unmatched),
            }
        });
        self.drive(jobs.boxed(), self.options.concurrency.get(), Phase::Stopped).await;
    }

    /// Decodes `message` if it is an event that may belong to a watch on any replica.
    fn watch_event<'a>(&self, message: &'a Message) -> Option<Envelope<'a>> {
        let decoded = decode(message.payload(), self.edge.limits.max_bytes).ok()?;
        let event = decoded.into_envelope(self.edge.realm())?;
        (event.kind == MsgType::Evt && is_watch_path(&event.to.path)).then_some(event)
    }

    async fn run_timeouts(self: Arc<Self>) {
        let expired = stream::repeat(()).then(|()| self.next_expired());
        let jobs = expired.map(|reply| self.send_reply(reply));
        self.drive(jobs.boxed(), usize::MAX, Phase::Stopped).await;
    }

    async fn next_expired(&self) -> OutgoingReply {
        loop {
            let now = self.now();
            if let Some(reply) = self.edge.expire(now) {
                return reply;
            }
            // All requests have the same timeout, so a new one never expires before the earliest.
            match self.edge.next_deadline() {
                Some(due) => self.backbone.clock().sleep(due.saturating_sub(now.monotonic)).await,
                None => self.request_added.notified().await,
            }
        }
    }

    /// Frees guard state, sends loss notices and reports metrics, periodically and at shutdown.
    async fn run_cleanup(self: Arc<Self>) {
        let mut backlog = Vec::new();
        let periodic = async {
            loop {
                self.backbone.clock().sleep(self.options.cleanup_interval).await;
                self.edge.reclaim(self.now());
                self.warnings.store(0, Ordering::Relaxed);
                self.send_notices(&mut backlog).await;
                self.metrics.report(&self.status());
            }
        };
        tokio::select! {
            biased;
            () = self.reached(Phase::Stopped) => {}
            () = periodic => {}
        }
        self.send_notices(&mut backlog).await;
        let undelivered = backlog.len() + self.edge.take_notices().len();
        self.edge
            .counters
            .loss_notifications_failed
            .fetch_add(undelivered as u64, Ordering::Relaxed);
        self.metrics.report(&self.status());
    }

    /// Sends the notices in `backlog` and then the new ones. While the local bus is unreachable,
    /// unsent notices stay in `backlog`, and [`Edge`] keeps counting further losses to report
    /// later.
    async fn send_notices(&self, backlog: &mut Vec<Message>) {
        if self.flush_notices(backlog).await {
            *backlog = self.edge.take_notices();
            self.flush_notices(backlog).await;
        }
    }

    /// Returns whether `backlog` was emptied.
    async fn flush_notices(&self, backlog: &mut Vec<Message>) -> bool {
        let counters = &self.edge.counters;
        if !self.options.notify_sinks {
            backlog.drain(..).for_each(|_| increment(&counters.loss_notifications_failed));
        }
        while let Some(notice) = backlog.last() {
            match self.publish_local(notice.clone()).await {
                Ok(()) => increment(&counters.loss_notifications_sent),
                Err(error)
                    if matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::TimedOut) =>
                {
                    return false;
                }
                Err(error) => {
                    increment(&counters.loss_notifications_failed);
                    if self.may_warn() {
                        tracing::warn!(kind = %error.kind(), "failed to notify a sink of lost events");
                    }
                    tracing::debug!(path = %notice.subject(), %error, "loss notice not sent");
                }
            }
            backlog.pop();
        }
        true
    }

    /// Processes one message from a mailbox.
    async fn handle(&self, mailbox: MailboxKind, message: Message) {
        let Some((reply, duplicate_age)) = self.process(mailbox, message).await else { return };
        let limiter = if duplicate_age.is_some() { &self.duplicates } else { &self.error_replies };
        let Ok(_permit) = limiter.try_acquire(reply.realm()) else {
            return self.reply_failed(&reply, "too many error replies are pending");
        };
        // Until then, this gateway or a replica may still send the reply to the first copy.
        let reply_window = self.edge.timeout.saturating_add(self.options.send_timeout);
        if let Some(delay) = duplicate_age.and_then(|age| reply_window.checked_sub(age)) {
            tokio::select! {
                biased;
                () = self.backbone.clock().sleep(delay) => {}
                () = self.reached(Phase::Draining) => {
                    return self.reply_failed(&reply, "the gateway is closing");
                }
            }
        }
        self.send_reply(reply).await;
    }

    /// Checks and forwards a message, and frees its payload. Returns the error reply to send, with
    /// the age of the first copy if the message is a duplicate.
    async fn process(
        &self,
        mailbox: MailboxKind,
        message: Message,
    ) -> Option<(OutgoingReply, Option<Duration>)> {
        let mut action = self.edge.receive(message.payload(), mailbox, self.now());
        let ticket =
            action.event().map(|event| (self.order.enqueue(event), event.from.realm.to_name()));
        loop {
            action = match action {
                Action::AwaitGuard(check) => check.run(&self.edge, &**self.backbone.clock()).await,
                Action::Drop(DroppedMessage { guard, reason }) => {
                    // Only the replica that runs a watch can exempt its events from the policy.
                    if guard == "policy" && self.watch_event(&message).is_some() {
                        self.forward_to_replicas(&message).await;
                    }
                    tracing::debug!(?mailbox, guard, %reason, "message dropped");
                    return None;
                }
                Action::Reject(reply) => return Some((reply, None)),
                Action::RejectDuplicate { reply, age } => return Some((reply, Some(age))),
                Action::ForwardRequest(request) => {
                    return self.forward_request(request).await.map(|reply| (reply, None));
                }
                Action::ForwardEvent(event) => {
                    self.forward_event(event, ticket).await;
                    return None;
                }
                Action::CompleteRequest(reply) => {
                    let matched =
                        self.options.pending_requests.as_ref().map(|table| table.complete(&reply));
                    if matches!(matched, None | Some(ReplyMatch::Unknown)) {
                        self.forward_to_replicas(&message).await;
                    }
                    return None;
                }
            }
        }
    }

    /// Returns the error reply to send if the request was certainly not delivered.
    async fn forward_request(&self, request: LocalRequest<'_>) -> Option<OutgoingReply> {
        self.request_added.notify_one();
        let (id, local) = (request.id, self.local.transport());
        let mut subscription = None;
        if !self.wildcard_replies {
            let subject = Topic::internal_reply(self.edge.realm(), id);
            match local.subscribe(subject.into(), SubscribeOptions::default()).await {
                Ok(replies) => subscription = Some(replies),
                Err(error) => return self.request_failed(request, &error).await,
            }
        }
        let require_receiver = supports(&self.local, Capability::ReceiverCheck);
        let options = PublishOptions { require_receiver, ..PublishOptions::default() };
        // The request may have been delivered despite an error, and then stays pending.
        if let Err(error) = local.publish(request.message.clone(), options).await
            && let Some(reply) = self.request_failed(request, &error).await
        {
            return Some(reply);
        }
        let subscription = subscription?;
        let completed = self.edge.pending.lock().completion(id)?;
        let reply = tokio::select! {
            biased;
            // If the subscription fails, the request times out.
            reply = first_message(subscription) => reply.ok(),
            _ = completed => None,
        };
        self.relay_reply(id, &reply?).await;
        None
    }

    async fn request_failed(
        &self,
        request: LocalRequest<'_>,
        error: &TransportError,
    ) -> Option<OutgoingReply> {
        tracing::debug!(path = %request.message.subject(), %error, "failed to forward a request");
        let failure = self.edge.request_failed(request, error.kind(), self.now());
        if let Some(release) = failure.release {
            release.finish().await;
        }
        failure.reply
    }

    async fn forward_event(&self, event: LocalEvent<'_>, ticket: Option<(Ticket<'_>, RealmName)>) {
        increment(&self.admitted_events);
        let publish = async {
            if let Some((ticket, realm)) = &ticket {
                self.wait_for_earlier_events(ticket, realm).await?;
            }
            self.publish_local(event.message.clone()).await
        };
        let result = publish.await;
        drop(ticket);
        let Err(error) = result else { return increment(&self.edge.counters.events_forwarded) };
        // The full error contains the path, which is untrusted.
        if self.may_warn() {
            tracing::warn!(kind = %error.kind(), "failed to forward an event from another realm");
        }
        tracing::debug!(path = %event.message.subject(), %error, "event not forwarded");
        if let Some(release) = self.edge.event_failed(event, error.kind()) {
            release.finish().await;
        }
    }

    async fn wait_for_earlier_events(
        &self,
        ticket: &Ticket<'_>,
        realm: &RealmName,
    ) -> Result<(), TransportError> {
        let timeout = async {
            if let Ok(_permit) = self.queued_events.try_acquire(realm) {
                self.backbone.clock().sleep(self.options.send_timeout).await;
            }
        };
        tokio::select! {
            biased;
            () = ticket.ready() => Ok(()),
            () = timeout => Err(TransportError::new(ErrorKind::Full, Operation::Publish)
                .with_detail("earlier events are still in flight")),
        }
    }

    /// Publishes an unmatched reply or watched event for the other replicas, which may expect it.
    async fn forward_to_replicas(&self, reply: &Message) {
        let counters = &self.edge.counters;
        let (true, Ok(subject)) =
            (self.options.forward_replies, replica_subject(self.edge.realm()))
        else {
            return increment(&counters.replies_unmatched);
        };
        let mut message = Message::new(subject, reply.payload().clone());
        let header = (HeaderName::new(REPLICA_HEADER), HeaderValue::new(self.replica_id.clone()));
        if let (Ok(name), Ok(value)) = header {
            message = message.with_header(name, value);
        }
        match self.publish_local(message).await {
            Ok(()) => increment(&counters.replies_to_replica),
            Err(error) => {
                increment(&counters.replies_unmatched);
                if self.may_warn() {
                    tracing::warn!(%error, "failed to forward a reply to the other replicas");
                }
            }
        }
    }

    /// Sends a component's reply to the calling realm.
    async fn relay_reply(&self, id: ReplyId, message: &Message) {
        let now = self.now();
        if let Some(reply) = self.edge.handle_reply(id, message.payload(), now).into_reply() {
            self.metrics.record_latency(now.monotonic.saturating_sub(reply.caller.received));
            self.send_reply(reply).await;
        }
    }

    /// Publishes a reply on the backbone, retrying until the send timeout.
    async fn send_reply(&self, mut reply: OutgoingReply) {
        let (clock, backbone) = (self.backbone.clock(), self.backbone.transport());
        let deadline = clock.monotonic().saturating_add(self.options.send_timeout);
        let (mut attempt, mut replaced) = (0_u32, false);
        let error = loop {
            let message = match self.sign(&reply) {
                Ok(message) => message,
                Err(error) => break error.to_string(),
            };
            let Err(error) = backbone.publish(message, PublishOptions::confirmed()).await else {
                return increment(&self.edge.counters.replies_sent);
            };
            if error.kind() == ErrorKind::TooLarge && !replaced {
                replaced = true;
                reply = self.edge.replace_oversized(reply, self.now());
                continue;
            }
            let [a, b, c, d, ..] = self.options.random.bits();
            let delay = self.options.backoff.delay(attempt, u32::from_be_bytes([a, b, c, d]));
            if !error.is_retryable() || clock.monotonic().saturating_add(delay) >= deadline {
                break error.to_string();
            }
            attempt = attempt.saturating_add(1);
            clock.sleep(delay).await;
        };
        self.reply_failed(&reply, &error);
    }

    fn reply_failed(&self, reply: &OutgoingReply, error: &str) {
        increment(&self.edge.counters.replies_failed);
        if self.may_warn() {
            tracing::warn!(realm = %reply.realm(), %error, "failed to send a reply");
        }
    }

    /// Returns the message to publish. Each attempt is signed again because tokens expire.
    fn sign(&self, reply: &OutgoingReply) -> Result<Message, SignError> {
        match &self.options.signer {
            Some(signer) if reply.caller.route.profile() == Profile::MxEnv1 => {
                let bytes = signer.sign_encoded(reply.bytes(), self.now().wall)?;
                Ok(Message::new(reply.mailbox().subject(reply.realm()), bytes))
            }
            _ => Ok(reply.message()),
        }
    }
}

fn supports(connection: &Connection, capability: Capability) -> bool {
    connection.transport().capabilities().has(capability)
}

/// Returns the subject on which replicas forward replies to each other. Other realms cannot send to
/// it, because its path starts with `_`.
fn replica_subject(realm: &RealmName) -> Result<Subject, TopicError> {
    Topic::internal(realm, &MxPath::new("_edge.emits.reply")?)
}
