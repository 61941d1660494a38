//! Fixtures for the benchmarks, which compare each adapter with hand-written client code.
//!
//! The implementations being compared take turns in one process, so a noisy machine has little
//! effect on the ratio between them. The benchmarks only report their results; a slow result does
//! not fail the run.
#![allow(clippy::unwrap_used, reason = "a benchmark may fail loudly")]

pub mod amqp;
pub mod envelope;
pub mod nats;
pub mod runner;
