//! State that is kept across reconnects, and the lifecycle shared by subscriptions and consumers.
//! Each network connection to the broker is called a session.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::log_limit::LogLimit;
use mesh_core::message::Message;
use mesh_core::port::{Capabilities, Clock, Operation, TransportError};
use mesh_core::time::Backoff;
use mesh_core::topology::ConsumerRef;
use mesh_transport_util::{CloseStage, ConnectionSlot, deadline};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::options::AmqpOptions;
use crate::session::Session;

/// How long buffered frames may take to reach the broker after the client is dropped.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// The state behind all ports and background tasks of one `Connection`.
pub(crate) struct Client {
    pub(crate) slot: Arc<ConnectionSlot<Session>>,
    pub(crate) principal: Principal,
    pub(crate) options: AmqpOptions,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) capabilities: Capabilities,
    /// Replies that arrived after their request had ended.
    pub(crate) late: Counter,
    /// Messages with an unexpected routing key, no `user_id` or an invalid encoding.
    pub(crate) refused: Counter,
    /// For the warnings about those messages.
    pub(crate) refusal_log: LogLimit,
    /// Appends that were sent again.
    pub(crate) resent: Counter,
    /// For each consumer, the deliveries that were requeued when its latest stream ended. They
    /// are recorded here because the stream is often dropped before `close` reports them.
    pub(crate) requeued: Mutex<HashMap<ConsumerRef, u64>>,
}

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Client {
    /// Checks that the client is open and that `message` is within its limits.
    pub(crate) fn validate(
        &self,
        message: &Message,
        operation: Operation,
    ) -> Result<(), TransportError> {
        self.slot.check_open(operation)?;
        message.check(self.capabilities.limits()).map_err(|error| {
            TransportError::from_message_error(error, operation, message.subject().as_str())
        })
    }

    /// Returns the current session, waiting for a reconnect until `deadline`. Fails once `close` has
    /// been called.
    pub(crate) async fn session(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<Arc<Session>, TransportError> {
        self.slot.check_open(operation)?;
        self.slot.session(operation, deadline).await
    }

    pub(crate) fn backoff(&self) -> Backoff {
        Backoff { min: self.options.reconnect_min, max: self.options.reconnect_max }
    }

    /// Returns the deadline for restoring a subscription, which takes up to four times as many round
    /// trips as connecting. Heartbeats end it sooner if the broker is silent.
    pub(crate) fn default_deadline(&self) -> Instant {
        deadline(self.default_timeout())
    }

    pub(crate) fn default_timeout(&self) -> Duration {
        self.options.connect_timeout * 4
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("principal", &self.principal)
            .field("subscriptions", &self.slot.subscriptions().count())
            .field("late", &self.late.get())
            .field("refused", &self.refused.get())
            .field("resent", &self.resent.get())
            .field("connected", &self.slot.current_session().is_some())
            .finish_non_exhaustive()
    }
}

/// Keeps the client connected. Ports and message streams share it; background tasks do not.
#[derive(Debug)]
pub(crate) struct Handle {
    pub(crate) client: Arc<Client>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        let slot = &self.client.slot;
        if slot.is_closed() {
            return;
        }
        let session = slot.close();
        slot.notify_closed();
        let Some(session) = session else { return };
        if !slot.in_flight().is_idle() {
            tracing::warn!("connection dropped without close while publishes were in flight");
        }
        slot.runtime().spawn(async move {
            let deadline = deadline(DROP_TIMEOUT);
            let _ = session.flush_replies(Operation::Close, deadline).await;
            session.close(deadline).await;
        });
    }
}

/// Registers a subscription or consumer. Returns a guard for its message stream to hold, and a
/// registration for its background task to hold.
pub(crate) fn register(handle: &Arc<Handle>, session: &Session) -> (StreamGuard, Registration) {
    let client = Arc::clone(&handle.client);
    let id = client.slot.next_id();
    client.slot.register_subscription(id, session);
    let (alive, stream) = watch::channel(());
    let guard = StreamGuard { id, handle: Arc::clone(handle), _alive: alive };
    (guard, Registration { client, id, stream, attempt: 0, subscribed_at: Instant::now() })
}

/// Held by a message stream. Dropping it tells the background task to unsubscribe.
pub(crate) struct StreamGuard {
    id: u64,
    handle: Arc<Handle>,
    _alive: watch::Sender<()>,
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.handle.client.slot.subscriptions().mark_dropped(self.id);
    }
}

/// Held by the background task of a subscription or consumer. `flush` and `close` wait for it.
pub(crate) struct Registration {
    pub(crate) client: Arc<Client>,
    id: u64,
    stream: watch::Receiver<()>,
    attempt: u32,
    subscribed_at: Instant,
}

impl Registration {
    /// Waits until the message stream is dropped.
    pub(crate) async fn stream_dropped(&self) {
        // Nothing is ever sent, so this resolves only when the sender is dropped.
        let _ = self.stream.clone().changed().await;
    }

    pub(crate) fn unregister(&self) {
        self.client.slot.remove_subscription(self.id);
    }

    /// Calls `open` with backoff until it succeeds, in `session` if that is still open and in a later
    /// session otherwise. Returns `None` if the stream is dropped or the client is closed.
    ///
    /// # Errors
    /// The first error for which `is_fatal` returns true.
    pub(crate) async fn resubscribe<T, F>(
        &mut self,
        mut session: Arc<Session>,
        timeout: Duration,
        open: impl Fn(Arc<Session>, Instant) -> F,
        is_fatal: fn(&TransportError) -> bool,
    ) -> Result<Option<T>, TransportError>
    where
        F: Future<Output = Result<T, TransportError>>,
    {
        let slot = &self.client.slot;
        let backoff = self.client.backoff();
        // Keep backing off if the subscription was lost right after it was established.
        if self.subscribed_at.elapsed() >= backoff.max_delay(self.attempt) {
            self.attempt = 0;
        }
        loop {
            let delay = backoff.delay(self.attempt, rand::random());
            self.attempt = self.attempt.saturating_add(1);
            let next = async {
                if session.is_open() {
                    tokio::time::sleep(delay).await;
                }
                slot.session_after(0).await
            };
            let next = tokio::select! {
                biased;
                () = self.stream_dropped() => None,
                () = slot.wait_for_stage(CloseStage::Closing) => None,
                next = next => next,
            };
            let Some(next) = next else { return Ok(None) };
            session = next;
            match open(Arc::clone(&session), deadline(timeout)).await {
                Ok(opened) => {
                    slot.register_subscription(self.id, &session);
                    self.subscribed_at = Instant::now();
                    return Ok(Some(opened));
                }
                Err(error) if !session.is_open() => tracing::debug!(%error, "resubscribe failed"),
                Err(error) if is_fatal(&error) => return Err(error),
                Err(error) => tracing::warn!(%error, "resubscribe failed; retrying"),
            }
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.unregister();
    }
}
