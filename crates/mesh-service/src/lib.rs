#![doc = include_str!("../README.md")]
// The test kit enables no transport, and so uses only part of the start-up code.
#![cfg_attr(not(any(feature = "nats", feature = "amqp")), allow(dead_code))]

mod batch;
mod client;
mod context;
#[cfg(feature = "http")]
mod endpoints;
mod error;
mod event_ids;
mod extension;
mod manifest;
mod message;
#[cfg(any(feature = "nats", feature = "amqp"))]
mod process;
mod service;
mod start;

pub use batch::{Batch, BatchHandler};
pub use client::Client;
pub use context::{Context, Request};
#[cfg(feature = "http")]
pub use endpoints::Endpoints;
pub use error::{Error, Failure, Result};
pub use extension::Extension;
/// Re-export of `mesh-sdk`, the untyped client beneath a service.
pub use mesh_sdk as sdk;
pub use mesh_sdk::{Rate, RetryPolicy};
pub use message::{Event, Tool};
#[cfg(any(feature = "nats", feature = "amqp"))]
pub use process::{init_logging, shutdown_signal};
pub use service::{Handler, Response, Route, Service};
pub use start::Handle;

/// Prepares a broker that has no mesh file, as a [`Service`] does with `MESH_URL`.
pub mod standalone {
    pub use mesh_admin::standalone::{Error, Registration, controller, module};
}

/// What `mesh runtime` and `mesh bridge` share with typed services.
#[doc(hidden)]
pub mod internal {
    pub use crate::event_ids::EventIds;
    #[cfg(any(feature = "nats", feature = "amqp"))]
    pub use crate::process::{Connections, Store, connect, connect_without_store};
    pub use crate::start::IfUnavailable;
}
