//! The broker accounts of nodes and enrolment tokens.
//!
//! No lock outlives a function here, because the controller locks the secret store to remove a
//! token.

use std::collections::BTreeSet;
use std::path::PathBuf;

use mesh_bus::secrets::{Method, SecretStore, State, StoreError};
use mesh_core::credential::Secret;
use mesh_core::identity::Principal;
use mesh_core::name::{NameError, NodeName, TokenId, UserName};

use super::applied;
use crate::credential::local::{self, LOCK_TIMEOUT};
use crate::credential::{ApplyStatus, Report, now, rabbitmq_commands};
use crate::project::Project;
use crate::rabbitmq;
use crate::shell::{Failure, Shell};

/// A token always contains a password, whichever method the mesh file configures.
const TOKEN_METHOD: Method = Method::Bcrypt { cost: 4 };

/// The accounts of one node.
pub(super) struct Accounts<'a> {
    pub(super) project: &'a Project,
    pub(super) node: &'a NodeName,
}

impl Accounts<'_> {
    /// Returns the secret of a new token's user, once the server accepts it. Earlier tokens are
    /// removed, including those that an interrupted command never gave to the controller.
    pub(super) fn add_token(&self, token: &TokenId, shell: &mut Shell) -> Result<Secret, Failure> {
        let (mut store, user) = (lock(self.project.store_dir())?, token_user(token)?);
        self.remove_tokens(&mut store)?;
        let minted = store.mint(&user, TOKEN_METHOD, now())?;
        store.mark_delivered(&user, &[])?;
        let report = local::compose(self.project, &applied(self.project)?, &mut store)?;
        report.applied.unwrap_or_default().require_quorum()?.print_unconfirmed(shell);
        Ok(minted.login().password().clone())
    }

    /// Revokes the users on each broker, so that they cannot be restored, and removes the tokens.
    pub(super) fn revoke(&self, shell: &mut Shell) -> Result<Report, Failure> {
        let (mut store, mut report) = (lock(self.project.store_dir())?, Report::new("revoked"));
        let mut users = self.remove_tokens(&mut store)?;
        for user in self.users(&store) {
            store.force_revoke(&user, now())?;
            report.push(&user, true);
            users.insert(user);
        }
        report.applied = local::disconnect(self.project, &users)?;
        if let Some(mut store) = self.lock_rabbitmq()? {
            let users = self.users(&store);
            users.iter().try_for_each(|user| store.force_revoke(user, now()))?;
            // Nothing is imported during a cutover, so the operator must delete these users.
            if self.project.cutover_phase()?.is_active() {
                report.rabbitmq_commands = rabbitmq_commands(&store, &users);
            }
        }
        rabbitmq::sync(self.project, &applied(self.project)?, shell).map(|()| report)
    }

    /// Gives new secrets to the users after [`revoke`](Self::revoke).
    pub(super) fn reissue(&self, shell: &mut Shell) -> Result<ApplyStatus, Failure> {
        let (mut store, files) = (lock(self.project.store_dir())?, applied(self.project)?);
        for store in self.lock_rabbitmq()?.iter_mut().chain([&mut store]) {
            self.users(store).iter().rev().try_for_each(|user| store.remove(user).map(drop))?;
        }
        rabbitmq::sync(self.project, &files, shell)?;
        local::compose(self.project, &files, &mut store)?
            .applied
            .unwrap_or_default()
            .require_quorum()
    }

    /// Returns whether the host has a secret that was issued and not revoked.
    pub(super) fn is_active(&self) -> Result<bool, Failure> {
        let host = format!("host.{}", self.node);
        Ok(lock(self.project.store_dir())?.state(&host) == Some(State::Live))
    }

    fn lock_rabbitmq(&self) -> Result<Option<SecretStore>, StoreError> {
        self.project.is_on_rabbitmq().then(|| lock(self.project.rabbitmq_store_dir())).transpose()
    }

    /// Returns the users. The host is first: it is revoked before the others, and reissued last.
    fn users(&self, store: &SecretStore) -> Vec<UserName> {
        let users = store.users().filter(|user| store.node(user).as_ref() == Some(self.node));
        let mut users: Vec<_> = users.cloned().collect();
        users.sort_by_key(|user| !matches!(store.principal(user), Some(Principal::Host { .. })));
        users
    }

    /// Deletes the records of the tokens. An ID holds only the start of a long node name, so a
    /// token that may belong to another node is left to the controller, which knows its owner.
    fn remove_tokens(&self, store: &mut SecretStore) -> Result<BTreeSet<UserName>, Failure> {
        let (node, nodes) = (self.node, applied(self.project)?.file.nodes);
        let is_own = |user: &&UserName| {
            let Some(Principal::Enrolment { token }) = store.principal(user) else { return false };
            token.is_for_node(node) && !nodes.iter().any(|it| it != node && token.is_for_node(it))
        };
        let users: Vec<_> = store.users().filter(is_own).cloned().collect();
        users.into_iter().map(|user| Ok(store.remove(&user).map(|_| user)?)).collect()
    }
}

/// Removes a token's user from the secret store and the server. It blocks, and is idempotent.
/// The controller's synchronisation later updates a cluster member that is down.
pub(crate) fn remove_token(project: &Project, token: &TokenId) -> Result<(), Failure> {
    let (mut store, user) = (lock(project.store_dir())?, token_user(token)?);
    store.remove(&user)?;
    local::disconnect(project, &BTreeSet::from([user])).map(drop)
}

fn lock(path: PathBuf) -> Result<SecretStore, StoreError> {
    SecretStore::open_with_timeout(path, "mesh node", LOCK_TIMEOUT, |_| {})
}

fn token_user(token: &TokenId) -> Result<UserName, Failure> {
    let invalid = |error: NameError| Failure::new(error.to_string(), "use a shorter node name");
    format!("enrol.{token}").parse().map_err(invalid)
}
