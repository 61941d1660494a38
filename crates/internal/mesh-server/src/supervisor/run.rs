//! The supervisor's startup and reload loop.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf, absolute};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use futures_util::future::OptionFuture;
use mesh_core::port::Clock;
use mesh_manifest::ClusterMember;
use rustix::process::Signal;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::lint::{Lint, changes_needing_restart};
use super::process::{ExitStatus, Reaper};
use super::server::{LogSink, Program, ReloadError, Server};
use super::staging::Staging;
use crate::cluster::{AdminListener, read_member};
use crate::conf::{Conf, block};
use crate::dir::{
    BusDir, FileError, Outcome, ReloadReport, SERVER_LOCK, STREAMS_LOCK, SUPERVISOR_LOCK,
    certificate, create_dir, read_file, try_lock, write_private,
};
use crate::monitor::Monitor;
use mesh_secrets::digest::Digest;

/// How long a changed file must stay the same before it is used, in case it is written in place.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// The configuration of a [`Supervisor`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The directory with the composed file.
    pub dir: BusDir,
    /// The server to run.
    pub program: Program,
    /// How often the composed file is read. Changes within one interval share a reload, which
    /// reauthenticates every client. Default: 1 second.
    pub interval: Duration,
    /// How long a reload may take before it is reported as unconfirmed. Default: 60 seconds.
    pub reload_timeout: Duration,
    /// How long requests in flight may continue at shutdown. Streams stop at once. Default: zero.
    pub lame_duck: Duration,
    /// Whether to reap every child of this process, which prevents other code from waiting for its
    /// own children. Default: `true` for PID 1.
    pub reap_orphans: bool,
    /// The destination of the server's log. Default: stderr.
    pub log: LogSink,
}

impl Settings {
    /// Creates the default settings.
    #[must_use]
    pub fn new(dir: BusDir, program: Program) -> Self {
        Self {
            dir,
            program,
            interval: Duration::from_secs(1),
            reload_timeout: Duration::from_secs(60),
            lame_duck: Duration::ZERO,
            reap_orphans: std::process::id() == 1,
            log: LogSink::stderr(),
        }
    }
}

/// An instruction to a running [`Supervisor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Reload even if the file is unchanged.
    Reload,
    /// Stop accepting clients and exit after the last one has left.
    LameDuck,
    /// Stop after the [lame-duck period](Settings::lame_duck). A second command cuts it short.
    Stop,
}

/// A notification from a [`Supervisor`].
#[derive(Debug)]
pub enum Event {
    /// A new report.
    Report(Box<ReloadReport>),
    /// A file in the bus directory could not be written.
    WriteFailed(FileError),
    /// The server no longer accepts clients.
    LameDuck,
}

/// The result of [`Supervisor::run`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shutdown {
    /// The server's exit status.
    pub status: ExitStatus,
    /// Whether the supervisor asked the server to stop.
    pub requested: bool,
    /// Whether the server had to be killed.
    pub killed: bool,
}

/// The error returned by [`Supervisor::start`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A file in the bus directory could not be accessed.
    #[error(transparent)]
    File(#[from] FileError),
    /// There is no composed file, and no valid `running.conf` to fall back on.
    #[error("{}: no composed file", .0.display())]
    Missing(PathBuf),
    /// The composed file is invalid or unsafe, and there is no valid `running.conf` to fall back
    /// on.
    #[error("{0}")]
    Invalid(String),
    /// The composed file could not be validated, and there is no valid `running.conf` to fall back
    /// on.
    #[error("cannot validate the composed file: {0}")]
    Unchecked(String),
    /// Another supervisor holds the directory.
    #[error("{}: another supervisor is running", .0.display())]
    Supervised(PathBuf),
    /// A server, with this process ID if it is known, outlived its supervisor.
    #[error("a server whose supervisor was killed is still running")]
    Orphaned(Option<u32>),
    /// A server with this name already responds on the monitoring address.
    #[error("a nats-server named {0:?} is already running at http://{1}")]
    AddressInUse(String, SocketAddr),
    /// Another supervised server uses the same JetStream directory.
    #[error("{}: in use by another server", .0.display())]
    StoreInUse(PathBuf),
    /// A cluster member's admin address could not be bound.
    #[error("cannot listen on the admin address {0}: {1}")]
    Admin(SocketAddr, std::io::Error),
    /// The server did not become ready.
    #[error("cannot start nats-server: {0}")]
    Server(String),
}

