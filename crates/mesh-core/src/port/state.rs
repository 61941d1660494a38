use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use sync_wrapper::SyncWrapper;

use super::TransportError;

/// The state of a connection.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum ConnectionState {
    /// Connecting or reconnecting to the broker.
    Connecting,
    /// Connected, with all subscriptions active.
    Connected,
    /// The connection was lost with this error. The transport reconnects unless `Closed` follows.
    Disconnected(TransportError),
    /// The connection was closed. This is the final state.
    Closed,
}

impl ConnectionState {
    /// Returns `true` if the state is [`Connected`](Self::Connected).
    #[must_use]
    pub fn is_connected(&self) -> bool {
        matches!(self, Self::Connected)
    }
}

/// The state of a connection that can move from a source broker to a target broker.
#[derive(Debug, Clone)]
pub struct CutoverState {
    /// The state of the connection to the source, or `None` once the cutover has finished.
    pub source: Option<ConnectionState>,
    /// The state of the connection to the target, or `None` until the connection is armed.
    pub target: Option<ConnectionState>,
    /// Whether the next event goes straight to the target.
    pub publishes_to_target: bool,
    /// Why the connection does not follow its credential files, such as an invalid file or an
    /// unreachable target.
    pub error: Option<TransportError>,
}

/// A stream of connection states, starting with the current one. A slow receiver skips to the
/// latest state.
pub struct ConnectionStates {
    stream: SyncWrapper<Pin<Box<dyn Stream<Item = ConnectionState> + Send>>>,
    closed: bool,
}

impl ConnectionStates {
    /// Wraps an adapter's stream, which must yield the current state and then each change. The
    /// wrapper ends after `Closed`.
    pub fn new(stream: impl Stream<Item = ConnectionState> + Send + 'static) -> Self {
        Self { stream: SyncWrapper::new(Box::pin(stream)), closed: false }
    }

    /// Returns the current state on the first call and waits for a change on later calls. Returns
    /// `None` after `Closed`.
    pub async fn next(&mut self) -> Option<ConnectionState> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for ConnectionStates {
    type Item = ConnectionState;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.closed {
            return Poll::Ready(None);
        }
        let state = ready!(self.stream.get_mut().as_mut().poll_next(context));
        self.closed = matches!(state, None | Some(ConnectionState::Closed));
        Poll::Ready(state)
    }
}

impl fmt::Debug for ConnectionStates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionStates").finish_non_exhaustive()
    }
}

/// The outcome of the work that was in flight when a connection was closed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CloseReport {
    /// The number of queued messages that reached the broker during the close.
    pub flushed: u64,
    /// The number of deliveries and calls that were released without being processed.
    pub released: u64,
    /// The number of queued messages that did not reach the broker before the timeout.
    pub lost: u64,
}
