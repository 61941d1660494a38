use std::fmt;

use super::Resource;
use crate::topology::AmqpArgument;

/// A setting whose value on the broker differs from the topology.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drift {
    /// The stream or consumer. An AMQP exchange that is no stream is [`Resource::Other`].
    pub resource: Resource,
    /// The setting.
    pub setting: Setting,
    /// The value in the topology, for display.
    pub expected: String,
    /// The value on the broker, for display.
    pub found: String,
    /// Whether the setting was updated to the expected value.
    pub reconciled: bool,
}

impl Drift {
    /// The value of a setting that is absent.
    pub const UNSET: &str = "none";

    /// Returns `true` if both describe the same difference, ignoring
    /// [`reconciled`](Self::reconciled).
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.is(&other.resource, other.setting)
            && (&self.expected, &self.found) == (&other.expected, &other.found)
    }

    /// Returns `true` if this is a difference in `setting` of `resource`.
    #[must_use]
    pub fn is(&self, resource: &Resource, setting: Setting) -> bool {
        self.resource == *resource && self.setting == setting
    }
}

macro_rules! settings {
    (
        streams { $($stream:ident = $stream_name:literal,)* }
        consumers { $($consumer:ident = $consumer_name:literal,)* }
    ) => {
        /// A setting that can [drift](Drift). It is displayed as the name that `mesh apply --accept` takes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Setting {
            $(#[doc = concat!("A stream's `", $stream_name, "`.")] $stream,)*
            $(#[doc = concat!("A consumer's `", $consumer_name, "`.")] $consumer,)*
            /// The type of an AMQP exchange.
            ExchangeType,
            /// The dead-letter exchange of an AMQP queue.
            DeadLetterExchange,
            /// Another property or argument that AMQP fixes when it creates a queue or exchange.
            Declared(&'static str),
            /// A setting that mesh does not know, and therefore never updates.
            Other(&'static str),
        }

        impl Setting {
            /// The settings of a stream.
            pub const OF_STREAMS: &[Self] = &[$(Self::$stream),*];
            /// The settings of a consumer.
            pub const OF_CONSUMERS: &[Self] = &[$(Self::$consumer),*];

            /// Returns the setting's name.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$stream => $stream_name,)*
                    $(Self::$consumer => $consumer_name,)*
                    Self::ExchangeType => "type",
                    Self::DeadLetterExchange => AmqpArgument::DEAD_LETTER_EXCHANGE,
                    Self::Declared(name) | Self::Other(name) => name,
                }
            }
        }
    };
}

settings! {
    streams {
        Subjects = "subjects",
        Retention = "retention",
        Storage = "storage",
        Discard = "discard",
        DiscardNewPerSubject = "discard_new_per_subject",
        MaxBytes = "max_bytes",
        MaxAge = "max_age",
        MaxConsumers = "max_consumers",
        MaxMessagesPerSubject = "max_messages_per_subject",
        MaxMessages = "max_messages",
        MaxMessageBytes = "max_message_bytes",
        DeduplicationWindow = "deduplication_window",
        Replicas = "num_replicas",
        NoAck = "no_ack",
        Sealed = "sealed",
        DenyPurge = "deny_purge",
        DenyDelete = "deny_delete",
        AllowRollup = "allow_rollup_hdrs",
        AllowDirect = "allow_direct",
        AllowMessageTtl = "allow_msg_ttl",
        DeleteMarkerTtl = "subject_delete_marker_ttl",
        AllowAtomic = "allow_atomic",
        AllowBatched = "allow_batched",
        AllowCounter = "allow_msg_counter",
        AllowSchedules = "allow_msg_schedules",
        PersistMode = "persist_mode",
        Mirror = "mirror",
        Sources = "sources",
        SubjectTransform = "subject_transform",
        Republish = "republish",
        ConsumerLimits = "consumer_limits",
    }
    consumers {
        DeliverFrom = "deliver_from",
        AckPolicy = "ack_policy",
        ReplayPolicy = "replay_policy",
        DurableName = "durable_name",
        InactiveThreshold = "inactive_threshold",
        DeliverSubject = "deliver_subject",
        Shared = "shared",
        Filters = "filters",
        Ordered = "ordered",
        MaxPullBatch = "max_batch",
        MaxPullExpiry = "max_expires",
        MaxPullBytes = "max_bytes",
        Backoff = "backoff",
        AckWait = "ack_wait",
        MaxDeliver = "max_deliver",
        MaxAckPending = "max_ack_pending",
        FlowControl = "flow_control",
        IdleHeartbeat = "idle_heartbeat",
        HeadersOnly = "headers_only",
        RateLimit = "rate_limit_bps",
        SampleFrequency = "sample_freq",
        MemoryStorage = "mem_storage",
        ConsumerReplicas = "num_replicas",
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
