//! `mesh node`.

pub(crate) mod accounts;
pub(crate) mod rollout;
pub(crate) mod view;

use std::fmt;
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_bus::cluster::MemberStatus;
use mesh_bus::secrets::Endpoint;
use mesh_control::controller::{GrantDisposal, NewToken, Rollout};
use mesh_control::messages::{Digest, NodeKeys, NodeKeysError};
use mesh_core::credential::EnrolmentToken;
use mesh_core::name::{NodeName, TokenId};
use mesh_core::time::parse_duration;
use serde::Serialize;

use self::accounts::Accounts;
use crate::controller::admin::{AdminError, Client};
use crate::credential::{ApplyStatus, local, now};
use crate::mesh_files::{MeshArgs, MeshFiles};
use crate::project::Project;
use crate::shell::{CommandOutput, Exit, Failure, Shell};
use crate::up::HostDirArgs;

const REPLACE_HINT: &str = "pass --replace to lock out the enrolled machine and admit another";

/// Enrol, list and remove the machines that run modules.
#[derive(Debug, Args)]
#[command(mut_arg("path", |mesh| mesh.global(true)))]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    mesh: MeshArgs,
    #[command(subcommand)]
    command: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Print a single-use token for `mesh up --join`. It replaces the node's earlier tokens.
    Token {
        #[command(flatten)]
        node: JoiningNode,
        /// How long the token is valid.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
        expires: Duration,
    },
    /// List the nodes and their modules.
    List,
    /// Revoke a node's accounts, even during a cutover, and withdraw its modules' grants.
    Remove {
        /// The node's name.
        node: NodeName,
    },
    /// Print this machine's public keys for `mesh node add`. They are generated on first use.
    Keygen(HostDirArgs),
    /// Register a node by its public keys, and print the file for `mesh up --join --token-file`.
    Add {
        #[command(flatten)]
        node: JoiningNode,
        /// The output of `mesh node keygen` on the node.
        #[arg(long, value_name = "TEXT")]
        keys: String,
    },
}

#[derive(Debug, Args)]
struct JoiningNode {
    /// The node's name in the mesh file.
    #[arg(value_name = "NODE")]
    name: NodeName,
    /// Lock out the machine that is enrolled under this name. The modules keep their grants.
    #[arg(long)]
    replace: bool,
}

pub(crate) fn run(args: &NodeArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = args.mesh.project();
    match &args.command {
        NodeCommand::Token { node, expires } => return token(&project?, node, *expires, shell),
        NodeCommand::List => shell.print(&view::Nodes(Client::new(&project?).status()?)),
        NodeCommand::Remove { node } => return remove(&project?, node, shell),
        NodeCommand::Keygen(dir) => shell.print(&Value { value: &dir.open()?.keys().to_string() }),
        NodeCommand::Add { node, keys } => return add(&project?, node, keys, shell),
    }
    .map(|()| Exit::Success)
}

fn token(
    project: &Project,
    args: &JoiningNode,
    lifetime: Duration,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    let node = args.name.clone();
    project.refuse_during_cutover("enrol a node")?;
    if project.is_on_rabbitmq() {
        let hint = format!("run `mesh node keygen` on {node}, then `mesh node add {node}` here");
        return Err(Failure::new("a mesh on RabbitMQ has no enrolment tokens", hint));
    }
    let lockout = prepare(project, args, false, shell)?;
    let Endpoint { url, servers, fingerprints, .. } =
        local::endpoint(project, &applied(project)?.file.bus)?;
    let id = TokenId::from_random(&node, rand::random());
    let secret = Accounts { project, node: &node }.add_token(&id, shell)?;
    let (proof, expires) = (Digest::compute(secret.expose()), now().saturating_add(lifetime));
    let new = NewToken { id: id.clone(), node: node.clone(), proof, expires };
    let key = Client::new(project).add_token(new)?;
    if url.is_loopback() {
        shell.print_note(&format!(
            "the token works only on this machine, because {url} is a loopback address; for \
             other machines, set `listen` and `advertise`, or `servers`, under `[bus]`"
        ));
    }
    let token = EnrolmentToken::new(id, secret, node, url, fingerprints, key.into())
        .and_then(|token| token.with_servers(servers).to_text())
        .map_err(|error| Failure::new(error.to_string(), "check `[bus]` in the mesh file"))?;
    shell.print(&Value { value: token.expose() })?;
    Ok(lockout_exit(&lockout, "token", shell))
}

