//! Watches a bucket through the messages that its stream republishes. Their sequence numbers reveal
//! missed changes.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::{StreamExt as _, TryStreamExt as _};
use mesh_core::port::{Incoming, Operation, ReceiveError};
use mesh_core::store::{Change, Changes, Entry, Revision, StoreError, StoreErrorKind, StoreKey};
use mesh_core::topology::BucketAddress;
use mesh_transport_util::{Queue, deadline};
use tokio::time::{Instant, timeout_at};

use super::stream::{BucketStream, KV_OPERATION, MARKER_REASON, Record};
use crate::error::store_error;
use crate::subscribe::{self, Interest};

/// Number of concurrent readers of the initial snapshot.
const SNAPSHOT_CONCURRENCY: u64 = 16;
/// Idle time after which a watch checks for missed changes.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum expected delay between storing a message and republishing it.
const REPUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn watch(
    bucket: Arc<BucketStream>,
    backlog: usize,
) -> Result<Changes, StoreError> {
    let interest = Interest::new(Operation::Subscribe, &bucket.address.changes(), None);
    let address = bucket.address.clone();
    let decode = move |message| Update::parse(message, &address).map(Ok);
    let queue = Arc::new(Queue::new(backlog));
    let updates = subscribe::start(&bucket.handle, interest, queue, bucket.timeout, decode).await;
    let updates = updates.map_err(store_error)?;
    // The subscription receives everything stored after this response.
    let range = bucket.info().await?.state;
    let watcher = Watcher {
        phase: Phase::Snapshot(snapshot(&bucket, range.first_seq, range.last_seq)),
        bucket,
        updates,
        sequence: range.last_seq,
        present: HashSet::new(),
        expected: None,
    };
    Ok(Box::pin(stream::try_unfold(watcher, |mut watcher| async {
        Ok(Some((watcher.next().await?, watcher)))
    })))
}

/// A republished message.
struct Update {
    sequence: u64,
    /// `None` if the subject is not a valid key.
    key: Option<StoreKey>,
    kind: UpdateKind,
}

enum UpdateKind {
    Put(Bytes),
    Delete,
    Expire,
}

impl Update {
    fn parse(message: async_nats::Message, address: &BucketAddress) -> Option<Self> {
        let headers = message.headers?;
        let sequence = headers.get_last("Nats-Sequence")?.as_str().parse().ok()?;
        let kind = if headers.get(MARKER_REASON).is_some() {
            UpdateKind::Expire
        } else if headers.get(KV_OPERATION).is_some() {
            UpdateKind::Delete
        } else {
            UpdateKind::Put(message.payload)
        };
        Some(Self { sequence, key: address.key_from_change(message.subject.as_str()), kind })
    }
}

type Snapshot = SelectAll<BoxStream<'static, Result<Record, StoreError>>>;

/// Reads the records with sequence numbers in `first..=last`, in any order.
fn snapshot(bucket: &Arc<BucketStream>, first: u64, last: u64) -> Snapshot {
    let chunk = (last.saturating_sub(first) / SNAPSHOT_CONCURRENCY).max(64) + 1;
    let starts = std::iter::successors(Some(first), |start| start.checked_add(chunk));
    let readers = starts.take_while(|start| *start <= last).map(|start| {
        let end = start.saturating_add(chunk - 1).min(last);
        let reader =
            stream::try_unfold((Arc::clone(bucket), start), move |(bucket, from)| async move {
                let record = if from > end { None } else { bucket.next(from).await? };
                Ok(record.filter(|record| record.revision.0 <= end).map(|record| {
                    let next = record.revision.0.saturating_add(1);
                    (record, (bucket, next))
                }))
            });
        reader.boxed()
    });
    readers.collect()
}

enum Phase {
    Snapshot(Snapshot),
    /// Receiving the changes made during the snapshot, up to this sequence number.
    CatchingUp(u64),
    Live,
}

struct Watcher {
    bucket: Arc<BucketStream>,
    updates: Incoming<Update>,
    phase: Phase,
    /// The last sequence number covered by the snapshot or by an update.
    sequence: u64,
    /// The keys that were last reported as written. What expires under another key is a delete marker.
    present: HashSet<StoreKey>,
    /// A sequence number that the server has stored, and the deadline for receiving it.
    expected: Option<(u64, Instant)>,
}

impl Watcher {
    async fn next(&mut self) -> Result<Change, StoreError> {
        loop {
            let change = match &mut self.phase {
                Phase::Snapshot(records) => match records.try_next().await? {
                    Some(record) => {
                        let entry = record.key.clone().zip(record.into_entry());
                        entry.map(|(key, entry)| Change::Written(key, entry))
                    }
                    None => {
                        self.phase = Phase::CatchingUp(self.bucket.info().await?.state.last_seq);
                        None
                    }
                },
                Phase::CatchingUp(last) if *last <= self.sequence => {
                    self.phase = Phase::Live;
                    Some(Change::CaughtUp)
                }
                Phase::CatchingUp(_) | Phase::Live => self.receive().await?,
            };
            if let Some(change) = change {
                if let Change::Written(key, _) = &change {
                    self.present.insert(key.clone());
                }
                return Ok(change);
            }
        }
    }

    /// Waits for the next update. Returns `None` if it changes no entry, or after an idle check.
    async fn receive(&mut self) -> Result<Option<Change>, StoreError> {
        let wake_at = self.expected.map_or_else(|| deadline(IDLE_CHECK_INTERVAL), |(_, at)| at);
        let Update { sequence, key, kind } = match timeout_at(wake_at, self.updates.next()).await {
            Err(_) => return self.check_idle().await.map(|()| None),
            Ok(Some(Ok(update))) => update,
            Ok(Some(Err(ReceiveError::Ended(error)))) => return Err(store_error(error)),
            Ok(Some(Err(error))) => return Err(interrupted(&error.to_string())),
            Ok(None) => return Err(interrupted("the connection is closed")),
        };
        if sequence <= self.sequence {
            return Ok(None);
        }
        if sequence != self.sequence + 1 {
            return Err(interrupted("a change was missed"));
        }
        self.sequence = sequence;
        let Some(key) = key else { return Ok(None) };
        Ok(match kind {
            UpdateKind::Put(value) => {
                Some(Change::Written(key, Entry { value, revision: Revision(sequence) }))
            }
            UpdateKind::Delete => {
                self.present.remove(&key);
                Some(Change::Removed(key))
            }
            UpdateKind::Expire => self.present.remove(&key).then_some(Change::Removed(key)),
        })
    }

    /// Checks whether the stream has a change that this watcher never received. Otherwise such a
    /// gap would be noticed only when a later update arrives.
    async fn check_idle(&mut self) -> Result<(), StoreError> {
        match self.expected.take() {
            Some((sequence, _)) if sequence > self.sequence => {
                return Err(interrupted("a change was missed"));
            }
            Some(_) => {}
            None => {
                let last = self.bucket.info().await?.state.last_seq;
                self.expected = (last > self.sequence).then(|| (last, deadline(REPUBLISH_TIMEOUT)));
            }
        }
        Ok(())
    }
}

fn interrupted(reason: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, format!("the watch must be restarted: {reason}"))
}
