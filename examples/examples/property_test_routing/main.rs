//! Property tests for a mesh's routing: events reach exactly their declared consumers, and adding a
//! module does not affect the others. A deliberately false property shows how a failure is shrunk to
//! a minimal input.
//!
//! Run it with `cargo run -p mesh-examples --example property_test_routing`. In a service, these
//! would be `#[test]` functions.
#![expect(clippy::print_stdout, reason = "examples print their results")]

mod files;

use std::error::Error;

use files::mesh;
use mesh_testkit::mesh::run_case;
use mesh_testkit::strategies::declared_event;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngSeed, TestCaseResult, TestError, TestRunner};

async fn each_event_reaches_exactly_its_consumers(events: Vec<String>) -> TestCaseResult {
    let history = mesh(None).await?.route(&events).await;
    for trace in history.events(">") {
        prop_assert_eq!(trace.delivered_to(), trace.declared_consumers(), "{}", trace);
    }
    Ok(())
}

/// Adding a module that consumes any pattern does not change the deliveries to other modules.
async fn new_module_does_not_affect_others(
    (events, pattern): (Vec<String>, &str),
) -> TestCaseResult {
    let before = mesh(None).await?.route(&events).await;
    let after = mesh(Some(pattern)).await?.route(&events).await;
    for (before, after) in before.events(">").iter().zip(after.events(">")) {
        let mut others = after.handled_by();
        others.retain(|instance| instance.module.as_str() != "added");
        prop_assert_eq!(before.handled_by(), others, "{}", after);
    }
    Ok(())
}

/// A false property: `shop.order.*` does not match `shop.order.placed.express`.
async fn audit_handles_every_order(events: Vec<String>) -> TestCaseResult {
    let history = mesh(None).await?.route(&events).await;
    let orders = events.iter().filter(|event| event.starts_with("shop.order."));
    for trace in orders.flat_map(|order| history.events(order)) {
        prop_assert!(trace.deliveries("audit") > 0, "{}", trace);
    }
    Ok(())
}

/// Checks `property` on 48 inputs from a fixed seed. In a test, `PROPTEST_RNG_SEED` selects the
/// seed.
fn check<S: Strategy>(
    inputs: &S,
    property: impl AsyncFn(S::Value) -> TestCaseResult,
) -> Result<(), TestError<S::Value>> {
    let config = Config {
        cases: 48,
        rng_seed: RngSeed::Fixed(7),
        failure_persistence: None,
        ..Config::default()
    };
    TestRunner::new(config).run(inputs, |input| run_case(property(input)))
}

fn main() -> Result<(), Box<dyn Error>> {
    let events = prop::collection::vec(declared_event(mesh(None)), 1..12);
    check(&events, each_event_reaches_exactly_its_consumers)?;
    println!("each event reaches exactly its consumers");
    let patterns = select(&["#", "shop.>", "shop.order.placed", "*.stock.*", "mail.#"][..]);
    check(&(&events, patterns), new_module_does_not_affect_others)?;
    println!("a new module does not affect the others");

    match check(&events, audit_handles_every_order) {
        Err(TestError::Fail(reason, minimal)) => {
            println!("audit does not handle every order; minimal input: {minimal:?}");
            // Strip the source location that proptest appends to the message.
            let trace = reason.message().split(" at examples").next().unwrap_or_default();
            for step in trace.lines().skip(1) {
                println!("{step}");
            }
            Ok(())
        }
        other => Err(format!("expected the false property to fail: {other:?}").into()),
    }
}
