//! Key-value buckets: conformance, configuration, lost acknowledgements and hostile gateways.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use mesh_conformance::adapter::kv::{self, StoreHarness, StoreHook, TestStore};
use mesh_conformance::adapter::suite::{Outcome, StartError};
use mesh_core::credential::Login;
use mesh_core::identity::Principal;
use mesh_core::mx::{MailboxKind, Shard};
use mesh_core::name::{InstanceName, RealmName};
use mesh_core::permissions::Permissions;
use mesh_core::store::{
    BucketName, Change, KeyValue, Precondition, RemoveOutcome, StoreError, StoreErrorKind,
    StoreKey, WriteOutcome,
};
use mesh_manifest::Mesh;
use mesh_testkit::fixtures::node;
use mesh_tests::harness::nats::plain_endpoint;
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::nats::{Account, Layout, NatsConfig, NatsServer, RawNats, User};
use mesh_tests::servers::{Direction, Proxy};
use mesh_tests::wait::wait_until;
use mesh_transport_nats::{BucketSettings, BucketStorage, NatsBucket, NatsKv, NatsOptions};
use serde_json::json;

const BUCKETS: [&str; 3] = ["one", "two", "small"];

const BACKLOG: usize = 512;

struct NatsHarness;

#[async_trait]
impl StoreHarness for NatsHarness {
    async fn start(&self) -> Result<Arc<dyn TestStore>, StartError> {
        schedule::declare(Weight::Light);
        Ok(Arc::new(KvServer::start().await?))
    }

    fn supports(&self, hook: StoreHook) -> bool {
        matches!(hook, StoreHook::SmallBucket | StoreHook::WatchCapacity | StoreHook::Outage)
    }

    fn operation_timeout(&self) -> Duration {
        Duration::from_secs(20)
    }
}

struct KvServer {
    server: NatsServer,
    layout: Layout,
}

fn bucket(name: &str) -> BucketName {
    name.parse().unwrap()
}

fn small_settings() -> BucketSettings {
    BucketSettings { max_bytes: 4096, max_value: 1024, ..BucketSettings::default() }
}

impl KvServer {
    /// Starts a server with two realms of two gateways each, and creates the buckets of realm 1.
    async fn start() -> Result<Self, StartError> {
        let mesh = Mesh::on_one_node(&node("n1"), [])?;
        let gateways = ["gw1", "gw2"].map(|name| InstanceName::new(name).unwrap());
        let layout = Layout::split(&mesh)?
            .with_state(1, &gateways, &BUCKETS.map(bucket))?
            .with_state(2, &gateways, &[bucket("one"), bucket("theirs")])?;
        Self::from_layout(layout).await
    }

    async fn from_layout(layout: Layout) -> Result<Self, StartError> {
        let config = NatsConfig::new().jetstream().with(layout.to_config()?);
        let kv_server = Self { server: NatsServer::launch(config).await?, layout };
        let administrator = kv_server.connect("state.1.administrator").await?;
        for name in ["one", "two"] {
            administrator.create(&bucket(name), BucketSettings::default()).await?;
        }
        administrator.create(&bucket("small"), small_settings()).await?;
        Ok(kv_server)
    }

    async fn connect(&self, user: &str) -> Result<NatsKv, StartError> {
        self.connect_at(user, self.server.address()).await
    }

    async fn connect_at(
        &self,
        user: &str,
        address: std::net::SocketAddr,
    ) -> Result<NatsKv, StartError> {
        let user = self.layout.user(user).ok_or("no such user")?;
        let login = Login::new(user.name(), user.password().clone());
        let login = login.map_err(|error| error.to_string())?;
        let endpoint = plain_endpoint(address, login, user.principal.clone());
        let kv = NatsKv::connect(endpoint, NatsOptions::default()).await?;
        Ok(kv.with_backlog(BACKLOG).with_timeout(Duration::from_secs(3)))
    }

    /// Opens a bucket on a new connection.
    async fn bucket(&self, user: &str, name: &str) -> Result<NatsBucket, StartError> {
        Ok(self.connect(user).await?.bucket(&bucket(name)).await?)
    }

