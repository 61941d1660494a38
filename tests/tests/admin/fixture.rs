//! A small mesh, on a plain server ([`TestBus`]) or a supervised one ([`SupervisedBus`]).

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_admin::genesis::{Genesis, Mode, Report};
use mesh_core::credential::{Credential, Fingerprint};
use mesh_core::port::{AppendOptions, Connection, ConsumeOptions, TransportError};
use mesh_core::topology::{ConsumerRef, StreamName, StreamSpec, Topology};
use mesh_manifest::{Mesh, MeshFile, ModuleManifest};
use mesh_secrets::digest::Digest;
use mesh_server::dir::{BusDir, ReloadReport};
use mesh_server::monitor::{Monitor, Varz};
use mesh_server::supervisor::{
    Command, LogSink, Program, Settings, Shutdown, StartError, Supervisor,
};
use mesh_testkit::fixtures::{consumer, message, permissions, person};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::nats::{Account, Layout, MeshServer, RawNats, User, find_program};
use mesh_tests::servers::{Certificate, Port, ServerError};
use mesh_tests::skewed_clock::SkewedClock;
pub(crate) use mesh_tests::wait::wait_until;
use mesh_transport_nats::{Endpoint, NatsOptions, connect};
use mesh_transport_util::SystemClock;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const DAY_MS: i64 = 86_400_000;
/// The number of streams and consumers in [`topology`].
pub(crate) const RESOURCES: usize = 13;

pub(crate) const MESH: &str = "
nodes = [{ name = 'n1' }, { name = 'n2' }]
assignments = [
    { module = 'shop', manifest = 'shop.toml', nodes = ['n1'] },
    { module = 'mail', manifest = 'mail.toml', nodes = ['n1'] },
    { module = 'log', manifest = 'log.toml', nodes = ['n1', 'n2'] },
]
";
const SHOP: &str = "name = 'shop'\nversion = '1'\nemits = ['sold', 'closed']
tools = [{ name = 'echo', timeout = '1s', description = 'Returns its input.' }]";
pub(crate) const MANIFESTS: [(&str, &str); 3] = [
    ("shop.toml", SHOP),
    ("mail.toml", "name = 'mail'\nversion = '1'\nconsumes = ['shop.sold']\ncalls = ['shop.echo']"),
    ("log.toml", "name = 'log'\nversion = '1'\nconsumes = ['shop.>']"),
];

pub(crate) fn mesh() -> Mesh {
    let manifests = MANIFESTS.map(|(file, text)| ModuleManifest::parse(file, text).unwrap());
    Mesh::resolve(&MeshFile::parse("mesh.toml", MESH).unwrap(), &manifests).unwrap()
}

pub(crate) fn topology() -> Topology {
    mesh().topology().unwrap()
}

/// Returns the topology with a modified EVENTS stream.
pub(crate) fn with_events(change: impl FnOnce(&mut StreamSpec)) -> Topology {
    let mut events = topology().stream(StreamName::Events).unwrap().clone();
    change(&mut events);
    topology().with_stream(events)
}

pub(crate) fn mail_consumer() -> ConsumerRef {
    consumer(StreamName::Events, "n1_mail")
}

pub(crate) fn layout() -> Layout {
    Layout::split(&mesh()).unwrap()
}

/// Returns a layout with one more person, who has no permissions.
pub(crate) fn with_user(layout: &Layout, name: &str) -> Layout {
    let principal = person(name);
    let no_permissions = permissions(&person(name), &[], &[]);
    layout.clone().with_user(User::named(name, Account::Edge, principal, no_permissions).unwrap())
}

pub(crate) async fn publish(shop: &Connection, body: &str) -> Result<(), TransportError> {
    let event = message("mesh.events.shop.sold", body);
    shop.streams().unwrap().append(event, AppendOptions::default()).await.map(drop)
}

/// A nats-server with the mesh's users.
pub(crate) struct TestBus {
    pub(crate) server: Arc<MeshServer>,
    pub(crate) controller: Connection,
    /// A raw client with the controller's permissions, for changes that bypass the adapter.
    raw: tokio::sync::Mutex<RawNats>,
}

impl TestBus {
    pub(crate) async fn empty() -> Self {
        schedule::declare(Weight::Light);
        Self::attach(Arc::new(MeshServer::launch(layout()).await.unwrap())).await
    }

