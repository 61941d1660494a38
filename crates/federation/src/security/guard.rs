//! The guard that authenticates incoming messages.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use mesh_core::guard::{GuardResult, Now, Refusal, Stage};
use mesh_core::mx::{Envelope, Profile};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use parking_lot::Mutex;

use super::error::AuthError;
use super::source::KeySource;
use super::token::{Token, TokenLimits};
use crate::Freshness;
use crate::edge::{AsyncGuard, IncomingMessage};

/// The realms that must authenticate.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum AuthRequirement {
    /// Every realm.
    #[default]
    All,
    /// The listed realms. Tokens of other realms are ignored, so they cannot cause key fetches.
    Realms(HashSet<RealmName>),
    /// No realm.
    Off,
}

/// The MXSEC/1 guard (protocol §8), which silently drops messages that fail authentication.
///
/// Results are counted as `authenticated` or under [`AuthError::name`]. Later guards see success as
/// [`Inbound::authenticated`](mesh_core::guard::Inbound::authenticated). The replay guard runs next
/// and prevents reuse of a token.
///
/// Legacy messages have no token. A realm that must authenticate can send them only if it is
/// exempted with [`allow_legacy`](Self::allow_legacy). With [`AuthRequirement::Realms`], a legacy
/// reply that names no realm passes, but it can complete only a request that was sent in the legacy
/// profile.
///
/// ```
/// use mesh_core::guard::Mode;
/// use mesh_federation::edge::EdgeRules;
/// use mesh_federation::security::{Keys, MxSec, StaticKeys};
///
/// # let jwks = r#"{"keys":[]}"#;
/// let keys = StaticKeys::new().with("shop".parse()?, Keys::from_jwks(jwks)?);
/// let guard = MxSec::new("acme.com".parse()?, keys);
/// let rules = EdgeRules::default().async_guard(Mode::Enforce, guard);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct MxSec {
    local: RealmName,
    keys: Arc<dyn KeySource>,
    required: AuthRequirement,
    legacy: HashSet<RealmName>,
    token_limits: TokenLimits,
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl MxSec {
    /// Creates a guard for the realm `local` that requires every realm to authenticate.
    #[must_use]
    pub fn new(local: RealmName, keys: impl KeySource + 'static) -> Self {
        Self {
            local,
            keys: Arc::new(keys),
            required: AuthRequirement::default(),
            legacy: HashSet::new(),
            token_limits: TokenLimits::default(),
            counts: Mutex::new(BTreeMap::from([("authenticated", 0)])),
        }
    }

    /// Sets the realms that must authenticate.
    #[must_use]
    pub fn with_required(self, required: AuthRequirement) -> Self {
        Self { required, ..self }
    }

    /// Allows `realm` to send unauthenticated legacy messages.
    #[must_use]
    pub fn allow_legacy(mut self, realm: RealmName) -> Self {
        self.legacy.insert(realm);
        self
    }

    /// Sets the limits on token lifetime and clock skew.
    #[must_use]
    pub fn with_token_limits(self, token_limits: TokenLimits) -> Self {
        Self { token_limits, ..self }
    }

    /// Verifies that `envelope` comes from the realm that it names.
    ///
    /// # Errors
    /// Returns the first check that failed.
    pub async fn authenticate(
        &self,
        envelope: &Envelope<'_>,
        now: Timestamp,
    ) -> Result<(), AuthError> {
        let token = Token::parse(envelope.auth.as_ref().ok_or(AuthError::NoToken)?)?;
        token.check(envelope, &self.local, now, self.token_limits)?;
        let realm = envelope.from.realm.to_name();
        let unavailable = |error| {
            tracing::debug!(%realm, %error, "keys unavailable");
            AuthError::NoKeys
        };
        let mut keys = self.keys.keys(&realm, Freshness::Cached).await.map_err(unavailable)?;
        if token.key(&keys).is_err() {
            keys = self.keys.keys(&realm, Freshness::Refresh).await.map_err(unavailable)?;
        }
        token.verify(token.key(&keys)?)
    }
}

#[async_trait]
impl AsyncGuard for MxSec {
    fn name(&self) -> &'static str {
        "mxsec"
    }

    fn stage(&self) -> Stage {
        Stage::Security
    }

    async fn check(&self, incoming: &IncomingMessage<'_>, now: Now) -> GuardResult {
        let realm = incoming.inbound().from_realm;
        let is_in = |realms: &HashSet<RealmName>| realm.is_some_and(|realm| realms.contains(realm));
        let is_required = match &self.required {
            AuthRequirement::All => true,
            AuthRequirement::Realms(realms) => is_in(realms),
            AuthRequirement::Off => false,
        };
        let is_legacy = incoming.profile() == Profile::Legacy;
        if !is_required || (is_legacy && is_in(&self.legacy)) {
            return GuardResult::Pass;
        }
        let result = match incoming.envelope().filter(|_| !is_legacy) {
            Some(envelope) => self.authenticate(envelope, now.wall).await,
            None => Err(AuthError::Legacy),
        };
        *self
            .counts
            .lock()
            .entry(result.map_or_else(AuthError::name, |()| "authenticated"))
            .or_default() += 1;
        if let Err(reason) = result {
            return GuardResult::Refuse(Refusal::silent(reason.to_string()));
        }
        incoming.mark_authenticated();
        GuardResult::Pass
    }

    fn metrics(&self) -> Vec<(&'static str, u64)> {
        self.counts.lock().clone().into_iter().collect()
    }
}
