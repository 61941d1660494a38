//! A connection that moves from one broker to another while it is in use (protocol §9).
//!
//! A cutover moves a running mesh from the *source* (RabbitMQ) to the *target* (NATS). It copies no
//! backlog. Instead, each process connects to both brokers, the publishers change over together, and
//! the consumers finish what is left on the source. The *orchestrator*, which `mesh cutover` runs,
//! directs this. This module is the part that runs in each process.
//!
//! The [`Route`] says which brokers are in use, and changes only through these calls:
//!
//! ```text
//!            arm            finish
//!   Source ───────▶ Both ───────────▶ Target
//!      ▲             │
//!      └── disarm ───┘
//! ```
//!
//! In `Both`, the process is *armed*, and the orchestrator controls its traffic in three ways:
//!
//! - The *marker* is a consumer on the target that matches no event. While it exists, the process
//!   sends its events and calls to the target. A rollback deletes it.
//! - The *fence* withdraws the process's permissions on the source, so that the source stays empty.
//!   Appends are denied after the marker is created, and reading is denied once the module's queue is
//!   drained. A rollback restores both permissions. The source may close the process's connections on
//!   each such change, so the orchestrator makes it while they are idle.
//! - The *phase* arrives in the `.move` file, with the credential for the target. Neither the marker
//!   nor the fence can be read from a broker that is down, so the phase tells the process whether
//!   such a broker may hold older events.
//!
//! | Module | Decides |
//! |---|---|
//! | [`marker`] | Whether the marker exists, and what to answer the orchestrator |
//! | [`append`] | Which broker stores an event |
//! | [`merge`] | How the subscriptions on two brokers become one stream |
//! | [`events`] | When a module leaves its queue, and when it returns |
//! | [`gate`] | When events may be read from each broker, so that they keep their order |
//! | [`ports`] | Which broker serves every other operation |

mod append;
#[cfg(test)]
mod conformance_tests;
mod events;
mod gate;
mod marker;
mod merge;
mod ports;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::cutover::{QueueAccess, UserPhase, takes_part};
use mesh_core::port::{
    Backlog, Capabilities, Capability, Clock, Connection, ConnectionState, ErrorKind, Operation,
    SubscriberState, TransportError, timeout,
};
use mesh_core::topology::ConsumerRef;
use mesh_transport_util::{InFlight, closed_error};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::coop::unconstrained;

use self::append::Appends;
use self::events::Events;
use self::marker::Marker;

/// How long a removed broker is still served, because other processes remove it a little later.
const SERVE_GRACE: Duration = Duration::from_secs(3);
/// How long a removed broker then stays connected for unfinished deliveries, and for calls.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const CALL_DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

const NO_TARGET: &str = "the mesh has moved to the cutover's target, which is unavailable; restore \
    it, or see `mesh cutover status`";

/// A [`Connection`] decorator that moves from a source broker to a target broker without a restart.
///
/// A service rarely needs this type: [`connect`](crate::connect) installs it on a connection to
/// RabbitMQ, and `mesh cutover` drives it through the credential files.
///
/// The decorator uses only the source until it is [armed](Self::arm). It then uses both brokers, and
/// follows the *marker*, which `mesh cutover switch` stores on the target (protocol §9):
///
/// | Operation | While armed |
/// |---|---|
/// | `append` | Uses the target if the marker exists, and otherwise the source. |
/// | `publish` | Uses the same broker as `append`. Heartbeats go to both. |
/// | `consume`, `serve`, `subscribe` | Receives from both, and fails only if both fail. An ordered consumer keeps its order, and waits for a broker that may hold older events. |
/// | `request` | Uses the same broker as `append`, or the other one if that is disconnected or has no responder. In a rollback, it returns to the source only once the fence is lifted. |
///
/// The connection has the source's name, limits, capabilities and deduplication store, and no
/// administration port. Its state is that of the broker that it prefers, so that an outage of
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
    source: Arc<Side>,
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
    /// See [`CutoverConnection::set_phase`].
    phase: Option<UserPhase>,
    /// See [`CutoverConnection::set_error`].
    error: Option<TransportError>,
    /// Why the process cannot receive the orchestrator's requests.
    request_error: Option<TransportError>,
    appends: Appends,
    /// The monotonic time before which no append starts on the source.
    paused_until: Duration,
    /// Whether the source lets this process read its event queue.
    queue: QueueAccess,
    /// How often `queue` has changed to `Denied`.
    queue_denials: u64,
    /// Whether it has done so during this cutover.
    was_denied: bool,
    /// The latest event subscription.
    events: Weak<Events>,
    /// Its consumer. Handlers can still be running after the subscription has ended.
    consumer: Option<ConsumerRef>,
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
    kind: SideKind,
    /// The subscriptions and deliveries that use the connection.
    in_flight: Arc<InFlight>,
    /// The deliveries that the application has received and not settled.
    unsettled: Arc<InFlight>,
    /// The running publishes and calls, in either direction.
    operations: Arc<InFlight>,
    /// The subscriptions for calls that the broker has confirmed.
    tools: Arc<InFlight>,
    /// Used only on a target.
    marker: Mutex<Marker>,
    is_removed: AtomicBool,
    /// Set [`SERVE_GRACE`] after the removal.
    is_draining: AtomicBool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SideKind {
    Source,
    Target,
}

