//! Constructors for [`TransportError`], and conversions from async-nats errors.

use async_nats::{PublishError, PublishErrorKind, SubscribeError, SubscribeErrorKind};
use mesh_core::port::{ErrorKind, Operation, TransportError};
#[cfg(any(feature = "admin", feature = "kv"))]
use mesh_core::store::{StoreError, StoreErrorKind};

/// Returns an error for an operation on `subject`. An empty subject is omitted.
pub(crate) fn error(kind: ErrorKind, operation: Operation, subject: &str) -> TransportError {
    let error = TransportError::new(kind, operation);
    if subject.is_empty() { error } else { error.about(subject) }
}

/// Returns the error for an operation that was pending when its session ended with `cause`.
pub(crate) fn interrupted(
    operation: Operation,
    subject: &str,
    cause: TransportError,
) -> TransportError {
    if cause.kind() == ErrorKind::Closed {
        return error(ErrorKind::Closed, operation, subject).caused_by(cause);
    }
    error(ErrorKind::Disconnected, operation, subject)
        .detail("the connection was lost before the server responded")
        .caused_by(cause)
}

/// Returns the error for a server response that cannot be parsed.
pub(crate) fn invalid_response(
    operation: Operation,
    subject: &str,
    cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> TransportError {
    let cause = std::io::Error::other(cause);
    error(ErrorKind::Broker, operation, subject)
        .detail(format!("invalid response: {}", sanitize(&cause.to_string())))
        .caused_by(cause)
}

pub(crate) fn publish_error(
    cause: PublishError,
    operation: Operation,
    subject: &str,
) -> TransportError {
    let kind = match cause.kind() {
        PublishErrorKind::MaxPayloadExceeded => ErrorKind::TooLarge,
        PublishErrorKind::InvalidSubject => ErrorKind::Invalid,
        PublishErrorKind::Send => ErrorKind::Disconnected,
    };
    error(kind, operation, subject).detail(cause.to_string()).caused_by(cause)
}

pub(crate) fn subscribe_error(
    cause: SubscribeError,
    operation: Operation,
    filter: &str,
) -> TransportError {
    let kind = match cause.kind() {
        SubscribeErrorKind::InvalidSubject | SubscribeErrorKind::InvalidQueueName => {
            ErrorKind::Invalid
        }
        SubscribeErrorKind::Other => ErrorKind::Disconnected,
    };
    error(kind, operation, filter).detail(cause.to_string()).caused_by(cause)
}

#[cfg(any(feature = "admin", feature = "kv"))]
pub(crate) fn store_error(cause: TransportError) -> StoreError {
    let kind = match cause.kind() {
        ErrorKind::Full => StoreErrorKind::Full,
        ErrorKind::TooLarge => StoreErrorKind::TooLarge,
        ErrorKind::TimedOut
        | ErrorKind::Closed
        | ErrorKind::Disconnected
        | ErrorKind::NoResponders => StoreErrorKind::Unavailable,
        ErrorKind::Broker if cause.may_retry() => StoreErrorKind::Unavailable,
        _ => StoreErrorKind::Other,
    };
    StoreError::new(kind, cause.to_string()).caused_by(cause)
}

/// Truncates text from the peer to 256 characters and replaces control characters, so that it is safe
/// to print.
pub(crate) fn sanitize(text: &str) -> String {
    let printable = |c: char| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c };
    text.chars().take(256).map(printable).collect()
}
