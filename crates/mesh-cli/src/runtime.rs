//! Runs asynchronous commands.

use std::future::Future;

use tokio::runtime::Runtime;

use crate::shell::{Exit, Failure};

/// Runs a command until it completes or Ctrl-C is pressed.
pub(crate) fn until_interrupted<F>(command: F) -> Result<Exit, Failure>
where
    F: Future<Output = Result<Exit, Failure>>,
{
    block_on(async {
        tokio::select! {
            // The handler is installed before the command starts.
            biased;
            Ok(()) = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
            result = command => result,
        }
    })
}

pub(crate) fn new() -> Result<Runtime, Failure> {
    Runtime::new().map_err(|error| {
        Failure::new(
            format!("cannot start the async runtime: {error}"),
            "check the limits on threads and open files",
        )
    })
}

/// Runs an operation to its end. Ctrl-C ends the process, unless the operation handles it.
pub(crate) fn block_on<T>(
    operation: impl Future<Output = Result<T, impl Into<Failure>>>,
) -> Result<T, Failure> {
    let runtime = new()?;
    let result = runtime.block_on(operation);
    // A cancelled wait for a lock would otherwise delay the exit.
    runtime.shutdown_background();
    result.map_err(Into::into)
}
