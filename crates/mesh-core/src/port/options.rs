use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use crate::message::{Message, MessageError, PublishId};
use crate::name::{ConsumerName, NameError, NameErrorKind};
use crate::subject::Filter;
use crate::topology::ConsumerConfig;

/// The timeout of an operation for which the caller gives none: 20 s. It outlasts a cluster's
/// election, and six round trips to a broker that takes 3 s for each.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);

/// Options for [`Transport::publish`](super::Transport::publish).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishOptions {
    /// Whether to fail with `NoResponders` if the subject has no subscriber. Requires
    /// [`ReceiverCheck`](super::Capability::ReceiverCheck). Default: `false`.
    pub require_receiver: bool,
    /// Whether to wait until the broker has accepted the message, so that a lost connection or a revoked
    /// permission fails this call. Costs a round trip on NATS. Default: `false`.
    pub confirm: bool,
    /// How long to wait for the broker. Default: 20 s.
    pub timeout: Duration,
}

impl Default for PublishOptions {
    fn default() -> Self {
        Self { require_receiver: false, confirm: false, timeout: DEFAULT_TIMEOUT }
    }
}

impl PublishOptions {
    /// Returns the default options with [`confirm`](Self::confirm) set.
    #[must_use]
    pub fn confirmed() -> Self {
        Self { confirm: true, ..Self::default() }
    }

    /// Checks that `message` is compatible with these options. Adapters call this in addition to
    /// [`Message::check`].
    ///
    /// # Errors
    /// Returns [`MessageError::ReplyAddress`] if `require_receiver` is set and the message has a
    /// reply address.
    pub fn check(&self, message: &Message) -> Result<(), MessageError> {
        if self.require_receiver && message.reply().is_some() {
            return Err(MessageError::ReplyAddress);
        }
        Ok(())
    }
}

/// Options for [`Transport::subscribe`](super::Transport::subscribe).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscribeOptions {
    /// The queue group to join. Requires [`QueueGroups`](super::Capability::QueueGroups). Default:
    /// none.
    pub group: Option<QueueGroup>,
    /// The maximum number of buffered messages. Default: 1024.
    pub buffer: NonZeroUsize,
    /// How long to wait for the broker. Default: 20 s.
    pub timeout: Duration,
}

impl Default for SubscribeOptions {
    fn default() -> Self {
        Self { group: None, buffer: nonzero(1024), timeout: DEFAULT_TIMEOUT }
    }
}

/// Options for [`Requests::serve`](super::Requests::serve).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServeOptions {
    /// The queue group to join. Default: `serve`.
    pub group: QueueGroup,
    /// The maximum number of buffered calls. Default: 1024.
    pub buffer: NonZeroUsize,
    /// How long to wait for the broker. Default: 20 s.
    pub timeout: Duration,
}

impl Default for ServeOptions {
    fn default() -> Self {
        Self { group: QueueGroup::serve(), buffer: nonzero(1024), timeout: DEFAULT_TIMEOUT }
    }
}

/// Options for [`Streams::append`](super::Streams::append).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendOptions {
    /// The ID by which the broker detects duplicates, if it supports deduplication. Default: none.
    pub id: Option<PublishId>,
    /// Whether to fail with `Unsupported` if the transport lacks
    /// [`Deduplication`](super::Capability::Deduplication). Default: `false`.
    pub require_deduplication: bool,
    /// The expected sequence number of the last message on this subject, or 0 to expect no message.
    /// A mismatch fails with `Conflict`. Requires [`Sequences`](super::Capability::Sequences).
    /// Default: no check.
    pub expected_last: Option<u64>,
    /// Whether to wait if no stream receives the message, as happens during a restart or a leader
    /// election on NATS. Otherwise the append fails at once with `NotFound`, and is never part of a
    /// batch. Default: `true`.
    pub wait_for_stream: bool,
    /// How long to wait for the broker to confirm the append. Default: 20 s.
    pub timeout: Duration,
}

impl Default for AppendOptions {
    fn default() -> Self {
        Self {
            id: None,
            require_deduplication: false,
            expected_last: None,
            wait_for_stream: true,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

/// Options for [`Streams::consume`](super::Streams::consume).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumeOptions {
    /// The subjects to bind, where a subscriber declares its own queue (protocol §7). Every message
    /// of the consumer is delivered, whether or not it matches. Default: none.
    pub patterns: Vec<Filter>,
    /// The maximum number of unsettled deliveries. Default: 50.
    pub prefetch: NonZeroUsize,
    /// How many messages a broker that pushes them, such as RabbitMQ, may send at a time. A small
    /// number leaves the backlog to other subscribers.
    ///
    /// A subscriber that holds this many and asks for another gets as many again, unless it has
    /// reached `prefetch` or the consumer is ordered. Default: `None`, which means `prefetch`.
    pub read_ahead: Option<NonZeroUsize>,
    /// Whether to start by delivering one message at a time, for as long as the messages have used
    /// half of the delivery limit. If one of them kills the process, the others then do not reach
    /// that limit. Set it only for the first subscription of a process.
    ///
    /// It has no effect on a broker that limits unsettled deliveries per consumer instead of per
    /// subscriber, such as NATS, or on an ordered consumer. Default: `false`.
    pub isolate_redeliveries: bool,
    /// The configuration that the consumer was created with, for a subscriber that cannot query
    /// the broker. Default: [`ConsumerConfig::for_stream`].
    pub config: Option<ConsumerConfig>,
    /// How long to wait for the broker. Default: 20 s.
    pub timeout: Duration,
}

impl Default for ConsumeOptions {
    fn default() -> Self {
        Self {
            patterns: Vec::new(),
            prefetch: nonzero(50),
            read_ahead: None,
            isolate_redeliveries: false,
            config: None,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

const fn nonzero(value: usize) -> NonZeroUsize {
    match NonZeroUsize::new(value) {
        Some(value) => value,
        None => NonZeroUsize::MIN,
    }
}

/// The name of a queue group: 1 to 127 characters from `A–Z a–z 0–9 - _`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueueGroup(Arc<str>);

impl QueueGroup {
    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`NameError`] if the name is empty, too long or contains an invalid character.
    pub fn new(text: impl AsRef<str>) -> Result<Self, NameError> {
        let text = text.as_ref();
        let invalid = |kind| Err(NameError { context: "queue group", kind });
        if text.is_empty() {
            return invalid(NameErrorKind::Empty { offset: 0 });
        }
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if let Some((offset, found)) = text.char_indices().find(|(_, c)| !allowed(*c)) {
            return invalid(NameErrorKind::Character { found, offset });
        }
        if text.len() > 127 {
            return invalid(NameErrorKind::TooLong { max: 127, found: text.len() });
        }
        Ok(Self(Arc::from(text)))
    }

    /// Returns the queue group that modules join to serve their tools (protocol §2).
    #[must_use]
    pub fn serve() -> Self {
        Self(Arc::from("serve"))
    }

    /// Returns the group in which a realm's gateways share its mailboxes (protocol §8).
    #[must_use]
    pub fn mailboxes() -> Self {
        Self(Arc::from("mx-edge"))
    }

    /// Returns the queue group for the subscribers of a durable consumer. The group has the same
    /// name as the consumer.
    #[must_use]
    pub(crate) fn for_consumer(consumer: &ConsumerName) -> Self {
        Self(Arc::from(consumer.as_str()))
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for QueueGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
