use std::collections::HashMap;

use mesh_core::mx::MxRealm;
use mesh_core::name::RealmName;
use proptest::prelude::*;

use super::realm;
use crate::router::{DEFAULT_MAX_TTL, DEFAULT_TTL, DropReason, Hop, Routes};

/// Uses few distinct labels, so that names are often prefixes of each other.
fn any_realm() -> impl Strategy<Value = RealmName> {
    prop::collection::vec(prop::sample::select(vec!["a", "b", "ab"]), 1..5)
        .prop_map(|labels| realm(&labels.join(".")))
}

/// Generates arbitrary routing tables, omitting neighbours that [`Routes`] rejects.
fn any_network() -> impl Strategy<Value = HashMap<RealmName, Routes>> {
    let children = prop::collection::vec(any_realm(), 0..6);
    prop::collection::vec((any_realm(), prop::option::of(any_realm()), children), 1..12).prop_map(
        |routers| {
            let tables = routers.into_iter().map(|(name, parent, children)| {
                let mut routes = Routes::new(name.clone());
                let _ = routes.set_parent(parent);
                for child in children {
                    let _ = routes.add_child(child);
                }
                (name, routes)
            });
            tables.collect()
        },
    )
}

/// Returns the decision of each router that a message visits.
fn trace_route<'n>(
    network: &'n HashMap<RealmName, Routes>,
    start: &RealmName,
    to: &RealmName,
    ttl: Option<u64>,
) -> Vec<Hop<'n>> {
    let mut current = start;
    let mut ttl = ttl;
    let mut hops = Vec::new();
    loop {
        let Some(routes) = network.get(current) else {
            return hops;
        };
        let hop = routes.next_hop(&MxRealm::from(to), ttl);
        hops.push(hop);
        (current, ttl) = match hop {
            Hop::Down(next, ttl) | Hop::Up(next, ttl) => (next, Some(ttl)),
            _ => return hops,
        };
    }
}

fn naive_match<'r>(routes: &'r Routes, to: &RealmName) -> Option<&'r RealmName> {
    let to: Vec<&str> = to.as_str().split('.').collect();
    let is_match = |child: &&RealmName| {
        let child: Vec<&str> = child.as_str().split('.').collect();
        to.starts_with(&child)
    };
    routes.children().filter(is_match).max_by_key(|child| child.as_str().split('.').count())
}

proptest! {
    #[test]
    fn longest_prefix_match_equals_naive_search(
        network in any_network(),
        to in any_realm(),
    ) {
        for routes in network.values() {
            let expected = naive_match(routes, &to);
            match routes.next_hop(&MxRealm::from(&to), Some(9)) {
                Hop::Deliver => prop_assert_eq!(routes.realm(), &to),
                Hop::Down(child, 8) => prop_assert_eq!(Some(child), expected),
                Hop::Up(parent, 8) => {
                    prop_assert_eq!(expected, None);
                    prop_assert_eq!(routes.parent(), Some(parent));
                    let below = format!("{}.", routes.realm());
                    prop_assert!(!to.as_str().starts_with(&below), "{} is in the subtree", to);
                }
                Hop::Drop(DropReason::NoChild | DropReason::NoParent) => {
                    prop_assert_eq!(expected, None);
                }
                other => prop_assert!(false, "{:?}", other),
            }
        }
    }

    #[test]
    fn routing_terminates_within_ttl(
        network in any_network(),
        to in any_realm(),
        ttl in prop::option::of(0..70_u64),
    ) {
        for start in network.keys() {
            let hops = trace_route(&network, start, &to, ttl);
            let steps = hops.iter().filter(|hop| matches!(hop, Hop::Down(..) | Hop::Up(..))).count();
            let max_ttl = ttl.unwrap_or(DEFAULT_TTL).min(DEFAULT_MAX_TTL);
            prop_assert!(u64::try_from(steps).unwrap() <= max_ttl.saturating_sub(1));
            let delivered = hops.iter().filter(|hop| matches!(hop, Hop::Deliver)).count();
            prop_assert!(delivered <= 1);
        }
    }

    #[test]
    fn message_never_goes_up_after_going_down(network in any_network(), to in any_realm()) {
        for start in network.keys() {
            let hops = trace_route(&network, start, &to, Some(DEFAULT_MAX_TTL));
            let down = hops.iter().position(|hop| matches!(hop, Hop::Down(..)));
            let up = hops.iter().rposition(|hop| matches!(hop, Hop::Up(..)));
            if let (Some(down), Some(up)) = (down, up) {
                prop_assert!(up < down, "{:?}", hops);
            }
        }
    }
}
