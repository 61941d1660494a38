//! The single NATS server that `mesh up` runs. It reads only its own bus directory.

use std::collections::BTreeSet;
use std::net::TcpListener;

use async_trait::async_trait;
use mesh_admin::genesis::{self, Alarm, AlarmKind as Kind};
use mesh_core::name::UserName;
use mesh_secrets::digest::Digest;
use mesh_secrets::{Endpoint, SecretStore};
use mesh_server::conf::Conf;
use mesh_server::dir::{BusDir, FileError, Outcome, ReloadReport, ReloadStatus};
use mesh_server::monitor::{Disk, Monitor, Varz};
use mesh_server::supervisor::StartError;
use tokio::task::spawn_blocking;

use super::{RELOAD_GRACE, Unsupervised};
use crate::broker::activation::Activation;
use crate::broker::context::{Account, Context};
use crate::broker::health::{Inspection, Server, Traffic, disk_alarm, nats_alarms};
use crate::broker::interface::{Action, Broker, Changed, Loaded, Owner, Review};
use crate::broker::{issued, own};
use crate::error::{Error, ErrorKind, Result};
use crate::project::Project;

const START_HINT: &str = "start the bus with `mesh up` or `mesh bus run`";

#[derive(Debug, Clone)]
pub(crate) struct OwnServer(pub(in crate::broker) Context);

#[async_trait]
impl Broker for OwnServer {
    fn context(&self) -> &Context {
        &self.0
    }

    fn owner(&self) -> Owner {
        Owner::Mesh
    }

    fn endpoint(&self) -> Result<Endpoint> {
        own::endpoint(&self.0)
    }

    /// No other directory can change this server.
    async fn confirm_current(&self) -> Result<()> {
        Ok(())
    }

    async fn prepare(&self, action: Action<'_>) -> Result<()> {
        match action {
            Action::Change => {
                let is_exported = |it: &Unsupervised| it.is_pinned && own::may_be_exported(&self.0);
                own::refuse_other_server(&self.0, is_exported).await
            }
            Action::IssueMissing
            | Action::Reissue(..)
            | Action::Restore(..)
            | Action::ReplaceSecrets(..) => own::prepare_dir(&self.0),
            Action::Export => own::check_export(&self.0),
            Action::IssueToken(_) | Action::RunHost => Ok(()),
        }
    }

    async fn plan(&self, _: Option<&Context>, _: &SecretStore) -> Result<Review> {
        Ok(own::plan(&self.0))
    }

    /// The credentials get a new address only once the server has accepted it.
    async fn sync_accounts(&self, store: &SecretStore, changed: &Changed) -> Result<Activation> {
        let activation = self.send_and_confirm(store, &changed.issued).await?;
        issued::refresh(&self.0, &self.endpoint()?)?;
        Ok(activation)
    }

    async fn send_and_confirm(
        &self,
        store: &SecretStore,
        staged: &[UserName],
    ) -> Result<Activation> {
        let file = own::write(&self.0, store, staged)?;
        Ok(match wait_for_reload(&self.0.project, file).await? {
            Activation::NoServer if self.is_exported() => self.export_activation().await,
            activation => own::unless_unused(&self.0, activation),
        })
    }

    async fn send_accounts(&self, store: &SecretStore) -> Result<()> {
        own::write(&self.0, store, &[]).map(drop)
    }

    /// The reload has closed the connections of the old secrets.
    async fn complete_rotation(&self, _: &[Account]) -> Result<Activation> {
        Ok(Activation::Live)
    }

    async fn remove_users(
        &self,
        store: &SecretStore,
        users: &BTreeSet<UserName>,
    ) -> Result<Activation> {
        if self.is_exported() {
            return self.send_and_confirm(store, &[]).await;
        }
        Ok(own::unless_unused(&self.0, own::remove_users(&self.0.project, users).await?))
    }

    async fn loaded_accounts(&self) -> Result<Loaded> {
        if self.is_exported() && !self.dir().is_supervised()? {
            if self.export_activation().await != Activation::Live {
                let monitor = self.0.bus().monitor;
                let message = format!("no server at {monitor} runs with the latest accounts");
                return Err(Error::unavailable(message, Activation::EXPORT_HINT));
            }
        } else {
            let mut alarms = Vec::new();
            // The last alarm is the one about the configuration.
            if self.inspect(&mut alarms).await?.live != Some(true)
                && let Some(Alarm { message, hint, .. }) = alarms.pop()
            {
                return Err(Error::unavailable(message, hint));
            }
        }
        own::composed_accounts(&self.0)
    }

