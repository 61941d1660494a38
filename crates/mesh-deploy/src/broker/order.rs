//! Finds the changes to `[delivery]` that could reorder a backlog.

use mesh_core::event::DeliverySettings;
use mesh_core::topology::{ConsumerRef, StreamName};

use crate::change::Change;
use crate::project::BrokerKind;
use crate::project::files::MeshFiles;

/// Returns the consumers whose unsettled events could be handled out of order after the change.
pub(crate) fn reordered_consumers(
    old: &MeshFiles,
    new: &MeshFiles,
    broker: BrokerKind,
) -> Vec<ConsumerRef> {
    let window = |it: DeliverySettings| it.prefetch(usize::MAX);
    let may_reorder = |before: DeliverySettings, after: DeliverySettings| {
        match (before.ordered, after.ordered) {
            (was_ordered, false) => was_ordered,
            // RabbitMQ keeps order only if a process returns all its events, and one takes them all.
            (false, true) => broker == BrokerKind::Amqp,
            (true, true) => broker == BrokerKind::Amqp && window(after) < window(before),
        }
    };
    new.kept_modules(old)
        .filter(|(before, after)| may_reorder(before.manifest.delivery, after.manifest.delivery))
        .flat_map(|(_, after)| after.consumers())
        .map(|name| ConsumerRef::new(StreamName::Events, name))
        .collect()
}

/// Returns the loss that needs approval if one of those consumers has this backlog.
pub(crate) fn loss(consumer: &ConsumerRef, backlog: u64) -> Option<Change> {
    let name = &consumer.consumer;
    let description = format!("the {backlog} events of the consumer {name} may lose their order");
    (backlog > 1).then_some(Change::Withdraw { description })
}
