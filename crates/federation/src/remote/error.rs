//! Errors of the realm client.

use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, EncodeError, ErrorBody, MxPath, Plane, TopicError, UriError};
use mesh_core::port::{ErrorKind, Operation, TransportError};

use crate::edge::GatewayError;
use crate::lease::FederationError;
use crate::{LocalError, RegisterError, SignError};

/// An error from [`RealmClient::start`](super::RealmClient::start).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The gateway failed to start.
    #[error(transparent)]
    Gateway(#[from] GatewayError),
    /// The lease or session facade failed to start.
    #[error(transparent)]
    Facade(#[from] FederationError),
    /// A subscription on the local bus failed.
    #[error(transparent)]
    Local(#[from] TransportError),
}

/// An error from calling, watching or sending to another realm.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RemoteError {
    /// The broker does not allow sending to that realm.
    #[error("permission denied by the broker")]
    Denied(#[source] TransportError),
    /// The realm's mailbox has no subscriber, or the backbone is unreachable.
    #[error("the realm is unreachable")]
    Unavailable(#[source] TransportError),
    /// No reply arrived in time, and the call may have been handled. A timeout at the remote gateway
    /// is reported as [`Refused`](Self::Refused) with `MX.EDGE.TIMEOUT` instead.
    #[error("request timed out")]
    TimedOut,
    /// The remote gateway had already accepted a call with this `msgId`, and did not handle it again.
    /// The earlier call may or may not have run (`MX.EDGE.OUTCOME_UNKNOWN`).
    #[error(
        "outcome unknown: an earlier call with this message ID may have run; \
         check its effect before calling again with a new ID"
    )]
    OutcomeUnknown,
    /// The message exceeds the backbone's payload limit and was not sent.
    #[error("message too large")]
    TooLarge(#[source] TransportError),
    /// The remote gateway refused the call, or its component returned an error.
    #[error("{code}: {message}")]
    Refused {
        /// The error code; see [`RemoteError::edge_code`].
        code: String,
        /// The other realm's error message.
        message: String,
        /// Additional data.
        details: Option<RawJson<'static>>,
    },
    /// Too many calls or watches are active. Nothing was sent.
    #[error(transparent)]
    Busy(RegisterError),
    /// The URI is invalid.
    #[error(transparent)]
    Uri(#[from] UriError),
    /// Commands need an `accepts` path, and events an `emits` path.
    #[error("{path} is not an `{expected}` path")]
    Plane {
        /// The given path.
        path: MxPath<'static>,
        /// The required plane.
        expected: Plane,
    },
    /// The realm and path do not fit in a topic.
    #[error(transparent)]
    Topic(#[from] TopicError),
    /// The message cannot be represented in its profile.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// Signing failed.
    #[error(transparent)]
    Sign(#[from] SignError),
    /// The client or its connection is closed.
    #[error("the client is closed")]
    Closed,
    /// Any other transport error.
    #[error(transparent)]
    Transport(TransportError),
}

impl RemoteError {
    /// Returns the code if this is a standard `MX.EDGE.*` error.
    #[must_use]
    pub fn edge_code(&self) -> Option<EdgeCode> {
        match self {
            Self::Refused { code, .. } => {
                EdgeCode::ALL.iter().copied().find(|edge| edge.as_str() == code)
            }
            Self::OutcomeUnknown => Some(EdgeCode::OutcomeUnknown),
            _ => None,
        }
    }

    /// Returns whether the same call may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unavailable(_) | Self::TimedOut | Self::Busy(_) => true,
            Self::Transport(error) => error.is_retryable(),
            _ => matches!(self.edge_code(), Some(EdgeCode::RateLimited | EdgeCode::Timeout)),
        }
    }
}

impl From<ErrorBody<'_>> for RemoteError {
    fn from(error: ErrorBody<'_>) -> Self {
        if error.code == EdgeCode::OutcomeUnknown.as_str() {
            return Self::OutcomeUnknown;
        }
        Self::Refused {
            code: error.code.into_owned(),
            message: error.message.into_owned(),
            details: error.details.map(RawJson::into_owned),
        }
    }
}

impl From<TransportError> for RemoteError {
    fn from(error: TransportError) -> Self {
        match error.kind() {
            ErrorKind::TimedOut => Self::TimedOut,
            ErrorKind::Closed => Self::Closed,
            ErrorKind::Denied => Self::Denied(error),
            ErrorKind::TooLarge => Self::TooLarge(error),
            ErrorKind::NoResponders | ErrorKind::Disconnected | ErrorKind::Full => {
                Self::Unavailable(error)
            }
            _ => Self::Transport(error),
        }
    }
}

impl From<RegisterError> for RemoteError {
    fn from(error: RegisterError) -> Self {
        if error == RegisterError::Closed { Self::Closed } else { Self::Busy(error) }
    }
}

impl From<LocalError> for RemoteError {
    fn from(error: LocalError) -> Self {
        match error {
            LocalError::NoResponders { subject } => Self::Unavailable(
                TransportError::new(ErrorKind::NoResponders, Operation::Request)
                    .with_subject(subject),
            ),
            LocalError::TimedOut => Self::TimedOut,
            LocalError::Failed(error) => (*error).into(),
            LocalError::Busy { limit } => Self::Busy(RegisterError::Full { limit }),
            LocalError::Plane { path } => Self::Plane { path, expected: Plane::Accepts },
            LocalError::Topic(error) => Self::Topic(error),
            LocalError::Denied(error)
            | LocalError::TooLarge(error)
            | LocalError::Transport(error) => error.into(),
        }
    }
}
