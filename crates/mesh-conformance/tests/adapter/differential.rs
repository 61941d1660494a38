//! The model check and the comparison of two brokers both accept conforming brokers and detect
//! injected defects.

use std::fmt::Debug;

use mesh_conformance::adapter::differential::{self, Difference, compare, compare_core};
use mesh_conformance::adapter::memory::DurableHarness;
use mesh_conformance::adapter::model;
use mesh_conformance::adapter::strategies::{
    core_operations, durable_operations, expiring_operations, model_operations,
};
use mesh_core::port::Capability;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::reference::ReferenceHarness;

/// Runs a comparison with paused time, so that timeouts take no real time.
fn run(comparison: impl Future<Output = Result<(), Difference>>) -> Result<(), TestCaseError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    Ok(runtime.unwrap().block_on(comparison)?)
}

proptest! {
    #![proptest_config(crate::cases(2_000))]

    #[test]
    fn memory_broker_matches_the_model(operations in prop_oneof![model_operations(12), model_operations(60)]) {
        run(model::check(&DurableHarness, &operations))?;
    }
}

proptest! {
    #![proptest_config(crate::cases(400))]

    #[test]
    fn reference_broker_matches_the_model(operations in model_operations(60), dead_letters: bool) {
        let broker = ReferenceHarness::conforming();
        let broker = if dead_letters { broker } else { broker.without(Capability::DeadLetters) };
        run(model::check(&broker, &operations))?;
    }

    #[test]
    fn conforming_brokers_match_in_shared_capabilities(
        missing in prop::option::of(prop::sample::select(&Capability::ALL[..])),
        durable in prop_oneof![durable_operations(40), expiring_operations(40)],
        core in core_operations(40),
    ) {
        let first = ReferenceHarness::conforming();
        let second = missing.into_iter().fold(first.clone(), ReferenceHarness::without);
        let result = run(compare(&first, &second, &durable));
        match missing.filter(|missing| differential::REQUIRED_CAPABILITIES.contains(missing)) {
            Some(needed) => {
                let expected = format!("needs {needed:?}");
                prop_assert!(result.unwrap_err().to_string().contains(&expected));
            }
            None => result?,
        }
        run(compare_core(&first, &second, &core))?;
    }
}

/// The defects that a comparison of streams and consumers must detect.
const DURABLE: &[&str] = &[
    "ignores acks",
    "acks dropped deliveries",
    "hides appends from subscribers",
    "starts at the newest message",
    "records the replay subject in dead letters",
    "writes no dead letters",
    "deduplicates dead letters across consumers",
    "writes dead letters twice",
    "never increments the delivery count",
    "shares sequences between streams",
    "delivers everything twice",
    "does not report the ack wait",
    "ignores the expected sequence",
    "compares the expected sequence per stream",
    "loses the first append",
    "deletes a message on any consumer's ack",
    "omits the error from dead letters",
    "ignores the per-subject limit",
    "ignores nak delays",
    "ignores consumer filters",
    "does not requeue on close",
    "keeps replaced messages",
    "keeps acked work queue messages",
    "shares publish IDs between streams",
    "ignores consume permissions",
    "reports a new sequence for a duplicate",
    "ignores naks",
    "ignores the delivery limit",
    "permits every publish",
    "delivers replays to every consumer",
    "retires every consumer",
    "ignores retire",
    "stores duplicates",
    "stores no headers",
    "strips the prefix of a replay",
    "leaks its internal reply subject",
    "accepts appends without a stream",
    "requeues held deliveries when a reader is dropped",
    "accepts reserved headers",
    "treats terminate as a nak",
    "blocks on a replaced in-flight message",
];

/// The defects that only show when an ack wait expires.
const ACK_WAIT: &[&str] = &["never redelivers after the ack wait", "expires the ack wait early"];

/// The defects that a comparison of publish/subscribe and requests must detect.
const CORE: &[&str] = &[
    "replies to any reply address",
    "replies to refused requests",
    "drops reply headers",
    "delivers requests to every group member",
    "ignores size limits",
    "double-counts concurrent closes",
    "delivers to every group member",
    "drops every third message",
    "ends subscriptions with an error",
    "drops headers",
    "drops the reply address",
    "disconnects after an invalid publish",
    "does not echo to the publishing connection",
    "matches subjects by prefix",
    "keeps one subscription for a filter",
    "keeps dropped subscriptions",
    "leaves subscriptions open",
    "matches several tokens with a star",
    "lower-cases header names",
    "omits the responder from the reply address",
    "permits every publish",
    "permits every subscribe",
    "publishes after close",
    "ignores require_receiver",
    "requests after close",
    "reports no responders as a timeout",
    "delivers rejected messages",
    "serves after close",
    "leaks its internal reply subject",
    "sends a status message to the reply address",
    "subscribes after close",
    "merges all queue groups",
    "accepts reserved reply subjects",
    "accepts reserved headers",
    "reports a denial to the next publish",
    "times out at once",
    "waits for the timeout without responders",
    "always requires a receiver",
];

/// The defects that the model must detect.
const MODEL: &[&str] = &[
    "ignores acks",
    "acks dropped deliveries",
    "starts at the newest message",
    "writes no dead letters",
    "writes dead letters twice",
    "never increments the delivery count",
    "counts time in the backlog as deliveries",
    "reports no in-flight deliveries",
    "delivers everything twice",
    "does not report the ack wait",
    "loses the first append",
    "never redelivers after the ack wait",
    "deletes a message on any consumer's ack",
    "omits the error from dead letters",
    "ignores progress",
    "ignores the prefetch limit",
    "ignores nak delays",
    "ignores consumer filters",
    "does not requeue on close",
    "keeps acked work queue messages",
    "expires the ack wait early",
    "reorders work queues",
    "ignores naks",
    "ignores the delivery limit",
    "retires every consumer",
    "does not notify readers of retirement",
    "ignores retire",
    "stores duplicates",
    "treats terminate as a nak",
];

/// Asserts that `check` fails for each defect within 1,000 generated inputs.
#[expect(clippy::needless_pass_by_value, reason = "closures are passed by value")]
fn assert_detected<T: Debug>(
    defects: &[&'static str],
    strategy: &impl Strategy<Value = Vec<T>>,
    check: impl AsyncFn(&ReferenceHarness, &[T]) -> Result<(), Difference>,
) {
    let mut missed = defects.to_vec();
    let mut runner = TestRunner::deterministic();
    for _ in 0..1000 {
        if missed.is_empty() {
            return;
        }
        let operations = strategy.new_tree(&mut runner).unwrap().current();
        missed.retain(|defect| {
            run(check(&ReferenceHarness::conforming().with_defect(defect), &operations)).is_ok()
        });
    }
    assert!(missed.is_empty(), "undetected defects: {missed:?}");
}

#[test]
fn model_detects_defects() {
    assert_detected(MODEL, &model_operations(60), async |broker, all| {
        model::check(broker, all).await
    });
}

#[test]
#[ignore = "full tier"]
fn full_tier_comparison_detects_defects() {
    let other = ReferenceHarness::conforming();
    assert_detected(DURABLE, &durable_operations(40), async |broker, all| {
        compare(&other, broker, all).await
    });
    assert_detected(ACK_WAIT, &expiring_operations(40), async |broker, all| {
        compare(&other, broker, all).await
    });
    assert_detected(CORE, &core_operations(40), async |broker, all| {
        compare_core(&other, broker, all).await
    });
}
