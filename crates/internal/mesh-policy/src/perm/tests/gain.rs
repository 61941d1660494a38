//! Gains, checked against a brute-force search over a small alphabet.

use std::collections::BTreeSet;

use mesh_core::permissions::{Direction, Permissions, Rule, Rules};
use mesh_core::port::QueueGroup;
use mesh_core::subject::{Filter, Subject};
use proptest::prelude::*;

use super::super::gain::{Gain, QueueGroupScope, gains};

fn rule(text: &str) -> Rule {
    let (filter, group) = match text.split_once(' ') {
        Some((filter, group)) => (filter, Some(QueueGroup::new(group).unwrap())),
        None => (text, None),
    };
    Rule { filter: Filter::new(filter).unwrap(), group }
}

fn rules(allow: &[&str], deny: &[&str]) -> Rules {
    let deny = deny.iter().map(|text| Filter::new(*text).unwrap());
    Rules::allow(allow.iter().map(|text| rule(text))).with_denied(deny)
}

fn publish(allow: &[&str], deny: &[&str]) -> Permissions {
    Permissions { publish: rules(allow, deny), ..Permissions::default() }
}

fn subscribe(allow: &[&str], deny: &[&str]) -> Permissions {
    Permissions { subscribe: rules(allow, deny), ..Permissions::default() }
}

/// Returns the example subject of the first gain.
fn example(old: &Permissions, new: &Permissions) -> Option<String> {
    let gains = gains(old, new);
    gains.first().map(|gain| gain.example.as_ref().unwrap().to_string())
}

#[test]
fn equivalent_or_narrower_rules_gain_nothing() {
    for (old, new) in [
        (&["a.>"][..], &["a.*", "a.*.>"][..]),
        (&["a.*", "a.*.>"], &["a.>"]),
        (&["a.>"], &["a.b", "a.c.d"]),
        (&["a.*"], &["a.b", "a.c"]),
        (&[">"], &["*", "*.*", "*.*.>"]),
        (&["a.*.c", "a.b.*"], &["a.b.c"]),
        (&["a"], &[]),
    ] {
        assert_eq!(example(&publish(old, &[]), &publish(new, &[])), None, "{old:?} {new:?}");
    }
}

#[test]
fn wildcard_replacing_literal_gains_other_tokens() {
    let old = publish(&["a.b"], &[]);
    let new = publish(&["a.*"], &[]);
    assert_eq!(example(&old, &new).as_deref(), Some("a.x"));
    let old = publish(&["a.x", "a.y"], &[]);
    let new = publish(&["a.*"], &[]);
    assert_eq!(example(&old, &new).as_deref(), Some("a.x1"));
    let old = publish(&["a.*"], &[]);
    let new = publish(&["a.>"], &[]);
    assert_eq!(example(&old, &new).as_deref(), Some("a.x.x"));
    // A tail wildcard also matches longer subjects.
    let old = publish(&["a.*.*"], &[]);
    let new = publish(&["a.b.>"], &[]);
    assert_eq!(example(&old, &new).as_deref(), Some("a.b.x.x"));
}

#[test]
fn removed_deny_rule_gains_only_allowed_subjects() {
    let denied = publish(&["a.>"], &["*.secret", "b.>"]);
    assert_eq!(example(&denied, &publish(&["a.>"], &["*.secret"])), None);
    assert_eq!(example(&denied, &publish(&["a.>"], &["b.>"])).as_deref(), Some("a.secret"));
    let narrower = publish(&["a.>"], &["a.secret", "b.>"]);
    assert_eq!(example(&denied, &narrower), None);
    assert_eq!(example(&publish(&["a.>"], &[]), &denied), None);
}

#[test]
fn dropping_queue_group_requirement_is_gain() {
    let grouped = subscribe(&["a serve"], &[]);
    let ungrouped = subscribe(&["a"], &[]);
    let gained = gains(&grouped, &ungrouped);
    assert_eq!(
        (&gained[0].scope, gained[0].direction),
        (&QueueGroupScope::NoGroup, Direction::Subscribe)
    );
    assert_eq!(example(&ungrouped, &grouped), None);
    let other = gains(&grouped, &subscribe(&["a serve", "a other"], &[]));
    assert_eq!(other[0].scope, QueueGroupScope::Group(QueueGroup::new("other").unwrap()));
}

