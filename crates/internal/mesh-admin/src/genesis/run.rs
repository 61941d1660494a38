//! The genesis run, and the removal of unmanaged consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_core::event::DeliverySettings;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    Administration, Capability, Connection, Drift, ErrorKind, Operation, Resource, Setting,
    TransportError,
};
use mesh_core::topology::{
    ConsumerRef, ConsumerSpec, DeliverFrom, SeatAddress, StreamName, Topology,
};
use serde::{Deserialize, Serialize};

use super::alarms::dead_letters::is_queue_limit;
use super::drift::{Approval, DriftReport, DriftStatus, Usage};
use super::fence::is_events_subjects;
use super::floors::{Floor, FloorFile, Floors, Log, consumer_name, event_consumers, floor_at};
use super::history::{TrimmedHistory, find_trimmed};
use super::plan::{CLOSED_MAX_BYTES, existing_part, resources, steps, streams_only};
use super::reading::Reading;
use super::resources::CONCURRENT_REQUESTS;
use super::serde_text;

/// The changes that a run may make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// Change nothing.
    DryRun,
    /// Create missing resources and report drift.
    Create,
    /// Create missing resources and reconcile drift that is safe or approved.
    Reconcile,
}

/// The result of a run, including the progress made before an error.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The resources that this run created.
    #[serde(serialize_with = "serde_text::list", deserialize_with = "serde_text::resources")]
    pub created: Vec<Resource>,
    /// The resources that are still missing after a dry run or an error.
    #[serde(serialize_with = "serde_text::list", deserialize_with = "serde_text::resources")]
    pub missing: Vec<Resource>,
    /// The number of resources that already existed.
    pub existing: usize,
    /// The settings that differ from the topology.
    pub drift: Vec<DriftReport>,
    /// The resources that are not in the topology, if the broker can list them.
    pub unmanaged: Vec<Unmanaged>,
    /// The checks that this broker does not support.
    pub unsupported: Vec<SkippedCheck>,
    /// The new consumers that ask for events which may no longer be stored.
    #[serde(skip)]
    pub trimmed: Vec<TrimmedHistory>,
    /// The error that ended the run. Running genesis again continues from where it stopped.
    #[serde(serialize_with = "serde_text::optional", skip_deserializing)]
    pub error: Option<GenesisError>,
}

impl Report {
    /// Returns whether the broker now matches the topology.
    #[must_use]
    pub fn is_converged(&self) -> bool {
        let reconciled = |drift: &DriftReport| drift.status == DriftStatus::Reconciled;
        self.error.is_none() && self.missing.is_empty() && self.drift.iter().all(reconciled)
    }
}

/// A check that a [`Report`] does not cover. Its JSON form is the text that users see.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SkippedCheck {
    /// The settings of existing resources, in a dry run.
    #[serde(rename = "drift: this broker cannot check it without declaring resources")]
    Drift,
    /// The policies that give queues their dead-letter exchange.
    #[serde(rename = "dead-letter exchanges of legacy modules: AMQP cannot read policies")]
    Policies,
    /// The resources that are not in the topology.
    #[serde(rename = "unmanaged resources: this broker cannot list them")]
    Listing,
    /// A check of the caller or of a newer controller, which is only displayed.
    #[serde(untagged)]
    Other(String),
}

impl fmt::Display for SkippedCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A broker error and the step in which it occurred.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{step}: {source}")]
#[non_exhaustive]
pub struct GenesisError {
    /// The step that failed.
    pub step: &'static str,
    /// The broker's error.
    pub source: TransportError,
}

/// Attributes the error to the inspection step. Other steps name themselves with `during`.
impl From<TransportError> for GenesisError {
    fn from(source: TransportError) -> Self {
        Self { step: "inspecting the broker", source }
    }
}

const RECORDING: &str = "recording ack floors";

fn during(step: &'static str) -> impl Fn(TransportError) -> GenesisError {
    move |source| GenesisError { step, source }
}

