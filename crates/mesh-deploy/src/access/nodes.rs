//! Admitting and removing nodes.
//!
//! The secret stores are never locked during a request to the controller, because the controller
//! locks them to remove a token.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_control::controller::{GrantDisposal, NewToken, NodeState};
use mesh_control::messages::{Digest, Membership, NodeKeys};
use mesh_core::credential::{EnrolmentToken, Secret};
use mesh_core::identity::Principal;
use mesh_core::name::{NodeName, TokenId, UserName};
use mesh_secrets::{Endpoint, Method, SecretStore, State};

use super::accounts::{self, Stores};
use super::credentials::CredentialReport;
use crate::broker::activation::Activation;
use crate::broker::context::{Account, Role, display_name};
use crate::broker::{Action, Owner};
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::{Project, now, remove};

const PURPOSE: &str = "mesh node";
const REPLACE_HINT: &str = "pass --replace to lock out the enrolled machine and admit another";
/// A token is short-lived, so the mesh file's cost does not apply.
const TOKEN_METHOD: Method = Method::Bcrypt { cost: 4 };

/// What to do if another machine is enrolled under a node's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfEnrolled {
    /// Fail.
    Refuse,
    /// Lock that machine out. The node's modules keep their grants, and get new secrets unless
    /// they were revoked by name.
    Replace,
}

/// What a machine needs to [join](crate::host::join) the mesh.
#[derive(Debug)]
#[non_exhaustive]
pub struct Admission {
    /// An enrolment token, or a membership as JSON.
    pub token: Secret,
    /// Whether every server has locked out the machine that is being replaced.
    pub lockout: Activation,
}

impl Project {
    /// Returns a single-use token that is valid for `lifetime`. It replaces the node's earlier ones.
    ///
    /// # Errors
    /// Fails on RabbitMQ, with JWT accounts, without a running controller, or for an unknown node.
    pub async fn enrolment_token(
        &self,
        node: &NodeName,
        lifetime: Duration,
        if_enrolled: IfEnrolled,
    ) -> Result<Admission> {
        let deployment = self.deployment_with(node).await?;
        let broker = deployment.brokers.primary();
        broker.prepare(Action::IssueToken(node)).await?;
        self.check_enrolment(node, if_enrolled).await?;
        let lockout = self.renew_secrets(node, if_enrolled).await?;

        let id = TokenId::from_random(node, rand::random());
        let secret = self.add_token_user(node, &id).await?;
        let proof = Digest::compute(secret.expose());
        let expires = now().saturating_add(lifetime);
        let key = self
            .controller()
            .add_token(NewToken { id: id.clone(), node: node.clone(), proof, expires })
            .await?;

        let Endpoint { url, servers, trust, .. } = broker.endpoint()?;
        if url.is_loopback() {
            self.note(format!(
                "the token works only on this machine, because {url} is a loopback address; for \
                 other machines, set `listen` and `advertise`, or `servers`, under `[bus]`"
            ));
        }
        let token = EnrolmentToken::new(id, secret, node.clone(), url, trust, key.into())
            .and_then(|token| token.with_servers(servers).to_text())
            .map_err(|error| Error::invalid(error, "check `[bus]` in the mesh file"))?;
        Ok(Admission { token, lockout })
    }

    /// Registers a node by its public keys. This works on every broker and during a cutover, and can
    /// be repeated.
    ///
    /// # Errors
    /// Fails without a running controller, or for an unknown node.
    pub async fn add_node(
        &self,
        node: &NodeName,
        keys: NodeKeys,
        if_enrolled: IfEnrolled,
    ) -> Result<Admission> {
        self.deployment_with(node).await?;
        let lockout = self.renew_secrets(node, if_enrolled).await?;
        let membership: Membership = match self.controller().add_node(node.clone(), keys).await {
            Err(error) if error.kind == ErrorKind::Refused => {
                return Err(Error::refused(error.message, REPLACE_HINT));
            }
            membership => membership?,
        };
        Ok(Admission { token: Secret::new(serde_json::json!(membership).to_string()), lockout })
    }

