//! The ports through which a cutover manages the users of an in-memory mesh.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use mesh_core::identity::Principal;
use mesh_core::port::{
    Activity, BrokerAccounts, ClientDirectory, ErrorKind, Inventory, Operation, Processes,
    QueueInfo, Remains, Restrictions, TransportError,
};
use mesh_core::topology::ConsumerRef;

use crate::InMemoryMesh;
use crate::broker::Client;

impl InMemoryMesh {
    /// Returns the connected clients, except for the built-in controller.
    fn connected(&self) -> impl Iterator<Item = Arc<Client>> {
        self.broker().0.clients().into_iter().filter(|client| {
            client.state.borrow().is_connected()
                && *client.principal != *self.controller().principal()
        })
    }
}

#[async_trait]
impl BrokerAccounts for InMemoryMesh {
    async fn restrictions(&self, user: &Principal) -> Result<Option<Restrictions>, TransportError> {
        let restrictions = self.broker().0.restrictions.lock().get(user).copied();
        Ok(self.has_user(user).then(|| restrictions.unwrap_or_default()))
    }

    async fn restrict(
        &self,
        user: &Principal,
        restrictions: Restrictions,
    ) -> Result<(), TransportError> {
        if !self.has_user(user) {
            return Err(TransportError::new(ErrorKind::NotFound, Operation::Manage)
                .with_subject(user.amqp_user()));
        }
        self.broker().0.restrictions.lock().insert(user.clone(), restrictions);
        // RabbitMQ caches only successful checks, so a restored permission applies at once.
        for client in self.connected().filter(|client| *client.principal == *user) {
            let mut current = client.access.restrictions.lock();
            current.deny_append &= restrictions.deny_append;
            current.deny_consume &= restrictions.deny_consume;
        }
        Ok(())
    }

    async fn connections(&self, user: &Principal) -> Result<Vec<String>, TransportError> {
        let clients = self.connected().filter(|client| *client.principal == *user);
        Ok(clients.map(|client| format!("{}.{}", client.id, client.session())).collect())
    }

    async fn disconnect(&self, user: &Principal) -> Result<(), TransportError> {
        for client in self.connected().filter(|client| *client.principal == *user) {
            client.interrupt();
        }
        Ok(())
    }

    async fn remove_user(&self, user: &Principal) -> Result<(), TransportError> {
        self.revoke(user);
        Ok(())
    }

    async fn processes(&self) -> Result<BTreeMap<Principal, Processes>, TransportError> {
        let mut users = BTreeMap::<_, Processes>::new();
        for client in self.connected() {
            let processes = users.entry(Principal::clone(&client.principal)).or_default();
            processes.live += usize::from(client.access.switches_live);
            processes.restart_only += usize::from(!client.access.switches_live);
        }
        Ok(users)
    }

    async fn queue(&self, consumer: &ConsumerRef) -> Result<Option<QueueInfo>, TransportError> {
        Ok(self.broker().0.with_consumer(consumer, |consumer, log, _| QueueInfo {
            delivery_limit: consumer.spec.config.max_deliver.map(u64::from),
            messages: consumer.state(log).backlog(),
            unacknowledged: consumer.delivered(),
            ..QueueInfo::default()
        }))
    }

    async fn inventory(&self) -> Result<Inventory, TransportError> {
        Ok(Inventory { broker: "in-memory broker".to_owned(), ..Inventory::default() })
    }

    async fn remains(&self) -> Result<Remains, TransportError> {
        let mut remains = Remains::default();
        let Ok(topology) = self.mesh().topology() else { return Ok(remains) };
        for consumer in topology.consumers() {
            let queue = self.queue(&consumer.reference).await?.unwrap_or_default();
            remains.messages.insert(consumer.reference.to_string(), Some(queue.messages));
        }
        Ok(remains)
    }

    async fn activity(&self) -> Result<Activity, TransportError> {
        let broker = &self.broker().0;
        Ok(Activity {
            connections: self.connected().map(|client| client.principal.amqp_user()).collect(),
            connections_created: broker.sessions_created.load(Ordering::Relaxed),
            uptime: broker.clock.monotonic(),
        })
    }
}

#[async_trait]
impl ClientDirectory for InMemoryMesh {
    async fn clients(&self) -> Result<BTreeMap<Principal, usize>, TransportError> {
        let users = self.processes().await?.into_iter();
        Ok(users.map(|(user, count)| (user, count.live + count.restart_only)).collect())
    }
}
