//! Checks the output of the examples, and runs the code that the guides show.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "test helpers")]

mod core_libraries;
mod delivery;
mod dependencies;
mod embedding;
mod output;
mod postgres;
mod routing;
mod sizing;
mod snippets;
mod testing;
