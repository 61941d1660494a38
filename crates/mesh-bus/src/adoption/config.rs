//! The configuration of a shared server, and the file that the mesh adds to it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::atomic_write;
use crate::conf::Conf;
use crate::digest::Digest;
use crate::dir::{FileError, read_file, read_required, write_config};

const ACCOUNTS_FILE: &str = "mesh-accounts.conf";
const REVISION_PREFIX: &str = "MESH_REVISION_";

/// The configuration file of a shared server. The mesh writes its accounts to a file beside it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedConfig(PathBuf);

impl SharedConfig {
    /// The line that the server's owner must add to the `accounts` block of its configuration.
    pub const INCLUDE_LINE: &str = "include \"mesh-accounts.conf\"";

    /// Refers to the owner's configuration file, which is never written.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the path of the owner's file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of the file that defines the mesh's accounts.
    #[must_use]
    pub fn accounts_file(&self) -> PathBuf {
        self.0.with_file_name(ACCOUNTS_FILE)
    }

    /// Reads the accounts file. The text is empty if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file is unreadable.
    pub fn read_accounts(&self) -> Result<String, FileError> {
        let bytes = read_file(&self.accounts_file())?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the account names in the accounts file, or none if it is missing or invalid.
    #[must_use]
    pub fn account_names(&self) -> BTreeSet<String> {
        let conf = self.read_accounts().ok().and_then(|text| Conf::parse(&text).ok());
        conf.iter().flat_map(|conf| conf.root().iter()).map(|(name, _)| name.to_owned()).collect()
    }

    /// Atomically writes the accounts file. A new one gets the owner and mode of the owner's file.
    ///
    /// The file also defines an empty account that is named after the digest of `accounts`. A server
    /// has therefore loaded this exact file if it has all its [accounts](Self::account_names).
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_accounts(&self, accounts: &str) -> Result<(), FileError> {
        let digest = Digest::compute(accounts).to_string();
        let revision = digest.trim_start_matches("sha256:");
        let text = format!("{accounts}{REVISION_PREFIX}{revision:.16} {{}}\n");
        if self.read_accounts()? == text {
            return Ok(());
        }
        atomic_write::remove_stale(atomic_write::parent_dir(&self.0), |name| name == ACCOUNTS_FILE);
        // The server may run as another user, who can read the existing file or else the owner's.
        let path = self.accounts_file();
        let model = fs::metadata(&path).or_else(|_| fs::metadata(&self.0));
        let model = model.map_err(FileError::with_path(&self.0))?;
        write_config(&path, &text)?;
        atomic_write::copy_access(&model, &path)
            .or_else(|_| fs::set_permissions(&path, model.permissions()))
            .map_err(FileError::with_path(&path))
    }

    /// Returns the values of `keys` at any depth of the owner's file and the files that it includes,
    /// except for the mesh's own. Variables are not expanded.
    ///
    /// The files are scanned word by word, because [`Conf`] accepts only what the mesh composes.
    ///
    /// # Errors
    /// Fails if one of the files is unreadable.
    pub fn values(&self, keys: &[&str]) -> Result<BTreeSet<String>, FileError> {
        let mut values = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut files = vec![self.0.clone()];
        while let Some(file) = files.pop() {
            if !visited.insert(file.canonicalize().map_err(FileError::with_path(&file))?) {
                continue;
            }
            let text = String::from_utf8_lossy(&read_required(&file)?).into_owned();
            for (key, value) in words(&text).zip(words(&text).skip(1)) {
                if keys.iter().any(|wanted| key.eq_ignore_ascii_case(wanted)) {
                    values.insert(value.to_owned());
                }
                let included = file.with_file_name("").join(value);
                if key == "include" && !value.ends_with(ACCOUNTS_FILE) && included.is_file() {
                    files.push(included);
                }
            }
        }
        Ok(values)
    }
}

/// Splits a configuration into keys and values, without punctuation and lines of comment.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(str::trim_start);
    let lines = lines.filter(|line| !line.starts_with('#') && !line.starts_with("//"));
    let is_separator = |c: char| c.is_whitespace() || "\"'{}[]:=,;".contains(c);
    lines.flat_map(move |line| line.split(is_separator)).filter(|word| !word.is_empty())
}
