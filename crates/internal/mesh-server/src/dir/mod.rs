//! The directory that the composer and the supervisor share.

pub(crate) mod certificate;
mod remove_users;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use mesh_core::name::UserName;
use mesh_core::text::Printable;
use mesh_core::time::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use self::remove_users::login_in;
use self::remove_users::remove_users;
use crate::conf::Conf;
use crate::monitor::Monitor;
use mesh_secrets::atomic_write::{self, Symlinks};
use mesh_secrets::digest::Digest;

/// The size limit for files in the directory. For comparison, the configuration of a mesh with
/// 10,000 modules takes about 10 MB.
const MAX_FILE_BYTES: u64 = 256 * 1024 * 1024;
/// Locked by the supervisor for its lifetime.
pub(crate) const SUPERVISOR_LOCK: &str = ".supervisor.lock";
/// Locked by the server for its lifetime.
pub(crate) const SERVER_LOCK: &str = ".server.lock";
/// Locked by the server for its lifetime, in its JetStream directory.
pub(crate) const STREAMS_LOCK: &str = ".streams.lock";

/// A file that could not be read, parsed or written.
#[derive(Debug, thiserror::Error)]
#[error("{}: {}", path.display(), Printable(&source.to_string()))]
#[non_exhaustive]
pub struct FileError {
    /// The file or directory.
    pub path: PathBuf,
    /// The cause. Invalid content has the kind [`io::ErrorKind::InvalidData`].
    pub source: io::Error,
}

impl FileError {
    pub(crate) fn with_path(path: &Path) -> impl Fn(io::Error) -> Self {
        |source| Self { path: path.to_owned(), source }
    }

    pub(crate) fn invalid(path: &Path, reason: impl fmt::Display) -> Self {
        Self::with_path(path)(io::Error::new(io::ErrorKind::InvalidData, reason.to_string()))
    }
}

/// The content of `reload.json`, written at startup, for each new file, and at shutdown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReloadReport {
    /// Always `mesh.bus.reload/1`. Keys may be added within a version.
    pub schema: String,
    /// When the report was written.
    pub at: Timestamp,
    /// The outcome for the most recent composed file.
    pub outcome: Outcome,
    /// The digest of that file's bytes, or `None` if it is missing or unreadable.
    pub file: Option<Digest>,
    /// On a cluster member, the digest of the `active.pem` that was processed with that file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Digest>,
    /// The running server's `config_digest`.
    pub digest: Option<Digest>,
    /// The digest of the bytes of `running.conf`.
    pub running: Option<Digest>,
    /// The running server's process ID.
    pub pid: Option<u32>,
    /// The version of nats-server.
    pub version: Option<String>,
    /// The running server's monitoring address.
    pub monitor: Option<SocketAddr>,
    /// Why the server is not running with the composed file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Problems that do not prevent a reload.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl ReloadReport {
    /// Creates a report without server details.
    #[must_use]
    pub fn new(at: Timestamp, outcome: Outcome, file: Option<Digest>) -> Self {
        Self {
            schema: "mesh.bus.reload/1".to_owned(),
            at,
            outcome,
            file,
            certificate: None,
            digest: None,
            running: None,
            pid: None,
            version: None,
            monitor: None,
            error: None,
            warnings: Vec::new(),
        }
    }
}

/// The outcome for a composed file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The server has confirmed that it runs with the file.
    Live,
    /// The file is invalid or unsafe. The server keeps the previous one.
    Refused,
    /// The file changes a setting that needs a restart. The server keeps the previous one.
    NeedsRestart,
    /// There is no file. The server keeps the previous one.
    Missing,
    /// The server was given the file but did not confirm it in time.
    Unconfirmed,
    /// The server has exited.
    Ended,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The result of [`BusDir::wait`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReloadStatus {
    /// The supervisor has processed the file.
    Reported(Box<ReloadReport>),
    /// The file was replaced before the supervisor reported on it.
    Replaced,
    /// Neither a supervisor nor a server is running.
    Unsupervised,
    /// The supervisor was killed, and the server with this process ID keeps its old configuration.
    Orphaned(Option<u32>),
    /// The supervisor did not report in time.
    TimedOut,
}

/// The result of [`BusDir::remove_users`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removal {
    /// The digest of the resulting composed file, if there is one.
    pub file: Option<Digest>,
    /// The users that were found in, and removed from, the composed file or `running.conf`.
    pub removed: BTreeSet<UserName>,
    /// Whether the composed file was replaced by the running configuration, because the supervisor
    /// could not apply it.
    pub reverted: bool,
}

