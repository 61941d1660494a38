//! A bus without a mesh file or a controller, which services reach by URL (protocol §2).
//!
//! Each service does the controller's work for itself, through a [`Registration`]. Services only
//! add to the broker, so any number of them, of any versions, can do this at once. An operator
//! removes things with [`remove_consumer`] and [`remove_pattern`].
//!
//! Nothing is taken away while a replica depends on it. Each replica announces what it needs by
//! subscribing to one subject per need, so the broker knows whether any such replica is connected.
//!
//! Every function takes a standalone connection whose principal is [`controller`].

mod receivers;

use std::time::Duration;

use futures_util::future::{join3, ready};
use futures_util::stream::select_all;
use futures_util::{StreamExt as _, TryFutureExt as _};
use mesh_core::event::EventPattern;
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::name::{ConsumerName, InstanceName, ModuleName, NodeName};
use mesh_core::port::{
    AckFloor, Connection, Drift, ErrorKind, PublishOptions, Resource, Setting, SubscribeOptions,
    Subscription, TransportError, timeout,
};
use mesh_core::subject::{Filter, Subject, SubjectError, normalise};
use mesh_core::time::Timestamp;
use mesh_core::topology::{
    ConsumerConfig, ConsumerRef, ConsumerSpec, DeliverFrom, EventLimits, StreamName, StreamSpec,
    Topology,
};
use mesh_manifest::ModuleManifest;

use self::receivers::announce_bindings;
pub use self::receivers::{BRIDGE_SUFFIX, first_unreceived};
use crate::genesis::floors::Log;
use crate::genesis::{Alarm, AlarmKind, Cause, Genesis, GenesisError, Status};
use crate::maintenance::Maintenance;

/// How often a service checks that its streams and its consumer still exist.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CLUSTER_REPLICAS: u8 = 3;
/// How often an update is tried. On a cluster, a concurrent one can overwrite it.
const MAX_UPDATES: u32 = 10;
/// The settings of a consumer that follow from `ordered`.
const ORDERING_SETTINGS: [Setting; 2] = [Setting::Ordered, Setting::AckWait];

const EXPIRY_HINT: &str = "check for a policy with `expires` (docs/reference/brokers.md)";

/// An error of a standalone bus.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A stream or exchange has one of mesh's names, but serves another purpose.
    #[error(
        "{} belongs to another application: `{}` is {}, expected {}; use another NATS account or \
         virtual host",
        .0.resource, .0.setting, .0.found, .0.expected
    )]
    Foreign(Box<Drift>),
    /// The server's or the account's storage limit is too low for the streams.
    #[error(
        "{0}; by default, the streams reserve 1.4 GiB per replica, so raise JetStream's storage \
         limit, or create a smaller EVENTS (docs/reference/brokers.md)"
    )]
    Storage(TransportError),
    /// An existing stream would make room by deleting messages that are still needed.
    #[error(
        "{0} would delete unhandled messages when full; run `nats stream edit {0} --discard new`"
    )]
    Discards(Resource),
    /// The broker did not apply a change to the consumer.
    #[error("the broker kept `{}` of {} at {}, expected {}", .0.setting, .0.resource, .0.found, .0.expected)]
    NotUpdated(Box<Drift>),
    /// The module has no consumer.
    #[error("{0} has no consumer on this broker")]
    NoConsumer(ModuleName),
    /// The consumer does not have the pattern. Holds the patterns that it has.
    #[error("the consumer has no such pattern; it has: {}", .0.join(", "))]
    NoPattern(Vec<String>),
    /// A running service would create the consumer again.
    #[error("{0} is still running")]
    InUse(ModuleName),
    /// A running replica handles the pattern, and would add it again after missing some events.
    #[error("a running replica of {0} still handles {1}")]
    PatternInUse(ModuleName, EventPattern),
    /// No replica is running to show that the pattern is unused, and the consumer has a backlog.
    #[error(
        "{0} is stopped, and any events of this pattern in its backlog of {1} would be discarded"
    )]
    PatternBacklog(ModuleName, u64),
    /// The consumer has this many unhandled events.
    #[error("the consumer's backlog of {0} would be discarded")]
    Backlog(u64),
    /// NATS stores no pattern beside a wildcard that covers it, so both would be removed.
    #[error("removing {0} also removes any narrower patterns that the service still handles")]
    Wildcard(EventPattern),
    /// A pattern is too long for a subject.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// A request to the broker failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

