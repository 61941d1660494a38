#![doc = include_str!("../README.md")]

mod clock;
mod credential;
mod in_flight;
mod queue;
mod registry;
mod slot;
mod supervise;
#[cfg(test)]
mod tests;
#[cfg(feature = "tls")]
pub mod tls;

pub use clock::SystemClock;
pub use credential::{
    BrokerEndpoint, CredentialProvider, credential_error, insecure_file_mode, read_credential_file,
};
pub use in_flight::{InFlight, InFlightCounts, InFlightGuard};
pub use queue::Queue;
pub use registry::SubscriptionRegistry;
pub use slot::{
    CloseStage, ConnectionSlot, Phase, Session, closed_error, deadline, runtime_shutdown_error,
};
pub use supervise::supervise;
