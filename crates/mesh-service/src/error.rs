//! The errors of a service, and those that its handlers return.

use std::time::Duration;
use std::{fmt, io, iter};

use mesh_core::port::{ErrorKind, TransportError};
use mesh_core::text::error_chain;
use mesh_core::tool::{ToolFailure, codes};
use mesh_manifest::Diagnostics;
use mesh_sdk::provision::{OpenProvisionsError, ProvideError};
use mesh_sdk::{BuildError, HandleError, HandlerError, PublishError, RequestError, SubscribeError};
use tower::BoxError;

/// The result of a handler or of `main`, in which `?` accepts any error.
///
/// A handler may also return `anyhow::Result`, or its own error type.
pub type Result<T = (), E = BoxError> = std::result::Result<T, E>;

/// An error from starting a service, publishing an event or calling a tool.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The service has no [URL](crate::Service::url) or [credential](crate::Service::credential_file),
    /// and neither `MESH_CREDENTIAL` nor `MESH_URL` is set.
    #[error(
        "no broker is configured; set MESH_URL to a URL such as nats://localhost:4222, or \
         MESH_CREDENTIAL to the path of a credential file"
    )]
    NoBroker,
    /// The broker's URL cannot be parsed.
    #[error("{origin} is invalid: {cause}")]
    Url {
        /// Where the URL came from: `MESH_URL`, or the argument of [`url`](crate::Service::url).
        origin: &'static str,
        /// The parse error, which never contains the URL.
        cause: TransportError,
    },
    /// A name or a setting is invalid, or an event or a tool has two handlers.
    #[error("the service is invalid: {}", describe(.0))]
    Invalid(Diagnostics),
    /// The size or the wait of a [batch handler](crate::Service::on_batch) is out of range.
    #[error("{name}: {}", mesh_sdk::InvalidBatch)]
    Batch {
        /// The name of the handler's event.
        name: &'static str,
    },
    /// The service emits an event or serves a tool under another module's name.
    #[error("{module} cannot emit or serve {name}: the name must start with `{module}.`")]
    ForeignName {
        /// The name of the service.
        module: String,
        /// The name of the event or the tool.
        name: &'static str,
    },
    /// The service has not declared the event that it publishes or the tool that it calls.
    #[error("{name} is not declared; add `.{method}::<{type_name}>()` to the service")]
    Undeclared {
        /// The name of the event or the tool.
        name: &'static str,
        /// `emits` or `calls`.
        method: &'static str,
        /// The Rust type of the event or the tool.
        type_name: &'static str,
    },
    /// The credential is unusable, or the broker refuses the connection.
    #[cfg(any(feature = "nats", feature = "amqp"))]
    #[error(transparent)]
    Connect(#[from] mesh_sdk::ConnectError),
    /// The streams or the consumer cannot be created on the broker at the URL.
    #[error(transparent)]
    Standalone(#[from] mesh_admin::standalone::Error),
    /// The connection does not suit the service, for example because it is another module's.
    #[error(transparent)]
    Build(#[from] BuildError),
    /// The event handlers cannot be registered.
    #[error("{}{}", error_chain(.0), subscribe_hint(.0))]
    Subscribe(SubscribeError),
    /// A tool cannot be served.
    #[error("{}{}", error_chain(.0), serve_hint(.0))]
    Serve(HandleError),
    /// The provider cannot be served.
    #[error(transparent)]
    Provide(#[from] ProvideError),
    /// The granted credentials cannot be located.
    #[error(transparent)]
    Provisions(#[from] OpenProvisionsError),
    /// The ID for an event is invalid.
    #[error(transparent)]
    EventId(#[from] mesh_core::event::EventIdError),
    /// The broker did not confirm the event.
    #[error("{}{}", error_chain(.0), publish_hint(.0))]
    Publish(PublishError),
    /// The call failed.
    #[error("{}{}", error_chain(.0), call_hint(.0))]
    Call(RequestError),
    /// A request to the operating system failed.
    #[error("cannot {operation}: {cause}")]
    Io {
        /// What was attempted.
        operation: String,
        /// The cause.
        cause: io::Error,
    },
}

mesh_core::impl_from!(
    Error: Subscribe(SubscribeError), Serve(HandleError), Publish(PublishError), Call(RequestError)
);

/// Prints the message, because Rust uses `Debug` for an error that `main` returns.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&error_chain(self))
    }
}

impl Error {
    pub(crate) fn io(operation: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        |cause| Self::Io { operation: operation.into(), cause }
    }
}

/// The remedy for a denial. The code declares whatever it uses, so the permissions are too narrow.
const DENIAL_HINT: &str = "; with a URL, give its user the permissions in \
    docs/reference/brokers.md; with a mesh file, update the module's manifest with \
    MESH_PRINT_MANIFEST=1, and run `mesh apply`";

fn hint_if_denied(error: &TransportError) -> &'static str {
    if error.kind() == ErrorKind::Denied { DENIAL_HINT } else { "" }
}

fn subscribe_hint(error: &SubscribeError) -> &'static str {
    if let SubscribeError::Transport(error) = error { hint_if_denied(error) } else { "" }
}

fn serve_hint(error: &HandleError) -> &'static str {
    if let HandleError::Transport(error) = error { hint_if_denied(error) } else { "" }
}

