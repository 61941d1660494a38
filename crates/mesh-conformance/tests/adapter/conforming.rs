//! A broker without defects passes the suite, with any set of capabilities.

use mesh_conformance::adapter::suite::{self, Hook, Outcome};
use mesh_core::port::Capability;

use crate::reference::ReferenceHarness;

#[tokio::test(start_paused = true)]
async fn conforming_broker_passes_every_case() {
    let report = suite::run(&ReferenceHarness::conforming()).await;
    report.assert_passed();
    let passed = |(_, outcome): &(_, Outcome)| *outcome == Outcome::Passed;
    assert!(report.rows().iter().all(passed), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conforming_broker_passes_on_multi_thread_runtime() {
    suite::run(&ReferenceHarness::conforming()).await.assert_passed();
}

#[tokio::test(start_paused = true)]
async fn broker_without_capabilities_passes_remaining_cases() {
    let report = suite::run(&ReferenceHarness::with_capabilities(&[])).await;
    report.assert_passed();
    let count = |predicate: fn(&Outcome) -> bool| {
        report.rows().iter().filter(|(_, outcome)| predicate(outcome)).count()
    };
    // Fallbacks for capabilities such as `Sequences` are skipped, because they need the streams
    // port.
    let unsupported = count(|outcome| matches!(outcome, Outcome::Unsupported(_)));
    assert_eq!(unsupported, 6, "{report}");
    assert!(count(|outcome| *outcome == Outcome::Passed) >= 20, "{report}");
}

#[tokio::test(start_paused = true)]
async fn missing_capability_is_reported() {
    for capability in Capability::ALL {
        let report = suite::run(&ReferenceHarness::conforming().without(capability)).await;
        report.assert_passed();
        let outcomes = [Outcome::Unsupported(capability), Outcome::Skipped(capability)];
        let names_capability = |(_, outcome): &(_, Outcome)| outcomes.contains(outcome);
        assert!(report.rows().iter().any(names_capability), "{capability:?}\n{report}");
    }
}

#[tokio::test(start_paused = true)]
async fn missing_hook_skips_dependent_cases() {
    let report = suite::run(&ReferenceHarness::conforming().without_hooks()).await;
    report.assert_passed();
    let hook_cases: Vec<_> = suite::cases().filter(|case| case.hook().is_some()).collect();
    assert!(!hook_cases.is_empty());
    for case in hook_cases {
        let outcome = report.outcome(case.name());
        assert_eq!(outcome, Some(&Outcome::MissingHook(Hook::SetPermissions)), "{}", case.name());
    }
    let skipped = "skipped: the harness cannot change permissions";
    assert!(report.to_string().contains(skipped), "{report}");
}
