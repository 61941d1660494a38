//! The reconnect loop, with exponential backoff and jitter.

use std::sync::Arc;

use mesh_core::port::{Operation, TransportError};
use mesh_core::time::Backoff;
use tokio::time::Instant;

use crate::slot::{Phase, runtime_shutdown_error};
use crate::{ConnectionSlot, Session};

/// Replaces lost sessions until the connection is closed.
///
/// `first` is the slot's session, if it has one. `open` makes one attempt to open a session with
/// the given ID.
///
/// Dropping this future, which also happens when its runtime shuts down, closes the connection and
/// ends the current session.
pub async fn supervise<S: Session, F>(
    slot: Arc<ConnectionSlot<S>>,
    backoff: Backoff,
    first: Option<Arc<S>>,
    open: impl Fn(u64) -> F + Send + Sync,
) where
    F: Future<Output = Result<Arc<S>, TransportError>> + Send,
{
    let _guard = CloseOnDrop(Arc::clone(&slot));
    let mut current = first;
    let mut id = slot.latest_session();
    let mut attempt = 0;
    loop {
        if let Some(session) = current.take() {
            let connected_at = Instant::now();
            let reason = tokio::select! {
                reason = slot.suspension.watch(&*session) => reason,
                () = slot.wait_until_closed() => return,
            };
            if !slot.set_phase(Phase::Disconnected(reason)) {
                return;
            }
            // Keep backing off if the session was lost right after it was established.
            if connected_at.elapsed() >= backoff.max_delay(attempt) {
                attempt = 0;
            }
        }
        let session = loop {
            let delay = backoff.delay(attempt, rand::random());
            attempt = attempt.saturating_add(1);
            id += 1;
            let opening = async {
                tokio::time::sleep(delay).await;
                open(id).await
            };
            let opened = tokio::select! {
                opened = opening => opened,
                () = slot.wait_until_closed() => return,
            };
            match opened {
                Ok(session) => break session,
                Err(error) => {
                    tracing::warn!(%error, attempt, "reconnect failed; retrying");
                    if !slot.set_phase(Phase::Disconnected(error)) {
                        return;
                    }
                }
            }
        };
        tracing::info!(attempt, "reconnected to the broker");
        if !slot.set_phase(Phase::Connected(Arc::clone(&session))) {
            return;
        }
        current = Some(session);
    }
}

struct CloseOnDrop<S: Session>(Arc<ConnectionSlot<S>>);

impl<S: Session> Drop for CloseOnDrop<S> {
    fn drop(&mut self) {
        let current = self.0.current_session();
        self.0.set_phase(Phase::Closed);
        // Fail operations that other runtimes are awaiting, because no task is left to receive
        // their responses.
        if let Some(session) = current {
            session.end(&runtime_shutdown_error(Operation::Connect));
        }
    }
}
