//! Runs a service in a process: environment variables, logging and signals.

use std::env;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_admin::standalone::{self, Registration};
use mesh_core::credential::{Credential, Secret};
use mesh_core::port::Connection;
use mesh_manifest::ModuleManifest;
use mesh_sdk::provision::Provisions;
use mesh_sdk::{ConnectError, Endpoint, credential_path};
use mesh_transport_util::{credential_error, read_credential_file};
use tokio::task::JoinSet;
use tracing_subscriber::EnvFilter;

use crate::client::Client;
use crate::error::Error;
use crate::service::Service;
use crate::start::{Handle, IfUnavailable};

/// A wrapper may pass on a Ctrl-C that this process has also received. It arrives within this time.
const REPEATED_SIGNAL: Duration = Duration::from_millis(500);

impl Service {
    /// [Starts](Self::start) the service, and shuts it down on SIGTERM or Ctrl-C. Another Ctrl-C exits
    /// the process at once with status 130, and the broker redelivers the unfinished events.
    ///
    /// It logs to standard error unless the application has installed a `tracing` subscriber.
    ///
    /// ```no_run
    #[doc = include_str!("example_types.txt")]
    /// # async fn reserve(_: Context, _: OrderPlaced) -> Result { Ok(()) }
    /// # async fn run() -> Result {
    /// Service::new("stock").on(reserve).run().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails like `start`. A running service reconnects by itself, and never fails.
    pub async fn run(self) -> Result<(), Error> {
        init_logging();
        // Listening comes first, so that a signal also ends the wait for an unreachable broker.
        let mut signal = pin!(shutdown_signal()?);
        let handle = tokio::select! {
            started = self.start() => started?,
            () = &mut signal => return Ok(()),
        };
        signal.await;
        tracing::info!("shutting down");
        let interrupt = async {
            tokio::time::sleep(REPEATED_SIGNAL).await;
            tokio::signal::ctrl_c().await
        };
        tokio::select! {
            _ = handle.shutdown() => Ok(()),
            Ok(()) = interrupt => std::process::exit(130),
        }
    }

    /// Connects to the broker and registers all handlers. It waits for an unreachable broker without
    /// a timeout, and logs each attempt through `tracing`.
    ///
    /// [`url`](Self::url) or [`credential_file`](Self::credential_file) selects the broker. By
    /// default, the [environment](crate#environment) does.
    ///
    /// Use this in an application that has its own lifecycle. With `MESH_PRINT_MANIFEST=1`, it
    /// prints the [manifest](Self::manifest_toml) and exits the process instead.
    ///
    /// ```no_run
    #[doc = include_str!("example_types.txt")]
    /// # async fn run() -> Result {
    /// let shop = Service::new("shop").emits::<OrderPlaced>().start().await?;
    /// shop.client().publish(&OrderPlaced { id: 7 }).await?;
    /// shop.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if waiting cannot help: the service, the URL or the credential is invalid, or the broker
    /// refuses the login or a handler.
    pub async fn start(self) -> Result<Handle, Error> {
        let manifest = self.manifest()?;
        if env::var_os("MESH_PRINT_MANIFEST").is_some_and(|value| value == "1") {
            let printed = io::stdout().write_all(self.manifest_toml()?.as_bytes());
            printed.map_err(Error::io("print the manifest"))?;
            std::process::exit(0);
        }

        // The endpoints answer while the service waits for the broker, and report it as unready.
        let mut tasks = JoinSet::new();
        let started = Arc::new(OnceLock::<Client>::new());
        #[cfg(feature = "http")]
        if let Some(address) = &self.options.http {
            let started = Arc::clone(&started);
            let is_ready = move || started.get().is_some_and(Client::is_healthy);
            tasks.spawn(crate::Endpoints::bind(address).await?.serve(is_ready));
        }

        let store = if self.options.dedup_store.is_some() { Store::Own } else { Store::Default };
        let target = self.options.target.clone().map_or_else(Target::from_env, Ok)?;
        let connections =
            connect_with(target, &manifest, store, IfUnavailable::Wait, &mut tasks).await?;
        let mut handle = self.register(connections.module, IfUnavailable::Wait).await?;
        handle.tasks = tasks;
        started.get_or_init(|| handle.client().clone());
        tracing::info!(module = %manifest.name, "started");
        Ok(handle)
    }
}