/// Returns the exit code after `output` has been printed, and explains a failure on stderr.
fn lockout_exit(lockout: &ApplyStatus, output: &str, shell: &mut Shell) -> Exit {
    for MemberStatus { name, .. } in lockout.unconfirmed() {
        shell.print_note(&format!(
            "the {output} is valid, but the node's old secrets may work on member {name} until it \
             confirms the change; see `mesh status`"
        ));
    }
    lockout.removal_exit()
}

fn add(
    project: &Project,
    args: &JoiningNode,
    keys: &str,
    shell: &mut Shell,
) -> Result<Exit, Failure> {
    // Parsed here because clap would echo an invalid value, which may be a private key.
    let keys: NodeKeys = keys.parse().map_err(|error: NodeKeysError| {
        Failure::new(error.to_string(), "pass that command's output to --keys")
    })?;
    project.refuse_during_cutover("add a node")?;
    let lockout = prepare(project, args, true, shell)?;
    lockout.print_unconfirmed(shell);
    match Client::new(project).add_node(args.name.clone(), keys) {
        Err(AdminError::Refused(reason)) => Err(Failure::new(reason, REPLACE_HINT)),
        membership => shell.print(&Value { value: &serde_json::json!(membership?).to_string() }),
    }
    .map(|()| lockout_exit(&lockout, "file", shell))
}

/// Makes sure that a node has active secrets, and that no machine it replaces knows them.
/// `may_be_enrolled` leaves it to the controller to compare an enrolled node's keys. Returns how far
/// the replacement has been applied.
fn prepare(
    project: &Project,
    args: &JoiningNode,
    may_be_enrolled: bool,
    shell: &mut Shell,
) -> Result<ApplyStatus, Failure> {
    let node = &args.name;
    let (accounts, controller) = (Accounts { project, node }, Client::new(project));
    if !applied(project)?.file.nodes.contains(node) {
        let hint = "add it to `nodes` in the mesh file, and run `mesh apply`";
        return Err(Failure::new(format!("the applied mesh has no node {node}"), hint));
    }
    let nodes = controller.status()?.nodes;
    let is_enrolled = nodes.iter().any(|it| it.name == *node && it.rollout != Rollout::NotEnrolled);
    let is_active = accounts.is_active()?;
    if is_enrolled && !args.replace && !(may_be_enrolled && is_active) {
        return Err(Failure::new(format!("node {node} is already enrolled"), REPLACE_HINT));
    }
    if args.replace || !is_active {
        // In this order, the controller never seals a new secret to the old machine's keys.
        accounts.revoke(shell)?;
        controller.remove_node(node.clone(), GrantDisposal::Keep)?;
        return accounts.reissue(shell);
    }
    Ok(ApplyStatus::Live)
}

fn remove(project: &Project, node: &NodeName, shell: &mut Shell) -> Result<Exit, Failure> {
    let report = Accounts { project, node }.revoke(shell)?;
    if report.users.is_empty() && !applied(project)?.file.nodes.contains(node) {
        return Err(Failure::new(format!("the mesh has no node {node}"), "see `mesh node list`"));
    }
    shell.print(&report)?;
    Client::new(project).remove_node(node.clone(), GrantDisposal::Withdraw).inspect_err(|_| {
        shell.print_note("the node is revoked, but repeat this command to withdraw its grants");
    })?;
    shell.print_note(&format!(
        "stop the host on {node}, delete {node} from the mesh file, and run `mesh apply --prune`"
    ));
    Ok(report.applied.removal_exit())
}

fn applied(project: &Project) -> Result<MeshFiles, Failure> {
    project.applied()?.ok_or_else(|| Failure::new("the mesh was never started", "run `mesh up`"))
}

/// A value to pass to another command. The text form has nothing else.
#[derive(Serialize)]
struct Value<'a> {
    value: &'a str,
}

impl CommandOutput for Value<'_> {
    const SCHEMA: &'static str = "mesh.node.value/1";
}

impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.value)
    }
}