/// A validated configuration.
struct Config {
    /// The content of `running.conf`.
    bytes: Vec<u8>,
    parsed: Conf,
    /// The server's `config_digest` for this configuration.
    digest: Digest,
    monitor: SocketAddr,
    warnings: Vec<String>,
}

/// Why the server is not running with a composed file.
#[derive(Clone)]
struct NotLive {
    outcome: Outcome,
    message: String,
    /// Whether the cause is unrelated to the file's content, so that a retry may succeed.
    transient: bool,
}

impl NotLive {
    fn new(outcome: Outcome, message: String) -> Self {
        Self { outcome, message, transient: false }
    }

    fn transient(error: impl fmt::Display) -> Self {
        Self { outcome: Outcome::Refused, message: error.to_string(), transient: true }
    }

    fn missing(dir: &BusDir) -> Self {
        Self::new(Outcome::Missing, StartError::Missing(dir.composed_file()).to_string())
    }
}

impl Config {
    /// Parses and lints a configuration, then has the server check a private copy of it. Creates
    /// the server's copy of the certificate if `copy_certificate` is set.
    async fn validate(
        bytes: Vec<u8>,
        copy_certificate: bool,
        settings: &Settings,
        reaper: &Reaper,
    ) -> Result<Self, NotLive> {
        let Settings { dir, program, .. } = settings;
        let name = dir.composed_file().display().to_string();
        let located = |message: &dyn fmt::Display| format!("{name}: {message}");
        let invalid = |message| NotLive::new(Outcome::Refused, message);
        let text = str::from_utf8(&bytes).map_err(|error| invalid(located(&error)))?;
        let parsed = Conf::parse(text).map_err(|error| invalid(located(&error)))?;
        let Lint { errors, warnings, monitor } = Lint::check(parsed.root());
        let Some(monitor) = monitor.filter(|_| errors.is_empty()) else {
            let errors: Vec<_> = errors.iter().map(|error| located(error)).collect();
            return Err(invalid(errors.join("\n")));
        };

        if copy_certificate {
            certificate::copy(&parsed, dir).map_err(|error| invalid(located(&error)))?;
        }
        let key_file = configured_path(&parsed, dir, "tls", "key_file");
        let (text, parsed) = certificate::use_copy(text, &parsed, dir).ok_or_else(|| {
            invalid(located(&"write the TLS files as `cert_file: \"…\", key_file: \"…\"`"))
        })?;
        let bytes = text.into_bytes();
        let copy = dir.candidate_file();
        write_private(&copy, &bytes).map_err(NotLive::transient)?;
        let checked = program.check(&copy, dir.path(), reaper).await;
        let _ = fs::remove_file(&copy);
        let digest = checked
            .map_err(|error| NotLive::transient(format!("cannot run `nats-server -t`: {error}")))?
            .map_err(|server_error| {
                invalid(server_error.replace(&copy.display().to_string(), &name))
            })?;
        if digest != parsed.digest() {
            return Err(invalid(located(
                &"nats-server and the supervisor parse this file differently; use only the syntax of composed files",
            )));
        }

        let warnings = warnings.iter().map(|warning| located(warning)).collect();
        let mut config = Self { bytes, parsed, digest, monitor, warnings };
        for (path, bit, message) in [
            (Some(dir.composed_file()), 0o004, "world-readable; run chmod o-r"),
            (key_file, 0o004, "world-readable TLS key; run chmod o-r"),
            (Some(dir.path().to_owned()), 0o002, "world-writable; run chmod o-w"),
        ] {
            let exposed =
                path.filter(|path| fs::metadata(path).is_ok_and(|file| file.mode() & bit != 0));
            config.warnings.extend(exposed.map(|path| format!("{}: {message}", path.display())));
        }
        Ok(config)
    }

