//! Key-value buckets.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use async_trait::async_trait;
use mesh_conformance::adapter::kv::{self, StoreHarness, StoreHook, TestStore};
use mesh_conformance::adapter::suite::StartError;
use mesh_core::store::{
    BucketName, KeyValue, Precondition, RemoveOutcome, Revision, StoreErrorKind, StoreKey,
    WriteOutcome,
};
use mesh_transport_util::SystemClock;

use super::*;
use crate::{BucketOptions, StoreBucket};

struct SqliteHarness;

struct StoreBackend {
    fixture: Fixture,
    store: Store,
}

#[async_trait]
impl StoreHarness for SqliteHarness {
    async fn start(&self) -> Result<Arc<dyn TestStore>, StartError> {
        let fixture = Fixture::new();
        let store = fixture.open().await;
        Ok(Arc::new(StoreBackend { fixture, store }))
    }

    fn supports(&self, _: StoreHook) -> bool {
        true
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(60)
    }
}

#[async_trait]
impl TestStore for StoreBackend {
    async fn open(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        let options = BucketOptions { watch_backlog: 64, ..BucketOptions::default() };
        Ok(Arc::new(self.store.key_value(bucket, options).await?))
    }

    async fn open_small(&self, bucket: &BucketName) -> Result<Arc<dyn KeyValue>, StartError> {
        let options = BucketOptions { max_entries: 5, ..BucketOptions::default() };
        Ok(Arc::new(self.store.key_value(bucket, options).await?))
    }

    async fn advance_time(&self, duration: Duration) {
        self.fixture.clock.advance(duration).await;
        // Give the writer thread real time to catch up.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    fn watch_capacity(&self) -> usize {
        64
    }

    async fn make_unavailable(&self) {
        self.store.close().await;
    }
}

#[tokio::test]
async fn bucket_passes_conformance_suite() {
    let report = kv::run(&SqliteHarness).await;
    report.assert_passed();
    assert_eq!(report.summary(), "25 passed, 0 unsupported, 0 skipped, 0 failed");
}

pub(super) async fn open_bucket(store: &Store) -> StoreBucket {
    store.key_value(&"test".parse().unwrap(), BucketOptions::default()).await.unwrap()
}

pub(super) fn store_key(text: impl AsRef<str>) -> StoreKey {
    StoreKey::new(text).unwrap()
}

pub(super) async fn put(bucket: &StoreBucket, key: &str, ttl: Duration) -> Revision {
    let written = bucket.write(&store_key(key), "value".into(), ttl, Precondition::Absent).await;
    let WriteOutcome::Done(revision) = written.unwrap() else { panic!("{key} already exists") };
    revision
}

#[tokio::test]
async fn entries_ttls_and_revisions_survive_restart() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    let bucket = open_bucket(&store).await;
    let minute = Duration::from_secs(60);
    let first = put(&bucket, "long", minute * 5).await;
    put(&bucket, "short", minute).await;
    let last = put(&bucket, "removed", minute).await;
    assert_eq!(bucket.remove(&store_key("removed"), None).await.unwrap(), RemoveOutcome::Done);
    store.close().await;
    let error = bucket.read(&store_key("long")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);

    fixture.clock.advance(minute).await;
    let store = fixture.open().await;
    let bucket = open_bucket(&store).await;
    let entry = bucket.read(&store_key("long")).await.unwrap().unwrap();
    assert_eq!((entry.revision, &*entry.value), (first, &b"value"[..]));
    assert_eq!(bucket.read(&store_key("short")).await.unwrap(), None);
    assert_eq!(bucket.read(&store_key("removed")).await.unwrap(), None);
    assert!(put(&bucket, "new", minute).await > last, "a revision was reused");
    store.close().await;

    // Revisions keep increasing even after every entry has been deleted.
    fixture.clock.advance(minute * 10).await;
    let store = fixture.open().await;
    let bucket = open_bucket(&store).await;
    assert_eq!(bucket.remove(&store_key("new"), None).await.unwrap(), RemoveOutcome::Done);
    store.close().await;
    let store = fixture.open().await;
    assert!(put(&open_bucket(&store).await, "newer", minute).await > last);
}

