//! Issuing, rotating, revoking and restoring credentials.
//!
//! A mesh that is about to move has accounts on two brokers. Each operation changes both, so that a
//! cutover never brings back a secret that was replaced or revoked. This works in every phase of the
//! cutover, which otherwise could wait for a revoked module that cannot get a new secret.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use mesh_core::identity::Principal;
use mesh_core::name::{NodeName, PersonName, UserName};
use mesh_cutover::FileJournal;
use mesh_secrets::{
    Recipient, Rotation, RotationOptions, RotationTarget, SecretStore, State, StoreError,
    StoredVerifier, read_credential,
};
use serde::Serialize;

use super::accounts::{self, Selection, Stores};
use crate::broker::activation::Activation;
use crate::broker::context::{Account, display_name};
use crate::broker::{Action, Broker, Nats, issued, own};
use crate::deployment::Deployment;
use crate::error::{Error, Result};
use crate::project::{BrokerKind, Project, now, remove};

/// A selection of users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Users {
    /// By [name](crate::MeshFiles::user), such as `n1.shop`, `shop` or `person.ada`.
    Named(Vec<String>),
    /// The host, the builder and the modules of a node.
    OnNode(NodeName),
}

impl Users {
    fn node(&self) -> Option<&NodeName> {
        if let Self::OnNode(node) = self { Some(node) } else { None }
    }
}

/// The result of a change of credentials.
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct CredentialReport {
    /// The selected users.
    pub users: Vec<UserChange>,
    /// The users of a selected node that were left out.
    pub skipped: Vec<SkippedUser>,
    /// Whether the brokers have confirmed the change.
    pub activation: Activation,
}

/// One user of a [`CredentialReport`].
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct UserChange {
    /// The user.
    pub user: String,
    /// `false` if the user was already in the requested state.
    pub changed: bool,
    /// The new credential.
    pub file: Option<PathBuf>,
}

/// A user that an operation on a whole node has left out.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct SkippedUser {
    /// The user.
    pub user: String,
    /// The reason.
    pub reason: &'static str,
}

impl CredentialReport {
    /// Adds a user, unless the primary broker has already done so.
    pub(crate) fn push(&mut self, user: String, changed: bool, file: Option<PathBuf>) {
        if !self.users.iter().any(|change| change.user == user) {
            self.users.push(UserChange { user, changed, file });
        }
    }
}

impl Project {
    /// Issues a person's first credential, encrypted unless `recipients` is empty.
    ///
    /// # Errors
    /// Fails if the applied mesh file does not list the person, or the person has a live or revoked
    /// credential. Also returns the errors of [`rotate`](Self::rotate).
    pub async fn issue(
        &self,
        person: &PersonName,
        recipients: &[Recipient],
    ) -> Result<CredentialReport> {
        let (deployment, stores) = lock_applied(self, "issue a credential").await?;
        let mut session = Session::open(&deployment, stores).await?;
        let name = format!("person.{person}");
        if deployment.files.user(&name).is_err() {
            let hint = format!(
                "add {{ name = \"{person}\", tools = […] }} to `people`, and run `mesh apply`"
            );
            return Err(Error::invalid(format!("the mesh has no person {person}"), hint));
        }
        session
            .replace(deployment.brokers.primary(), &[name].into(), recipients, Existing::Refuse)
            .await?;
        session.update_target().await?;
        Ok(session.close())
    }

