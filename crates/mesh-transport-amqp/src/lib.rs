#![doc = include_str!("../README.md")]

mod admin;
mod client;
mod connect;
mod consumer;
mod convert;
mod counts;
mod delegate;
mod error;
mod lock;
#[cfg(feature = "management")]
#[doc(hidden)]
pub mod management;
mod options;
mod publish;
mod registry;
mod release;
mod request;
mod sender;
mod session;
mod subscribe;
#[cfg(test)]
mod tests;

pub use connect::connect;
pub use mesh_transport_util::tls::{Tls, Trust};
pub use mesh_transport_util::{Auth, CredentialProvider, Endpoint};
pub use options::AmqpOptions;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub use session::frame::fuzzing;
#[cfg(feature = "raw")]
#[doc(hidden)]
pub use {error::from_lapin, session::connect_lapin};
