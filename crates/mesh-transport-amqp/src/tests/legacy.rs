use lapin::options::QueueDeclareOptions;
use mesh_core::credential::LegacyModules;
use mesh_core::port::Connection;

use super::*;

/// Connects as `n1.mail` to a bus on which `shop` is a legacy module.
async fn connect_marked(fixture: &Fixture) -> Connection {
    let legacy = LegacyModules::Listed([fixtures::module_name("shop")].into());
    let endpoint = Endpoint::from_credential(&fixture.credential("n1.mail")).unwrap();
    crate::connect(endpoint.with_legacy(legacy), AmqpOptions::default()).await.unwrap()
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn own_queue_is_declared_and_keeps_events_until_their_module_is_marked() {
    let fixture = Fixture::new().await.with_exchanges().await;
    let raw = RawClient::connect(&fixture, "n1.shop").await;
    let mail = fixture.connect("n1.mail").await;
    let patterns = ["mesh.events.shop.>", "mesh.events.crm.>"];
    expect_error(try_consume(&mail, events_of("n1_crm"), &patterns).await, ErrorKind::NotFound);
    let mut deliveries = try_consume(&mail, events_of("n1_mail"), &patterns[..1]).await.unwrap();
    raw.publish("mesh.events", "shop.sold", BasicProperties::default()).await;
    assert_contains(&receive_error(&mut deliveries).await, "mark it as `legacy`");
    mail.transport().close(TIMEOUT).await;

    // A legacy implementation of the module can declare the same queue.
    let queue = "n1.mail.events".into();
    let options = QueueDeclareOptions::durable();
    raw.channel.queue_declare(queue, options, table([])).await.unwrap();

    let mail = connect_marked(&fixture).await;
    let mut deliveries = try_consume(&mail, events_of("n1_mail"), &patterns).await.unwrap();
    assert!(!next(&mut deliveries, "raw").await.is_sender_verified());
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn missing_binding_is_added_and_legacy_account_cannot_forge_events() {
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.queue("n1.mail.events", json!({ "x-queue-type": "quorum" })).await;
    let raw = RawClient::connect(&fixture, "n1.shop").await;
    let mail = connect_marked(&fixture).await;
    let mut events = try_consume(&mail, events_of("n1_mail"), &["mesh.events.*.>"]).await.unwrap();
    raw.publish("mesh.events", "mail.sent", sent_by("n1.shop")).await;
    expect_refused(&mut events, "mail.sent", RefusalReason::WrongUserId).await;
    append(&mail, "mesh.events.mail.sent", "genuine").await;
    assert!(next(&mut events, "genuine").await.is_sender_verified());
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn message_rerouted_by_dead_lettering_has_no_sender() {
    const GRANT: &str = "serve.mail.provision_grant";
    let fixture = Fixture::new().await.with_exchanges().await;
    for (exchange, key) in [("mesh.events", "crm.refunded"), ("mesh.rpc", GRANT)] {
        let arguments = json!({
            "x-message-ttl": 0,
            "x-dead-letter-exchange": exchange,
            "x-dead-letter-routing-key": key,
        });
        fixture.queue(exchange, arguments).await;
    }
    let raw = RawClient::connect(&fixture, "substrate").await;
    let mail = connect_marked(&fixture).await;
    let mut events = try_consume(&mail, events_of("n1_mail"), &["mesh.events.*.>"]).await.unwrap();
    let mut calls = serve(&mail, "mesh.tools.mail.provision_grant").await.unwrap();
    let call = sent_by("substrate").with_reply_to("reply.substrate".into());
    raw.publish("", "mesh.rpc", call.with_correlation_id("1".into())).await;
    expect_refused(&mut calls, GRANT, RefusalReason::MissingUserId).await;
    raw.publish("", "mesh.events", sent_by("substrate")).await;
    expect_refused(&mut events, "crm.refunded", RefusalReason::MissingUserId).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn legacy_caller_may_name_any_reply_queue_except_a_request_key() {
    const QUEUE: &str = "my replies..1";
    let fixture = Fixture::new().await.with_exchanges().await;
    fixture.queue(QUEUE, json!({})).await;
    fixture.bind("mesh.rpc", QUEUE, QUEUE).await;
    let raw = RawClient::connect(&fixture, "n1.shop").await;
    let mut calls = serve(&connect_marked(&fixture).await, "mesh.tools.mail.send").await.unwrap();
    for (properties, reply_to) in
        [(BasicProperties::default(), "serve.crm.delete"), (sent_by("n1.shop"), "ask.n1.status")]
    {
        raw.publish("mesh.rpc", "serve.mail.send", properties.with_reply_to(reply_to.into())).await;
        expect_refused(&mut calls, "mesh.tools.mail.send", RefusalReason::ForeignReply).await;
    }
    let properties = BasicProperties::default().with_reply_to(QUEUE.into());
    raw.publish("mesh.rpc", "serve.mail.send", properties).await;
    assert_eq!(echo(&mut calls).await, None);
    assert_eq!(fixture.drain(QUEUE).await, ["raw"]);
}
