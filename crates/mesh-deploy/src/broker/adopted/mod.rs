//! A NATS server or cluster that someone else runs.
//!
//! The mesh cannot change such a server. It writes a file for the owner, and waits until the client
//! port shows that the owner has acted on it:
//!
//! | Module | Accounts | The file has | It is live once |
//! |---|---|---|---|
//! | [`include`] | In the server's configuration | Entries to include | Each member has the file's revision |
//! | [`jwt`] | JWTs | Claims to issue | Each `.creds` file has those claims, and logs in |
//!
//! In both cases, [`probe`] then checks that messages pass between the accounts. [`preflight`] runs
//! before anything is written.

mod include;
mod jwt;
mod preflight;
mod probe;

use std::time::Duration;

use mesh_admin::adoption::{self, AccountsFile, ManagedAccounts};
use mesh_admin::digest::Digest;
use mesh_admin::monitor::Monitor;
use mesh_admin::secrets::SecretStore;
use mesh_manifest::AdoptedServer;
use tokio::time::{Instant, sleep};

pub(crate) use self::probe::AdoptedClients;
use super::activation::Activation;
use super::config::Config;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::BrokerKind;

/// Each poll before the owner has acted puts a refused login into the server's log.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Adopted<'a> {
    deployment: &'a Deployment,
    server: &'a AdoptedServer,
    file: AccountsFile,
    accounts: ManagedAccounts,
}

/// How far the owner has got with the accounts file.
pub(crate) enum Progress {
    /// The owner's next step.
    Waiting(String),
    /// Every member that answers has the accounts.
    Done(Activation),
}

/// Puts the old accounts back if a rotation is cancelled. Otherwise the owner's next reload would
/// activate secrets that nobody has received.
pub(crate) struct Rollback<'a> {
    server: Adopted<'a>,
    old: Option<String>,
}

impl Rollback<'_> {
    pub(crate) fn disarm(mut self) {
        self.old = None;
    }
}

impl Drop for Rollback<'_> {
    fn drop(&mut self) {
        // If this fails, `status` reports the unfinished rotation.
        let _ = self.old.as_ref().map(|old| self.server.save(old));
    }
}

impl<'a> Adopted<'a> {
    /// Returns `None` unless the mesh file names an adopted server.
    pub(crate) fn new(deployment: &'a Deployment) -> Option<Self> {
        let bus = deployment.bus();
        let server = bus.adopted.as_ref()?;
        let project = &deployment.project;
        let path = match (&server.accounts, &server.creds) {
            (Some(path), _) => project.resolve(path),
            (None, None) => project.state_dir().join("mesh-accounts.conf"),
            (None, Some(_)) => project.state_dir().join("mesh-accounts.json"),
        };
        let accounts = ManagedAccounts::new(bus, deployment.files.composition().users());
        Some(Self { deployment, server, file: AccountsFile::new(path), accounts })
    }

    fn uses_jwts(&self) -> bool {
        self.server.creds.is_some()
    }

    fn monitor(&self) -> Option<Monitor> {
        self.server.monitor.map(Monitor::new)
    }

    /// Returns the complete text of the accounts file.
    pub(crate) fn render(&self, config: &Config, store: &SecretStore) -> Result<String> {
        if self.uses_jwts() {
            return Ok(self.render_claims(config, store));
        }
        Ok(self.revision(config, self.generation()?.max(1))?.render())
    }

    /// Writes the accounts file for the owner's next step, without waiting for it.
    pub(crate) fn write(&self, config: &Config, store: &SecretStore) -> Result<()> {
        let text = if self.is_unreserved()? {
            self.reservation(store)?.render()
        } else {
            self.render(config, store)?
        };
        self.save(&text)
    }

    /// Replaces the accounts file. Its digest lets `status` notice if someone puts an older one back.
    fn save(&self, text: &str) -> Result<()> {
        self.file.write(text)?;
        Ok(self.digest_file().write(&Digest::compute(text).to_string())?)
    }

    fn digest_file(&self) -> AccountsFile {
        AccountsFile::new(self.deployment.project.state_dir().join("mesh-accounts.digest"))
    }