    /// Replaces the secrets of users, and the files that they read. The credentials are encrypted
    /// unless `recipients` is empty. A revoked user who is named explicitly is reactivated.
    ///
    /// Clients with an old secret are disconnected, and reconnect with the new file.
    ///
    /// # Errors
    /// Fails with JWT accounts, or if a name is unknown. If the broker refuses the change, the old
    /// secrets stay valid. They may also do so unless [`CredentialReport::activation`] is live.
    pub async fn rotate(
        &self,
        users: &Users,
        recipients: &[Recipient],
    ) -> Result<CredentialReport> {
        let (deployment, stores) = lock_applied(self, "rotate credentials").await?;
        let mut session = Session::open(&deployment, stores).await?;
        let mut names = BTreeSet::new();
        let mut active = Vec::new();
        for (broker, account) in session.select(users)? {
            let store = session.stores.get(broker)?;
            let is_revoked = store.state(account.login.as_str()) == Some(State::Revoked);
            if users.node().is_some() && is_revoked {
                session.skip(account, "it is revoked");
            } else {
                check_rotation(self, &account, store, recipients)?;
                active.extend((!is_revoked).then(|| account.name.clone()));
                names.insert(account.name);
            }
        }
        match deployment.brokers.nats() {
            None | Some(Nats::Server(_) | Nats::Cluster(_) | Nats::Included(_)) => {
                // The target comes first, so that its old secret is gone once the visible one has changed.
                for broker in deployment.brokers.iter().rev() {
                    let result =
                        session.replace(broker, &names, recipients, Existing::Replace).await;
                    if result.is_err() && !session.report.users.is_empty() {
                        self.note(
                            "NATS has the new secrets, but RabbitMQ may still have the old ones",
                        );
                    }
                    result?;
                }
            }
            Some(Nats::Jwt(_)) => session.rotate_beside_jwts(&names, &active, recipients).await?,
        }
        Ok(session.close())
    }

    /// Revokes credentials and closes their connections, also during a cutover. Selecting a node
    /// also revokes its enrolment tokens.
    ///
    /// # Errors
    /// Fails if a name is unknown or the controller's, or if a broker does not confirm the change.
    /// The users then stay revoked in the secret store.
    pub async fn revoke(&self, users: &Users) -> Result<CredentialReport> {
        // Until the first `apply`, the users on a shared broker are someone else's.
        let has_only_own_server =
            self.bus_dir().path().exists() && !self.store_dir(BrokerKind::Amqp).exists();
        if !self.applied_file().exists() && !has_only_own_server {
            return Err(self.not_applied());
        }
        let mut stores = Stores::lock(self, "mesh credential revoke").await?;
        let deployment = match self.deployment() {
            // The mesh's own server needs no mesh files for this, so invalid ones cannot block it.
            Err(_) if has_only_own_server => None,
            deployment => Some(deployment?),
        };
        let selected = select_for_revocation(users, deployment.as_ref(), &mut stores)?;
        if let Some(deployment) = &deployment {
            // Another server at the mesh's address is noticed afterwards. It must not be able to keep
            // a revocation from being recorded.
            for broker in deployment.brokers.iter() {
                broker.refuse_if_superseded().await?;
            }
        }

        // The stores are updated first, so that a later `apply` cannot bring the users back.
        let mut report = CredentialReport::default();
        for (broker, logins) in &selected {
            let store = stores.get(*broker)?;
            for login in logins {
                let changed = match store.revoke(login, users.node()) {
                    Err(StoreError::UnknownUser(_) | StoreError::Corrupt(..)) => {
                        match users.node() {
                            Some(node) => store.force_revoke_with(login, node, now())?,
                            None => store.force_revoke(login, now())?,
                        }
                        true
                    }
                    changed => changed?,
                };
                report.push(display_name(store, login), changed, None);
            }
        }
        report.activation = match &deployment {
            Some(deployment) => accounts::lock_out(deployment, &mut stores, &selected).await?,
            None => {
                own::remove_users(self, &selected.into_iter().flat_map(|(_, it)| it).collect())
                    .await?
            }
        };
        Ok(report)
    }

