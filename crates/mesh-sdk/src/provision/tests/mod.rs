mod authorization;
mod consumer;
mod failures;
mod grants;
mod stores;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::identity::{Instance, Principal};
use mesh_core::json::JsonText;
use mesh_core::permissions::Permissions;
use mesh_core::provision::{GrantRequest, GrantedCredential, ProvisionKey, WithdrawRequest};
use mesh_core::tool::ToolFailure;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_testkit::clock::ManualClock;
use mesh_testkit::fixtures::{module, module_name, node};
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryMesh};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::*;
use crate::{Broker, RequestError, RequestOnly};

pub(super) const LEDGER: &str = "name = 'ledger'\nversion = '1'
    provides = [{ name = 'account', credential = ['user', 'password'] },
                { name = 'box', credential = ['password'] }]";
const MAIL: &str = "name = 'mail'\nversion = '1'\nrequires = [{ provision = 'account' }]";
const AUDIT: &str = "name = 'audit'\nversion = '1'\nrequires = [{ provision = 'account' }]";

/// A substring of every password that [`MockProvisioner`] generates.
pub(super) const SECRET: &str = "s3cr3t";

/// A mesh on a manual clock, in which `ledger` provides `account` and `box` to `mail` and `audit`.
pub(super) struct Fixture {
    pub(super) clock: ManualClock,
    pub(super) mesh: InMemoryMesh,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        let clock = ManualClock::new();
        let broker = InMemoryDurableBroker::builder(Arc::new(clock.clone())).seed(1).build();
        let manifests = [LEDGER, MAIL, AUDIT].map(manifest);
        let mesh = Mesh::on_one_node(&node("n1"), manifests).unwrap();
        Self { clock, mesh: InMemoryMesh::start_on(broker, mesh).await.unwrap() }
    }

    pub(super) fn broker(&self, name: &str) -> Broker {
        let connection = self.mesh.connect(module("n1", name)).unwrap();
        let assigned = self.mesh.mesh().module(&module_name(name)).unwrap();
        Broker::builder(connection).manifest(&assigned.manifest).seed(1).build().unwrap()
    }

    pub(super) fn controller(&self) -> ProvisioningClient {
        let controller = self.mesh.controller().clone();
        let controller = Broker::builder(controller).seed(2).build_scoped::<RequestOnly>();
        ProvisioningClient::new(&controller.unwrap())
    }

    /// Serves `provisioner` as `ledger` until the returned broker is dropped.
    pub(super) async fn serve(&self, provisioner: &MockProvisioner) -> Broker {
        let ledger = self.broker("ledger");
        Provider::new(provisioner.clone()).serve(&ledger).await.unwrap();
        ledger
    }
}

pub(super) fn manifest(text: &str) -> ModuleManifest {
    ModuleManifest::parse("module.toml", text).unwrap()
}

pub(super) fn key(provision: &str, consumer: &str) -> ProvisionKey {
    let consumer = Instance { node: node("n1"), module: module_name(consumer) };
    ProvisionKey { provision: provision.parse().unwrap(), consumer }
}

pub(super) fn request(provision: &str, consumer: &str) -> GrantRequest {
    GrantRequest::new(key(provision, consumer), JsonText::new("{}").unwrap()).unwrap()
}

pub(super) async fn grant(
    controller: &ProvisioningClient,
    consumer: &str,
) -> Result<GrantedCredential, ProvisioningError> {
    let request = request("account", consumer);
    controller.grant(&module_name("ledger"), &request, &["user", "password"]).await
}

pub(super) async fn withdraw(
    controller: &ProvisioningClient,
    consumer: &str,
) -> Result<(), ProvisioningError> {
    let request = WithdrawRequest::new(key("account", consumer));
    controller.withdraw(&module_name("ledger"), &request).await
}

/// Extracts the failure that the provider replied with.
pub(super) fn tool_failure<T: std::fmt::Debug>(
    result: Result<T, ProvisioningError>,
) -> ToolFailure {
    match result {
        Err(ProvisioningError::Request(RequestError::Tool(failure))) => failure,
        other => panic!("{other:?}"),
    }
}

