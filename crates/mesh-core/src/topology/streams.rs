//! Streams and consumers.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::dead_letter::FailureRecord;
use crate::event::EventPattern;
use crate::name::{ConsumerName, ModuleName, NodeName};
use crate::subject::{Filter, SubjectError, normalise};
use crate::text::impl_display;
use crate::time::Timestamp;

const MIB: u64 = 1024 * 1024;
const DEDUPLICATION_WINDOW: Duration = Duration::from_secs(120);
/// How long the events of a killed process wait. On a cluster, this must outlast an election, during
/// which progress reports are lost.
const EVENT_ACK_WAIT: Duration = Duration::from_secs(10);
const CLUSTER_ACK_WAIT: Duration = Duration::from_secs(20);
/// The part of `max_payload` reserved for headers and broker metadata.
const HEADER_RESERVE: usize = 64 * 1024;

/// The streams and durable consumers that the controller maintains on the broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Topology {
    streams: Vec<StreamSpec>,
    consumers: Vec<ConsumerSpec>,
    start_times: BTreeMap<ConsumerName, Timestamp>,
}

/// The event consumers of one module, for [`Topology::for_mesh`].
#[doc(hidden)]
#[derive(Debug)]
pub struct ModuleConsumers<'a> {
    /// One name for each node, or the name that the nodes share.
    pub names: Vec<ConsumerName>,
    /// The events that the module consumes.
    pub consumes: &'a [EventPattern],
    /// See [`ConsumerSpec::config`].
    pub config: ConsumerConfig,
    /// See [`ConsumerSpec::legacy`].
    pub legacy: bool,
    /// See [`Topology::start_time`].
    pub start_from: Option<Timestamp>,
}

impl Topology {
    /// Returns the six streams and the controller's and builder's consumers, for a 1 MiB
    /// `max_payload`.
    #[must_use]
    pub fn new() -> Self {
        let streams = StreamName::ALL.into_iter().map(default_stream).collect();
        let mut topology = Self { streams, consumers: Vec::new(), start_times: BTreeMap::new() };
        for (stream, name) in [(StreamName::Control, "controller"), (StreamName::Builds, "builder")]
        {
            let consumer = work_consumer(&topology, stream, name);
            topology = topology.with_consumer(consumer);
        }
        topology
    }

    /// Adds the declaration consumer of `node`.
    #[must_use]
    pub fn with_node(self, node: &NodeName) -> Self {
        self.with_consumer(Self::node_consumer(node))
    }

    /// Adds a module's event consumer unless `consumes` is empty. See
    /// [`event_filters`](Self::event_filters).
    ///
    /// # Errors
    /// Returns `TooLong` if a filter with the `mesh.events` prefix exceeds the subject length.
    pub fn with_module(
        self,
        node: &NodeName,
        module: &ModuleName,
        consumes: &[Filter],
    ) -> Result<Self, SubjectError> {
        match Self::event_consumer(ConsumerName::for_module(node, module), consumes)? {
            Some(consumer) => Ok(self.with_consumer(consumer)),
            None => Ok(self),
        }
    }

    fn event_consumer(
        name: ConsumerName,
        consumes: &[Filter],
    ) -> Result<Option<ConsumerSpec>, SubjectError> {
        if consumes.is_empty() {
            return Ok(None);
        }
        let filters = Self::event_filters(&name, consumes)?;
        Ok(Some(ConsumerSpec {
            reference: ConsumerRef::new(StreamName::Events, name),
            filters,
            config: ConsumerConfig::for_stream(StreamName::Events),
            deliver_from: DeliverFrom::New,
            legacy: false,
        }))
    }

    fn node_consumer(node: &NodeName) -> ConsumerSpec {
        ConsumerSpec {
            reference: ConsumerRef::new(StreamName::Nodes, ConsumerName::for_node(node)),
            filters: vec![Filter::from_checked(format!("mesh.node.{node}.declare"))],
            config: ConsumerConfig::for_stream(StreamName::Nodes),
            deliver_from: DeliverFrom::LastPerSubject,
            legacy: false,
        }
    }

