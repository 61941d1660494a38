#![doc = include_str!("../README.md")]

mod broker;
#[cfg(any(feature = "memory", feature = "nats", feature = "amqp"))]
mod connect;
mod dispatch;
mod error;
mod event;
mod handled;
mod health;
mod keyed;
mod observe;
pub mod provision;
mod publish;
mod request;
mod retry;
mod scope;
mod serve;
mod subscribe;
mod subscription;
mod worker;

#[cfg(test)]
mod tests;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/observability.md")]
struct Observability;

pub use broker::{Broker, BrokerBuilder, Closed};
#[cfg(any(feature = "memory", feature = "nats", feature = "amqp"))]
pub use connect::{ConnectError, connect, credential_path};
pub use error::{BuildError, HandleError, PublishError, RequestError, SubscribeError};
pub use event::{HandlerError, ReceivedEvent};
pub use handled::MemoryHandled;
pub use health::{Binding, Health};
pub use observe::{Propagator, describe_metrics};
pub use publish::{Emission, Published};
pub use request::ToolRequest;
pub use retry::RetryPolicy;
pub use scope::{Asking, Events, Has, Scope, Tools, Whole};
pub use serve::ToolCall;
pub use subscription::Subscription;

/// The crate `mesh-core`, whose types the verbs take and give, for who depends on this crate alone.
pub use mesh_core as core;

/// The crate `mesh-transport-mem`, with the feature `memory`.
#[cfg(feature = "memory")]
pub use mesh_transport_mem as memory;

/// The crate `mesh-transport-nats`, with the feature `nats`.
#[cfg(feature = "nats")]
pub use mesh_transport_nats as nats;

/// The crate `mesh-transport-amqp`, with the feature `amqp`.
#[cfg(feature = "amqp")]
pub use mesh_transport_amqp as amqp;

/// The crate `mesh-store`, with the feature `store`.
#[cfg(feature = "store")]
pub use mesh_store as store;