    fn export(&self, store: &SecretStore) -> Result<String> {
        own::render(&self.0, store, &[])
    }

    async fn inspect_servers(&self, traffic: Traffic, inspection: &mut Inspection) -> Result<()> {
        inspection.certificate = own::pending_certificate_step(&self.0);
        if traffic == Traffic::Active {
            inspection.server = Some(self.inspect(&mut inspection.alarms).await?);
        }
        Ok(())
    }

    async fn inspect_streams(&self, inspection: &mut Inspection) -> Result<genesis::Status> {
        let status = inspection.read_streams(&self.0).await;
        if status.is_err() && self.dir().has_server().is_ok_and(|runs| !runs) {
            return Err(Error::new(ErrorKind::NotRunning, "the bus is not running", START_HINT));
        }
        status
    }
}

impl OwnServer {
    fn dir(&self) -> BusDir {
        self.0.project.bus_dir()
    }

    pub(crate) fn is_exported(&self) -> bool {
        own::is_exported(&self.0)
    }

    /// Asks the monitoring port whether the operator's server has loaded the composed configuration.
    async fn export_activation(&self) -> Activation {
        let composed = self.dir().read().ok().flatten().unwrap_or_default();
        let digest = Conf::parse(&String::from_utf8_lossy(&composed)).map(|it| it.digest());
        let loaded = Monitor::new(self.0.bus().monitor).varz().await.map(|it| it.config_digest);
        match (digest, loaded) {
            (Ok(digest), Ok(Some(loaded))) if digest == loaded => Activation::Live,
            _ => Activation::NeedsExport,
        }
    }

    pub(in crate::broker) fn monitors(&self) -> Vec<Monitor> {
        vec![Monitor::new(self.0.bus().monitor)]
    }

    pub(in crate::broker) fn is_running(&self) -> Result<bool> {
        let dir = self.dir();
        if dir.is_supervised()? { Ok(true) } else { check_stopped(&dir).map(|()| false) }
    }

    /// Fails if the server is running, or one of its ports is in use.
    pub(crate) fn check_start(&self) -> Result<()> {
        check_stopped(&self.dir())?;
        let bus = self.0.bus();
        for (key, address) in [("listen", bus.listen), ("monitor", bus.monitor)] {
            TcpListener::bind(address).map_err(|error| {
                let hint =
                    format!("free the port, or change `{key}` under `[bus]` and run `mesh apply`");
                Error::refused(format!("cannot listen on {address}: {error}"), hint)
            })?;
        }
        Ok(())
    }

    /// Returns a warning if the disk has no room for a full EVENTS. The server does not check this.
    pub(crate) fn check_disk(&self) -> Option<String> {
        let store = self.dir().path().join(self.0.bus().store_dir.as_str());
        let store = std::path::absolute(store).ok()?;
        // The directory is missing before the first start.
        let disk = store.ancestors().find_map(Disk::of)?;
        let room = disk.free.saturating_add(stored_bytes(&store));
        let limit = self.0.bus().events.max_bytes;
        (room < limit).then(|| {
            format!(
                "the disk of {} has room for {} MiB of events, but the limit is {} MiB; free some \
             space, or lower `max_bytes` in `[bus.events]`",
                store.display(),
                room >> 20,
                limit >> 20
            )
        })
    }

    async fn inspect(&self, alarms: &mut Vec<Alarm>) -> Result<Server> {
        let bus = self.0.bus();
        let dir = self.dir();
        spawn_blocking(move || dir.wait(Digest::compute(dir.read().ok()??), RELOAD_GRACE).ok())
            .await?;
        let dir = self.dir();
        let reload = dir.report()?;
        let monitor = reload.as_ref().and_then(|report| report.monitor).unwrap_or(bus.monitor);
        let (varz, error) = match Monitor::new(monitor).varz().await {
            Ok(varz) if varz.server_name != bus.name.as_str() => {
                (None, Some(format!("{monitor} belongs to server {:?}", varz.server_name)))
            }
            Ok(varz) => (Some(varz), None),
            Err(error) => (None, Some(error.to_string())),
        };
        if let Some(varz) = &varz {
            let limit = own::connection_limit(bus, varz);
            alarms.extend(nats_alarms(&Monitor::new(monitor), varz, limit).await);
        }
        let disk = varz.as_ref().and_then(|varz| varz.disk(dir.path()));
        alarms.extend(disk_alarm("the streams", disk));
        let alarm = reload_alarm(&dir, reload.as_ref(), varz.as_ref())?;
        let live = Some(alarm.is_none());
        alarms.extend(alarm);
        Ok(Server { monitor, varz, disk, error, reload, live })
    }
}