/// The directory that holds a bus's configuration, reload report and locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BusDir(PathBuf);

impl BusDir {
    /// Refers to a directory, which need not exist yet.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of the composed configuration, `nats-server.conf`.
    #[must_use]
    pub fn composed_file(&self) -> PathBuf {
        self.0.join("nats-server.conf")
    }

    /// Returns the path of the last validated configuration, `running.conf`. It is also the
    /// fallback for a server that starts while the composed file is invalid or missing.
    #[must_use]
    pub fn running_file(&self) -> PathBuf {
        self.0.join("running.conf")
    }

    /// Returns the path of `active.pem`, the certificate and key that the server uses.
    ///
    /// The first start copies them from the configured files, and later changes to those have no
    /// effect. Replacing this file reloads the server.
    #[must_use]
    pub fn certificate_file(&self) -> PathBuf {
        self.0.join("active.pem")
    }

    /// Returns the path of the report, `reload.json`.
    #[must_use]
    pub fn report_file(&self) -> PathBuf {
        self.0.join("reload.json")
    }

    pub(crate) fn candidate_file(&self) -> PathBuf {
        self.0.join(".candidate.conf")
    }

    /// Atomically writes the composed file and returns whether it changed.
    ///
    /// If the directory is missing, it is created with mode 700. The file gets mode 600, but stays
    /// group-readable if the previous file was.
    ///
    /// # Errors
    /// Fails if the file cannot be written, which leaves the previous one in place.
    pub fn write(&self, text: &str) -> Result<bool, FileError> {
        if self.read().is_ok_and(|old| old.as_deref() == Some(text.as_bytes())) {
            return Ok(false);
        }
        create_dir(&self.0)?;
        self.remove_stale_files();
        write_config(&self.composed_file(), text).map(|()| true)
    }

    /// Reads the composed file, if it exists.
    ///
    /// # Errors
    /// Fails if it is unreadable, too large, or not a regular file.
    pub fn read(&self) -> Result<Option<Vec<u8>>, FileError> {
        read_file(&self.composed_file())
    }

    /// Reads the latest report, if there is one.
    ///
    /// # Errors
    /// Fails if it is unreadable or invalid.
    pub fn report(&self) -> Result<Option<ReloadReport>, FileError> {
        read_json(&self.report_file())
    }

