//! The mapping of subjects, streams and consumers to AMQP (protocol §7).

use std::collections::BTreeMap;

use super::subject::{InvalidName, branch_shape, parse_name};
use super::{
    ConsumerConfig, ConsumerRef, ConsumerSpec, DeliverFrom, MeshSubject, MeshSubjectError,
    StreamName, StreamSpec, Topology,
};
use crate::binding::{BindingPattern, TranslationError};
use crate::dead_letter::FailureRecord;
use crate::identity::Principal;
use crate::name::{ConsumerName, ModuleName, NodeName, ToolName};
use crate::port::QueueGroup;
use crate::subject::{Filter, MAX_SUBJECT_BYTES, Subject};
use crate::text::impl_display;

/// Returns whether a broker's product name and version, such as `LavinMQ 2.9.1`, are LavinMQ's.
#[must_use]
pub fn is_lavinmq(broker: &str) -> bool {
    broker.starts_with("LavinMQ")
}

/// The exchanges of the AMQP bus, owned by the RabbitMQ user `substrate` (protocol §7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AmqpExchange {
    /// The default exchange, which routes by queue name.
    Default,
    /// `mesh.events`, a topic exchange.
    Events,
    /// `mesh.events.dead`.
    EventsDead,
    /// `mesh.rpc`, a topic exchange.
    Rpc,
    /// `mesh.alive`, a topic exchange.
    Alive,
    /// `mesh.live`, a topic exchange for all other subjects, such as federation topics.
    Live,
}

impl AmqpExchange {
    /// Returns the exchange name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Default => "",
            Self::Events => "mesh.events",
            Self::EventsDead => "mesh.events.dead",
            Self::Rpc => "mesh.rpc",
            Self::Alive => "mesh.alive",
            Self::Live => "mesh.live",
        }
    }

    /// All exchanges except the default one.
    pub const NAMED: [Self; 5] =
        [Self::Events, Self::EventsDead, Self::Rpc, Self::Alive, Self::Live];

    /// Parses an exchange name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Default].into_iter().chain(Self::NAMED);
        all.into_iter().find(|exchange| exchange.as_str() == name)
    }
}

impl_display!(AmqpExchange);

/// The AMQP route of a subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmqpRoute {
    /// The exchange.
    pub exchange: AmqpExchange,
    /// The routing key.
    pub key: String,
    /// Whether an unroutable message is an error.
    pub mandatory: bool,
    /// Whether the message is persistent.
    pub persistent: bool,
}

impl AmqpRoute {
    /// Returns the route of `subject`. Non-mesh subjects are transient and go to `mesh.live`.
    #[must_use]
    pub fn for_subject(subject: &Subject) -> Self {
        match MeshSubject::parse(subject) {
            Ok(subject) => subject.to_amqp(),
            Err(_) => Self {
                exchange: AmqpExchange::Live,
                key: subject.as_str().to_owned(),
                mandatory: false,
                persistent: false,
            },
        }
    }
}

#[doc(hidden)]
impl MeshSubject {
    /// Returns the AMQP route.
    #[must_use]
    pub fn to_amqp(&self) -> AmqpRoute {
        let (exchange, key) = match self {
            Self::Report { .. } | Self::Enrol => (AmqpExchange::Default, "control".into()),
            Self::Built => (AmqpExchange::Default, "control.upgrades".into()),
            Self::Declare { node } => (AmqpExchange::Default, format!("node.{node}")),
            Self::BuildRequest => (AmqpExchange::Default, "builds".into()),
            Self::Alive { node } => (AmqpExchange::Alive, node.to_string()),
            Self::Event { module, event } => (AmqpExchange::Events, format!("{module}.{event}")),
            Self::Replay { consumer, module, event } => {
                (AmqpExchange::Events, format!("replay.{consumer}.{module}.{event}"))
            }
            Self::DeadLetter => (AmqpExchange::EventsDead, "dead".into()),
            // RabbitMQ dead-letters a rejected message itself, so no queue stores these records.
            Self::FailureRecord { consumer } => {
                (AmqpExchange::Live, FailureRecord::subject(consumer).to_string())
            }
            Self::Tool { module, tool } => (AmqpExchange::Rpc, format!("serve.{module}.{tool}")),
            Self::Ask { node, command } => (AmqpExchange::Rpc, format!("ask.{node}.{command}")),
        };
        let persistent = !matches!(self, Self::Alive { .. } | Self::Tool { .. } | Self::Ask { .. });
        let optional = matches!(self, Self::Alive { .. } | Self::Event { .. } | Self::DeadLetter);
        AmqpRoute { exchange, key, mandatory: !optional, persistent }
    }

