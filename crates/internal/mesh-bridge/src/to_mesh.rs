//! Turns the messages of a queue into events.
//!
//! ```text
//!            (1)               (2)              (3)
//!  waiting ───────▶ attached ───────▶ finishing ───▶ waiting again, or stopped
//! ```
//!
//! | | Guard | Invariant |
//! |---|---|---|
//! | 1 | The mesh is reachable, a module consumes each event, and the queue has no other consumer | Nothing is taken that would reach nobody, or that belongs to an old service |
//! | 2 | The channel is lost, another consumer appears, or the bridge stops | Prefetched messages are finished if the channel lives, because a quorum queue would put them behind others that were returned |
//! | 3 | Each message in progress is stored, in the mesh or as unconverted | A message is acknowledged only once it is stored |
//!
//! Every return to the queue counts towards its delivery limit, after which RabbitMQ discards the
//! message. So a route never rejects a message, and keeps trying to store one even if it can no longer
//! acknowledge it. An outage of any length then costs one delivery.

use std::future::ready;
use std::pin::pin;
use std::sync::{Arc, Once};
use std::time::Duration;

use futures_util::future::{FusedFuture as _, join};
use futures_util::{FutureExt as _, StreamExt as _};
use lapin::message::Delivery;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Consumer};
use mesh_core::port::{ErrorKind, Operation};
use mesh_core::text::Printable;
use mesh_sdk::Endpoint;
use metrics::Counter;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::Module;
use crate::config::{Incoming, Mode};
use crate::convert::{Unconvertible, to_event, to_unconverted};
use crate::emitter::Emitter;
use crate::rabbitmq::{Address, Client, failed, inspect};
use crate::status::{CHECK_INTERVAL, Obstacle, Peer, Status, Wait};

/// The prefetch of an ordered route. It must stay the same, because a quorum queue keeps the order of
/// returned messages only if the next consumer takes all of them.
const PREFETCH: u16 = 16;
/// How long a detaching route keeps its prefetched messages from the next consumer.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
/// How much of that it waits for the deliveries that its last acknowledgements have caused.
const REFILL_TIMEOUT: Duration = Duration::from_secs(1);
const REPLY_SUCCESS: u16 = 200;

/// A running incoming route.
pub(crate) struct Source {
    route: Incoming,
    emitter: Emitter,
    /// Each route has a connection, because RabbitMQ can close one for the failure of a single queue.
    consuming: Client,
    /// A resource alarm blocks a connection that publishes, and consuming must go on to relieve it.
    publishing: Arc<Client>,
    status: Arc<Status>,
    forwarded: Counter,
    skipped: Counter,
    unconverted: Counter,
    reply_warning: Once,
}

impl Source {
    pub(crate) fn new(
        route: Incoming,
        mesh: &Module,
        rabbitmq: &Endpoint,
        publishing: &Arc<Client>,
        status: &Arc<Status>,
    ) -> Self {
        Self {
            emitter: Emitter::new(mesh, &route),
            route,
            consuming: Client::new(rabbitmq.clone()),
            publishing: Arc::clone(publishing),
            status: Arc::clone(status),
            forwarded: status.counter("forwarded"),
            skipped: status.counter("skipped"),
            unconverted: status.counter("unconverted"),
            reply_warning: Once::new(),
        }
    }

    /// Forwards messages until the sender of `stop` is dropped.
    pub(crate) async fn run(self, mut waiting: Wait, mut stop: watch::Receiver<()>) {
        loop {
            let (channel, deliveries) = tokio::select! {
                biased;
                _ = stop.changed() => return,
                attached = self.status.retry(|| self.attach()) => attached,
            };
            drop(waiting);
            match self.run_attached(&channel, deliveries, &mut stop).await {
                Some(wait) => waiting = wait,
                None => return,
            }
        }
    }

    async fn attach(&self) -> Result<(Channel, Consumer), Obstacle> {
        // This comes first, so that the queue exists and collects messages while the route waits.
        self.status.answer_of(Peer::RabbitMq, self.declare_queues()).await?;
        self.status.answer_of(Peer::Mesh, self.emitter.check()).await?;
        self.status.answer_of(Peer::Queue(self.route.queue.clone()), self.consume()).await
    }

    async fn declare_queues(&self) -> Result<(), Obstacle> {
        self.consuming.ensure_queue(&self.route.unconverted).await?;
        match self.route.mode {
            // Declaring a queue that has `x-expires` renews its lease.
            Mode::Take => drop(inspect(&self.consuming.channel().await?, &self.route.queue).await?),
            Mode::Copy(_) => self.consuming.ensure_queue(&self.route.queue).await?,
        }
        self.bind_copy(&self.consuming.channel().await?).await
    }

