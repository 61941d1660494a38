//! Accounts in a file that the server's configuration includes.
//!
//! Every change is one new [`Revision`] of the file, and needs one reload. The first installation
//! has two, because nats-server mishandles the reload that creates an account: it does not activate
//! the account's imports, and a member of a cluster forgets the subscriptions that the others
//! announced before its own reload. Generation 0 therefore only reserves the accounts, without any
//! users. The complete file follows once every member has them.

use std::fmt::Write as _;

use mesh_admin::adoption::Revision;
use mesh_admin::atomic_write;
use mesh_admin::history::History;
use mesh_admin::secrets::SecretStore;
use mesh_transport_nats::NatsProbe;

use super::{Adopted, Progress, probe, restore_file};
use crate::broker::config::Config;
use crate::error::{Error, Result};
use crate::history::{OUTDATED_HINT, outdated};
use crate::project::BrokerKind;

/// How many revisions an owner may be behind. Each costs an outdated copy a refused login.
const MAX_LAG: usize = 32;
/// A reload between two logins, or a member with another revision, can spoil one round of them.
const ROUNDS: usize = 3;

impl Adopted<'_> {
    pub(super) fn generation(&self) -> Result<u32> {
        Ok(Revision::parse(&self.file.read()?).map_or(0, |revision| revision.generation()))
    }

    /// Returns whether the first step of the installation is unconfirmed. A mesh that has had users
    /// never returns to that step, which would lock out all its users.
    pub(super) fn is_unreserved(&self) -> Result<bool> {
        Ok(!self.uses_jwts() && !self.was_installed() && self.generation()? == 0)
    }

    pub(super) fn reservation(&self, store: &SecretStore) -> Result<Revision> {
        let bus = self.deployment.bus();
        // The hash shows which mesh the file belongs to, and salts the revision's password.
        let hash = store.active(&bus.controller_user()).map_or("", |hash| hash.as_str());
        let mut entries = format!("  # The users follow in the next change. Controller: {hash}\n");
        for account in &self.accounts.names {
            _ = writeln!(entries, "  \"{account}\" {{}}");
        }
        self.next_revision(&entries, 0)
    }

    pub(super) fn revision(&self, config: &Config, generation: u32) -> Result<Revision> {
        self.next_revision(&config.nats_accounts()?, generation)
    }

    /// Returns the file's revision if it has these entries, or else records the one that follows it.
    fn next_revision(&self, entries: &str, generation: u32) -> Result<Revision> {
        let limits = &self.deployment.bus().limits;
        let after = |parent: &str| Revision::new(entries, generation, parent, limits);
        let current = Revision::parse(&self.file.read()?);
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
        Ok(History::new(self.deployment.project.restored_marker()).read()?.pop())
    }

    /// Returns whether the server has had the mesh's users.
    pub(super) fn was_installed(&self) -> bool {
        self.deployment.has_streams() || self.deployment.project.installed_marker().exists()
    }

    /// Records that the server has loaded the users, after which it must have one of our revisions.
    pub(super) fn record_installation(&self) -> Result<()> {
        let project = &self.deployment.project;
        let restored = project.is_restored().then(|| project.restored_marker());
        for marker in restored.into_iter().chain([project.installed_marker()]) {
            atomic_write::write(&marker, b"", 0o600).map_err(Error::io(&marker))?;
        }
        Ok(())
    }

    /// Returns the passwords of the revisions that this directory has written.
    fn history(&self) -> History {
        History::new(self.deployment.project.state_dir().join("secrets/revisions"))
    }

    /// Fails unless both the file and the server have one of this directory's revisions.
    pub(crate) async fn confirm_current(&self) -> Result<()> {
        let in_file = Revision::parse(&self.file.read()?);
        let last_written = self.digest_file().read()?;
        if self.uses_jwts() || last_written.is_empty() || self.restore_id()?.is_some() {
            return Ok(());
        }
        let known = self.history().read()?;
        // Copies may share the file, which then shows a change before the server does.
        if in_file.is_some_and(|revision| !known.contains(&revision.password())) {
            return Err(outdated(format!("this one did not write {}", self.file.path().display())));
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
        if let Some(monitor) = self.monitor()
            && monitor.snapshot().await.is_ok_and(|it| !it.has_account(&self.accounts.streams))
        {
            return Ok(());
        }
        let message = "the server accepts none of this directory's revisions: another copy of \
            .mesh has changed the bus, or the server no longer includes the mesh's accounts";
        let hint = format!("{OUTDATED_HINT}; an empty server needs that directory's accounts file");
        Err(Error::refused(message, hint))
    }

    async fn log_in_to_revision(&self, password: &str) -> Result<Option<NatsProbe>> {
        let endpoint = self.deployment.endpoint(BrokerKind::Nats)?;
        let login = Revision::login(password);
        probe::log_in(&endpoint.credential(&probe::principal(), login.as_ref())?).await
    }

    /// Logs in as the revision's own user, and asks which members have its account.
    pub(super) async fn revision_progress(&self) -> Result<Progress> {
        let Some(revision) = Revision::parse(&self.file.read()?) else { return Ok(restore_file()) };
        let file = self.file.path().display();
        let step = match revision.generation() {
            0 => format!("include {file} in the `accounts` block of every server, and reload"),
            _ => format!("install {file} (revision {}), and reload", revision.id()),
        };

        let Some(probe) = self.log_in_to_revision(&revision.password()).await? else {
            return Ok(Progress::Waiting(step));
        };
        let members = probe.members(self.expected_members()).await.map_err(probe::failed)?;
        let behind = members.iter().filter(|(_, has_revision)| !**has_revision);
        let behind = Vec::from_iter(behind.map(|(name, _)| name.as_str()));
        if !behind.is_empty() {
            return Ok(Progress::Waiting(format!(
                "{step}; still missing on {}",
                behind.join(", ")
            )));
        }
        let activation = self.activation(&probe, members.keys());
        // A member that skipped the first step would get the complete file with a single reload.
        if let ([silent, ..], 0) = (activation.unconfirmed(), revision.generation()) {
            return Ok(Progress::Waiting(format!("{step}; {silent}")));
        }
        Ok(Progress::Done(activation))
    }
}
