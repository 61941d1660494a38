use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use lapin::options::BasicConsumeOptions;
use lapin::types::ShortString;
use mesh_core::identity::Principal;
use mesh_core::port::{Calls, Connection};

use super::*;
use crate::request::RESPONDER_TTL;

const TOOL: &str = "mesh.tools.mail.send";
const QUEUE: &str = "serve.mail.send";

/// Returns a fixture and the connections of `n1.mail` and `n1.crm`.
async fn set_up() -> (Fixture, Connection, Connection) {
    let fixture = Fixture::new().await.with_exchanges().await;
    let mail = fixture.connect("n1.mail").await;
    let crm = fixture.connect_new("n1.crm").await;
    (fixture, mail, crm)
}

async fn provision(fixture: &Fixture, queue: &str) {
    fixture.queue(queue, json!({})).await;
    fixture.bind("mesh.rpc", queue, queue).await;
}

/// Reduces `n1.crm` to calling `tool` with a provisioned reply queue.
async fn restricted_caller(fixture: &Fixture, tool: &str) -> Connection {
    let crm = account("n1.crm").resource_permissions("", "^mesh\\.rpc$", "^reply\\.n1\\.crm$");
    fixture.add(crm.topic("mesh.rpc", format!("^serve\\.mail\\.{tool}$"), "")).await;
    provision(fixture, "reply.n1.crm").await;
    fixture.connect("n1.crm").await
}

async fn refusal(calls: &mut Calls) -> RefusalReason {
    match receive_error(calls).await {
        ReceiveError::Refused { reason, .. } => reason,
        other => panic!("{other:?}"),
    }
}

