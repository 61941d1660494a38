//! Opening valid and invalid files.

use mesh_core::store::StoreErrorKind;

use super::*;
use crate::OpenError;
use crate::key::RunDigest;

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
            begin(&store, number).await.unwrap();
        }
        store.close().await;
    }
}

#[cfg(unix)]
#[tokio::test]
async fn files_are_private() {
    use std::os::unix::fs::PermissionsExt as _;

    let fixture = Fixture::new();
    let store = fixture.open().await;
    handle(&store, 1).await;
    let mut files = 0;
    for file in std::fs::read_dir(fixture.dir.path()).unwrap() {
        let file = file.unwrap();
        let metadata = file.metadata().unwrap();
        let expected = if metadata.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(metadata.permissions().mode() & 0o777, expected, "{file:?}");
        files += 1;
    }
    assert_eq!(files, 4, "the database, its write-ahead log and index, and the locks");
}

#[tokio::test]
async fn empty_file_is_initialised() {
    let fixture = Fixture::new();
    std::fs::write(fixture.path(), "").unwrap();
    handle(&fixture.open().await, 1).await;
}

#[tokio::test]
async fn concurrent_opens_create_one_store() {
    let fixture = Fixture::new();
    let stores = futures_util::future::join_all((0..4).map(|_| fixture.open())).await;
    handle(&stores[0], 1).await;
    for store in &stores {
        assert_eq!(status(store, 1).await, PROCESSED);
    }
}

#[tokio::test]
async fn success_with_timestamped_key_is_found_after_reopening() {
    let event = "019b76da-a801-7000-8000-000000000002";
    let timestamp = [0x01, 0x9b, 0x76, 0xda, 0xa8, 0x01];
    assert!(RunDigest::new(&key(event)).success.starts_with(&timestamp));
    let fixture = Fixture::new();
    handle(&fixture.open().await, event).await;
    assert_eq!(status(&fixture.open().await, event).await, PROCESSED);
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
async fn other_schema_versions_are_rejected() {
    let fixture = Fixture::new();
    fixture.populate(1).await;
    for version in [6, 8] {
        fixture.execute_sql(&format!("PRAGMA user_version = {version}"));
        let error = fixture.open_error().await;
        assert!(
            matches!(error, OpenError::UnsupportedVersion { found, .. } if found == version),
            "{error}"
        );
    }
}

#[tokio::test]
async fn corrupt_file_is_rejected() {
    let fixture = Fixture::new();
    fixture.populate(2000).await;
    // Damage to a free page would be harmless.
    fixture.execute_sql("VACUUM");
    let intact = read_file(&fixture.path());
    let page = 1024;
    let pages = intact.len() / page;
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
    assert_eq!(status(&fixture.open().await, 1999).await, cancelled());
}

#[tokio::test]
async fn missing_directory_error_names_path() {
    let fixture = Fixture::new();
    let path = fixture.dir.path().join("absent").join("store");
    let clock = Arc::new(fixture.clock.clone());
    let error = Store::open(&path, clock, StoreOptions::default()).await.unwrap_err();
    let OpenError::Io { path: reported, cause } = &error else { panic!("{error}") };
    assert_eq!((reported, cause.kind()), (&path, StoreErrorKind::Unavailable));
}

#[tokio::test]
async fn special_sqlite_names_are_treated_as_paths() {
    let fixture = Fixture::new();
    // Changing the working directory is safe, because all other tests use absolute paths.
    std::env::set_current_dir(fixture.dir.path()).unwrap();
    for name in [":memory:", "file:store?mode=memory"] {
        for expected in [DedupStatus::Started, PROCESSED] {
            let clock = Arc::new(fixture.clock.clone());
            let store = Store::open(name, clock, StoreOptions::default()).await.unwrap();
            assert_eq!(begin(&store, 1).await.unwrap(), expected, "{name}");
            succeed(&store, 1).await.unwrap();
            store.close().await;
        }
    }
}
