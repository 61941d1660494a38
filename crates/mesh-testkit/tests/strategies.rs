//! Generated fault plans, and the distributions that other property tests rely on.

use mesh_core::mx::Envelope;
use mesh_manifest::Mesh;
use mesh_testkit::faults::Plan;
use mesh_testkit::strategies::*;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

proptest! {
    #![proptest_config(crate::cases(256))]

    #[test]
    fn plan_round_trips_through_toml_and_json(plan in fault_plan(6)) {
        prop_assert_eq!(&Plan::from_toml(&plan.to_string()).unwrap(), &plan);
        prop_assert_eq!(&Plan::from_json(&serde_json::to_string(&plan).unwrap()).unwrap(), &plan);
    }

    #[test]
    fn simpler_plans_are_valid_and_shrinking_terminates(mut plan in fault_plan(3)) {
        for simpler in plan.shrink() {
            prop_assert_eq!(&Plan::from_toml(&simpler.to_string()).unwrap(), &simpler);
            let changed = simpler.rules().iter().filter(|rule| !plan.rules().contains(rule));
            prop_assert!(simpler != plan && changed.count() <= 1);
        }
        for _ in 0..1000 {
            let Some(next) = plan.shrink().last() else { break };
            plan = next;
        }
        prop_assert!(plan.is_empty(), "{}", plan);
    }
}

/// Returns how many of 100 generated values satisfy `test`.
fn percent<S: Strategy>(strategy: S, test: impl Fn(&S::Value) -> bool) -> usize {
    let mut runner = TestRunner::deterministic();
    (0..100).filter(|_| test(&strategy.new_tree(&mut runner).unwrap().current())).count()
}

/// Returns whether both envelopes have the same sender and the same ID for replay detection.
fn is_duplicate(a: &Envelope<'static>, b: &Envelope<'static>) -> bool {
    let id = |envelope: &Envelope<'static>| {
        envelope.msg_id.as_deref().or(envelope.correlation_id.as_deref()).map(str::to_owned)
    };
    a.from.realm == b.from.realm && id(a) == id(b)
}

/// A property test over values that never match would pass without testing anything.
#[test]
fn small_alphabets_produce_both_matches_and_mismatches() {
    let has_consumer = |mesh: &Mesh| {
        mesh.modules().map(|module| &module.manifest).any(|manifest| {
            manifest.emits.iter().any(|event| mesh.consumers_of(&manifest.name, event).count() > 0)
        })
    };
    let shares = [
        percent((few_subjects(), few_filters()), |(subject, filter)| filter.matches(subject)),
        percent((few_bindings(), few_subjects()), |(binding, subject)| binding.matches(subject)),
        percent((rules(), few_subjects()), |(rules, subject)| rules.permits(subject)),
        percent((few_envelopes(), few_envelopes()), |(a, b)| is_duplicate(a, b)),
        percent(mesh(), |generated| has_consumer(&generated.mesh)),
        percent(mesh(), |generated| generated.mesh.modules().any(|m| !m.manifest.calls.is_empty())),
    ];
    assert!(shares.iter().all(|share| (2..99).contains(share)), "{shares:?}");
}
