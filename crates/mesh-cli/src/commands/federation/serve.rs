//! `mesh federation serve`.

use std::error::Error;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use mesh_core::port::{Clock, Connection};
use mesh_core::store::{BucketName, KeyValue, StoreErrorKind};
use mesh_core::text::Printable;
use mesh_deploy::error_chain;
use mesh_federation::service::{
    Bus, GatewayConfig, GatewayService, ReloadReport, ServiceError, ShutdownReport, State, Stores,
};
use mesh_manifest::{MAX_FILE_BYTES, Realm};
use mesh_store::{BucketOptions, Store, StoreOptions};
use mesh_transport_mem::{InMemoryExactBroker, InMemoryFilterBroker};
use mesh_transport_nats::{BucketSettings, NatsKv};
use mesh_transport_util::SystemClock;
use serde::Serialize;

use super::CLOSE_TIMEOUT;
use super::broker::{Broker, principal};
use crate::gateway_config::parse_config;
use crate::runtime::{self};
use crate::service::{Service, ServiceArgs};
use crate::shell::signals::{SignalEvent, Signals};
use crate::shell::style::{GOOD, STRONG, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input, secret_file};

/// How often the configuration file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const STATE_HINT: &str = "check that the directory exists and is writable";

const AFTER_HELP: &str = "\
docs/schema/gateway.schema.json describes the file. Changes to the policy, rate limits and shadow modes
take effect within a second, or on SIGHUP. An invalid file changes nothing.

Exit codes:
  0    stopped by SIGTERM, or with --check: the file is valid
  1    the file is invalid, or with --check: a file that it names is unusable
  2    the file cannot be read, or the gateway cannot start
  130  stopped by Ctrl-C";

/// Run a realm's gateway until SIGTERM or Ctrl-C, then finish in-flight requests.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Serve {
    /// The gateway's configuration file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Validate the file and the credentials, keys and certificates that it names, then exit.
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(super) fn run(args: &Serve, shell: &mut Shell) -> Result<Exit, Failure> {
    let contents = input::read(&args.file, MAX_FILE_BYTES)?;
    let Some(config) = parse_config(&args.file, &contents, shell)? else { return Ok(Exit::Failed) };
    let brokers = match check(&config) {
        Ok(brokers) => brokers,
        Err(failures) => {
            failures.iter().for_each(|failure| shell.print_error(failure));
            return Ok(if args.check { Exit::Failed } else { Exit::Error });
        }
    };
    if args.check {
        shell.print(&ServeEvent::Valid { realm: config.realm().to_string() })?;
        return Ok(Exit::Success);
    }
    runtime::new()?.block_on(serve(args, contents, &config, &brokers, shell))
}

/// The brokers of a gateway. Each is `None` unless it is on the network.
struct Brokers {
    backbone: Option<Broker>,
    also_listen: Option<Broker>,
    local: Option<Broker>,
    state: Option<Broker>,
}

/// Checks everything that needs no network, so that no error has to wait for a broker.
fn check(config: &GatewayConfig) -> Result<Brokers, Vec<Failure>> {
    let mut failures = Vec::new();
    let mut broker = |key, bus| {
        Broker::new(config, key, bus).map_err(|failure| failures.push(failure)).ok().flatten()
    };
    let backbone = broker("backbone", config.backbone());
    let also_listen = config.also_listen().and_then(|bus| broker("also_listen", bus));
    let local = broker("local", config.local());
    let state = match config.state() {
        State::Memory => None,
        State::Nats(buckets) => broker("state", &buckets.server),
        State::File(path) => {
            let path = config.resolve(path);
            if path.is_dir() || !path.with_file_name(".").is_dir() {
                let message = "expected a file in an existing directory";
                failures.push(Failure::new(message, STATE_HINT).with_location(path.display()));
            }
            None
        }
    };
    if [config.backbone(), config.local()].contains(&&Bus::Memory) {
        failures.extend(config.name().and_then(|name| principal(name).err()));
    }
    config.private_keys().for_each(|path| secret_file::warn_if_exposed(&path));
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    failures.extend(GatewayService::check(config, &clock).into_iter().map(Failure::from));
    if failures.is_empty() {
        Ok(Brokers { backbone, also_listen, local, state })
    } else {
        Err(failures)
    }
}

