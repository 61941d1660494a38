//! Reply grants: temporary permissions to publish to the reply address of a received request. They
//! follow the measured behaviour of nats-server's `allow_responses`.

use std::time::Duration;

use mesh_core::identity::Responder;
use mesh_core::permissions::{ResponseBudget, Rules};
use mesh_core::port::{ErrorKind, ServeOptions, TransportError};

use super::*;

const BUDGET: ResponseBudget = ResponseBudget { max: 2, expires: Duration::from_secs(10) };

/// Connects a responder that may subscribe to `ask.*`, may publish only to `own`, and is denied
/// `no.>`.
fn connect_responder(fixture: &Fixture) -> Connection {
    let permissions = Permissions {
        publish: Rules::allow([filter("own")]).with_denied([filter("no.>")]),
        subscribe: Rules::allow([filter("ask.*"), filter("_INBOX.svc.n1.>")]),
        responses: Some(BUDGET),
    };
    fixture.broker.connect(module("svc"), permissions).unwrap()
}

async fn send_request(fixture: &Fixture, reply: &str) {
    let request = message("ask.it", "").with_reply(subject(reply));
    fixture.controller.transport().publish(request, Default::default()).await.unwrap();
}

async fn send_reply(service: &Connection, topic: &str) -> Result<(), TransportError> {
    service.transport().publish(message(topic, "yes"), Default::default()).await
}

async fn may_publish(service: &Connection, topic: &str) -> bool {
    match send_reply(service, topic).await {
        Ok(()) => true,
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Denied);
            false
        }
    }
}

#[tokio::test]
async fn grant_allows_max_replies_and_overrides_deny_rules() {
    let fixture = Fixture::new().await;
    let service = connect_responder(&fixture);
    let _subscription =
        service.transport().subscribe(filter("ask.*"), Default::default()).await.unwrap();
    assert!(!may_publish(&service, "there").await, "no request was received yet");
    for reply in ["there", "no.way", "mesh.node.n1.declare.x"] {
        send_request(&fixture, reply).await;
        assert!(may_publish(&service, reply).await, "{reply}");
        assert!(!may_publish(&service, "elsewhere").await);
        assert!(may_publish(&service, reply).await, "{reply}");
        assert!(!may_publish(&service, reply).await, "{reply}");
    }
    for _ in 0..5 {
        assert!(may_publish(&service, "own").await, "an allowed subject needs no grant");
    }
}

#[tokio::test]
async fn grant_expires_on_broker_clock() {
    let fixture = Fixture::new().await;
    let service = connect_responder(&fixture);
    let _subscription =
        service.transport().subscribe(filter("ask.*"), Default::default()).await.unwrap();
    send_request(&fixture, "there").await;
    fixture.clock.advance(BUDGET.expires);
    assert!(may_publish(&service, "there").await);
    fixture.clock.advance(Duration::from_millis(1));
    assert!(!may_publish(&service, "there").await);
}

#[tokio::test]
async fn grant_requires_delivery_to_same_connection() {
    let fixture = Fixture::new().await;
    let service = connect_responder(&fixture);
    send_request(&fixture, "early").await;
    let _subscription =
        service.transport().subscribe(filter("ask.*"), Default::default()).await.unwrap();
    assert!(!may_publish(&service, "early").await, "the request was sent before the subscription");
    let other = connect_responder(&fixture);
    send_request(&fixture, "there").await;
    assert!(
        !may_publish(&other, "there").await,
        "a grant belongs to one connection, not to its user"
    );
    assert!(may_publish(&service, "there").await);
}

#[tokio::test]
async fn any_permission_change_revokes_grants() {
    let fixture = Fixture::new().await;
    let service = connect_responder(&fixture);
    let _subscription =
        service.transport().subscribe(filter("ask.*"), Default::default()).await.unwrap();
    send_request(&fixture, "there").await;
    fixture.broker.set_permissions(&module("other"), &Permissions::default());
    assert!(!may_publish(&service, "there").await);
}

#[tokio::test]
async fn reserved_reply_address_is_denied_but_uses_grant() {
    let fixture = Fixture::new().await;
    let service = connect_responder(&fixture);
    let _subscription =
        service.transport().subscribe(filter("ask.*"), Default::default()).await.unwrap();
    send_request(&fixture, "there").await;
    for _ in 0..BUDGET.max {
        let reply = message("there", "").with_reply(subject("_R_.x"));
        let error = service.transport().publish(reply, Default::default()).await.unwrap_err();
        assert!(error.to_string().contains("reserved for the broker"), "{error}");
    }
    assert!(!may_publish(&service, "there").await);
}

/// A tool needs no publish permission for the caller's inbox, because the grant covers the reply.
#[tokio::test]
async fn grant_allows_reply_to_served_call() {
    let fixture = Fixture::new().await;
    let service = connect_responder(&fixture);
    let serve = ServeOptions::default();
    let mut calls = service.requests().unwrap().serve(filter("ask.it"), serve).await.unwrap();
    let requests = fixture.controller.requests().unwrap();
    let responder = Responder::Module(ModuleName::new("svc").unwrap());
    let requesting = requests.request(responder, message("ask.it", "?"), Duration::from_secs(5));
    let replying = async {
        let call = calls.next().await.unwrap().unwrap();
        call.reply(Default::default(), "yes".into()).await.unwrap();
    };
    let (reply, ()) = tokio::join!(requesting, replying);
    assert_eq!(reply.unwrap().payload().as_ref(), b"yes");
}
