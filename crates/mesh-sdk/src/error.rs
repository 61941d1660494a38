use std::time::Duration;

use mesh_core::event::{PatternError, TraceContextError};
use mesh_core::identity::Principal;
use mesh_core::json::{JsonError, SerializeError};
use mesh_core::message::{HeaderError, PublishIdError};
use mesh_core::name::{ModuleName, NameError, ToolName};
use mesh_core::port::{Capability, ErrorKind, TransportError};
use mesh_core::subject::{Filter, SubjectError};
use mesh_core::text::error_chain;
use mesh_core::tool::ToolFailure;

use crate::scope::can_request;

/// An error returned when building a [`Broker`](crate::Broker).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// The scope includes events or serving tools, but the principal is not a module.
    #[error("{principal} is not a module and cannot use events or serve tools{}", scope_hint(.principal))]
    NotAModule {
        /// The principal of the connection.
        principal: Principal,
    },
    /// This kind of principal is not allowed to call tools.
    #[error("{principal} cannot call tools; only modules, people and the controller can")]
    RequestsNotAllowed {
        /// The principal of the connection.
        principal: Principal,
    },
    /// The manifest and the connection belong to different modules.
    #[error("the manifest is for module {manifest}, but the credential is for module {module}")]
    WrongManifest {
        /// The name in the manifest.
        manifest: ModuleName,
        /// The module that opened the connection.
        module: ModuleName,
    },
    /// A pattern that was passed to [`consumes`](crate::BrokerBuilder::consumes) is invalid.
    #[error("invalid pattern in `consumes`: {0}")]
    Pattern(PatternError),
    /// The transport lacks a capability that the scope requires.
    #[error(
        "the transport does not support {capability:?}; use build_scoped with a narrower scope"
    )]
    MissingCapability {
        /// The missing capability.
        capability: Capability,
    },
    /// The retry policy's `max_delay` exceeds
    /// [`RetryPolicy::MAX_DELAY`](crate::RetryPolicy::MAX_DELAY).
    #[error("the retry policy's max_delay of {requested:?} exceeds the limit of {max:?}")]
    RetryDelayTooLong {
        /// The policy's `max_delay`.
        requested: Duration,
        /// The upper limit.
        max: Duration,
    },
    /// The retry policy's `max_attempts` is zero or exceeds
    /// [`RetryPolicy::MAX_ATTEMPTS`](crate::RetryPolicy::MAX_ATTEMPTS).
    #[error("the retry policy's max_attempts is {requested}, expected 1 to {max}")]
    InvalidMaxAttempts {
        /// The policy's `max_attempts`.
        requested: u32,
        /// The upper limit.
        max: u32,
    },
    /// The deduplication store expires entries before all attempts of an event are over, so an
    /// event could be handled twice.
    #[error("the deduplication window of {window:?} is shorter than the required {required:?}")]
    DedupWindowTooShort {
        /// The store's retention time.
        window: Duration,
        /// The minimum: the retry policy's `max_attempts`, or else 50, times its `max_delay`.
        required: Duration,
    },
}

mesh_core::impl_from!(BuildError: Pattern(PatternError));

fn scope_hint(principal: &Principal) -> &'static str {
    match principal {
        _ if can_request(principal) => "; use build_scoped::<RequestOnly>() to call tools",
        Principal::Gateway { .. } => {
            "; to run a module with only a URL, pass it to `mesh_service::Service::url` and call `start`"
        }
        _ => "",
    }
}

/// An error returned by [`Broker::publish`](crate::Broker::publish).
///
/// After a transport error of kind `TimedOut`, `Disconnected` or `NoQuorum`, the event may have been
/// stored. After `Full` on RabbitMQ, the queues that had space may have stored it. After any other
/// error it was not stored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The event name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The module and event names form a subject that is too long.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// The data cannot be serialized as JSON.
    #[error("cannot serialize the event data: {}", error_chain(.0))]
    Data(SerializeError),
    /// A header name or value is invalid.
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// The trace context that the caller has given is invalid.
    #[error(transparent)]
    Trace(#[from] TraceContextError),
    /// The message ID is too long for the broker.
    #[error(transparent)]
    Id(#[from] PublishIdError),
    /// The broker reported the first attempt as a duplicate. Another publisher used the same ID, or
    /// the ID generator was given a fixed seed.
    #[error("the broker already has an event with the newly generated ID {id}")]
    DuplicateId {
        /// The duplicate ID.
        id: String,
    },
    /// The transport failed, for example with `Denied`, `TooLarge`, `Full` or `TimedOut`.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

mesh_core::impl_from!(PublishError: Data(SerializeError));

/// An error returned by [`Broker::subscribe`](crate::Broker::subscribe).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The pattern is invalid.
    #[error("invalid event pattern: {0}")]
    Pattern(PatternError),
    /// The subscription is ordered by key, but the module's consumer is not ordered.
    #[error(
        "cannot order {pattern} by key: set `ordered = true` under `[delivery]` in the manifest, and run `mesh apply`"
    )]
    NotOrdered {
        /// The requested pattern.
        pattern: Filter,
    },
    /// The manifest's `consumes` does not cover the pattern.
    #[error("cannot subscribe to {pattern}: add it to `consumes` in the manifest")]
    NotConsumed {
        /// The requested pattern.
        pattern: Filter,
    },
    /// This broker already has a handler for the pattern.
    #[error("cannot subscribe to {pattern}: this broker already has a handler for that pattern")]
    AlreadySubscribed {
        /// The requested pattern.
        pattern: Filter,
    },
    /// The transport failed. `NotFound` means that the module's consumer has not been created.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

