//! Declaring or finding the queue behind a subscription.

use std::sync::Arc;

use lapin::options::{
    BasicCancelOptions, BasicConsumeOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Consumer};
use mesh_core::binding::BindingPattern;
use mesh_core::port::{ErrorKind, Operation, QueueGroup, TransportError};
use mesh_core::subject::Filter;
use mesh_core::topology::{AmqpArgument, AmqpExchange, AmqpQueue};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::session::{Binding, Session, bind, correlation_id};

/// The maximum number of retries when a shared queue is deleted while it is being opened.
const MAX_RESTARTS: u32 = 8;

/// The `x-expires` of a group's queue in milliseconds. Auto-delete does not remove a queue whose
/// consumers were lost in a broker crash.
const GROUP_QUEUE_EXPIRY: i64 = 60_000;

/// The size limit of an exclusive queue. Without one, the backlog of a suspended client could raise
/// a resource alarm, which blocks all publishers.
const EXCLUSIVE_QUEUE_BYTES: i64 = 64 << 20;

/// The kind of queue to consume from. An account that may not declare queues uses *provisioned*
/// queues, which are declared and bound for it in advance.
#[derive(Debug, Clone)]
pub(crate) enum QueueKind {
    /// An exclusive queue, `live.<user>.<random>`, or the provisioned `live.<user>.<filter>`.
    Subscriber(Filter),
    /// An exclusive queue, `reply.<user>.<random>`, or the first free provisioned reply queue.
    Replies,
    /// A queue shared by a queue group and deleted after its last member leaves.
    Group(String),
    /// A tool's request queue, which remains when it has no consumers.
    Tool(String),
}

impl QueueKind {
    /// Returns the queue `live.@<group>.<filter>`, which cannot clash with a user's queue because
    /// user names contain no `@`. A filter that is too long is replaced by its SHA-256.
    pub(crate) fn group(group: &QueueGroup, filter: &Filter) -> Self {
        let name = format!("live.@{group}.{filter}");
        if name.len() <= 255 {
            return Self::Group(name);
        }
        let digest = Sha256::digest(filter.as_str());
        let hex: Vec<_> = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        Self::Group(format!("live.@{group}.{}", hex.concat()))
    }
}

/// A queue that is being consumed without acknowledgements.
#[derive(Debug)]
pub(crate) struct ActiveQueue {
    pub(crate) session: Arc<Session>,
    pub(crate) channel: Channel,
    pub(crate) deliveries: Consumer,
    pub(crate) name: ShortString,
    /// The bindings of an exclusive queue that this client declared.
    own_bindings: Vec<Binding>,
}

impl ActiveQueue {
    /// Declares and binds the queue if the account may, and starts consuming on a new channel.
    pub(crate) async fn open(
        session: Arc<Session>,
        operation: Operation,
        deadline: Instant,
        kind: &QueueKind,
        bindings: &[Binding],
    ) -> Result<Self, TransportError> {
        let exchanges = match kind {
            QueueKind::Replies => vec![AmqpExchange::Rpc],
            _ => bindings.iter().map(|(exchange, _)| *exchange).collect(),
        };
        for exchange in exchanges {
            Box::pin(session.ensure_exchange(operation, deadline, exchange)).await?;
        }
        let opener = Opener { session, operation, deadline, bindings };
        let user = &opener.session.user;
        let mut restarts = 0;
        loop {
            let result = match kind {
                QueueKind::Subscriber(filter) => {
                    let provisioned = AmqpQueue::for_subscription(user.as_str(), filter).name;
                    return opener.exclusive("live", &[provisioned]).await;
                }
                QueueKind::Replies => {
                    let provisioned = Vec::from_iter(AmqpQueue::reply_queue_names(user.as_str()));
                    return opener.exclusive("reply", &provisioned).await;
                }
                QueueKind::Group(name) => opener.group(name).await,
                QueueKind::Tool(name) => opener.tool(name).await,
            };
            match result {
                Err(error) if error.kind() == ErrorKind::NotFound && restarts < MAX_RESTARTS => {
                    restarts += 1;
                }
                result => return result,
            }
        }
    }

