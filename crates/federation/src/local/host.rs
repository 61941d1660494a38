//! Serves commands and publishes events on the local bus.

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{
    DEFAULT_MAX_BYTES, EdgeCode, ErrorBody, InternalRequest, MxPath, Plane, ReplyEnvelopeLegacy,
    Topic, TopicError,
};
use mesh_core::name::RealmName;
use mesh_core::port::{
    self, Capability, Connection, ErrorKind, PublishOptions, QueueGroup, SubscribeOptions,
    TransportError,
};
use mesh_core::subject::Subject;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::handler::{Call, Handler};
use super::subscription::{RetryingSubscription, SubscriptionEvent};
use super::task::Task;
use crate::Reply;
use crate::counters::{define_counters, increment};

/// Serves commands and publishes events for a realm's components (protocol §8). Clones share the
/// host.
///
/// Each command subscribes to exactly `mx/1/<realm>/<path>`. Hosts that accept the same path share
/// its calls if the bus supports queue groups. Otherwise each handles every call, and the caller
/// uses the first reply.
///
/// A request is ignored unless its reply topic is `mx/1/<realm>/_reply.<32 hex digits>`.
///
/// ```
/// use mesh_core::{json::RawJson, port::Connection};
/// use mesh_federation::{Call, ComponentHost, HostOptions};
///
/// # async fn run(local: Connection) -> Result<(), Box<dyn std::error::Error>> {
/// let host = ComponentHost::new("shop".parse()?, local, HostOptions::default());
/// let echo = |call: Call| async { Ok(call.params) };
/// let _registration = host.accept("stock.accepts.echo".parse()?, echo).await?;
/// host.emit(&"stock.emits.changed".parse()?, &RawJson::new(r#"{"n": 1}"#)?).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct ComponentHost(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    realm: RealmName,
    local: Connection,
    options: HostOptions,
    /// The paths that have a handler.
    paths: Mutex<HashSet<MxPath<'static>>>,
}

/// Options for a [`ComponentHost`].
#[derive(Debug, Clone)]
pub struct HostOptions {
    /// Maximum number of concurrent calls per path. Default: 64.
    pub concurrency: NonZeroUsize,
    /// Maximum number of buffered calls per path. Further calls are counted as lost and time out.
    /// Default: 1,024.
    pub buffer: NonZeroUsize,
    /// Timeout for a handler. Default: 30 s.
    pub timeout: Duration,
    /// The queue group, if the bus supports queue groups. Default: `serve`.
    pub group: Option<QueueGroup>,
    /// Maximum size of a request in bytes. Default: 1 MiB.
    pub max_bytes: usize,
}

impl Default for HostOptions {
    fn default() -> Self {
        Self {
            concurrency: NonZeroUsize::MIN.saturating_add(63),
            buffer: SubscribeOptions::default().buffer,
            timeout: Duration::from_secs(30),
            group: Some(QueueGroup::serve()),
            max_bytes: DEFAULT_MAX_BYTES,
        }
    }
}

/// An error from registering a handler or emitting an event.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum HostError {
    /// Commands need an `accepts` path, and events an `emits` path.
    #[error("{path} is not an `{expected}` path")]
    Plane {
        /// The given path.
        path: MxPath<'static>,
        /// The required plane.
        expected: Plane,
    },
    /// This host already has a handler for the path.
    #[error("{path} already has a handler")]
    AlreadyRegistered {
        /// The given path.
        path: MxPath<'static>,
    },
    /// The realm and path do not fit in a topic.
    #[error(transparent)]
    Topic(#[from] TopicError),
    /// The local bus failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

define_counters! {
    /// Totals for one command since it was registered.
    pub struct HostCounts, pub(super) struct HostCounters {
        /// Calls whose handler returned a body.
        succeeded,
        /// Calls whose handler returned an error.
        failed,
        /// Calls whose handler panicked.
        panicked,
        /// Calls whose handler timed out.
        timed_out,
        /// Calls whose handler was cancelled at shutdown.
        cancelled,
        /// Messages that were not valid requests.
        undecodable,
        /// Requests ignored because their reply topic was not one of this realm's.
        foreign_reply,
        /// Replies that could not be published.
        reply_failed,
        /// Calls lost to a full buffer.
        lost,
        /// Interruptions of the subscription, during which calls may have been missed.
        interrupted,
    }
}

/// The outcome of the calls that were under way when [`Registration::close`] was called.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostReport {
    /// Calls that completed.
    pub finished: u64,
    /// Calls that were cancelled.
    pub cancelled: u64,
}

impl ComponentHost {
    /// Creates a host for `realm` on its local bus.
    #[must_use]
    pub fn new(realm: RealmName, local: Connection, options: HostOptions) -> Self {
        Self(Arc::new(Inner { realm, local, options, paths: Mutex::default() }))
    }