#[tokio::test]
async fn ttl_is_unaffected_by_clock_set_back() {
    let fixture = Fixture::new();
    let store = fixture.open().await;
    put(&open_bucket(&store).await, "a", Duration::from_secs(300)).await;
    store.close().await;
    let past = ManualClock::starting_at(Timestamp::from_millis(0));
    let options = StoreOptions::default();
    let store = Store::open(fixture.path(), Arc::new(past.clone()), options).await.unwrap();
    let bucket = open_bucket(&store).await;
    past.advance(Duration::from_secs(299)).await;
    assert!(bucket.read(&store_key("a")).await.unwrap().is_some());
    past.advance(Duration::from_secs(1)).await;
    assert_eq!(bucket.read(&store_key("a")).await.unwrap(), None);
}

#[tokio::test]
async fn buckets_are_exclusive_to_one_store() {
    let fixture = Fixture::new();
    let first = fixture.open().await;
    let second = fixture.open().await;
    let revision = put(&open_bucket(&first).await, "a", SECOND).await;
    let name = "other".parse().unwrap();
    let error = second.key_value(&name, BucketOptions::default()).await.unwrap_err();
    assert!(error.to_string().contains("already in use"), "{error}");

    // A store without buckets does not delete the expired entry.
    fixture.clock.advance(SECOND).await;
    handle(&second, 1).await;
    let db = rusqlite::Connection::open(fixture.path()).unwrap();
    assert!(db.prepare("SELECT 1 FROM bucket_entries").unwrap().exists([]).unwrap());

    first.close().await;
    assert!(put(&open_bucket(&second).await, "a", SECOND).await > revision);
}

#[tokio::test]
async fn failed_write_is_not_watched_or_counted() {
    use futures_util::StreamExt as _;
    use mesh_core::store::Change;

    let fixture = Fixture::new();
    let store = fixture.open().await;
    let options = BucketOptions { max_entries: 2, ..BucketOptions::default() };
    let bucket = store.key_value(&"test".parse().unwrap(), options).await.unwrap();
    let mut changes = bucket.watch().await.unwrap();
    assert_eq!(changes.next().await.unwrap().unwrap(), Change::CaughtUp);
    let first = put(&bucket, "a", SECOND).await;
    assert!(matches!(changes.next().await.unwrap().unwrap(), Change::Written(..)));
    let pages = store.set_max_pages(1).await;
    let large = bytes::Bytes::from(vec![7; 50_000]);
    let full = bucket.write(&store_key("b"), large, SECOND, Precondition::Any).await.unwrap_err();
    assert_eq!(full.kind(), StoreErrorKind::Full, "{full}");
    store.set_max_pages(pages + 1000).await;
    let second = put(&bucket, "b", SECOND).await;
    assert!(second > first);
    let Change::Written(key, entry) = changes.next().await.unwrap().unwrap() else { panic!() };
    assert_eq!((key, entry.revision), (store_key("b"), second));
}

const CHILD: &str = "MESH_TEST_STATE_CHILD";

/// The child process of `acknowledged_writes_survive_kill`. Does nothing in a normal test run.
#[tokio::test]
async fn writer_child() {
    let Ok(path) = std::env::var(CHILD) else { return };
    let clock = Arc::new(SystemClock::new());
    let store = Store::open(path, clock, StoreOptions::default()).await.unwrap();
    let bucket = open_bucket(&store).await;
    for number in 0_u64.. {
        let key = store_key(number.to_string());
        let written = bucket.write(&key, "".into(), SECOND * 600, Precondition::Absent);
        assert!(matches!(written.await.unwrap(), WriteOutcome::Done(_)));
        // Report the write only after it has been committed.
        writeln!(std::io::stderr(), "wrote {number}").unwrap();
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_kill() {
    let fixture = Fixture::new();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::kv::writer_child", "--nocapture"])
        .env(CHILD, fixture.path())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let stderr = BufReader::new(child.stderr.take().unwrap());
    let mut last = 0_u64;
    for line in stderr.lines() {
        let line = line.unwrap();
        let Some(number) = line.strip_prefix("wrote ") else { continue };
        last = number.parse().unwrap();
        if last == 30 {
            child.kill().unwrap();
        }
    }
    child.wait().unwrap();
    assert!(last >= 30);
    let clock = Arc::new(SystemClock::new());
    let store = Store::open(fixture.path(), clock, StoreOptions::default()).await.unwrap();
    let bucket = open_bucket(&store).await;
    for number in 0..=last {
        let key = store_key(number.to_string());
        let written = bucket.write(&key, "".into(), SECOND, Precondition::Absent).await.unwrap();
        assert_eq!(written, WriteOutcome::Conflict, "{number} of {last}");
    }
}