    /// Returns the default streams with the consumers of `nodes` and of `modules`, in that order and
    /// in linear time. All consumers must have different names.
    ///
    /// # Errors
    /// Fails like [`with_module`](Self::with_module).
    #[doc(hidden)]
    pub fn for_mesh<'a>(
        nodes: &[NodeName],
        modules: impl IntoIterator<Item = ModuleConsumers<'a>>,
    ) -> Result<Self, SubjectError> {
        let mut topology = Self::new();
        topology.consumers.extend(nodes.iter().map(Self::node_consumer));
        for module in modules {
            let filters = EventPattern::minimal_filters(module.consumes);
            for name in module.names {
                topology.start_times.extend(module.start_from.map(|time| (name.clone(), time)));
                if let Some(consumer) = Self::event_consumer(name, &filters)? {
                    let ModuleConsumers { config, legacy, .. } = module;
                    topology.consumers.push(ConsumerSpec { config, legacy, ..consumer });
                }
            }
        }
        Ok(topology)
    }

    /// Returns the time of the earliest retained event that an event consumer receives when genesis
    /// first creates it, or `None` if the consumer starts at new events.
    #[must_use]
    pub fn start_time(&self, consumer: &ConsumerName) -> Option<Timestamp> {
        self.start_times.get(consumer).copied()
    }

    /// Adds or replaces a consumer.
    #[must_use]
    pub fn with_consumer(mut self, consumer: ConsumerSpec) -> Self {
        self.consumers.retain(|other| other.reference != consumer.reference);
        self.consumers.push(consumer);
        self
    }

    /// Adds or replaces several consumers.
    #[must_use]
    pub fn with_consumers(mut self, consumers: impl IntoIterator<Item = ConsumerSpec>) -> Self {
        let new: BTreeMap<ConsumerRef, ConsumerSpec> =
            consumers.into_iter().map(|consumer| (consumer.reference.clone(), consumer)).collect();
        self.consumers.retain(|other| !new.contains_key(&other.reference));
        self.consumers.extend(new.into_values());
        self
    }

    /// Adds or replaces a stream.
    #[must_use]
    pub fn with_stream(mut self, stream: StreamSpec) -> Self {
        self.streams.retain(|other| other.name != stream.name);
        self.streams.push(stream);
        self
    }

    /// Sets the size of the EVENTS stream.
    #[must_use]
    pub fn with_events_max_bytes(mut self, max_bytes: u64) -> Self {
        for stream in &mut self.streams {
            if stream.name == StreamName::Events {
                stream.max_bytes = max_bytes;
            }
        }
        self
    }

    /// Sets the limits of EVENTS, and the size of EVENTS_DEAD.
    #[must_use]
    pub fn with_event_limits(mut self, limits: EventLimits) -> Self {
        for stream in &mut self.streams {
            match stream.name {
                StreamName::Events => *stream = stream.clone().with_limits(limits),
                StreamName::EventsDead => stream.max_bytes = limits.max_dead_letter_bytes,
                _ => {}
            }
        }
        self
    }

    /// Sets whether the EVENTS stream [allows batches](StreamSpec::allow_batches).
    #[must_use]
    pub fn with_event_batches(mut self, allow: bool) -> Self {
        for stream in &mut self.streams {
            stream.allow_batches = allow && stream.name == StreamName::Events;
        }
        self
    }

    /// Sets the number of [replicas](StreamSpec::replicas) of every stream.
    #[must_use]
    pub fn with_replicas(mut self, replicas: u8) -> Self {
        for stream in &mut self.streams {
            stream.replicas = replicas;
        }
        self
    }

    /// Lengthens the default ack wait of event consumers and forbids batches. The adapter does this,
    /// because only a connection shows whether the server is a cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn for_cluster(mut self) -> Self {
        for ConsumerSpec { reference, config, .. } in &mut self.consumers {
            if reference.stream == StreamName::Events && config.ack_wait == EVENT_ACK_WAIT {
                config.ack_wait = CLUSTER_ACK_WAIT;
            }
        }
        self.with_event_batches(false)
    }

    /// Returns the highest number of [replicas](StreamSpec::replicas) among the streams.
    #[must_use]
    pub fn replicas(&self) -> u8 {
        self.streams.iter().map(|stream| stream.replicas).max().unwrap_or(1)
    }

    /// Removes a stream and its consumers.
    #[must_use]
    pub fn without_stream(mut self, name: StreamName) -> Self {
        self.streams.retain(|stream| stream.name != name);
        self.consumers.retain(|consumer| consumer.reference.stream != name);
        self
    }

    /// Returns the streams.
    #[must_use]
    pub fn streams(&self) -> &[StreamSpec] {
        &self.streams
    }

    /// Returns the consumers.
    #[must_use]
    pub fn consumers(&self) -> &[ConsumerSpec] {
        &self.consumers
    }

    /// Returns the named stream.
    #[must_use]
    pub fn stream(&self, name: StreamName) -> Option<&StreamSpec> {
        self.streams.iter().find(|stream| stream.name == name)
    }

    /// Returns the named consumer.
    #[must_use]
    pub fn consumer(&self, reference: &ConsumerRef) -> Option<&ConsumerSpec> {
        self.consumers.iter().find(|consumer| consumer.reference == *reference)
    }
}

