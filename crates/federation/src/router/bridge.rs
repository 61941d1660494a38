//! The router: it receives from its inbox and forwards according to [`Routes`].

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mesh_core::message::Message;
use mesh_core::mx::{DEFAULT_MAX_BYTES, ForwardedEnvelope, MailboxKind, Shard, Topic};
use mesh_core::name::RealmName;
use mesh_core::port::{
    self, Capability, Clock, Connection, ErrorKind, Operation, PendingPublish, PublishOptions,
    QueueGroup, SubscribeOptions, TransportError,
};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::counters::{Direction, Metrics, RouterCounters};
use super::reason::DropReason;
use super::routes::{Hop, Routes};
use crate::local::{RetryingSubscription, SubscriptionEvent, Task};
use crate::outbox::{Backlog, Outbox, Sender};

/// Options for a [`RouterBridge`].
#[derive(Debug, Clone)]
pub struct RouterOptions {
    /// A [second backbone](crate::edge::GatewayOptions::also_listen) on which the router receives,
    /// but never sends. Default: none.
    pub also_listen: Option<Connection>,
    /// The shard of all router inboxes and of the realm's mailbox. Default: `00`.
    pub shard: Shard,
    /// The maximum size of an envelope. Default: [`DEFAULT_MAX_BYTES`].
    pub max_bytes: usize,
    /// The subscription buffer of the inbox, in messages. Default: 1,024.
    pub buffer: NonZeroUsize,
    /// The maximum number of queued messages per neighbour, including those that await the
    /// backbone's confirmation. Default: 1,024.
    pub max_queued_per_neighbour: usize,
    /// The maximum total size of queued messages. Default: 64 MiB.
    pub max_queued_bytes: usize,
    /// The timeout of each backbone operation. Default: 5 s.
    pub timeout: Duration,
}

impl Default for RouterOptions {
    fn default() -> Self {
        Self {
            also_listen: None,
            shard: Shard::default(),
            max_bytes: DEFAULT_MAX_BYTES,
            buffer: NonZeroUsize::MIN.saturating_add(1023),
            max_queued_per_neighbour: 1024,
            max_queued_bytes: 64 << 20,
            timeout: Duration::from_secs(5),
        }
    }
}

/// A snapshot of a router's state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouterStatus {
    /// Whether the inbox subscription is active on every backbone.
    pub subscribed: bool,
    /// The number of queued messages, including those that are being published.
    pub queued: usize,
    /// The total size of the queued messages.
    pub queued_bytes: usize,
    /// The counters since the router was started.
    pub counters: RouterCounters,
    /// Up to 256 destinations whose most recent publish failed, sorted by realm.
    pub failing: Vec<FailingLink>,
}

/// A destination whose most recent publish failed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailingLink {
    /// The neighbour, or `None` for the realm's own mailbox.
    pub neighbour: Option<RealmName>,
    /// The most recent error.
    pub error: ErrorKind,
    /// The number of consecutive failures.
    pub failures: u64,
}

const MAX_FAILING_LINKS: usize = 256;

/// The result of [`RouterBridge::close`]. Messages that were still in the inbox are not counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RouterReport {
    /// Queued messages that were published, or counted as dropped, before the timeout.
    pub finished: u64,
    /// Queued messages that were discarded at the timeout.
    pub lost: u64,
}

/// A running router. Dropping it stops it and discards its queued messages.
///
/// The router subscribes only to its own inbox. If the transport has queue groups, routers with the
/// same routes share the load. A forwarded message keeps its payload except for `ttl`, and loses its
/// transport headers. Messages to the same neighbour stay in order.
///
/// Delivery is at most once: a failed publish is counted and not retried.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use mesh_core::message::Message;
/// use mesh_core::mx::{MailboxKind, Shard, Topic};
/// use mesh_core::name::RealmName;
/// use mesh_federation::router::{RouterBridge, RouterOptions, Routes};
/// use mesh_transport_mem::InMemoryExactBroker;
///
/// let broker = InMemoryExactBroker::default();
/// let connect = || broker.connect_anonymous();
/// let acme = RealmName::new("acme")?;
/// let shop = RealmName::new("acme.shop")?;
///
/// let mut routes = Routes::new(acme.clone());
/// routes.add_child(shop.clone())?;
/// let parent = RouterBridge::start(connect(), routes, RouterOptions::default()).await?;
/// let routes = Routes::new(shop.clone()).with_parent(acme.clone())?;
/// let child = RouterBridge::start(connect(), routes, RouterOptions::default()).await?;
///
/// // Subscribe to the mailbox of acme.shop, as its gateway would.
/// let mailbox = MailboxKind::default().subject(&shop);
/// let reader = connect();
/// let mut mailbox = reader.transport().subscribe(mailbox.into(), Default::default()).await?;
///
/// let envelope = r#"{"msgType":"Evt","to":{"realm":"acme.shop","path":"shop.emits.closed"},
///     "from":{"realm":"acme"},"msgId":"m-1","ttl":3}"#;
/// let inbox = Topic::route_inbox(&acme, Shard::default());
/// connect().transport().publish(Message::new(inbox, envelope), Default::default()).await?;
///
/// let received = mailbox.next().await.ok_or("subscription ended")??;
/// assert_eq!(received.payload(), envelope.replace("3}", "2}").as_bytes());
/// assert_eq!(parent.close(Duration::from_secs(1)).await.lost, 0);
/// assert_eq!(child.status().counters.received, 1);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct RouterBridge {
    inner: Arc<Inner>,
    /// One task for each backbone.
    readers: Vec<Task>,
}

