use mesh_core::permissions::{ModuleGrants, Rules};
use mesh_core::port::{ErrorKind, Position, Reason, ReceiveError, TransportError};

use super::*;

fn grants() -> ModuleGrants {
    ModuleGrants { emits: vec!["sent".parse().unwrap()], consumes: true, ..Default::default() }
}

fn connect_module(fixture: &Fixture, name: &str) -> Connection {
    let module_name = ModuleName::new(name).unwrap();
    let permissions = Permissions::for_module(&node(), &module_name, &grants()).unwrap();
    fixture.broker.connect(module(name), permissions).unwrap()
}

#[tokio::test]
async fn revoking_permissions_ends_subscriptions_and_consumers() {
    let fixture = Fixture::new().await;
    let audit = connect_module(&fixture, "audit");
    let mut deliveries = fixture.consume(&audit, "n1_audit").await;
    let inbox = filter("_INBOX.audit.n1.>");
    let transport = audit.transport();
    let mut inbox = transport.subscribe(inbox, Default::default()).await.unwrap();
    fixture.emit("a").await;
    let unacked = next(&mut deliveries).await;

    let none = Permissions::default();
    assert_eq!(fixture.broker.set_permissions(&module("audit"), &none), 1);
    let denied = |error: &ReceiveError| matches!(error, ReceiveError::Ended(error) if error.kind() == ErrorKind::Denied);
    assert!(denied(&deliveries.next().await.unwrap().unwrap_err()));
    assert!(denied(&inbox.next().await.unwrap().unwrap_err()));
    assert!(inbox.next().await.is_none());
    drop(unacked);
    // The connection stays open and can regain its permissions.
    fixture.broker.set_permissions(&module("audit"), &Permissions::allow_all());
    let mut deliveries = fixture.consume(&audit, "n1_audit").await;
    assert_eq!(next(&mut deliveries).await.info().delivery_count, 2);
}

#[tokio::test]
async fn deny_rule_hides_subjects_within_wildcard() {
    let fixture = Fixture::new().await;
    let permissions = |denied: &[&str]| Permissions {
        publish: Rules::deny_all(),
        subscribe: Rules::allow_all().with_denied(denied.iter().map(|text| filter(text))),
        responses: None,
    };
    let watcher = fixture.broker.connect(module("watch"), permissions(&["a.secret"])).unwrap();
    let transport = watcher.transport();
    let mut subscription = transport.subscribe(filter("a.*"), Default::default()).await.unwrap();
    let publish = async |topic: &str| {
        let transport = fixture.controller.transport();
        transport.publish(message(topic, "x"), Default::default()).await.unwrap();
    };
    publish("a.secret").await;
    publish("a.plain").await;
    assert_eq!(subscription.next().await.unwrap().unwrap().subject().as_str(), "a.plain");
    fixture.broker.set_permissions(&module("watch"), &permissions(&["a.plain"]));
    publish("a.plain").await;
    publish("a.secret").await;
    assert_eq!(subscription.next().await.unwrap().unwrap().subject().as_str(), "a.secret");
}

#[tokio::test]
async fn settling_is_denied_after_permission_is_revoked() {
    for drop_stream_first in [false, true] {
        let fixture = Fixture::new().await;
        let audit = connect_module(&fixture, "audit");
        let mut deliveries = Some(fixture.consume(&audit, "n1_audit").await);
        let mut unacked = Vec::new();
        for body in ["a", "b", "c"] {
            fixture.emit(body).await;
            unacked.push(next(deliveries.as_mut().unwrap()).await);
        }
        if drop_stream_first {
            deliveries = None;
        }
        fixture.broker.set_permissions(&module("audit"), &Permissions::default());
        let denied = |result: Result<(), TransportError>| {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Denied);
        };
        denied(unacked[0].progress().await);
        denied(unacked.remove(0).ack().await);
        denied(unacked.remove(0).terminate(Reason::new("invalid")).await);
        denied(unacked.remove(0).nak(None).await);
        assert_eq!(
            (fixture.outstanding("n1_audit").await, fixture.dead_letter_count().await),
            (3, 0)
        );
        drop(deliveries);
    }
}

#[tokio::test]
async fn administration_checks_current_permissions() {
    let fixture = Fixture::new().await;
    fixture.emit("a").await;
    let restricted =
        Permissions { publish: Rules::allow([filter("mesh.>")]), ..Permissions::allow_all() };
    fixture.broker.set_permissions(&controller(), &restricted);
    let admin = fixture.controller.require_log().unwrap();
    let audit = events("n1_audit");
    let denied = |kind: Option<ErrorKind>| assert_eq!(kind, Some(ErrorKind::Denied));
    let kind = |error: TransportError| error.kind();
    denied(admin.assert(&Topology::new()).await.err().map(kind));
    let first = Position::Sequence(1);
    denied(admin.read(StreamName::Events, first.clone()).await.err().map(kind));
    denied(admin.inspect(StreamName::Events).await.err().map(kind));
    denied(admin.inspect_consumer(&audit).await.err().map(kind));
    denied(admin.retire(&audit).await.err().map(kind));

    fixture.broker.set_permissions(&controller(), &Permissions::for_controller());
    assert!(admin.read(StreamName::Events, first).await.unwrap().is_some());
    assert!(
        admin.retire(&audit).await.unwrap(),
        "the denied call must not have deleted the consumer"
    );
}
