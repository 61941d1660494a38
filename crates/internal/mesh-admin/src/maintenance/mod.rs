//! The task that forwards dead letters and trims EVENTS (protocol §2).
//!
//! RabbitMQ moves failed events to a dead-letter queue, and removes acknowledged ones. On NATS, this
//! task does both. Each round takes these steps, and a failed step does not prevent the others:
//!
//! | Module | Step |
//! |---|---|
//! | `forward` | Copies each event that a failure record names to the dead letters |
//! | `survey` | Records the consumers' ack floors, so that a deleted consumer can be recreated where it left off |
//! | `trim` | Removes the events that every consumer has settled, because a full stream refuses publishers |
//! | `evict` | Dead-letters the few unsettled events that keep a nearly full stream from being trimmed |
//! | `sweep` | On a cluster, deletes invalid messages from CONTROL and NODES |
//!
//! All durable state is on the broker or in the [`FloorFile`]. The task can therefore be killed at
//! any point, and several may run at once, without losing an event or a dead letter.

mod evict;
mod forward;
mod survey;
mod sweep;
mod trim;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, select};
use mesh_core::log_limit::LogLimit;
use mesh_core::port::{
    AckFloor, Clock, Connection, ErrorKind, LogAdministration, Operation, TransportError,
};
use mesh_core::topology::{StreamName, Topology};
use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;

use self::evict::Evictor;
use self::forward::Forwarder;
use self::survey::Survey;
use self::sweep::Sweeper;
use self::trim::Trimmer;
use crate::genesis::FloorFile;
use crate::genesis::floors::{Floors, Log};

const DEAD_LETTERS: &str = "mesh.maintenance.dead_letters";
const FORGED: &str = "mesh.maintenance.forged_records";
const QUEUED: &str = "mesh.maintenance.queued_records";
const TRIMMED: &str = "mesh.maintenance.trimmed_events";
const ERRORS: &str = "mesh.maintenance.errors";
const USAGE: &str = "mesh.stream.usage";

/// The minimum time between two log lines about errors.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between rounds while there is more work.
const BUSY_INTERVAL: Duration = Duration::from_millis(1);
/// The time without a new message after which the streams are idle.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// Turns the failure records in ADVISORIES into dead letters, and removes settled events from
/// EVENTS once the stream or a subject has reached half of its limit. At 80%, it dead-letters the
/// few unsettled events that keep many settled ones stored. On a cluster, it also deletes
/// malformed messages from CONTROL and unsigned messages from NODES.
///
/// ```no_run
/// use mesh_admin::genesis::FloorFile;
/// use mesh_admin::maintenance::Maintenance;
/// # use mesh_core::port::{Connection, TransportError};
/// # use mesh_core::topology::Topology;
///
/// # async fn maintain(controller: Connection, topology: Topology) -> Result<(), TransportError> {
/// let floors = FloorFile::new(".mesh/floors.json");
/// Maintenance::new(controller, topology)?.with_floors(floors).run().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Maintenance {
    controller: Connection,
    admin: Arc<dyn LogAdministration>,
    topology: Mutex<Arc<Topology>>,
    floors: Option<FloorFile>,
    interval: Duration,
    grace: Duration,
    last_error: Mutex<Option<String>>,
    /// The last sequence number of each stream, and the monotonic time when it was first seen.
    last_messages: Mutex<BTreeMap<StreamName, (u64, Duration)>>,
}

impl Maintenance {
    /// Creates the task for a controller's connection. Nothing happens until [`run`](Self::run).
    ///
    /// # Errors
    /// Returns `Unsupported` if the connection is not a controller's, or if the broker has no
    /// sequence numbers. Such a broker, like RabbitMQ, needs no maintenance.
    pub fn new(controller: Connection, topology: Topology) -> Result<Self, TransportError> {
        let admin = Arc::clone(controller.require_log()?);
        Ok(Self {
            controller,
            admin,
            topology: Mutex::new(Arc::new(topology)),
            floors: None,
            interval: Duration::from_millis(500),
            grace: Duration::from_secs(2),
            last_error: Mutex::new(None),
            last_messages: Mutex::default(),
        })
    }

    /// Records the consumers' ack floors in `floors`, and keeps the events of a recorded consumer
    /// that is missing. Use the same file as for genesis.
    #[must_use]
    pub fn with_floors(self, floors: FloorFile) -> Self {
        Self { floors: Some(floors), ..self }
    }

    /// Sets the pause after a round that found no work or failed. Default: 500 ms.
    #[must_use]
    pub fn with_interval(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// Sets the time that the broker has to store an advisory after it has moved an ack floor. An
    /// event whose advisory takes longer may be trimmed. Default: 2 s.
    #[must_use]
    pub fn with_grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }

    /// Replaces the topology, also while the task is running.
    pub fn set_topology(&self, topology: Topology) {
        *self.topology.lock() = Arc::new(topology);
    }

