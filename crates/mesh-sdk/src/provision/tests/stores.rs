use async_trait::async_trait;
use mesh_core::tool::codes;

use super::*;

fn granted(password: &str) -> GrantedCredential {
    let fields = [("user", "\"u\""), ("password", password)];
    let fields =
        fields.map(|(name, text)| (name.to_owned(), JsonText::new(text.to_owned()).unwrap()));
    GrantedCredential::new(fields.into(), &["user", "password"]).unwrap()
}

#[tokio::test]
async fn shared_store_preserves_grant_across_restart() {
    let fixture = Fixture::new().await;
    let store = Arc::new(MemoryGrantStore::default());
    let controller = fixture.controller();
    let mut results = Vec::new();
    for _ in 0..2 {
        let ledger = fixture.broker("ledger");
        let provisioner = MockProvisioner::default();
        Provider::new(provisioner.clone()).grant_store(store.clone()).serve(&ledger).await.unwrap();
        results.push((grant(&controller, "mail").await.unwrap(), provisioner.calls().len()));
        let closing = tokio::spawn(async move { ledger.close(Duration::from_secs(1)).await });
        with_timeout(closing).await.unwrap();
    }
    assert_eq!(results[0].0, results[1].0);
    assert_eq!((results[0].1, results[1].1), (1, 0));
}

#[tokio::test]
async fn grant_with_outdated_fields_is_replaced() {
    let fixture = Fixture::new().await;
    let store = Arc::new(MemoryGrantStore::default());
    let old = GrantedCredential::new(
        BTreeMap::from([("url".into(), JsonText::new("1").unwrap())]),
        &["url"],
    );
    store.get_or_insert(&key("account", "mail"), old.unwrap()).await.unwrap();
    let ledger = fixture.broker("ledger");
    let provisioner = MockProvisioner::default();
    Provider::new(provisioner.clone()).grant_store(store.clone()).serve(&ledger).await.unwrap();
    let new = grant(&fixture.controller(), "mail").await.unwrap();
    assert_eq!(store.get(&key("account", "mail")).await.unwrap(), Some(new));
    assert_eq!(provisioner.calls().len(), 1);
}

#[tokio::test]
async fn concurrently_stored_grant_takes_precedence() {
    let fixture = Fixture::new().await;
    let store = Arc::new(MemoryGrantStore::default());
    let ledger = fixture.broker("ledger");
    let provisioner = MockProvisioner::default();
    let controller = fixture.controller();
    Provider::new(provisioner.clone()).grant_store(store.clone()).serve(&ledger).await.unwrap();
    provisioner.set_next(Behaviour::Hang);
    let task = tokio::spawn(async move { grant(&controller, "mail").await });
    with_timeout(provisioner.wait_for_calls(1)).await;
    let existing =
        store.get_or_insert(&key("account", "mail"), granted("\"theirs\"")).await.unwrap();
    provisioner.resume();
    assert_eq!(with_timeout(task).await.unwrap().unwrap(), existing);
}

#[tokio::test]
async fn full_or_unavailable_store_fails_grant() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let ledger = fixture.broker("ledger");
    let controller = fixture.controller();
    let store = Arc::new(MemoryGrantStore::with_capacity(1));
    Provider::new(provisioner.clone()).grant_store(store.clone()).serve(&ledger).await.unwrap();
    grant(&controller, "mail").await.unwrap();
    assert_eq!(
        tool_failure(grant(&controller, "audit").await).code,
        codes::GRANT_STORE_UNAVAILABLE
    );
    withdraw(&controller, "mail").await.unwrap();
    assert!(store.is_empty());
    grant(&controller, "audit").await.unwrap();

    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let ledger = fixture.broker("ledger");
    let controller = fixture.controller();
    Provider::new(provisioner.clone())
        .grant_store(Arc::new(UnavailableStore))
        .serve(&ledger)
        .await
        .unwrap();
    for result in [grant(&controller, "mail").await.map(drop), withdraw(&controller, "mail").await]
    {
        assert_eq!(
            tool_failure(result).to_string(),
            "MESH.GRANT_STORE_UNAVAILABLE: store unavailable"
        );
    }
    assert!(provisioner.calls().is_empty());
}

#[derive(Debug)]
struct UnavailableStore;

#[async_trait]
impl GrantStore for UnavailableStore {
    async fn get(&self, _: &ProvisionKey) -> Result<Option<GrantedCredential>, String> {
        Err("store unavailable".to_owned())
    }

    async fn get_or_insert(
        &self,
        _: &ProvisionKey,
        _: GrantedCredential,
    ) -> Result<GrantedCredential, String> {
        Err("store unavailable".to_owned())
    }

    async fn remove(&self, _: &ProvisionKey) -> Result<(), String> {
        Err("store unavailable".to_owned())
    }
}

/// A store whose panic messages contain the secret.
#[derive(Debug)]
struct PanickingStore;

#[async_trait]
impl GrantStore for PanickingStore {
    async fn get(&self, _: &ProvisionKey) -> Result<Option<GrantedCredential>, String> {
        panic!("a row with {SECRET}")
    }

    async fn get_or_insert(
        &self,
        _: &ProvisionKey,
        granted: GrantedCredential,
    ) -> Result<GrantedCredential, String> {
        Ok(granted)
    }

    async fn remove(&self, _: &ProvisionKey) -> Result<(), String> {
        panic!("a row with {SECRET}")
    }
}

#[tokio::test]
async fn store_panic_message_is_discarded() {
    let fixture = Fixture::new().await;
    let provisioner = MockProvisioner::default();
    let ledger = fixture.broker("ledger");
    let controller = fixture.controller();
    Provider::new(provisioner.clone())
        .grant_store(Arc::new(PanickingStore))
        .serve(&ledger)
        .await
        .unwrap();
    let grant_failure = tool_failure(grant(&controller, "mail").await);
    let withdraw_failure = tool_failure(withdraw(&controller, "mail").await);
    for failed in [grant_failure, withdraw_failure] {
        assert_eq!(
            (&*failed.code, &*failed.message),
            (codes::PANICKED, "the grant store panicked")
        );
    }
    assert!(provisioner.calls().is_empty());
}
