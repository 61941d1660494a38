//! Fuzz targets for the parsers of untrusted input. The programs in `fuzz_targets` run them under
//! libFuzzer, and this crate's tests run them on generated seeds.
#![allow(clippy::expect_used, clippy::panic, reason = "a target reports a violation by panicking")]

pub mod targets;
#[cfg(test)]
mod tests;
