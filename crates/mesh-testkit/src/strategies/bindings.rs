use mesh_core::binding::BindingPattern;
use proptest::prelude::*;
use proptest::sample::select;

/// Generates binding patterns with arbitrary words, `*` and `#` in any position, and occasionally
/// the literal word `>`.
pub fn binding_pattern() -> impl Strategy<Value = BindingPattern> {
    let plain = "[a-z]{1,6}|[^\\s\\p{C}.]{1,12}";
    let wildcard = select(&["*", "#", "*", "#", ">", "a#"][..]).prop_map(str::to_owned);
    let words = prop::collection::vec(prop_oneof![2 => plain, 1 => wildcard], 1..=8);
    words.prop_filter_map("too long", |words| BindingPattern::new(words.join(".")).ok())
}

/// Generates binding patterns of one to four words from `a`, `b`, `c`, `*` and `#`. They often
/// match [`few_subjects`](super::few_subjects).
pub fn few_bindings() -> impl Strategy<Value = BindingPattern> {
    let words = prop::collection::vec(select(&["a", "b", "c", "*", "#"][..]), 1..=4);
    words.prop_filter_map("always valid", |words| BindingPattern::new(words.join(".")).ok())
}
