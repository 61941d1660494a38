//! Registers a service's handlers on a connection, and stops them again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use mesh_core::port::{Connection, ErrorKind};
use mesh_core::subject::Filter;
use mesh_core::text::{Printable, error_chain};
use mesh_core::time::Backoff;
use mesh_sdk::{
    BatchLimits, Broker, HandleError, Handlers, ShutdownReport, SubscribeError, SubscribeOptions,
};
use tokio::task::JoinSet;
use tower::{ServiceExt as _, service_fn};

use crate::client::Client;
use crate::context::{Context, Message, Request, Run, Running};
use crate::error::{Error, to_handler_error, to_tool_failure};
use crate::extension::Extension;
use crate::service::{Entry, Kind, Route, Service};

const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(250), max: Duration::from_secs(5) };

/// A running service. Dropping the handle starts a shutdown without waiting for it.
#[derive(Debug)]
#[must_use = "dropping the handle stops the service"]
pub struct Handle {
    client: Client,
    shutdown_timeout: Duration,
    /// Maintenance and the HTTP endpoints, which outlive the handlers.
    pub(crate) tasks: JoinSet<()>,
    extension_tasks: JoinSet<()>,
}

impl Handle {
    /// Returns the client, which the rest of the application can clone.
    ///
    /// ```
    /// # fn run(stock: mesh_service::Handle) {
    /// let client = stock.client().clone();
    /// # }
    /// ```
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Stops receiving, waits for running handlers until the
    /// [shutdown timeout](Service::shutdown_timeout), and disconnects.
    ///
    /// ```
    /// # async fn run(stock: mesh_service::Handle) {
    /// let report = stock.shutdown().await;
    /// println!("{} messages were released unhandled", report.released);
    /// # }
    /// ```
    pub async fn shutdown(mut self) -> ShutdownReport {
        let flushes = Vec::from_iter(self.client.extensions().map(Extension::flush));
        if !flushes.is_empty() {
            // The next process completes what is left.
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, join_all(flushes)).await;
        }
        let report = self.client.broker().close(self.shutdown_timeout).await;
        if report.lost > 0 || report.timed_out {
            tracing::warn!(?report, "the broker did not confirm everything before the shutdown");
        }
        self.extension_tasks.shutdown().await;
        self.tasks.shutdown().await;
        report
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // The handlers hold the broker, so it would never be dropped. Closing it twice is harmless.
        let broker = self.client.broker().clone();
        let timeout = self.shutdown_timeout;
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { broker.close(timeout).await });
        }
    }
}

/// What a step of the start-up does if the broker is not ready for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfUnavailable {
    /// Log the error and try again, without a timeout.
    Wait,
    /// Return the error.
    Fail,
}

impl IfUnavailable {
    /// Runs `step`.
    ///
    /// # Errors
    /// Returns the first error that is not waited for.
    pub async fn run<T, E, F>(self, step: impl Fn() -> F + Send) -> Result<T, Error>
    where
        F: Future<Output = Result<T, E>> + Send,
        E: Into<Error>,
    {
        let mut attempt = 0;
        loop {
            let pending = step();
            let error = match pending.await.map_err(Into::into) {
                Err(error) if self == Self::Wait && is_temporary(&error) => error_chain(&error),
                result => return result,
            };
            tracing::warn!(error = %Printable(&error), "waiting for the broker");
            tokio::time::sleep(BACKOFF.max_delay(attempt)).await;
            attempt = attempt.saturating_add(1);
        }
    }
}

fn is_temporary(error: &Error) -> bool {
    match error {
        #[cfg(any(feature = "nats", feature = "amqp"))]
        Error::Connect(mesh_sdk::ConnectError::Transport(error)) => error.is_retryable(),
        Error::Standalone(mesh_admin::standalone::Error::Transport(error))
        | Error::Serve(HandleError::Transport(error)) => error.is_retryable(),
        // A new bus accepts connections before it has created the consumers.
        Error::Subscribe(SubscribeError::Transport(error)) => {
            error.is_retryable() || error.kind() == ErrorKind::NotFound
        }
        _ => false,
    }
}

