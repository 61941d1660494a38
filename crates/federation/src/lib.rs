#![doc = include_str!("../README.md")]

mod answers;
#[cfg(feature = "discovery")]
mod cache;
mod counted;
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

pub use answers::{
    AnswerCounts, AnswerLimits, Answers, AnswersClosed, RegisterError, Reply, Settled, Waiting,
};
pub use direct::{Direct, DirectError, DirectErrorKind};
pub use event::EventError;
#[cfg(any(feature = "discovery", feature = "security"))]
pub use freshness::Freshness;
pub use local::{
    Call, ComponentHost, Handler, HostCounts, HostError, HostOptions, HostReport, LocalError,
    LocalOptions, LocalRequestReplyClient, Registration, Remote,
};
pub use operator::OperatorDesk;
pub use random::{OsRandom, Random, Seeded};
pub use remote::{
    CallOptions, RealmClient, RealmOptions, RemoteError, ResolvedClient, Seen, SendCounts, Sent,
    StartError, Watch, WatchEnd,
};
pub use sign::{Sign, SignError};
pub use state::{
    InMemoryState, MemoryUsage, SharedReplay, SharedReplayOptions, StateLimits, StoreAway,
};
