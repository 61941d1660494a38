use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use sync_wrapper::SyncWrapper;

use super::TransportError;
use crate::subject::Subject;

type ItemStream<T> = dyn Stream<Item = Result<T, ReceiveError>> + Send;

/// A stream of messages, deliveries or calls, interleaved with subscription errors.
///
/// The stream ends without an error only if the application closed the connection. In all other
/// cases, the last item is [`ReceiveError::Ended`].
///
/// Dropping the stream unsubscribes and releases the buffered items. Items that were already
/// returned are unaffected.
pub struct Incoming<T> {
    // The stream is polled only through `&mut`, so `SyncWrapper` can make this type `Sync`.
    stream: SyncWrapper<Pin<Box<ItemStream<T>>>>,
}

impl<T> Incoming<T> {
    /// Wraps an adapter's stream, which must unsubscribe when it is dropped.
    pub fn new(stream: impl Stream<Item = Result<T, ReceiveError>> + Send + 'static) -> Self {
        Self { stream: SyncWrapper::new(Box::pin(stream)) }
    }

    /// Waits for the next item.
    pub async fn next(&mut self) -> Option<Result<T, ReceiveError>> {
        poll_fn(|context| self.stream.get_mut().as_mut().poll_next(context)).await
    }
}

impl<T> Stream for Incoming<T> {
    type Item = Result<T, ReceiveError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.stream.get_mut().as_mut().poll_next(context)
    }
}

impl<T> fmt::Debug for Incoming<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Incoming").finish_non_exhaustive()
    }
}

/// An error yielded by an [`Incoming`] stream. The stream continues after every variant except
/// [`Ended`](Self::Ended).
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiveError {
    /// Messages were dropped because the subscriber's buffer was full.
    #[error("slow subscriber: {lost} messages dropped")]
    Lagged {
        /// The number of messages dropped since the last one that was received.
        lost: u64,
    },
    /// The connection was lost and restored. At-most-once messages may have been missed.
    #[error("the connection was interrupted; messages may have been missed")]
    Interrupted,
    /// A message failed validation and was not passed to the subscriber.
    #[error("refused a message on {subject}: {reason}")]
    Refused {
        /// The subject of the message.
        subject: Subject,
        /// The check that failed.
        reason: RefusalReason,
    },
    /// A reply failed after [`Call::reply`](super::Call::reply) had returned, so the caller will
    /// time out. Reported on the stream of calls.
    #[error("the reply to a request on {subject} was not delivered")]
    ReplyFailed {
        /// The subject of the request.
        subject: Subject,
        /// The cause: a `Denied` error for the reply address.
        #[source]
        error: TransportError,
    },
    /// The subscription ended with this error. No more items follow.
    #[error("the subscription ended")]
    Ended(#[source] TransportError),
}

impl ReceiveError {
    /// Returns `true` if no more items follow this error.
    #[must_use]
    pub fn is_terminal(&self) -> bool {
        matches!(self, Self::Ended(_))
    }
}

/// The reason for a [`ReceiveError::Refused`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RefusalReason {
    /// The request has no reply address.
    #[error("missing reply address")]
    MissingReply,
    /// The request's reply address is not an inbox subject that this responder is allowed to reply
    /// to (protocol §4).
    #[error("the reply address is not an inbox that names this responder")]
    ForeignReply,
    /// The message's subject does not match the subscription (protocol §4, §7).
    #[error("the subject does not match the subscription")]
    UnexpectedSubject,
    /// The delivery's acknowledgement address does not belong to this consumer (protocol §4).
    #[error("the acknowledgement address does not belong to this consumer")]
    ForeignAck,
    /// The message lacks the AMQP `user_id` property, which authenticates the sender (protocol §7).
    #[error(
        "missing `user_id`, so the sender cannot be verified; if it is a legacy module, mark it as \
         `legacy` in the mesh file or in this credential"
    )]
    MissingUserId,
    /// The AMQP `user_id` property names an account that may not send this message (protocol §7).
    #[error("`user_id` names an account that may not send on this subject")]
    WrongUserId,
    /// The message has an invalid header or subject.
    #[error("malformed header or subject")]
    Malformed,
}