    /// Parses a routing key. Reports and enrolments share a key and are distinguished by `sender`,
    /// which the broker verifies through `user_id`.
    ///
    /// # Errors
    /// Returns [`MeshSubjectError`] for an unknown shape or an invalid name.
    pub fn from_amqp(
        exchange: AmqpExchange,
        key: &Subject,
        sender: Option<&Principal>,
    ) -> Result<Self, MeshSubjectError> {
        match parse_key(exchange, key.as_str(), sender) {
            Ok(Some(parsed)) => Ok(parsed),
            Ok(None) => Err(MeshSubjectError::Unknown { subject: key.clone() }),
            Err(invalid) => Err(MeshSubjectError::Name {
                subject: key.clone(),
                name_offset: invalid.offset_in(key.as_str()),
                error: invalid.error,
            }),
        }
    }
}

fn parse_key<'k>(
    exchange: AmqpExchange,
    key: &'k str,
    sender: Option<&Principal>,
) -> Result<Option<MeshSubject>, InvalidName<'k>> {
    let (head, rest) = key.split_once('.').unwrap_or((key, ""));
    let parse_branch =
        |branch| branch_shape(branch, rest).map(|shape| shape.validate()).transpose();
    Ok(Some(match (exchange, head) {
        (AmqpExchange::Default, "builds") if rest.is_empty() => MeshSubject::BuildRequest,
        (AmqpExchange::Default, "control") if rest == "upgrades" => MeshSubject::Built,
        (AmqpExchange::Default, "control") if matches!(rest, "" | "catchup") => match sender {
            Some(Principal::Host { node }) => MeshSubject::Report { node: node.clone() },
            Some(Principal::Enrolment { .. }) => MeshSubject::Enrol,
            _ => return Ok(None),
        },
        (AmqpExchange::Default, "node") => MeshSubject::Declare { node: parse_name(rest)? },
        (AmqpExchange::Alive, _) => MeshSubject::Alive { node: parse_name(key)? },
        (AmqpExchange::EventsDead, _) => MeshSubject::DeadLetter,
        (AmqpExchange::Events, "replay") => return parse_branch("replay"),
        (AmqpExchange::Events, module) => {
            MeshSubject::Event { module: parse_name(module)?, event: parse_name(rest)? }
        }
        (AmqpExchange::Live, "mesh") => match rest.split_once('.') {
            Some(("failed", consumer)) => {
                MeshSubject::FailureRecord { consumer: parse_name(consumer)? }
            }
            _ => return Ok(None),
        },
        (AmqpExchange::Rpc, "serve") => return parse_branch("tools"),
        (AmqpExchange::Rpc, "ask") => return parse_branch("ask"),
        _ => return Ok(None),
    }))
}

/// A queue of the AMQP bus and its bindings (protocol §7).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmqpQueue {
    /// The name.
    pub name: String,
    /// The queue type.
    pub kind: AmqpQueueKind,
    /// The bindings. Empty for a queue that is addressed by name.
    pub bindings: Vec<(AmqpExchange, BindingPattern)>,
}

/// The queue type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AmqpQueueKind {
    /// A quorum queue, the only type that counts deliveries.
    Quorum {
        /// The redelivery limit, one less than the number of deliveries.
        delivery_limit: Option<u32>,
    },
    /// A classic durable queue with a single active consumer, the only type that preserves order.
    SingleActive,
    /// A classic durable queue that keeps the newest message.
    Newest,
    /// A classic durable queue for requests and replies.
    Rpc,
    /// A classic durable queue without arguments, so that a legacy module can declare it again.
    Legacy,
}