#[test]
fn removing_named_group_allows_all_other_groups() {
    let named = subscribe(&["a", "a q1"], &[]);
    let unrestricted = subscribe(&["a"], &[]);
    let gained = gains(&named, &unrestricted);
    assert_eq!(gained.len(), 1, "{gained:?}");
    assert_eq!(gained[0].scope, QueueGroupScope::OtherGroups);
    assert_eq!(example(&unrestricted, &named), None);
}

#[test]
fn trailing_star_equals_tail_for_subscriptions_only() {
    assert_eq!(example(&subscribe(&["a.*"], &[]), &subscribe(&["a.>"], &[])), None);
    assert_eq!(example(&publish(&["a.*"], &[]), &publish(&["a.>"], &[])).as_deref(), Some("a.x.x"));
}

/// The deny rules cover everything only in combination, and the old filters distinguish 2^40
/// classes of subjects, which exceeds the search budget.
#[test]
fn inconclusive_search_is_gain_without_example() {
    let filter = |literal_position: usize| {
        let words = (0..40).map(|position| if position == literal_position { "a" } else { "*" });
        words.collect::<Vec<_>>().join(".")
    };
    let old: Vec<String> = (0..40).map(filter).collect();
    let old: Vec<&str> = old.iter().map(String::as_str).collect();
    let found = gains(&publish(&old, &[]), &publish(&[">"], &["*", "*.>"]));
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].example, None);
}

fn text(words: &'static [&'static str]) -> impl Strategy<Value = String> {
    let tokens = prop::collection::vec(prop::sample::select(words), 1..=3);
    (tokens, prop::bool::weighted(0.25)).prop_map(|(tokens, tail)| {
        let text = tokens.join(".");
        if tail { format!("{text}.>") } else { text }
    })
}

fn filter() -> impl Strategy<Value = Filter> {
    let any = prop_oneof![9 => text(&["a", "b", "*"]), 1 => Just(">".to_owned())];
    any.prop_map(|text| Filter::new(text).unwrap())
}

fn any_rules(groups: bool) -> impl Strategy<Value = Rules> {
    let group = prop::option::of(prop::sample::select(&["q1", "q2"][..]));
    let rule = (filter(), group).prop_map(move |(filter, group)| Rule {
        filter,
        group: group.filter(|_| groups).map(|group| QueueGroup::new(group).unwrap()),
    });
    let allow = prop::collection::vec(rule, 0..4);
    let deny = prop::collection::vec(filter(), 0..3);
    (allow, deny).prop_map(|(allow, deny)| Rules::allow(allow).with_denied(deny))
}

/// Generates old and new rules. The new rules are usually a small mutation of the old ones, because
/// independent rules are rarely similar.
fn pair(groups: bool) -> impl Strategy<Value = (Rules, Rules)> {
    let change = (any_rules(groups), any::<prop::sample::Index>(), any::<prop::sample::Index>());
    (any_rules(groups), change, 0..4_u8).prop_map(|(old, (other, one, two), mutation)| {
        let without = |rules: &Rules, index: prop::sample::Index| {
            let mut allowed = rules.allowed().to_vec();
            if !allowed.is_empty() {
                allowed.remove(index.index(allowed.len()));
            }
            Rules::allow(allowed).with_denied(rules.denied().iter().cloned())
        };
        let fewer_denied = |rules: &Rules, index: prop::sample::Index| {
            let mut denied = rules.denied().to_vec();
            if !denied.is_empty() {
                denied.remove(index.index(denied.len()));
            }
            Rules::allow(rules.allowed().to_vec()).with_denied(denied)
        };
        let new = match mutation {
            0 => other,
            1 => without(&old, one).with_allowed(other.allowed().first().cloned()),
            2 => fewer_denied(&old, one).with_denied(other.denied().first().cloned()),
            _ => fewer_denied(&without(&old, one), two).with_allowed(other.allowed().to_vec()),
        };
        (old, new)
    })
}

