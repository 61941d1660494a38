//! The recorded positions of the event consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AckFloor, Clock, ErrorKind, LogAdministration, Operation, Position, Resource, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::time::Timestamp;
use mesh_core::topology::{ConsumerRef, ConsumerSpec, StreamName, Topology};
use serde::{Deserialize, Serialize};

use super::plan::CLOSED_MAX_BYTES;

/// The holder makes several requests to the broker, which may be slow.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
const LOCK_RETRY: Duration = Duration::from_millis(10);

/// A JSON file with the ack floor and filters of each event consumer (protocol §2).
///
/// [`Genesis`](super::Genesis) recreates a deleted consumer after its recorded floor, and
/// [`Maintenance`](crate::maintenance::Maintenance) keeps the consumer's events until then. Both
/// update the file, under a lock on `<path>.lock`. The records are discarded when EVENTS is
/// recreated.
///
/// A missing file has no records. A corrupt or unreadable file is an error of kind
/// [`ErrorKind::Invalid`], which stops trimming and the creation of event consumers.
#[derive(Debug, Clone)]
pub struct FloorFile {
    path: PathBuf,
}

impl FloorFile {
    /// Uses the file at `path`. The file and its directory are created on first use.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Reads the records that apply to `events`.
    pub(crate) async fn read(
        &self,
        admin: &dyn LogAdministration,
        events: &Log,
    ) -> Result<Floors, TransportError> {
        let empty = Floors::new(events.created);
        let bytes = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(empty),
            result => result.map_err(|error| self.error("read", &error))?,
        };
        let floors: Floors = serde_json::from_slice(&bytes).map_err(|error| {
            let hint = "restore the file, or remove it to start missing consumers at new events";
            self.error("parse", &io::Error::other(format!("{error}; {hint}")))
        })?;
        if floors.stream_created == events.created {
            return Ok(floors);
        }
        // nats-server 2.12 can report a later creation time after a restart. An event from before
        // that time proves that the stream is still the same.
        let oldest = admin.read(StreamName::Events, Position::Next { from: 1, filter: None });
        if oldest.await?.is_some_and(|oldest| oldest.time < events.created) {
            return Ok(Floors { stream_created: events.created, ..floors });
        }
        // Only a stream that genesis has just created is closed.
        let is_new = events.max_bytes == CLOSED_MAX_BYTES;
        Ok(Floors { recreated: is_new.then_some(events.created).or(floors.recreated), ..empty })
    }

    /// Returns when genesis last had to create EVENTS again, because the broker had lost it.
    #[must_use]
    pub fn recreated(&self) -> Option<Timestamp> {
        serde_json::from_slice::<Floors>(&fs::read(&self.path).ok()?).ok()?.recreated
    }

    /// Waits for exclusive access. An update must hold the lock from before its first request to
    /// the broker, so that it cannot overwrite newer records.
    pub(crate) async fn lock(&self, clock: &dyn Clock) -> Result<FloorLock<'_>, TransportError> {
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        let lock = builder
            .recursive(true)
            .create(self.directory())
            .and_then(|()| File::create(self.path.with_added_extension("lock")))
            .map_err(|error| self.error("lock", &error))?;
        let deadline = clock.monotonic() + LOCK_TIMEOUT;
        loop {
            match lock.try_lock() {
                Ok(()) => return Ok(FloorLock { file: self, lock }),
                Err(TryLockError::WouldBlock) if clock.monotonic() < deadline => {
                    clock.sleep(LOCK_RETRY).await;
                }
                Err(TryLockError::WouldBlock) => {
                    let cause = format!("another process has held the lock for {LOCK_TIMEOUT:?}");
                    return Err(self.error("lock", &io::Error::other(cause)));
                }
                Err(TryLockError::Error(error)) => return Err(self.error("lock", &error)),
            }
        }
    }

    fn directory(&self) -> &Path {
        self.path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    fn error(&self, action: &str, cause: &io::Error) -> TransportError {
        TransportError::new(ErrorKind::Invalid, Operation::Inspect)
            .with_subject(self.path.to_string_lossy())
            .with_detail(format!("cannot {action} the floor file: {cause}"))
    }
}

/// Exclusive access to a [`FloorFile`], until dropped.
pub(crate) struct FloorLock<'a> {
    pub(crate) file: &'a FloorFile,
    lock: File,
}

impl Drop for FloorLock<'_> {
    fn drop(&mut self) {
        // Closing the file is not enough while a child process that is starting shares it.
        drop(self.lock.unlock());
    }
}

impl FloorLock<'_> {
    /// Replaces the file atomically and durably, unless it already has these records.
    pub(crate) fn write(&self, floors: &Floors) -> Result<(), TransportError> {
        let path = &self.file.path;
        let write = || {
            let bytes = serde_json::to_vec_pretty(floors)?;
            if fs::read(path).is_ok_and(|current| current == bytes) {
                return Ok(());
            }
            let temporary = path.with_added_extension("tmp");
            let mut file = File::create(&temporary)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(temporary, path)?;
            #[cfg(unix)]
            File::open(self.file.directory())?.sync_all()?;
            Ok(())
        };
        write().map_err(|error| self.file.error("write", &error))
    }
}

/// The content of a [`FloorFile`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Floors {
    pub(crate) stream_created: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    recreated: Option<Timestamp>,
    pub(crate) consumers: BTreeMap<ConsumerName, Floor>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Floor {
    pub(crate) sequence: u64,
    pub(crate) filters: Vec<Filter>,
    /// The oldest unsettled event, which maintenance records to detect that it has aged out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) oldest: Option<Unsettled>,
    /// The number of unsettled events when maintenance last listed the consumer.
    pub(crate) backlog: u64,
    /// The number of events that have aged out, and are not in a dead letter's count yet.
    pub(crate) aged_out: u64,
}

