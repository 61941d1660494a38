//! Turns the messages of a queue into events.
//!
//! ```text
//!            (1)               (2)              (3)
//!  waiting ───────▶ attached ───────▶ finishing ───▶ waiting again, or stopped
//! ```
//!
//! | | Guard | Invariant |
//! |---|---|---|
//! | 1 | The mesh is reachable, the route's module consumes each event, the queue has no other consumer, and no message is [held] | Nothing is taken that would miss its module, that belongs to an old service, or that would overtake an older message |
//! | 2 | The channel is lost, another consumer appears, or the bridge stops | Prefetched messages are finished if the channel lives, because a quorum queue would put them behind others that were returned |
//! | 3 | Each message in progress is stored, in the mesh or in another queue | A message is acknowledged only once it is stored |
//!
//! Every return to the queue counts towards its delivery limit, after which RabbitMQ discards the
//! message. So a route never rejects a message, and keeps trying to store one even if it can no longer
//! acknowledge it.

mod acks;
mod emitter;
mod forwarder;
mod held;

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FusedFuture as _, join};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use lapin::types::ShortString;
use lapin::{Channel, Consumer};
use mesh_core::port::Operation;
use mesh_sdk::Endpoint;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::acks::Acks;
use self::forwarder::Forwarder;
use self::held::Held;
use crate::Module;
use crate::config::{Incoming, Mode};
use crate::rabbitmq::{Client, Publisher, close, consume, failed, inspect};
use crate::status::{CHECK_INTERVAL, Obstacle, Peer, Status, Wait};

/// The prefetch of an ordered route. It must stay the same, because a quorum queue keeps the order of
/// returned messages only if the next consumer takes all of them.
const PREFETCH: u16 = 16;
/// How long a detaching route keeps its prefetched messages from the next consumer.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
/// How much of that it waits for the deliveries that its last acknowledgements have caused.
const REFILL_TIMEOUT: Duration = Duration::from_secs(1);

/// A running incoming route.
pub(crate) struct Source {
    forwarder: Forwarder,
    /// Each route has a connection, because RabbitMQ can close one for the failure of a single queue.
    consuming: Client,
    status: Arc<Status>,
}

