//! Rotates the certificate of the NATS server that the mesh runs. [`tls`] describes the files.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use mesh_core::credential::Fingerprints;
use mesh_secrets::{Endpoint, Overwrite, read_credential};
use mesh_server::dir::{BusDir, Outcome};
use serde::Serialize;

use super::accounts::Stores;
use crate::broker::own::cluster;
use crate::broker::tls::{self, Pem};
use crate::broker::{Broker, issued};
use crate::connect;
use crate::deployment::Deployment;
use crate::error::{Error, ErrorKind, Result};
use crate::project::BrokerKind::Nats;
use crate::project::{Project, remove};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A step of a certificate rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateStep {
    /// Adds the fingerprint of the mesh file's certificate to the issued credentials.
    Stage,
    /// Like `Stage`, but first replaces the self-signed certificate with a new one.
    StageGenerated,
    /// Makes the server present the staged certificate.
    Switch,
    /// Removes the old fingerprint from the issued credentials.
    Finish,
    /// Returns to the old certificate, at any time before `Finish`.
    Rollback,
}

/// The result of a [`CertificateStep`].
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct CertificateReport {
    /// The certificates that credentials should now pin.
    pub fingerprints: Vec<String>,
    /// The credentials that were updated.
    pub files: Vec<PathBuf>,
    /// The users whose credentials are encrypted or stored elsewhere.
    pub not_updated: Vec<String>,
    /// The operator's next step.
    pub message: &'static str,
}

impl Project {
    /// Runs one step of a certificate rotation, without an outage. Each step can be repeated.
    ///
    /// # Errors
    /// Fails during a cutover, if the step is out of order, or if the server does not present the
    /// certificate. `Switch` also fails unless every enrolled node receives the staged fingerprint in
    /// time. For a broker that someone else runs, change `fingerprint` in the mesh file instead.
    pub async fn rotate_certificate(&self, step: CertificateStep) -> Result<CertificateReport> {
        self.refuse_during_cutover("rotate the certificate")?;
        // The lock keeps other operations from issuing credentials with outdated pins.
        let stores = Stores::lock(self, "mesh bus certificate").await?;
        let deployment = self.applied_deployment()?;
        let Some(broker) = deployment.brokers.own() else {
            let hint =
                "list the old and the new `fingerprint` in the mesh file, and run `mesh apply`";
            return Err(Error::refused("the mesh does not run its broker", hint));
        };
        broker.refuse_if_outdated().await?;
        deployment.note_unapplied_edits();
        let bus = self.bus_dir();
        let active = Pem::read(&bus.certificate_file())?.ok_or_else(|| {
            let hint = "start the bus once with the certificate that the credentials pin";
            Error::refused("no active certificate", hint).at(bus.path())
        })?;
        let staged = Pem::read(&tls::next_file(&bus))?;
        let rotation = Rotation { deployment: &deployment, broker, stores, bus, active, staged };
        match step {
            CertificateStep::Stage => rotation.stage(),
            CertificateStep::StageGenerated => rotation.generate().and_then(|()| rotation.stage()),
            CertificateStep::Switch => rotation.switch().await,
            CertificateStep::Finish => rotation.finish().await,
            CertificateStep::Rollback => rotation.rollback().await,
        }
    }
}

struct Rotation<'a> {
    deployment: &'a Deployment,
    broker: &'a dyn Broker,
    stores: Stores,
    bus: BusDir,
    active: Pem,
    staged: Option<Pem>,
}