    async fn open_error(&self, user: &str, name: &str) -> StoreError {
        self.connect(user).await.unwrap().bucket(&bucket(name)).await.unwrap_err()
    }

    async fn raw(&self, user: &str) -> RawNats {
        let user = self.layout.user(user).unwrap();
        let mut raw = RawNats::connect(&self.server).await.unwrap();
        raw.login(user.name(), user.password().expose()).await.unwrap();
        raw
    }
}

#[async_trait]
impl TestStore for KvServer {
    async fn open(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        Ok(Arc::new(self.bucket("state.1.gw1", bucket.as_str()).await?))
    }

    async fn open_small(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        Ok(Arc::new(self.bucket("state.1.gw2", bucket.as_str()).await?))
    }

    fn watch_capacity(&self) -> usize {
        BACKLOG
    }

    async fn make_unavailable(&self) {
        self.server.kill().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bucket_passes_the_conformance_suite() {
    // Each case has its own server, and many of them wait for entries to expire.
    let run = async |case: kv::StoreCase| {
        let outcome = kv::run_case(&NatsHarness, &case).await;
        assert_eq!(outcome, Outcome::Passed, "{}", case.name());
    };
    futures_util::stream::iter(kv::cases()).for_each_concurrent(3, run).await;
}

#[tokio::test]
async fn create_is_idempotent_and_changes_no_settings() {
    let server = KvServer::start().await.unwrap();
    let administrator = server.connect("state.1.administrator").await.unwrap();
    administrator.create(&bucket("small"), small_settings()).await.unwrap();
    let other = BucketSettings { max_bytes: 8192, ..small_settings() };
    let error = administrator.create(&bucket("small"), other).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "store: failed (incompatible bucket: max_bytes is 4096, expected 8192)"
    );
    let gateway = server.connect("state.1.gw1").await.unwrap();
    let small_bucket = gateway.bucket_or_create(&bucket("small"), other).await.unwrap();
    assert_eq!((small_bucket.max_value_bytes(), small_bucket.name().as_str()), (1024, "small"));
    assert_eq!(server.bucket("state.1.gw1", "one").await.unwrap().max_value_bytes(), 64 << 10);
}

#[tokio::test]
async fn state_account_limits_the_storage_of_a_bucket() {
    let server = KvServer::start().await.unwrap();
    let creator = server.connect("state.2.administrator").await.unwrap();
    let default = BucketSettings::default();
    let larger = BucketSettings { max_bytes: default.max_bytes + 1, ..default };
    let in_memory = BucketSettings { storage: BucketStorage::Memory, ..small_settings() };
    for settings in [larger, in_memory] {
        creator.bucket_or_create(&bucket("one"), settings).await.unwrap_err();
    }
    creator.bucket_or_create(&bucket("one"), default).await.unwrap();
}

#[tokio::test]
async fn missing_or_foreign_bucket_cannot_be_opened() {
    let server = KvServer::start().await.unwrap();
    for (user, name, expected) in [
        ("state.2.gw1", "theirs", "stream not found"),
        ("state.1.gw1", "theirs", "Permissions Violation"),
        ("state.2.gw1", "small", "Permissions Violation"),
    ] {
        let error = server.open_error(user, name).await;
        assert_eq!(error.kind(), StoreErrorKind::Other, "{error}");
        assert!(error.to_string().contains(expected), "{user}, {name}: {error}");
    }
    let gateway = server.connect("state.1.gw1").await.unwrap();
    let error = gateway.create(&bucket("one"), BucketSettings::default()).await.unwrap_err();
    assert!(error.to_string().contains("Permissions Violation"), "{error}");
    assert!(!error.is_retryable());
}

#[tokio::test]
async fn incompatible_bucket_cannot_be_opened() {
    let server = KvServer::start().await.unwrap();
    let mut administrator = server.raw("state.2.administrator").await;
    let compatible = json!({
        "name": "KV_theirs", "subjects": ["$KV.theirs.>"], "max_msgs_per_subject": 1, "discard": "new",
        "allow_msg_ttl": true, "subject_delete_marker_ttl": 1_000_000_000_u64,
        "duplicate_window": 120_000_000_000_u64, "num_replicas": 1, "max_bytes": 4096,
        "republish": { "src": "$KV.theirs.>", "dest": "mesh.state.theirs.>" },
    });
    let name: BucketName = bucket("theirs");
    let kv = server.connect("state.2.gw1").await.unwrap();
    let encode = |config: serde_json::Value| config.to_string().into_bytes();
    let mut incompatible = compatible.clone();
    incompatible["discard"] = json!("old");
    let subject = "$JS.API.STREAM.CREATE.KV_theirs";
    let inbox = "_INBOX.controller.administrator.ack.1";
    administrator.request(subject, inbox, &[], &encode(incompatible)).await.unwrap();
    let error = kv.bucket(&name).await.unwrap_err();
    let expected = "incompatible bucket: discard is \"old\", expected \"new\"";
    assert_eq!(error.to_string(), format!("store: failed ({expected})"));

    let server = KvServer::start().await.unwrap();
    let mut administrator = server.raw("state.2.administrator").await;
    administrator.request(subject, inbox, &[], &encode(compatible)).await.unwrap();
    server.bucket("state.2.gw1", "theirs").await.unwrap();
}

const HOUR: Duration = Duration::from_secs(3600);

fn key(name: &str) -> StoreKey {
    StoreKey::new(name).unwrap()
}

/// One bucket, opened both through a proxy and directly.
struct Proxied {
    server: KvServer,
    proxy: Proxy,
    proxied: NatsBucket,
    direct: NatsBucket,
}

impl Proxied {
    async fn open() -> Self {
        let server = KvServer::start().await.unwrap();
        let proxy = Proxy::start(server.server.address()).await.unwrap();
        let kv = server.connect_at("state.1.gw1", proxy.address()).await.unwrap();
        let proxied =
            kv.with_timeout(Duration::from_secs(30)).bucket(&bucket("one")).await.unwrap();
        let direct = server.bucket("state.1.gw2", "one").await.unwrap();
        Self { server, proxy, proxied, direct }
    }