    /// Revokes a node's accounts permanently, even during a cutover, and withdraws its modules' grants.
    ///
    /// # Errors
    /// Fails for an unknown node. Without a running controller, it fails after the revocation.
    pub async fn remove_node(&self, node: &NodeName) -> Result<CredentialReport> {
        let deployment = self.applied_deployment()?;
        deployment.brokers.refuse_if_outdated().await?;
        let is_listed = deployment.files.file().nodes.contains(node);
        let report = self.revoke_node(node).await?;
        if report.users.is_empty() && !is_listed {
            return Err(Error::invalid(
                format!("the mesh has no node {node}"),
                "see `mesh node list`",
            ));
        }
        self.controller().remove_node(node.clone(), GrantDisposal::Withdraw).await.inspect_err(
            |_| {
                self.note("the node is revoked, but repeat this command to withdraw its grants");
            },
        )?;
        Ok(report)
    }

    async fn deployment_with(&self, node: &NodeName) -> Result<Deployment> {
        let deployment = self.applied_deployment()?;
        if !deployment.files.file().nodes.contains(node) {
            let hint = "add it to `nodes` in the mesh file, and run `mesh apply`";
            return Err(Error::invalid(format!("the applied mesh has no node {node}"), hint));
        }
        deployment.brokers.refuse_if_outdated().await?;
        for broker in deployment.brokers.iter() {
            broker.prepare(Action::RunHost).await?;
        }
        Ok(deployment)
    }

    async fn check_enrolment(&self, node: &NodeName, if_enrolled: IfEnrolled) -> Result<()> {
        let nodes = self.controller().status().await?.nodes;
        let is_enrolled =
            nodes.iter().any(|it| it.name == *node && it.state != NodeState::NotEnrolled);
        if is_enrolled && if_enrolled == IfEnrolled::Refuse {
            return Err(Error::refused(format!("node {node} is already enrolled"), REPLACE_HINT));
        }
        Ok(())
    }

    /// Makes sure that a node has active secrets, and that no machine it replaces knows them.
    async fn renew_secrets(&self, node: &NodeName, if_enrolled: IfEnrolled) -> Result<Activation> {
        let primary = self.applied_deployment()?.brokers.primary().protocol();
        let host = Stores::lock(self, PURPOSE).await?.get(primary)?.state(&format!("host.{node}"));
        if host == Some(State::Live) && if_enrolled == IfEnrolled::Refuse {
            return Ok(Activation::Live);
        }
        self.check_enrolment(node, if_enrolled).await?;
        // In this order, the controller never seals a new secret to the old machine's keys.
        let revoked = self.revoke_node(node).await?.activation;
        self.controller().remove_node(node.clone(), GrantDisposal::Keep).await?;
        let reissued = self.reissue_node(node).await?;
        // A server that confirms the new secrets has dropped the old ones, but an old JWT stays valid.
        Ok(if let Activation::Unverified(_) = revoked { revoked } else { reissued })
    }

    /// Revokes the node's users so that they cannot be restored, and removes its tokens.
    async fn revoke_node(&self, node: &NodeName) -> Result<CredentialReport> {
        let mut stores = Stores::lock(self, PURPOSE).await?;
        let deployment = self.applied_deployment()?;
        let mut report = CredentialReport::default();
        let mut selected = Vec::new();
        for broker in deployment.brokers.iter() {
            let store = stores.get(broker.protocol())?;
            let mut logins = remove_tokens(&deployment, node, store)?;
            for login in users_on(node, store) {
                store.force_revoke_with(&login, node, now())?;
                report.push(display_name(store, &login), true, None);
                logins.insert(login);
            }
            selected.push((broker.protocol(), logins));
        }
        report.activation = accounts::lock_out(&deployment, &mut stores, &selected).await?;
        Ok(report)
    }

