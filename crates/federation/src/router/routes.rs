use std::collections::BTreeSet;

use mesh_core::mx::{Envelope, MxRealm};
use mesh_core::name::RealmName;

use super::reason::DropReason;

/// The hop limit of a message without a `ttl`.
pub const DEFAULT_TTL: u64 = 8;
/// The default maximum `ttl`. It is enough to cross a tree that is 32 levels deep.
pub const DEFAULT_MAX_TTL: u64 = 64;

/// The routing table of one router: its realm, its parent and its children.
///
/// A child matches its own name and all names below it, compared label by label from the left:
/// `a.b` is below `a`, but `ab` is not. If several children match, the longest is used.
///
/// ```
/// use mesh_federation::router::{DropReason, Hop, Routes};
/// use mesh_core::mx::MxRealm;
/// use mesh_core::name::RealmName;
///
/// let name = |text| RealmName::new(text);
/// let mut routes = Routes::new(name("acme.eu")?).with_parent(name("acme")?)?;
/// routes.add_child(name("acme.eu.shop")?)?;
///
/// let hop = |to: &'static str, ttl| routes.next_hop(&MxRealm::new(to).unwrap(), ttl);
/// assert_eq!(hop("acme.eu", Some(0)), Hop::Deliver);
/// assert_eq!(hop("acme.eu.shop.kiosk-1", Some(3)), Hop::Down(&name("acme.eu.shop")?, 2));
/// assert_eq!(hop("zeta", None), Hop::Up(&name("acme")?, 7));
/// assert_eq!(hop("acme.eu.bank", None), Hop::Drop(DropReason::NoChild));
/// assert_eq!(hop("zeta", Some(1)), Hop::Drop(DropReason::TtlExpired));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Routes {
    realm: RealmName,
    parent: Option<RealmName>,
    children: BTreeSet<RealmName>,
    max_ttl: u64,
}

/// The routing decision for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hop<'r> {
    /// Deliver the message unchanged to the gateway of the router's own realm.
    Deliver,
    /// Forward the message to this child with this `ttl`.
    Down(&'r RealmName, u64),
    /// Forward the message to this parent with this `ttl`.
    Up(&'r RealmName, u64),
    /// Drop the message.
    Drop(DropReason),
}

/// An error from adding a neighbour that would create a loop or contradict the name hierarchy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RoutesError {
    /// The parent or child is the router's own realm.
    #[error("invalid route for {realm}: a realm cannot be its own parent or child")]
    SelfReference {
        /// The router's realm.
        realm: RealmName,
    },
    /// The child's name is an ancestor of the router's realm, as `a` is of `a.b`.
    #[error("invalid route for {realm}: the child {child} is an ancestor of this realm")]
    ChildIsAncestor {
        /// The router's realm.
        realm: RealmName,
        /// The child.
        child: RealmName,
    },
    /// The parent's name is below the router's realm (as `a.b` is below `a`), or matches one of the
    /// router's children.
    #[error("invalid route for {realm}: the parent {parent} is in this realm's subtree")]
    ParentIsDescendant {
        /// The router's realm.
        realm: RealmName,
        /// The parent.
        parent: RealmName,
    },
}

impl Routes {
    /// Creates a table for the router of `realm`, with no parent or children.
    #[must_use]
    pub fn new(realm: RealmName) -> Self {
        Self { realm, parent: None, children: BTreeSet::new(), max_ttl: DEFAULT_MAX_TTL }
    }

    /// Sets the parent.
    ///
    /// # Errors
    /// Fails if `parent` is the router's own realm or is in its subtree.
    pub fn with_parent(mut self, parent: RealmName) -> Result<Self, RoutesError> {
        self.set_parent(Some(parent))?;
        Ok(self)
    }

    /// Sets the maximum `ttl`, above which messages are dropped. Default: [`DEFAULT_MAX_TTL`].
    #[must_use]
    pub fn with_max_ttl(mut self, max_ttl: u64) -> Self {
        self.max_ttl = max_ttl;
        self
    }

    /// Replaces or removes the parent.
    ///
    /// # Errors
    /// Fails like [`with_parent`](Self::with_parent), leaving the parent unchanged.
    pub fn set_parent(&mut self, parent: Option<RealmName>) -> Result<(), RoutesError> {
        if let Some(parent) = &parent {
            if *parent == self.realm {
                return Err(RoutesError::SelfReference { realm: self.realm.clone() });
            }
            if is_descendant(parent.as_str(), self.realm.as_str())
                || self.matching_child(parent.as_str()).is_some()
            {
                let realm = self.realm.clone();
                let parent = parent.clone();
                return Err(RoutesError::ParentIsDescendant { realm, parent });
            }
        }
        self.parent = parent;
        Ok(())
    }