    /// Blocks all responses to the proxied connection.
    fn block_responses(&self) {
        self.proxy.stall(Direction::ToClient);
    }

    /// Cuts the proxied connection and lets the next one through.
    async fn reconnect(&self) {
        self.proxy.cut().await;
        self.proxy.resume();
    }

    /// Waits until the direct connection reads `value`.
    async fn wait_for(&self, name: &str, value: Option<&'static str>) {
        let stored = async || self.direct.read(&key(name)).await.unwrap().map(|entry| entry.value);
        wait_until(async || stored().await.as_deref() == value.map(str::as_bytes)).await;
    }
}

fn write(bucket: &NatsBucket, value: &'static str, expected: Precondition) -> WriteTask {
    let bucket = bucket.clone();
    tokio::spawn(async move { bucket.write(&key("a"), value.into(), HOUR, expected).await })
}

type WriteTask = tokio::task::JoinHandle<Result<WriteOutcome, StoreError>>;

/// A gateway writes a new key for each message, so this limits its rate with a distant store.
#[tokio::test]
async fn whole_append_window_of_new_keys_is_written_within_one_round_trip() {
    let fixture = Proxied::open().await;
    fixture.block_responses();
    let window = NatsOptions::default().append_window.get();
    let names = Vec::from_iter((0..window).map(|number| number.to_string()));
    let write = async |name: &String| {
        fixture.proxied.write(&key(name), "1".into(), HOUR, Precondition::Absent).await
    };
    let resume = async {
        for name in &names {
            fixture.wait_for(name, Some("1")).await;
        }
        fixture.proxy.resume();
    };
    let (written, ()) = tokio::join!(try_join_all(names.iter().map(write)), resume);
    assert!(written.unwrap().iter().all(|outcome| matches!(outcome, WriteOutcome::Done(_))));
    assert_eq!(fixture.proxy.connections(), 1, "some writes waited until the connection failed");
}

#[tokio::test]
async fn retried_write_does_not_conflict_with_itself() {
    let fixture = Proxied::open().await;
    for expected in [Precondition::Absent, Precondition::Any] {
        fixture.block_responses();
        let value = if expected == Precondition::Absent { "1" } else { "2" };
        let task = write(&fixture.proxied, value, expected);
        fixture.wait_for("a", Some(value)).await;
        let stored = fixture.direct.read(&key("a")).await.unwrap().unwrap().revision;
        fixture.reconnect().await;
        assert_eq!(task.await.unwrap().unwrap(), WriteOutcome::Done(stored), "{expected:?}");
        let after = fixture.direct.read(&key("a")).await.unwrap().unwrap().revision;
        assert_eq!(after, stored, "written twice");
    }
    // The same applies to a write that expects a revision.
    let last = fixture.direct.read(&key("a")).await.unwrap().unwrap().revision;
    fixture.block_responses();
    let task = write(&fixture.proxied, "3", Precondition::Revision(last));
    fixture.wait_for("a", Some("3")).await;
    let stored = fixture.direct.read(&key("a")).await.unwrap().unwrap().revision;
    fixture.reconnect().await;
    assert_eq!(task.await.unwrap().unwrap(), WriteOutcome::Done(stored));
}

#[tokio::test]
async fn write_with_unknown_outcome_is_unavailable() {
    let fixture = Proxied::open().await;
    fixture.block_responses();
    let task = write(&fixture.proxied, "proxied", Precondition::Absent);
    fixture.wait_for("a", Some("proxied")).await;
    assert!(matches!(
        write(&fixture.direct, "direct", Precondition::Any).await.unwrap(),
        Ok(WriteOutcome::Done(_))
    ));
    fixture.reconnect().await;
    let error = task.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    assert!(error.to_string().contains("the key has changed since"), "{error}");
    fixture.wait_for("a", Some("direct")).await;
}

#[tokio::test]
async fn retried_write_does_not_undo_a_later_delete() {
    let fixture = Proxied::open().await;
    fixture.block_responses();
    let task = write(&fixture.proxied, "1", Precondition::Absent);
    fixture.wait_for("a", Some("1")).await;
    let stored = fixture.direct.read(&key("a")).await.unwrap().unwrap().revision;
    assert_eq!(fixture.direct.remove(&key("a"), None).await.unwrap(), RemoveOutcome::Done);
    fixture.reconnect().await;
    assert_eq!(task.await.unwrap().unwrap(), WriteOutcome::Done(stored));
    assert_eq!(fixture.direct.read(&key("a")).await.unwrap(), None);
}

#[tokio::test]
async fn delete_with_a_lost_ack_succeeds() {
    let fixture = Proxied::open().await;
    let WriteOutcome::Done(revision) =
        write(&fixture.direct, "1", Precondition::Absent).await.unwrap().unwrap()
    else {
        panic!()
    };
    let proxied = fixture.proxied.clone();
    // A delete reads before it writes, so the responses cannot be blocked in advance.
    let removing = tokio::spawn(async move { proxied.remove(&key("a"), Some(revision)).await });
    fixture.wait_for("a", None).await;
    fixture.reconnect().await;
    assert_eq!(removing.await.unwrap().unwrap(), RemoveOutcome::Done);
}

#[tokio::test]
async fn entries_and_pending_calls_survive_a_restart() {
    let fixture = Proxied::open().await;
    let WriteOutcome::Done(revision) =
        write(&fixture.proxied, "1", Precondition::Absent).await.unwrap().unwrap()
    else {
        panic!()
    };
    fixture.server.server.kill().unwrap();
    let reading = {
        let proxied = fixture.proxied.clone();
        tokio::spawn(async move { proxied.read(&key("a")).await })
    };
    let task = write(&fixture.proxied, "2", Precondition::Absent);
    fixture.server.server.start().await.unwrap();
    assert_eq!(reading.await.unwrap().unwrap().unwrap().revision, revision);
    assert_eq!(task.await.unwrap().unwrap(), WriteOutcome::Conflict);
    let WriteOutcome::Done(next) =
        write(&fixture.direct, "3", Precondition::Revision(revision)).await.unwrap().unwrap()
    else {
        panic!()
    };
    assert!(next > revision);
}

#[tokio::test]
async fn closed_connection_is_unavailable() {
    let fixture = Proxied::open().await;
    let kv = fixture.server.connect("state.1.gw1").await.unwrap();
    let one = kv.bucket(&bucket("one")).await.unwrap();
    let mut changes = one.watch().await.unwrap();
    kv.close(Duration::from_secs(5)).await;
    let error = one.read(&key("a")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}");
    let mut last = None;
    while let Some(change) = changes.next().await {
        last = Some(change);
    }
    assert_eq!(last.unwrap().unwrap_err().kind(), StoreErrorKind::Unavailable);
}

/// The API requests that could damage the victim's stream.
const ENDPOINTS: [&str; 12] = [
    "STREAM.DELETE.KV_one",
    "STREAM.PURGE.KV_one",
    "STREAM.UPDATE.KV_one",
    "STREAM.CREATE.KV_one",
    "STREAM.MSG.DELETE.KV_one",
    "STREAM.SNAPSHOT.KV_one",
    "STREAM.RESTORE.KV_one",
    "STREAM.LEADER.STEPDOWN.KV_one",
    "CONSUMER.CREATE.KV_one",
    "CONSUMER.CREATE.KV_one.c.$KV.one.>",
    "CONSUMER.DURABLE.CREATE.KV_one.c",
    "DIRECT.GET.KV_one.$KV.one.a",
];

/// Asserts that the victim's entries are unchanged.
async fn assert_unchanged(victim: &NatsBucket) {
    let entry = victim.read(&key("a")).await.unwrap().unwrap();
    assert_eq!(entry.value, "the victim's");
    let mut changes = victim.watch().await.unwrap();
    let mut present = Vec::new();
    loop {
        match changes.next().await.unwrap().unwrap() {
            Change::CaughtUp => break,
            Change::Written(key, _) => present.push(key.to_string()),
            Change::Removed(_) => {}
        }
    }
    present.sort_unstable();
    assert_eq!(present, ["a", "b"]);
}

async fn victim(server: &KvServer) -> NatsBucket {
    let victim = server.bucket("state.1.gw1", "one").await.unwrap();
    for name in ["a", "b"] {
        let name = key(name);
        let written = victim.write(&name, "the victim's".into(), HOUR, Precondition::Absent);
        assert!(matches!(written.await.unwrap(), WriteOutcome::Done(_)));
    }
    victim
}

/// Publishes and returns whether the server denied it.
async fn is_denied(attacker: &mut RawNats, subject: &str, reply: Option<&str>) -> bool {
    attacker.publish(subject, reply, &[], b"").await.unwrap();
    let errors = attacker.flush().await.unwrap().errors;
    assert!(errors.iter().all(|error| error.contains("Permissions Violation")), "{errors:?}");
    !errors.is_empty()
}

#[tokio::test]
async fn gateway_of_another_realm_cannot_reach_a_bucket() {
    let server = KvServer::start().await.unwrap();
    let victim = victim(&server).await;
    // The attacker has a separate bucket with the same name.
    let administrator = server.connect("state.2.administrator").await.unwrap();
    administrator.create(&bucket("one"), BucketSettings::default()).await.unwrap();
    let own = server.bucket("state.2.gw1", "one").await.unwrap();
    assert_eq!(own.read(&key("a")).await.unwrap(), None);
    let mut attacker = server.raw("state.2.gw1").await;
    // Publish to permitted subjects, with a forbidden subject as the reply subject.
    let sources = ["$KV.one.x", "$JS.API.STREAM.INFO.KV_one", "$JS.API.STREAM.MSG.GET.KV_one"];
    for endpoint in ENDPOINTS {
        let target = format!("$JS.API.{endpoint}");
        assert!(is_denied(&mut attacker, &target, None).await, "{target}");
        for source in sources {
            assert!(!is_denied(&mut attacker, source, Some(&target)).await, "{source} to {target}");
        }
    }
    for source in sources {
        for target in ["$KV.one.a", "mesh.state.one.a", "_INBOX.gateway.gw1.ack.0"] {
            assert!(!is_denied(&mut attacker, source, Some(target)).await);
        }
    }
    for other in ["$KV.small.a", "mesh.state.one.a", "$JS.ACK.KV_one.c.1.1.1.1.1"] {
        assert!(is_denied(&mut attacker, other, None).await, "{other}");
    }
    assert_unchanged(&victim).await;
}

#[tokio::test]
async fn backbone_user_cannot_reach_a_bucket() {
    let plain = KvServer::start().await.unwrap();
    let kind = MailboxKind::Mx(Shard::default());
    let name = "gw1".parse().unwrap();
    let realm = RealmName::new("evil.org").unwrap();
    let peer = RealmName::new("acme.com").unwrap();
    let permissions = Permissions::for_gateway(&name, &realm, &[kind], &[(peer, kind)]);
    let user = User::new(Account::Backbone, Principal::Gateway { name }, permissions).unwrap();
    let server = KvServer::from_layout(plain.layout.clone().with_user(user)).await.unwrap();
    let victim = victim(&server).await;
    let mut attacker = server.raw("gateway.gw1").await;
    for endpoint in ENDPOINTS {
        let target = format!("$JS.API.{endpoint}");
        assert!(is_denied(&mut attacker, &target, None).await, "{target}");
        // The gateway may publish to the mailbox, but the reply subject is harmless because its
        // account has no JetStream API.
        assert!(!is_denied(&mut attacker, "mx/in/1/acme.com/00", Some(&target)).await);
    }
    for other in ["$KV.one.a", "mesh.state.one.a"] {
        assert!(is_denied(&mut attacker, other, None).await, "{other}");
        attacker.subscribe(other, None).await.unwrap();
        assert_eq!(attacker.flush().await.unwrap().errors.len(), 1, "{other}");
    }
    assert_unchanged(&victim).await;
}

#[tokio::test]
async fn gateway_of_the_same_realm_can_write_but_not_delete_a_bucket() {
    let server = KvServer::start().await.unwrap();
    let victim = victim(&server).await;
    let mut attacker = server.raw("state.1.gw2").await;
    let sources = ["$KV.two.x", "$JS.API.STREAM.INFO.KV_two", "$JS.API.STREAM.MSG.GET.KV_two"];
    for endpoint in ENDPOINTS {
        let target = format!("$JS.API.{endpoint}");
        assert!(is_denied(&mut attacker, &target, None).await, "{target}");
        for source in sources {
            assert!(!is_denied(&mut attacker, source, Some(&target)).await, "{source} to {target}");
        }
    }
    assert!(is_denied(&mut attacker, "mesh.state.one.a", None).await);
    assert_unchanged(&victim).await;

    // An attacker with write permission can still forge entries, have publish acks stored as
    // values, and send rollups.
    let mut changes = victim.watch().await.unwrap();
    while changes.next().await.unwrap().unwrap() != Change::CaughtUp {}
    attacker.publish("$KV.two.x", Some("$KV.one.forged"), &[], b"").await.unwrap();
    let Change::Written(name, entry) = changes.next().await.unwrap().unwrap() else { panic!() };
    assert_eq!(name, key("forged"));
    assert!(entry.value.starts_with(br#"{"stream":"KV_two""#), "{entry:?}");
    // Subjects that are not valid keys are skipped.
    attacker.publish("$KV.one.no/key", None, &[], b"").await.unwrap();
    attacker.publish("$KV.one.a", None, &[("Nats-Rollup", "all")], b"1").await.unwrap();
    let Change::Written(name, _) = changes.next().await.unwrap().unwrap() else { panic!() };
    assert_eq!(name, key("a"));
    assert_eq!(victim.read(&key("b")).await.unwrap(), None);
}
