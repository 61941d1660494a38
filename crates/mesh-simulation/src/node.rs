//! The host of a node, which applies declarations, and the controller, which makes them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::declaration::{Edition, Standing};
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::name::{ConsumerName, InstanceName, NameError, NodeName};
use mesh_core::port::{
    AppendOptions, Clock as _, ConsumeOptions, Delivery, ErrorKind, Operation, Streams as _,
    TransportError,
};
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use crate::Happening;
use crate::wire::Wire;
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
            if let Ok(wire) = Wire::lay(&world, host) {
                tokio::select! {
                    biased;
                    () = wire.crashed() => world.clock.sleep(world.settings.restart).await,
                    _ = read(&world, &wire, &node, &mark) => {}
                }
            }
            world.clock.sleep(AGAIN).await;
        }
    })
}

async fn read(
    world: &World,
    wire: &Wire,
    node: &NodeName,
    mark: &Mark,
) -> Result<(), TransportError> {
    let consumer = ConsumerRef::new(StreamName::Nodes, ConsumerName::of_node(node));
    let mut deliveries = wire.consume(consumer, ConsumeOptions::default()).await?;
    world.tell(Happening::Started { by: wire.principal.clone() });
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
    let (node, made) = (node.clone(), said.made);
    let mut mark = mark.lock();
    let edition = Edition { epoch: said.epoch, version: said.version };
    if edition.against(*mark) == Standing::Newer {
        *mark = Some(edition);
        world.tell(Happening::Applied { node, made });
    } else {
        world.tell(Happening::Stale { node, made });
    }
}

/// Makes declarations.
pub(crate) struct Controller {
    world: Arc<World>,
    wire: Mutex<Arc<Wire>>,
    epoch: Mutex<u64>,
    /// Of each node the last but one, and the last.
    made: Mutex<BTreeMap<NodeName, [Option<Declaration>; 2]>>,
}

impl Controller {
    pub(crate) fn new(world: &Arc<World>) -> Result<Self, TransportError> {
        let wire = Mutex::new(Self::lay(world)?);
        Ok(Self { world: Arc::clone(world), wire, epoch: Mutex::new(1), made: Mutex::default() })
    }

    fn lay(world: &Arc<World>) -> Result<Arc<Wire>, TransportError> {
        let name = InstanceName::new("c1").map_err(|error: NameError| {
            TransportError::new(ErrorKind::Invalid, Operation::Connect).caused_by(error)
        })?;
        Wire::lay(world, Principal::Controller { name })
    }

    /// Its way to the broker: another, where its process has crashed.
    fn wire(&self) -> Result<Arc<Wire>, TransportError> {
        let mut wire = self.wire.lock();
        if wire.is_over() {
            *wire = Self::lay(&self.world)?;
        }
        Ok(Arc::clone(&wire))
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
        let Ok(subject) = (MeshSubject::Declare { node: node.clone() }).to_subject() else {
            return;
        };
        let message = Message::new(subject, body);
        // A day of tries: nobody else declares.
        for _ in 0..86_400 {
            let appended = match self.wire() {
                Ok(wire) => wire.append(message.clone(), AppendOptions::default()).await,
                Err(error) => Err(error),
            };
            match appended {
                Ok(_) => {
                    if anew {
                        self.world.tell(Happening::Declared { node, made: said.made });
                    }
                    return;
                }
                Err(error) if !matches!(error.kind(), ErrorKind::Denied | ErrorKind::Invalid) => {
                    self.world.clock.sleep(AGAIN).await;
                }
                Err(_) => return,
            }
        }
    }
}
