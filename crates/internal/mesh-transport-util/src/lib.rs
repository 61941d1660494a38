#![doc = include_str!("../README.md")]

mod clock;
mod credential;
#[cfg(feature = "tls")]
mod endpoint;
mod in_flight;
mod log_limit;
mod nats_version;
#[cfg(feature = "tls")]
mod provider;
mod queue;
mod registry;
mod slot;
mod supervise;
mod suspension;
#[cfg(test)]
mod tests;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(unix)]
mod watchdog;

pub use clock::SystemClock;
pub use credential::{credential_error, insecure_file_mode, read_credential_file};
#[cfg(feature = "tls")]
pub use endpoint::{Auth, Endpoint, connect_tcp};
pub use in_flight::{InFlight, InFlightCounts, InFlightGuard};
pub use log_limit::flood_limit;
pub use nats_version::{NatsFeature, NatsVersion};
#[cfg(feature = "tls")]
pub use provider::CredentialProvider;
pub use queue::Queue;
pub use registry::SubscriptionRegistry;
pub use slot::{
    CloseStage, ConnectionSlot, Session, closed_error, deadline, runtime_shutdown_error,
};
pub use supervise::supervise;
#[cfg(unix)]
pub use watchdog::watchdog;