/// Waits until the server has loaded the composed `file`.
pub(super) async fn wait_for_reload(project: &Project, file: Digest) -> Result<Activation> {
    let dir = project.bus_dir();
    let timeout = project.timeout;
    let mut kind = ErrorKind::Unavailable;
    let mut hint = "check `mesh status`, then run the command again to resume".to_owned();
    let reason = match spawn_blocking(move || dir.wait(file, timeout)).await?? {
        ReloadStatus::Unsupervised => return Ok(Activation::NoServer),
        ReloadStatus::Reported(report) if report.outcome == Outcome::Live => {
            return Ok(Activation::Live);
        }
        ReloadStatus::Reported(report) => {
            if report.outcome == Outcome::NeedsRestart {
                kind = ErrorKind::NeedsRestart;
            }
            format!("{}: {}", report.outcome, report.error.unwrap_or_default())
        }
        ReloadStatus::Replaced => "another process overwrote the file".to_owned(),
        ReloadStatus::TimedOut => format!("the supervisor reported no reload within {timeout:?}"),
        ReloadStatus::Orphaned(pid) => {
            let server =
                pid.map_or_else(|| "the server".to_owned(), |pid| format!("process {pid}"));
            hint = format!("stop {server}, then start `mesh up` or `mesh bus run` again");
            "the supervisor was killed, and its server keeps the old configuration".to_owned()
        }
    };
    Err(Error::new(kind, format!("the new configuration is not live: {reason}"), hint))
}

/// Returns an alarm unless the server runs with the composed file.
fn reload_alarm(
    dir: &BusDir,
    report: Option<&ReloadReport>,
    varz: Option<&Varz>,
) -> Result<Option<Alarm>, FileError> {
    let path = dir.path().display();
    let composed = dir.read()?.map(Digest::compute);
    let supervised = dir.is_supervised()?;
    Ok(Some(match report.filter(|_| supervised) {
        _ if composed.is_none() => Alarm::new(
            Kind::Configuration,
            format!("{path} has no nats-server.conf"),
            "run `mesh apply`",
        ),
        None => Alarm::new(
            Kind::Configuration,
            format!("no supervisor is running in {path}"),
            START_HINT,
        ),
        Some(report) if report.file != composed => Alarm::new(
            Kind::Configuration,
            "the latest nats-server.conf has not been processed yet",
            "try again in a few seconds",
        ),
        Some(ReloadReport { outcome: Outcome::Live, digest, .. }) => {
            if varz.is_none_or(|varz| varz.config_digest == *digest) {
                return Ok(None);
            }
            Alarm::new(
                Kind::Configuration,
                "the server's configuration is not the one that its supervisor last applied",
                "check whether another process reloads the server",
            )
        }
        Some(ReloadReport { outcome, error, .. }) => {
            let hint = match outcome {
                Outcome::NeedsRestart => "restart the bus, or revert the change",
                Outcome::Refused | Outcome::Missing => "fix the mesh files, then run `mesh apply`",
                _ => "check the server's log",
            };
            Alarm::new(
                Kind::Configuration,
                format!(
                    "the composed file is not live ({outcome}): {}",
                    error.as_deref().unwrap_or_default()
                ),
                hint,
            )
        }
    }))
}

/// Returns whether the single server has events on its disk, which is known while it is stopped.
pub(crate) fn has_stored_events(context: &Context) -> bool {
    let store = context.project.bus_dir().path().join(context.bus().store_dir.as_str());
    let mut accounts = std::fs::read_dir(store.join("jetstream")).into_iter().flatten().flatten();
    accounts.any(|account| {
        let files = std::fs::read_dir(account.path().join("streams/EVENTS/msgs"));
        let mut blocks = files.into_iter().flatten().flatten().map(|file| file.path());
        blocks.any(|path| {
            let is_block = path.extension().is_some_and(|extension| extension == "blk");
            is_block && path.metadata().is_ok_and(|file| file.len() > 0)
        })
    })
}

/// Fails if a supervisor, or a server that outlived its supervisor, runs in the directory.
pub(crate) fn check_stopped(dir: &BusDir) -> Result<()> {
    if dir.is_supervised()? {
        return Err(StartError::Supervised(dir.path().to_owned()).into());
    }
    if dir.has_server()? {
        let pid = dir.report().ok().flatten().and_then(|report| report.pid);
        return Err(StartError::Orphaned(pid).into());
    }
    Ok(())
}

fn stored_bytes(dir: &std::path::Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { stored_bytes(&entry.path()) } else { metadata.len() })
    });
    sizes.sum()
}
