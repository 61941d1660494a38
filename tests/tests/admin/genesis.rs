//! Creating resources, and handling those that are not in the topology.

use mesh_admin::genesis::{
    DriftStatus, FloorFile, Genesis, Mode, Pending, RetireError, SkippedCheck, Status,
};
use mesh_core::port::{ConsumeOptions, ErrorKind, Resource};
use mesh_core::topology::StreamName;
use mesh_testkit::fixtures::{self, consumer};
use mesh_tests::amqp_endpoint;
use mesh_tests::servers::rabbit::{self, Account};
use mesh_transport_amqp::{AmqpOptions, connect};
use serde_json::{Value, json};

use crate::admin::fixture::*;

#[tokio::test]
async fn genesis_creates_everything_once() {
    let bus = TestBus::empty().await;
    let dry_run = bus.genesis(Mode::DryRun).await;
    assert_eq!((dry_run.missing.len(), dry_run.is_converged()), (RESOURCES, false));
    assert_eq!(bus.api("STREAM.NAMES", Value::Null).await["total"], 0);

    let first = bus.genesis(Mode::Create).await;
    assert_eq!((first.created.len(), first.is_converged()), (RESOURCES, true));
    for stream in StreamName::ALL {
        let config = bus.info(stream.as_str()).await["config"].take();
        let is_queue =
            matches!(stream, StreamName::Control | StreamName::Builds | StreamName::Advisories);
        assert_eq!(config["retention"], if is_queue { "workqueue" } else { "limits" });
        assert_eq!((&config["discard"], &config["storage"]), (&json!("new"), &json!("file")));
    }

    let shop = bus.connect("shop.n1").await;
    publish(&shop, "1").await.unwrap();
    assert_eq!(bus.receive(1).await, ["1"]);
    publish(&shop, "2").await.unwrap();
    let snapshot = async || {
        let mut all = Vec::new();
        for resource in &first.created {
            let info = bus.info(&resource.to_string()).await;
            all.push([info["created"].clone(), info["config"].clone()]);
        }
        all
    };
    let before = snapshot().await;
    for mode in [Mode::DryRun, Mode::Create, Mode::Reconcile] {
        let again = bus.genesis(mode).await;
        assert_eq!((again.created, again.drift, again.existing), (vec![], vec![], RESOURCES));
    }
    assert_eq!(snapshot().await, before);
    assert_eq!(bus.receive(1).await, ["2"]);
}

#[tokio::test]
async fn closed_events_stream_rejects_publishers_until_genesis_completes() {
    let bus = TestBus::provisioned().await;
    bus.call("DELETE", "EVENTS/n1_mail", Value::Null).await;
    bus.reconfigure("EVENTS", json!({ "max_bytes": 1 }), false).await;
    let report = bus.genesis(Mode::DryRun).await;
    assert_eq!(
        (report.missing, report.drift[0].field.as_str()),
        (vec![Resource::Consumer(mail_consumer())], "max_bytes")
    );
    let shop = bus.connect("shop.n1").await;
    let error = publish(&shop, "1").await.unwrap_err();
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Full, true));
    assert!(bus.genesis(Mode::Create).await.is_converged());
    publish(&shop, "1").await.unwrap();
}

#[tokio::test]
async fn deleted_consumer_is_recreated_after_its_recorded_floor() {
    let bus = TestBus::empty().await;
    let topology = topology();
    let dir = tempfile::tempdir().unwrap();
    let genesis = Genesis::new(&topology).with_floors(FloorFile::new(dir.path().join("floors")));
    let shop = bus.connect("shop.n1").await;
    // The first round starts at the consumer's creation, and the second at its ack floor.
    for bodies in [["1", "2"], ["3", "4"]] {
        assert!(genesis.run(&bus.controller, Mode::Create).await.is_converged());
        bus.call("DELETE", "EVENTS/n1_mail", Value::Null).await;
        for body in bodies {
            publish(&shop, body).await.unwrap();
        }
        let report = genesis.run(&bus.controller, Mode::Create).await;
        assert!(report.is_converged(), "{report:?}");
        assert_eq!(bus.receive(2).await, bodies);
        wait_until(async || bus.info("EVENTS/n1_mail").await["num_ack_pending"] == 0).await;
    }
}

