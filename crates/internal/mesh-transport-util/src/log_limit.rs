//! Limits the log lines that another user of the bus can cause.

use std::time::Duration;

use mesh_core::log_limit::LogLimit;

/// Returns a limit of 60 lines a minute, which says when it omits some.
#[must_use]
pub fn flood_limit() -> LogLimit {
    LogLimit::new(60, Duration::from_secs(60)).with_notice(|| {
        tracing::warn!("omitting further warnings like the ones above for up to a minute");
    })
}
