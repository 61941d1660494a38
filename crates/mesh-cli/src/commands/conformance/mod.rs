//! `mesh conformance`.

mod nats;
mod rabbitmq;

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_conformance::sdk::amqp::AmqpWire;
use mesh_conformance::sdk::nats::NatsWire;
use mesh_conformance::sdk::test_mesh::{self, BrokerKind, Environment};
use mesh_conformance::sdk::wire::{Wire, WireError};
use mesh_conformance::sdk::{DEFAULT_TIMEOUT, Report, RunError, reference};
use mesh_core::name::NodeName;
use mesh_core::time::parse_duration;
use mesh_deploy::{MESH_FILE, Project};
use mesh_secrets::StoreError;
use tempfile::TempDir;

use self::rabbitmq::RabbitMqArgs;
use crate::runtime;
use crate::shell::signals::Signals;
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const AFTER_HELP: &str = "\
Without --amqp, the broker is a private nats-server: the executable in MESH_NATS_SERVER, or else the
one in PATH.

Exit codes:
  0    every claimed capability passed, or every case selected with --case
  1    a claimed capability failed, or the driver printed no valid `hello`
  2    the broker could not be set up or cleaned up, or a selected case does not exist
  130  stopped by Ctrl-C, SIGTERM or SIGHUP";

/// Test an SDK in any language against the protocol.
#[derive(Debug, Args)]
pub(crate) struct ConformanceArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Run(Run),
    /// Act as the Rust SDK's driver, for `mesh conformance run -- mesh conformance driver`.
    Driver,
}

/// Run the conformance cases against a driver, on a real broker.
///
/// A driver is a program that turns JSON lines into calls to an SDK; see docs/guides/conformance.md. Prints
/// each capability as passed, failed or not claimed, and then the `sdks` entry for the mesh file.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
struct Run {
    #[command(flatten)]
    rabbitmq: Option<RabbitMqArgs>,
    /// How long each step of a case may take. Default: 15s.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Run only this case; may be repeated. No capability passes in such a run.
    #[arg(long = "case", value_name = "NAME")]
    cases: Vec<String>,
    /// The driver and its arguments.
    #[arg(value_name = "COMMAND", last = true, required = true)]
    driver: Vec<OsString>,
}

pub(crate) fn run(args: &ConformanceArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let runtime = runtime::new()?;
    match &args.command {
        Command::Run(args) => runtime.block_on(run_suite(args, shell)),
        Command::Driver => {
            let result = runtime.block_on(reference::run());
            // A pending read from stdin would block an ordinary shutdown.
            runtime.shutdown_background();
            let hint = "start this command with `mesh conformance run`";
            result.map(|()| Exit::Success).map_err(|error| Failure::new(error.to_string(), hint))
        }
    }
}

async fn run_suite(args: &Run, shell: &mut Shell) -> Result<Exit, Failure> {
    // Registered first: a signal during the set-up must not prevent the clean-up.
    let mut signals = Signals::new()?;
    let mesh = TestMesh::new()?;
    let timeout = args.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let suite = async |environment: Environment| {
        tokio::select! {
            biased;
            _ = signals.next() => None,
            result = run_cases(args, &environment, timeout) => Some(result),
        }
    };
    let (outcome, is_clean) = match &args.rabbitmq {
        Some(rabbitmq) => {
            rabbitmq::with_virtual_host(rabbitmq, &mesh, timeout, shell, suite).await?
        }
        None => (nats::with_server(&mesh, suite).await?, true),
    };
    let exit = print_outcome(outcome, shell)?;
    Ok(if is_clean { exit } else { Exit::Error })
}

/// `outcome` is `None` after a signal.
fn print_outcome(
    outcome: Option<Result<Report, RunError>>,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    match outcome {
        None => Ok(Exit::Interrupted),
        Some(Ok(report)) => {
            shell.print(&report)?;
            Ok(if report.is_success() { Exit::Success } else { Exit::Failed })
        }
        Some(Err(RunError::Driver(message))) => {
            let hint = "check the command after `--`; a driver first prints a `hello` line";
            shell.print_error(&Failure::new(message, hint));
            Ok(Exit::Failed)
        }
        Some(Err(error @ RunError::UnknownCase(_))) => Err(Failure::new(
            error.to_string(),
            "pass --case a name that a run prints after FAILED",
        )),
        Some(Err(error)) => {
            let hint = "check the broker and, on RabbitMQ, --amqp and --fingerprint";
            Err(Failure::new(error.to_string(), hint))
        }
    }
}

async fn run_cases(
    args: &Run,
    environment: &Environment,
    timeout: Duration,
) -> Result<Report, RunError> {
    let connected = tokio::time::timeout(timeout.max(DEFAULT_TIMEOUT), connect(environment)).await;
    let mut wire = connected.map_err(|_| WireError::from("the broker does not respond"))??;
    mesh_conformance::sdk::run(&args.driver, environment, &mut *wire, timeout, &args.cases).await
}

async fn connect(environment: &Environment) -> Result<Box<dyn Wire>, WireError> {
    Ok(match environment.broker {
        BrokerKind::Nats => Box::new(NatsWire::connect(environment).await?),
        BrokerKind::Amqp => Box::new(AmqpWire::connect(environment).await?),
    })
}

impl CommandOutput for Report {
    const SCHEMA: &'static str = "mesh.conformance/1";
}

/// The test mesh's directory, which is removed on drop, and the random name of its node.
struct TestMesh {
    dir: TempDir,
    project: Project,
    node: NodeName,
}

impl TestMesh {
    fn new() -> Result<Self, Failure> {
        let failure = |cause: String| {
            Failure::new(format!("cannot create the test mesh: {cause}"), "check TMPDIR")
        };
        let node = NodeName::new(format!("conformance-{:016x}", rand::random::<u64>()))
            .map_err(|error| failure(error.to_string()))?;
        let dir = tempfile::Builder::new()
            .prefix("mesh-conformance-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .map_err(|error| failure(error.to_string()))?;
        Ok(Self { project: Project::open(dir.path().join(MESH_FILE))?, dir, node })
    }

    /// Writes and loads the mesh's files, with `bus` appended to the mesh file.
    fn write(&self, broker: BrokerKind, bus: &str) -> Result<(), Failure> {
        for (name, text) in test_mesh::files(&self.node, broker) {
            let path = self.dir.path().join(name);
            let text = if name == MESH_FILE { text + bus } else { text };
            fs::write(&path, text).map_err(|error| StoreError::Io(path, error))?;
        }
        Ok(())
    }

    async fn apply(&self) -> Result<(), Failure> {
        self.project.apply(&self.project.plan().await?, &[mesh_deploy::Approval::Install]).await?;
        Ok(())
    }

    fn environment(&self, broker: BrokerKind) -> Environment {
        let file = |user: &str| self.dir.path().join(format!(".mesh/credentials/{user}.json"));
        let (controller, edge) = match broker {
            BrokerKind::Nats => ("controller", "controller-edge"),
            BrokerKind::Amqp => ("substrate", "substrate"),
        };
        Environment {
            broker,
            denies_subjects: true,
            monitor: None,
            node: self.node.clone(),
            sample: file(&format!("{}.sample", self.node)),
            peer: file(&format!("{}.peer", self.node)),
            controller: file(controller),
            controller_edge: file(edge),
        }
    }
}
