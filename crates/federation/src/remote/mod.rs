//! Calls, events and watches between realms.

mod client;
mod error;
mod resolved;
mod watch;

#[cfg(test)]
mod tests;

pub use client::{CallOptions, RealmClient, RealmOptions};
pub use error::{RemoteError, StartError};
pub use resolved::{ResolvedClient, SendCounts, SendOutcome};
#[cfg(feature = "service")]
pub(crate) use watch::is_permanent;
pub(crate) use watch::is_watch_path;
pub use watch::{Watch, WatchEnd, WatchEvent};
