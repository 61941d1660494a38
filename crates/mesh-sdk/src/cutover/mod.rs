//! A connection that moves from one broker to another while it is in use.

#[cfg(test)]
mod conformance_tests;
mod merge;
mod ports;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::port::{
    Capabilities, Capability, Connection, ConnectionState, ErrorKind, Operation, TransportError,
    timeout,
};
use mesh_transport_util::{InFlight, closed_error};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::coop::unconstrained;

/// How long a removed broker is still served, because other processes remove it a little later.
const SERVE_GRACE: Duration = Duration::from_secs(3);
/// How long a removed broker then stays connected for unfinished calls and deliveries.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A [`Connection`] decorator that moves from a source broker to a target broker without a restart.
///
/// The decorator uses only the source until it is [armed](Self::arm). It then uses both brokers, and
/// their permissions decide where events go:
///
/// | Operation | While armed |
/// |---|---|
/// | `append` | Uses the source. After a denial, uses the target until the source has a new session. |
/// | `publish` | Uses the same broker as `append`. Heartbeats go to both. |
/// | `consume`, `serve`, `subscribe` | Receives from both, and fails only if both fail. |
/// | `request` | Uses the target, or the source if the target is disconnected or has no responder. |
///
/// The connection has the source's name, limits, capabilities and deduplication store, and no
/// administration port. Its state is that of the broker to which it appends, so that an outage of
/// the idle broker does not make every service unready. Clones share one connection.
///
/// ```
/// use mesh_core::port::{Connection, TransportError};
/// use mesh_sdk::CutoverConnection;
///
/// # async fn run(rabbitmq: Connection, nats: Connection) -> Result<(), TransportError> {
/// let cutover = CutoverConnection::new(rabbitmq);
/// let connection = cutover.connection(); // for the service
/// cutover.arm(nats)?;
/// // Once every consumer has been handed over:
/// cutover.finish().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct CutoverConnection(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Provides the principal and the clock, also after it has been closed.
    source: Connection,
    capabilities: Capabilities,
    state: Mutex<State>,
    /// A `watch` channel would wake tasks in random order, which makes simulations irreproducible.
    changed: Arc<Notify>,
}

#[derive(Debug)]
struct State {
    route: Route,
    /// Brokers that have left the route and are not closed yet.
    removed: Vec<Arc<Side>>,
    expects_target: bool,
    error: Option<TransportError>,
    closed: bool,
}

/// The brokers in use.
#[derive(Debug, Clone)]
enum Route {
    Source(Arc<Side>),
    Both { source: Arc<Side>, target: Arc<Side> },
    Target(Arc<Side>),
}

/// The connection to one of the two brokers.
#[derive(Debug)]
struct Side {
    connection: Connection,
    is_source: bool,
    /// The operations, subscriptions, calls and deliveries that use the connection.
    in_flight: Arc<InFlight>,
    /// On a target, the source session that denied an append which this target then confirmed.
    denied_session: Mutex<Option<u64>>,
    is_removed: AtomicBool,
    /// Set [`SERVE_GRACE`] after the removal.
    is_draining: AtomicBool,
}

impl CutoverConnection {
    /// Wraps the connection to the broker that the mesh uses now.
    #[must_use]
    pub fn new(source: Connection) -> Self {
        let declared = source.transport().capabilities();
        // Each call states whether its own broker scopes replies.
        let common = declared.iter().filter(|capability| *capability != Capability::ScopedReplies);
        let capabilities = Capabilities::new(*declared.limits(), common);
        let state = Mutex::new(State {
            route: Route::Source(Side::new(source.clone(), true)),
            removed: Vec::new(),
            expects_target: false,
            error: None,
            closed: false,
        });
        Self(Arc::new(Shared { source, capabilities, state, changed: Arc::default() }))
    }

    /// Returns the connection for the application. Closing it closes both brokers' connections.
    #[must_use]
    pub fn connection(&self) -> Connection {
        let (source, ports) = (&self.0.source, Arc::new(ports::Ports(Arc::clone(&self.0))));
        let (principal, clock) = (source.principal().clone(), Arc::clone(source.clock()));
        let mut connection = Connection::new(principal, clock, ports.clone())
            .with_system(source.system())
            .with_streams(ports.clone())
            .with_requests(ports);
        if let Some(store) = source.dedup_store() {
            connection = connection.with_dedup_store(Arc::clone(store));
        }
        connection
    }