    /// Reactivates the old credentials of revoked users, or of people who were removed and added
    /// again. Selecting a node skips the users who were revoked by name.
    ///
    /// # Errors
    /// Fails if a named user has no old secret, or if the broker does not confirm the change.
    pub async fn restore(&self, users: &Users) -> Result<CredentialReport> {
        let (deployment, stores) = lock_applied(self, "restore credentials").await?;
        let mut session = Session::open(&deployment, stores).await?;
        let mut restorable = Vec::new();
        // Every user is checked before the first is restored.
        for (broker, account) in session.select(users)? {
            let store = session.stores.get(broker)?;
            let record = store.record(account.login.as_str());
            let has_verifier = record.is_some_and(|record| record.verifier != StoredVerifier::None);
            match users.node() {
                None if !has_verifier => return Err(StoreError::NoVerifier(account.login).into()),
                Some(_) if record.is_none_or(|record| record.state.is_active()) => {}
                Some(_) if !has_verifier => session.skip(account, "no verifier is stored"),
                Some(node) if !store.is_restorable_with(&account.login, node) => {
                    session.skip(account, "it was revoked by name");
                }
                _ => restorable.push((broker, account)),
            }
        }
        let primary = deployment.brokers.primary();
        let accounts = Vec::from_iter(restorable.iter().map(|(_, account)| account.clone()));
        session.check_others(primary, &accounts)?;
        primary
            .prepare(Action::Restore(&accounts, session.stores.get(primary.protocol())?))
            .await?;
        for (broker, account) in restorable {
            let changed = session.stores.get(broker)?.restore(&account.login)?;
            session.report.push(account.name, changed, None);
        }
        let activation =
            primary.send_and_confirm(session.stores.get(primary.protocol())?, &[]).await?;
        session.report.activation = activation.require_quorum()?;
        session.update_target().await?;
        Ok(session.close())
    }
}

/// What to do if a user already has a secret.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Existing {
    Refuse,
    Replace,
}

/// One operation that gives access, with the locked stores.
struct Session<'a> {
    deployment: &'a Deployment,
    stores: Stores,
    _cutover: Option<FileJournal>,
    report: CredentialReport,
}

/// Locks the stores, and reads the files that are applied at that moment.
async fn lock_applied(project: &Project, action: &'static str) -> Result<(Deployment, Stores)> {
    project.applied_sources()?.ok_or_else(|| project.not_applied())?;
    let stores = Stores::lock(project, action).await?;
    Ok((project.applied_deployment()?, stores))
}

impl<'a> Session<'a> {
    async fn open(deployment: &'a Deployment, stores: Stores) -> Result<Self> {
        let cutover = deployment.hold_cutover()?;
        deployment.brokers.refuse_if_outdated().await?;
        deployment.note_unapplied_edits();
        let report = CredentialReport { activation: Activation::Live, ..Default::default() };
        Ok(Self { deployment, stores, _cutover: cutover, report })
    }

    /// Returns the report, which is live only if each of its users can log in.
    fn close(mut self) -> CredentialReport {
        let users = self.report.users.iter().map(|change| change.user.as_str());
        let unverified = self.deployment.brokers.nats().map(|it| it.unverified_users(users));
        if let Some(users) = unverified.filter(|users| !users.is_empty()) {
            self.report.activation.merge(Activation::Unverified(users));
        }
        self.report
    }

    fn skip(&mut self, account: Account, reason: &'static str) {
        self.report.skipped.push(SkippedUser { user: account.name, reason });
    }

    /// Returns each selected user's account on the first broker that has one.
    fn select(&self, users: &Users) -> Result<Vec<(BrokerKind, Account)>> {
        let mut names = resolve(self.deployment, users)?;
        let mut selected = Vec::new();
        for broker in self.deployment.brokers.iter() {
            let accounts = broker.accounts().into_iter().filter(|it| names.remove(&it.name));
            selected.extend(accounts.map(|account| (broker.protocol(), account)));
        }
        match names.first() {
            Some(name) => Err(Error::invalid(
                format!("{name} exists only on NATS"),
                "see `mesh credential list`",
            )),
            None => Ok(selected),
        }
    }

    /// Checks, before anything changes, that publishing these accounts locks nobody else out.
    fn check_others(&mut self, broker: &dyn Broker, accounts: &[Account]) -> Result<()> {
        let store = self.stores.get(broker.protocol())?;
        for other in broker.accounts() {
            store.check_record(other.login.as_str())?;
            let is_selected = accounts.iter().any(|account| account.name == other.name);
            if !is_selected && !other.is_optional() && store.record(other.login.as_str()).is_none()
            {
                return Err(Error::refused(
                    format!("{} has no secret", other.name),
                    "run `mesh apply` first",
                ));
            }
        }
        Ok(())
    }

