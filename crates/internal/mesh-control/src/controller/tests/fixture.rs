//! A controller on an in-memory mesh, with a provider and a scripted host for node `n1`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use async_trait::async_trait;
use mesh_core::credential::Secret;
use mesh_core::identity::Principal;
use mesh_core::name::TokenId;
use mesh_core::port::Deliveries;
use mesh_core::provision::ProvisionKey;
use mesh_core::tool::ToolFailure;
use mesh_core::topology::StreamName;
use mesh_manifest::{Mesh, MeshFile, ModuleManifest};
use mesh_sdk::provision::{GrantContext, Provider, Provisioner};
use mesh_secrets::Identity;
use mesh_testkit::fixtures;
use mesh_transport_mem::InMemoryMesh;

use super::*;
use crate::signed::Declaration;

pub(super) const NEEDS_DB: &str = "requires = [{ provision = 'sql' }]";
const DB: &str = "name = 'db'\nversion = '1'\nprovides = [{ name = 'sql', credential = ['url'] }]";

#[derive(Debug, Default)]
pub(super) struct MemoryStore {
    records: Mutex<BTreeMap<String, String>>,
    is_unavailable: AtomicBool,
}

impl MemoryStore {
    pub(super) fn set_available(&self, is_available: bool) {
        self.is_unavailable.store(!is_available, Ordering::Relaxed);
    }

    fn check(&self) -> Result<(), PortError> {
        if self.is_unavailable.load(Ordering::Relaxed) { Err("simulated outage")? } else { Ok(()) }
    }
}

#[async_trait]
impl ControlStore for MemoryStore {
    async fn load(&self) -> Result<BTreeMap<String, String>, PortError> {
        self.check().map(|()| self.records.lock().clone())
    }

    async fn commit(&self, changes: Vec<(String, Option<String>)>) -> Result<(), PortError> {
        self.check()?;
        let mut records = self.records.lock();
        for (key, value) in changes {
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
        Ok(())
    }
}

/// Returns a mesh in which `n1` is a builder and runs `web`, and `n2` runs the provider `db`.
pub(super) fn desired(version: &str, extra: &str) -> Desired {
    let file = "nodes = [{ name = 'n1', builder = true }, { name = 'n2' }]
        assignments = [{ module = 'web', manifest = 'web', nodes = ['n1'] },
                       { module = 'db', manifest = 'db', nodes = ['n2'] }]";
    let web = format!("name = 'web'\nversion = '{version}'\nrun.command = ['v{version}']\n{extra}");
    let manifests = [&web, DB].map(|text| ModuleManifest::parse("module", text).unwrap());
    let mesh = Mesh::resolve(&MeshFile::parse("mesh", file).unwrap(), &manifests).unwrap();
    let users = [fixtures::host("n1"), fixtures::host("n2"), fixtures::module("n1", "web")];
    let user = UserCredentials { credential: Secret::new("s3cr3t"), staged: None };
    let credentials = users.map(|principal| (principal, user.clone())).into();
    with_releases(mesh, credentials)
}

pub(super) fn with_releases(
    mesh: Mesh,
    credentials: BTreeMap<Principal, UserCredentials<Secret>>,
) -> Desired {
    let modules = mesh.modules().filter_map(|module| {
        let ModuleManifest { name, version, run, .. } = module.manifest.clone();
        Some((name, Release::new(version, String::new(), run?, BTreeMap::new())))
    });
    let releases = Releases { attempt: 1, modules: modules.collect() };
    let routing = Routing::Target;
    Desired { mesh, credentials, releases, secrets_key: None, routing, frozen: false }
}

pub(super) fn module_report(spec: &ModuleSpec, state: ModuleState) -> Option<ModuleReport> {
    Some(ModuleReport {
        name: spec.name.clone(),
        digest: spec.digest?,
        state,
        stable: state == ModuleState::Running,
        restarts: 0,
        error: (state == ModuleState::Failed).then(|| "exit code 1".to_owned()),
        output: String::new(),
    })
}

#[derive(Debug)]
pub(super) struct FakePorts {
    pub store: MemoryStore,
    pub desired: Mutex<Arc<Desired>>,
    /// The removals of token users, and the calls that reached the provisioner.
    pub calls: Mutex<Vec<String>>,
    /// The controller is killed when this reaches 0. Each commit has a step before and after it.
    pub steps_left: AtomicI64,
}

impl FakePorts {
    async fn step(&self) {
        if self.steps_left.fetch_sub(1, Ordering::Relaxed) == 1 {
            pending::<()>().await;
        }
    }
}

#[async_trait]
impl ControlStore for FakePorts {
    async fn load(&self) -> Result<BTreeMap<String, String>, PortError> {
        self.store.load().await
    }

