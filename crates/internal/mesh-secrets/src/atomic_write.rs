//! Atomic, durable file replacement.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::LazyLock;
use std::time::SystemTime;

use rustix::fs::{Access, OFlags};
use tempfile::NamedTempFile;

/// A temporary file is named `.TARGET.XXXXXX.tmp`.
const SUFFIX: &str = ".tmp";
const RANDOM_CHARS: usize = 6;

/// Temporary files modified after this time may belong to this process.
static FIRST_USE: LazyLock<SystemTime> = LazyLock::new(SystemTime::now);

/// Replaces `path` so that readers see the old or the new content, even after a power failure.
/// `mode` holds the Unix permissions of the new file, such as `0o600`.
///
/// # Errors
/// Fails if a temporary file cannot be written beside `path`, renamed or synced.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_temp(path, bytes, mode)?.persist(path)?;
    sync_parent(path)
}

/// Like [`write()`], but fails with [`io::ErrorKind::AlreadyExists`] if `path` exists.
pub(crate) fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_temp(path, bytes, mode)?.persist_noclobber(path)?;
    sync_parent(path)
}

/// Like [`write()`], for an existing file. It has the same owner and mode at every moment.
///
/// # Errors
/// Fails like [`write()`] and [`copy_access`], and if `path` does not exist.
pub fn rewrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = write_temp(path, bytes, 0o600)?;
    copy_access(&fs::metadata(path)?, file.path())?;
    file.persist(path)?;
    sync_parent(path)
}

/// Gives a file the owner and mode of the one that it replaces, which another user may need to read.
///
/// # Errors
/// Fails if this process may not set that owner.
pub fn copy_access(original: &fs::Metadata, path: &Path) -> io::Result<()> {
    // Anyone who can write to the directory could replace the path with a symbolic link.
    let file = open(path, File::options().read(true), Symlinks::Reject)?;
    let written = file.metadata()?;
    let group_reads = original.mode() & 0o040 != 0;
    if written.uid() != original.uid() || group_reads && written.gid() != original.gid() {
        std::os::unix::fs::fchown(&file, Some(original.uid()), Some(original.gid()))?;
    }
    file.set_permissions(original.permissions())
}

/// Renames a file durably.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

fn write_temp(path: &Path, bytes: &[u8], mode: u32) -> io::Result<NamedTempFile> {
    let mut file = create_locked_temp(path)?;
    file.write_all(bytes)?;
    // Set the mode through the open file, because anyone who can write to the directory could
    // replace the path with a symbolic link.
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    file.as_file().sync_all()?;
    Ok(file)
}

/// Creates a temporary file beside `path`, whose lock stops [`remove_stale`] from deleting it.
fn create_locked_temp(path: &Path) -> io::Result<NamedTempFile> {
    let name = path.file_name().ok_or_else(|| io::Error::other("the path has no file name"))?;
    LazyLock::force(&FIRST_USE);
    loop {
        let file = tempfile::Builder::new()
            .prefix(&format!(".{}.", name.to_string_lossy()))
            .rand_bytes(RANDOM_CHARS)
            .suffix(SUFFIX)
            .tempfile_in(parent_dir(path))?;
        // Where locks are unsupported, `remove_stale` deletes nothing.
        let _ = file.as_file().lock();
        // Another process can take the file for stale between its creation and the lock.
        if file.path().try_exists()? {
            return Ok(file);
        }
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent_dir(path))?.sync_all()
}

