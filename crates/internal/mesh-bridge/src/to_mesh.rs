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
//! | 2 | The channel is lost, another consumer appears, or the bridge stops | Prefetched messages return to the queue in their order |
//! | 3 | Each message in progress is stored, in the mesh or as unconverted | A message is acknowledged only once it is stored |
//!
//! Every return to the queue counts towards its delivery limit, after which RabbitMQ discards the
//! message. So a route never rejects a message, and keeps trying to store one even if it can no longer
//! acknowledge it. An outage of any length then costs one delivery.

use std::future::ready;
use std::pin::pin;
use std::sync::{Arc, Once};

use futures_util::StreamExt as _;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Consumer};
use mesh_admin::standalone;
use mesh_core::port::{ErrorKind, Operation};
use mesh_core::text::Printable;
use mesh_sdk::{Endpoint, PublishError};
use metrics::Counter;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::Module;
use crate::config::{Incoming, Mode};
use crate::convert::{Unconvertible, full_name, to_event, to_unconverted};
use crate::rabbitmq::{Address, Client, failed, inspect};
use crate::status::{CHECK_INTERVAL, Obstacle, Peer, Status, Wait};

/// The prefetch of an ordered route. It must stay the same, because a quorum queue keeps the order of
/// returned messages only if the next consumer takes all of them.
const PREFETCH: u16 = 16;
const REPLY_SUCCESS: u16 = 200;

