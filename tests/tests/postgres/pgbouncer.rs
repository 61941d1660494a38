//! A pool behind a real PgBouncer in transaction mode.

use mesh_postgres::{Error, Options, Transaction, attach_with, inbox};
use mesh_service::RetryPolicy;
use mesh_tests::servers::PgBouncer;

use super::*;

/// Returns the settings that the reference page shows.
fn documented_settings() -> &'static str {
    let page = include_str!("../../../docs/reference/postgres.md");
    page.split_once("```ini\n").unwrap().1.split_once("```").unwrap().0
}

fn direct(url: &str) -> Options {
    Options { direct: Some(url.parse().unwrap()), ..Options::default() }
}

#[tokio::test]
async fn full_tier_sessions_through_a_pooler_are_refused() {
    let fixture = Fixture::start().await;
    // The right value from another source must not hide the pooler.
    let preset = "ALTER ROLE postgres SET idle_session_timeout = '15s'";
    sqlx::query(preset).execute(&fixture.pool).await.unwrap();
    let ignoring =
        documented_settings().replace("extra_float_digits", "extra_float_digits,options");
    for (settings, cause) in
        [(documented_settings(), "unsupported startup parameter"), (&ignoring, "did not receive")]
    {
        let pooler = PgBouncer::launch(&fixture.server, settings).await.unwrap();
        let pool = PgPool::connect(&pooler.url()).await.unwrap();
        for options in [Options::default(), direct(&pooler.url())] {
            let error = attach_with(stock::<()>(), &pool, options).await.unwrap_err();
            assert!(matches!(error, Error::Connect(_)), "{error}");
            assert!(error.to_string().contains(cause), "{error}");
            assert!(error.to_string().contains("Options::direct"), "{error}");
        }
    }
}

#[tokio::test]
async fn full_tier_replicas_work_behind_a_pooler_with_direct_sessions() {
    async fn reserve(tx: &mut Transaction, Placed(number): Placed) -> Result {
        // Transactions stay open while the other replica looks for abandoned ones.
        let insert = sqlx::query("INSERT INTO effects SELECT $1 FROM pg_sleep(0.1)");
        insert.bind(number).execute(tx.connection()).await?;
        Ok(tx.publish(number, &Reserved(number))?)
    }
    let fixture = Fixture::start().await;
    // The clients must share the server's connections.
    let settings = format!("{}default_pool_size = 4", documented_settings());
    let pooler = PgBouncer::launch(&fixture.server, &settings).await.unwrap();
    let start_replica = async || {
        let pool = PgPool::connect(&pooler.url()).await.unwrap();
        let retry = RetryPolicy { max_attempts: Some(1), ..RetryPolicy::default() };
        let service = stock().on(inbox(reserve)).retry(retry);
        let options = direct(&fixture.server.url());
        let (service, outbox) = attach_with(service, &pool, options).await.unwrap();
        (service.start_on(fixture.connect("stock")).await.unwrap(), outbox, pool)
    };
    let (first, outbox, pool) = start_replica().await;
    let (second, ..) = start_replica().await;

    for number in 0..100 {
        fixture.place(number).await;
    }
    let mut tx = pool.begin().await.unwrap();
    outbox.publish(&mut tx, 100, &Reserved(100)).await.unwrap();
    tx.commit().await.unwrap();

    assert_eq!(fixture.settle().await, (100, 0));
    let mut published = fixture.published(101).await;
    published.sort_unstable();
    assert!(published.into_iter().eq(0..=100));
    assert!(first.client().is_healthy() && second.client().is_healthy());
}
