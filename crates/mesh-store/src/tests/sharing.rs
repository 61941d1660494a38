//! Several owners of one file.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Command, Stdio};

use futures_util::future::join_all;

use super::*;

#[tokio::test]
async fn run_of_live_owner_is_not_changed_by_others() {
    let fixture = Fixture::new();
    let (first, second) = (fixture.open().await, fixture.open().await);
    assert_eq!(begin(&first, 1).await.unwrap(), DedupStatus::Started);
    for outcome in [RunOutcome::Cancelled, failure()] {
        second.finish(&key(1), outcome).await.unwrap();
        assert_eq!(begin(&second, 1).await.unwrap(), DedupStatus::Running);
    }
    assert_eq!(status(&first, 1).await, DedupStatus::Changed(failed_once()));
    succeed(&first, 1).await.unwrap();
    assert_eq!(begin(&second, 1).await.unwrap(), DedupStatus::Processed);
}

#[tokio::test]
async fn closing_or_dropping_cancels_only_own_runs() {
    let fixture = Fixture::new();
    let (closed, dropped) = (fixture.open().await, fixture.open().await);
    let observer = fixture.open().await;
    begin(&closed, 1).await.unwrap();
    begin(&dropped, 2).await.unwrap();
    closed.close().await;
    assert_eq!(status(&observer, 1).await, cancelled());
    assert_eq!(status(&observer, 2).await, DedupStatus::Running);
    drop(dropped);
    wait_for_status(&observer, 2, &cancelled()).await;
}

#[tokio::test]
async fn concurrent_owners_start_each_event_once_and_share_totals() {
    let fixture = Fixture::new();
    let stores = join_all((0..4).map(|_| fixture.open())).await;
    let calls = stores.iter().flat_map(|store| {
        (0..300).map(move |event| async move {
            let started = begin(store, event).await.unwrap() == DedupStatus::Started;
            if started {
                succeed(store, event).await.unwrap();
            }
            usize::from(started)
        })
    });
    assert_eq!(join_all(calls).await.into_iter().sum::<usize>(), 300);
    for store in &stores {
        let stats = store.dedup_stats().await.unwrap();
        assert_eq!((stats.entries, stats.runs), (300, 0));
    }
}

#[tokio::test]
async fn owner_with_slower_clock_uses_time_of_last_write() {
    let fixture = Fixture::new();
    let ahead = fixture.open_with_limits(10 * SECOND, 10).await;
    let stopped = Arc::new(ManualClock::new());
    let behind = Store::open(fixture.path(), stopped, StoreOptions::default()).await.unwrap();
    fixture.clock.advance(100 * SECOND).await;
    handle(&ahead, 1).await;
    handle(&behind, 2).await;
    assert_eq!(status(&ahead, 2).await, DedupStatus::Processed);
}

const CHILD: &str = "MESH_TEST_OWNER_CHILD";

/// The child process of `killed_owner_counts_as_one_interruption`. Starts event 1, fails event 2 and
/// waits. Does nothing in a normal test run.
#[tokio::test]
async fn owner_child() {
    let Ok(path) = std::env::var(CHILD) else { return };
    let clock = Arc::new(ManualClock::new());
    let store = Store::open(path, clock, StoreOptions::default()).await.unwrap();
    let DedupStatus::Changed(history) = status(&store, 1).await else { panic!("not runnable") };
    assert_eq!(store.begin(&key(1), &history).await.unwrap(), DedupStatus::Started);
    store.finish(&key(2), failure()).await.unwrap();
    eprintln!("started");
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

fn start_child(path: &Path) -> Child {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::sharing::owner_child", "--nocapture"])
        .env(CHILD, path)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stderr.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "started\n");
    child
}

#[tokio::test]
async fn killed_owner_counts_as_one_interruption() {
    let fixture = Fixture::new();
    let stores = [fixture.open().await, fixture.open().await];
    for kills in 1..=2 {
        let mut child = start_child(&fixture.path());
        assert_eq!(begin(&stores[0], 1).await.unwrap(), DedupStatus::Running);
        child.kill().unwrap();
        child.wait().unwrap();
        for store in stores.iter().cycle().take(4) {
            assert_eq!(begin(store, 1).await.unwrap(), DedupStatus::Changed(interrupted(kills)));
        }
    }
    let DedupStatus::Changed(history) = status(&stores[0], 2).await else { panic!("no history") };
    assert_eq!(history.failures, 2);

    // Opening removes the lock files of dead owners, and only those.
    let store = fixture.open().await;
    let files = std::fs::read_dir(fixture.dir.path().join("store-locks")).unwrap();
    assert_eq!(files.count(), 4, "`open` and three owners");
    assert_eq!(store.begin(&key(1), &interrupted(2)).await.unwrap(), DedupStatus::Started);
    assert_eq!(status(&stores[0], 1).await, DedupStatus::Running);
}
