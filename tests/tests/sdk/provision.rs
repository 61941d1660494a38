//! A provider, the controller and two consumers.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::identity::Instance;
use mesh_core::json::JsonText;
use mesh_core::provision::{
    GrantRequest, GrantedCredential, Handover, ProvisionKey, WithdrawRequest,
};
use mesh_core::tool::{ToolFailure, codes};
use mesh_sdk::provision::{
    GrantContext, Provider, Provisioner, ProvisioningClient, ProvisioningError, Provisions,
    ReadProvisionError,
};
use mesh_sdk::{Broker, RequestError, RequestOnly};
use mesh_testkit::fixtures::{module_name, node};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::sdk::backend::{Backend, Kind};

const MODULES: [&str; 3] = [
    "name = 'ledger'\nversion = '1'
     provides = [{ name = 'account', credential = ['user', 'password'] }]",
    "name = 'mail'\nversion = '1'\nrequires = [{ provision = 'account' }]",
    "name = 'audit'\nversion = '1'\nrequires = [{ provision = 'account' }]",
];

/// A provisioner that creates accounts with numbered passwords. A `mode` field in the grant
/// request's `contributed` object makes it misbehave.
#[derive(Default)]
struct Accounts(Mutex<BTreeMap<ProvisionKey, u32>>);

impl Provisioner for Accounts {
    type Credential = Value;

    async fn grant(&self, context: GrantContext) -> Result<Value, ToolFailure> {
        match context.decode::<Value>()?["mode"].as_str() {
            Some("fail") => return Err(ToolFailure::new("ledger.refused", "refused: \u{e9}")),
            Some("panic") => panic!("s3cr3t"),
            Some("incomplete") => return Ok(json!({ "password": "s3cr3t" })),
            Some("hang") => std::future::pending().await,
            _ => {}
        }
        let mut accounts = self.0.lock();
        let count = accounts.entry(context.key.clone()).or_default();
        *count += 1;
        Ok(
            json!({ "user": context.key.consumer.module.as_str(), "password": format!("s3cr3t {count}") }),
        )
    }

    async fn withdraw(&self, _: ProvisionKey) -> Result<(), ToolFailure> {
        Ok(())
    }
}

fn key(consumer: &str) -> ProvisionKey {
    let consumer = Instance { node: node("n1"), module: module_name(consumer) };
    ProvisionKey { provision: "account".parse().unwrap(), consumer }
}

async fn grant(
    client: &ProvisioningClient,
    consumer: &str,
    mode: &str,
) -> Result<GrantedCredential, ProvisioningError> {
    let contributed = JsonText::from_value(&json!({ "mode": mode })).unwrap();
    let request = GrantRequest::new(key(consumer), contributed).unwrap();
    client.grant(&module_name("ledger"), &request, &["user", "password"]).await
}

async fn withdraw(client: &ProvisioningClient, consumer: &str) -> Result<(), ProvisioningError> {
    client.withdraw(&module_name("ledger"), &WithdrawRequest::new(key(consumer))).await
}

#[track_caller]
fn request_error<T: std::fmt::Debug>(result: Result<T, ProvisioningError>) -> RequestError {
    match result {
        Err(ProvisioningError::Request(error)) => error,
        other => panic!("{other:?}"),
    }
}

on_backends!(grants_and_withdrawals: memory => Memory, nats => Nats, amqp => Amqp);
async fn grants_and_withdrawals(kind: Kind) {
    let backend = Backend::with_modules(kind, "n1", &MODULES).await;
    let ledger = backend.broker("ledger").await;
    let mail = backend.broker("mail").await;
    let audit = backend.broker("audit").await;
    let controller = Broker::builder(backend.controller("controller-edge").await);
    let client = ProvisioningClient::new(&controller.build_scoped::<RequestOnly>().unwrap());
    assert!(matches!(
        request_error(grant(&client, "mail", "").await),
        RequestError::Unavailable(_)
    ));
    Provider::new(Accounts::default()).serve(&ledger).await.unwrap();

    // Repeated grants return the same credential, which only its consumer can read.
    let (first, second) = tokio::join!(grant(&client, "mail", ""), grant(&client, "mail", ""));
    let granted = first.unwrap();
    let audit_grant = grant(&client, "audit", "").await.unwrap();
    assert_eq!(second.unwrap(), granted);
    let dir = tempfile::tempdir().unwrap();
    let handover = Handover::new(key("mail"), granted).encode();
    std::fs::write(dir.path().join("account.json"), handover.as_bytes()).unwrap();
    let read = |broker: &Broker| {
        Provisions::from_dir(broker, dir.path()).unwrap().read::<Value, _>("account")
    };
    assert_eq!(read(&mail).unwrap(), json!({ "user": "mail", "password": "s3cr3t 1" }));
    assert!(matches!(read(&audit), Err(ReadProvisionError::KeyMismatch { .. })));

    // A withdrawal is idempotent and affects one consumer.
    for _ in 0..2 {
        withdraw(&client, "mail").await.unwrap();
    }
    assert_eq!(grant(&client, "audit", "").await.unwrap(), audit_grant);

    // The broker lets only the controller call the provider.
    for module in [&mail, &audit].map(ProvisioningClient::new) {
        for result in [grant(&module, "mail", "").await.map(drop), withdraw(&module, "mail").await]
        {
            assert!(matches!(request_error(result), RequestError::Denied(_)));
        }
    }

    // Failures reach the controller without the secret, and grant nothing.
    for (mode, code) in [
        ("fail", "ledger.refused"),
        ("panic", codes::PANICKED),
        ("incomplete", codes::BAD_CREDENTIAL),
    ] {
        let error = request_error(grant(&client, "mail", mode).await);
        assert!(matches!(&error, RequestError::Tool(failure) if failure.code == code), "{error}");
        assert!(!error.to_string().contains("s3cr3t"), "{error}");
    }
    let renewed = grant(&client, "mail", "").await.unwrap();
    assert_eq!(renewed.field("password").unwrap().as_str(), r#""s3cr3t 2""#);
    withdraw(&client, "mail").await.unwrap();
    let short_timeout = client.timeout(Duration::from_millis(300));
    assert!(matches!(
        request_error(grant(&short_timeout, "mail", "hang").await),
        RequestError::TimedOut(_)
    ));
}
