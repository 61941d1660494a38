//! Secret generation.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use mesh_core::credential::{
    BrokerUrl, Credential, Fingerprint, LegacyModules, Login, Secret, ServerAddress, ServerTrust,
    Successors,
};
use mesh_core::identity::Principal;
use mesh_core::name::{ConsumerName, InstanceName, ModuleName, UserName};
use mesh_manifest::Bus;
use mesh_policy::compose::rabbit::PasswordHash;
use rand::TryRng as _;
use rand::rngs::SysRng;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};

use super::encryption::{Recipient, encrypt};
use super::error::{CryptoError, StoreError};
use super::record::StoredVerifier;

/// The way in which a password is hashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Method {
    /// A password, stored as a bcrypt hash.
    Bcrypt {
        /// The base-2 logarithm of the number of rounds, 4 to 31. nats-server pays this cost at
        /// every login, and for every open connection at a reload (protocol §4).
        cost: u32,
    },
    /// A password, stored as RabbitMQ's salted SHA-256 hash.
    Rabbit,
}

impl Method {
    /// Returns the method that a mesh file configures.
    #[must_use]
    pub fn from_bus(bus: &Bus) -> Self {
        Self::Bcrypt { cost: bus.bcrypt_cost.into() }
    }

    /// Hashes a password with a new salt.
    ///
    /// # Errors
    /// Fails if the cost is invalid or the system's random number generator fails.
    pub fn hash(self, password: &str) -> Result<StoredVerifier, CryptoError> {
        Ok(match self {
            Self::Bcrypt { cost } => {
                let hash = bcrypt::hash_with_salt(password, cost, random()?);
                let hash = hash.map_err(|_| CryptoError::InvalidCost(cost))?;
                StoredVerifier::Bcrypt(hash.to_string())
            }
            Self::Rabbit => rabbit_hash(random()?, password),
        })
    }

    /// Returns whether `verifier` was generated with this method and cost.
    #[must_use]
    pub fn matches(&self, verifier: &StoredVerifier) -> bool {
        match self {
            Self::Bcrypt { cost } => verifier.cost() == Some(*cost),
            Self::Rabbit => matches!(verifier, StoredVerifier::Rabbit(_)),
        }
    }
}

/// The broker address, accepted certificates, legacy modules and consumers that go into a credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// A URL without a login: `tls://host:port` or `amqps://host:port/vhost`.
    pub url: BrokerUrl,
    /// The client addresses of a cluster's members. Empty for a single server.
    pub servers: Vec<ServerAddress>,
    /// The certificates that the broker may present.
    pub trust: ServerTrust,
    /// The legacy modules of an AMQP bus.
    pub legacy: LegacyModules,
    /// The consumers that assignments name, on a NATS bus.
    pub consumers: BTreeMap<ModuleName, ConsumerName>,
    /// The key `for` of each assignment.
    pub successors: BTreeMap<ModuleName, Successors>,
    /// With JWT accounts, the `.creds` file of each user, by login name. It replaces the password.
    pub creds_files: BTreeMap<String, String>,
}

impl Endpoint {
    /// Returns the credential with which `principal` logs in at this endpoint.
    ///
    /// # Errors
    /// Fails if the URL needs a login and `login` is `None`.
    pub fn credential(
        &self,
        principal: &Principal,
        login: Option<&Login>,
    ) -> Result<Credential, StoreError> {
        if let Some(path) = login.and_then(|login| self.creds_files.get(login.user())) {
            return self.credential_with_creds_file(principal, path);
        }
        let url = login.cloned().into_iter().fold(self.url.clone(), BrokerUrl::with_login);
        Ok(self.complete(Credential::new(principal.clone(), url, self.trust.clone())?))
    }

