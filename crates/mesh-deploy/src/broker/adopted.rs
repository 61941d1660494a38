//! A NATS server that someone else runs.

use std::time::Duration;

use mesh_bus::adoption::{self, Finding, ManagedAccounts, ServerRequirements, SharedConfig};
use mesh_bus::monitor::Monitor;
use mesh_bus::secrets::SecretStore;
use mesh_core::manifest::AdoptedServer;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::activation::Activation;
use super::config::Config;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::BrokerKind;
use crate::tls;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Adopted<'a> {
    deployment: &'a Deployment,
    server: &'a AdoptedServer,
    config: SharedConfig,
    monitor: Monitor,
    accounts: ManagedAccounts,
}

/// Puts the old accounts back if a rotation is cancelled. Otherwise the owner's next reload would
/// activate secrets that nobody has received.
pub(crate) struct Rollback<'a> {
    server: Adopted<'a>,
    old: Option<Config>,
}

impl Rollback<'_> {
    pub(crate) fn disarm(mut self) {
        self.old = None;
    }
}

impl Drop for Rollback<'_> {
    fn drop(&mut self) {
        // If this fails, `status` reports the unfinished rotation.
        let _ = self.old.as_ref().map(|old| self.server.write(old));
    }
}

impl<'a> Adopted<'a> {
    /// Returns `None` unless the mesh file names an adopted server.
    pub(crate) fn new(deployment: &'a Deployment) -> Option<Self> {
        let bus = deployment.bus();
        let server = bus.adopted.as_ref()?;
        Some(Self {
            deployment,
            server,
            config: SharedConfig::new(deployment.project.resolve(&server.config)),
            monitor: Monitor::new(bus.monitor),
            accounts: ManagedAccounts::new(bus, deployment.files.composition().users()),
        })
    }

    /// Returns whether the server has loaded some version of the mesh's accounts.
    pub(crate) async fn is_included(&self) -> Result<bool> {
        let account = &self.accounts.streams;
        let is_ours =
            self.deployment.has_streams() || self.config.account_names().contains(account);
        Ok(is_ours && self.monitor.accounts().await?.contains(account))
    }

