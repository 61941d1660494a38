//! Topology administration, as far as AMQP allows. Anything else is `Unsupported`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lapin::Channel;
use lapin::options::{QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    Administration, ConsumerState, Drift, ErrorKind, Operation, Resource, Setting, StreamState,
    TransportError,
};
use mesh_core::topology::{
    AmqpArgument, AmqpExchange, AmqpQueue, ConsumerRef, ConsumerSpec, DurableQueue,
    DurableQueueError, EventLimits, StreamName, Topology,
};
use mesh_transport_util::deadline;

use crate::client::Handle;
use crate::counts::{self, Counts};
use crate::delegate::delegate;
use crate::error::optional;
use crate::lock::{Lock, LockQueues};
use crate::registry;
use crate::session::{Session, bind};

/// The timeout of each broker call. Creating a replicated queue can take a while.
const TIMEOUT: Duration = Duration::from_secs(30);

const ASSERT: Operation = Operation::Assert;
const INSPECT: Operation = Operation::Inspect;

/// The field of a mismatch on LavinMQ, which does not say what differs.
const UNSPECIFIED: &str = "arguments";
const UNKNOWN: &str = "another argument";

/// The age limit in milliseconds of a dead-letter queue that version 0.1.0 has created.
const FIRST_AGE_LIMIT: u64 = 30 * 24 * 60 * 60 * 1000;

/// Queue arguments that come from the stream's configuration rather than the consumer's.
const STREAM_ARGUMENTS: [&str; 4] =
    [AmqpArgument::MAX_BYTES, AmqpArgument::MAX_LENGTH, AmqpArgument::OVERFLOW, AmqpArgument::TTL];

/// The other properties and arguments in which a queue or exchange can differ.
const OTHER_ARGUMENTS: [&str; 20] = [
    AmqpArgument::CONSUMER_TIMEOUT,
    AmqpArgument::TYPE,
    AmqpArgument::DELIVERY_LIMIT,
    AmqpArgument::DEAD_LETTER_EXCHANGE,
    AmqpArgument::DEAD_LETTER_STRATEGY,
    AmqpArgument::SINGLE_ACTIVE,
    "durable",
    "auto_delete",
    "exclusive",
    "internal",
    "type",
    "x-expires",
    "x-max-priority",
    "x-queue-mode",
    "x-queue-version",
    "x-queue-master-locator",
    "x-dead-letter-routing-key",
    "x-max-in-memory-length",
    "x-quorum-initial-group-size",
    "x-queue-leader-locator",
];

type Arguments = BTreeMap<&'static str, AMQPValue>;

/// What to do about a queue or exchange that does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Missing {
    Create,
    Skip,
}

#[derive(Debug)]
pub(crate) struct Admin(pub(crate) Arc<Handle>);

impl Admin {
    async fn session(&self, operation: Operation) -> Result<Arc<Session>, TransportError> {
        self.0.client.session(operation, deadline(TIMEOUT)).await
    }

    /// Compares the broker with `topology`. Existing queues and exchanges cannot be changed.
    async fn declare(
        &self,
        topology: &Topology,
        missing: Missing,
    ) -> Result<Vec<Drift>, TransportError> {
        let create = missing == Missing::Create;
        let session = self.session(ASSERT).await?;
        let queues = topology.amqp_queues().map_err(|error| invalid_topology(&error))?;
        let mut drift = Vec::new();
        for exchange in topology.amqp_exchanges() {
            if create || exchange_exists(&session, ASSERT, exchange).await? {
                drift.extend(assert_exchange(&session, exchange).await?);
            }
        }
        let is_standalone = session.endpoint.standalone;
        if create && is_standalone {
            let consumers = queues.iter().map(|durable| &durable.consumer);
            let events: Vec<_> = consumers.filter(|it| it.stream == StreamName::Events).collect();
            unless_unavailable(registry::maintain(&session, &events, deadline(TIMEOUT)).await)?;
        }
        for durable in &queues {
            if is_standalone && durable.consumer.stream == StreamName::EventsDead {
                if create {
                    unless_unavailable(maintain_dead_letters(&session, durable).await)?;
                } else {
                    drift.extend(unless_unavailable(dead_letter_age(&session, durable).await)?);
                }
                continue;
            }
            if !create && !exists(&session, durable).await? {
                continue;
            }
            for found in assert_queue(&session, durable).await? {
                // The queues of one stream report the same stream-level drift.
                if !drift.contains(&found)
                    && found.setting != Setting::Declared(AmqpArgument::CONSUMER_TIMEOUT)
                {
                    drift.push(found);
                }
            }
            if create {
                bind_queue(&session, durable).await?;
            }
        }
        Ok(drift)
    }