impl From<GenesisError> for Error {
    fn from(error: GenesisError) -> Self {
        Self::Transport(error.source)
    }
}

/// Whether a removal may discard events that a service might want.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Discard {
    /// Fail instead.
    Refuse,
    /// Discard them.
    Allow,
}

/// Returns the principal that administers the bus.
#[must_use]
pub fn controller() -> Principal {
    Principal::Controller { name: InstanceName::standalone() }
}

/// Returns the principal of a module. All replicas have the same one, and so share a consumer.
#[must_use]
pub fn module(name: &ModuleName) -> Principal {
    Principal::Module { node: NodeName::standalone(), module: name.clone() }
}

/// Something that a running replica depends on.
#[derive(Clone, Copy)]
enum Need<'a> {
    Consumer,
    Ordering,
    Pattern(&'a Filter),
}

impl Need<'_> {
    fn subject(self, module: &ModuleName) -> Result<Subject, SubjectError> {
        let need = match self {
            Self::Consumer => "consumer".to_owned(),
            Self::Ordering => "ordering".to_owned(),
            Self::Pattern(filter) => filter.as_str().replace('*', "_one").replace('>', "_rest"),
        };
        Subject::new(format!("mesh.needs.{module}.{need}"))
    }

    /// Returns whether a connected replica of `module` has announced this need.
    async fn is_announced(
        self,
        controller: &Connection,
        module: &ModuleName,
    ) -> Result<bool, Error> {
        has_receiver(controller, self.subject(module)?).await
    }
}

