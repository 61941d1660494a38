use std::collections::BTreeMap;
use std::fmt;

use async_trait::async_trait;

use super::{ErrorKind, Operation, TransportError};
use crate::message::Message;
use crate::subject::{Filter, Subject};
use crate::time::Timestamp;
use crate::topology::{ConsumerRef, ConsumerSpec, StreamName, Topology};

/// Management of streams and consumers, available only to the controller.
///
/// If the broker enforces permissions, every method requires access to the server API
/// ([`api_filter`](crate::topology::api_filter)) and fails with `Denied` without it.
#[async_trait]
pub trait Administration: Send + Sync + fmt::Debug {
    /// Creates the streams and consumers of `topology` that are missing, and returns the drift of
    /// those that exist. It is idempotent and never deletes anything.
    ///
    /// - `assert_creates_missing_resources`.
    /// - `assert_is_idempotent`: a second call reports no drift, and stored messages and consumer
    ///   positions are unchanged.
    /// - `assert_reports_drift`: with `DriftMode::Report`, each difference is returned with its
    ///   object, field, expected value and actual value, and is not corrected.
    /// - `assert_reconciles_drift`: with `DriftMode::Reconcile`, the setting is updated in place
    ///   without losing messages. \[`Reconcile`, else the drift is returned as not reconciled]
    /// - `assert_keeps_unmanaged_consumers`: a consumer that is not in `topology` is kept.
    /// - `assert_creates_consumer_after_sequence`: a consumer with `DeliverFrom::After` receives
    ///   only later messages. `After` and `New` never drift from each other. \[`Sequences`]
    async fn assert(
        &self,
        topology: &Topology,
        mode: DriftMode,
    ) -> Result<Vec<Drift>, TransportError>;

    /// Updates in place only the `selected` differences from an earlier call to
    /// [`assert`](Self::assert). It creates nothing, and returns all differences as `assert` does.
    ///
    /// This lets a caller review the drift first and apply only the changes that are safe.
    ///
    /// - `reconcile_updates_only_selected_drift`: other differences, including those in the same
    ///   object, are returned but not corrected. \[`Reconcile`, else all drift is returned as not
    ///   reconciled]
    /// - `reconcile_skips_stale_drift`: a setting whose actual value has changed since it was
    ///   selected is not updated, because the caller has not reviewed the new value. \[`Reconcile`]
    async fn reconcile(
        &self,
        topology: &Topology,
        selected: &[Drift],
    ) -> Result<Vec<Drift>, TransportError>;

    /// Lists all streams and consumers on the broker, except for a cutover's
    /// marker (protocol §9).
    ///
    /// - `list_returns_all_resources`: the list includes resources that are not in any topology.
    ///   \[`Reconcile`, else `Unsupported`, and resources can only be inspected by name]
    ///
    /// A standalone AMQP connection lists the event consumers that such connections have created.
    async fn list(&self) -> Result<Vec<Resource>, TransportError>;