/// The position of an event that a consumer has not settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Unsettled {
    /// The event's sequence number in EVENTS.
    pub sequence: u64,
    /// When the broker stored the event.
    pub time: Timestamp,
}

impl Floors {
    pub(crate) fn new(stream_created: Timestamp) -> Self {
        Self { stream_created, recreated: None, consumers: BTreeMap::new() }
    }

    /// Records the floors and filters that the broker has listed.
    pub(crate) fn record(&mut self, listed: &[AckFloor]) {
        for floor in listed {
            if let Some(name) = consumer_name(floor) {
                let record = self.consumers.entry(name.clone()).or_default();
                record.sequence = floor.sequence;
                if record.filters != floor.filters {
                    (record.filters, record.oldest) = (floor.filters.clone(), None);
                }
            }
        }
    }

    /// Adds the consumers that are recorded or declared but not `listed`, each with the floor and
    /// filters that it may have once it is recreated.
    pub(crate) fn with_missing(
        &self,
        mut listed: Vec<AckFloor>,
        topology: &Topology,
    ) -> Vec<AckFloor> {
        let mut missing = self.consumers.clone();
        for spec in event_consumers(topology) {
            let record = missing.entry(spec.reference.consumer.clone()).or_default();
            record.filters.extend(spec.filters.iter().cloned());
        }
        for name in listed.iter().filter_map(consumer_name) {
            missing.remove(name);
        }
        listed.extend(missing.into_iter().map(|(name, Floor { sequence, filters, .. })| {
            let consumer = Resource::Consumer(ConsumerRef::new(StreamName::Events, name));
            AckFloor {
                consumer,
                filters,
                sequence,
                delivered: sequence,
                last_ack: None,
                backlog: 0,
                in_flight: 0,
                retrying: false,
                ordered: false,
                max_ack_pending: None,
            }
        }));
        listed
    }
}

/// Returns the consumers of EVENTS.
pub fn event_consumers(topology: &Topology) -> impl Iterator<Item = &ConsumerSpec> {
    topology.consumers().iter().filter(|spec| spec.reference.stream == StreamName::Events)
}

/// Returns the consumer's name, unless it is not a valid mesh consumer name.
pub(crate) fn consumer_name(floor: &AckFloor) -> Option<&ConsumerName> {
    match &floor.consumer {
        Resource::Consumer(reference) => Some(&reference.consumer),
        Resource::Stream(_) | Resource::Other(_) => None,
    }
}

/// Returns the first stored event after the consumer's floor that matches one of its filters.
///
/// # Errors
/// Fails if EVENTS cannot be read.
pub async fn oldest_unsettled(
    admin: &dyn LogAdministration,
    floor: &AckFloor,
) -> Result<Option<Unsettled>, TransportError> {
    first_match(admin, &floor.filters, floor.sequence.saturating_add(1)).await
}

/// Returns the first stored event at or after the sequence number `from` that matches a filter.
pub(super) async fn first_match(
    admin: &dyn LogAdministration,
    filters: &[Filter],
    from: u64,
) -> Result<Option<Unsettled>, TransportError> {
    let mut found = BTreeSet::new();
    for filter in filters {
        let filter = Some(filter.clone());
        if let Some(event) = admin.read(StreamName::Events, Position::Next { from, filter }).await?
        {
            found.insert(Unsettled { sequence: event.sequence, time: event.time });
        }
    }
    Ok(found.pop_first())
}

/// Returns the floor of a consumer that starts with the first event stored at or after `time`.
pub(crate) async fn floor_at(
    admin: &dyn LogAdministration,
    events: &Log,
    time: Timestamp,
) -> Result<u64, TransportError> {
    // A binary search. Events through `low` are older, and those after `high` are not.
    let mut low = events.first.saturating_sub(1);
    let mut high = events.last;
    while low < high {
        let from = low.midpoint(high) + 1;
        match admin.read(StreamName::Events, Position::Next { from, filter: None }).await? {
            Some(event) if event.time < time => low = from,
            _ => high = from - 1,
        }
    }
    Ok(low)
}

/// The state of a stream on a broker that has sequence numbers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Log {
    pub(crate) created: Timestamp,
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    /// `u64::MAX` if there is no limit.
    pub(crate) max_bytes: u64,
    /// `u64::MAX` if there is no limit.
    pub(crate) max_per_subject: u64,
}

impl Log {
    pub(crate) async fn inspect(
        admin: &dyn LogAdministration,
        stream: StreamName,
    ) -> Result<Self, TransportError> {
        let error =
            |kind| TransportError::new(kind, Operation::Inspect).with_subject(stream.as_str());
        let state = admin.inspect(stream).await?;
        let state =
            state.ok_or_else(|| error(ErrorKind::NotFound).with_detail("run `mesh apply`"))?;
        let (Some(created), Some(first), Some(last), Some(bytes)) =
            (state.created, state.first_sequence, state.last_sequence, state.bytes)
        else {
            return Err(error(ErrorKind::Unsupported));
        };
        Ok(Self {
            created,
            first,
            last,
            messages: state.messages,
            bytes,
            max_bytes: state.max_bytes.unwrap_or(u64::MAX),
            max_per_subject: state.max_messages_per_subject.unwrap_or(u64::MAX),
        })
    }
}
