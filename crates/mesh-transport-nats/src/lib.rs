#![doc = include_str!("../README.md")]

#[cfg(feature = "admin")]
mod admin;
mod auth;
mod batch;
mod client;
mod close;
mod connect;
mod consumer;
mod convert;
mod dial;
mod error;
mod failover;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod jetstream;
#[cfg(feature = "kv")]
mod kv;
mod options;
mod pending;
#[cfg(feature = "admin")]
mod probe;
mod publish;
mod relay;
mod request;
#[cfg(feature = "admin")]
mod seats;
mod server_error;
mod session;
mod subscribe;

pub use connect::connect;
#[cfg(feature = "kv")]
pub use kv::{BucketSettings, BucketStorage, NatsBucket, NatsKv};
pub use mesh_transport_util::tls::{Tls, Trust};
pub use mesh_transport_util::{Auth, CredentialProvider, Endpoint};
pub use options::NatsOptions;
#[cfg(feature = "admin")]
#[doc(hidden)]
pub use probe::{Greeting, NatsProbe, ProbedClient};
#[cfg(feature = "admin")]
#[doc(hidden)]
pub use seats::{NatsSeats, ReleaseOutcome, TakeOutcome};
