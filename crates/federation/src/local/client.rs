//! Calls components on the local bus.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{
    DEFAULT_MAX_BYTES, ErrorBody, InternalRequest, MxPath, Plane, Profile, Topic, TopicError,
    decode_reply,
};
use mesh_core::name::RealmName;
use mesh_core::port::{
    self, Capability, Connection, ErrorKind, Operation, PublishOptions, ReceiveError,
    SubscribeOptions, Subscription, TransportError,
};
use mesh_core::subject::{Filter, Subject};
use tokio::sync::watch;

use super::subscription::{RetryingSubscription, SubscriptionEvent};
use super::task::Task;
use crate::{
    OsRandom, PendingRequests, Random, RegisterError, Reply, RequestCounts, RequestLimits,
};

/// Calls components of the same realm (protocol §8). Clones share the client.
///
/// If the bus supports wildcards, one subscription to `mx/1/<realm>/_reply.*` receives all replies,
/// and those meant for other clients are ignored. Otherwise each request has its own subscription.
///
/// ```
/// use mesh_core::{json::RawJson, port::Connection};
/// use mesh_federation::{LocalOptions, LocalRequestReplyClient};
///
/// # async fn run(local: Connection) -> Result<(), Box<dyn std::error::Error>> {
/// let client = LocalRequestReplyClient::new("shop".parse()?, local, LocalOptions::default()).await?;
/// let count = client.request(&"stock.accepts.count".parse()?, &RawJson::NULL).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct LocalRequestReplyClient(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    realm: RealmName,
    local: Connection,
    options: LocalOptions,
    requests: PendingRequests,
    /// The task that reads the wildcard subscription, and whether that subscription is active.
    reader: Option<(Task, watch::Receiver<bool>)>,
}

/// Options for a [`LocalRequestReplyClient`].
#[derive(Debug, Clone)]
pub struct LocalOptions {
    /// Timeout for a request. Default: 5 s.
    pub timeout: Duration,
    /// Maximum number of pending requests. Default: 4,096.
    pub pending: usize,
    /// Maximum size of a reply in bytes. Default: 1 MiB.
    pub max_bytes: usize,
    /// The source of reply topic IDs.
    pub random: Arc<dyn Random>,
}

impl Default for LocalOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            pending: 4096,
            max_bytes: DEFAULT_MAX_BYTES,
            random: Arc::new(OsRandom::new()),
        }
    }
}

