//! Keeps the secret stores, the credential files and the brokers' accounts in step.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_admin::secrets::{
    Overwrite, Recipient, SecretStore, State, check_writable, prepare_dir, write_private,
};
use mesh_core::credential::Secret;
use mesh_core::identity::Principal;
use mesh_core::name::UserName;
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::broker::activation::Activation;
use crate::broker::adopted::Adopted;
use crate::broker::amqp::Amqp;
use crate::broker::config::Config;
use crate::broker::{self, own};
use crate::change::Approval;
use crate::deployment::{Account, Deployment};
use crate::error::{Error, Result};
use crate::issued;
use crate::project::{BrokerKind, Project, WRONG_DIRECTORY, now, remove, undeclared_installation};

/// How long to wait for another operation to release the stores. It may be waiting for a reload.
const LOCK_TIMEOUT: Duration = Duration::from_secs(150);

/// The secret stores. Whoever holds them may change accounts, credentials and the applied files.
pub(crate) struct Stores {
    project: Project,
    /// Exists for every mesh, because its lock is the project's.
    pub(crate) nats: SecretStore,
    amqp: Option<SecretStore>,
}

impl Stores {
    /// Opens or creates the stores. `purpose` is shown to other processes that wait for them.
    pub(crate) async fn lock(project: &Project, purpose: &'static str) -> Result<Self> {
        let project = project.clone();
        spawn_blocking(move || {
            let dir = project.store_dir(BrokerKind::Nats);
            project.create_state_dir()?;
            prepare_dir(&dir.with_file_name(""))?;
            prepare_dir(&dir)?;
            let nats = SecretStore::open_with_timeout(dir, purpose, LOCK_TIMEOUT, |holder| {
                project.note(format!(
                    "waiting up to {LOCK_TIMEOUT:?} for the store, which is locked by {holder}"
                ));
            })?;
            Ok(Self { project, nats, amqp: None })
        })
        .await?
    }

    /// Like [`lock`](Self::lock), for an operation that only reads. It creates nothing.
    pub(crate) async fn lock_existing(project: &Project, purpose: &'static str) -> Result<Self> {
        let missing = |broker| {
            let dir = project.store_dir(broker);
            (!dir.exists()).then(|| SecretStore::missing(dir))
        };
        let stores = match missing(BrokerKind::Nats) {
            Some(nats) => Self { project: project.clone(), nats, amqp: None },
            None => Self::lock(project, purpose).await?,
        };
        Ok(Self { amqp: missing(BrokerKind::Amqp), ..stores })
    }

    pub(crate) fn get(&mut self, broker: BrokerKind) -> Result<&mut SecretStore> {
        match (broker, &mut self.amqp) {
            (BrokerKind::Nats, _) => Ok(&mut self.nats),
            (BrokerKind::Amqp, Some(store)) => Ok(store),
            (BrokerKind::Amqp, slot) => {
                let dir = self.project.store_dir(broker);
                prepare_dir(&dir)?;
                Ok(slot.insert(SecretStore::open_with_timeout(dir, "mesh", LOCK_TIMEOUT, |_| {})?))
            }
        }
    }
}

/// Returns the name that commands use for a user of a store.
pub(crate) fn display_name(store: &SecretStore, login: &UserName) -> String {
    match store.principal(login) {
        Some(module @ Principal::Module { .. }) if store.node(login).is_some() => {
            module.amqp_user()
        }
        _ if login.as_str() == "substrate" => "controller".to_owned(),
        _ => login.to_string(),
    }
}

/// A credential that has been written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct IssuedFile {
    /// The user, such as `n1.shop`.
    pub user: String,
    /// The file.
    pub file: PathBuf,
}

/// The result of [`sync`].
#[derive(Debug)]
pub(crate) struct Synced {
    pub(crate) issued: Vec<IssuedFile>,
    pub(crate) deactivated: Vec<String>,
    pub(crate) activation: Activation,
}

