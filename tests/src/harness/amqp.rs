//! Runs the conformance suite on RabbitMQ. Each test case gets a virtual host. Each principal that
//! connects gets a RabbitMQ user, with its mesh permissions translated into RabbitMQ permissions.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_conformance::adapter::suite::{Harness, StartError, TestBroker};
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Capability, Connection, ErrorKind, Operation, TransportError};
use mesh_core::topology::Topology;
use mesh_testkit::fixtures::controller;
use mesh_transport_amqp::{AmqpOptions, connect};
use tokio::sync::Mutex;

use crate::servers::rabbit::{self, Account, DeclarePolicy, RabbitServer, VirtualHost};

/// The capabilities of a RabbitMQ connection.
pub const CAPABILITIES: [Capability; 9] = [
    Capability::Wildcards,
    Capability::QueueGroups,
    Capability::ReceiverCheck,
    Capability::Requests,
    Capability::DurableConsumers,
    Capability::NewestPerSubject,
    Capability::DelayedNak,
    Capability::DeadLetters,
    Capability::Permissions,
];

/// A harness that creates virtual hosts on the shared node.
#[derive(Debug, Clone, Copy)]
pub struct AmqpHarness;

#[async_trait]
impl Harness for AmqpHarness {
    fn capabilities(&self) -> Vec<Capability> {
        CAPABILITIES.into()
    }

    /// Durable queue operations write to disk and can be slow on a loaded machine.
    fn operation_timeout(&self) -> Duration {
        Duration::from_secs(20)
    }

    async fn start(&self, topology: &Topology) -> Result<Arc<dyn TestBroker>, StartError> {
        let server = rabbit::shared().await?;
        let backend = VhostBackend {
            server,
            host: Mutex::new(Some(server.virtual_host().await?)),
            users: Mutex::default(),
        };
        let controller = backend.connect(controller(), None).await?;
        let drift = controller.administration()?.assert(topology).await?;
        if !drift.is_empty() {
            return Err(format!("unexpected drift in an empty virtual host: {drift:?}").into());
        }
        controller.transport().close(self.operation_timeout()).await;
        Ok(Arc::new(backend))
    }
}

/// The virtual host of one case.
struct VhostBackend {
    server: &'static RabbitServer,
    host: Mutex<Option<VirtualHost>>,
    /// The users created so far, with their permissions.
    users: Mutex<HashMap<String, Option<Permissions>>>,
}

#[async_trait]
impl TestBroker for VhostBackend {
    async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, TransportError> {
        let user = principal.amqp_user();
        // All virtual hosts share the node's users, so every test must give a user the same
        // password.
        let password = format!("secret of {user}");
        let host = self.host.lock().await;
        let host = host.as_ref().ok_or_else(|| invalid("the backend is stopped"))?;
        let mut users = self.users.lock().await;
        match users.get(&user) {
            Some(existing) if *existing == permissions => {}
            Some(_) => return Err(invalid("the user already exists with different permissions")),
            None => {
                let account = Account::new(user.clone(), password.clone());
                let account = match &permissions {
                    None => account.all_permissions(),
                    Some(permissions) => {
                        account.with_permissions(&principal, permissions, DeclarePolicy::OwnQueues)
                    }
                };
                host.account(&account).await.map_err(|error| invalid(error.to_string()))?;
                // `mesh apply` creates this queue for an ordered module.
                if matches!(principal, Principal::Module { .. }) {
                    let path = ["queues", host.name(), &format!("lock.{user}")];
                    let created =
                        host.management().put(&path, &serde_json::json!({ "durable": true })).await;
                    created.map_err(|error| invalid(error.to_string()))?;
                }
                users.insert(user.clone(), permissions);
            }
        }
        drop(users);
        let endpoint = crate::amqp_endpoint::from_url(
            &host.url_for(&user, &password),
            &self.server.fingerprint(),
            &principal,
        );
        connect(endpoint?, AmqpOptions::default()).await
    }

    async fn stop(&self) {
        if let Some(host) = self.host.lock().await.take() {
            // A failure is harmless because the node is removed when the process exits.
            let _ = host.remove().await;
        }
    }
}

fn invalid(detail: impl Into<std::borrow::Cow<'static, str>>) -> TransportError {
    TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail)
}