#[derive(Debug)]
struct Inner {
    routes: RwLock<Routes>,
    outbox: Arc<Outbox<LinkSender>>,
    /// Whether the subscription of each reader is active.
    subscribed: Vec<AtomicBool>,
    closing: watch::Sender<bool>,
}

impl RouterBridge {
    /// Starts routing. Messages that are published to the inbox after this returns are received.
    ///
    /// # Errors
    /// Returns an error if subscribing to the inbox fails.
    pub async fn start(
        backbone: Connection,
        routes: Routes,
        options: RouterOptions,
    ) -> Result<Self, TransportError> {
        let realm = routes.realm().clone();
        let backbones =
            Vec::from_iter([&backbone].into_iter().chain(&options.also_listen).cloned());
        let metrics = Metrics::new(backbone.system(), realm.as_str());
        let sender = LinkSender { backbone, realm, options, metrics, failing: Mutex::default() };
        let inner = Arc::new(Inner {
            routes: RwLock::new(routes),
            outbox: Outbox::new(sender),
            subscribed: backbones.iter().map(|_| AtomicBool::new(true)).collect(),
            closing: watch::Sender::new(false),
        });
        let mut router = Self { inner: Arc::clone(&inner), readers: Vec::new() };
        let LinkSender { realm, options, .. } = &inner.outbox.sender;
        // An open inbox takes a share of the messages, so it is read even if the next one fails.
        for (index, backbone) in backbones.iter().enumerate() {
            match open_inbox(backbone, realm, options).await {
                Ok(inbox) => {
                    router.readers.push(Task::spawn(Arc::clone(&inner).read(index, inbox)));
                }
                Err(error) => {
                    router.close(options.timeout).await;
                    return Err(error);
                }
            }
        }
        Ok(router)
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> RouterStatus {
        let outbox = &self.inner.outbox;
        let (backlog, _) = outbox.backlog();
        RouterStatus {
            subscribed: self.inner.subscribed.iter().all(|active| active.load(Ordering::Relaxed)),
            queued: backlog.items,
            queued_bytes: backlog.bytes,
            counters: outbox.sender.metrics.read(),
            failing: outbox.sender.failing.lock().values().cloned().collect(),
        }
    }

    /// Changes the routes for messages that arrive from now on.
    ///
    /// The realm must stay the same, because the inbox subscription does not change.
    pub fn update_routes<T>(&self, update: impl FnOnce(&mut Routes) -> T) -> T {
        update(&mut self.inner.routes.write())
    }

    /// Unsubscribes, and forwards the messages that are queued or in transit, within `timeout`.
    pub async fn close(mut self, timeout: Duration) -> RouterReport {
        self.inner.closing.send_replace(true);
        let outbox = &self.inner.outbox;
        let queued = outbox.backlog().0.items;
        let finish = async {
            for reader in &mut self.readers {
                reader.join().await;
            }
            outbox.drained().await;
        };
        port::timeout(&**outbox.sender.backbone.clock(), timeout, finish).await;
        let lost = outbox.abort();
        RouterReport { finished: queued.saturating_sub(lost) as u64, lost: lost as u64 }
    }
}

impl Drop for RouterBridge {
    fn drop(&mut self) {
        self.inner.outbox.abort();
    }
}

async fn open_inbox(
    backbone: &Connection,
    realm: &RealmName,
    options: &RouterOptions,
) -> Result<RetryingSubscription, TransportError> {
    let has_groups = backbone.transport().capabilities().has(Capability::QueueGroups);
    let subscribe = SubscribeOptions {
        group: has_groups.then(QueueGroup::serve),
        buffer: options.buffer,
        timeout: options.timeout,
    };
    let topic = Topic::route_inbox(realm, options.shard);
    let mut inbox = RetryingSubscription::open(backbone.clone(), topic.into(), subscribe).await?;
    inbox.untrusted = true;
    Ok(inbox)
}

impl Inner {
    /// Routes the messages of one inbox, and drains it when the router closes.
    async fn read(self: Arc<Self>, index: usize, mut inbox: RetryingSubscription) {
        let subscribed = &self.subscribed[index];
        let mut closing = self.closing.subscribe();
        tokio::select! {
            biased;
            _ = closing.wait_for(|closing| *closing) => inbox.drain(),
            () = self.receive(&mut inbox, subscribed) => return,
        }
        self.receive(&mut inbox, subscribed).await;
    }

