//! `mesh federation serve`.

use std::error::Error;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use mesh_core::identity::Principal;
use mesh_core::manifest::MAX_FILE_BYTES;
use mesh_core::name::InstanceName;
use mesh_core::port::Clock;
use mesh_core::store::{BucketName, KeyValue};
use mesh_core::text::Printable;
use mesh_federation::service::{
    Bus, GatewayConfig, GatewayService, ReloadReport, ServiceError, ShutdownReport, State, Stores,
};
use mesh_store::{BucketOptions, Store, StoreOptions};
use mesh_transport_mem::{InMemoryExactBroker, InMemoryFilterBroker};
use mesh_transport_nats::{CredentialProvider, NatsKv, NatsOptions};
use mesh_transport_util::SystemClock;
use serde::Serialize;

use super::parse_config;
use crate::runtime::{self, error_chain};
use crate::service::{Service, ServiceArgs, connect_when_available, retry_connect};
use crate::shell::signals::{SignalEvent, Signals};
use crate::shell::style::{GOOD, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input, secret_file};

/// How often the configuration file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const AFTER_HELP: &str = "\
docs/schema/gateway.schema.json describes the file. Changes to the policy, rate limits and shadow modes
take effect within a second, or on SIGHUP. An invalid file changes nothing.

Exit codes:
  0    stopped by SIGTERM, or with --check: the file is valid
  1    the file is invalid
  2    the file cannot be read, or the gateway cannot start
  130  stopped by Ctrl-C";

/// Run a realm's gateway until SIGTERM or Ctrl-C, then finish in-flight requests.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Serve {
    /// The gateway's configuration file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Validate the file and exit.
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(super) fn run(args: &Serve, shell: &mut Shell) -> Result<Exit, Failure> {
    let contents = input::read(&args.file, MAX_FILE_BYTES)?;
    let Some(config) = parse_config(&args.file, &contents, shell)? else { return Ok(Exit::Failed) };
    if args.check {
        shell.print(&ServeEvent::Valid { realm: config.realm().to_string() })?;
        return Ok(Exit::Success);
    }
    runtime::new()?.block_on(serve(args, contents, &config, shell))
}

async fn serve(
    args: &Serve,
    mut last_read: Vec<u8>,
    config: &GatewayConfig,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    // Install the handlers before announcing the gateway, so that no early signal kills it.
    let mut signals = Signals::new()?;
    let (path, endpoints) = (args.file.as_path(), Service::start(&args.service).await?);
    let (service, storage, listening) = tokio::select! {
        started = start(config) => started?,
        exit = signals.shutdown() => return Ok(exit),
    };
    shell.print(&listening)?;
    let exit = loop {
        endpoints.set_ready(service.is_healthy());
        let forced = match tokio::time::timeout(POLL_INTERVAL, signals.next()).await {
            Ok(SignalEvent::Shutdown(exit)) => break exit,
            Ok(SignalEvent::HangUp) => true,
            Err(_) => false,
        };
        let contents = input::read(path, MAX_FILE_BYTES);
        // An editor may remove the file briefly while saving, so polling ignores a missing file.
        let unchanged = match &contents {
            Ok(contents) => *contents == last_read,
            Err(_) => last_read.is_empty() || !path.exists(),
        };
        if forced || !unchanged {
            last_read = contents.clone().unwrap_or_default();
            let event = reload(&service, path, contents, shell).await.unwrap_or_else(|failure| {
                shell.print_error(&failure);
                ServeEvent::Unchanged
            });
            shell.print(&event)?;
        }
    };
    endpoints.set_ready(false);
    let report = service.close(config.close_timeout()).await;
    storage.close(config.close_timeout()).await;
    shell.print(&ServeEvent::Closed(report))?;
    Ok(exit)
}

async fn start(config: &GatewayConfig) -> Result<(GatewayService, Storage, ServeEvent), Failure> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let principal = || {
        let name = InstanceName::new(config.name().unwrap_or("gateway"));
        let hint = "`gateway` may contain only a-z, 0-9 and -";
        name.map(|name| Principal::Gateway { name }).map_err(|error| failure(&error, hint))
    };
    let backbone = match config.backbone() {
        Bus::Memory => InMemoryExactBroker::new(Arc::clone(&clock)).connect(principal()?),
        Bus::Credential(path) => connect_when_available(&config.resolve(path)).await?,
    };
    let local = match config.local() {
        Bus::Memory => InMemoryFilterBroker::new(Arc::clone(&clock)).connect(principal()?),
        Bus::Credential(path) => connect_when_available(&config.resolve(path)).await?,
    };
    let [backbone_url, local_url] =
        [&backbone, &local].map(|bus| bus.broker().unwrap_or("memory").to_owned());
    let (storage, stores) = Storage::open(config, &clock).await?;
    config.private_keys().for_each(|path| secret_file::warn_if_exposed(&path));
    let service = GatewayService::start(config, backbone, local, stores, clock).await?;
    let listening = ServeEvent::Listening {
        realm: config.realm().to_string(),
        backbone: backbone_url,
        local: local_url,
        topics: service.topics(),
        https: service.https_addr(),
        router: service.has_router(),
        state: match storage {
            Storage::Memory => "memory",
            Storage::File(_) => "file",
            Storage::Nats(_) => "nats",
        },
        leases: service.lease_count(),
    };
    Ok((service, storage, listening))
}

async fn reload(
    service: &GatewayService,
    path: &Path,
    contents: Result<Vec<u8>, Failure>,
    shell: &mut Shell,
) -> Result<ServeEvent, Failure> {
    Ok(match parse_config(path, &contents?, shell)? {
        Some(config) => ServeEvent::Reloaded(service.reload(&config).await?),
        None => ServeEvent::Unchanged,
    })
}

