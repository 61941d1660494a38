//! The error type, and the hints for the errors of other crates.

use std::path::Path;
use std::{fmt, io};

use mesh_admin::genesis::GenesisError;
use mesh_control::host::HostError;
use mesh_core::credential::redact_url;
use mesh_core::port::ErrorKind as Transport;
pub use mesh_core::text::error_chain;
use mesh_secrets::{ReadError, StoreError};
use mesh_server::dir::FileError;
use mesh_server::monitor::MonitorError;
use mesh_server::supervisor::StartError;
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

/// The result of an operation of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed operation, with the operator's next step. It never contains a secret, but may contain
/// unescaped text from a file or a broker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Error {
    /// The category.
    pub kind: ErrorKind,
    /// What failed, and why.
    pub message: String,
    /// The file or directory that the message refers to.
    pub location: Option<String>,
    /// The next step, in terms of the `mesh` command.
    pub hint: String,
    #[serde(skip)]
    pub(crate) doubts_directory: bool,
}

/// The category of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A mesh file or an argument is invalid.
    Invalid,
    /// The operation is not allowed in the mesh's current state.
    Refused,
    /// A file is unreadable, unwritable, locked or corrupt.
    Storage,
    /// A broker or the controller is unreachable, or has failed. The operation can be repeated.
    Unavailable,
    /// The server or the controller has not been started.
    NotRunning,
    /// The server loads the new configuration only when it is restarted.
    NeedsRestart,
    /// The owner of an adopted server has not reloaded it in time.
    NeedsReload,
    /// A precondition of a cutover's step does not hold, or its timeout has ended.
    Blocked,
}

impl Error {
    pub(crate) fn new(
        kind: ErrorKind,
        message: impl fmt::Display,
        hint: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            message: message.to_string(),
            location: None,
            hint: hint.into(),
            doubts_directory: false,
        }
    }

    pub(crate) fn invalid(message: impl fmt::Display, hint: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message, hint)
    }

    pub(crate) fn refused(message: impl fmt::Display, hint: impl Into<String>) -> Self {
        Self::new(ErrorKind::Refused, message, hint)
    }

    pub(crate) fn unavailable(message: impl fmt::Display, hint: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message, hint)
    }

    /// Returns a function for `map_err` that attributes an I/O error to `path`.
    pub(crate) fn io(path: &Path) -> impl Fn(io::Error) -> Self {
        let hint = "check the path, its permissions and the free disk space";
        move |error| Self::new(ErrorKind::Storage, error, hint).at(path)
    }

    /// Starts the hint with the likeliest cause: the command runs in another directory than the mesh.
    pub(crate) fn doubt_directory(self) -> Self {
        let hint =
            format!("if the mesh is running, use the directory that has its .mesh; {}", self.hint);
        Self { hint, doubts_directory: true, ..self }
    }

    /// Sets the location. It is redacted in case a URL was given instead of a path.
    pub(crate) fn at(self, path: impl AsRef<Path>) -> Self {
        Self { location: Some(redact_url(&path.as_ref().to_string_lossy())), ..self }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(location) = &self.location {
            write!(f, "{location}: ")?;
        }
        write!(f, "{}; {}", self.message, self.hint)
    }
}

impl std::error::Error for Error {}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        let hint = match error {
            StoreError::AlreadyIssued(_) | StoreError::Revoked(_) | StoreError::NoVerifier(_) => {
                return Self::refused(error, "`mesh credential rotate` issues a new secret");
            }
            StoreError::InsecureDirectory(..) => "run as the store's owner, and use `chmod 700`",
            StoreError::Locked(..) => "try again when that process has finished",
            StoreError::Corrupt(..) => "restore the file, or revoke and then rotate the user",
            StoreError::FileExists(_) | StoreError::NotAFile(_) => {
                "move it, or choose another path"
            }
            _ => "check the path, its permissions and the free disk space",
        };
        Self::new(ErrorKind::Storage, error, hint)
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        Self::new(ErrorKind::Storage, error, "restore the file, or use `mesh credential rotate`")
    }
}

impl From<FileError> for Error {
    fn from(error: FileError) -> Self {
        let hint = match error.source.kind() {
            _ if error.path.ends_with("running.conf") => {
                "run as the supervisor's user, or remove the file while no server is running"
            }
            io::ErrorKind::NotFound if error.path.ends_with("cluster.json") => {
                "start `mesh up` again to recreate the list, then repeat this command"
            }
            io::ErrorKind::InvalidData if error.path.ends_with("reload.json") => {
                "the file is corrupt: remove it"
            }
            io::ErrorKind::InvalidData => "run `mesh apply` to rewrite the configuration",
            _ => "check the path, its permissions and the free disk space",
        };
        Self::new(ErrorKind::Storage, error, hint)
    }
}

impl From<GenesisError> for Error {
    fn from(error: GenesisError) -> Self {
        let hint = match error.source.kind() {
            Transport::Full => "give JetStream more storage, then run the command again",
            Transport::NoQuorum => "start two members, or all three of a new cluster, and retry",
            Transport::Disconnected | Transport::TimedOut | Transport::NoResponders => {
                "check that the broker is running, then run the command again"
            }
            _ => "check the broker's log, then run the command again",
        };
        Self::unavailable(error, hint)
    }
}

impl From<MonitorError> for Error {
    fn from(error: MonitorError) -> Self {
        let hint = "check that the server is running, and `monitor` under `[bus]`";
        Self::unavailable(format!("cannot inspect the server: {error}"), hint)
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        let hint = match &error {
            StartError::Invalid(_) => {
                return Self::invalid(error, "fix `[bus]` in the mesh file, and run `mesh apply`");
            }
            StartError::Missing(_) => {
                "check the path; for a cluster member, copy its directory from .mesh/bus/members \
                 on the controller's machine; for a single server, run `mesh apply` first"
            }
            StartError::Supervised(_) => {
                "the bus is already running: see `mesh status`, or stop that process"
            }
            StartError::Orphaned(Some(pid)) => {
                &format!("stop process {pid} with `kill {pid}`, then run this command again")
            }
            StartError::Orphaned(None) => "stop that nats-server first",
            StartError::AddressInUse(..) => {
                "stop that server, or change `monitor` under `[bus]` and run `mesh apply`"
            }
            StartError::StoreInUse(_) => "change `store_dir` under `[bus]` and run `mesh apply`",
            StartError::File(_) | StartError::Unchecked(_) => {
                "check permissions and free disk space"
            }
            _ => "see the server's log above",
        };
        Self::refused(&error, hint)
    }
}

impl From<HostError> for Error {
    fn from(error: HostError) -> Self {
        let hint = match &error {
            HostError::File(StoreError::Io(_, cause))
                if cause.kind() == io::ErrorKind::Unsupported =>
            {
                "nothing was changed"
            }
            _ => "check the host's directory, or enrol with a new token",
        };
        Self::refused(error_chain(&error), hint)
    }
}

impl From<JoinError> for Error {
    fn from(error: JoinError) -> Self {
        Self::unavailable(error, "run the command again")
    }
}
