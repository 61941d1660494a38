use std::collections::BTreeMap;

use async_trait::async_trait;

use super::{Administration, Resource, TransportError};
use crate::message::Message;
use crate::subject::{Filter, Subject};
use crate::time::Timestamp;
use crate::topology::{ConsumerRef, StreamName};

/// The further administration of a broker whose streams are logs with sequence numbers, as on NATS.
///
/// Its guarantees apply to every transport that declares [`Sequences`](super::Capability::Sequences).
///
/// - `log_is_offered`: a controller's [connection](super::Connection::log) has this port.
///   \[`Sequences`, else it has none]
#[async_trait]
pub trait LogAdministration: Administration {
    /// Returns the settings of a stream, or `None` if it does not exist.
    ///
    /// - `settings_are_those_on_the_broker`: so are the settings in an [`AckFloor`].
    async fn settings(&self, stream: StreamName) -> Result<Option<StreamSettings>, TransportError>;

    /// Reads one stored message without consuming it.
    ///
    /// - `read_finds_message_by_sequence`: the message is returned as it was appended.
    /// - `read_finds_last_message_by_subject`.
    /// - `read_finds_next_message`: removed messages and other subjects are skipped.
    /// - `read_returns_none_if_absent`: the sequence number is not assigned yet, or the message was
    ///   removed.
    async fn read(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<Option<StoredMessage>, TransportError>;

    /// Pauses or resumes a consumer's deliveries. A paused consumer accumulates messages until it is
    /// resumed, even across restarts. Fails with `NotFound` if the consumer does not exist.
    ///
    /// - `pause_withholds_messages_until_resumed`: asserting the topology neither reports nor ends
    ///   the pause.
    async fn set_paused(&self, consumer: &ConsumerRef, paused: bool) -> Result<(), TransportError>;

    /// Deletes one stored message. Returns `true` if it existed.
    ///
    /// - `delete_removes_one_message`.
    async fn delete(&self, stream: StreamName, sequence: u64) -> Result<bool, TransportError>;

    /// Deletes the messages on `subject`, or on all subjects, whose sequence number is at most
    /// `through`. Returns their number.
    ///
    /// - `purge_removes_messages_through_sequence`: later messages and other subjects are kept, and
    ///   purging through 0 deletes nothing.
    async fn purge(
        &self,
        stream: StreamName,
        subject: Option<&Subject>,
        through: u64,
    ) -> Result<u64, TransportError>;

    /// Returns the number of stored messages on each subject of a stream.
    ///
    /// - `subjects_counts_stored_messages`.
    async fn subjects(&self, stream: StreamName) -> Result<BTreeMap<Subject, u64>, TransportError>;

    /// Returns the ack floor of every consumer of a stream, including unmanaged consumers but not
    /// a cutover's marker.
    ///
    /// - `ack_floor_stays_below_unsettled_messages`: it passes a message only once that message and
    ///   all earlier ones of the consumer are settled. A new consumer's floor is just below its
    ///   start.
    async fn ack_floors(&self, stream: StreamName) -> Result<Vec<AckFloor>, TransportError>;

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
    ///   subscriber's own acknowledgement has no further effect.
    async fn evict(&self, consumer: &ConsumerRef, sequence: u64) -> Result<u64, TransportError>;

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
    /// The consumer has delivered no message with a higher sequence number.
    pub delivered: u64,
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
    /// The limit on unsettled deliveries, or `None` if there is none.
    pub max_ack_pending: Option<usize>,
}

/// The settings of a stream that decisions depend on. [`Administration::compare`] checks all settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamSettings {
    /// The subjects that the stream stores, in any order.
    pub subjects: Vec<Filter>,
    /// The number of servers that store it.
    pub replicas: u8,
}

/// Selects a stored message for [`LogAdministration::read`].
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
