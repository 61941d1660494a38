use mesh_core::port::{Connection, Drift, Resource, Setting};

use super::*;

async fn assert_topology(controller: &Connection, topology: &Topology) -> Vec<Drift> {
    wait(controller.administration().unwrap().assert(topology)).await.unwrap()
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn queue_drift_is_reported_in_full_without_disturbing_consumers() {
    let fixture = Fixture::new().await;
    let controller = fixture.connect_new("substrate").await;
    assert_contains(&controller.broker().unwrap(), "RabbitMQ ");
    assert_eq!(assert_topology(&controller, &topology(&["mail"], "shop.>")).await, []);
    let mut deliveries = consume(&controller, events_of("n1_mail")).await;
    fixture
        .queue("n1.edge.events", json!({ "x-queue-type": "quorum", "x-delivery-limit": 4 }))
        .await;
    for _ in 0..2 {
        let drift = assert_topology(&controller, &topology(&["mail", "edge"], "shop.>")).await;
        let mut consumer_drift: Vec<_> = drift
            .iter()
            .filter(|drift| drift.resource == Resource::Consumer(events_of("n1_edge")))
            .map(|drift| {
                (drift.setting.as_str(), &*drift.expected, &*drift.found, drift.reconciled)
            })
            .collect();
        consumer_drift.sort_unstable();
        let expected = [
            ("x-dead-letter-exchange", "mesh.events.dead", "none", false),
            ("x-dead-letter-strategy", "at-least-once", "none", false),
            ("x-delivery-limit", "99", "4", false),
        ];
        assert_eq!(consumer_drift, expected);
    }
    append(&controller, "mesh.events.shop.sold", "1").await;
    ack(next(&mut deliveries, "1").await).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn exchange_of_another_type_is_reported() {
    let fixture = Fixture::new().await;
    fixture.put("exchanges", "mesh.rpc", json!({ "type": "direct", "durable": true })).await;
    let drift = assert_topology(&fixture.connect_new("substrate").await, &Topology::new()).await;
    let resource = Resource::Other("mesh.rpc".into());
    let expected = "topic".into();
    let found = "direct".into();
    assert_eq!(
        drift,
        [Drift { resource, setting: Setting::ExchangeType, expected, found, reconciled: false }]
    );
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn denied_declaration_names_the_object() {
    let fixture = Fixture::new().await;
    fixture.add(account("substrate").resource_permissions("", "", "")).await;
    let controller = fixture.connect("substrate").await;
    let result = controller.administration().unwrap().assert(&Topology::new()).await;
    assert_eq!(expect_error(result, ErrorKind::Denied).subject(), Some("mesh.events"));
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn retiring_a_work_queue_is_unsupported() {
    let fixture = Fixture::new().await;
    let controller = fixture.connect_new("substrate").await;
    assert_eq!(assert_topology(&controller, &Topology::new()).await, []);
    let admin = controller.administration().unwrap();
    for stream in [StreamName::Control, StreamName::Builds, StreamName::EventsDead] {
        let retired = admin.retire(&fixtures::consumer(stream, "controller")).await;
        expect_error(retired, ErrorKind::Unsupported);
        assert_eq!(admin.inspect(stream).await.unwrap().unwrap().messages, 0);
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn full_queue_rejects_appends_and_keeps_its_messages() {
    let fixture = Fixture::new().await;
    let mut topology = topology(&["mail"], "shop.>");
    for stream in [StreamName::Control, StreamName::Events] {
        let mut spec = topology.stream(stream).unwrap().clone();
        spec.max_bytes = 8 * 1024;
        topology = topology.with_stream(spec);
    }
    let controller = fixture.connect_new("substrate").await;
    assert_eq!(assert_topology(&controller, &topology).await, []);
    for (user, subject, consumer) in [
        (
            "host.n1",
            "mesh.control.n1.report",
            fixtures::consumer(StreamName::Control, "controller"),
        ),
        ("n1.shop", "mesh.events.shop.sold", events_of("n1_mail")),
    ] {
        let sender = fixture.connect_new(user).await;
        let mut stored = 0;
        let result = loop {
            match try_append(&sender, subject, &format!("{stored:01000}")).await {
                // A quorum queue can overshoot its limit.
                Ok(()) if stored < 10_000 => stored += 1,
                other => break other,
            }
        };
        assert!(expect_error(result, ErrorKind::Full).is_retryable() && stored > 2, "{stored}");
        publish(&sender, subject, "a publish succeeds although the queue is full").await;
        let mut deliveries = consume(&controller, consumer).await;
        for number in 0..stored {
            ack(next(&mut deliveries, &format!("{number:01000}")).await).await;
        }
        // The publisher's channel learns asynchronously that the queue has space again.
        wait(async { while try_append(&sender, subject, "fits").await.is_err() {} }).await;
    }
}
