use mesh_core::mx::{Address, Envelope, MsgType, MxPath, MxRealm, Party};

use super::{realm, routes};
use crate::router::{DropReason, Hop, Routes, RoutesError};

fn hop<'r>(routes: &'r Routes, to: &str, ttl: Option<u64>) -> Hop<'r> {
    routes.next_hop(&MxRealm::new(to.to_owned()).unwrap(), ttl)
}

#[test]
fn own_realm_is_delivered_regardless_of_ttl() {
    let routes = routes("a.b", "a", &["a.b.c"]);
    for ttl in [None, Some(0), Some(1), Some(8), Some(u64::MAX)] {
        assert_eq!(hop(&routes, "a.b", ttl), Hop::Deliver);
    }
}

#[test]
fn each_hop_decrements_ttl() {
    let parent = realm("a");
    let routes = routes("a.b", "a", &[]);
    assert_eq!(hop(&routes, "z", Some(64)), Hop::Up(&parent, 63));
    assert_eq!(hop(&routes, "z", Some(2)), Hop::Up(&parent, 1));
    for ttl in [0, 1] {
        assert_eq!(hop(&routes, "z", Some(ttl)), Hop::Drop(DropReason::TtlExpired));
    }
}

#[test]
fn ttl_defaults_to_eight() {
    assert_eq!(hop(&routes("a.b", "a", &[]), "z", None), Hop::Up(&realm("a"), 7));
}

#[test]
fn ttl_above_maximum_is_dropped() {
    let routes = routes("a.b", "a", &[]).with_max_ttl(10);
    assert_eq!(hop(&routes, "z", Some(10)), Hop::Up(&realm("a"), 9));
    for ttl in [11, u64::MAX] {
        assert_eq!(hop(&routes, "z", Some(ttl)), Hop::Drop(DropReason::TtlTooLarge));
    }
}

#[test]
fn longest_child_matches_by_whole_labels() {
    let routes = routes("a", "root", &["a.b", "a.b.c.d", "a.bb", "hub"]);
    let [ab, abcd, hub] = ["a.b", "a.b.c.d", "hub"].map(realm);
    assert_eq!(hop(&routes, "a.b", Some(3)), Hop::Down(&ab, 2));
    assert_eq!(hop(&routes, "a.b.c", Some(3)), Hop::Down(&ab, 2));
    assert_eq!(hop(&routes, "a.b.c.dd", Some(3)), Hop::Down(&ab, 2));
    assert_eq!(hop(&routes, "a.b.c.d", Some(3)), Hop::Down(&abcd, 2));
    assert_eq!(hop(&routes, "a.b.c.d.e.f", Some(3)), Hop::Down(&abcd, 2));
    assert_eq!(hop(&routes, "hub.x", Some(3)), Hop::Down(&hub, 2));
    assert_eq!(hop(&routes, "a.B", Some(3)), Hop::Drop(DropReason::NoChild));
}

#[test]
fn descendant_without_matching_child_is_dropped() {
    let routes = routes("a", "root", &["a.b"]);
    assert_eq!(hop(&routes, "a.c", None), Hop::Drop(DropReason::NoChild));
    assert_eq!(hop(&routes, "ab", None), Hop::Up(&realm("root"), 7));
}

#[test]
fn root_drops_unknown_destination() {
    assert_eq!(hop(&routes("root", "-", &["a"]), "z", None), Hop::Drop(DropReason::NoParent));
}

#[test]
fn removed_child_no_longer_matches() {
    let mut routes = routes("a", "-", &["a.b", "a.b.c"]);
    assert!(!routes.add_child(realm("a.b.c")).unwrap());
    assert!(routes.remove_child(&realm("a.b.c")));
    assert!(!routes.remove_child(&realm("a.b.c")));
    assert_eq!(hop(&routes, "a.b.c", None), Hop::Down(&realm("a.b"), 7));
}

#[test]
fn neighbours_that_create_loops_are_rejected() {
    let mut routes = routes("a.b", "a", &["a.b.c", "z"]);
    let own_realm = || realm("a.b");
    let self_reference = Err(RoutesError::SelfReference { realm: own_realm() });
    assert_eq!(routes.add_child(own_realm()), self_reference);
    assert_eq!(
        routes.set_parent(Some(own_realm())),
        Err(RoutesError::SelfReference { realm: own_realm() })
    );
    let descendant_error = |parent| RoutesError::ParentIsDescendant { realm: own_realm(), parent };
    for parent in ["a.b.c", "a.b.x", "z", "z.y"].map(realm) {
        assert_eq!(routes.set_parent(Some(parent.clone())), Err(descendant_error(parent)));
    }
    assert_eq!(routes.parent(), Some(&realm("a")));
    let ancestor_error = RoutesError::ChildIsAncestor { realm: own_realm(), child: realm("a") };
    assert_eq!(routes.add_child(realm("a")), Err(ancestor_error));
    routes.set_parent(Some(realm("hub.x"))).unwrap();
    for child in ["hub.x", "hub"].map(realm) {
        assert_eq!(routes.add_child(child), Err(descendant_error(realm("hub.x"))));
    }
}

#[test]
fn transit_traffic_is_dropped() {
    let routes = routes("a", "root", &["a.b", "hub"]);
    let route = |from: &str, to: &str| {
        let to = Address::new(&realm(to), MxPath::new("x.accepts.y").unwrap()).into_owned();
        let from = Party::new(&realm(from), None).into_owned();
        match routes.route(&Envelope::new(MsgType::Cmd, from, to)) {
            Hop::Deliver => "deliver",
            Hop::Down(..) => "down",
            Hop::Up(..) => "up",
            Hop::Drop(reason) => reason.as_str(),
        }
    };
    assert_eq!(route("z", "y"), "transit");
    assert_eq!(route("z", "a.b.c"), "down");
    assert_eq!(route("z", "a"), "deliver");
    for sender in ["a", "a.b", "a.b.c", "a.x", "hub.y"] {
        assert_eq!(route(sender, "y"), "up", "{sender}");
    }
    assert_eq!(route("z", "a.x"), "no_child");
}
