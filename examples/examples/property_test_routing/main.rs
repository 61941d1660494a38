//! Property tests for a mesh's routing: events reach exactly their declared consumers, a failing
//! handler gets ten attempts, and adding a module does not affect the others. A deliberately false
//! property shows how a failure is shrunk to a minimal input.
//!
//! Run it with `cargo run -p mesh-examples --example property_test_routing`. In a service, these
//! would be `#[test]` functions.
#![expect(
    clippy::print_stdout,
    clippy::panic,
    reason = "examples print their results, and properties fail by panicking"
)]

mod files;

use std::error::Error;
use std::fmt::Debug;

use files::{EVENTS, consumers_of, mesh};
use mesh_core::dead_letter::DeadLetterReason;
use mesh_sdk::{HandlerError, ReceivedEvent, SubscribeOptions};
use mesh_testkit::mesh::{History, TestMesh};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngSeed, TestError, TestRunner};

/// Uses a single-threaded runtime, so that runs are deterministic.
fn run<F: Future>(test: F) -> F::Output {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    match runtime.enable_all().build() {
        Ok(runtime) => runtime.block_on(test),
        Err(error) => unreachable!("cannot build the runtime: {error}"),
    }
}

/// Generates a sequence of the shop's events.
fn events() -> impl Strategy<Value = Vec<&'static str>> {
    prop::collection::vec(select(EVENTS), 1..12)
}

/// Subscribes every module to all of its `consumes` patterns, then publishes `events`.
async fn publish_all(events: &[&'static str], added_pattern: Option<&str>) -> History {
    let mesh = mesh(added_pattern).await;
    for instance in mesh.composition().mesh().instances() {
        let broker = mesh.broker_on(instance.node.as_str(), instance.module.as_str());
        let Some(module) = mesh.composition().mesh().module(&instance.module) else { continue };
        for filter in module.manifest.consumes.iter().flat_map(|pattern| pattern.filters()) {
            let options = SubscribeOptions::new(filter.clone());
            broker.subscribe(options, |_| async { Ok(()) }).await.unwrap_or_else(|e| panic!("{e}"));
        }
    }
    for event in events {
        mesh.broker("shop").publish(*event, &()).await.unwrap_or_else(|e| panic!("{e}"));
    }
    mesh.settle().await
}

fn each_event_reaches_exactly_its_consumers(events: &[&'static str]) -> Result<(), TestCaseError> {
    let history = run(publish_all(events, None));
    for trace in history.events(">") {
        prop_assert_eq!(trace.handled_by(), trace.declared_consumers(), "{}", trace);
        prop_assert_eq!(trace.delivered_to(), trace.declared_consumers(), "{}", trace);
    }
    Ok(())
}

/// Adding a module that consumes any pattern does not change the deliveries to other modules.
fn new_module_does_not_affect_others(
    events: &[&'static str],
    consumes: &str,
) -> Result<(), TestCaseError> {
    let (before, after) =
        (run(publish_all(events, None)), run(publish_all(events, Some(consumes))));
    for (before, after) in before.events(">").iter().zip(after.events(">")) {
        let mut others = after.handled_by();
        others.retain(|instance| instance.module.as_str() != "added");
        prop_assert_eq!(before.handled_by(), others, "{}", after);
    }
    Ok(())
}

/// Checks a handler that fails on every attempt before `succeeds_on`.
fn handler_gets_ten_attempts(succeeds_on: u32) -> Result<(), TestCaseError> {
    run(async {
        let mesh: TestMesh = mesh(None).await;
        let handler = move |event: ReceivedEvent| async move {
            if event.attempt < succeeds_on {
                return Err(HandlerError::retry("connection refused"));
            }
            Ok(())
        };
        let mail = mesh.broker("mail");
        mail.subscribe("shop.order.placed", handler).await.unwrap_or_else(|e| panic!("{e}"));
        let placed = mesh.broker("shop").publish("order.placed", &()).await;
        let placed = placed.unwrap_or_else(|e| panic!("{e}"));
        let history = mesh.settle().await;
        let trace = history.event(&placed.id);
        prop_assert_eq!(trace.deliveries("mail"), succeeds_on.min(10) as usize, "{}", trace);
        let dead: Vec<DeadLetterReason> =
            trace.dead_letters().map(|letter| letter.reason).collect();
        let expected =
            if succeeds_on > 10 { vec![DeadLetterReason::MaxAttempts] } else { Vec::new() };
        prop_assert_eq!(dead, expected, "{}", trace);
        Ok(())
    })
}

/// A false property: `shop.order.*` does not match `shop.order.placed.express`.
fn audit_handles_every_order(events: &[&'static str]) -> Result<(), TestCaseError> {
    let history = run(publish_all(events, None));
    for event in EVENTS.iter().filter(|event| event.starts_with("order.")) {
        for trace in history.events(&format!("shop.{event}")) {
            let handled =
                trace.handled_by().iter().any(|instance| instance.module.as_str() == "audit");
            prop_assert!(handled, "{}", trace);
        }
    }
    Ok(())
}

/// Checks `property` on 48 inputs from a fixed seed. In a test, `PROPTEST_RNG_SEED` selects the
/// seed.
fn check<S>(
    inputs: S,
    property: impl Fn(S::Value) -> Result<(), TestCaseError>,
) -> Result<(), TestError<S::Value>>
where
    S: Strategy,
    S::Value: Debug,
{
    let config = Config {
        cases: 48,
        rng_seed: RngSeed::Fixed(7),
        failure_persistence: None,
        ..Config::default()
    };
    TestRunner::new(config).run(&inputs, property)
}

fn main() -> Result<(), Box<dyn Error>> {
    check(events(), |events| each_event_reaches_exactly_its_consumers(&events))?;
    println!("each event reaches exactly its consumers");
    let patterns = select(&["#", "shop.>", "shop.order.placed", "*.stock.*", "mail.#"][..]);
    check((events(), patterns), |(events, consumes)| {
        new_module_does_not_affect_others(&events, consumes)
    })?;
    println!("a new module does not affect the others");
    check(1..=12_u32, handler_gets_ten_attempts)?;
    println!("a handler gets ten attempts");

    let consumers = consumers_of("order.placed");
    println!("{} consume order.placed", consumers.join(" and "));
    match check(events(), |events| audit_handles_every_order(&events)) {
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