    /// Opens new connections to a running server.
    pub(crate) async fn attach(server: Arc<MeshServer>) -> Self {
        let raw = server.raw("controller").await.unwrap().into();
        Self { controller: dial(&server.credential("controller").unwrap()).await, raw, server }
    }

    pub(crate) async fn provisioned() -> Self {
        let bus = Self::empty().await;
        assert!(bus.genesis(Mode::Create).await.is_converged());
        bus
    }

    pub(crate) async fn genesis(&self, mode: Mode) -> Report {
        Genesis::new(&topology()).run(&self.controller, mode).await
    }

    pub(crate) async fn connect(&self, user: &str) -> Connection {
        dial(&self.server.credential(user).unwrap()).await
    }

    /// Receives and acknowledges events as `mail`.
    pub(crate) async fn receive(&self, count: usize) -> Vec<String> {
        let mail = self.connect("mail.n1").await;
        let mut deliveries = mail
            .streams()
            .unwrap()
            .consume(mail_consumer(), ConsumeOptions::default())
            .await
            .unwrap();
        let mut bodies = Vec::new();
        while bodies.len() < count {
            let delivery =
                tokio::time::timeout(TIMEOUT, deliveries.next()).await.unwrap().unwrap().unwrap();
            bodies.push(String::from_utf8(delivery.message().payload().to_vec()).unwrap());
            delivery.ack().await.unwrap();
        }
        mail.transport().close(TIMEOUT).await;
        bodies
    }

    pub(crate) async fn request(
        &self,
        subject: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Value {
        let mut raw = self.raw.lock().await;
        let reply = raw.request(subject, "_INBOX.controller.test", headers, body.as_bytes()).await;
        serde_json::from_slice(&reply.unwrap().body).unwrap()
    }

    /// Calls the JetStream API and expects success.
    pub(crate) async fn api(&self, operation: &str, body: Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let reply = self.request(&format!("$JS.API.{operation}"), &[], &body).await;
        assert!(reply["error"].is_null(), "{operation} {body}: {reply}");
        reply
    }

    /// Applies an operation such as `INFO` or `DELETE` to `STREAM` or `STREAM/CONSUMER`.
    pub(crate) async fn call(&self, operation: &str, object: &str, body: Value) -> Value {
        let kind = if object.contains('/') { "CONSUMER" } else { "STREAM" };
        self.api(&format!("{kind}.{operation}.{}", object.replace('/', ".")), body).await
    }

    pub(crate) async fn info(&self, object: &str) -> Value {
        self.call("INFO", object, Value::Null).await
    }

    /// Changes a resource's settings in place or by recreating it. `null` removes a setting.
    pub(crate) async fn reconfigure(&self, object: &str, changes: Value, recreate: bool) {
        let mut config = self.info(object).await["config"].as_object().unwrap().clone();
        config.extend(changes.as_object().unwrap().clone());
        config.retain(|_, value| !value.is_null());
        if recreate {
            self.call("DELETE", object, Value::Null).await;
        }
        match object.split_once('/') {
            Some((stream, _)) => {
                self.call("CREATE", object, json!({ "stream_name": stream, "config": config }))
                    .await
            }
            None => {
                self.call(if recreate { "CREATE" } else { "UPDATE" }, object, config.into()).await
            }
        };
    }

    pub(crate) async fn delete_streams(&self) {
        for stream in StreamName::ALL {
            self.request(&format!("$JS.API.STREAM.DELETE.{stream}"), &[], "").await;
        }
    }
}

pub(crate) async fn dial(credential: &Credential) -> Connection {
    connect(Endpoint::from_credential(credential).unwrap(), NatsOptions::default()).await.unwrap()
}

/// A bus directory with ports and a certificate, and its supervisor once started.
pub(crate) struct SupervisedBus {
    pub(crate) root: tempfile::TempDir,
    pub(crate) settings: Settings,
    pub(crate) layout: Layout,
    pub(crate) clock: SkewedClock,
    pub(crate) monitor: Port,
    pub(crate) client: Port,
    certificate: Certificate,
    log: Arc<Mutex<String>>,
    running: Option<(mpsc::Sender<Command>, JoinHandle<Shutdown>)>,
}

impl SupervisedBus {
    pub(crate) fn new(layout: Layout) -> Self {
        schedule::declare(Weight::Normal);
        let root = tempfile::tempdir().unwrap();
        let certificate = Certificate::local().unwrap();
        for (name, pem) in [("cert", certificate.cert_pem()), ("key", certificate.key_pem())] {
            fs::write(root.path().join(name), pem).unwrap();
            fs::set_permissions(root.path().join(name), fs::Permissions::from_mode(0o600)).unwrap();
        }
        let program = Program::find(Some(&find_program().unwrap())).unwrap();
        let mut settings = Settings::new(BusDir::new(root.path().join("bus")), program);
        let log = Arc::<Mutex<String>>::default();
        let sink = Arc::clone(&log);
        settings.log =
            LogSink::new(move |line| sink.lock().push_str(&String::from_utf8_lossy(line)));
        settings.interval = Duration::from_millis(50);
        let [client, monitor] = [(); 2].map(|()| Port::reserve().unwrap());
        let clock = SkewedClock::new(Arc::new(SystemClock::new()));
        Self { root, settings, layout, clock, monitor, client, certificate, log, running: None }
    }

