//! Merges one subscription on each broker into a single stream.
//!
//! The application subscribes once, and its stream must continue while a cutover adds and removes
//! brokers, or while one of them is down. Each broker in the route therefore has its own [`Reader`]:
//!
//! ```text
//!            delay and gate            subscribed
//!   Waiting ───────────────▶ Opening ─────────────▶ Open
//!      ▲                        │                    │
//!      └──────── failed ────────┴────── ended ───────┘
//! ```
//!
//! A reader waits for its retry delay and, if it reads events, until the fence and the gate allow it to
//! subscribe. A reader that fails keeps its error and tries again. The merged stream ends only when
//! every reader has an error. A denial by the fence is an expected part of a cutover, so at least one
//! of the errors must have another cause.
//!
//! The reader of a removed broker yields what it has buffered, and is then dropped.

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::SelectAll;
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _};
use mesh_core::port::{ErrorKind, Incoming, Operation, ReceiveError, TransportError};
use mesh_core::time::Backoff;
use mesh_transport_util::{InFlight, InFlightGuard, closed_error};
use tokio::sync::futures::OwnedNotified;
use tokio::task::coop::has_budget_remaining;

use super::events::Events;
use super::{Shared, Side};

/// Delays between attempts to subscribe on one broker while the other is in use.
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(250), max: Duration::from_secs(5) };

type Opening<T> = BoxFuture<'static, Result<Incoming<T>, TransportError>>;
type Open<T> = dyn Fn(Arc<Side>, History) -> Opening<T> + Send + Sync;

/// Whether a subscription has been open on a side before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum History {
    NeverOpened,
    Opened,
}

/// Subscribes with `open` on each current and future side. `events` can delay each attempt.
pub(super) async fn merge<T: Send + 'static, F>(
    shared: &Arc<Shared>,
    operation: Operation,
    events: Option<Arc<Events>>,
    open: impl Fn(Arc<Side>, History) -> F + Send + Sync + 'static,
) -> Result<Incoming<T>, TransportError>
where
    F: Future<Output = Result<Incoming<T>, TransportError>> + Send + 'static,
{
    let mut merged = Merged {
        changed: Box::pin(Arc::clone(&shared.changed).notified_owned()),
        shared: Arc::clone(shared),
        operation,
        events,
        open: Box::new(move |side, history| open(side, history).boxed()),
        readers: Vec::new(),
        has_ended: false,
    };
    merged.follow_route();
    poll_fn(|context| merged.poll_started(context)).await?;
    Ok(Incoming::with_drain(merged, Merged::drain))
}

struct Merged<T> {
    shared: Arc<Shared>,
    changed: Pin<Box<OwnedNotified>>,
    operation: Operation,
    events: Option<Arc<Events>>,
    open: Box<Open<T>>,
    /// In the order in which they are polled.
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
    history: History,
    _guard: InFlightGuard<Arc<InFlight>>,
}

enum ReaderState<T> {
    /// The delay before the next attempt, and the wait for the gate.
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
            self.state = ReaderState::Opening(open(Arc::clone(&self.side), self.history));
        }
        let ReaderState::Opening(opening) = &mut self.state else { return Poll::Pending };
        opening.poll_unpin(context)
    }

    fn is_open(&self) -> bool {
        matches!(self.state, ReaderState::Open(_))
    }

    /// Returns whether a connected broker has yet to respond to the first attempt.
    fn is_opening(&self) -> bool {
        matches!(self.state, ReaderState::Opening(_))
            && self.error.is_none()
            && !self.side.is_disconnected()
    }

    fn is_removed(&self) -> bool {
        self.side.is_removed.load(Ordering::SeqCst)
    }
}

