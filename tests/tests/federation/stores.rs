//! Replay entries, sessions and leases in the stores that outlive a gateway: a NATS bucket and a
//! SQLite file.

use std::sync::atomic::{AtomicU32, Ordering};

use mesh_core::credential::Login;
use mesh_core::guard::{Mode, Now};
use mesh_core::mx::{Address, Envelope, MailboxKind, MsgType, MxPath, Party, Shard};
use mesh_core::name::InstanceName;
use mesh_core::port::Clock;
use mesh_core::store::{BucketName, KeyValue};
use mesh_federation::edge::{Action, Edge, EdgeConfig, EdgeRules};
use mesh_federation::lease::{
    FailoverOptions, FederationFacade, FederationOptions, Notice, NoticeKind,
};
use mesh_federation::session::{SessionDirectory, SessionError, SessionLimits};
use mesh_federation::{OsRandom, SharedReplayGuard, SharedReplayOptions};
use mesh_manifest::Mesh;
use mesh_store::{BucketOptions, Store, StoreOptions};
use mesh_testkit::fixtures::node;
use mesh_tests::harness::nats::plain_endpoint;
use mesh_tests::servers::nats::{Layout, NatsConfig, NatsServer};
use mesh_transport_nats::{BucketSettings, NatsBucket, NatsKv, NatsOptions};

use crate::federation::fixture::*;

const MX: MailboxKind = MailboxKind::Mx(Shard(0));
const DUPLICATE: &str = "duplicate";
const SOURCE: &str = "app.emits.updated";
/// The time to live of the lock that selects which gateway forwards leased events.
const LOCK_TTL: Duration = Duration::from_secs(6);

fn bucket() -> BucketName {
    "state".parse().unwrap()
}

/// A gateway core whose replay entries are in a shared store.
struct GuardedEdge {
    edge: Edge,
    clock: Arc<dyn Clock>,
}

impl GuardedEdge {
    fn new(store: impl KeyValue + 'static) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let store = Arc::new(store);
        let realm = realm("acme.com");
        let options = SharedReplayOptions { timeout: Duration::from_secs(5), ..<_>::default() };
        let random = OsRandom::new();
        let guard =
            SharedReplayGuard::new(store, realm.clone(), Arc::clone(&clock), &random, options);
        let mut config = EdgeConfig::new(realm);
        config.rules = EdgeRules::default().async_guard(Mode::Enforce, guard);
        Self { edge: Edge::new(config, Arc::new(random)).unwrap(), clock }
    }