#[doc(hidden)]
impl ConsumerSpec {
    /// Returns the consumer's queues, primary first. See [`ConsumerRef::amqp_queues`].
    ///
    /// # Errors
    /// Returns [`TranslationError`] if a filter has no equivalent binding pattern.
    pub fn to_amqp(&self) -> Result<Vec<AmqpQueue>, TranslationError> {
        let mut bindings = Vec::new();
        let kind = match self.reference.stream {
            StreamName::Control | StreamName::Builds | StreamName::Advisories => {
                AmqpQueueKind::SingleActive
            }
            StreamName::Nodes => AmqpQueueKind::Newest,
            StreamName::EventsDead => {
                bindings.push((AmqpExchange::EventsDead, match_all()?));
                AmqpQueueKind::Quorum { delivery_limit: None }
            }
            StreamName::Events if self.legacy => {
                let is_replay = |filter: &&Filter| filter.as_str().starts_with("mesh.replay.");
                for filter in self.filters.iter().filter(|filter| !is_replay(filter)) {
                    bindings.push((AmqpExchange::Events, event_binding(filter)?));
                }
                AmqpQueueKind::Legacy
            }
            StreamName::Events => {
                for filter in &self.filters {
                    bindings.push((AmqpExchange::Events, event_binding(filter)?));
                }
                let limit = self.config.max_deliver.map(|deliveries| deliveries.saturating_sub(1));
                AmqpQueueKind::Quorum { delivery_limit: limit }
            }
        };
        let queue = |name| AmqpQueue { name, kind, bindings: bindings.clone() };
        Ok(self.reference.amqp_queues().into_iter().map(queue).collect())
    }
}

/// The name prefix of reply queues.
const REPLY_PREFIX: &str = "reply.";

/// The name suffix of module event queues.
const EVENTS_SUFFIX: &str = ".events";

impl ConsumerRef {
    /// Returns `n1.shop` or `shop` for an event consumer, and the name on the broker for any other.
    #[must_use]
    pub fn display_name(&self) -> String {
        if self.stream == StreamName::Events {
            self.consumer.display_name()
        } else {
            self.to_string()
        }
    }

    /// Returns the queue names, primary first. CONTROL has three queues and ADVISORIES has none.
    ///
    /// ```
    /// use mesh_core::name::ConsumerName;
    /// use mesh_core::topology::{ConsumerRef, StreamName};
    ///
    /// let audit = ConsumerRef::new(StreamName::Events, ConsumerName::new("n1_audit")?);
    /// assert_eq!(audit.amqp_queues(), ["n1.audit.events"]);
    /// assert_eq!(ConsumerRef::from_amqp_event_queue("n1.audit.events"), Some(audit));
    /// # Ok::<(), mesh_core::name::NameError>(())
    /// ```
    #[must_use]
    pub fn amqp_queues(&self) -> Vec<String> {
        let name = self.consumer.as_str();
        match self.stream {
            StreamName::Advisories => Vec::new(),
            StreamName::Control => {
                ["control", "control.upgrades", "control.catchup"].map(String::from).to_vec()
            }
            StreamName::Builds => vec!["builds".into()],
            StreamName::Nodes => vec![format!("node.{name}")],
            StreamName::EventsDead => vec!["mesh.events.dead".into()],
            StreamName::Events => vec![format!("{}{EVENTS_SUFFIX}", name.replacen('_', ".", 1))],
        }
    }

    /// Returns the consumer of a module's event queue.
    #[must_use]
    pub fn from_amqp_event_queue(queue: &str) -> Option<Self> {
        let (node, module) = queue.strip_suffix(EVENTS_SUFFIX)?.split_once('.')?;
        let node = NodeName::new(node).ok()?;
        let module = ModuleName::new(module).ok()?;
        Some(Self::new(StreamName::Events, ConsumerName::for_module(&node, &module)))
    }
}

impl AmqpQueue {
    /// The number of provisioned reply queues per caller. Each connection that sends requests
    /// occupies one.
    pub const REPLY_QUEUES: usize = 8;

    /// Returns the names of a user's provisioned reply queues: `reply.<user>`, `reply.<user>.2` and
    /// so on.
    pub fn reply_queue_names(user: &str) -> impl Iterator<Item = String> {
        (1..=Self::REPLY_QUEUES).map(move |number| match number {
            1 => format!("{REPLY_PREFIX}{user}"),
            _ => format!("{REPLY_PREFIX}{user}.{number}"),
        })
    }

    /// Returns the request queue `serve.<module>.<tool>`, shared by all instances.
    ///
    /// # Errors
    /// Does not fail in practice, since names contain no wildcards.
    pub fn for_tool(module: &ModuleName, tool: &ToolName) -> Result<Self, TranslationError> {
        let subject = MeshSubject::Tool { module: module.clone(), tool: tool.clone() };
        Self::rpc_queue(subject.to_amqp().key)
    }

    /// Returns a caller's [provisioned reply queues](Self::reply_queue_names).
    ///
    /// # Errors
    /// Does not fail in practice, since names contain no wildcards.
    pub fn for_replies(caller: &Principal) -> Result<Vec<Self>, TranslationError> {
        Self::reply_queue_names(&caller.amqp_user()).map(Self::rpc_queue).collect()
    }

