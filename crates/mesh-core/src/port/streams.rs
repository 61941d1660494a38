use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use super::{
    AppendOptions, ConsumeOptions, Delivery, ErrorKind, Incoming, Operation, TransportError,
};
use crate::message::Message;
use crate::name::ConsumerName;
use crate::subject::Filter;
use crate::topology::{ConsumerRef, StreamName};

/// The stream of deliveries returned by [`Streams::consume`].
pub type Deliveries = Incoming<Delivery>;

/// The broker's confirmation of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendAck {
    /// The stream that stores the message.
    pub stream: StreamName,
    /// The sequence number, starting at 1 ([`Sequences`](super::Capability::Sequences)).
    pub sequence: Option<u64>,
    /// Whether the stream already had a message with this ID, in which case the new one was
    /// discarded.
    pub duplicate: bool,
}

/// What a subscriber knows about its consumer. On NATS, the values are up to 5 s old.
#[derive(Debug, Clone, Default)]
pub struct SubscriberState {
    /// Whether the consumer is [ordered](crate::topology::ConsumerConfig::ordered).
    pub ordered: bool,
    /// Whether another subscriber of an ordered consumer is the active one.
    pub standby: bool,
    /// Whether the limit on unsettled messages is reached, so that only redeliveries arrive.
    pub full: bool,
    /// The consumer's filters, if the broker reveals them.
    pub filters: Option<Vec<Filter>>,
    /// Why the broker delivers nothing, although the subscription is open.
    pub error: Option<TransportError>,
}

/// The messages of a consumer, as seen from one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backlog {
    /// Whether each message is settled, or has been yielded by this connection's subscription. It is
    /// `false` if the adapter cannot be sure.
    pub caught_up: bool,
    /// The number of unsettled messages that this connection has received, including buffered ones.
    pub unsettled: usize,
}

/// At-least-once messaging. The broker stores each message until its consumers have settled it.
///
/// The [`Topology`](crate::topology::Topology) defines the subjects and retention of each stream
/// and the delivery limit of each consumer. Modules do not create streams or consumers.
#[async_trait]
pub trait Streams: Send + Sync + fmt::Debug {
    /// Appends a message to the stream that matches its subject, and waits for the broker to store
    /// it.
    ///
    /// - `append_returns_after_message_is_stored`: a connection that is opened afterwards can
    ///   consume the message. \[`DurableConsumers`, else `Unsupported`]
    /// - `append_preserves_message`: payload and headers are preserved as for `publish`.
    /// - `append_without_stream_is_not_found`: no stream matches the subject.
    /// - `append_increments_sequence`: each stream's sequence numbers start at 1. \[`Sequences`]
    /// - `append_checks_expected_sequence`: if the subject's last sequence number differs, the call
    ///   fails with `Conflict` and stores nothing. If the ID is also a duplicate, the broker may
    ///   report either outcome. After a `Conflict`, read the stored message: it may be this same
    ///   message, which the transport has retried. \[`Sequences`, else `Unsupported`]
    /// - `append_deduplicates_by_id`: the message is stored once, and both calls return the same
    ///   sequence number. \[`Deduplication`, else `Unsupported` if deduplication is required]
    /// - `append_stores_id_again_after_window`: an ID expires one `deduplication_window` after the
    ///   append that was stored. Duplicates do not extend the window. \[`Deduplication`]
    /// - `append_deduplicates_per_stream`. \[`Deduplication`]
    /// - `append_keeps_newest_per_subject`: in `NODES`, a message replaces the previous one on the
    ///   same subject only. A subscriber that has not settled the replaced message still receives
    ///   the new one. \[`NewestPerSubject`, else `Unsupported`]
    /// - `append_to_full_stream_fails`: it fails with `Full`, and the stored messages are kept.
    ///   \[`Sequences`]
    /// - `append_reaches_core_subscribers`: at-most-once subscribers of the subject also receive
    ///   the message, unchanged. Whether they receive rejected or duplicate messages depends on the
    ///   broker. \[`Sequences`]
    /// - `append_over_limit_is_too_large`: as for `publish`.
    /// - `append_with_broker_header_is_invalid`: as for `publish`.
    /// - `append_without_permission_is_denied`: nothing is stored. \[`Permissions`]
    /// - `append_after_revocation_is_denied`: the next append on the existing connection fails and
    ///   stores nothing. Other subjects are unaffected. \[`Permissions`, where the harness can
    ///   change them]
    /// - `append_is_cancel_safe`: if the future is dropped, the message is stored at most once, and
    ///   every other append on the connection receives its own confirmation.
    /// - `append_after_close_is_closed`.
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<AppendAck, TransportError>;