    async fn commit(&self, changes: Vec<(String, Option<String>)>) -> Result<(), PortError> {
        self.step().await;
        self.store.commit(changes).await?;
        self.step().await;
        Ok(())
    }
}

#[async_trait]
impl Deployment for FakePorts {
    async fn desired(&self) -> Result<Arc<Desired>, PortError> {
        Ok(self.desired.lock().clone())
    }

    async fn remove_token(&self, token: &TokenId) -> Result<(), PortError> {
        self.calls.lock().push(format!("remove {token}"));
        Ok(())
    }

    /// Takes a second, and returns the grant and as many `é` as the query says.
    async fn inspect(&self, query: serde_json::Value, grant: Inspect) -> Result<String, PortError> {
        self.calls.lock().push(format!("inspect {query}"));
        sleep(Duration::from_secs(1)).await;
        Ok(format!("{} {}", grant.as_str(), "é".repeat(serde_json::from_value(query)?)))
    }
}

struct Database(Arc<FakePorts>);

impl Provisioner for Database {
    type Credential = serde_json::Value;

    async fn grant(&self, _: GrantContext) -> Result<Self::Credential, ToolFailure> {
        self.0.calls.lock().push("grant".to_owned());
        Ok(serde_json::json!({ "url": "s3cr3t" }))
    }

    async fn withdraw(&self, _: ProvisionKey) -> Result<(), ToolFailure> {
        self.0.calls.lock().push("withdraw".to_owned());
        Ok(())
    }
}

pub(super) struct Fixture {
    pub bus: InMemoryMesh,
    /// A connection that may do anything.
    pub client: Connection,
    pub ports: Arc<FakePorts>,
    pub controller: Arc<Controller>,
    task: tokio::task::JoinHandle<()>,
    pub key: SigningKey,
    pub identity: Identity,
    declarations: Deliveries,
    /// Every declaration that the host has received.
    pub received: Vec<Declaration>,
    counter: u64,
}

async fn spawn(
    bus: &InMemoryMesh,
    ports: &Arc<FakePorts>,
) -> (Arc<Controller>, tokio::task::JoinHandle<()>) {
    let target = Link { streams: bus.controller().clone(), requests: bus.controller().clone() };
    let ports = Ports { store: ports.clone(), deployment: ports.clone(), target, source: None };
    let controller = Arc::new(Controller::open(ports).await.unwrap());
    (controller.clone(), tokio::spawn(async move { controller.run().await }))
}

impl Fixture {
    pub(super) async fn start() -> Self {
        let bus = InMemoryMesh::start(desired("1", "").mesh).await.unwrap();
        let client = bus.broker().connect(fixtures::host("n1"), Permissions::allow_all()).unwrap();
        let consumer = fixtures::consumer(StreamName::Nodes, "n1");
        let declarations = client.streams().unwrap().consume(consumer, <_>::default()).await;
        let ports = Arc::new(FakePorts {
            store: MemoryStore::default(),
            desired: Mutex::new(Arc::new(desired("1", ""))),
            calls: Mutex::default(),
            steps_left: AtomicI64::new(-1),
        });
        let (controller, task) = spawn(&bus, &ports).await;
        let key = SigningKey::generate();
        let identity = Identity::generate();
        let declarations = declarations.unwrap();
        let received = Vec::new();
        let counter = 0;
        Self {
            bus,
            client,
            ports,
            controller,
            task,
            key,
            identity,
            declarations,
            received,
            counter,
        }
    }