    /// Returns the empty queue `lock.<user>`. A process of an ordered module consumes it exclusively
    /// for as long as it reads the module's events.
    #[must_use]
    pub fn for_lock(user: &str) -> Self {
        Self { name: format!("lock.{user}"), kind: AmqpQueueKind::Rpc, bindings: Vec::new() }
    }

    /// Returns the empty quorum queue `lock.<user>.election`. A process of an ordered module is its
    /// only consumer while it becomes the active one. Unlike the lock, it survives the loss of a node.
    #[must_use]
    pub fn for_election(user: &str) -> Self {
        Self::for_lock(&format!("{user}.election"))
    }

    /// Returns the owner of a reply queue or reply routing key.
    ///
    /// ```
    /// use mesh_core::topology::AmqpQueue;
    ///
    /// let caller = AmqpQueue::reply_queue_owner("reply.n1.mail");
    /// assert_eq!(caller.map(|caller| caller.to_string()).as_deref(), Some("module mail on n1"));
    /// ```
    #[must_use]
    pub fn reply_queue_owner(queue: &str) -> Option<Principal> {
        let user = queue.strip_prefix(REPLY_PREFIX)?;
        Principal::from_amqp_user(user)
            .or_else(|| Principal::from_amqp_user(user.rsplit_once('.')?.0))
    }

    fn rpc_queue(name: String) -> Result<Self, TranslationError> {
        let binding = BindingPattern::from_filter(&Filter::from_checked(name.clone()))?;
        let bindings = vec![(AmqpExchange::Rpc, binding)];
        Ok(Self { name, kind: AmqpQueueKind::Rpc, bindings })
    }
}

/// Converts an event or replay filter to a binding on the events exchange.
fn event_binding(filter: &Filter) -> Result<BindingPattern, TranslationError> {
    let text = filter.as_str();
    let key = text.strip_prefix("mesh.events.").or_else(|| text.strip_prefix("mesh."));
    BindingPattern::from_filter(&Filter::from_checked(key.unwrap_or(text).to_owned()))
}

fn match_all() -> Result<BindingPattern, TranslationError> {
    BindingPattern::from_filter(&Filter::from_checked(">".to_owned()))
}

/// The declaration of a consumer's queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DurableQueue {
    /// Name, kind and bindings.
    pub queue: AmqpQueue,
    /// The declaration arguments, such as `x-queue-type`.
    pub arguments: BTreeMap<&'static str, AmqpArgument>,
    /// The consumer that reads the queue.
    pub consumer: ConsumerRef,
}

/// The value of a queue argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AmqpArgument {
    /// A string.
    Text(&'static str),
    /// A count of messages, bytes or milliseconds.
    Number(u64),
    /// A boolean.
    Flag(bool),
}

impl AmqpArgument {
    /// The queue type, such as `quorum`.
    pub const TYPE: &'static str = "x-queue-type";
    /// The redelivery limit, one less than the number of deliveries.
    pub const DELIVERY_LIMIT: &'static str = "x-delivery-limit";
    /// The [`DELIVERY_LIMIT`](Self::DELIVERY_LIMIT) of a queue that has no limit. Without the argument,
    /// RabbitMQ 4 discards a message after 20 redeliveries, and only RabbitMQ 4 supports `-1`.
    pub const UNLIMITED_DELIVERIES: u64 = i32::MAX as u64;
    /// How long a delivery may stay unacknowledged, in milliseconds. A queue also works without this
    /// argument, so it is never reported as drift.
    pub const CONSUMER_TIMEOUT: &'static str = "x-consumer-timeout";
    /// The dead-letter exchange.
    pub const DEAD_LETTER_EXCHANGE: &'static str = "x-dead-letter-exchange";
    /// The delivery guarantee for dead-lettering.
    pub const DEAD_LETTER_STRATEGY: &'static str = "x-dead-letter-strategy";
    /// Whether the queue has a single active consumer.
    pub const SINGLE_ACTIVE: &'static str = "x-single-active-consumer";
    /// The maximum size in bytes.
    pub const MAX_BYTES: &'static str = "x-max-length-bytes";
    /// The maximum number of messages.
    pub const MAX_LENGTH: &'static str = "x-max-length";
    /// The behaviour of a full queue.
    pub const OVERFLOW: &'static str = "x-overflow";
    /// The maximum message age in milliseconds.
    pub const TTL: &'static str = "x-message-ttl";
}

