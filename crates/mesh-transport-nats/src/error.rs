//! Constructors for [`TransportError`], and conversions from async-nats errors.

use async_nats::{PublishError, PublishErrorKind, SubscribeError, SubscribeErrorKind};
use mesh_core::port::{ErrorKind, Operation, TransportError};
#[cfg(any(feature = "admin", feature = "kv"))]
use mesh_core::store::{StoreError, StoreErrorKind};

/// Returns an error for an operation on `subject`. An empty subject is omitted.
pub(crate) fn error(kind: ErrorKind, operation: Operation, subject: &str) -> TransportError {
    let error = TransportError::new(kind, operation);
    if subject.is_empty() { error } else { error.with_subject(subject) }
}

/// Returns the error for an operation that was pending when its session ended with `cause`.
pub(crate) fn interrupted(
    operation: Operation,
    subject: &str,
    cause: TransportError,
) -> TransportError {
    if cause.kind() == ErrorKind::Closed {
        return error(ErrorKind::Closed, operation, subject).with_source(cause);
    }
    error(ErrorKind::Disconnected, operation, subject)
        .with_detail("the connection was lost before the server responded")
        .with_source(cause)
}

/// Returns the error for a server response that cannot be parsed.
pub(crate) fn invalid_response(
    operation: Operation,
    subject: &str,
    cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> TransportError {
    let cause = std::io::Error::other(cause);
    error(ErrorKind::Broker, operation, subject)
        .with_detail(format!("invalid response: {}", sanitize(&cause.to_string())))
        .with_source(cause)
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
    error(kind, operation, subject).with_detail(cause.to_string()).with_source(cause)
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
    error(kind, operation, filter).with_detail(cause.to_string()).with_source(cause)
}

#[cfg(any(feature = "admin", feature = "kv"))]
pub(crate) fn store_error(cause: TransportError) -> StoreError {
    let kind = match cause.kind() {
        ErrorKind::Full => StoreErrorKind::Full,
        ErrorKind::TooLarge => StoreErrorKind::TooLarge,
        ErrorKind::TimedOut
        | ErrorKind::Closed
        | ErrorKind::Disconnected
        | ErrorKind::NoQuorum
        | ErrorKind::NoResponders => StoreErrorKind::Unavailable,
        ErrorKind::Broker if cause.is_retryable() => StoreErrorKind::Unavailable,
        _ => StoreErrorKind::Other,
    };
    StoreError::new(kind, cause.to_string()).with_source(cause)
}

/// Truncates text from the peer to 256 characters and replaces control characters, so that it is safe
/// to print.
pub(crate) fn sanitize(text: &str) -> String {
    let printable = |c: char| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c };
    text.chars().take(256).map(printable).collect()
}