impl SideKind {
    fn other(self) -> Self {
        match self {
            Self::Source => Self::Target,
            Self::Target => Self::Source,
        }
    }
}

impl CutoverConnection {
    /// Wraps the connection to the broker that the mesh uses now.
    #[must_use]
    pub fn new(source: Connection) -> Self {
        let declared = source.transport().capabilities();
        // Each call states whether its own broker scopes replies.
        let common = declared.iter().filter(|capability| *capability != Capability::ScopedReplies);
        let capabilities = Capabilities::new(*declared.limits(), common);
        let source = Side::new(source, SideKind::Source);
        let state = Mutex::new(State {
            route: Route::Source(Arc::clone(&source)),
            removed: Vec::new(),
            phase: None,
            error: None,
            request_error: None,
            appends: Appends::default(),
            paused_until: Duration::ZERO,
            queue: QueueAccess::Allowed,
            queue_denials: 0,
            was_denied: false,
            events: Weak::new(),
            consumer: None,
            closed: false,
        });
        Self(Arc::new(Shared { source, capabilities, state, changed: Arc::default() }))
    }

    /// Returns the connection for the application. Closing it closes both brokers' connections.
    #[must_use]
    pub fn connection(&self) -> Connection {
        let source = &self.0.source.connection;
        let ports = Arc::new(ports::Ports(Arc::clone(&self.0)));
        let principal = source.principal().clone();
        let clock = Arc::clone(source.clock());
        let mut connection = Connection::new(principal, clock, ports.clone())
            .with_system(source.system())
            .with_streams(ports.clone())
            .with_requests(ports);
        if let Some(broker) = source.broker() {
            connection = connection.with_broker(broker);
        }
        if let Some(store) = source.dedup_store() {
            connection = connection.with_dedup_store(Arc::clone(store));
        }
        connection
    }

    /// Starts using `target` as well as the source. Open subscriptions extend to it. The target
    /// must support the capabilities of the source. Call it in a tokio runtime.
    ///
    /// # Errors
    /// `Invalid` if `target` belongs to another principal, `Conflict` if there is a target already,
    /// or `Closed`.
    pub fn arm(&self, target: Connection) -> Result<(), TransportError> {
        let error = |kind| TransportError::new(kind, Operation::Connect);
        let found = target.principal();
        let expected = self.0.source.connection.principal();
        if found != expected {
            let detail = format!("the target is for {found}, not {expected}");
            return Err(error(ErrorKind::Invalid).with_detail(detail));
        }
        self.0.update(|state| match &state.route {
            _ if state.closed => Err(closed_error(Operation::Connect)),
            Route::Source(source) => {
                let target = Side::new(target, SideKind::Target);
                tokio::spawn(marker::follow(Arc::downgrade(&self.0), Arc::clone(&target)));
                state.route = Route::Both { source: Arc::clone(source), target };
                state.phase.get_or_insert_default();
                state.appends = Appends::default();
                Ok(())
            }
            _ => Err(error(ErrorKind::Conflict).with_detail("the connection has a target already")),
        })
    }

    /// Returns to the source alone, and closes the target like [`finish`](Self::finish) closes the
    /// source. The connection can be armed again at once. Does nothing unless armed.
    pub async fn disarm(&self) {
        self.remove(SideKind::Target).await;
    }

