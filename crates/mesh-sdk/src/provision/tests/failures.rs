use mesh_core::tool::codes;

use super::*;

#[tokio::test]
async fn failure_and_panic_are_reported_and_not_stored() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    provisioner.set_next(Behaviour::Fail);
    let failed = tool_failure(grant(&controller, "mail").await);
    assert_eq!((&*failed.code, &*failed.message), ("mock.failed", "injected failure"));
    provisioner.set_next(Behaviour::Panic);
    let panicked = tool_failure(grant(&controller, "mail").await);
    assert_eq!(
        (&*panicked.code, &*panicked.message),
        (codes::PANICKED, "the provisioner panicked")
    );
    grant(&controller, "mail").await.unwrap();
    assert_eq!(provisioner.calls().len(), 3);
}

#[tokio::test]
async fn failed_withdrawal_still_removes_stored_grant() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    grant(&controller, "mail").await.unwrap();
    provisioner.set_next(Behaviour::Fail);
    assert_eq!(tool_failure(withdraw(&controller, "mail").await).code, "mock.failed");
    provisioner.set_next(Behaviour::Panic);
    assert_eq!(tool_failure(withdraw(&controller, "mail").await).code, codes::PANICKED);
    grant(&controller, "mail").await.unwrap();
    assert_eq!(provisioner.calls().len(), 4, "the second grant must reach the provisioner");
}

#[tokio::test]
async fn provider_rejects_credential_with_wrong_fields() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    for (credential, message) in [
        (json!({ "password": SECRET }), "credential.user: missing"),
        (
            json!({ "user": "u", "password": SECRET, "url": SECRET }),
            "credential.url: not declared by the provision",
        ),
        (json!([SECRET]), "credential: JSON: expected an object at offset 0"),
    ] {
        provisioner.set_next(Behaviour::Return(credential));
        let failure = tool_failure(grant(&controller, "mail").await);
        assert_eq!(failure.code, codes::BAD_CREDENTIAL);
        assert_eq!(failure.message, format!("provision: {message}"));
    }
    provisioner.set_next(Behaviour::Unserializable);
    let failure = tool_failure(grant(&controller, "mail").await);
    assert_eq!(failure.to_string(), "MESH.BAD_CREDENTIAL: cannot be serialized as JSON");
    grant(&controller, "mail").await.unwrap();
}

#[tokio::test]
async fn oversized_credential_is_not_granted() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    let long = "x".repeat(mesh_core::provision::MAX_HANDOVER_BYTES);
    provisioner.set_next(Behaviour::Return(json!({ "user": long, "password": SECRET })));
    let failure = tool_failure(grant(&controller, "mail").await);
    assert_eq!(failure.code, codes::BAD_CREDENTIAL);
    assert!(failure.message.ends_with("bytes exceed the limit of 65536"), "{failure}");
    grant(&controller, "mail").await.unwrap();
    assert_eq!(provisioner.calls().len(), 2, "the oversized credential must not be stored");
}

#[tokio::test]
async fn client_rejects_reply_with_wrong_fields() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    for (fields, message) in [
        (&["user"][..], "credential.password: not declared by the provision"),
        (&["user", "password", "url"], "credential.url: missing"),
    ] {
        let result =
            controller.grant(&module_name("ledger"), &request("account", "mail"), fields).await;
        let error = result.unwrap_err();
        assert!(matches!(error, ProvisioningError::InvalidReply(_)), "{error:?}");
        assert_eq!(
            error.to_string(),
            format!("invalid reply from the provider: provision: {message}")
        );
        assert!(!format!("{error:?}").contains(SECRET));
    }
}

#[tokio::test]
async fn undeclared_provision_and_malformed_request_are_rejected() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    let ledger = module_name("ledger");
    let result = controller.grant(&ledger, &request("vault", "mail"), &["key"]).await;
    let failed = tool_failure(result);
    assert_eq!(failed.to_string(), "MESH.NOT_PROVIDED: this module does not provide vault");
    let withdrawal = WithdrawRequest::new(key("vault", "mail"));
    let failed = tool_failure(controller.withdraw(&ledger, &withdrawal).await);
    assert_eq!(failed.code, codes::NOT_PROVIDED);
    let broker =
        Broker::builder(fixture.mesh.controller().clone()).build_scoped::<RequestOnly>().unwrap();
    let result: Result<Value, _> = broker.request(("ledger", "provision_grant"), &json!([1])).await;
    match result {
        Err(RequestError::Tool(failure)) => assert_eq!(failure.code, codes::BAD_REQUEST),
        other => panic!("{other:?}"),
    }
    assert!(provisioner.calls().is_empty());
}

#[tokio::test]
async fn logs_and_debug_output_contain_no_credentials() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let provisioner = MockProvisioner::default();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_writer(log.reopen().unwrap())
        .finish();
    let _first = crate::tests::log::idle_dispatcher();
    let _guard = tracing::subscriber::set_default(subscriber);
    let fixture = Fixture::new().await;
    let ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    let granted = grant(&controller, "mail").await.unwrap();
    for behaviour in
        [Behaviour::Panic, Behaviour::Unserializable, Behaviour::Return(json!({ "a": SECRET }))]
    {
        provisioner.set_next(behaviour);
        let error = grant(&controller, "audit").await.unwrap_err();
        assert!(!format!("{error} {error:?}").contains(SECRET), "{error:?}");
    }
    withdraw(&controller, "mail").await.unwrap();
    let store = MemoryGrantStore::default();
    store.get_or_insert(&key("account", "mail"), granted.clone()).await.unwrap();
    let debug_output = format!("{granted:?} {store:?} {ledger:?} {controller:?}");
    assert!(!debug_output.contains(SECRET), "{debug_output}");
    let logged = std::fs::read_to_string(log.path()).unwrap();
    assert!(logged.contains("granted") && logged.contains("withdrawn"), "{logged}");
    assert!(!logged.contains(SECRET), "{logged}");
}
