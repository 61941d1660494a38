use std::time::Duration;

use mesh_core::subject::Filter;
use proptest::prelude::*;

use super::few_filters;
use crate::faults::{Fault, InjectionPoint, Plan, Rate, Rule};

/// Generates whole milliseconds below five seconds.
fn duration() -> impl Strategy<Value = Duration> {
    (0..5_000_u64).prop_map(Duration::from_millis)
}

/// Generates faults, and shrinks towards the least destructive.
fn plan_fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        (duration(), duration()).prop_map(|(by, jitter)| Fault::Delay { by, jitter }),
        (1..=16_u8).prop_map(|copies| Fault::Duplicate { copies }),
        (1..=255_u8, duration()).prop_map(|(behind, within)| Fault::Reorder { behind, within }),
        duration().prop_map(|by| Fault::Slow { by }),
        Just(Fault::Unconfirmed),
        Just(Fault::Drop),
        duration().prop_map(|downtime| Fault::Partition { duration: Some(downtime) }),
        duration().prop_map(|duration| Fault::Restart { duration }),
        Just(Fault::Crash),
    ]
}

/// Generates rules, and shrinks towards one that fires rarely.
fn plan_rule() -> impl Strategy<Value = Rule> {
    let window = (0..10_000_u64, prop::option::of(1..10_000_u64));
    let counts = (0..20_u64, (0..20_u64, any::<bool>()));
    let points = prop::collection::vec(any::<prop::sample::Index>(), 0..4);
    let rate = 0..=1_000_000_u32;
    let principal = prop::sample::select(&["*.*", "*.n1", "*.n2", "host.*", "controller.*"][..]);
    let principal = prop::option::of(
        principal.prop_filter_map("always valid", |text| text.parse::<Filter>().ok()),
    );
    let filters = (prop::option::of(few_filters()), principal);
    (plan_fault(), points, window, counts, rate, filters).prop_map(
        |(
            fault,
            points,
            (from, length),
            (skip, (times, is_bounded)),
            rate,
            (subject, principal),
        )| {
            let on: Vec<InjectionPoint> =
                points.iter().map(|point| *point.get(fault.injection_points())).collect();
            let mut rule = Rule::new(fault)
                .on(on)
                .from(Duration::from_millis(from))
                .skip(skip)
                .rate(Rate::millionths(rate));
            if let Some(length) = length {
                rule = rule.to(Duration::from_millis(from + length));
            }
            if is_bounded {
                rule = rule.times(times);
            }
            if let Some(filter) = subject {
                rule = rule.subject(filter);
            }
            if let Some(filter) = principal {
                rule = rule.principal(filter);
            }
            rule
        },
    )
}

/// Generates fault plans with up to `max_rules` rules. Shrinking removes rules and lowers rates,
/// but keeps the seed.
pub fn fault_plan(max_rules: usize) -> impl Strategy<Value = Plan> {
    let rules = prop::collection::vec(plan_rule(), 0..=max_rules);
    (any::<u64>().no_shrink(), rules).prop_map(|(seed, rules)| {
        // Every rule is valid by construction, and the plan assigns its ID.
        rules.into_iter().try_fold(Plan::new(seed), Plan::with).unwrap_or(Plan::new(seed))
    })
}
