//! A mesh's directory: its files, and the layout of its state.

pub(crate) mod files;
mod modes;
pub(crate) mod releases;

use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mesh_core::credential::Secret;
use mesh_core::port::Clock as _;
use mesh_core::time::Timestamp;
use mesh_cutover::{FileJournal, Phase};
pub use mesh_manifest::BrokerKind;
use mesh_secrets::format::Format;
use mesh_secrets::{Overwrite, prepare_dir, write_private};
use mesh_server::dir::BusDir;
use mesh_transport_util::SystemClock;

use self::files::{MeshFiles, Sources, find_mesh_file, read_text};
use crate::error::{Error, ErrorKind, Result};
use crate::event::Event;

/// The format of the state directory.
pub(crate) const FORMAT: Format = Format(2);
pub(crate) const AUDIT_LOG: &str = "audit.jsonl";
/// The controller's database, in its directory.
pub(crate) const DATABASE: &str = "state.db";
/// The file in the state directory that exists from a restore until it has been applied. It holds a
/// random ID until an adopted server has loaded the restored accounts.
pub(crate) const RESTORED: &str = "restored";

/// A mesh file and the state directory beside it. Clones are cheap, and other processes may use the
/// same directory concurrently.
///
/// ```text
/// mesh.toml
/// .mesh/              mode 700, and ignored by Git
///   applied.json      the mesh files as last applied
///   audit.jsonl       the commands that have changed the mesh, which the `mesh` command records
///   bus/              the configuration, certificate and streams of the mesh's own NATS server
///   controller/       the controller's database and admin socket
///   credentials/      one file per user, for the broker in use
///   cutover/          the journal, and the NATS credentials that a cutover will deliver
///   floors.json       the acknowledgement floors of the NATS consumers
///   format            the format number
///   host/             the state of this machine's host
///   management.json   the login of RabbitMQ's administrator, which the operator writes
///   replaced/         the state that each restore has replaced
///   secrets/          the password hashes, the IDs of changes, and the key for modules' secrets
/// ```
#[derive(Clone)]
pub struct Project {
    mesh_file: PathBuf,
    state_dir: PathBuf,
    pub(crate) timeout: Duration,
    observer: Arc<dyn Fn(Event) + Send + Sync>,
    /// The last result of [`files`](Self::files). Parsing is half the cost of a large mesh's status.
    parsed: Arc<Mutex<Option<Arc<MeshFiles>>>>,
}

impl Project {
    /// The person who stands for whoever can read the mesh's directory. If the mesh file lists
    /// `operator` under `people`, [`apply`](Self::apply) issues this credential without a request.
    pub const OPERATOR: &str = "person.operator";

