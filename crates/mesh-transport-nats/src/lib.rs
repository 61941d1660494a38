#![doc = include_str!("../README.md")]

#[cfg(feature = "admin")]
mod admin;
mod client;
mod close;
mod connect;
mod consumer;
mod convert;
mod dial;
mod endpoint;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod jetstream;
#[cfg(feature = "kv")]
mod kv;
mod options;
mod pending;
mod publish;
mod request;
#[cfg(feature = "admin")]
mod seats;
mod server_error;
mod session;
mod subscribe;

pub use connect::connect;
pub use endpoint::{CredentialProvider, Endpoint, EndpointError};
#[cfg(feature = "kv")]
pub use kv::{BucketSettings, BucketStorage, NatsBucket, NatsKv};
pub use options::{NatsOptions, StreamSettings};
#[cfg(feature = "admin")]
pub use seats::{NatsSeats, ReleaseOutcome, TakeOutcome};
