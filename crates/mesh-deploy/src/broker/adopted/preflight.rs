//! Checks that an adopted server suits the mesh, and that the mesh would harm nobody else there.

use mesh_admin::adoption::{self, Finding, ServerRequirements};
use mesh_admin::monitor::Snapshot;
use mesh_admin::secrets::SecretStore;
use mesh_transport_nats::Greeting;
use mesh_transport_util::NatsFeature;

use super::Adopted;
use crate::error::{Error, Result};

const UNSEEN: &str = "without `monitor` under `[bus]`, the server's other accounts cannot be \
    checked; its owner should read the notes at the top of the accounts file";
const ANONYMOUS: &str = "the server admits clients without a login; unless it has a \
    `no_auth_user`, they lose access once it has the mesh's users";

impl Adopted<'_> {
    /// Runs the checks that the client port and, if it is known, the monitoring port allow. Returns
    /// warnings.
    pub(crate) async fn check(&self, store: &SecretStore) -> Result<Vec<&'static str>> {
        let greeting = self.greeting().await?;
        let mut findings = self.check_greeting(&greeting);
        findings.extend(self.check_file(store)?);

        let mut warnings = Vec::new();
        if let Some(monitor) = self.monitor() {
            let snapshot = monitor.snapshot().await?;
            warnings.extend(adoption::sync_warning(&snapshot));
            findings.extend(self.check_snapshot(&snapshot));
        } else if self.is_unreserved()? {
            warnings.push(UNSEEN);
            warnings.extend((!greeting.auth_required).then_some(ANONYMOUS));
            // An included account silently replaces one of the same name.
            if self.deployment.bus().account_prefix.as_str().is_empty() {
                let message = format!("{} may be another mesh's account", self.accounts.streams);
                let hint = "set an `account_prefix` under `[bus]` that nobody else uses";
                findings.push(Finding::new("no-prefix", message, hint));
            }
        }
        if findings.is_empty() {
            return Ok(warnings);
        }
        let describe = |it: &Finding| format!("  {}: {}; {}", it.code, it.message, it.hint);
        let findings = Vec::from_iter(findings.iter().map(describe)).join("\n");
        let message = format!("cannot use the server under `[bus.adopted]`:\n{findings}");
        let hint = "nothing was changed; resolve this, then run the command again";
        Err(Error::refused(message, hint))
    }

    /// Fails if the server's version cannot deliver declarations to hosts. An unreachable server
    /// passes, because a host waits for it.
    pub(crate) async fn check_hosts(&self) -> Result<()> {
        let Ok(greeting) = self.greeting().await else { return Ok(()) };
        let supported = NatsFeature::Hosts.check(&greeting.version);
        supported.map_err(|reason| Error::refused(reason, "run the modules without hosts"))
    }

    fn check_greeting(&self, greeting: &Greeting) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut fail = |code, message: &str, hint| findings.push(Finding::new(code, message, hint));
        let feature =
            if self.deployment.has_hosts() { NatsFeature::Hosts } else { NatsFeature::Consumers };
        if let Err(reason) = feature.check(&greeting.version) {
            fail("version", &reason, "ask the server's owner");
        }
        if !greeting.jetstream {
            fail("no-jetstream", "JetStream is disabled", "enable JetStream");
        }
        if !greeting.headers {
            fail("no-headers", "headers are disabled", "remove `no_header_support`");
        }
        if greeting.tls_verify {
            let message = "client certificates are required, but credentials contain none";
            fail("client-certificates", message, "turn `verify` off, or use another server");
        }
        let needed = self.deployment.bus().limits.max_payload;
        if greeting.max_payload < needed.into() {
            let message =
                format!("max_payload is {}, but the mesh needs {needed}", greeting.max_payload);
            fail("max-payload", &message, "raise this limit in the server's configuration");
        }
        if let Some(replicas @ 2..) = self.server.replicas.filter(|_| greeting.cluster.is_none()) {
            let message = format!("a single server cannot keep {replicas} replicas");
            fail("not-clustered", &message, "remove `replicas` under `[bus.adopted]`");
        }
        findings
    }

    /// Checks that writing the accounts file overwrites nothing of someone else's.
    fn check_file(&self, store: &SecretStore) -> Result<Option<Finding>> {
        let existing = self.file.read()?;
        let is_ours = if self.uses_jwts() {
            self.read_claims()?.is_some()
        } else {
            // Every secret may have been rotated since a backup was made.
            let is_restored = self.deployment.project.is_restored()
                && self.file.account_names().contains(&self.accounts.streams);
            let mut hashes = store.records().map(|(_, record)| record.verifier.as_str());
            is_restored || hashes.any(|hash| !hash.is_empty() && existing.contains(hash))
        };
        Ok((!is_ours && !existing.trim().is_empty()).then(|| {
            let message = format!("this mesh did not write {}", self.file.path().display());
            Finding::new(
                "file-exists",
                message,
                "set `accounts` under `[bus.adopted]` to a new file",
            )
        }))
    }

    fn check_snapshot(&self, snapshot: &Snapshot) -> Vec<Finding> {
        // The owner of a server with JWT accounts decides where the users go.
        if self.uses_jwts() {
            return adoption::check_limits(snapshot, self.requirements());
        }
        let mut written = self.file.account_names();
        let is_ours = self.was_installed() || written.contains(&self.accounts.streams);
        if !is_ours || !snapshot.has_account(&self.accounts.streams) {
            return adoption::check_shared_server(snapshot, &self.accounts, self.requirements());
        }
        // The file may have been lost, but these accounts exist from the start.
        written.extend(adoption::ManagedAccounts::new(self.deployment.bus(), &[]).names);
        let mut findings = adoption::check_new_accounts(snapshot, &written, &self.accounts);
        findings.extend(adoption::check_limits(snapshot, self.requirements()));
        findings
    }

    fn requirements(&self) -> ServerRequirements {
        let topology = self.deployment.files.composition().topology();
        let windows = topology.streams().iter().map(|stream| stream.deduplication_window);
        let in_flight = topology.consumers().iter().map(|consumer| consumer.config.max_ack_pending);
        ServerRequirements {
            storage: topology.streams().iter().map(|stream| stream.max_bytes).sum(),
            duplicate_window: windows.max().unwrap_or_default(),
            max_ack_pending: in_flight.max().unwrap_or_default() as u64,
        }
    }
}
