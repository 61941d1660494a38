//! The host of a node, which applies declarations, and the controller, which makes them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::declaration::{Edition, Standing};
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

use crate::faults::Link;
use crate::trace::TraceKind;
use crate::world::World;

const AGAIN: Duration = Duration::from_secs(1);

/// A declaration's body, as far as it matters here. The signature of protocol §2 is not played.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Declaration {
    /// With `version`, which declaration counts (protocol §2).
    pub(crate) epoch: u64,
    pub(crate) version: u64,
    /// Which of the node's it is, from 1: what the record goes by.
    pub(crate) made: u64,
}

/// What a node has applied last, as in a file: crashes don't touch it.
type Mark = Mutex<Option<Edition>>;

/// The host of `node`, for as long as the world lasts.
pub(crate) fn keep_host(world: &Arc<World>, node: NodeName) -> JoinHandle<()> {
    let world = Arc::clone(world);
    tokio::spawn(async move {
        let mark = Mark::default();
        loop {
            let host = Principal::Host { node: node.clone() };
            if let Ok((connection, link)) = world.connect(&host) {
                tokio::select! {
                    biased;
                    () = link.crashed() => world.clock.sleep(world.settings.restart).await,
                    _ = read(&world, &connection, &node, &mark) => {}
                }
            }
            world.clock.sleep(AGAIN).await;
        }
    })
}

async fn read(
    world: &World,
    connection: &Connection,
    node: &NodeName,
    mark: &Mark,
) -> Result<(), TransportError> {
    let consumer = ConsumerRef::new(StreamName::Nodes, ConsumerName::of_node(node));
    let mut deliveries = connection.streams()?.consume(consumer, ConsumeOptions::default()).await?;
    world.trace(connection.principal(), TraceKind::Started);
    while let Some(arrival) = deliveries.next().await {
        if let Ok(delivery) = arrival {
            apply(world, node, mark, &delivery);
            delivery.ack().await?;
        }
    }
    Ok(())
}

fn apply(world: &World, node: &NodeName, mark: &Mark, delivery: &Delivery) {
    let Ok(said) = serde_json::from_slice::<Declaration>(delivery.message().payload()) else {
        return;
    };
    let host = Principal::Host { node: node.clone() };
    let mut mark = mark.lock();
    let edition = Edition { epoch: said.epoch, version: said.version };
    if edition.against(*mark) == Standing::Newer {
        *mark = Some(edition);
        world.trace(&host, TraceKind::DeclarationApplied(said.made));
    } else {
        world.trace(&host, TraceKind::DeclarationIgnored(said.made));
    }
}

/// Makes declarations.
pub(crate) struct Controller {
    world: Arc<World>,
    connection: Mutex<(Connection, Arc<Link>)>,
    epoch: Mutex<u64>,
    /// Of each node the last but one, and the last.
    made: Mutex<BTreeMap<NodeName, [Option<Declaration>; 2]>>,
}

impl Controller {
    pub(crate) fn new(world: &Arc<World>) -> Result<Self, TransportError> {
        let connection = Mutex::new(world.connect(&world.controller)?);
        Ok(Self {
            world: Arc::clone(world),
            connection,
            epoch: Mutex::new(1),
            made: Mutex::default(),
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

    /// Begins another epoch, in which versions begin again.
    pub(crate) fn restore(&self) {
        *self.epoch.lock() += 1;
    }

    /// The next declaration of `node`, or else the last but one.
    fn declaration(&self, node: &NodeName, anew: bool) -> Option<Declaration> {
        let mut all = self.made.lock();
        let [before, last] = all.entry(node.clone()).or_default();
        if !anew {
            return *before;
        }
        let epoch = *self.epoch.lock();
        let version = last.filter(|last| last.epoch == epoch).map_or(1, |last| last.version + 1);
        let made = last.map_or(1, |last| last.made + 1);
        *before = last.replace(Declaration { epoch, version, made });
        *last
    }

    /// Says what `node` is to be: something new, or an old thing once more.
    pub(crate) async fn declare(&self, node: NodeName, anew: bool) {
        let Some(said) = self.declaration(&node, anew) else { return };
        let Ok(body) = serde_json::to_vec(&said) else { return };
        let Ok(subject) = (MeshSubject::Declare { node }).to_subject() else {
            return;
        };
        let message = Message::new(subject, body);
        // A day of tries: nobody else declares.
        for _ in 0..86_400 {
            match self.append(message.clone()).await {
                Err(error) if !matches!(error.kind(), ErrorKind::Denied | ErrorKind::Invalid) => {
                    self.world.clock.sleep(AGAIN).await;
                }
                _ => return,
            }
        }
    }
}
