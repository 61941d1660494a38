//! Liveness of a session, and values that are recreated when they stop working.

use std::sync::Arc;

use mesh_core::port::{ErrorKind, Operation, TransportError};
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::{Instant, timeout_at};

use crate::error::{from_lapin, session_lost, timed_out};

/// The state shared by connections that fail together.
#[derive(Debug, Default)]
pub(crate) struct Status {
    close_reason: SetOnce<TransportError>,
    /// The reason in the broker's `connection.blocked` notification, while it applies.
    pub(super) blocked: Mutex<Option<String>>,
}

impl Status {
    /// Marks the connections as closed. Only the first reason is kept.
    pub(super) fn close(&self, reason: TransportError) {
        let _ = self.close_reason.set(reason);
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.close_reason.initialized()
    }

    /// Waits until the connections are closed and returns the reason.
    pub(crate) async fn closed(&self) -> TransportError {
        self.close_reason.wait().await.clone()
    }

    /// Converts a lapin error, preferring the close reason to a generic connection error.
    pub(super) fn convert(&self, error: &lapin::Error, operation: Operation) -> TransportError {
        let error = from_lapin(error, operation);
        match self.close_reason.get() {
            Some(reason) if error.kind() == ErrorKind::Disconnected => {
                session_lost(operation, reason.clone())
            }
            _ => error,
        }
    }

    /// Awaits a lapin call until it completes, the connections close or `deadline` passes.
    pub(super) async fn call<T>(
        &self,
        operation: Operation,
        deadline: Instant,
        call: impl Future<Output = lapin::Result<T>>,
    ) -> Result<T, TransportError> {
        tokio::select! {
            biased;
            result = timeout_at(deadline, call) => match result {
                Ok(result) => result.map_err(|error| self.convert(&error, operation)),
                Err(_) => Err(timed_out(operation)),
            },
            reason = self.closed() => Err(session_lost(operation, reason)),
        }
    }
}

/// A resource that can stop working.
pub(crate) trait IsOpen {
    fn is_open(&self) -> bool;
}

impl IsOpen for lapin::Channel {
    fn is_open(&self) -> bool {
        self.status().connected()
    }
}

/// A shared resource that is created on first use, and again after it has closed.
#[derive(Debug)]
pub(crate) struct Cached<T> {
    value: Mutex<Option<Arc<T>>>,
    creating: tokio::sync::Mutex<()>,
}

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self { value: Mutex::default(), creating: tokio::sync::Mutex::default() }
    }
}

impl<T: IsOpen + Send + Sync> Cached<T> {
    pub(super) fn get(&self) -> Option<Arc<T>> {
        self.value.lock().clone().filter(|value| value.is_open())
    }

    /// Returns the open resource, or creates it. Concurrent callers wait for one creation, each
    /// until its own deadline.
    pub(crate) async fn get_or_create<F>(
        &self,
        operation: Operation,
        deadline: Instant,
        create: impl FnOnce() -> F + Send,
    ) -> Result<Arc<T>, TransportError>
    where
        F: Future<Output = Result<T, TransportError>> + Send,
    {
        if let Some(value) = self.get() {
            return Ok(value);
        }
        let guard = timeout_at(deadline, self.creating.lock()).await;
        let _guard = guard.map_err(|_| timed_out(operation))?;
        if let Some(value) = self.get() {
            return Ok(value);
        }
        // Boxed to keep the callers' futures small.
        let value = Arc::new(Box::pin(create()).await?);
        *self.value.lock() = Some(Arc::clone(&value));
        Ok(value)
    }

    pub(super) fn clear(&self) {
        *self.value.lock() = None;
    }
}
