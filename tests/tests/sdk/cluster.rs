//! Modules with default settings on a three-server cluster whose members fail.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_admin::dead_letters::{self, Selection};
use mesh_admin::genesis::FloorFile;
use mesh_admin::maintenance::Maintenance;
use mesh_core::credential::Credential;
use mesh_core::port::{Connection, ErrorKind, LogAdministration, ReplicaGroup};
use mesh_core::tool::ToolFailure;
use mesh_core::topology::{StreamName, Topology};
use mesh_manifest::Mesh;
use mesh_sdk::{
    Broker, HandlerError, MemoryDedupStore, PublishError, ReceivedEvent, SubscribeOptions,
    ToolRequest,
};
use mesh_testkit::fixtures::{module_name, node, tool_name};
use mesh_tests::amqp::{TIMEOUT, events_of};
use mesh_tests::servers::nats::{Layout, MeshCluster, NatsServer, ServerPaths};
use mesh_tests::servers::{Direction, Proxy};
use mesh_tests::wait::{poll_every, wait_until};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep};

use crate::sdk::backend::{through_proxies, write_credential};
use crate::sdk::{AUDIT, MAIL, manifest};

const EVENTS: usize = 100_000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Handlers reject the events whose number is a multiple of this.
const REJECTED: usize = 999;
/// How long a former leader may lag after a partition. nats-server discards its uncommitted log
/// entries at about one every two seconds, until the new leader's next snapshot replaces them all.
/// That snapshot was up to 155 s away in measurements, which is beyond the usual [`TIMEOUT`].
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs the proxies, so that busy modules do not delay the routes.
static NETWORK: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Silences the routes of the stream's leader. Its clients stay connected.
    Partition,
    /// Kills the leader of the stream (0) or of one of its consumers (1 and 2).
    KillLeader(usize),
    /// Shuts down a member gracefully.
    Stop(usize),
}