fn publish_hint(error: &PublishError) -> &'static str {
    if let PublishError::Transport(error) = error { hint_if_denied(error) } else { "" }
}

fn call_hint(error: &RequestError) -> &'static str {
    if let RequestError::Denied(error) = error { hint_if_denied(error) } else { "" }
}

/// Omits the positions, which refer to a generated manifest.
fn describe(diagnostics: &Diagnostics) -> String {
    let lines = diagnostics.iter().map(|it| format!("{}: {}", it.field, it.kind));
    lines.collect::<Vec<_>>().join("; ")
}

/// An error with which a handler chooses what happens next.
///
/// Any other error retries an event with backoff, or fails a call with the code
/// `MESH.HANDLER_FAILED` and a reference to the error in the log. A `Failure` keeps its effect
/// inside an `anyhow::Error`, and as the source of another error.
///
/// ```
/// use mesh_service::{Failure, Result};
///
/// fn check(quantity: u32) -> Result {
///     if quantity == 0 {
///         return Err(Failure::reject("the order is empty").into());
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Failure(#[source] Outcome);

/// The source of a [`Failure`]. Transparent wrappers hide the type of an error, but not its source.
#[derive(Debug, thiserror::Error)]
enum Outcome {
    #[error("{0}")]
    Reject(String),
    #[error("{0}")]
    RetryAfter(String, Duration),
    #[error("{0}")]
    Reply(ToolFailure),
    #[error("{0}")]
    StoreUnavailable(String),
}

impl Failure {
    /// Dead-letters the event without retrying it.
    #[must_use]
    pub fn reject(message: impl Into<String>) -> Self {
        Self(Outcome::Reject(message.into()))
    }

    /// Retries the event after `delay`, which is capped at 15 minutes. This uses an attempt.
    #[must_use]
    pub fn retry_after(message: impl Into<String>, delay: Duration) -> Self {
        Self(Outcome::RetryAfter(message.into(), delay))
    }

    /// Holds the event without using an attempt, because the database that also holds the
    /// [deduplication store](crate::Service::dedup_store) is unavailable.
    #[must_use]
    pub fn store_unavailable(message: impl Into<String>) -> Self {
        Self(Outcome::StoreUnavailable(message.into()))
    }

    /// Fails a tool call with a machine-readable code, such as `UNKNOWN_ARTICLE`. In an event
    /// handler, it is an ordinary error.
    #[must_use]
    pub fn with_code(code: &str, message: impl Into<String>) -> Self {
        ToolFailure::new(code, message).into()
    }
}

impl From<ToolFailure> for Failure {
    fn from(failure: ToolFailure) -> Self {
        Self(Outcome::Reply(failure))
    }
}

fn find_outcome<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Outcome> {
    iter::successors(Some(error), |&error| error.source()).find_map(|error| error.downcast_ref())
}

pub(crate) fn to_handler_error(error: &BoxError) -> HandlerError {
    let message = error_chain(&**error);
    match find_outcome(&**error) {
        Some(Outcome::Reject(_)) => HandlerError::reject(message),
        Some(Outcome::RetryAfter(_, delay)) => HandlerError::retry_after(message, *delay),
        Some(Outcome::StoreUnavailable(_)) => HandlerError::store_unavailable(message),
        Some(Outcome::Reply(_)) | None => HandlerError::retry(message),
    }
}

pub(crate) fn to_tool_failure(error: &BoxError) -> ToolFailure {
    match (find_outcome(&**error), error.downcast_ref()) {
        (Some(Outcome::Reply(failure)), _) | (_, Some(failure)) => failure.clone(),
        _ => ToolFailure::new(codes::FAILED, error_chain(&**error)),
    }
}
