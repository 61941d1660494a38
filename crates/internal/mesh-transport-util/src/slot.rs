//! The current session of a connection, and the progress of closing it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream;
use mesh_core::port::{ConnectionState, ConnectionStates, ErrorKind, Operation, TransportError};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::suspension::SuspensionWatch;
use crate::{InFlight, SubscriptionRegistry};

/// One network connection to a broker. A lost session is never resumed; a new one replaces it.
pub trait Session: fmt::Debug + Send + Sync + 'static {
    /// Returns the session ID. Later sessions have higher IDs.
    fn id(&self) -> u64;

    /// Returns `false` once the session is known to have ended.
    fn is_connected(&self) -> bool;

    /// Waits for the session to end and returns the reason.
    fn ended(&self) -> impl Future<Output = TransportError> + Send;

    /// Ends the session immediately and fails its pending operations with `reason`.
    fn end(&self, reason: &TransportError);

    /// Returns how often an idle session sends something to the broker.
    fn ping_interval(&self) -> Duration;

    /// Makes a round trip to the broker.
    fn ping(&self, deadline: Instant) -> impl Future<Output = Result<(), TransportError>> + Send;
}

/// Whether a connection currently has a session.
#[derive(Debug)]
pub(crate) enum Phase<S> {
    /// A session is established.
    Connected(Arc<S>),
    /// The session was lost or the last reconnect failed with this error. Reconnecting continues.
    Disconnected(TransportError),
    /// The connection was closed by its owner.
    Closed,
}

/// The progress of `close`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CloseStage {
    /// `close` has not been called.
    Open,
    /// New operations are rejected.
    Closing,
    /// Subscriptions end after delivering the messages that have already arrived.
    Draining,
}

/// The state that a connection keeps across reconnects: the current session, the subscriptions and
/// the in-flight operations.
#[derive(Debug)]
pub struct ConnectionSlot<S> {
    phase: watch::Sender<Phase<S>>,
    states: watch::Sender<ConnectionState>,
    stage: watch::Sender<CloseStage>,
    next_id: AtomicU64,
    latest_session: AtomicU64,
    subscriptions: SubscriptionRegistry,
    in_flight: Arc<InFlight>,
    runtime: Handle,
    pub(crate) suspension: SuspensionWatch,
}

impl<S: Session> ConnectionSlot<S> {
    /// Creates a slot that holds the `first` session.
    ///
    /// Must be called in the tokio runtime that will run the connection's tasks.
    #[must_use]
    pub fn new(first: Arc<S>) -> Arc<Self> {
        let interval = first.ping_interval();
        let slot =
            Self::with_phase(first.id(), Phase::Connected(first), ConnectionState::Connected);
        slot.suspension.trust_for(interval);
        slot
    }

    /// Like [`new`](Self::new), for a connection whose first attempt failed with `error`.
    #[must_use]
    pub fn disconnected(error: TransportError) -> Arc<Self> {
        Self::with_phase(
            1,
            Phase::Disconnected(error.clone()),
            ConnectionState::Disconnected(error),
        )
    }

    fn with_phase(session: u64, phase: Phase<S>, state: ConnectionState) -> Arc<Self> {
        Arc::new(Self {
            latest_session: AtomicU64::new(session),
            phase: watch::Sender::new(phase),
            states: watch::Sender::new(state),
            stage: watch::Sender::new(CloseStage::Open),
            next_id: AtomicU64::new(1),
            subscriptions: SubscriptionRegistry::default(),
            in_flight: Arc::default(),
            runtime: Handle::current(),
            suspension: SuspensionWatch::new(),
        })
    }

    /// Returns a new subscription ID.
    pub fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the ID of the latest established session, even if that session has ended. The ID
    /// changes before any operation can use the new session.
    pub fn latest_session(&self) -> u64 {
        self.latest_session.load(Ordering::SeqCst)
    }

    /// Returns the registry of subscriptions.
    pub fn subscriptions(&self) -> &SubscriptionRegistry {
        &self.subscriptions
    }

    /// Returns the counter of in-flight operations.
    pub fn in_flight(&self) -> &Arc<InFlight> {
        &self.in_flight
    }