impl Default for Topology {
    fn default() -> Self {
        Self::new()
    }
}

fn default_stream(name: StreamName) -> StreamSpec {
    let subjects = stream_subjects(name);
    let spec = StreamSpec {
        name,
        subjects: subjects.iter().map(|text| Filter::from_checked((*text).to_owned())).collect(),
        retention: Retention::Log,
        max_age: None,
        max_bytes: 64 * MIB,
        max_messages_per_subject: None,
        max_message_bytes: Some(1024 * 1024 - HEADER_RESERVE),
        max_consumers: 1,
        deduplication_window: DEDUPLICATION_WINDOW,
        replicas: 1,
        allow_batches: false,
    };
    match name {
        // The per-subject limits keep one node or token from filling more than half the queue.
        StreamName::Control => StreamSpec {
            retention: Retention::WorkQueue,
            max_messages_per_subject: Some(250),
            max_message_bytes: Some(128 * 1024),
            ..spec
        },
        StreamName::Nodes => StreamSpec {
            retention: Retention::NewestPerSubject,
            max_messages_per_subject: Some(1),
            max_consumers: 100_000,
            ..spec
        },
        StreamName::Builds => StreamSpec { retention: Retention::WorkQueue, ..spec },
        StreamName::Events => {
            StreamSpec { max_consumers: 100_000, ..spec }.with_limits(EventLimits::default())
        }
        // A dead letter holds a whole event plus its own headers.
        StreamName::EventsDead => {
            let max_bytes = EventLimits::default().max_dead_letter_bytes;
            StreamSpec { max_bytes, max_message_bytes: None, ..spec }
        }
        // A consumer has three subjects here, so it can occupy at most 6 MiB.
        StreamName::Advisories => StreamSpec {
            retention: Retention::WorkQueue,
            max_messages_per_subject: Some(1000),
            max_message_bytes: Some(2048),
            ..spec
        },
    }
}

/// Returns a stream's subjects. CONTROL lists its subjects individually, because `mesh.control.>`
/// would also store the heartbeats on `mesh.control.*.alive`.
const fn stream_subjects(name: StreamName) -> &'static [&'static str] {
    match name {
        StreamName::Control => {
            &["mesh.control.*.report", "mesh.control.enrol", "mesh.control.built"]
        }
        StreamName::Nodes => &["mesh.node.*.declare"],
        StreamName::Builds => &["mesh.build.request"],
        StreamName::Events => &["mesh.events.*.>", "mesh.replay.*.>"],
        StreamName::EventsDead => &["mesh.events.dead"],
        StreamName::Advisories => &[
            "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.EVENTS.*",
            "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.EVENTS.*",
            FailureRecord::SUBJECTS,
        ],
    }
}

