//! `mesh runtime`, which the TypeScript and Python SDKs start as a child process.

use std::io::{IsTerminal as _, stdin};

use clap::Args;

use crate::log;
use crate::shell::{Exit, Failure};

/// Run the SDK for a module in another language.
///
/// The TypeScript and Python SDKs start this command, and exchange JSON-RPC messages with it on stdin
/// and stdout. It connects with MESH_CREDENTIAL or MESH_URL, and logs warnings to stderr.
#[derive(Debug, Args)]
pub(crate) struct RuntimeArgs {}

pub(crate) fn run(_: &RuntimeArgs) -> Result<Exit, Failure> {
    // The runtime ignores Ctrl-C, so it would trap a person at a terminal.
    if stdin().is_terminal() {
        let hint = "call `connect` in the TypeScript or Python SDK, which starts it";
        return Err(Failure::new("the runtime must be started by a module", hint));
    }
    log::enable_warnings_by_default();
    mesh_runtime::run().map_err(|error| {
        let hint = "check the limits on threads and open files";
        Failure::new(format!("cannot start the runtime: {error}"), hint)
    })?;
    Ok(Exit::Success)
}
