use std::fmt;
use std::io;

use thiserror::Error;

/// An error from a test server. `Debug` is the same as `Display`, so a failed `unwrap` prints the
/// server log with line breaks.
#[derive(Error)]
#[non_exhaustive]
pub enum ServerError {
    /// A required program is missing or unsupported. The message explains how to install it.
    #[error("{0}")]
    ProgramNotFound(String),

    /// The server or this crate rejected a configuration. The previous configuration stays active.
    #[error("configuration rejected: {0}")]
    Rejected(String),

    /// The server sent `-ERR` with this reason.
    #[error("server error: {0}")]
    Protocol(String),

    /// An HTTP request returned an error status.
    #[error("{request}: {status}: {body}")]
    Status {
        /// The method and path.
        request: String,
        /// The status code.
        status: u16,
        /// The response body.
        body: String,
    },

    /// The operation is not valid in the current state, such as stopping a stopped server.
    #[error("{0}")]
    State(&'static str),

    /// The server exited or timed out.
    #[error("{message}; server log:\n{log}")]
    Failed {
        /// A description of the failure.
        message: String,
        /// The complete server log.
        log: String,
    },

    /// An I/O operation failed.
    #[error("{operation}: {source}")]
    Io {
        /// The operation that failed.
        operation: String,
        /// The underlying error.
        source: io::Error,
    },

    /// A certificate could not be generated or parsed.
    #[error("certificate error: {0}")]
    Certificate(String),

    /// A layout could not be built, or does not contain the requested item.
    #[error("layout error: {0}")]
    Layout(String),
}

impl ServerError {
    /// Wraps an error in [`Self::Layout`], for use with `map_err`.
    pub(crate) fn layout(error: impl fmt::Display) -> Self {
        Self::Layout(error.to_string())
    }

    /// Returns a `map_err` closure that adds the name of the operation to an I/O error.
    pub(crate) fn io(operation: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let operation = operation.into();
        move |source| Self::Io { operation, source }
    }
}

impl fmt::Debug for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
