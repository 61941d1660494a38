#![doc = include_str!("../README.md")]

#[cfg(feature = "discovery")]
mod cache;
mod counters;
mod direct;
#[cfg(feature = "discovery")]
pub mod discovery;
pub mod edge;
mod event;
mod expiring;
#[cfg(any(feature = "discovery", feature = "security"))]
mod freshness;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod lease;
mod limiter;
mod local;
mod operator;
mod outbox;
mod random;
mod remote;
mod requests;
pub mod router;
#[cfg(feature = "security")]
pub mod security;
#[cfg(feature = "service")]
pub mod service;
pub mod session;
mod sign;
#[cfg(test)]
mod simulation;
mod state;
#[cfg(test)]
mod test_network;
#[cfg(test)]
mod testing;

pub use direct::{DirectError, DirectErrorKind, DirectRoute};
pub use event::EventError;
#[cfg(any(feature = "discovery", feature = "security"))]
pub use freshness::Freshness;
pub use limiter::ListedRealms;
pub use local::{
    Call, ComponentHost, Handler, HostCounts, HostError, HostOptions, HostReport, LocalError,
    LocalOptions, LocalRequestReplyClient, Registration, Remote,
};
pub use operator::AdminApi;
pub use random::{OsRandom, Random, SeededRandom};
pub use remote::{
    CallOptions, RealmClient, RealmOptions, RemoteError, ResolvedClient, SendCounts, SendOutcome,
    StartError, Watch, WatchEnd, WatchEvent,
};
pub use requests::{PendingRequests, RegisterError, Reply, RequestCounts, RequestLimits};
use requests::{ReplyMatch, TableClosedError};
pub use sign::{Sign, SignError};
#[cfg(test)]
use state::{MemoryKv, MemoryKvLimits};
pub use state::{OnStoreError, SharedReplayGuard, SharedReplayOptions, Stores};