    /// Starts with `n1` registered and its rollout complete.
    pub(super) async fn joined() -> Self {
        let mut fixture = Self::start().await;
        fixture.controller.add_node(node("n1"), fixture.keys(&fixture.key)).await.unwrap();
        fixture.run(5).await;
        fixture
    }

    pub(super) async fn restart(&mut self) {
        self.task.abort();
        _ = (&mut self.task).await;
        self.ports.steps_left.store(-1, Ordering::Relaxed);
        (self.controller, self.task) = spawn(&self.bus, &self.ports).await;
    }

    pub(super) async fn start_provider(&self) -> mesh_sdk::Broker {
        let builder =
            mesh_sdk::Broker::builder(self.bus.connect(fixtures::module("n2", "db")).unwrap());
        let broker = builder.manifest(&ModuleManifest::parse("db", DB).unwrap()).build().unwrap();
        Provider::new(Database(self.ports.clone())).serve(&broker).await.unwrap();
        broker
    }

    pub(super) fn keys(&self, key: &SigningKey) -> NodeKeys {
        NodeKeys { sealing: self.identity.recipient(), signing: key.verifying_key() }
    }

    pub(super) fn apply(&self, desired: Desired) {
        *self.ports.desired.lock() = Arc::new(desired);
    }

    pub(super) async fn n1(&self) -> NodeStatus {
        self.controller.status().await.unwrap().nodes.remove(0)
    }

    /// Returns `web` in the newest declaration that the host has received.
    pub(super) fn web(&self) -> Option<ModuleSpec> {
        let newest = self.received.iter().max_by_key(|it| it.revision)?;
        newest.content.decode::<NodeSpec>().unwrap().modules.pop()
    }

    /// Returns the host's next report.
    pub(super) fn report(&mut self) -> Report {
        self.counter += 1;
        let web = self.web().and_then(|web| module_report(&web, ModuleState::Running));
        Report {
            version: None,
            user: None,
            node: node("n1"),
            counter: self.counter,
            applied: self.received.iter().map(|it| it.revision).max(),
            result: DeclarationResult::Applied,
            modules: Vec::from_iter(web),
            error: None,
            logs: BTreeMap::new(),
        }
    }

    /// Appends a message, and lets the controller handle it.
    pub(super) async fn send(&self, message: Message) {
        self.client.streams().unwrap().append(message, <_>::default()).await.unwrap();
        sleep(Duration::from_millis(1)).await;
    }

    /// Runs the host, and restarts a killed controller.
    pub(super) async fn run(&mut self, seconds: u32) {
        for _ in 0..seconds {
            sleep(Duration::from_secs(1)).await;
            if self.ports.steps_left.load(Ordering::Relaxed) == 0 {
                self.restart().await;
            }
            if let Some(Some(Ok(delivery))) = self.declarations.next().now_or_never() {
                let trusted = [self.controller.key.verifying_key()];
                let new = Declaration::verify(delivery.message(), &node("n1"), &trusted).unwrap();
                assert!(self.received.iter().all(|it| it.revision != new.revision || *it == new));
                self.received.push(new);
                delivery.ack().await.unwrap();
                let report = self.report();
                self.send(signed(REPORT, &report, &self.key)).await;
            }
            let applied = self.received.iter().map(|it| it.revision).max();
            let heartbeat = Heartbeat { counter: self.counter, applied, process: 0 };
            let body = serde_json::to_string(&heartbeat);
            let heartbeat = message("mesh.control.n1.alive", &body.unwrap());
            self.client.transport().publish(heartbeat, <_>::default()).await.unwrap();
        }
    }

    /// Records a token for `n1`, and returns a valid request with it.
    pub(super) async fn token(&self, id: &str, expires: Timestamp) -> EnrolmentRequest {
        let (token, proof): (TokenId, _) = (id.parse().unwrap(), "proof".to_owned());
        let new = NewToken {
            id: token.clone(),
            node: node("n1"),
            proof: Digest::compute(&proof),
            expires,
        };
        self.controller.add_token(new).await.unwrap();
        let keys = self.keys(&self.key);
        let reply = format!("_INBOX.enrol.{id}.reply");
        EnrolmentRequest { token, proof, node: node("n1"), keys, reply, tunnel: None }
    }
}
