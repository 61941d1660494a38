use mesh_core::credential::{Credential, Fingerprint, Secret};
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_policy::compose::{Account, Verifier};
use ring::rand::{SecureRandom, SystemRandom};

use crate::servers::ServerError;
use crate::servers::nats::{NatsServer, RawNats};

/// A nats-server user. `Debug` hides the password.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct User {
    /// The account that the user belongs to.
    pub account: Account,
    /// The principal that logs in as this user.
    pub principal: Principal,
    /// The user's permissions.
    pub permissions: Permissions,
    name: String,
    password: Secret,
    verifier: Verifier,
}

impl User {
    /// Creates a user with a random password. Its name is the two tokens that follow `_INBOX` in
    /// the principal's inbox subjects, such as `mail.n1`.
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if the RNG fails.
    pub fn new(
        account: Account,
        principal: Principal,
        permissions: Permissions,
    ) -> Result<Self, ServerError> {
        let (role, instance) = principal.inbox_tokens();
        Self::named(format!("{role}.{instance}"), account, principal, permissions)
    }

    /// Like [`new`](Self::new), with an arbitrary name.
    ///
    /// # Errors
    /// See [`new`](Self::new).
    pub fn named(
        name: impl Into<String>,
        account: Account,
        principal: Principal,
        permissions: Permissions,
    ) -> Result<Self, ServerError> {
        let name = name.into();
        let password = random_password()?;
        let verifier = hash_password(&password)?;
        Ok(Self { account, principal, permissions, name, password, verifier })
    }

    /// Returns the login name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the password.
    #[must_use]
    pub fn password(&self) -> &Secret {
        &self.password
    }

    /// Returns a credential for `server` that pins its certificate (protocol §5).
    ///
    /// # Errors
    /// Returns [`ServerError::Layout`] if the server has no certificate.
    pub fn credential(&self, server: &NatsServer) -> Result<Credential, ServerError> {
        let url = server.url_for(&self.name, self.password.expose());
        let url = url.parse().map_err(ServerError::layout)?;
        let pin = server.fingerprint().ok_or_else(|| ServerError::layout("no certificate"))?;
        let pin: Fingerprint = pin.parse().map_err(ServerError::layout)?;
        Credential::new(self.principal.clone(), url, pin.into()).map_err(ServerError::layout)
    }

    /// Returns a raw client that is logged in to `server`.
    pub async fn log_in(&self, server: &NatsServer) -> Result<RawNats, ServerError> {
        let mut client = RawNats::connect(server).await?;
        client.login(&self.name, self.password.expose()).await?;
        Ok(client)
    }

    /// Returns the password hash for the server configuration.
    pub(crate) fn verifier(&self) -> &Verifier {
        &self.verifier
    }
}

/// The minimum bcrypt cost, which production configurations also use. Hashing takes 1 to 2 ms per
/// user.
const BCRYPT_COST: u32 = 4;

fn hash_password(password: &Secret) -> Result<Verifier, ServerError> {
    let hash = bcrypt::hash_with_salt(password.expose(), BCRYPT_COST, random_bytes()?);
    let hash = hash.map_err(ServerError::layout)?.format_for_version(bcrypt::Version::TwoB);
    Verifier::bcrypt(&hash).map_err(ServerError::layout)
}

fn random_bytes() -> Result<[u8; 16], ServerError> {
    let mut bytes = [0; 16];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| ServerError::layout("the system RNG failed"))?;
    Ok(bytes)
}

/// Returns 128 random bits as hex digits.
fn random_password() -> Result<Secret, ServerError> {
    let bytes = random_bytes()?;
    Ok(Secret::new(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()))
}
