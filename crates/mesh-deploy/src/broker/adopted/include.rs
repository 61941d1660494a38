//! Accounts in a file that the server's configuration includes.
//!
//! Every change is one new [`Revision`] of the file, and needs one reload. The first installation
//! has two, because nats-server mishandles the reload that creates an account: it does not activate
//! the account's imports, and a member of a cluster forgets the subscriptions that the others
//! announced before its own reload. Generation 0 therefore only reserves the accounts, without any
//! users. The complete file follows once every member has them.

use std::fmt::Write as _;

use mesh_bus::adoption::Revision;
use mesh_bus::secrets::SecretStore;

use super::{Adopted, Progress, probe, restore_file};
use crate::broker::config::Config;
use crate::error::Result;
use crate::project::BrokerKind;

impl Adopted<'_> {
    pub(super) fn generation(&self) -> Result<u32> {
        Ok(Revision::parse(&self.file.read()?).map_or(0, |revision| revision.generation()))
    }

    /// Returns whether the first step of the installation is unconfirmed. A mesh that has had streams
    /// never returns to that step, which would lock out all its users.
    pub(super) fn is_unreserved(&self) -> Result<bool> {
        Ok(!self.uses_jwts() && !self.deployment.has_streams() && self.generation()? == 0)
    }

    pub(super) fn reservation(&self, store: &SecretStore) -> Revision {
        let bus = self.deployment.bus();
        // The hash shows which mesh the file belongs to, and salts the revision's password.
        let hash = store.active(&bus.controller_user()).map_or("", |hash| hash.as_str());
        let mut entries = format!("  # The users follow in the next change. Controller: {hash}\n");
        for account in &self.accounts.names {
            _ = writeln!(entries, "  \"{account}\" {{}}");
        }
        Revision::new(&entries, 0, &bus.limits)
    }

    pub(super) fn revision(&self, config: &Config, generation: u32) -> Result<Revision> {
        Ok(Revision::new(&config.nats_accounts()?, generation, &self.deployment.bus().limits))
    }

    /// Logs in as the revision's own user, and asks which members have its account.
    pub(super) async fn revision_progress(&self) -> Result<Progress> {
        let Some(revision) = Revision::parse(&self.file.read()?) else { return Ok(restore_file()) };
        let file = self.file.path().display();
        let step = match revision.generation() {
            0 => format!("include {file} in the `accounts` block of every server, and reload"),
            _ => format!("install {file} (revision {}), and reload", revision.id()),
        };

        let endpoint = self.deployment.endpoint(BrokerKind::Nats)?;
        let credential = endpoint.credential(&probe::principal(), revision.login().as_ref())?;
        let Some(probe) = probe::log_in(&credential).await? else {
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
