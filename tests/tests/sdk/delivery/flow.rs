//! Healthy events keep flowing, and keep their order, through failures and deployments.

use std::time::Duration;

use mesh_core::dead_letter::DeadLetterReason;
use mesh_sdk::Broker;
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer};
use mesh_tests::wait::wait;
use serde_json::json;

use super::fixture::{Fixture, Setup};
use super::module::{KEYS, Options, Work};
use super::{QUICK_RETRIES, slowed_by};
use crate::sdk::backend::{Kind, Server};

/// Starts a module whose retries outlast the test.
async fn with_slow_retries(kind: Kind, delivery: &str) -> Fixture {
    let delivery = &format!("initial_delay = '10m'\n{delivery}");
    let mut fixture = Fixture::start(kind, Setup { delivery, ..Setup::default() }).await;
    fixture.spawn(Options::default());
    fixture
}

on_servers!(waiting_retries_do_not_delay_healthy_events);
async fn waiting_retries_do_not_delay_healthy_events(kind: Kind) {
    let mut fixture = with_slow_retries(kind, "").await;
    fixture.publish(320, 0, |number| if number < 300 { Work::Fail } else { Work::Take(0) }).await;
    fixture.run_until(|journal| journal.finished.len() == 20).await;
}

on_servers!(full_tier_crashes_dead_letter_none_of_the_waiting_events);
async fn full_tier_crashes_dead_letter_none_of_the_waiting_events(kind: Kind) {
    let setup = Setup { delivery: "initial_delay = '45s'", ..Setup::default() };
    let mut fixture = Fixture::start(kind, setup).await;
    let work = |number| if number == 3999 { Work::Crash } else { Work::FailOnce };
    fixture.publish(4000, 0, work).await;
    fixture.spawn(Options::default());
    fixture.finish(4000, &[3999]).await;
    assert_eq!((fixture.killed.len(), fixture.unexpected_repeats()), (3, vec![]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_backlog_on_rabbitmq_reaches_every_worker() {
    let mut fixture = Fixture::start(Kind::Amqp, Setup::default()).await;
    fixture.publish(30, 0, |_| Work::Take(600_000)).await;
    for _ in 0..3 {
        let process = fixture.spawn(Options { concurrency: Some(1), ..Options::default() });
        fixture.run_until_started(process).await;
    }
}

on_servers!(full_tier_retries_of_a_whole_backlog_are_not_spaced_out);
async fn full_tier_retries_of_a_whole_backlog_are_not_spaced_out(kind: Kind) {
    let setup = Setup { delivery: "initial_delay = '100ms'", ..Setup::default() };
    let mut fixture = Fixture::start(kind, setup).await;
    fixture.publish(1000, 0, |_| Work::FailOnce).await;
    fixture.spawn(Options::default());
    wait(fixture.finish(1000, &[])).await;
    assert_eq!(fixture.journal.runs(), 2000);
}

async fn failing_event_does_not_stop_publishers(kind: Kind) {
    let delivery = "initial_delay = '10m'";
    let setup = Setup { delivery, stream_bytes: Some(4 << 20), ..Setup::default() };
    let mut fixture = Fixture::start(kind, setup).await;
    fixture.spawn(Options::default());
    fixture
        .publish(600, 10_000, |number| if number == 0 { Work::Fail } else { Work::Take(0) })
        .await;
    assert_eq!(fixture.finish(600, &[0]).await[0].reason, DeadLetterReason::Evicted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_event_does_not_stop_publishers_on_one_server() {
    failing_event_does_not_stop_publishers(Kind::Nats).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_failing_event_does_not_stop_publishers_on_a_cluster() {
    failing_event_does_not_stop_publishers(Kind::Cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_order_survives_a_retry_that_outlasts_rabbitmqs_consumer_timeout() {
    // The broker checks this once a minute.
    let config = RabbitConfig::new().with("consumer_timeout = 2000");
    let rabbit = RabbitServer::launch(config).await.unwrap();
    let delivery = "ordered = true\ninitial_delay = '70s'";
    let run = async |has_argument: bool| {
        let setup = Setup { delivery, rabbit: Some(&rabbit), ..Setup::default() };
        let mut fixture = Fixture::start(Kind::Amqp, setup).await;
        if !has_argument {
            fixture
                .replace_queue(json!({ "x-queue-type": "quorum", "x-delivery-limit": 99 }))
                .await;
        }
        let work = |number| if number < 15 { Work::FailOnce } else { Work::Take(0) };
        fixture.publish(2000, 0, work).await;
        fixture.spawn(Options::default());
        fixture.finish(2000, &[]).await;
        assert_eq!(fixture.journal.out_of_order(&[]), [0_u64; 0]);
        rabbit.log().contains("timed out")
    };
    // `x-consumer-timeout` lifts the broker's limit, but an existing queue cannot gain it.
    assert_eq!([run(true).await, run(false).await], [false, true]);
}

on_servers!(failing_key_blocks_only_itself);
async fn failing_key_blocks_only_itself(kind: Kind) {
    let mut fixture = with_slow_retries(kind, "ordered = true").await;
    // All keys but one fail, and 380 events wait.
    let work = |number| if number < KEYS - 1 { Work::Fail } else { Work::Take(0) };
    fixture.publish(20 * KEYS, 0, work).await;
    fixture.run_until(|journal| journal.finished.len() >= 20).await;
    assert!(fixture.journal.finished.iter().all(|number| number % KEYS == KEYS - 1));
}

on_servers!(interrupted_events_run_concurrently_after_one_kill);
async fn interrupted_events_run_concurrently_after_one_kill(kind: Kind) {
    let mut fixture = Fixture::start(kind, Setup::default()).await;
    fixture.publish(Broker::DEFAULT_CONCURRENCY as u64, 0, |_| Work::Take(0)).await;
    for _ in 0..2 {
        let process = fixture.spawn(slowed_by(Duration::from_secs(600)));
        let all = Some(&Broker::DEFAULT_CONCURRENCY);
        fixture.run_until(|journal| journal.started_by.get(&process) == all).await;
        fixture.kill();
    }
}

#[derive(Clone, Copy)]
enum Fault {
    RollingDeployment,
    Kill,
    CutConnections,
    Restart,
    KillServer,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stores {
    Separate,
    Shared,
}

/// Runs two replicas through evenly spaced faults. One key keeps failing.
async fn order_survives(
    kind: Kind,
    stores: Stores,
    events: u64,
    delay: Duration,
    faults: &[Fault],
) {
    fn work(number: u64) -> Work {
        match number {
            _ if number % 1000 == 7 => Work::Fail,
            _ if number % KEYS == 7 => Work::FailOnce,
            _ => Work::Take(number % 7),
        }
    }
    let is_shared = stores == Stores::Shared;
    let delivery = &format!("ordered = true\nshared_store = {is_shared}\n{QUICK_RETRIES}");
    let mut fixture = Fixture::start(kind, Setup { delivery, ..Setup::default() }).await;
    let replica = Options { own_store: !is_shared, ..slowed_by(delay) };
    let publisher = tokio::spawn(fixture.publish(events, 0, work));
    let first = fixture.spawn(replica);
    fixture.run_until_started(first).await;
    fixture.spawn(replica);

    let step = usize::try_from(events).unwrap() / (faults.len() + 1);
    for (index, fault) in faults.iter().enumerate() {
        fixture.run_until(|journal| journal.finished.len() >= (index + 1) * step).await;
        fixture.select_active();
        match fault {
            Fault::RollingDeployment => drop(fixture.stop().await),
            Fault::Kill => fixture.kill(),
            Fault::Restart => {
                fixture.stop().await;
                fixture.stop().await;
                fixture.spawn(replica);
            }
            Fault::CutConnections => fixture.cut().await,
            Fault::KillServer => kill_server(&fixture.backend.server, index).await,
        }
        if matches!(fault, Fault::RollingDeployment | Fault::Kill | Fault::Restart) {
            fixture.spawn(replica);
        }
    }
    let bad = Vec::from_iter((0..events).filter(|number| work(*number) == Work::Fail));
    fixture.finish(events, &bad).await;
    publisher.await.unwrap();
    assert_eq!(fixture.journal.out_of_order(&bad), [0_u64; 0]);
    if is_shared {
        assert_eq!(fixture.journal.overtaken(), [0_u64; 0]);
    }
}

async fn kill_server(server: &Server, index: usize) {
    let server = match server {
        Server::Nats(single) => single.server(),
        Server::Cluster(cluster) => &cluster.servers().members()[index % 3],
        _ => unreachable!("not NATS"),
    };
    server.kill().unwrap();
    server.start().await.unwrap();
}

on_servers!(order_survives_deployments_kills_and_restarts);
async fn order_survives_deployments_kills_and_restarts(kind: Kind) {
    let faults = [Fault::RollingDeployment, Fault::CutConnections, Fault::Kill, Fault::Restart];
    order_survives(kind, Stores::Separate, 600, Duration::from_millis(100), &faults).await;
}

async fn order_survives_every_fault(kind: Kind, stores: Stores) {
    use Fault::{CutConnections, Kill, KillServer, Restart, RollingDeployment};
    let faults = [RollingDeployment, CutConnections, Kill, KillServer, Restart].repeat(4);
    let events = mesh_tests::by_tier(10_000, 50_000);
    order_survives(kind, stores, events, Duration::from_millis(5), &faults).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_order_survives_every_fault_on_one_server() {
    order_survives_every_fault(Kind::Nats, Stores::Separate).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_order_survives_every_fault_with_a_shared_store() {
    order_survives_every_fault(Kind::Nats, Stores::Shared).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_order_survives_every_fault_on_a_cluster() {
    order_survives_every_fault(Kind::Cluster, Stores::Separate).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_tier_order_survives_every_fault_on_a_cluster_with_a_shared_store() {
    order_survives_every_fault(Kind::Cluster, Stores::Shared).await;
}
