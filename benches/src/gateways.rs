//! Compares calls and watches through two embedded gateways with a minimal forwarder.
//!
//! One broker is the backbone and both local buses. The realm `acme` calls and watches `shop`.
//! The forwarder uses the same adapters. It copies each message unread, and awaits no confirmation.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use mesh_core::guard::Quota;
use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::port::{Connection, PublishOptions, SubscribeOptions, Subscription};
use mesh_federation::edge::EdgeConfig;
use mesh_federation::{
    Call, ComponentHost, HostOptions, RealmClient, RealmOptions, ResolvedClient, WatchEvent,
};
use mesh_tests::servers::nats::{NatsConfig, NatsServer};
use mesh_tests::servers::rabbit::{Account, RabbitConfig, RabbitServer};
use mesh_tests::servers::{Port, Proxy, install};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::Result;
use crate::load::{IN_FLIGHT, TIMEOUT};
use crate::table::compare;

const ROUNDS: usize = 3;
const WARM_UP: Duration = Duration::from_secs(1);
const SAMPLE_DURATION: Duration = Duration::from_secs(2);
/// The events that are emitted and not yet received. A gateway queues 1,024, but that includes events
/// that have arrived and are not yet confirmed.
const EVENTS_IN_FLIGHT: usize = 512;
const SOURCE: &str = "mx/1/shop/stock.emits.sold";

/// The connections of one sample. Each pair is that of `acme` and that of `shop`.
struct Connections {
    backbones: [Connection; 2],
    locals: [Connection; 2],
    /// The connection of the component in `shop`.
    component: Connection,
}

#[derive(Clone, Copy)]
enum Workload {
    Calls,
    Watch,
}

/// Prints a row for each broker, workload and distance.
pub(crate) async fn run() -> Result {
    install::ensure_nats_server()?;
    install::ensure_rabbitmq()?;
    let nats = NatsServer::launch(NatsConfig::new()).await?;
    let port = Port::reserve()?;
    let rabbitmq = RabbitServer::launch(RabbitConfig::new().plain_listener(port.address())).await?;
    let host = rabbitmq.virtual_host().await?;
    host.account(&Account::new("app", "app").all_permissions()).await?;

    println!("| Broker | Workload | 50 ms away | Gateways | Forwarder | Ratio (range) |");
    println!("|---|---|---|--:|--:|--:|");
    for (broker, address, prefix, suffix) in [
        ("NATS", nats.address(), "nats://", ""),
        ("RabbitMQ", port.address(), "amqp://app:app@", &*format!("/{}", host.name())),
    ] {
        let proxy = Proxy::start(address).await?;
        proxy.delay(Duration::from_millis(50));
        let [near, far] = &[address, proxy.address()].map(|it| format!("{prefix}{it}{suffix}"));
        for (name, workload, distant, urls) in [
            ("Calls", Workload::Calls, "Nothing", [near, near, near]),
            ("Calls", Workload::Calls, "The backbone", [far, near, near]),
            ("Watch", Workload::Watch, "Nothing", [near, near, near]),
            ("Watch", Workload::Watch, "The backbone", [far, near, near]),
            ("Watch", Workload::Watch, "All three buses", [far, far, near]),
        ] {
            let mut rounds = Vec::new();
            for _ in 0..ROUNDS {
                rounds.push([
                    sample(urls, async |it, done| gateways(it, workload, done).await).await?,
                    sample(urls, async |it, done| forwarder(it, workload, done).await).await?,
                ]);
            }
            println!("| {broker} | {name} | {distant} | {} |", compare(&rounds));
        }
    }
    Ok(())
}

/// Returns the operations per second that `work` counts.
async fn sample(
    [backbone, local, component]: [&String; 3],
    work: impl AsyncFn(&Connections, &AtomicU64) -> Result,
) -> Result<f64> {
    let connect = async |url: &String| mesh_sdk::connect_endpoint(url.as_str()).await;
    let connections = Connections {
        backbones: [connect(backbone).await?, connect(backbone).await?],
        locals: [connect(local).await?, connect(local).await?],
        component: connect(component).await?,
    };
    let done = AtomicU64::new(0);
    let measure = async {
        while done.load(Ordering::Relaxed) == 0 {
            sleep(Duration::from_millis(10)).await;
        }
        sleep(WARM_UP).await;
        let (first, start) = (done.load(Ordering::Relaxed), Instant::now());
        sleep(SAMPLE_DURATION).await;
        (done.load(Ordering::Relaxed) - first) as f64 / start.elapsed().as_secs_f64()
    };
    let rate = tokio::select! {
        ended = work(&connections, &done) => ended.and(Err("the workload has stopped".into())),
        rate = tokio::time::timeout(TIMEOUT, measure) => Ok(rate?),
    };
    let Connections { backbones, locals, component } = connections;
    for connection in [component].iter().chain(&backbones).chain(&locals) {
        connection.transport().close(TIMEOUT).await;
    }
    rate
}