    /// Returns the runtime that runs the connection's tasks, including those spawned on drop.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Returns the current session. Until `deadline`, it waits for a reconnect, and for the check that
    /// follows a suspension of the process.
    ///
    /// # Errors
    /// `Closed` if the connection is closed. `Disconnected`, with the cause, if there is no session
    /// by the deadline.
    pub async fn session(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<Arc<S>, TransportError> {
        match self.current_session() {
            Some(session) if !self.suspension.is_check_due() => Ok(session),
            _ => Box::pin(self.wait_for_session(operation, deadline)).await,
        }
    }

    /// Like [`session`](Self::session), but names `subject` in the error.
    ///
    /// # Errors
    /// See [`session`](Self::session).
    pub async fn session_for_subject(
        &self,
        operation: Operation,
        subject: &str,
        deadline: Instant,
    ) -> Result<Arc<S>, TransportError> {
        self.session(operation, deadline).await.map_err(|error| error.with_subject(subject))
    }

    async fn wait_for_session(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<Arc<S>, TransportError> {
        if timeout_at(deadline, self.suspension.wait_for_check()).await.is_err() {
            let detail = "nothing was sent: the broker is silent since this process was suspended";
            return Err(TransportError::new(ErrorKind::Disconnected, operation).with_detail(detail));
        }
        match timeout_at(deadline, self.session_after(0)).await {
            Ok(Some(session)) => Ok(session),
            Ok(None) => Err(closed_error(operation)),
            Err(_) => Err(self.disconnected_error(operation)),
        }
    }

    /// Waits for a connected session with an ID above `last`. Returns `None` if the connection is
    /// closed.
    pub async fn session_after(&self, last: u64) -> Option<Arc<S>> {
        let mut phase = self.phase.subscribe();
        let found = phase
            .wait_for(|phase| match phase {
                Phase::Connected(session) => session.id() > last && session.is_connected(),
                Phase::Disconnected(_) => false,
                Phase::Closed => true,
            })
            .await;
        match &*found.ok()? {
            Phase::Connected(session) => Some(Arc::clone(session)),
            _ => None,
        }
    }

    /// Returns the current session without waiting, or `None` if there is none.
    pub fn current_session(&self) -> Option<Arc<S>> {
        match &*self.phase.borrow() {
            Phase::Connected(session) if session.is_connected() => Some(Arc::clone(session)),
            _ => None,
        }
    }

    /// Returns the error for an operation that finds no session.
    fn disconnected_error(&self, operation: Operation) -> TransportError {
        let error = TransportError::new(ErrorKind::Disconnected, operation);
        match &*self.phase.borrow() {
            Phase::Disconnected(cause) => {
                error.with_detail(cause.to_string()).with_source(cause.clone())
            }
            Phase::Closed => closed_error(operation),
            Phase::Connected(_) => error,
        }
    }

    /// Records that subscription `id` is established in `session`, and updates the connection
    /// state.
    pub fn register_subscription(&self, id: u64, session: &S) {
        self.subscriptions.register(id, session.id());
        self.publish_state();
    }

    /// Removes subscription `id` and updates the connection state.
    pub fn remove_subscription(&self, id: u64) {
        self.subscriptions.remove(id);
        self.publish_state();
    }

    /// Returns a stream of the current connection state and each later change. It ends after
    /// `Closed`.
    pub fn states(&self) -> ConnectionStates {
        let next = |cursor: Option<(watch::Receiver<ConnectionState>, bool)>| async move {
            let (mut states, first) = cursor?;
            if !first {
                states.changed().await.ok()?;
            }
            let state = states.borrow_and_update().clone();
            let is_closed = matches!(state, ConnectionState::Closed);
            Some((state, (!is_closed).then_some((states, false))))
        };
        ConnectionStates::new(stream::unfold(Some((self.states.subscribe(), true)), next))
    }

    fn publish_state(&self) {
        self.states.send_if_modified(|published| {
            // The state is computed under the channel's lock, so that concurrent callers cannot
            // publish an outdated state last.
            let state = self.state();
            let is_closed = matches!(published, ConnectionState::Closed);
            if is_closed || is_same_state(published, &state) {
                return false;
            }
            *published = state;
            true
        });
    }

    /// Computes the state. It is `Connected` only once every subscription has been restored.
    fn state(&self) -> ConnectionState {
        match &*self.phase.borrow() {
            Phase::Closed => ConnectionState::Closed,
            Phase::Disconnected(error) => ConnectionState::Disconnected(error.clone()),
            Phase::Connected(session) if self.subscriptions.all_in_session(session.id()) => {
                ConnectionState::Connected
            }
            Phase::Connected(_) => ConnectionState::Connecting,
        }
    }

    /// Checks that `close` has not been called.
    ///
    /// # Errors
    /// `Closed` if it has.
    pub fn check_open(&self, operation: Operation) -> Result<(), TransportError> {
        if self.is_closing() { Err(closed_error(operation)) } else { Ok(()) }
    }

    /// Returns whether `close` has been called.
    pub fn is_closing(&self) -> bool {
        *self.stage.borrow() > CloseStage::Open
    }

    /// Waits until `close` has reached `stage`.
    pub async fn wait_for_stage(&self, stage: CloseStage) {
        let _ = self.stage.subscribe().wait_for(|current| *current >= stage).await;
    }

    /// Starts closing, and returns whether this is the first call.
    ///
    /// A later call waits until the connection is closed or `deadline` passes. Only the first
    /// caller produces the close report.
    pub async fn begin_close(&self, deadline: Instant) -> bool {
        let first = self.stage.send_if_modified(|stage| {
            let first = *stage == CloseStage::Open;
            if first {
                *stage = CloseStage::Closing;
            }
            first
        });
        if !first {
            let mut phase = self.phase.subscribe();
            let closed = phase.wait_for(|phase| matches!(phase, Phase::Closed));
            let _ = timeout_at(deadline, closed).await;
        }
        first
    }

    /// Ends the subscriptions after the messages that have already arrived.
    ///
    /// If there is a session, waits until all subscriptions are removed or `deadline` passes, and
    /// returns the session.
    pub async fn drain(&self, deadline: Instant) -> Option<Arc<S>> {
        self.stage.send_replace(CloseStage::Draining);
        let session = self.current_session()?;
        let _ = timeout_at(deadline, self.subscriptions.wait_until_empty()).await;
        Some(session)
    }

    /// Marks the connection as closed and returns its session, which the caller must end.
    ///
    /// Call [`notify_closed`](Self::notify_closed) afterwards to update the
    /// [`states`](Self::states) streams.
    pub fn close(&self) -> Option<Arc<S>> {
        self.stage.send_replace(CloseStage::Draining);
        match self.phase.send_replace(Phase::Closed) {
            Phase::Connected(session) => Some(session),
            _ => None,
        }
    }

    /// Returns whether the connection is closed.
    pub fn is_closed(&self) -> bool {
        matches!(&*self.phase.borrow(), Phase::Closed)
    }

    /// Publishes the `Closed` state. Call this when the shutdown is complete.
    pub fn notify_closed(&self) {
        self.publish_state();
    }

    /// Changes the phase. Returns `false`, and changes nothing, if the connection is already
    /// closed.
    pub(crate) fn set_phase(&self, next: Phase<S>) -> bool {
        let open = self.phase.send_if_modified(|phase| {
            let open = !matches!(phase, Phase::Closed);
            if open {
                if let Phase::Connected(session) = &next {
                    self.latest_session.store(session.id(), Ordering::SeqCst);
                }
                *phase = next;
            }
            open
        });
        self.publish_state();
        open
    }

    pub(crate) async fn wait_until_closed(&self) {
        let _ = self.phase.subscribe().wait_for(|phase| matches!(phase, Phase::Closed)).await;
    }
}

/// Returns whether two states are equal. Disconnects with different causes are different states.
fn is_same_state(one: &ConnectionState, other: &ConnectionState) -> bool {
    match (one, other) {
        (ConnectionState::Disconnected(one), ConnectionState::Disconnected(other)) => {
            one.to_string() == other.to_string()
        }
        _ => std::mem::discriminant(one) == std::mem::discriminant(other),
    }
}

/// Returns the error for an operation on a closed connection.
#[must_use]
pub fn closed_error(operation: Operation) -> TransportError {
    TransportError::new(ErrorKind::Closed, operation)
}

/// Returns the error for an operation on a connection whose runtime has shut down.
#[must_use]
pub fn runtime_shutdown_error(operation: Operation) -> TransportError {
    closed_error(operation).with_detail("the connection's runtime has shut down")
}

/// Returns the instant at which `timeout`, starting now, expires.
#[must_use]
pub fn deadline(timeout: Duration) -> Instant {
    // A timeout that overflows `Instant` is effectively unlimited, so one year is long enough.
    let now = Instant::now();
    now.checked_add(timeout).unwrap_or_else(|| now + Duration::from_secs(365 * 24 * 3600))
}