fn work_consumer(topology: &Topology, stream: StreamName, name: &str) -> ConsumerSpec {
    let filters = topology.stream(stream).map(|spec| spec.subjects.clone()).unwrap_or_default();
    ConsumerSpec {
        reference: ConsumerRef::new(stream, ConsumerName::from_checked(name)),
        filters,
        config: ConsumerConfig::for_stream(stream),
        deliver_from: DeliverFrom::All,
        legacy: false,
    }
}

impl Topology {
    /// The filter for all tool calls.
    pub const TOOLS: &'static str = "mesh.tools.*.*";

    /// Prefixes `<module>.<event>`, or a filter of that form, with `mesh.events.`.
    ///
    /// ```
    /// use mesh_core::topology::Topology;
    ///
    /// assert_eq!(Topology::events("mail.>").to_string(), "mesh.events.mail.>");
    /// ```
    pub fn events(suffix: impl fmt::Display) -> impl fmt::Display {
        fmt::from_fn(move |f| write!(f, "mesh.events.{suffix}"))
    }

    /// Returns an event consumer's filters: each of `consumes` prefixed with `mesh.events.`, and
    /// one for the dead letters that are replayed to this consumer.
    ///
    /// # Errors
    /// Returns `TooLong` if a filter with the `mesh.events` prefix exceeds the subject length.
    pub fn event_filters(
        consumer: &ConsumerName,
        consumes: &[Filter],
    ) -> Result<Vec<Filter>, SubjectError> {
        let consumed = consumes.iter().map(|filter| Filter::new(Self::events(filter).to_string()));
        let mut filters = normalise(consumed.collect::<Result<Vec<_>, _>>()?);
        filters.push(Filter::from_checked(format!("mesh.replay.{consumer}.>")));
        Ok(filters)
    }
}

/// The streams of the mesh, which only the controller creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum StreamName {
    /// Reports, enrolments and build results: a work queue with one consumer.
    Control,
    /// Declarations: the newest per node.
    Nodes,
    /// Build requests: a work queue with one consumer.
    Builds,
    /// Events: a log with limits, and durable consumers for each consuming module.
    Events,
    /// Dead letters: a small log.
    EventsDead,
    /// Failure records and the server's advisories, which maintenance turns into dead letters: a
    /// work queue that is read directly.
    Advisories,
}

impl StreamName {
    /// Every stream.
    pub const ALL: [Self; 6] = [
        Self::Control,
        Self::Nodes,
        Self::Builds,
        Self::Events,
        Self::EventsDead,
        Self::Advisories,
    ];

    /// Returns the name on the broker.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Control => "CONTROL",
            Self::Nodes => "NODES",
            Self::Builds => "BUILDS",
            Self::Events => "EVENTS",
            Self::EventsDead => "EVENTS_DEAD",
            Self::Advisories => "ADVISORIES",
        }
    }

    /// Returns `true` if the stream has pull consumers on NATS. The others have push consumers.
    #[must_use]
    pub const fn is_pulled(self) -> bool {
        matches!(self, Self::Events)
    }

    /// Parses the name on the broker.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|stream| stream.as_str() == name)
    }
}

impl_display!(StreamName);

