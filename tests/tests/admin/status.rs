//! The health report.

use mesh_admin::genesis::{Genesis, Mode, Status, events_fenced, set_events_fenced};
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::port::{AppendOptions, ConsumeOptions, ErrorKind, Limits};
use mesh_core::time::Timestamp;
use mesh_core::topology::StreamName;
use mesh_testkit::fixtures::consumer;
use mesh_tests::servers::nats::MeshCluster;
use serde_json::json;

use crate::admin::fixture::*;

async fn inspect(bus: &TestBus, ignore_before: Option<Timestamp>) -> Status {
    Status::inspect(&Genesis::new(&topology()), &bus.controller, ignore_before).await.unwrap()
}

fn has_alarm(status: &Status, part: &str) -> bool {
    status.alarms.iter().any(|alarm| alarm.message.contains(part))
}

#[tokio::test]
async fn bus_is_healthy_after_genesis() {
    let bus = TestBus::empty().await;
    assert_eq!(inspect(&bus, None).await.alarms.len(), RESOURCES);
    bus.genesis(Mode::Create).await;
    let status = inspect(&bus, None).await;
    assert_eq!((status.alarms, status.consumers.len()), (vec![], 7));
    assert!(status.broker.unwrap().starts_with("nats-server"));
}

#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_cluster_reports_leaders_lagging_replicas_and_a_lost_quorum() {
    let cluster = MeshCluster::launch_with(layout(), |_, file| file).await.unwrap();
    let members = cluster.servers().members();
    let topology = topology().with_replicas(3);
    let controller = dial(&cluster.credential("controller").unwrap()).await;
    let genesis = Genesis::new(&topology);
    let inspect = async || Status::inspect(&genesis, &controller, None).await;
    assert_eq!(genesis.run(&controller, Mode::Create).await.created.len(), RESOURCES);
    let status = wait_until(async || inspect().await.ok().filter(|it| it.alarms.is_empty())).await;
    assert_eq!(status.replication.unwrap().leaders.values().flatten().count(), 6);

    members[0].kill().unwrap();
    // The elections delay the report, but do not make it fail.
    let expected = format!("{RESOURCES} replicas on member n1 are offline or behind");
    wait_until(async || has_alarm(&inspect().await.unwrap(), &expected)).await;

    members[1].kill().unwrap();
    let error = wait_until(async || inspect().await.err()).await;
    assert_eq!(error.source.kind(), ErrorKind::NoQuorum, "{error}");
}

#[tokio::test]
async fn backlog_is_an_alarm_without_a_subscriber_or_while_paused() {
    let bus = TestBus::provisioned().await;
    let mail = bus.connect("mail.n1").await;
    let mut deliveries =
        mail.streams().unwrap().consume(mail_consumer(), ConsumeOptions::default()).await.unwrap();
    publish(&bus.connect("shop.n1").await, "1").await.unwrap();
    let _held = deliveries.next().await;
    wait_until(async || {
        let status = inspect(&bus, None).await;
        let mail = status.consumers.iter().find(|status| status.consumer == mail_consumer())?;
        (mail.in_flight == Some(1)
            && has_alarm(&status, "n2.log has 1 pending")
            && !has_alarm(&status, "n1.mail"))
        .then_some(())
    })
    .await;
    bus.controller.require_log().unwrap().set_paused(&mail_consumer(), true).await.unwrap();
    bus.reconfigure("EVENTS/n1_mail", json!({ "max_ack_pending": 7 }), false).await;
    assert_eq!(bus.genesis(Mode::Reconcile).await.drift.len(), 1);
    let status = inspect(&bus, None).await;
    assert!(has_alarm(&status, "n1.mail has 1 pending messages and is paused"));
    assert_eq!(status.genesis.drift, []);
}

#[tokio::test]
async fn fence_refuses_events_and_is_drift_only_outside_a_cutover() {
    let bus = TestBus::provisioned().await;
    let topology = topology();
    let admin = &**bus.controller.require_log().unwrap();
    let shop = bus.connect("shop.n1").await;
    for fenced in [true, true, false] {
        set_events_fenced(admin, &topology, fenced).await.unwrap();
        let genesis = Genesis::new(&topology).with_fence(true);
        assert_eq!(genesis.run(&bus.controller, Mode::Reconcile).await.drift, []);
        assert_eq!(has_alarm(&inspect(&bus, None).await, "subjects"), fenced);
        assert_eq!(events_fenced(admin, &topology).await.unwrap(), fenced);
        assert_eq!(publish(&shop, "1").await.is_err(), fenced);
    }
}

#[tokio::test]
async fn dead_letters_are_grouped_by_consumer_and_reason() {
    let bus = TestBus::provisioned().await;
    let minute = |number: i64| Timestamp::from_millis(1_700_000_000_000 + number * 60_000);
    for (name, reason, time) in [
        ("n1_mail", DeadLetterReason::MaxDeliver, 3),
        ("n1_mail", DeadLetterReason::MaxDeliver, 1),
        ("n1_mail", DeadLetterReason::Rejected, 2),
        ("n1_log", DeadLetterReason::Undecodable, 5),
    ] {
        let consumer = consumer(StreamName::Events, name);
        let time = minute(time);
        let letter = DeadLetter {
            subject: None,
            consumer,
            sequence: Some(1),
            deliveries: Some(5),
            reason,
            error: None,
            time,
        };
        let message = letter.to_message(None, &Limits::default());
        bus.controller.streams().unwrap().append(message, AppendOptions::default()).await.unwrap();
    }
    bus.request("mesh.events.dead", &[], "not a dead letter").await;

    let letters = inspect(&bus, None).await.dead_letters;
    assert_eq!(
        (letters.count, letters.read, letters.unreadable, letters.new),
        (Some(5), Some(5), 1, 5)
    );
    let groups: Vec<_> = letters
        .groups
        .iter()
        .map(|group| (&*group.consumer, &*group.reason, group.count, group.oldest))
        .collect();
    assert_eq!(
        groups,
        [
            ("n1_log", "undecodable", 1, minute(5)),
            ("n1_mail", "max-deliver", 2, minute(1)),
            ("n1_mail", "rejected", 1, minute(2))
        ]
    );
    // An unreadable letter has no time, so it is never ignored.
    assert!(has_alarm(&inspect(&bus, Some(minute(4))).await, "2 new dead letters"));
    bus.api("STREAM.MSG.DELETE.EVENTS_DEAD", json!({ "seq": 2 })).await;
    assert_eq!(inspect(&bus, None).await.dead_letters.read, Some(4));
}

#[tokio::test]
async fn stream_is_an_alarm_from_80_percent_of_its_size() {
    let bus = TestBus::provisioned().await;
    publish(&bus.connect("shop.n1").await, &"x".repeat(8000)).await.unwrap();
    let bytes = bus.info("EVENTS").await["state"]["bytes"].as_u64().unwrap();
    for (percent, expected) in [(79, false), (80, true)] {
        bus.reconfigure("EVENTS", json!({ "max_bytes": bytes * 100 / percent }), false).await;
        let status = inspect(&bus, None).await;
        assert_eq!(has_alarm(&status, "% full"), expected);
        assert!(has_alarm(&status, "EVENTS: max_bytes is"));
    }
}