    async fn receive(&self, inbox: &mut RetryingSubscription, subscribed: &AtomicBool) {
        let LinkSender { realm, metrics, .. } = &self.outbox.sender;
        loop {
            match inbox.next().await {
                SubscriptionEvent::Message(message) => {
                    metrics.received();
                    if let Err(reason) = self.route(message.payload()) {
                        metrics.dropped(reason);
                        tracing::debug!(%reason, "router dropped a message");
                    }
                }
                SubscriptionEvent::Gap(Some(lost)) => metrics.lagged(lost),
                SubscriptionEvent::Gap(None) => metrics.interrupted(),
                SubscriptionEvent::Lost(error) => {
                    if subscribed.swap(false, Ordering::Relaxed) {
                        metrics.interrupted();
                        tracing::warn!(%realm, %error, "router inbox subscription lost");
                    }
                }
                SubscriptionEvent::Resubscribed => subscribed.store(true, Ordering::Relaxed),
                SubscriptionEvent::Closed => {
                    return subscribed.store(false, Ordering::Relaxed);
                }
            }
        }
    }

    fn route(&self, payload: &Bytes) -> Result<(), DropReason> {
        let options = &self.outbox.sender.options;
        let parsed = ForwardedEnvelope::decode(payload, options.max_bytes)
            .map_err(|_| DropReason::Malformed)?;
        let (to, direction, bytes) = match self.routes.read().route(parsed.envelope()) {
            Hop::Deliver => (None, Direction::Deliver, payload.clone()),
            Hop::Down(to, ttl) => (Some(to.clone()), Direction::Down, parsed.with_ttl(ttl).into()),
            Hop::Up(to, ttl) => (Some(to.clone()), Direction::Up, parsed.with_ttl(ttl).into()),
            Hop::Drop(reason) => return Err(reason),
        };
        let size = bytes.len();
        let has_room = |link: Backlog, total: Backlog| {
            link.items < options.max_queued_per_neighbour
                && total.bytes.saturating_add(size) <= options.max_queued_bytes
        };
        let queued = self.outbox.push(&to, (direction, bytes), size, has_room);
        if queued { Ok(()) } else { Err(DropReason::QueueFull) }
    }
}

/// Publishes queued messages to the inboxes of neighbours and to the realm's own mailbox.
struct LinkSender {
    backbone: Connection,
    realm: RealmName,
    options: RouterOptions,
    metrics: Metrics,
    failing: Mutex<BTreeMap<Option<RealmName>, FailingLink>>,
}

impl Sender for LinkSender {
    /// A neighbour, or `None` for the realm's own mailbox.
    type Peer = Option<RealmName>;
    type Item = (Direction, Bytes);
    type Error = TransportError;

    fn clock(&self) -> &dyn Clock {
        &**self.backbone.clock()
    }

    async fn send(
        &self,
        to: &Self::Peer,
        item: Arc<Self::Item>,
    ) -> Result<PendingPublish, TransportError> {
        let RouterOptions { shard, timeout, .. } = self.options;
        let subject = match to {
            Some(neighbour) => Topic::route_inbox(neighbour, shard),
            None => MailboxKind::Mx(shard).subject(&self.realm),
        };
        let transport = self.backbone.transport();
        let require_receiver = transport.capabilities().has(Capability::ReceiverCheck);
        let options = PublishOptions { require_receiver, confirm: true, timeout };
        let (_, bytes) = &*item;
        let send =
            transport.publish_pipelined(Message::new(subject.clone(), bytes.clone()), options);
        port::timeout(self.clock(), timeout, send).await.unwrap_or_else(|| {
            Err(TransportError::new(ErrorKind::TimedOut, Operation::Publish).with_subject(&subject))
        })
    }

    fn retry_delay(&self, _: &Self::Item, _: &TransportError, _: u32) -> Option<Duration> {
        None
    }

    fn finish(
        outbox: &Arc<Outbox<Self>>,
        to: &Self::Peer,
        &(direction, _): &Self::Item,
        result: Result<(), TransportError>,
    ) {
        let this = &outbox.sender;
        let realm = &this.realm;
        let neighbour = to.as_ref().map_or("mailbox", RealmName::as_str);
        let mut failing = this.failing.lock();
        let Err(error) = result else {
            this.metrics.forwarded(direction);
            if let Some(FailingLink { failures, .. }) = failing.remove(to) {
                tracing::info!(%realm, neighbour, failures, "router link recovered");
            }
            return;
        };
        let kind = error.kind();
        let no_responders = kind == ErrorKind::NoResponders;
        this.metrics.dropped(if no_responders {
            DropReason::NoResponders
        } else {
            DropReason::PublishFailed
        });
        if let Some(link) = failing.get_mut(to) {
            link.failures += 1;
            link.error = kind;
        } else if failing.len() < MAX_FAILING_LINKS {
            failing.insert(
                to.clone(),
                FailingLink { neighbour: to.clone(), error: kind, failures: 1 },
            );
            tracing::warn!(%realm, neighbour, %error, "router failed to publish a message");
        }
    }
}
