//! Server failures under load: every event is stored once and delivered at least once.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt, stream};
use mesh_tests::servers::Proxy;
use mesh_tests::servers::nats::Cluster;

use crate::fixture::*;

const ACK_WAIT: Duration = Duration::from_secs(2);

/// Publishes and consumes `events` events, and injects `faults` faults at even intervals.
async fn run_with_faults(
    publishers: [SocketAddr; 2],
    consumer: SocketAddr,
    events: u64,
    faults: u64,
    fault: impl AsyncFn(),
) {
    let mut deliveries = Client::new(endpoint(consumer, "mail"), options())
        .await
        .consume(consumer_config(ACK_WAIT), 256)
        .await;
    let clients = [
        Client::new(endpoint(publishers[0], "one"), options()).await,
        Client::new(endpoint(publishers[1], "two"), options()).await,
    ];
    let appended = AtomicU64::new(0);
    let append = async |id: u64| {
        clients[id as usize % 2].append(id).await;
        appended.fetch_add(1, Ordering::Relaxed);
    };
    let consuming = async {
        let mut seen = HashSet::new();
        while (seen.len() as u64) < events {
            let delivery = next(&mut deliveries).await;
            seen.insert(payload_text(delivery.message()));
            // A lost ack only causes a redelivery.
            let _ = delivery.ack().await;
        }
    };
    let injecting = async {
        for number in 1..=faults {
            let threshold = number * events / (faults + 1);
            eventually("progress", async || appended.load(Ordering::Relaxed) >= threshold).await;
            fault().await;
        }
    };
    tokio::join!(stream::iter(0..events).for_each_concurrent(128, append), consuming, injecting);
    assert_eq!(stored_count(consumer).await, events);
}

async fn kill_repeatedly(events: u64, kills: u64) {
    let fixture = Fixture::with_config(config(), consumer_config(ACK_WAIT)).await;
    let kill = async || {
        fixture.server.kill().unwrap();
        fixture.server.start().await.unwrap();
    };
    run_with_faults([fixture.address(); 2], fixture.address(), events, kills, kill).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_and_restart_loses_no_events() {
    kill_repeatedly(5000, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_twenty_kills_lose_no_events() {
    kill_repeatedly(100_000, 20).await;
}

/// A stopping server shuts down JetStream first, which must not be mistaken for a deletion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_graceful_restarts_end_no_consumer_and_fail_no_append() {
    let fixture = Fixture::with_config(config(), consumer_config(ACK_WAIT)).await;
    let restart = async || fixture.server.restart().await.unwrap();
    run_with_faults([fixture.address(); 2], fixture.address(), 30_000, 10, restart).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_lame_duck_mode_ends_no_consumer_and_fails_no_append() {
    // Keep connections open after JetStream stops, for longer than the adapter needs to conclude
    // that a consumer was deleted.
    let config = config().with("lame_duck_duration: \"30s\"\nlame_duck_grace_period: \"6s\"");
    let fixture = Fixture::with_config(config, consumer_config(ACK_WAIT)).await;
    let (known, unknown) = (fixture.connect("mail").await, fixture.connect("crm").await);
    let mut events = known.consume(fixture.consumer_config, 10).await;
    known.append("before").await;
    next(&mut events).await.ack().await.unwrap();
    known.flush().await;

    let server = &fixture.server;
    server.enter_lame_duck().unwrap();
    eventually("JetStream to stop", async || server.jsz().await.unwrap()["streams"] == 0).await;
    let restart = async {
        // Core NATS keeps working until the connections close.
        let mut messages = unknown.subscribe(TOOL).await.unwrap();
        known.publish(TOOL, "").await.unwrap();
        next(&mut messages).await;
        known.disconnected("").await;
        server.stop().await.unwrap();
        server.start().await.unwrap();
    };
    tokio::join!(known.append("known"), unknown.append("unknown"), restart);
    let received =
        [next(&mut events).await, next(&mut events).await].map(|d| payload_text(d.message()));
    assert_eq!(HashSet::from(received), ["known", "unknown"].map(String::from).into());
}

async fn cluster() -> Cluster {
    let cluster = Cluster::launch(config()).await.unwrap();
    provision(cluster.members()[0].address(), consumer_config(ACK_WAIT), 3).await;
    cluster
}

/// Returns the leader of `EVENTS` and its followers.
async fn roles(cluster: &Cluster) -> (&NatsServer, Vec<&NatsServer>) {
    let leader = cluster.leader_of("EVENTS").await.unwrap();
    (leader, cluster.members().iter().filter(|member| member.name() != leader.name()).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_killed_leader_loses_no_events() {
    let cluster = cluster().await;
    let (leader, followers) = roles(&cluster).await;
    // One publisher is connected to the leader and fails over to a follower.
    let proxy = Proxy::start(leader.address()).await.unwrap();
    let kill = async || {
        proxy.set_target(followers[0].address());
        leader.kill().unwrap();
    };
    run_with_faults(
        [proxy.address(), followers[0].address()],
        followers[1].address(),
        8000,
        1,
        kill,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_paused_leader_loses_no_events() {
    let cluster = cluster().await;
    let (leader, followers) = roles(&cluster).await;
    let pause_until_replaced = async || {
        leader.pause().unwrap();
        eventually("a new leader", async || {
            let jsz = followers[0].jsz().await.unwrap();
            let current = &jsz["account_details"][0]["stream_detail"][0]["cluster"]["leader"];
            followers.iter().any(|follower| current == follower.name())
        })
        .await;
        leader.resume().unwrap();
    };
    let publishers = [leader.address(), followers[0].address()];
    run_with_faults(publishers, followers[1].address(), 8000, 1, pause_until_replaced).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_lost_quorum_times_out_appends_and_keeps_consumers() {
    let cluster = cluster().await;
    let (leader, followers) = roles(&cluster).await;
    let client = Client::new(endpoint(followers[0].address(), "mail"), options()).await;
    let mut events = client.consume(consumer_config(ACK_WAIT), 10).await;
    client.append("before").await;

    leader.kill().unwrap();
    followers[1].kill().unwrap();
    // Together, these attempts take longer than the adapter would wait for a single server's
    // JetStream to return.
    for _ in 0..3 {
        let error = client.try_append(EVENT, "during", Duration::from_secs(3)).await.unwrap_err();
        assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::TimedOut, true), "{error}");
    }
    leader.start().await.unwrap();
    client.append("after").await;
    loop {
        let delivery = next(&mut events).await;
        if payload_text(delivery.message()) == "after" {
            break;
        }
        delivery.ack().await.unwrap();
    }
}