    /// Gives new secrets to a node's users, except for those that were revoked by name. A host has no
    /// other way to get one.
    async fn reissue_node(&self, node: &NodeName) -> Result<Activation> {
        let mut stores = Stores::lock(self, PURPOSE).await?;
        let deployment = self.applied_deployment()?;
        let _cutover = deployment.hold_cutover()?;
        let mut activation = Activation::Live;
        let mut reissued = None;
        for broker in deployment.brokers.iter() {
            let store = stores.get(broker.protocol())?;
            let (logins, revoked): (Vec<_>, Vec<_>) = users_on(node, store)
                .into_iter()
                .partition(|user| is_host(store, user) || !store.is_revoked_by_name(user));
            let mut accounts = broker.accounts();
            for Account { name, .. } in accounts.iter().filter(|it| revoked.contains(&it.login)) {
                if broker.context().role != Role::Target {
                    self.note(format!(
                        "{name} stays revoked until `mesh credential rotate {name}`"
                    ));
                }
            }
            accounts.retain(|account| logins.contains(&account.login));
            broker.prepare(Action::Reissue(&accounts, store)).await?;
            accounts.iter().try_for_each(|account| remove(&account.file))?;
            for login in logins
                .iter()
                .rev()
                .filter(|it| accounts.iter().any(|account| account.login == **it))
            {
                store.remove(login)?;
            }
            let synced = accounts::sync(broker, &mut stores).await?;
            activation.merge(synced.activation);
            reissued.get_or_insert(accounts);
        }
        deployment.refresh_cutover_credentials(&reissued.unwrap_or_default())?;
        activation.require_quorum()
    }

    /// Returns the secret of a new token's user, once the server accepts it. Earlier tokens are
    /// removed, including those that an interrupted command never gave to the controller.
    async fn add_token_user(&self, node: &NodeName, token: &TokenId) -> Result<Secret> {
        let mut stores = Stores::lock(self, PURPOSE).await?;
        let deployment = self.applied_deployment()?;
        let login = token_user(token)?;
        remove_tokens(&deployment, node, &mut stores.nats)?;
        let minted = stores.nats.mint(&login, TOKEN_METHOD, now())?;
        stores.nats.mark_delivered(&login, &[])?;
        let synced = accounts::sync(deployment.brokers.primary(), &mut stores).await?;
        for member in synced.activation.require_quorum()?.unconfirmed() {
            self.note(format!("{member}, and may still admit old secrets"));
        }
        Ok(minted.login().password().clone())
    }

    /// Removes a token's user from the secret store and the server. The controller later updates a
    /// cluster member that is down, and `status` reminds the owner of an adopted server.
    pub(crate) async fn remove_token_user(&self, token: &TokenId) -> Result<()> {
        let mut stores = Stores::lock(self, PURPOSE).await?;
        let deployment = self.applied_deployment()?;
        let login = token_user(token)?;
        let Some(nats) = deployment.brokers.nats() else { return Ok(()) };
        nats.refuse_if_outdated().await?;
        stores.nats.remove(&login)?;
        match nats.owner() {
            Owner::Mesh => nats.remove_users(&stores.nats, &[login].into()).await.map(drop),
            Owner::Other => nats.send_accounts(&stores.nats).await,
        }
    }
}

/// Returns a node's users. The host is first: it is revoked before the others, and reissued last.
fn users_on(node: &NodeName, store: &SecretStore) -> Vec<UserName> {
    let users = store.users().filter(|user| store.node(user).as_ref() == Some(node));
    let mut users: Vec<_> = users.cloned().collect();
    users.sort_by_key(|user| !is_host(store, user));
    users
}

fn is_host(store: &SecretStore, user: &UserName) -> bool {
    matches!(store.principal(user), Some(Principal::Host { .. }))
}

/// Deletes the records of a node's tokens. An ID holds only the start of a long node name, so a
/// token that may belong to another node is left to the controller, which knows its owner.
fn remove_tokens(
    deployment: &Deployment,
    node: &NodeName,
    store: &mut SecretStore,
) -> Result<BTreeSet<UserName>> {
    let nodes = &deployment.files.file().nodes;
    let is_own = |user: &&UserName| {
        let Some(Principal::Enrolment { token }) = store.principal(user) else { return false };
        token.is_for_node(node) && !nodes.iter().any(|it| it != node && token.is_for_node(it))
    };
    let users: BTreeSet<_> = store.users().filter(is_own).cloned().collect();
    users.iter().try_for_each(|user| store.remove(user).map(drop))?;
    Ok(users)
}

fn token_user(token: &TokenId) -> Result<UserName> {
    UserName::new(format!("enrol.{token}"))
        .map_err(|error| Error::invalid(error, "use a shorter node name"))
}
