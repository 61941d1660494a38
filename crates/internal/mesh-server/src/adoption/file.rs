//! The file in which a mesh describes its accounts to the owner of a server.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use mesh_core::credential::{Login, Secret};
use mesh_manifest::ServerLimits;
use mesh_policy::compose::{ROUTE_DENY, max_control_line};
use sha2::{Digest as _, Sha256};

use crate::conf::Conf;
use crate::dir::{FileError, read_file, write_config};
use mesh_secrets::atomic_write;

const GENERATION: &str = "# Generation: ";
const PARENT: &str = "# Follows: ";
const MARKER: &str = "  # Shows `mesh apply` which servers have loaded this version of the file.\n";

/// The file in which a mesh describes its accounts to the owner of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountsFile(PathBuf);

impl AccountsFile {
    /// Refers to a file, which need not exist.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the file. The text is empty if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file is unreadable.
    pub fn read(&self) -> Result<String, FileError> {
        let bytes = read_file(&self.0)?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the account names of a [`Revision`], or none if the file is missing or invalid.
    #[must_use]
    pub fn account_names(&self) -> BTreeSet<String> {
        let conf = self.read().ok().and_then(|text| Conf::parse(&text).ok());
        conf.iter().flat_map(|conf| conf.root().iter()).map(|(name, _)| name.to_owned()).collect()
    }

    /// Replaces the file atomically, unless it has this text. A new file gets mode 600. An existing
    /// one keeps its owner and mode, because a server may read it as another user.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, text: &str) -> Result<(), FileError> {
        if self.read()? == text {
            return Ok(());
        }
        let path = &self.0;
        let is_ours = |name: &str| path.file_name().is_some_and(|own| own == name);
        atomic_write::remove_stale(atomic_write::parent_dir(path), is_ours);
        let original = fs::metadata(path);
        write_config(path, text)?;
        let Ok(original) = original else { return Ok(()) };
        atomic_write::copy_access(&original, path)
            .or_else(|_| fs::set_permissions(path, original.permissions()))
            .map_err(FileError::with_path(path))
    }
}

/// One version of the entries for the `accounts` block of a shared server.
///
/// It ends with an account of its own, whose only user's name and password are derived from the rest
/// of the text. A server has loaded this revision if it has that account, and only someone
/// who has the text can log in to ask.
#[derive(Clone, PartialEq, Eq)]
pub struct Revision {
    /// The text before the revision's own account.
    body: String,
}

impl Revision {
    /// Creates a revision. `entries` must contain a password hash, whose salt makes the revision's
    /// own password unpredictable. A higher `generation` changes the file but not its accounts, which
    /// makes a server that watches the file reload.
    ///
    /// `parent` is the [ID](Self::id) of the revision that this one replaces. A change that undoes
    /// an earlier one thus has a new ID, while repeating an interrupted one gives the same file.
    #[must_use]
    pub fn new(entries: &str, generation: u32, parent: &str, limits: &ServerLimits) -> Self {
        let max_control_line = max_control_line(limits);
        let body = format!(
            "# The accounts of a mesh, written by `mesh apply`. Do not edit.
#
# Include this file in the `accounts` block of every server, and reload them. It would replace other
# accounts with the same names, and hide any streams in the global account $G.
#
# On a cluster, each member also needs two settings, which protect the mesh's streams. Restart the
# members one at a time for them, because a reload that changes route permissions loses subscriptions.
#   At the top level:
#     max_control_line: {max_control_line}
#   Inside the existing `cluster` block:
#     permissions {{ import {{ deny: {ROUTE_DENY:?} }} }}
#
{GENERATION}{generation}
{PARENT}{parent}
{entries}"
        );
        Self { body }
    }

    /// Returns the revision in a file's text, if it has one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Some(Self { body: text.split_once(MARKER)?.0.to_owned() })
    }

    /// Returns the generation.
    #[must_use]
    pub fn generation(&self) -> u32 {
        let line = self.body.lines().find_map(|line| line.strip_prefix(GENERATION));
        line.and_then(|number| number.parse().ok()).unwrap_or_default()
    }

    /// Returns the ID of the revision that this one has replaced.
    #[must_use]
    pub fn parent(&self) -> &str {
        self.body.lines().find_map(|line| line.strip_prefix(PARENT)).unwrap_or_default()
    }

    /// Returns the login of the revision that has this [password](Self::password). Its user may only
    /// ask which servers have its account.
    #[must_use]
    pub fn login(password: &str) -> Option<Login> {
        Login::new(format!("revision.{}", id_of(password)), Secret::new(password)).ok()
    }

    /// Returns the text of the file. The same revision always has the same text.
    #[must_use]
    pub fn render(&self) -> String {
        let Self { body } = self;
        let id = self.id();
        let salt = Sha256::digest(&id);
        let salt = std::array::from_fn(|index| salt[index]);
        // Hashing fails only for an invalid cost.
        let hash = bcrypt::hash_with_salt(self.password(), 4, salt).map(|hash| hash.to_string());
        let hash = hash.unwrap_or_default();
        format!(
            r#"{body}{MARKER}  "MESH_REVISION_{id}" {{
    limits {{ max_connections: 16, max_subscriptions: 16 }}
    users: [{{ user: "revision.{id}", password: "{hash}", permissions: {{ publish: {{ allow: ["$SYS.REQ.ACCOUNT.PING.STATZ"] }}, subscribe: {{ allow: ["_INBOX.>"] }} }} }}]
  }}
"#
        )
    }

    /// Returns the password of the revision's own user.
    #[must_use]
    pub fn password(&self) -> String {
        hex::encode(Sha256::digest(&self.body))
    }

    /// Returns the 16 hexadecimal digits that end the name of the revision's account.
    #[must_use]
    pub fn id(&self) -> String {
        id_of(&self.password())
    }
}

fn id_of(password: &str) -> String {
    hex::encode(&Sha256::digest(password)[..8])
}

/// Omits the text, from which the password is derived.
impl std::fmt::Debug for Revision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Revision").field("id", &self.id()).finish_non_exhaustive()
    }
}
