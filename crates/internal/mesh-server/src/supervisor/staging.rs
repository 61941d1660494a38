//! Makes a single server stage its atomic batches in memory (decision 32).
//!
//! nats-server writes each batch to `streams/EVENTS/batches` before it stores it, so that it can
//! complete the batch after a crash. That takes longer than storing the events. Publishers do not need
//! it, because they repeat an unconfirmed batch. This module therefore makes that path a link to a
//! private directory on tmpfs. **No other code writes to the server's store.**
//!
//! Without the link, the server stages on disk and is only slower. So every error here just leaves the
//! link absent.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_transport_util::NatsVersion;
use rustix::fs::{Mode, OFlags};
use tempfile::TempDir;

use crate::Version;

/// The releases whose source has been checked, as RELEASING.md describes.
const VERSIONS: RangeInclusive<NatsVersion> =
    NatsVersion::release(2, 15, 0)..=NatsVersion::release(2, 15, 4);
const TMPFS: &str = "/dev/shm";
const PREFIX: &str = "mesh-batches-";
/// Twice what the SDK's publishers can stage together. The tmpfs must also have this much left.
const MAX_BYTES: u64 = 16 << 20;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long batches stay on disk after they have exceeded [`MAX_BYTES`], or after an error.
const PAUSE: Duration = Duration::from_secs(60);

/// The link in one server's store. Dropping this removes the link and its target.
#[derive(Debug)]
pub struct Staging {
    store_dir: PathBuf,
    target: Option<Target>,
    /// When to try again, if the last attempt has failed.
    paused_until: Option<Instant>,
}

#[derive(Debug)]
struct Target {
    dir: TempDir,
    /// Holds a lock, which tells other supervisors that the directory is in use.
    handle: File,
}

impl Staging {
    /// Removes what a killed supervisor has left. Call this before the server starts, which would
    /// otherwise complete a batch from a path that any user may have created since.
    ///
    /// Returns `None` if the system or the server's version rules the link out.
    #[must_use]
    pub fn prepare(store_dir: &Path, version: Version) -> Option<Self> {
        let staging = Self { store_dir: store_dir.to_owned(), target: None, paused_until: None };
        staging.unlink();
        for entry in entries(Path::new(TMPFS)) {
            if entry.file_name().to_string_lossy().starts_with(PREFIX) {
                let _ = lock(&entry.path()).and_then(|_unused| fs::remove_dir_all(entry.path()));
            }
        }
        (cfg!(target_os = "linux") && VERSIONS.contains(&version.0)).then_some(staging)
    }

    /// Keeps the link in place while the server runs.
    pub async fn maintain(mut self) -> ! {
        loop {
            self.check();
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Creates, repairs or removes the link. The server removes it with its stream and when it starts,
    /// and systemd empties the tmpfs when a user logs out.
    pub fn check(&mut self) {
        if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return;
        }
        let was_paused = self.paused_until.take().is_some();
        if let Err(error) = self.link() {
            if !was_paused {
                tracing::warn!(%error, "cannot stage batches in {TMPFS}, so they are slower");
            }
            self.unlink();
            (self.target, self.paused_until) = (None, Some(Instant::now() + PAUSE));
        }
    }

    fn link(&mut self) -> io::Result<()> {
        if self.target.as_ref().is_some_and(|target| !target.exists()) {
            self.unlink();
            self.target = None;
        }
        let links = self.links();
        let target = match &self.target {
            Some(target) => target,
            None => self.target.insert(Target::create()?),
        };
        let tmpfs = rustix::fs::fstatvfs(&target.handle)?;
        let free = tmpfs.f_bavail.saturating_mul(tmpfs.f_frsize);
        let limit = MAX_BYTES >> 20;
        if size(target.dir.path()) > MAX_BYTES {
            return Err(io::Error::other(format!("unfinished batches exceed {limit} MiB")));
        }
        if free < MAX_BYTES {
            return Err(io::Error::other(format!("less than {limit} MiB is free")));
        }
        for link in links.filter(|link| !link.is_symlink()) {
            // Both fail while a batch is open on disk, and the second if there is no stream yet.
            let _ = fs::remove_dir(&link);
            let _ = symlink(target.dir.path(), &link);
        }
        Ok(())
    }

    fn unlink(&self) {
        self.links().filter(|link| link.is_symlink()).for_each(|link| drop(fs::remove_file(link)));
    }

    /// Returns the path for each account. Only one has the stream.
    fn links(&self) -> impl Iterator<Item = PathBuf> + use<> {
        let accounts = entries(&self.store_dir.join("jetstream"));
        accounts.map(|account| account.path().join("streams/EVENTS/batches"))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        self.unlink();
    }
}

impl Target {
    fn create() -> io::Result<Self> {
        let mut builder = tempfile::Builder::new();
        builder.prefix(PREFIX).rand_bytes(16).permissions(Permissions::from_mode(0o700));
        let attempt = || {
            let dir = builder.tempdir_in(TMPFS)?;
            let target = Self { handle: lock(dir.path())?, dir };
            if target.exists() { Ok(target) } else { Err(io::ErrorKind::NotFound.into()) }
        };
        // Until it is locked, a supervisor that is starting takes the directory for a stale one.
        attempt().or_else(|_: io::Error| attempt())
    }

