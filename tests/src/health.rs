//! Checks `Broker::health` against a real broker while connected, disconnected and draining.

use std::sync::Arc;
use std::time::Duration;

use crate::servers::Proxy;
use crate::wait::wait_until;
use mesh_core::port::{Connection, ConnectionState};
use mesh_core::tool::ToolFailure;
use mesh_sdk::{Broker, Health};
use mesh_testkit::fixtures::filter;
use tokio::sync::Notify;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn wait_for_health(
    broker: &Broker,
    description: &str,
    predicate: impl Fn(&Health) -> bool + Send + Sync,
) -> Health {
    wait_until(async || match broker.health() {
        health if predicate(&health) => Ok(health),
        health => Err(format!("expected {description}, found {health:?}")),
    })
    .await
}

/// Runs the check. `connection` must go through `proxy` and belong to a module that consumes all
/// events.
pub async fn check_health_reporting(connection: Connection, proxy: &Proxy) {
    let broker = Broker::builder(connection).consumes([filter("*.>")]).build().unwrap();
    let health = broker.health();
    assert!(health.is_healthy() && health.subscriptions.is_empty() && health.tools.is_empty());

    let started = Arc::new(Notify::new());
    let release = Arc::new(Notify::new());
    let handler_started = Arc::clone(&started);
    let handler_release = Arc::clone(&release);
    let handler = move |_| {
        let handler_started = Arc::clone(&handler_started);
        let handler_release = Arc::clone(&handler_release);
        async move {
            handler_started.notify_one();
            handler_release.notified().await;
            Ok(())
        }
    };
    broker.subscribe("mail.*", handler).await.unwrap();
    broker.handle("send", |_| async { Ok::<_, ToolFailure>(1) }).await.unwrap();
    let health = broker.health();
    assert!(health.is_healthy(), "{health:?}");
    assert_eq!((health.subscriptions.len(), health.tools.len()), (1, 1));

    proxy.refuse(true).await.unwrap();
    proxy.cut().await;
    let health = wait_for_health(&broker, "a disconnect", |health| !health.is_connected()).await;
    assert!(!health.is_healthy() && !health.draining, "{health:?}");
    proxy.refuse(false).await.unwrap();
    wait_for_health(&broker, "recovery", Health::is_healthy).await;

    // Confirm that the broker really works when it reports itself healthy.
    broker.publish("sent", &()).await.unwrap();
    tokio::time::timeout(TIMEOUT, started.notified()).await.unwrap();
    let reply: u32 = broker.request(("mail", "send"), &()).await.unwrap();
    assert_eq!(reply, 1);

    let closing_broker = broker.clone();
    let closing = tokio::spawn(async move { closing_broker.close(TIMEOUT).await });
    let health = wait_for_health(&broker, "draining to start", |health| health.draining).await;
    assert!(health.is_connected() && !health.is_healthy(), "{health:?}");
    release.notify_one();
    let report = closing.await.unwrap();
    assert_eq!((report.lost, report.timed_out), (0, false));
    let health = broker.health();
    assert!(matches!(health.connection, None | Some(ConnectionState::Closed)), "{health:?}");
    assert!(!health.draining && !health.is_healthy(), "{health:?}");
    assert!(health.subscriptions.is_empty() && health.tools.is_empty(), "{health:?}");
}
