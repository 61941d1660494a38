//! Builds a guard chain from single guards or from the standard configuration.

use std::sync::Arc;
use std::time::Duration;

use super::{
    DestinationGuard, ExpiryGuard, Guard, GuardChain, HashSecret, Mode, Policy, PolicyGuard,
    RateLimitGuard, RateLimits, RelayGuard, ReplayGuard, ReplayLimits, Stage,
};
use crate::name::RealmName;

/// Builds a [`GuardChain`].
///
/// ```
/// use mesh_core::guard::{
///     DestinationGuard, ExpiryGuard, GuardChain, PolicyGuard, PrefixDeny, RelayGuard,
/// };
/// use mesh_core::name::RealmName;
///
/// let chain = GuardChain::builder()
///     .shadow(PolicyGuard::new(PrefixDeny::new(["admin"])))
///     .enforce(RelayGuard)
///     .enforce(ExpiryGuard::default())
///     .enforce(DestinationGuard::new(RealmName::new("acme.com")?))
///     .build();
/// let names: Vec<_> = chain.counters().guards.iter().map(|g| g.guard).collect();
/// assert_eq!(names, ["addressed", "expiry", "relay", "policy"]);
/// # Ok::<(), mesh_core::name::NameError>(())
/// ```
#[derive(Debug, Default)]
#[must_use]
pub struct ChainBuilder {
    guards: Vec<(Mode, Box<dyn Guard>)>,
}

impl ChainBuilder {
    /// Adds a guard in [`Mode::Enforce`].
    pub fn enforce(self, guard: impl Guard + 'static) -> Self {
        self.guard(Mode::Enforce, guard)
    }

    /// Adds a guard in [`Mode::Shadow`].
    pub fn shadow(self, guard: impl Guard + 'static) -> Self {
        self.guard(Mode::Shadow, guard)
    }

    /// Adds a guard in this mode.
    pub fn guard(mut self, mode: Mode, guard: impl Guard + 'static) -> Self {
        self.guards.push((mode, Box::new(guard)));
        self
    }

    /// Builds the chain, sorting the guards by stage.
    #[must_use]
    pub fn build(mut self) -> GuardChain {
        self.guards.sort_by_key(|(_, guard)| guard.stage());
        GuardChain::new(self.guards)
    }
}

/// The configuration for [`GuardChain::standard`] (protocol §8).
#[derive(Debug)]
#[non_exhaustive]
pub struct GuardConfig {
    /// The gateway's realm.
    pub realm: RealmName,
    /// The key that prevents attackers from choosing hash collisions.
    pub secret: HashSecret,
    /// How long a message is accepted after it has expired. Default: zero.
    pub leeway: Duration,
    /// How far a timestamp may be in the future. Default: 2 min.
    pub max_skew: Duration,
    /// Capacity limits for replay protection.
    pub replay: ReplayLimits,
    /// Rate limits for inbound messages.
    pub rate: RateLimits,
    /// The access policy. Default: allow everything.
    pub policy: Option<Arc<dyn Policy>>,
    /// The stages whose standard guards run in [`Mode::Shadow`].
    pub shadow: Vec<Stage>,
}

impl GuardConfig {
    /// Creates a configuration with default limits, all guards enforced and no policy.
    #[must_use]
    pub fn new(realm: RealmName, secret: HashSecret) -> Self {
        Self {
            realm,
            secret,
            leeway: Duration::ZERO,
            max_skew: ExpiryGuard::DEFAULT_MAX_SKEW,
            replay: ReplayLimits::default(),
            rate: RateLimits::default(),
            policy: None,
            shadow: Vec::new(),
        }
    }

    pub(super) fn into_builder(self) -> ChainBuilder {
        let mut guards: Vec<Box<dyn Guard>> = vec![
            Box::new(DestinationGuard::new(self.realm)),
            Box::new(ExpiryGuard::new(self.leeway, self.max_skew)),
            Box::new(RelayGuard),
            Box::new(ReplayGuard::new(self.replay, self.secret.clone())),
            Box::new(RateLimitGuard::new(&self.rate, self.secret)),
        ];
        if let Some(policy) = self.policy {
            guards.push(Box::new(PolicyGuard::new(policy)));
        }

        let mut builder = GuardChain::builder();
        for guard in guards {
            let is_shadowed = self.shadow.contains(&guard.stage());
            let mode = if is_shadowed { Mode::Shadow } else { Mode::Enforce };
            builder.guards.push((mode, guard));
        }
        builder
    }
}