    /// Uses only the target from now on. Does nothing unless armed.
    ///
    /// Sending to the source stops at once, but its calls are served for another 3 s. The source is
    /// closed when its deliveries and calls have finished, which may take 30 s and one hour. Once
    /// polled, this completes even if the future is dropped.
    pub async fn finish(&self) {
        self.remove(SideKind::Source).await;
    }

    /// Sets the phase that the orchestrator has distributed with the target's credential, or `None`
    /// without such a credential. Default: `Armed` while armed, and otherwise `None`.
    ///
    /// Set it even if the target cannot be connected. If the mesh may have moved there, `append`
    /// then fails with a retryable error, and `consume` waits.
    #[doc(hidden)]
    pub fn set_phase(&self, phase: Option<UserPhase>) {
        if self.0.state.lock().phase == phase {
            return;
        }
        if phase == Some(UserPhase::Unordered) {
            tracing::warn!(
                "order is given up by `mesh cutover rollback --unordered`; new events can overtake \
                 those on the cutover's target"
            );
        }
        self.0.update(|state| state.set_phase(phase));
    }

    /// Sets the [error that health reports](mesh_core::port::CutoverState::error).
    #[doc(hidden)]
    pub fn set_error(&self, error: Option<TransportError>) {
        self.0.state.lock().error = error;
    }

    /// Returns `false` if the connection is closed, or if this value is the only reference to it.
    #[must_use]
    #[doc(hidden)]
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1 && !self.0.state.lock().closed
    }

    /// Takes one broker out of the route, and waits until its connection is closed.
    async fn remove(&self, kind: SideKind) {
        let removed = self.0.update(|state| {
            let Route::Both { source, target } = state.route.clone() else { return None };
            let (route, side) = match kind {
                SideKind::Source => (Route::Target(target), source),
                SideKind::Target => (Route::Source(source), target),
            };
            side.is_removed.store(true, Ordering::SeqCst);
            state.route = route;
            state.set_phase(None);
            state.removed.push(Arc::clone(&side));
            Some(side)
        });
        let Some(side) = removed else { return };
        let closing = tokio::spawn(Arc::clone(&self.0).drain_and_close(side));
        // The task fails only if its runtime shuts down, which also closes the connection.
        let _ = closing.await;
    }
}

impl Shared {
    /// Lets a removed broker finish its work, and closes its connection.
    async fn drain_and_close(self: Arc<Self>, side: Arc<Side>) {
        let clock = self.clock();
        clock.sleep(SERVE_GRACE).await;
        // This ends the subscriptions for calls. The others ended with the removal.
        self.update(|_| side.is_draining.store(true, Ordering::SeqCst));
        timeout(clock, DRAIN_TIMEOUT, side.in_flight.wait_until_idle()).await;
        timeout(clock, CALL_DRAIN_TIMEOUT, side.operations.wait_until_idle()).await;
        side.connection.transport().close(CLOSE_TIMEOUT).await;
        self.state.lock().removed.retain(|other| !Arc::ptr_eq(other, &side));
    }

    fn route(&self) -> Route {
        self.state.lock().route.clone()
    }

    fn clock(&self) -> &dyn Clock {
        &**self.source.connection.clock()
    }

    /// Returns the target while the process uses both brokers.
    fn target(&self) -> Option<Arc<Side>> {
        match &self.state.lock().route {
            Route::Both { target, .. } => Some(Arc::clone(target)),
            _ => None,
        }
    }

    /// Returns `None` unless the process has credentials for both brokers.
    fn phase(&self) -> Option<UserPhase> {
        let state = self.state.lock();
        state.phase.filter(|_| !matches!(state.route, Route::Target(_)))
    }

    /// Returns whether new events belong on the target, even if that is not connected.
    fn prefers_target(&self) -> bool {
        let marker = self.target().and_then(|target| target.marker.lock().exists);
        match self.phase() {
            None => matches!(self.route(), Route::Target(_)),
            Some(UserPhase::Armed) => marker.unwrap_or(false),
            Some(UserPhase::Switching | UserPhase::Switched) => marker.unwrap_or(true),
            // A target that is down keeps its marker.
            Some(UserPhase::RollingBack | UserPhase::Unordered) => false,
        }
    }

    /// Returns whether new calls belong on the target.
    ///
    /// A rollback deletes the marker before it lifts the last of the fence, which can close the
    /// connections of a caller or a tool. It changes the phase only afterwards.
    fn calls_on_target(&self) -> bool {
        self.prefers_target() || self.phase() == Some(UserPhase::Switched)
    }