impl<S: Send + Sync + 'static> Service<S> {
    /// Connects to the broker at `url`, and ignores `MESH_URL` and `MESH_CREDENTIAL`. As with
    /// `MESH_URL`, the service creates what it needs there, and no permissions apply.
    ///
    /// A NATS URL is accompanied by `NATS_CREDS` and the [other variables](Endpoint::with_env) of the
    /// `nats` CLI. An invalid URL is reported when the service starts.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// let stock: Service = Service::new("stock").url("nats://localhost:4222");
    /// ```
    pub fn url(mut self, url: impl Into<String>) -> Self {
        let origin = "the argument of `Service::url`";
        self.options.target = Some(Target::Url { url: Secret::new(url.into()), origin });
        self
    }

    /// Connects with the credential in the file at `path`, and ignores `MESH_CREDENTIAL` and
    /// `MESH_URL`. Of this method and [`url`](Self::url), the last call applies.
    ///
    /// The credential must be a file, because a rotation or a cutover replaces it while the service
    /// runs.
    ///
    /// ```
    /// # use mesh_service::Service;
    /// let stock: Service = Service::new("stock").credential_file("/etc/mesh/n1.stock.json");
    /// ```
    pub fn credential_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.options.target = Some(Target::Credential(path.into()));
        self
    }

    /// Returns the credentials of the resources that the service [requires](Self::requires). It
    /// needs no connection, so the state can be built from them.
    ///
    /// ```no_run
    /// # fn run(mail: mesh_service::Service) -> mesh_service::Result {
    /// # #[derive(serde::Deserialize)] struct Login {}
    /// let login: Login = mail.provisions()?.read("database")?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails without a valid credential and `MESH_PROVISIONS`, which the node's host provides.
    pub fn provisions(&self) -> Result<Provisions, Error> {
        let path = match &self.options.target {
            Some(Target::Credential(path)) => path.clone(),
            _ => credential_path()?,
        };
        let credential = read_credential_file(&path)
            .and_then(|bytes| Credential::parse(bytes).map_err(credential_error))
            .map_err(ConnectError::from)?;
        Ok(Provisions::for_module(credential.principal(), &self.manifest()?)?)
    }
}

/// Connects with `MESH_CREDENTIAL`, or else creates what the module needs on the broker in
/// `MESH_URL`, adds its maintenance to `tasks`, and connects there.
///
/// # Errors
/// Fails like [`Service::start`].
pub async fn connect(
    manifest: &ModuleManifest,
    store: Store,
    if_unavailable: IfUnavailable,
    tasks: &mut JoinSet<()>,
) -> Result<Connection, Error> {
    let target = Target::from_env()?;
    Ok(connect_with(target, manifest, store, if_unavailable, tasks).await?.module)
}

/// Like [`connect`], but opens no deduplication store, and always waits for the broker.
///
/// # Errors
/// Fails like [`Service::start`].
pub async fn connect_without_store(
    manifest: &ModuleManifest,
    tasks: &mut JoinSet<()>,
) -> Result<Connections, Error> {
    connect_with(Target::from_env()?, manifest, Store::Own, IfUnavailable::Wait, tasks).await
}

/// The connections of a service.
#[derive(Debug, Clone)]
pub struct Connections {
    /// Carries the module's events and calls.
    pub module: Connection,
    /// Administers a standalone bus. A service with a credential has none.
    pub controller: Option<Connection>,
}

