//! Tests the key-value suite: each documented guarantee has a case, which fails against a matching
//! defect.

mod reference;

use std::collections::{BTreeMap, BTreeSet};

use mesh_conformance::adapter::kv::{self, StoreHook};
use mesh_conformance::adapter::suite::Outcome;
use reference::ReferenceHarness;

/// The name of a case, and a defect that it must detect.
const DEFECTS: &[(&str, &str)] = &[
    ("read_returns_written_value", "truncates values"),
    ("read_returns_none_if_absent", "keeps removed entries"),
    ("read_returns_none_if_expired", "never expires entries"),
    ("read_sees_write_from_other_handle", "caches reads"),
    ("read_is_scoped_to_bucket", "shares one bucket between all names"),
    ("write_if_absent_succeeds_once", "overwrites on create"),
    ("write_if_revision_requires_exact_match", "ignores the expected revision"),
    ("write_without_precondition_replaces_entry", "ignores updates"),
    ("write_increases_revision", "resets revisions"),
    ("write_has_one_winner_under_contention", "checks the revision outside the lock"),
    ("write_treats_expired_entry_as_absent", "cannot recreate an expired key"),
    ("write_resets_lifetime", "does not renew the TTL"),
    ("write_at_limit_succeeds", "rejects a value at the size limit"),
    ("write_over_limit_is_too_large", "ignores the size limit"),
    ("write_to_full_bucket_fails", "evicts entries when full"),
    ("write_to_full_bucket_fails", "ignores the bucket limit"),
    ("write_to_full_bucket_fails", "rejects updates when full"),
    ("write_during_outage_is_unavailable", "ignores outages"),
    ("write_during_outage_is_unavailable", "reports an outage as corruption"),
    ("remove_deletes_entry", "keeps removed entries"),
    ("remove_with_wrong_revision_conflicts", "ignores the expected revision"),
    ("remove_succeeds_if_absent", "reports a conflict for a missing key"),
    ("watch_yields_snapshot_then_caught_up", "omits the initial entries"),
    ("watch_yields_snapshot_then_caught_up", "never marks the end of the initial entries"),
    ("watch_yields_changes_in_order", "skips every second change"),
    ("watch_reports_expiry", "does not report expiries"),
    ("watch_misses_no_concurrent_write", "misses changes after the snapshot"),
    ("watch_fails_when_lagging", "skips changes for a slow watcher"),
    ("watch_fails_on_outage", "does not end watches on an outage"),
];

#[tokio::test(start_paused = true)]
async fn conforming_store_passes_every_case() {
    let report = kv::run(&ReferenceHarness::conforming()).await;
    report.assert_passed();
    assert_eq!(report.rows().len(), 25);
}

#[tokio::test(start_paused = true)]
async fn each_defect_fails_its_case() {
    let mut undetected = Vec::new();
    for (name, defect) in DEFECTS {
        let case = kv::cases().find(|case| case.name() == *name).unwrap();
        match kv::run_case(&ReferenceHarness::with_defect(defect), &case).await {
            Outcome::Failed(cause) => println!("{name}: a store that {defect}\n    {cause}"),
            _ => undetected.push(format!("{name}: a store that {defect}")),
        }
    }
    assert!(undetected.is_empty(), "undetected defects:\n{}", undetected.join("\n"));
    let with_defect: BTreeSet<_> = DEFECTS.iter().map(|(name, _)| *name).collect();
    let cases: BTreeSet<_> = kv::cases().map(|case| case.name()).collect();
    assert_eq!(with_defect, cases, "every case needs a defect");
}

#[test]
fn cases_match_documented_guarantees() {
    let port = include_str!("../../../../mesh-core/src/store/key_value.rs");
    let guarantees = super::coverage::guarantees(&[port]);
    let hook = |text: &str| match text {
        text if text.contains("[if the harness can limit the size]") => {
            Some(StoreHook::SmallBucket)
        }
        text if text.contains("[if the harness can stop the store]") => Some(StoreHook::Outage),
        text if text.contains("[if the harness knows the buffer size]") => {
            Some(StoreHook::WatchCapacity)
        }
        _ => None,
    };
    let normalise = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let documented: BTreeMap<_, _> =
        guarantees.iter().map(|(name, text)| (name.as_str(), hook(&normalise(text)))).collect();
    let cases: BTreeMap<_, _> = kv::cases().map(|case| (case.name(), case.hook())).collect();
    assert_eq!(documented, cases);
}

#[tokio::test(start_paused = true)]
async fn missing_hook_skips_dependent_cases() {
    let report = kv::run(&ReferenceHarness::conforming().without_hooks()).await;
    assert_eq!(report.summary(), "21 passed, 0 unsupported, 4 skipped, 0 failed");
    let outcome = report.outcome("write_to_full_bucket_fails").unwrap().to_string();
    assert_eq!(outcome, "skipped: the harness cannot limit the size of a bucket");
}
