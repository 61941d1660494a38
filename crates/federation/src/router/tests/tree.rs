use super::{realm, routes};
use crate::router::{TreeError, check_tree};

#[test]
fn valid_tree_has_no_errors() {
    let tree = [
        routes("root", "-", &["a", "hub"]),
        routes("a", "root", &["a.b"]),
        routes("a.b", "a", &["a.b.unknown"]),
        routes("hub", "root", &["z"]),
        routes("z", "hub", &[]),
        routes("z", "hub", &[]),
        routes("elsewhere", "not-given", &[]),
    ];
    assert_eq!(check_tree(&tree), []);
}

#[test]
fn parent_loop_is_reported_once() {
    let tree = [
        routes("tail", "a", &[]),
        routes("a", "b", &["tail"]),
        routes("b", "c", &[]),
        routes("c", "a", &[]),
    ];
    let loops: Vec<_> =
        check_tree(&tree).into_iter().filter(|error| matches!(error, TreeError::Loop(_))).collect();
    assert_eq!(loops, [TreeError::Loop(["a", "b", "c"].map(realm).to_vec())]);
    assert_eq!(loops[0].to_string(), "routing loop between parents: a, b, c");
}

#[test]
fn mismatched_parent_and_child_are_reported() {
    let tree = [routes("root", "-", &["a"]), routes("a", "-", &[]), routes("b", "root", &[])];
    let (parent, child) = (realm("root"), realm("a"));
    let wrong_parent = TreeError::WrongParent { parent, child };
    let unlisted_child = TreeError::UnlistedChild { parent: realm("root"), child: realm("b") };
    assert_eq!(check_tree(&tree), [wrong_parent, unlisted_child]);
}

#[test]
fn conflicting_routers_of_one_realm_are_reported() {
    let tree = [routes("a", "-", &["a.b"]), routes("a", "-", &["a.c"])];
    assert_eq!(check_tree(&tree), [TreeError::ConflictingRoutes(realm("a"))]);
}
