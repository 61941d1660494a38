//! The built-in policy, which opens paths to realms by their prefixes.

use std::collections::HashMap;

use mesh_core::guard::{Inbound, Policy, PolicyDecision, PrefixDeny};
use mesh_core::name::RealmName;
use serde::Deserialize;

use super::guards::is_lease_command;
use crate::session::facade::is_session_command;

/// What a realm without an [`allow`](PathPolicy::allow) list may reach. There is no default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DefaultAccess {
    /// Every path that is not [denied](PathPolicy::deny), except the session commands.
    Allow,
    /// Nothing.
    Deny,
}

/// The policy of a gateway's file, which an embedded gateway can [use](super::EdgeRules::policy) too.
///
/// Prefixes match as in [`PrefixDeny`], without wildcards. A realm's name is only a claim, unless signatures or the
/// backbone authenticate it.
///
/// ```
/// use mesh_federation::edge::{DefaultAccess, EdgeRules, PathPolicy};
///
/// let policy = PathPolicy::new(DefaultAccess::Deny).allow(&"acme.example".parse()?, ["stock"]);
/// let rules = EdgeRules::default().policy(policy);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct PathPolicy {
    default_access: DefaultAccess,
    denied: Vec<PrefixDeny>,
    /// These serve as matchers: a path that one of them would deny is allowed.
    allowed: HashMap<String, Vec<PrefixDeny>>,
    open_sessions: bool,
}

impl PathPolicy {
    /// Creates a policy without any lists.
    #[must_use]
    pub fn new(default_access: DefaultAccess) -> Self {
        Self { default_access, denied: Vec::new(), allowed: HashMap::new(), open_sessions: false }
    }

    /// Lets `realm` call, send to and watch the paths with these prefixes, and no others. An empty
    /// list closes every path to it.
    #[must_use]
    pub fn allow(
        mut self,
        realm: &RealmName,
        prefixes: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.allowed.entry(realm.as_str().to_owned()).or_default().extend(matchers(prefixes));
        self
    }

    /// Closes the paths with these prefixes to every realm, whatever it is allowed.
    #[must_use]
    pub fn deny(mut self, prefixes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.denied.extend(matchers(prefixes));
        self
    }

    /// Sets whether [`DefaultAccess::Allow`] includes the session commands. Default: `false`.
    #[must_use]
    pub fn with_open_sessions(self, open_sessions: bool) -> Self {
        Self { open_sessions, ..self }
    }
}

fn matchers(
    prefixes: impl IntoIterator<Item = impl Into<String>>,
) -> impl Iterator<Item = PrefixDeny> {
    prefixes.into_iter().map(|prefix| PrefixDeny::new([prefix]))
}

impl Policy for PathPolicy {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        let first_match = |list: &[PrefixDeny]| {
            list.iter().map(|prefix| prefix.decide(inbound)).find(|it| *it != PolicyDecision::Allow)
        };
        if let Some(denial) = first_match(&self.denied) {
            return denial;
        }
        let allowed = match inbound.from_realm.and_then(|realm| self.allowed.get(realm)) {
            // The lease facade asks this policy again, about the event that is to be watched.
            Some(list) if is_lease_command(inbound) => !list.is_empty(),
            Some(list) => first_match(list).is_some(),
            None if !self.open_sessions && inbound.to_path.is_some_and(is_session_command) => false,
            None => self.default_access == DefaultAccess::Allow,
        };
        if allowed {
            PolicyDecision::Allow
        } else {
            PolicyDecision::Deny("this path is not open to this realm".into())
        }
    }
}
