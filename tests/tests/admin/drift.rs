//! Every drift policy, exercised on a real server.

use std::sync::Arc;
use std::time::Duration;

use mesh_admin::genesis::DriftStatus::{self, Blocked, NeedsApproval, Reconcilable, Reconciled};
use mesh_admin::genesis::{Approval, Genesis, Mode, Report};
use mesh_core::dead_letter::FailureRecord;
use mesh_core::permissions::Permissions;
use mesh_core::port::{Connection, Setting};
use mesh_core::topology::StreamName;
use mesh_testkit::clock::ManualClock;
use mesh_testkit::fixtures::{controller, module};
use mesh_tests::skewed_clock::SkewedClock;
use mesh_transport_mem::InMemoryDurableBroker;
use serde_json::json;

use self::Change::{Recreate, Update};
use crate::admin::fixture::*;

const MAIL: &str = "EVENTS/n1_mail";
/// A push consumer.
const BUILDER: &str = "BUILDS/builder";

#[derive(PartialEq)]
enum Change {
    Update,
    Recreate,
}

/// Each case has the resource, the setting that should be reported as drift, whether the resource
/// is updated or recreated to cause that drift, the expected outcome, and the JetStream settings to
/// apply.
const CASES: &[(&str, &str, Change, DriftStatus, &str)] = &[
    (
        "EVENTS",
        "subjects",
        Update,
        NeedsApproval,
        r#"{"subjects": ["mesh.events.*.>", "other.>"]}"#,
    ),
    ("EVENTS", "retention", Recreate, Blocked, r#"{"retention": "interest"}"#),
    ("EVENTS", "storage", Recreate, Blocked, r#"{"storage": "memory", "max_bytes": 1000000}"#),
    (
        "EVENTS",
        "discard",
        Update,
        NeedsApproval,
        r#"{"discard": "old", "discard_new_per_subject": false}"#,
    ),
    (
        "EVENTS",
        "discard_new_per_subject",
        Update,
        NeedsApproval,
        r#"{"discard_new_per_subject": false}"#,
    ),
    (
        "NODES",
        "discard_new_per_subject",
        Update,
        NeedsApproval,
        r#"{"discard_new_per_subject": false}"#,
    ),
    ("EVENTS", "max_bytes", Update, Reconciled, r#"{"max_bytes": 1000000}"#),
    ("EVENTS", "max_bytes", Update, Reconciled, r#"{"max_bytes": -1}"#),
    ("EVENTS", "max_age", Update, Reconciled, r#"{"max_age": 86400000000000}"#),
    ("EVENTS", "max_age", Update, Reconciled, r#"{"max_age": 0}"#),
    ("EVENTS", "max_consumers", Update, Reconciled, r#"{"max_consumers": 7}"#),
    ("EVENTS", "max_consumers", Update, Reconciled, r#"{"max_consumers": -1}"#),
    ("EVENTS", "max_messages_per_subject", Update, Reconciled, r#"{"max_msgs_per_subject": 10}"#),
    (
        "EVENTS",
        "max_messages_per_subject",
        Update,
        Reconciled,
        r#"{"max_msgs_per_subject": 5000000}"#,
    ),
    ("EVENTS", "max_messages", Update, Reconciled, r#"{"max_msgs": 10}"#),
    ("EVENTS", "max_message_bytes", Update, Reconciled, r#"{"max_msg_size": 100}"#),
    ("EVENTS", "max_message_bytes", Update, Reconciled, r#"{"max_msg_size": -1}"#),
    ("EVENTS", "deduplication_window", Update, Reconciled, r#"{"duplicate_window": 1000000000}"#),
    ("EVENTS", "no_ack", Update, Reconciled, r#"{"no_ack": true}"#),
    ("EVENTS", "sealed", Update, Blocked, r#"{"sealed": true}"#),
    ("EVENTS", "deny_purge", Update, Blocked, r#"{"deny_purge": true}"#),
    ("EVENTS", "deny_delete", Update, Blocked, r#"{"deny_delete": true}"#),
    ("BUILDS", "deny_purge", Recreate, Reconciled, r#"{"deny_purge": false}"#),
    ("ADVISORIES", "retention", Recreate, Blocked, r#"{"retention": "limits"}"#),
    ("NODES", "deny_purge", Update, Blocked, r#"{"deny_purge": true, "allow_rollup_hdrs": false}"#),
    (
        "EVENTS",
        "allow_rollup_hdrs",
        Recreate,
        Reconciled,
        r#"{"deny_purge": false, "allow_rollup_hdrs": true}"#,
    ),
    ("NODES", "allow_rollup_hdrs", Update, Reconciled, r#"{"allow_rollup_hdrs": false}"#),
    (
        "NODES",
        "allow_rollup_hdrs",
        Update,
        Blocked,
        r#"{"deny_purge": true, "allow_rollup_hdrs": false}"#,
    ),
    ("EVENTS", "allow_direct", Update, Reconciled, r#"{"allow_direct": true}"#),
    ("EVENTS", "allow_msg_ttl", Recreate, Blocked, r#"{"allow_msg_ttl": true}"#),
    (
        "EVENTS",
        "subject_delete_marker_ttl",
        Recreate,
        Reconciled,
        r#"{"allow_msg_ttl": true, "subject_delete_marker_ttl": 2000000000, "allow_rollup_hdrs": true, "deny_purge": false}"#,
    ),
    ("EVENTS", "allow_atomic", Update, Reconciled, r#"{"allow_atomic": false}"#),
    ("CONTROL", "allow_atomic", Update, Reconciled, r#"{"allow_atomic": true}"#),
    ("EVENTS", "allow_batched", Update, Reconciled, r#"{"allow_batched": true}"#),
    (
        "EVENTS",
        "allow_msg_counter",
        Recreate,
        Blocked,
        r#"{"discard": "old", "discard_new_per_subject": false, "allow_msg_counter": true}"#,
    ),
    (
        "EVENTS",
        "allow_msg_schedules",
        Recreate,
        Blocked,
        r#"{"discard": "old", "discard_new_per_subject": false, "allow_msg_schedules": true}"#,
    ),
    (
        "EVENTS",
        "persist_mode",
        Recreate,
        Blocked,
        r#"{"persist_mode": "async", "allow_atomic": false}"#,
    ),
    (
        "EVENTS",
        "mirror",
        Recreate,
        Blocked,
        r#"{"subjects": null, "mirror": {"name": "NODES"}, "allow_atomic": false, "discard": "old", "discard_new_per_subject": false, "duplicate_window": null}"#,
    ),
    ("EVENTS", "sources", Update, Reconciled, r#"{"sources": [{"name": "ELSEWHERE"}]}"#),
    (
        "EVENTS",
        "subject_transform",
        Update,
        Reconciled,
        r#"{"subject_transform": {"src": "mesh.events.shop.>", "dest": "mesh.events.x.>"}}"#,
    ),
    ("EVENTS", "republish", Update, Reconciled, r#"{"republish": {"src": ">", "dest": "copy.>"}}"#),
    (
        "EVENTS",
        "consumer_limits",
        Update,
        Reconciled,
        r#"{"consumer_limits": {"max_ack_pending": 5000}}"#,
    ),
    (MAIL, "deliver_from", Recreate, Blocked, r#"{"deliver_policy": "all"}"#),
    (MAIL, "ack_policy", Recreate, Blocked, r#"{"ack_policy": "all"}"#),
    (MAIL, "replay_policy", Recreate, Blocked, r#"{"replay_policy": "original"}"#),
    (
        MAIL,
        "durable_name",
        Recreate,
        Blocked,
        r#"{"durable_name": null, "inactive_threshold": 3600000000000}"#,
    ),
    (MAIL, "inactive_threshold", Update, Reconciled, r#"{"inactive_threshold": 3600000000000}"#),
    (
        MAIL,
        "inactive_threshold",
        Recreate,
        Blocked,
        r#"{"durable_name": null, "inactive_threshold": 3600000000000}"#,
    ),
    (BUILDER, "deliver_subject", Update, Reconciled, r#"{"deliver_subject": "elsewhere.a"}"#),
    (MAIL, "deliver_subject", Recreate, Blocked, r#"{"deliver_subject":"a", "max_waiting":null}"#),
    (BUILDER, "shared", Update, Reconciled, r#"{"deliver_group": "another"}"#),
    (MAIL, "filters", Update, Reconciled, r#"{"filter_subjects": ["mesh.events.shop.>"]}"#),
    (
        MAIL,
        "ordered",
        Update,
        Reconciled,
        r#"{"priority_groups": ["a"], "priority_policy": "overflow"}"#,
    ),
    (MAIL, "max_batch", Update, Reconciled, r#"{"max_batch": 1}"#),
    (MAIL, "max_expires", Update, Reconciled, r#"{"max_expires": 1000000}"#),
    (MAIL, "max_bytes", Update, Reconciled, r#"{"max_bytes": 1}"#),
    (MAIL, "backoff", Update, Reconciled, r#"{"backoff": [1000000000, 2000000000]}"#),
    (MAIL, "ack_wait", Update, Reconciled, r#"{"ack_wait": 1000000000}"#),
    (MAIL, "max_deliver", Update, Reconciled, r#"{"max_deliver": -1}"#),
    (MAIL, "max_ack_pending", Update, Reconciled, r#"{"max_ack_pending": 1}"#),
    (
        BUILDER,
        "flow_control",
        Recreate,
        Blocked,
        r#"{"flow_control": true, "idle_heartbeat": 1000000000}"#,
    ),
    (BUILDER, "idle_heartbeat", Recreate, Blocked, r#"{"idle_heartbeat": 1000000000}"#),
    (MAIL, "headers_only", Update, Reconciled, r#"{"headers_only": true}"#),
    (BUILDER, "rate_limit_bps", Update, Reconciled, r#"{"rate_limit_bps": 1000000}"#),
    (MAIL, "sample_freq", Update, Reconciled, r#"{"sample_freq": "100%"}"#),
    (MAIL, "mem_storage", Recreate, Blocked, r#"{"mem_storage": true}"#),
    (MAIL, "num_replicas", Update, Reconciled, r#"{"num_replicas": 1}"#),
];

fn status_of(report: &Report, object: &str, field: &str) -> Option<DriftStatus> {
    assert!(report.error.is_none(), "{report:?}");
    report
        .drift
        .iter()
        .find(|drift| drift.object == object && drift.field == field)
        .map(|drift| drift.status)
}

/// Returns the message counts of EVENTS and NODES and mail's backlog, once they are stable.
async fn stored(bus: &TestBus) -> [u64; 3] {
    let mut previous = None;
    wait_until(async || {
        let count = async |stream| bus.info(stream).await["state"]["messages"].as_u64().unwrap();
        let mail = bus.info(MAIL).await;
        let backlog =
            mail["num_pending"].as_u64().unwrap() + mail["num_ack_pending"].as_u64().unwrap();
        let current = [count("EVENTS").await, count("NODES").await, backlog];
        previous.replace(current).filter(|previous| *previous == current)
    })
    .await
}

async fn fill(bus: &TestBus, shop: &Connection) {
    for body in ["1", "2", "3"] {
        // Some recreated streams accept no messages.
        drop(publish(shop, body).await);
    }
    bus.request("mesh.node.n1.declare", &[("Nats-Rollup", "sub")], "1").await;
}

#[test]
fn every_setting_has_a_case() {
    for (settings, of_consumer) in [(Setting::OF_STREAMS, false), (Setting::OF_CONSUMERS, true)] {
        // A stream's replica count can differ only in a cluster.
        for setting in settings.iter().filter(|setting| **setting != Setting::Replicas) {
            let mut cases = CASES.iter().filter(|case| case.0.contains('/') == of_consumer);
            assert!(cases.any(|case| case.1 == setting.as_str()), "{setting}");
        }
    }
}

#[tokio::test]
async fn drift_is_handled_by_policy_and_loses_no_message() {
    let bus = TestBus::empty().await;
    let topology = topology();
    let shop = bus.connect("shop.n1").await;
    let mut covered = Vec::new();
    for (object, field, change, outcome, changes) in CASES {
        // The default tier runs one case for each kind of resource and outcome.
        let class = (object.contains('/'), *outcome);
        if mesh_tests::by_tier(true, false) && covered.contains(&class) {
            continue;
        }
        covered.push(class);
        let case = format!("{object} {changes}");
        let changes = serde_json::from_str(changes).unwrap();
        bus.delete_streams().await;
        assert!(bus.genesis(Mode::Create).await.is_converged(), "{case}");
        if *change == Recreate && *object != MAIL {
            bus.reconfigure(object, changes, true).await;
            assert_eq!(bus.genesis(Mode::Create).await.missing, [], "{case}");
            fill(&bus, &shop).await;
        } else {
            fill(&bus, &shop).await;
            bus.reconfigure(object, changes, *change == Recreate).await;
        }
        let messages = stored(&bus).await;
        let config = bus.info(object).await["config"].take();

        for mode in [Mode::DryRun, Mode::Create] {
            let status = status_of(&bus.genesis(mode).await, object, field).expect(&case);
            assert!(status == *outcome || status == Reconcilable, "{case}: {status:?}");
            assert_eq!(bus.info(object).await["config"], config, "{case}");
        }
        assert_eq!(
            status_of(&bus.genesis(Mode::Reconcile).await, object, field),
            Some(*outcome),
            "{case}"
        );
        let approval = Approval { object: (*object).to_owned(), field: (*field).to_owned() };
        let approved = Genesis::new(&topology)
            .with_approvals([approval])
            .run(&bus.controller, Mode::Reconcile)
            .await;
        let expected = match outcome {
            NeedsApproval => Some(Reconciled),
            Blocked => Some(Blocked),
            _ => None,
        };
        assert_eq!(status_of(&approved, object, field), expected, "{case}");
        assert_eq!(stored(&bus).await, messages, "{case}");
    }
}

#[tokio::test]
async fn limit_is_not_lowered_below_the_usage() {
    let bus = TestBus::provisioned().await;
    fill(&bus, &bus.connect("shop.n1").await).await;
    let extra = json!({ "stream_name": "EVENTS", "config": { "durable_name": "n9_old", "ack_policy": "explicit" } });
    bus.call("CREATE", "EVENTS/n9_old", extra).await;
    let messages = stored(&bus).await;
    let bytes = bus.info("EVENTS").await["state"]["bytes"].as_u64().unwrap();
    for (field, topology, expected) in [
        ("max_bytes", with_events(|events| events.max_bytes = bytes - 1), NeedsApproval),
        ("max_bytes", with_events(|events| events.max_bytes = bytes), Reconciled),
        ("max_consumers", with_events(|events| events.max_consumers = 3), NeedsApproval),
        ("max_consumers", with_events(|events| events.max_consumers = 4), Reconciled),
        (
            "max_messages_per_subject",
            with_events(|events| events.max_messages_per_subject = Some(2)),
            Blocked,
        ),
        (
            "max_messages_per_subject",
            with_events(|events| events.max_messages_per_subject = Some(3)),
            Reconciled,
        ),
        (
            "max_age",
            with_events(|events| events.max_age = Some(Duration::from_secs(3600))),
            Reconciled,
        ),
    ] {
        let report = Genesis::new(&topology).run(&bus.controller, Mode::Reconcile).await;
        assert_eq!(status_of(&report, "EVENTS", field), Some(expected), "{report:?}");
        assert_eq!(stored(&bus).await, messages, "{field}");
    }
}

#[tokio::test]
async fn max_age_is_not_lowered_below_the_oldest_message_despite_clock_skew() {
    let days = |count: u64| Duration::from_secs(count * 86_400);
    let broker_clock = ManualClock::new();
    let broker = InMemoryDurableBroker::builder(Arc::new(broker_clock.clone())).build();
    let [admin, shop] = [controller(), module("n1", "shop")]
        .map(|principal| broker.connect(principal, Permissions::allow_all()).unwrap());
    let clock = SkewedClock::new(Arc::new(broker_clock.clone()));
    let skewed =
        Connection::new(controller(), Arc::new(clock.clone()), Arc::clone(admin.transport()))
            .with_log(Arc::clone(admin.log().unwrap()));
    let keep_for = async |count| {
        Genesis::new(&with_events(|events| events.max_age = Some(days(count))))
            .run(&skewed, Mode::Reconcile)
            .await
    };

    assert!(keep_for(30).await.is_converged());
    publish(&shop, "old").await.unwrap();
    broker_clock.advance(days(10)).await;
    publish(&shop, "new").await.unwrap();
    for skew in [0, -8, -30, -3650, 3650] {
        clock.set_offset(skew * DAY_MS);
        assert_eq!(
            status_of(&keep_for(7).await, "EVENTS", "max_age"),
            Some(NeedsApproval),
            "{skew}"
        );
    }
    let events = admin.administration().unwrap().inspect(StreamName::Events).await;
    assert_eq!(events.unwrap().unwrap().messages, 2);
}

#[tokio::test]
async fn pattern_stays_while_a_failed_event_waits_to_become_a_dead_letter() {
    let bus = TestBus::provisioned().await;
    publish(&bus.connect("shop.n1").await, "1").await.unwrap();
    bus.receive(1).await;
    let consumer = mail_consumer().consumer;
    let record = FailureRecord { consumer, sequence: 1, deliveries: 1, reason: None };
    let mail = bus.connect("mail.n1").await;
    mail.streams().unwrap().append(record.to_message(), <_>::default()).await.unwrap();

    let mut spec = topology().consumer(&mail_consumer()).unwrap().clone();
    spec.filters = vec!["mesh.events.other.>".parse().unwrap()];
    let report =
        Genesis::new(&topology().with_consumer(spec)).run(&bus.controller, Mode::Reconcile).await;
    assert_eq!(status_of(&report, MAIL, "filters"), Some(NeedsApproval));
}