/// Returns all dot-separated sequences of up to `tokens` words.
fn all_sequences(words: &[&str], tokens: usize) -> Vec<String> {
    let mut sequences: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
    let mut last = sequences.clone();
    for _ in 1..tokens {
        let mut longer = Vec::new();
        for text in &last {
            longer.extend(words.iter().map(|word| format!("{text}.{word}")));
        }
        sequences.extend(longer.clone());
        last = longer;
    }
    sequences
}

fn subjects() -> Vec<Subject> {
    all_sequences(&["a", "b", "c"], 5).into_iter().map(|text| Subject::new(text).unwrap()).collect()
}

fn groups() -> Vec<Option<QueueGroup>> {
    let named = ["q1", "q2", "q3"].map(|name| Some(QueueGroup::new(name).unwrap()));
    [None].into_iter().chain(named).collect()
}

/// Returns the queue group and subject indices that any permitted subscription receives.
fn receivable(rules: &Rules, filters: &[(Filter, Vec<usize>)]) -> BTreeSet<(usize, usize)> {
    let subjects = subjects();
    let hidden: Vec<bool> = subjects.iter().map(|subject| rules.denies(subject)).collect();
    let mut received = BTreeSet::new();
    for (index, group) in groups().iter().enumerate() {
        for (filter, matched) in filters {
            if rules.permits_filter(filter, group.as_ref()) {
                let visible = matched.iter().filter(|subject| !hidden[**subject]);
                received.extend(visible.map(|subject| (index, *subject)));
            }
        }
    }
    received
}

/// Returns every filter of up to four tokens, with the indices of the subjects that it matches.
fn every_filter() -> Vec<(Filter, Vec<usize>)> {
    let subjects = subjects();
    let bodies = all_sequences(&["a", "b", "c", "*"], 4);
    let tails = all_sequences(&["a", "b", "c", "*"], 3).into_iter().map(|text| format!("{text}.>"));
    let texts = bodies.into_iter().chain(tails).chain([">".to_owned()]);
    let filters = texts.map(|text| Filter::new(text).unwrap());
    let matched = |filter: &Filter| {
        let all = subjects.iter().enumerate().filter(|(_, subject)| filter.matches(subject));
        all.map(|(index, _)| index).collect()
    };
    filters
        .map(|filter| {
            let matched = matched(&filter);
            (filter, matched)
        })
        .collect()
}

/// Returns whether the gain's example subject is really gained.
fn is_valid_example(gain: &Gain, old: &Permissions, new: &Permissions) -> bool {
    let subject = gain.example.as_ref().unwrap();
    gain.within.matches(subject)
        && match gain.direction {
            Direction::Publish => new.publish.permits(subject) && !old.publish.permits(subject),
            Direction::Subscribe => true,
        }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]

    #[test]
    fn publish_gains_match_brute_force(
        (old, new) in pair(false),
    ) {
        let all_subjects = subjects();
        let expected = all_subjects.iter().any(|subject| new.permits(subject) && !old.permits(subject));
        let old = Permissions { publish: old, ..Permissions::default() };
        let new = Permissions { publish: new, ..Permissions::default() };
        let found = gains(&old, &new);
        prop_assert_eq!(!found.is_empty(), expected, "{:?}", found);
        prop_assert!(found.iter().all(|gain| is_valid_example(gain, &old, &new)), "{:?}", found);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn subscribe_gains_match_brute_force(
        (old, new) in pair(true),
    ) {
        thread_local!(static FILTERS: Vec<(Filter, Vec<usize>)> = every_filter());
        let (before, now) =
            FILTERS.with(|filters| (receivable(&old, filters), receivable(&new, filters)));
        let expected = now.difference(&before).next().is_some();
        let old = Permissions { subscribe: old, ..Permissions::default() };
        let new = Permissions { subscribe: new, ..Permissions::default() };
        let found = gains(&old, &new);
        prop_assert_eq!(!found.is_empty(), expected, "{:?}", found);
    }
}
