//! Keeps a consumer subscribed, and notices when it is deleted.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::port::{ErrorKind, TransportError};
use mesh_transport_util::{CloseStage, deadline, runtime_shutdown_error};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::{ACK_TIMEOUT, CONSUME, Consumer, PING_INTERVAL};
use crate::jetstream::NotFoundTimer;
use crate::pending::Registration;
use crate::session::Session;

/// The background task of a consumer. After the application drops its `DeliveryStream`, the task
/// runs until all deliveries are settled and the server has confirmed the acknowledgements, so that
/// `flush` and `close` still cover them.
pub(super) struct Task {
    consumer: Arc<Consumer>,
    session: Arc<Session>,
    /// Completes when the current subscription ends.
    ended: Registration,
    subscribed: bool,
    not_found: NotFoundTimer,
    /// The error that the application receives when this task is dropped. The initial value is the
    /// error for a runtime that has shut down.
    error: Option<TransportError>,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.consumer.finish_unsubscribing();
        let mut state = self.consumer.state.lock();
        self.consumer.perform(state.puller.stand_by(), &mut state);
        state.stopped = true;
        state.error = self.error.take();
        state.wake();
        drop(state);
        self.consumer.shared.slot.remove_subscription(self.consumer.id);
    }
}

impl Task {
    pub(super) fn new(consumer: Arc<Consumer>, session: Arc<Session>, ended: Registration) -> Self {
        Self {
            consumer,
            session,
            ended,
            subscribed: true,
            not_found: NotFoundTimer::default(),
            error: Some(runtime_shutdown_error(CONSUME)),
        }
    }

    pub(super) async fn run(mut self, stream_dropped: watch::Receiver<()>) {
        let consumer = Arc::clone(&self.consumer);
        let is_pulled = consumer.reference.stream.is_pulled();
        // The order matters. A process that was frozen must notice its expired pin before it reads
        // an old answer, and a new subscription must be polled after `maintain` has stored it.
        self.error = tokio::select! {
            biased;
            result = self.maintain(stream_dropped) => result.err(),
            never = consumer.send_pulls(), if is_pulled => never,
            never = poll_fn(|context| consumer.poll_receive(context)) => never,
            never = consumer.watch_info(), if is_pulled => never,
        };
    }

    /// Pings the consumer, follows reconnects, and unsubscribes when the stream is dropped.
    async fn maintain(
        &mut self,
        mut stream_dropped: watch::Receiver<()>,
    ) -> Result<(), TransportError> {
        let consumer = Arc::clone(&self.consumer);
        let slot = &consumer.shared.slot;
        let period =
            (consumer.config().ack_wait / 3).clamp(Duration::from_millis(10), PING_INTERVAL);
        let mut interval = tokio::time::interval(period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_failed = false;
        loop {
            let session = Arc::clone(&self.session);
            tokio::select! {
                _ = interval.tick() => {
                    let deadline = deadline(ACK_TIMEOUT);
                    if self.subscribed {
                        consumer.extend_ack_waits(&session, deadline).await;
                    } else if self.is_settled() {
                        return Ok(());
                    }
                    // Only a successful ping resets the timers that a failed one has started.
                    if has_failed || consumer.needs_ping() {
                        let result = consumer.ping(&session, CONSUME, deadline).await;
                        has_failed = result.is_err();
                        self.check(result)?;
                    }
                }
                _ = session.pending.ended() => {
                    if !self.resubscribe().await? {
                        return Ok(());
                    }
                }
                _ = stream_dropped.changed(), if self.subscribed => {
                    self.subscribed = false;
                    consumer.unsubscribe(Duration::MAX).await;
                    slot.remove_subscription(consumer.id);
                }
                Err(error) = &mut self.ended, if self.subscribed => self.check(Err(error))?,
                () = slot.wait_for_stage(CloseStage::Draining) => return Ok(()),
            }
        }
    }

    /// Returns whether every delivery is settled, and the server has confirmed that.
    fn is_settled(&self) -> bool {
        let is_released = self.consumer.state.lock().unacked.is_empty();
        is_released && self.consumer.unconfirmed() == 0
    }

    /// Fails if `result` shows that the consumer was deleted or its permission was revoked.
    fn check(&mut self, result: Result<(), TransportError>) -> Result<(), TransportError> {
        let Err(error) = result else {
            self.not_found = NotFoundTimer::default();
            return Ok(());
        };
        let deleted = error.kind() == ErrorKind::NotFound
            && self.not_found.expired(&self.session, NotFoundTimer::CONSUMER);
        if deleted || error.kind() == ErrorKind::Denied {
            return Err(error);
        }
        tracing::debug!(%error, "the consumer is unavailable");
        Ok(())
    }

    /// Moves to the next session. Returns `false` if the connection is closed.
    async fn resubscribe(&mut self) -> Result<bool, TransportError> {
        let consumer = Arc::clone(&self.consumer);
        let slot = &consumer.shared.slot;
        // Session IDs start at 1, and `session_after` skips sessions that have ended.
        while let Some(session) = slot.session_after(0).await {
            self.session = session;
            if !self.subscribed || slot.is_closing() {
                return Ok(true);
            }
            let deadline = deadline(consumer.shared.options.connect_timeout);
            let subscribe = async {
                let ended = consumer.subscribe(&self.session, deadline).await?;
                consumer.start_pulling(&self.session, deadline).await.map(|()| ended)
            };
            match subscribe.await {
                Ok(ended) => {
                    slot.register_subscription(consumer.id, &self.session);
                    consumer.info_due.notify_one();
                    self.ended = ended;
                    self.not_found = NotFoundTimer::default();
                    return Ok(true);
                }
                Err(error) => {
                    self.check(Err(error.clone()))?;
                    // A missing consumer may be waiting for its leader. Other errors need a new session.
                    if error.kind() != ErrorKind::NotFound {
                        self.session.disconnect(&format!("failed to resubscribe: {error}"));
                    }
                }
            }
        }
        Ok(false)
    }
}