impl Rotation<'_> {
    fn generate(&self) -> Result<()> {
        let paths = &self.deployment.bus().tls;
        let configured = tls::fingerprint(&self.bus.path().join(paths.cert.as_str()));
        let is_in_use = configured == Some(self.active.fingerprint);
        let overwrite = if is_in_use { Overwrite::Replace } else { Overwrite::Never };
        if self.staged.is_some() || tls::generate(&self.bus, paths, overwrite)? {
            return Ok(());
        }
        let message = "--generate replaces only tls/key.pem, and only if it is in use";
        let hint = "delete that unused key, or omit --generate to stage the existing files";
        Err(Error::refused(message, hint).at(self.bus.path()))
    }

    fn stage(&self) -> Result<CertificateReport> {
        let paths = &self.deployment.bus().tls;
        let next = Pem::read_pair(&self.bus, paths)?;
        match &self.staged {
            Some(staged) if staged.fingerprint != next.fingerprint => {
                let message = format!("certificate {} is already staged", staged.fingerprint);
                return Err(Error::refused(
                    message,
                    "end that rotation with `finish` or `rollback`",
                ));
            }
            None if next.fingerprint == self.active.fingerprint => {
                let message = format!("the server already uses {}", paths.cert.as_str());
                return Err(Error::refused(
                    message,
                    "replace it and its key; --generate does that for the default paths",
                ));
            }
            _ => next.write(&tls::next_file(&self.bus))?,
        }
        let message = "replace every copy of these credentials, then run `switch`";
        self.pin(tls::pins(&self.bus, paths)?, message)
    }

    async fn switch(&self) -> Result<CertificateReport> {
        let next = self.require_staged()?;
        if !self.sync_members().await? && !self.bus.has_server()? {
            return Err(not_running());
        }
        for account in self.broker.accounts() {
            let credential = issued::read(&account.file, &account, Nats);
            if credential.is_some_and(|it| !it.trust().is_pinned(&next.fingerprint)) {
                return Err(Error::refused(
                    "does not pin the staged certificate",
                    "repeat `stage`",
                )
                .at(account.file));
            }
        }
        if self.active.fingerprint != next.fingerprint {
            self.deployment.wait_for_nodes("the staged certificate").await?;
            self.active.write(&tls::previous_file(&self.bus))?;
        }
        if let Err(error) = self.confirm(next).await {
            // A certificate that the server rejects would block every later reload and start.
            if let Some(old) = Pem::read(&tls::previous_file(&self.bus))? {
                self.activate(&old).await?;
            }
            return Err(error);
        }
        let message = "the server presents the staged certificate and locks out credentials that \
                       do not pin it; run `finish`, or `rollback` to undo";
        self.pin(tls::pins(&self.bus, &self.deployment.bus().tls)?, message)
    }

    async fn finish(&self) -> Result<CertificateReport> {
        let Some(next) = &self.staged else {
            return self.pin(self.active.fingerprint.into(), "no rotation is in progress");
        };
        if self.active.fingerprint != next.fingerprint {
            return Err(Error::refused(
                "the staged certificate is not in use",
                "run `switch` first",
            ));
        }
        self.confirm(next).await?;
        self.keep_only(next)
    }

    async fn rollback(&self) -> Result<CertificateReport> {
        let next = self.require_staged()?;
        let previous = Pem::read(&tls::previous_file(&self.bus))?;
        let old = previous.as_ref().unwrap_or(&self.active);
        if old.fingerprint == next.fingerprint {
            return Err(Error::refused("the old certificate has been deleted", "repeat `finish`"));
        }
        self.activate(old).await?;
        self.keep_only(old)
    }

    fn require_staged(&self) -> Result<&Pem> {
        self.staged
            .as_ref()
            .ok_or_else(|| Error::refused("no certificate is staged", "run `stage` first"))
    }

    /// Ends the rotation. `next.pem` is removed last, so that an interrupted run can be repeated.
    fn keep_only(&self, certificate: &Pem) -> Result<CertificateReport> {
        remove(&tls::previous_file(&self.bus))?;
        let message =
            "replace every copy of these credentials to stop trusting the other certificate";
        let report = self.pin(certificate.fingerprint.into(), message)?;
        remove(&tls::next_file(&self.bus))?;
        Ok(report)
    }

    /// Activates a certificate, and fails unless a running server presents it.
    async fn confirm(&self, certificate: &Pem) -> Result<()> {
        self.activate(certificate).await?.then_some(()).ok_or_else(not_running)
    }

    /// Replaces the server's copy and waits until a handshake confirms it. Returns `false` if no
    /// server is running.
    async fn activate(&self, certificate: &Pem) -> Result<bool> {
        let file = self.bus.certificate_file();
        let read_report = || self.bus.report().ok().flatten();
        let is_new = Pem::read(&file)?.is_none_or(|active| active.text != certificate.text);
        let before = read_report();
        let started = Instant::now();
        cluster::record_change(&self.deployment.project)?;
        certificate.write(&file)?;
        if self.sync_members().await? {
            return Ok(true);
        }
        while self.bus.has_server()? || self.bus.is_supervised()? {
            let report = read_report();
            let is_last = started.elapsed() >= self.deployment.project.timeout
                || !self.bus.is_supervised()?;
            // A handshake before the reload would fail, and the server would log an error.
            if !is_new || report != before || is_last {
                let Err(error) = self.handshake(certificate).await else { return Ok(true) };
                let refusal = report.filter(|it| it.outcome != Outcome::Unconfirmed);
                if let Some(cause) =
                    refusal.and_then(|it| it.error).or(is_last.then_some(error.message))
                {
                    let message = format!("the server has not loaded the certificate: {cause}");
                    return Err(Error::unavailable(message, "check `mesh status`, then try again"));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Fails unless every member has loaded the active certificate. Returns `false` for a single
    /// server.
    async fn sync_members(&self) -> Result<bool> {
        let Some(cluster) = self.deployment.brokers.own_cluster() else { return Ok(false) };
        cluster.sync().await?.require_all().map(|_| true)
    }

    /// Logs in as the controller, accepting only this certificate.
    async fn handshake(&self, certificate: &Pem) -> Result<()> {
        let controller = read_credential(&self.broker.context().controller_credential())?;
        let mut endpoint = self.endpoint(certificate.fingerprint.into())?;
        let local = self.bus.listen_address().and_then(connect::local_address);
        if let Some(url) = local.and_then(|address| format!("tls://{address}").parse().ok()) {
            endpoint.url = url;
        }
        connect::close(issued::connect_at(&controller, &endpoint).await?).await;
        Ok(())
    }

    /// Returns the server's current address, which the mesh file's may replace at its next start.
    fn endpoint(&self, fingerprints: Fingerprints) -> Result<Endpoint> {
        let controller = read_credential(&self.broker.context().controller_credential())?;
        Ok(Endpoint {
            url: controller.url().clone(),
            trust: fingerprints.into(),
            ..self.broker.endpoint()?
        })
    }

    /// Sets the pins of the issued credentials.
    fn pin(&self, pins: Fingerprints, message: &'static str) -> Result<CertificateReport> {
        let fingerprints = pins.iter().map(ToString::to_string).collect();
        cluster::record_change(&self.deployment.project)?;
        let updated = issued::update(self.broker.context(), &self.endpoint(pins)?)?;
        let mut missed = self.broker.accounts();
        missed.retain(|it| self.stores.nats.active(it.login.as_str()).is_some());
        missed.retain(|it| issued::read(&it.file, it, Nats).is_none());
        Ok(CertificateReport {
            fingerprints,
            files: updated.into_iter().map(|account| account.file).collect(),
            not_updated: missed.into_iter().map(|account| account.name).collect(),
            message,
        })
    }
}

fn not_running() -> Error {
    let hint = "start it to confirm the certificate, or run `rollback`";
    Error::new(ErrorKind::NotRunning, "the bus is not running", hint)
}
