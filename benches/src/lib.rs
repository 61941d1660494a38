//! Benchmarks are ratios: our code and a hand-written baseline take turns in one process, so a
//! machine that slows down slows both. Each benchmark prints one line a comparison; nothing here
//! is a test, and no figure makes a run fail.
//!
//! ```
//! use mesh_benches::Comparison;
//!
//! let report = Comparison::new("sum", 1_000)
//!     .rounds(5)
//!     .run(|| (0..1_000u64).sum::<u64>(), || (1..=1_000u64).rev().sum::<u64>());
//! assert!(report.ratio > 0.0);
//! ```
#![allow(clippy::unwrap_used, reason = "a benchmark may fail loudly")]

pub mod amqp;
mod comparison;
pub mod envelope;
pub mod nats;
pub mod race;

pub(crate) use comparison::median;
pub use comparison::{Comparison, Goal, Report};