    /// Starts using `target` as well as the source. Open subscriptions extend to it. The target
    /// must support the capabilities of the source.
    ///
    /// # Errors
    /// `Invalid` if `target` belongs to another principal, `Conflict` if there is a target already,
    /// or `Closed`.
    pub fn arm(&self, target: Connection) -> Result<(), TransportError> {
        let error = |kind| TransportError::new(kind, Operation::Connect);
        let (found, expected) = (target.principal(), self.0.source.principal());
        if found != expected {
            let detail = format!("the target is for {found}, not {expected}");
            return Err(error(ErrorKind::Invalid).with_detail(detail));
        }
        self.0.update(|state| match &state.route {
            _ if state.closed => Err(closed_error(Operation::Connect)),
            Route::Source(source) => {
                let (source, target) = (Arc::clone(source), Side::new(target, false));
                state.route = Route::Both { source, target };
                Ok(())
            }
            _ => Err(error(ErrorKind::Conflict).with_detail("the connection has a target already")),
        })
    }

    /// Returns to the source alone, and closes the target like [`finish`](Self::finish) closes the
    /// source. The connection can be armed again at once. Does nothing unless armed.
    pub async fn disarm(&self) {
        self.remove(|source, target| (Route::Source(source), target)).await;
    }

    /// Uses only the target from now on. Does nothing unless armed.
    ///
    /// Sending to the source stops at once, but its calls are served for another 3 s. The source is
    /// closed when its calls and deliveries have finished, or after a further 30 s. Once polled,
    /// this completes even if the future is dropped.
    pub async fn finish(&self) {
        self.remove(|source, target| (Route::Target(target), source)).await;
    }

    /// Sets whether a target exists that may not be connected yet. A denial by the source then
    /// makes `append` fail with a retryable error, and `consume` wait. Default: `false`.
    pub fn expect_target(&self, expected: bool) {
        if std::mem::replace(&mut self.0.state.lock().expects_target, expected) != expected {
            self.0.changed.notify_waiters();
        }
    }

    /// Sets the [error that health reports](mesh_core::port::CutoverState::error).
    pub fn set_error(&self, error: Option<TransportError>) {
        self.0.state.lock().error = error;
    }

    /// Returns `false` if the connection is closed, or if this value is the only reference to it.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1 && !self.0.state.lock().closed
    }

    /// Removes one broker. `split` returns the new route and the removed side.
    async fn remove(&self, split: impl FnOnce(Arc<Side>, Arc<Side>) -> (Route, Arc<Side>) + Send) {
        let removed = self.0.update(|state| {
            let Route::Both { source, target } = state.route.clone() else { return None };
            let (route, side) = split(source, target);
            side.is_removed.store(true, Ordering::SeqCst);
            state.route = route;
            state.removed.push(Arc::clone(&side));
            Some(side)
        });
        let Some(side) = removed else { return };
        let shared = Arc::clone(&self.0);
        let closing = tokio::spawn(async move {
            let clock = shared.source.clock();
            clock.sleep(SERVE_GRACE).await;
            shared.update(|_| side.is_draining.store(true, Ordering::SeqCst));
            timeout(&**clock, DRAIN_TIMEOUT, side.in_flight.wait_until_idle()).await;
            side.connection.transport().close(CLOSE_TIMEOUT).await;
            shared.state.lock().removed.retain(|other| !Arc::ptr_eq(other, &side));
        });
        // The task fails only if its runtime shuts down, which also closes the connection.
        let _ = closing.await;
    }
}

impl Shared {
    fn route(&self) -> Route {
        self.state.lock().route.clone()
    }

    /// Returns whether a denial by the source can mean that the mesh has moved to the target.
    fn may_be_fenced(&self) -> bool {
        let state = self.state.lock();
        !matches!(state.route, Route::Source(_)) || state.expects_target && !state.closed
    }

    /// Changes the state and wakes the subscriptions.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_waiters();
        result
    }
}

impl Route {
    /// Returns the sides, source first.
    fn sides(&self) -> Vec<Arc<Side>> {
        match self.clone() {
            Self::Source(side) | Self::Target(side) => vec![side],
            Self::Both { source, target } => vec![source, target],
        }
    }

    /// Returns the side to which a message is sent first.
    fn publisher(&self) -> Arc<Side> {
        Arc::clone(match self {
            Self::Source(side) | Self::Target(side) => side,
            Self::Both { source, target } => {
                let session = source.connection.transport().session();
                if *target.denied_session.lock() == Some(session) { target } else { source }
            }
        })
    }
}

impl Side {
    fn new(connection: Connection, is_source: bool) -> Arc<Self> {
        Arc::new(Self {
            connection,
            is_source,
            in_flight: Arc::default(),
            denied_session: Mutex::default(),
            is_removed: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
        })
    }

    fn has(&self, capability: Capability) -> bool {
        self.connection.transport().capabilities().has(capability)
    }

    fn state(&self) -> ConnectionState {
        let mut states = self.connection.transport().states();
        unconstrained(states.next()).now_or_never().flatten().unwrap_or(ConnectionState::Connecting)
    }

    fn is_disconnected(&self) -> bool {
        matches!(self.state(), ConnectionState::Disconnected(_) | ConnectionState::Closed)
    }
}