/// An error from a request inside the realm.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LocalError {
    /// The command has no handler. A bus that cannot detect this reports a timeout instead.
    #[error("no responders for {subject}")]
    NoResponders {
        /// The command's topic.
        subject: Subject,
    },
    /// No reply arrived in time. The request may have been handled.
    #[error("request timed out")]
    TimedOut,
    /// The client may not publish the request or subscribe to its reply.
    #[error("permission denied on the local bus")]
    Denied(#[source] TransportError),
    /// The request exceeds the payload limit of the bus and was not sent.
    #[error("request too large")]
    TooLarge(#[source] TransportError),
    /// The component returned an error.
    #[error("{}: {}", .0.code, .0.message)]
    Failed(Box<ErrorBody<'static>>),
    /// Too many requests are pending.
    #[error("limit of {limit} pending requests reached")]
    Busy {
        /// The configured limit.
        limit: usize,
    },
    /// The path is not a command path.
    #[error("{path} is not an `accepts` path")]
    Plane {
        /// The given path.
        path: MxPath<'static>,
    },
    /// The realm and path do not fit in a topic.
    #[error(transparent)]
    Topic(#[from] TopicError),
    /// The bus is unreachable or closed.
    #[error(transparent)]
    Transport(TransportError),
}

impl From<TransportError> for LocalError {
    fn from(error: TransportError) -> Self {
        match error.kind() {
            ErrorKind::TimedOut => Self::TimedOut,
            ErrorKind::Denied => Self::Denied(error),
            ErrorKind::TooLarge => Self::TooLarge(error),
            _ => Self::Transport(error),
        }
    }
}

impl LocalRequestReplyClient {
    /// Creates a client for `realm` on its local bus.
    ///
    /// # Errors
    /// Fails if the subscription for replies fails.
    pub async fn new(
        realm: RealmName,
        local: Connection,
        options: LocalOptions,
    ) -> Result<Self, TransportError> {
        let requests =
            PendingRequests::new(RequestLimits { per_realm: usize::MAX, total: options.pending });
        let mut reader = None;
        if local.transport().capabilities().has(Capability::Wildcards) {
            let mut subscribe = SubscribeOptions::default();
            let pending = NonZeroUsize::new(options.pending).unwrap_or(NonZeroUsize::MIN);
            subscribe.buffer = subscribe.buffer.max(pending);
            let replies =
                RetryingSubscription::open(local.clone(), reply_filter(&realm)?, subscribe).await?;
            let (active, is_active) = watch::channel(true);
            let read = read_replies(replies, requests.clone(), options.max_bytes, active);
            reader = Some((Task::spawn(read), is_active));
        }
        Ok(Self(Arc::new(Inner { realm, local, options, requests, reader })))
    }

    /// Returns the request statistics.
    #[must_use]
    pub fn counts(&self) -> RequestCounts {
        self.0.requests.counts()
    }

    /// Calls the command `path` with the default timeout.
    ///
    /// # Errors
    /// See [`LocalError`].
    pub async fn request(
        &self,
        path: &MxPath<'_>,
        params: &RawJson<'_>,
    ) -> Result<RawJson<'static>, LocalError> {
        self.request_with_timeout(path, params, self.0.options.timeout).await
    }

    /// Calls the command `path` with the given timeout.
    ///
    /// # Errors
    /// See [`LocalError`].
    pub async fn request_with_timeout(
        &self,
        path: &MxPath<'_>,
        params: &RawJson<'_>,
        timeout: Duration,
    ) -> Result<RawJson<'static>, LocalError> {
        if path.plane() != Plane::Accepts {
            return Err(LocalError::Plane { path: path.clone().into_owned() });
        }
        self.request_in_any_plane(path, params, timeout).await
    }

    pub(crate) async fn request_in_any_plane(
        &self,
        path: &MxPath<'_>,
        params: &RawJson<'_>,
        timeout: Duration,
    ) -> Result<RawJson<'static>, LocalError> {
        let Inner { realm, local, options, requests, reader } = &*self.0;
        let subject = Topic::internal(realm, path)?;
        let reply_id = options.random.reply_id();
        let id = reply_id.to_string();
        let reply_to = Topic::internal_reply(realm, reply_id);
        // Like legacy replies, internal replies do not name their realm.
        let reply =
            requests.register(realm, &id, Profile::Matrix3).map_err(|error| match error {
                RegisterError::Closed => closed().into(),
                _ => LocalError::Busy { limit: options.pending },
            })?;
        let request = InternalRequest::new(id, reply_to.clone(), params.borrowed());
        let message = Message::new(subject.clone(), request.encode());

        let exchange = async {
            let transport = local.transport();
            let mut subscription = None;
            if let Some((_, active)) = reader {
                // The reply would be lost while the shared subscription is being restored.
                let mut active = active.clone();
                active.wait_for(|active| *active).await.map(drop).map_err(|_| closed())?;
            } else {
                let one = SubscribeOptions { buffer: NonZeroUsize::MIN, ..Default::default() };
                subscription = Some(transport.subscribe(reply_to.into(), one).await?);
            }

            let require_receiver = transport.capabilities().has(Capability::ReceiverCheck);
            let publish = PublishOptions { require_receiver, confirm: true, timeout };
            transport.publish(message, publish).await.map_err(|error| match error.kind() {
                ErrorKind::NoResponders => LocalError::NoResponders { subject },
                _ => error.into(),
            })?;

            // Without the shared subscription, nothing else reads the reply.
            if let Some(subscription) = subscription {
                complete(requests, &first_message(subscription).await?, options.max_bytes);
            }
            let reply = reply.await.map_err(|_| closed())?;
            reply.map_err(|error| LocalError::Failed(Box::new(error)))
        };
        port::timeout(&**local.clock(), timeout, exchange)
            .await
            .unwrap_or(Err(LocalError::TimedOut))
    }
}

async fn read_replies(
    mut replies: RetryingSubscription,
    requests: PendingRequests,
    max_bytes: usize,
    active: watch::Sender<bool>,
) {
    loop {
        match replies.next().await {
            SubscriptionEvent::Message(message) => complete(&requests, &message, max_bytes),
            SubscriptionEvent::Gap(lost) => {
                tracing::warn!(lost, "local replies may have been lost");
            }
            SubscriptionEvent::Lost(error) => {
                active.send_replace(false);
                tracing::warn!(%error, "subscription for local replies lost");
            }
            SubscriptionEvent::Resubscribed => _ = active.send_replace(true),
            SubscriptionEvent::Closed => return requests.close(),
        }
    }
}

fn complete(requests: &PendingRequests, message: &Message, max_bytes: usize) {
    let id = message.subject().as_str().rsplit('.').next().unwrap_or_default();
    let reply = || -> Reply {
        let reply = decode_reply(message.payload(), max_bytes);
        reply.map(RawJson::into_owned).map_err(ErrorBody::into_owned)
    };
    // The table counts unmatched replies.
    let _ = requests.complete_with(None, id, reply);
}

/// Returns the filter that matches all reply topics of `realm`.
pub(crate) fn reply_filter(realm: &RealmName) -> Result<Filter, TransportError> {
    Filter::new(format!("mx/1/{realm}/_reply.*")).map_err(|error| {
        TransportError::new(ErrorKind::Invalid, Operation::Subscribe).with_source(error)
    })
}

/// Waits for one message and unsubscribes.
pub(crate) async fn first_message(mut replies: Subscription) -> Result<Message, TransportError> {
    loop {
        match replies.next().await.ok_or_else(closed)? {
            Ok(message) => return Ok(message),
            Err(ReceiveError::Ended(error)) => return Err(error),
            // The message may still arrive after a gap.
            Err(_) => {}
        }
    }
}

fn closed() -> TransportError {
    TransportError::new(ErrorKind::Closed, Operation::Request)
}
