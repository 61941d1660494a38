use mesh_core::message::Message;
use mesh_core::port::PublishOptions;
use mesh_core::provision::{GRANT_TOOL, WITHDRAW_TOOL};
use mesh_testkit::fixtures::{permissions, person, subject, tool};

use super::*;

#[tokio::test]
async fn call_with_foreign_reply_subject_is_dropped() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    let mail = connect_unrestricted(&fixture, module("n1", "mail"));
    let random = "0".repeat(32);
    for reply in [
        None,
        Some(format!("_INBOX.mail.n1.ledger.{random}")),
        Some(format!("_INBOX.controller.c1.mail.{random}")),
        Some("mesh.node.n1.declare".to_owned()),
    ] {
        for name in [GRANT_TOOL, WITHDRAW_TOOL] {
            let body = request("account", "mail").encode();
            let mut message = Message::new(tool("ledger", name), body.into_bytes());
            if let Some(reply) = &reply {
                message = message.with_reply(subject(reply));
            }
            mail.transport().publish(message, PublishOptions::default()).await.unwrap();
        }
    }
    // The earlier calls have been processed by the time this one completes.
    grant(&controller, "audit").await.unwrap();
    assert_eq!(provisioner.calls(), ["+account for audit on n1"]);
}

#[tokio::test]
async fn permitted_non_controller_caller_gets_no_reply() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    for principal in [module("n1", "mail"), person("alice")] {
        let broker = Broker::builder(connect_unrestricted(&fixture, principal))
            .build_scoped::<RequestOnly>()
            .unwrap();
        let client = ProvisioningClient::new(&broker).timeout(Duration::from_secs(1));
        let task = tokio::spawn(async move { grant(&client, "mail").await });
        with_timeout(fixture.clock.wait_for_timers(1)).await;
        fixture.clock.advance(Duration::from_secs(1)).await;
        let result = with_timeout(task).await.unwrap();
        assert!(
            matches!(result, Err(ProvisioningError::Request(RequestError::TimedOut(_)))),
            "{result:?}"
        );
    }
    grant(&controller, "audit").await.unwrap();
    assert_eq!(provisioner.calls().len(), 1);
}

#[tokio::test]
async fn serve_requires_manifest_with_provides() {
    let fixture = Fixture::new().await;
    for broker in [
        fixture.broker("mail"),
        Broker::builder(fixture.mesh.connect(module("n1", "ledger")).unwrap()).build().unwrap(),
    ] {
        let error = Provider::new(MockProvisioner::default()).serve(&broker).await.unwrap_err();
        assert!(matches!(error, ProvideError::NothingProvided), "{error:?}");
    }
}

#[tokio::test]
async fn both_tools_are_served_or_neither() {
    let fixture = Fixture::new().await;
    let principal = module("n1", "ledger");
    let grant_only =
        permissions(&principal, &["_INBOX.*.*.ledger.>"], &["mesh.tools.ledger.provision_grant"]);
    let connection = fixture.mesh.broker().connect(principal.clone(), grant_only).unwrap();
    let ledger = Broker::builder(connection).manifest(&manifest(LEDGER)).build().unwrap();
    let error = Provider::new(MockProvisioner::default()).serve(&ledger).await.unwrap_err();
    assert!(error.to_string().contains("denied"), "{error}");
    assert!(ledger.health().tools.is_empty());
    let controller = fixture.controller();
    // The grant tool did start, and stops only when its task observes the shutdown.
    let unavailable = async {
        loop {
            match grant(&controller, "mail").await {
                Err(ProvisioningError::Request(RequestError::Unavailable(_))) => return,
                Err(ProvisioningError::Request(RequestError::TimedOut(_))) => {}
                other => panic!("{other:?}"),
            }
        }
    };
    with_timeout(unavailable).await;
    let full =
        Permissions::for_module(&node("n1"), &module_name("ledger"), &manifest(LEDGER).grants());
    fixture.mesh.broker().set_permissions(&principal, &full.unwrap());
    Provider::new(MockProvisioner::default()).serve(&ledger).await.unwrap();
    grant(&controller, "mail").await.unwrap();
    let second = Provider::new(MockProvisioner::default()).serve(&ledger).await.unwrap_err();
    let expected = ProvideError::Handle(crate::HandleError::AlreadyServed {
        tool: GRANT_TOOL.parse().unwrap(),
    });
    assert_eq!(second.to_string(), expected.to_string());
}
