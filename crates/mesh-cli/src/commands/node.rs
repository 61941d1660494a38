//! `mesh node`.

use std::fmt;
use std::time::Duration;

use clap::{Args, Subcommand};
use mesh_control::messages::NodeKeysError;
use mesh_core::name::NodeName;
use mesh_core::time::parse_duration;
use mesh_deploy::{Activation, Admission, IfEnrolled};
use mesh_server::cluster::MemberStatus;
use serde::Serialize;

use crate::args::{HostDirArgs, MeshArgs, TimeoutArgs};
use crate::runtime::block_on;
use crate::shell::{CommandOutput, Exit, Failure, Shell};
use crate::view::changes::{CredentialChange, removal_exit};
use crate::view::nodes::Nodes;

/// Enrol, list and remove the machines that run modules.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    mesh: MeshArgs,
    #[command(flatten)]
    wait: TimeoutArgs,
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
    /// Lock out the machine that is enrolled under this name. The modules keep their grants, and get
    /// new secrets unless they were revoked by name.
    #[arg(long)]
    replace: bool,
}

impl JoiningNode {
    fn if_enrolled(&self) -> IfEnrolled {
        if self.replace { IfEnrolled::Replace } else { IfEnrolled::Refuse }
    }
}

pub(crate) fn run(args: &NodeArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let project = match args.command {
        NodeCommand::List | NodeCommand::Keygen(_) => args.mesh.project(shell),
        NodeCommand::Token { .. } | NodeCommand::Add { .. } | NodeCommand::Remove { .. } => {
            args.mesh.project_to_change(shell)
        }
    };
    let project = project.map(|project| project.with_timeout(args.wait.timeout));
    match &args.command {
        NodeCommand::Token { node, expires } => print_admission(
            &block_on(project?.enrolment_token(&node.name, *expires, node.if_enrolled()))?,
            shell,
        ),
        NodeCommand::Add { node, keys } => {
            // Parsed here because clap would echo an invalid value, which may be a private key.
            let keys = keys.parse().map_err(|error: NodeKeysError| {
                Failure::new(error.to_string(), "pass that command's output to --keys")
            })?;
            print_admission(
                &block_on(project?.add_node(&node.name, keys, node.if_enrolled()))?,
                shell,
            )
        }
        NodeCommand::Remove { node } => {
            let report = block_on(project?.remove_node(node))?;
            shell.print(&CredentialChange { action: "revoked", report: &report })?;
            shell.print_note(&format!("stop the host on {node}, delete {node} from the mesh file, and run `mesh apply --prune`"));
            Ok(removal_exit(&report.activation))
        }
        NodeCommand::List => {
            shell.print(&Nodes(&block_on(project?.controller().status())?)).map(|()| Exit::Success)
        }
        NodeCommand::Keygen(_) if args.mesh.is_given() => Err(Failure::new(
            "the keys belong to a host's directory, which --mesh does not select",
            "pass --host-dir instead",
        )),
        NodeCommand::Keygen(dir) => {
            shell.print(&Value { value: &dir.open()?.keys().to_string() }).map(|()| Exit::Success)
        }
    }
}

/// Prints the token alone on stdout, so that it can be passed on.
fn print_admission(admission: &Admission, shell: &mut Shell) -> Result<Exit, Failure> {
    shell.print(&Value { value: admission.token.expose() })?;
    for MemberStatus { name, .. } in admission.lockout.unconfirmed() {
        shell.print_note(&format!(
            "the token is valid, but the node's old secrets may work on member {name} until it \
             confirms the change; see `mesh status`"
        ));
    }
    if let Activation::Unverified(parts) = &admission.lockout {
        parts.iter().for_each(|part| shell.print_note(&format!("the token is valid, but {part}")));
    }
    Ok(removal_exit(&admission.lockout))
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
