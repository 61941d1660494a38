//! Routers, which forward messages along a tree of realms (protocol §8).
//!
//! [`Routes`] holds one router's parent and children and chooses the next hop without performing
//! I/O. [`RouterBridge`] subscribes to the router's inbox, `mx/route/1/<realm>/<shard>`, on a
//! backbone. It publishes messages for its own realm to that realm's mailbox, where the gateway's
//! guards check them. It forwards all other messages to the next router's inbox, unchanged except
//! for a decremented `ttl`.
//!
//! # Loops
//!
//! A message goes down to a child whose name is a prefix of the destination realm, and a router
//! cannot be its own child or a descendant of one of its children. Each downward hop therefore
//! matches a longer prefix of the destination, and a message that has gone down never goes up
//! again. Only parent links can form a loop, which is possible even if each router's own routes are
//! valid. `ttl` limits how long a message circulates in it.
//!
//! # Trust
//!
//! The `from` and `to` realms of an envelope are unauthenticated. To avoid acting as an open relay,
//! a router drops a message if both are outside its subtree ([`DropReason::Transit`]). A sender can
//! pass this check by forging `from`, so the backbone must restrict publishing to a router's inbox;
//! see [`Permissions::for_router`](mesh_core::permissions::Permissions::for_router). Only MXSEC/1 at
//! the destination authenticates the sender. The destination gateway applies its guards to routed
//! messages as to any others.

mod bridge;
mod counters;
mod reason;
mod routes;

#[cfg(test)]
mod tests;

pub use bridge::{FailingLink, RouterBridge, RouterOptions, RouterReport, RouterStatus};
pub use counters::RouterCounters;
pub use reason::DropReason;
pub use routes::{DEFAULT_MAX_TTL, DEFAULT_TTL, Hop, Routes, RoutesError};
