#![doc = include_str!("../README.md")]

#[cfg(feature = "admin")]
mod admin;
mod close;
mod connect;
mod connection;
mod consumer;
mod convert;
#[cfg(feature = "admin")]
mod dead_letters;
mod dial;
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
mod target;

pub use connect::connect;
#[cfg(feature = "admin")]
pub use dead_letters::DeadLetterKeeper;
#[cfg(feature = "kv")]
pub use kv::{BucketSettings, BucketStorage, NatsBucket, NatsState};
pub use options::{NatsOptions, StreamSettings};
#[cfg(feature = "admin")]
pub use seats::{NatsSeats, Released, Taken};
pub use target::{Source, Target, TargetError};
