//! Declaring and binding a module's own event queue, where the account allows it.

use std::slice;

use lapin::Channel;
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use mesh_core::identity::Principal;
use mesh_core::name::ConsumerName;
use mesh_core::port::{ErrorKind, TransportError};
use mesh_core::topology::{
    AmqpExchange, AmqpQueue, ConsumerRef, ConsumerSpec, DeliverFrom, StreamName,
};
use tokio::time::Instant;

use super::{CONSUME, Consumer};
use crate::session::{Session, bind};

/// Declares the queue of `consumer` if it is missing, and binds it to the consumer's patterns.
/// Returns `false` if the queue is left to the controller.
pub(super) async fn own_queue(
    consumer: &Consumer,
    session: &Session,
    deadline: Instant,
) -> Result<bool, TransportError> {
    let Some(AmqpQueue { name, bindings, .. }) = describe(consumer, session) else {
        return Ok(false);
    };
    let name = name.as_str();
    session.ensure_exchange(CONSUME, deadline, AmqpExchange::Events).await?;
    let is_missing = session.queue_info(CONSUME, deadline, name).await?.is_none();
    if is_missing {
        // Any argument would make a legacy module's declaration of the same queue fail.
        let options = QueueDeclareOptions::durable();
        let arguments = FieldTable::default();
        let declare = |channel: Channel| async move {
            channel.queue_declare(name.into(), options, arguments).await
        };
        match session.isolated(CONSUME, deadline, declare).await {
            Err(error) if error.kind() == ErrorKind::Denied => return Ok(false),
            declared => drop(declared?),
        }
        tracing::warn!(
            "declared {name}; RabbitMQ destroys its rejected events unless a policy sets \
             `dead-letter-exchange` to `mesh.events.dead`"
        );
    }
    for (index, binding) in bindings.iter().enumerate() {
        let bind = |channel| async move { bind(&channel, name, slice::from_ref(binding)).await };
        match session.isolated(CONSUME, deadline, bind).await {
            Ok(()) => {}
            Err(error) if error.kind() != ErrorKind::Denied => return Err(error),
            Err(_) if index == 0 && !is_missing => return Ok(false),
            Err(error) => tracing::warn!(
                %error,
                "cannot bind {name} to {}; add the binding or the permission",
                binding.1.as_str()
            ),
        }
    }
    Ok(true)
}

/// Returns the queue of `consumer`, if it is the connected module's and has patterns.
fn describe(consumer: &Consumer, session: &Session) -> Option<AmqpQueue> {
    // There, the service declares the queue itself, with a dead-letter exchange.
    if session.endpoint.standalone {
        return None;
    }
    let Principal::Module { node, module } = &consumer.client.principal else { return None };
    let reference = ConsumerRef::new(StreamName::Events, ConsumerName::for_module(node, module));
    if reference != consumer.reference || consumer.patterns.is_empty() {
        return None;
    }
    let filters = consumer.patterns.clone();
    let config = consumer.config;
    let legacy = session.endpoint.legacy.contains(module);
    let spec = ConsumerSpec { reference, filters, config, deliver_from: DeliverFrom::All, legacy };
    spec.to_amqp().ok()?.pop()
}
