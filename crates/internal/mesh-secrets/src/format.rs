//! The format numbers of state directories and control messages (protocol §6).
//!
//! A reader refuses any number but its own before it reads or changes anything else, so that a
//! program never rewrites data that it understands only in part.

use std::path::Path;
use std::{fs, io};

use crate::atomic_write;

const FILE: &str = "format";

/// The data was written by another version of mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "format is {found}, but this version supports only format {supported}: {}",
    self.next_step()
)]
pub struct UnsupportedFormat {
    found: u64,
    supported: u64,
}

impl UnsupportedFormat {
    fn next_step(&self) -> &'static str {
        if self.found > self.supported { "upgrade mesh" } else { "use the version that wrote it" }
    }
}

/// The format of one kind of data that this version reads and writes.
#[derive(Debug, Clone, Copy)]
pub struct Format(pub u64);

impl Format {
    /// Checks a number that has been read.
    ///
    /// # Errors
    /// Fails if it differs.
    pub fn check(self, found: u64) -> Result<(), UnsupportedFormat> {
        if found == self.0 { Ok(()) } else { Err(UnsupportedFormat { found, supported: self.0 }) }
    }

    /// Checks the number in a directory, which need not exist.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] if it differs, and other kinds if it is unreadable.
    pub fn check_dir(self, dir: &Path) -> io::Result<()> {
        let text = match fs::read_to_string(dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            text => text?,
        };
        let invalid = |_| io::Error::other(format!("its file `{FILE}` has no number"));
        let found = text.trim().parse().map_err(invalid)?;
        self.check(found).map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error))
    }

    /// Checks the number in a directory, or writes it if there is none.
    ///
    /// # Errors
    /// As for [`check_dir`](Self::check_dir), and if the file cannot be written.
    pub fn mark_dir(self, dir: &Path) -> io::Result<()> {
        if dir.join(FILE).exists() {
            return self.check_dir(dir);
        }
        atomic_write::write(&dir.join(FILE), format!("{}\n", self.0).as_bytes(), 0o600)
    }
}
