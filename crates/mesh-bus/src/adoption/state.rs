//! The state that adoption stores on the server and on disk.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{fmt, io};

use mesh_core::identity::Instance;
use mesh_core::name::SeatName;
use mesh_core::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::atomic_write;
use crate::conf::Conf;
use crate::dir::{FileError, read_file, read_json, write_config};
use crate::monitor::Snapshot;

/// The holder of a seat, as stored on the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    seat: SeatName,
    mesh: String,
    module: String,
    node: String,
    since: String,
}

impl Claim {
    /// Creates a claim on the broker seat for `holder`. `mesh` is the name of the mesh's bus.
    #[must_use]
    pub fn new(mesh: &str, holder: &Instance, now: Timestamp) -> Self {
        let (module, node) = (holder.module.to_string(), holder.node.to_string());
        Self {
            seat: SeatName::broker(),
            mesh: mesh.to_owned(),
            module,
            node,
            since: now.to_string(),
        }
    }

    /// Parses a stored claim.
    #[must_use]
    pub fn parse(json: &str) -> Option<Self> {
        serde_json::from_str(json).ok()
    }

    /// Returns whether both claims name the same mesh, module and node.
    #[must_use]
    pub fn has_same_holder(&self, other: &Self) -> bool {
        (&self.mesh, &self.module, &self.node) == (&other.mesh, &other.module, &other.node)
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { mesh, module, node, since, .. } = self;
        write!(f, "{module} on {node} of mesh {mesh}, since {since}")
    }
}

/// The directory of a shared server's configuration, to which adoption adds two files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdoptionDir(PathBuf);

impl AdoptionDir {
    /// The line that the server's owner must add to the `accounts` block of its configuration.
    pub const INCLUDE_LINE: &str = "include \"mesh-accounts.conf\"";

    /// Refers to an existing directory.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the path of the file that defines the mesh's accounts.
    #[must_use]
    pub fn accounts_file(&self) -> PathBuf {
        self.0.join("mesh-accounts.conf")
    }

    /// Returns the path of the snapshot taken before the accounts were added.
    #[must_use]
    pub fn snapshot_file(&self) -> PathBuf {
        self.0.join("before-adoption.json")
    }

    /// Returns the account names in the accounts file, or `None` if it is missing or invalid.
    #[must_use]
    pub fn account_names(&self) -> Option<BTreeSet<String>> {
        let bytes = read_file(&self.accounts_file()).ok()??;
        let conf = Conf::parse(str::from_utf8(&bytes).ok()?).ok()?;
        Some(conf.root().iter().map(|(account, _)| account.to_owned()).collect())
    }

    /// Atomically writes the accounts file with mode 600, keeping existing group read access.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_accounts(&self, accounts: &str) -> Result<(), FileError> {
        let files = [self.accounts_file(), self.snapshot_file()];
        atomic_write::remove_stale(&self.0, |name| files.iter().any(|file| file.ends_with(name)));
        write_config(&self.accounts_file(), accounts)
    }

    /// Saves the snapshot.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_snapshot(&self, snapshot: &Snapshot) -> Result<(), FileError> {
        let path = self.snapshot_file();
        let json = serde_json::to_vec_pretty(snapshot).map_err(io::Error::other);
        json.and_then(|json| atomic_write::write(&path, &json, 0o600))
            .map_err(FileError::with_path(&path))
    }

    /// Loads the snapshot, if one was saved.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn load_snapshot(&self) -> Result<Option<Snapshot>, FileError> {
        read_json(&self.snapshot_file())
    }
}
