#![doc = include_str!("../README.md")]

mod broker;
#[cfg(any(feature = "memory", feature = "nats", feature = "amqp"))]
mod connect;
mod consumer;
mod cutover;
mod decode;
mod dedup;
mod error;
mod event;
mod health;
mod keyed;
mod observe;
mod pointer;
pub mod provision;
mod publish;
mod ready;
mod request;
mod scope;
mod serve;
mod settings;
mod subscribe;
mod subscribe_options;
mod timeout;
mod worker;

#[cfg(test)]
mod tests;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/reference/observability.md")]
struct Observability;

pub use broker::{Broker, BrokerBuilder};
#[cfg(any(feature = "memory", feature = "nats", feature = "amqp"))]
pub use connect::{ConnectError, connect, connect_without_store, credential_path};
pub use cutover::CutoverConnection;
pub use dedup::MemoryDedupStore;
pub use error::{BuildError, HandleError, PublishError, RequestError, SubscribeError};
pub use event::{HandlerError, ReceivedEvent};
pub use health::Health;
/// Re-export of `mesh-core`, which defines the types used in this crate's API.
pub use mesh_core as core;
pub use mesh_core::event::{Rate, RetryPolicy};
/// Re-export of `mesh-manifest`, which parses manifests and mesh files.
pub use mesh_manifest as manifest;
/// Durable local state in SQLite. Requires the `store` feature.
#[cfg(feature = "store")]
pub use mesh_store as store;
/// Re-export of `mesh-transport-amqp`. Requires the `amqp` feature.
#[cfg(feature = "amqp")]
pub use mesh_transport_amqp as amqp;
/// Re-export of `mesh-transport-mem`. Requires the `memory` feature.
#[cfg(feature = "memory")]
pub use mesh_transport_mem as memory;
/// Re-export of `mesh-transport-nats`. Requires the `nats` feature.
#[cfg(feature = "nats")]
pub use mesh_transport_nats as nats;
pub use observe::{HandlerContext, Propagator, describe_metrics};
pub use pointer::{JsonPointer, JsonPointerError};
pub use publish::{OutgoingEvent, Published};
pub use request::ToolRequest;
pub use scope::{Events, Full, Has, RequestOnly, Scope, Tools};
pub use serve::ToolCall;
#[doc(hidden)]
pub use subscribe_options::{BatchLimits, InvalidBatch};
pub use subscribe_options::{Handlers, SubscribeOptions};
pub use worker::{ShutdownReport, SubscriptionState};
#[cfg(any(feature = "nats", feature = "amqp"))]
pub use {
    connect::{connect_endpoint, connect_endpoint_with_store},
    mesh_transport_util::tls::{Tls, Trust},
    mesh_transport_util::{Auth, CredentialProvider, Endpoint},
};

/// Building blocks for a new transport. See `docs/guides/adding-a-transport.md` in the repository.
pub mod transport {
    pub use mesh_transport_util::{
        CloseStage, ConnectionSlot, InFlight, InFlightCounts, InFlightGuard, Queue, Session,
        SubscriptionRegistry, SystemClock, supervise,
    };
}