async fn has_receiver(controller: &Connection, subject: Subject) -> Result<bool, Error> {
    let options = PublishOptions { require_receiver: true, ..PublishOptions::default() };
    match controller.transport().publish(Message::new(subject, ""), options).await {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NoResponders => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Announces the needs of a replica until the subscriptions are dropped.
async fn announce_needs(
    controller: &Connection,
    manifest: &ModuleManifest,
) -> Result<Vec<Subscription>, Error> {
    let filters = manifest.consumes.iter().flat_map(EventPattern::filters);
    let mut needs: Vec<_> = filters.map(Need::Pattern).collect();
    if !needs.is_empty() {
        needs.push(Need::Consumer);
        needs.extend(manifest.delivery.ordered.then_some(Need::Ordering));
    }
    let mut subscriptions = Vec::new();
    for need in needs {
        let filter = need.subject(&manifest.name)?.into();
        let options = SubscribeOptions::default();
        subscriptions.push(controller.transport().subscribe(filter, options).await?);
    }
    Ok(subscriptions)
}

/// The streams and the consumer of one service.
#[derive(Debug)]
pub struct Registration {
    controller: Connection,
    module: ModuleName,
    needs: Vec<Subscription>,
    consumer: Option<ConsumerSpec>,
    /// On NATS, the creation time of EVENTS and the consumer's ack floor when they were last seen.
    position: Option<(Timestamp, u64)>,
}

impl Registration {
    /// Creates the streams and the module's consumer if they are missing. An existing consumer gains
    /// the manifest's patterns and takes its delivery settings, but stays ordered while an ordered
    /// replica is running.
    ///
    /// # Errors
    /// Fails if the broker refuses, or if a stream of the same name is another application's or would
    /// lose messages.
    pub async fn create(controller: &Connection, manifest: &ModuleManifest) -> Result<Self, Error> {
        let drift = check_ownership(controller).await?;
        if let Some(drift) = drift.iter().find(|drift| drift.setting == Setting::Discard) {
            return Err(Error::Discards(drift.resource.clone()));
        }
        // Without the permission or the storage for that, the warning below names the limit.
        drop(lift_first_dead_letter_limits(controller, &drift).await);
        let spec = ConsumerSpec {
            config: manifest.delivery.consumer_config(),
            ..consumer_spec(&manifest.name, &manifest.consumes)?
        };
        let consumer = (!manifest.consumes.is_empty()).then(|| spec.clone());
        let mut registration = Self {
            controller: controller.clone(),
            module: manifest.name.clone(),
            needs: announce_needs(controller, manifest).await?,
            consumer,
            position: None,
        };
        let settings =
            [&[Setting::MaxAckPending], registration.ordering_settings().await?].concat();
        let mut kept = registration.assert(&settings).await?;
        // Only now does the queue receive the events.
        registration.needs.extend(announce_bindings(controller, manifest).await?);
        // A stream has no limit of its own if the account's is lower.
        kept.retain(|drift| drift.setting != Setting::MaxConsumers);
        for Drift { resource, setting, expected, found, .. } in kept {
            tracing::warn!(
                object = resource.to_string(),
                field = setting.as_str(),
                found,
                expected,
                "keeping a setting that is not the default"
            );
        }
        // A bridge emits under the name of a producer, whose consumer it does not use.
        let is_only_emitter = manifest.is_bridge() && manifest.consumes.is_empty();
        if !is_only_emitter && let Some(floor) = find_floor(controller, &spec.reference).await? {
            warn_about_unhandled(manifest, &spec.filters, &floor.filters);
        }
        Ok(registration)
    }

    /// Runs [`Maintenance`] if the broker needs it, and restores resources that disappear, as they
    /// do when a broker restarts without its storage. On RabbitMQ, checking a queue also keeps a
    /// policy with `expires` from deleting it. Runs until the future is dropped.
    pub async fn maintain(mut self) {
        let maintenance = Maintenance::new(self.controller.clone(), streams(&self.controller));
        let maintain = async {
            if let Ok(maintenance) = maintenance {
                maintenance.run().await;
            }
        };
        let discard_probes = select_all(std::mem::take(&mut self.needs)).for_each(|_| ready(()));
        join3(maintain, discard_probes, self.keep_asserting()).await;
    }

    /// Returns the ordering settings, unless they must stay as they are for an ordered replica.
    async fn ordering_settings(&self) -> Result<&'static [Setting], Error> {
        let may_update = match self.controller.log().and(self.consumer.as_ref()) {
            Some(spec) if spec.config.ordered => true,
            Some(_) => !Need::Ordering.is_announced(&self.controller, &self.module).await?,
            None => false,
        };
        Ok(if may_update { &ORDERING_SETTINGS } else { &[] })
    }

    async fn keep_asserting(&mut self) {
        let mut has_failed = false;
        let mut states = self.controller.transport().states();
        let _current = states.next().await;
        // A reconnect ends the wait, because the broker may have lost its storage.
        while !matches!(
            timeout(&**self.controller.clock(), CHECK_INTERVAL, states.next()).await,
            Some(None)
        ) {
            self.warn_if_deleted().await;
            // Other settings are left alone, or two versions of a service would keep changing them.
            let result = match self.ordering_settings().await {
                Ok(settings) => self.assert(settings).await,
                Err(error) => Err(error),
            };
            if let Some(error) = result.as_ref().err().filter(|_| !has_failed) {
                tracing::warn!(%error, "cannot check the streams and the consumer; retrying");
            }
            has_failed = result.is_err();
        }
    }

    /// RabbitMQ drops an event that has no queue, so restoring the queue does not repair the loss.
    async fn warn_if_deleted(&self) {
        let Some(spec) = self.consumer.as_ref().filter(|_| self.controller.log().is_none()) else {
            return;
        };
        let Ok(admin) = self.controller.administration() else { return };
        if let Ok(None) = admin.inspect_consumer(&spec.reference).await {
            tracing::error!(
                consumer = spec.reference.display_name(),
                "the queue was deleted, and its events are lost; {EXPIRY_HINT}"
            );
        }
    }

    /// Creates what is missing, updates the consumer's `settings`, and returns the drift that it keeps.
    async fn assert(&mut self, settings: &[Setting]) -> Result<Vec<Drift>, Error> {
        let controller = &self.controller;
        let Some(admin) = controller.log() else {
            // Declaring a queue only ever adds bindings.
            let topology = streams(controller).with_consumers(self.consumer.clone());
            return Ok(controller.administration()?.assert(&topology).await?);
        };

        let drift = admin.assert(&streams(controller)).await;
        let drift = drift.map_err(|error| match error.kind() {
            ErrorKind::Full => Error::Storage(error),
            _ => error.into(),
        })?;
        let Some(mut spec) = self.consumer.clone() else { return Ok(drift) };
        let events = Log::inspect(&**admin, StreamName::Events).await?;
        spec.deliver_from = DeliverFrom::After(match self.position {
            None => events.last,
            Some((created, floor)) if created == events.created => floor,
            // Everything in a recreated stream was published while this service was running.
            Some(_) => 0,
        });
        let add = |existing: &[Filter]| [existing, &spec.filters].concat();
        if let Some(floor) = update_consumer(controller, &spec, settings, add).await? {
            self.position = Some((events.created, floor.sequence));
        }
        Ok(drift)
    }
}

/// Gives EVENTS_DEAD the default limits if it still has those with which version 0.1.0 creates it.
async fn lift_first_dead_letter_limits(
    controller: &Connection,
    drift: &[Drift],
) -> Result<(), TransportError> {
    let topology = streams(controller);
    let dead = Resource::Stream(StreamName::EventsDead);
    let find = |drift: &[Drift], setting| drift.iter().find(|it| it.is(&dead, setting)).cloned();
    let (Some(log), Some(spec)) = (controller.log(), topology.stream(StreamName::EventsDead))
    else {
        return Ok(());
    };
    let Some(age) = find(drift, Setting::MaxAge) else { return Ok(()) };
    let max_age = Some(Duration::from_hours(30 * 24));
    let first = StreamSpec { max_age, max_bytes: EventLimits::MIN_BYTES, ..spec.clone() };
    let chosen = log.compare(&topology.clone().with_stream(first)).await?;
    if find(&chosen, Setting::MaxAge).is_none() {
        log.reconcile(&topology, &[age]).await?;
        let size =
            find(drift, Setting::MaxBytes).filter(|_| find(&chosen, Setting::MaxBytes).is_none());
        log.reconcile(&topology, size.as_slice()).await?;
    }
    Ok(())
}

/// Creates a NATS consumer, or updates its filters and `settings`. `change` maps the existing filters
/// to the new ones.
async fn update_consumer(
    controller: &Connection,
    spec: &ConsumerSpec,
    settings: &[Setting],
    change: impl Fn(&[Filter]) -> Vec<Filter> + Send,
) -> Result<Option<AckFloor>, Error> {
    let admin = controller.administration()?;
    let consumer = Resource::Consumer(spec.reference.clone());
    let filters_of = |floor: &Option<AckFloor>| floor.as_ref().map(|floor| floor.filters.clone());
    let mut floor = find_floor(controller, &spec.reference).await?;
    let mut updates = 0;
    loop {
        let existing = filters_of(&floor);
        let filters = normalise(change(existing.as_deref().unwrap_or_default()));
        let topology = streams(controller).with_consumer(ConsumerSpec { filters, ..spec.clone() });
        let mut drift = admin.assert(&topology).await?;
        drift.retain(|it| {
            it.resource == consumer
                && (it.setting == Setting::Filters || settings.contains(&it.setting))
        });
        if drift.is_empty() && existing.is_some() {
            return Ok(floor);
        }
        // The server has no compare-and-set. If another replica has changed the filters since they
        // were read, this update would undo that change.
        floor = find_floor(controller, &spec.reference).await?;
        if filters_of(&floor) == existing {
            updates += 1;
            if updates > MAX_UPDATES
                && let Some(kept) = drift.pop()
            {
                return Err(Error::NotUpdated(kept.into()));
            }
            admin.reconcile(&topology, &drift).await?;
            floor = find_floor(controller, &spec.reference).await?;
        }
    }
}

/// Logs the command that removes each pattern that only another version of the service handles.
fn warn_about_unhandled(manifest: &ModuleManifest, handled: &[Filter], existing: &[Filter]) {
    for filter in existing.iter().filter(|filter| !handled.contains(filter)) {
        let Some(pattern) = pattern_of(filter) else { continue };
        let covered = handled.iter().filter(|other| filter.contains(other)).filter_map(pattern_of);
        let keep: String = covered.map(|pattern| format!(" --keep '{pattern}'")).collect();
        tracing::warn!(
            "the consumer also receives {pattern}, and events without a handler become dead \
             letters; once no replica needs it, run `mesh consumer remove {} --pattern \
             '{pattern}'{keep} --url URL`",
            manifest.name
        );
    }
}

/// Returns the streams and the event consumers that are on the broker.
///
/// AMQP cannot list bindings, so each consumer there is described as consuming every event.
///
/// # Errors
/// Fails if a request fails, or if another application owns a stream.
pub async fn topology(controller: &Connection) -> Result<Topology, Error> {
    check_ownership(controller).await?;
    let admin = controller.administration()?;
    let resources = admin.list().await?;
    let mut floors = Vec::new();
    if let Some(log) = controller.log()
        && resources.contains(&Resource::Stream(StreamName::Events))
    {
        floors = log.ack_floors(StreamName::Events).await?;
    }
    let mut consumers = Vec::new();
    for resource in &resources {
        let Resource::Consumer(consumer @ ConsumerRef { stream: StreamName::Events, .. }) =
            resource
        else {
            continue;
        };
        let Some(floor) = floors.iter().find(|floor| floor.consumer == *resource) else {
            let everything = Topology::event_filters(&consumer.consumer, &[Filter::new("*.>")?])?;
            consumers.push(default_spec(consumer.clone(), everything));
            continue;
        };
        let mut spec = default_spec(consumer.clone(), floor.filters.clone());
        spec.config.ordered = floor.ordered;
        spec.config.max_ack_pending = floor.max_ack_pending.unwrap_or(spec.config.max_ack_pending);
        consumers.push(spec);
    }
    Ok(streams(controller).with_consumers(consumers))
}

/// Inspects the bus. Dead letters from before `ignore_dead_letters_before` raise no alarm.
///
/// # Errors
/// Fails like [`topology`].
pub async fn status(
    controller: &Connection,
    ignore_dead_letters_before: Option<Timestamp>,
) -> Result<Status, Error> {
    status_of(controller, &topology(controller).await?, ignore_dead_letters_before).await
}

/// Like [`status`], for a caller that has already read the [`topology`].
///
/// # Errors
/// Fails if a request fails.
pub async fn status_of(
    controller: &Connection,
    topology: &Topology,
    ignore_dead_letters_before: Option<Timestamp>,
) -> Result<Status, Error> {
    let genesis = Genesis::new(topology);
    let mut status = Status::inspect(&genesis, controller, ignore_dead_letters_before).await?;

    // The settings and the other streams are the concern of the broker's operator.
    status.genesis.drift.clear();
    status.alarms.retain(|alarm| alarm.cause != Some(Cause::Drift));
    let unmanaged = std::mem::take(&mut status.genesis.unmanaged);
    status.genesis.unsupported.clear();
    status.alarms.iter_mut().for_each(Alarm::adapt_to_standalone);
    if controller.log().is_none() {
        status.alarms.extend(unmanaged.iter().filter_map(|found| deleted_queue(&found.object)));
        status.alarms.extend(check_publishing(controller).await?);
    }
    Ok(status)
}

/// Reports a queue that the broker has lost. On AMQP, those are the only other resources listed.
fn deleted_queue(resource: &Resource) -> Option<Alarm> {
    let Resource::Other(queue) = resource else { return None };
    let consumer = ConsumerRef::from_amqp_event_queue(queue);
    let (effect, remedy) = match consumer.and_then(|it| it.consumer.module()) {
        Some((_, module)) => (
            format!("the events for {module} are lost"),
            format!("start {module}, or run `mesh consumer remove {module}`"),
        ),
        None => ("the consumers cannot be listed".to_owned(), "start the services".to_owned()),
    };
    let message = format!("the queue {queue} is missing, so {effect}");
    Some(Alarm::new(AlarmKind::Missing, message, format!("{remedy}, and {EXPIRY_HINT}")))
}

/// Without its management API, RabbitMQ reveals a resource alarm only to a client that publishes.
async fn check_publishing(controller: &Connection) -> Result<Option<Alarm>, Error> {
    let probe = Message::new(Subject::new("mesh.needs")?, "");
    let publish = || controller.transport().publish(probe.clone(), PublishOptions::confirmed());
    // The broker may accept one message before it blocks the connection.
    match publish().and_then(|()| publish()).await {
        Ok(()) => Ok(None),
        Err(error) if error.kind() == ErrorKind::TimedOut => Ok(Some(Alarm::new(
            AlarmKind::Server,
            format!("the broker accepts no events: {error}"),
            "check the broker for a memory or disk alarm",
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Deletes the consumer of a module that has been retired. Its dead letters remain.
///
/// # Errors
/// [`Error::NoConsumer`], [`Error::InUse`], or [`Error::Backlog`] unless `discard` allows it.
pub async fn remove_consumer(
    controller: &Connection,
    module: &ModuleName,
    discard: Discard,
) -> Result<(), Error> {
    let admin = controller.administration()?;
    let consumer = consumer_of(module);
    let Some(state) = admin.inspect_consumer(&consumer).await? else {
        // RabbitMQ may have deleted the queue, and still have its name on record.
        let was_known = admin.retire(&consumer).await?;
        return if was_known { Ok(()) } else { Err(Error::NoConsumer(module.clone())) };
    };
    // A full RabbitMQ would block the probe, just when a backlog has to be removed.
    let is_running = if controller.log().is_some() {
        Need::Consumer.is_announced(controller, module).await?
    } else {
        state.has_subscriber == Some(true)
    };
    if is_running {
        return Err(Error::InUse(module.clone()));
    }
    if state.backlog() > 0 && discard == Discard::Refuse {
        return Err(Error::Backlog(state.backlog()));
    }
    admin.retire(&consumer).await?;
    Ok(())
}

/// Replaces a pattern of a module's consumer with the patterns in `keep`, if there are any.
///
/// NATS also skips the stored events that no longer match. AMQP still delivers those, and cannot
/// tell whether the consumer had the pattern.
///
/// # Errors
/// [`Error::NoConsumer`], [`Error::NoPattern`] or [`Error::PatternInUse`]. On NATS, unless `discard`
/// allows it, also [`Error::Wildcard`] for a wildcard without `keep`, and [`Error::PatternBacklog`].
pub async fn remove_pattern(
    controller: &Connection,
    module: &ModuleName,
    pattern: &EventPattern,
    keep: &[EventPattern],
    discard: Discard,
) -> Result<(), Error> {
    let admin = controller.administration()?;
    let kept = consumer_spec(module, keep)?;
    let mut removed = consumer_spec(module, std::slice::from_ref(pattern))?;
    removed.filters.retain(|filter| !kept.filters.contains(filter));
    let state = admin.inspect_consumer(&kept.reference).await?;
    let backlog = state.ok_or_else(|| Error::NoConsumer(module.clone()))?.backlog();
    for filter in pattern.filters() {
        if Need::Pattern(filter).is_announced(controller, module).await? {
            return Err(Error::PatternInUse(module.clone(), pattern.clone()));
        }
    }
    let Some(floor) = find_floor(controller, &kept.reference).await? else {
        admin.assert(&streams(controller).with_consumer(kept)).await?;
        return Ok(admin.unbind(&removed).await?);
    };

    if !removed.filters.iter().any(|filter| floor.filters.contains(filter)) {
        let patterns = floor.filters.iter().filter_map(pattern_of);
        return Err(Error::NoPattern(patterns.map(String::from).collect()));
    }
    let is_wildcard = removed.filters.iter().any(|filter| filter.as_subject().is_none());
    if is_wildcard && keep.is_empty() && discard == Discard::Refuse {
        return Err(Error::Wildcard(pattern.clone()));
    }
    let may_lose_events = backlog > 0 && discard == Discard::Refuse;
    if may_lose_events && !Need::Consumer.is_announced(controller, module).await? {
        return Err(Error::PatternBacklog(module.clone(), backlog));
    }
    let replace = |existing: &[Filter]| {
        let others = existing.iter().filter(|filter| !removed.filters.contains(filter));
        others.chain(&kept.filters).cloned().collect()
    };
    update_consumer(controller, &kept, &[], replace).await.map(drop)
}

/// Fails if one of the streams is another application's, because maintenance would trim it. Returns
/// the settings in which the existing streams differ from the defaults.
async fn check_ownership(controller: &Connection) -> Result<Vec<Drift>, Error> {
    let drift = controller.administration()?.compare(&streams(controller)).await?;
    let is_foreign = |drift: &&Drift| {
        matches!(drift.setting, Setting::Subjects | Setting::Retention | Setting::ExchangeType)
    };
    match drift.iter().find(is_foreign) {
        Some(foreign) => Err(Error::Foreign(foreign.clone().into())),
        None => Ok(drift),
    }
}

/// Returns the streams for events. The others belong to the control plane.
fn streams(controller: &Connection) -> Topology {
    let control_plane = [StreamName::Control, StreamName::Nodes, StreamName::Builds];
    let topology = control_plane.into_iter().fold(Topology::new(), Topology::without_stream);
    if controller.log().is_none() {
        topology.without_stream(StreamName::Advisories)
    } else if controller.transport().is_clustered() {
        topology.with_replicas(CLUSTER_REPLICAS)
    } else {
        topology
    }
}

/// Returns the consumer of a module.
#[must_use]
pub fn consumer_of(module: &ModuleName) -> ConsumerRef {
    ConsumerRef::new(StreamName::Events, ConsumerName::for_module(&NodeName::standalone(), module))
}

fn consumer_spec(module: &ModuleName, patterns: &[EventPattern]) -> Result<ConsumerSpec, Error> {
    let reference = consumer_of(module);
    let filters = EventPattern::minimal_filters(patterns);
    let filters = Topology::event_filters(&reference.consumer, &filters)?;
    Ok(default_spec(reference, filters))
}

fn default_spec(reference: ConsumerRef, filters: Vec<Filter>) -> ConsumerSpec {
    let config = ConsumerConfig::for_stream(StreamName::Events);
    ConsumerSpec { reference, filters, config, deliver_from: DeliverFrom::New, legacy: false }
}

/// Returns the pattern of a filter, or `None` for the filter that receives replays.
fn pattern_of(filter: &Filter) -> Option<&str> {
    filter.as_str().strip_prefix("mesh.events.")
}

/// Returns a consumer's filters and position, or `None` if it is missing or the broker is AMQP.
async fn find_floor(
    controller: &Connection,
    consumer: &ConsumerRef,
) -> Result<Option<AckFloor>, TransportError> {
    let Some(log) = controller.log() else { return Ok(None) };
    log.ack_floor(consumer).await
}