struct Fixture {
    cluster: MeshCluster,
    /// The proxy through which each member connects to each other member.
    routes: Arc<BTreeMap<(usize, usize), Proxy>>,
    mesh: Mesh,
    topology: Topology,
    controller: Connection,
    dir: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        Self::with_audit(AUDIT).await
    }

    async fn with_audit(audit: &str) -> Self {
        let ledger = AUDIT.replace("audit", "ledger").replace("mail.sent", "mail.answered");
        let mesh = Mesh::on_one_node(&node("n1"), [MAIL, audit, &ledger].map(manifest)).unwrap();
        let mut routes = BTreeMap::new();
        for pair in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            let proxy = NETWORK.spawn(Proxy::start(([127, 0, 0, 1], 1).into()));
            routes.insert(pair, proxy.await.unwrap().unwrap());
        }
        let routes = Arc::new(routes);
        let proxies = Arc::clone(&routes);
        let edit = move |paths: &ServerPaths, file| route_through(&proxies, paths, file);
        let cluster = MeshCluster::launch_with(Layout::split(&mesh).unwrap(), edit).await.unwrap();

        let topology = mesh.topology().unwrap().with_replicas(3);
        let mut events = topology.stream(StreamName::Events).unwrap().clone();
        // This is too small for all events, so publishing depends on trimming.
        events.max_bytes = 24 << 20;
        let topology = topology.with_stream(events);
        let dir = tempfile::tempdir().unwrap();
        let path = write_credential(&dir, "genesis", &cluster.credential("controller").unwrap());
        let controller = mesh_sdk::connect(path).await.unwrap();
        controller.require_log().unwrap().assert(&topology).await.unwrap();
        Self { cluster, routes, mesh, topology, controller, dir }
    }

    fn admin(&self) -> &dyn LogAdministration {
        &**self.controller.require_log().unwrap()
    }

    fn member(&self, index: usize) -> &NatsServer {
        &self.cluster.servers().members()[index % 3]
    }

    /// Connects to the given member first, and to any member after that.
    async fn connect(&self, user: &str, member: usize) -> Connection {
        let name = format!("{user}{member}");
        let first =
            self.cluster.layout.user(user).unwrap().credential(self.member(member)).unwrap();
        let connection =
            mesh_sdk::connect(write_credential(&self.dir, &name, &first)).await.unwrap();
        write_credential(&self.dir, &name, &self.cluster.credential(user).unwrap());
        connection
    }

    async fn broker(&self, module: &str, member: usize) -> Broker {
        let connection = self.connect(&format!("{module}.n1"), member).await;
        let manifest = &self.mesh.module(&module_name(module)).unwrap().manifest;
        Broker::builder(connection).manifest(manifest).build().unwrap()
    }

    /// Starts a replica with a store of its own, which reaches `member` first, through a proxy.
    async fn replica(&self, module: &str, member: usize) -> (Broker, Proxy) {
        let user = format!("{module}.n1");
        let direct = self.cluster.layout.user(&user).unwrap().credential(self.member(member));
        let (first, mut proxies) = through_proxies(&direct.unwrap()).await;
        let proxy = proxies.remove(0);
        let name = format!("{user}{member}");
        let connection =
            mesh_sdk::connect(write_credential(&self.dir, &name, &first)).await.unwrap();
        let all = self.cluster.credential(&user).unwrap().to_document().unwrap();
        let all = all
            .expose()
            .replace(&self.member(member).address().to_string(), &proxy.address().to_string());
        write_credential(&self.dir, &name, &Credential::parse(all).unwrap());
        let store = Arc::new(MemoryDedupStore::new(Arc::clone(connection.clock())));
        let manifest = &self.mesh.module(&module_name(module)).unwrap().manifest;
        (Broker::builder(connection).manifest(manifest).dedup_store(store).build().unwrap(), proxy)
    }

    /// Waits until all replicas of EVENTS and its consumers are current, and returns the leaders.
    async fn leaders(&self) -> Vec<usize> {
        let leader = |group: &ReplicaGroup| {
            let name = group.leader.as_deref().filter(|_| group.lagging.is_empty());
            (0..3).find(|index| Some(self.member(*index).name()) == name)
        };
        let start = Instant::now();
        loop {
            let groups = self.admin().replica_groups(StreamName::Events).await;
            let leaders: Vec<_> = groups.iter().flatten().filter_map(leader).collect();
            if leaders.len() == 3 {
                return leaders;
            }
            assert!(start.elapsed() < CATCH_UP_TIMEOUT, "some replicas still lag: {groups:?}");
            sleep(POLL_INTERVAL * 10).await;
        }
    }

    async fn inject(&self, fault: Fault, leaders: &[usize]) {
        match fault {
            Fault::Partition => {
                for (_, proxy) in
                    self.routes.iter().filter(|((from, to), _)| [*from, *to].contains(&leaders[0]))
                {
                    proxy.stall(Direction::ToServer);
                    proxy.stall(Direction::ToClient);
                }
            }
            Fault::KillLeader(group) => self.member(leaders[group]).kill().unwrap(),
            Fault::Stop(member) => self.member(member).stop().await.unwrap(),
        }
    }

    async fn repair(&self) {
        self.routes.values().for_each(Proxy::resume);
        for member in (0..3).map(|index| self.member(index)).filter(|m| m.pid().is_none()) {
            member.start().await.unwrap();
        }
    }

    /// Returns the event number of each dead letter, once no event is pending.
    async fn dead_letters(&self) -> Vec<usize> {
        let is_settled = async || {
            let mut pending = 0;
            for name in ["n1_audit", "n1_ledger"] {
                pending += self.admin().inspect_consumer(&events_of(name)).await.ok()??.backlog();
            }
            pending += self.admin().inspect(StreamName::Advisories).await.ok()??.messages;
            (pending == 0).then_some(())
        };
        poll_every(POLL_INTERVAL * 10, is_settled).await;
        let mut letters = Vec::new();
        let all = Selection::default();
        let list = dead_letters::list(&self.controller, &all, |entry| {
            letters.push(serde_json::from_slice(entry.message.payload()).unwrap());
        });
        list.await.unwrap();
        letters.sort_unstable();
        letters
    }
}

/// Makes a member reach the others only through `proxies`.
fn route_through(
    proxies: &BTreeMap<(usize, usize), Proxy>,
    paths: &ServerPaths,
    mut file: String,
) -> String {
    for ((from, to), proxy) in proxies {
        if paths.routes[*from] == paths.cluster {
            proxy.set_target(paths.routes[*to]);
            file = file.replace(&paths.routes[*to].to_string(), &proxy.address().to_string());
        }
    }
    // Otherwise, the members would learn each other's real addresses.
    file.replacen("routes:", "advertise: \"127.0.0.1:1\", routes:", 1)
}

/// A consuming module, and the number of times that its handler ran for each event.
struct Subscriber {
    _broker: Broker,
    runs: Arc<Mutex<BTreeMap<usize, usize>>>,
}