struct Attachment {
    channel: Channel,
    deliveries: Consumer,
    /// Whether RabbitMQ accepted messages. If not, redelivered ones go straight to the mesh.
    can_move: bool,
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
            forwarder: Forwarder::new(route, mesh, publishing, status),
            consuming: Client::new(rabbitmq.clone()),
            status: Arc::clone(status),
        }
    }

    fn route(&self) -> &Incoming {
        &self.forwarder.route
    }

    /// Forwards messages until the sender of `stop` is dropped.
    pub(crate) async fn run(self, mut waiting: Wait, mut stop: watch::Receiver<()>) {
        while let Some(attachment) = self.status.retry(|| self.attach(stop.clone())).await {
            drop(waiting);
            match self.run_attached(attachment, &mut stop).await {
                Some(wait) => waiting = wait,
                None => return,
            }
        }
    }

    /// Returns `None` if the bridge is stopping.
    async fn attach(&self, mut stop: watch::Receiver<()>) -> Result<Option<Attachment>, Obstacle> {
        let (channel, can_move) = tokio::select! {
            biased;
            _ = stop.changed() => return Ok(None),
            prepared = self.prepare() => prepared?,
        };
        let is_stopping = || stop.has_changed().is_err();
        let forward_held = async {
            if can_move {
                held::renew(&self.forwarder, &channel).await?;
            }
            held::drain(&self.forwarder, &channel, is_stopping).await
        };
        tokio::select! {
            forwarded = forward_held => forwarded?,
            never = self.keep_queues() => never,
            never = self.forwarder.emitter.watch_consumers() => never,
        }
        if is_stopping() {
            close(&channel).await;
            return Ok(None);
        }
        self.answer_of_queue(self.consume(can_move)).await.map(Some)
    }

    async fn prepare(&self) -> Result<(Channel, bool), Obstacle> {
        // This comes first, so that the queue exists and collects messages while the route waits.
        self.status.answer_of(Peer::RabbitMq, self.declare_queues()).await?;
        self.status.answer_of(Peer::Mesh, self.forwarder.emitter.check()).await?;
        self.answer_of_queue(async {
            self.expect_consumers(&self.consuming.channel().await?, 0).await?;
            self.consuming.lock(&self.route().queue).await?;
            Ok((self.consuming.channel().await?, self.forwarder.can_move().await?))
        })
        .await
    }

    async fn answer_of_queue<T>(&self, answer: impl Future<Output = T> + Send) -> T {
        self.status.answer_of(Peer::Queue(self.route().queue.clone()), answer).await
    }

    /// Declaring a queue that has `x-expires` also renews its lease.
    async fn declare_queues(&self) -> Result<(), Obstacle> {
        let Incoming { queue, mode, rest, held, unconverted, .. } = self.route();
        match mode {
            Mode::Take => drop(inspect(&self.consuming.channel().await?, queue).await?),
            Mode::Copy(_) => self.consuming.ensure_queue(queue, Publisher::Producer).await?,
        }
        self.bind_copy(&self.consuming.channel().await?).await?;
        self.consuming.ensure_queue(unconverted, Publisher::Bridge).await?;
        self.consuming.ensure_queue(held, Publisher::Bridge).await?;
        if let Some(rest) = rest {
            inspect(&self.consuming.channel().await?, rest).await?;
        }
        Ok(())
    }

    /// Keeps the queues from expiring while the held messages wait for the mesh.
    async fn keep_queues(&self) -> ! {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.status.retry(|| self.declare_queues()).await;
        }
    }

    async fn bind_copy(&self, channel: &Channel) -> Result<(), Obstacle> {
        let Mode::Copy(binding) = &self.route().mode else { return Ok(()) };
        for key in binding.keys() {
            let [queue, exchange] = [&self.route().queue, &binding.exchange].map(Clone::clone);
            let bound = channel.queue_bind(queue, exchange, key, <_>::default(), <_>::default());
            bound.await.map_err(failed(Operation::Assert))?;
        }
        Ok(())
    }

    /// The route counts consumers, because quorum queues ignore `exclusive`, and queues with a single
    /// active consumer refuse it.
    async fn expect_consumers(&self, channel: &Channel, own: u32) -> Result<(), Obstacle> {
        let count = inspect(channel, &self.route().queue).await?.consumer_count();
        if count > own { Err(Obstacle::OtherConsumer) } else { Ok(()) }
    }

    /// Becomes the queue's only consumer.
    async fn consume(&self, can_move: bool) -> Result<Attachment, Obstacle> {
        let channel = self.consuming.channel().await?;
        self.expect_consumers(&channel, 0).await?;
        let deliveries = consume(&channel, &self.route().queue, self.prefetch()).await?;
        // Another consumer may have started meanwhile, or have been hidden by an election.
        if let Err(obstacle) = self.expect_consumers(&channel, 1).await {
            close(&channel).await;
            return Err(obstacle);
        }
        Ok(Attachment { channel, deliveries, can_move })
    }

    fn prefetch(&self) -> u16 {
        PREFETCH.max(2 * self.route().concurrency)
    }

    /// Forwards messages until the route must detach. Returns `None` if the bridge is stopping.
    async fn run_attached(
        &self,
        Attachment { channel, deliveries, can_move }: Attachment,
        stop: &mut watch::Receiver<()>,
    ) -> Option<Wait> {
        let channel = &channel;
        let tag = deliveries.tag();
        let acks = Acks::default();
        let held = Held::new(&self.forwarder, channel, can_move);
        let forward_all = self.forward_all(channel, deliveries, &acks, &held);
        let mut forwarding = pin!(join(forward_all, held.run()).fuse());
        let wait = tokio::select! {
            _ = &mut forwarding => Some(self.status.wait_for(&Obstacle::Cancelled)),
            obstacle = self.watch_queue(channel, &held) => Some(self.status.wait_for(&obstacle)),
            never = self.watch_mesh() => never,
            never = self.forwarder.emitter.watch_consumers() => never,
            _ = stop.changed() => None,
        };
        held.stop();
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
        let paused = acks.pause();
        let queue = inspect(channel, &self.route().queue).await;
        if queue.is_ok_and(|queue| queue.message_count() > 0) {
            // Once every prefetched message is here and unacknowledged, RabbitMQ sends no more.
            let _ = timeout(REFILL_TIMEOUT, paused.reaches(self.prefetch())).await;
        }
        let _ = channel.basic_cancel(tag, <_>::default()).await;
    }

    /// Returns once the deliveries have ended, and each message in progress is stored.
    async fn forward_all(
        &self,
        channel: &Channel,
        deliveries: Consumer,
        acks: &Acks,
        held: &Held<'_>,
    ) {
        // RabbitMQ delivers the prefetched messages of a lost channel again.
        let is_open = || channel.status().connected();
        let deliveries = deliveries.scan((), |(), next| ready(next.ok().filter(|_| is_open())));
        let next = |mut deliveries| async {
            held.next(&mut deliveries, acks).await.map(|message| (message, deliveries))
        };
        stream::unfold(deliveries.boxed().peekable(), next)
            .boxed()
            .map(async |message| (self.forwarder.forward(&message).await, message))
            .buffer_unordered(self.route().concurrency.into())
            // Later messages do not wait for an unconverted one. The prefetch limits their number.
            .for_each_concurrent(None, async |(result, message)| {
                if let Err(reason) = result {
                    Box::pin(self.forwarder.set_aside(&message, &reason)).await;
                }
                acks.send(&message).await;
            })
            .await;
        held.stop();
    }

    /// Returns when the channel has failed, or the queue has a second consumer.
    async fn watch_queue(&self, channel: &Channel, held: &Held<'_>) -> Obstacle {
        let check = || async {
            loop {
                sleep(CHECK_INTERVAL).await;
                // Deleting an exchange also deletes its bindings.
                self.bind_copy(channel).await?;
                // A message that was fetched through a crashed node returns when that node does.
                if inspect(channel, &self.route().held).await?.message_count() > 0 {
                    held.notify();
                }
                match inspect(channel, &self.route().queue).await?.consumer_count() {
                    // The route itself is a consumer, so the queue has not answered.
                    0 => {}
                    1 => return Ok(()),
                    _ => return Err(Obstacle::OtherConsumer),
                }
            }
        };
        loop {
            if let Err(obstacle) = self.answer_of_queue(check()).await {
                return obstacle;
            }
        }
    }

    /// Keeps the status true while no message arrives.
    async fn watch_mesh(&self) -> ! {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.status.retry(|| self.forwarder.emitter.check_if_changed()).await;
        }
    }
}
