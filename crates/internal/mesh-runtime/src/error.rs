//! The error responses of the runtime.

use std::fmt::Display;

use mesh_core::port::{ErrorKind, TransportError};
use mesh_core::text::error_chain;
use mesh_core::tool::{ToolFailure, codes};
use mesh_sdk::{ConnectError, HandleError, PublishError, RequestError, SubscribeError};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

const METHOD_NOT_FOUND: i32 = -32601;
const INVALID_PARAMS: i32 = -32602;
const OPERATION_FAILED: i32 = -32000;

/// A JSON-RPC error object.
#[derive(Debug, Serialize, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Error {
    code: i32,
    message: String,
    data: Data,
}

#[derive(Debug, Serialize)]
struct Data {
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<Failure>,
}

/// A [`ToolFailure`] with its details as text.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Failure {
    code: String,
    message: String,
    details: Option<String>,
}

impl From<&ToolFailure> for Failure {
    fn from(ToolFailure { code, message, details, .. }: &ToolFailure) -> Self {
        let details = details.as_ref().map(ToString::to_string);
        Self { code: code.clone(), message: message.clone(), details }
    }
}

impl From<Failure> for ToolFailure {
    fn from(Failure { code, message, details }: Failure) -> Self {
        match details.map(RawValue::from_string) {
            None => Self::new(code, message),
            Some(Ok(details)) => Self::new(code, message).with_details(details),
            Some(Err(error)) => Self::new(codes::FAILED, format!("details: {error}")),
        }
    }
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Display) -> Self {
        let data = Data { kind: kind.as_str(), failure: None };
        Self { code: OPERATION_FAILED, message: message.to_string(), data }
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn invalid_params(error: impl Display) -> Self {
        Self { code: INVALID_PARAMS, ..Self::invalid(format!("invalid parameters: {error}")) }
    }

    pub(crate) fn unknown_method(method: &str) -> Self {
        let error = Self::new(ErrorKind::Unsupported, format!("unknown method {method:?}"));
        Self { code: METHOD_NOT_FOUND, ..error }
    }

    /// Converts the error of an operation that the module's own manifest allows.
    fn from_declared(error: &TransportError) -> Self {
        let mut message = error_chain(error);
        if error.kind() == ErrorKind::Denied {
            message.push_str(
                "; with a URL, give its user the permissions in docs/reference/brokers.md; with a \
                 mesh file, run `mesh apply` with the module's current manifest",
            );
        }
        Self::new(error.kind(), message)
    }
}

impl From<TransportError> for Error {
    fn from(error: TransportError) -> Self {
        Self::new(error.kind(), error_chain(&error))
    }
}

impl From<PublishError> for Error {
    fn from(error: PublishError) -> Self {
        match &error {
            PublishError::Transport(error) => Self::from_declared(error),
            _ => Self::invalid(error_chain(&error)),
        }
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        match &error {
            RequestError::Tool(failure) => {
                let data = Data { kind: "tool_failed", failure: Some(failure.into()) };
                Self { code: OPERATION_FAILED, message: error.to_string(), data }
            }
            RequestError::Denied(error)
            | RequestError::Unavailable(error)
            | RequestError::TimedOut(error)
            | RequestError::TooLarge(error)
            | RequestError::Transport(error) => Self::from_declared(error),
            _ => Self::invalid(error_chain(&error)),
        }
    }
}

impl From<mesh_service::Error> for Error {
    fn from(error: mesh_service::Error) -> Self {
        use mesh_service::Error::{Connect, Serve, Standalone, Subscribe};
        let kind = match &error {
            Subscribe(SubscribeError::Transport(error)) | Serve(HandleError::Transport(error)) => {
                return Self::from_declared(error);
            }
            Subscribe(SubscribeError::NotConsumed { .. }) => ErrorKind::Denied,
            Connect(ConnectError::Transport(error)) => error.kind(),
            Standalone(_) => ErrorKind::Broker,
            _ => ErrorKind::Invalid,
        };
        Self::new(kind, error_chain(&error))
    }
}
