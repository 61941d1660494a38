//! Ordered consumers while nodes fail, and quorum queues without a leader, which RabbitMQ reports as
//! empty and unused.

use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_all};
use mesh_core::port::{ConsumeOptions, ConsumerState, Deliveries, ErrorKind, TransportError};
use mesh_core::topology::{ConsumerConfig, StreamName};
use mesh_tests::amqp::{
    TIMEOUT, ack, append, assert_contains, credential, events_of, expect_error, next, password,
};
use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::rabbit::{self, MemberChange, RabbitConfig, RabbitServer};
use mesh_tests::wait::poll_api;
use mesh_transport_amqp::Endpoint;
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
    fixture.queue("lock.n1.mail.election", json!({ "x-queue-type": "quorum" })).await;
    let connection = fixture.connect("n1.mail").await;
    for number in 0..backlog {
        append(&connection, EVENT, &number.to_string()).await;
    }
    let controller = fixture.connect_new("substrate").await;
    (fixture, controller)
}

async fn start_replica(fixture: &Fixture) -> Deliveries {
    subscribe_in_order(&fixture.connect("n1.mail").await).await
}

async fn subscribe_in_order(connection: &Connection) -> Deliveries {
    let config = ConsumerConfig { ordered: true, ..ConsumerConfig::for_stream(StreamName::Events) };
    let prefetch = 2.try_into().unwrap();
    let options =
        ConsumeOptions { config: Some(config), prefetch, timeout: TIMEOUT, ..Default::default() };
    connection.streams().unwrap().consume(events_of("n1_mail"), options).await.unwrap()
}

/// Connects a replica through `node`, which it never leaves for another.
async fn connect_through(fixture: &Fixture, node: &RabbitServer) -> Connection {
    let url = node.url_for("n1.mail", &password("n1.mail"), fixture.host.name());
    let endpoint = Endpoint::from_credential(&credential(&url, &node.fingerprint(), "n1.mail"));
    mesh_transport_amqp::connect(endpoint.unwrap(), Default::default()).await.unwrap()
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
async fn full_tier_queue_that_does_not_answer_is_not_empty_and_loses_no_delivery() {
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_one_standby_takes_over_in_order_when_the_active_replicas_node_restarts() {
    const RESTARTS: u32 = 40;
    const EVENTS_EACH: u32 = 20;
    let [first, victim, third] = launch_cluster().await;
    // The lock fails with the active replica, as it does if that replica has created it.
    let (fixture, _) = set_up(&first, &victim, RESTARTS * EVENTS_EACH).await;
    for round in 0..RESTARTS {
        let active = connect_through(&fixture, &victim).await;
        let mut deliveries = subscribe_in_order(&active).await;
        let start = round * EVENTS_EACH;
        let _held = next(&mut deliveries, &start.to_string()).await;
        // So many standbys are likely to try at the same moment.
        let nodes = [&first, &third].into_iter().cycle().take(12);
        let standbys = join_all(nodes.map(|node| connect_through(&fixture, node))).await;
        let mut streams = join_all(standbys.iter().map(subscribe_in_order)).await;

        let is_crash = round % 2 == 1;
        if is_crash { victim.kill() } else { victim.stop().await }.unwrap();
        active.transport().close(Duration::ZERO).await;
        let body = start.to_string();
        let take_over = async {
            let firsts = streams.iter_mut().map(|stream| Box::pin(next(stream, &body)));
            let (delivery, winner, _) = select_all(firsts).await;
            let mut deliveries = vec![delivery];
            for number in start + 1..start + EVENTS_EACH {
                ack(deliveries.pop().unwrap()).await;
                deliveries.push(next(&mut streams[winner], &number.to_string()).await);
            }
            ack(deliveries.pop().unwrap()).await;
            winner
        };
        // After a crash, the queue counts the dead consumer until its node has returned.
        let winner = if is_crash {
            tokio::join!(take_over, async { victim.start().await.unwrap() }).0
        } else {
            let winner = take_over.await;
            victim.start().await.unwrap();
            winner
        };
        let mut standbys = standbys;
        let winner = standbys.swap_remove(winner);
        join_all(standbys.iter().map(|standby| standby.transport().close(TIMEOUT))).await;
        winner.transport().close(TIMEOUT).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_standby_names_the_crashed_node_and_takes_over_once_it_is_forgotten() {
    let [first, victim, _third] = launch_cluster().await;
    let (fixture, inspector) = set_up(&first, &victim, 6).await;
    let mut active = subscribe_in_order(&connect_through(&fixture, &victim).await).await;
    let _held = next(&mut active, "0").await;
    let standby = fixture.connect("n1.mail").await;
    let mut deliveries = subscribe_in_order(&standby).await;
    let consumer = events_of("n1_mail");
    let admin = inspector.administration().unwrap();
    assert!(!admin.awaits_lost_subscriber(&consumer).await.unwrap());

    victim.kill().unwrap();
    let error = || standby.streams().unwrap().subscriber_state(&consumer).unwrap().error;
    wait_until(async || error().is_some()).await;
    assert_contains(&error().unwrap(), "forget_cluster_node");
    assert!(admin.awaits_lost_subscriber(&consumer).await.unwrap());

    first.control(&["forget_cluster_node", victim.name()]).await.unwrap();
    for number in 0..6 {
        ack(next(&mut deliveries, &number.to_string()).await).await;
    }
    assert!(error().is_none());
}