    /// Checks that the server suits the mesh, and that the mesh's accounts would harm nobody else.
    /// Returns a warning about the server's durability, if there is one.
    pub(crate) async fn check(&self, store: &SecretStore) -> Result<Option<&'static str>> {
        let snapshot = self.monitor.snapshot().await?;
        let warning = adoption::sync_warning(&snapshot);
        let mut findings = self.check_files(store)?;
        if self.is_included().await? {
            let mut written = self.config.account_names();
            written.extend([self.accounts.streams.clone(), self.accounts.modules.clone()]);
            findings.extend(adoption::check_new_accounts(&snapshot, &written, &self.accounts));
            findings.extend(adoption::check_limits(&snapshot, self.requirements()));
        } else {
            findings.extend(adoption::check_shared_server(
                &snapshot,
                &self.accounts,
                self.requirements(),
            ));
            let host = self.deployment.bus().monitor.ip();
            findings
                .extend(spawn_blocking(move || adoption::check_greeting(&snapshot, host)).await?);
        }
        if findings.is_empty() {
            return Ok(warning);
        }
        let describe = |it: &Finding| format!("  {}: {}; {}", it.code, it.message, it.hint);
        let findings = Vec::from_iter(findings.iter().map(describe)).join("\n");
        let message = format!("cannot use the server under `[bus.adopted]`:\n{findings}");
        Err(Error::refused(
            message,
            "nothing was changed; resolve this, then run the command again",
        ))
    }

    /// Checks what only the server's files show.
    fn check_files(&self, store: &SecretStore) -> Result<Vec<Finding>> {
        let mut findings = Vec::new();

        // A file without any of this mesh's password hashes was written for another one.
        let existing = self.config.read_accounts()?;
        let mut hashes = store.records().map(|(_, record)| record.verifier.as_str());
        if !existing.trim().is_empty()
            && !hashes.any(|hash| !hash.is_empty() && existing.contains(hash))
        {
            let message =
                format!("{} belongs to another mesh", self.config.accounts_file().display());
            findings.push(Finding::new(
                "file-exists",
                message,
                "run a separate server for this mesh",
            ));
        }

        // User names are unique across a server's accounts.
        let users = self.config.values(&["user", "username"])?;
        for account in self.deployment.accounts(BrokerKind::Nats) {
            if users.contains(account.login.as_str()) {
                let hint = if account.is_controller() {
                    "set `controller = \"NAME\"` under `[bus]` to rename the mesh's user"
                } else {
                    "rename the node, module or person in the mesh file"
                };
                let message = format!("the server already has a user {}", account.login);
                findings.push(Finding::new("user-exists", message, hint));
            }
        }

        // A reload also makes the server present a certificate that was renewed on disk.
        let dir = self.config.path().with_file_name("");
        let files = self.config.values(&["cert_file"])?;
        let on_disk: Option<Vec<_>> =
            files.iter().map(|it| tls::fingerprint(&dir.join(it))).collect();
        if let Some(on_disk @ [first, ..]) = on_disk.as_deref()
            && !on_disk.iter().any(|certificate| self.server.fingerprints.contains(certificate))
        {
            let message = format!("after a reload, the server presents {first}");
            let hint = "add it to `fingerprint` under `[bus.adopted]`, and run `mesh apply`";
            findings.push(Finding::new("certificate-not-pinned", message, hint));
        }
        Ok(findings)
    }

    fn requirements(&self) -> ServerRequirements {
        let topology = self.deployment.files.composition().topology();
        let windows = topology.streams().iter().map(|stream| stream.deduplication_window);
        let in_flight = topology.consumers().iter().map(|consumer| consumer.config.max_ack_pending);
        ServerRequirements {
            max_payload: self.deployment.bus().limits.max_payload.into(),
            storage: topology.streams().iter().map(|stream| stream.max_bytes).sum(),
            duplicate_window: windows.max().unwrap_or_default(),
            max_ack_pending: in_flight.max().unwrap_or_default() as u64,
        }
    }

    pub(crate) fn write(&self, config: &Config) -> Result<()> {
        Ok(self.config.write_accounts(&config.nats_accounts()?)?)
    }

    /// Returns a guard that writes the store's active secrets when it is dropped.
    pub(crate) fn rollback(self, store: &SecretStore) -> Result<Rollback<'a>> {
        let old = Config::new(self.deployment, BrokerKind::Nats, store, &[])?;
        Ok(Rollback { server: self, old: Some(old) })
    }

    /// Writes the accounts, and waits until the owner has made them live.
    pub(crate) async fn publish(&self, config: &Config) -> Result<Activation> {
        let project = &self.deployment.project;
        // A revocation must reach the file even if the server is down.
        let before = self.monitor.snapshot().await;
        let mut ours = self.accounts.clone();
        ours.names.extend(self.config.account_names());
        self.write(config)?;
        let before = before?;

        let started = Instant::now();
        let mut requested = String::new();
        // The owner may restart the server instead of reloading it, so errors are retried too.
        while let Some(step) = self.pending_step().await.unwrap_or_else(|it| Some(it.message)) {
            if started.elapsed() >= project.timeout {
                let message =
                    format!("the change is not live, and old credentials still work: {step}");
                let hint = "run this command again, and reload the server while it waits";
                return Err(Error::new(ErrorKind::NeedsReload, message, hint));
            }
            if step != requested {
                project.note(format!("waiting for the server's owner: {step}"));
                requested = step;
            }
            sleep(POLL_INTERVAL).await;
        }
        for change in adoption::check_unchanged(&before, &self.monitor.snapshot().await?, &ours) {
            project.note(format!("{}; {}", change.message, change.hint));
        }
        Ok(Activation::Live)
    }

    /// Returns what the owner must do to make the accounts file live, or `None` if it is.
    pub(crate) async fn pending_step(&self) -> Result<Option<String>> {
        const RELOAD: &str = "reload the server with `nats-server --signal reload`";
        let loaded = self.monitor.accounts().await?;
        if !loaded.contains(&self.accounts.streams) {
            let line = SharedConfig::INCLUDE_LINE;
            let file = self.config.path().display();
            return Ok(Some(format!(
                "add `{line}` to the `accounts` block of {file}, and {RELOAD}"
            )));
        }
        let written = self.config.account_names();
        if written.is_empty() {
            return Ok(Some("restore the accounts file with `mesh apply`".to_owned()));
        }
        if !written.iter().all(|account| loaded.contains(account)) {
            return Ok(Some(RELOAD.to_owned()));
        }
        let subscriptions = self.monitor.subscriptions(&self.accounts.modules).await?;
        let inactive = adoption::check_imports(&subscriptions, &self.accounts);
        Ok(inactive.map(|_| {
            "reload the server again, which activates the new accounts' imports".to_owned()
        }))
    }
}