/// The error returned when a topology cannot be mapped to AMQP.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DurableQueueError {
    /// A filter has no equivalent binding pattern.
    #[error("{consumer}: {error}")]
    Untranslatable {
        /// The consumer.
        consumer: ConsumerRef,
        /// The translation error.
        error: TranslationError,
    },
    /// The consumer's stream is not in the topology.
    #[error("{consumer}: its stream is not in the topology")]
    NoStream {
        /// The consumer.
        consumer: ConsumerRef,
    },
}

#[doc(hidden)]
impl Topology {
    /// Returns the topic exchanges to declare.
    pub fn amqp_exchanges(&self) -> impl Iterator<Item = AmqpExchange> + '_ {
        AmqpExchange::NAMED.into_iter().filter(|exchange| match exchange {
            AmqpExchange::Events => self.stream(StreamName::Events).is_some(),
            AmqpExchange::EventsDead => self.stream(StreamName::EventsDead).is_some(),
            _ => true,
        })
    }

    /// Returns the durable queues to declare, including the dead-letter queue.
    ///
    /// ```
    /// use mesh_core::topology::{AmqpArgument, Topology};
    ///
    /// let queues = Topology::new().with_node(&"n1".parse()?).amqp_queues()?;
    /// let names: Vec<&str> = queues.iter().map(|spec| spec.queue.name.as_str()).collect();
    /// assert_eq!(
    ///     names,
    ///     ["control", "control.upgrades", "control.catchup", "builds", "node.n1", "mesh.events.dead"]
    /// );
    /// let newest = queues[4].arguments[AmqpArgument::MAX_LENGTH];
    /// assert_eq!(newest, AmqpArgument::Number(1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`DurableQueueError`] if a consumer cannot be mapped to AMQP.
    pub fn amqp_queues(&self) -> Result<Vec<DurableQueue>, DurableQueueError> {
        let mut durable_queues: Vec<DurableQueue> = Vec::new();
        let dead = self.stream(StreamName::EventsDead).map(|stream| ConsumerSpec {
            reference: ConsumerRef::new(stream.name, ConsumerName::from_checked("controller")),
            filters: stream.subjects.clone(),
            config: ConsumerConfig::for_stream(stream.name),
            deliver_from: DeliverFrom::All,
            legacy: false,
        });
        let mut known = std::collections::HashSet::new();
        for spec in self.consumers().iter().chain(&dead) {
            let consumer = || spec.reference.clone();
            let queues = spec.to_amqp().map_err(|error| DurableQueueError::Untranslatable {
                consumer: consumer(),
                error,
            })?;
            if queues.is_empty() {
                continue;
            }
            let stream = self.stream(spec.reference.stream);
            let stream =
                stream.ok_or_else(|| DurableQueueError::NoStream { consumer: consumer() })?;
            for queue in queues {
                if known.insert(queue.name.clone()) {
                    let arguments = queue.arguments(stream);
                    durable_queues.push(DurableQueue { queue, arguments, consumer: consumer() });
                }
            }
        }
        Ok(durable_queues)
    }
}

impl AmqpQueue {
    /// Returns the declaration arguments for a consumer of `stream`.
    fn arguments(&self, stream: &StreamSpec) -> BTreeMap<&'static str, AmqpArgument> {
        use AmqpArgument::{Flag, Number, Text};
        let mut arguments = BTreeMap::new();
        match self.kind {
            AmqpQueueKind::Quorum { delivery_limit } => {
                arguments.insert(AmqpArgument::TYPE, Text("quorum"));
                let limit = delivery_limit.map_or(AmqpArgument::UNLIMITED_DELIVERIES, u64::from);
                arguments.insert(AmqpArgument::DELIVERY_LIMIT, Number(limit));
                if stream.name == StreamName::Events {
                    // Keep a message in its queue until the dead-letter queue confirms it.
                    let dead = AmqpExchange::EventsDead.as_str();
                    arguments.insert(AmqpArgument::DEAD_LETTER_EXCHANGE, Text(dead));
                    arguments.insert(AmqpArgument::DEAD_LETTER_STRATEGY, Text("at-least-once"));
                    // In an outage, an ordered module holds events beyond the default of 30 minutes.
                    arguments.insert(AmqpArgument::CONSUMER_TIMEOUT, Number(24 * 60 * 60 * 1000));
                }
            }
            AmqpQueueKind::SingleActive => {
                arguments.insert(AmqpArgument::SINGLE_ACTIVE, Flag(true));
            }
            AmqpQueueKind::Newest => {
                arguments.insert(AmqpArgument::MAX_LENGTH, Number(1));
                arguments.insert(AmqpArgument::OVERFLOW, Text("drop-head"));
            }
            AmqpQueueKind::Rpc => {}
            AmqpQueueKind::Legacy => return arguments,
        }
        if self.kind != AmqpQueueKind::Newest {
            arguments.insert(AmqpArgument::MAX_BYTES, Number(stream.max_bytes));
            // A full queue rejects the publisher instead of dropping messages.
            arguments.insert(AmqpArgument::OVERFLOW, Text("reject-publish"));
            if let Some(age) = stream.max_age {
                let millis = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                arguments.insert(AmqpArgument::TTL, Number(millis));
            }
        }
        arguments
    }
}

