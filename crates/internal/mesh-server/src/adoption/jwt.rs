//! Reads the user JWTs that a server's owner has issued.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use mesh_core::time::Timestamp;
use mesh_policy::compose::jwt::UserClaims;
use serde::Deserialize;

/// The claims of a user's JWT. Its signature is not checked: only a login shows that it is valid.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct UserJwt {
    iss: String,
    /// In seconds since the Unix epoch.
    exp: Option<u64>,
    nats: NatsClaims,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct NatsClaims {
    /// Set if a signing key has issued the JWT, rather than the account's own key.
    issuer_account: Option<String>,
    #[serde(flatten)]
    permissions: UserClaims,
}

impl UserJwt {
    /// Finds the JWT in the text of a `.creds` file.
    #[must_use]
    pub fn from_creds(text: &str) -> Option<Self> {
        text.lines().find_map(|line| {
            let claims = BASE64_URL_SAFE_NO_PAD.decode(line.split('.').nth(1)?).ok()?;
            serde_json::from_slice(&claims).ok()
        })
    }

    /// Returns the public key of the user's account.
    #[must_use]
    pub fn account(&self) -> &str {
        self.nats.issuer_account.as_deref().unwrap_or(&self.iss)
    }

    /// Returns whether the JWT has expired at the time `now`.
    #[must_use]
    pub fn has_expired(&self, now: Timestamp) -> bool {
        let since_epoch = now.saturating_since(Timestamp::from_millis(0));
        self.exp.is_some_and(|exp| exp != 0 && exp <= since_epoch.as_secs())
    }

    /// Returns the permissions, or `None` if a scoped signing key may supply them. Those are in the
    /// account's JWT.
    #[must_use]
    pub fn permissions(&self) -> Option<&UserClaims> {
        let NatsClaims { issuer_account, permissions } = &self.nats;
        let may_be_scoped = issuer_account.is_some() && *permissions == UserClaims::default();
        (!may_be_scoped).then_some(permissions)
    }
}
