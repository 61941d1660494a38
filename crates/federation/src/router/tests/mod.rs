mod bridge;
mod properties;
mod routes;
mod tree;

use super::Routes;
use crate::testing::realm;

/// The routes of a realm with this parent, `-` for none, and these children.
fn routes(name: &str, parent: &str, children: &[&str]) -> Routes {
    let mut routes = Routes::new(realm(name));
    if parent != "-" {
        routes.set_parent(Some(realm(parent))).unwrap();
    }
    for child in children {
        routes.add_child(realm(child)).unwrap();
    }
    routes
}
