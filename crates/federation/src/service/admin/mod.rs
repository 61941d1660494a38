//! The admin API of a [`GatewayService`](super::GatewayService), and its client.
//!
//! The commands are served on the realm's local bus at `_operator.accepts.<command>`, where other
//! realms cannot reach them. [`AdminApi`](crate::AdminApi) documents `leases`, `evict` and
//! `sessions`.
//!
//! | Command | Request | Reply |
//! |---|---|---|
//! | `guards` | | [`GatewayStatus`] |
//! | `call` | `{uri, body?, deadlineMs?, profile?}` | `{body}` or `{failed}` |
//! | `emit` | as for `call` | `{body: null}` or `{failed}` |
//! | `watch` | `{uri, id}` | `{failed?}`; items follow on `watch.<id>.emits.item` |
//! | `renew` | `{id}` | `{known}`; keeps the watch for 30 s |
//! | `unwatch` | `{id}` | `{known}` |
//!
//! In the watch commands, `id` identifies the watch and is chosen by the client.

mod client;
mod server;
mod watch;
mod wire;

use std::time::Duration;

pub use client::{AdminClient, AdminError};
pub(super) use server::AdminServer;
pub use watch::RemoteWatch;
pub use wire::{
    FailureKind, GatewayStatus, GuardStatus, LeaseInfo, Page, RemoteFailure, SessionInfo,
    SubscriptionStatus, WatchItem,
};

/// The maximum timeout of [`AdminClient::call`].
pub const MAX_CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout of commands that the gateway handles without contacting another realm.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
