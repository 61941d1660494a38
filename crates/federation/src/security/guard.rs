//! The guard that authenticates incoming messages.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use mesh_core::guard::{GuardResult, Inbound, Now, Refusal, Stage};
use mesh_core::mx::{EdgeCode, Envelope, Profile, escape};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use parking_lot::Mutex;

use super::error::AuthError;
use super::source::KeySource;
use super::token::Token;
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
/// A realm may assert only principals of its [issuers](Self::with_issuers), even if it need not
/// authenticate. Other principals are refused with `MX.EDGE.POLICY_DENIED`. [`AuthRequirement::Off`]
/// also disables this check.
///
/// Legacy messages have no token. A realm that must authenticate can send them only if it is
/// exempted with [`allow_matrix3`](Self::allow_matrix3). With [`AuthRequirement::Realms`], a legacy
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
    matrix3: HashSet<RealmName>,
    issuers: HashMap<RealmName, Vec<String>>,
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
            matrix3: HashSet::new(),
            issuers: HashMap::new(),
            counts: Mutex::new(BTreeMap::from([("authenticated", 0)])),
        }
    }

    /// Sets the realms that must authenticate.
    #[must_use]
    pub fn with_required(self, required: AuthRequirement) -> Self {
        Self { required, ..self }
    }

    /// Allows `realm` to send unauthenticated `matrix3` messages.
    #[must_use]
    pub fn allow_matrix3(mut self, realm: RealmName) -> Self {
        self.matrix3.insert(realm);
        self
    }

    /// Sets the issuers (`iss`) whose principals `realm` may assert. Default: the realm's own name.
    #[must_use]
    pub fn with_issuers(
        mut self,
        realm: RealmName,
        issuers: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.issuers.insert(realm, issuers.into_iter().map(Into::into).collect());
        self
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
        token.check(envelope, &self.local, now)?;
        let realm = envelope.from.realm.to_name();
        let unavailable = |error| {
            tracing::debug!(%realm, %error, "keys unavailable");
            AuthError::NoKeys
        };
        let mut keys = self.keys.keys(&realm, Freshness::Cached).await.map_err(unavailable)?;
        if token.key(&keys).is_err() {
            // The realm may have rotated its keys since they were cached.
            keys = self.keys.keys(&realm, Freshness::Refresh).await.map_err(unavailable)?;
        }
        token.verify(token.key(&keys)?)
    }

    /// Returns whether a message from `realm` in `profile` must carry a valid token.
    fn requires_token(&self, realm: Option<&str>, profile: Profile) -> bool {
        let is_in = |realms: &HashSet<RealmName>| realm.is_some_and(|realm| realms.contains(realm));
        if profile == Profile::Matrix3 && is_in(&self.matrix3) {
            return false;
        }
        match &self.required {
            AuthRequirement::All => true,
            AuthRequirement::Realms(realms) => is_in(realms),
            AuthRequirement::Off => false,
        }
    }

    fn count(&self, name: &'static str) {
        *self.counts.lock().entry(name).or_default() += 1;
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
        let inbound = incoming.inbound();
        let requires_token = self.requires_token(inbound.from_realm, incoming.profile());
        if requires_token {
            let result = match (incoming.profile(), incoming.envelope()) {
                (Profile::MxEnv1, Some(envelope)) => self.authenticate(envelope, now.wall).await,
                // The legacy profile cannot carry a token.
                _ => Err(AuthError::Matrix3),
            };
            if let Err(reason) = result {
                self.count(reason.name());
                return GuardResult::Refuse(Refusal::silent(reason.to_string()));
            }
        }

        // A reply may echo the caller's principal, which is never used.
        let has_principal =
            incoming.envelope().is_some_and(|envelope| envelope.principal.is_some());
        if has_principal && !inbound.kind.is_reply() && !self.allows_principal(&inbound) {
            let code = EdgeCode::PolicyDenied.as_str();
            let reason = AuthError::PrincipalIssuer;
            self.count(reason.name());
            return GuardResult::Refuse(Refusal::with_reply(code, reason.to_string()));
        }

        if requires_token {
            self.count("authenticated");
            incoming.mark_authenticated();
        }
        GuardResult::Pass
    }

    fn allows_principal(&self, inbound: &Inbound<'_>) -> bool {
        if self.required == AuthRequirement::Off {
            return true;
        }
        // The key is checked instead of `iss`, because a string principal can equal any key.
        let asserted = inbound.principal_key.and_then(|key| key.split_once('|'));
        let matches = |issuer: &str| asserted.is_some_and(|(iss, _)| escape::encode(issuer) == iss);
        let realm = inbound.from_realm.unwrap_or_default();
        match self.issuers.get(realm) {
            Some(issuers) => issuers.iter().any(|issuer| matches(issuer)),
            None => matches(realm),
        }
    }

    fn metrics(&self) -> Vec<(&'static str, u64)> {
        self.counts.lock().clone().into_iter().collect()
    }
}
