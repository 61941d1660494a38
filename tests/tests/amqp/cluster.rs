//! Quorum queues without a leader, which RabbitMQ reports as empty and unused.

use futures_util::FutureExt as _;
use mesh_core::port::{ConsumeOptions, ConsumerState, Deliveries, ErrorKind, TransportError};
use mesh_core::topology::{ConsumerConfig, StreamName};
use mesh_tests::amqp::{TIMEOUT, ack, append, events_of, expect_error, next};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::rabbit::{self, MemberChange, RabbitConfig, RabbitServer};
use mesh_tests::wait::poll_api;
use rustix::process::Signal;
use tokio::time::sleep;

use super::*;

async fn launch_cluster() -> [RabbitServer; 3] {
    schedule::declare(Weight::Heavy);
    let first = RabbitServer::launch(RabbitConfig::new()).await.unwrap();
    let second = first.launch_peer("rabbit2").await.unwrap();
    let third = first.launch_peer("rabbit3").await.unwrap();
    [first, second, third]
}

/// Makes `node` the leader of the event queue.
async fn lead(fixture: &Fixture, node: &RabbitServer) {
    let vhost = fixture.host.name();
    poll_api(async || {
        node.change_member(vhost, EVENT_QUEUE, MemberChange::Lead).await.unwrap();
        let queue = fixture.host.management().get(&["queues", vhost, EVENT_QUEUE]).await;
        queue.is_ok_and(|queue| queue["leader"] == node.name())
    })
    .await;
}

/// Creates the queues of an ordered module with a backlog, and its lock on the node `lock`.
async fn set_up(server: &RabbitServer, lock: &RabbitServer, backlog: u32) -> (Fixture, Connection) {
    let fixture = Fixture::on(server).await.with_exchanges().await;
    fixture.event_queue(json!({ "x-queue-type": "quorum", "x-delivery-limit": 99 })).await;
    fixture.put("queues", "lock.n1.mail", json!({ "durable": true, "node": lock.name() })).await;
    let connection = fixture.connect("n1.mail").await;
    for number in 0..backlog {
        append(&connection, EVENT, &number.to_string()).await;
    }
    let controller = fixture.connect_new("substrate").await;
    (fixture, controller)
}

async fn start_replica(fixture: &Fixture) -> Deliveries {
    let config = ConsumerConfig { ordered: true, ..ConsumerConfig::for_stream(StreamName::Events) };
    let prefetch = 2.try_into().unwrap();
    let options =
        ConsumeOptions { config: Some(config), prefetch, timeout: TIMEOUT, ..Default::default() };
    let connection = fixture.connect("n1.mail").await;
    connection.streams().unwrap().consume(events_of("n1_mail"), options).await.unwrap()
}

/// Acknowledges the next event, which nobody else must have taken and returned.
async fn take(active: &mut Deliveries, number: u32) {
    let delivery = next(active, &number.to_string()).await;
    assert_eq!(delivery.info().delivery_count, 1, "event {number}");
    ack(delivery).await;
}

async fn inspect(connection: &Connection) -> Result<ConsumerState, TransportError> {
    let admin = connection.administration()?;
    admin.inspect_consumer(&events_of("n1_mail")).await.map(Option::unwrap)
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn queue_that_does_not_answer_is_not_empty_and_loses_no_delivery() {
    use MemberChange::{Resume, Start, Stop, Suspend};
    let server = rabbit::shared().await.unwrap();
    for (fault, repair, is_running) in
        [(Stop, Start, false), (Suspend, Resume, false), (Suspend, Resume, true)]
    {
        let (fixture, inspector) = set_up(server, server, 5).await;
        let change = async |change| {
            server.change_member(fixture.host.name(), EVENT_QUEUE, change).await.unwrap();
        };
        let running = if is_running { Some(start_replica(&fixture).await) } else { None };
        change(fault).await;
        let _standby = if is_running { Some(start_replica(&fixture).await) } else { None };
        expect_error(inspect(&inspector).await, ErrorKind::Unavailable);

        change(repair).await;
        let mut active = match running {
            Some(active) => active,
            None => start_replica(&fixture).await,
        };
        for number in 0..5 {
            take(&mut active, number).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_standby_waits_for_the_events_of_a_replica_that_ends_without_a_leader() {
    let [first, peers @ ..] = launch_cluster().await;
    for _ in 0..4 {
        let (fixture, inspector) = set_up(&first, &first, 6).await;
        lead(&fixture, &peers[0]).await;
        let active = start_replica(&fixture).await;
        let mut standby = start_replica(&fixture).await;
        let change = async |node: &RabbitServer, change| {
            node.change_member(fixture.host.name(), EVENT_QUEUE, change).await.unwrap();
        };
        change(&peers[1], MemberChange::Stop).await;
        change(&peers[0], MemberChange::Stop).await;
        drop(active);
        expect_error(inspect(&inspector).await, ErrorKind::Unavailable);
        change(&peers[1], MemberChange::Start).await;
        for number in 0..6 {
            ack(next(&mut standby, &number.to_string()).await).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_ordered_backlog_keeps_its_order_through_leader_changes() {
    const BACKLOG: u32 = 3200;
    let [first, peers @ ..] = launch_cluster().await;
    // Every second fault also takes the lock away.
    let (fixture, inspector) = set_up(&first, &peers[0], BACKLOG).await;
    let mut active = start_replica(&fixture).await;
    let _standbys = [start_replica(&fixture).await, start_replica(&fixture).await];

    let faults = async {
        let signals = [Signal::TERM, Signal::KILL, Signal::STOP].into_iter().cycle();
        for (victim, signal) in peers.iter().cycle().zip(signals).take(24) {
            lead(&fixture, victim).await;
            match signal {
                Signal::TERM => victim.stop().await,
                Signal::KILL => victim.kill(),
                _ => victim.signal(signal),
            }
            .unwrap();
            let _newcomer = start_replica(&fixture).await;
            wait_until(async || inspect(&inspector).await).await;
            match signal {
                Signal::STOP => victim.signal(Signal::CONT),
                _ => victim.start().await,
            }
            .unwrap();
        }
    };
    let faults = faults.shared();
    let drain = async {
        for number in 0..BACKLOG {
            take(&mut active, number).await;
            if number + 100 == BACKLOG {
                faults.clone().await;
            } else if faults.peek().is_none() {
                sleep(Duration::from_millis(100)).await;
            }
        }
    };
    let watch = async {
        loop {
            if let Ok(state) = inspect(&inspector).await {
                assert!(state.pending > 0 && state.has_subscriber == Some(true), "{state:?}");
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let watched_faults = async {
        tokio::select! {
            () = faults.clone() => {}
            never = watch => never,
        }
    };
    tokio::join!(watched_faults, drain);
}