    /// Adds up the counts of the queues of `consumer`. Returns `None` if none of them exists.
    async fn counts(
        &self,
        operation: Operation,
        consumer: &ConsumerRef,
    ) -> Result<Option<Counts>, TransportError> {
        let session = self.session(operation).await?;
        let mut found = Vec::new();
        for name in consumer.amqp_queues() {
            let counts = if is_replicated(&session, consumer) {
                counts::confirmed(&session, operation, &name, None).await
            } else {
                // A classic queue answers for itself, or fails.
                let queue = session.probe_queue(operation, deadline(TIMEOUT), &name).await;
                queue.map(|queue| Some(Counts::reported(&queue?).unwrap_or_default()))
            };
            found.extend(counts.map_err(|error| error.with_subject(consumer.display_name()))?);
        }
        Ok(found.into_iter().reduce(|sum, counts| Counts {
            ready: sum.ready.saturating_add(counts.ready),
            consumers: sum.consumers.saturating_add(counts.consumers),
        }))
    }

    /// Returns an `Unsupported` error, or `Closed` if the client is closed.
    fn unsupported(&self, operation: Operation, detail: &'static str) -> TransportError {
        let closed = self.0.client.slot.check_open(operation).err();
        closed.unwrap_or_else(|| {
            TransportError::new(ErrorKind::Unsupported, operation).with_detail(detail)
        })
    }
}

impl Administration for Admin {
    delegate! {
        fn assert<'a, 'b>(self: &'a Admin, topology: &'b Topology)
            -> Result<Vec<Drift>, TransportError>;
        fn compare<'a, 'b>(self: &'a Admin, topology: &'b Topology)
            -> Result<Vec<Drift>, TransportError>;
        fn list<'a>(self: &'a Admin) -> Result<Vec<Resource>, TransportError>;
        fn inspect<'a>(self: &'a Admin, stream: StreamName)
            -> Result<Option<StreamState>, TransportError>;
        fn inspect_consumer<'a, 'b>(self: &'a Admin, consumer: &'b ConsumerRef)
            -> Result<Option<ConsumerState>, TransportError>;
        fn awaits_lost_subscriber<'a, 'b>(self: &'a Admin, consumer: &'b ConsumerRef)
            -> Result<bool, TransportError>;
        fn has_order_lock<'a, 'b>(self: &'a Admin, consumer: &'b ConsumerRef)
            -> Result<bool, TransportError>;
        fn retire<'a, 'b>(self: &'a Admin, consumer: &'b ConsumerRef)
            -> Result<bool, TransportError>;
        fn unbind<'a, 'b>(self: &'a Admin, spec: &'b ConsumerSpec) -> Result<(), TransportError>;
    }
}

impl Admin {
    async fn assert(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        self.declare(topology, Missing::Create).await
    }

    async fn compare(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        self.declare(topology, Missing::Skip).await
    }

