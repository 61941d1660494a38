use std::future::ready;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::routing::get;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::error::Error;

/// How often histogram samples are aggregated, which bounds their memory between scrapes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The histogram buckets that OpenTelemetry recommends for messaging, in seconds.
const BUCKETS: [f64; 14] =
    [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0];
const READY_GAUGE: &str = "mesh.ready";
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A process has one recorder. This is `None` if the application has installed its own.
static RECORDER: LazyLock<Option<PrometheusHandle>> = LazyLock::new(|| {
    let builder = PrometheusBuilder::new().set_buckets(&BUCKETS);
    let installed = builder.and_then(PrometheusBuilder::install_recorder);
    metrics::describe_gauge!(READY_GAUGE, "1 while /readyz succeeds, otherwise 0");
    installed.inspect_err(|error| tracing::warn!(%error, "not serving /metrics")).ok()
});

/// The health and metrics endpoints of a process. A service enables them with
/// [`Service::endpoints`](crate::Service::endpoints).
///
/// | Path | Response |
/// |---|---|
/// | `/livez` | 200 |
/// | `/readyz` | 200 while the service is [healthy](crate::Client::is_healthy), otherwise 503 |
/// | `/metrics` | Prometheus metrics, or 404 if the application has its own `metrics` recorder |
#[derive(Debug)]
pub struct Endpoints {
    listener: TcpListener,
    metrics: Option<&'static PrometheusHandle>,
    extra_metrics: Option<watch::Receiver<String>>,
}

impl Endpoints {
    /// Listens on `address`, and installs the recorder. Earlier metrics are not exported.
    ///
    /// # Errors
    /// [`Error::Io`] if the address is invalid or in use.
    pub async fn bind(address: &str) -> Result<Self, Error> {
        let cannot_listen = || Error::io(format!("listen on {address}"));
        let listener = TcpListener::bind(address).await.map_err(cannot_listen())?;
        let address = listener.local_addr().map_err(cannot_listen())?;
        tracing::info!(%address, "serving /livez, /readyz and /metrics");
        Ok(Self { listener, metrics: RECORDER.as_ref(), extra_metrics: None })
    }

    /// Appends the latest `text`, in the Prometheus format, to `/metrics`. This suits series that
    /// must be able to disappear, which those of the recorder cannot.
    #[must_use]
    pub fn with_extra_metrics(self, text: watch::Receiver<String>) -> Self {
        Self { extra_metrics: Some(text), ..self }
    }

    /// Serves requests until the future is dropped. `is_ready` decides the result of `/readyz`.
    pub async fn serve(self, is_ready: impl Fn() -> bool + Send + Sync + 'static) {
        self.serve_with_liveness(|| true, is_ready).await;
    }

    /// Like [`serve`](Self::serve), for a process that answers on behalf of another one.
    #[doc(hidden)]
    pub async fn serve_with_liveness(
        self,
        is_live: impl Fn() -> bool + Clone + Send + Sync + 'static,
        is_ready: impl Fn() -> bool + Send + Sync + 'static,
    ) {
        let is_ready = Arc::new(is_ready);
        let livez = move || match is_live() {
            true => ready((StatusCode::OK, "live\n")),
            false => ready((StatusCode::SERVICE_UNAVAILABLE, "not live\n")),
        };
        let mut routes = Router::new().route("/livez", get(livez));
        if let Some(metrics) = self.metrics {
            let is_ready = Arc::clone(&is_ready);
            let extra_metrics = self.extra_metrics.clone();
            let render = move || {
                metrics::gauge!(READY_GAUGE).set(u8::from(is_ready()));
                let mut text = metrics.render();
                if let Some(extra) = &extra_metrics {
                    text.push_str(&extra.borrow());
                }
                ready(([(header::CONTENT_TYPE, METRICS_TYPE)], text))
            };
            routes = routes.route("/metrics", get(render));
        }
        let readyz = move || match is_ready() {
            true => ready((StatusCode::OK, "ready\n")),
            false => ready((StatusCode::SERVICE_UNAVAILABLE, "not ready\n")),
        };
        let upkeep = async {
            while let Some(metrics) = self.metrics {
                tokio::time::sleep(UPKEEP_INTERVAL).await;
                metrics.run_upkeep();
            }
        };
        // `serve` retries failed accepts and never returns.
        let _ =
            tokio::join!(axum::serve(self.listener, routes.route("/readyz", get(readyz))), upkeep);
    }
}