    /// Cancels the consumer. When this returns, all deliveries in transit have arrived.
    pub(super) async fn cancel(&self, operation: Operation, deadline: Instant) {
        let cancel = async {
            // Unbind first: auto-delete is asynchronous, and while the queue is bound, publishers
            // are told that their messages have a receiver.
            for (exchange, pattern) in &self.own_bindings {
                let exchange = exchange.as_str().into();
                let pattern = pattern.as_str().into();
                let queue = self.name.clone();
                let arguments = FieldTable::default();
                self.channel.queue_unbind(queue, exchange, pattern, arguments).await?;
            }
            self.channel.basic_cancel(self.deliveries.tag(), BasicCancelOptions::default()).await
        };
        if let Err(error) = self.session.call(operation, deadline, cancel).await {
            tracing::debug!(%error, queue = %self.name, "cannot cancel the consumer");
        }
    }
}

struct Opener<'a> {
    session: Arc<Session>,
    operation: Operation,
    deadline: Instant,
    bindings: &'a [Binding],
}

type Opened = Result<ActiveQueue, TransportError>;

impl Opener<'_> {
    async fn exclusive(&self, prefix: &str, provisioned: &[String]) -> Opened {
        let name = format!("{prefix}.{}.{}", self.session.user, correlation_id());
        let options =
            QueueDeclareOptions { exclusive: true, auto_delete: true, ..Default::default() };
        let mut limit = FieldTable::default();
        limit.insert(AmqpArgument::MAX_BYTES.into(), AMQPValue::LongLongInt(EXCLUSIVE_QUEUE_BYTES));
        limit.insert(AmqpArgument::OVERFLOW.into(), AMQPValue::LongString("drop-head".into()));
        let channel = match self.declare(&name, options, limit).await {
            Err(error) if error.kind() == ErrorKind::Denied => {
                return self.first_free(provisioned, error).await;
            }
            declared => declared?,
        };
        let mut bindings = self.bindings.to_vec();
        if bindings.is_empty() {
            // A reply queue is bound under its own name.
            let pattern = BindingPattern::new(name.as_str()).ok();
            bindings.extend(pattern.map(|pattern| (AmqpExchange::Rpc, pattern)));
        }
        let opened = self.consume(channel, &name, &bindings, false).await;
        // A queue that never had a consumer is not auto-deleted, and would count as a receiver.
        // Only the connection that declared it may delete it.
        if opened.is_err()
            && let Ok(channel) = self.channel().await
        {
            let delete = channel.queue_delete(name.into(), QueueDeleteOptions::default());
            let _ = self.session.call(self.operation, self.deadline, delete).await;
        }
        Ok(ActiveQueue { own_bindings: bindings, ..opened? })
    }

    async fn group(&self, name: &str) -> Opened {
        // Durable because RabbitMQ 4 can deny transient queues that are not exclusive.
        let options =
            QueueDeclareOptions { durable: true, auto_delete: true, ..Default::default() };
        let mut arguments = FieldTable::default();
        arguments.insert("x-expires".into(), AMQPValue::LongLongInt(GROUP_QUEUE_EXPIRY));
        match self.declare(name, options, arguments).await {
            Err(error) if error.kind() == ErrorKind::Denied => self.provisioned(name, error).await,
            declared => self.consume(declared?, name, self.bindings, false).await,
        }
    }

    async fn tool(&self, name: &str) -> Opened {
        if !self.exists(name).await? {
            let options = QueueDeclareOptions::durable();
            return match self.declare(name, options, FieldTable::default()).await {
                Err(error) if error.kind() == ErrorKind::Denied => {
                    Err(self.not_provisioned(name, error))
                }
                declared => self.consume(declared?, name, self.bindings, false).await,
            };
        }
        // The declaring client may have stopped before binding the queue. An account that may not
        // bind relies on the provisioned bindings.
        let rebind = |channel| async move { bind(&channel, name, self.bindings).await };
        match self.session.isolated(self.operation, self.deadline, rebind).await {
            Err(error) if error.kind() != ErrorKind::Denied => Err(error),
            _ => self.consume(self.channel().await?, name, &[], false).await,
        }
    }

    /// Consumes from a queue that the controller has declared and bound.
    async fn provisioned(&self, name: &str, denial: TransportError) -> Opened {
        if !self.exists(name).await? {
            return Err(self.not_provisioned(name, denial));
        }
        self.consume(self.channel().await?, name, &[], false).await
    }

    /// Consumes exclusively from the first of these provisioned queues that has no consumer, and
    /// whose node is up.
    async fn first_free(&self, names: &[String], denial: TransportError) -> Opened {
        let mut in_use = Vec::new();
        let mut unavailable = None;
        for name in names {
            self.validate(name)?;
            let queue = match self.session.probe_queue(self.operation, self.deadline, name).await {
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    unavailable = Some(error);
                    continue;
                }
                queue => queue?,
            };
            match queue {
                None if names.first() == Some(name) => {
                    return Err(self.not_provisioned(name, denial));
                }
                // Hand-written definitions may provision fewer queues.
                None => break,
                Some(queue) if queue.consumer_count() > 0 => {}
                Some(_) => match self.consume(self.channel().await?, name, &[], true).await {
                    // Another connection took the queue first.
                    Err(error) if error.kind() == ErrorKind::Broker && error.is_retryable() => {}
                    result => return result,
                },
            }
            in_use.push(name.as_str());
        }
        if let Some(error) = unavailable {
            return Err(error);
        }
        let detail = format!(
            "every provisioned queue is in use ({}): close another connection of this user, or \
             give this process its own user",
            in_use.join(", ")
        );
        Err(TransportError::new(ErrorKind::Broker, self.operation)
            .with_detail(detail)
            .with_retryable(true))
    }

    fn not_provisioned(&self, name: &str, denial: TransportError) -> TransportError {
        TransportError::new(ErrorKind::Denied, self.operation)
            .with_detail(format!(
                "queue {name} is not provisioned, and this account may not declare it"
            ))
            .with_source(denial)
    }

    async fn exists(&self, name: &str) -> Result<bool, TransportError> {
        self.validate(name)?;
        Ok(self.session.probe_queue(self.operation, self.deadline, name).await?.is_some())
    }

    /// Declares a classic queue on a new channel, regardless of the virtual host's default queue
    /// type.
    async fn declare(
        &self,
        name: &str,
        options: QueueDeclareOptions,
        mut arguments: FieldTable,
    ) -> Result<Channel, TransportError> {
        let name = self.validate(name)?;
        // A legacy module declares a tool's queue without arguments, and must find it equivalent.
        if options.auto_delete || self.session.endpoint.legacy.is_empty() {
            arguments.insert(AmqpArgument::TYPE.into(), AMQPValue::LongString("classic".into()));
        }
        let channel = self.channel().await?;
        let declare = channel.queue_declare(name, options, arguments);
        self.session.call(self.operation, self.deadline, declare).await?;
        Ok(channel)
    }

    async fn consume(
        &self,
        channel: Channel,
        name: &str,
        bindings: &[Binding],
        exclusive: bool,
    ) -> Opened {
        let options = BasicConsumeOptions { no_ack: true, exclusive, ..Default::default() };
        let consume = async {
            bind(&channel, name, bindings).await?;
            self.session.consume(&channel, name, options).await
        };
        let deliveries = self.session.call(self.operation, self.deadline, consume).await?;
        Ok(ActiveQueue {
            session: Arc::clone(&self.session),
            channel,
            deliveries,
            name: name.into(),
            own_bindings: Vec::new(),
        })
    }

    async fn channel(&self) -> Result<Channel, TransportError> {
        self.session.consuming.channel(self.operation, self.deadline).await
    }

    fn validate(&self, name: &str) -> Result<ShortString, TransportError> {
        ShortString::try_new(name).map_err(|error| {
            TransportError::new(ErrorKind::Invalid, self.operation)
                .with_detail(format!("the queue name is too long: {error}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_queue_name_fits_in_a_short_string() {
        let group = QueueGroup::new("g".repeat(127)).unwrap();
        for filter in ["test.a".to_owned(), "t".repeat(255), format!("{}.>", "t".repeat(253))] {
            let filter = Filter::new(filter).unwrap();
            let QueueKind::Group(name) = QueueKind::group(&group, &filter) else { panic!() };
            assert!(name.starts_with("live.@ggg") && name.len() <= 255, "{name}");
        }
    }
}