/// How a service finds its broker.
#[derive(Clone)]
pub(crate) enum Target {
    Credential(PathBuf),
    Url { url: Secret, origin: &'static str },
}

impl Target {
    fn from_env() -> Result<Self, Error> {
        // Even an empty variable counts: a deployment that lost its credential must not use the URL.
        if env::var_os("MESH_CREDENTIAL").is_some() {
            return Ok(Self::Credential(credential_path()?));
        }
        let url = env::var("MESH_URL").ok().filter(|url| !url.is_empty()).ok_or(Error::NoBroker)?;
        Ok(Self::Url { url: Secret::new(url), origin: "MESH_URL" })
    }
}

/// Whether a service needs the default deduplication store, or brings its own.
#[derive(Debug, Clone, Copy)]
pub enum Store {
    /// The SQLite file.
    Default,
    /// None is opened.
    Own,
}

fn connect_with<'a>(
    target: Target,
    manifest: &'a ModuleManifest,
    store: Store,
    if_unavailable: IfUnavailable,
    tasks: &'a mut JoinSet<()>,
) -> BoxFuture<'a, Result<Connections, Error>> {
    Box::pin(async move {
        let endpoint: Endpoint = match target {
            Target::Url { url, origin } => {
                let endpoint = url.expose().parse().and_then(Endpoint::with_env);
                endpoint.map_err(|cause| Error::Url { origin, cause })?
            }
            Target::Credential(path) => {
                let module = match store {
                    Store::Default => if_unavailable.run(|| mesh_sdk::connect(&path)).await,
                    Store::Own => {
                        if_unavailable.run(|| mesh_sdk::connect_without_store(&path)).await
                    }
                };
                return Ok(Connections { module: module?, controller: None });
            }
        };

        // No `mesh apply` has prepared this broker, so the service acts as its own controller.
        let controller = endpoint.clone().into_standalone(standalone::controller());
        let controller =
            if_unavailable.run(|| mesh_sdk::connect_endpoint(controller.clone())).await?;
        let registration =
            if_unavailable.run(|| Registration::create(&controller, manifest)).await?;
        tasks.spawn(registration.maintain());

        let module = endpoint.into_standalone(standalone::module(&manifest.name));
        let module = match store {
            Store::Default => {
                if_unavailable.run(|| mesh_sdk::connect_endpoint_with_store(module.clone())).await
            }
            Store::Own => if_unavailable.run(|| mesh_sdk::connect_endpoint(module.clone())).await,
        };
        Ok(Connections { module: module?, controller: Some(controller) })
    })
}

/// Logs to standard error, unless a `tracing` subscriber is installed. [`Service::run`] calls this.
///
/// `RUST_LOG` sets the filter. The default shows warnings, start-up and shutdown.
///
/// ```
/// mesh_service::init_logging();
/// ```
pub fn init_logging() {
    let filter = EnvFilter::try_from_default_env();
    let filter = filter.unwrap_or_else(|_| EnvFilter::new("warn,mesh_service=info"));
    let subscriber = tracing_subscriber::fmt()
        // Reporting a failed write would panic if stderr is a closed pipe.
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .with_ansi(false);
    drop(subscriber.try_init());
}

/// Starts to listen for SIGTERM and Ctrl-C, and returns a future that completes on either.
///
/// ```no_run
/// # async fn run(stock: mesh_service::Handle) -> mesh_service::Result {
/// mesh_service::shutdown_signal()?.await;
/// stock.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Errors
/// [`Error::Io`] if a signal handler cannot be installed.
pub fn shutdown_signal() -> Result<impl Future<Output = ()> + Send, Error> {
    #[cfg(unix)]
    let (interrupt, terminate) = {
        use tokio::signal::unix::{SignalKind, signal};
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    };
    #[cfg(windows)]
    let (interrupt, terminate) = {
        use tokio::signal::windows::{ctrl_c, ctrl_shutdown};
        (ctrl_c(), ctrl_shutdown())
    };
    let mut interrupt = interrupt.map_err(Error::io("listen for Ctrl-C"))?;
    let mut terminate = terminate.map_err(Error::io("listen for SIGTERM"))?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}
