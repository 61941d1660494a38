//! Random operations give the same results on the in-memory broker and on nats-server.
//!
//! Runs are deterministic. Set `PROPTEST_RNG_SEED` to use another seed.

use std::fmt::Debug;

use mesh_conformance::adapter::differential::{
    Difference, Operation, Target, compare, compare_core,
};
use mesh_conformance::adapter::memory::DurableHarness;
use mesh_conformance::adapter::strategies::{
    core_operations, durable_operations, expiring_operations,
};
use mesh_tests::by_tier;
use mesh_tests::harness::nats::NatsHarness;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed, TestRunner};

#[expect(clippy::needless_pass_by_value, reason = "callers pass a closure")]
fn check<T: Debug>(
    cases: u32,
    strategy: &impl Strategy<Value = Vec<T>>,
    run: impl AsyncFn(&[T]) -> Result<(), Difference>,
) {
    let rng_seed = match Config::default().rng_seed {
        RngSeed::Random => RngSeed::Fixed(20_261_130),
        fixed => fixed,
    };
    let config = Config { cases, rng_seed, max_shrink_time: 120_000, ..Config::default() };
    let config = Config { failure_persistence: None, max_global_rejects: 20, ..config };
    let result = TestRunner::new(config).run(strategy, |operations| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run(&operations)).map_err(|difference| match difference.is_too_slow() {
            true => TestCaseError::reject(difference.to_string()),
            false => TestCaseError::fail(difference.to_string()),
        })
    });
    result.unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn streams_and_consumers_match() {
    check(by_tier(6, 80), &durable_operations(25), async |operations| {
        compare(&DurableHarness, &NatsHarness::OneAccount, operations).await
    });
}

#[test]
fn core_messages_and_requests_match() {
    let run = async |operations: &[_]| {
        compare_core(&DurableHarness, &NatsHarness::OneAccount, operations).await
    };
    check(by_tier(6, 80), &core_operations(25), run);
}

#[test]
fn full_tier_streams_in_another_account_match() {
    check(40, &durable_operations(25), async |operations| {
        compare(&DurableHarness, &NatsHarness::Split, operations).await
    });
}

#[test]
fn full_tier_expired_ack_waits_match() {
    check(12, &expiring_operations(16), async |operations| {
        compare(&DurableHarness, &NatsHarness::OneAccount, operations).await
    });
}

#[test]
fn full_tier_partly_used_ack_wait_expires_once() {
    let append = Operation::Append { to: Target::Sold, id: None, last: None, restricted: false };
    let mut operations = vec![Operation::Attach { consumer: 1 }, append, append];
    // Each delay of the first message uses a part of the second one's ack wait.
    operations.extend([Operation::Nak { held: 0, delay: Some(1) }, Operation::Expire].repeat(5));
    check(1, &Just(operations), async |operations| {
        compare(&DurableHarness, &NatsHarness::OneAccount, operations).await
    });
}
