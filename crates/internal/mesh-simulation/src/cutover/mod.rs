//! Rehearsal of a cutover between two in-memory brokers.

pub mod demo;

mod checker;
mod rehearsal;
mod traffic;

#[cfg(test)]
mod tests;

pub use checker::{Checker, Totals};
pub use rehearsal::Rehearsal;
pub use traffic::{Traffic, TrafficTotals};