    /// Returns the outcome of a request with this ID.
    async fn receive(&self, id: &str) -> String {
        let to = Address::new(self.edge.realm(), MxPath::new("stock.accepts.count").unwrap());
        let from = Party::new(&realm("shop"), None).into_owned();
        let mut request = Envelope::new(MsgType::Cmd, from, to);
        request.msg_id = Some(id.to_owned().into());
        request.correlation_id = Some(id.to_owned().into());
        let reply_path = MxPath::new("app.accepts.reply").unwrap();
        request.reply_to = Some(Party::new(&realm("shop"), Some(reply_path)).into_owned());
        let bytes = request.encode().unwrap();
        let mut action = self.edge.receive(&bytes, MX, Now::from_clock(&*self.clock));
        while let Action::AwaitGuard(waiting) = action {
            action = waiting.run(&self.edge, &*self.clock).await;
        }
        match action {
            Action::ForwardRequest(_) => "passed".to_owned(),
            Action::RejectDuplicate { .. } => DUPLICATE.to_owned(),
            Action::Reject(reply) => {
                let text = String::from_utf8_lossy(reply.message().payload()).into_owned();
                let nack =
                    text.contains("MX.EDGE.RATE_LIMITED") && text.contains("try again later");
                if nack { "retry later".to_owned() } else { text }
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A nats-server with one bucket that the users `gw1` and `gw2` share.
struct Server {
    server: NatsServer,
    layout: Layout,
}

impl Server {
    async fn start() -> Self {
        let mesh = Mesh::on_one_node(&node("n1"), []).unwrap();
        let gateways = ["gw1", "gw2"].map(|name| InstanceName::new(name).unwrap());
        let buckets = [bucket()];
        let layout = Layout::split(&mesh).unwrap().with_state(1, &gateways, &buckets).unwrap();
        let config = NatsConfig::new().jetstream().with(layout.to_config().unwrap());
        let server = Self { server: NatsServer::launch(config).await.unwrap(), layout };
        let administrator = server.connect("administrator").await;
        for bucket in &buckets {
            administrator.create(bucket, BucketSettings::default()).await.unwrap();
        }
        server
    }

    async fn connect(&self, name: &str) -> NatsKv {
        let user = self.layout.user(&format!("state.1.{name}")).unwrap();
        let login = Login::new(user.name(), user.password().clone()).unwrap();
        let principal = user.principal.clone();
        let endpoint = plain_endpoint(self.server.address(), login, principal);
        let options = NatsOptions { reconnect_max: Duration::from_millis(200), ..<_>::default() };
        NatsKv::connect(endpoint, options).await.unwrap().with_timeout(Duration::from_secs(1))
    }

    async fn bucket(&self, user: &str) -> NatsBucket {
        self.connect(user).await.bucket(&bucket()).await.unwrap()
    }
}

#[tokio::test]
async fn replay_is_detected_by_either_gateway() {
    let server = Server::start().await;
    let one = GuardedEdge::new(server.bucket("gw1").await);
    let two = GuardedEdge::new(server.bucket("gw2").await);
    for (first, second, id) in [(&one, &two, "1"), (&two, &one, "2")] {
        assert_eq!(first.receive(id).await, "passed");
        assert_eq!(second.receive(id).await, DUPLICATE);
        // The first gateway detects the repeat with its own in-memory replay guard, without
        // consulting the store.
        assert_eq!(first.receive(id).await, DUPLICATE);
    }
    for gateway in [&one, &two] {
        assert_eq!(gateway.edge.guard_counters().get("shared-replay").unwrap().refused, 1);
    }
    // Of two concurrent copies, exactly one passes.
    for id in 3..30 {
        let id = id.to_string();
        let mut attempts = [one.receive(&id), two.receive(&id)].map(Box::pin);
        let [first, second] = &mut attempts;
        let (first, second) = tokio::join!(first, second);
        let mut outcomes = [first, second];
        outcomes.sort();
        assert_eq!(outcomes, [DUPLICATE, "passed"], "{id}");
    }
}

#[tokio::test]
async fn replay_is_detected_after_server_and_gateway_restart() {
    let server = Server::start().await;
    let one = GuardedEdge::new(server.bucket("gw1").await);
    let two = GuardedEdge::new(server.bucket("gw2").await);
    assert_eq!(one.receive("before").await, "passed");
    server.server.kill().unwrap();
    // While the store is unreachable, the guard refuses requests instead of letting them through.
    for id in ["before", "meanwhile"] {
        assert_eq!(two.receive(id).await, "retry later", "{id}");
    }
    server.server.start().await.unwrap();
    let again = async {
        loop {
            match two.receive("before").await.as_str() {
                "retry later" => {}
                outcome => return outcome.to_owned(),
            }
        }
    };
    let outcome = tokio::time::timeout(Duration::from_secs(30), again).await.unwrap();
    assert_eq!(outcome, DUPLICATE);
    // A request that was refused during the outage can be retried once.
    assert_eq!(two.receive("meanwhile").await, "passed");
    drop(one);
    let restarted = GuardedEdge::new(server.bucket("gw1").await);
    for id in ["before", "meanwhile"] {
        assert_eq!(restarted.receive(id).await, DUPLICATE, "{id}");
    }
}

async fn directory(store: impl KeyValue + 'static) -> SessionDirectory {
    let clock = Arc::new(SystemClock::new());
    let limits = SessionLimits::default();
    SessionDirectory::open(clock, limits, Some(Arc::new(store))).await.unwrap()
}

#[tokio::test]
async fn sessions_are_shared_and_survive_a_server_kill() {
    let server = Server::start().await;
    let one = directory(server.bucket("gw1").await).await;
    let two = directory(server.bucket("gw2").await).await;
    let tab = realm("tab");
    one.register("ada", &tab, Profile::Matrix3).await.unwrap();
    assert_eq!(two.heartbeat("ada", &tab).await.unwrap().profile, Profile::Matrix3);

    server.server.kill().unwrap();
    let error = one.heartbeat("ada", &tab).await.unwrap_err();
    assert!(matches!(error, SessionError::Store(_)), "{error}");
    assert_eq!(one.lookup("ada").len(), 1, "lookups use the local replica");

    server.server.start().await.unwrap();
    assert_eq!(directory(server.bucket("gw1").await).await.lookup("ada").len(), 1);
    wait_until(async || {
        two.register("eve", &tab, Profile::Matrix3).await.is_ok() && one.lookup("eve").len() == 1
    })
    .await;
}

/// Starts two realms in memory: `acme.com`, which emits events, and `shop`, which receives them.
async fn start_realms() -> (Network, Gateway) {
    let plans = vec![RealmPlan::new("acme.com").with_gateway(), RealmPlan::new("shop")];
    let network = Backend::Memory.start(plans, Arc::new(SystemClock::new())).await;
    let gateway = Gateway::start(network.realm(0)).await;
    (network, gateway)
}

async fn facade(network: &Network, name: &str, store: impl KeyValue + 'static) -> FederationFacade {
    let gateway = Some(name.to_owned());
    let failover = FailoverOptions { gateway, lock_ttl: LOCK_TTL, ..FailoverOptions::default() };
    let options =
        FederationOptions { store: Some(Arc::new(store)), failover, ..Default::default() };
    network.realm(0).facade(options).await
}

async fn subscribe(network: &Network) -> Peer<'_> {
    let mut sink = Peer::listen(network.realm(1)).await;
    let body =
        format!(r#"{{"sourcePath": "{SOURCE}", "sinkPath": "w.emits.s", "leaseMs": 3600000}}"#);
    let command = sink.command(&realm("acme.com"), "_federation.accepts.subscribe", "s", &body);
    sink.request(Profile::MxEnv1, &command).await.unwrap();
    sink
}

/// Returns the number in the next event, or `None` for a `missed` notice.
async fn next_event(sink: &mut Peer<'_>) -> Option<u32> {
    let Content::Event { body, .. } = sink.receive().await.content else { panic!("not an event") };
    let Some(notice) = Notice::parse(&RawJson::new(body.as_str()).unwrap()) else {
        return Some(body.parse().unwrap());
    };
    assert!(matches!(notice.kind, NoticeKind::Missed(_)), "{notice:?}");
    None
}

#[tokio::test]
async fn state_in_a_file_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (network, gateway) = start_realms().await;
    let mut sink = None;
    for restarted in [false, true] {
        let file = dir.path().join("state");
        let clock = Arc::new(SystemClock::new());
        let store = Store::open(file, clock, StoreOptions::default()).await.unwrap();
        let open = async || store.key_value(&bucket(), BucketOptions::default()).await.unwrap();
        let guard = GuardedEdge::new(open().await);
        let sessions = directory(open().await).await;
        let facade = facade(&network, "gw1", open().await).await;
        assert_eq!(guard.receive("1").await, if restarted { DUPLICATE } else { "passed" });
        if let Some(sink) = &mut sink {
            assert_eq!(guard.receive("2").await, "passed");
            assert_eq!(sessions.lookup("ada").len(), 1);
            gateway.client.emit(&path(SOURCE), &RawJson::new("1").unwrap()).await.unwrap();
            assert_eq!([next_event(sink).await, next_event(sink).await], [None, Some(1)]);
        } else {
            sessions.register("ada", &realm("tab"), Profile::MxEnv1).await.unwrap();
            sink = Some(subscribe(&network).await);
        }
        drop(facade);
        store.close().await;
        assert_eq!(guard.receive("3").await, "retry later");
    }
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillForwarder,
    CloseForwarder,
    RestartServer,
    PauseServer,
    ServerOutage,
}

/// Injects faults while events are emitted, and checks for duplicates and unreported gaps.
async fn forward_despite(faults: &[Fault]) {
    let server = Server::start().await;
    let (network, gateway) = start_realms().await;
    let mut facades = Vec::new();
    for name in ["gw1", "gw2"] {
        facades.push((name, facade(&network, name, server.bucket(name).await).await));
    }
    let mut sink = subscribe(&network).await;
    let emitted = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&emitted);
    let emitter = tokio::spawn(async move {
        loop {
            let number = counter.fetch_add(1, Ordering::SeqCst) + 1;
            let body = RawJson::new(number.to_string()).unwrap();
            gateway.client.emit(&path(SOURCE), &body).await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let mut last = 0;
    let mut notified = false;
    for fault in faults {
        let active = || facades.iter().position(|(_, facade)| facade.status().forwarding);
        wait_until(async || active().is_some()).await;
        let mut stopped = None;
        match fault {
            Fault::KillForwarder => stopped = Some(facades.remove(active().unwrap()).0),
            Fault::CloseForwarder => {
                let (name, facade) = facades.remove(active().unwrap());
                facade.close(TIMEOUT).await;
                stopped = Some(name);
            }
            Fault::PauseServer => {
                server.server.pause().unwrap();
                wait_until(async || active().is_none()).await;
                server.server.resume().unwrap();
            }
            Fault::RestartServer | Fault::ServerOutage => {
                server.server.kill().unwrap();
                if matches!(fault, Fault::ServerOutage) {
                    wait_until(async || active().is_none()).await;
                }
                server.server.start().await.unwrap();
            }
        }
        let emitted_before = emitted.load(Ordering::SeqCst);
        while last <= emitted_before {
            let Some(number) = next_event(&mut sink).await else {
                notified = true;
                continue;
            };
            assert!(number > last, "{fault:?}: {number} after {last}");
            assert!(number == last + 1 || notified, "{fault:?}: unreported gap before {number}");
            (last, notified) = (number, false);
        }
        if let Some(name) = stopped {
            facades.push((name, facade(&network, name, server.bucket(name).await).await));
        }
    }
    emitter.abort();
}

#[tokio::test]
async fn standby_takes_over_leases_from_a_nats_bucket() {
    forward_despite(&[Fault::KillForwarder, Fault::CloseForwarder]).await;
}

#[tokio::test]
async fn full_tier_leases_survive_server_and_gateway_failures() {
    use Fault::{CloseForwarder, KillForwarder, PauseServer, RestartServer, ServerOutage};
    forward_despite(&[RestartServer, KillForwarder, PauseServer, ServerOutage, CloseForwarder])
        .await;
}