/// Brings one broker's accounts and credentials in line with the mesh files.
pub(crate) async fn sync(
    deployment: &Deployment,
    broker: BrokerKind,
    stores: &mut Stores,
) -> Result<Synced> {
    let new_accounts = issue_missing(deployment, broker, stores)?;
    let store = stores.get(broker)?;
    let deactivated = store.deactivate_absent(deployment.files.file())?;
    if broker == deployment.primary {
        note_lost_files(deployment, store);
    }

    // Clients must trust a renewed certificate before an owner's reload activates it. The address
    // of the mesh's own server, in contrast, changes only once that has accepted the configuration.
    let is_own = broker == BrokerKind::Nats && deployment.runs_nats();
    if !is_own {
        update_credentials(deployment, broker)?;
    }
    let logins: Vec<_> = new_accounts.iter().map(|account| account.login.clone()).collect();
    let activation = broker::publish(deployment, broker, store, &logins).await?;
    if is_own && !activation.needs_restart() {
        update_credentials(deployment, broker)?;
    }
    if let Some(server) = Adopted::new(deployment).filter(|_| broker == BrokerKind::Nats) {
        server.require_creds(store, &deactivated.iter().cloned().collect())?;
        server.activate_imports(store).await?;
    }
    Ok(Synced {
        issued: issued_files(new_accounts),
        deactivated: deactivated.iter().map(|login| display_name(store, login)).collect(),
        activation,
    })
}

/// Names the modules whose files are gone. The store has only hashes, so it cannot recreate them.
fn note_lost_files(deployment: &Deployment, store: &SecretStore) {
    let mut lost = deployment.accounts(deployment.primary);
    lost.retain(|it| !it.is_optional() && store.active(it.login.as_str()).is_some());
    lost.retain(|it| !it.file.exists() && !it.encrypted_file().exists());
    if !lost.is_empty() {
        deployment.project.note(format!(
            "no credential file for {} in {}; put them back, or use `mesh credential rotate`",
            Vec::from_iter(lost.into_iter().map(|account| account.name)).join(", "),
            deployment.credentials_dir().display()
        ));
    }
}

fn issued_files(accounts: Vec<Account>) -> Vec<IssuedFile> {
    accounts
        .into_iter()
        .map(|account| IssuedFile { user: account.name, file: account.file })
        .collect()
}

fn update_credentials(deployment: &Deployment, broker: BrokerKind) -> Result<()> {
    let updated = issued::update(deployment, broker, &deployment.endpoint(broker)?)?.len();
    if updated > 0 && broker == deployment.primary {
        deployment.project.note(format!(
            "{updated} credentials have a new address, certificate, consumer or list of legacy modules; \
             replace any copies, rotate those that are encrypted, and enrol any node that cannot connect again"
        ));
    }
    Ok(())
}

/// Generates the secrets that are missing, writes their credentials, and returns those accounts.
///
/// The files are written before the broker knows the users. If the broker's update fails, repeating
/// it therefore produces the same configuration, which the owner of a server may load in between.
fn issue_missing(
    deployment: &Deployment,
    broker: BrokerKind,
    stores: &mut Stores,
) -> Result<Vec<Account>> {
    if broker == BrokerKind::Nats && deployment.runs_nats() {
        own::prepare(deployment, &stores.nats)?;
    }
    let endpoint = deployment.endpoint(broker)?;
    issued::prepare_dirs(deployment)?;
    let missing = find_missing(deployment, broker, stores)?;

    let store = stores.get(broker)?;
    for (account, recipients) in &missing {
        let secret = store.mint(&account.login, deployment.hash_method(broker), now())?;
        let file =
            if recipients.is_empty() { account.file.clone() } else { account.encrypted_file() };
        issued::write(&file, &secret.document(&account.principal, &endpoint, recipients)?)?;
        store.mark_delivered(&account.login, recipients)?;
    }
    Ok(missing.into_iter().map(|(account, _)| account).collect())
}

/// Returns the accounts that need a secret, each with the keys to encrypt its credential to.
fn find_missing(
    deployment: &Deployment,
    broker: BrokerKind,
    stores: &mut Stores,
) -> Result<Vec<(Account, Vec<Recipient>)>> {
    let mut missing = Vec::new();
    for account in deployment.accounts(broker) {
        // The target of a cutover admits the same users as the source.
        let mut on_source = None;
        if broker != deployment.primary {
            on_source = stores.get(deployment.primary)?.record(&account.name).cloned();
        }
        let source_state = on_source.as_ref().map(|record| record.state);

        let store = stores.get(broker)?;
        store.check_record(account.login.as_str())?;
        let was_restored = source_state == Some(State::Live)
            && store.state(account.login.as_str()) == Some(State::Revoked);
        // The server no longer has JWT accounts, and the user has never received its password.
        let lacks_password = !deployment.uses_jwts()
            && issued::read(&account.file, &account, broker)
                .is_some_and(|credential| credential.creds_file().is_some())
            && store.active(account.login.as_str()).is_some();
        if was_restored || lacks_password {
            remove(&account.file)?;
            store.remove(&account.login)?;
        }
        // The order of the arms matters: a revocation on either broker takes precedence.
        match store.state(account.login.as_str()) {
            Some(State::Revoked) => {}
            _ if source_state == Some(State::Revoked) => {
                store.force_revoke(&account.login, now())?;
            }
            Some(State::Live) => {}
            _ if account.is_optional() && source_state != Some(State::Live) => {}
            None if account.file.exists() => {
                let hint = format!("{WRONG_DIRECTORY}; if nothing uses the file, delete it");
                return Err(
                    Error::refused("this mesh did not issue the credential", hint).at(account.file)
                );
            }
            _ => {
                check_writable(&account.file, Overwrite::Replace)?;
                let recipients = on_source.map(|record| record.recipients).unwrap_or_default();
                missing.push((account, recipients));
            }
        }
    }
    Ok(missing)
}

