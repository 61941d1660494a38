//! `mesh up --join`, which runs a node's host and builder.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fmt, future};

use clap::Args;
use mesh_control::builder::Builder;
use mesh_control::controller::{Rollout, Status};
use mesh_control::host::{self, Host, HostDir, HostError};
use mesh_control::messages::Membership;
use mesh_control::process::{BuildProgram, ProcessRuntime};
use mesh_core::credential::{EnrolmentToken, MAX_DOCUMENT_BYTES, Secret};
use mesh_core::name::NodeName;
use mesh_core::port::TransportError;
use mesh_core::text::Printable;
use mesh_sdk::Endpoint;
use mesh_transport_nats::NatsOptions;
use mesh_transport_util::SystemClock;
use serde::Serialize;
use tokio::time::sleep;

use super::Up;
use crate::controller::admin::{AdminError, Client};
use crate::project::Project;
use crate::runtime::{self, error_chain};
use crate::service::{Service, retry_connect};
use crate::shell::signals::Signals;
use crate::shell::style::GOOD;
use crate::shell::{CommandOutput, Exit, Failure, Shell, input};

pub(super) const TOKEN_VARIABLE: &str = "MESH_TOKEN";
const TOKEN_HINT: &str = "run `mesh node token NODE` on the controller's machine, and pass its \
                          output in --token-file or MESH_TOKEN";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const BUILDER_RETRY: Duration = Duration::from_secs(2);

// The `--dir` option of the commands that use a host's state.
#[derive(Debug, Args)]
pub(crate) struct HostDirArgs {
    /// The host's state directory.
    #[arg(long, value_name = "DIR", default_value = ".mesh/host")]
    dir: PathBuf,
}

impl HostDirArgs {
    /// Creates the directory and the node's keys if necessary, and locks the directory.
    pub(crate) fn open(&self) -> Result<HostDir, Failure> {
        Ok(HostDir::open(&self.dir)?)
    }
}

impl From<HostError> for Failure {
    fn from(error: HostError) -> Self {
        Self::new(error_chain(&error), "check the host's directory, or enrol with a new token")
    }
}

#[derive(Debug, Args)]
pub(super) struct JoinArgs {
    /// Run only a host, for a mesh whose bus and controller are on another machine.
    #[arg(long, conflicts_with_all = ["path", "node", "no_host"])]
    pub(super) join: bool,
    /// The output of `mesh node token` or `mesh node add`, or `-` for stdin. Default: the text in
    /// MESH_TOKEN. Only the first start needs it.
    #[arg(long, value_name = "FILE", requires = "join")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    state: HostDirArgs,
    /// Run builds as `PROGRAM SOURCE REVISION`, if the node has `builder = true`.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "no_host")]
    pub(super) build_command: Option<PathBuf>,
    /// Omit the ready message, which the parent `mesh up` prints.
    #[arg(long, hide = true, requires = "join")]
    supervised: bool,
}

pub(super) fn run(up: &Up, shell: &mut Shell) -> Result<Exit, Failure> {
    let args = &up.join;
    let dir = args.state.open()?;
    let token = read_token(args.token_file.as_deref(), dir.identity().is_some())?;
    runtime::new()?.block_on(async {
        let (mut signals, service) = (Signals::new()?, Service::start(&up.service).await?);
        if let Some(token) = token {
            tokio::select! {
                joined = join(&dir, token.expose()) => joined?,
                exit = signals.any() => return Ok(exit),
            }
        }
        let (node, controller_key) = dir
            .identity()
            .ok_or_else(|| Failure::new("this host has not joined a mesh", TOKEN_HINT))?;
        let builder = args.build_command.as_ref().map(|program| {
            let command = Arc::new(BuildProgram::new(program));
            let attempts = args.state.dir.join("build-attempts");
            Builder::new(node.clone(), dir.signing_key(), controller_key, command, attempts)
        });
        let (credential, builder_file) = (dir.credential_path(), dir.builder_credential_path());
        let modules = Arc::new(ProcessRuntime::new(dir.artefacts_dir()));
        let host = Host::new(dir, modules, Arc::new(SystemClock::new()))?;
        if !args.supervised {
            // A broken stdout must not stop the host.
            drop(shell.print(&Ready { node }));
        }
        let mut exit = Exit::Success;
        let shutdown = async {
            exit = tokio::select! {
                exit = signals.any() => exit,
                never = run_builder(builder, &builder_file) => match never {},
                never = track_readiness(&host, &service) => match never {},
            };
            service.set_ready(false);
        };
        host.run(|| mesh_sdk::connect(&credential), shutdown).await;
        Ok(exit)
    })
}

