//! A broker's configuration, from the mesh files and the password hashes.

use std::collections::BTreeMap;

use mesh_core::name::UserName;
use mesh_policy::compose::rabbit::{Definitions, PasswordHash};
use mesh_policy::compose::{ComposeOptions, Composition, ServerOverrides, Verifier, Verifiers};
use mesh_secrets::{SecretStore, StoredVerifier};

use super::context::Context;
use super::interface::Loaded;
use crate::error::{Error, Result};

pub(super) const HINT: &str = "run `mesh check` for details";

/// The users that have a secret on one broker.
pub(crate) struct Config {
    composition: Composition,
    /// By login name.
    hashes: BTreeMap<String, StoredVerifier>,
}

impl Config {
    /// Uses the staged secrets of the users in `staged`, and the active secrets of the others.
    pub(crate) fn new(context: &Context, store: &SecretStore, staged: &[UserName]) -> Result<Self> {
        let mut hashes = BTreeMap::new();
        for (user, record) in store.records() {
            let next = record.next.as_ref().filter(|_| staged.contains(user));
            if let Some(hash) = next.or(store.active(user.as_str())) {
                hashes.insert(user.to_string(), hash.clone());
            }
        }
        let users = context.files.composition().users().iter();
        let without_secret =
            users.filter(|user| context.login(user).is_none_or(|it| !hashes.contains_key(&it)));
        let options = ComposeOptions {
            revoked: without_secret.map(|user| user.name().to_owned()).collect(),
            ..store.compose_options(context.files.file())
        };
        Ok(Self { composition: context.files.sources.compose(&options)?, hashes })
    }

    pub(crate) fn composition(&self) -> &Composition {
        &self.composition
    }

    /// Returns the complete configuration of a NATS server.
    pub(crate) fn nats_server(&self, overrides: &ServerOverrides) -> Result<String> {
        let text = self.composition.render_nats(self, overrides);
        text.map_err(|error| Error::invalid(error, HINT))
    }

    /// Returns the entries for the `accounts` block of someone else's NATS server.
    pub(crate) fn nats_accounts(&self) -> Result<String> {
        self.composition.render_nats_accounts(self).map_err(|error| Error::invalid(error, HINT))
    }

    pub(crate) fn amqp_definitions(&self, vhost: &str) -> Result<Definitions> {
        let hash = |user: &str| {
            let login = self.composition.amqp_login(self.composition.user(user)?)?;
            PasswordHash::new(self.hashes.get(&login)?.as_str()).ok()
        };
        self.composition
            .rabbit_definitions(vhost, &hash)
            .map_err(|error| Error::invalid(error, HINT))
    }
}

/// Returns the accounts in a file that [`Config`] has rendered for NATS.
pub(super) fn accounts_in(text: &str) -> Loaded {
    let logins = text.lines().filter_map(mesh_server::dir::login_in);
    logins.map(|(user, hash)| (user.to_owned(), hash.to_owned())).collect()
}

impl Verifiers for Config {
    fn verifier(&self, user: &str) -> Option<Verifier> {
        self.hashes.get(user)?.to_nats()
    }
}