    /// Returns whether the path still names the directory that this process has created.
    fn exists(&self) -> bool {
        let id = |file: io::Result<Metadata>| file.ok().map(|file| (file.dev(), file.ino()));
        id(self.dir.path().symlink_metadata()) == id(self.handle.metadata())
    }
}

/// Locks a directory. Any user can create its path, so this neither follows a link nor waits for a pipe.
fn lock(dir: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = File::from(rustix::fs::open(dir, flags, Mode::empty())?);
    handle.try_lock()?;
    Ok(handle)
}

fn entries(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

fn size(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| {
        let file = entry.metadata().ok()?;
        Some(if file.is_dir() { size(&entry.path()) } else { file.len() })
    };
    entries(dir).filter_map(size).sum()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    /// Returns a store with an `EVENTS` stream, and the path of its link.
    fn store() -> (TempDir, PathBuf) {
        let store = tempfile::tempdir().unwrap();
        let link = store.path().join("jetstream/BUS/streams/EVENTS/batches");
        fs::create_dir_all(&link).unwrap();
        (store, link)
    }

    fn prepare(store: &TempDir, version: &str) -> Option<Staging> {
        Staging::prepare(store.path(), Version::parse(version).unwrap())
    }

    #[test]
    fn link_waits_for_open_batches_and_never_keeps_a_replaced_target() {
        let (store, link) = store();
        let mut staging = prepare(&store, "2.15.1").unwrap();
        fs::create_dir(link.join("open")).unwrap();
        staging.check();
        fs::remove_dir(link.join("open")).unwrap();
        staging.check();
        let first = fs::read_link(&link).unwrap();
        assert_eq!(first.metadata().unwrap().mode() & 0o777, 0o700);

        fs::remove_dir(&first).unwrap();
        fs::create_dir(&first).unwrap();
        staging.check();
        let second = fs::read_link(&link).unwrap();
        assert_ne!(first, second);
        drop(staging);
        assert!(!link.is_symlink() && !second.exists());
    }

    #[test]
    fn too_much_staged_data_is_removed_and_batches_return_to_the_disk() {
        let (store, link) = store();
        let mut staging = prepare(&store, "2.15.4").unwrap();
        staging.check();
        let target = fs::read_link(&link).unwrap();
        fs::create_dir(link.join("batch")).unwrap();
        File::create(link.join("batch/1.blk")).unwrap().set_len(MAX_BYTES + 1).unwrap();
        staging.check();
        staging.check();
        assert!(!link.is_symlink() && !target.exists());
    }

    #[test]
    fn unchecked_version_gets_no_link_and_loses_a_stale_one() {
        let (store, link) = store();
        let used = Target::create().unwrap();
        let stale = Target::create().unwrap().dir.keep();
        fs::remove_dir(&link).unwrap();
        symlink(&stale, &link).unwrap();
        assert!(prepare(&store, "2.15.5").is_none());
        assert!(!link.is_symlink() && !stale.exists() && used.exists());
    }
}