    /// Writes the report with mode 644.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_report(&self, report: &ReloadReport) -> Result<(), FileError> {
        let path = self.report_file();
        let write = |json: String| atomic_write::write(&path, (json + "\n").as_bytes(), 0o644);
        serde_json::to_string(report)
            .map_err(io::Error::other)
            .and_then(write)
            .map_err(FileError::with_path(&path))
    }

    /// Blocks for up to `timeout` until the supervisor reports on the file with this digest.
    ///
    /// # Errors
    /// Fails if the report, the composed file or a lock file cannot be read.
    pub fn wait(&self, file: Digest, timeout: Duration) -> Result<ReloadStatus, FileError> {
        let started = Instant::now();
        while self.is_supervised()? {
            if let Some(report) = self.report()?.filter(|report| report.file == Some(file)) {
                return Ok(ReloadStatus::Reported(Box::new(report)));
            }
            if self.read()?.map(Digest::compute) != Some(file) {
                return Ok(ReloadStatus::Replaced);
            }
            if started.elapsed() >= timeout {
                return Ok(ReloadStatus::TimedOut);
            }
            thread::sleep(Duration::from_millis(20));
        }
        let report = self.report().ok().flatten();
        let pid = report.as_ref().and_then(|report| report.pid);
        Ok(match report.filter(server_still_runs) {
            Some(report) if report.file == Some(file) && report.outcome == Outcome::Live => {
                ReloadStatus::Reported(Box::new(report))
            }
            // The server's lock file is checked too, to detect a server that is alive but does not
            // respond or has no report.
            None if !self.has_server()? => ReloadStatus::Unsupervised,
            _ => ReloadStatus::Orphaned(pid),
        })
    }

    /// Returns whether a supervisor holds this directory.
    ///
    /// # Errors
    /// Fails if the lock file cannot be opened.
    pub fn is_supervised(&self) -> Result<bool, FileError> {
        is_locked(&self.0.join(SUPERVISOR_LOCK))
    }

    /// Returns the client address of the supervised server, which may differ from that of the
    /// composed file until its next start. Returns `None` if no supervisor is running.
    #[must_use]
    pub fn listen_address(&self) -> Option<SocketAddr> {
        self.is_supervised().ok().filter(|is_supervised| *is_supervised)?;
        let running = read_file(&self.running_file()).ok()??;
        let conf = Conf::parse(str::from_utf8(&running).ok()?).ok()?;
        conf.root().get("listen")?.value.as_str()?.parse().ok()
    }

    /// Returns whether a server started from this directory is alive, even without its supervisor.
    ///
    /// # Errors
    /// Fails if the lock file cannot be opened.
    pub fn has_server(&self) -> Result<bool, FileError> {
        is_locked(&self.0.join(SERVER_LOCK))
    }

    /// Removes users from the composed file and from [`running.conf`](Self::remove_from_fallback),
    /// and changes nothing else. It does not read the mesh files, so errors in them cannot block a
    /// revocation.
    ///
    /// If the composed file cannot take effect, it is replaced by the running configuration
    /// without these users.
    ///
    /// # Errors
    /// Fails, leaving the file unchanged, if it is not in the composer's format.
    pub fn remove_users(&self, users: &BTreeSet<UserName>) -> Result<Removal, FileError> {
        let removal = self.remove_from_composed(users);
        // Runs even if editing the composed file failed, because the next server would then start
        // with `running.conf`.
        let from_fallback = self.remove_from_fallback(users);
        let mut removal = removal?;
        removal.removed.extend(from_fallback?);
        Ok(removal)
    }

    fn remove_from_composed(&self, users: &BTreeSet<UserName>) -> Result<Removal, FileError> {
        let composed = self.read()?;
        let report = self.report().ok().flatten().filter(|report| {
            matches!(report.outcome, Outcome::Refused | Outcome::NeedsRestart | Outcome::Missing)
                && report.file == composed.as_ref().map(Digest::compute)
        });
        let running = report.and_then(|report| {
            read_file(&self.running_file())
                .ok()?
                .filter(|bytes| Some(Digest::compute(bytes)) == report.running)
        });
        let reverted = running.is_some();
        let Some(bytes) = running.or(composed) else { return Ok(Removal::default()) };
        let (text, removed) = remove_users(&bytes, users)
            .map_err(|reason| FileError::invalid(&self.composed_file(), reason))?;
        self.write(&text)?;
        Ok(Removal { file: Some(Digest::compute(&text)), removed, reverted })
    }

    /// Removes users from `running.conf` if no supervisor is running, and returns those it found. If
    /// the file cannot do without them, as without the controller, it is deleted instead.
    ///
    /// Call it after writing the composed file, so that a supervisor that starts in the meantime
    /// loads a configuration without these users.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn remove_from_fallback(
        &self,
        users: &BTreeSet<UserName>,
    ) -> Result<BTreeSet<UserName>, FileError> {
        let path = self.running_file();
        let Some(bytes) = self.idle_fallback()?.filter(|_| !users.is_empty()) else {
            return Ok(BTreeSet::new());
        };
        let Ok((text, removed)) = remove_users(&bytes, users) else {
            fs::remove_file(&path).map_err(FileError::with_path(&path))?;
            return Ok(BTreeSet::new());
        };
        if !removed.is_empty() {
            write_private(&path, text.as_bytes())?;
        }
        Ok(removed)
    }

    /// Checks that [`write`](Self::write) and [`remove_from_fallback`](Self::remove_from_fallback)
    /// can succeed.
    ///
    /// # Errors
    /// The errors of those methods.
    pub fn check_writable(&self) -> Result<(), FileError> {
        if self.0.exists() {
            atomic_write::check_writable(&self.0).map_err(FileError::with_path(&self.0))?;
        }
        self.idle_fallback().map(drop)
    }

    /// Reads `running.conf`, unless a supervisor is running and replaces it at the next reload.
    fn idle_fallback(&self) -> Result<Option<Vec<u8>>, FileError> {
        if self.is_supervised()? { Ok(None) } else { read_file(&self.running_file()) }
    }

    pub(crate) fn remove_stale_files(&self) {
        let files = [
            self.composed_file(),
            self.report_file(),
            self.running_file(),
            self.candidate_file(),
            self.certificate_file(),
        ];
        atomic_write::remove_stale(&self.0, |name| files.iter().any(|file| file.ends_with(name)));
    }
}

