//! Fixtures for the benchmarks, which compare each adapter with hand-written client code.
//!
//! The variants alternate in one process, so the ratio between them is robust against a noisy
//! machine. No result makes a run fail.
#![allow(clippy::unwrap_used, reason = "a benchmark may fail loudly")]

pub mod amqp;
pub mod envelope;
pub mod nats;
pub mod runner;
