//! The names of the event queues of a standalone bus (protocol §7).
//!
//! AMQP cannot list queues, and a standalone bus has no mesh file. Each name is therefore stored as
//! a message before its queue is created. A reader takes all messages and returns them.

use std::collections::BTreeSet;
use std::time::Duration;

use lapin::options::{BasicConsumeOptions, BasicNackOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::{AmqpArgument, ConsumerRef};
use tokio::time::Instant;

use crate::error::optional;
use crate::session::Session;

const NAMES: &str = "mesh.consumers";
/// An empty queue. Its exclusive consumer may read the names, or attach to an ordered consumer.
pub(crate) const LOCK: &str = "mesh.lock";
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);
const PERSISTENT: u8 = 2;
const REPLY_SUCCESS: u16 = 200;

/// Records the name of an event queue. Duplicates are harmless.
pub(crate) async fn add(
    session: &Session,
    queue: &str,
    deadline: Instant,
) -> Result<(), TransportError> {
    let publish = |channel: Channel| async move {
        // A quorum queue ignores `exclusive`, and drops a message that is returned too often.
        let mut classic = FieldTable::default();
        classic.insert(AmqpArgument::TYPE.into(), AMQPValue::LongString("classic".into()));
        for name in [NAMES, LOCK] {
            channel
                .queue_declare(name.into(), QueueDeclareOptions::durable(), classic.clone())
                .await?;
        }
        channel.confirm_select(Default::default()).await?;
        let properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
        let body = queue.as_bytes();
        channel
            .basic_publish("".into(), NAMES.into(), Default::default(), body, properties)
            .await?
            .await
    };
    if session.isolated(Operation::Assert, deadline, publish).await?.is_ack() {
        return Ok(());
    }
    Err(TransportError::new(ErrorKind::Full, Operation::Assert).with_subject(NAMES))
}

/// Returns every recorded consumer, including those whose queue has been deleted since.
pub(crate) async fn list(
    session: &Session,
    deadline: Instant,
) -> Result<BTreeSet<ConsumerRef>, TransportError> {
    loop {
        let read = |channel| read_exclusively(session, channel);
        match session.isolated(Operation::Inspect, deadline, read).await {
            // Another client has the lock.
            Err(error) if error.kind() == ErrorKind::Broker && Instant::now() < deadline => {
                tokio::time::sleep(LOCK_RETRY_DELAY).await;
            }
            result => return Ok(optional(result)?.unwrap_or_default()),
        }
    }
}

async fn read_exclusively(
    session: &Session,
    channel: Channel,
) -> lapin::Result<BTreeSet<ConsumerRef>> {
    let exclusive = BasicConsumeOptions { no_ack: true, exclusive: true, ..Default::default() };
    let _lock = session.consume(&channel, LOCK, exclusive).await?;
    let mut consumers = BTreeSet::new();
    while let Some(message) = channel.basic_get(NAMES.into(), Default::default()).await? {
        let name = String::from_utf8_lossy(&message.delivery.data);
        consumers.extend(ConsumerRef::from_amqp_event_queue(&name));
    }
    // The round trip through the queue proves that the names are back before the lock is released.
    channel.basic_nack(0, BasicNackOptions { multiple: true, requeue: true }).await?;
    let passive = QueueDeclareOptions { passive: true, ..Default::default() };
    channel.queue_declare(NAMES.into(), passive, FieldTable::default()).await?;
    channel.close(REPLY_SUCCESS, "OK".into()).await?;
    Ok(consumers)
}