    async fn bind_copy(&self, channel: &Channel) -> Result<(), Obstacle> {
        if let Mode::Copy(Address { exchange, key }) = &self.route.mode {
            let [queue, exchange, key] = [&self.route.queue, exchange, key].map(Clone::clone);
            let bound = channel.queue_bind(queue, exchange, key, <_>::default(), <_>::default());
            bound.await.map_err(failed(Operation::Assert))?;
        }
        Ok(())
    }

    /// Becomes the queue's only consumer. It counts the others, because quorum queues ignore
    /// `exclusive`, and queues with a single active consumer refuse it.
    async fn consume(&self) -> Result<(Channel, Consumer), Obstacle> {
        let queue = &self.route.queue;
        if inspect(&self.consuming.channel().await?, queue).await?.consumer_count() > 0 {
            return Err(Obstacle::OtherConsumer);
        }
        self.lock().await?;
        let channel = self.consuming.channel().await?;
        let qos = channel.basic_qos(self.prefetch(), <_>::default());
        qos.await.map_err(failed(Operation::Consume))?;
        // This is the default priority, but a stream refuses the argument. It must not be taken,
        // because the bridge would lose its position at every restart.
        let mut arguments = FieldTable::default();
        arguments.insert("x-priority".into(), AMQPValue::LongInt(0));
        let consume = channel.basic_consume(queue.clone(), "".into(), <_>::default(), arguments);
        let deliveries = consume.await.map_err(failed(Operation::Consume))?;
        // Another consumer may have started meanwhile, or have been hidden by an election.
        if inspect(&channel, queue).await?.consumer_count() > 1 {
            close(&channel).await;
            return Err(Obstacle::OtherConsumer);
        }
        Ok((channel, deliveries))
    }

    fn prefetch(&self) -> u16 {
        PREFETCH.max(2 * self.route.concurrency)
    }

    /// Declares an exclusive queue, which lasts as long as the connection. Without it, two copies that
    /// start together would both count no consumer. A user without the permission must run only one.
    async fn lock(&self) -> Result<(), Obstacle> {
        let mut name = format!("bridge-lock.{}", self.route.queue);
        name.truncate(name.floor_char_boundary(u8::MAX.into()));
        let exclusive = QueueDeclareOptions { exclusive: true, ..QueueDeclareOptions::default() };
        let channel = self.consuming.channel().await?;
        let declared = channel.queue_declare(name.into(), exclusive, FieldTable::default()).await;
        match declared.map_err(failed(Operation::Assert)) {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == ErrorKind::Denied => Ok(()),
            Err(error) if error.kind() == ErrorKind::Broker => Err(Obstacle::OtherCopy(error)),
            Err(error) => Err(error.into()),
        }
    }

    /// Forwards messages until the route must detach. Returns `None` if the bridge is stopping.
    async fn run_attached(
        &self,
        channel: &Channel,
        deliveries: Consumer,
        stop: &mut watch::Receiver<()>,
    ) -> Option<Wait> {
        let tag = deliveries.tag();
        let acks = Acks::default();
        let mut forwarding = pin!(self.forward_all(channel, deliveries, &acks).fuse());
        let wait = tokio::select! {
            () = &mut forwarding => Some(self.status.wait_for(&Obstacle::Cancelled)),
            obstacle = self.watch_queue(channel) => Some(self.status.wait_for(&obstacle)),
            never = self.watch_mesh() => never,
            never = self.emitter.watch_consumers() => never,
            _ = stop.changed() => None,
        };
        if !forwarding.is_terminated() {
            let cancel = self.cancel(channel, tag, &acks);
            let _ = timeout(FINISH_TIMEOUT, join(cancel, &mut forwarding)).await;
        }
        close(channel).await;
        if !forwarding.is_terminated() {
            forwarding.await;
        }
        wait
    }

    /// Cancels the consumer while no delivery is under way. A quorum queue would return that message,
    /// and so put it behind the others that were returned.
    async fn cancel(&self, channel: &Channel, tag: ShortString, acks: &Acks) {
        let held = acks.hold();
        let queue = inspect(channel, &self.route.queue).await;
        if queue.is_ok_and(|queue| queue.message_count() > 0) {
            // Once every prefetched message is here and unacknowledged, RabbitMQ sends no more.
            let _ = timeout(REFILL_TIMEOUT, held.reaches(self.prefetch())).await;
        }
        let _ = channel.basic_cancel(tag, <_>::default()).await;
    }

