//! Keeps a restore from bringing back a secret that was revoked or replaced after the backup.
//!
//! The backup's record of each user is compared with what has survived, in this order:
//!
//! | Evidence | The user | Result |
//! |---|---|---|
//! | The replaced directory | Has a [later](Record::supersedes) record there | That record and its credential stay |
//! | | Has left RabbitMQ in a cutover | Its secret there is replaced |
//! | RabbitMQ's users | Has no access | It is revoked |
//! | | Has another password | Its secret is replaced |
//! | The source of a cutover | Has just been revoked there, or got another secret | The target follows |
//!
//! A secret is also replaced if the later credential is lost. Enrolment tokens never come back. Each
//! step can be repeated, and none contacts a broker.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use mesh_core::credential::Credential;
use mesh_core::identity::Principal;
use mesh_core::name::UserName;
use mesh_cutover::Phase;
use mesh_secrets::{Record, SecretStore, State, StoreError};

use super::EXTERNAL;
use crate::access::accounts::{self, Stores};
use crate::broker::amqp::Export;
use crate::broker::context::{Account, Role, display_name};
use crate::broker::{Broker, issued, own};
use crate::deployment::Deployment;
use crate::error::Result;
use crate::project::{BrokerKind, Project, now, remove};

/// The state that a restore has moved aside.
pub(super) struct Replaced {
    pub(super) project: Project,
    nats: SecretStore,
    amqp: SecretStore,
    has_left_amqp: bool,
}

impl Replaced {
    /// Returns `None` if `dir` has the state of another mesh than `restored`.
    pub(super) fn open(restored: &Project, dir: &Path) -> Option<Self> {
        let project = restored.clone().with_state_dir(dir).ok()?;
        if !MeshIds::of(&project).may_match(&MeshIds::of(restored)) {
            return None;
        }
        // A damaged directory is a reason for a restore, so it must not block one.
        let [nats, amqp] = [BrokerKind::Nats, BrokerKind::Amqp].map(|broker| {
            let dir = project.store_dir(broker);
            SecretStore::open(&dir, "mesh controller restore").unwrap_or(SecretStore::missing(dir))
        });
        let has_left_amqp = project.cutover_phase().is_ok_and(|phase| phase == Phase::Finished);
        Some(Self { project, nats, amqp, has_left_amqp })
    }

    fn store(&self, broker: BrokerKind) -> &SecretStore {
        match broker {
            BrokerKind::Nats => &self.nats,
            BrokerKind::Amqp => &self.amqp,
        }
    }

    /// Returns each place in which a credential with the name of `file` can be.
    fn copies_of(&self, file: &Path) -> impl Iterator<Item = PathBuf> {
        let dirs = [
            self.project.state_dir().join(EXTERNAL),
            self.project.default_credentials_dir(),
            self.project.target_credentials_dir(),
            self.project.cutover_dir().join("backups"),
        ];
        dirs.into_iter().map(move |dir| dir.join(file.file_name().unwrap_or_default()))
    }

    /// Such a file cannot be checked, so only its place says for which broker it is.
    fn encrypted_credential(&self, account: &Account, broker: BrokerKind) -> Option<PathBuf> {
        let awaits_cutover = broker == BrokerKind::Nats && self.amqp.users().next().is_some();
        let file = account.encrypted_file();
        let mut copies = self.copies_of(&file).filter(|copy| copy.exists());
        copies.find(|copy| copy.starts_with(self.project.cutover_dir()) == awaits_cutover)
    }

    fn credential(&self, account: &Account, broker: BrokerKind, of: &Record) -> Option<Credential> {
        let copies = self.copies_of(&account.file);
        copies.filter_map(|file| issued::read(&file, account, broker)).find(|credential| {
            // With JWT accounts, a credential has no password.
            issued::login(credential).is_none_or(|it| of.verifier.accepts(it.password().expose()))
        })
    }
}

/// The IDs that a state's secret stores give to the modules' credentials.
pub(super) struct MeshIds(BTreeSet<String>);

impl MeshIds {
    pub(super) fn of(project: &Project) -> Self {
        let read = |broker| {
            serde_json::from_slice(&fs::read(project.store_dir(broker).join(".mesh-id")).ok()?).ok()
        };
        Self([BrokerKind::Nats, BrokerKind::Amqp].into_iter().filter_map(read).collect())
    }

    /// Returns `false` only for two different meshes. A state that has lost its ID keeps its say.
    pub(super) fn may_match(&self, other: &Self) -> bool {
        self.0.is_empty() || other.0.is_empty() || !self.0.is_disjoint(&other.0)
    }
}