    /// Only a server's owner can replace JWTs, so this rotates the secrets on RabbitMQ alone. The users
    /// in `active` were not revoked.
    async fn rotate_beside_jwts(
        &mut self,
        names: &BTreeSet<String>,
        active: &[String],
        recipients: &[Recipient],
    ) -> Result<()> {
        let hint = "have the server's owner replace the .creds files, and revoke the old JWTs";
        let Some(source) = self.deployment.brokers.amqp() else {
            return Err(Error::refused("the mesh cannot rotate JWTs", hint));
        };
        self.replace(source, names, recipients, Existing::Replace).await?;
        // This admits the users that were revoked, whose old JWTs the owner has revoked.
        self.update_target().await?;
        if !active.is_empty() {
            let users = active.join(", ");
            let kept = format!("the cutover's target still accepts the JWTs of {users}; {hint}");
            self.report.activation.merge(Activation::Unverified(vec![kept]));
        }
        Ok(())
    }

    /// Gives new secrets to the named users on one broker. [`Rotation`] explains the order.
    async fn replace(
        &mut self,
        broker: &dyn Broker,
        names: &BTreeSet<String>,
        recipients: &[Recipient],
        existing: Existing,
    ) -> Result<()> {
        let mut accounts = broker.accounts();
        accounts.retain(|account| names.contains(&account.name));
        if accounts.is_empty() {
            return Ok(());
        }
        self.check_others(broker, &accounts)?;
        let store = self.stores.get(broker.protocol())?;
        broker.prepare(Action::ReplaceSecrets(&accounts, store)).await?;
        issued::prepare_dirs(broker.context())?;

        let is_encrypted = !recipients.is_empty();
        let targets = Vec::from_iter(accounts.iter().map(|account| RotationTarget {
            user: account.login.clone(),
            principal: account.principal.clone(),
            file: if is_encrypted { account.encrypted_file() } else { account.file.clone() },
        }));
        let originals =
            Vec::from_iter(targets.iter().map(|target| fs::metadata(&target.file).ok()));
        let options = RotationOptions {
            method: broker.context().hash_method(),
            endpoint: &broker.endpoint()?,
            recipients,
            replace_secret: existing == Existing::Replace,
        };
        let mut rotation = Rotation::stage(store, targets.clone(), options, now())?;

        let logins = Vec::from_iter(accounts.iter().map(|account| account.login.clone()));
        let activation =
            broker.send_and_confirm(store, &logins).await.and_then(Activation::require_quorum);
        if activation.is_err() {
            // If this fails too, the next `apply` returns to the old secrets.
            let _ = broker.send_accounts(store).await;
        }
        self.report.activation.merge(activation?);

        rotation.commit(store, now())?;
        for (target, original) in targets.iter().zip(originals) {
            issued::restore_access(&target.file, original.as_ref())?;
        }
        if is_encrypted {
            accounts.iter().try_for_each(|account| remove(&account.file))?;
        }
        self.deployment.refresh_cutover_credentials(&accounts)?;
        self.report.activation.merge(broker.complete_rotation(&accounts).await?);
        for (account, target) in accounts.into_iter().zip(targets) {
            self.report.users.retain(|change| change.user != account.name);
            self.report.push(account.name, true, Some(target.file));
        }
        Ok(rotation.finish(store)?)
    }

    /// Makes the target of a cutover, if there is one, admit the same users as the source.
    async fn update_target(&mut self) -> Result<()> {
        let Some(target) = self.deployment.brokers.target() else { return Ok(()) };
        let synced = accounts::sync(&**target, &mut self.stores).await?;
        self.report.activation.merge(synced.activation);
        // The target gives a restored user a new secret.
        let mut restored = target.accounts();
        restored.retain(|account| synced.issued.iter().any(|it| it.user == account.name));
        self.deployment.refresh_cutover_credentials(&restored)
    }
}

/// Returns the full names of the selected users that the mesh files define.
fn resolve(deployment: &Deployment, users: &Users) -> Result<BTreeSet<String>> {
    let files = &deployment.files;
    let node = match users {
        Users::Named(names) => {
            return names.iter().map(|it| Ok(files.user(it)?.display_name())).collect();
        }
        Users::OnNode(node) => node,
    };
    if !files.file().nodes.contains(node) {
        return Err(Error::invalid(format!("the mesh has no node {node}"), "check the mesh file"));
    }
    let on_node = files.composition().users().iter().filter(|user| match user.principal() {
        _ if user.account().is_federation() => false,
        Principal::Module { node: own, .. }
        | Principal::Host { node: own }
        | Principal::Builder { node: own } => own == node,
        _ => false,
    });
    Ok(on_node.map(|user| user.display_name()).collect())
}

