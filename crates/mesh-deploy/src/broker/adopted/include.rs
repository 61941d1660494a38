//! Accounts in a file that the server's configuration includes.
//!
//! Every change is one new [`Revision`] of the file, and needs one reload. The first installation
//! has two, because nats-server mishandles the reload that creates an account: it does not activate
//! the account's imports, and a member of a cluster forgets the subscriptions that the others
//! announced before its own reload. Generation 0 therefore only reserves the accounts, without any
//! users. The complete file follows once every member has them.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use async_trait::async_trait;
use mesh_admin::genesis;
use mesh_core::name::UserName;
use mesh_manifest::AdoptedServer;
use mesh_secrets::{Endpoint, SecretStore};
use mesh_server::adoption::{self, Finding, ManagedAccounts, Revision};
use mesh_server::history::History;
use mesh_server::monitor::Snapshot;
use mesh_transport_nats::NatsProbe;

use super::probe::{self, AdoptedClients, ClientKey};
use super::{Adopted, Progress, restore_file};
use crate::broker::activation::Activation;
use crate::broker::config::{self, Config};
use crate::broker::context::{Account, Context};
use crate::broker::health::{Inspection, Traffic};
use crate::broker::history::{OUTDATED_HINT, outdated};
use crate::broker::interface::{Action, Broker, Changed, Loaded, Owner, Review};
use crate::broker::issued;
use crate::error::{Error, Result};

/// How many revisions an owner may be behind. Each costs an outdated copy a refused login.
const MAX_LAG: usize = 32;
/// A reload between two logins, or a member with another revision, can spoil one round of them.
const ROUNDS: usize = 3;

const UNSEEN: &str = "without `monitor` under `[bus]`, the server's other accounts cannot be \
    checked; its owner should read the notes at the top of the accounts file";
const ANONYMOUS: &str = "the server admits clients without a login; unless it has a \
    `no_auth_user`, they lose access once it has the mesh's users";

#[derive(Debug, Clone)]
pub(crate) struct Included(pub(in crate::broker) Adopted);

#[async_trait]
impl Broker for Included {
    fn context(&self) -> &Context {
        &self.0.context
    }

    fn owner(&self) -> Owner {
        Owner::Other
    }

    fn endpoint(&self) -> Result<Endpoint> {
        self.0.endpoint()
    }

    /// Fails unless both the file and the server have one of this directory's revisions.
    async fn confirm_current(&self) -> Result<()> {
        let in_file = Revision::parse(&self.0.file.read()?);
        let last_written = self.0.digest_file().read()?;
        if last_written.is_empty() || self.restore_id()?.is_some() {
            return Ok(());
        }
        let known = self.history().read()?;
        // Copies may share the file, which then shows a change before the server does.
        if in_file.is_some_and(|revision| !known.contains(&revision.password())) {
            return Err(outdated(format!(
                "this one did not write {}",
                self.0.file.path().display()
            )));
        }
        if !self.was_installed() {
            return Ok(());
        }
        for _ in 0..ROUNDS {
            for password in self.history().read()?.iter().rev().take(MAX_LAG) {
                if self.log_in_to_revision(password).await?.is_some() {
                    return Ok(());
                }
            }
        }
        // Only the monitoring port can tell an empty server from one with other revisions.
        if let Some(monitor) = self.0.monitor()
            && monitor.snapshot().await.is_ok_and(|it| !it.has_account(&self.0.accounts().streams))
        {
            return Ok(());
        }
        let message = "the server accepts none of this directory's revisions: another copy of \
            .mesh has changed the bus, or the server no longer includes the mesh's accounts";
        let hint = format!("{OUTDATED_HINT}; an empty server needs that directory's accounts file");
        Err(Error::refused(message, hint))
    }

    async fn prepare(&self, action: Action<'_>) -> Result<()> {
        match action {
            Action::Restore(_, store) | Action::ReplaceSecrets(_, store) => {
                self.plan(Some(self.context()), store).await.map(drop)
            }
            Action::RunHost => self.0.check_hosts().await,
            Action::Change
            | Action::IssueMissing
            | Action::Reissue(..)
            | Action::IssueToken(_)
            | Action::Export => Ok(()),
        }
    }

    async fn plan(&self, old: Option<&Context>, store: &SecretStore) -> Result<Review> {
        if self.0.stays_away(old).await {
            return Ok(Review::default());
        }
        let mut preflight = self.0.preflight(self.has_written_file(store)?).await?;
        if let Some(snapshot) = &preflight.snapshot {
            preflight.findings.extend(self.check_snapshot(snapshot));
        } else if self.is_unreserved()? {
            preflight.warnings.push(UNSEEN);
            preflight.warnings.extend((!preflight.greeting.auth_required).then_some(ANONYMOUS));
            // An included account silently replaces one of the same name.
            if self.context().bus().account_prefix.as_str().is_empty() {
                let message =
                    format!("{} may be another mesh's account", self.0.accounts().streams);
                let hint = "set an `account_prefix` under `[bus]` that nobody else uses";
                preflight.findings.push(Finding::new("no-prefix", message, hint));
            }
        }
        preflight.into_review()
    }

