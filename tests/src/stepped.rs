//! A machine's clock whose wall time somebody sets: time goes on as it does, and what it is called jumps.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::port::Clock;
use mesh_core::time::Timestamp;

/// Another clock, with another wall time. Clones are the same clock.
#[derive(Debug, Clone)]
pub struct Stepped {
    inner: Arc<dyn Clock>,
    /// In milliseconds.
    off: Arc<AtomicI64>,
}

impl Stepped {
    /// `inner` as it is.
    pub fn of(inner: Arc<dyn Clock>) -> Self {
        Self { inner, off: Arc::default() }
    }

    /// Has the wall time jump to so many milliseconds before (negative) or behind `inner`'s.
    pub fn step(&self, milliseconds: i64) {
        self.off.store(milliseconds, Ordering::SeqCst);
    }
}

#[async_trait]
impl Clock for Stepped {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.inner.now().as_millis() + self.off.load(Ordering::SeqCst))
    }

    fn monotonic(&self) -> Duration {
        self.inner.monotonic()
    }

    async fn sleep(&self, duration: Duration) {
        self.inner.sleep(duration).await;
    }
}
