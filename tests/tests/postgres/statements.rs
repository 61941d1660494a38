//! The inbox of the other languages, and the check of privileges.

use mesh_postgres::internal::Attachment;
use mesh_postgres::{Error, Options};
use mesh_sdk::{Broker, HandlerError};
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::sync::mpsc;

use super::*;

async fn inbox(tx: &mut PgConnection, ticket: &str) -> sqlx::Result<bool> {
    sqlx::query_scalar("SELECT _mesh.inbox($1)").bind(ticket).fetch_one(tx).await
}

impl Fixture {
    /// Starts `stock` with the shared store. Its handler sends its ticket, and then succeeds.
    async fn tickets(&self) -> (Broker, mpsc::UnboundedReceiver<String>) {
        let manifest = ModuleManifest::parse("stock.toml", STOCK).unwrap();
        let attached = Attachment::open(&self.pool, &Options::default(), &manifest).await.unwrap();
        let store = Arc::clone(&attached.store);
        let stock = Broker::builder(self.connect("stock")).manifest(&manifest).dedup_store(store);
        let stock = stock.build().unwrap();
        let (sender, tickets) = mpsc::unbounded_channel();
        let handler = move |event: ReceivedEvent| {
            let sent = sender.send(attached.inbox_ticket("shop.placed", &event).unwrap());
            std::future::ready(sent.map_err(HandlerError::from))
        };
        stock.subscribe("shop.placed", handler).await.unwrap();
        (stock, tickets)
    }
}

#[tokio::test]
async fn duplicate_waits_for_a_frozen_handler_and_the_store_does_not() {
    const WAITING: &str = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    let fixture = Fixture::start().await;
    let (_stock, mut tickets) = fixture.tickets().await;
    fixture.place(1).await;
    let ticket = tickets.recv().await.unwrap();
    let mut frozen = fixture.pool.begin().await.unwrap();
    assert!(inbox(&mut frozen, &ticket).await.unwrap());

    let mut duplicate = fixture.pool.begin().await.unwrap();
    let meanwhile = async {
        wait_for_count(&fixture.pool, WAITING, 1).await;
        for number in [1, 2] {
            fixture.place(number).await;
        }
        fixture.settle().await;
        frozen.commit().await.unwrap();
    };
    let (is_first, ()) = tokio::join!(inbox(&mut duplicate, &ticket), meanwhile);
    assert!(!is_first.unwrap());
}

#[tokio::test]
async fn inbox_refuses_autocommit_and_other_data_and_ends_with_its_owner() {
    let fixture = Fixture::start().await;
    let (_stock, mut tickets) = fixture.tickets().await;
    fixture.place(1).await;
    let ticket = tickets.recv().await.unwrap();
    let mut connection = fixture.pool.acquire().await.unwrap();
    let error = inbox(&mut connection, &ticket).await.unwrap_err();
    assert!(error.to_string().contains("must run in the transaction"), "{error}");

    // No process has the lock of this owner, as after its machine has been lost.
    let [key, fingerprint, ..] = Vec::from_iter(ticket.split(' '))[..] else { unreachable!() };
    let mut abandoned = fixture.pool.begin().await.unwrap();
    assert!(inbox(&mut abandoned, &format!("{key} {fingerprint} 60 1")).await.unwrap());
    let mut tx = fixture.pool.begin().await.unwrap();
    assert!(inbox(&mut tx, &ticket).await.unwrap());
    tx.commit().await.unwrap();

    let error = inbox(&mut connection, &format!("{key} 1 60 1")).await.unwrap_err();
    assert!(error.to_string().contains("a different event"), "{error}");
    sqlx::query("UPDATE _mesh.inbox SET expires_at = now()").execute(&fixture.pool).await.unwrap();
    wait_for_count(&fixture.pool, "SELECT count(*) FROM _mesh.inbox", 0).await;
}

#[tokio::test]
async fn each_missing_privilege_is_reported_with_statements_that_grant_it() {
    let fixture = Fixture::start().await;
    mesh_postgres::migrate(&fixture.pool).await.unwrap();
    let run =
        async |sql: &str| sqlx::raw_sql(AssertSqlSafe(sql)).execute(&fixture.pool).await.unwrap();
    run(r#"CREATE ROLE "Stock" LOGIN"#).await;
    let pool = PgPool::connect(&fixture.server.url().replace("postgres@", "Stock@")).await.unwrap();
    for privilege in
        ["USAGE ON SCHEMA _mesh", "DELETE ON _mesh.delayed", "USAGE ON _mesh.outbox_position"]
    {
        run(&format!(r#"REVOKE {privilege} FROM "Stock""#)).await;
        let error = mesh_postgres::attach(stock::<()>(), &pool).await.unwrap_err();
        let Error::Privileges { grants } = error else { unreachable!("{error}") };
        run(&grants).await;
        drop(mesh_postgres::attach(stock::<()>(), &pool).await.unwrap());
    }
}
