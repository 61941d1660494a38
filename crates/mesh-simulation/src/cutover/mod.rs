//! Rehearsal of a cutover between two in-memory brokers.

mod checker;
mod rehearsal;
#[cfg(feature = "simulator")]
mod traffic;

#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
#[cfg(feature = "simulator")]
mod orchestrator_tests;
#[cfg(test)]
#[cfg(feature = "simulator")]
mod tests;

pub use checker::{Checker, Totals};
pub use rehearsal::Rehearsal;
#[cfg(feature = "simulator")]
pub use traffic::{Traffic, TrafficTotals};
