use std::convert::identity;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::{fmt, iter, vec};

use futures_core::Stream;
use sync_wrapper::SyncWrapper;

use super::TransportError;
use crate::subject::Subject;

/// A stream of messages, deliveries or calls, interleaved with subscription errors.
///
/// The stream ends without an error only if the application drained it or closed the connection. In
/// all other cases, the last item is [`ReceiveError::Ended`].
///
/// Dropping the stream unsubscribes and releases the buffered items. Items that were already
/// returned are unaffected. To stop a subscription without losing messages, [`drain`](Self::drain) it.
pub struct Incoming<T> {
    // The stream is polled only through `&mut`, so `SyncWrapper` can make this type `Sync`.
    source: SyncWrapper<Box<dyn Source<T>>>,
}

impl<T: Send + 'static> Incoming<T> {
    /// Wraps an adapter's stream, which must unsubscribe when it is dropped.
    ///
    /// [`drain`](Self::drain) takes the items that are ready and drops the stream. A subscription
    /// that can have messages in transit needs [`with_drain`](Self::with_drain) instead.
    pub fn new(stream: impl Stream<Item = Result<T, ReceiveError>> + Send + 'static) -> Self {
        let stream: Pin<Box<dyn Stream<Item = _> + Send>> = Box::pin(stream);
        Self::with_drain(stream, ReadyItems::take_from)
    }

    /// Like [`new`](Self::new), with the adapter's own implementation of [`drain`](Self::drain).
    /// That function starts to unsubscribe, and returns a stream that ends after the last message
    /// that the broker has sent.
    pub fn with_drain<S, R>(stream: S, drain: impl FnOnce(S) -> R + Send + 'static) -> Self
    where
        S: Stream<Item = Result<T, ReceiveError>> + Send + Unpin + 'static,
        R: Stream<Item = Result<T, ReceiveError>> + Send + Unpin + 'static,
    {
        Self { source: SyncWrapper::new(Box::new(Drainable { stream, drain })) }
    }
}

impl<T> Incoming<T> {
    /// Unsubscribes, and returns a stream of the messages that are buffered or still in transit.
    ///
    /// A member of a queue group should read that stream to its end before it shuts down, because
    /// the broker has given those messages to no other member. This is for a
    /// [`Subscription`](super::Subscription); calls have [`Requests::drain`](super::Requests::drain).
    ///
    /// ```
    /// # async fn run(subscription: mesh_core::port::Subscription) {
    /// let mut remaining = subscription.drain();
    /// while let Some(message) = remaining.next().await {
    ///     println!("{message:?}");
    /// }
    /// # }
    /// ```
    #[must_use = "dropping the stream discards the remaining messages"]
    pub fn drain(self) -> Self {
        Self { source: SyncWrapper::new(self.source.into_inner().drain()) }
    }

    /// Waits for the next item.
    pub async fn next(&mut self) -> Option<Result<T, ReceiveError>> {
        poll_fn(|context| self.source.get_mut().poll(context)).await
    }
}

impl<T> Stream for Incoming<T> {
    type Item = Result<T, ReceiveError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.source.get_mut().poll(context)
    }
}

impl<T> fmt::Debug for Incoming<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Incoming").finish_non_exhaustive()
    }
}

/// An adapter's stream, with its type erased.
trait Source<T>: Send {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<T, ReceiveError>>>;

    fn drain(self: Box<Self>) -> Box<dyn Source<T>>;
}

struct Drainable<S, F> {
    stream: S,
    drain: F,
}

impl<T, S, F, R> Source<T> for Drainable<S, F>
where
    S: Stream<Item = Result<T, ReceiveError>> + Send + Unpin,
    F: FnOnce(S) -> R + Send,
    R: Stream<Item = Result<T, ReceiveError>> + Send + Unpin + 'static,
{
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<T, ReceiveError>>> {
        Pin::new(&mut self.stream).poll_next(context)
    }

    fn drain(self: Box<Self>) -> Box<dyn Source<T>> {
        // Draining a second time changes nothing.
        Box::new(Drainable { stream: (self.drain)(self.stream), drain: identity::<R> })
    }
}

/// The items that a stream had ready before it was dropped.
struct ReadyItems<I>(vec::IntoIter<I>);

impl<I> ReadyItems<I> {
    fn take_from(mut stream: impl Stream<Item = I> + Unpin) -> Self {
        let mut context = Context::from_waker(Waker::noop());
        let next = || match Pin::new(&mut stream).poll_next(&mut context) {
            Poll::Ready(item) => item,
            Poll::Pending => None,
        };
        Self(Vec::from_iter(iter::from_fn(next)).into_iter())
    }
}

impl<I> Unpin for ReadyItems<I> {}

impl<I> Stream for ReadyItems<I> {
    type Item = I;

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<I>> {
        Poll::Ready(self.0.next())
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
