use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::sync::Arc;

use crate::message::MessageError;
use crate::text::unquoted_cause;

/// The error returned by the port methods.
///
/// It holds the [`ErrorKind`], the failed [`Operation`], whether a retry may succeed, and
/// optionally the subject, a description and the underlying cause.
///
/// [`Error::source`] omits a cause that the description quotes, so that a report of the whole chain
/// shows it once. [`downcast_source`](Self::downcast_source) finds it in either case.
#[derive(Clone)]
pub struct TransportError(Box<Inner>);

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    operation: Operation,
    subject: Option<Arc<str>>,
    detail: Cow<'static, str>,
    retryable: bool,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

/// The kinds of [`TransportError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The connection lacks permission for the operation.
    Denied,
    /// The subject has no subscriber: the tool is not served, or the message is unroutable.
    NoResponders,
    /// The timeout elapsed.
    TimedOut,
    /// The payload or the headers exceed a size limit.
    TooLarge,
    /// The connection was closed by the application.
    Closed,
    /// The connection to the broker was lost.
    Disconnected,
    /// The transport lacks the required capability.
    Unsupported,
    /// The arguments are invalid, so a retry cannot succeed.
    Invalid,
    /// The stream, consumer or queue does not exist.
    NotFound,
    /// The last sequence number differs from the expected one.
    Conflict,
    /// The stream is full and rejects new messages.
    Full,
    /// The stream has no reachable leader, because an election is in progress or most servers of
    /// the cluster are unavailable. As after `TimedOut`, the operation may have taken effect.
    NoQuorum,
    /// The queue exists, but the node of the cluster that holds it is down.
    Unavailable,
    /// The broker reported any other error.
    Broker,
}

impl ErrorKind {
    /// Returns a stable identifier, used as OpenTelemetry's `error.type`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Denied => "denied",
            Self::NoResponders => "no_responders",
            Self::TimedOut => "timed_out",
            Self::TooLarge => "too_large",
            Self::Closed => "closed",
            Self::Disconnected => "disconnected",
            Self::Unsupported => "unsupported",
            Self::Invalid => "invalid",
            Self::NotFound => "not_found",
            Self::Conflict => "conflict",
            Self::Full => "full",
            Self::NoQuorum => "no_quorum",
            Self::Unavailable => "unavailable",
            Self::Broker => "broker",
        }
    }

    /// Returns `true` if errors of this kind are retryable by default.
    const fn is_transient(self) -> bool {
        matches!(
            self,
            Self::TimedOut
                | Self::NoResponders
                | Self::Disconnected
                | Self::Full
                | Self::NoQuorum
                | Self::Unavailable
        )
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Denied => "denied",
            Self::NoResponders => "no responders",
            Self::TimedOut => "timed out",
            Self::TooLarge => "too large",
            Self::Closed => "connection closed",
            Self::Disconnected => "disconnected",
            Self::Unsupported => "not supported by this transport",
            Self::Invalid => "invalid",
            Self::NotFound => "not found",
            Self::Conflict => "conflict",
            Self::Full => "stream full",
            Self::NoQuorum => "no quorum",
            Self::Unavailable => "unavailable",
            Self::Broker => "refused by the broker",
        })
    }
}

/// The operation that caused a [`TransportError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant is named after a port method")]
pub enum Operation {
    Connect,
    Publish,
    Subscribe,
    Flush,
    Close,
    Append,
    Consume,
    Settle,
    Progress,
    Request,
    Serve,
    Reply,
    Assert,
    Read,
    Inspect,
    Retire,
    Delete,
    Purge,
    Pause,
    Manage,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Connect => "connect",
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
            Self::Flush => "flush",
            Self::Close => "close",
            Self::Append => "append",
            Self::Consume => "consume",
            Self::Settle => "settle",
            Self::Progress => "progress",
            Self::Request => "request",
            Self::Serve => "serve",
            Self::Reply => "reply",
            Self::Assert => "assert",
            Self::Read => "read",
            Self::Inspect => "inspect",
            Self::Retire => "retire",
            Self::Delete => "delete",
            Self::Purge => "purge",
            Self::Pause => "pause",
            Self::Manage => "manage",
        })
    }
}

impl TransportError {
    /// Creates an error. `TimedOut`, `NoResponders`, `Disconnected`, `Full`, `NoQuorum` and
    /// `Unavailable` are retryable by default.
    #[must_use]
    pub fn new(kind: ErrorKind, operation: Operation) -> Self {
        Self(Box::new(Inner {
            kind,
            operation,
            subject: None,
            detail: Cow::Borrowed(""),
            retryable: kind.is_transient(),
            source: None,
        }))
    }

    /// Sets the subject, filter or resource that the operation addressed.
    #[must_use]
    pub fn with_subject(mut self, subject: impl AsRef<str>) -> Self {
        self.0.subject = Some(Arc::from(subject.as_ref()));
        self
    }

    /// Sets a human-readable description, which must not contain secrets.
    #[must_use]
    pub fn with_detail(mut self, detail: impl Into<Cow<'static, str>>) -> Self {
        self.0.detail = detail.into();
        self
    }

    /// Overrides whether the error is retryable.
    #[must_use]
    pub fn with_retryable(mut self, retryable: bool) -> Self {
        self.0.retryable = retryable;
        self
    }

    /// Sets the underlying cause.
    #[must_use]
    pub fn with_source(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.0.source = Some(Arc::new(source));
        self
    }

    /// Converts an error from [`Message::check`](crate::message::Message::check) to `TooLarge` or
    /// `Invalid`.
    #[must_use]
    pub fn from_message_error(error: MessageError, operation: Operation, subject: &str) -> Self {
        let kind = if error.is_too_large() { ErrorKind::TooLarge } else { ErrorKind::Invalid };
        Self::new(kind, operation)
            .with_subject(subject)
            .with_detail(error.to_string())
            .with_source(error)
    }

    /// Returns the kind of error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the operation that failed.
    #[must_use]
    pub fn operation(&self) -> Operation {
        self.0.operation
    }

    /// Returns the subject, filter or resource that the operation addressed.
    #[must_use]
    pub fn subject(&self) -> Option<&str> {
        self.0.subject.as_deref()
    }

    /// Returns the underlying cause if it is an `E`, such as a [`std::io::Error`].
    #[must_use]
    pub fn downcast_source<E: Error + 'static>(&self) -> Option<&E> {
        self.0.source.as_deref()?.downcast_ref()
    }

    /// Returns `true` if the same call may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.0.retryable
    }
}

impl fmt::Display for TransportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.operation)?;
        if let Some(subject) = &self.0.subject {
            write!(f, " {subject}")?;
        }
        write!(f, ": {}", self.0.kind)?;
        if !self.0.detail.is_empty() {
            write!(f, " ({})", self.0.detail)?;
        }
        Ok(())
    }
}

impl fmt::Debug for TransportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransportError")
            .field("kind", &self.0.kind)
            .field("operation", &self.0.operation)
            .field("subject", &self.0.subject)
            .field("detail", &self.0.detail)
            .field("retryable", &self.0.retryable)
            .field("source", &self.0.source)
            .finish()
    }
}

impl Error for TransportError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        unquoted_cause(&self.0.detail, self.0.source.as_deref()?)
    }
}