    /// Opens the project of a mesh file, given by its path or its directory. Nothing is created.
    ///
    /// # Errors
    /// Fails if `path` is a directory without exactly one mesh file.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        let mesh_file = find_mesh_file(Some(path.as_ref()))?;
        let timeout = Duration::from_secs(120);
        let state_dir = mesh_file.with_file_name(".mesh");
        Ok(Self { mesh_file, state_dir, timeout, observer: Arc::new(drop), parsed: Arc::default() })
    }

    /// Keeps the state in `dir`, for example because the mesh file is read-only. Its parent must
    /// exist. Default: `.mesh` beside the mesh file. The `mesh` command passes `MESH_DIR`.
    ///
    /// # Errors
    /// Fails if `dir` has other files, because a restore would replace everything in it.
    pub fn with_state_dir(self, dir: impl Into<PathBuf>) -> Result<Self> {
        // These can exist before the first `apply`.
        const EXPECTED: [&str; 5] = [AUDIT_LOG, "bus", "host", "lost+found", "management.json"];
        let state_dir = dir.into();
        let entries = fs::read_dir(&state_dir).into_iter().flatten().flatten();
        let mut names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let has_other_files = names.any(|it| !it.starts_with('.') && !EXPECTED.contains(&&*it));
        if has_other_files && !state_dir.join("format").exists() {
            let message = "not a state directory, and not empty";
            return Err(
                Error::invalid(message, "give the state a directory of its own").at(state_dir)
            );
        }
        Ok(Self { state_dir, ..self })
    }

    /// Calls `observer` with the progress of every operation. Default: events are dropped.
    #[must_use]
    pub fn with_observer(self, observer: impl Fn(Event) + Send + Sync + 'static) -> Self {
        Self { observer: Arc::new(observer), ..self }
    }

    /// Sets how long to wait for a reload, a rollout or a step of a cutover. Default: 2 minutes.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub(crate) fn emit(&self, event: Event) {
        (self.observer)(event);
    }

    pub(crate) fn note(&self, text: impl Into<String>) {
        self.emit(Event::Note(text.into()));
    }

    /// Returns the path of the mesh file.
    #[must_use]
    pub fn mesh_file(&self) -> &Path {
        &self.mesh_file
    }

    /// Returns the path of the file with the login of RabbitMQ's administrator. See
    /// `docs/guides/rabbitmq.md`.
    #[must_use]
    pub fn management_file(&self) -> PathBuf {
        self.state_dir().join("management.json")
    }

    /// Returns the directory of the NATS server that the mesh runs.
    #[must_use]
    #[doc(hidden)]
    pub fn bus_dir(&self) -> BusDir {
        BusDir::new(self.state_dir().join("bus"))
    }

    /// Resolves a path from the mesh file.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        self.mesh_file.with_file_name("").join(path)
    }

    /// Returns the path of the state directory.
    #[must_use]
    pub fn state_dir(&self) -> PathBuf {
        self.state_dir.clone()
    }

    /// Returns the path of the log of changes, to which the caller of an operation appends. Returns
    /// `None` if the state has another format, which must stay untouched.
    #[must_use]
    pub fn audit_log(&self) -> Option<PathBuf> {
        check_format(&self.state_dir).is_ok().then(|| self.state_dir.join(AUDIT_LOG))
    }

    pub(crate) fn applied_file(&self) -> PathBuf {
        self.state_dir().join("applied.json")
    }

    pub(crate) fn controller_dir(&self) -> PathBuf {
        self.state_dir().join("controller")
    }

    pub(crate) fn host_dir(&self) -> PathBuf {
        self.state_dir().join("host")
    }

    pub(crate) fn default_credentials_dir(&self) -> PathBuf {
        self.state_dir().join("credentials")
    }

    /// Returns the directory from which the modules of `files` read their credentials.
    pub(crate) fn credentials_dir(&self, files: &MeshFiles) -> PathBuf {
        match &files.file().credentials {
            Some(dir) => self.resolve(dir),
            None => self.default_credentials_dir(),
        }
    }

    /// Returns the path of the controller's credential for a broker.
    #[must_use]
    pub fn controller_credential(&self, broker: BrokerKind) -> PathBuf {
        self.default_credentials_dir().join(match broker {
            BrokerKind::Amqp => "substrate.json",
            BrokerKind::Nats => "controller.json",
        })
    }

    pub(crate) fn controller_edge_credential(&self) -> PathBuf {
        self.default_credentials_dir().join("controller-edge.json")
    }

    pub(crate) fn floors_file(&self) -> PathBuf {
        self.state_dir().join("floors.json")
    }

    /// Returns the path of the file that exists once an adopted server has had the mesh's users.
    /// Unlike the floors, it is part of a backup.
    pub(crate) fn installed_marker(&self) -> PathBuf {
        self.state_dir().join("mesh-accounts.installed")
    }

    /// Returns the path of the file that exists from the end of the old server until the cluster
    /// has its streams.
    pub(crate) fn growth_marker(&self) -> PathBuf {
        self.bus_dir().path().join("growing")
    }

    pub(crate) fn restored_marker(&self) -> PathBuf {
        self.state_dir().join(RESTORED)
    }

    /// Returns whether a restore has yet to be applied.
    pub(crate) fn is_restored(&self) -> bool {
        self.restored_marker().exists()
    }

    pub(crate) fn store_dir(&self, broker: BrokerKind) -> PathBuf {
        self.state_dir().join(match broker {
            BrokerKind::Amqp => "secrets/amqp",
            BrokerKind::Nats => "secrets/nats",
        })
    }

    /// Returns the path of the key that encrypts the secrets in `[run]` on this machine.
    pub(crate) fn secrets_key_file(&self) -> PathBuf {
        self.state_dir().join("secrets/run.key")
    }

    pub(crate) fn cutover_dir(&self) -> PathBuf {
        self.state_dir().join("cutover")
    }

    pub(crate) fn target_credentials_dir(&self) -> PathBuf {
        self.cutover_dir().join("credentials")
    }

    /// Creates the state directory if it is missing, makes it private, and hides it from Git.
    ///
    /// # Errors
    /// Fails if the mesh's directory is not writable, or the state has another format.
    pub fn create_state_dir(&self) -> Result<()> {
        let dir = self.state_dir();
        check_format(&dir)?;
        self.remove_group_access()?;
        let ignore = dir.join(".gitignore");
        if ignore.exists() && dir.join("format").exists() {
            return Ok(());
        }
        prepare_dir(&dir)?;
        // The operator may have created the directory, for the administrator's login.
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).map_err(|error| {
            let hint = "run as its owner; if it is the root of a volume, use a directory inside it";
            Error::new(ErrorKind::Storage, format!("cannot make it private: {error}"), hint)
                .at(&dir)
        })?;
        FORMAT.mark_dir(&dir).map_err(Error::io(&dir))?;
        fs::write(&ignore, "*\n").map_err(Error::io(&ignore))
    }

    /// Returns the phase of the cutover, which is `Idle` if there has been none.
    ///
    /// # Errors
    /// Fails if the journal is unreadable.
    pub fn cutover_phase(&self) -> Result<Phase> {
        FileJournal::phase(&self.cutover_dir()).map_err(|error| self.unreadable_journal(&error))
    }

    pub(crate) fn unreadable_journal(&self, error: &impl fmt::Display) -> Error {
        let hint = "do not delete the journal; the state of the cutover is unknown without it";
        Error::new(ErrorKind::Storage, error, hint).at(self.cutover_dir())
    }

    /// Keeps every command of a cutover from running until the result is dropped.
    pub(crate) fn hold_cutover(&self) -> Result<FileJournal> {
        FileJournal::lock(&self.cutover_dir()).map_err(|error| {
            let hint =
                "run this command again afterwards; a cutover command can be interrupted safely";
            Error::refused(error, hint)
        })
    }

    /// Returns whether a cutover has ever begun, so that the target may hold events.
    pub(crate) fn was_armed(&self) -> bool {
        self.cutover_dir().join("journal.json").exists()
    }

    /// Fails during a cutover, which depends on unchanged permissions, addresses and consumers.
    pub(crate) fn refuse_during_cutover(&self, action: &str) -> Result<()> {
        if self.cutover_phase()?.is_active() { Err(frozen(action)) } else { Ok(()) }
    }

    /// Checks that dead letters may be [replayed](crate::dead_letters::replay) now.
    ///
    /// # Errors
    /// Fails while a cutover is moving the consumers, because a replay would bypass its fence.
    pub fn check_replay(&self) -> Result<()> {
        match self.cutover_phase()? {
            // `finish` may need room for the old dead letters.
            Phase::Switched | Phase::Finishing => Ok(()),
            _ => self.refuse_during_cutover("replay dead letters"),
        }
    }

    /// Names the phase. `None` unless a cutover is under way.
    pub(crate) fn cutover_note(&self) -> Option<String> {
        let phase = self.cutover_phase().ok().filter(|phase| phase.is_active())?;
        Some(format!("the cutover is {phase}; see `mesh cutover status`"))
    }

    /// Returns the text of the files that were last applied, if any.
    pub(crate) fn applied_sources(&self) -> Result<Option<Sources>> {
        check_format(&self.state_dir())?;
        self.refuse_during_restore()?;
        let path = self.applied_file();
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.map_err(Error::io(&path))?,
        };
        serde_json::from_slice(&bytes).map(Some).map_err(|_| self.invalid_snapshot())
    }

    pub(crate) fn applied(&self) -> Result<Option<MeshFiles>> {
        self.applied_sources()?.map(Sources::parse).transpose().map_err(|_| self.invalid_snapshot())
    }

    /// The error of an operation that needs the applied files.
    pub(crate) fn not_applied(&self) -> Error {
        if !self.default_credentials_dir().exists() {
            return never_applied();
        }
        let hint = "run `mesh apply`, or for a federation without nodes, `mesh bus export` again";
        Error::new(
            ErrorKind::NotRunning,
            "this directory has credentials, but no applied mesh",
            hint,
        )
    }

    fn invalid_snapshot(&self) -> Error {
        let hint =
            "restore a backup, or remove the file to apply the mesh files without a comparison";
        Error::new(ErrorKind::Storage, "invalid snapshot", hint).at(self.applied_file())
    }

    /// Records the files as applied. The caller must hold the lock on the secret stores.
    pub(crate) fn save_applied(&self, files: &MeshFiles) -> Result<()> {
        if let Some(key) = &files.sources.new_key {
            write_private(&self.secrets_key_file(), key, Overwrite::Never)?;
        }
        let json = Secret::new(serde_json::json!(files.sources).to_string());
        write_private(&self.applied_file(), &json, Overwrite::Replace)?;
        Ok(())
    }

    /// Returns the files that are in effect: those last applied, or else the current ones.
    ///
    /// # Errors
    /// Fails if those files are unreadable or invalid.
    pub fn files(&self) -> Result<Arc<MeshFiles>> {
        let Some(sources) = self.applied_sources()? else {
            return MeshFiles::read(&self.mesh_file).map(Arc::new);
        };
        let mut parsed = self.parsed.lock().unwrap_or_else(PoisonError::into_inner);
        let files = match parsed.take().filter(|files| files.sources == sources) {
            Some(unchanged) => unchanged,
            None => Arc::new(sources.parse().map_err(|_| self.invalid_snapshot())?),
        };
        Ok(Arc::clone(parsed.insert(files)))
    }

    /// Returns whether the current files are unreadable or have other contents.
    pub(crate) fn differs_from(&self, files: &MeshFiles) -> bool {
        // An unchanged mesh file names the same manifests, so nothing needs to be parsed.
        let manifests = files.file().assignments.iter().map(|it| self.resolve(&it.manifest));
        let paths = [self.mesh_file.clone()].into_iter().chain(manifests);
        let current = paths.filter_map(|path| read_text(&path).ok());
        !current.eq(files.sources.texts().map(String::as_str))
    }
}