    /// Clients must trust a renewed certificate before the owner's reload activates it.
    async fn sync_accounts(&self, store: &SecretStore, _: &Changed) -> Result<Activation> {
        issued::refresh(self.context(), &self.endpoint()?)?;
        let activation = self.send_and_confirm(store, &[]).await?;
        if !self.0.is_away().await
            && let Progress::Waiting(_) = self.import_progress().await?
        {
            // Only another reload activates the imports of an account that a reload has created.
            let config = Config::new(self.context(), store, &[])?;
            self.0.save(&self.revision(&config, self.generation()?.saturating_add(1))?.render())?;
            self.0.wait_for_owner(|| self.progress()).await?;
            self.0.wait_for_owner(|| self.import_progress()).await?;
        }
        Ok(activation)
    }

    async fn send_and_confirm(
        &self,
        store: &SecretStore,
        staged: &[UserName],
    ) -> Result<Activation> {
        let can_roll_back = !staged.is_empty() && !self.is_unreserved()?;
        let old = can_roll_back.then(|| self.export(store)).transpose()?;
        let config = Config::new(self.context(), store, staged)?;
        if self.0.is_away().await {
            return self.write(&config, store).map(|()| self.0.defer());
        }
        self.0.or_roll_back(old, self.write_and_wait(&config, store)).await
    }

    async fn send_accounts(&self, store: &SecretStore) -> Result<()> {
        self.write(&Config::new(self.context(), store, &[])?, store)
    }

    /// The reload has closed the connections of the old secrets.
    async fn complete_rotation(&self, _: &[Account]) -> Result<Activation> {
        Ok(Activation::Live)
    }

    async fn remove_users(
        &self,
        store: &SecretStore,
        _: &BTreeSet<UserName>,
    ) -> Result<Activation> {
        self.send_and_confirm(store, &[]).await
    }

    async fn loaded_accounts(&self) -> Result<Loaded> {
        self.progress().await?.require_done()?;
        Ok(config::accounts_in(&self.0.file.read()?))
    }

    fn export(&self, store: &SecretStore) -> Result<String> {
        self.render(&Config::new(self.context(), store, &[])?)
    }

    async fn inspect_servers(&self, traffic: Traffic, inspection: &mut Inspection) -> Result<()> {
        self.0.inspect_servers(traffic, inspection, self.progress(), self.import_progress()).await;
        Ok(())
    }

    async fn inspect_streams(&self, inspection: &mut Inspection) -> Result<genesis::Status> {
        self.0.inspect_streams(inspection).await
    }
}

impl Included {
    pub(in crate::broker) fn new(context: Context, server: AdoptedServer) -> Self {
        Self(Adopted::new(context, server, "mesh-accounts.conf"))
    }

    pub(in crate::broker) fn clients(&self) -> AdoptedClients {
        AdoptedClients { server: self.0.clone(), key: ClientKey::Login }
    }

    /// Returns the complete text of the accounts file.
    fn render(&self, config: &Config) -> Result<String> {
        Ok(self.revision(config, self.generation()?.max(1))?.render())
    }

    /// Writes the accounts file for the owner's next step.
    fn write(&self, config: &Config, store: &SecretStore) -> Result<()> {
        let text = if self.is_unreserved()? {
            self.reservation(store)?.render()
        } else {
            self.render(config)?
        };
        self.0.save(&text)
    }

    /// Also reports what the owner's reload has changed for the server's other users.
    async fn write_and_wait(&self, config: &Config, store: &SecretStore) -> Result<Activation> {
        // A revocation must reach the file even if the server is down.
        let before = match self.0.monitor() {
            Some(monitor) => monitor.snapshot().await.ok(),
            None => None,
        };
        let mut ours = self.0.accounts();
        ours.names.extend(self.0.file.account_names());

        self.write(config, store)?;
        if self.is_unreserved()? {
            self.0.wait_for_owner(|| self.progress()).await?;
            self.0.save(&self.render(config)?)?;
        }
        let activation = self.0.wait_for_owner(|| self.progress()).await?;
        self.0.record_installation()?;

        if let Some((before, monitor)) = before.zip(self.0.monitor()) {
            for change in adoption::check_unchanged(&before, &monitor.snapshot().await?, &ours) {
                self.context().project.note(format!("{}; {}", change.message, change.hint));
            }
        }
        Ok(activation)
    }

    fn generation(&self) -> Result<u32> {
        Ok(Revision::parse(&self.0.file.read()?).map_or(0, |revision| revision.generation()))
    }

    /// Returns whether the first step of the installation is unconfirmed. A mesh that has had users
    /// never returns to that step, which would lock out all its users.
    fn is_unreserved(&self) -> Result<bool> {
        Ok(!self.was_installed() && self.generation()? == 0)
    }