/// A provisioner that records its calls and can inject faults. It generates a new password for
/// every grant.
#[derive(Clone, Default)]
pub(super) struct MockProvisioner(Arc<MockState>);

#[derive(Default)]
struct MockState {
    /// The calls in order, as `+<key>` for a grant and `-<key>` for a withdrawal.
    calls: Mutex<Vec<String>>,
    /// Overrides the behaviour of the next call.
    next_behaviour: Mutex<Option<Behaviour>>,
    /// The number of times each account has been created.
    accounts: Mutex<BTreeMap<ProvisionKey, usize>>,
    /// Notified on every call.
    called: Notify,
    /// Resumes a hanging call.
    resumed: Notify,
}

#[derive(Clone)]
pub(super) enum Behaviour {
    Fail,
    Panic,
    Hang,
    Return(Value),
    Unserializable,
}

impl MockProvisioner {
    pub(super) fn set_next(&self, behaviour: Behaviour) {
        *self.0.next_behaviour.lock() = Some(behaviour);
    }

    pub(super) fn calls(&self) -> Vec<String> {
        self.0.calls.lock().clone()
    }

    /// Waits until at least `count` calls have been made.
    pub(super) async fn wait_for_calls(&self, count: usize) {
        loop {
            let called = self.0.called.notified();
            tokio::pin!(called);
            called.as_mut().enable();
            if self.0.calls.lock().len() >= count {
                return;
            }
            called.await;
        }
    }

    pub(super) fn resume(&self) {
        self.0.resumed.notify_one();
    }

    async fn apply_behaviour(
        &self,
        prefix: char,
        key: &ProvisionKey,
    ) -> Result<Option<MockCredential>, ToolFailure> {
        self.0.calls.lock().push(format!("{prefix}{key}"));
        self.0.called.notify_waiters();
        let behaviour = self.0.next_behaviour.lock().take();
        match behaviour {
            None => Ok(None),
            Some(Behaviour::Fail) => Err(ToolFailure::new("mock.failed", "injected failure")),
            Some(Behaviour::Panic) => panic!("the password is {SECRET}"),
            Some(Behaviour::Hang) => {
                self.0.resumed.notified().await;
                Ok(None)
            }
            Some(Behaviour::Return(value)) => Ok(Some(MockCredential::Value(value))),
            Some(Behaviour::Unserializable) => Ok(Some(MockCredential::Unserializable)),
        }
    }
}

/// A credential with arbitrary content, or one that fails to serialize.
pub(super) enum MockCredential {
    Value(Value),
    Unserializable,
}

impl serde::Serialize for MockCredential {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Value(value) => value.serialize(serializer),
            Self::Unserializable => {
                Err(serde::ser::Error::custom(format!("cannot serialize {SECRET}")))
            }
        }
    }
}

impl Provisioner for MockProvisioner {
    type Credential = MockCredential;

    async fn grant(&self, context: GrantContext) -> Result<MockCredential, ToolFailure> {
        if let Some(credential) = self.apply_behaviour('+', &context.key).await? {
            return Ok(credential);
        }
        let mut accounts = self.0.accounts.lock();
        let generation = accounts.entry(context.key.clone()).or_default();
        *generation += 1;
        let user = context.key.to_string();
        let password = format!("{SECRET} {generation}");
        Ok(MockCredential::Value(match context.key.provision.as_str() {
            "box" => json!({ "password": password }),
            _ => json!({ "user": user, "password": password }),
        }))
    }

    async fn withdraw(&self, key: ProvisionKey) -> Result<(), ToolFailure> {
        self.apply_behaviour('-', &key).await.map(drop)
    }
}

pub(super) async fn with_timeout<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(30), future).await.expect("timed out")
}

/// Connects `principal` with all permissions.
pub(super) fn connect_unrestricted(
    fixture: &Fixture,
    principal: Principal,
) -> mesh_core::port::Connection {
    fixture.mesh.broker().connect(principal, Permissions::allow_all()).unwrap()
}
