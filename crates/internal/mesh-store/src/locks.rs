//! The lock files in `<file>-locks`. The operating system releases a lock when its process dies.
//!
//! | File | Locked |
//! |---|---|
//! | `open` | while a store is being opened |
//! | `buckets` | by the store that uses the key-value buckets |
//! | `owner-<id>` | by that owner, until it is closed |

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long to wait for a lock that another process holds.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval is short and constant, because a process that backs off rarely gets the database
/// lock from a busy process.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const OWNER_PREFIX: &str = "owner-";

/// The random ID of an open store.
pub(crate) type OwnerId = i64;

/// The locks of an open store.
pub(crate) struct Locks {
    dir: PathBuf,
    owner: OwnerId,
    _owner_lock: FileLock,
    buckets_lock: Option<FileLock>,
}

/// An exclusive lock, which is released on drop.
pub(crate) struct FileLock(File);

impl Locks {
    /// Registers a new owner of the store at `path`. Also returns the `open` lock, which the caller
    /// must hold until the database is ready.
    ///
    /// Fails with [`ErrorKind::WouldBlock`] if that lock is not released within [`LOCK_TIMEOUT`].
    pub(crate) fn acquire(path: &Path) -> io::Result<(Self, FileLock)> {
        // Every path to the same database must lead to the same directory.
        let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        let mut dir = path.into_os_string();
        dir.push("-locks");
        let dir = PathBuf::from(dir);
        create_dir(&dir)?;
        let mut retries = 0;
        let open_lock = loop {
            match FileLock::try_new(&dir.join("open")) {
                Err(error) if error.kind() == ErrorKind::WouldBlock && wait_for_lock(retries) => {
                    retries += 1;
                }
                result => break result?,
            }
        };
        // An owner creates and locks its file while it holds the `open` lock, so an unlocked file
        // cannot belong to an owner that is starting.
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            let is_owner = entry.file_name().to_string_lossy().starts_with(OWNER_PREFIX);
            if is_owner && !is_locked(&entry.path()) {
                // A file that remains is harmless.
                let _ = fs::remove_file(entry.path());
            }
        }
        let owner = rand::random();
        let owner_lock = FileLock::try_new(&owner_path(&dir, owner))?;
        Ok((Self { dir, owner, _owner_lock: owner_lock, buckets_lock: None }, open_lock))
    }

    pub(crate) fn owner(&self) -> OwnerId {
        self.owner
    }

    pub(crate) fn is_alive(&self, owner: OwnerId) -> bool {
        is_locked(&owner_path(&self.dir, owner))
    }

    /// Takes the `buckets` lock. Fails with [`ErrorKind::WouldBlock`] if another store holds it.
    pub(crate) fn lock_buckets(&mut self) -> io::Result<()> {
        if self.buckets_lock.is_none() {
            self.buckets_lock = Some(FileLock::try_new(&self.dir.join("buckets"))?);
        }
        Ok(())
    }
}

impl Drop for Locks {
    fn drop(&mut self) {
        // If this fails, the next store that is opened removes the file.
        let _ = fs::remove_file(owner_path(&self.dir, self.owner));
    }
}

impl FileLock {
    fn try_new(path: &Path) -> io::Result<Self> {
        let file = private_file().create(true).open(path)?;
        file.try_lock()?;
        Ok(Self(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // Closing is not enough, because a child process shares the descriptor until `exec`.
        let _ = self.0.unlock();
    }
}

/// Sleeps before another attempt to take a lock. Returns `false` after [`LOCK_TIMEOUT`].
pub(crate) fn wait_for_lock(retries: i32) -> bool {
    std::thread::sleep(POLL_INTERVAL);
    POLL_INTERVAL * retries.unsigned_abs() < LOCK_TIMEOUT
}

/// Returns options for writing to a file that is created with mode 0600.
pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

fn create_dir(dir: &Path) -> io::Result<()> {
    let builder = &mut DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(builder, 0o700);
    match builder.create(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

fn owner_path(dir: &Path, owner: OwnerId) -> PathBuf {
    dir.join(format!("{OWNER_PREFIX}{owner:016x}"))
}

/// Returns `true` if the file is locked, or if that cannot be determined.
fn is_locked(path: &Path) -> bool {
    // The probe is a shared lock, so that concurrent probes do not mistake each other for an owner.
    match File::open(path).map_err(TryLockError::Error).and_then(|file| file.try_lock_shared()) {
        Ok(()) => false,
        Err(TryLockError::WouldBlock) => true,
        Err(TryLockError::Error(error)) if error.kind() == ErrorKind::NotFound => false,
        Err(TryLockError::Error(error)) => {
            tracing::warn!(path = %path.display(), %error, "cannot check a lock file");
            true
        }
    }
}