/// A set of mesh subjects routed through one exchange. The routing key is the subject with its
/// first `strip_tokens` tokens replaced by `key_prefix`.
struct SubjectMapping {
    exchange: AmqpExchange,
    subjects: &'static str,
    strip_tokens: usize,
    key_prefix: &'static str,
}

const fn mapping(
    exchange: AmqpExchange,
    subjects: &'static str,
    strip_tokens: usize,
    key_prefix: &'static str,
) -> SubjectMapping {
    SubjectMapping { exchange, subjects, strip_tokens, key_prefix }
}

const MAPPINGS: [SubjectMapping; 5] = [
    mapping(AmqpExchange::Events, "mesh.events.*.>", 2, ""),
    mapping(AmqpExchange::Events, "mesh.replay.*.*.>", 1, ""),
    mapping(AmqpExchange::Rpc, "mesh.tools.*.*", 2, "serve."),
    mapping(AmqpExchange::Rpc, "mesh.ask.*.*", 1, ""),
    // The key is only the node name.
    mapping(AmqpExchange::Alive, "mesh.control.*.alive", 2, ""),
];

/// Subjects that are sent to a queue by name and cannot be subscribed to.
const DIRECT_SUBJECTS: [&str; 5] = [
    "mesh.control.*.report",
    "mesh.control.enrol",
    "mesh.control.built",
    "mesh.node.*.declare",
    "mesh.build.request",
];

/// The name prefix of the queues for at-most-once subscriptions.
const SUBSCRIPTION_PREFIX: &str = "live.";
/// Matches any key. Dead letters keep their original keys.
const ANY: &str = "*.#";

impl AmqpExchange {
    /// Returns the bindings that receive the subjects matching `filter`. This includes `mesh.live`
    /// unless the filter matches only mesh subjects. Subjects sent to a queue by name have no
    /// binding.
    ///
    /// The bindings may match more than `filter`, so subscribers must filter again.
    ///
    /// A subject that looks like a mesh subject but has an invalid name, such as
    /// `mesh.events.Mail.sent`, is routed through `mesh.live`. A wildcard filter for one kind of
    /// mesh subject, such as `mesh.events.*.>`, has no binding there and does not receive it.
    #[must_use]
    pub fn bindings(filter: &Filter) -> Vec<(Self, BindingPattern)> {
        let filter_tokens: Vec<&str> = filter.tokens().collect();
        let mut bindings: Vec<(Self, BindingPattern)> = Vec::new();
        // A subject that looks like a mesh subject but has an invalid name also travels through
        // `mesh.live`.
        let exact =
            filter.as_subject().is_some_and(|s| AmqpRoute::for_subject(&s).exchange == Self::Live);
        if exact {
            return to_binding(filter.as_str()).map(|key| (Self::Live, key)).into_iter().collect();
        }
        let mut only_mesh =
            DIRECT_SUBJECTS.iter().any(|subjects| is_contained_in(&filter_tokens, subjects));
        let mut add =
            |exchange, key: &str| bindings.extend(to_binding(key).map(|key| (exchange, key)));
        if intersection(&filter_tokens, "mesh.events.dead").is_some() {
            only_mesh |= is_contained_in(&filter_tokens, "mesh.events.dead");
            add(Self::EventsDead, ANY);
        }
        for mapping in &MAPPINGS {
            let Some(tokens) = intersection(&filter_tokens, mapping.subjects) else { continue };
            only_mesh |= is_contained_in(&filter_tokens, mapping.subjects);
            let mut rest = tokens.get(mapping.strip_tokens..).unwrap_or_default();
            if mapping.exchange == Self::Alive {
                rest = rest.get(..1).unwrap_or_default();
            }
            add(mapping.exchange, &format!("{}{}", mapping.key_prefix, rest.join(".")));
        }
        if !only_mesh {
            add(Self::Live, filter.as_str());
        }
        bindings
    }
}

