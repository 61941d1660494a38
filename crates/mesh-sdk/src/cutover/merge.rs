//! Merges one subscription on each broker into a single stream.

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _};
use mesh_core::port::{ErrorKind, Incoming, Operation, ReceiveError, TransportError};
use mesh_core::time::Backoff;
use mesh_transport_util::{InFlight, InFlightGuard, closed_error};
use tokio::sync::futures::OwnedNotified;
use tokio::task::coop::has_budget_remaining;

use super::{Shared, Side};

/// Delays between attempts to subscribe on one broker while the other is in use.
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(250), max: Duration::from_secs(5) };

type Opening<T> = BoxFuture<'static, Result<Incoming<T>, TransportError>>;
type Open<T> = dyn Fn(Arc<Side>, bool) -> Opening<T> + Send + Sync;

/// Subscribes with `open` on each current and future side. Its second argument is `true` until it
/// has succeeded on that side.
pub(super) async fn merge<T: Send + 'static, F>(
    shared: &Arc<Shared>,
    operation: Operation,
    open: impl Fn(Arc<Side>, bool) -> F + Send + Sync + 'static,
) -> Result<Incoming<T>, TransportError>
where
    F: Future<Output = Result<Incoming<T>, TransportError>> + Send + 'static,
{
    let mut merged = Merged {
        changed: Box::pin(Arc::clone(&shared.changed).notified_owned()),
        shared: Arc::clone(shared),
        operation,
        open: Box::new(move |side, is_first| open(side, is_first).boxed()),
        readers: Vec::new(),
        has_ended: false,
    };
    merged.follow_route();
    poll_fn(|context| merged.poll_started(context)).await?;
    Ok(Incoming::new(merged))
}

struct Merged<T> {
    shared: Arc<Shared>,
    changed: Pin<Box<OwnedNotified>>,
    operation: Operation,
    open: Box<Open<T>>,
    /// In the order in which they are polled. For deliveries, the source stays first.
    readers: Vec<Reader<T>>,
    has_ended: bool,
}

/// The subscription on one side.
struct Reader<T> {
    side: Arc<Side>,
    state: ReaderState<T>,
    /// The latest failure, until the subscription is open again.
    error: Option<TransportError>,
    attempt: u32,
    is_first: bool,
    _guard: InFlightGuard<Arc<InFlight>>,
}

enum ReaderState<T> {
    /// The delay before the next attempt.
    Waiting(BoxFuture<'static, ()>),
    Opening(Opening<T>),
    Open(Incoming<T>),
}

impl<T> Reader<T> {
    /// Is ready when an attempt to subscribe ends.
    fn poll_opened(
        &mut self,
        open: &Open<T>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Incoming<T>, TransportError>> {
        if let ReaderState::Waiting(delay) = &mut self.state {
            ready!(delay.poll_unpin(context));
            self.state = ReaderState::Opening(open(Arc::clone(&self.side), self.is_first));
        }
        let ReaderState::Opening(opening) = &mut self.state else { return Poll::Pending };
        opening.poll_unpin(context)
    }

    fn is_open(&self) -> bool {
        matches!(self.state, ReaderState::Open(_))
    }

    fn is_removed(&self) -> bool {
        self.side.is_removed.load(Ordering::SeqCst)
    }
}

impl<T: Send + 'static> Merged<T> {
    /// Adds a reader for each new side, and retries failed readers at once, because their errors
    /// may be outdated.
    fn follow_route(&mut self) {
        for reader in &mut self.readers {
            if reader.error.take().is_some() {
                let mut opening = (self.open)(Arc::clone(&reader.side), reader.is_first);
                // A running attempt must finish. If it were cancelled, the broker could requeue its
                // deliveries after it has sent later ones to the new subscription.
                if let ReaderState::Opening(running) = &mut reader.state {
                    let running = std::mem::replace(running, pending().boxed());
                    opening = running.or_else(|_| opening).boxed();
                }
                (reader.state, reader.attempt) = (ReaderState::Opening(opening), 0);
            }
        }
        for side in self.shared.route().sides() {
            if !self.readers.iter().any(|reader| Arc::ptr_eq(&reader.side, &side)) {
                self.readers.push(Reader {
                    state: ReaderState::Opening((self.open)(Arc::clone(&side), true)),
                    error: None,
                    attempt: 0,
                    is_first: true,
                    _guard: side.in_flight.begin_owned(),
                    side,
                });
            }
        }
    }