async fn serve(
    args: &Serve,
    mut last_read: Vec<u8>,
    config: &GatewayConfig,
    brokers: &Brokers,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    // Install the handlers before announcing the gateway, so that no early signal kills it.
    let mut signals = Signals::new()?;
    let path = args.file.as_path();
    let endpoints = Service::start(&args.service).await?;
    let (service, connections, storage, listening) = tokio::select! {
        started = start(config, brokers) => started?,
        exit = signals.shutdown() => return Ok(exit),
    };
    shell.print(&listening)?;
    let mut previous = (true, true);
    let exit = loop {
        let current @ (healthy, state_connected) = (service.is_healthy(), storage.is_connected());
        match std::mem::replace(&mut previous, current) {
            unchanged if unchanged == current => {}
            _ if healthy && state_connected => tracing::info!("the gateway is ready again"),
            _ => tracing::warn!(healthy, state_connected, "the gateway is not ready"),
        }
        endpoints.set_ready(healthy && state_connected);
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
    for connection in connections {
        connection.transport().close(CLOSE_TIMEOUT).await;
    }
    shell.print(&ServeEvent::Closed(report))?;
    Ok(exit)
}

async fn start(
    config: &GatewayConfig,
    brokers: &Brokers,
) -> Result<(GatewayService, Vec<Connection>, Storage, ServeEvent), Failure> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let in_memory = || principal(config.name().unwrap_or("gateway"));
    let connect_backbone = async |broker: &Option<Broker>| match broker {
        None => Ok(InMemoryExactBroker::new(Arc::clone(&clock)).connect(in_memory()?)),
        Some(broker) => broker.connect_when_available().await,
    };
    let backbone = connect_backbone(&brokers.backbone).await?;
    let also_listen = match config.also_listen() {
        None => None,
        Some(_) => Some(connect_backbone(&brokers.also_listen).await?),
    };
    let local = match &brokers.local {
        None => InMemoryFilterBroker::new(Arc::clone(&clock)).connect(in_memory()?),
        Some(broker) => broker.connect_when_available().await?,
    };
    let (storage, stores) = Storage::open(config, brokers.state.as_ref(), &clock).await?;
    let service = GatewayService::start(
        config,
        backbone.clone(),
        also_listen.clone(),
        local.clone(),
        stores,
        clock,
    )
    .await?;
    let name = |bus: &Connection| {
        bus.broker().unwrap_or_else(|| bus.system().trim_start_matches("mesh_")).to_owned()
    };
    let listening = ServeEvent::Listening {
        realm: config.realm().to_string(),
        backbone: name(&backbone),
        also_listen: also_listen.as_ref().map(name),
        local: name(&local),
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
    let connections = [local, backbone].into_iter().chain(also_listen).collect();
    Ok((service, connections, storage, listening))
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
        failure(&*error.cause, error.hint).with_location(error.context)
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
        server: Option<&Broker>,
        clock: &Arc<dyn Clock>,
    ) -> Result<(Self, Option<Stores>), Failure> {
        let (storage, [leases, sessions, replay]) = match (config.state(), server) {
            (State::Memory, _) | (State::Nats(_), None) => return Ok((Self::Memory, None)),
            (State::File(path), _) => {
                let path = config.resolve(path);
                let store = Store::open(&path, Arc::clone(clock), StoreOptions::default()).await;
                (
                    Self::File(store.map_err(|error| {
                        failure(&error, STATE_HINT).with_location(path.display())
                    })?),
                    [None; 3],
                )
            }
            (State::Nats(buckets), Some(server)) => {
                let names = [&buckets.leases, &buckets.sessions, &buckets.replay];
                (Self::Nats(server.connect_state().await?), names.map(Option::as_ref))
            }
        };
        let stores = Stores {
            leases: storage.bucket(leases, Realm::STATE_BUCKETS[0]).await?,
            sessions: storage.bucket(sessions, Realm::STATE_BUCKETS[1]).await?,
            replay: storage.bucket(replay, Realm::STATE_BUCKETS[2]).await?,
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
                Self::Nats(state) => loop {
                    match state.bucket_or_create(&name, BucketSettings::default()).await {
                        Err(error) if error.kind() == StoreErrorKind::Unavailable => {
                            tracing::warn!(%error, bucket = %name, "waiting for the state store");
                            tokio::time::sleep(POLL_INTERVAL).await;
                        }
                        result => break Arc::new(result?),
                    }
                },
            })
        };
        let hint = match self {
            Self::File(store) => {
                &format!("check that no other gateway uses {}", store.path().display())
            }
            _ => {
                "enable JetStream, and let this user create and use the bucket (docs/reference/nats.md)"
            }
        };
        open.await.map_err(|error| failure(&*error, hint).with_location(format!("bucket {name}")))
    }

    fn is_connected(&self) -> bool {
        match self {
            Self::Memory | Self::File(_) => true,
            Self::Nats(state) => state.is_connected(),
        }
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
        #[serde(skip_serializing_if = "Option::is_none")]
        also_listen: Option<String>,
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
    const SCHEMA: &'static str = "mesh.federation.serve/1";
}

impl fmt::Display for ServeEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Valid { realm } => {
                writeln!(f, "{GOOD}valid{GOOD:#}: gateway for {}", Printable(realm))
            }
            Self::Listening {
                realm,
                backbone,
                also_listen,
                local,
                topics,
                https,
                router,
                state,
                leases,
            } => {
                writeln!(f, "{GOOD}listening{GOOD:#}: {STRONG}{}{STRONG:#}", Printable(realm))?;
                writeln!(f, "  backbone  {}", Printable(backbone))?;
                if let Some(second) = also_listen {
                    writeln!(f, "  also on   {} (receiving only)", Printable(second))?;
                }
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
