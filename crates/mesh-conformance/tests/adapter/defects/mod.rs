//! Tests the suite itself: every case must fail against a broker with a matching defect.

mod administration;
mod requests;
mod streams;
mod transport;

use std::collections::BTreeSet;

use mesh_conformance::adapter::suite::{self, Case, Outcome};
use mesh_core::port::Capability;

use crate::reference::ReferenceHarness;

/// The name of a case, and a defect that it must detect.
type CaseDefect = (&'static str, &'static str);

const DEFECTS: &[&[CaseDefect]] =
    &[transport::DEFECTS, streams::DEFECTS, requests::DEFECTS, administration::DEFECTS];

fn defects() -> impl Iterator<Item = CaseDefect> {
    DEFECTS.iter().flat_map(|port| port.iter().copied())
}

fn case(name: &str) -> Case {
    let found = suite::cases().find(|case| case.name() == name);
    found.unwrap_or_else(|| panic!("no case {name}"))
}

async fn failure(broker: &ReferenceHarness, case: &Case) -> Option<String> {
    match suite::run_case(broker, case).await {
        Outcome::Failed(cause) => Some(cause),
        _ => None,
    }
}

#[tokio::test(start_paused = true)]
async fn each_defect_fails_its_case() {
    let mut undetected = Vec::new();
    for (name, defect) in defects() {
        let defective = ReferenceHarness::conforming().with_defect(defect);
        match failure(&defective, &case(name)).await {
            Some(cause) => println!("{name}: a broker that {defect}\n    {cause}"),
            None => undetected.push(format!("{name}: a broker that {defect}")),
        }
    }
    assert!(undetected.is_empty(), "undetected defects:\n{}", undetected.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn undeclared_capability_fails_fallback_cases() {
    let mut undetected = Vec::new();
    let mut covered = BTreeSet::new();
    for case in suite::cases().filter(Case::has_fallback) {
        let capability = case.required_capability().or(case.port());
        let capability = capability
            .unwrap_or_else(|| panic!("{} has a fallback but no capability", case.name()));
        let defective = ReferenceHarness::conforming()
            .without(capability)
            .with_defect("implements undeclared capabilities");
        covered.insert(capability);
        match failure(&defective, &case).await {
            Some(cause) => println!("{}: without {capability:?}\n    {cause}", case.name()),
            None => undetected.push(case.name()),
        }
    }
    assert!(undetected.is_empty(), "cases that did not fail: {undetected:?}");
    let mut all = BTreeSet::from(Capability::ALL);
    // `ScopedReplies` only adds guarantees. A transport without it may still refuse foreign reply
    // addresses, so it has no fallback to test.
    all.remove(&Capability::ScopedReplies);
    // Likewise, a dead letter may contain more details than the transport declares.
    all.remove(&Capability::DeadLetterReasons);
    assert_eq!(covered, all, "capabilities with a tested fallback");
}

#[test]
fn every_case_has_defect() {
    let with_defect: BTreeSet<_> = defects().map(|(case, _)| case).collect();
    let cases: BTreeSet<_> = suite::cases().map(|case| case.name()).collect();
    assert_eq!(with_defect, cases);
}

/// Returns the failure message of a case that runs against a broker with `defect`.
async fn failure_message(defect: &'static str, name: &str) -> String {
    let defective = ReferenceHarness::conforming().with_defect(defect);
    failure(&defective, &case(name)).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn hung_case_times_out() {
    let cause = failure_message("never advances time", "consume_ack_is_final").await;
    assert_eq!(cause, "timed out after 60s");
}

#[tokio::test(start_paused = true)]
async fn transport_panic_fails_only_its_case() {
    let cause = failure_message("panics", "publish_without_subscribers_is_accepted").await;
    assert_eq!(cause, "panicked: injected panic");
}

#[tokio::test(start_paused = true)]
async fn start_failure_reports_cause() {
    let cause = failure_message("does not start", "states_end_with_closed").await;
    assert!(cause.starts_with("cannot start the broker: address in use"), "{cause}");
}

#[tokio::test(start_paused = true)]
async fn failure_includes_case_location() {
    let cause =
        failure_message("loses the first append", "append_returns_after_message_is_stored").await;
    assert!(cause.contains("cases/append.rs:"), "{cause}");
}

#[tokio::test(start_paused = true)]
async fn report_lists_and_counts_failures() {
    let report = suite::run(&ReferenceHarness::conforming().with_defect("ignores acks")).await;
    let failed: Vec<_> = report.failures().collect();
    assert!(failed.contains(&"consume_ack_is_final"), "{failed:?}");
    assert!(failed.len() < 20, "{failed:?}");
    let outcome = report.outcome("publish_reaches_every_subscriber");
    assert_eq!(outcome, Some(&Outcome::Passed));
    let table = report.to_string();
    assert!(table.ends_with(&format!("{} failed", failed.len())), "{table}");
    let result = std::panic::catch_unwind(|| report.assert_passed());
    assert!(result.is_err());
}