#[tokio::test]
async fn unmanaged_resources_are_reported_and_retired_only_on_request() {
    let bus = TestBus::provisioned().await;
    let topology = topology();
    let old = consumer(StreamName::Events, "n1_old");
    let config = json!({ "stream_name": "EVENTS", "config": { "durable_name": "n1_old", "ack_policy": "explicit", "deliver_policy": "new" } });
    bus.call("CREATE", "EVENTS/n1_old", config.clone()).await;
    bus.call("CREATE", "ORDERS", json!({ "name": "ORDERS" })).await;
    publish(&bus.connect("shop.n1").await, "1").await.unwrap();
    wait_until(async || bus.info("EVENTS/n1_old").await["num_pending"] == 1).await;

    let genesis = Genesis::new(&topology);
    let report = genesis.run(&bus.controller, Mode::Reconcile).await;
    let found = report.unmanaged.iter().map(|found| (found.object.to_string(), found.pending));
    assert_eq!(
        found.collect::<Vec<_>>(),
        [("EVENTS/n1_old".into(), Some(1)), ("ORDERS".into(), None)]
    );
    assert!(report.is_converged());

    assert!(matches!(
        genesis.retire(&bus.controller, &old, Pending::Keep).await,
        Err(RetireError::HasPending(1))
    ));
    assert!(matches!(genesis.retire(&bus.controller, &old, Pending::Discard).await, Ok(1)));
    assert!(matches!(
        genesis.retire(&bus.controller, &old, Pending::Discard).await,
        Err(RetireError::NotFound)
    ));
    bus.call("CREATE", "EVENTS/n1_old", config).await;
    assert!(matches!(genesis.retire(&bus.controller, &old, Pending::Keep).await, Ok(0)));
}

#[tokio::test]
async fn managed_or_subscribed_consumer_is_not_retired() {
    let bus = TestBus::provisioned().await;
    let mail = bus.connect("mail.n1").await;
    assert!(matches!(
        Genesis::new(&topology()).retire(&bus.controller, &mail_consumer(), Pending::Discard).await,
        Err(RetireError::Managed)
    ));
    let mut deliveries =
        mail.streams().unwrap().consume(mail_consumer(), ConsumeOptions::default()).await.unwrap();
    tokio::spawn(async move { deliveries.next().await });
    wait_until(async || bus.info("EVENTS/n1_mail").await["num_waiting"] != 0).await;
    let without_events = topology().without_stream(StreamName::Events);
    assert!(matches!(
        Genesis::new(&without_events)
            .retire(&bus.controller, &mail_consumer(), Pending::Keep)
            .await,
        Err(RetireError::HasSubscriber)
    ));
}

#[tokio::test]
async fn genesis_on_rabbitmq_reports_unsupported_checks() {
    let server = rabbit::shared().await.unwrap();
    let host = server.virtual_host().await.unwrap();
    host.account(&Account::new("genesis", "password").all_permissions()).await.unwrap();
    let url = host.url_for("genesis", "password");
    let endpoint =
        amqp_endpoint::from_url(&url, &server.fingerprint(), &fixtures::controller()).unwrap();
    let controller = connect(endpoint, AmqpOptions::default()).await.unwrap();
    let topology = topology();
    let genesis = Genesis::new(&topology);

    let dry_run = genesis.run(&controller, Mode::DryRun).await;
    assert!(dry_run.missing.contains(&Resource::Consumer(mail_consumer())), "{dry_run:?}");
    assert!(dry_run.unsupported.contains(&SkippedCheck::Drift));
    let created = genesis.run(&controller, Mode::Create).await;
    assert!(
        created.is_converged() && created.created.len() == dry_run.missing.len(),
        "{created:?}"
    );
    let status = Status::inspect(&genesis, &controller, None).await.unwrap();
    assert_eq!((status.alarms, status.dead_letters.count), (vec![], Some(0)));

    let mut mail = topology.consumer(&mail_consumer()).unwrap().clone();
    mail.config.max_deliver = Some(9);
    let report =
        Genesis::new(&topology.clone().with_consumer(mail)).run(&controller, Mode::Reconcile).await;
    let drift: Vec<_> =
        report.drift.iter().map(|drift| (drift.field.as_str(), drift.status)).collect();
    assert_eq!(drift, [("x-delivery-limit", DriftStatus::Blocked)]);

    let without_events = topology.without_stream(StreamName::Events);
    assert!(matches!(
        Genesis::new(&without_events).retire(&controller, &mail_consumer(), Pending::Keep).await,
        Err(RetireError::PendingUnknown)
    ));
    assert!(matches!(
        Genesis::new(&without_events).retire(&controller, &mail_consumer(), Pending::Discard).await,
        Ok(0)
    ));
}
