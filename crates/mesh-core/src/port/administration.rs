use std::fmt;

use async_trait::async_trait;

use super::{Drift, ErrorKind, Operation, TransportError};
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
    /// - `assert_reports_drift`: each difference is returned with its resource, setting, expected
    ///   value and actual value, and is not corrected.
    /// - `assert_keeps_unmanaged_consumers`: a consumer that is not in `topology` is kept.
    /// - `assert_creates_consumer_after_sequence`: a consumer with `DeliverFrom::After` receives
    ///   only later messages. `After` and `New` never drift from each other. \[`Sequences`]
    async fn assert(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError>;

    /// Returns the drift of the streams and consumers of `topology` that exist.
    ///
    /// - `compare_changes_nothing`: it neither creates nor updates anything.
    async fn compare(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError>;

    /// Updates in place only the `selected` differences from an earlier comparison, without losing
    /// messages. It creates nothing, and returns all differences. The default updates nothing.
    ///
    /// This lets a caller review the drift first and apply only the changes that are safe.
    ///
    /// - `reconcile_updates_only_selected_drift`: other differences, including those in the same
    ///   resource, are returned but not corrected. \[`Reconcile`, else all drift is returned as not
    ///   reconciled]
    /// - `reconcile_skips_stale_drift`: a setting whose actual value has changed since it was
    ///   selected is not updated, because the caller has not reviewed the new value. \[`Reconcile`]
    async fn reconcile(
        &self,
        topology: &Topology,
        _selected: &[Drift],
    ) -> Result<Vec<Drift>, TransportError> {
        self.compare(topology).await
    }

    /// Lists all streams and consumers on the broker, except for a cutover's
    /// marker (protocol §9).
    ///
    /// - `list_returns_all_resources`: the list includes resources that are not in any topology.
    ///   \[`Reconcile`, else `Unsupported`, and resources can only be inspected by name]
    ///
    /// A standalone AMQP connection lists the event consumers that such connections have created.
    async fn list(&self) -> Result<Vec<Resource>, TransportError>;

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
    /// confirmed. [`read`](super::LogAdministration::read) has no such delay.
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

    /// Returns whether the subscribers of `consumer` take turns through a lock. On a standalone bus on
    /// AMQP, nothing else shows that it is ordered. Default: `false`.
    async fn has_order_lock(&self, _consumer: &ConsumerRef) -> Result<bool, TransportError> {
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
    /// Whether the consumer is [paused](super::LogAdministration::set_paused).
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