impl Service {
    /// Starts the service on an open connection, such as an in-memory one or one with its own
    /// transport options. It reads no environment variables and serves no HTTP endpoints.
    ///
    /// ```no_run
    /// # async fn run(stock: mesh_service::Service) -> mesh_service::Result {
    /// let connection = mesh_service::sdk::connect("/etc/mesh/stock.json").await?;
    /// let stock = stock.start_on(connection).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if the service is invalid, or a handler cannot be registered at the first attempt.
    pub async fn start_on(self, connection: Connection) -> Result<Handle, Error> {
        self.register(connection, IfUnavailable::Fail).await
    }

    /// Builds the broker, and starts the extensions, the tools and the event handlers in that order.
    pub(crate) async fn register(
        mut self,
        connection: Connection,
        if_unavailable: IfUnavailable,
    ) -> Result<Handle, Error> {
        let manifest = self.manifest()?;
        let mut builder = Broker::builder(connection).manifest(&manifest);
        if let Some(store) = self.options.dedup_store.take() {
            builder = builder.dedup_store(store);
        }
        for configure in self.options.configure.drain(..) {
            builder = configure(builder);
        }
        let extensions = std::mem::take(&mut self.options.extensions);
        let client = Client::new(builder.build()?, &manifest, extensions);
        // From here on, an error or a cancellation closes the broker by dropping the handle.
        let handle = Handle {
            extension_tasks: client.extensions().map(|it| it.start(&client)).collect(),
            client,
            shutdown_timeout: manifest.delivery.shutdown_timeout,
            tasks: JoinSet::new(),
        };
        let client = handle.client();

        for tool in self.handlers.iter().filter(|entry| matches!(entry.kind, Kind::Tool)) {
            if_unavailable.run(|| self.serve_tool(tool, client)).await?;
        }
        if let Some(serve) = self.options.provider.take() {
            serve(client.broker().clone()).await?;
        }
        // Events come last, because subscribing starts their delivery.
        if_unavailable.run(|| self.subscribe(client)).await?;
        Ok(handle)
    }

    async fn serve_tool(&self, entry: &Entry<()>, client: &Client) -> Result<(), Error> {
        let name = entry.name;
        let route = self.route(entry, client);
        let handler = move |call| {
            let message = Message::Call(Box::new(call));
            let output = route.clone().oneshot(Request { name, message });
            async move { output.await.map_err(|error| to_tool_failure(&error)) }
        };
        Ok(client.broker().handle(self.declared.local_name(name)?, handler).await?)
    }

    async fn subscribe(&self, client: &Client) -> Result<(), Error> {
        let mut handlers = Handlers::new();
        for entry in &self.handlers {
            let Kind::Event { ordering_key, batch } = &entry.kind else { continue };
            let name = entry.name;
            let mut options =
                SubscribeOptions::new(Filter::new(name).map_err(SubscribeError::from)?);
            if let Some(key) = ordering_key.clone() {
                options = options.ordered_by(move |event| key(event));
            }
            let route = self.route(entry, client);
            let handle = move |message| {
                let result = route.clone().oneshot(Request { name, message });
                async move { result.await.map(drop).map_err(|error| to_handler_error(&error)) }
            };
            handlers = match *batch {
                None => handlers.on(options, move |event| handle(Message::Event(Box::new(event)))),
                Some((size, wait)) => {
                    let limits = BatchLimits::new(size, wait).map_err(|_| Error::Batch { name })?;
                    handlers.on_batch(options, limits, move |events| {
                        handle(Message::Batch(events.into()))
                    })
                }
            };
        }
        Ok(client.broker().subscribe_all(handlers).await?)
    }

    /// Returns a handler inside its middleware.
    fn route(&self, entry: &Entry<()>, client: &Client) -> Route {
        let callback = Arc::clone(&entry.callback);
        let client = client.clone();
        let state = Arc::new(());
        // The run begins inside the middleware, so a layer that retries derives the same IDs again.
        let handler = service_fn(move |request| {
            let run = Run::new(client.clone(), request);
            let running = Running(Arc::clone(&run));
            callback(Context { state: Arc::clone(&state), run }).inspect(move |_| drop(running))
        });
        self.options.layers.iter().fold(Route::new(handler), |route, layer| layer(route))
    }
}