    /// Reads one stored message without consuming it.
    ///
    /// - `read_finds_message_by_sequence`: the message is returned as it was appended.
    ///   \[`Sequences`, else `Unsupported`]
    /// - `read_finds_last_message_by_subject`. \[`Sequences`]
    /// - `read_finds_next_message`: removed messages and other subjects are skipped. \[`Sequences`]
    /// - `read_returns_none_if_absent`: the sequence number is not assigned yet, or the message was
    ///   removed. \[`Sequences`]
    async fn read(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<Option<StoredMessage>, TransportError>;

    /// Returns the state of a stream, or `None` if it does not exist.
    ///
    /// - `inspect_reports_creation_time_and_first_sequence`: asserting the topology again changes
    ///   neither value. \[`Sequences`]
    /// - `inspect_counts_stored_messages`: every broker counts the messages in a work queue.
    ///   Inspecting a log is `Unsupported` on a broker without sequence numbers, because each
    ///   consumer stores its own copy of the messages there.
    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>, TransportError>;

    /// Returns the state of a consumer, or `None` if it does not exist.
    ///
    /// With `Sequences`, the count may include a message only shortly after its append was
    /// confirmed. [`read`](Self::read) has no such delay.
    ///
    /// Callers delete consumers and end cutovers because of these counts. If the broker cannot count,
    /// for example without a leader, the call therefore fails instead of reporting zero.
    ///
    /// - `inspect_counts_consumer_backlog`: the backlog is the sum of pending and unsettled
    ///   messages, or only the pending ones if the broker does not report unsettled deliveries.
    /// - `inspect_reports_active_subscriber`: if the broker provides this information.
    async fn inspect_consumer(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Option<ConsumerState>, TransportError>;

    /// Returns whether messages wait for an ordered consumer whose subscriber seems to be gone,
    /// although the broker still counts it. RabbitMQ does that while the subscriber's node is down.
    /// Default: `false`.
    async fn awaits_lost_subscriber(
        &self,
        _consumer: &ConsumerRef,
    ) -> Result<bool, TransportError> {
        Ok(false)
    }

    /// Deletes the consumer of a module that has left the mesh. Returns `true` if it existed.
    ///
    /// - `retire_removes_consumer`: other consumers are unaffected.
    /// - `retire_returns_false_if_absent`.
    async fn retire(&self, consumer: &ConsumerRef) -> Result<bool, TransportError>;

    /// Removes the filters of `spec` from its consumer, on a broker where
    /// [`reconcile`](Self::reconcile) cannot. Optional: only a standalone bus on AMQP uses it.
    async fn unbind(&self, _spec: &ConsumerSpec) -> Result<(), TransportError> {
        Err(TransportError::new(ErrorKind::Unsupported, Operation::Retire))
    }

    /// Pauses or resumes a consumer's deliveries. A paused consumer accumulates messages until it is
    /// resumed, even across restarts. Fails with `NotFound` if the consumer does not exist.
    ///
    /// - `pause_withholds_messages_until_resumed`: asserting the topology neither reports nor ends
    ///   the pause. \[`Sequences`, else `Unsupported`]
    async fn set_paused(
        &self,
        _consumer: &ConsumerRef,
        _paused: bool,
    ) -> Result<(), TransportError> {
        Err(TransportError::new(ErrorKind::Unsupported, Operation::Pause))
    }

    /// Deletes one stored message. Returns `true` if it existed.
    ///
    /// - `delete_removes_one_message`. \[`Sequences`, else `Unsupported`]
    async fn delete(&self, _stream: StreamName, _sequence: u64) -> Result<bool, TransportError> {
        Err(TransportError::new(ErrorKind::Unsupported, Operation::Delete))
    }

    /// Deletes the messages on `subject`, or on all subjects, whose sequence number is at most
    /// `through`. Returns their number.
    ///
    /// - `purge_removes_messages_through_sequence`: later messages and other subjects are kept, and
    ///   purging through 0 deletes nothing. \[`Sequences`, else `Unsupported`]
    async fn purge(
        &self,
        _stream: StreamName,
        _subject: Option<&Subject>,
        _through: u64,
    ) -> Result<u64, TransportError> {
        Err(TransportError::new(ErrorKind::Unsupported, Operation::Purge))
    }

    /// Returns the number of stored messages on each subject of a stream.
    ///
    /// - `subjects_counts_stored_messages`. \[`Sequences`, else `Unsupported`]
    async fn subjects(
        &self,
        _stream: StreamName,
    ) -> Result<BTreeMap<Subject, u64>, TransportError> {
        Err(TransportError::new(ErrorKind::Unsupported, Operation::Inspect))
    }

    /// Returns the ack floor of every consumer of a stream, including unmanaged consumers but not
    /// a cutover's marker.
    ///
    /// - `ack_floor_stays_below_unsettled_messages`: it passes a message only once that message and
    ///   all earlier ones of the consumer are settled. A new consumer's floor is just below its
    ///   start. \[`Sequences`, else `Unsupported`]
    async fn ack_floors(&self, _stream: StreamName) -> Result<Vec<AckFloor>, TransportError> {
        Err(TransportError::new(ErrorKind::Unsupported, Operation::Inspect))
    }

    /// Returns one of the [`ack_floors`](Self::ack_floors), or `None` if the consumer is missing.
    async fn ack_floor(&self, consumer: &ConsumerRef) -> Result<Option<AckFloor>, TransportError> {
        let resource = Resource::Consumer(consumer.clone());
        let floors = self.ack_floors(consumer.stream).await?;
        Ok(floors.into_iter().find(|floor| floor.consumer == resource))
    }

    /// Acknowledges a delivered message on behalf of a consumer's subscriber, and returns the new
    /// [ack floor](AckFloor::sequence). Fails with `NotFound` if the consumer does not exist.
    ///
    /// - `evict_settles_message_for_one_consumer`: the message stays in the stream, and the
    ///   subscriber's own acknowledgement has no further effect. \[`Sequences`]
    async fn evict(&self, _consumer: &ConsumerRef, _sequence: u64) -> Result<u64, TransportError> {
        Err(TransportError::new(ErrorKind::Unsupported, Operation::Settle))
    }

    /// Returns the replica groups of a stream and of its consumers. The list is empty if the stream
    /// does not exist or the broker is not a NATS cluster.
    async fn replica_groups(
        &self,
        _stream: StreamName,
    ) -> Result<Vec<ReplicaGroup>, TransportError> {
        Ok(Vec::new())
    }
}

/// The servers that store one stream or consumer. Their names are untrusted, so escape them for
/// display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaGroup {
    /// The stream or consumer.
    pub resource: Resource,
    /// The server that leads the group, or `None` during an election or without a quorum.
    pub leader: Option<String>,
    /// The servers whose replicas are offline or behind the leader.
    pub lagging: Vec<String>,
}

/// How far a consumer has settled its stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AckFloor {
    /// The consumer: [`Resource::Consumer`], or [`Resource::Other`] if its name is not a valid mesh
    /// consumer name.
    pub consumer: Resource,
    /// The consumer's filters on the broker. A consumer without filters has `>`.
    pub filters: Vec<Filter>,
    /// The consumer needs no message with this or a lower sequence number.
    pub sequence: u64,
    /// The time of the consumer's latest acknowledgement, if the broker reports it.
    pub last_ack: Option<Timestamp>,
    /// The number of unsettled messages, whether or not they have been delivered.
    pub backlog: u64,
    /// The number of those that have been delivered.
    pub in_flight: u64,
    /// Whether the broker's counters suggest that those are waiting for a retry, rather than being
    /// worked on. `false` if it cannot tell.
    pub retrying: bool,
    /// Whether the consumer is [ordered](crate::topology::ConsumerConfig::ordered).
    pub ordered: bool,
}