    async fn list(&self) -> Result<Vec<Resource>, TransportError> {
        let session = self.session(INSPECT).await?;
        if !session.endpoint.standalone {
            return Err(self.unsupported(INSPECT, "AMQP cannot list queues; inspect each by name"));
        }
        let mut resources = Vec::new();
        if exchange_exists(&session, INSPECT, AmqpExchange::Events).await? {
            resources.push(Resource::Stream(StreamName::Events));
        }
        if self.inspect(StreamName::EventsDead).await?.is_some() {
            resources.push(Resource::Stream(StreamName::EventsDead));
        }
        // A queue that the broker has lost is listed under its name, which status reports.
        let recorded = registry::read(&session, None, deadline(TIMEOUT)).await?;
        if recorded.is_none() && !resources.is_empty() {
            resources.push(Resource::Other(registry::NAMES.to_owned()));
        }
        for consumer in recorded.unwrap_or_default() {
            let name = consumer.amqp_queues().concat();
            resources.push(match session.queue_info(INSPECT, deadline(TIMEOUT), &name).await? {
                Some(_) => Resource::Consumer(consumer),
                None => Resource::Other(name),
            });
        }
        Ok(resources)
    }

    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>, TransportError> {
        const PER_CONSUMER: &str = "messages are stored per consumer; inspect each consumer";
        let with_context = |error: TransportError| error.with_subject(stream.as_str());
        let unsupported = |detail| with_context(self.unsupported(INSPECT, detail));
        // These streams consist of the queues of their only consumer.
        let consumer = match stream {
            StreamName::Builds => ConsumerName::new("builder").ok(),
            StreamName::Control | StreamName::EventsDead => ConsumerName::new("controller").ok(),
            StreamName::Events => {
                let session = self.session(INSPECT).await?;
                let exists = exchange_exists(&session, INSPECT, AmqpExchange::Events).await;
                return if exists.map_err(with_context)? {
                    Err(unsupported(PER_CONSUMER))
                } else {
                    Ok(None)
                };
            }
            StreamName::Nodes => return Err(unsupported(PER_CONSUMER)),
            _ => None,
        };
        let consumer = consumer.ok_or_else(|| unsupported("RabbitMQ has no such stream"))?;
        let counts = self.counts(INSPECT, &ConsumerRef::new(stream, consumer)).await;
        Ok(counts.map_err(with_context)?.map(|counts| StreamState {
            messages: counts.ready.into(),
            bytes: None,
            max_bytes: None,
            max_messages_per_subject: None,
            first_sequence: None,
            last_sequence: None,
            consumers: 1,
            created: None,
        }))
    }

