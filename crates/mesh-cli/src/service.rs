//! Logging and health endpoints for long-running commands.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use mesh_service::Endpoints;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::log;
use crate::shell::Failure;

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
    status_metrics: watch::Sender<String>,
    _tasks: JoinSet<()>,
}

impl Service {
    /// Enables logging and starts the endpoints, initially not ready.
    ///
    /// Call this first: metrics that are created earlier are not exported.
    pub(crate) async fn start(args: &ServiceArgs) -> Result<Self, Failure> {
        log::enable_by_default();
        let ready = Arc::new(AtomicBool::new(false));
        let status_metrics = watch::Sender::default();
        let mut tasks = JoinSet::new();
        if let Some(address) = args.http {
            let endpoints = Endpoints::bind(&address.to_string()).await.map_err(|error| {
                let hint = "give --http a free port on an address of this machine";
                Failure::new(error.to_string(), hint)
            })?;
            let endpoints = endpoints.with_extra_metrics(status_metrics.subscribe());
            let ready = Arc::clone(&ready);
            tasks.spawn(endpoints.serve(move || ready.load(Ordering::SeqCst)));
        }
        Ok(Self { ready, status_metrics, _tasks: tasks })
    }

    /// Returns a function that replaces the status of the bus in `/metrics`.
    pub(crate) fn status_publisher(&self) -> impl Fn(String) + Send + use<> {
        let sender = self.status_metrics.clone();
        move |text| drop(sender.send_replace(text))
    }

    /// Sets the result of `/readyz`.
    pub(crate) fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Ordering::SeqCst);
    }
}