/// How [`Administration::assert`] handles drift.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DriftMode {
    /// Report the drift without changing anything.
    Report,
    /// Report the drift, and correct the settings that the broker can update in place.
    Reconcile,
}

/// A setting whose value on the broker differs from the topology.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drift {
    /// The stream or consumer, such as `EVENTS` or `EVENTS/n1_mail`.
    pub object: String,
    /// The name of the setting.
    pub field: &'static str,
    /// The value in the topology.
    pub expected: String,
    /// The value found on the broker.
    pub found: String,
    /// Whether the setting was updated to the expected value.
    pub reconciled: bool,
}

impl Drift {
    /// Returns `true` if both describe the same difference, ignoring
    /// [`reconciled`](Self::reconciled).
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let Self { object, field, expected, found, reconciled: _ } = self;
        (object, field, expected, found)
            == (&other.object, &other.field, &other.expected, &other.found)
    }
}

/// A stream or consumer that exists on the broker.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Resource {
    /// A stream of the mesh.
    Stream(StreamName),
    /// A consumer of a mesh stream whose name is a valid mesh consumer name.
    Consumer(ConsumerRef),
    /// Any other stream or consumer, such as `ORDERS` or `EVENTS/My consumer`. The name is
    /// untrusted, so escape it for display.
    Other(String),
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stream(stream) => stream.fmt(f),
            Self::Consumer(consumer) => consumer.fmt(f),
            Self::Other(name) => f.write_str(name),
        }
    }
}

/// Selects a stored message for [`Administration::read`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Position {
    /// The message with this sequence number.
    Sequence(u64),
    /// The last message on this subject.
    LastBySubject(Subject),
    /// The first message that matches a filter, at or after a sequence number.
    Next {
        /// The lowest sequence number to consider.
        from: u64,
        /// The subjects to consider, or `None` for all.
        filter: Option<Filter>,
    },
}

/// A message read from a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredMessage {
    /// The sequence number in the stream.
    pub sequence: u64,
    /// The time at which the broker stored the message.
    pub time: Timestamp,
    /// The message.
    pub message: Message,
    /// Whether the stored subject or headers are invalid. `message` then has no headers, and `?` in
    /// place of the invalid parts of its subject.
    pub malformed: bool,
}

/// The state of a stream, as reported by the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamState {
    /// The number of stored messages.
    pub messages: u64,
    /// The total size of the stored messages, if the broker reports it.
    pub bytes: Option<u64>,
    /// The size limit in bytes, or `None` if there is no limit or the broker does not report it.
    pub max_bytes: Option<u64>,
    /// The limit on messages per subject, or `None` if there is none or the broker does not report
    /// it.
    pub max_messages_per_subject: Option<u64>,
    /// The sequence number of the oldest message, if the broker assigns sequence numbers. For an
    /// empty stream, this is `last_sequence + 1`.
    pub first_sequence: Option<u64>,
    /// The last sequence number assigned, if the broker assigns sequence numbers.
    pub last_sequence: Option<u64>,
    /// The number of consumers.
    pub consumers: u64,
    /// The creation time on the broker's clock, if known. The creation time of the `NODES` stream
    /// serves as the mesh's epoch, which is used to order node declarations (protocol §2).
    pub created: Option<Timestamp>,
}

/// The state of a consumer, as reported by the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumerState {
    /// The number of messages that have not been delivered yet.
    pub pending: u64,
    /// The number of unsettled deliveries, if the broker reports it.
    pub in_flight: Option<u64>,
    /// The number of unsettled deliveries that are redeliveries, if the broker reports it.
    pub redelivered: Option<u64>,
    /// The number of deliveries so far, including redeliveries, if the broker reports it. The
    /// count starts again when the consumer is recreated or reset.
    pub deliveries: Option<u64>,
    /// Whether a subscriber is currently receiving from the consumer, if the broker reports it.
    /// This is `false` for a paused consumer, even if a subscriber is connected.
    pub has_subscriber: Option<bool>,
    /// Whether the consumer is [paused](Administration::set_paused).
    pub paused: bool,
}

impl ConsumerState {
    /// Returns the number of pending messages plus the unsettled deliveries, if those are known.
    #[must_use]
    pub const fn backlog(&self) -> u64 {
        match self.in_flight {
            Some(in_flight) => self.pending + in_flight,
            None => self.pending,
        }
    }
}
