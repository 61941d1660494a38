//! `mesh mcp`, which serves a person's tools over the Model Context Protocol.

mod convert;
mod numbers;
mod progress;
mod schema;
mod server;
mod tools;

use std::future::pending;
use std::sync::Arc;

use clap::Args;
use rmcp::ServiceExt as _;
use rmcp::service::ServerInitializeError;
use rmcp::transport::stdio;
use server::Server;
use tools::MeshTools;

use crate::client::Role;
use crate::select::{ClientArgs, Options, Selected};
use crate::shell::{Exit, Failure, Shell};
use crate::{log, runtime, standalone};

/// Serve your tools to an MCP client on stdin and stdout.
///
/// The MCP client starts this command. It logs to stderr, and exits when stdin is closed.
#[derive(Debug, Args)]
pub(crate) struct McpArgs {
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(args: &McpArgs, shell: &mut Shell) -> Result<Exit, Failure> {
    let options = Options { client: Some(&args.client), ..Options::default() };
    let files = match options.select(Role::Person, shell)? {
        Selected::Credential(files) => files,
        Selected::Url(_) => return Err(standalone::no_catalogue()),
        // The operator may call every tool, and nobody has decided to give an agent that.
        Selected::Directory(_) => {
            let message = "`mesh mcp` does not act as the operator of this directory's mesh";
            return Err(Failure::new(message, Role::Person.hint()));
        }
    };
    let tools = Arc::new(MeshTools::new(files));
    log::enable_by_default();
    let runtime = runtime::new()?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = serve(Arc::clone(&tools)) => result,
            never = tools.poll() => never,
        }
    });
    // Dropping the runtime would wait for a pending read from stdin.
    runtime.shutdown_background();
    result
}

/// Runs one session until stdin is closed.
async fn serve(tools: Arc<MeshTools>) -> Result<Exit, Failure> {
    let mut changes = tools.changes();
    let (input, output) = stdio();
    let session = match Server::new(tools).serve((numbers::quote_arguments(input), output)).await {
        Ok(session) => session,
        Err(ServerInitializeError::ConnectionClosed(_)) => return Ok(Exit::Success),
        Err(error) => return Err(session_failure(&error)),
    };
    let peer = session.peer().clone();
    let notify = async {
        // Only a client that sent `initialize` has peer information. Since protocol version
        // 2026-07-28, clients subscribe to notifications instead; see `Server::listen`.
        if peer.peer_info().is_some() {
            while changes.changed().await.is_ok() && peer.notify_tool_list_changed().await.is_ok() {
            }
        }
        pending().await
    };
    tokio::select! {
        end = session.waiting() => end.map(|_| Exit::Success).map_err(|e| session_failure(&e)),
        never = notify => never,
    }
}

fn session_failure(error: &dyn std::error::Error) -> Failure {
    let hint = "start this command from an MCP client, with the stdio transport";
    Failure::new(format!("the MCP session failed: {error}"), hint)
}
