//! Two in-memory brokers, and the credentials of the processes that move between them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use mesh_core::cutover::UserPhase;
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Clock, Connection, TransportError};
use mesh_core::store::DedupStore;
use mesh_cutover::{Credentials, Cutover, MemoryJournal, Ports, StorageError};
use mesh_manifest::Mesh;
use mesh_sdk::{CutoverConnection, MemoryDedupStore};
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryMesh};
use parking_lot::Mutex;

use crate::faults::{Faults, Plan};

/// How often a process checks its credentials, as in the SDK.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of entries in a deduplication store, and the time for which it keeps them.
const DEDUP_LIMITS: (usize, Duration) = (10_000_000, Duration::from_hours(7 * 24));

/// A mesh on two in-memory brokers, for a cutover with the production orchestrator and connection
/// decorator. Clones share their state.
///
/// The source [imitates RabbitMQ](mesh_transport_mem::InMemoryDurableBrokerBuilder::like_rabbitmq),
/// and the target imitates NATS. Tests of services use it through `TestMesh::with_cutover`.
#[derive(Debug, Clone)]
pub struct Rehearsal {
    source: InMemoryMesh,
    target: InMemoryMesh,
    clock: Arc<dyn Clock>,
    faults: Faults,
    credentials: Arc<MemoryCredentials>,
    journal: Arc<MemoryJournal>,
    stores: Arc<Mutex<BTreeMap<Principal, Arc<dyn DedupStore>>>>,
}

impl Rehearsal {
    /// Starts `mesh` on both brokers.
    ///
    /// # Errors
    /// See [`InMemoryMesh::start`].
    pub async fn start(mesh: Mesh, clock: Arc<dyn Clock>) -> Result<Self, TransportError> {
        let broker = |seed| InMemoryDurableBroker::builder(Arc::clone(&clock)).seed(seed);
        let source = broker(1).discard_settled().like_rabbitmq().build();
        Ok(Self {
            source: InMemoryMesh::start_on(source, mesh.clone()).await?,
            target: InMemoryMesh::start_on(broker(2).discard_settled().build(), mesh).await?,
            clock,
            faults: Faults::new(Plan::default()),
            credentials: Arc::default(),
            journal: Arc::default(),
            stores: Arc::default(),
        })
    }

    /// Injects faults between each broker and the processes that connect later.
    #[must_use]
    pub fn with_faults(self, faults: Faults) -> Self {
        Self { faults, ..self }
    }

    /// Returns the broker that the mesh leaves.
    #[must_use]
    pub fn source(&self) -> &InMemoryMesh {
        &self.source
    }

    /// Returns the broker that the mesh moves to.
    #[must_use]
    pub fn target(&self) -> &InMemoryMesh {
        &self.target
    }

    /// Returns the orchestrator's ports. Every call returns the same journal.
    #[must_use]
    pub fn ports(&self) -> Ports {
        // `finish` closes this connection, so it must not be the mesh's own. As on RabbitMQ, it may
        // read every queue.
        let controller = self.source.controller().principal().clone();
        Ports {
            source: self.source.broker().connect(controller.clone(), Permissions::allow_all()),
            accounts: Arc::new(self.source.clone()),
            target: Ok(self.target.controller().clone()),
            requests: self.target.connect_live(controller),
            clients: Arc::new(self.target.clone()),
            credentials: self.credentials.clone(),
            journal: self.journal.clone(),
            clock: Arc::clone(&self.clock),
        }
    }

    /// Returns an orchestrator, which continues where earlier ones stopped.
    #[must_use]
    pub fn cutover(&self) -> Cutover {
        Cutover::new(self.source.mesh().clone(), self.ports())
    }

    /// Connects a process that switches live. It checks its credentials every second until the
    /// connection is closed or dropped. All processes of a principal share one deduplication store.
    ///
    /// # Errors
    /// See [`InMemoryMesh::connect`].
    pub fn connect(&self, principal: Principal) -> Result<Connection, TransportError> {
        let stage = self.credentials.get(&principal);
        if stage == Stage::Target {
            return self.connect_restart_only(principal);
        }
        let process = CutoverConnection::new(self.prepare(self.source.connect_live(principal)?));
        if let Stage::Both(phase) = stage {
            process.set_phase(Some(phase));
            self.arm(&process)?;
        }
        let connection = process.connection();
        tokio::spawn(self.clone().follow_credentials(process, stage));
        Ok(connection)
    }

    /// Connects a process that stays on the broker of its current credential.
    ///
    /// # Errors
    /// See [`InMemoryMesh::connect`].
    pub fn connect_restart_only(&self, principal: Principal) -> Result<Connection, TransportError> {
        let has_moved = self.credentials.get(&principal) == Stage::Target;
        let mesh = if has_moved { &self.target } else { &self.source };
        Ok(self.prepare(mesh.connect(principal)?))
    }

    /// Adds the faults and the principal's deduplication store to a connection.
    fn prepare(&self, connection: Connection) -> Connection {
        let mut stores = self.stores.lock();
        let store = stores.entry(connection.principal().clone()).or_insert_with(|| {
            let (capacity, window) = DEDUP_LIMITS;
            Arc::new(MemoryDedupStore::with_limits(Arc::clone(&self.clock), capacity, window))
        });
        self.faults.wrap(connection).with_dedup_store(Arc::clone(store))
    }

    fn arm(&self, process: &CutoverConnection) -> Result<(), TransportError> {
        let principal = process.connection().principal().clone();
        process.arm(self.prepare(self.target.connect_live(principal)?))
    }

    async fn follow_credentials(self, process: CutoverConnection, mut current: Stage) {
        let principal = process.connection().principal().clone();
        while current != Stage::Target {
            self.clock.sleep(CHECK_INTERVAL).await;
            if !process.is_in_use() {
                return;
            }
            let stage = self.credentials.get(&principal);
            if current == Stage::Source && stage != current && self.arm(&process).is_err() {
                continue;
            }
            // Once polled, these complete in the background.
            match stage {
                Stage::Source => _ = process.disarm().now_or_never(),
                Stage::Target => _ = process.finish().now_or_never(),
                Stage::Both(phase) => process.set_phase(Some(phase)),
            }
            current = stage;
        }
    }
}

/// The brokers for which a user has credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Source,
    Both(UserPhase),
    Target,
}

#[derive(Debug, Default)]
struct MemoryCredentials(Mutex<BTreeMap<Principal, Stage>>);

impl MemoryCredentials {
    fn get(&self, user: &Principal) -> Stage {
        self.0.lock().get(user).copied().unwrap_or(Stage::Source)
    }
}

#[async_trait]
impl Credentials for MemoryCredentials {
    async fn check(&self, _: &Principal) -> Option<String> {
        None
    }

    async fn stage(&self, user: &Principal) -> Result<(), StorageError> {
        self.0.lock().entry(user.clone()).or_insert(Stage::Both(UserPhase::Armed));
        Ok(())
    }

    async fn set_phase(&self, user: &Principal, phase: UserPhase) -> Result<(), StorageError> {
        if let Some(Stage::Both(current)) = self.0.lock().get_mut(user) {
            *current = phase;
        }
        Ok(())
    }

    async fn promote(&self, user: &Principal) -> Result<(), StorageError> {
        self.0.lock().insert(user.clone(), Stage::Target);
        Ok(())
    }

    async fn restore(&self, user: &Principal) -> Result<(), StorageError> {
        self.0.lock().remove(user);
        Ok(())
    }
}
