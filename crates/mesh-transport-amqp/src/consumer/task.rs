//! The background task of a consumer.
//!
//! | State | Work | Next state |
//! |---|---|---|
//! | Standing by | An ordered subscriber without a channel takes part in the election | Attached, when it wins |
//! | Attached | Sends the acknowledgements and naks that are due, fetches during isolation, and renews | Reopening if the channel is lost; draining if the stream is dropped |
//! | Reopening | Waits for a session, and opens a channel | Attached or standing by |
//! | Draining | Keeps the channel open, because a delivery can be settled only there | None, once all deliveries are settled |
//!
//! The task also ends when the client closes, or the queue is deleted or denied.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::port::{ErrorKind, TransportError};
use mesh_transport_util::{CloseStage, deadline, runtime_shutdown_error};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::{CONSUME, Consumer};
use crate::client::Registration;
use crate::counts::poll_delay;
use crate::session::Session;

/// The timeout of each broker call after the application has dropped its delivery stream.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Task {
    pub(super) consumer: Arc<Consumer>,
    pub(super) registration: Registration,
}

/// What the task needs to know about the open channel.
struct ChannelStatus {
    next_deadline: Option<Instant>,
    is_cancelled: bool,
    /// Whether the channel has no unsettled delivery.
    is_settled: bool,
    /// Whether isolation allows the next fetch.
    may_fetch: bool,
    needs_renewal: bool,
}

impl Task {
    /// Opens the first channel, reports the result to `ready`, and maintains the consumer.
    pub(super) async fn run(
        mut self,
        session: Arc<Session>,
        deadline: Instant,
        ready: oneshot::Sender<Result<(), TransportError>>,
    ) {
        if let Err(error) = self.consumer.start(Arc::clone(&session), deadline).await {
            drop(self);
            let _ = ready.send(Err(error));
            return;
        }
        let _ = ready.send(Ok(()));
        let result = self.maintain(session).await;
        self.consumer.state.lock().end = Some(result.err());
    }

    /// Runs until the client closes, the queue is gone, or the stream has been dropped and all its
    /// deliveries are settled.
    async fn maintain(&mut self, mut session: Arc<Session>) -> Result<(), TransportError> {
        let consumer = &*Arc::clone(&self.consumer);
        let mut stream_dropped = false;
        loop {
            if consumer.state.lock().channel.is_none() {
                match self.stand_by(session).await? {
                    Some(next) => session = next,
                    None => return Ok(()),
                }
                continue;
            }
            let Some(status) = self.send_due() else { return Ok(()) };
            if stream_dropped && status.is_settled {
                self.confirm_acks(&session).await;
                if consumer.config.ordered {
                    consumer.resign(deadline(CANCEL_TIMEOUT)).await;
                }
                return Ok(());
            }
            let is_cancelled_by_broker = status.is_cancelled && !stream_dropped;
            if !session.is_open() || is_cancelled_by_broker {
                if session.is_open() {
                    tracing::warn!(consumer = %consumer.reference.display_name(),
                        "consumer cancelled by the broker");
                }
                consumer.state.lock().set_channel(None);
                match self.reopen(session).await? {
                    Some(next) => session = next,
                    None => return Ok(()),
                }
                continue;
            }
            let timer = async {
                match status.next_deadline {
                    Some(deadline) => sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = consumer.client.slot.wait_for_stage(CloseStage::Draining) => return Ok(()),
                () = self.registration.stream_dropped(), if !stream_dropped => {
                    stream_dropped = true;
                    // An ordered subscriber stays attached, so that no standby starts early.
                    if !consumer.config.ordered {
                        consumer.cancel(deadline(CANCEL_TIMEOUT)).await;
                    }
                    self.registration.unregister();
                }
                _ = session.status.closed() => {}
                () = std::future::ready(()), if status.may_fetch => {
                    self.check(consumer.fetch(consumer.client.default_deadline()).await);
                }
                () = std::future::ready(()), if status.needs_renewal => {
                    self.check(consumer.renew(&session, consumer.client.default_deadline()).await);
                }
                () = consumer.changed.notified() => {}
                () = timer => {}
            }
        }
    }

    /// Sends the acknowledgements and naks that are due. Returns `None` without a channel.
    fn send_due(&self) -> Option<ChannelStatus> {
        let state = &mut *self.consumer.state.lock();
        let current = state.channel.as_mut()?;
        current.send_due(Instant::now());
        let held = state.in_flight.len() + current.delayed.len() + current.fetched.len();
        let has_turn = current.isolation.as_ref().is_some_and(|isolation| !isolation.is_waiting());
        let has_room = current.fetched.len() < self.consumer.prefetch().into();
        Some(ChannelStatus {
            next_deadline: current.next_deadline(),
            is_cancelled: current.cancelled,
            is_settled: held == 0,
            may_fetch: has_turn && has_room && held < self.consumer.max_in_flight,
            needs_renewal: self.consumer.needs_renewal(state),
        })
    }

    /// Makes the task replace the channel after a failed fetch or renewal.
    fn check(&self, result: Result<(), TransportError>) {
        if let Err(error) = result {
            tracing::debug!(%error, "failed to request more messages");
            if let Some(current) = &mut self.consumer.state.lock().channel {
                current.cancelled = true;
            }
        }
    }

    /// Returns the session of the new channel, or `None` if the stream or the client has closed.
    async fn reopen(
        &mut self,
        session: Arc<Session>,
    ) -> Result<Option<Arc<Session>>, TransportError> {
        let consumer = &*self.consumer;
        let open = |session: Arc<Session>, deadline| async move {
            consumer.open(Arc::clone(&session), deadline).await.map(|()| session)
        };
        self.registration.resubscribe(session, consumer.reopen_timeout(), open, is_fatal).await
    }

    /// Waits for the next round of the election, and takes part in it.
    async fn stand_by(
        &mut self,
        session: Arc<Session>,
    ) -> Result<Option<Arc<Session>>, TransportError> {
        if self.consumer.state.lock().resigning {
            return Ok(None);
        }
        let client = &self.consumer.client;
        tokio::select! {
            biased;
            () = client.slot.wait_for_stage(CloseStage::Closing) => return Ok(None),
            () = self.registration.stream_dropped() => return Ok(None),
            () = tokio::time::sleep(poll_delay()) => {}
        }
        let deadline = deadline(self.consumer.reopen_timeout());
        match self.consumer.open(Arc::clone(&session), deadline).await {
            Ok(()) => Ok(Some(session)),
            Err(_) => self.reopen(session).await,
        }
    }

    /// Keeps the consumer visible to `flush` and `close` until the broker has its acknowledgements.
    async fn confirm_acks(&self, session: &Session) {
        let consumer = &self.consumer;
        while consumer.unconfirmed_acks() > 0 && session.is_open() {
            let result = tokio::select! {
                result = consumer.flush(CONSUME, deadline(CANCEL_TIMEOUT)) => result,
                () = consumer.client.slot.wait_for_stage(CloseStage::Draining) => return,
            };
            if !result.is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
                return;
            }
        }
    }
}

impl Drop for Task {
    /// Ends the stream. This also runs when the runtime shuts down.
    fn drop(&mut self) {
        let mut state = self.consumer.state.lock();
        state.end.get_or_insert_with(|| Some(runtime_shutdown_error(CONSUME)));
        state.set_channel(None);
    }
}

/// Returns whether retrying cannot help.
fn is_fatal(error: &TransportError) -> bool {
    matches!(error.kind(), ErrorKind::Denied | ErrorKind::NotFound)
}