    /// Returns the error of the latest round, or `None` if that round succeeded.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    /// Runs until the connection is closed. Errors are logged and retried. Dropping the future
    /// stops the task safely.
    pub fn run(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            describe_metrics();
            let mut states = self.controller.transport().states();
            let closed = async { while states.next().await.is_some() {} };
            select(pin!(closed), pin!(self.run_rounds())).await;
        })
    }

    async fn run_rounds(&self) {
        let mut forwarder = Forwarder::default();
        let mut survey = Survey::default();
        let mut trimmer = Trimmer::default();
        let mut evictor = Evictor::default();
        let mut sweeper = Sweeper::default();
        let log_limit = LogLimit::new(1, ERROR_LOG_INTERVAL);
        tracing::info!("maintenance started");
        loop {
            // A failed step does not prevent the others.
            let results = [
                ("forwarding dead letters", forwarder.run(self).await),
                ("recording ack floors", survey.run(self, &mut forwarder).await.map(|()| false)),
                ("trimming EVENTS", trimmer.run(self, &mut forwarder).await),
                ("evicting events", evictor.run(self, &mut forwarder).await),
                ("deleting invalid messages", sweeper.run(self).await),
            ];
            let mut is_busy = false;
            let mut errors = Vec::new();
            for (step, result) in results {
                match result {
                    Ok(has_more) => is_busy |= has_more,
                    Err(error) => {
                        counter!(ERRORS, "error.type" => error.kind().as_str()).increment(1);
                        errors.push(format!("{step}: {error}"));
                    }
                }
            }
            let error = errors.into_iter().next();
            let now = self.clock().monotonic();
            if let Some(error) = error.as_deref().filter(|_| log_limit.admit(now)) {
                tracing::error!(error, "maintenance failed; retrying");
            }
            *self.last_error.lock() = error;
            self.clock().sleep(if is_busy { BUSY_INTERVAL } else { self.pause() }).await;
        }
    }

    /// Without a control plane, every replica of every service runs this task, so it slows down while
    /// the streams are idle.
    fn pause(&self) -> Duration {
        let now = self.clock().monotonic();
        let is_idle = self.last_messages.lock().values().all(|(_, seen)| now >= *seen + IDLE_AFTER);
        let is_standalone = self.topology().stream(StreamName::Control).is_none();
        if is_idle && is_standalone { self.interval.saturating_mul(4) } else { self.interval }
    }

    fn clock(&self) -> &dyn Clock {
        &**self.controller.clock()
    }

    fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.topology.lock())
    }

    /// Inspects a stream and updates its usage gauge.
    async fn inspect(&self, stream: StreamName) -> Result<Log, TransportError> {
        let log = Log::inspect(&*self.admin, stream).await?;
        let usage = log.bytes as f64 / log.max_bytes.max(1) as f64;
        gauge!(USAGE, "mesh.stream" => stream.as_str()).set(usage);
        let mut last_messages = self.last_messages.lock();
        if last_messages.get(&stream).is_none_or(|(last, _)| *last != log.last) {
            last_messages.insert(stream, (log.last, self.clock().monotonic()));
        }
        Ok(log)
    }

    /// Fails if EVENTS has been recreated, because its sequence numbers then belong to other events.
    async fn check_same_stream(&self, events: &Log) -> Result<(), TransportError> {
        let current = self.inspect(StreamName::Events).await?;
        if current.created != events.created || current.last < events.last {
            let error = TransportError::new(ErrorKind::Conflict, Operation::Inspect);
            return Err(error.with_detail("the stream has been recreated"));
        }
        Ok(())
    }

    /// Returns the `listed` consumers and those that genesis may yet create.
    async fn with_missing(
        &self,
        listed: Vec<AckFloor>,
        events: &Log,
    ) -> Result<Vec<AckFloor>, TransportError> {
        let floors = match &self.floors {
            // Genesis chooses a new consumer's start under the lock. A start that is not recorded
            // yet is therefore at or after `events.last`.
            Some(file) => file.lock(self.clock()).await?.file.read(&*self.admin, events).await?,
            None => Floors::new(events.created),
        };
        Ok(floors.with_missing(listed, &self.topology()))
    }
}

fn describe_metrics() {
    describe_counter!(DEAD_LETTERS, Unit::Count, "Stored dead letters.");
    describe_counter!(FORGED, Unit::Count, "Invalid or forged failure records that were deleted.");
    describe_gauge!(QUEUED, Unit::Count, "Failure records that are not dead letters yet.");
    describe_counter!(TRIMMED, Unit::Count, "Settled events that were removed from EVENTS.");
    describe_counter!(ERRORS, Unit::Count, "Failed maintenance steps.");
    describe_gauge!(USAGE, "The stored bytes of a stream as a fraction of its limit.");
}