    /// Returns the realm.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        &self.0.realm
    }

    /// Returns the connection to the local bus.
    #[must_use]
    pub fn local(&self) -> &Connection {
        &self.0.local
    }

    /// Serves the command `path` until the registration is dropped.
    ///
    /// # Errors
    /// Fails if `path` is not a valid `accepts` path, already has a handler, or cannot be
    /// subscribed to.
    pub async fn accept(
        &self,
        path: MxPath<'static>,
        handler: impl Handler,
    ) -> Result<Registration, HostError> {
        self.accept_in(Plane::Accepts, path, handler).await
    }

    /// Like [`accept`](Self::accept), for a path in `plane`.
    pub(crate) async fn accept_in(
        &self,
        plane: Plane,
        path: MxPath<'static>,
        handler: impl Handler,
    ) -> Result<Registration, HostError> {
        let Inner { local, options, paths, .. } = &*self.0;
        let topic = self.topic(&path, plane)?;
        if !paths.lock().insert(path.clone()) {
            return Err(HostError::AlreadyRegistered { path });
        }
        let guard = PathGuard { host: self.clone(), path: path.clone() };
        let has_groups = local.transport().capabilities().has(Capability::QueueGroups);
        let subscribe = SubscribeOptions {
            group: options.group.clone().filter(|_| has_groups),
            buffer: options.buffer,
            ..SubscribeOptions::default()
        };
        let subscription =
            RetryingSubscription::open(local.clone(), topic.into(), subscribe).await?;
        let counters = HostCounters::default();
        let active = AtomicBool::new(true);
        let command = Arc::new(Command { host: self.clone(), path, counters, active });
        let (stop, stopped) = oneshot::channel();
        let task =
            Task::spawn(Arc::clone(&command).serve(Arc::new(handler), subscription, stopped));
        Ok(Registration { command, stop, task, _guard: guard })
    }

    /// Publishes `body` to `mx/1/<realm>/<path>`. Succeeds even if there are no subscribers.
    ///
    /// # Errors
    /// Fails if `path` is not a valid `emits` path or publishing fails.
    pub async fn emit(&self, path: &MxPath<'_>, body: &RawJson<'_>) -> Result<(), HostError> {
        let message = Message::new(self.topic(path, Plane::Emits)?, body.as_str().to_owned());
        Ok(self.0.local.transport().publish(message, PublishOptions::confirmed()).await?)
    }

    fn topic(&self, path: &MxPath<'_>, expected: Plane) -> Result<Subject, HostError> {
        if path.plane() != expected {
            return Err(HostError::Plane { path: path.clone().into_owned(), expected });
        }
        Ok(Topic::internal(&self.0.realm, path)?)
    }
}

/// Frees a path on drop.
#[derive(Debug)]
struct PathGuard {
    host: ComponentHost,
    path: MxPath<'static>,
}

impl Drop for PathGuard {
    fn drop(&mut self) {
        self.host.0.paths.lock().remove(&self.path);
    }
}

/// A registered command. Dropping it unsubscribes and cancels the running handlers.
#[derive(Debug)]
#[must_use = "dropping this unregisters the command"]
pub struct Registration {
    command: Arc<Command>,
    stop: oneshot::Sender<Duration>,
    task: Task,
    _guard: PathGuard,
}

impl Registration {
    /// Returns the command's totals.
    #[must_use]
    pub fn counts(&self) -> HostCounts {
        self.command.counters.read()
    }

    /// Returns whether the subscription is active.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.command.active.load(Ordering::Relaxed)
    }

    /// Unsubscribes, and waits up to `timeout` for the calls that the bus has already sent to this
    /// host. Other hosts of the same path take over without a failed call.
    pub async fn close(mut self, timeout: Duration) -> HostReport {
        let before = self.counts();
        let deadline = self.command.host.local().clock().monotonic().saturating_add(timeout);
        // Fails only if the task has already ended with the connection.
        let _ = self.stop.send(deadline);
        self.task.join().await;
        let after = self.command.counters.read();
        let finished = |c: HostCounts| c.succeeded + c.failed + c.panicked + c.timed_out;
        HostReport {
            finished: finished(after) - finished(before),
            cancelled: after.cancelled - before.cancelled,
        }
    }
}

#[derive(Debug)]
struct Command {
    host: ComponentHost,
    path: MxPath<'static>,
    counters: HostCounters,
    active: AtomicBool,
}

impl Command {
    /// Serves calls until `stop` delivers a shutdown deadline or the connection closes.
    async fn serve(
        self: Arc<Self>,
        handler: Arc<dyn Handler>,
        mut subscription: RetryingSubscription,
        stop: oneshot::Receiver<Duration>,
    ) {
        let mut running = JoinSet::new();
        let deadline = tokio::select! {
            biased;
            deadline = stop => deadline.unwrap_or_default(),
            // No reply can be sent, so there is no reason to wait for handlers.
            () = self.dispatch(&handler, &mut subscription, &mut running) => Duration::ZERO,
        };

        self.active.store(false, Ordering::Relaxed);
        subscription.drain();
        let finish = async {
            self.dispatch(&handler, &mut subscription, &mut running).await;
            while running.join_next().await.is_some() {}
        };
        let clock = self.host.0.local.clock();
        port::timeout(&**clock, deadline.saturating_sub(clock.monotonic()), finish).await;

        running.abort_all();
        while let Some(result) = running.join_next().await {
            if result.is_err() {
                increment(&self.counters.cancelled);
            }
        }
    }

