//! The guard that authenticates incoming messages.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use mesh_core::guard::{Now, Refusal, Stage, Verdict};
use mesh_core::mx::{Envelope, Profile};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;
use parking_lot::Mutex;

use super::refused::Refused;
use super::source::KeySource;
use super::token::{Lifetimes, Token};
use crate::Freshness;
use crate::edge::{Arrival, AsyncGuard};

/// The realms that must authenticate.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Required {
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
/// Results are counted as `proven` or under [`Refused::name`]. Later guards see success as
/// [`Inbound::proven`](mesh_core::guard::Inbound::proven). The replay guard runs next and prevents
/// reuse of a token.
///
/// Legacy messages have no token. A realm that must authenticate can send them only after
/// [`allow_legacy`](Self::allow_legacy). With [`Required::Realms`], a legacy reply that names no
/// realm passes, but it can complete only a request that was sent in the legacy profile.
///
/// ```
/// use mesh_core::guard::Mode;
/// use mesh_federation::edge::EdgeRules;
/// use mesh_federation::security::{Keys, MxSec, StaticKeys};
///
/// # let jwks = r#"{"keys":[]}"#;
/// let keys = StaticKeys::new().with("shop".parse()?, Keys::from_jwks(jwks)?);
/// let rules = EdgeRules::default().waiting(Mode::Enforce, MxSec::new("acme.com".parse()?, keys));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct MxSec {
    local: RealmName,
    keys: Arc<dyn KeySource>,
    required: Required,
    legacy: HashSet<RealmName>,
    lifetimes: Lifetimes,
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl MxSec {
    /// Creates a guard for the realm `local` that requires every realm to authenticate.
    #[must_use]
    pub fn new(local: RealmName, keys: impl KeySource + 'static) -> Self {
        Self {
            local,
            keys: Arc::new(keys),
            required: Required::default(),
            legacy: HashSet::new(),
            lifetimes: Lifetimes::default(),
            counts: Mutex::new(BTreeMap::from([("proven", 0)])),
        }
    }

    /// Sets the realms that must authenticate.
    #[must_use]
    pub fn required(self, required: Required) -> Self {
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
    pub fn lifetimes(self, lifetimes: Lifetimes) -> Self {
        Self { lifetimes, ..self }
    }

    /// Verifies that `envelope` comes from the realm that it names.
    ///
    /// # Errors
    /// Returns the first check that failed.
    pub async fn prove(&self, envelope: &Envelope<'_>, now: Timestamp) -> Result<(), Refused> {
        let token = Token::read(envelope.auth.as_ref().ok_or(Refused::NoToken)?)?;
        token.check(envelope, &self.local, now, self.lifetimes)?;
        let realm = envelope.from.realm.to_name();
        let unavailable = |error| {
            tracing::debug!(%realm, %error, "keys unavailable");
            Refused::NoKeys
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

    async fn check(&self, arrival: &Arrival<'_>, now: Now) -> Verdict {
        let realm = arrival.inbound().from_realm;
        let is_in = |realms: &HashSet<RealmName>| realm.is_some_and(|realm| realms.contains(realm));
        let is_required = match &self.required {
            Required::All => true,
            Required::Realms(realms) => is_in(realms),
            Required::Off => false,
        };
        let is_legacy = arrival.profile() == Profile::Legacy;
        if !is_required || (is_legacy && is_in(&self.legacy)) {
            return Verdict::Pass;
        }
        let result = match arrival.envelope().filter(|_| !is_legacy) {
            Some(envelope) => self.prove(envelope, now.wall).await,
            None => Err(Refused::Legacy),
        };
        *self.counts.lock().entry(result.map_or_else(Refused::name, |()| "proven")).or_default() +=
            1;
        if let Err(reason) = result {
            return Verdict::Refuse(Refusal::silent(reason.to_string()));
        }
        arrival.prove();
        Verdict::Pass
    }

    fn figures(&self) -> Vec<(&'static str, u64)> {
        self.counts.lock().clone().into_iter().collect()
    }
}
