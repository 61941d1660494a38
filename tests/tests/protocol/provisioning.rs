//! Checks a provider against a model under arbitrary and concurrent grants and withdrawals.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::json::JsonText;
use mesh_core::provision::{GrantRequest, ProvisionKey, WithdrawRequest};
use mesh_core::tool::ToolFailure;
use mesh_manifest::{Mesh, ModuleManifest};
use mesh_sdk::provision::{
    GrantContext, GrantStore, MemoryGrantStore, Provider, Provisioner, ProvisioningClient,
};
use mesh_sdk::{Broker, RequestOnly};
use mesh_testkit::fixtures::{module, module_name, node};
use mesh_testkit::strategies::{few_provision_keys, json_object};
use mesh_transport_mem::InMemoryMesh;
use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::protocol::cases;

const PG: &str = "name = 'pg'\nversion = '1'
    provides = [{ name = 'database', credential = ['n'] }, { name = 'queue', credential = ['n'] }]";

#[derive(Debug, Clone)]
enum Step {
    /// Concurrent grant requests for one key, each with the JSON data that the consumer
    /// contributes.
    Grant(ProvisionKey, Vec<JsonText>),
    Withdraw(ProvisionKey),
    /// The next call to the provisioner fails.
    Fail,
    /// The provider restarts, with the same store or an empty one.
    Restart {
        clear_store: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let contributed = prop::collection::vec(json_object(), 1..=3);
    prop_oneof![
        5 => (few_provision_keys(), contributed).prop_map(|(key, contributions)| Step::Grant(key, contributions)),
        3 => few_provision_keys().prop_map(Step::Withdraw),
        1 => Just(Step::Fail),
        1 => any::<bool>().prop_map(|clear_store| Step::Restart { clear_store }),
    ]
}

/// An idempotent provisioner that counts the resources it creates.
#[derive(Clone, Default)]
struct CountingProvisioner(Arc<Mutex<ProvisionerState>>);

#[derive(Default)]
struct ProvisionerState {
    instances: BTreeMap<ProvisionKey, u64>,
    created: u64,
    fail_next: bool,
}

impl Provisioner for CountingProvisioner {
    type Credential = Value;

    async fn grant(&self, request: GrantContext) -> Result<Value, ToolFailure> {
        tokio::task::yield_now().await;
        let mut state = self.0.lock();
        if std::mem::take(&mut state.fail_next) {
            return Err(ToolFailure::new("no", ""));
        }
        state.created += 1;
        let next = state.created;
        Ok(json!({ "n": state.instances.entry(request.key).or_insert(next) }))
    }

    async fn withdraw(&self, key: ProvisionKey) -> Result<(), ToolFailure> {
        tokio::task::yield_now().await;
        let mut state = self.0.lock();
        if std::mem::take(&mut state.fail_next) {
            return Err(ToolFailure::new("no", ""));
        }
        state.instances.remove(&key);
        Ok(())
    }
}

struct Fixture {
    mesh: InMemoryMesh,
    controller: ProvisioningClient,
    provisioner: CountingProvisioner,
    store: Arc<MemoryGrantStore>,
    provider: Broker,
}

impl Fixture {
    async fn new() -> Self {
        let files = [ModuleManifest::parse("pg.toml", PG).unwrap()];
        let mesh = Mesh::on_one_node(&node("n1"), files).unwrap();
        let mesh = InMemoryMesh::start(mesh).await.unwrap();
        let controller =
            Broker::builder(mesh.controller().clone()).build_scoped::<RequestOnly>().unwrap();
        let provisioner = CountingProvisioner::default();
        let store = Arc::new(MemoryGrantStore::default());
        let provider = provide(&mesh, &provisioner, &store).await;
        Self {
            mesh,
            controller: ProvisioningClient::new(&controller),
            provisioner,
            store,
            provider,
        }
    }

    async fn grant(&self, key: &ProvisionKey, contributed: JsonText) -> Option<u64> {
        let request = GrantRequest::new(key.clone(), contributed).unwrap();
        let granted = self.controller.grant(&module_name("pg"), &request, &["n"]).await;
        granted.ok().map(|granted| granted.field("n").unwrap().decode().unwrap())
    }

    async fn restart(&mut self, clear_store: bool) {
        self.provider.close(Duration::from_secs(5)).await;
        if clear_store {
            self.store = Arc::default();
        }
        self.provider = provide(&self.mesh, &self.provisioner, &self.store).await;
    }
}

async fn provide(
    mesh: &InMemoryMesh,
    provisioner: &CountingProvisioner,
    store: &Arc<MemoryGrantStore>,
) -> Broker {
    let connection = mesh.connect(module("n1", "pg")).unwrap();
    let manifest = ModuleManifest::parse("pg.toml", PG).unwrap();
    let broker = Broker::builder(connection).manifest(&manifest).build().unwrap();
    let store = Arc::clone(store) as Arc<dyn GrantStore>;
    Provider::new(provisioner.clone()).grant_store(store).serve(&broker).await.unwrap();
    broker
}

/// The resource that each consumer holds, according to the provider's replies.
type Model = BTreeMap<ProvisionKey, u64>;

async fn apply(fixture: &mut Fixture, model: &mut Model, step: Step) -> Result<(), TestCaseError> {
    match step {
        Step::Grant(key, contributions) => {
            let previous = model.get(&key).copied();
            let stored = fixture.store.get(&key).await.unwrap().is_some();
            let one_fails = !stored && fixture.provisioner.0.lock().fail_next;
            let requests =
                contributions.into_iter().map(|contributed| fixture.grant(&key, contributed));
            let replies = futures_util::future::join_all(requests).await;
            let granted: Vec<u64> = replies.iter().copied().flatten().collect();
            prop_assert_eq!(replies.len() - granted.len(), usize::from(one_fails));
            prop_assert!(granted.iter().all(|n| *n == granted[0]), "{:?}", replies);
            if let Some(first) = granted.first() {
                prop_assert!(
                    previous.is_none_or(|previous| previous == *first),
                    "a repeated grant must return the same resource"
                );
                model.insert(key, *first);
            }
        }
        Step::Withdraw(key) => {
            let fail_next = fixture.provisioner.0.lock().fail_next;
            let request = WithdrawRequest::new(key.clone());
            let reply = fixture.controller.withdraw(&module_name("pg"), &request).await;
            prop_assert_eq!(reply.is_err(), fail_next);
            if fail_next {
                // After a failed withdrawal, the stored grant is gone but this provisioner still
                // has the resource, so the model keeps it too.
                prop_assert_eq!(fixture.store.get(&key).await.unwrap(), None);
            } else {
                model.remove(&key);
            }
        }
        Step::Fail => fixture.provisioner.0.lock().fail_next = true,
        Step::Restart { clear_store } => fixture.restart(clear_store).await,
    }
    prop_assert_eq!(&fixture.provisioner.0.lock().instances, model);
    Ok(())
}

proptest! {
    #![proptest_config(cases(100))]

    #[test]
    fn grants_are_idempotent_and_withdrawals_are_isolated(
        steps in prop::collection::vec(step(), 1..30),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let mut fixture = Fixture::new().await;
            let mut model = Model::new();
            for step in steps {
                apply(&mut fixture, &mut model, step).await?;
            }
            // Every consumer still holds its resource.
            for (key, n) in &model {
                let empty = JsonText::new("{}").unwrap();
                fixture.provisioner.0.lock().fail_next = false;
                prop_assert_eq!(fixture.grant(key, empty).await, Some(*n));
            }
            Ok(())
        })?;
    }
}