/// Returns the directory of `path`, which is `.` for a bare file name.
#[must_use]
pub fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Checks that this user can create files in `dir`.
pub fn check_writable(dir: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(dir.join("."), Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Returns the name of the file that a temporary file is meant to replace.
pub(crate) fn temp_file_target(name: &str) -> Option<&str> {
    let (target, random) = name.strip_prefix('.')?.strip_suffix(SUFFIX)?.rsplit_once('.')?;
    let is_random =
        random.len() == RANDOM_CHARS && random.bytes().all(|byte| byte.is_ascii_alphanumeric());
    (is_random && !target.is_empty()).then_some(target)
}

/// Removes the temporary files that killed processes of this user left in `dir`, ignoring errors.
///
/// Other programs may use the same naming scheme, so a temporary file is removed only if `is_ours`
/// accepts the name of the file that it was meant to replace.
pub fn remove_stale(dir: &Path, is_ours: impl Fn(&str) -> bool) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_name().to_str().and_then(temp_file_target).is_some_and(&is_ours)
            && let Some(_lock) = lock_if_stale(&entry.path(), rustix::process::geteuid().as_raw())
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Locks `path` if it is an unlocked regular file of `uid` that is older than this process.
fn lock_if_stale(path: &Path, uid: u32) -> Option<File> {
    let file = open(path, File::options().read(true), Symlinks::Reject).ok()?;
    let metadata = file.metadata().ok()?;
    let is_old = metadata.modified().is_ok_and(|modified| modified < *FIRST_USE);
    let is_candidate = metadata.is_file() && metadata.uid() == uid && is_old;
    (is_candidate && file.try_lock().is_ok()).then_some(file)
}

/// Whether [`open`] follows a symbolic link in the last path component.
#[derive(Debug, Clone, Copy)]
pub enum Symlinks {
    /// Open the file that the link names.
    Follow,
    /// Fail.
    Reject,
}

/// Opens a file without blocking on a FIFO.
pub fn open(path: &Path, options: &mut OpenOptions, symlinks: Symlinks) -> io::Result<File> {
    let flags = match symlinks {
        Symlinks::Follow => OFlags::NONBLOCK,
        Symlinks::Reject => OFlags::NONBLOCK | OFlags::NOFOLLOW,
    };
    options.custom_flags(flags.bits().cast_signed()).open(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use super::*;

    #[test]
    fn mode_is_not_applied_through_a_swapped_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let done = AtomicBool::new(false);
        let secret = NamedTempFile::new().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    for entry in fs::read_dir(dir.path()).unwrap().flatten() {
                        drop(fs::remove_file(entry.path()));
                        drop(symlink(secret.path(), entry.path()));
                    }
                }
            });
            for _ in 0..200 {
                drop(write(&dir.path().join("report"), &[0; 4096], 0o644));
            }
            done.store(true, Ordering::Relaxed);
        });
        assert_eq!(secret.as_file().metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn remove_stale_removes_only_abandoned_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let age = |path: &Path| {
            let file = open(path, File::options().read(true), Symlinks::Reject).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        };
        let stale = ".a.aB3xY9.tmp";
        for name in
            [stale, "a", "a.tmp", ".abcdef.tmp", ".a.abcde.tmp", ".a.abc-ef.tmp", ".b.abcdef.tmp"]
        {
            fs::write(path(name), "").unwrap();
            age(&path(name));
        }
        let locked = write_temp(&path("a"), b"", 0o600).unwrap();
        let recent = File::create(path(".a.recent.tmp")).unwrap();
        recent.set_modified(SystemTime::now() + Duration::from_secs(3600)).unwrap();
        symlink(path("a"), path(".a.linked.tmp")).unwrap();
        let mkfifo = std::process::Command::new("mkfifo").arg(path(".a.afifo0.tmp")).status();
        assert!(mkfifo.unwrap().success());
        age(&path(".a.afifo0.tmp"));
        age(locked.path());
        assert_eq!(
            locked.path().file_name().unwrap().to_str().and_then(temp_file_target),
            Some("a")
        );
        assert!(lock_if_stale(&path(stale), rustix::process::geteuid().as_raw() + 1).is_none());

        let count = || fs::read_dir(dir.path()).unwrap().count();
        let before = count();
        remove_stale(dir.path(), |name| name == "a");
        assert_eq!((path(stale).exists(), count()), (false, before - 1));
    }
}
