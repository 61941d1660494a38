#![doc = include_str!("../README.md")]

mod clock;
mod in_flight;
mod queue;
mod registry;
mod slot;
mod source;
mod supervise;
#[cfg(test)]
mod tests;
#[cfg(feature = "tls")]
pub mod tls;

pub use clock::SystemClock;
pub use in_flight::{InFlight, InFlightGuard, Tally};
pub use queue::Queue;
pub use registry::SubscriptionRegistry;
pub use slot::{ConnectionSlot, Phase, Session, Stage, closed, deadline, runtime_ended};
pub use source::{Destination, Source, document, exposure, unreadable};
pub use supervise::supervise;
