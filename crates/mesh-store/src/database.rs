//! Opens, locks, validates and migrates the SQLite database.

use std::fs::{self, OpenOptions};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, OpenFlags};

use crate::error::{OpenError, store_error};
use crate::{dedup, kv};

/// The SQLite `application_id` of a mesh store: `mesh` in ASCII.
const APPLICATION_ID: i64 = 0x6d65_7368;
/// The current schema version. Older files are migrated when they are opened.
const SCHEMA_VERSION: i64 = 2;

/// Opens or creates the database. It stays exclusively locked until the connection is closed or the
/// process exits.
pub(crate) fn open(path: &Path) -> Result<Connection, OpenError> {
    create_file(path).map_err(|error| OpenError::from_io(path, error))?;
    let open_error = |error| OpenError::from_sqlite(path, error);
    // The `./` prefix stops SQLite from interpreting the path as `:memory:` or as a URI.
    let file_path = Path::new(".").join(path);
    // Do not open another descriptor for this file: closing it would release the process's POSIX
    // locks.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let db = Connection::open_with_flags(file_path, flags).map_err(open_error)?;
    db.busy_timeout(Duration::ZERO).map_err(open_error)?;
    db.pragma_update(None, "locking_mode", "exclusive").map_err(open_error)?;
    let pragma = |name| db.pragma_query_value(None, name, |row| row.get::<_, i64>(0));
    // Write nothing until the file is known to be a mesh store.
    match pragma("application_id").map_err(open_error)? {
        APPLICATION_ID => {
            let found = pragma("user_version").map_err(open_error)?;
            if found > SCHEMA_VERSION {
                return Err(OpenError::UnsupportedVersion {
                    path: path.to_owned(),
                    found,
                    supported: SCHEMA_VERSION,
                });
            }
            configure_and_lock(&db).map_err(open_error)?;
            check_integrity(path, &db)?;
            if found < SCHEMA_VERSION {
                migrate(&db).map_err(open_error)?;
            }
        }
        0 if is_empty(&db).map_err(open_error)? => {
            configure_and_lock(&db).map_err(open_error)?;
            create_schema(&db).map_err(open_error)?;
        }
        _ => return Err(OpenError::NotAStore { path: path.to_owned() }),
    }
    Ok(db)
}

/// Creates an empty file with mode 0600, unless the file exists.
fn create_file(path: &Path) -> std::io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    match options.open(path) {
        Ok(_) => {
            // Sync the directory, so that the new file survives a power failure.
            let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
            fs::File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

fn is_empty(db: &Connection) -> rusqlite::Result<bool> {
    db.query_row("SELECT count(*) = 0 FROM sqlite_schema", [], |row| row.get(0))
}

/// Enables write-ahead logging and takes the exclusive lock.
fn configure_and_lock(db: &Connection) -> rusqlite::Result<()> {
    db.pragma_update(None, "journal_mode", "wal")?;
    db.pragma_update(None, "cache_size", -8192)?;
    // SQLite only takes the lock on the first write.
    db.execute_batch("BEGIN IMMEDIATE; COMMIT")
}

fn create_schema(db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch(&format!(
        "BEGIN IMMEDIATE;
         {};
         {};
         PRAGMA user_version = {SCHEMA_VERSION};
         PRAGMA application_id = {APPLICATION_ID};
         COMMIT",
        dedup::SCHEMA,
        kv::SCHEMA
    ))
}

/// Migrates from schema version 1, which only has the deduplication table.
fn migrate(db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch(&format!(
        "BEGIN IMMEDIATE;
         {};
         PRAGMA user_version = {SCHEMA_VERSION};
         COMMIT",
        kv::SCHEMA
    ))
}

/// Runs SQLite's quick integrity check.
fn check_integrity(path: &Path, db: &Connection) -> Result<(), OpenError> {
    let result = db.query_row("PRAGMA quick_check(1)", [], |row| row.get::<_, String>(0));
    match result.map_err(|error| OpenError::from_sqlite(path, error))?.as_str() {
        "ok" => Ok(()),
        found => {
            let code = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_CORRUPT);
            let error = rusqlite::Error::SqliteFailure(code, Some(found.to_owned()));
            Err(OpenError::Corrupt { path: path.to_owned(), source: store_error(error) })
        }
    }
}
