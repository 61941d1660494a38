//! The nats-server executable and its running process.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Component, Path, PathBuf, absolute};
use std::process::{ChildStderr, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fmt, thread};

use mesh_transport_util::NatsFeature;
use rustix::process::Signal;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::memory;
use super::process::{ExitStatus, Process, Reaper};
use crate::Version;
use crate::dir::BusDir;
use crate::monitor::{Health, Monitor, Varz};
use mesh_secrets::digest::Digest;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// A server with large streams reads them before it becomes ready.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_LOG_LINE_BYTES: u64 = 64 * 1024;
const RELOAD_FAILED_PREFIX: &str = "[ERR] Failed to reload server configuration: ";
const SERVER_ID_PREFIX: &str = "[INF]   ID:";

/// A nats-server executable of a supported version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    pub(super) path: PathBuf,
    pub(super) version: Version,
}

/// The error returned by [`Program::find`]. It lists each candidate that was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no usable nats-server was found{0}")]
pub struct ProgramError(String);

impl Program {
    /// Uses `path`, or else [`Version::ENV_VAR`], or else the first supported server in `PATH`.
    ///
    /// # Errors
    /// Fails if no candidate is usable. An explicit path does not fall back to `PATH`.
    pub fn find(path: Option<&Path>) -> Result<Self, ProgramError> {
        let variable = env::var_os(Version::ENV_VAR).filter(|value| !value.is_empty());
        Self::find_in(
            path.or(variable.as_deref().map(Path::new)),
            &env::var_os("PATH").unwrap_or_default(),
        )
    }

    fn find_in(explicit: Option<&Path>, search_path: &OsStr) -> Result<Self, ProgramError> {
        let candidates: Vec<PathBuf> = match explicit {
            Some(path) => vec![path.to_owned()],
            None => env::split_paths(search_path)
                .map(|dir| dir.join("nats-server"))
                .filter(|path| path.is_file())
                .collect(),
        };
        let mut rejected = String::new();
        for path in candidates {
            // The server runs in the bus directory, where a relative path would name another file.
            let is_bare_name = path.components().eq([Component::Normal(path.as_os_str())]);
            // A running mesh can gain hosts at any time.
            let serves_hosts =
                |version: Version| version.0.check(NatsFeature::Hosts).map(|()| version);
            match Version::from_program(&path).and_then(serves_hosts) {
                Ok(version) if is_bare_name => return Ok(Self { path, version }),
                Ok(version) => return Ok(Self { path: absolute(&path).unwrap_or(path), version }),
                Err(reason) => rejected += &format!("\n  {}: {reason}", path.display()),
            }
        }
        Err(ProgramError(rejected))
    }

    /// Runs `nats-server -t` in `dir`. Returns the configuration's digest or the server's error
    /// message.
    pub(super) async fn check(
        &self,
        file: &Path,
        dir: &Path,
        reaper: &Reaper,
    ) -> io::Result<Result<Digest, String>> {
        let mut command = Command::new(&self.path);
        command.args(["-t", "-c"]).arg(file).current_dir(dir);
        let (status, output) = reaper.output(command, CHECK_TIMEOUT).await?;
        let digest = output
            .split_once(" is valid (")
            .and_then(|(_, rest)| rest.split_once(')')?.0.parse().ok());
        match (status, digest) {
            (ExitStatus::Code(0), Some(digest)) => Ok(Ok(digest)),
            (ExitStatus::Signal(_), _) => Err(io::Error::other(format!("terminated by {status}"))),
            _ => Ok(Err(output.trim().trim_start_matches("nats-server: ").to_owned())),
        }
    }
}

/// Receives each line of the server's log, including its newline.
#[derive(Clone)]
pub struct LogSink(Arc<LineHandler>);

type LineHandler = dyn Fn(&[u8]) + Send + Sync;

impl LogSink {
    /// Creates a sink. `handler` runs on a dedicated thread, and blocking it blocks the server.
    pub fn new(handler: impl Fn(&[u8]) + Send + Sync + 'static) -> Self {
        Self(Arc::new(handler))
    }

    pub(super) fn stderr() -> Self {
        Self::new(|line| drop(io::stderr().write_all(line)))
    }
}

impl fmt::Debug for LogSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogSink")
    }
}

/// A running nats-server. Dropping it asks the server to stop and does not wait.
pub(super) struct Server {
    pub(super) process: Process,
    monitor: Monitor,
    log: watch::Receiver<LogState>,
}

