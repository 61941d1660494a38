//! Scope checks when a broker is built.

use mesh_manifest::ModuleManifest;
use mesh_testkit::fixtures::{host, person};
use mesh_transport_mem::{InMemoryExactBroker, InMemoryFilterBroker};

use super::*;
use crate::{Events, Full, RequestOnly, Scope, Tools};

fn connect_exact(principal: Principal) -> Connection {
    InMemoryExactBroker::new(Arc::new(ManualClock::new())).connect(principal)
}

fn connect_filtering(principal: Principal) -> Connection {
    InMemoryFilterBroker::new(Arc::new(ManualClock::new())).connect(principal)
}

/// Returns the error message from building scope `S`, or an empty string on success.
fn build_error<S: Scope>(connection: &Connection) -> String {
    match Broker::builder(connection.clone()).build_scoped::<S>() {
        Ok(_) => String::new(),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn scope_is_checked_against_principal() {
    let fixture = Fixture::new().await;
    let connect = |principal| fixture.broker.connect(principal, Permissions::allow_all()).unwrap();
    let ann = connect(person("ann"));
    for error in
        [build_error::<Full>(&ann), build_error::<Events>(&ann), build_error::<Tools>(&ann)]
    {
        assert_eq!(
            error,
            "person ann is not a module and cannot use events or serve tools; \
             use build_scoped::<RequestOnly>() to call tools"
        );
    }
    assert_eq!(build_error::<RequestOnly>(&ann), "");
    assert_eq!(build_error::<RequestOnly>(&fixture.controller), "");
    let host = connect(host("n1"));
    assert_eq!(
        build_error::<Full>(&host),
        "host n1 is not a module and cannot use events or serve tools"
    );
    assert_eq!(
        build_error::<RequestOnly>(&host),
        "host n1 cannot call tools; only modules, people and the controller can"
    );
    let mail = connect(module("n1", "mail"));
    let errors =
        [build_error::<Full>(&mail), build_error::<Events>(&mail), build_error::<Tools>(&mail)];
    assert_eq!(
        (errors.join(""), build_error::<RequestOnly>(&mail)),
        (String::new(), String::new())
    );
}

#[tokio::test]
async fn manifest_of_another_module_is_rejected() {
    let manifest = ModuleManifest::parse("mail.toml", "name = 'mail'\nversion = '1'").unwrap();
    let error = Fixture::new().await.audit().manifest(&manifest).build().unwrap_err();
    assert_eq!(
        error.to_string(),
        "the manifest is for module mail, but the credential is for module audit"
    );
}

#[tokio::test]
async fn build_error_names_missing_capability() {
    let missing = |capability: &str| {
        format!(
            "the transport does not support {capability}; use build_scoped with a narrower scope"
        )
    };
    let streams = missing("DurableConsumers");
    let requests = missing("Requests");
    let minimal = connect_exact(module("n1", "mail"));
    assert_eq!(build_error::<Full>(&minimal), streams);
    assert_eq!(build_error::<Events>(&minimal), streams);
    assert_eq!(build_error::<Tools>(&minimal), requests);
    assert_eq!(build_error::<RequestOnly>(&connect_exact(person("ann"))), requests);
    let core_only = connect_filtering(module("n1", "mail"));
    assert_eq!(build_error::<Full>(&core_only), streams);
    assert_eq!(
        (build_error::<Tools>(&core_only), build_error::<RequestOnly>(&core_only)),
        <_>::default()
    );
}

#[tokio::test]
async fn scope_requires_both_port_and_capability() {
    let fixture = Fixture::new().await;
    let mail = fixture.connect("mail");
    let streams = mail.streams().unwrap();
    let requests = mail.requests().unwrap();
    let minimal = connect_exact(module("n1", "mail"))
        .with_streams(Arc::clone(streams))
        .with_requests(Arc::clone(requests));
    assert!(build_error::<Events>(&minimal).contains("DurableConsumers"));
    assert!(build_error::<Tools>(&minimal).contains("Requests"));
    // The capability is declared, but the port is missing.
    let without_ports = Connection::new(
        mail.principal().clone(),
        Arc::clone(mail.clock()),
        Arc::clone(mail.transport()),
    );
    assert!(build_error::<Events>(&without_ports).contains("DurableConsumers"));
    assert_eq!(build_error::<Events>(&without_ports.with_streams(Arc::clone(streams))), "");
}

#[tokio::test]
async fn tools_work_without_streams() {
    let broker = InMemoryFilterBroker::new(Arc::new(ManualClock::new()));
    let connect = |principal| Broker::builder(broker.connect(principal));
    let audit = connect(module("n1", "audit")).build_scoped::<Tools>().unwrap();
    audit.handle("count", |_| async { Ok::<_, ToolFailure>(7) }).await.unwrap();
    let ann = connect(person("ann")).build_scoped::<RequestOnly>().unwrap();
    for caller in [ann, audit.narrow()] {
        assert_eq!(caller.request::<_, _, u32>(("audit", "count"), &()).await.unwrap(), 7);
    }
    assert!(audit.health().is_healthy());
}

#[tokio::test]
async fn narrowed_broker_shares_the_connection() {
    let (fixture, audit) = Fixture::with_audit().await;
    let gate = Gate::default();
    let events: Broker<Events> = audit.narrow();
    events.subscribe("mail.sent", gate.handler()).await.unwrap();
    drop(audit);
    fixture.mail.narrow::<Events>().publish("sent", &()).await.unwrap();
    assert_eq!(fixture.backlog().await, (1, 0));
    assert_eq!(events.principal(), &module("n1", "audit"));
    fixture.mail.narrow::<RequestOnly>().close(SECOND).await;
    assert!(!fixture.mail.health().is_connected());
}