    /// Returns the configuration to start with: the composed file if it is valid, or else
    /// `running.conf`, so that a bad composed file does not prevent a restart.
    async fn initial(
        composed: Option<Vec<u8>>,
        settings: &Settings,
        reaper: &Reaper,
    ) -> Result<(Self, Option<NotLive>), StartError> {
        let copy = settings.dir.certificate_file();
        let is_first = !copy.exists();
        let validate = async |bytes| {
            let result = Self::validate(bytes, is_first, settings, reaper).await;
            if is_first && result.is_err() {
                // An unusable certificate must not outlast its correction.
                let _ = fs::remove_file(&copy);
            }
            result
        };
        let failure = match composed {
            None => NotLive::missing(&settings.dir),
            Some(bytes) => match validate(bytes).await {
                Ok(config) => return Ok((config, None)),
                Err(failure) => failure,
            },
        };
        if let Ok(Some(bytes)) = read_file(&settings.dir.running_file())
            && let Ok(fallback) = validate(bytes).await
        {
            return Ok((fallback, Some(failure)));
        }
        Err(match failure.outcome {
            Outcome::Missing => StartError::Missing(settings.dir.composed_file()),
            _ if failure.transient => StartError::Unchecked(failure.message),
            _ => StartError::Invalid(failure.message),
        })
    }
}

fn configured_path(conf: &Conf, dir: &BusDir, section: &str, key: &str) -> Option<PathBuf> {
    Some(dir.path().join(block(conf.root(), section)?.get(key)?.value.as_str()?))
}

/// The result of reading the composed file.
type Content = Result<Option<Vec<u8>>, String>;

/// Binds the admin address of a cluster member. Returns `None` for a single server.
async fn bind_admin_endpoint(dir: &BusDir) -> Result<Option<AdminListener>, StartError> {
    let Some(member) = read_member(dir)? else { return Ok(None) };
    let address = ClusterMember::bind_address(&member.admin);
    let listener =
        TcpListener::bind(address).await.map_err(|error| StartError::Admin(address, error))?;
    Ok(Some(AdminListener::new(listener, dir, &member)?))
}

/// A supervised nats-server. Dropping it asks the server to stop and does not wait.
pub struct Supervisor<'a> {
    settings: Settings,
    clock: Arc<dyn Clock>,
    on_event: Box<dyn FnMut(Event) + Send + 'a>,
    lock: Option<File>,
    /// The device and inode of the locked directory.
    dir_id: Option<(u64, u64)>,
    server: Server,
    reaper: Reaper,
    is_member: bool,
    /// The task of a cluster member's admin endpoint.
    admin: JoinSet<()>,
    staging: Option<Staging>,
    running: Config,
    /// The last content of `active.pem`.
    certificate: Vec<u8>,
    /// Whether the server has confirmed `running` and `certificate`.
    confirmed: bool,
    last_read: Content,
    /// Whether `last_read` failed for a transient reason and must be tried again.
    retry: bool,
    report: ReloadReport,
}