#[derive(Default)]
struct LogState {
    /// Distinguishes this server from another process that responds on the monitoring port.
    server_id: Option<String>,
    failed_reloads: u64,
    last_reload_error: String,
}

pub(super) enum ReloadError {
    Rejected(String),
    TimedOut,
    Exited(ExitStatus),
}

impl Server {
    /// Starts the server with `running.conf`.
    ///
    /// A watchdog kills the server if the supervisor dies, because no revocation could reach it any
    /// more. The lock files are passed as the server's stdin and stdout, which it does not use, so it
    /// holds the locks for exactly as long as it lives.
    pub(super) fn spawn(
        program: &Program,
        dir: &BusDir,
        (server_lock, streams_lock): (File, Option<File>),
        monitor: Monitor,
        reaper: &Reaper,
        sink: LogSink,
    ) -> io::Result<Self> {
        let mut command = Command::new(&program.path);
        // No other flags: a reload would discard some of them.
        command.arg("-c").arg(dir.running_file()).current_dir(dir.path()).stderr(Stdio::piped());
        command.stdin(server_lock).stdout(streams_lock.map_or_else(Stdio::null, Stdio::from));
        memory::set_limit(&mut command);
        let mut watchdog = mesh_transport_util::watchdog().spawn()?;
        command.process_group(watchdog.id().cast_signed());
        let (child, process) = reaper.spawn(&mut command, Signal::INT)?;
        let (state, log) = watch::channel(LogState::default());
        if let Some(stderr) = child.stderr {
            let thread = thread::Builder::new().name("nats-server-log".to_owned());
            thread.spawn(move || {
                forward_log(stderr, &sink, &state);
                // The server has exited. This closes the watchdog's input, and reaps it.
                drop(watchdog.wait());
            })?;
        }
        Ok(Self { process, monitor, log })
    }

