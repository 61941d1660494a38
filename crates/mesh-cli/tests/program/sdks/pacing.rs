//! The guides to batches and to the rate limit, on both brokers.

use std::time::{Duration, Instant};

use mesh_tests::schedule::{self, Weight};

use super::postgres::{Site, interpreted};
use super::*;

/// Returns a site on NATS, and one on a virtual host of RabbitMQ.
async fn both_brokers() -> ([Site; 2], impl Sized) {
    let rabbitmq = rabbit::shared().await.unwrap();
    let host = rabbitmq.virtual_host().await.unwrap();
    host.account(&Account::new("standalone", "secret").all_permissions()).await.unwrap();
    let mut site = Site::start().await;
    site.bus.url = host.url_for("standalone", "secret");
    site.bus.write("roots.pem", rabbitmq.certificate().cert_pem());
    ([Site::start().await, site], host)
}

/// Publishes an order for each ID in a Python expression.
fn place_orders(bus: &Bus, ids: &str) {
    let script = format!(
        "import asyncio, meshbus
async def main():
    async with meshbus.Service('shop', emits=['order.placed']) as shop:
        await asyncio.gather(*(shop.publish('order.placed', dict(id=id)) for id in {ids}))
asyncio.run(main())"
    );
    run(bus.command(&interpreted(Sdk::Python, "-c")).arg(script));
}

/// Starts a module, and waits until it has handled the order 0.
async fn start(site: &Site, file: &str) -> Module {
    let module = site.bus.spawn(&site.with_url(&interpreted(Sdk::Python, file)));
    let mut publish = site.bus.command(&[MESH.into()]);
    publish.args(["event", "publish", "shop.order.placed", r#"{"id":0}"#, "--id", "first"]);
    wait_until(async || publish.output().is_ok() && !site.bus.read("stdout").is_empty()).await;
    module
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_batches_outlast_a_bad_event_and_two_kills() {
    const ROWS: &str = "SELECT count(*) FROM orders";
    const BLOCKED: &str = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    let (sites, _host) = both_brokers().await;
    for site in &sites {
        let mut archive = start(site, "archive.py").await;
        place_orders(&site.bus, "[*range(1, 250), 'bad', *range(250, 500)]");
        wait_until(async || site.count(ROWS).await == 500).await;
        wait_until(async || site.bus.mesh("dlq list").contains("undecodable")).await;

        let mut lock = site.pool.begin().await.unwrap();
        sqlx::query("LOCK orders IN SHARE MODE").execute(&mut *lock).await.unwrap();
        place_orders(&site.bus, "range(500, 2500)");
        for _ in 0..2 {
            wait_until(async || site.count(BLOCKED).await > 0).await;
            assert!(archive.signal_group(Signal::KILL));
            archive.wait().await;
            let end =
                "SELECT count(pg_terminate_backend(pid, 60000)) FROM pg_locks WHERE NOT granted";
            site.count(end).await;
            archive = site.bus.spawn(&site.with_url(&interpreted(Sdk::Python, "archive.py")));
        }
        lock.rollback().await.unwrap();
        let restart = Instant::now();
        // One wait of 0.1 s for each event would take 200 s.
        wait_until(async || site.count(ROWS).await == 2500).await;
        eprintln!("all rows were saved {:.1?} after the second kill", restart.elapsed());
        assert_eq!(site.bus.mesh("dlq list").matches("shop.order.placed").count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn full_tier_backlog_behind_a_rate_outlasts_the_ack_wait() {
    const ORDERS: usize = 400;
    schedule::declare(Weight::Light);
    let (sites, _host) = both_brokers().await;
    for site in &sites {
        let _mailer = start(site, "mailer.py").await;
        let start = Instant::now();
        place_orders(&site.bus, &format!("range(1, {ORDERS} + 1)"));
        for count in 1..=ORDERS + 1 {
            wait_until(async || site.bus.read("stdout").matches("attempt 1").count() >= count)
                .await;
        }
        assert!(start.elapsed() >= Duration::from_millis(100) * (ORDERS as u32 - 1));
        let log = site.bus.read("stderr");
        assert!(log.lines().all(|line| line.contains("skipping a repeat")), "{log}");
    }
}
