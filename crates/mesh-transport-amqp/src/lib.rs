#![doc = include_str!("../README.md")]

mod admin;
mod client;
mod connect;
mod consumer;
mod convert;
mod error;
mod options;
mod publish;
mod request;
mod session;
mod subscribe;
mod target;
#[cfg(test)]
mod tests;

pub use connect::{Source, connect};
pub use mesh_transport_util::unreadable;
pub use options::{AmqpOptions, OptionsError};
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub use session::frame::fuzzing;
pub use target::{Target, TargetError};
