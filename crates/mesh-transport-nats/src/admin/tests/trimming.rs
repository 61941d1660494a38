//! Ack floors and purging on a real server.

use futures_util::StreamExt as _;

use super::*;

const EVENTS: StreamName = StreamName::Events;
const SOLD: &str = "mesh.events.shop.sold";

/// Returns the filters and the floor of a consumer.
async fn floor(admin: &Admin<Recorder>, name: &str) -> (Vec<String>, u64) {
    let floors = admin.ack_floors(EVENTS).await.unwrap();
    let floor = floors.iter().find(|floor| floor.consumer.to_string() == name).unwrap();
    (floor.filters.iter().map(ToString::to_string).collect(), floor.sequence)
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn ack_floor_waits_for_a_delayed_nak_and_passes_an_exhausted_message() {
    let (_server, admin, raw) = start().await;
    admin.assert(&only(EVENTS)).await.unwrap();
    raw.update_consumer("EVENTS", "n1_mail", &json!({ "max_deliver": 2 })).await;
    raw.append_all(SOLD, &["1"]).await;
    let mut deliveries = raw.pull("n1_mail", 10).await;
    let sequence = async || floor(&admin, "EVENTS/n1_mail").await.1;

    let ack_subject = deliveries.next().await.unwrap().reply.unwrap();
    raw.0.request(ack_subject.clone(), r#"-NAK {"delay": 600000000000}"#.into()).await.unwrap();
    assert_eq!(sequence().await, 0);
    raw.0.request(ack_subject, "-NAK".into()).await.unwrap();
    let ack_subject = deliveries.next().await.unwrap().reply.unwrap();
    assert_eq!(sequence().await, 0);
    raw.0.request(ack_subject, "-NAK".into()).await.unwrap();
    wait_for(sequence, &1).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn ack_floors_of_unmanaged_consumers_are_conservative() {
    let (_server, admin, raw) = start().await;
    admin.assert(&only(EVENTS)).await.unwrap();
    raw.append_all(SOLD, &["1"]).await;
    let too_long = format!("{SOLD}.{}", "x".repeat(300));
    for (name, changes, filter, sequence) in [
        ("Single", json!({ "filter_subject": SOLD }), SOLD, 1),
        ("Unfiltered", json!({}), ">", 1),
        ("Invalid", json!({ "filter_subjects": [SOLD, too_long] }), ">", 1),
        ("Unacked", json!({ "ack_policy": "none" }), ">", 0),
    ] {
        let config =
            json!({ "durable_name": name, "ack_policy": "explicit", "deliver_policy": "new" });
        raw.configure_consumer("create", "EVENTS", name, patched(&config, &changes)).await;
        let found = floor(&admin, &format!("EVENTS/{name}")).await;
        assert_eq!(found, (vec![filter.to_owned()], sequence), "{name}");
    }
}

/// A purge request fails this test before nats-server 2.15.
#[tokio::test]
#[ignore = "requires a broker"]
async fn purge_keeps_the_backlog_of_other_subjects() {
    let (_server, admin, raw) = start().await;
    let consumes = ["shop.sold", "shop.closed"].map(|text| Filter::new(text).unwrap());
    let node = "n1".parse().unwrap();
    let module = "crm".parse().unwrap();
    let topology = only(EVENTS).with_module(&node, &module, &consumes).unwrap();
    admin.assert(&topology).await.unwrap();
    raw.append_all(SOLD, &["1"]).await;
    raw.append_all("mesh.events.shop.closed", &["2"]).await;
    raw.append_all(SOLD, &["3", "4"]).await;
    for (through, purged) in [(0, 0), (1, 1), (u64::MAX, 2)] {
        assert_eq!(admin.purge(EVENTS, Some(&subject(SOLD)), through).await.unwrap(), purged);
    }
    let mut deliveries = raw.pull("n1_crm", 10).await;
    raw.append_all(SOLD, &["5"]).await;
    assert_eq!(deliveries.next().await.unwrap().payload, "2");
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn backlog_is_reported_after_failed_deliveries() {
    let (_server, admin, raw) = start().await;
    admin.assert(&only(EVENTS)).await.unwrap();
    raw.append_all(SOLD, &["x"; 120]).await;
    // Each subscriber leaves after one event, so the rest of its batch is not delivered.
    for _ in 0..20 {
        let inbox = raw.0.new_inbox();
        let mut deliveries = raw.0.subscribe(inbox.clone()).await.unwrap();
        deliveries.unsubscribe_after(1).await.unwrap();
        let next = "$JS.API.CONSUMER.MSG.NEXT.EVENTS.n1_mail";
        raw.0.publish_with_reply(next, inbox, "40".into()).await.unwrap();
        deliveries.next().await.unwrap();
    }
    let state = admin.inspect_consumer(&consumer(EVENTS, "n1_mail")).await.unwrap().unwrap();
    assert!(state.pending > 0 || state.in_flight == Some(120), "{state:?}");
}
