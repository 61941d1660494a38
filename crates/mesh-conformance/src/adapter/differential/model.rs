//! Checks a durable broker against a model of the port contract.
//!
//! Every delivery must be one that the model allows, every message that is due must be delivered, and the
//! counts and dead letters must match. The broker chooses the order of redeliveries and the reader.
//!
//! The model covers plain appends to [`Target::Sold`](super::Target::Sold),
//! [`Left`](super::Target::Left) and [`Report`](super::Target::Report). It also covers adding and
//! removing readers, every way to settle a delivery, advancing time and deleting consumers. Other
//! operations are skipped. On a harness without a manual clock, [`Operation::Advance`] takes real
//! time.

use mesh_core::port::Capability;

use super::driver::{self, Difference};
pub use super::durable::Operation;
use super::durable::{DurableSession, Mode};
use crate::adapter::harness::Harness;

/// The capabilities that [`check`] requires. Dead letters are checked if the broker has them.
pub const REQUIRED_CAPABILITIES: [Capability; 5] = [
    Capability::DurableConsumers,
    Capability::Deduplication,
    Capability::Sequences,
    Capability::AckWait,
    Capability::DelayedNak,
];

/// Runs `operations` against a new broker and the model.
///
/// # Errors
/// Returns the first [`Difference`].
pub async fn check(harness: &dyn Harness, operations: &[Operation]) -> Result<(), Difference> {
    driver::run::<DurableSession>(&REQUIRED_CAPABILITIES, &[harness], Mode::Model, operations).await
}