/// The subjects, retention and limits of a stream.
///
/// A full stream rejects new messages. Discarding old ones would lose pending events (protocol §2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamSpec {
    /// The stream name.
    pub name: StreamName,
    /// The subjects, which do not overlap with those of other streams.
    pub subjects: Vec<Filter>,
    /// The retention policy.
    pub retention: Retention,
    /// The maximum message age.
    pub max_age: Option<Duration>,
    /// The maximum size in bytes, including headers.
    pub max_bytes: u64,
    /// The maximum number of messages per subject.
    pub max_messages_per_subject: Option<u64>,
    /// The maximum message size including headers, or `None` for the broker's limit.
    pub max_message_bytes: Option<usize>,
    /// The maximum number of consumers.
    pub max_consumers: u32,
    /// The time for which publish IDs are deduplicated.
    pub deduplication_window: Duration,
    /// The number of NATS servers that store the stream and its consumers, 1 to 5. A server that is
    /// not part of a cluster keeps one replica, whatever this says. Default: 1.
    pub replicas: u8,
    /// Whether a busy publisher may store several messages with one sync to disk. Default: `false`.
    pub allow_batches: bool,
}

impl StreamSpec {
    /// Returns whether the stream must allow purging: `NODES` needs it for its rollups, and `EVENTS`
    /// for trimming. On the others, anyone who can make the server send a message could purge them
    /// (protocol §4).
    #[must_use]
    pub fn allows_purge(&self) -> bool {
        self.retention == Retention::NewestPerSubject || self.name == StreamName::Events
    }

    fn with_limits(self, limits: EventLimits) -> Self {
        Self {
            max_age: Some(limits.max_age),
            max_bytes: limits.max_bytes,
            max_messages_per_subject: Some(limits.max_messages_per_subject),
            // nats-server rejects a window that is longer than the maximum age.
            deduplication_window: DEDUPLICATION_WINDOW.min(limits.max_age),
            ..self
        }
    }
}

/// The limits of the streams for events and for dead letters (protocol §2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventLimits {
    /// The stream size in bytes, at least [`MIN_BYTES`](Self::MIN_BYTES). Default: 1 GiB. A full
    /// stream rejects new events. The server's `file_store` must cover all streams together.
    pub max_bytes: u64,
    /// The age at which an event is deleted, even if a consumer has not received it. From 1 s to
    /// [`MAX_AGE`](Self::MAX_AGE). Default: the maximum, because `max_bytes` limits the disk.
    pub max_age: Duration,
    /// The number of stored events per subject, above which new events on that subject are
    /// rejected. Default: 250,000. It has no effect on RabbitMQ.
    pub max_messages_per_subject: u64,
    /// The space for dead letters in bytes, at least [`MIN_BYTES`](Self::MIN_BYTES). Default: 256 MiB.
    /// They stay until they are replayed or dropped.
    pub max_dead_letter_bytes: u64,
    /// Whether publishers may send batches, on a bus where that is faster. Default: `true`.
    pub batches: bool,
}

impl EventLimits {
    /// The minimum stream size, which holds several dozen of the largest events.
    pub const MIN_BYTES: u64 = 64 * 1024 * 1024;
    /// The upper limit of the maximum age: 90 days.
    pub const MAX_AGE: Duration = Duration::from_secs(90 * 24 * 60 * 60);
}

impl Default for EventLimits {
    fn default() -> Self {
        Self {
            max_bytes: 1024 * 1024 * 1024,
            max_age: Self::MAX_AGE,
            max_messages_per_subject: 250_000,
            max_dead_letter_bytes: 256 * MIB,
            batches: true,
        }
    }
}

/// The retention policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Retention {
    /// Keeps messages until they reach the maximum age.
    Log,
    /// Removes a message once the single consumer settles it.
    WorkQueue,
    /// Keeps only the newest message of each subject.
    NewestPerSubject,
}

/// A durable consumer of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConsumerRef {
    /// The stream.
    pub stream: StreamName,
    /// The consumer name.
    pub consumer: ConsumerName,
}

impl ConsumerRef {
    /// Creates a reference.
    #[must_use]
    pub fn new(stream: StreamName, consumer: ConsumerName) -> Self {
        Self { stream, consumer }
    }
}

impl fmt::Display for ConsumerRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.stream, self.consumer)
    }
}