    /// Follows changes of the route and advances the readers that are not open.
    fn poll_readers(&mut self, context: &mut Context<'_>) {
        while self.changed.poll_unpin(context).is_ready() {
            self.changed.set(Arc::clone(&self.shared.changed).notified_owned());
            self.follow_route();
        }
        self.readers.retain(|reader| reader.is_open() || !reader.is_removed());
        for index in 0..self.readers.len() {
            while let Poll::Ready(result) = self.readers[index].poll_opened(&*self.open, context) {
                match result {
                    Ok(incoming) => {
                        let reader = &mut self.readers[index];
                        reader.state = ReaderState::Open(incoming);
                        (reader.error, reader.attempt, reader.is_first) = (None, 0, false);
                    }
                    Err(error) => self.retry(index, &error),
                }
            }
        }
    }

    /// Is ready when each broker has responded. One that is disconnected does not delay the other.
    fn poll_started(&mut self, context: &mut Context<'_>) -> Poll<Result<(), TransportError>> {
        self.poll_readers(context);
        if let Some(error) = self.failure() {
            return Poll::Ready(Err(error));
        }
        let is_usable = self.readers.iter().any(|r| r.is_open() || self.is_handed_over(r));
        let mut waiting = self.readers.iter().filter(|r| !r.is_open() && r.error.is_none());
        if is_usable && waiting.all(|reader| reader.side.is_disconnected()) {
            return Poll::Ready(Ok(()));
        }
        Poll::Pending
    }

    /// Records a failure and schedules the next attempt.
    fn retry(&mut self, index: usize, error: &TransportError) {
        let reader = &mut self.readers[index];
        let is_new = reader.error.as_ref().is_none_or(|last| last.kind() != error.kind());
        let clock = Arc::clone(self.shared.source.clock());
        let delay = BACKOFF.max_delay(reader.attempt);
        reader.state = ReaderState::Waiting(Box::pin(async move { clock.sleep(delay).await }));
        (reader.error, reader.attempt) = (Some(error.clone()), reader.attempt.saturating_add(1));
        let reader = &self.readers[index];
        let is_expected = error.kind() == ErrorKind::Closed || self.is_handed_over(reader);
        if is_new && !is_expected && self.failure().is_none() {
            let system = reader.side.connection.system();
            tracing::warn!(system, %error, "subscription lost on one broker; retrying");
        }
    }

    /// Returns whether the source denies a consumer that may have moved to the target.
    fn is_handed_over(&self, reader: &Reader<T>) -> bool {
        self.operation == Operation::Consume
            && reader.side.is_source
            && reader.error.as_ref().is_some_and(|error| error.kind() == ErrorKind::Denied)
            && self.shared.may_be_fenced()
    }

    /// Returns the error that ends the stream, if the reader on every side has failed.
    fn failure(&self) -> Option<TransportError> {
        let mut readers = self.readers.iter().filter(|reader| !reader.is_removed());
        if readers.clone().any(|reader| reader.error.is_none()) {
            return None;
        }
        readers.find(|reader| !self.is_handed_over(reader))?.error.clone()
    }
}

impl<T: Send + 'static> Stream for Merged<T> {
    type Item = Result<T, ReceiveError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        'restart: while !this.has_ended {
            this.poll_readers(context);
            if let Some(error) = this.failure() {
                this.has_ended = true;
                this.readers.clear();
                let is_closed =
                    error.kind() == ErrorKind::Closed && this.shared.state.lock().closed;
                return Poll::Ready((!is_closed).then_some(Err(ReceiveError::Ended(error))));
            }
            for index in 0..this.readers.len() {
                let reader = &mut this.readers[index];
                let is_draining = match this.operation {
                    Operation::Serve => reader.side.is_draining.load(Ordering::SeqCst),
                    _ => reader.is_removed(),
                };
                let ReaderState::Open(incoming) = &mut reader.state else { continue };
                match incoming.poll_next_unpin(context) {
                    // Without a task budget, `Pending` does not show that the buffer is empty.
                    Poll::Pending if is_draining && has_budget_remaining() => {
                        this.readers.remove(index);
                    }
                    Poll::Pending => continue,
                    Poll::Ready(None) => this.retry(index, &closed_error(this.operation)),
                    Poll::Ready(Some(Err(ReceiveError::Ended(error)))) => this.retry(index, &error),
                    Poll::Ready(item) => {
                        // Only deliveries have an order across brokers. Other items take turns.
                        if this.operation != Operation::Consume {
                            this.readers.rotate_left(index + 1);
                        }
                        return Poll::Ready(item);
                    }
                }
                continue 'restart;
            }
            return Poll::Pending;
        }
        Poll::Ready(None)
    }
}