/// Returns a body of 256 bytes that starts with `number`.
fn body(number: usize) -> String {
    format!(r#"["{number:012}","{}"]"#, "x".repeat(237))
}

async fn gateways(connections: &Connections, workload: Workload, done: &AtomicU64) -> Result {
    let start = async |index: usize, name: &str, peer: &str| -> Result<RealmClient> {
        let mut config = EdgeConfig::new(name.parse()?);
        config.rules.rate.listed.insert(peer.parse()?, Quota::per_second(1_000_000.try_into()?));
        let outbound = ResolvedClient::new(connections.backbones[index].clone());
        let local = connections.locals[index].clone();
        Ok(RealmClient::start(config, outbound, local, RealmOptions::default()).await?)
    };
    let (acme, _shop) = (start(0, "acme", "shop").await?, start(1, "shop", "acme").await?);
    match workload {
        Workload::Calls => {
            let local = connections.component.clone();
            let host = ComponentHost::new("shop".parse()?, local, HostOptions::default());
            let echo = |call: Call| async { Ok(call.params) };
            let _echo = host.accept("stock.accepts.echo".parse()?, echo).await?;
            let body = RawJson::new(body(0))?;
            let caller = async |_| -> Result {
                loop {
                    acme.call("matrix://shop/stock.accepts.echo", &body).await?;
                    done.fetch_add(1, Ordering::Relaxed);
                }
            };
            try_join_all((0..IN_FLIGHT).map(caller)).await.map(drop)
        }
        Workload::Watch => {
            let mut watch = acme.watch("matrix://shop/stock.emits.sold").await?;
            let next = async || match watch.next().await {
                WatchEvent::Event(body) => Ok(body.as_str().into()),
                other => Err(format!("the watch has returned {other:?}").into()),
            };
            emit_and_receive(&connections.component, next, done).await
        }
    }
}

async fn forwarder(connections: &Connections, workload: Workload, done: &AtomicU64) -> Result {
    let Connections { backbones: [acme, shop], locals: [acme_local, shop_local], component } =
        connections;
    let mut tasks = JoinSet::new();
    let mut copy = async |from, subject, to: &Connection, target: &'static str| -> Result {
        let mut messages = subscribe(from, subject).await?;
        let to = to.clone();
        tasks.spawn(async move {
            while let Some(Ok(message)) = messages.next().await {
                send(&to, target, message.payload().clone()).await?;
            }
            Result::Ok(())
        });
        Ok(())
    };
    match workload {
        Workload::Calls => {
            copy(shop, "to-shop", shop_local, "command").await?;
            copy(component, "command", component, "reply").await?;
            copy(shop_local, "reply", shop, "to-acme").await?;
            let mut replies = subscribe(acme, "to-acme").await?;
            for _ in 0..IN_FLIGHT {
                send(acme, "to-shop", body(0)).await?;
            }
            while let Some(reply) = replies.next().await {
                done.fetch_add(1, Ordering::Relaxed);
                send(acme, "to-shop", reply?.payload().clone()).await?;
            }
            Ok(())
        }
        Workload::Watch => {
            copy(shop_local, SOURCE, shop, "to-acme").await?;
            copy(acme, "to-acme", acme_local, "sink").await?;
            let mut events = subscribe(acme_local, "sink").await?;
            let next =
                async || Ok(events.next().await.ok_or("the sink has ended")??.payload().to_vec());
            emit_and_receive(component, next, done).await
        }
    }
}

/// Emits numbered events, and fails unless `next` returns each one in order.
async fn emit_and_receive(
    component: &Connection,
    mut next: impl AsyncFnMut() -> Result<Vec<u8>>,
    done: &AtomicU64,
) -> Result {
    let credit = Semaphore::new(EVENTS_IN_FLIGHT);
    let emit = async {
        for number in 0.. {
            credit.acquire().await?.forget();
            send(component, SOURCE, body(number)).await?;
        }
        Ok(())
    };
    let receive = async {
        for number in 0.. {
            if next().await? != body(number).as_bytes() {
                return Result::Err(format!("event {number} is missing or out of order").into());
            }
            credit.add_permits(1);
            done.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    };
    tokio::try_join!(emit, receive).map(drop)
}

async fn subscribe(connection: &Connection, subject: &str) -> Result<Subscription> {
    Ok(connection.transport().subscribe(subject.parse()?, SubscribeOptions::default()).await?)
}

async fn send(connection: &Connection, subject: &str, body: impl Into<bytes::Bytes>) -> Result {
    let message = Message::new(subject.parse()?, body);
    Ok(connection
        .transport()
        .publish_pipelined(message, PublishOptions::default())
        .await
        .map(drop)?)
}