    /// Waits until the server is ready. If it could not recover a stream, returns its message about
    /// that stream.
    ///
    /// A server with an unrecovered stream counts as ready, because the stream can only be
    /// recreated on a running server. A cluster member is ready without a quorum, because it must
    /// accept a new configuration while the other members are down.
    pub(super) async fn ready(
        &mut self,
        digest: Digest,
        is_member: bool,
    ) -> Result<Option<String>, String> {
        let path = if is_member { "/healthz?js-enabled-only=true" } else { "/healthz" };
        let ready = async {
            loop {
                let unrecovered = match self.monitor.health_at(path).await {
                    Ok(Health::Healthy) => Some(None),
                    Ok(Health::Unrecovered(message)) => Some(Some(message)),
                    Ok(Health::WriteFailed(_) | Health::Unhealthy(_)) | Err(_) => None,
                };
                if let Some(unrecovered) = unrecovered
                    && let Some(varz) = own_varz(&self.monitor, &self.log).await
                {
                    return match varz.config_digest {
                        Some(loaded) if loaded == digest => Ok(unrecovered),
                        loaded => {
                            Err(format!("it loaded configuration {loaded:?}, expected {digest}"))
                        }
                    };
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            ready = timeout(START_TIMEOUT, ready) => {
                ready.unwrap_or_else(|_| Err(format!("not ready after {START_TIMEOUT:?}")))
            }
            status = self.process.wait() => Err(format!("it exited with {status}")),
        }
    }

    /// Sends `SIGHUP` and waits until the server reports a new load with this digest.
    pub(super) async fn reload(
        &mut self,
        digest: Digest,
        limit: Duration,
    ) -> Result<(), ReloadError> {
        let last_load = self.monitor.varz().await.unwrap_or_default().config_load_time;
        let mut log = self.log.clone();
        let failures = log.borrow().failed_reloads;
        self.process.signal(Signal::HUP);
        let is_loaded =
            |varz: Varz| varz.config_digest == Some(digest) && varz.config_load_time != last_load;
        let confirmed = async {
            while !own_varz(&self.monitor, &self.log).await.is_some_and(is_loaded) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            confirmed = timeout(limit, confirmed) => confirmed.map_err(|_| ReloadError::TimedOut),
            Ok(log) = log.wait_for(|log| log.failed_reloads > failures) => {
                Err(ReloadError::Rejected(log.last_reload_error.clone()))
            }
            status = self.process.wait() => Err(ReloadError::Exited(status)),
        }
    }

    pub(super) async fn has_loaded(&self, digest: Digest) -> bool {
        own_varz(&self.monitor, &self.log)
            .await
            .is_some_and(|varz| varz.config_digest == Some(digest))
    }

    /// Stops the server. Returns its exit status and whether it had to be killed.
    pub(super) async fn stop(&mut self) -> (ExitStatus, bool) {
        // A server in lame-duck mode ignores SIGTERM.
        self.process.signal(Signal::INT);
        if let Ok(status) = timeout(STOP_TIMEOUT, self.process.wait()).await {
            return (status, false);
        }
        self.process.signal(Signal::KILL);
        (self.process.wait().await, true)
    }
}

/// Fetches `/varz`. Returns `None` unless its server ID is the one that the supervised server
/// logged, because another process could be listening on the monitoring port.
async fn own_varz(monitor: &Monitor, log: &watch::Receiver<LogState>) -> Option<Varz> {
    monitor
        .varz()
        .await
        .ok()
        .filter(|varz| log.borrow().server_id.as_ref() == Some(&varz.server_id))
}

fn forward_log(stderr: ChildStderr, sink: &LogSink, state: &watch::Sender<LogState>) {
    let mut reader = BufReader::new(stderr);
    let mut line = Vec::new();
    while let Ok(1..) = (&mut reader).take(MAX_LOG_LINE_BYTES).read_until(b'\n', &mut line) {
        let text = String::from_utf8_lossy(&line);
        if let Some(reason) = log_message(RELOAD_FAILED_PREFIX, &text) {
            state.send_modify(|state| {
                state.failed_reloads += 1;
                state.last_reload_error = reason.to_owned();
            });
        } else if let Some(id) = log_message(SERVER_ID_PREFIX, &text) {
            // Keep only the first ID. It is logged before any client connects, so a client cannot
            // have forged it.
            state.send_modify(|state| {
                state.server_id = state.server_id.take().or(Some(id.to_owned()));
            });
        }
        (sink.0)(&line);
        line.clear();
    }
}

/// Returns the text after `prefix` if only a process ID and a timestamp precede it. Text from
/// clients can appear in the log, but not in that position.
fn log_message<'l>(prefix: &str, line: &'l str) -> Option<&'l str> {
    let (header, message) = line.split_once(prefix)?;
    header.chars().all(|c| c.is_ascii_digit() || "[]/:. ".contains(c)).then_some(message.trim())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn fake_server(script: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nats-server");
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        (dir, path)
    }

    #[test]
    fn search_skips_old_servers_but_an_explicit_path_has_no_fallback() {
        let (old_dir, old) = fake_server("echo 'nats-server: v2.9.10'");
        let (new_dir, new) = fake_server("echo 'nats-server: v2.15.1'");
        let search_path = env::join_paths([old_dir.path(), new_dir.path()]).unwrap();
        assert_eq!(Program::find_in(None, &search_path).unwrap().path, new);
        let error = Program::find_in(Some(&old), &search_path).unwrap_err().to_string();
        assert!(error.contains("2.9.10 is too old"), "{error}");
        assert!(Program::find_in(Some(Path::new("/missing/nats-server")), &search_path).is_err());

        let to_root: PathBuf =
            env::current_dir().unwrap().components().skip(1).map(|_| "..").collect();
        let relative = to_root.join(new.strip_prefix("/").unwrap());
        assert!(Program::find(Some(&relative)).unwrap().path.is_absolute());
    }

    #[test]
    #[ignore = "full tier"]
    fn full_tier_version_probe_bounds_output_and_time() {
        for script in ["exec yes 'nats-server: v2.15.1'", "exec sleep 3600"] {
            let (_dir, path) = fake_server(script);
            assert!(Program::find(Some(&path)).is_err(), "{script}");
        }
    }

    #[test]
    fn log_messages_cannot_be_forged_by_clients() {
        let line = format!("[26290] 2026/11/30 19:04:23.419734 {RELOAD_FAILED_PREFIX}bad port\n");
        assert_eq!(log_message(RELOAD_FAILED_PREFIX, &line), Some("bad port"));
        let forged = line.replacen("[ERR]", "[DBG] 127.0.0.1:5 - cid:7 - \"a [ERR]", 1);
        assert_eq!(log_message(RELOAD_FAILED_PREFIX, &forged), None);
    }
}