    /// Adds a child router, which receives the messages for its realm and all realms below it.
    /// Returns whether the child is new.
    ///
    /// # Errors
    /// Fails if `child` is the router's realm or its parent, or an ancestor of either.
    pub fn add_child(&mut self, child: RealmName) -> Result<bool, RoutesError> {
        if child == self.realm {
            return Err(RoutesError::SelfReference { realm: self.realm.clone() });
        }
        if is_descendant(self.realm.as_str(), child.as_str()) {
            return Err(RoutesError::ChildIsAncestor { realm: self.realm.clone(), child });
        }
        if let Some(parent) = &self.parent
            && (*parent == child || is_descendant(parent.as_str(), child.as_str()))
        {
            let realm = self.realm.clone();
            let parent = parent.clone();
            return Err(RoutesError::ParentIsDescendant { realm, parent });
        }
        Ok(self.children.insert(child))
    }

    /// Removes a child and returns whether it was present.
    pub fn remove_child(&mut self, child: &RealmName) -> bool {
        self.children.remove(child)
    }

    /// Returns the router's own realm.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        &self.realm
    }

    /// Returns the parent, if any.
    #[must_use]
    pub fn parent(&self) -> Option<&RealmName> {
        self.parent.as_ref()
    }

    /// Returns the direct children, sorted by name.
    pub fn children(&self) -> impl ExactSizeIterator<Item = &RealmName> {
        self.children.iter()
    }

    /// Returns the next hop for a message to `to` (protocol §8). Unlike [`route`](Self::route), it
    /// does not check for [`DropReason::Transit`].
    ///
    /// A missing `ttl` counts as [`DEFAULT_TTL`]. A message for the router's own realm is delivered
    /// regardless of its `ttl`.
    #[must_use]
    pub fn next_hop(&self, to: &MxRealm<'_>, ttl: Option<u64>) -> Hop<'_> {
        if *to == self.realm {
            return Hop::Deliver;
        }
        let ttl = ttl.unwrap_or(DEFAULT_TTL);
        if ttl > self.max_ttl {
            return Hop::Drop(DropReason::TtlTooLarge);
        }
        let ttl = match ttl.saturating_sub(1) {
            0 => return Hop::Drop(DropReason::TtlExpired),
            ttl => ttl,
        };
        if let Some(child) = self.matching_child(to.as_str()) {
            return Hop::Down(child, ttl);
        }
        if is_descendant(to.as_str(), self.realm.as_str()) {
            return Hop::Drop(DropReason::NoChild);
        }
        match &self.parent {
            Some(parent) => Hop::Up(parent, ttl),
            None => Hop::Drop(DropReason::NoParent),
        }
    }

    /// Like [`next_hop`](Self::next_hop), but returns [`DropReason::Transit`] unless the sender or the
    /// destination is this realm, a child, or below either. Neither name is authenticated.
    #[must_use]
    pub fn route(&self, envelope: &Envelope<'_>) -> Hop<'_> {
        match self.next_hop(&envelope.to.realm, envelope.ttl) {
            Hop::Up(..) if !self.covers(&envelope.from.realm) => Hop::Drop(DropReason::Transit),
            hop => hop,
        }
    }

    /// Returns whether `realm` is the router's own realm, a child, or below either.
    pub(crate) fn covers(&self, realm: &MxRealm<'_>) -> bool {
        *realm == self.realm
            || is_descendant(realm.as_str(), self.realm.as_str())
            || self.matching_child(realm.as_str()).is_some()
    }

    /// Returns the longest child that equals `realm` or is an ancestor of it.
    fn matching_child(&self, realm: &str) -> Option<&RealmName> {
        std::iter::successors(Some(realm), |prefix| Some(prefix.rsplit_once('.')?.0))
            .find_map(|prefix| self.children.get(prefix))
    }
}

/// Returns whether `realm` is strictly below `ancestor`.
fn is_descendant(realm: &str, ancestor: &str) -> bool {
    realm.strip_prefix(ancestor).is_some_and(|rest| rest.starts_with('.'))
}