/// A resource that is not in the topology. Genesis reports it and leaves it in place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Unmanaged {
    /// The resource.
    #[serde(with = "serde_text")]
    pub object: Resource,
    /// For a consumer, the number of undelivered or unacknowledged messages.
    pub pending: Option<u64>,
    /// For a consumer, whether it has a subscriber.
    pub has_subscriber: Option<bool>,
}

/// Brings a broker in line with a topology.
///
/// ```
/// use std::sync::Arc;
///
/// use mesh_admin::genesis::{Genesis, Mode};
/// use mesh_core::identity::Principal;
/// use mesh_core::permissions::Permissions;
/// use mesh_core::topology::Topology;
/// use mesh_transport_mem::InMemoryDurableBroker;
/// use mesh_transport_util::SystemClock;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let broker = InMemoryDurableBroker::builder(Arc::new(SystemClock::new())).build();
/// let principal = Principal::Controller { name: "c1".parse()? };
/// let controller = broker.connect(principal, Permissions::allow_all())?;
///
/// let report = Genesis::new(&Topology::new()).run(&controller, Mode::Create).await;
/// assert!(report.is_converged());
/// assert_eq!(report.created.len(), 8); // Six streams and two consumers.
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Genesis<'a> {
    pub(super) topology: &'a Topology,
    floors: Option<FloorFile>,
    approvals: Vec<Approval>,
    fenced: bool,
    pub(super) delivery: BTreeMap<ConsumerName, DeliverySettings>,
}

impl<'a> Genesis<'a> {
    /// Creates a genesis for a topology.
    #[must_use]
    pub fn new(topology: &'a Topology) -> Self {
        Self {
            topology,
            floors: None,
            approvals: Vec::new(),
            fenced: false,
            delivery: BTreeMap::new(),
        }
    }

    /// Records the event consumers in `floors`, and recreates a recorded consumer after its ack
    /// floor. A consumer without a record starts at its [start time](Topology::start_time). By
    /// default, every missing event consumer starts at new events.
    ///
    /// The file is not used on a broker without sequence numbers, and a dry run does not change it.
    #[must_use]
    pub fn with_floors(self, floors: FloorFile) -> Self {
        Self { floors: Some(floors), ..self }
    }

    /// Sets the drift that may be reconciled despite its consequences.
    #[must_use]
    pub fn with_approvals(self, approvals: impl IntoIterator<Item = Approval>) -> Self {
        Self { approvals: approvals.into_iter().collect(), ..self }
    }

    /// Sets whether a cutover may have [fenced](super::set_events_fenced) EVENTS. If so, genesis
    /// neither restores the stream's subjects nor reports them as drift. Default: `false`.
    #[must_use]
    pub fn with_fence(self, fenced: bool) -> Self {
        Self { fenced, ..self }
    }

    /// Sets the `[delivery]` table of each event consumer's module, by which a [status](super::Status)
    /// tells a stalled module from one with long jobs or retries.
    #[must_use]
    pub fn with_delivery(self, delivery: BTreeMap<ConsumerName, DeliverySettings>) -> Self {
        Self { delivery, ..self }
    }

    /// Runs genesis on the controller's connection. It is idempotent and resumes an interrupted run.
    ///
    /// On a NATS cluster, each request waits about 15 s for a leader, and then fails with `NoQuorum`.
    pub fn run<'r>(&'r self, connection: &'r Connection, mode: Mode) -> BoxFuture<'r, Report> {
        Box::pin(async move {
            let mut report = Report::default();
            report.error = self.try_run(connection, mode, &mut report).await.err();
            let created: BTreeSet<&Resource> = report.created.iter().collect();
            report.missing.retain(|resource| !created.contains(resource));
            report
        })
    }