/// What is known of the time after the backup.
pub(super) struct Evidence<'a> {
    pub(super) replaced: Option<Replaced>,
    /// Whether the brokers have confirmed that the replaced directory made their latest change.
    pub(super) was_current: bool,
    pub(super) export: Option<&'a Export>,
}

/// A change after the backup, of which no record has survived.
enum Change {
    Revocation,
    Rotation,
}

/// How a user differs from the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Revoked,
    /// It keeps the secret that it got after the backup.
    Rotated,
    /// It has a secret that nobody has received yet.
    Issued,
}

/// The result of [`Evidence::apply`].
#[derive(Default)]
pub(super) struct Merged {
    /// By the user's name, with its account on the first broker on which it has changed.
    pub(super) changed: BTreeMap<String, (Outcome, Account)>,
    /// The active users that may have been revoked or rotated without leaving any evidence.
    pub(super) uncertain: Vec<String>,
}

impl Evidence<'_> {
    /// Brings the records and the credentials of the `restored` state up to date.
    pub(super) fn apply(mut self, restored: &Deployment, stores: &mut Stores) -> Result<Merged> {
        // RabbitMQ shows nothing about the secrets once it has lost the mesh, or the mesh is leaving it.
        let controller = restored.bus().controller_amqp_user();
        let is_leaving = restored.project.cutover_phase()? == Phase::Finishing;
        self.export = self.export.filter(|it| it.has_access(&controller) && !is_leaving);

        let is_token = |user: &&UserName| user.as_str().starts_with("enrol.");
        for token in Vec::from_iter(stores.nats.users().filter(is_token).cloned()) {
            stores.nats.remove(&token)?;
        }
        self.keep_revocations_from_nats(restored, stores)?;
        let mut merged = Merged::default();
        for broker in restored.brokers.iter() {
            issued::prepare_dirs(broker.context())?;
            for account in self.accounts(broker) {
                self.merge(broker, account, stores, &mut merged)?;
            }
        }
        let changed = Vec::from_iter(merged.changed.values().map(|(_, account)| account.clone()));
        restored.refresh_cutover_credentials(&changed)?;
        if let Some(broker) = restored.brokers.own() {
            own::replace_restored_config(broker.context(), &stores.nats)?;
        }
        Ok(merged)
    }

    /// Handles a backup that lacks NATS, or has RabbitMQ although the mesh had left it.
    fn keep_revocations_from_nats(&self, restored: &Deployment, stores: &mut Stores) -> Result<()> {
        let Some(replaced) = self.replaced.as_ref().filter(|_| restored.brokers.amqp().is_some())
        else {
            return Ok(());
        };
        let nats = &replaced.nats;
        for (login, record) in nats.records().filter(|(_, it)| it.state == State::Revoked) {
            if restored.brokers.nats().is_none() {
                stores.nats.adopt(login, record)?;
            }
            let is_on_amqp = nats.node(login).is_some() || login.as_str().starts_with("person.");
            if replaced.has_left_amqp
                && is_on_amqp
                && let Ok(login) = display_name(nats, login).parse()
            {
                stores.get(BrokerKind::Amqp)?.force_revoke(&login, now())?;
            }
        }
        Ok(())
    }

    /// Returns the accounts of the restored files, and those that were added later. The latter keep
    /// their secrets if the current files are applied next.
    fn accounts(&self, broker: &dyn Broker) -> Vec<Account> {
        let mut accounts = broker.accounts();
        let Some(later) = self.replaced.as_ref().map(|it| it.store(broker.protocol())) else {
            return accounts;
        };
        let listed = BTreeSet::from_iter(accounts.iter().map(|it| it.login.clone()));
        for (login, record) in later.records().filter(|(login, _)| !listed.contains(*login)) {
            // A target gives such a user a new secret when it is added again.
            let is_needed = !record.state.is_active() || broker.context().role != Role::Target;
            let principal = later.principal(login).filter(|_| is_needed);
            if let Some(principal) =
                principal.filter(|it| !matches!(it, Principal::Enrolment { .. }))
            {
                let name = display_name(later, login);
                let file = broker.context().credentials_dir().join(format!("{name}.json"));
                accounts.push(Account { name, login: login.clone(), principal, file });
            }
        }
        accounts
    }

    fn merge(
        &self,
        broker: &dyn Broker,
        account: Account,
        stores: &mut Stores,
        merged: &mut Merged,
    ) -> Result<()> {
        let role = broker.context().role;
        let mut on_source = None;
        if role == Role::Target {
            on_source = stores.get(BrokerKind::Amqp)?.state(&account.name);
        }
        let store = stores.get(broker.protocol())?;
        let login = account.login.as_str();
        let mut outcome = self.keep_later_record(broker, &account, store)?;

        if store.active(login).is_some() && outcome != Some(Outcome::Issued) {
            let change = match role {
                Role::Sole => None,
                Role::Source => self.change_on_amqp(login, store),
                Role::Target if on_source == Some(State::Revoked) => Some(Change::Revocation),
                // The replaced directory has the target's latest secret, unless it has dropped the target.
                Role::Target if outcome.is_some() || self.has_left_amqp() => None,
                Role::Target => merged.changed.get(&account.name).map(|_| Change::Rotation),
            };
            match change {
                Some(Change::Revocation) => {
                    // The secret may have been replaced before that, so it must not be restorable.
                    store.force_revoke(&account.login, now())?;
                    outcome = Some(Outcome::Revoked);
                }
                Some(Change::Rotation) => outcome = Some(issue(broker, &account, store)?),
                None => {}
            }
        }

        let is_in_replaced = |it: &Replaced| it.store(broker.protocol()).record(login).is_some();
        let is_certain = outcome == Some(Outcome::Issued)
            || (role == Role::Source && self.export.is_some())
            || (self.was_current && self.replaced.as_ref().is_some_and(is_in_replaced));
        // A user that both brokers have is judged on the source. There, the controller has another name.
        let is_judged =
            on_source.is_some() || (role == Role::Target && account.name == "controller");
        if !is_judged && store.active(login).is_some() && !is_certain {
            merged.uncertain.push(account.name.clone());
        }
        if let Some(outcome) = outcome {
            merged.changed.entry(account.name.clone()).or_insert((outcome, account));
        }
        Ok(())
    }

    fn has_left_amqp(&self) -> bool {
        self.replaced.as_ref().is_some_and(|replaced| replaced.has_left_amqp)
    }

    /// Returns what has happened on RabbitMQ to a user that is active in `store`.
    fn change_on_amqp(&self, login: &str, store: &SecretStore) -> Option<Change> {
        if self.has_left_amqp() {
            return Some(Change::Rotation);
        }
        let export = self.export.filter(|it| !self.was_current && !it.admits(login, store))?;
        Some(if export.has_access(login) { Change::Rotation } else { Change::Revocation })
    }

    /// Takes a user's record and credential from the replaced directory, if they are the later ones.
    fn keep_later_record(
        &self,
        broker: &dyn Broker,
        account: &Account,
        store: &mut SecretStore,
    ) -> Result<Option<Outcome>> {
        let Some(replaced) = &self.replaced else { return Ok(None) };
        let Some(later) = replaced.store(broker.protocol()).record(account.login.as_str()) else {
            return Ok(None);
        };
        let was_listed = store.active(account.login.as_str()).is_some();
        if !store.adopt(&account.login, later)? {
            return Ok(None);
        }
        // The backup's files have the user again, and it gets a new secret like any that returns.
        if later.state == State::Deactivated && was_listed && !account.is_optional() {
            return issue(broker, account, store).map(Some);
        }

        // A revoked user needs its credential too, in case it is restored.
        let credential = replaced.credential(account, broker.protocol(), later);
        match &credential {
            Some(credential) => {
                let credential =
                    issued::redirect(credential, &account.principal, &broker.endpoint()?)?;
                issued::write(&account.file, &credential.to_document().map_err(StoreError::from)?)?;
            }
            None if later.state.is_active()
                && later.recipients.is_empty()
                && !account.is_optional() =>
            {
                return issue(broker, account, store).map(Some);
            }
            // Its owner has the only readable copy.
            None if later.state.is_active() => {
                remove(&account.file)?;
                remove(&account.encrypted_file())?;
                if let Some(copy) = replaced.encrypted_credential(account, broker.protocol()) {
                    issued::write(&account.encrypted_file(), &issued::read_text(&copy)?)?;
                }
            }
            None => {}
        }
        Ok(Some(if later.state.is_active() { Outcome::Rotated } else { Outcome::Revoked }))
    }
}

/// Replaces a user's secret. Its credential stays encrypted to the same keys.
fn issue(broker: &dyn Broker, account: &Account, store: &mut SecretStore) -> Result<Outcome> {
    let record = store.record(account.login.as_str());
    let recipients = record.map(|it| it.recipients.clone()).unwrap_or_default();
    store.remove(&account.login)?;
    accounts::issue(broker.context(), &broker.endpoint()?, account, &recipients, store)?;
    Ok(Outcome::Issued)
}