    /// Subscribes to a durable consumer. All subscribers of a consumer share its messages.
    ///
    /// - `consume_delivers_backlog`: messages stored while there was no subscriber are delivered,
    ///   oldest first.
    /// - `consume_applies_consumer_filters`.
    /// - `consume_without_consumer_is_not_found`.
    /// - `consume_ack_is_final`: an acknowledged message is not redelivered to any subscriber.
    /// - `consume_nak_redelivers`: `delivery_count` increases by one.
    /// - `consume_delayed_nak_redelivers_after_delay`: the message is never redelivered early, and
    ///   other messages are delivered in the meantime. A delay above the transport's maximum is
    ///   `Invalid`, and the message is redelivered immediately. \[`DelayedNak`, else `Unsupported`]
    /// - `consume_terminate_is_final`: the message is not redelivered.
    /// - `consume_redelivers_after_ack_wait`: an unsettled message is redelivered once `ack_wait`
    ///   has elapsed. \[`AckWait`, else it stays with its subscriber and `ack_wait` is `None`]
    /// - `consume_late_ack_affects_no_other_message`: an ack sent after the message has timed out
    ///   and been redelivered settles that message or has no effect. The new delivery can be
    ///   settled as usual, and no other message is settled, redelivered or dead-lettered.
    ///   \[`AckWait`]
    /// - `consume_progress_resets_ack_wait`: a message is not redelivered while progress is
    ///   reported in time. \[`AckWait`]
    /// - `consume_buffering_causes_no_redelivery`: a message beyond `prefetch` arrives as delivery
    ///   1, however long it waited. \[`AckWait`]
    /// - `consume_dropped_deliveries_are_released`: dropping an unsettled delivery causes a
    ///   redelivery.
    /// - `consume_respects_prefetch`: a subscriber never holds more than `prefetch` unsettled
    ///   deliveries.
    /// - `consume_distributes_among_subscribers`: each message goes to one subscriber.
    /// - `consume_consumers_are_independent`: each consumer of a stream receives every message.
    /// - `consume_requeues_buffer_of_dropped_subscriber`: its buffered messages go to another
    ///   subscriber. Deliveries that it has already returned remain valid.
    /// - `consume_ignores_patterns`: a message that matches none of `patterns` is delivered too.
    /// - `consume_ordered_has_one_active_subscriber`: a standby receives nothing until the active
    ///   subscriber has left and holds no delivery. The standby then receives the unsettled
    ///   messages in stream order. \[if `subscriber_state` reports an ordered consumer]
    /// - `consume_stops_after_max_deliver`: the message is not redelivered after `max_deliver`
    ///   deliveries. The broker may not dead-letter it until the consumer has a subscriber.
    /// - `consume_dead_letters_after_max_deliver`: the message is appended to the dead-letter
    ///   stream exactly once, with its payload and application headers unchanged. `x-dead-*`
    ///   headers record the subject, consumer, reason, time and, with `Sequences`, the sequence
    ///   number. \[`DeadLetters`, else no dead letter is stored]
    /// - `consume_dead_letters_per_consumer`: if two consumers fail on the same message, each
    ///   produces a dead letter. \[`DeadLetters`]
    /// - `consume_dead_letters_terminated_message`: as after `max_deliver` deliveries.
    ///   \[`DeadLetters`]
    /// - `consume_dead_letters_include_handler_error`: `x-dead-error` holds the error and
    ///   `x-dead-deliveries` the delivery count. A message terminated as undecodable has that as
    ///   its reason. \[`DeadLetterReasons`]
    /// - `consume_dead_letters_recorded_failure_once`: [`Delivery::record_failure`] followed by
    ///   `terminate` produces one dead letter, with the reason and its attempts.
    ///   \[`DeadLetterReasons`]
    /// - `consume_dead_letters_replay_under_event_subject`: if a replayed message fails,
    ///   `x-dead-subject` is the original event subject, so it can be replayed again.
    ///   \[`DeadLetters`]
    /// - `consume_delivers_replay_only_to_target_consumer`: a message on
    ///   `mesh.replay.<D>.<module>.<event>` is delivered only to consumer `D`, whose filters
    ///   include that subject. The subject is unchanged, because the runtime strips the prefix
    ///   (protocol §2).
    /// - `consume_work_queue_preserves_order`: a work queue that allows one unsettled delivery
    ///   redelivers a message after a delayed nak before it delivers any later message.
    /// - `consume_work_queue_removes_acked_message`.
    /// - `consume_without_permission_is_denied`: a principal cannot subscribe to another
    ///   principal's consumer. \[`Permissions`]
    /// - `consume_ends_when_consumer_is_retired`: the last item is `Ended` with `NotFound`.
    /// - `consume_is_cancel_safe`: if the future is dropped, it withholds no message from the next
    ///   subscriber and receives nothing after a flush. The connection remains usable.
    /// - `consume_after_close_is_closed`.
    async fn consume(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError>;

    /// Returns the state of this connection's latest subscription to `consumer`, without network
    /// traffic. Returns `None` if there is none, and by default.
    ///
    /// A transport that implements ordered consumers must override this method, and a decorator
    /// must forward it.
    fn subscriber_state(&self, _consumer: &ConsumerRef) -> Option<SubscriberState> {
        None
    }

    /// Asks the broker about the messages that an event consumer had when the call began. A cutover
    /// keeps order across two brokers with it. It needs no subscription.
    ///
    /// It fails with `NotFound` only if the consumer does not exist, and by default with
    /// `Unsupported`. A decorator must forward this method.
    ///
    /// - `backlog_includes_every_confirmed_message`: a subscriber has not caught up before its
    ///   stream has yielded each message whose append was confirmed. With `Sequences`, this holds
    ///   from the moment at which [`inspect_consumer`](super::Administration::inspect_consumer)
    ///   counts the message. \[if supported]
    async fn backlog(
        &self,
        _consumer: &ConsumerRef,
        _timeout: Duration,
    ) -> Result<Backlog, TransportError> {
        Err(TransportError::new(ErrorKind::Unsupported, Operation::Inspect))
    }

    /// Returns the event consumer that the module's current credential names. The default, `None`,
    /// stands for `<node>_<module>`. A decorator must forward this method.
    fn event_consumer(&self) -> Option<ConsumerName> {
        None
    }
}
