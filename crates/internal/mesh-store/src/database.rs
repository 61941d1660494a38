//! Creates, opens and validates the SQLite database.

use std::io::ErrorKind;
use std::path::Path;

use rusqlite::{Connection, OpenFlags};

use crate::error::{OpenError, store_error};
use crate::locks::{private_file, wait_for_lock};
use crate::{dedup, kv};

/// The SQLite `application_id` of a mesh store: `mesh` in ASCII.
const APPLICATION_ID: i64 = 0x6d65_7368;
/// The schema version. Files of any other version are rejected.
const SCHEMA_VERSION: i64 = 7;
/// The length of the write-ahead log at which it is copied to the database. Each such checkpoint
/// makes the handlers wait for the disk.
const CHECKPOINT_BYTES: i64 = 4_000_000;
/// A commit changes a few bytes, but logs whole pages. Small pages therefore mean fewer checkpoints.
const PAGE_BYTES: i64 = 1024;
/// The size of the largest file whose integrity is checked on every open. The check reads the whole
/// file, and a store is opened whenever a process starts.
const MAX_CHECKED_BYTES: i64 = 16 << 20;

/// Opens or creates the database. The caller must hold the `open` lock, so that only one process
/// creates the schema.
pub(crate) fn open(path: &Path) -> Result<Connection, OpenError> {
    create_file(path).map_err(|error| OpenError::from_io(path, error))?;
    let open_error = |error| OpenError::from_sqlite(path, error);
    // The `./` prefix stops SQLite from interpreting the path as `:memory:` or as a URI.
    let file_path = Path::new(".").join(path);
    // Do not open another descriptor for this file: closing it would release the process's POSIX
    // locks.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut db = Connection::open_with_flags(file_path, flags).map_err(open_error)?;
    // SQLite falls back to read-only access if the file is not writable.
    if db.is_readonly(rusqlite::MAIN_DB).map_err(open_error)? {
        return Err(OpenError::from_io(path, ErrorKind::PermissionDenied.into()));
    }
    db.busy_handler(Some(wait_for_lock)).map_err(open_error)?;
    db.set_prepared_statement_cache_capacity(32);
    let pragma = |name| db.pragma_query_value(None, name, |row| row.get::<_, i64>(0));
    // Write nothing until the file is known to be a mesh store.
    let is_new = match pragma("application_id").map_err(open_error)? {
        APPLICATION_ID => false,
        0 if is_empty(&db).map_err(open_error)? => true,
        _ => return Err(OpenError::NotAStore { path: path.to_owned() }),
    };
    let version = pragma("user_version").map_err(open_error)?;
    if !is_new && version != SCHEMA_VERSION {
        return Err(OpenError::UnsupportedVersion {
            path: path.to_owned(),
            found: version,
            supported: SCHEMA_VERSION,
        });
    }
    if used_bytes(&db).map_err(open_error)? <= MAX_CHECKED_BYTES {
        check_integrity(path, &db)?;
    }
    // This has no effect on an existing file.
    db.pragma_update(None, "page_size", PAGE_BYTES).map_err(open_error)?;
    db.pragma_update(None, "journal_mode", "wal").map_err(open_error)?;
    db.pragma_update(None, "cache_size", -8192).map_err(open_error)?;
    let log_pages = CHECKPOINT_BYTES / pragma("page_size").map_err(open_error)?;
    db.pragma_update(None, "wal_autocheckpoint", log_pages).map_err(open_error)?;
    if is_new {
        create_schema(&db).map_err(open_error)?;
    }
    if !has_fingerprints(&db).map_err(open_error)? {
        db.execute_batch(dedup::ADD_FINGERPRINT).map_err(open_error)?;
    }
    Ok(db)
}

/// Returns the size of the database, excluding free pages.
pub(crate) fn used_bytes(db: &Connection) -> rusqlite::Result<i64> {
    let pragma = |name: &str| {
        let mut statement = db.prepare_cached(name)?;
        statement.query_row([], |row| row.get::<_, i64>(0))
    };
    let pages = pragma("PRAGMA page_count")?.saturating_sub(pragma("PRAGMA freelist_count")?);
    Ok(pages.saturating_mul(pragma("PRAGMA page_size")?))
}

/// Creates an empty file with mode 0600, unless the file exists.
fn create_file(path: &Path) -> std::io::Result<()> {
    match private_file().create_new(true).open(path) {
        Ok(_) if cfg!(unix) => {
            // Sync the directory, so that the new file survives a power failure.
            let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
            std::fs::File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
        }
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

fn is_empty(db: &Connection) -> rusqlite::Result<bool> {
    db.query_row("SELECT count(*) = 0 FROM sqlite_schema", [], |row| row.get(0))
}

/// The oldest supported rusqlite has no `column_exists`.
fn has_fingerprints(db: &Connection) -> rusqlite::Result<bool> {
    db.prepare("SELECT 1 FROM pragma_table_info('events') WHERE name = 'fingerprint'")?.exists([])
}

fn create_schema(db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch("BEGIN IMMEDIATE")?;
    db.execute_batch(dedup::SCHEMA)?;
    db.execute_batch(kv::SCHEMA)?;
    db.pragma_update(None, "user_version", SCHEMA_VERSION)?;
    db.pragma_update(None, "application_id", APPLICATION_ID)?;
    db.execute_batch("COMMIT")
}

/// Runs SQLite's quick integrity check.
fn check_integrity(path: &Path, db: &Connection) -> Result<(), OpenError> {
    let result = db.query_row("PRAGMA quick_check(1)", [], |row| row.get::<_, String>(0));
    match result.map_err(|error| OpenError::from_sqlite(path, error))?.as_str() {
        "ok" => Ok(()),
        found => {
            let code = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_CORRUPT);
            let error = rusqlite::Error::SqliteFailure(code, Some(found.to_owned()));
            Err(OpenError::Corrupt { path: path.to_owned(), cause: store_error(error) })
        }
    }
}