/// Returns the token, if there is one. The file may be deleted once the host has joined.
fn read_token(file: Option<&Path>, has_joined: bool) -> Result<Option<Secret>, Failure> {
    let text = match file {
        Some(file) if has_joined && file != input::STDIN && !file.exists() => String::new(),
        Some(file) => String::from_utf8_lossy(&input::read(file, MAX_DOCUMENT_BYTES)?).into_owned(),
        None => env::var(TOKEN_VARIABLE).unwrap_or_default(),
    };
    Ok(Some(text.trim()).filter(|text| !text.is_empty()).map(Secret::new))
}

/// Joins with a token or a membership, unless it is the one that the host last joined with.
async fn join(dir: &HostDir, token: &str) -> Result<(), Failure> {
    let invalid = |cause: String| Failure::new(format!("invalid token: {cause}"), TOKEN_HINT);
    if token.starts_with('{') {
        // The parser's error could quote a secret from a file that was passed by mistake.
        let membership: Membership = serde_json::from_str(token)
            .map_err(|_| invalid("the JSON is not the output of `mesh node add`".to_owned()))?;
        return Ok(dir.join(&membership)?);
    }
    let token = EnrolmentToken::parse(token).map_err(|error| invalid(error.to_string()))?;
    if dir.is_enrolled_with(&token) { Ok(()) } else { enrol(dir, &token).await }
}

async fn enrol(dir: &HostDir, token: &EnrolmentToken) -> Result<(), Failure> {
    let failure = |error: TransportError| {
        let hint = "the token may be used, expired or replaced; run `mesh node token` again";
        Failure::new(format!("cannot enrol: {}", error_chain(&error)), hint)
    };
    let endpoint = Endpoint::from_enrolment_token(token).map_err(failure)?;
    tracing::info!(node = %token.node(), "enrolling");
    let connect = || mesh_transport_nats::connect(endpoint.clone(), NatsOptions::default());
    let connection = retry_connect(connect).await.map_err(failure)?;
    let result = host::enrol(dir, token, &connection, None).await;
    connection.transport().close(Duration::ZERO).await;
    Ok(result?)
}

/// Registers `.mesh/host` with the project's controller, which also renews the host's credential.
/// The default is the node that the directory has joined as, or else the first node.
pub(super) fn join_locally(
    project: &Project,
    node: Option<&NodeName>,
    status: &Status,
) -> Result<NodeName, Failure> {
    let dir = HostDir::open(project.host_dir())?;
    let joined = dir.identity().map(|(node, _)| node);
    let node = node.or(joined.as_ref()).or(status.nodes.first().map(|first| &first.name));
    let node = node.ok_or_else(|| Failure::new("the mesh has no nodes", "add one"))?;
    let is_enrolled =
        status.nodes.iter().any(|it| it.name == *node && it.rollout != Rollout::NotEnrolled);
    dir.check_node(node)?;
    // Joining again would undo `mesh node remove`, or take the place of a replacement machine.
    if joined.is_some() && !is_enrolled {
        let hint = "enrol it again with `mesh node token NODE | mesh up --join --token-file -`, or \
                    delete .mesh/host and pass another --node";
        return Err(Failure::new(format!("node {node} has been removed"), hint));
    }
    let membership = Client::new(project).add_node(node.clone(), dir.keys());
    dir.join(&membership.map_err(|error| match error {
        AdminError::Refused(why) => Failure::new(why, "if another machine has it, use --node"),
        other => other.into(),
    })?)?;
    tracing::info!("this machine hosts node {node}");
    Ok(node.clone())
}

/// Runs the builder whenever the declaration includes its credential.
async fn run_builder(builder: Option<Builder>, credential: &Path) -> Infallible {
    let Some(builder) = builder else { return future::pending().await };
    loop {
        let build = async { Ok(builder.run(&mesh_sdk::connect(credential).await?).await?) };
        if credential.exists()
            && let Err::<(), mesh_sdk::ConnectError>(error) = build.await
        {
            tracing::warn!(error = %Printable(&error_chain(&error)), "the builder will reconnect");
        }
        sleep(BUILDER_RETRY).await;
    }
}

async fn track_readiness(host: &Host, service: &Service) -> Infallible {
    loop {
        service.set_ready(host.is_connected());
        sleep(POLL_INTERVAL).await;
    }
}

#[derive(Debug, Serialize)]
struct Ready {
    node: NodeName,
}

impl CommandOutput for Ready {
    const SCHEMA: &'static str = "mesh.up.join/1";
}

impl fmt::Display for Ready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{GOOD}ready{GOOD:#}: this is the host of node {}; Ctrl-C stops it", self.node)
    }
}