impl<'a> Supervisor<'a> {
    /// Starts the server and waits until it is ready. If the composed file is invalid or missing,
    /// it uses the last valid one.
    ///
    /// # Errors
    /// [`StartError`]. No server is left running.
    pub async fn start(
        mut settings: Settings,
        clock: Arc<dyn Clock>,
        on_event: impl FnMut(Event) + Send + 'a,
    ) -> Result<Self, StartError> {
        let dir = BusDir::new(
            absolute(settings.dir.path()).map_err(FileError::with_path(settings.dir.path()))?,
        );
        settings.dir = dir.clone();
        if !dir.path().is_dir() {
            return Err(StartError::Missing(dir.composed_file()));
        }
        let lock = try_lock(&dir.path().join(SUPERVISOR_LOCK))?
            .ok_or_else(|| StartError::Supervised(dir.path().to_owned()))?;
        let dir_id = file_id(dir.path());
        dir.remove_stale_files();
        let failed = |error: std::io::Error| StartError::Server(error.to_string());
        let reaper = Reaper::start(settings.reap_orphans).map_err(failed)?;
        let composed = dir.read()?;
        let (mut running, failure) = Config::initial(composed.clone(), &settings, &reaper).await?;

        // Two servers would corrupt a shared JetStream directory. The lock files detect another
        // server even if it listens on different ports.
        let last_pid = dir.report().ok().flatten().and_then(|report| report.pid);
        let server_lock =
            try_lock(&dir.path().join(SERVER_LOCK))?.ok_or(StartError::Orphaned(last_pid))?;
        let monitor = Monitor::new(running.monitor);
        if let Ok(varz) = monitor.varz().await {
            return Err(StartError::AddressInUse(varz.server_name, running.monitor));
        }
        let mut streams_lock = None;
        let store = configured_path(&running.parsed, &dir, "jetstream", "store_dir");
        if let Some(store) = store.clone() {
            match create_dir(&store).and_then(|()| try_lock(&store.join(STREAMS_LOCK))) {
                Ok(lock) => streams_lock = Some(lock.ok_or(StartError::StoreInUse(store))?),
                Err(error) => running.warnings.push(format!("cannot lock the store: {error}")),
            }
        }

        let listener = bind_admin_endpoint(&dir).await?;
        let staging = store.and_then(|store| Staging::prepare(&store, settings.program.version));
        // A cluster gets no batches.
        let staging = staging.filter(|_| listener.is_none());
        write_private(&dir.running_file(), &running.bytes)?;
        let certificate = read_file(&dir.certificate_file())?.unwrap_or_default();
        let locks = (server_lock, streams_lock);
        let log = settings.log.clone();
        let mut server =
            Server::spawn(&settings.program, &dir, locks, monitor, &reaper, log).map_err(failed)?;
        let ready = server.ready(running.digest, listener.is_some()).await;
        if let Some(unrecovered) = ready.map_err(StartError::Server)? {
            let hint = "save its directory if it held data, then run `mesh apply`";
            running.warnings.push(format!("{unrecovered}: {hint}"));
        }
        let mut supervisor = Self {
            report: ReloadReport::new(clock.now(), Outcome::Live, None),
            retry: failure.as_ref().is_some_and(|failure| failure.transient),
            last_read: Ok(composed),
            on_event: Box::new(on_event),
            lock: Some(lock),
            confirmed: true,
            is_member: listener.is_some(),
            admin: JoinSet::new(),
            staging,
            settings,
            clock,
            dir_id,
            server,
            reaper,
            running,
            certificate,
        };
        supervisor.publish(failure);
        // Only now, so that the endpoint never returns the report of an earlier process.
        supervisor.admin.extend(listener.map(AdminListener::serve));
        Ok(supervisor)
    }

    /// Applies each new composed file until the server exits or [`Command::Stop`] arrives. Closing
    /// the channel also stops the server.
    pub async fn run(mut self, commands: mpsc::Receiver<Command>) -> Shutdown {
        let staging = OptionFuture::from(self.staging.take().map(Staging::maintain));
        tokio::select! {
            Some(never) = staging => never,
            shutdown = self.supervise(commands) => shutdown,
        }
    }

    async fn supervise(mut self, mut commands: mpsc::Receiver<Command>) -> Shutdown {
        let mut force = false;
        let mut next_poll = Instant::now();
        loop {
            let command = tokio::select! {
                status = self.server.process.wait() => {
                    self.publish(Some(exited(status)));
                    return Shutdown { status, requested: false, killed: false };
                }
                command = commands.recv() => Some(command.unwrap_or(Command::Stop)),
                () = sleep_until(next_poll) => {
                    next_poll = Instant::now() + self.settings.interval;
                    self.poll_or_stop(mem::take(&mut force), &mut commands).await
                }
            };
            match command {
                None => {}
                Some(Command::Reload) => force = true,
                Some(Command::LameDuck) => self.enter_lame_duck(),
                Some(Command::Stop) => return self.stop(commands).await,
            }
        }
    }

