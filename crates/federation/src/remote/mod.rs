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
pub use watch::{Watch, WatchEnd, WatchEvent};