impl AmqpRoute {
    /// Returns the subject of a received message. Mesh subjects on `mesh.live` are rejected as
    /// forged.
    #[must_use]
    pub fn subject(
        exchange: AmqpExchange,
        key: &Subject,
        sender: Option<&Principal>,
    ) -> Option<Subject> {
        if exchange == AmqpExchange::Live {
            return (Self::for_subject(key).exchange == AmqpExchange::Live).then(|| key.clone());
        }
        MeshSubject::from_amqp(exchange, key, sender).ok()?.to_subject().ok()
    }
}

impl AmqpQueue {
    /// Returns the predeclared queue `live.<user>.<filter>`, for users who may not declare queues.
    #[must_use]
    pub fn for_subscription(user: &str, filter: &Filter) -> Self {
        let bindings = AmqpExchange::bindings(filter);
        Self {
            name: format!("{SUBSCRIPTION_PREFIX}{user}.{filter}"),
            kind: AmqpQueueKind::Rpc,
            bindings,
        }
    }

    /// Returns the predeclared group queue `live.@<group>.<filter>`, or `None` if the name is too
    /// long.
    #[must_use]
    pub fn for_group(group: &QueueGroup, filter: &Filter) -> Option<Self> {
        let name = format!("{SUBSCRIPTION_PREFIX}@{group}.{filter}");
        let bindings = AmqpExchange::bindings(filter);
        (name.len() <= MAX_SUBJECT_BYTES).then_some(Self {
            name,
            kind: AmqpQueueKind::Rpc,
            bindings,
        })
    }

    /// Returns the owner and filter of a subscription queue. See [`Principal::amqp_user`].
    #[must_use]
    pub fn parse_subscription(queue: &str) -> Option<(Principal, Filter)> {
        let mut tokens = queue.strip_prefix(SUBSCRIPTION_PREFIX)?.splitn(3, '.');
        let user = format!("{}.{}", tokens.next()?, tokens.next()?);
        let filter = Filter::new(tokens.next()?).ok()?;
        Some((Principal::from_amqp_user(&user)?, filter))
    }
}

/// Converts a filter to a binding. A literal `#` token becomes a wildcard and matches more.
fn to_binding(text: &str) -> Option<BindingPattern> {
    let filter = Filter::new(text).ok()?;
    BindingPattern::from_filter(&filter).or_else(|error| BindingPattern::new(error.nearest)).ok()
}

/// Returns the intersection of two filters.
fn intersection<'a>(filter_tokens: &[&'a str], subjects: &'a str) -> Option<Vec<&'a str>> {
    let mut tokens = Vec::new();
    let mut left = filter_tokens.iter().copied();
    let mut right = subjects.split('.');
    loop {
        match (left.next(), right.next()) {
            (None, None) => return Some(tokens),
            (Some(">"), Some(token)) => {
                tokens.push(token);
                tokens.extend(right);
                return Some(tokens);
            }
            (Some(token), Some(">")) => {
                tokens.push(token);
                tokens.extend(left);
                return Some(tokens);
            }
            (Some("*"), Some(token)) => tokens.push(token),
            (Some(token), Some(other)) if other == "*" || other == token => tokens.push(token),
            _ => return None,
        }
    }
}

