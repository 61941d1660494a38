//! Isolation between the BUS and EDGE accounts of a mesh that uses both.

use mesh_core::port::{Incoming, Subscription};
use mesh_core::topology::Account;

use super::*;

/// Connects to `account` with all permissions.
fn connect_unrestricted(fixture: &Fixture, account: Account, name: &str) -> Connection {
    fixture.broker.connect_in(account, module(name), Permissions::allow_all()).unwrap()
}

async fn subscribe(connection: &Connection, pattern: &str) -> Subscription {
    connection.transport().subscribe(filter(pattern), Default::default()).await.unwrap()
}

async fn received_subjects(subscription: &mut Incoming<Message>) -> Vec<String> {
    let mut subjects = Vec::new();
    while let Some(message) = try_next(subscription).await {
        subjects.push(message.unwrap().subject().to_string());
    }
    subjects
}

async fn publish(connection: &Connection, topic: &str, reply: Option<&str>) {
    let message = message(topic, "x");
    let message = match reply {
        Some(reply) => message.with_reply(subject(reply)),
        None => message,
    };
    _ = connection.transport().publish(message, Default::default()).await;
}

#[tokio::test]
async fn only_exported_subjects_cross_accounts() {
    let fixture = Fixture::new().await;
    let bus = connect_unrestricted(&fixture, Account::Bus, "b");
    let edge = connect_unrestricted(&fixture, Account::Edge, "e");
    let mut on_bus = subscribe(&bus, ">").await;
    let mut on_edge = subscribe(&edge, ">").await;
    let both = ["mesh.control.n1.alive", "mesh.events.mail.sent"];
    let edge_only =
        ["mesh.tools.mail.send", "mesh.ask.n1.x", "mesh.build.request", "_INBOX.a.b.c.d"];
    for topic in both.into_iter().chain(edge_only) {
        publish(&edge, topic, None).await;
    }
    assert_eq!(received_subjects(&mut on_bus).await, both);
    assert_eq!(received_subjects(&mut on_edge).await.len(), both.len() + edge_only.len());
    for topic in ["mesh.control.n1.alive", "mesh.tools.mail.send", "mesh.deliver.NODES.n1"] {
        publish(&bus, topic, None).await;
    }
    assert_eq!(received_subjects(&mut on_bus).await.len(), 3);
    assert_eq!(received_subjects(&mut on_edge).await, ["mesh.deliver.NODES.n1"]);
}

#[tokio::test]
async fn edge_account_reaches_only_exported_streams_and_consumers() {
    let fixture = Fixture::new().await;
    let edge = connect_unrestricted(&fixture, Account::Edge, "e");
    let append = async |topic: &str| {
        edge.streams().unwrap().append(message(topic, "x"), Default::default()).await.map(drop)
    };
    append("mesh.events.mail.sent").await.unwrap();
    append("mesh.control.built").await.unwrap();
    for topic in ["mesh.node.n1.declare", "mesh.build.request", "mesh.replay.n1_audit.mail.sent"] {
        let error = append(topic).await.unwrap_err();
        assert_eq!(error.kind(), mesh_core::port::ErrorKind::NotFound, "{topic}");
    }
    let consume = async |consumer: ConsumerRef| {
        edge.streams().unwrap().consume(consumer, Default::default()).await.map(drop)
    };
    consume(events("n1_audit")).await.unwrap();
    let control = ConsumerRef::new(StreamName::Control, "controller".parse().unwrap());
    assert!(consume(control).await.is_err(), "the EDGE account must not receive control messages");
}

/// An attacker can set a reply subject that makes the server publish its acknowledgement to a
/// subject that the attacker may not use.
#[tokio::test]
async fn redirected_publish_ack_stays_in_publisher_account() {
    for (account, stored) in [(Account::Edge, 0), (Account::Single, 1)] {
        let fixture = Fixture::new().await;
        let edge = connect_unrestricted(&fixture, account, "e");
        let bus = connect_unrestricted(&fixture, Account::Bus, "b");
        let mut on_bus = subscribe(&bus, "target").await;
        let mut on_edge = subscribe(&edge, "target").await;
        publish(&edge, "mesh.events.mail.sent", Some("target")).await;
        assert_eq!(received_subjects(&mut on_edge).await, ["target"]);
        assert_eq!(
            received_subjects(&mut on_bus).await.len(),
            usize::from(account == Account::Single)
        );
        publish(&edge, "mesh.events.mail.sent", Some("mesh.build.request")).await;
        publish(&edge, "mesh.control.n1.report", Some("mesh.events.shop.sold")).await;
        let admin = fixture.controller.administration().unwrap();
        let message_count = async |stream| admin.inspect(stream).await.unwrap().unwrap().messages;
        assert_eq!(message_count(StreamName::Builds).await, stored);
        assert_eq!(message_count(StreamName::Events).await, 2 + stored);
    }
}

#[tokio::test]
async fn reply_from_other_account_is_not_delivered() {
    use mesh_core::identity::Responder;
    let fixture = Fixture::new().await;
    let controller =
        fixture.broker.connect_in(Account::Bus, controller(), Permissions::allow_all());
    let controller = controller.unwrap();
    let edge = connect_unrestricted(&fixture, Account::Edge, "svc");
    let bus = connect_unrestricted(&fixture, Account::Bus, "svc");
    let mut subscription = subscribe(&bus, "ask").await;
    let request = message("ask", "");
    let responder = Responder::Module(ModuleName::new("svc").unwrap());
    let timeout = std::time::Duration::from_secs(1);
    let requests = controller.requests().unwrap();
    let requesting = requests.request(responder, request, timeout);
    let replying = async {
        let received = subscription.next().await.unwrap().unwrap();
        let reply = received.reply().unwrap().as_str().to_owned();
        for (sender, body) in [(&edge, "forged"), (&bus, "genuine")] {
            let response = message(&reply, body);
            sender.transport().publish(response, Default::default()).await.unwrap();
        }
    };
    let (response, ()) = tokio::join!(requesting, replying);
    assert_eq!(response.unwrap().payload().as_ref(), b"genuine");
}
