//! Randomised testing of a broker against an oracle: either a second broker or the [`model`].
//!
//! [`compare`] and [`compare_core`] run the same operations on two brokers, usually an adapter and
//! the in-memory durable broker. Results, deliveries, counts and dead letters must be equal. A
//! difference is a bug in one of them, or unspecified behaviour that the port contract should
//! document.
//!
//! After each operation, both brokers are polled until they are idle and equal, or until the
//! harness's [timeout](crate::adapter::suite::Harness::operation_timeout) expires. The contract
//! leaves the following open, so it is not compared:
//!
//! - which reader of a consumer or member of a queue group gets a message;
//! - whether a core subscriber receives a message that the stream rejects or discards as a
//!   duplicate;
//! - when a message is dead-lettered if its consumer has no reader;
//! - the caller identity reported with a request, and any sizes and times.

mod driver;
mod durable;
pub mod model;
mod oracle;
mod pubsub;

pub use driver::Difference;
pub use durable::{ExpectedLast, Operation, Target};
use mesh_core::port::Capability;
pub use pubsub::{CoreOperation, PublishMode, ResponderMode};

use crate::adapter::harness::Harness;

/// The capabilities that [`compare`] requires. Others are compared if both brokers have them.
pub const REQUIRED_CAPABILITIES: [Capability; 4] = [
    Capability::DurableConsumers,
    Capability::Deduplication,
    Capability::Sequences,
    Capability::DelayedNak,
];

/// Runs operations on streams and durable consumers against a new broker of each harness.
///
/// # Errors
/// Returns the first [`Difference`].
pub async fn compare(
    first: &dyn Harness,
    second: &dyn Harness,
    operations: &[Operation],
) -> Result<(), Difference> {
    let mode = durable::Mode::Differential { expires: operations.contains(&Operation::Expire) };
    driver::run::<durable::DurableSession>(
        &REQUIRED_CAPABILITIES,
        &[first, second],
        mode,
        operations,
    )
    .await
}

/// Runs publish/subscribe and request operations against a new broker of each harness. Operations that
/// either broker does not support are skipped.
///
/// # Errors
/// Returns the first [`Difference`].
pub async fn compare_core(
    first: &dyn Harness,
    second: &dyn Harness,
    operations: &[CoreOperation],
) -> Result<(), Difference> {
    driver::run::<pubsub::CoreSession>(&[], &[first, second], (), operations).await
}