fn check_rotation(
    project: &Project,
    account: &Account,
    store: &SecretStore,
    recipients: &[Recipient],
) -> Result<()> {
    let name = &account.name;
    if let Principal::Host { node } = &account.principal
        && project.controller_dir().exists()
    {
        let hint = format!("enrol {node} again with --replace, or name only modules");
        return Err(Error::refused(format!("a rotation would lock out {name}"), hint));
    }
    if account.is_controller() && !recipients.is_empty() {
        return Err(Error::refused(
            "the controller cannot read an encrypted credential",
            "omit --recipient",
        ));
    }
    if !matches!(account.principal, Principal::Person { .. }) && !recipients.is_empty() {
        // The cutover could deliver nothing to this user, and would wait for it.
        project.refuse_during_cutover("encrypt the credential of a module")?;
    }
    let old_recipient = store.record(account.login.as_str()).and_then(|it| it.recipients.first());
    if let Some(key) = old_recipient.filter(|_| recipients.is_empty()) {
        let message = format!("the credential of {name} is encrypted and would become plain text");
        return Err(Error::refused(message, format!("pass --recipient {key}")));
    }
    match read_credential(&account.file) {
        Ok(found) if *found.principal() != account.principal && !account.is_controller() => {
            let message = format!("contains the credential of {}", found.principal());
            Err(Error::refused(message, "move the file").at(&account.file))
        }
        _ => Ok(()),
    }
}

/// Returns the logins to revoke on each broker. They may be missing from either the mesh files or
/// the secret store.
fn select_for_revocation(
    users: &Users,
    deployment: Option<&Deployment>,
    stores: &mut Stores,
) -> Result<Selection> {
    let brokers = match deployment {
        Some(it) => {
            it.brokers.iter().map(|broker| (broker.protocol(), broker.accounts())).collect()
        }
        None => vec![(BrokerKind::Nats, Vec::new())],
    };
    let mut stored = BTreeSet::new();
    for (broker, _) in &brokers {
        let store = stores.get(*broker)?;
        let is_selected = |login: &&UserName| match (users, store.principal(login)) {
            (Users::Named(names), _) => names.contains(&display_name(store, login)),
            // An attacker who controls the node may also have its enrolment token.
            (Users::OnNode(node), Some(Principal::Enrolment { token })) => token.is_for_node(node),
            (Users::OnNode(node), _) => store.node(login).as_ref() == Some(node),
        };
        stored.extend(store.users().filter(is_selected).map(|login| display_name(store, login)));
    }
    let in_files = |users: &Users| match deployment {
        Some(deployment) => resolve(deployment, users),
        None => Err(Error::invalid(
            "the secret store has no such user",
            "use a full name, such as n1.shop",
        )),
    };
    let mut names = stored.clone();
    match users {
        Users::Named(given) => {
            for name in given.iter().filter(|name| !stored.contains(*name)) {
                names.extend(in_files(&Users::Named(vec![name.clone()]))?);
            }
        }
        Users::OnNode(_) if stored.is_empty() => names = in_files(users)?,
        Users::OnNode(_) => names.extend(in_files(users).unwrap_or_default()),
    }
    let is_controller = |name: &&String| {
        ["controller", "controller-edge"].contains(&name.as_str())
            || name.starts_with("controller.")
    };
    if let Some(name) = names.iter().find(is_controller) {
        let hint = "the controller can only be rotated; use `mesh credential rotate`";
        return Err(Error::refused(format!("cannot revoke {name}"), hint));
    }

    let mut selected = Vec::new();
    for (broker, accounts) in brokers {
        let store = stores.get(broker)?;
        let recorded = store.users().filter(|login| names.contains(&display_name(store, login)));
        let defined = accounts.iter().filter(|it| names.contains(&it.name)).map(|it| &it.login);
        selected.push((broker, recorded.chain(defined).cloned().collect()));
    }
    Ok(selected)
}
