//! The two locks of an ordered consumer (protocol §7). Each is a consumer on an empty queue.
//!
//! | | Queue | Held | When its holder's node crashes | When its queue's node is down |
//! |---|---|---|---|---|
//! | The lock | Classic, consumed exclusively | While a process takes messages from the event queue | It is released | It is unavailable |
//! | The election lock | Quorum, with one consumer | While a process attaches | It stays held until the node returns | It works |
//!
//! So the first shows whether a live subscriber is active, and the second lets subscribers attach one
//! at a time even without the first.

use std::sync::Arc;

use futures_util::StreamExt as _;
use lapin::options::{BasicConsumeOptions, QueueDeleteOptions};
use lapin::types::FieldTable;
use lapin::{Channel, Consumer};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::AmqpQueue;
use tokio::time::Instant;

use crate::session::{IsOpen as _, Session, declare_passive};

/// The names of the queues of both locks.
pub(crate) struct LockQueues {
    pub(crate) lock: String,
    pub(crate) election: String,
}

impl LockQueues {
    /// Returns `None` unless `queue` is a module's event queue.
    pub(crate) fn of(queue: &str) -> Option<Self> {
        let user = queue.strip_suffix(".events")?;
        Some(Self {
            lock: AmqpQueue::for_lock(user).name,
            election: AmqpQueue::for_election(user).name,
        })
    }
}

/// Dropping the last clone releases the lock.
#[derive(Clone)]
pub(crate) struct Lock {
    consumer: Box<Consumer>,
    channel: Channel,
}

/// The result of trying to take a lock.
pub(crate) enum Attempt {
    Taken(Lock),
    Busy,
    /// The consumer is not ordered, or its lock queue has yet to be created.
    Missing,
    /// The queue does not answer.
    NodeDown,
}

impl Lock {
    pub(crate) async fn take(
        session: &Arc<Session>,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Result<Attempt, TransportError> {
        if let Some(failed) = Attempt::look(session, operation, deadline, name).await? {
            return Ok(failed);
        }
        let channel = session.consuming.channel(operation, deadline).await?;
        let options = BasicConsumeOptions { no_ack: true, exclusive: true, ..Default::default() };
        match session.call(operation, deadline, session.consume(&channel, name, options)).await {
            Ok(consumer) => Ok(Attempt::Taken(Self { consumer: Box::new(consumer), channel })),
            Err(error) => Attempt::from_error(error),
        }
    }

    /// Takes the election lock. A quorum queue ignores `exclusive`, so this counts the consumers after
    /// it has added its own. Of two contenders, at least the later one counts both, and withdraws.
    pub(crate) async fn take_election(
        session: &Arc<Session>,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Result<Attempt, TransportError> {
        if let Some(failed) = Attempt::look(session, operation, deadline, name).await? {
            return Ok(failed);
        }
        let queue = name.to_owned();
        let contend = |channel: Channel| async move {
            let options = BasicConsumeOptions { no_ack: true, ..Default::default() };
            let consume = channel.basic_consume(
                queue.as_str().into(),
                "".into(),
                options,
                FieldTable::default(),
            );
            let consumer = Box::new(consume.await?);
            let is_alone = declare_passive(&channel, &queue).await?.consumer_count() == 1;
            Ok(if is_alone { Attempt::Taken(Self { consumer, channel }) } else { Attempt::Busy })
        };
        // RabbitMQ closes the connection of a client that consumes from a queue without a leader.
        session
            .probe_separately(operation, deadline, name, contend)
            .await
            .or_else(Attempt::from_error)
    }

    pub(crate) async fn exists(
        session: &Arc<Session>,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Result<bool, TransportError> {
        let found = Attempt::look(session, operation, deadline, name).await?;
        Ok(!matches!(found, Some(Attempt::Missing)))
    }

    /// Returns whether the lock exists, and nobody is known to hold it.
    pub(crate) async fn lacks_holder(
        session: &Arc<Session>,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Result<bool, TransportError> {
        let found = Attempt::look(session, operation, deadline, name).await?;
        Ok(matches!(found, None | Some(Attempt::NodeDown)))
    }

    /// Deletes the lock of a consumer that is no longer ordered, unless an older process holds it. The
    /// consumer would otherwise seem to [lack its holder](Self::lacks_holder).
    pub(crate) async fn delete_unused(
        session: &Arc<Session>,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Result<(), TransportError> {
        let queue = name.into();
        let options = QueueDeleteOptions { if_unused: true, ..Default::default() };
        let delete = |channel: Channel| async move { channel.queue_delete(queue, options).await };
        session.probe_with(operation, deadline, name, delete).await.map(drop)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.channel.is_open()
    }

    /// Waits until the lock is lost, for example with its node.
    pub(crate) async fn lost(mut self) {
        while let Some(Ok(_)) = self.consumer.next().await {}
    }
}

impl Attempt {
    /// Returns how an attempt would fail, or `None` if the lock is free. Looking first keeps routine
    /// failures away from the connection that has the consumers.
    async fn look(
        session: &Arc<Session>,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Result<Option<Self>, TransportError> {
        match session.probe_queue(operation, deadline, name).await {
            Ok(Some(queue)) => Ok((queue.consumer_count() > 0).then_some(Self::Busy)),
            Ok(None) => Ok(Some(Self::Missing)),
            Err(error) => Self::from_error(error).map(Some),
        }
    }

    fn from_error(error: TransportError) -> Result<Self, TransportError> {
        match error.kind() {
            ErrorKind::Broker => Ok(Self::Busy),
            ErrorKind::Denied | ErrorKind::NotFound => Ok(Self::Missing),
            ErrorKind::Unavailable => Ok(Self::NodeDown),
            _ => Err(error),
        }
    }
}
