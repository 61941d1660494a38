//! Logging and health endpoints for long-running commands.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::routing::get;
use clap::Args;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::log;
use crate::shell::Failure;

/// How often histogram samples are aggregated, which bounds their memory between scrapes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The histogram buckets that OpenTelemetry recommends for messaging, in seconds.
const BUCKETS: [f64; 14] =
    [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0];

const READY_GAUGE: &str = "mesh.ready";

/// The options of every long-running command.
#[derive(Debug, Args)]
pub(crate) struct ServiceArgs {
    /// Serve /livez, /readyz and Prometheus /metrics on this address, such as 127.0.0.1:9464.
    #[arg(long, value_name = "ADDR")]
    pub(crate) http: Option<SocketAddr>,
}

/// The health endpoints of a long-running command. Dropping it closes the listener.
pub(crate) struct Service {
    ready: Arc<AtomicBool>,
    _tasks: JoinSet<()>,
}

impl Service {
    /// Enables logging and starts the endpoints, initially not ready.
    ///
    /// Call this first: metrics that are created earlier are not exported.
    pub(crate) async fn start(args: &ServiceArgs) -> Result<Self, Failure> {
        log::enable_by_default();
        let (ready, mut tasks) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        if let Some(address) = args.http {
            let cannot_listen = |error| {
                let hint = "give --http a free port on an address of this machine";
                Failure::new(format!("cannot listen on {address}: {error}"), hint)
            };
            let listener = TcpListener::bind(address).await.map_err(cannot_listen)?;
            let address = listener.local_addr().map_err(cannot_listen)?;
            let metrics = install_recorder()?;
            let routes = routes(Arc::clone(&ready), metrics.clone());
            // `serve` retries failed accepts and never returns.
            tasks.spawn(async move { drop(axum::serve(listener, routes).await) });
            tasks.spawn(async move {
                loop {
                    tokio::time::sleep(UPKEEP_INTERVAL).await;
                    metrics.run_upkeep();
                }
            });
            tracing::info!(%address, "serving /livez, /readyz and /metrics");
        }
        let service = Self { ready, _tasks: tasks };
        service.set_ready(false);
        Ok(service)
    }

    /// Sets the result of `/readyz`.
    pub(crate) fn set_ready(&self, ready: bool) {
        metrics::gauge!(READY_GAUGE).set(u8::from(ready));
        self.ready.store(ready, Ordering::SeqCst);
    }
}

fn install_recorder() -> Result<PrometheusHandle, Failure> {
    let builder = PrometheusBuilder::new().set_buckets(&BUCKETS);
    let handle = builder.and_then(PrometheusBuilder::install_recorder).map_err(|error| {
        Failure::new(format!("cannot record metrics: {error}"), "this is a bug; please report it")
    })?;
    metrics::describe_gauge!(READY_GAUGE, "1 while /readyz succeeds, otherwise 0");
    Ok(handle)
}

fn routes(ready: Arc<AtomicBool>, metrics: PrometheusHandle) -> Router {
    let readyz = move || {
        std::future::ready(if ready.load(Ordering::SeqCst) {
            (StatusCode::OK, "ready\n")
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, "not ready\n")
        })
    };
    let content_type = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    Router::new()
        .route("/livez", get(|| async { "live\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(move || async move { (content_type, metrics.render()) }))
}
