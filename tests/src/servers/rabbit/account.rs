use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_core::identity::Principal;
use mesh_core::permissions::Permissions;
use mesh_policy::compose::rabbit::{DeclarePolicy, Definitions, PasswordHash, UserPermissions};
use ring::digest::{Context, SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::Value;

use crate::servers::ServerError;

/// Hashes a password for a definitions file with `rabbit_password_hashing_sha256`: the base64
/// encoding of the salt followed by SHA-256 of the salt and password.
fn password_hash(password: &str, salt: [u8; 4]) -> String {
    hash_with_salt(password, salt).as_str().to_owned()
}

fn hash_with_salt(password: &str, salt: [u8; PasswordHash::SALT_LEN]) -> PasswordHash {
    let mut context = Context::new(&SHA256);
    context.update(&salt);
    context.update(password.as_bytes());
    let digest = context.finish().as_ref().first_chunk().copied().unwrap_or_default();
    PasswordHash::from_parts(salt, digest)
}

/// Hashes a user's password. The salt is derived from the name and password, so tests that use the
/// same login produce the same hash.
#[must_use]
pub fn user_hash(name: &str, password: &str) -> PasswordHash {
    let seed = digest(&SHA256, format!("{name}\0{password}").as_bytes());
    hash_with_salt(password, seed.as_ref().first_chunk().copied().unwrap_or_default())
}

pub(super) fn verify_password(hash: &str, password: &str) -> bool {
    let bytes = STANDARD.decode(hash).unwrap_or_default();
    bytes.first_chunk().is_some_and(|salt| password_hash(password, *salt) == hash)
}

/// Returns 16 random bytes as hex digits.
pub(super) fn random_secret() -> Result<String, ServerError> {
    let mut bytes = [0; 16];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| ServerError::State("the system RNG failed"))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// A RabbitMQ user and its permissions in one virtual host. Permissions are regular expressions,
/// and an empty one matches nothing.
#[derive(Clone, PartialEq, Eq)]
pub struct Account {
    name: String,
    password: String,
    tags: String,
    resource_permissions: Option<[String; 3]>,
    topics: Vec<[String; 3]>,
}

impl Account {
    /// Creates an account without access to any virtual host.
    #[must_use]
    pub fn new(name: impl Into<String>, password: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            password: password.into(),
            tags: String::new(),
            resource_permissions: None,
            topics: Vec::new(),
        }
    }

    /// Sets the configure, write and read patterns, which match queue and exchange names.
    #[must_use]
    pub fn resource_permissions(
        mut self,
        configure: impl Into<String>,
        write: impl Into<String>,
        read: impl Into<String>,
    ) -> Self {
        self.resource_permissions = Some([configure.into(), write.into(), read.into()]);
        self
    }

    /// Allows all operations on all resources.
    #[must_use]
    pub fn all_permissions(self) -> Self {
        self.resource_permissions(".*", ".*", ".*")
    }

    /// Restricts the routing keys for writing to and reading from a topic exchange. Exchanges
    /// without such a restriction allow all keys.
    #[must_use]
    pub fn topic(
        mut self,
        exchange: impl Into<String>,
        write: impl Into<String>,
        read: impl Into<String>,
    ) -> Self {
        self.topics.push([exchange.into(), write.into(), read.into()]);
        self
    }

    /// Sets comma-separated management API tags, such as `administrator` or `monitoring`.
    #[must_use]
    pub fn tags(mut self, tags: impl Into<String>) -> Self {
        self.tags = tags.into();
        self
    }

    /// Returns the user name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the password.
    #[must_use]
    pub fn password(&self) -> &str {
        &self.password
    }

    /// Sets the RabbitMQ permissions that are equivalent to `permissions` for `principal`. The
    /// account name need not match the principal.
    #[must_use]
    pub fn with_permissions(
        self,
        principal: &Principal,
        permissions: &Permissions,
        declare_policy: DeclarePolicy,
    ) -> Self {
        let UserPermissions { configure, write, read, topics, .. } =
            UserPermissions::from_permissions(self.name(), principal, permissions, declare_policy);
        let account = self.resource_permissions(configure, write, read);
        topics
            .into_iter()
            .fold(account, |account, row| account.topic(row.exchange, row.write, row.read))
    }

    /// Converts the account to definitions.
    pub(super) fn definitions(&self, vhost: &str) -> Definitions {
        let Self { name, password, tags, .. } = self;
        let mut definitions = Definitions::new().user(name, &user_hash(name, password), tags);
        if let Some([configure, write, read]) = &self.resource_permissions {
            let resource_permissions = UserPermissions::new(configure, write, read);
            definitions = definitions.permissions(vhost, name, &resource_permissions);
        }
        for [exchange, write, read] in &self.topics {
            definitions = definitions.topic_permissions(vhost, name, exchange, write, read);
        }
        definitions
    }

    /// Returns the account's entries for a definitions file, each with the name of its section.
    pub(super) fn rows(&self, vhost: &str) -> Vec<(&'static str, Value)> {
        let definitions = self.definitions(vhost);
        let sections = ["users", "permissions", "topic_permissions"].into_iter();
        sections
            .flat_map(|section| {
                let rows = definitions.rows(section).iter().cloned();
                rows.map(move |row| (section, row)).collect::<Vec<_>>()
            })
            .collect()
    }
}

/// Omits the password.
impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account")
            .field("name", &self.name)
            .field("tags", &self.tags)
            .field("resource_permissions", &self.resource_permissions)
            .field("topics", &self.topics)
            .finish_non_exhaustive()
    }
}
