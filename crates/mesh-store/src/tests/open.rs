//! Opening valid and invalid files.

use mesh_core::store::StoreErrorKind;

use super::*;
use crate::OpenError;

impl Fixture {
    /// Returns the error from opening the store, and checks that the file is unchanged.
    async fn open_error(&self) -> OpenError {
        let before = read_file(&self.path());
        let clock = Arc::new(self.clock.clone());
        let error = Store::open(self.path(), clock, StoreOptions::default()).await.unwrap_err();
        assert!(error.to_string().contains(self.path().to_str().unwrap()), "{error}");
        assert!(read_file(&self.path()) == before, "the file was modified");
        error
    }

    /// Creates a store with `events` started entries and closes it.
    async fn populate(&self, events: usize) {
        let store = self.open().await;
        for number in 0..events {
            store.begin(&key(number)).await.unwrap();
        }
        store.close().await;
    }

    /// Modifies the database directly.
    fn execute_sql(&self, sql: &str) {
        rusqlite::Connection::open(self.path()).unwrap().execute_batch(sql).unwrap();
    }
}

#[cfg(unix)]
#[tokio::test]
async fn files_are_created_with_mode_0600() {
    use std::os::unix::fs::PermissionsExt as _;

    let fixture = Fixture::new();
    let store = fixture.open().await;
    handle(&store, 1).await;
    let mut files = 0;
    for file in std::fs::read_dir(fixture.dir.path()).unwrap() {
        let file = file.unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{file:?}");
        files += 1;
    }
    assert_eq!(files, 2, "the database and its write-ahead log");
}

#[tokio::test]
async fn empty_file_is_initialised() {
    let fixture = Fixture::new();
    std::fs::write(fixture.path(), "").unwrap();
    handle(&fixture.open().await, 1).await;
}

#[tokio::test]
async fn second_open_fails_without_affecting_first() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    handle(&store, 1).await;
    for _ in 0..2 {
        let clock = Arc::new(fixture.clock.clone());
        let error = Store::open(fixture.path(), clock, StoreOptions::default()).await.unwrap_err();
        assert!(matches!(error, OpenError::InUse { .. }), "{error}");
    }
    assert_eq!(status(&store, 1).await, DedupStatus::Processed);
    handle(&store, 2).await;
    store.close().await;
    assert_eq!(status(&fixture.open().await, 2).await, DedupStatus::Processed);
}

#[tokio::test]
async fn non_database_file_is_rejected() {
    let fixture = Fixture::new();
    for text in ["# settings\n".to_owned(), "x".repeat(10_000)] {
        std::fs::write(fixture.path(), text).unwrap();
        let error = fixture.open_error().await;
        assert!(matches!(error, OpenError::NotAStore { .. }), "{error}");
    }
}

#[tokio::test]
async fn foreign_database_is_rejected() {
    let fixture = Fixture::new();
    fixture.execute_sql("CREATE TABLE letters (id INTEGER)");
    let error = fixture.open_error().await;
    assert!(matches!(error, OpenError::NotAStore { .. }), "{error}");
    fixture.execute_sql("PRAGMA application_id = 7; DROP TABLE letters");
    let error = fixture.open_error().await;
    assert!(matches!(error, OpenError::NotAStore { .. }), "{error}");
}

#[tokio::test]
async fn newer_schema_version_is_rejected() {
    let fixture = Fixture::new();
    fixture.populate(1).await;
    fixture.execute_sql("PRAGMA user_version = 3");
    let error = fixture.open_error().await;
    assert!(
        matches!(error, OpenError::UnsupportedVersion { found: 3, supported: 2, .. }),
        "{error}"
    );
}

#[tokio::test]
async fn corrupt_file_is_rejected() {
    let fixture = Fixture::new();
    fixture.populate(2000).await;
    let intact = read_file(&fixture.path());
    let (page, pages) = (4096, intact.len() / 4096);
    assert!(pages > 20, "{pages}");

    let mut overwritten = intact.clone();
    overwritten[page * (pages / 2)..page * (pages / 2) + 1000].fill(0xa5);
    let mut zeroed_page = intact.clone();
    zeroed_page[page..2 * page].fill(0);
    let truncated = intact[..page * (pages / 2)].to_vec();
    for contents in [overwritten, zeroed_page, truncated] {
        std::fs::write(fixture.path(), contents).unwrap();
        let error = fixture.open_error().await;
        assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    }
    // Restoring a backup makes the store usable again.
    std::fs::write(fixture.path(), intact).unwrap();
    assert_eq!(fixture.open().await.begin(&key(1999)).await.unwrap(), DedupStatus::Interrupted);
}

#[tokio::test]
async fn missing_directory_error_names_path() {
    let fixture = Fixture::new();
    let path = fixture.dir.path().join("absent").join("store");
    let clock = Arc::new(fixture.clock.clone());
    let error = Store::open(&path, clock, StoreOptions::default()).await.unwrap_err();
    let OpenError::Io { path: reported, source } = &error else { panic!("{error}") };
    assert_eq!((reported, source.kind()), (&path, StoreErrorKind::Unavailable));
}

#[tokio::test]
async fn special_sqlite_names_are_treated_as_paths() {
    let fixture = Fixture::new();
    // Changing the working directory is safe, because all other tests use absolute paths.
    std::env::set_current_dir(fixture.dir.path()).unwrap();
    for name in [":memory:", "file:store?mode=memory"] {
        for expected in [DedupStatus::New, DedupStatus::Processed] {
            let clock = Arc::new(fixture.clock.clone());
            let store = Store::open(name, clock, StoreOptions::default()).await.unwrap();
            assert_eq!(store.begin(&key(1)).await.unwrap(), expected, "{name}");
            store.record(key(1)).await.unwrap();
            store.close().await;
        }
    }
}