    async fn inspect_consumer(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Option<ConsumerState>, TransportError> {
        if consumer.amqp_queues().is_empty() {
            let error = self.unsupported(INSPECT, "RabbitMQ has no such consumer");
            return Err(error.with_subject(consumer.to_string()));
        }
        Ok(self.counts(INSPECT, consumer).await?.map(|counts| ConsumerState {
            pending: counts.ready.into(),
            in_flight: None,
            redelivered: None,
            deliveries: None,
            has_subscriber: Some(counts.consumers > 0),
            paused: false,
        }))
    }

    async fn awaits_lost_subscriber(&self, consumer: &ConsumerRef) -> Result<bool, TransportError> {
        let session = self.session(INSPECT).await?;
        let queue = consumer.amqp_queues().concat();
        let Some(locks) = LockQueues::of(&queue) else { return Ok(false) };
        if !Lock::lacks_holder(&session, INSPECT, deadline(TIMEOUT), &locks.lock).await? {
            return Ok(false);
        }
        let counts = counts::reported(&session, INSPECT, deadline(TIMEOUT), &queue).await?;
        Ok(counts.is_some_and(|counts| counts.ready > 0 && counts.consumers > 0))
    }

    async fn has_order_lock(&self, consumer: &ConsumerRef) -> Result<bool, TransportError> {
        let session = self.session(INSPECT).await?;
        let locks = LockQueues::of(&consumer.amqp_queues().concat());
        let Some(locks) = locks.filter(|_| session.endpoint.standalone) else { return Ok(false) };
        Lock::exists(&session, INSPECT, deadline(TIMEOUT), &locks.lock).await
    }

    async fn retire(&self, consumer: &ConsumerRef) -> Result<bool, TransportError> {
        let operation = Operation::Retire;
        let with_context = |error: TransportError| error.with_subject(consumer.to_string());
        if !matches!(consumer.stream, StreamName::Events | StreamName::Nodes) {
            let detail = "deleting this consumer's queue would delete the whole stream";
            return Err(with_context(self.unsupported(operation, detail)));
        }
        // This fails for a queue that does not answer, which RabbitMQ would delete by force.
        let exists = self.counts(operation, consumer).await?.is_some();
        let session = self.session(operation).await?;
        let queue = consumer.amqp_queues().concat();
        if exists {
            delete_queue(&session, &queue).await.map_err(with_context)?;
        }
        let mut recorded = None;
        if session.endpoint.standalone {
            if let Some(LockQueues { lock, election }) = LockQueues::of(&queue) {
                unless_unavailable(delete_queue(&session, &lock).await)?;
                unless_unavailable(delete_queue(&session, &election).await)?;
            }
            recorded = registry::read(&session, Some(consumer), deadline(TIMEOUT)).await?;
        }
        Ok(exists || recorded.is_some_and(|all| all.contains(consumer)))
    }

    async fn unbind(&self, spec: &ConsumerSpec) -> Result<(), TransportError> {
        let operation = Operation::Retire;
        let invalid = |error| TransportError::new(ErrorKind::Invalid, operation).with_source(error);
        let queues = spec.to_amqp().map_err(invalid)?;
        let unbind = |channel: Channel| async move {
            for queue in &queues {
                for (exchange, key) in &queue.bindings {
                    let [queue, exchange, key] =
                        [&queue.name, exchange.as_str(), key.as_str()].map(Into::into);
                    channel.queue_unbind(queue, exchange, key, FieldTable::default()).await?;
                }
            }
            Ok(())
        };
        self.session(operation).await?.isolated(operation, deadline(TIMEOUT), unbind).await
    }
}

/// Returns whether the queues of `consumer` are expected to survive the loss of a node.
fn is_replicated(session: &Session, consumer: &ConsumerRef) -> bool {
    match consumer.stream {
        StreamName::Events => true,
        StreamName::EventsDead => !session.endpoint.standalone,
        _ => false,
    }
}

async fn exists(session: &Arc<Session>, durable: &DurableQueue) -> Result<bool, TransportError> {
    let name = &durable.queue.name;
    let queue = if is_replicated(session, &durable.consumer) {
        session.queue_info(ASSERT, deadline(TIMEOUT), name).await?
    } else {
        session.probe_queue(ASSERT, deadline(TIMEOUT), name).await?
    };
    Ok(queue.is_some())
}

/// Deletes a queue if it exists.
async fn delete_queue(session: &Session, name: &str) -> Result<(), TransportError> {
    let delete = |channel: Channel| async move {
        channel.queue_delete(name.into(), QueueDeleteOptions::default()).await
    };
    optional(session.isolated(Operation::Retire, deadline(TIMEOUT), delete).await).map(drop)
}

/// Creates the dead-letter queue of a standalone bus if it is missing, and renews its lease.
///
/// The queue is classic, because AMQP does not show the broker's policies and two common ones would
/// destroy the dead letters in a quorum queue. `delivery-limit` counts each listing as a delivery,
/// and only a delivery renews the lease of `expires`. An existing queue of any type is kept.
async fn maintain_dead_letters(
    session: &Arc<Session>,
    durable: &DurableQueue,
) -> Result<(), TransportError> {
    if !exists(session, durable).await? {
        assert_queue(session, &as_classic(session, durable)).await?;
    }
    bind_queue(session, durable).await
}

/// Returns the age limit of a standalone bus's dead-letter queue, if it has one.
async fn dead_letter_age(
    session: &Arc<Session>,
    durable: &DurableQueue,
) -> Result<Option<Drift>, TransportError> {
    if !exists(session, durable).await? {
        return Ok(None);
    }
    let drift = assert_queue(session, &as_classic(session, durable)).await?;
    Ok(drift.into_iter().find(|drift| drift.setting == Setting::Declared(AmqpArgument::TTL)))
}

fn as_classic(session: &Session, durable: &DurableQueue) -> DurableQueue {
    let mut classic = durable.clone();
    // LavinMQ has only one type of queue.
    if !session.consuming.is_lavinmq() {
        classic.arguments.remove(AmqpArgument::TYPE);
        classic.arguments.remove(AmqpArgument::DELIVERY_LIMIT);
    }
    classic
}

/// Ignores that a queue's node is down. A service can run without the classic queues of a standalone
/// bus, and asserts them again every few seconds.
fn unless_unavailable<T: Default>(result: Result<T, TransportError>) -> Result<T, TransportError> {
    match result {
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            tracing::debug!(%error, "skipped a queue of the standalone bus");
            Ok(T::default())
        }
        result => result,
    }
}

