//! Usage: `with-brokers [--oldest | --oldest-nats] COMMAND...`
//!
//! Installs missing brokers, starts one RabbitMQ node for all test binaries to share, and runs the
//! command with an empty `MESH_STATE` directory and enough test threads for the [`schedule`]. With
//! `--oldest`, the command uses the oldest supported RabbitMQ, and with `--oldest-nats`, the oldest
//! supported nats-server.

use std::env;
use std::error::Error;
use std::process::{Command, ExitCode};

use mesh_tests::schedule;
use mesh_tests::servers::install::{self, RabbitInstallation};
use mesh_tests::servers::rabbit::{RabbitConfig, RabbitServer, SHARED_NODE_VARIABLE};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The highest limit on open files that every version of macOS accepts.
const OPEN_FILES: u64 = 10_240;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    run().await.unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::FAILURE
    })
}

async fn run() -> Result<ExitCode, Box<dyn Error>> {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let mut arguments = arguments.into_iter().peekable();
    let oldest = arguments.next_if(|argument| argument == "--oldest").is_some();
    let oldest_nats = arguments.next_if(|argument| argument == "--oldest-nats").is_some();
    let program =
        arguments.next().ok_or("usage: with-brokers [--oldest | --oldest-nats] COMMAND...")?;

    raise_open_file_limit()?;
    let nats = if oldest_nats {
        install::install_nats_server(install::NATS_OLDEST)?
    } else {
        install::ensure_nats_server()?
    };
    let rabbitmq = if oldest {
        RabbitInstallation::install(install::RABBITMQ_OLDEST)?
    } else {
        install::ensure_rabbitmq()?
    };
    let python = install::ensure_python()?;
    install::ensure_postgres()?;

    eprintln!("using {} and RabbitMQ {}", nats.display(), rabbitmq.version);
    let sbin = rabbitmq.root.join("sbin");
    let node = RabbitServer::launch_from(rabbitmq, RabbitConfig::new()).await?;
    let state = tempfile::tempdir()?;
    let threads =
        env::var("RUST_TEST_THREADS").unwrap_or_else(|_| schedule::capacity().to_string());
    let status = Command::new(&program)
        .args(arguments)
        .env(install::NATS_VARIABLE, nats)
        .env(install::RABBITMQ_VARIABLE, sbin)
        .env(install::PYTHON_VARIABLE, python)
        .env(SHARED_NODE_VARIABLE, node.share()?)
        .env("RUST_TEST_THREADS", threads)
        .env("MESH_STATE", state.path())
        .status()
        .map_err(|error| format!("cannot run {}: {error}", program.display()))?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// macOS allows 256 open files by default, which is too few for parallel tests.
fn raise_open_file_limit() -> rustix::io::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(OPEN_FILES, |maximum| maximum.min(OPEN_FILES));
    let current = current.map(|current| current.max(wanted));
    setrlimit(Resource::Nofile, Rlimit { current, maximum })
}