    /// Returns a guard that writes the store's active secrets when it is dropped.
    pub(crate) fn rollback(self, store: &SecretStore) -> Result<Rollback<'a>> {
        let config = Config::new(self.deployment, BrokerKind::Nats, store, &[])?;
        let old = (!self.is_unreserved()?).then(|| self.render(&config, store)).transpose()?;
        Ok(Rollback { server: self, old })
    }

    /// Writes the accounts, and waits until the owner has made them live.
    pub(crate) async fn publish(&self, config: &Config, store: &SecretStore) -> Result<Activation> {
        // A revocation must reach the file even if the server is down.
        let before = match self.monitor() {
            Some(monitor) if !self.uses_jwts() => monitor.snapshot().await.ok(),
            _ => None,
        };
        let mut ours = self.accounts.clone();
        ours.names.extend(self.file.account_names());

        self.write(config, store)?;
        if self.is_unreserved()? {
            self.wait_for_owner(|| self.progress()).await?;
            self.save(&self.render(config, store)?)?;
        }
        let activation = self.wait_for_owner(|| self.progress()).await?;
        self.record_installation()?;

        if let Some((before, monitor)) = before.zip(self.monitor()) {
            for change in adoption::check_unchanged(&before, &monitor.snapshot().await?, &ours) {
                self.deployment.project.note(format!("{}; {}", change.message, change.hint));
            }
        }
        Ok(activation)
    }

    /// Waits until the modules' messages reach the streams and come back. The accounts must be live,
    /// and the controller's credentials current.
    pub(crate) async fn activate_imports(&self, store: &SecretStore) -> Result<()> {
        if let Progress::Done(_) = self.import_progress().await? {
            return Ok(());
        }
        if !self.uses_jwts() {
            let config = Config::new(self.deployment, BrokerKind::Nats, store, &[])?;
            let generation = self.generation()?.saturating_add(1);
            self.save(&self.revision(&config, generation)?.render())?;
            self.wait_for_owner(|| self.progress()).await?;
        }
        self.wait_for_owner(|| self.import_progress()).await.map(drop)
    }

    /// Checks the accounts and the imports between them, once.
    pub(crate) async fn inspect(&self) -> Result<Progress> {
        if self.digest_file().read()? != Digest::compute(self.file.read()?).to_string() {
            return Ok(restore_file());
        }
        let accounts = self.progress().await?;
        if let Progress::Waiting(_) = accounts {
            return Ok(accounts);
        }
        let imports = self.import_progress().await?;
        if let Progress::Waiting(_) = imports {
            return Ok(imports);
        }
        Ok(accounts)
    }

    /// Lists the parts of the accounts file that no client can check.
    pub(crate) async fn unverified(&self) -> Result<Vec<String>> {
        let mut parts = if self.uses_jwts() { self.unverified_claims()? } else { Vec::new() };
        if self.greeting().await?.cluster.is_some() {
            parts.extend(self.unreached_members().await?);
            let file = self.file.path().display();
            parts.push(format!("the members' route denials and `max_control_line`, as in {file}"));
        }
        Ok(parts)
    }

    async fn progress(&self) -> Result<Progress> {
        if self.uses_jwts() { self.claims_progress().await } else { self.revision_progress().await }
    }

    /// Polls until the project's timeout, and reports each new step that the owner must take.
    async fn wait_for_owner<F>(&self, check: impl Fn() -> F) -> Result<Activation>
    where
        F: Future<Output = Result<Progress>>,
    {
        let project = &self.deployment.project;
        let started = Instant::now();
        let mut requested = String::new();
        loop {
            let step = match check().await {
                Ok(Progress::Done(activation)) => return Ok(activation),
                Ok(Progress::Waiting(step)) => step,
                // The owner may restart the servers instead of reloading them.
                Err(error) => error.message,
            };
            if started.elapsed() >= project.timeout {
                let message = format!(
                    "the change is not live, and any access that it removes may remain: {step}"
                );
                let hint = "do that while this command waits; --timeout sets for how long";
                return Err(Error::new(ErrorKind::NeedsReload, message, hint));
            }
            if step != requested {
                project.note(format!("waiting for the server's owner: {step}"));
                requested = step;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The step for an accounts file that is missing or has been replaced.
fn restore_file() -> Progress {
    Progress::Waiting("restore the accounts file with `mesh apply`".to_owned())
}

/// Joins the first few names of a list that may have thousands.
fn some_of(names: &[&str]) -> String {
    const SHOWN: usize = 5;
    match names.split_at_checked(SHOWN) {
        Some((shown, rest @ [_, ..])) => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