    /// Returns once the deliveries have ended, and each message in progress is stored.
    async fn forward_all(&self, channel: &Channel, deliveries: Consumer, acks: &Acks) {
        // RabbitMQ delivers the prefetched messages of a lost channel again.
        let is_open = || channel.status().connected();
        deliveries
            .scan((), |(), next| ready(next.ok().filter(|_| is_open())))
            .map(async |message| (self.forward(&message).await, message))
            .buffer_unordered(self.route.concurrency.into())
            // Later messages do not wait for an unconverted one. The prefetch limits their number.
            .for_each_concurrent(None, async |(result, message)| {
                match result {
                    Ok(outcome) => outcome.increment(1),
                    Err(reason) => self.set_aside(&message, reason).await,
                }
                acks.send(&message).await;
            })
            .await;
    }

    /// Returns when the channel has failed, or the queue has a second consumer.
    async fn watch_queue(&self, channel: &Channel) -> Obstacle {
        let queue = &self.route.queue;
        let check = || async {
            loop {
                sleep(CHECK_INTERVAL).await;
                // Deleting an exchange also deletes its bindings.
                self.bind_copy(channel).await?;
                match inspect(channel, queue).await?.consumer_count() {
                    // The route itself is a consumer, so the queue has not answered.
                    0 => {}
                    1 => return Ok(()),
                    _ => return Err(Obstacle::OtherConsumer),
                }
            }
        };
        loop {
            if let Err(obstacle) = self.status.answer_of(Peer::Queue(queue.clone()), check()).await
            {
                return obstacle;
            }
        }
    }

    /// Keeps the status true while no message arrives.
    async fn watch_mesh(&self) -> ! {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.status.retry(|| self.emitter.check_if_changed()).await;
        }
    }

    /// Returns the counter of the outcome once the mesh has the event.
    async fn forward(&self, message: &Delivery) -> Result<&Counter, Unconvertible> {
        if message.properties.reply_to().is_some() {
            self.reply_warning.call_once(|| {
                tracing::warn!(
                    queue = %Printable(self.route.queue.as_str()),
                    "a message has `reply-to`, but the bridge never replies; see \"Move a call\" in \
                     docs/guides/from-rabbitmq.md"
                );
            });
        }
        let Some((event, data)) = to_event(&self.route, message)? else { return Ok(&self.skipped) };
        let attempt = || self.status.answer_of(Peer::Mesh, self.emitter.publish(&event, data));
        self.status.retry(attempt).await?;
        Ok(&self.forwarded)
    }

    /// Moves a message to the unconverted queue. Rejecting it would discard it, or send it round the
    /// queue's retry loop.
    async fn set_aside(&self, message: &Delivery, reason: Unconvertible) {
        let to = Address { exchange: "".into(), key: self.route.unconverted.clone() };
        let queue = Printable(self.route.queue.as_str());
        let text = reason.to_string();
        tracing::warn!(%queue, reason = %Printable(&text), "moving a message to {}", to.key);
        let properties = to_unconverted(&self.route, message, &reason);
        let send = || async {
            let sent = self.publishing.send(&to, &message.data, properties.clone()).await;
            if let Err(Obstacle::Unroutable(_)) = sent {
                self.publishing.ensure_queue(&to.key).await?;
            }
            sent
        };
        self.status.retry(|| self.status.answer_of(Peer::RabbitMq, send())).await;
        self.unconverted.increment(1);
    }
}

/// Sends the acknowledgements of one channel.
#[derive(Default)]
struct Acks {
    /// The number that are being held back, or `None` while they are sent at once.
    held: watch::Sender<Option<u16>>,
}

impl Acks {
    async fn send(&self, message: &Delivery) {
        self.held.send_if_modified(|held| held.as_mut().map(|count| *count += 1).is_some());
        let _ = self.held.subscribe().wait_for(Option::is_none).await;
        // This fails only if the channel is lost, which also ends the deliveries.
        let _ = message.ack(<_>::default()).await;
    }

    /// Holds back the acknowledgements until the result is dropped.
    fn hold(&self) -> HeldAcks<'_> {
        self.held.send_replace(Some(0));
        HeldAcks(self)
    }
}

struct HeldAcks<'a>(&'a Acks);

impl HeldAcks<'_> {
    async fn reaches(&self, count: u16) {
        let _ = self.0.held.subscribe().wait_for(|held| *held >= Some(count)).await;
    }
}

impl Drop for HeldAcks<'_> {
    fn drop(&mut self) {
        self.0.held.send_replace(None);
    }
}

/// Returns the prefetched messages to the queue, after the acknowledgements that were sent.
async fn close(channel: &Channel) {
    let _ = channel.close(REPLY_SUCCESS, "OK".into()).await;
}