    /// Polls the composed file while listening for commands. A stop command cancels a reload in
    /// progress and is returned at once. Any other command is returned once the poll has finished.
    async fn poll_or_stop(
        &mut self,
        force: bool,
        commands: &mut mpsc::Receiver<Command>,
    ) -> Option<Command> {
        let mut poll = pin!(self.poll(force));
        let mut deferred = None;
        loop {
            tokio::select! {
                () = &mut poll => return deferred,
                command = commands.recv() => match command {
                    None | Some(Command::Stop) => return Some(Command::Stop),
                    command => deferred = command,
                },
            }
        }
    }

    async fn poll(&mut self, force: bool) {
        self.relock_if_replaced();
        let mut content = self.read();
        if content != self.last_read {
            content = self.settle(content).await;
        }
        let force = self.certificate_changed() || force;
        let unchanged = content == self.last_read && !force;
        if unchanged && !self.retry {
            // A busy server may confirm a reload after the timeout.
            if self.report.outcome == Outcome::Unconfirmed
                && self.server.has_loaded(self.running.digest).await
            {
                self.confirmed = true;
                self.publish(None);
            }
            return;
        }
        self.last_read = content.clone();
        let failure = match content {
            Ok(Some(bytes)) => self.apply(bytes, force).await.err(),
            Ok(None) => Some(NotLive::missing(&self.settings.dir)),
            Err(error) => Some(NotLive::new(Outcome::Refused, error)),
        };
        self.retry = failure.as_ref().is_some_and(|failure| failure.transient);
        let is_repeat = unchanged
            && failure.as_ref().map(|failure| &failure.message) == self.report.error.as_ref();
        if !is_repeat {
            self.publish(failure);
        }
    }

    /// Returns whether `active.pem` was replaced, or was missing and has been restored.
    fn certificate_changed(&mut self) -> bool {
        let path = self.settings.dir.certificate_file();
        match read_file(&path) {
            Ok(Some(pem)) if pem != self.certificate => {
                (self.certificate, self.confirmed) = (pem, false);
                true
            }
            Ok(None) => write_private(&path, &self.certificate).is_ok(),
            _ => false,
        }
    }

    fn read(&self) -> Content {
        self.settings.dir.read().map_err(|error| error.to_string())
    }

    /// Rereads the file until it stops changing, for at most one interval.
    async fn settle(&mut self, mut content: Content) -> Content {
        let deadline = Instant::now() + self.settings.interval;
        loop {
            sleep(SETTLE_TIME.min(self.settings.interval / 4)).await;
            let previous = mem::replace(&mut content, self.read());
            if content == previous || Instant::now() >= deadline {
                return content;
            }
        }
    }

