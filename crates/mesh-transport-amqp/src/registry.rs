//! The names of the event queues of a standalone bus (protocol §7).
//!
//! AMQP cannot list queues, and a standalone bus has no mesh file. Each name is therefore stored as
//! a message before its queue is created, and removed when its consumer is retired. A reader takes
//! all messages and returns them.
//!
//! Nothing consumes the registry or its lock for long, so a policy with `expires` would delete them.
//! Running services prevent that by calling [`maintain`] every few seconds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lapin::options::{BasicConsumeOptions, BasicNackOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Queue};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::{AmqpArgument, ConsumerRef};
use tokio::time::Instant;

use crate::error::optional;
use crate::session::{Session, declare_passive};

pub(crate) const NAMES: &str = "mesh.consumers";
/// An empty queue. Its exclusive consumer may read the names.
const LOCK: &str = "mesh.lock";
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);
const PERSISTENT: u8 = 2;
const REPLY_SUCCESS: u16 = 200;

/// Creates the registry and its lock if they are missing, renews their leases, and records the
/// event queues of `consumers` unless they are recorded already.
pub(crate) async fn maintain(
    session: &Arc<Session>,
    consumers: &[&ConsumerRef],
    deadline: Instant,
) -> Result<(), TransportError> {
    // A quorum queue ignores `exclusive`, and drops a message that is returned too often.
    let length = ensure_queue(session, NAMES, "classic", deadline).await?.message_count();
    // A reader holds the names, so the length then means nothing.
    let is_being_read =
        ensure_queue(session, LOCK, "classic", deadline).await?.consumer_count() > 0;
    for consumer in consumers {
        let name = consumer.amqp_queues().concat();
        // Reading takes a round trip for each name, so it is repeated only if names have gone.
        let known_length = session.registered.lock().get(&name).copied();
        if known_length.is_some_and(|known| is_being_read || length >= known) {
            session.registered.lock().entry(name).and_modify(|known| *known = length.max(*known));
            continue;
        }
        let recorded = read(session, None, deadline).await?.unwrap_or_default();
        let is_missing = !recorded.contains(consumer);
        if is_missing {
            add(session, &name, deadline).await?;
        }
        let length = recorded.len() + usize::from(is_missing);
        session.registered.lock().insert(name, length.try_into().unwrap_or(u32::MAX));
    }
    Ok(())
}

/// Creates a queue of this type if it is missing.
pub(crate) async fn ensure_queue(
    session: &Arc<Session>,
    name: &str,
    queue_type: &str,
    deadline: Instant,
) -> Result<Queue, TransportError> {
    if let Some(queue) = session.probe_queue(Operation::Assert, deadline, name).await? {
        return Ok(queue);
    }
    let mut arguments = FieldTable::default();
    arguments.insert(AmqpArgument::TYPE.into(), AMQPValue::LongString(queue_type.into()));
    let declare = |channel: Channel| async move {
        channel.queue_declare(name.into(), QueueDeclareOptions::durable(), arguments).await
    };
    session.isolated(Operation::Assert, deadline, declare).await
}

/// Records the name of an event queue. Duplicates are harmless.
async fn add(session: &Session, queue: &str, deadline: Instant) -> Result<(), TransportError> {
    let publish = |channel: Channel| async move {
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

/// Returns every recorded consumer, or `None` if the registry is missing. The consumer `retired` is
/// still returned, but is removed from the registry.
pub(crate) async fn read(
    session: &Arc<Session>,
    retired: Option<&ConsumerRef>,
    deadline: Instant,
) -> Result<Option<BTreeSet<ConsumerRef>>, TransportError> {
    for name in [NAMES, LOCK] {
        if session.probe_queue(Operation::Inspect, deadline, name).await?.is_none() {
            return Ok(None);
        }
    }
    loop {
        let read = |channel| read_exclusively(session, channel, retired);
        match session.isolated(Operation::Inspect, deadline, read).await {
            // Another client has the lock.
            Err(error) if error.kind() == ErrorKind::Broker && Instant::now() < deadline => {
                tokio::time::sleep(LOCK_RETRY_DELAY).await;
            }
            result => return optional(result),
        }
    }
}

async fn read_exclusively(
    session: &Session,
    channel: Channel,
    retired: Option<&ConsumerRef>,
) -> lapin::Result<BTreeSet<ConsumerRef>> {
    let exclusive = BasicConsumeOptions { no_ack: true, exclusive: true, ..Default::default() };
    let _lock = session.consume(&channel, LOCK, exclusive).await?;
    let mut consumers = BTreeSet::new();
    let mut last_held = None;
    while let Some(message) = channel.basic_get(NAMES.into(), Default::default()).await? {
        let name = String::from_utf8_lossy(&message.delivery.data);
        let consumer = ConsumerRef::from_amqp_event_queue(&name);
        if retired.is_some() && retired == consumer.as_ref() {
            message.delivery.acker.ack(Default::default()).await?;
        } else {
            last_held = Some(message.delivery.delivery_tag);
        }
        consumers.extend(consumer);
    }
    // LavinMQ closes the channel of a client that settles "all" deliveries while it holds none.
    if let Some(tag) = last_held {
        channel.basic_nack(tag, BasicNackOptions { multiple: true, requeue: true }).await?;
    }
    // The round trip through the queue proves that the names are back before the lock is released.
    declare_passive(&channel, NAMES).await?;
    channel.close(REPLY_SUCCESS, "OK".into()).await?;
    Ok(consumers)
}
