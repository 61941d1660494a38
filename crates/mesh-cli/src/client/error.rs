//! The failures of a tool call.

use std::time::Duration;

use mesh_core::catalog;
use mesh_core::port::ErrorKind;
use mesh_core::tool::{ToolFailure, ToolRef, codes};
use mesh_deploy::error_chain;
use mesh_sdk::RequestError;
use serde::Serialize;

use crate::shell::Failure;

/// The five failures of protocol §6, and two that do not depend on the tool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CallErrorKind {
    Denied,
    NoResponders,
    TimedOut,
    TooLarge,
    ToolFailed,
    /// The credential is unusable, or the broker is unreachable.
    Connection,
    /// The request or the reply is malformed.
    Invalid,
}

/// A failed call. The message can contain unescaped text from the bus.
#[derive(Debug, Clone)]
pub(crate) struct CallError {
    pub(crate) kind: CallErrorKind,
    pub(crate) message: String,
    pub(crate) hint: String,
    /// The tool's reply, if the kind is `ToolFailed`.
    pub(crate) failure: Option<Box<ToolFailure>>,
}

impl CallError {
    pub(crate) fn new(kind: CallErrorKind, message: String, hint: &str) -> Self {
        Self { kind, message, hint: hint.to_owned(), failure: None }
    }

    pub(super) fn from_request(error: RequestError, tool: &ToolRef, timeout: Duration) -> Self {
        match error {
            RequestError::Denied(_) => Self::new(
                CallErrorKind::Denied,
                format!("permission to call {tool} was denied"),
                "ask the operator to add the tool to your `tools` in the mesh file; with --url, for \
                 the permissions in docs/reference/brokers.md",
            ),
            RequestError::Unavailable(error) if error.kind() == ErrorKind::Unavailable => {
                Self::new(
                    CallErrorKind::NoResponders,
                    error.to_string(),
                    "check that every node of the broker is running",
                )
            }
            RequestError::Unavailable(_) => Self::new(
                CallErrorKind::NoResponders,
                format!("no responders for {tool}"),
                &format!("check that the module {} is running", tool.module),
            ),
            RequestError::TimedOut(_) => Self::new(
                CallErrorKind::TimedOut,
                format!("the call to {tool} timed out after {timeout:?}"),
                "the tool may have run, so check its effect before you repeat the call",
            ),
            RequestError::TooLarge(error) => Self::new(
                CallErrorKind::TooLarge,
                format!("the input is too large: {error}"),
                "send less data in one call",
            ),
            RequestError::Tool(failure) => Self::from_reply(failure, tool),
            RequestError::Transport(error) => Self::new(
                CallErrorKind::Connection,
                error_chain(&error),
                "check that the broker is running and that the credential was not revoked; the \
                 tool may have run",
            ),
            other => Self::new(
                CallErrorKind::Invalid,
                format!("cannot call {tool}: {other}"),
                "check the input, and that the tool replies with JSON",
            ),
        }
    }

    fn from_reply(failure: ToolFailure, tool: &ToolRef) -> Self {
        let mut message = format!("{tool} failed with {}: {}", failure.code, failure.message);
        if let Some(details) = &failure.details {
            message = format!("{message}\ndetails: {details}");
        }
        let hint = match failure.code.as_str() {
            codes::FAILED | codes::PANICKED => format!("check the log of {}", tool.module),
            _ => "compare the input with the tool's schema, or check the module's log".to_owned(),
        };
        Self { kind: CallErrorKind::ToolFailed, message, hint, failure: Some(Box::new(failure)) }
    }

    pub(super) fn from_catalog(error: RequestError, timeout: Duration) -> Self {
        let error = Self::from_request(error, &catalog::tool(), timeout);
        let hint = match error.kind {
            CallErrorKind::NoResponders | CallErrorKind::TimedOut => {
                "check that the controller is running; tools can be called without it"
            }
            CallErrorKind::Connection => {
                "check that the broker is running and that the credential was not revoked"
            }
            _ => "ask the operator to check your entry in the mesh file and run `mesh apply`",
        };
        let message = format!("cannot list the tools: {}", error.message);
        Self { message, hint: hint.to_owned(), ..error }
    }
}

/// Converts a failure to read the credential or to connect.
impl From<Failure> for CallError {
    fn from(failure: Failure) -> Self {
        Self::new(CallErrorKind::Connection, failure.message(), &failure.hint())
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self::new(error.message, error.hint)
    }
}