/// Returns `true` if `subjects` contains the filter `filter_tokens`.
fn is_contained_in(filter_tokens: &[&str], subjects: &str) -> bool {
    intersection(filter_tokens, subjects).is_some_and(|intersection| intersection == filter_tokens)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bindings(filter: &str) -> Vec<String> {
        AmqpExchange::bindings(&Filter::new(filter).unwrap())
            .iter()
            .map(|(exchange, key)| format!("{exchange} {key}"))
            .collect()
    }

    #[test]
    fn filters_bind_to_exchanges_of_their_subjects() {
        assert_eq!(bindings("test.a"), ["mesh.live test.a"]);
        assert_eq!(bindings("test.>"), ["mesh.live test.*.#"]);
        assert_eq!(bindings("a.#.b"), ["mesh.live a.#.b"]);
        assert_eq!(bindings("mesh.events.mail.sent"), ["mesh.events mail.sent"]);
        assert_eq!(bindings("mesh.events.*.letter.>"), ["mesh.events *.letter.*.#"]);
        assert_eq!(bindings("mesh.replay.n1_mail.*.>"), ["mesh.events replay.n1_mail.*.*.#"]);
        assert_eq!(bindings("mesh.tools.mail.*"), ["mesh.rpc serve.mail.*"]);
        assert_eq!(bindings("mesh.ask.*.*"), ["mesh.rpc ask.*.*"]);
        assert_eq!(bindings("mesh.control.*.alive"), ["mesh.alive *"]);
        assert_eq!(bindings("mesh.events.dead"), ["mesh.events.dead *.#"]);
        assert_eq!(
            bindings("mesh.events.>"),
            ["mesh.events.dead *.#", "mesh.events *.*.#", "mesh.live mesh.events.*.#"]
        );
    }

    #[test]
    fn invalid_names_bind_to_fallback_exchange() {
        assert_eq!(bindings("mesh.events.Mail.sent"), ["mesh.live mesh.events.Mail.sent"]);
    }

    #[test]
    fn directly_routed_subjects_have_no_bindings() {
        for filter in ["mesh.control.n1.report", "mesh.control.enrol", "mesh.node.*.declare"] {
            assert_eq!(bindings(filter), [""; 0], "{filter}");
        }
        assert_eq!(bindings("mesh.control.*.*"), ["mesh.alive *", "mesh.live mesh.control.*.*"]);
    }

    #[test]
    fn subscription_queues_can_be_provisioned() {
        let filter = Filter::new("public.ingress.b").unwrap();
        let queue = AmqpQueue::for_subscription("gateway.a", &filter);
        assert_eq!(queue.name, "live.gateway.a.public.ingress.b");
        assert_eq!(queue.bindings, AmqpExchange::bindings(&filter));
        let user = "n1.mail";
        let owner = Principal::from_amqp_user(user).unwrap();
        let queue = AmqpQueue::for_subscription(user, &filter);
        assert_eq!(AmqpQueue::parse_subscription(&queue.name), Some((owner, filter)));
        for other in ["live.n1.mail", "live.n1", "n1.mail.events", "live.n1.mail..x"] {
            assert_eq!(AmqpQueue::parse_subscription(other), None, "{other}");
        }
    }

    #[test]
    fn fallback_exchange_carries_no_mesh_subjects() {
        let subject_for = |exchange, key| {
            AmqpRoute::subject(exchange, &Subject::new(key).unwrap(), None)
                .map(|subject| subject.to_string())
        };
        assert_eq!(subject_for(AmqpExchange::Live, "test.a").as_deref(), Some("test.a"));
        assert_eq!(subject_for(AmqpExchange::Live, "mesh.events.mail.sent"), None);
        let event = subject_for(AmqpExchange::Events, "mail.sent");
        assert_eq!(event.as_deref(), Some("mesh.events.mail.sent"));
        assert_eq!(subject_for(AmqpExchange::Default, "live.n1.mail.0a"), None);
    }

    fn token() -> impl Strategy<Value = &'static str> {
        prop::sample::select(vec![
            "mesh", "events", "mail", "dead", "tools", "ask", "n1", "control", "alive", "replay",
            "n1_mail", "test", "node", "declare",
        ])
    }

    proptest! {
        /// Subjects sent to a queue by name are the only exception.
        #[test]
        fn bindings_deliver_every_matching_subject(
            subject in prop::collection::vec(token(), 1..6),
            stars in prop::collection::vec(any::<bool>(), 6),
            tail in prop::option::of(1_usize..6),
        ) {
            let mut tokens = subject.clone();
            for (token, star) in tokens.iter_mut().zip(stars) {
                if star { *token = "*"; }
            }
            if let Some(tail) = tail.filter(|tail| *tail <= tokens.len()) {
                tokens.truncate(tail - 1);
                tokens.push(">");
            }
            let subject = Subject::new(subject.join(".")).unwrap();
            let filter = Filter::new(tokens.join(".")).unwrap();
            prop_assert!(filter.matches(&subject));
            let route = AmqpRoute::for_subject(&subject);
            let key = Subject::new(route.key).unwrap();
            let bindings = AmqpExchange::bindings(&filter);
            let is_routed = bindings
                .iter()
                .any(|(exchange, pattern)| *exchange == route.exchange && pattern.matches(&key));
            let has_invalid_name = route.exchange == AmqpExchange::Live
                && bindings.iter().all(|(exchange, _)| *exchange != AmqpExchange::Live);
            if route.exchange != AmqpExchange::Default && !has_invalid_name {
                prop_assert!(is_routed, "{filter} of {subject}");
                let decoded = AmqpRoute::subject(route.exchange, &key, None);
                prop_assert_eq!(decoded, Some(subject));
            }
        }
    }
}