mesh_core::impl_from!(SubscribeError: Pattern(PatternError));

/// An error returned by [`Broker::handle`](crate::Broker::handle).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandleError {
    /// This broker already has a handler for the tool.
    #[error("this broker already serves the tool {tool}")]
    AlreadyServed {
        /// The name of the tool.
        tool: ToolName,
    },
    /// The tool name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The module and tool names form a subject that is too long.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// The transport failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

/// An error returned by [`Broker::request`](crate::Broker::request).
///
/// Callers should expect [`Denied`](Self::Denied), [`Unavailable`](Self::Unavailable),
/// [`TimedOut`](Self::TimedOut), [`TooLarge`](Self::TooLarge) and [`Tool`](Self::Tool). The other
/// variants indicate an invalid request, an invalid reply or a lost connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The caller has no permission to call the tool.
    #[error("denied: {}", error_chain(.0))]
    Denied(TransportError),
    /// No process is serving the tool, or its queue is on a RabbitMQ node that is down. The tool has
    /// certainly not run if the kind of the transport error is `NoResponders`.
    #[error("unavailable: {}", error_chain(.0))]
    Unavailable(TransportError),
    /// No reply arrived before the timeout. The tool may have run.
    #[error("timed out: {}", error_chain(.0))]
    TimedOut(TransportError),
    /// The request exceeds the broker's maximum payload size.
    #[error("too large: {}", error_chain(.0))]
    TooLarge(TransportError),
    /// The tool replied with a failure.
    #[error("tool failed: {0}")]
    Tool(ToolFailure),
    /// The module or tool name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The module and tool names form a subject that is too long.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// The input cannot be serialized as JSON.
    #[error("cannot serialize the input: {}", error_chain(.0))]
    Input(SerializeError),
    /// The reply is not valid JSON.
    #[error("invalid reply: {0}")]
    Output(JsonError),
    /// The reply cannot be deserialized as the requested type.
    #[error("cannot deserialize the reply: {0}")]
    OutputType(serde_json::Error),
    /// A header name or value is invalid.
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// The trace context that the caller has given is invalid.
    #[error(transparent)]
    Trace(#[from] TraceContextError),
    /// Any other transport error.
    #[error(transparent)]
    Transport(TransportError),
}

impl From<TransportError> for RequestError {
    fn from(error: TransportError) -> Self {
        match error.kind() {
            ErrorKind::Denied => Self::Denied(error),
            ErrorKind::NoResponders | ErrorKind::Unavailable => Self::Unavailable(error),
            ErrorKind::TimedOut => Self::TimedOut(error),
            ErrorKind::TooLarge => Self::TooLarge(error),
            _ => Self::Transport(error),
        }
    }
}

impl PublishError {
    /// Returns the value of the OpenTelemetry `error.type` attribute.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::DuplicateId { .. } => "duplicate_id",
            Self::Transport(error) => error.kind().as_str(),
            _ => ErrorKind::Invalid.as_str(),
        }
    }
}

impl From<SubjectError> for SubscribeError {
    fn from(error: SubjectError) -> Self {
        Self::Pattern(error.into())
    }
}

impl SubscribeError {
    /// Returns the value of the OpenTelemetry `error.type` attribute.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Transport(error) => error.kind().as_str(),
            _ => ErrorKind::Invalid.as_str(),
        }
    }
}

impl RequestError {
    /// Returns the value of the OpenTelemetry `error.type` attribute.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Denied(error)
            | Self::Unavailable(error)
            | Self::TimedOut(error)
            | Self::TooLarge(error)
            | Self::Transport(error) => error.kind().as_str(),
            Self::Tool(_) => "tool_failed",
            Self::Output(_) | Self::OutputType(_) => "invalid_reply",
            _ => ErrorKind::Invalid.as_str(),
        }
    }
}

/// Implements `From<!>`, so that `TryInto` parameters accept parsed values as well as strings.
macro_rules! impl_from_never {
    ($($error:ty),*) => {
        $(impl From<!> for $error {
            fn from(never: !) -> Self {
                never
            }
        })*
    };
}
impl_from_never!(PublishError, SubscribeError, HandleError, RequestError);
