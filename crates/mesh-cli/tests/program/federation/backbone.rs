//! Moves three realms with two replicas each from RabbitMQ to NATS, under calls and watches.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::json::RawJson;
use mesh_core::mx::Profile;
use mesh_core::permissions::Permissions;
use mesh_core::port::QueueGroup;
use mesh_federation::service::admin::{AdminClient, WatchItem};
use mesh_federation::{Call, ComponentHost, HostOptions};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::Proxy;
use mesh_tests::servers::rabbit::{self, DeclarePolicy, VirtualHost};
use mesh_tests::wait::block_until;
use rustix::process::Signal;
use serde_json::value::RawValue;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::fixture::{MAILBOXES, Process, add_amqp_user, amqp_backbone};
use crate::{TestDir, composed_server};

/// Each realm calls and watches the next one. The first watches in the legacy profile.
const REALMS: [&str; 3] = ["north", "east", "west"];
const INTERVAL: Duration = Duration::from_millis(20);

/// The values of `backbone` and `also_listen`, which are directories of credentials.
type Backbones = (&'static str, Option<&'static str>);
const OLD: Backbones = ("amqp", None);
const LISTENING: Backbones = ("amqp", Some("nats"));
const SWAPPED: Backbones = ("nats", Some("amqp"));
const NEW: Backbones = ("nats", None);

fn replicas(realm: &str) -> [String; 2] {
    [1, 2].map(|number| format!("{realm}{number}"))
}

fn mesh_file() -> String {
    let table = |realm| {
        let peers = Vec::from_iter(REALMS.into_iter().filter(|peer| *peer != realm));
        format!(
            "[[realms]]
             name = '{realm}'
             gateways = {:?}
             peers = {peers:?}
             operators = ['{realm}']
             calls = ['app.accepts.echo']
             subscribes = ['app.emits.tick']
             shared_state = true
             [[realms.components]]
             module = '{realm}'
             nodes = ['n1']
             accepts = ['app.accepts.echo']
             emits = ['app.emits.tick']\n",
            replicas(realm)
        )
    };
    format!("credentials = 'credentials'\nnodes = []\n{}", REALMS.map(table).concat())
}

/// Creates the old backbone behind a proxy, and writes its credentials.
async fn rabbitmq(dir: &TestDir) -> (VirtualHost, Proxy) {
    let mailboxes = REALMS.map(|peer| MAILBOXES.map(|kind| (peer.parse().unwrap(), kind))).concat();
    let group = QueueGroup::mailboxes();
    let mut users = Vec::new();
    for realm in REALMS {
        for name in replicas(realm).map(|name| name.parse().unwrap()) {
            let realm = realm.parse().unwrap();
            let permissions =
                Permissions::for_shared_gateway(&name, &realm, &MAILBOXES, &mailboxes, &group);
            users.push((Principal::Gateway { name }, permissions));
        }
    }
    let host = amqp_backbone(&users).await;
    let address = rabbit::shared().await.unwrap().address();
    let proxy = Proxy::start(address).await.unwrap();
    let [direct, proxied] = [address, proxy.address()].map(|it| format!(":{}/", it.port()));
    for user in users {
        let file = format!("amqp/gateway.{}.json", user.0.inbox_tokens().1);
        let credential = add_amqp_user(&host, user, DeclarePolicy::Forbidden).await;
        dir.write(&file, credential.replace(&direct, &proxied));
    }
    (host, proxy)
}

fn serve(dir: &TestDir, realm: &str, name: &str, (backbone, second): Backbones) -> Process {
    let second = second.map(|it| format!("also_listen.credential = '{it}/gateway.{name}.json'"));
    let profile = if realm == REALMS[0] { "matrix3" } else { "mxenv1" };
    let file = format!(
        "realm = '{realm}'
         profile = '{profile}'
         policy.default_access = 'allow'
         backbone.credential = '{backbone}/gateway.{name}.json'
         {}
         local.credential = 'credentials/gateway-local.{name}.json'
         state.nats.credential = 'credentials/gateway-state.{name}.json'
         rate.per_realm = {{ burst = 1000, per_second = 500 }}",
        second.unwrap_or_default()
    );
    dir.write(name, file);
    Process::serve(dir, name).0
}

/// The traffic between a realm and the next one.
#[derive(Default)]
struct Traffic {
    calls: usize,
    failures: Vec<String>,
    emitted: u64,
    /// The events that have neither arrived nor been followed by a notice.
    outstanding: BTreeSet<u64>,
    received: BTreeSet<u64>,
    notices: usize,
}

async fn run_traffic(admin: AdminClient, peer: ComponentHost, traffic: watch::Sender<Traffic>) {
    let echo = |call: Call| async { Ok(call.params) };
    let _echo = peer.accept("app.accepts.echo".parse().unwrap(), echo).await.unwrap();
    let uri = |path| format!("matrix://{}/{path}", peer.realm());
    let mut events = admin.watch(&uri("app.emits.tick")).await.unwrap();
    let command = uri("app.accepts.echo");
    let call = async |profile| loop {
        let timeout = Duration::from_secs(10);
        let result = admin.call(&command, RawValue::NULL.to_owned(), timeout, Some(profile)).await;
        traffic.send_modify(|traffic| match result {
            Ok(_) => traffic.calls += 1,
            Err(error) => traffic.failures.push(format!("{command}: {error}")),
        });
        sleep(INTERVAL).await;
    };
    let emit = async {
        for number in 1..u64::MAX {
            traffic.send_modify(|traffic| {
                traffic.emitted = number;
                traffic.outstanding.insert(number);
            });
            let body = RawJson::new(number.to_string()).unwrap();
            peer.emit(&"app.emits.tick".parse().unwrap(), &body).await.unwrap();
            sleep(INTERVAL).await;
        }
    };
    let receive = async {
        loop {
            let item = events.next().await.unwrap();
            traffic.send_modify(|traffic| traffic.record(item));
        }
    };
    tokio::join!(call(Profile::MxEnv1), call(Profile::Matrix3), emit, receive);
}

