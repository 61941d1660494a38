//! Keeps the secret stores, the credential files and the brokers' accounts in step.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::credential::Secret;
use mesh_core::name::UserName;
use mesh_secrets::{
    Endpoint, Overwrite, Recipient, SecretStore, State, check_writable, prepare_dir, write_private,
};
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::broker::activation::Activation;
use crate::broker::context::{Account, Context, Role, display_name};
use crate::broker::{Action, Broker, Changed, Owner, issued};
use crate::change::Approval;
use crate::deployment::Deployment;
use crate::error::{Error, Result};
use crate::project::files::MeshFiles;
use crate::project::{BrokerKind, Project, now, remove, undeclared_installation};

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
pub(crate) async fn sync(broker: &dyn Broker, stores: &mut Stores) -> Result<Synced> {
    let context = broker.context();
    let new_accounts = issue_missing(broker, stores).await?;
    let store = stores.get(broker.protocol())?;
    let deactivated = store.deactivate_absent(context.files.file())?;
    if context.role != Role::Target {
        note_lost_files(context, store);
    }
    let changed = Changed {
        issued: new_accounts.iter().map(|account| account.login.clone()).collect(),
        deactivated: deactivated.iter().cloned().collect(),
    };
    Ok(Synced {
        activation: broker.sync_accounts(store, &changed).await?,
        issued: issued_files(new_accounts),
        deactivated: deactivated.iter().map(|login| display_name(store, login)).collect(),
    })
}

/// Names the modules whose files are gone. The store has only hashes, so it cannot recreate them.
fn note_lost_files(context: &Context, store: &SecretStore) {
    let mut lost = context.accounts();
    lost.retain(|it| !it.is_optional() && store.active(it.login.as_str()).is_some());
    lost.retain(|it| !it.file.exists() && !it.encrypted_file().exists());
    if !lost.is_empty() {
        context.project.note(format!(
            "no credential file for {} in {}; put them back, or use `mesh credential rotate`",
            Vec::from_iter(lost.into_iter().map(|account| account.name)).join(", "),
            context.credentials_dir().display()
        ));
    }
}

fn issued_files(accounts: Vec<Account>) -> Vec<IssuedFile> {
    accounts
        .into_iter()
        .map(|account| IssuedFile { user: account.name, file: account.file })
        .collect()
}

/// Generates the secrets that are missing, writes their credentials, and returns those accounts.
///
/// The files are written before the broker knows the users. If the broker's update fails, repeating
/// it therefore produces the same configuration, which the owner of a server may load in between.
async fn issue_missing(broker: &dyn Broker, stores: &mut Stores) -> Result<Vec<Account>> {
    let context = broker.context();
    broker.prepare(Action::IssueMissing).await?;
    let endpoint = broker.endpoint()?;
    issued::prepare_dirs(context)?;
    let missing = find_missing(context, &endpoint, stores)?;

    let store = stores.get(broker.protocol())?;
    for (account, recipients) in &missing {
        issue(context, &endpoint, account, recipients, store)?;
    }
    Ok(missing.into_iter().map(|(account, _)| account).collect())
}

/// Generates a user's secret and writes its credential, encrypted unless `recipients` is empty.
pub(crate) fn issue(
    context: &Context,
    endpoint: &Endpoint,
    account: &Account,
    recipients: &[Recipient],
    store: &mut SecretStore,
) -> Result<()> {
    let secret = store.mint(&account.login, context.hash_method(), now())?;
    let file = if recipients.is_empty() { account.file.clone() } else { account.encrypted_file() };
    issued::write(&file, &secret.document(&account.principal, endpoint, recipients)?)?;
    Ok(store.mark_delivered(&account.login, recipients)?)
}

/// Returns the accounts that need a secret, each with the keys to encrypt its credential to.
fn find_missing(
    context: &Context,
    endpoint: &Endpoint,
    stores: &mut Stores,
) -> Result<Vec<(Account, Vec<Recipient>)>> {
    let broker = context.protocol();
    let mut missing = Vec::new();
    for account in context.accounts() {
        // The target of a cutover admits the same users as the source.
        let mut on_source = None;
        if context.role == Role::Target {
            on_source = stores.get(BrokerKind::Amqp)?.record(&account.name).cloned();
        }
        let source_state = on_source.as_ref().map(|record| record.state);

        let store = stores.get(broker)?;
        store.check_record(account.login.as_str())?;
        let was_restored = source_state == Some(State::Live)
            && store.state(account.login.as_str()) == Some(State::Revoked);
        // The server no longer has JWT accounts, and the user has never received its password.
        let lacks_password = endpoint.creds_files.is_empty()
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
                let hint = "if nothing uses the file, delete it";
                let error = Error::refused("this mesh did not issue the credential", hint);
                return Err(error.doubt_directory().at(account.file));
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

/// The logins that an operation has selected on each broker.
pub(crate) type Selection = Vec<(BrokerKind, BTreeSet<UserName>)>;

/// Ends the access of users whose secrets are no longer active.
pub(crate) async fn lock_out(
    deployment: &Deployment,
    stores: &mut Stores,
    users: &Selection,
) -> Result<Activation> {
    // A broker that is down must not keep the users on the other one.
    let mut results = Vec::new();
    for (kind, logins) in users {
        if let Some(broker) = deployment.brokers.get(*kind) {
            results.push(broker.remove_users(stores.get(*kind)?, logins).await);
        }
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
    /// have no credential yet get one; those files are returned. For a mesh without nodes that
    /// [`up`](Self::up) has never run, it takes the current files, and records them as applied.
    ///
    /// # Errors
    /// Fails if the mesh files are invalid, a file cannot be written, this directory is outdated, or
    /// the mesh runs its own server for its nodes.
    /// The first export for a broker that the mesh does not run needs [`Approval::Install`].
    pub async fn export(&self, file: &Path, approvals: &[Approval]) -> Result<Vec<IssuedFile>> {
        let deployment = self.deployment_to_export()?;
        deployment.files.require_valid()?;
        check_writable(file, Overwrite::Replace)?;
        deployment.brokers.primary().prepare(Action::Export).await?;
        let mut stores = Stores::lock(self, "mesh bus export").await?;
        let deployment = self.deployment_to_export()?;
        deployment.note_unapplied_edits();

        let broker = deployment.brokers.primary();
        let is_first =
            broker.owner() == Owner::Other && !broker.context().controller_credential().exists();
        if is_first && !approvals.contains(&Approval::Install) {
            return Err(undeclared_installation("mesh bus export"));
        }
        broker.refuse_if_outdated().await?;
        let new_accounts = issue_missing(broker, &mut stores).await?;
        let store = stores.get(broker.protocol())?;
        store.deactivate_absent(deployment.files.file())?;
        issued::refresh(broker.context(), &broker.endpoint()?)?;
        if deployment.is_exported() {
            broker.send_accounts(store).await?;
            self.save_applied(&deployment.files)?;
        }
        write_private(file, &Secret::new(broker.export(store)?), Overwrite::Replace)?;
        Ok(issued_files(new_accounts))
    }

    fn deployment_to_export(&self) -> Result<Deployment> {
        let in_effect = self.deployment()?;
        if !in_effect.is_exported() {
            return Ok(in_effect);
        }
        let current = Deployment::new(self, MeshFiles::read(self.mesh_file())?)?;
        Ok(if current.is_exported() { current } else { in_effect })
    }
}
