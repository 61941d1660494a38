mod bridge;
mod properties;
mod routes;

use super::Routes;
use crate::testing::realm;

/// Returns the routes of a realm with the given parent (`-` for none) and children.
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