/// Blocks while checking whether the server in a report still responds with the same digest.
fn server_still_runs(report: &ReloadReport) -> bool {
    let Some((address, digest)) = report.monitor.zip(report.digest) else { return false };
    let request = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(Monitor::new(address).with_timeout(Duration::from_secs(2)).varz()).ok()
    };
    // The calling thread may already be inside a runtime.
    let varz = thread::Builder::new().spawn(request).map(thread::JoinHandle::join);
    matches!(varz, Ok(Ok(Some(varz))) if varz.config_digest == Some(digest))
}

fn is_locked(path: &Path) -> Result<bool, FileError> {
    let file = match atomic_write::open(path, File::options().read(true), Symlinks::Reject) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        file => file.map_err(FileError::with_path(path))?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(FileError::with_path(path)(error)),
    }
}

/// Creates and locks a file. Returns `None` if another process holds the lock.
pub(crate) fn try_lock(path: &Path) -> Result<Option<File>, FileError> {
    let file =
        atomic_write::open(path, File::options().create(true).append(true), Symlinks::Reject);
    let file = file.map_err(FileError::with_path(path))?;
    // `is_locked` holds the lock briefly, so retry.
    for _ in 0..10 {
        match file.try_lock() {
            Ok(()) => return Ok(Some(file)),
            Err(TryLockError::WouldBlock) => thread::sleep(Duration::from_millis(5)),
            Err(TryLockError::Error(error)) => return Err(FileError::with_path(path)(error)),
        }
    }
    Ok(None)
}

pub(crate) fn create_dir(path: &Path) -> Result<(), FileError> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(FileError::with_path(path))
}

pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    atomic_write::write(path, bytes, 0o600).map_err(FileError::with_path(path))
}

/// Writes a file with mode 600, keeping existing group read access.
pub(crate) fn write_config(path: &Path, text: &str) -> Result<(), FileError> {
    let mode = fs::metadata(path).map_or(0, |metadata| metadata.mode() & 0o040) | 0o600;
    atomic_write::write(path, text.as_bytes(), mode).map_err(FileError::with_path(path))
}

/// Reads a regular file, if it exists.
pub(crate) fn read_file(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    let file = match atomic_write::open(path, File::options().read(true), Symlinks::Follow) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(FileError::with_path(path))?,
    };
    if !file.metadata().map_err(FileError::with_path(path))?.is_file() {
        return Err(FileError::invalid(path, "not a regular file"));
    }
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(FileError::with_path(path))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(FileError::invalid(path, format!("larger than {MAX_FILE_BYTES} bytes")));
    }
    Ok(Some(bytes))
}

/// Reads a regular file that must exist.
pub(crate) fn read_required(path: &Path) -> Result<Vec<u8>, FileError> {
    read_file(path)?.ok_or_else(|| FileError::with_path(path)(io::ErrorKind::NotFound.into()))
}

pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, FileError> {
    let parse = |bytes: Vec<u8>| {
        serde_json::from_slice(&bytes).map_err(|error| FileError::invalid(path, error))
    };
    read_file(path)?.map(parse).transpose()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const TEXT: &str = "a: 1\n";

    fn bus() -> (tempfile::TempDir, BusDir, ReloadReport) {
        let temp = tempfile::tempdir().unwrap();
        let bus = BusDir::new(temp.path().join("bus"));
        assert!(bus.write(TEXT).unwrap());
        (
            temp,
            bus,
            ReloadReport::new(Timestamp::UNIX_EPOCH, Outcome::Live, Some(Digest::compute(TEXT))),
        )
    }

    #[test]
    fn write_is_private_idempotent_and_keeps_group_read_access() {
        let (_temp, bus, _) = bus();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        assert_eq!((mode(bus.path()), mode(&bus.composed_file())), (0o700, 0o600));
        assert!(!bus.write(TEXT).unwrap());
        fs::set_permissions(bus.composed_file(), fs::Permissions::from_mode(0o644)).unwrap();
        assert!(bus.write("a: 2\n").unwrap());
        assert_eq!(
            (mode(&bus.composed_file()), fs::read_dir(bus.path()).unwrap().count()),
            (0o640, 1)
        );
    }

    #[test]
    fn report_format_is_stable_and_errors_escape_its_content() {
        let (_temp, bus, report) = bus();
        bus.write_report(&ReloadReport { outcome: Outcome::NeedsRestart, ..report }).unwrap();
        let json = fs::read_to_string(bus.report_file()).unwrap();
        assert!(
            json.contains(r#""at":"1970-01-01T00:00:00.000Z","outcome":"needs-restart""#),
            "{json}"
        );
        fs::write(bus.report_file(), json.replace("needs-restart", r"\u001b[2J")).unwrap();
        let error = bus.report().unwrap_err().to_string();
        assert!(error.contains("reload.json") && !error.contains(char::is_control), "{error}");
    }

    #[test]
    fn wait_distinguishes_reports_timeouts_and_replacement() {
        let (_temp, bus, report) = bus();
        let wait = |text| bus.wait(Digest::compute(text), Duration::ZERO).unwrap();
        assert_eq!(wait(TEXT), ReloadStatus::Unsupervised);
        let _lock = try_lock(&bus.path().join(SUPERVISOR_LOCK)).unwrap();
        assert_eq!(wait(TEXT), ReloadStatus::TimedOut);
        bus.write_report(&report).unwrap();
        assert_eq!(wait(TEXT), ReloadStatus::Reported(Box::new(report)));
        assert_eq!(wait("other"), ReloadStatus::Replaced);
    }

    #[test]
    fn wait_detects_an_orphaned_server_by_its_digest() {
        let (_temp, bus, report) = bus();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let monitor = listener.local_addr().ok();
        let digest = Some(Digest::compute("running"));
        bus.write_report(&ReloadReport { monitor, digest, pid: Some(7), ..report }).unwrap();
        thread::spawn(move || {
            for digest in ["running", "another server"].map(Digest::compute) {
                let (mut client, _) = listener.accept().unwrap();
                let _ = client.read(&mut [0; 4096]).unwrap();
                write!(client, "HTTP/1.0 200 OK\r\n\r\n{{\"config_digest\": \"{digest}\"}}")
                    .unwrap();
            }
        });
        let wait = || bus.wait(Digest::compute("new"), Duration::ZERO).unwrap();
        assert_eq!([wait(), wait()], [ReloadStatus::Orphaned(Some(7)), ReloadStatus::Unsupervised]);
    }

    #[test]
    fn fifo_is_rejected_without_blocking() {
        let (_temp, bus, _) = bus();
        fs::remove_file(bus.composed_file()).unwrap();
        let mkfifo = std::process::Command::new("mkfifo").arg(bus.composed_file()).status();
        assert!(mkfifo.unwrap().success());
        assert!(bus.read().unwrap_err().to_string().contains("not a regular file"));
        assert!(bus.write(TEXT).unwrap());
    }

    #[test]
    fn lock_does_not_follow_a_symlink() {
        let (temp, bus, _) = bus();
        let lock = bus.path().join(SUPERVISOR_LOCK);
        let target = temp.path().join("target");
        std::os::unix::fs::symlink(&target, &lock).unwrap();
        assert!(try_lock(&lock).is_err() && bus.is_supervised().is_err() && !target.exists());
    }
}