impl<T: Send + 'static> Merged<T> {
    /// Drains the subscription on each side, and opens no new ones.
    fn drain(self) -> SelectAll<Incoming<T>> {
        let drain = |reader: Reader<T>| match reader.state {
            ReaderState::Open(incoming) => Some(incoming.drain()),
            ReaderState::Waiting(_) | ReaderState::Opening(_) => None,
        };
        self.readers.into_iter().filter_map(drain).collect()
    }

    /// Adds a reader for each new side, and retries failed readers at once, because their errors
    /// may be outdated.
    fn follow_route(&mut self) {
        for index in 0..self.readers.len() {
            if self.readers[index].error.is_some() {
                self.retry_now(index);
            }
        }
        for side in self.shared.route().sides() {
            if !self.readers.iter().any(|reader| Arc::ptr_eq(&reader.side, &side)) {
                self.readers.push(Reader {
                    state: ReaderState::Waiting(self.wait(&side, Duration::ZERO)),
                    error: None,
                    attempt: 0,
                    history: History::NeverOpened,
                    _guard: side.in_flight.begin_owned(),
                    side,
                });
            }
        }
    }

    /// Makes a failed reader try again without its backoff.
    fn retry_now(&mut self, index: usize) {
        let wait = self.wait(&self.readers[index].side, Duration::ZERO);
        let is_handed_over = self.is_handed_over(&self.readers[index]);
        let reader = &mut self.readers[index];
        reader.attempt = 0;
        // A running attempt must finish. If it were cancelled, the broker could requeue its
        // deliveries after it has sent later ones to the new subscription.
        reader.state = if let ReaderState::Opening(running) = &mut reader.state {
            let running = std::mem::replace(running, pending().boxed());
            let next = (self.open)(Arc::clone(&reader.side), reader.history);
            ReaderState::Opening(running.or_else(|_| wait.then(|()| next)).boxed())
        } else {
            ReaderState::Waiting(wait)
        };
        // A denial by the fence is kept, because it is what marks the reader as handed over.
        if !is_handed_over {
            reader.error = None;
        }
    }

    /// Returns the wait before an attempt to subscribe on `side`.
    fn wait(&self, side: &Arc<Side>, delay: Duration) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.shared);
        let side = Arc::clone(side);
        let events = self.events.clone();
        Box::pin(async move {
            if !delay.is_zero() {
                shared.clock().sleep(delay).await;
            }
            if let Some(events) = events {
                events.wait_for_turn(side.kind).await;
            }
        })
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
                        reader.error = None;
                        reader.attempt = 0;
                        reader.history = History::Opened;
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
        // A module starts even if it has to wait for a broker, and its health then says so.
        let gate = self.events.as_ref().and_then(|events| events.gate.as_ref());
        let is_source_lost = self.shared.source.is_disconnected() && self.shared.target().is_some();
        let is_waiting = is_source_lost || gate.is_some_and(|gate| gate.error().is_some());
        let has_result = |reader: &Reader<T>| reader.is_open() || self.is_handed_over(reader);
        let is_usable = is_waiting || self.readers.iter().any(has_result);
        if is_usable && !self.readers.iter().any(Reader::is_opening) {
            return Poll::Ready(Ok(()));
        }
        Poll::Pending
    }

    /// Records a failure and schedules the next attempt.
    fn retry(&mut self, index: usize, error: &TransportError) {
        let reader = &self.readers[index];
        let is_new = reader.error.as_ref().is_none_or(|last| last.kind() != error.kind());
        let wait = self.wait(&reader.side, BACKOFF.max_delay(reader.attempt));
        let reader = &mut self.readers[index];
        reader.state = ReaderState::Waiting(wait);
        reader.attempt = reader.attempt.saturating_add(1);
        // With `Conflict`, the gate has unsubscribed, which is no failure.
        reader.error = (error.kind() != ErrorKind::Conflict).then(|| error.clone());

        // If the stream ends, its consumer reports the error instead.
        let reader = &self.readers[index];
        let is_expected = matches!(error.kind(), ErrorKind::Closed | ErrorKind::Conflict)
            || self.is_handed_over(reader);
        if is_new && !is_expected && self.failure().is_none() {
            let system = reader.side.connection.system();
            tracing::warn!(system, %error, "subscription lost on one broker; retrying");
        }
    }

    /// Returns whether the source denies a consumer that may have moved to the target.
    fn is_handed_over(&self, reader: &Reader<T>) -> bool {
        self.operation == Operation::Consume
            && reader.side.is_source()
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

    /// Polls the open readers in order, until one has an item or changes its state.
    fn poll_open_readers(&mut self, context: &mut Context<'_>) -> Poll<Progress<T>> {
        // The broker that is being drained comes first. A module that cannot keep up with its new
        // events would otherwise never read it.
        if self.operation == Operation::Consume && self.readers.len() > 1 {
            let prefers_target = self.shared.prefers_target();
            self.readers.sort_by_key(|reader| reader.side.is_source() != prefers_target);
        }
        for index in 0..self.readers.len() {
            let reader = &mut self.readers[index];
            let is_draining = match self.operation {
                Operation::Serve => reader.side.is_draining.load(Ordering::SeqCst),
                _ => reader.is_removed(),
            };
            let ReaderState::Open(incoming) = &mut reader.state else { continue };
            match incoming.poll_next_unpin(context) {
                // Without a task budget, `Pending` does not show that the buffer is empty.
                Poll::Pending if is_draining && has_budget_remaining() => {
                    self.readers.remove(index);
                }
                Poll::Pending => continue,
                Poll::Ready(None) => self.retry(index, &closed_error(self.operation)),
                Poll::Ready(Some(Err(ReceiveError::Ended(error)))) => self.retry(index, &error),
                // The orchestrator closes the idle connections to the source.
                Poll::Ready(Some(Err(ReceiveError::Interrupted)))
                    if reader.side.is_source() && !self.shared.in_use().is_source() => {}
                Poll::Ready(Some(item)) => {
                    // Only deliveries have an order across brokers. Other items take turns.
                    if self.operation != Operation::Consume {
                        self.readers.rotate_left(index + 1);
                    }
                    return Poll::Ready(Progress::Item(item));
                }
            }
            return Poll::Ready(Progress::PollAgain);
        }
        Poll::Pending
    }
}

enum Progress<T> {
    Item(Result<T, ReceiveError>),
    /// A reader has failed, been dropped or skipped an item.
    PollAgain,
}

impl<T: Send + 'static> Stream for Merged<T> {
    type Item = Result<T, ReceiveError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        while !this.has_ended {
            this.poll_readers(context);
            if let Some(error) = this.failure() {
                this.has_ended = true;
                this.readers.clear();
                // A stream that the application has closed ends without an error.
                let is_closed =
                    error.kind() == ErrorKind::Closed && this.shared.state.lock().closed;
                return Poll::Ready((!is_closed).then_some(Err(ReceiveError::Ended(error))));
            }
            if let Progress::Item(item) = ready!(this.poll_open_readers(context)) {
                return Poll::Ready(Some(item));
            }
        }
        Poll::Ready(None)
    }
}
