//! Checks a session after its process was suspended.
//!
//! A suspended process sends no pings, so a NAT or a firewall may have forgotten its connection. A call
//! that is sent on it can neither be answered nor sent again. So after a suspension, operations wait
//! until the broker has answered a ping, or the session has been replaced.
//!
//! A slow link or a frozen broker does not delay this process's timers, and so causes no check.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use mesh_core::port::{ErrorKind, Operation, TransportError};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::{Session, deadline};

/// Shows whether the current session may be used without a check.
#[derive(Debug)]
pub(crate) struct SuspensionWatch {
    /// The wall-clock time in milliseconds. [`watch`](Self::watch) postpones it for as long as the
    /// process runs. The monotonic clock would stop while the whole machine is suspended.
    check_due: AtomicU64,
    requested: Notify,
    checked: Notify,
}

impl SuspensionWatch {
    pub(crate) fn new() -> Self {
        Self { check_due: u64::MAX.into(), requested: Notify::new(), checked: Notify::new() }
    }

    pub(crate) fn is_check_due(&self) -> bool {
        from_now(Duration::ZERO) > self.check_due.load(Ordering::Acquire)
    }

    pub(crate) async fn wait_for_check(&self) {
        let checked = self.checked.notified();
        if self.is_check_due() {
            self.requested.notify_one();
            checked.await;
        }
    }

    /// Returns the reason why `session` has ended, and ends it if it fails a check.
    pub(crate) async fn watch(&self, session: &impl Session) -> TransportError {
        let _release = ReleaseOnDrop(self);
        tokio::select! {
            reason = session.ended() => reason,
            reason = self.failed_check(session) => {
                session.end(&reason);
                reason
            }
        }
    }

    async fn failed_check(&self, session: &impl Session) -> TransportError {
        let interval = session.ping_interval();
        let limit = interval / 2;
        loop {
            // Any other error is an answer.
            if self.is_check_due()
                && let Err(error) = session.ping(deadline(limit)).await
                && matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::Disconnected)
            {
                let detail = format!("no response in {limit:?} after this process was suspended");
                let error = TransportError::new(ErrorKind::Disconnected, Operation::Connect);
                return error.with_detail(detail);
            }
            self.trust_for(interval);
            let _ = timeout(interval / 4, self.requested.notified()).await;
        }
    }

    /// Lets operations use the session, which is known to work, for `interval`.
    pub(crate) fn trust_for(&self, interval: Duration) {
        self.postpone_check(from_now(interval));
    }

    /// Also releases the operations that wait for a check.
    fn postpone_check(&self, until: u64) {
        self.check_due.store(until, Ordering::Release);
        self.checked.notify_waiters();
    }
}

struct ReleaseOnDrop<'a>(&'a SuspensionWatch);

impl Drop for ReleaseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.postpone_check(u64::MAX);
    }
}

fn from_now(delay: Duration) -> u64 {
    let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_add(delay);
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