    /// Validates a file and reloads the server with it.
    async fn apply(&mut self, bytes: Vec<u8>, force: bool) -> Result<(), NotLive> {
        let may_skip = self.confirmed && !force;
        let next = Config::validate(bytes, false, &self.settings, &self.reaper).await?;
        let running_file = self.settings.dir.running_file();
        let name = self.settings.dir.composed_file();
        let needs_restart = |changes: &str| {
            NotLive::new(
                Outcome::NeedsRestart,
                format!("{}: needs a restart: {changes}", name.display()),
            )
        };
        let changes = changes_needing_restart(self.running.parsed.root(), next.parsed.root());
        if !changes.is_empty() {
            return Err(needs_restart(&changes.join(", ")));
        }
        write_private(&running_file, &next.bytes).map_err(NotLive::transient)?;
        let timeout = self.settings.reload_timeout;
        // If only comments differ, the server would load the same configuration.
        let result = if may_skip && next.digest == self.running.digest {
            Ok(())
        } else {
            self.server.reload(next.digest, timeout).await
        };
        match result {
            Ok(()) => {
                (self.running, self.confirmed) = (next, true);
                Ok(())
            }
            Err(ReloadError::TimedOut) => {
                (self.running, self.confirmed) = (next, false);
                Err(NotLive::new(
                    Outcome::Unconfirmed,
                    format!("the reload was not confirmed within {timeout:?}"),
                ))
            }
            Err(ReloadError::Exited(status)) => Err(exited(status)),
            Err(ReloadError::Rejected(reason)) => {
                let reason = reason
                    .replace(&running_file.display().to_string(), &name.display().to_string());
                Err(match write_private(&running_file, &self.running.bytes) {
                    Err(error) => NotLive::new(Outcome::Refused, format!("{reason}; {error}")),
                    Ok(()) if reason.starts_with("config reload not supported") => {
                        needs_restart(&reason)
                    }
                    Ok(()) => NotLive::new(Outcome::Refused, reason),
                })
            }
        }
    }

    /// Takes the lock again and restores the supervisor's files if the directory was replaced.
    fn relock_if_replaced(&mut self) {
        let dir = &self.settings.dir;
        let id = file_id(dir.path());
        if id.is_none() || (id == self.dir_id && self.lock.is_some()) {
            return;
        }
        (self.lock, self.dir_id) = (try_lock(&dir.path().join(SUPERVISOR_LOCK)).ok().flatten(), id);
        let restore = || {
            write_private(&dir.running_file(), &self.running.bytes)
                .and_then(|()| dir.write_report(&self.report))
        };
        if self.lock.is_some()
            && let Err(error) = restore()
        {
            (self.on_event)(Event::WriteFailed(error));
        }
    }

    fn enter_lame_duck(&mut self) {
        self.server.process.signal(Signal::USR2);
        (self.on_event)(Event::LameDuck);
    }

    async fn stop(mut self, mut commands: mpsc::Receiver<Command>) -> Shutdown {
        if !self.settings.lame_duck.is_zero() {
            self.enter_lame_duck();
            let stopped_again =
                async { while !matches!(commands.recv().await, None | Some(Command::Stop)) {} };
            tokio::select! {
                _ = self.server.process.wait() => {}
                () = sleep(self.settings.lame_duck) => {}
                () = stopped_again => {}
            }
        }
        let (status, killed) = self.server.stop().await;
        self.publish(Some(exited(status)));
        Shutdown { status, requested: true, killed }
    }

    /// Writes and emits the report for `last_read`.
    fn publish(&mut self, failure: Option<NotLive>) {
        let outcome = failure.as_ref().map_or(Outcome::Live, |failure| failure.outcome);
        // A report names the file only once its outcome is final, because `wait` then returns.
        let file = match &self.last_read {
            Ok(Some(bytes)) if !self.retry => Some(Digest::compute(bytes)),
            _ => None,
        };
        let mut report = ReloadReport::new(self.clock.now(), outcome, file);
        if outcome != Outcome::Ended {
            report.digest = Some(self.running.digest);
            report.running = Some(Digest::compute(&self.running.bytes));
            report.pid = Some(self.server.process.pid());
            report.monitor = Some(self.running.monitor);
        }
        report.certificate = self.is_member.then(|| Digest::compute(&self.certificate));
        report.version = Some(self.settings.program.version.to_string());
        report.error = failure.map(|failure| failure.message);
        report.warnings.clone_from(&self.running.warnings);
        if let Err(error) = self.settings.dir.write_report(&report) {
            (self.on_event)(Event::WriteFailed(error));
        }
        (self.on_event)(Event::Report(Box::new(report.clone())));
        self.report = report;
    }
}

impl fmt::Debug for Supervisor<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("report", &self.report).finish_non_exhaustive()
    }
}

fn exited(status: ExitStatus) -> NotLive {
    NotLive::new(Outcome::Ended, format!("nats-server exited with {status}"))
}

fn file_id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}
