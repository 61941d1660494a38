//! The controller's store in an SQLite file.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use rusqlite::{Connection, OpenFlags, TransactionBehavior};
use tokio::sync::Mutex;

use super::{ControlStore, PortError};

const SCHEMA_VERSION: i64 = 1;
const BUSY_TIMEOUT: Duration = Duration::from_secs(1);

/// A [`ControlStore`] in an SQLite file with mode 600. A commit returns once it is on disk, and
/// fails if another connection holds the write lock for 1 s.
#[derive(Debug)]
pub struct SqliteStore {
    connection: Arc<Mutex<Connection>>,
}

impl SqliteStore {
    /// Opens or creates the database. This call blocks.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, is not a database, or has an unknown schema version.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, PortError> {
        let path = path.as_ref();
        if !path.try_exists()? {
            create_private(path)?;
        }
        let connection = connect(path)?;
        connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")?;
        match connection.pragma_query_value(None, "user_version", |row| row.get(0))? {
            0 => connection.execute_batch(&format!(
                "BEGIN IMMEDIATE;
                 CREATE TABLE records (key TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT;
                 PRAGMA user_version = {SCHEMA_VERSION};
                 COMMIT"
            ))?,
            SCHEMA_VERSION => {}
            other => return Err(format!("unknown schema version {other}; upgrade mesh").into()),
        }
        Ok(Self { connection: Arc::new(Mutex::new(connection)) })
    }

    /// Writes a consistent copy of the database `from`, which may be in use. This call blocks.
    ///
    /// # Errors
    /// Fails if `from` cannot be read, or if `to` exists or cannot be written.
    pub fn backup(from: &Path, to: &Path) -> Result<(), PortError> {
        let source = connect(from)?;
        let copy = create_private(to)?;
        source.execute("VACUUM INTO ?1", [to.to_str().ok_or("the path is not UTF-8")?])?;
        Ok(copy.sync_all()?)
    }

    /// Runs `operation` on a blocking thread. Operations keep their order even if a caller is
    /// cancelled, because the thread owns the lock.
    async fn run<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, PortError> {
        let mut connection = Arc::clone(&self.connection).lock_owned().await;
        Ok(tokio::task::spawn_blocking(move || operation(&mut connection)).await??)
    }
}

#[async_trait]
impl ControlStore for SqliteStore {
    async fn load(&self) -> Result<BTreeMap<String, String>, PortError> {
        self.run(|connection| {
            let mut select = connection.prepare("SELECT key, value FROM records")?;
            select.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
        })
        .await
    }

    async fn commit(&self, changes: Vec<(String, Option<String>)>) -> Result<(), PortError> {
        self.run(|connection| {
            let batch = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            for (key, value) in changes {
                match value {
                    Some(json) => batch.execute("REPLACE INTO records VALUES (?, ?)", [key, json]),
                    None => batch.execute("DELETE FROM records WHERE key = ?", [key]),
                }?;
            }
            batch.commit()
        })
        .await
    }
}

/// Creates an empty file. SQLite gives its journal files the same mode.
fn create_private(path: &Path) -> std::io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.busy_timeout(BUSY_TIMEOUT)?;
    Ok(connection)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    fn change(key: &str, value: Option<&str>) -> (String, Option<String>) {
        (key.to_owned(), value.map(str::to_owned))
    }

    #[tokio::test]
    async fn backup_during_outage_is_consistent_private_and_versioned() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.db");
        let copy = dir.path().join("copy.db");
        let store = SqliteStore::open(&path).unwrap();
        store.commit(vec![change("a", Some("1")), change("b", Some("1"))]).await.unwrap();
        store.commit(vec![change("a", Some("2")), change("b", None)]).await.unwrap();

        let other = connect(&path).unwrap();
        other.execute_batch("BEGIN IMMEDIATE; DELETE FROM records").unwrap();
        store.commit(vec![change("c", Some("1"))]).await.unwrap_err();
        SqliteStore::backup(&path, &copy).unwrap();
        drop(other);
        store.commit(vec![change("d", Some("1"))]).await.unwrap();

        let restored = SqliteStore::open(&copy).unwrap().load().await.unwrap();
        assert_eq!(restored, [("a".into(), "2".into())].into());
        assert_eq!(Vec::from_iter(store.load().await.unwrap().into_keys()), ["a", "d"]);
        for file in ["state.db", "state.db-wal", "copy.db"] {
            assert_eq!(dir.path().join(file).metadata().unwrap().mode() & 0o777, 0o600, "{file}");
        }

        connect(&copy).unwrap().execute_batch("PRAGMA user_version = 2").unwrap();
        assert!(SqliteStore::open(&copy).unwrap_err().to_string().contains("version 2"));
    }
}