impl Traffic {
    fn record(&mut self, item: WatchItem) {
        match item {
            WatchItem::Event(body) => {
                let number = body.get().parse().unwrap();
                self.outstanding.remove(&number);
                if !self.received.insert(number) {
                    self.failures.push(format!("event {number} arrived twice"));
                }
            }
            WatchItem::Missed(_) => {
                self.notices += 1;
                self.outstanding.clear();
            }
            WatchItem::Ended(reason) => self.failures.push(reason),
        }
    }
}

/// Waits for new calls and events, and until each earlier event has arrived or been reported.
fn assert_flowing(links: &[watch::Sender<Traffic>], step: &str) {
    for link in links {
        let calls = link.borrow().calls + 10;
        let event = link.borrow().emitted + 5;
        block_until(|| {
            let now = link.borrow();
            assert!(now.failures.is_empty(), "{step}: {:?}", now.failures);
            if let Some(lost) = now.outstanding.range(..event).next() {
                return Err(format!("{step}: event {lost} was lost without a notice"));
            }
            let flows = now.calls >= calls && now.received.last() >= Some(&event);
            if flows { Ok(()) } else { Err(format!("{step}: the traffic has stopped")) }
        });
    }
}

/// Waits until both replicas of every realm report that exactly `side` is down.
fn wait_for_outage(dir: &TestDir, side: Option<&str>) {
    for realm in REALMS {
        let command = format!("--json federation guards --config {realm}1");
        let is_expected = |_| {
            let status: serde_json::Value = serde_json::from_str(&dir.run(&command).1).unwrap();
            let mut subscriptions = status["subscriptions"].as_array().unwrap().iter();
            subscriptions.all(|it| it["active"] == (it["side"].as_str() != side))
        };
        // Any replica may answer.
        block_until(|| (0..10).all(is_expected).then_some(()).ok_or(format!("{realm}: {side:?}")));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_realms_move_to_nats_one_at_a_time_without_a_failed_call() {
    schedule::declare(Weight::Exclusive);
    let dir = TestDir::new("backbone-realms");
    let _local_buses = composed_server::launch(&dir, &mesh_file()).await;
    let nats_dir = TestDir::new("backbone-nats");
    let (nats, _) = composed_server::launch(&nats_dir, &mesh_file()).await;
    std::os::unix::fs::symlink(nats_dir.0.join("credentials"), dir.0.join("nats")).unwrap();
    let (_host, rabbitmq) = rabbitmq(&dir).await;
    let mut gateways = REALMS.map(|realm| replicas(realm).map(|it| serve(&dir, realm, &it, OLD)));

    let links = REALMS.map(|_| watch::Sender::new(Traffic::default()));
    let mut tasks = JoinSet::new();
    for (index, realm) in REALMS.into_iter().enumerate() {
        let peer = REALMS[(index + 1) % REALMS.len()];
        let connect = |user| mesh_sdk::connect_without_store(dir.0.join("credentials").join(user));
        let operator = connect(format!("person-local.{realm}.json")).await.unwrap();
        let admin = AdminClient::new(realm.parse().unwrap(), operator).await.unwrap();
        let app = connect(format!("{peer}-local.n1.json")).await.unwrap();
        let app = ComponentHost::new(peer.parse().unwrap(), app, HostOptions::default());
        tasks.spawn(run_traffic(admin, app, links[index].clone()));
    }
    let mut restart = |realms: &[usize], backbones: Backbones| {
        for &index in realms {
            // The last of these runs no watch or lease, so no notice can excuse a lost event.
            for replica in [0, 1, 1] {
                let name = &replicas(REALMS[index])[replica];
                let gateway = &mut gateways[index][replica];
                assert_eq!(gateway.signal(Signal::TERM).exit_code(), Some(0));
                *gateway = serve(&dir, REALMS[index], name, backbones);
                assert_flowing(&links, &format!("{name} on {backbones:?}"));
            }
        }
    };

    // This includes two renewals of each watch.
    sleep(Duration::from_secs(22)).await;
    assert_flowing(&links, "before the move");
    assert!(links.iter().all(|link| link.borrow().notices == 0), "a false notice");

    restart(&[0, 1, 2], LISTENING);
    nats.stop().await.unwrap();
    wait_for_outage(&dir, Some("also_listen"));
    assert_flowing(&links, "NATS is down");
    nats.start().await.unwrap();
    wait_for_outage(&dir, None);

    restart(&[0, 1], SWAPPED);
    restart(&[0], LISTENING);
    restart(&[2, 0], SWAPPED);
    rabbitmq.refuse(true).await.unwrap();
    rabbitmq.cut().await;
    wait_for_outage(&dir, Some("also_listen"));
    assert_flowing(&links, "RabbitMQ is down");
    restart(&[0, 1, 2], NEW);

    for link in &links {
        let Traffic { calls, emitted, received, notices, .. } = &*link.borrow();
        println!("{calls} calls; {} of {emitted} events; {notices} notices", received.len());
    }
}
