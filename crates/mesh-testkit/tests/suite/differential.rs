//! Both oracles accept conforming brokers and detect injected defects.

use std::fmt::Debug;

use mesh_core::port::Capability;
use mesh_testkit::differential::{self, Difference, compare, compare_live};
use mesh_testkit::mesh::beds::Durable;
use mesh_testkit::model;
use mesh_testkit::strategies::{lapsing_steps, live_steps, operations, steps};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::reference::Reference;

/// Runs a comparison with paused time, so that timeouts take no real time.
fn run(comparison: impl Future<Output = Result<(), Difference>>) -> Result<(), TestCaseError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
    Ok(runtime.unwrap().block_on(comparison)?)
}

proptest! {
    #![proptest_config(crate::cases(2_000))]

    #[test]
    fn memory_broker_matches_the_model(operations in prop_oneof![operations(12), operations(60)]) {
        run(model::check(&Durable, &operations))?;
    }
}

proptest! {
    #![proptest_config(crate::cases(400))]

    #[test]
    fn reference_broker_matches_the_model(operations in operations(60), dead_letters: bool) {
        let broker = Reference::honest();
        let broker = if dead_letters { broker } else { broker.without(Capability::DeadLetters) };
        run(model::check(&broker, &operations))?;
    }

    #[test]
    fn conforming_brokers_match_in_their_shared_capabilities(
        missing in prop::option::of(prop::sample::select(&Capability::ALL[..])),
        durable in prop_oneof![steps(40), lapsing_steps(40)],
        live in live_steps(40),
    ) {
        let first = Reference::honest();
        let second = missing.into_iter().fold(first.clone(), Reference::without);
        let result = run(compare(&first, &second, &durable));
        match missing.filter(|missing| differential::NEEDS.contains(missing)) {
            Some(needed) => {
                let expected = format!("needs {needed:?}");
                prop_assert!(result.unwrap_err().to_string().contains(&expected));
            }
            None => result?,
        }
        run(compare_live(&first, &second, &live))?;
    }
}

/// The defects that a comparison of streams and consumers must detect.
const DURABLE: &[&str] = &[
    "acks nothing",
    "acks what is dropped",
    "appends in silence",
    "begins with the newest",
    "buries a replay under its own subject",
    "buries nothing",
    "buries once for all",
    "buries twice",
    "counts no attempts",
    "counts over all streams",
    "delivers everything twice",
    "does not say how long a claim lasts",
    "expects nothing",
    "expects the last of the stream",
    "forgets an append",
    "forgets what one consumer settled",
    "gives no reason",
    "ignores a subject's share",
    "ignores the delay",
    "ignores the selection",
    "keeps claims of the closed",
    "keeps every declaration",
    "keeps settled work",
    "knows the ids of other streams",
    "lets anybody consume",
    "names a new sequence for a repeat",
    "naks nothing",
    "never gives up",
    "permits every publish",
    "replays to everyone",
    "retires every consumer",
    "retires nobody",
    "stores a repeat",
    "stores no headers",
    "strips the prefix of a replay",
    "shows where it waits for the broker",
    "swallows what no stream takes",
    "takes back what a reader handed on",
    "takes broker headers",
    "terminates nothing",
    "waits for who holds what was replaced",
];

/// The defects that only show when an ack wait expires.
const LAPSING: &[&str] = &["forgets what is never settled", "lets claims run out early"];

/// The defects that a comparison of publish/subscribe and requests must detect.
const LIVE: &[&str] = &[
    "answers anywhere",
    "answers with a refusal",
    "answers without headers",
    "calls every member",
    "checks no size",
    "counts for each that closes",
    "delivers twice in a group",
    "drops every third message",
    "ends subscriptions with an error",
    "forgets headers",
    "forgets the reply address",
    "hangs up after a refusal",
    "hears nothing of its own",
    "hears the subjects below",
    "keeps one subscription for a filter",
    "keeps what was dropped",
    "leaves subscriptions open",
    "lets a star match many",
    "lower-cases header names",
    "names nobody in the reply address",
    "permits every publish",
    "permits every subscribe",
    "publishes after close",
    "publishes to nobody",
    "requests after close",
    "says timed out for nobody",
    "sends what it refuses",
    "serves after close",
    "shows where it waits for the broker",
    "speaks at the reply address",
    "subscribes after close",
    "takes all groups for one",
    "takes any broker reply",
    "takes broker headers",
    "tells a denial to the next call",
    "times out at once",
    "waits for nobody",
    "wants a receiver for everything",
];

/// The defects that the model must detect.
const MODEL: &[&str] = &[
    "acks nothing",
    "acks what is dropped",
    "begins with the newest",
    "buries nothing",
    "buries twice",
    "counts no attempts",
    "counts an attempt for waiting",
    "counts no claims",
    "delivers everything twice",
    "does not say how long a claim lasts",
    "forgets an append",
    "forgets what is never settled",
    "forgets what one consumer settled",
    "gives no reason",
    "ignores progress",
    "ignores the bound",
    "ignores the delay",
    "ignores the selection",
    "keeps claims of the closed",
    "keeps settled work",
    "lets claims run out early",
    "lets work overtake",
    "naks nothing",
    "never gives up",
    "retires every consumer",
    "retires in silence",
    "retires nobody",
    "stores a repeat",
    "terminates nothing",
];

/// Asserts that `check` fails for each defect within 1,000 generated inputs.
#[expect(clippy::needless_pass_by_value, reason = "a closure")]
fn assert_detected<T: Debug>(
    defects: &[&'static str],
    strategy: &impl Strategy<Value = Vec<T>>,
    check: impl AsyncFn(&Reference, &[T]) -> Result<(), Difference>,
) {
    let mut missed = defects.to_vec();
    let mut runner = TestRunner::deterministic();
    for _ in 0..1000 {
        if missed.is_empty() {
            return;
        }
        let operations = strategy.new_tree(&mut runner).unwrap().current();
        missed.retain(|defect| {
            run(check(&Reference::honest().breaking(defect), &operations)).is_ok()
        });
    }
    assert!(missed.is_empty(), "undetected defects: {missed:?}");
}

#[test]
fn model_detects_defects() {
    assert_detected(MODEL, &operations(60), async |broker, all| model::check(broker, all).await);
}

#[test]
#[ignore = "full tier"]
fn full_tier_comparison_detects_defects() {
    let other = Reference::honest();
    assert_detected(DURABLE, &steps(40), async |broker, all| compare(&other, broker, all).await);
    assert_detected(LAPSING, &lapsing_steps(40), async |broker, all| {
        compare(&other, broker, all).await
    });
    assert_detected(LIVE, &live_steps(40), async |broker, all| {
        compare_live(&other, broker, all).await
    });
}