async fn bind_queue(session: &Session, durable: &DurableQueue) -> Result<(), TransportError> {
    let AmqpQueue { name, bindings, .. } = &durable.queue;
    let bind = |channel| async move { bind(&channel, name, bindings).await };
    let bound = session.isolated(ASSERT, deadline(TIMEOUT), bind).await;
    bound.map_err(|error| error.with_subject(name))
}

fn invalid_topology(error: &DurableQueueError) -> TransportError {
    let (kind, consumer, detail) = match error {
        DurableQueueError::NoStream { consumer } => (
            ErrorKind::NotFound,
            consumer,
            "the consumer's stream is not in the topology".to_owned(),
        ),
        DurableQueueError::Untranslatable { consumer, error } => {
            (ErrorKind::Invalid, consumer, error.to_string())
        }
        other => {
            return TransportError::new(ErrorKind::Invalid, ASSERT).with_detail(other.to_string());
        }
    };
    TransportError::new(kind, ASSERT).with_subject(consumer.to_string()).with_detail(detail)
}

async fn exchange_exists(
    session: &Session,
    operation: Operation,
    exchange: AmqpExchange,
) -> Result<bool, TransportError> {
    let found = session.declare_exchange(operation, deadline(TIMEOUT), exchange, true).await;
    Ok(optional(found)?.is_some())
}

async fn assert_exchange(
    session: &Session,
    exchange: AmqpExchange,
) -> Result<Option<Drift>, TransportError> {
    let Err(error) = session.declare_exchange(ASSERT, deadline(TIMEOUT), exchange, false).await
    else {
        return Ok(None);
    };
    let mismatch =
        Mismatch::from_error(&error).ok_or_else(|| error.with_subject(exchange.as_str()))?;
    let resource = match exchange {
        AmqpExchange::Events => Resource::Stream(StreamName::Events),
        AmqpExchange::EventsDead => Resource::Stream(StreamName::EventsDead),
        other => Resource::Other(other.as_str().to_owned()),
    };
    let expected = match mismatch.field {
        "type" => "topic",
        UNSPECIFIED => "a durable topic exchange",
        _ => "true",
    };
    Ok(Some(mismatch.to_drift(resource, expected.to_owned())))
}

/// Declares a queue and reports the arguments in which an existing queue differs.
///
/// AMQP cannot read a queue's arguments, and a failed declaration names only the first mismatch. So
/// the declaration is repeated, each time with the broker's value from the last error, until the
/// broker accepts it.
async fn assert_queue(
    session: &Session,
    queue: &DurableQueue,
) -> Result<Vec<Drift>, TransportError> {
    if session.consuming.is_lavinmq() {
        return Ok(Vec::from_iter(assert_lavinmq_queue(session, queue).await?));
    }
    let name = queue.queue.name.as_str();
    let mut arguments = arguments_of(queue);
    // Without an explicit type, the virtual host's default would apply.
    arguments.entry(AmqpArgument::TYPE).or_insert_with(|| AMQPValue::LongString("classic".into()));
    let mut drift: Vec<Drift> = Vec::new();
    loop {
        let Some(mismatch) = declare_queue(session, name, &arguments).await? else {
            return Ok(drift);
        };
        let field = mismatch.field;
        if drift.iter().any(|known| known.setting.as_str() == field) {
            return Ok(drift);
        }
        // A legacy queue has no arguments, so none of its drift concerns the stream.
        let resource = match STREAM_ARGUMENTS.contains(&field) && !queue.arguments.is_empty() {
            true => Resource::Stream(queue.consumer.stream),
            false => Resource::Consumer(queue.consumer.clone()),
        };
        let expected = arguments.remove(field);
        drift.push(mismatch.to_drift(resource, display(expected.as_ref())));
        // Properties such as `durable` are not arguments, so the search ends there.
        if !field.starts_with("x-") {
            return Ok(drift);
        }
        arguments.extend(mismatch.value(expected.as_ref()).map(|value| (field, value)));
    }
}

