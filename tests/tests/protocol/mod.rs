//! Wire vectors, property tests and regression tests for the formats in `mesh-core`.

mod corruption;
mod credentials;
mod documentation;
mod events;
mod examples;
mod federation;
mod grants;
mod links;
mod manifests;
mod meshes;
mod mx_vectors;
mod patterns;
mod provisioning;
mod regressions;
mod vectors;

use proptest::test_runner::Config;

/// Runs `count` cases in the full tier and a tenth of that in the default tier.
///
/// `PROPTEST_CASES` overrides both. Failures are not persisted: add a regression test instead.
fn cases(count: u32) -> Config {
    let mut config = Config { failure_persistence: None, ..Config::default() };
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.cases = mesh_tests::by_tier(count / 10, count);
    }
    config
}