    pub(crate) async fn started(layout: Layout) -> Self {
        let mut bus = Self::new(layout);
        bus.write(&bus.config());
        bus.start().await.unwrap();
        bus
    }

    pub(crate) async fn start(&mut self) -> Result<(), StartError> {
        let supervisor =
            Supervisor::start(self.settings.clone(), Arc::new(self.clock.clone()), drop).await?;
        let (commands, receiver) = mpsc::channel(8);
        self.running = Some((commands, tokio::spawn(supervisor.run(receiver))));
        Ok(())
    }

    pub(crate) async fn send(&self, command: Command) {
        self.running.as_ref().unwrap().0.send(command).await.unwrap();
    }

    pub(crate) async fn join(&mut self) -> Shutdown {
        let (_commands, task) = self.running.take().unwrap();
        tokio::time::timeout(TIMEOUT, task).await.unwrap().unwrap()
    }

    /// Returns the server's configuration for the current layout.
    pub(crate) fn config(&self) -> String {
        let root = self.root.path().display();
        let listen = self.client.address();
        let http = self.monitor.address();
        format!(
            "server_name: \"bus\"\nlisten: \"{listen}\"\nhttp: \"{http}\"\nauthorization {{ timeout: 30 }}\n\
             tls {{ cert_file: \"{root}/cert\", key_file: \"{root}/key\", timeout: 30 }}\n\
             jetstream {{ store_dir: \"{root}/js\", max_memory_store: 64MB, max_file_store: 4GB }}\n{}",
            self.layout.to_config().unwrap()
        )
    }

    /// Adds a user to the layout and returns the new configuration without writing it.
    pub(crate) fn add_user(&mut self, name: &str) -> String {
        self.layout = with_user(&self.layout, name);
        self.config()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.settings.dir.path().join(name)
    }

    pub(crate) fn write(&self, config: &str) {
        self.settings.dir.write(config).unwrap();
    }

    /// Writes a configuration and waits for its report.
    pub(crate) async fn apply(&self, config: &str) -> ReloadReport {
        self.write(config);
        self.report(|report| report.file == Some(Digest::compute(config))).await
    }

    pub(crate) async fn report(
        &self,
        matches: impl Fn(&ReloadReport) -> bool + Send + Sync,
    ) -> ReloadReport {
        wait_until(async || self.settings.dir.report().unwrap().filter(&matches)).await
    }

    pub(crate) async fn varz(&self) -> Varz {
        Monitor::new(self.monitor.address()).varz().await.unwrap()
    }

    /// Returns a function that counts the reloads in the server's log.
    pub(crate) fn reloads(&self) -> impl Fn() -> usize + Clone + Send + Sync + use<> {
        let log = Arc::clone(&self.log);
        move || log.lock().matches("Reloaded server configuration").count()
    }

    pub(crate) async fn try_login(&self, user: &str) -> Result<RawNats, ServerError> {
        let mut client =
            RawNats::connect_tls(self.client.address(), &self.certificate.fingerprint(), false)
                .await?;
        client.login(user, self.layout.user(user).unwrap().password().expose()).await?;
        Ok(client)
    }

    /// Waits until the server admits a user.
    pub(crate) async fn login(&self, user: &str) -> RawNats {
        wait_until(async || self.try_login(user).await.ok()).await
    }

    pub(crate) async fn connect(&self, name: &str) -> Connection {
        let user = self.layout.user(name).unwrap();
        let url = format!("tls://{name}:{}@{}", user.password().expose(), self.client.address());
        let pin: Fingerprint = self.certificate.fingerprint().parse().unwrap();
        dial(&Credential::new(user.principal.clone(), url.parse().unwrap(), pin.into()).unwrap())
            .await
    }
}