    async fn try_run(
        &self,
        connection: &Connection,
        mode: Mode,
        report: &mut Report,
    ) -> Result<(), GenesisError> {
        let admin = &**connection.administration()?;
        let topology = self.topology;
        let can_update = connection.transport().capabilities().has(Capability::Reconcile);
        let mut existing = self.list(admin, report).await?;
        report.missing =
            resources(topology).filter(|resource| !existing.contains(resource)).collect();
        report.existing = resources(topology).count() - report.missing.len();
        report.trimmed = find_trimmed(self, connection, &report.missing).await?;

        // A new EVENTS stays closed until its consumers exist (see `plan`). An interrupted run may
        // have left it closed.
        let mut opens_events = can_update && mode != Mode::DryRun;
        if opens_events && existing.contains(&Resource::Stream(StreamName::Events)) {
            let state = admin.inspect(StreamName::Events).await?;
            opens_events = state.is_none_or(|state| state.max_bytes == Some(CLOSED_MAX_BYTES));
        }

        if mode == Mode::DryRun && !can_update {
            report.unsupported.push(SkippedCheck::Drift);
        } else {
            let part = existing_part(topology, &existing);
            let mut drift = admin.assert(&part).await?;
            drift.retain(|drift| !(opens_events && is_events_size(drift)));
            drift.retain(|drift| !is_queue_limit(drift));
            drift.retain(|drift| !(self.fenced && is_events_subjects(drift)));
            let usage = Usage { controller: connection, topology };
            report.drift = self.handle_drift(&usage, &part, drift, mode).await?;
        }

        if mode != Mode::DryRun {
            let steps = steps(topology, &existing, opens_events);
            self.create(connection, steps, &mut existing, report).await?;
        }
        if opens_events {
            self.open_events(admin).await.map_err(during("opening EVENTS to publishers"))?;
        }

        if mode != Mode::DryRun && existing.contains(&Resource::Stream(StreamName::Events)) {
            self.record_floors(connection).await.map_err(during(RECORDING))?;
        }

        report.unmanaged = self.unmanaged(admin, &existing).await?;
        Ok(())
    }

    /// Asserts each step, and adds what it has created to `existing` and to the report.
    async fn create(
        &self,
        connection: &Connection,
        steps: Vec<Topology>,
        existing: &mut BTreeSet<Resource>,
        report: &mut Report,
    ) -> Result<(), GenesisError> {
        let admin = &**connection.administration()?;
        let mut floors = None;
        for mut step in steps {
            if event_consumers(&step).next().is_some() {
                if floors.is_none() {
                    floors = self.record_floors(connection).await.map_err(during(RECORDING))?;
                }
                step = resume(step, floors.as_ref());
            }
            let result = admin.assert(&step).await;
            let new: Vec<_> = resources(&step).filter(|it| !existing.contains(it)).collect();
            for resource in new {
                // A step that has failed may still have created some of its resources.
                if result.is_ok() || exists(admin, &resource).await.unwrap_or(false) {
                    existing.insert(resource.clone());
                    report.created.push(resource);
                }
            }
            result.map_err(during("creating resources"))?;
        }
        Ok(())
    }