/// A running incoming route.
pub(crate) struct Source {
    route: Incoming,
    mesh: Module,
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
            route,
            mesh: mesh.clone(),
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
            let obstacle = self.forward_all(&channel, deliveries, &mut stop).await;
            let wait = obstacle.map(|obstacle| self.status.wait_for(&obstacle));
            close(&channel).await;
            let Some(wait) = wait else { return };
            waiting = wait;
        }
    }

    async fn attach(&self) -> Result<(Channel, Consumer), Obstacle> {
        // The binding of a copy comes first, so that it collects messages while the route waits.
        self.status.answer_of(Peer::RabbitMq, self.create_queues()).await?;
        self.status.answer_of(Peer::Mesh, self.check_mesh()).await?;
        self.status.answer_of(Peer::Queue(self.route.queue.clone()), self.consume()).await
    }

    async fn create_queues(&self) -> Result<(), Obstacle> {
        let Incoming { queue, mode, unconverted, .. } = &self.route;
        self.consuming.ensure_queue(unconverted).await?;
        if let Mode::Copy(Address { exchange, key }) = mode {
            self.consuming.ensure_queue(queue).await?;
            let [queue, exchange, key] = [queue, exchange, key].map(Clone::clone);
            let channel = self.consuming.channel().await?;
            let bound = channel.queue_bind(queue, exchange, key, <_>::default(), <_>::default());
            bound.await.map_err(failed(Operation::Assert))?;
        }
        Ok(())
    }

    async fn check_mesh(&self) -> Result<(), Obstacle> {
        if !self.mesh.broker.health().is_connected() {
            return Err(Obstacle::MeshUnreachable);
        }
        let Some(controller) = &self.mesh.controller else { return Ok(()) };
        let module = &self.route.module;
        for event in self.route.events.names() {
            let is_consumed = standalone::is_consumed(controller, module, event).await;
            if !is_consumed.map_err(mesh_service::Error::from)? {
                return Err(Obstacle::Unconsumed(full_name(module, event)));
            }
        }
        Ok(())
    }

    /// Becomes the queue's only consumer. It counts the others, because quorum queues ignore
    /// `exclusive`, and queues with a single active consumer refuse it.
    async fn consume(&self) -> Result<(Channel, Consumer), Obstacle> {
        let queue = &self.route.queue;
        let channel = self.consuming.channel().await?;
        if inspect(&channel, queue).await?.consumer_count() > 0 {
            return Err(Obstacle::OtherConsumer);
        }
        let prefetch = PREFETCH.max(2 * self.route.concurrency);
        channel.basic_qos(prefetch, <_>::default()).await.map_err(failed(Operation::Consume))?;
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

    /// Forwards messages until the route must detach. Returns `None` if the bridge is stopping.
    async fn forward_all(
        &self,
        channel: &Channel,
        deliveries: Consumer,
        stop: &mut watch::Receiver<()>,
    ) -> Option<Obstacle> {
        let end = pin!(async {
            tokio::select! {
                _ = stop.changed() => None,
                obstacle = self.watch_queue(channel) => Some(obstacle),
            }
        });
        // RabbitMQ delivers the prefetched messages of a lost channel again.
        let is_open = || channel.status().connected();
        let deliveries = deliveries.scan((), |(), next| ready(next.ok().filter(|_| is_open())));
        let mut messages = deliveries.take_until(end);
        (messages.by_ref().map(|message| self.forward(message)))
            .buffer_unordered(self.route.concurrency.into())
            .filter_map(ready)
            // Later messages do not wait for an unconverted one. The prefetch limits their number.
            .for_each_concurrent(None, |(message, reason)| self.set_aside(message, reason))
            .await;
        messages.take_result().unwrap_or(Some(Obstacle::Cancelled))
    }

    /// Returns when the channel has failed, or the queue has a second consumer.
    async fn watch_queue(&self, channel: &Channel) -> Obstacle {
        let queue = &self.route.queue;
        // The route itself is a consumer, so a count of zero means that the queue has not answered.
        let count = || async {
            loop {
                sleep(CHECK_INTERVAL).await;
                match inspect(channel, queue).await.map(|queue| queue.consumer_count()) {
                    Ok(0) => {}
                    answer => return answer,
                }
            }
        };
        loop {
            match self.status.answer_of(Peer::Queue(queue.clone()), count()).await {
                Ok(1) => {}
                Ok(_) => return Obstacle::OtherConsumer,
                Err(error) => return error.into(),
            }
        }
    }

    /// Stores a message in the mesh and acknowledges it, or returns it if it cannot be converted.
    async fn forward(&self, message: Delivery) -> Option<(Delivery, Unconvertible)> {
        if message.properties.reply_to().is_some() {
            self.reply_warning.call_once(|| {
                tracing::warn!(
                    queue = %Printable(self.route.queue.as_str()),
                    "a message has `reply-to`, but the bridge never replies; see \"Move a call\" in \
                     docs/guides/from-rabbitmq.md"
                );
            });
        }
        match self.publish(&message).await {
            Ok(outcome) => {
                acknowledge(&message, outcome).await;
                None
            }
            Err(reason) => Some((message, reason)),
        }
    }

    /// Returns the counter of the outcome once the mesh has the event.
    async fn publish(&self, message: &Delivery) -> Result<&Counter, Unconvertible> {
        let Some((event, data)) = to_event(&self.route, message)? else { return Ok(&self.skipped) };
        let attempt = || async {
            let publish = self.mesh.broker.publish(event.clone(), data);
            match self.status.answer_of(Peer::Mesh, publish).await {
                Err(PublishError::Transport(error)) if error.kind() != ErrorKind::TooLarge => {
                    Err(mesh_service::Error::from(PublishError::Transport(error)).into())
                }
                result => Ok(result),
            }
        };
        self.status.retry(attempt).await?;
        Ok(&self.forwarded)
    }

    /// Moves a message to the unconverted queue. Rejecting it would discard it, or send it round the
    /// queue's retry loop.
    async fn set_aside(&self, message: Delivery, reason: Unconvertible) {
        let to = Address { exchange: "".into(), key: self.route.unconverted.clone() };
        let queue = Printable(self.route.queue.as_str());
        let text = reason.to_string();
        tracing::warn!(%queue, reason = %Printable(&text), "moving a message to {}", to.key);
        let properties = to_unconverted(&self.route, &message, &reason);
        let send = || async {
            let sent = self.publishing.send(&to, &message.data, properties.clone()).await;
            if let Err(Obstacle::Unroutable(_)) = sent {
                self.publishing.ensure_queue(&to.key).await?;
            }
            sent
        };
        self.status.retry(|| self.status.answer_of(Peer::RabbitMq, send())).await;
        acknowledge(&message, &self.unconverted).await;
    }
}

async fn acknowledge(message: &Delivery, outcome: &Counter) {
    outcome.increment(1);
    // This fails only if the channel is lost, which also ends the deliveries.
    let _ = message.ack(<_>::default()).await;
}

/// Returns the prefetched messages to the queue, after the acknowledgements that were sent.
async fn close(channel: &Channel) {
    let _ = channel.close(REPLY_SUCCESS, "OK".into()).await;
}
