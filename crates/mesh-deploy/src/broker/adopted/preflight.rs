//! Checks that an adopted server suits the mesh, and that the mesh would harm nobody else there.

use mesh_server::adoption::{self, Finding, ServerRequirements};
use mesh_server::monitor::Snapshot;
use mesh_transport_nats::Greeting;
use mesh_transport_util::NatsFeature;

use super::Adopted;
use crate::broker::interface::Review;
use crate::error::{Error, Result};

/// What the server shows, and what the checks have found so far.
pub(super) struct Preflight {
    pub(super) greeting: Greeting,
    /// `None` unless the mesh file names the monitoring port.
    pub(super) snapshot: Option<Snapshot>,
    pub(super) findings: Vec<Finding>,
    pub(super) warnings: Vec<&'static str>,
}

impl Preflight {
    /// Fails if there is a finding.
    pub(super) fn into_review(self) -> Result<Review> {
        if self.findings.is_empty() {
            let notes = self.warnings.into_iter().map(str::to_owned).collect();
            return Ok(Review { changes: Vec::new(), notes });
        }
        let describe = |it: &Finding| format!("  {}: {}; {}", it.code, it.message, it.hint);
        let findings = Vec::from_iter(self.findings.iter().map(describe)).join("\n");
        let message = format!("cannot use the server under `[bus.adopted]`:\n{findings}");
        let hint = "nothing was changed; resolve this, then run the command again";
        Err(Error::refused(message, hint))
    }
}

impl Adopted {
    /// Runs the checks that apply to every adopted server. An accounts file may be overwritten only
    /// if it is as last saved, or its content shows that this mesh `has_written_file`.
    pub(super) async fn preflight(&self, has_written_file: bool) -> Result<Preflight> {
        let greeting = self.greeting().await?;
        let mut findings = self.check_greeting(&greeting);
        if !has_written_file && !self.is_as_saved()? && !self.file.read()?.trim().is_empty() {
            let message = format!("this mesh did not write {}", self.file.path().display());
            let hint = "set `accounts` under `[bus.adopted]` to a new file";
            findings.push(Finding::new("file-exists", message, hint));
        }
        let snapshot = match self.monitor() {
            Some(monitor) => Some(monitor.snapshot().await?),
            None => None,
        };
        let warnings = Vec::from_iter(snapshot.as_ref().and_then(adoption::sync_warning));
        Ok(Preflight { greeting, snapshot, findings, warnings })
    }

    /// Fails if the server's version cannot deliver declarations to hosts. An unreachable server
    /// passes, because a host waits for it.
    pub(super) async fn check_hosts(&self) -> Result<()> {
        let Ok(greeting) = self.greeting().await else { return Ok(()) };
        let supported = NatsFeature::Hosts.check(&greeting.version);
        supported.map_err(|reason| Error::refused(reason, "run the modules without hosts"))
    }

    fn check_greeting(&self, greeting: &Greeting) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut fail = |code, message: &str, hint| findings.push(Finding::new(code, message, hint));
        let feature = if self.context.files.has_hosts() {
            NatsFeature::Hosts
        } else {
            NatsFeature::Consumers
        };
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
        let needed = self.context.bus().limits.max_payload;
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

    pub(super) fn requirements(&self) -> ServerRequirements {
        let topology = self.context.files.composition().topology();
        let windows = topology.streams().iter().map(|stream| stream.deduplication_window);
        let in_flight = topology.consumers().iter().map(|consumer| consumer.config.max_ack_pending);
        ServerRequirements {
            storage: topology.streams().iter().map(|stream| stream.max_bytes).sum(),
            duplicate_window: windows.max().unwrap_or_default(),
            max_ack_pending: in_flight.max().unwrap_or_default() as u64,
        }
    }
}
