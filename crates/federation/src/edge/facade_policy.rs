//! The gateway's current policy, as it applies to leases and sessions.

use std::sync::Arc;

use mesh_core::guard::{Inbound, Mode, Now, Policy, PolicyDecision};
use mesh_core::port::Clock;
use parking_lot::RwLock;

use super::guards::{AccessRules, AsyncGuard, EdgeRules};
use crate::session::facade::is_session_command;

/// See [`EdgeConfig::facade_policy`](super::EdgeConfig::facade_policy).
#[derive(Debug)]
pub(super) struct FacadePolicy {
    pub(super) rules: Arc<RwLock<FacadeRules>>,
    pub(super) clock: Arc<dyn Clock>,
}

#[derive(Debug, Default)]
pub(super) struct FacadeRules {
    leases: AccessRules,
    sessions: Option<Arc<dyn Policy>>,
    guards: Vec<Arc<dyn AsyncGuard>>,
}

impl From<&EdgeRules> for FacadeRules {
    fn from(rules: &EdgeRules) -> Self {
        let enforced = rules.async_guards.iter().filter(|(mode, _)| *mode == Mode::Enforce);
        Self {
            leases: rules.into(),
            sessions: rules.policy.clone(),
            guards: enforced.map(|(_, guard)| Arc::clone(guard)).collect(),
        }
    }
}

impl Policy for FacadePolicy {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        let rules = self.rules.read();
        if inbound.to_path.is_some_and(is_session_command) {
            let asserted = rules.guards.iter().all(|guard| guard.allows_principal(inbound));
            if !asserted {
                return PolicyDecision::Deny("sessions are not open to this realm".into());
            }
            return rules.sessions.as_ref().map_or(PolicyDecision::Allow, |it| it.decide(inbound));
        }
        let now = Now::from_clock(&*self.clock);
        // A realm that may no longer subscribe loses its leases. The gateway has already checked
        // the authentication of the original command.
        let mut subscribe = *inbound;
        (subscribe.to_path, subscribe.authenticated) =
            (Some("_federation.accepts.subscribe"), true);
        match rules.leases.decide(inbound, now) {
            PolicyDecision::Allow => rules.leases.decide(&subscribe, now),
            denied @ PolicyDecision::Deny(_) => denied,
        }
    }
}
