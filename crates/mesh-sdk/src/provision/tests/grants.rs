use super::*;

fn password(granted: &GrantedCredential) -> String {
    granted.field("password").unwrap().decode().unwrap()
}

#[tokio::test]
async fn provisions_of_one_consumer_are_independent() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    let ledger = module_name("ledger");
    let account = grant(&controller, "mail").await.unwrap();
    let box_grant =
        controller.grant(&ledger, &request("box", "mail"), &["password"]).await.unwrap();
    assert_eq!(box_grant.names().collect::<Vec<_>>(), ["password"]);
    controller.withdraw(&ledger, &WithdrawRequest::new(key("box", "mail"))).await.unwrap();
    assert_eq!(grant(&controller, "mail").await.unwrap(), account);
}

#[tokio::test]
async fn concurrent_grants_return_same_credential() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    provisioner.set_next(Behaviour::Hang);
    let first = tokio::spawn({
        let controller = controller.clone();
        async move { grant(&controller, "mail").await.unwrap() }
    });
    with_timeout(provisioner.wait_for_calls(1)).await;
    let second = tokio::spawn({
        let controller = controller.clone();
        async move { grant(&controller, "mail").await.unwrap() }
    });
    let other = with_timeout(grant(&controller, "audit")).await.unwrap();
    assert_eq!(password(&other), "s3cr3t 1", "other keys are not blocked");
    provisioner.resume();
    let (first, second) =
        with_timeout(async { (first.await.unwrap(), second.await.unwrap()) }).await;
    assert_eq!(first, second);
    assert_eq!(provisioner.calls(), ["+account for mail on n1", "+account for audit on n1"]);
}

#[tokio::test]
async fn grant_is_stored_after_caller_times_out() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    provisioner.set_next(Behaviour::Hang);
    let controller = controller.timeout(Duration::from_secs(1));
    let spawn_grant = || {
        let controller = controller.clone();
        tokio::spawn(async move { grant(&controller, "mail").await })
    };
    let result = spawn_grant();
    with_timeout(provisioner.wait_for_calls(1)).await;
    fixture.clock.advance(Duration::from_secs(1)).await;
    let result = with_timeout(result).await.unwrap();
    assert!(
        matches!(result, Err(ProvisioningError::Request(RequestError::TimedOut(_)))),
        "{result:?}"
    );
    provisioner.resume();
    let granted = with_timeout(spawn_grant()).await.unwrap().unwrap();
    assert_eq!(password(&granted), "s3cr3t 1");
    assert_eq!(provisioner.calls().len(), 1);
}

#[tokio::test]
async fn hanging_grant_blocks_only_its_key() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller = fixture.controller();
    provisioner.set_next(Behaviour::Hang);
    let hanging = tokio::spawn({
        let controller = controller.clone();
        async move { grant(&controller, "mail").await }
    });
    with_timeout(provisioner.wait_for_calls(1)).await;
    // Send more repeats than the concurrency limit of 16.
    let short_timeout = controller.clone().timeout(Duration::from_secs(1));
    for _ in 0..20 {
        let repeat = tokio::spawn({
            let short_timeout = short_timeout.clone();
            async move { grant(&short_timeout, "mail").await }
        });
        with_timeout(fixture.clock.wait_for_timers(3)).await;
        fixture.clock.advance(Duration::from_secs(1)).await;
        let result = with_timeout(repeat).await.unwrap();
        assert!(
            matches!(result, Err(ProvisioningError::Request(RequestError::TimedOut(_)))),
            "{result:?}"
        );
    }
    with_timeout(grant(&controller, "audit")).await.unwrap();
    assert_eq!(provisioner.calls().len(), 2);
    hanging.abort();
}

#[tokio::test]
async fn legacy_request_formats_resolve_to_same_consumer() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let _ledger = fixture.serve(&provisioner).await;
    let controller =
        Broker::builder(fixture.mesh.controller().clone()).build_scoped::<RequestOnly>().unwrap();
    for consumer in [
        json!({ "provision": "account", "consumer": { "node": "n1", "module": "mail" } }),
        json!({ "provision": "account", "consumer": "mail", "node": "n1" }),
        json!({ "provision": "account", "consumer": "n1", "from": "mail" }),
    ] {
        let reply: Value =
            controller.request(("ledger", "provision_grant"), &consumer).await.unwrap();
        let credential = json!({ "user": "account for mail on n1", "password": "s3cr3t 1" });
        assert_eq!(reply, json!({ "credential": credential }));
    }
    let without_node = json!({ "provision": "account", "consumer": "mail" });
    let result: Result<Value, _> =
        controller.request(("ledger", "provision_grant"), &without_node).await;
    assert!(result.unwrap_err().to_string().contains("node: missing"), "the node is required");
}

#[tokio::test]
async fn provisioner_receives_contribution_and_timeout() {
    struct EchoProvisioner;
    impl Provisioner for EchoProvisioner {
        type Credential = Value;
        async fn grant(&self, context: GrantContext) -> Result<Value, ToolFailure> {
            let purpose: BTreeMap<String, String> = context.decode()?;
            Ok(
                json!({ "user": purpose, "password": context.timeout.map(|remaining| remaining.as_secs()) }),
            )
        }
        async fn withdraw(&self, _: ProvisionKey) -> Result<(), ToolFailure> {
            Ok(())
        }
    }
    let fixture = Fixture::new().await;
    let ledger = fixture.broker("ledger");
    let controller = fixture.controller();
    Provider::new(EchoProvisioner).serve(&ledger).await.unwrap();
    let contributed = |text: &str| {
        GrantRequest::new(key("account", "mail"), JsonText::new(text.to_owned()).unwrap()).unwrap()
    };
    let grant_with = async |text: &str| {
        let request = contributed(text);
        controller.grant(&module_name("ledger"), &request, &["user", "password"]).await
    };
    let failure = tool_failure(grant_with(r#"{"purpose": 5}"#).await);
    assert_eq!(failure.code, mesh_core::tool::codes::BAD_REQUEST);
    let granted = grant_with(r#"{"purpose": "postage"}"#).await.unwrap();
    assert_eq!(granted.field("user").unwrap().as_str(), r#"{"purpose":"postage"}"#);
    assert_eq!(granted.field("password").unwrap().as_str(), "30");
}