/// The configuration of a durable consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerSpec {
    /// The stream and the consumer name.
    pub reference: ConsumerRef,
    /// At least one filter, none contained in another.
    pub filters: Vec<Filter>,
    /// The acknowledgement and retry settings.
    pub config: ConsumerConfig,
    /// The start position of a new consumer.
    pub deliver_from: DeliverFrom,
    /// Whether a legacy module reads the consumer (protocol §7). It has an effect only on AMQP.
    pub legacy: bool,
}

/// A consumer's acknowledgement and retry settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumerConfig {
    /// The time after which an unsettled message is redelivered.
    pub ack_wait: Duration,
    /// The maximum number of deliveries, or `None` for no limit.
    pub max_deliver: Option<u32>,
    /// The maximum number of unsettled deliveries across all subscribers.
    pub max_ack_pending: usize,
    /// Whether subscribers share a queue group named after the consumer.
    pub shared: bool,
    /// Whether only one subscriber is active at a time, while the others stand by. A subscriber
    /// that takes over receives the unsettled messages first, in stream order. Only for events.
    pub ordered: bool,
}

impl ConsumerConfig {
    /// Returns the settings of protocol §2. The delivery limit of events is only a backstop,
    /// because subscribers count attempts themselves. Other streams deliver one message at a time
    /// to preserve order, and retry without limit so that no message is lost while the receiver's
    /// storage is unavailable.
    #[must_use]
    pub const fn for_stream(stream: StreamName) -> Self {
        let work = Self {
            ack_wait: Duration::from_secs(30),
            max_deliver: None,
            max_ack_pending: 1,
            shared: true,
            ordered: false,
        };
        match stream {
            StreamName::Events => Self {
                ack_wait: EVENT_ACK_WAIT,
                max_deliver: Some(100),
                max_ack_pending: 4096,
                ..work
            },
            StreamName::Nodes => Self { shared: false, ..work },
            // A controller that crashes with a report unsettled delays all nodes for this long.
            StreamName::Control => Self { ack_wait: Duration::from_secs(5), ..work },
            StreamName::Builds | StreamName::EventsDead | StreamName::Advisories => work,
        }
    }
}

/// The start position of a new consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DeliverFrom {
    /// The oldest stored message.
    All,
    /// The next published message.
    New,
    /// The newest message of each subject.
    LastPerSubject,
    /// The first message after this sequence number. Genesis uses it to recreate a deleted consumer.
    /// Such a consumer does not differ from a topology that specifies [`New`](Self::New).
    After(u64),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::MeshSubject;

    #[test]
    fn tool_and_event_filters_match_expected_subjects() {
        let consumer = ConsumerName::new("n1_mail").unwrap();
        let consumes = ["crm.>", "crm.created", "shop.*"].map(|text| Filter::new(text).unwrap());
        let filters = Topology::event_filters(&consumer, &consumes).unwrap();
        let texts: Vec<_> = filters.iter().map(Filter::as_str).collect();
        assert_eq!(texts, ["mesh.events.crm.>", "mesh.events.shop.*", "mesh.replay.n1_mail.>"]);
        let tools = Filter::new(Topology::TOOLS).unwrap();
        for (text, expected) in [
            ("mesh.tools.mail.send", [true, false]),
            ("mesh.events.crm.created", [false, true]),
            ("mesh.events.mail.sent", [false, false]),
            ("mesh.replay.n1_mail.shop.sold", [false, true]),
            ("mesh.replay.n2_mail.shop.sold", [false, false]),
        ] {
            let subject = crate::subject::Subject::new(text).unwrap();
            MeshSubject::parse(&subject).unwrap();
            let is_consumed = filters.iter().any(|filter| filter.matches(&subject));
            assert_eq!([tools.matches(&subject), is_consumed], expected, "{text}");
        }
        let long = Filter::new("a.".repeat(125) + "b").unwrap();
        assert!(Topology::event_filters(&consumer, &[long]).is_err());
    }
}
