//! The test kit's integration tests.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs, unreachable_pub)]

mod strategies;
mod test_mesh;

use proptest::test_runner::Config;

/// Returns a configuration with `full` cases if `MESH_TEST_FULL` is set, and an eighth as many
/// otherwise. `PROPTEST_CASES` overrides both.
fn cases(full: u32) -> Config {
    let mut config = Config { failure_persistence: None, ..Config::default() };
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.cases = if std::env::var_os("MESH_TEST_FULL").is_some() { full } else { full / 8 };
    }
    config
}
