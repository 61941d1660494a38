#![doc = include_str!("../README.md")]

mod answers;
#[cfg(feature = "discovery")]
mod cache;
mod counted;
#[cfg(feature = "discovery")]
pub mod discovery;
pub mod edge;
mod event;
mod expiring;
#[cfg(any(feature = "discovery", feature = "security"))]
mod freshness;
pub mod lease;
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
#[cfg(test)]
mod simulation;
mod state;
#[cfg(test)]
mod testing;

pub use answers::{
    AnswerCounts, AnswerLimits, Answers, AnswersClosed, RegisterError, Reply, Settled, Waiting,
};
pub use event::EventError;
#[cfg(any(feature = "discovery", feature = "security"))]
pub use freshness::Freshness;
pub use local::{
    Call, ComponentHost, Handler, HostCounts, HostError, HostOptions, HostReport, LocalError,
    LocalOptions, LocalRequestReplyClient, Registration, Remote, ReplyCounts,
};
pub use operator::OperatorDesk;
pub use random::{OsRandom, Random, Seeded};
pub use remote::{
    CallOptions, Direct, DirectError, DirectErrorKind, RealmClient, RealmOptions, RemoteError,
    ResolvedClient, Seen, SendCounts, SendError, Sent, Sign, SignError, StartError, Watch,
    WatchEnd,
};
pub use state::{
    InMemoryState, MemoryUsage, SharedReplay, SharedReplayOptions, StateLimits, StoreAway,
};
