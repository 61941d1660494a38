#![doc = include_str!("../README.md")]

mod access;
mod broker;
mod brokers;
mod connect;
mod consumer;
mod cutover;
mod listen;
mod mesh;
mod pending;
mod stream;
mod subscribe;
mod timer;
mod users;

#[cfg(test)]
mod tests;

pub use broker::Statistics;
pub use brokers::{
    InMemoryDurableBroker, InMemoryDurableBrokerBuilder, InMemoryExactBroker, InMemoryFilterBroker,
};
pub use listen::{Listener, NameInUseError, connect};
pub use mesh::InMemoryMesh;
pub use mesh_transport_util::SystemClock;
pub use users::User;
