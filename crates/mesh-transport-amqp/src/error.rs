//! Conversion of lapin errors to [`TransportError`].

use std::borrow::Cow;
use std::io;

use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};
use mesh_core::port::{ErrorKind, Operation, TransportError};

/// RabbitMQ answers `NOT_FOUND` also for a queue that it cannot reach, with one of these endings.
const NODE_DOWN: [&str; 4] =
    ["is down or inaccessible", "stopped by supervisor", "failed to restart", "due to timeout"];

/// Replaces the text of `UnexpectedEof`, in which rustls suggests a problem with TLS.
pub(crate) const CLOSED: &str = "the broker closed the connection";

const CHANNEL_LIMIT: &str = "the connection has all the channels that the broker allows, and each \
    tool needs one; raise RabbitMQ's `channel_max`, or divide the tools among several modules";

/// Converts an error that lapin or the broker reported during `operation`.
#[cfg_attr(not(feature = "raw"), expect(unreachable_pub))]
#[must_use]
pub fn from_lapin(error: &lapin::Error, operation: Operation) -> TransportError {
    use AMQPErrorKind::{Hard, Soft};
    let convert = |kind, detail: &str| {
        TransportError::new(kind, operation)
            .with_detail(sanitize(detail))
            .with_source(error.clone())
    };
    let reply = match error.kind() {
        lapin::ErrorKind::ProtocolError(reply) => reply,
        lapin::ErrorKind::ChannelsLimitReached => {
            return convert(ErrorKind::Broker, CHANNEL_LIMIT).with_retryable(true);
        }
        lapin::ErrorKind::SerialisationError(_) | lapin::ErrorKind::InvalidProtocolVersion(_) => {
            return convert(ErrorKind::Invalid, &error.to_string());
        }
        lapin::ErrorKind::IOError(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => {
            return TransportError::new(ErrorKind::Disconnected, operation).with_detail(CLOSED);
        }
        // Any other channel failure is a failure of its connection.
        _ => return convert(ErrorKind::Disconnected, &error.to_string()),
    };
    let text = reply.get_message().as_str();
    let kind = match reply.kind() {
        Soft(AMQPSoftError::ACCESSREFUSED) if text.ends_with("in exclusive use") => {
            return convert(ErrorKind::Broker, text).with_retryable(true);
        }
        Soft(AMQPSoftError::ACCESSREFUSED) | Hard(AMQPHardError::NOTALLOWED) => ErrorKind::Denied,
        Soft(AMQPSoftError::NOTFOUND) if NODE_DOWN.iter().any(|ending| text.ends_with(ending)) => {
            ErrorKind::Unavailable
        }
        Soft(AMQPSoftError::NOTFOUND) => ErrorKind::NotFound,
        Soft(AMQPSoftError::CONTENTTOOLARGE) => ErrorKind::TooLarge,
        Soft(AMQPSoftError::PRECONDITIONFAILED) if text.contains("message size") => {
            ErrorKind::TooLarge
        }
        Hard(_) => ErrorKind::Disconnected,
        _ => ErrorKind::Broker,
    };
    convert(kind, text)
}

/// Returns whether the broker reported `error` by closing a channel.
pub(crate) fn is_channel_error(error: &TransportError) -> bool {
    !matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::TimedOut | ErrorKind::Closed)
}

/// Limits untrusted text to 256 characters and replaces control characters.
pub(crate) fn sanitize(text: &str) -> String {
    let escape = |char: char| if char.is_control() { char::REPLACEMENT_CHARACTER } else { char };
    text.chars().take(256).map(escape).collect()
}

/// Returns the error for an operation whose session ended because of `cause`.
pub(crate) fn session_lost(operation: Operation, cause: TransportError) -> TransportError {
    if cause.kind() == ErrorKind::Closed {
        return TransportError::new(ErrorKind::Closed, operation);
    }
    TransportError::new(ErrorKind::Disconnected, operation)
        .with_detail("the connection was lost before the broker responded")
        .with_source(cause)
}

/// Returns a reason for ending a session.
pub(crate) fn disconnected(detail: impl Into<Cow<'static, str>>) -> TransportError {
    TransportError::new(ErrorKind::Disconnected, Operation::Connect).with_detail(detail)
}

pub(crate) fn timed_out(operation: Operation) -> TransportError {
    TransportError::new(ErrorKind::TimedOut, operation)
}

/// Turns a `NotFound` error into `None`.
pub(crate) fn optional<T>(result: Result<T, TransportError>) -> Result<Option<T>, TransportError> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use lapin::protocol::AMQPError;

    use super::*;

    #[test]
    fn reply_codes_map_to_error_kinds() {
        for (code, text, kind, retryable) in [
            (403, "access to topic 'a' refused", ErrorKind::Denied, false),
            (403, "queue 'q' in vhost 'v' in exclusive use", ErrorKind::Broker, true),
            (404, "no exchange 'x'", ErrorKind::NotFound, false),
            (404, "queue 'q' process is stopped by supervisor", ErrorKind::Unavailable, true),
            (311, "CONTENT_TOO_LARGE", ErrorKind::TooLarge, false),
            (406, "message size 3 is larger than max size 2", ErrorKind::TooLarge, false),
            (406, "inequivalent arg 'x'", ErrorKind::Broker, false),
            (320, "CONNECTION_FORCED - shutdown", ErrorKind::Disconnected, true),
            (530, "NOT_ALLOWED", ErrorKind::Denied, false),
            (541, "INTERNAL_ERROR", ErrorKind::Disconnected, true),
        ] {
            let reply = AMQPError::from_id(code, text.into()).unwrap();
            let error =
                from_lapin(&lapin::ErrorKind::ProtocolError(reply).into(), Operation::Append);
            assert_eq!((error.kind(), error.is_retryable()), (kind, retryable), "{error}");
            assert!(error.to_string().contains(text), "{error}");
        }
    }

    #[test]
    fn client_errors_are_retryable() {
        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        for (error, kind) in [
            (reset.into(), ErrorKind::Disconnected),
            (lapin::ErrorKind::MissingHeartbeatError.into(), ErrorKind::Disconnected),
            (lapin::ErrorKind::ChannelsLimitReached.into(), ErrorKind::Broker),
        ] {
            let error = from_lapin(&error, Operation::Append);
            assert_eq!((error.kind(), error.is_retryable()), (kind, true));
        }
    }

    #[test]
    fn sanitized_text_is_one_bounded_line() {
        assert_eq!(sanitize("a\r\nb"), "a\u{fffd}\u{fffd}b");
        assert_eq!(sanitize(&"é".repeat(300)).chars().count(), 256);
    }
}
