//! The IDs of the changes that one state directory has made to a broker.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use crate::dir::{FileError, read_file};
use mesh_secrets::atomic_write::parent_dir;

/// A file with one ID on each line, oldest first.
///
/// An ID is recorded before the broker receives it. If a broker shows an ID that is not in the
/// file, another copy of the directory has therefore changed it. Ask the broker first, and then
/// read the file, because another command may be making a change.
#[derive(Clone, Debug)]
pub struct History(PathBuf);

impl History {
    /// Refers to a file, which need not exist.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Returns the IDs, oldest first.
    ///
    /// # Errors
    /// Fails if the file is unreadable.
    pub fn read(&self) -> Result<Vec<String>, FileError> {
        let bytes = read_file(&self.0)?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes).split_whitespace().map(str::to_owned).collect())
    }

    /// Appends an ID durably.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn record(&self, id: &str) -> Result<(), FileError> {
        let append = || -> io::Result<()> {
            let mut file = File::options().create(true).append(true).mode(0o600).open(&self.0)?;
            // The leading line break separates the ID from one that a crash has cut short.
            file.write_all(format!("\n{id}").as_bytes())?;
            file.sync_all()?;
            File::open(parent_dir(&self.0))?.sync_all()
        };
        append().map_err(FileError::with_path(&self.0))
    }

    /// Appends 16 random hexadecimal digits, and returns them.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn record_new(&self) -> Result<String, FileError> {
        let id = format!("{:016x}", rand::random::<u64>());
        self.record(&id).map(|()| id)
    }
}