fn failure(error: &(dyn Error + 'static), hint: &str) -> Failure {
    Failure::new(error_chain(error), hint)
}

impl From<ServiceError> for Failure {
    fn from(error: ServiceError) -> Self {
        failure(&*error.source, error.hint).with_location(error.context)
    }
}

/// The open backend of the gateway's stores.
enum Storage {
    Memory,
    File(Store),
    Nats(NatsKv),
}

impl Storage {
    async fn open(
        config: &GatewayConfig,
        clock: &Arc<dyn Clock>,
    ) -> Result<(Self, Option<Stores>), Failure> {
        let (storage, [leases, sessions, replay]) = match config.state() {
            State::Memory => return Ok((Self::Memory, None)),
            State::File(path) => {
                let path = config.resolve(path);
                let hint = "check that the directory exists and is writable";
                let store = Store::open(&path, Arc::clone(clock), StoreOptions::default()).await;
                (
                    Self::File(
                        store
                            .map_err(|error| failure(&error, hint).with_location(path.display()))?,
                    ),
                    [None; 3],
                )
            }
            State::Nats(buckets) => {
                let path = config.resolve(&buckets.credential);
                secret_file::warn_if_exposed(&path);
                let hint = "use a credential of the realm's state account";
                let connect = || {
                    NatsKv::connect(CredentialProvider::from_file(&path), NatsOptions::default())
                };
                let state = retry_connect(connect).await;
                let state =
                    state.map_err(|error| failure(&error, hint).with_location(path.display()))?;
                let names = [&buckets.leases, &buckets.sessions, &buckets.replay];
                (Self::Nats(state), names.map(Option::as_ref))
            }
        };
        let stores = Stores {
            leases: storage.bucket(leases, "leases").await?,
            sessions: storage.bucket(sessions, "sessions").await?,
            replay: storage.bucket(replay, "marks").await?,
        };
        Ok((storage, Some(stores)))
    }

    async fn bucket(
        &self,
        name: Option<&BucketName>,
        default: &str,
    ) -> Result<Arc<dyn KeyValue>, Failure> {
        let name = name.map_or(default, BucketName::as_str);
        let open = async {
            let name = BucketName::new(name)?;
            Ok::<Arc<dyn KeyValue>, Box<dyn Error>>(match self {
                Self::Memory => return Err("memory storage has no buckets".into()),
                Self::File(store) => {
                    Arc::new(store.key_value(&name, BucketOptions::default()).await?)
                }
                Self::Nats(state) => Arc::new(state.bucket(&name).await?),
            })
        };
        let hint = match self {
            Self::File(store) => {
                &format!("check that no other gateway uses {}", store.path().display())
            }
            _ => "on NATS, an administrator must create the bucket first (docs/protocol.md §8)",
        };
        open.await.map_err(|error| failure(&*error, hint).with_location(format!("bucket {name}")))
    }

    async fn close(self, timeout: Duration) {
        match self {
            Self::Memory => {}
            Self::File(store) => store.close().await,
            Self::Nats(state) => {
                state.close(timeout).await;
            }
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum ServeEvent {
    Valid {
        realm: String,
    },
    Listening {
        realm: String,
        backbone: String,
        local: String,
        topics: Vec<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        https: Option<SocketAddr>,
        router: bool,
        state: &'static str,
        leases: usize,
    },
    Reloaded(ReloadReport),
    /// A reload failed. Its errors were printed before.
    Unchanged,
    Closed(ShutdownReport),
}

impl CommandOutput for ServeEvent {
    const SCHEMA: &'static str = "mesh.federation.serve/2";
}

impl fmt::Display for ServeEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Valid { realm } => {
                writeln!(f, "{GOOD}valid{GOOD:#}: gateway for {}", Printable(realm))
            }
            Self::Listening { realm, backbone, local, topics, https, router, state, leases } => {
                writeln!(f, "{GOOD}listening{GOOD:#}: {STRONG}{}{STRONG:#}", Printable(realm))?;
                writeln!(f, "  backbone  {}", Printable(backbone))?;
                writeln!(f, "  local     {}", Printable(local))?;
                writeln!(f, "  topics    {}", Printable(&topics.join(", ")))?;
                if let Some(https) = https {
                    writeln!(f, "  https     {https}")?;
                }
                if *router {
                    writeln!(f, "  router    enabled")?;
                }
                writeln!(f, "  state     {state}, {leases} leases")
            }
            Self::Reloaded(report) => {
                writeln!(f, "{GOOD}reloaded{GOOD:#}: {} leases ended", report.leases_ended)?;
                if !report.restart.is_empty() {
                    let keys = report.restart.join(", ");
                    writeln!(
                        f,
                        "{WARNING}warning{WARNING:#}: restart to apply changes to: {keys}"
                    )?;
                }
                Ok(())
            }
            Self::Unchanged => {
                writeln!(
                    f,
                    "{WARNING}warning{WARNING:#}: reload failed; the previous configuration stays in use"
                )
            }
            Self::Closed(report) => {
                let ShutdownReport { finished, timed_out, abandoned, events_dropped, .. } = report;
                write!(f, "stopped: {finished} requests finished, {timed_out} timed out, ")?;
                write!(f, "{abandoned} abandoned, {events_dropped} events dropped")?;
                if let Some(lost) = report.router_lost {
                    write!(f, ", {lost} messages not routed")?;
                }
                writeln!(f)
            }
        }
    }
}
