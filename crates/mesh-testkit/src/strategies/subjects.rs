use mesh_core::subject::{Filter, MAX_SUBJECT_BYTES, Subject};
use proptest::prelude::*;
use proptest::sample::select;

/// Generates literal tokens, including ones with characters that are special in other contexts,
/// such as `/`, `#` or an embedded `*`.
fn token() -> impl Strategy<Value = String> {
    let unicode = "[^\\s\\p{C}.]{1,12}";
    let special = prop_oneof![Just("a*"), Just(">b"), Just("#"), Just("a/b"), Just("$JS")];
    let literal = |text: &String| text != "*" && text != ">";
    prop_oneof![3 => "[a-z]{1,6}", 2 => unicode, 1 => special.prop_map(str::to_owned)]
        .prop_filter("a wildcard", literal)
}

fn joined(mut tokens: Vec<String>) -> String {
    while tokens.len() > 1 && tokens.join(".").len() > MAX_SUBJECT_BYTES {
        tokens.pop();
    }
    tokens.join(".")
}

/// Generates subjects of up to eight tokens.
pub fn subject() -> impl Strategy<Value = Subject> {
    let tokens = prop::collection::vec(token(), 1..=8);
    tokens.prop_filter_map("too long", |tokens| Subject::new(joined(tokens)).ok())
}

/// Generates subjects of one to four tokens from `a`, `b` and `c`.
pub fn few_subjects() -> impl Strategy<Value = Subject> {
    let tokens = prop::collection::vec(select(&["a", "b", "c"][..]), 1..=4);
    tokens.prop_filter_map("always valid", |tokens| Subject::new(tokens.join(".")).ok())
}

/// Joins tokens into a filter, and appends `>` if `tail` is set.
fn filter_of(mut tokens: Vec<String>, tail: bool) -> Option<Filter> {
    if tail {
        tokens.truncate(7);
    }
    let mut text = joined(tokens);
    if tail && text.len() + 2 <= MAX_SUBJECT_BYTES {
        text.push_str(".>");
    }
    Filter::new(text).ok()
}

/// Generates subject filters with or without wildcards, and occasionally `>`.
pub fn filter() -> impl Strategy<Value = Filter> {
    let part = prop_oneof![3 => token(), 1 => Just("*".to_owned())];
    let tokens = prop::collection::vec(part, 1..=8);
    let specific = (tokens, any::<bool>())
        .prop_filter_map("too long", |(tokens, tail)| filter_of(tokens, tail));
    let all = Just(">").prop_filter_map("always valid", |text| Filter::new(text).ok());
    prop_oneof![15 => specific, 1 => all]
}

/// Generates filters of one to four tokens from `a`, `b`, `c` and `*`, with an optional trailing
/// `>`. They often match [`few_subjects`].
pub fn few_filters() -> impl Strategy<Value = Filter> {
    let part = select(&["a", "b", "c", "*", "*"][..]).prop_map(str::to_owned);
    let tokens = prop::collection::vec(part, 1..=4);
    (tokens, prop::bool::weighted(0.3))
        .prop_filter_map("always valid", |(tokens, tail)| filter_of(tokens, tail))
}
