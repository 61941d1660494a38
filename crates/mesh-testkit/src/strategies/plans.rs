use std::time::Duration;

use mesh_core::subject::Filter;
use proptest::prelude::*;

use super::few_filters;
use crate::faults::{Fault, InjectionPoint, Plan, Rate, Rule};

/// A span of whole milliseconds, a few seconds at most.
fn span() -> impl Strategy<Value = Duration> {
    (0..5_000_u64).prop_map(Duration::from_millis)
}

/// What can go wrong. It shrinks towards what loses least.
fn plan_fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        (span(), span()).prop_map(|(by, jitter)| Fault::Delay { by, jitter }),
        (1..=16_u8).prop_map(|copies| Fault::Duplicate { copies }),
        (1..=255_u8, span()).prop_map(|(behind, within)| Fault::Reorder { behind, within }),
        span().prop_map(|by| Fault::Slow { by }),
        Just(Fault::Unconfirmed),
        Just(Fault::Drop),
        span().prop_map(|lasting| Fault::Partition { lasting: Some(lasting) }),
        span().prop_map(|lasting| Fault::Restart { lasting }),
        Just(Fault::Crash),
    ]
}

/// One rule. It shrinks towards one that seldom fires, and only a few.
fn plan_rule() -> impl Strategy<Value = Rule> {
    let window = (0..10_000_u64, prop::option::of(1..10_000_u64));
    let counts = (0..20_u64, (0..20_u64, any::<bool>()));
    let places = prop::collection::vec(any::<prop::sample::Index>(), 0..4);
    let rate = 0..=1_000_000_u32;
    let of = prop::sample::select(&["*.*", "*.n1", "*.n2", "host.*", "controller.*"][..]);
    let of = prop::option::of(of.prop_filter_map("never", |text| text.parse::<Filter>().ok()));
    let filters = (prop::option::of(few_filters()), of);
    (plan_fault(), places, window, counts, rate, filters).prop_map(
        |(fault, places, (from, length), (skip, (times, is_bounded)), rate, (subject, of))| {
            let on: Vec<InjectionPoint> =
                places.iter().map(|place| *place.get(fault.injection_points())).collect();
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
            if let Some(filter) = of {
                rule = rule.of(filter);
            }
            rule
        },
    )
}

/// A plan of up to `most` rules. It shrinks towards none, fewer rules and lower rates; the seed stays.
pub fn fault_plan(most: usize) -> impl Strategy<Value = Plan> {
    let rules = prop::collection::vec(plan_rule(), 0..=most);
    (any::<u64>().no_shrink(), rules).prop_map(|(seed, rules)| {
        // Each is valid by construction, and is given its own number.
        rules.into_iter().try_fold(Plan::new(seed), Plan::with).unwrap_or(Plan::new(seed))
    })
}