    fn reservation(&self, store: &SecretStore) -> Result<Revision> {
        let bus = self.context().bus();
        // The hash shows which mesh the file belongs to, and salts the revision's password.
        let hash = store.active(&bus.controller_user()).map_or("", |hash| hash.as_str());
        let mut entries = format!("  # The users follow in the next change. Controller: {hash}\n");
        for account in &self.0.accounts().names {
            _ = writeln!(entries, "  \"{account}\" {{}}");
        }
        self.next_revision(&entries, 0)
    }

    fn revision(&self, config: &Config, generation: u32) -> Result<Revision> {
        self.next_revision(&config.nats_accounts()?, generation)
    }

    /// Returns the file's revision if it has these entries, or else records the one that follows it.
    fn next_revision(&self, entries: &str, generation: u32) -> Result<Revision> {
        let limits = &self.context().bus().limits;
        let after = |parent: &str| Revision::new(entries, generation, parent, limits);
        let current = Revision::parse(&self.0.file.read()?);
        // Other copies know the backup's revisions too, so a restore starts from a random parent.
        let next = match (self.restore_id()?, &current) {
            (Some(id), _) => after(&id),
            (None, Some(current)) if *current == after(current.parent()) => current.clone(),
            (None, Some(current)) => after(&current.id()),
            (None, None) => after("none"),
        };

        if self.history().read()?.last() != Some(&next.password()) {
            self.history().record(&next.password())?;
        }
        Ok(next)
    }

    /// Returns the ID of a restore that the server has not loaded yet.
    fn restore_id(&self) -> Result<Option<String>> {
        Ok(History::new(self.context().project.restored_marker()).read()?.pop())
    }

    /// Returns whether the server has had the mesh's users.
    fn was_installed(&self) -> bool {
        self.context().has_streams() || self.context().project.installed_marker().exists()
    }

    /// Returns the passwords of the revisions that this directory has written.
    fn history(&self) -> History {
        History::new(self.context().project.state_dir().join("secrets/revisions"))
    }

    async fn log_in_to_revision(&self, password: &str) -> Result<Option<NatsProbe>> {
        let endpoint = self.endpoint()?;
        let login = Revision::login(password);
        probe::log_in(&endpoint.credential(&probe::principal(), login.as_ref())?).await
    }

    /// Logs in as the revision's own user, and asks which members have its account.
    async fn progress(&self) -> Result<Progress> {
        let Some(revision) = Revision::parse(&self.0.file.read()?) else {
            return Ok(restore_file());
        };
        let file = self.0.file.path().display();
        let step = match revision.generation() {
            0 => format!("include {file} in the `accounts` block of every server, and reload"),
            _ => format!("install {file} (revision {}), and reload", revision.id()),
        };

        let Some(probe) = self.log_in_to_revision(&revision.password()).await? else {
            return Ok(Progress::Waiting(step));
        };
        let members = probe.members(self.0.expected_members()).await.map_err(probe::failed)?;
        let behind = members.iter().filter(|(_, has_revision)| !**has_revision);
        let behind = Vec::from_iter(behind.map(|(name, _)| name.as_str()));
        if !behind.is_empty() {
            return Ok(Progress::Waiting(format!(
                "{step}; still missing on {}",
                behind.join(", ")
            )));
        }
        let activation = self.0.activation(&probe, members.keys());
        // A member that skipped the first step would get the complete file with a single reload.
        if let ([silent, ..], 0) = (activation.unconfirmed(), revision.generation()) {
            return Ok(Progress::Waiting(format!("{step}; {silent}")));
        }
        Ok(Progress::Done(activation))
    }

    async fn import_progress(&self) -> Result<Progress> {
        self.0
            .import_progress("run `mesh apply`, which prepares the further reload that this needs")
            .await
    }

    fn has_written_file(&self, store: &SecretStore) -> Result<bool> {
        let existing = self.0.file.read()?;
        // Every secret may have been rotated since a backup was made.
        let is_restored = self.context().project.is_restored()
            && self.0.file.account_names().contains(&self.0.accounts().streams);
        let mut hashes = store.records().map(|(_, record)| record.verifier.as_str());
        Ok(is_restored || hashes.any(|hash| !hash.is_empty() && existing.contains(hash)))
    }

    fn check_snapshot(&self, snapshot: &Snapshot) -> Vec<Finding> {
        let accounts = self.0.accounts();
        let mut written = self.0.file.account_names();
        let is_ours = self.was_installed() || written.contains(&accounts.streams);
        if !is_ours || !snapshot.has_account(&accounts.streams) {
            return adoption::check_shared_server(snapshot, &accounts, self.0.requirements());
        }
        // The file may have been lost, but these accounts exist from the start.
        written.extend(ManagedAccounts::new(self.context().bus(), &[]).names);
        let mut findings = adoption::check_new_accounts(snapshot, &written, &accounts);
        findings.extend(adoption::check_limits(snapshot, self.0.requirements()));
        findings
    }
}