    /// Starts a handler for each call, until the subscription ends. This method is cancel safe.
    async fn dispatch(
        self: &Arc<Self>,
        handler: &Arc<dyn Handler>,
        subscription: &mut RetryingSubscription,
        running: &mut JoinSet<()>,
    ) {
        let options = &self.host.0.options;
        loop {
            let item = tokio::select! {
                biased;
                Some(_) = running.join_next() => continue,
                item = subscription.next(), if running.len() < options.concurrency.get() => item,
            };
            match item {
                SubscriptionEvent::Message(message) => {
                    running.spawn(Arc::clone(self).call(Arc::clone(handler), message));
                }
                SubscriptionEvent::Gap(Some(lost)) => {
                    self.counters.lost.fetch_add(lost, Ordering::Relaxed);
                    tracing::warn!(path = %self.path, lost, "slow consumer: calls lost");
                }
                SubscriptionEvent::Gap(None) => increment(&self.counters.interrupted),
                SubscriptionEvent::Lost(error) => {
                    self.active.store(false, Ordering::Relaxed);
                    increment(&self.counters.interrupted);
                    tracing::warn!(path = %self.path, %error, "subscription lost");
                }
                SubscriptionEvent::Resubscribed => self.active.store(true, Ordering::Relaxed),
                SubscriptionEvent::Closed => return,
            }
        }
    }

    async fn call(self: Arc<Self>, handler: Arc<dyn Handler>, message: Message) {
        let Inner { realm, options, .. } = &*self.host.0;
        let Self { counters, path, .. } = &*self;
        let request = match InternalRequest::decode(message.payload(), options.max_bytes) {
            Ok(request) => request,
            Err(error) => {
                increment(&counters.undecodable);
                return tracing::debug!(%path, %error, "ignoring an invalid request");
            }
        };
        let reply_to = request.reply_to.clone();
        // Otherwise a caller could make this component publish to any subject that it may use.
        let is_reply_topic = matches!(
            reply_to.as_str().parse(),
            Ok(Topic::InternalReply(owner, _)) if owner == *realm
        );
        if !is_reply_topic {
            increment(&counters.foreign_reply);
            return tracing::warn!(%path, %reply_to, "ignoring a request with an invalid reply topic");
        }

        let call = Call::from_request(path.clone(), request);
        let id = call.correlation_id.clone();
        let reply = self.run_handler(&*handler, call).await;
        self.send_reply(&reply_to, &id, reply).await;
    }

    /// Runs the handler, and turns a panic or a timeout into an error reply.
    async fn run_handler(&self, handler: &dyn Handler, call: Call) -> Reply {
        let Inner { local, options, .. } = &*self.host.0;
        let Self { counters, path, .. } = self;
        let work = AssertUnwindSafe(async { handler.handle(call).await }).catch_unwind();
        let (counter, reply) = match port::timeout(&**local.clock(), options.timeout, work).await {
            Some(Ok(Ok(body))) => (&counters.succeeded, Ok(body)),
            Some(Ok(Err(error))) => (&counters.failed, Err(error)),
            Some(Err(_)) => {
                // The panic message may be confidential, and the panic hook has already printed it.
                tracing::error!(%path, "handler panicked");
                (&counters.panicked, Err(handler_error("the handler panicked")))
            }
            None => {
                tracing::warn!(%path, "handler timed out");
                (&counters.timed_out, Err(handler_error("the handler timed out")))
            }
        };
        increment(counter);
        reply
    }

    async fn send_reply(&self, reply_to: &Subject, correlation_id: &str, reply: Reply) {
        let Self { host, counters, path, .. } = self;
        let publish = |reply: Reply| {
            // A reply inside a realm has the same fields as a legacy reply.
            let mut encoded = ReplyEnvelopeLegacy::new(correlation_id, reply.is_ok());
            match reply {
                Ok(body) => encoded.body = Some(body),
                Err(error) => encoded.error = Some(error),
            }
            let message = Message::new(reply_to.clone(), encoded.encode());
            host.local().transport().publish(message, PublishOptions::default())
        };
        let mut result = publish(reply).await;
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::TooLarge) {
            result = publish(Err(handler_error("reply too large"))).await;
        }
        if let Err(error) = result {
            increment(&counters.reply_failed);
            tracing::warn!(%path, %error, "failed to send a reply");
        }
    }
}

fn handler_error(message: &'static str) -> ErrorBody<'static> {
    ErrorBody::from_edge_code(EdgeCode::HandlerError, message)
}
