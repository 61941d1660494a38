//! `mesh bridge`: forwards messages between plain RabbitMQ and a mesh.

use std::path::PathBuf;
use std::time::Duration;
use std::{env, fmt};

use clap::Args;
use mesh_bridge::{Bridge, Config, ConfigError, Error, Requeued};
use mesh_core::text::Printable;
use mesh_deploy::error_chain;
use mesh_manifest::{MAX_FILE_BYTES, ModuleManifest};
use mesh_sdk::{BuildError, Endpoint};
use serde::Serialize;

use crate::runtime;
use crate::service::{Service, ServiceArgs};
use crate::shell::signals::Signals;
use crate::shell::snippet::Diagnostic;
use crate::shell::style::{GOOD, WARNING};
use crate::shell::{CommandOutput, Exit, Failure, Shell, input};

/// How often `/readyz` is updated.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const URL_VARIABLE: &str = "RABBITMQ_URL";
const URL_HINT: &str = "set it to the old services' broker, such as amqp://app:PASSWORD@localhost";
const TWO_MODULES_HINT: &str = "with a mesh file, each direction is a module: give each a file of \
    its own, and the credential of the module that `mesh bridge --check` names";

const AFTER_HELP: &str = "\
docs/guides/from-rabbitmq.md moves a system step by step, and docs/reference/bridge.md describes the file.

Environment:
  RABBITMQ_URL                 the broker of the old services
  MESH_URL or MESH_CREDENTIAL  the mesh, as for a service
  MESH_PRINT_MANIFEST=1        print the bridge's manifest, then exit

Exit codes:
  0    stopped by SIGTERM; with --check: the file is valid; with --requeue: all are returned
  1    the file is invalid, or --requeue has kept a message whose queue does not exist
  2    the file cannot be read, a broker refuses the login, or RabbitMQ fails during --requeue
  130  stopped by Ctrl-C";

/// Forward messages between plain RabbitMQ queues and a mesh.
///
/// It runs until SIGTERM or Ctrl-C, and reconnects to both brokers by itself.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct BridgeArgs {
    /// The file with the routes.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Validate the file and print the full names of its events, then exit.
    #[arg(long)]
    check: bool,
    /// Return the unconverted messages to their queues, then exit.
    #[arg(long, conflicts_with = "check")]
    requeue: bool,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &BridgeArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let file = input::display_name(&args.file);
    let text = input::read_text(&args.file, MAX_FILE_BYTES)?;
    let config = match Config::parse(&text) {
        Ok(config) => config,
        Err(ConfigError { span, message, hint }) => {
            let diagnostic = Diagnostic::new("invalid", message, hint);
            let diagnostic = diagnostic.with_config_source(&file, &text, span);
            shell.print(&BridgeEvent::Invalid { file, diagnostic })?;
            return Ok(Exit::Failed);
        }
    };
    if args.check {
        let modules = config.manifests().map(|(manifest, _)| Module::new(manifest)).collect();
        shell.print(&BridgeEvent::Valid { modules, warnings: config.warnings().collect() })?;
    } else if args.requeue {
        let rabbitmq = rabbitmq()?;
        let requeued = runtime::block_on(mesh_bridge::requeue(&config, rabbitmq))?;
        let exit = if requeued.kept == 0 { Exit::Success } else { Exit::Failed };
        shell.print(&BridgeEvent::Requeued(requeued))?;
        return Ok(exit);
    } else if env::var_os("MESH_PRINT_MANIFEST").is_some_and(|value| value == "1") {
        let [(_, toml)] = Vec::from_iter(config.manifests())[..] else {
            let failure = Failure::new("the file has routes in both directions", TWO_MODULES_HINT);
            return Err(failure.with_location(file));
        };
        shell.print(&BridgeEvent::Manifest { toml: toml.to_owned() })?;
    } else {
        return runtime::block_on(serve(config, rabbitmq()?, &args.service, shell));
    }
    Ok(Exit::Success)
}

