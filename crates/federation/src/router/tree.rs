use std::collections::{HashMap, HashSet};

use mesh_core::name::RealmName;

use super::routes::Routes;

/// An inconsistency between the routing tables of several routers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TreeError {
    /// The parent links of these routers form a cycle. A message that matches none of their
    /// subtrees circulates until its `ttl` expires.
    #[error("routing loop between parents: {}", join_names(.0))]
    Loop(Vec<RealmName>),
    /// Two routers of one realm have different neighbours. Only identical routers may share an
    /// inbox.
    #[error("{0} has two routers with different routes")]
    ConflictingRoutes(RealmName),
    /// A router lists a child that has a different parent, or none.
    #[error("{parent} lists {child} as a child, but is not its parent")]
    WrongParent {
        /// The router that lists the child.
        parent: RealmName,
        /// The child.
        child: RealmName,
    },
    /// A router's parent does not list it as a child, so replies cannot reach it.
    #[error("{child} has the parent {parent}, which does not list it as a child")]
    UnlistedChild {
        /// The router that does not list the child.
        parent: RealmName,
        /// The router that names the parent.
        child: RealmName,
    },
}

/// Checks a set of routers against each other and returns all inconsistencies.
///
/// Neighbours that are not in the set are ignored. Errors within one table are rejected when it is
/// [built](Routes::add_child).
#[must_use]
pub fn check_tree<'r>(routers: impl IntoIterator<Item = &'r Routes>) -> Vec<TreeError> {
    let mut errors = Vec::new();
    let mut by_realm: HashMap<&RealmName, &Routes> = HashMap::new();
    let mut order = Vec::new();
    for routes in routers {
        match by_realm.get(routes.realm()) {
            Some(other) if same_neighbours(other, routes) => {}
            Some(_) => errors.push(TreeError::ConflictingRoutes(routes.realm().clone())),
            None => {
                by_realm.insert(routes.realm(), routes);
                order.push(routes);
            }
        }
    }
    for routes in &order {
        let (parent, own_realm) = (routes.parent().and_then(|p| by_realm.get(p)), routes.realm());
        if let Some(parent) = parent.filter(|parent| !parent.has_child(own_realm)) {
            let (parent, child) = (parent.realm().clone(), own_realm.clone());
            errors.push(TreeError::UnlistedChild { parent, child });
        }
        let children = routes.children().filter_map(|child| by_realm.get(child));
        for child in children.filter(|child| child.parent() != Some(own_realm)) {
            let (parent, child) = (own_realm.clone(), child.realm().clone());
            errors.push(TreeError::WrongParent { parent, child });
        }
    }
    errors.extend(find_loops(&order, &by_realm));
    errors
}

/// Follows the parent links from each router that has not been visited yet.
fn find_loops(order: &[&Routes], by_realm: &HashMap<&RealmName, &Routes>) -> Vec<TreeError> {
    let mut visited: HashSet<&RealmName> = HashSet::new();
    let mut errors = Vec::new();
    for start in order {
        let mut path: Vec<&RealmName> = Vec::new();
        let mut next = Some(start.realm());
        while let Some(realm) = next.filter(|realm| visited.insert(realm)) {
            path.push(realm);
            next = by_realm.get(realm).and_then(|routes| routes.parent());
        }
        // A path ends at a root, an unknown router or a visited router. If the visited router is on
        // this same path, the path contains a loop.
        if let Some(index) = next.and_then(|realm| path.iter().position(|other| *other == realm)) {
            errors.push(TreeError::Loop(path.drain(index..).cloned().collect()));
        }
    }
    errors
}

fn same_neighbours(one: &Routes, other: &Routes) -> bool {
    one.parent() == other.parent() && one.children().eq(other.children())
}

fn join_names(realms: &[RealmName]) -> String {
    realms.iter().map(RealmName::as_str).collect::<Vec<_>>().join(", ")
}