fn call(user: &str, reply_to: &str) -> BasicProperties {
    sent_by(user).with_correlation_id("1".into()).with_reply_to(reply_to.into())
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn request_with_a_foreign_reply_address_is_refused() {
    let (fixture, mail, crm) = set_up().await;
    let mut calls = serve(&mail, TOOL).await.unwrap();
    let raw = RawClient::connect(&fixture, "n1.crm").await;
    let foreign = [
        "reply.n1.shop",
        "reply.n1.crmx",
        "reply.n1.crm.a.b",
        "reply.n1",
        "mail.sent",
        "serve.mail.send",
        "node.n1",
        "control",
    ];
    for reply_to in foreign {
        raw.publish("mesh.rpc", QUEUE, call("n1.crm", reply_to)).await;
        assert_eq!(refusal(&mut calls).await, RefusalReason::ForeignReply, "{reply_to}");
    }
    let anonymous = BasicProperties::default().with_correlation_id("1".into());
    let copied = call("n1.crm", "reply.n1.crm").with_headers(table([("CC", array(text(QUEUE)))]));
    for (key, properties, reason) in [
        (QUEUE, call("n1.crm", "reply.n1.crm."), RefusalReason::Malformed),
        (QUEUE, sent_by("n1.crm").with_correlation_id("1".into()), RefusalReason::MissingReply),
        (QUEUE, anonymous.with_reply_to("reply.n1.crm".into()), RefusalReason::MissingUserId),
        (QUEUE, sent_by("n1.crm").with_reply_to("reply.n1.crm".into()), RefusalReason::Malformed),
        ("reply.n1.nobody", copied, RefusalReason::UnexpectedSubject),
    ] {
        raw.publish("mesh.rpc", key, properties).await;
        assert_eq!(refusal(&mut calls).await, reason);
    }
    round_trip(&crm, TOOL, &mut calls).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn reserved_requests_require_the_controller_or_the_nodes_host() {
    const GRANT: &str = "mesh.tools.mail.provision_grant";
    let (fixture, mail, crm) = set_up().await;
    let mut grants = serve(&mail, GRANT).await.unwrap();
    tokio::select! {
        reply = request(&crm, GRANT) => panic!("{reply:?}"),
        reason = refusal(&mut grants) => assert_eq!(reason, RefusalReason::ForeignReply),
    }
    let caller = round_trip(&fixture.connect_new("substrate").await, GRANT, &mut grants).await;
    assert!(matches!(caller, Some(Principal::Controller { .. })));
    // A refused caller gets no reply.
    expect_error(
        request_within(&crm, GRANT, Duration::from_millis(300)).await,
        ErrorKind::TimedOut,
    );

    let mut calls = serve(&mail, "mesh.ask.*.*").await.unwrap();
    let host = RawClient::connect(&fixture, "host.n1").await;
    host.publish("mesh.rpc", "ask.n2.status", call("host.n1", "reply.host.n1")).await;
    assert_eq!(refusal(&mut calls).await, RefusalReason::ForeignReply);
    host.publish("mesh.rpc", "ask.n1.status", call("host.n1", "reply.host.n1")).await;
    receive(&mut calls).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn catalogue_replies_only_to_people() {
    const KEY: &str = "serve.mesh-catalog.catalog_tools";
    let (fixture, ..) = set_up().await;
    let controller = fixture.connect_new("substrate").await;
    let mut calls = serve(&controller, mesh_core::catalog::SUBJECT).await.unwrap();
    let host = RawClient::connect(&fixture, "host.n1").await;
    host.publish("mesh.rpc", KEY, call("host.n1", "reply.host.n1")).await;
    assert_eq!(refusal(&mut calls).await, RefusalReason::ForeignReply);
    let ada = fixture.connect_new("person.ada").await;
    round_trip(&ada, mesh_core::catalog::SUBJECT, &mut calls).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn request_uses_the_legacy_wire_format_and_ignores_forged_replies() {
    let (fixture, _mail, crm) = set_up().await;
    provision(&fixture, QUEUE).await;
    let responder = RawClient::connect(&fixture, "n2.mail").await;
    let attacker = RawClient::connect(&fixture, "n1.shop").await;
    let options = BasicConsumeOptions { no_ack: true, ..Default::default() };
    let consuming = responder.channel.basic_consume(QUEUE.into(), "".into(), options, table([]));
    let mut requests = consuming.await.unwrap();
    let respond = async {
        let request = wait(requests.next()).await.unwrap().unwrap();
        let properties = &request.properties;
        let [reply_to, id, user, expiration] = [
            properties.reply_to(),
            properties.correlation_id(),
            properties.user_id(),
            properties.expiration(),
        ]
        .map(|property| property.as_ref().map_or("", ShortString::as_str));
        assert!(reply_to.starts_with("reply.n1.crm."), "{reply_to}");
        assert_eq!((user, id.len()), ("n1.crm", 32));
        assert!((1..=TIMEOUT.as_millis()).contains(&expiration.parse().unwrap()), "{expiration}");
        assert_eq!((*properties.delivery_mode(), request.exchange.as_str()), (Some(1), "mesh.rpc"));
        for (client, properties, origin) in [
            (&attacker, sent_by("n1.shop"), "forged"),
            (&attacker, BasicProperties::default(), "anonymous"),
            (&responder, sent_by("n2.mail"), "rerouted"),
            (&responder, sent_by("n2.mail"), "genuine"),
        ] {
            let properties = properties.with_correlation_id(id.into());
            let mut headers = table([("origin", text(origin))]);
            if origin == "rerouted" {
                headers.insert("x-death".into(), array(AMQPValue::FieldTable(table([]))));
            }
            client.publish("mesh.rpc", reply_to, properties.with_headers(headers)).await;
        }
    };
    let (reply, ()) = tokio::join!(request(&crm, TOOL), respond);
    assert_eq!(reply.unwrap().headers().value("origin"), Some("genuine"));
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn request_is_not_left_in_a_queue_without_consumers() {
    let (fixture, mail, crm) = set_up().await;
    drop(serve(&mail, TOOL).await.unwrap());
    flush(&mail).await;
    for _ in 0..2 {
        expect_error(request(&crm, TOOL).await, ErrorKind::NoResponders);
    }
    assert_eq!(fixture.drain(QUEUE).await, [""; 0]);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn burst_of_calls_to_a_missing_tool_leaves_channels_for_other_calls() {
    let (_fixture, mail, crm) = set_up().await;
    let mut calls = serve(&mail, TOOL).await.unwrap();
    let burst = join_all((0..2 * CHANNEL_IDS).map(|_| request(&crm, "mesh.tools.mail.missing")));
    let (results, _) = tokio::join!(burst, round_trip(&crm, TOOL, &mut calls));
    for result in results {
        expect_error(result, ErrorKind::NoResponders);
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn late_reply_does_not_hide_that_its_responder_has_left() {
    let (_fixture, mail, crm) = set_up().await;
    let mut calls = serve(&mail, TOOL).await.unwrap();
    let leave_and_reply = async {
        let call = receive(&mut calls).await;
        drop(calls);
        flush(&mail).await;
        tokio::time::sleep(RESPONDER_TTL).await;
        call.reply(<_>::default(), "".into()).await
    };
    tokio::try_join!(request(&crm, TOOL), leave_and_reply).unwrap();
    expect_error(request(&crm, TOOL).await, ErrorKind::NoResponders);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn closing_loses_no_unconfirmed_reply() {
    let (_fixture, mail, crm) = set_up().await;
    let mut calls = serve(&mail, TOOL).await.unwrap();
    round_trip(&crm, TOOL, &mut calls).await;
    let respond = async {
        let calls: Vec<_> = (&mut calls).take(200).collect().await;
        let replies = calls.into_iter().map(|call| call.unwrap().reply(<_>::default(), "".into()));
        try_join_all(replies).await.unwrap();
        mail.transport().close(TIMEOUT).await
    };
    let requests = try_join_all((0..200).map(|_| request(&crm, TOOL)));
    let (replies, report) = tokio::join!(requests, respond);
    assert_eq!((replies.unwrap().len(), report.lost), (200, 0));
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn replies_are_confirmed_after_one_was_rejected() {
    // There, a connection does not outlive its permissions.
    if mesh_tests::servers::rabbit::shared().await.unwrap().disconnects_on_permission_change() {
        return;
    }
    let (fixture, mail, crm) = set_up().await;
    let mut calls = serve(&mail, TOOL).await.unwrap();
    round_trip(&crm, TOOL, &mut calls).await;
    let respond = async {
        let rejected = receive(&mut calls).await;
        let next = receive(&mut calls).await;
        fixture.delete("exchanges", "mesh.rpc").await;
        fixture.add(account("n1.mail").resource_permissions("", "", ".*")).await;
        rejected.reply(<_>::default(), "".into()).await.unwrap();
        // The flush ends when the broker has closed the channel.
        let _ = mail.transport().flush(TIMEOUT).await;
        next.reply(<_>::default(), "".into()).await
    };
    tokio::select! {
        replies = try_join_all([request(&crm, TOOL), request(&crm, TOOL)]) => panic!("{replies:?}"),
        result = respond => drop(expect_error(result, ErrorKind::Denied)),
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn forbidden_request_is_denied_with_or_without_a_responder() {
    let (fixture, mail, _) = set_up().await;
    let crm = restricted_caller(&fixture, "read").await;
    let expect_denied = async || {
        assert_eq!(
            expect_error(request(&crm, TOOL).await, ErrorKind::Denied).subject(),
            Some(TOOL)
        );
    };
    expect_denied().await;
    let calls = serve(&mail, TOOL).await.unwrap();
    expect_denied().await;
    drop(calls);
    flush(&mail).await;
    expect_denied().await;
    expect_error(request(&crm, "mesh.tools.mail.read").await, ErrorKind::NoResponders);
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn serving_without_permission_to_declare_needs_a_provisioned_queue() {
    let (fixture, _, crm) = set_up().await;
    fixture
        .add(account("n2.mail").resource_permissions("", "^mesh\\.rpc$", "^serve\\.mail\\.send$"))
        .await;
    let mail = fixture.connect("n2.mail").await;
    let error = expect_error(serve(&mail, TOOL).await, ErrorKind::Denied);
    assert_contains(&error, "serve.mail.send is not provisioned");
    provision(&fixture, QUEUE).await;
    round_trip(&crm, TOOL, &mut serve(&mail, TOOL).await.unwrap()).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn deleted_reply_queue_fails_pending_requests_and_is_reopened() {
    let (fixture, mail, _) = set_up().await;
    let crm = restricted_caller(&fixture, "send").await;
    let mut calls = serve(&mail, TOOL).await.unwrap();
    let delete = async {
        let call = receive(&mut calls).await;
        fixture.delete("queues", "reply.n1.crm").await;
        call
    };
    let (reply, _call) = tokio::join!(request(&crm, TOOL), delete);
    expect_error(reply, ErrorKind::Disconnected);
    assert_contains(&request(&crm, TOOL).await.unwrap_err(), "reply.n1.crm is not provisioned");
    provision(&fixture, "reply.n1.crm").await;
    round_trip(&crm, TOOL, &mut calls).await;
}