    /// Returns the preferred broker among those in the route.
    fn in_use(&self) -> Arc<Side> {
        let (source, target) = match self.route() {
            Route::Source(side) | Route::Target(side) => return side,
            Route::Both { source, target } => (source, target),
        };
        let is_on_target = if takes_part(source.connection.principal()) {
            self.prefers_target()
        } else {
            // This principal does not follow the marker.
            source.is_disconnected()
        };
        if is_on_target { target } else { source }
    }

    /// Returns the state of the broker in use. That is the target if the mesh has moved, even if
    /// the process has never reached the target.
    fn connection_state(&self) -> ConnectionState {
        let in_use = self.in_use().state();
        let lacks_target = self.phase().is_some() && self.target().is_none();
        let has_moved = || self.prefers_target() || self.state.lock().is_fenced();
        if lacks_target && has_moved() && in_use.is_connected() {
            let error = TransportError::new(ErrorKind::Disconnected, Operation::Connect);
            return ConnectionState::Disconnected(error.with_detail(NO_TARGET));
        }
        in_use
    }

    fn queue_access(&self) -> QueueAccess {
        self.state.lock().queue
    }

    fn set_queue_access(&self, access: QueueAccess) {
        if self.queue_access() != access {
            self.update(|state| {
                state.queue = access;
                state.queue_denials += u64::from(access == QueueAccess::Denied);
                state.was_denied |= access == QueueAccess::Denied && state.phase.is_some();
                // A rollback allows writing before it allows reading.
                if access == QueueAccess::Allowed {
                    state.appends.source_denied = false;
                }
            });
        }
    }

    /// Returns whether a denial by the source can mean that the mesh has moved to the target.
    fn may_be_fenced(&self) -> bool {
        let state = self.state.lock();
        let has_target = !matches!(state.route, Route::Source(_));
        let awaits_target = state.phase.is_some() && !state.closed;
        has_target || awaits_target
    }

    /// Changes the state and wakes the subscriptions.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_waiters();
        result
    }
}

impl State {
    fn set_phase(&mut self, phase: Option<UserPhase>) {
        self.phase = phase;
        // Either value means that the previous attempt is over.
        if matches!(phase, None | Some(UserPhase::Armed)) {
            self.was_denied = false;
        }
    }

    /// Returns whether the source has denied the queue or the latest append.
    fn is_fenced(&self) -> bool {
        self.appends.source_denied || self.queue == QueueAccess::Denied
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
}

impl Side {
    fn new(connection: Connection, kind: SideKind) -> Arc<Self> {
        Arc::new(Self {
            connection,
            kind,
            in_flight: Arc::default(),
            unsettled: Arc::default(),
            operations: Arc::default(),
            tools: Arc::default(),
            marker: Mutex::default(),
            is_removed: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
        })
    }

    fn is_source(&self) -> bool {
        self.kind == SideKind::Source
    }

    fn has(&self, capability: Capability) -> bool {
        self.connection.transport().capabilities().has(capability)
    }

    fn state(&self) -> ConnectionState {
        // The first item is the current state. Without `unconstrained`, a task that has used its
        // budget would not see it.
        let mut states = self.connection.transport().states();
        unconstrained(states.next()).now_or_never().flatten().unwrap_or(ConnectionState::Connecting)
    }

    /// Returns `None` without a subscription or a connection.
    fn subscriber_state(&self, consumer: &ConsumerRef) -> Option<SubscriberState> {
        let state = self.connection.streams().ok()?.subscriber_state(consumer)?;
        (!self.is_disconnected()).then_some(state)
    }

    /// Fails at once while disconnected.
    async fn backlog(
        &self,
        consumer: &ConsumerRef,
        timeout: Duration,
    ) -> Result<Backlog, TransportError> {
        if let ConnectionState::Disconnected(cause) = self.state() {
            let error = TransportError::new(ErrorKind::Disconnected, Operation::Inspect);
            return Err(error.with_detail(cause.to_string()));
        }
        self.connection.streams()?.backlog(consumer, timeout).await
    }

    fn is_disconnected(&self) -> bool {
        matches!(self.state(), ConnectionState::Disconnected(_) | ConnectionState::Closed)
    }
}
