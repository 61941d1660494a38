//! Minimal models of the controller, which publishes declarations, and of the hosts that apply
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::declaration::{DeclarationRevision, Freshness};
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::name::{ConsumerName, NodeName};
use mesh_core::port::{
    AppendOptions, Clock as _, Connection, ConsumeOptions, Delivery, ErrorKind, TransportError,
};
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use super::world::World;
use crate::faults::Link;
use crate::trace::TraceKind;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The fields of a declaration that determine its order. The signature (protocol §2) is not
/// simulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Declaration {
    /// Together with `version`, determines which declaration is newest (protocol §2).
    pub(crate) epoch: u64,
    pub(crate) version: u64,
    /// The position of this declaration among all of the node's declarations, starting at 1. The
    /// trace refers to declarations by this number.
    pub(crate) sequence: u64,
}

/// The revision that a node applied last. It survives crashes, like a file on disk.
type LastApplied = Mutex<Option<DeclarationRevision>>;

/// Spawns the host of `node`, which reconnects and restarts until the simulation ends.
pub(crate) fn spawn_host(world: &Arc<World>, node: NodeName) -> JoinHandle<()> {
    let world = Arc::clone(world);
    tokio::spawn(async move {
        let last_applied = LastApplied::default();
        loop {
            let host = Principal::Host { node: node.clone() };
            if let Ok((connection, link)) = world.connect(&host) {
                tokio::select! {
                    biased;
                    () = link.crashed() => world.clock.sleep(world.settings.restart_delay).await,
                    _ = consume_declarations(&world, &connection, &node, &last_applied) => {}
                }
            }
            world.clock.sleep(RETRY_DELAY).await;
        }
    })
}

async fn consume_declarations(
    world: &World,
    connection: &Connection,
    node: &NodeName,
    last_applied: &LastApplied,
) -> Result<(), TransportError> {
    let consumer = ConsumerRef::new(StreamName::Nodes, ConsumerName::for_node(node));
    let mut deliveries = connection.streams()?.consume(consumer, ConsumeOptions::default()).await?;
    world.trace(connection.principal(), TraceKind::Started);
    while let Some(item) = deliveries.next().await {
        if let Ok(delivery) = item {
            apply(world, node, last_applied, &delivery);
            delivery.ack().await?;
        }
    }
    Ok(())
}

fn apply(world: &World, node: &NodeName, last_applied: &LastApplied, delivery: &Delivery) {
    let Ok(declaration) = serde_json::from_slice::<Declaration>(delivery.message().payload())
    else {
        return;
    };
    let host = Principal::Host { node: node.clone() };
    let mut last_applied = last_applied.lock();
    let revision = DeclarationRevision { epoch: declaration.epoch, version: declaration.version };
    if revision.compare_to(*last_applied) == Freshness::Newer {
        *last_applied = Some(revision);
        world.trace(&host, TraceKind::DeclarationApplied(declaration.sequence));
    } else {
        world.trace(&host, TraceKind::DeclarationIgnored(declaration.sequence));
    }
}

/// The simulated controller, which publishes declarations.
pub(crate) struct Controller {
    world: Arc<World>,
    connection: Mutex<(Connection, Arc<Link>)>,
    epoch: Mutex<u64>,
    /// The previous and the latest declaration of each node.
    history: Mutex<BTreeMap<NodeName, [Option<Declaration>; 2]>>,
}

impl Controller {
    pub(crate) fn new(world: &Arc<World>) -> Result<Self, TransportError> {
        let connection = Mutex::new(world.connect(&world.controller)?);
        Ok(Self {
            world: Arc::clone(world),
            connection,
            epoch: Mutex::new(1),
            history: Mutex::default(),
        })
    }

    /// Appends a message, reconnecting first if the controller has crashed.
    async fn append(&self, message: Message) -> Result<(), TransportError> {
        let connection = {
            let mut current = self.connection.lock();
            if current.1.is_crashed() {
                *current = self.world.connect(&self.world.controller)?;
            }
            current.0.clone()
        };
        connection.streams()?.append(message, AppendOptions::default()).await.map(drop)
    }

    /// Starts a new epoch, in which versions restart at 1.
    pub(crate) fn restore(&self) {
        *self.epoch.lock() += 1;
    }

    /// Creates the next declaration of `node`.
    fn next_declaration(&self, node: &NodeName) -> Declaration {
        let mut history = self.history.lock();
        let [previous, last] = history.entry(node.clone()).or_default();
        let epoch = *self.epoch.lock();
        let version = last.filter(|last| last.epoch == epoch).map_or(1, |last| last.version + 1);
        let sequence = last.map_or(1, |last| last.sequence + 1);
        let declaration = Declaration { epoch, version, sequence };
        *previous = last.replace(declaration);
        declaration
    }

    /// Publishes a new declaration for `node`.
    pub(crate) async fn declare(&self, node: NodeName) {
        let declaration = self.next_declaration(&node);
        self.publish_declaration(node, declaration).await;
    }

    /// Publishes the declaration before the latest one again, if there is one.
    pub(crate) async fn replay_declaration(&self, node: NodeName) {
        let previous = self.history.lock().get(&node).and_then(|[previous, _]| *previous);
        if let Some(declaration) = previous {
            self.publish_declaration(node, declaration).await;
        }
    }

    async fn publish_declaration(&self, node: NodeName, declaration: Declaration) {
        let Ok(body) = serde_json::to_vec(&declaration) else { return };
        let Ok(subject) = (MeshSubject::Declare { node }).to_subject() else {
            return;
        };
        let message = Message::new(subject, body);
        // Retry for up to a day, because no other process would publish this declaration.
        for _ in 0..86_400 {
            match self.append(message.clone()).await {
                Err(error) if !matches!(error.kind(), ErrorKind::Denied | ErrorKind::Invalid) => {
                    self.world.clock.sleep(RETRY_DELAY).await;
                }
                _ => return,
            }
        }
    }
}