fn rabbitmq() -> Result<Endpoint, Failure> {
    let url = env::var(URL_VARIABLE)
        .map_err(|_| Failure::new(format!("{URL_VARIABLE} is not set"), URL_HINT))?;
    url.parse().map_err(|error| Error::RabbitMq(error).into())
}

async fn serve(
    config: Config,
    rabbitmq: Endpoint,
    args: &ServiceArgs,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let mut signals = Signals::new()?;
    let endpoints = Service::start(args).await?;
    let bridge = tokio::select! {
        started = Bridge::start(config, rabbitmq) => started?,
        exit = signals.any() => return Ok(exit),
    };
    let mut was_ready = false;
    let exit = loop {
        let is_ready = bridge.is_ready();
        endpoints.set_ready(is_ready);
        if is_ready && !was_ready {
            // A closed stdout is no reason to stop forwarding.
            let _ = shell.print(&BridgeEvent::Ready);
        }
        was_ready = is_ready;
        if let Ok(exit) = tokio::time::timeout(POLL_INTERVAL, signals.any()).await {
            break exit;
        }
    };
    endpoints.set_ready(false);
    bridge.close().await;
    Ok(exit)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error_chain(&error);
        match error {
            Error::RabbitMq(_) => Self::new(message, URL_HINT).with_location(URL_VARIABLE),
            Error::Mesh(mesh_service::Error::Build(BuildError::WrongManifest { .. })) => {
                Self::new(message, TWO_MODULES_HINT)
            }
            Error::Requeue(_) => Self::new(message, "nothing is lost; run this command again"),
            Error::Mesh(_) => Self::new(message, "check MESH_URL or MESH_CREDENTIAL"),
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum BridgeEvent {
    Invalid { file: String, diagnostic: Diagnostic },
    Valid { modules: Vec<Module>, warnings: Vec<String> },
    Manifest { toml: String },
    Requeued(Requeued),
    Ready,
}

/// One of the bridge's modules, with the full names of its events.
#[derive(Debug, Serialize)]
struct Module {
    name: String,
    emits: Vec<String>,
    consumes: Vec<String>,
}

impl Module {
    fn new(ModuleManifest { name, emits, consumes, .. }: &ModuleManifest) -> Self {
        Self {
            name: name.to_string(),
            emits: emits.iter().map(|event| format!("{name}.{event}")).collect(),
            consumes: consumes.iter().map(ToString::to_string).collect(),
        }
    }
}

impl CommandOutput for BridgeEvent {
    const SCHEMA: &'static str = "mesh.bridge/1";
}

impl fmt::Display for BridgeEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid { diagnostic, .. } => writeln!(f, "{diagnostic}"),
            Self::Valid { modules, warnings } => {
                for Module { name, emits, consumes } in modules {
                    emits.iter().try_for_each(|event| writeln!(f, "{name} emits {event}"))?;
                    consumes.iter().try_for_each(|event| writeln!(f, "{name} consumes {event}"))?;
                }
                for warning in warnings {
                    writeln!(f, "{WARNING}warning{WARNING:#}: {warning}")?;
                }
                writeln!(f, "{GOOD}valid{GOOD:#}")
            }
            Self::Manifest { toml } => f.write_str(toml),
            Self::Requeued(Requeued { returned, kept: 0 }) if returned.is_empty() => {
                writeln!(f, "no message to return")
            }
            Self::Requeued(Requeued { returned, kept }) => {
                for (queue, count) in returned {
                    writeln!(f, "returned {count} to {}", Printable(queue))?;
                }
                if *kept > 0 {
                    let reason = "their header x-bridge-queue names no existing queue";
                    writeln!(f, "{WARNING}kept {kept}{WARNING:#}: {reason}")?;
                }
                Ok(())
            }
            Self::Ready => writeln!(f, "{GOOD}ready{GOOD:#}: every route is forwarding"),
        }
    }
}
