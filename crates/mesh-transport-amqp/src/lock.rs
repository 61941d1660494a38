//! The lock of an ordered consumer (protocol §7).
//!
//! The lock is an exclusive consumer on an empty classic queue, so the broker releases it when its
//! holder disappears. Only the holder may take messages from the consumer's queue.

use std::sync::Arc;

use futures_util::StreamExt as _;
use lapin::options::BasicConsumeOptions;
use lapin::{Channel, Consumer};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::AmqpQueue;
use tokio::time::Instant;

use crate::session::Session;

/// Dropping the last clone releases the lock.
#[derive(Clone)]
pub(crate) struct Lock {
    consumer: Box<Consumer>,
    _channel: Channel,
}

/// The result of [`Lock::take`].
pub(crate) enum Attempt {
    Taken(Lock),
    Busy,
    /// The consumer is not ordered, or its lock queue has yet to be created.
    Missing,
    NodeDown,
}

impl Lock {
    /// Returns the name of the lock queue of `queue`, if that is a module's event queue.
    pub(crate) fn name(queue: &str) -> Option<String> {
        Some(AmqpQueue::for_lock(queue.strip_suffix(".events")?).name)
    }

    pub(crate) async fn take(
        session: &Arc<Session>,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Result<Attempt, TransportError> {
        // Looking first keeps routine failures away from the connection that has the consumers.
        match session.probe_queue(operation, deadline, name).await {
            Ok(Some(queue)) if queue.consumer_count() > 0 => return Ok(Attempt::Busy),
            Ok(Some(_)) => {}
            Ok(None) => return Ok(Attempt::Missing),
            Err(error) => return Attempt::from_error(error),
        }
        let channel = session.consuming.channel(operation, deadline).await?;
        let options = BasicConsumeOptions { no_ack: true, exclusive: true, ..Default::default() };
        match session.call(operation, deadline, session.consume(&channel, name, options)).await {
            Ok(consumer) => {
                Ok(Attempt::Taken(Self { consumer: Box::new(consumer), _channel: channel }))
            }
            Err(error) => Attempt::from_error(error),
        }
    }

    /// Waits until the lock is lost, for example with its node.
    pub(crate) async fn lost(mut self) {
        while let Some(Ok(_)) = self.consumer.next().await {}
    }
}

impl Attempt {
    fn from_error(error: TransportError) -> Result<Self, TransportError> {
        match error.kind() {
            ErrorKind::Broker => Ok(Self::Busy),
            ErrorKind::Denied | ErrorKind::NotFound => Ok(Self::Missing),
            ErrorKind::Unavailable => Ok(Self::NodeDown),
            _ => Err(error),
        }
    }
}