impl Subscriber {
    async fn start(broker: Broker, pattern: &str) -> Self {
        let runs = Arc::new(Mutex::new(BTreeMap::new()));
        let shared = Arc::clone(&runs);
        let handler = move |event: ReceivedEvent| {
            let number: usize = event.decode().unwrap();
            *shared.lock().entry(number).or_default() += 1;
            let is_valid = !number.is_multiple_of(REJECTED);
            async move { is_valid.then_some(()).ok_or_else(|| HandlerError::reject("invalid")) }
        };
        broker.subscribe(pattern, handler).await.unwrap();
        Self { _broker: broker, runs }
    }

    /// Waits until `count` events have been handled, and returns the longest pause.
    async fn wait_for(&self, count: usize) -> Duration {
        let mut handled = 0;
        let mut since = Instant::now();
        let mut longest = Duration::ZERO;
        while handled < count {
            sleep(POLL_INTERVAL).await;
            longest = longest.max(since.elapsed());
            assert!(longest < TIMEOUT, "no progress after {handled} events");
            let now = self.runs.lock().len();
            if now > std::mem::replace(&mut handled, now) {
                since = Instant::now();
            }
        }
        longest
    }
}

/// Publishes even numbers for `audit` and odd ones for `ledger`. Returns the longest call.
async fn publish(brokers: &[Broker; 2], numbers: std::ops::Range<usize>) -> Duration {
    let calls = stream::iter(numbers).map(async |number| {
        let start = Instant::now();
        brokers[number / 2 % 2].publish(["sent", "answered"][number % 2], &number).await.unwrap();
        start.elapsed()
    });
    calls.buffer_unordered(256).fold(Duration::ZERO, async |a, b| a.max(b)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_partition_leader_kills_and_rolling_restart_lose_nothing() {
    let kills = (0..10).map(|kill| Fault::KillLeader(kill % 3));
    let faults = [Fault::Partition].into_iter().chain(kills).chain((0..3).map(Fault::Stop));
    let faults = Vec::from_iter(faults);
    let fixture = Fixture::start().await;
    // Maintenance, a publisher and a subscriber start on the member that will be isolated.
    let isolated = fixture.leaders().await[0];
    let mail = [fixture.broker("mail", isolated).await, fixture.broker("mail", isolated + 1).await];
    let audit = Subscriber::start(fixture.broker("audit", isolated).await, "mail.sent").await;
    let ledger =
        Subscriber::start(fixture.broker("ledger", isolated + 2).await, "mail.answered").await;
    let controller = fixture.connect("controller", isolated).await;
    let maintenance = Maintenance::new(controller, fixture.topology.clone()).unwrap();
    let maintenance = maintenance.with_floors(FloorFile::new(fixture.dir.path().join("floors")));
    tokio::spawn(async move { maintenance.run().await });

    for (round, fault) in faults.iter().enumerate() {
        let [start, end] = [round, round + 1].map(|round| EVENTS * round / faults.len());
        let leaders = fixture.leaders().await;
        // The fault lasts until the other two members have done most of the round's work.
        let disturb = async {
            audit.wait_for(start / 2 + 500).await;
            fixture.inject(*fault, &leaders).await;
            let pauses =
                tokio::join!(audit.wait_for(end / 2 - 500), ledger.wait_for(end / 2 - 500));
            fixture.repair().await;
            pauses.0.max(pauses.1)
        };
        let (publishing, delivery) = tokio::join!(publish(&mail, start..end), disturb);
        println!("{fault:?}: publishing paused for {publishing:.1?}, delivery for {delivery:.1?}");
    }

    assert_eq!(fixture.dead_letters().await, Vec::from_iter((0..EVENTS).step_by(REJECTED)));
    for subscriber in [audit, ledger] {
        let runs = subscriber.runs.lock();
        assert_eq!((runs.len(), runs.values().sum::<usize>()), (EVENTS / 2, EVENTS / 2));
    }
    let stream = fixture.admin().inspect(StreamName::Events).await.unwrap().unwrap();
    assert_eq!(stream.last_sequence, Some(EVENTS as u64));
    assert!(stream.first_sequence > Some(1), "{stream:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_lost_quorum_fails_publishes_and_keeps_subscriptions() {
    let fixture = Fixture::start().await;
    let survivor = fixture.leaders().await[0];
    let mail = fixture.broker("mail", survivor).await;
    let audit = Subscriber::start(fixture.broker("audit", survivor).await, "mail.sent").await;
    mail.publish("sent", &1).await.unwrap();
    fixture.member(survivor + 1).kill().unwrap();
    fixture.member(survivor + 2).kill().unwrap();

    let error = mail.publish("sent", &2).await.unwrap_err();
    let PublishError::Transport(error) = error else { panic!("{error}") };
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::NoQuorum, true), "{error}");

    fixture.repair().await;
    fixture.leaders().await;
    mail.publish("sent", &3).await.unwrap();
    wait_until(async || [1, 3].iter().all(|number| audit.runs.lock().contains_key(number))).await;
}

/// Runs a replica of each module on each member, while the stream's leader is frozen or loses all its
/// traffic. Each replica of `mail` publishes the events of one ordering key.
async fn silent_leader_loses_and_reorders_nothing(is_frozen: bool) {
    const COUNT: usize = 1000;
    let fixture = Fixture::with_audit(&format!("{AUDIT}delivery.ordered = true")).await;
    let leaders = fixture.leaders().await;
    let first_runs = Arc::new(Mutex::new([const { Vec::new() }; 3]));
    let mut mail = Vec::new();
    let mut audit = Vec::new();
    for member in leaders[0]..leaders[0] + 3 {
        let server = fixture.replica("mail", member).await;
        server.0.handle("send", async |_| Ok::<_, ToolFailure>(())).await.unwrap();
        let key = mail.len();
        server.0.publish("sent", &(key, 0)).await.unwrap();
        mail.push(server);

        let subscriber = fixture.replica("audit", member).await;
        let decode = |event: &ReceivedEvent| event.decode::<(usize, usize)>().unwrap();
        let options = SubscribeOptions::try_from("mail.sent")
            .unwrap()
            .ordered_by(move |event| decode(event).0);
        let log = Arc::clone(&first_runs);
        let handler = move |event| {
            let (key, number) = decode(&event);
            let runs = &mut log.lock()[key];
            runs.extend((!runs.contains(&number)).then_some(number));
            std::future::ready(Ok(()))
        };
        subscriber.0.subscribe(options, handler).await.unwrap();
        audit.push(subscriber);
        // This makes the replica on the leader the active one.
        wait_until(async || !first_runs.lock()[key].is_empty()).await;
    }

    let publish = async |key: usize| {
        let mut longest = Duration::ZERO;
        for number in 1..COUNT {
            let start = Instant::now();
            mail[key].0.publish("sent", &(key, number)).await.unwrap();
            longest = longest.max(start.elapsed());
            sleep(POLL_INTERVAL).await;
        }
        longest
    };
    let handled = || first_runs.lock().iter().map(Vec::len).sum::<usize>();
    let disturb = async {
        wait_until(async || handled() >= COUNT / 2).await;
        if is_frozen {
            fixture.member(leaders[0]).pause().unwrap();
        } else {
            fixture.inject(Fault::Partition, &leaders).await;
            for (_, proxy) in [&mail[0], &audit[0]] {
                proxy.stall(Direction::ToServer);
                proxy.stall(Direction::ToClient);
            }
        }
        let start = Instant::now();
        let mut last_failure = Duration::ZERO;
        while handled() < 2 * COUNT {
            assert!(start.elapsed() < TIMEOUT, "only {} events were handled", handled());
            let tool = ToolRequest::new(module_name("mail"), tool_name("send"))
                .timeout(50 * POLL_INTERVAL);
            let reply: Result<(), _> = audit[1].0.request(tool, &()).await;
            if reply.is_err() {
                last_failure = start.elapsed();
            }
            sleep(POLL_INTERVAL).await;
        }
        // The former leader returns with what it has received in the meantime.
        fixture.member(leaders[0]).resume().unwrap();
        fixture.repair().await;
        mail[0].1.resume();
        audit[0].1.resume();
        last_failure
    };
    let (own, second, third, calls) = tokio::join!(publish(0), publish(1), publish(2), disturb);
    let others = second.max(third);
    println!(
        "calls failed for {calls:.1?}; publishing paused for {own:.1?} on the member, and {others:.1?} elsewhere"
    );
    wait_until(async || handled() == 3 * COUNT).await;
    for runs in first_runs.lock().iter() {
        assert!(runs.iter().copied().eq(0..COUNT), "{runs:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_frozen_leader_loses_and_reorders_nothing() {
    silent_leader_loses_and_reorders_nothing(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_unreachable_leader_loses_and_reorders_nothing() {
    silent_leader_loses_and_reorders_nothing(false).await;
}