    /// Returns the credential with which `principal` logs in with the `.creds` file at `path`.
    ///
    /// # Errors
    /// Fails unless this is a NATS endpoint.
    pub fn credential_with_creds_file(
        &self,
        principal: &Principal,
        path: &str,
    ) -> Result<Credential, StoreError> {
        let Self { url, trust, .. } = self;
        let credential =
            Credential::with_creds_file(principal.clone(), url.clone(), trust.clone(), path.into());
        Ok(self.complete(credential?))
    }

    fn complete(&self, credential: Credential) -> Credential {
        let (consumer, successors) = match credential.principal() {
            Principal::Module { module, .. } => {
                (self.consumers.get(module).cloned(), self.successors.get(module).cloned())
            }
            _ => (None, None),
        };
        credential
            .with_servers(self.servers.clone())
            .with_legacy(self.legacy.clone())
            .with_consumer(consumer)
            .with_successors(successors.unwrap_or_default())
    }
}

/// Returns the fingerprint of the first certificate in a PEM file.
#[must_use]
pub fn certificate_fingerprint(pem: &[u8]) -> Option<Fingerprint> {
    let certificate = CertificateDer::from_pem_slice(pem).ok()?;
    Some(Fingerprint::from_bytes(Sha256::digest(&certificate).into()))
}

/// A newly generated secret. It is not stored anywhere, and `Debug` redacts it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Minted {
    user: UserName,
    login: Login,
    mesh_id: InstanceName,
}

impl Minted {
    /// Returns the user that the secret belongs to.
    #[must_use]
    pub fn user(&self) -> &UserName {
        &self.user
    }

    /// Returns the user name and password.
    #[must_use]
    pub fn login(&self) -> &Login {
        &self.login
    }

    /// Returns the credential document, encrypted unless `recipients` is empty. A module's document
    /// includes the store's [mesh ID](Credential::mesh).
    ///
    /// # Errors
    /// Fails if the endpoint's URL cannot carry a login.
    pub fn document(
        &self,
        principal: &Principal,
        endpoint: &Endpoint,
        recipients: &[Recipient],
    ) -> Result<Secret, StoreError> {
        let mut credential = endpoint.credential(principal, Some(&self.login))?;
        if matches!(principal, Principal::Module { .. }) {
            credential = credential.with_mesh(self.mesh_id.clone());
        }
        let document = credential.to_document()?;
        Ok(if recipients.is_empty() {
            document
        } else {
            Secret::new(encrypt(&document, recipients)?)
        })
    }
}

pub(super) fn rabbit_hash(salt: [u8; PasswordHash::SALT_LEN], password: &str) -> StoredVerifier {
    let hash = Sha256::new().chain_update(salt).chain_update(password).finalize();
    StoredVerifier::Rabbit(PasswordHash::from_parts(salt, hash.into()).as_str().to_owned())
}

/// Generates a secret and its verifier.
pub(super) fn mint(
    user: &UserName,
    method: Method,
    mesh_id: InstanceName,
) -> Result<(Minted, StoredVerifier), CryptoError> {
    // 256 bits in 43 URL-safe characters, which is below bcrypt's limit of 72 bytes.
    let password = BASE64_URL_SAFE_NO_PAD.encode(random::<32>()?);
    let verifier = method.hash(&password)?;
    // Cannot fail: neither part is empty or contains a control character.
    let login =
        Login::new(user.to_string(), Secret::new(password)).map_err(|_| CryptoError::Rng)?;
    Ok((Minted { user: user.clone(), login, mesh_id }, verifier))
}

/// Generates a mesh ID of 16 lowercase hexadecimal digits.
pub(super) fn random_mesh_id() -> Result<InstanceName, CryptoError> {
    // Cannot fail: hexadecimal digits are a valid name.
    InstanceName::new(format!("{:016x}", u64::from_be_bytes(random()?)))
        .map_err(|_| CryptoError::Rng)
}

fn random<const N: usize>() -> Result<[u8; N], CryptoError> {
    let mut bytes = [0; N];
    SysRng.try_fill_bytes(&mut bytes).map_err(|_| CryptoError::Rng)?;
    Ok(bytes)
}