/// Ends the access of users whose secrets are no longer active.
pub(crate) async fn lock_out(
    deployment: &Deployment,
    stores: &Stores,
    users: &[(BrokerKind, BTreeSet<UserName>)],
) -> Result<Activation> {
    // A broker that is down must not keep the users on the other one.
    let mut results = Vec::new();
    for (broker, logins) in users {
        let result = match broker {
            BrokerKind::Amqp => async { Amqp::new(deployment)?.remove_users(logins).await }.await,
            BrokerKind::Nats if deployment.runs_nats() => {
                own::remove_users(&deployment.project, logins).await
            }
            BrokerKind::Nats => {
                let published = broker::publish(deployment, *broker, &stores.nats, &[]).await;
                let server = Adopted::new(deployment);
                let is_observable = server.map(|it| it.require_creds(&stores.nats, logins));
                is_observable.transpose().and(published)
            }
        };
        results.push(result.map(|activation| deployment.discount_unused(*broker, activation)));
    }
    let mut activation = Activation::Live;
    for result in results {
        activation.merge(result?);
    }
    Ok(activation)
}

impl Project {
    /// Writes the configuration of the broker in use to `file`, without changing that broker:
    /// RabbitMQ's definitions, the accounts for an adopted server, or the `nats-server.conf` of a
    /// mesh that has realms and no nodes.
    ///
    /// It describes the [files in effect](Self::files), and contains password hashes. Users that
    /// have no credential yet get one; those files are returned.
    ///
    /// # Errors
    /// Fails if the mesh files are invalid, a file cannot be written, this directory is outdated, or
    /// the mesh runs its own server for its nodes.
    /// The first export for a broker that the mesh does not run needs [`Approval::Install`].
    pub async fn export(&self, file: &Path, approvals: &[Approval]) -> Result<Vec<IssuedFile>> {
        self.files()?.require_valid()?;
        check_writable(file, Overwrite::Replace)?;
        let deployment = self.deployment()?;
        if !deployment.has_external_broker() && !own::may_be_exported(&deployment) {
            let message = "this mesh runs its own server, which needs no export";
            let hint = "start it with `mesh up`; to use a server that you run yourself, adopt it as \
                docs/guides/adoption.md describes";
            return Err(Error::refused(message, hint));
        }
        let mut stores = Stores::lock(self, "mesh bus export").await?;
        let deployment = self.deployment()?;
        deployment.note_unapplied_edits();

        let broker = deployment.primary;
        let is_first =
            deployment.has_external_broker() && !self.controller_credential(broker).exists();
        if is_first && !approvals.contains(&Approval::Install) {
            return Err(undeclared_installation("mesh bus export"));
        }
        deployment.refuse_if_outdated_on(broker).await?;
        let new_accounts = issue_missing(&deployment, broker, &mut stores)?;
        stores.get(broker)?.deactivate_absent(deployment.files.file())?;
        update_credentials(&deployment, broker)?;
        let config = Config::new(&deployment, broker, stores.get(broker)?, &[])?;
        let text = match (broker, Adopted::new(&deployment)) {
            (BrokerKind::Amqp, _) => config.amqp_definitions(&deployment.amqp()?.vhost)?.render(),
            (BrokerKind::Nats, None) => config.nats_server()?,
            (BrokerKind::Nats, Some(server)) => server.render(&config, &stores.nats)?,
        };
        write_private(file, &Secret::new(text), Overwrite::Replace)?;
        Ok(issued_files(new_accounts))
    }
}