impl fmt::Debug for Project {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Project").field("mesh_file", &self.mesh_file).finish_non_exhaustive()
    }
}

/// The error for an action that a cutover forbids.
pub(crate) fn frozen(action: &str) -> Error {
    let hint = "finish the cutover or roll it back first; see `mesh cutover status`";
    Error::refused(format!("cannot {action} during a cutover"), hint)
}

pub(crate) fn never_applied() -> Error {
    let message = "the mesh has never been started from this directory";
    Error::new(ErrorKind::NotRunning, message, "`mesh up` starts a new one").doubt_directory()
}

/// The error for a missing [`Approval::Install`](crate::Approval::Install).
pub(crate) fn undeclared_installation(command: &str) -> Error {
    let message = "this directory has no state for the broker, and new accounts would replace \
        those of a running mesh";
    let hint =
        format!("only if the broker has never had this mesh, run `{command} --first-install`");
    Error::refused(message, hint).doubt_directory()
}

/// Refuses a state directory or a backup that another version has written.
pub(crate) fn check_format(dir: &Path) -> Result<()> {
    let hint = "nothing was changed";
    let is_unnumbered = dir.join("applied.json").exists() && !dir.join("format").exists();
    if is_unnumbered {
        return FORMAT.check(1).map_err(|error| Error::refused(error, hint).at(dir));
    }
    FORMAT.check_dir(dir).map_err(|error| match error.kind() {
        io::ErrorKind::Unsupported => Error::refused(error, hint).at(dir),
        io::ErrorKind::Other | io::ErrorKind::InvalidData => {
            Error::new(ErrorKind::Storage, error, "copy the file `format` from a backup").at(dir)
        }
        _ => Error::io(dir)(error),
    })
}

pub(crate) fn now() -> Timestamp {
    SystemClock::new().now()
}

/// Locks a directory for the only instance of `process`, and records this process's ID there.
pub(crate) fn lock_process(dir: &Path, process: &str) -> Result<File> {
    prepare_dir(dir)?;
    let path = dir.join("lock");
    let open = || -> io::Result<Option<File>> {
        let mut file = File::options().create(true).append(true).mode(0o600).open(&path)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => return Ok(None),
            locked => locked?,
        }
        file.set_len(0)?;
        file.write_all(format!("{}\n", std::process::id()).as_bytes())?;
        Ok(Some(file))
    };
    open().map_err(Error::io(&path))?.ok_or_else(|| {
        let pid = fs::read_to_string(&path).unwrap_or_default();
        let message = format!("{process} is already running, as process {}", pid.trim());
        Error::refused(message, "stop it first; a mesh has only one controller").at(dir)
    })
}

/// Removes a file or a directory, if it exists.
pub(crate) fn remove(path: &Path) -> Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(Error::io(path)),
    }
}
