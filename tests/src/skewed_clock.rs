//! A clock whose wall time can jump while its monotonic time advances normally.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::port::Clock;
use mesh_core::time::Timestamp;

/// Wraps a clock and adds an offset to its wall time. Clones share the offset.
#[derive(Debug, Clone)]
pub struct SkewedClock {
    inner: Arc<dyn Clock>,
    offset_millis: Arc<AtomicI64>,
}

impl SkewedClock {
    /// Wraps `inner` with an offset of zero.
    pub fn new(inner: Arc<dyn Clock>) -> Self {
        Self { inner, offset_millis: Arc::default() }
    }

    /// Sets the offset from the inner clock's wall time. A negative offset moves the time back.
    pub fn set_offset(&self, milliseconds: i64) {
        self.offset_millis.store(milliseconds, Ordering::SeqCst);
    }
}

#[async_trait]
impl Clock for SkewedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(
            self.inner.now().as_millis() + self.offset_millis.load(Ordering::SeqCst),
        )
    }

    fn monotonic(&self) -> Duration {
        self.inner.monotonic()
    }

    async fn sleep(&self, duration: Duration) {
        self.inner.sleep(duration).await;
    }
}
