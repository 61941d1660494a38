#![doc = include_str!("../README.md")]

mod admin;
mod client;
mod connect;
mod consumer;
mod convert;
mod endpoint;
mod error;
mod options;
mod publish;
mod request;
mod session;
mod subscribe;
#[cfg(test)]
mod tests;

pub use connect::{CredentialProvider, connect};
pub use endpoint::{Endpoint, EndpointError};
pub use mesh_transport_util::credential_error;
pub use options::{AmqpOptions, OptionsError};
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub use session::frame::fuzzing;
