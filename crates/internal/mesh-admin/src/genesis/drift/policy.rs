//! How each setting can be updated.

use mesh_core::port::{Drift, Resource, Setting};
use mesh_core::topology::Topology;

use self::DriftPolicy::{Immutable, NeedsApproval, NotBelowUsage, Safe};

/// How drift in one setting is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DriftPolicy {
    /// Updating the setting cannot lose or reorder messages. Holds the hint to show if the broker
    /// rejects the update.
    Safe(&'static str),
    /// Reconciled unless the new limit is below the current usage.
    NotBelowUsage(UsageMetric),
    /// Reconciled only with an approval. Holds a description of the update's consequences, and
    /// of what the operator should check before approving it.
    NeedsApproval(&'static str, &'static str),
    /// Cannot be updated in place. Holds the reason and the manual procedure.
    Immutable(&'static str, &'static str),
}

/// The usage that a limit is compared with before it is lowered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UsageMetric {
    /// The stored bytes.
    Bytes,
    /// The age of the oldest message.
    Age,
    /// The number of consumers.
    Consumers,
    /// The unsettled events that a consumer's new filters no longer match.
    Backlog,
    /// The number of replicas that a stream has.
    Replicas,
}

pub(super) const INSPECT: &str = "inspect the resource and the server's log";
const RECREATE_STREAM: &str = "stop the publishers, wait until `mesh status` shows no backlog and \
    no waiting failure records, delete the stream with `nats stream rm` and run `mesh apply`; any \
    remaining messages are lost";
const RECREATE_CONSUMER: &str = "let the consumer drain, remove it with `nats consumer rm` \
    and run `mesh apply`; the new consumer starts at the default position for its stream";

impl DriftPolicy {
    /// Like [`of`](Self::of), but knows the settings that the server changes in only one direction.
    pub(super) fn for_drift(drift: &Drift, topology: &Topology) -> Self {
        match (&drift.resource, drift.setting) {
            (Resource::Stream(stream), Setting::DenyPurge)
                if topology.stream(*stream).is_some_and(|spec| spec.allows_purge()) =>
            {
                Immutable(
                    "purging cannot be allowed again, and EVENTS cannot be trimmed without it",
                    RECREATE_STREAM,
                )
            }
            (Resource::Consumer(consumer), Setting::DeliverSubject)
                if consumer.stream.is_pulled() =>
            {
                Immutable("a push consumer cannot become a pull consumer", RECREATE_CONSUMER)
            }
            (_, setting) => Self::of(setting),
        }
    }

    pub(super) fn of(setting: Setting) -> Self {
        use Setting::*;
        let new_stream = |reason| Immutable(reason, RECREATE_STREAM);
        let new_consumer = |reason| Immutable(reason, RECREATE_CONSUMER);
        match setting {
            Subjects => NeedsApproval(
                "publishing to a removed subject fails, and its stored messages become unreachable",
                "check with `mesh status` that no messages are pending",
            ),
            Discard => NeedsApproval(
                "once updated, a full stream rejects publishers instead of dropping its oldest messages",
                "check with `mesh status` that the stream is not full",
            ),
            DiscardNewPerSubject => NeedsApproval(
                "once updated, a full subject rejects publishers instead of dropping its oldest messages",
                "check each subject's last message, because any publisher could have overwritten it",
            ),

            MaxBytes => NotBelowUsage(UsageMetric::Bytes),
            MaxAge => NotBelowUsage(UsageMetric::Age),
            MaxConsumers => NotBelowUsage(UsageMetric::Consumers),
            Replicas => NotBelowUsage(UsageMetric::Replicas),
            Filters => NotBelowUsage(UsageMetric::Backlog),

            Retention => new_stream("this setting determines when messages are deleted"),
            Storage => new_stream("messages would move between memory and disk"),
            Sealed => new_stream("a sealed stream cannot be unsealed"),
            DenyDelete => Immutable(
                "deleting cannot be allowed again, and maintenance needs it",
                "stop the publishers, wait until `mesh status` shows no backlog, save any dead letters \
                 with `mesh dlq show`, delete the stream with `nats stream rm` and run `mesh apply`; any \
                 remaining messages are lost",
            ),
            AllowMessageTtl => new_stream("per-message TTLs cannot be disabled"),
            AllowCounter => new_stream("a counter stream stores no messages"),
            AllowSchedules => new_stream("schedules cannot be disabled"),
            PersistMode => new_stream("acknowledged messages may not be on disk"),
            Mirror => new_stream("a mirror accepts no publishers"),
            DeliverFrom => new_consumer("messages would be repeated or skipped"),
            AckPolicy => new_consumer("this setting determines how messages are acknowledged"),
            ReplayPolicy => new_consumer("the server cannot update this setting"),
            DurableName => new_consumer("an idle ephemeral consumer is deleted"),
            ExchangeType | DeadLetterExchange | Declared(_) => Immutable(
                "the broker cannot update an existing queue",
                "stop the publishers, let the queue drain, delete it with \
                 `rabbitmqctl delete_queue -p <vhost> <queue>` and run `mesh apply`",
            ),
            Other(_) => Immutable("the effect of changing this setting is unknown", INSPECT),

            // The adapter itself counts the messages per subject, and keeps the old limit if any
            // subject exceeds the new one.
            MaxMessagesPerSubject => Safe(
                "a subject holds more messages than the new limit: wait until it holds fewer and run `mesh apply`",
            ),
            AllowRollup => {
                Safe("roll-ups need the stream to allow purging: reconcile `deny_purge` first")
            }
            InactiveThreshold => {
                Safe("an ephemeral consumer always has this threshold: fix `durable_name` first")
            }
            DeliverSubject | Shared => Safe("stop the consumer's subscribers and run `mesh apply`"),
            FlowControl | IdleHeartbeat | MemoryStorage => Safe(RECREATE_CONSUMER),
            // The mesh sets no limit on the number of messages, so reconciling can only raise it.
            MaxMessages | MaxMessageBytes | DeduplicationWindow | NoAck | DenyPurge
            | AllowDirect | DeleteMarkerTtl | AllowAtomic | AllowBatched | Sources
            | SubjectTransform | Republish | ConsumerLimits | Ordered | MaxPullBatch
            | MaxPullExpiry | MaxPullBytes | Backoff | AckWait | MaxDeliver | MaxAckPending
            | HeadersOnly | RateLimit | SampleFrequency | ConsumerReplicas => Safe(INSPECT),
        }
    }
}
