//! Watching a bucket for changes.

use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::{StreamExt as _, stream};
use mesh_core::store::{Change, Changes, StoreError, StoreErrorKind};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::StoreBucket;
use super::table::{KvTable, SequencedChange, Snapshot};
use crate::options::Durability;

/// The maximum number of expired entries that a watcher deletes per transaction.
const EXPIRE_BATCH: i64 = 256;

/// Streams the current entries, followed by changes. The watcher itself deletes entries when they
/// expire, so that expiry is reported even if the store is idle.
pub(super) async fn watch(bucket: StoreBucket) -> Result<Changes, StoreError> {
    let name = bucket.name().clone();
    let snapshot =
        bucket.writer().execute(Durability::ProcessCrash, bucket.ordering_key(""), move |tables| {
            tables.kv.snapshot(tables.db, &name, tables.now)
        });
    let closed = || StoreError::new(StoreErrorKind::Unavailable, "the bucket is closed");
    let Snapshot { entries, sequence, changes } = snapshot.await?.ok_or_else(closed)?;
    let watcher = Watcher { bucket, sequence, changes, next_expiry: NextExpiry::Unknown };
    let entries = stream::iter(entries).chain(stream::iter([Change::CaughtUp])).map(Ok);
    Ok(Box::pin(entries.chain(stream::unfold(Some(watcher), |watcher| async {
        let mut watcher = watcher?;
        match watcher.next().await {
            Ok(change) => Some((Ok(change), Some(watcher))),
            Err(error) => Some((Err(error), None)),
        }
    }))))
}

struct Watcher {
    bucket: StoreBucket,
    /// The sequence number of the last change that was yielded.
    sequence: i64,
    changes: Receiver<SequencedChange>,
    next_expiry: NextExpiry,
}

enum NextExpiry {
    Unknown,
    Never,
    /// A monotonic time.
    At(Duration),
}

impl Watcher {
    async fn next(&mut self) -> Result<Change, StoreError> {
        loop {
            if matches!(self.next_expiry, NextExpiry::Unknown) {
                self.next_expiry = self.expire().await?;
            }
            let received = {
                let receive = std::pin::pin!(self.changes.recv());
                match self.next_expiry {
                    NextExpiry::At(deadline) => {
                        let clock = self.bucket.clock();
                        let remaining = deadline.saturating_sub(clock.monotonic());
                        match select(receive, clock.sleep(remaining)).await {
                            Either::Left((received, _)) => Some(received),
                            Either::Right(_) => None,
                        }
                    }
                    _ => Some(receive.await),
                }
            };
            let Some(received) = received else {
                self.next_expiry = NextExpiry::Unknown;
                continue;
            };
            let (sequence, change) = received.map_err(|error| watch_error(&error))?;
            // The new entry may be the next one to expire.
            if matches!(change, Change::Written(..)) {
                self.next_expiry = NextExpiry::Unknown;
            }
            if sequence > self.sequence {
                self.sequence = sequence;
                return Ok(change);
            }
        }
    }

    /// Deletes expired entries and returns the next expiry time.
    async fn expire(&self) -> Result<NextExpiry, StoreError> {
        let key = self.bucket.ordering_key("");
        let next = self.bucket.writer().execute(Durability::ProcessCrash, key, |tables| {
            tables.kv.expire(tables.db, tables.now, EXPIRE_BATCH)?;
            let next = KvTable::next_expiry(tables.db)?;
            Ok(next.map(|expires_at| expires_at.saturating_sub(tables.now)))
        });
        let Some(remaining) = next.await? else { return Ok(NextExpiry::Never) };
        let remaining = Duration::from_millis(remaining.max(0).unsigned_abs());
        Ok(NextExpiry::At(self.bucket.clock().monotonic().saturating_add(remaining)))
    }
}

fn watch_error(error: &RecvError) -> StoreError {
    let detail = match error {
        RecvError::Lagged(_) => "the watcher lagged too far behind; start a new watch",
        RecvError::Closed => "the store is closed",
    };
    StoreError::new(StoreErrorKind::Unavailable, detail)
}
