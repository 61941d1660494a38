//! Shared fixtures for the workspace's tests, examples and benchmarks. Not published.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a fixture that cannot be set up fails the test"
)]
#![allow(missing_docs, reason = "not a published API")]

pub mod amqp;
pub mod amqp_endpoint;
pub mod cutover;
pub mod harness;
pub mod health;
pub mod schedule;
pub mod servers;
pub mod skewed_clock;
pub mod split;
pub mod topology;
pub mod wait;

/// Returns `full` under `cargo xtask test --full` and `default` otherwise.
///
/// Use it to run more random seeds, test cases or account layouts in the full test tier. When
/// that tier repeats a test on the oldest brokers, this returns `default`.
pub fn by_tier<T>(default: T, full: T) -> T {
    if std::env::var_os("MESH_TEST_FULL").is_some() { full } else { default }
}
