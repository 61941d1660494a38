//! Running a nats-server from a bus directory, without the mesh files.

use std::future;
use std::path::Path;
use std::time::Duration;

use mesh_admin::maintenance::Maintenance;
use mesh_core::text::Printable;
use mesh_secrets::read_credential;
use mesh_server::cluster::{self, Cluster};
use mesh_server::conf::Conf;
use mesh_server::dir::{BusDir, Outcome};
use mesh_server::supervisor::{Event, Program, Settings};
use tokio::time::sleep;

use crate::broker::tls;
use crate::connect;
use crate::error::{Error, Result};

/// How often a member reads its topology, and tries to start maintenance.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the default settings for a [`Supervisor`](mesh_server::supervisor::Supervisor) in `dir`.
/// Without `program`, the executable is the one in `MESH_NATS_SERVER`, or else in `PATH`.
///
/// # Errors
/// Fails if there is no supported nats-server, if `dir` describes a whole cluster, or if the
/// server's certificate would lock out the issued credentials.
pub fn settings(dir: BusDir, program: Option<&Path>) -> Result<Settings> {
    let program = find(program)?;
    if Cluster::open(&dir)?.is_some() {
        let hint = "pass one of the directories in its `members` to --dir, or a copy of one";
        return Err(
            Error::invalid("is the directory of a cluster, not of a member", hint).at(dir.path())
        );
    }
    if is_first_certificate_pinned(&dir) == Some(false) {
        return Err(tls::not_pinned().at(dir.path()));
    }
    Ok(Settings::new(dir, program))
}

/// Runs maintenance for the cluster member in `dir` until the future is dropped, so that trimming and
/// dead letters do not depend on the controller's machine. For a single server, it does nothing.
///
/// It follows the credential and the topology that the member receives. Errors are logged and retried.
pub async fn maintain(dir: &BusDir) -> ! {
    if !matches!(cluster::read_member(dir), Ok(Some(_))) {
        future::pending::<!>().await;
    }
    let mut last_error = None;
    loop {
        let error = try_maintain(dir).await.err();
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            tracing::warn!("cannot start maintenance; retrying: {}", Printable(&error.message));
        }
        last_error = error;
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns when the connection has been closed, or at once if the member has not received its files.
async fn try_maintain(dir: &BusDir) -> Result<()> {
    let credential = cluster::credential_file(dir);
    let Some(topology) = cluster::read_topology(dir)?.filter(|_| credential.exists()) else {
        return Ok(());
    };
    let maintenance = Maintenance::new(connect::once(&credential).await?, topology)
        .map_err(|error| Error::invalid(error, "check the controller's credential"))?;
    let follow_topology = async {
        loop {
            sleep(POLL_INTERVAL).await;
            // The controller replaces a damaged file.
            if let Ok(Some(topology)) = cluster::read_topology(dir) {
                maintenance.set_topology(topology);
            }
        }
    };
    tokio::select! {
        () = maintenance.run() => {}
        () = follow_topology => {}
    }
    Ok(())
}

pub(crate) fn find(path: Option<&Path>) -> Result<Program> {
    let hint = "install version 2.15 or later with `brew install nats-server` or from \
                https://github.com/nats-io/nats-server/releases, and put it in PATH or set \
                MESH_NATS_SERVER to its path";
    Program::find(path).map_err(|error| Error::unavailable(error, hint))
}

/// Checks the certificate that the first start would activate. Returns `None` for a later start, and
/// outside a state directory, where the credentials are unknown.
fn is_first_certificate_pinned(dir: &BusDir) -> Option<bool> {
    if !dir.path().ends_with("bus") || dir.certificate_file().exists() {
        return None;
    }
    let controller =
        read_credential(&dir.path().with_file_name("credentials/controller.json")).ok()?;
    let conf = Conf::parse(str::from_utf8(&dir.read().ok()??).ok()?).ok()?;
    let file = conf.root().get("tls")?.value.as_map()?.get("cert_file")?.value.as_str()?;
    Some(controller.trust().is_pinned(&tls::fingerprint(&dir.path().join(file))?))
}

/// Logs the server's warnings and errors as such, and everything else at `debug`.
pub fn log_line(line: &[u8]) {
    let line = String::from_utf8_lossy(line);
    // The format is `[pid] date time [level] message`.
    let parts = line.split_once(" [").and_then(|(_, rest)| rest.split_once(']'));
    let (level, message) = parts.unwrap_or(("ERR", &line));
    // The supervisor's own probes fail until the server is ready.
    let is_probe = message.starts_with(" Healthcheck failed");
    let message = Printable(message.trim());
    match level {
        "WRN" if !is_probe => tracing::warn!(target: "nats_server", "{message}"),
        "ERR" | "FTL" => tracing::error!(target: "nats_server", "{message}"),
        _ => tracing::debug!(target: "nats_server", "{message}"),
    }
}

pub(crate) fn log_event(event: Event) {
    match event {
        Event::Report(report) => match (report.outcome, report.error) {
            (Outcome::Ended, _) => {}
            (outcome, Some(error)) => {
                tracing::warn!("the configuration is not live ({outcome}): {}", Printable(&error));
            }
            (_, None) => {
                tracing::info!(pid = report.pid, "nats-server has loaded the configuration");
                for warning in &report.warnings {
                    tracing::warn!("{}", Printable(warning));
                }
            }
        },
        Event::WriteFailed(error) => tracing::warn!("{error}"),
        Event::LameDuck => tracing::info!("lame-duck mode: the server accepts no new clients"),
    }
}