/// Declares a queue on LavinMQ, and reports an existing one that has none of the accepted forms.
async fn assert_lavinmq_queue(
    session: &Session,
    queue: &DurableQueue,
) -> Result<Option<Drift>, TransportError> {
    let mut mismatch = None;
    for arguments in lavinmq_arguments(queue) {
        mismatch = declare_queue(session, &queue.queue.name, &arguments).await?;
        if mismatch.is_none() {
            break;
        }
    }
    let Some(mismatch) = mismatch else { return Ok(None) };
    if queue.consumer.stream == StreamName::EventsDead
        && has_first_age_limit(session, queue).await?
    {
        let field = AmqpArgument::TTL;
        let age = Mismatch { field, current: Some(FIRST_AGE_LIMIT.to_string()), value_type: None };
        return Ok(Some(age.to_drift(Resource::Stream(queue.consumer.stream), display(None))));
    }
    let resource = Resource::Consumer(queue.consumer.clone());
    Ok(Some(mismatch.to_drift(resource, "those of the mesh".to_owned())))
}

/// Returns whether LavinMQ's dead-letter queue has the arguments that version 0.1.0 gives it.
async fn has_first_age_limit(
    session: &Session,
    dead: &DurableQueue,
) -> Result<bool, TransportError> {
    let mut old = dead.clone();
    old.arguments.insert(AmqpArgument::TTL, AmqpArgument::Number(FIRST_AGE_LIMIT));
    old.arguments.insert(AmqpArgument::MAX_BYTES, AmqpArgument::Number(EventLimits::MIN_BYTES));
    for arguments in lavinmq_arguments(&old) {
        if declare_queue(session, &old.queue.name, &arguments).await?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the accepted forms of a queue, starting with that of a new one. LavinMQ compares arguments
/// exactly, so no queue type is added to the composed ones.
fn lavinmq_arguments(queue: &DurableQueue) -> Vec<Arguments> {
    let composed = arguments_of(queue);
    let mut adapted = composed.clone();
    adapted.remove(AmqpArgument::CONSUMER_TIMEOUT);
    if queue.consumer.stream == StreamName::EventsDead {
        // LavinMQ destroys a dead letter that a full queue refuses.
        adapted.remove(AmqpArgument::MAX_BYTES);
    }
    if adapted == composed { vec![composed] } else { vec![adapted, composed] }
}

/// Declares a durable queue, and returns how an existing one differs.
async fn declare_queue(
    session: &Session,
    name: &str,
    arguments: &Arguments,
) -> Result<Option<Mismatch>, TransportError> {
    let mut table = FieldTable::default();
    for (name, value) in arguments {
        table.insert((*name).into(), value.clone());
    }
    let declare = |channel: Channel| async move {
        channel.queue_declare(name.into(), QueueDeclareOptions::durable(), table).await
    };
    let Err(error) = session.isolated(ASSERT, deadline(TIMEOUT), declare).await else {
        return Ok(None);
    };
    Mismatch::from_error(&error).map(Some).ok_or_else(|| error.with_subject(name))
}

fn arguments_of(queue: &DurableQueue) -> Arguments {
    queue.arguments.iter().map(|(name, value)| (*name, to_amqp(value))).collect()
}

fn to_amqp(argument: &AmqpArgument) -> AMQPValue {
    match *argument {
        AmqpArgument::Text(text) => AMQPValue::LongString(text.into()),
        AmqpArgument::Flag(flag) => AMQPValue::Boolean(flag),
        AmqpArgument::Number(number) => {
            AMQPValue::LongLongInt(number.try_into().unwrap_or(i64::MAX))
        }
    }
}

fn display(value: Option<&AMQPValue>) -> String {
    match value {
        None => Drift::UNSET.to_owned(),
        Some(AMQPValue::LongString(text)) => text.to_string(),
        Some(AMQPValue::Boolean(value)) => value.to_string(),
        Some(AMQPValue::LongLongInt(value)) => value.to_string(),
        Some(other) => format!("{other:?}"),
    }
}

/// An "inequivalent arg" error from RabbitMQ, or LavinMQ's equivalent.
#[derive(Debug)]
struct Mismatch {
    field: &'static str,
    /// The broker's value, or `None` if the argument is not set there.
    current: Option<String>,
    /// The AMQP type of that value, if the error states it.
    value_type: Option<String>,
}

impl Mismatch {
    fn from_error(error: &TransportError) -> Option<Self> {
        match error.downcast_source::<lapin::Error>()?.kind() {
            lapin::ErrorKind::ProtocolError(reply) if error.kind() == ErrorKind::Broker => {
                Self::parse(reply.get_message().as_str())
            }
            _ => None,
        }
    }

    /// Parses `… inequivalent arg 'x-max-length' for queue 'q' …: received … but current is …`.
    fn parse(text: &str) -> Option<Self> {
        if text.contains("declared with other arguments") {
            let current = Some("different".to_owned());
            return Some(Self { field: UNSPECIFIED, current, value_type: None });
        }
        let (name, rest) = text.split_once("inequivalent arg '")?.1.split_once('\'')?;
        let mut known = STREAM_ARGUMENTS.into_iter().chain(OTHER_ARGUMENTS);
        let field = known.find(|known| *known == name).unwrap_or(UNKNOWN);
        let (_, current) = rest.rsplit_once("but current is ")?;
        if current.starts_with("none") {
            return Some(Self { field, current: None, value_type: None });
        }
        let (_, value) = current.split_once('\'')?;
        let (value, value_type) = match value.rsplit_once("' of type '") {
            Some((value, value_type)) => (value, value_type.strip_suffix('\'').map(str::to_owned)),
            None => (value.rsplit_once('\'')?.0, None),
        };
        Some(Self { field, current: Some(value.to_owned()), value_type })
    }

    /// Returns the broker's value. If the error states no type, it is the type of `expected`.
    fn value(&self, expected: Option<&AMQPValue>) -> Option<AMQPValue> {
        let current = self.current.as_deref()?;
        let text = || Some(AMQPValue::LongString(current.into()));
        let number = || current.parse().ok().map(AMQPValue::LongLongInt);
        match (self.value_type.as_deref(), expected) {
            (Some("longstr"), _) | (None, Some(AMQPValue::LongString(_))) => text(),
            (Some("bool"), _) | (None, Some(AMQPValue::Boolean(_))) => {
                current.parse().ok().map(AMQPValue::Boolean)
            }
            (Some(_), _) => number(),
            (None, _) => number().or_else(text),
        }
    }

    fn to_drift(&self, resource: Resource, expected: String) -> Drift {
        let setting = match self.field {
            "type" => Setting::ExchangeType,
            AmqpArgument::DEAD_LETTER_EXCHANGE => Setting::DeadLetterExchange,
            UNKNOWN => Setting::Other(UNKNOWN),
            field => Setting::Declared(field),
        };
        let found = self.current.clone().unwrap_or_else(|| Drift::UNSET.to_owned());
        Drift { resource, setting, expected, found, reconciled: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inequivalent_arg_errors_are_parsed() {
        let yes = AMQPValue::Boolean(true);
        let no = AMQPValue::Boolean(false);
        let text = AMQPValue::LongString("it's".into());
        for (field, current, expected, value) in [
            ("x-delivery-limit", "'2'", None, Some(AMQPValue::LongLongInt(2))),
            ("x-max-length-bytes", "none", None, None),
            ("x-dead-letter-exchange", "the value 'it's' of type 'longstr'", None, Some(text)),
            ("durable", "'false'", Some(&yes), Some(no)),
        ] {
            let mismatch = Mismatch::parse(&format!(
                "PRECONDITION_FAILED - inequivalent arg '{field}' for queue 'q' in vhost '/': \
                 received '3' but current is {current}"
            ));
            let mismatch = mismatch.unwrap();
            assert_eq!((mismatch.field, mismatch.value(expected)), (field, value));
        }
        for other in ["", "RESOURCE_LOCKED - 'q'", "inequivalent arg 'x", "inequivalent arg 'x' y"]
        {
            assert!(Mismatch::parse(other).is_none(), "{other}");
        }
    }

    #[test]
    fn lavinmq_gets_composed_arguments_without_a_dead_letter_limit() {
        for queue in Topology::new().amqp_queues().unwrap() {
            let forms = lavinmq_arguments(&queue);
            let is_limited = forms[0].contains_key(AmqpArgument::MAX_BYTES);
            assert_eq!(is_limited, queue.queue.name != "mesh.events.dead");
            assert!(forms.last().unwrap().keys().eq(queue.arguments.keys()));
        }
        let error = "PRECONDITION_FAILED - Existing queue 'q' declared with other arguments";
        assert_eq!(Mismatch::parse(error).unwrap().field, UNSPECIFIED);
    }
}