    /// Lists the broker's resources. If the broker does not support listing, checks each resource
    /// of the topology individually instead.
    async fn list(
        &self,
        admin: &dyn Administration,
        report: &mut Report,
    ) -> Result<BTreeSet<Resource>, TransportError> {
        match admin.list().await {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                report.unsupported.push(SkippedCheck::Listing);
            }
            listed => return listed.map(BTreeSet::from_iter),
        }
        // Each queue on a crashed node takes seconds to look up.
        let mut lookups = Vec::new();
        for resource in resources(self.topology) {
            lookups.push(async move {
                Ok::<_, TransportError>(exists(admin, &resource).await?.then_some(resource))
            });
        }
        let found: Vec<_> =
            stream::iter(lookups).buffered(CONCURRENT_REQUESTS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    async fn handle_drift(
        &self,
        usage: &Usage<'_>,
        existing: &Topology,
        drift: Vec<Drift>,
        mode: Mode,
    ) -> Result<Vec<DriftReport>, GenesisError> {
        let mut reports = Vec::new();
        let mut updates = Vec::new();
        for drift in &drift {
            let approved = self.approvals.iter().any(|approval| approval.covers(drift));
            let report = DriftReport::assess(drift, approved, usage).await?;
            if mode == Mode::Reconcile && report.status == DriftStatus::Reconcilable {
                updates.push(drift.clone());
            }
            reports.push(report);
        }
        if !updates.is_empty() {
            let reconciling = usage.controller.administration()?.reconcile(existing, &updates);
            let after = reconciling.await.map_err(during("reconciling"))?;
            for (report, drift) in reports.iter_mut().zip(&drift) {
                if report.status == DriftStatus::Reconcilable {
                    report.record_update(drift, &after);
                }
            }
        }
        Ok(reports)
    }

    pub(super) fn floor_file(&self, connection: &Connection) -> Option<&FloorFile> {
        connection.log().and(self.floors.as_ref())
    }

    /// Updates the floor file, if there is one. A consumer that is yet to be created is recorded
    /// first, so that maintenance keeps its events even if this run is interrupted.
    async fn record_floors(
        &self,
        connection: &Connection,
    ) -> Result<Option<Floors>, TransportError> {
        let Some(file) = self.floor_file(connection) else { return Ok(None) };
        let admin = &**connection.require_log()?;
        let lock = file.lock(&**connection.clock()).await?;
        let events = Log::inspect(admin, StreamName::Events).await?;
        let mut floors = file.read(admin, &events).await?;
        let listed = admin.ack_floors(StreamName::Events).await?;
        let mut known: BTreeSet<_> = listed.iter().filter_map(consumer_name).collect();
        for spec in event_consumers(self.topology) {
            let name = &spec.reference.consumer;
            let sequence = match self.topology.start_time(name) {
                Some(time) if !floors.consumers.contains_key(name) => {
                    floor_at(admin, &events, time).await?
                }
                _ => events.last,
            };
            let start = Floor { sequence, filters: spec.filters.clone(), ..Floor::default() };
            let record = floors.consumers.entry(name.clone()).or_insert(start);
            // A stream that was restored from a backup can end before the recorded floor.
            record.sequence = record.sequence.min(events.last);
            known.insert(name);
        }
        floors.record(&listed);
        floors.consumers.retain(|name, _| known.contains(name));
        lock.write(&floors)?;
        Ok(Some(floors))
    }

    /// Deletes an unmanaged consumer and its recorded floor, and returns the number of messages that
    /// were pending.
    ///
    /// The check and the deletion are not atomic, so a message published between them is not
    /// counted.
    ///
    /// # Errors
    /// Fails if the consumer is managed or does not exist, or if it is in use and `pending` is
    /// [`Pending::Keep`].
    pub async fn retire(
        &self,
        connection: &Connection,
        consumer: &ConsumerRef,
        pending: Pending,
    ) -> Result<u64, RetireError> {
        if self.topology.consumer(consumer).is_some() {
            return Err(RetireError::Managed);
        }
        let admin = &**connection.administration()?;
        let state = admin.inspect_consumer(consumer).await?.ok_or(RetireError::NotFound)?;
        if pending == Pending::Keep {
            if state.backlog() > 0 {
                return Err(RetireError::HasPending(state.backlog()));
            } else if state.in_flight.is_none() {
                return Err(RetireError::PendingUnknown);
            } else if state.has_subscriber == Some(true) {
                return Err(RetireError::HasSubscriber);
            }
        }
        let existed = admin.retire(consumer).await?;
        if let Some(file) = self.floor_file(connection)
            && consumer.stream == StreamName::Events
        {
            let log = &**connection.require_log()?;
            let lock = file.lock(&**connection.clock()).await?;
            let events = Log::inspect(log, StreamName::Events).await?;
            let mut floors = file.read(log, &events).await?;
            floors.consumers.remove(&consumer.consumer);
            lock.write(&floors)?;
        }
        existed.then_some(state.backlog()).ok_or(RetireError::NotFound)
    }

    /// Raises the size of EVENTS to its configured value.
    async fn open_events(&self, admin: &dyn Administration) -> Result<(), TransportError> {
        let events = streams_only(self.topology.stream(StreamName::Events));
        let mut drift = admin.assert(&events).await?;
        drift.retain(is_events_size);
        let after = admin.reconcile(&events, &drift).await?;
        match after.iter().find(|drift| is_events_size(drift) && !drift.reconciled) {
            None => Ok(()),
            Some(drift) => Err(TransportError::new(ErrorKind::Broker, Operation::Assert)
                .with_subject(StreamName::Events.as_str())
                .with_detail(format!("max_bytes is still {}", drift.found))),
        }
    }

    async fn unmanaged(
        &self,
        admin: &dyn Administration,
        existing: &BTreeSet<Resource>,
    ) -> Result<Vec<Unmanaged>, TransportError> {
        let managed = resources(self.topology).collect();
        let mut unmanaged = Vec::new();
        for object in existing.difference(&managed) {
            let state = match object {
                // This stream records which module holds a seat. Adoption creates it, so it is not
                // reported.
                Resource::Other(name) if SeatAddress::from_stream_name(name).is_some() => continue,
                Resource::Consumer(consumer) => admin.inspect_consumer(consumer).await?,
                Resource::Stream(_) | Resource::Other(_) => None,
            };
            unmanaged.push(Unmanaged {
                object: object.clone(),
                pending: state.map(|state| state.backlog()),
                has_subscriber: state.and_then(|state| state.has_subscriber),
            });
        }
        Ok(unmanaged)
    }
}

/// Starts each event consumer of a step after its recorded floor, instead of at new events.
fn resume(step: Topology, floors: Option<&Floors>) -> Topology {
    let resumed = |spec: &ConsumerSpec| {
        let floor = floors?.consumers.get(&spec.reference.consumer)?;
        let deliver_from = DeliverFrom::After(floor.sequence);
        (spec.deliver_from == DeliverFrom::New)
            .then(|| ConsumerSpec { deliver_from, ..spec.clone() })
    };
    let consumers: Vec<_> = event_consumers(&step).filter_map(resumed).collect();
    step.with_consumers(consumers)
}

fn is_events_size(drift: &Drift) -> bool {
    drift.is(&Resource::Stream(StreamName::Events), Setting::MaxBytes)
}

/// A resource that cannot be inspected either exists, or is not needed on this broker.
async fn exists(admin: &dyn Administration, resource: &Resource) -> Result<bool, TransportError> {
    let found = match resource {
        Resource::Stream(stream) => admin.inspect(*stream).await.map(|state| state.map(drop)),
        Resource::Consumer(consumer) => {
            admin.inspect_consumer(consumer).await.map(|state| state.map(drop))
        }
        Resource::Other(_) => Ok(None),
    };
    Ok(!matches!(Reading::of(found)?, Reading::Missing))
}

/// How [`Genesis::retire`] treats a consumer that is still in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pending {
    /// Fail and keep the consumer.
    Keep,
    /// Delete the consumer and discard its pending messages.
    Discard,
}

/// The error returned by [`Genesis::retire`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RetireError {
    /// The consumer is in the topology, so genesis would recreate it.
    #[error("the consumer is defined by the mesh files")]
    Managed,
    /// The consumer does not exist.
    #[error("no such consumer")]
    NotFound,
    /// The consumer has this many pending messages.
    #[error("the consumer has {0} pending messages")]
    HasPending(u64),
    /// The broker does not report unacknowledged messages.
    #[error("this broker does not report whether the consumer has unacknowledged messages")]
    PendingUnknown,
    /// The consumer has a subscriber.
    #[error("the consumer has a subscriber")]
    HasSubscriber,
    /// A request to the broker failed, or the floor file cannot be updated.
    #[error(transparent)]
    Transport(#[from] TransportError),
}
