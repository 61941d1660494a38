use mesh_core::permissions::{Permissions, Rule, Rules};
use proptest::prelude::*;

use super::few_filters;
use crate::fixtures::group;

/// Generates publish or subscribe rules over [`few_filters`](super::few_filters). They allow
/// nothing, everything, or up to three filters with up to two exceptions. Some filters apply only
/// to one queue group.
pub fn rules() -> impl Strategy<Value = Rules> {
    let groups = prop::sample::select(&["g", "h"][..]).prop_map(group);
    let rule = (few_filters(), prop::option::weighted(0.2, groups))
        .prop_map(|(filter, group)| Rule { filter, group });
    let allowed = prop::collection::vec(rule, 1..=3);
    let denied = prop::collection::vec(few_filters(), 0..=2);
    let specific =
        (allowed, denied).prop_map(|(allowed, denied)| Rules::allow(allowed).with_denied(denied));
    prop_oneof![1 => Just(Rules::deny_all()), 1 => Just(Rules::allow_all()), 8 => specific]
}

/// Generates publish and subscribe permissions.
pub fn permissions() -> impl Strategy<Value = Permissions> {
    (rules(), rules()).prop_map(|(publish, subscribe)| Permissions {
        publish,
        subscribe,
        responses: None,
    })
}
