//! The implementations of `Transport`, `Requests`, `Streams` and the administration ports.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::{Either, select};
use futures_util::stream;
use mesh_core::cutover::marker;
use mesh_core::identity::{Principal, Responder};
use mesh_core::message::{Headers, Message};
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AckFloor, Administration, AppendAck, AppendOptions, Backlog, Call, Calls, Capabilities,
    Capability, CloseReport, Connection, ConnectionState, ConnectionStates, ConsumeOptions,
    ConsumerState, Deliveries, Drift, ErrorKind, Incoming, LogAdministration, Operation, Position,
    PublishOptions, QueueGroup, ReceiveError, RefusalReason, Replier, Requests, Resource,
    ServeOptions, StoredMessage, StreamSettings, StreamState, Streams, SubscribeOptions,
    SubscriberState, Subscription, Transport, TransportError,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{ConsumerRef, Inbox, ReplyAddress, StreamName, Topology};
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::sync::oneshot;
use tokio::task::coop;

use crate::access::Origin;
use crate::broker::{Broker, Client, is_open};
use crate::consumer::consume;
use crate::pending::PendingRequest;
use crate::stream::{Append, Effects, Mode, State, reconcile};
use crate::subscribe::{Publication, Subscriber};
use crate::timer::sleep_until;

/// Returns a connection with the ports that the client's broker supports.
pub(crate) fn connection(client: Arc<Client>) -> Connection {
    let broker = Arc::clone(&client.broker);
    let principal = Principal::clone(&client.principal);
    let is_controller = matches!(principal, Principal::Controller { .. });
    let ports = Arc::new(Ports(client));
    let mut connection = Connection::new(principal, Arc::clone(&broker.clock), ports.clone())
        .with_system("mesh_memory");
    if broker.capabilities.has(Capability::Requests) {
        connection = connection.with_requests(ports.clone());
    }
    if broker.capabilities.has(Capability::DurableConsumers) {
        connection = connection.with_streams(ports.clone());
        if is_controller {
            connection = connection.with_log(ports);
        }
    }
    connection
}

#[derive(Debug, Clone)]
struct Ports(Arc<Client>);

impl Ports {
    /// Performs the checks that a client library makes before sending a message.
    fn validate(&self, message: &Message, operation: Operation) -> Result<(), TransportError> {
        self.0.check_open(operation)?;
        let subject = message.subject().as_str();
        message
            .check(self.0.broker.capabilities.limits())
            .map_err(|error| TransportError::from_message_error(error, operation, subject))
    }

    /// Performs the permission check that a server makes on a published message.
    fn authorize(&self, message: &Message, operation: Operation) -> Result<(), TransportError> {
        let now = self.0.broker.clock.monotonic();
        self.0.access.publish(message.subject(), message.reply(), operation, now)
    }

    /// Publishes a checked message and returns whether anything received it.
    async fn send(&self, message: Message) -> Result<bool, TransportError> {
        self.0.broker.publish(self.0.publication(message)).await
    }

    /// Subscribes, and converts each received message with `convert`.
    fn open<T: Send + 'static>(
        &self,
        operation: Operation,
        filter: Filter,
        group: Option<QueueGroup>,
        buffer: NonZeroUsize,
        convert: impl Fn(&Arc<Subscriber>, Publication) -> Result<T, ReceiveError> + Send + 'static,
    ) -> Result<Incoming<T>, TransportError> {
        let subscriber = Arc::new(Subscriber {
            id: self.0.broker.next_id(),
            filter,
            group,
            operation,
            capacity: buffer.get(),
            account: self.0.account,
            access: Arc::clone(&self.0.access),
            buffer: Mutex::default(),
        });
        self.0.add_subscriber(&subscriber)?;
        let guard = Arc::new(SubscriptionGuard { client: Arc::clone(&self.0), subscriber });
        let reader = Arc::clone(&guard);
        let items = stream::poll_fn(move |context| {
            let subscriber = &reader.subscriber;
            subscriber
                .poll_next(context)
                .map(|item| Some(item?.and_then(|m| convert(subscriber, m))))
        });
        Ok(Incoming::with_drain(items, move |items| {
            guard.client.remove_subscriber(&guard.subscriber, None);
            items
        }))
    }

    /// Checks the current permission to administer, which may have changed since connecting.
    fn admin(&self, operation: Operation) -> Result<&Broker, TransportError> {
        self.0.check_open(operation)?;
        self.0.access.administer(operation)?;
        Ok(&self.0.broker)
    }

    /// Calls `change` with the state of a stream, on behalf of an administrator.
    fn with_stream<T>(
        &self,
        name: StreamName,
        operation: Operation,
        change: impl FnOnce(&mut State, &mut Effects) -> T,
    ) -> Result<T, TransportError> {
        let broker = self.admin(operation)?;
        let stream = broker.stream(name).ok_or_else(|| {
            TransportError::new(ErrorKind::NotFound, operation).with_subject(name.as_str())
        })?;
        let mut effects = Effects::default();
        let result = change(&mut stream.lock(broker.clock.monotonic()), &mut effects);
        broker.apply(effects);
        Ok(result)
    }

    fn apply_topology(
        &self,
        topology: &Topology,
        mode: Mode<'_>,
    ) -> Result<Vec<Drift>, TransportError> {
        let broker = self.admin(Operation::Assert)?;
        let created = broker.clock.now();
        let discard_settled = broker.discard_settled;
        let mut effects = Effects::default();
        let drift = reconcile(
            &mut broker.streams.write(),
            topology,
            mode,
            created,
            discard_settled,
            &mut effects,
        );
        broker.apply(effects);
        drift
    }
}

/// Unsubscribes when it is dropped.
struct SubscriptionGuard {
    client: Arc<Client>,
    subscriber: Arc<Subscriber>,
}

impl Drop for SubscriptionGuard {
    fn drop(&mut self) {
        self.client.remove_subscriber(&self.subscriber, None);
    }
}

#[async_trait]
impl Transport for Ports {
    fn capabilities(&self) -> &Capabilities {
        &self.0.broker.capabilities
    }

    fn states(&self) -> ConnectionStates {
        let mut states = self.0.state.subscribe();
        states.mark_changed();
        ConnectionStates::new(stream::unfold(Some(states), |states| async move {
            let mut states = states?;
            states.changed().await.ok()?;
            let state = states.borrow_and_update().clone();
            let next = is_open(&state).then_some(states);
            Some((state, next))
        }))
    }

    fn session(&self) -> u64 {
        self.0.session()
    }

    async fn publish(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<(), TransportError> {
        let operation = Operation::Publish;
        let subject = message.subject().clone();
        self.validate(&message, operation)?;
        options.check(&message).map_err(|error| {
            TransportError::from_message_error(error, operation, subject.as_str())
        })?;
        self.authorize(&message, operation)?;
        if !self.send(message).await? && options.require_receiver {
            return Err(
                TransportError::new(ErrorKind::NoResponders, operation).with_subject(&subject)
            );
        }
        // A loop that only publishes must not starve other tasks.
        coop::consume_budget().await;
        Ok(())
    }

    async fn subscribe(
        &self,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Subscription, TransportError> {
        let operation = Operation::Subscribe;
        self.0.check_open(operation)?;
        let unsupported =
            || TransportError::new(ErrorKind::Unsupported, operation).with_subject(&filter);
        if filter.has_wildcard() && !self.capabilities().has(Capability::Wildcards) {
            return Err(unsupported().with_detail("this broker does not support wildcards"));
        }
        if options.group.is_some() && !self.capabilities().has(Capability::QueueGroups) {
            return Err(unsupported());
        }
        self.open(operation, filter, options.group, options.buffer, |_, received| {
            Ok(received.message)
        })
    }

    async fn flush(&self, _timeout: Duration) -> Result<(), TransportError> {
        // A completed publish has already reached every subscriber's buffer.
        self.0.check_open(Operation::Flush)
    }

    async fn close(&self, _timeout: Duration) -> CloseReport {
        CloseReport { released: self.0.end(ConnectionState::Closed), ..CloseReport::default() }
    }
}

#[async_trait]
impl Requests for Ports {
    async fn request(
        &self,
        responder: Responder,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, TransportError> {
        let client = &self.0;
        let broker = &self.0.broker;
        let operation = Operation::Request;
        let sent_at = broker.clock.monotonic();
        let subject = message.subject().clone();
        let error = |kind| TransportError::new(kind, operation).with_subject(&subject);
        client.check_open(operation)?;
        if message.reply().is_some() {
            return Err(
                error(ErrorKind::Invalid).with_detail("the message already has a reply address")
            );
        }
        self.validate(&message, operation)?;
        self.authorize(&message, operation)?;
        let address =
            Inbox::for_principal(&client.principal).reply(&responder, broker.rng.lock().random());
        client.access.receive_reply(&address)?;
        let (reply, receiver) = oneshot::channel();
        let id = broker.next_id();
        let account = client.account;
        let request = PendingRequest { id, client: client.id, account, sent_at, reply };
        let _pending = broker.pending.insert(address.clone(), request);
        // Check again, because a concurrent close may have failed the pending requests just before
        // this one was added.
        client.check_open(operation)?;
        let reply = async {
            if !self.send(message.with_reply(address)).await? {
                return Err(error(ErrorKind::NoResponders));
            }
            receiver.await.unwrap_or_else(|_| Err(error(ErrorKind::Disconnected)))
        };
        let expired = sleep_until(&*broker.clock, sent_at.saturating_add(timeout));
        match select(pin!(reply), pin!(expired)).await {
            Either::Left((reply, _)) => reply,
            Either::Right(_) => Err(error(ErrorKind::TimedOut)),
        }
    }

    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls, TransportError> {
        let ServeOptions { group, buffer, .. } = options;
        let operation = Operation::Serve;
        self.0.check_open(operation)?;
        self.0.access.subscribe(&filter, Some(&group), operation)?;
        let Some(responder) = self.0.principal.responder_for(&filter) else {
            return Err(TransportError::new(ErrorKind::Denied, operation)
                .with_subject(&filter)
                .with_detail("only modules and the controller can serve requests"));
        };
        let ports = self.clone();
        self.open(operation, filter, Some(group), buffer, move |subscriber, request| {
            let Publication { message, publisher, time, .. } = request;
            let subject = message.subject();
            let refused = |reason| ReceiveError::Refused { subject: subject.clone(), reason };
            let reply = message.reply().ok_or_else(|| refused(RefusalReason::MissingReply))?;
            let address = ReplyAddress::check(subject, reply, &responder)
                .map_err(|_| refused(RefusalReason::ForeignReply))?;
            let arrived = ports.0.broker.pending.sent_at(reply).unwrap_or(time);
            let replier = MemoryReplier {
                ports: ports.clone(),
                subscriber: Arc::clone(subscriber),
                subject: subject.clone(),
                address,
            };
            Ok(Call::new(message, publisher.as_deref().cloned(), Box::new(replier))
                .with_received_at(arrived))
        })
    }
}

/// Sends the reply to one request.
struct MemoryReplier {
    ports: Ports,
    subscriber: Arc<Subscriber>,
    /// The subject of the request.
    subject: Subject,
    address: ReplyAddress,
}

#[async_trait]
impl Replier for MemoryReplier {
    async fn send(self: Box<Self>, headers: Headers, payload: Bytes) -> Result<(), TransportError> {
        let Self { ports, subscriber, subject, address } = *self;
        let reply = Message::new(address.subject().clone(), payload).with_headers(headers);
        ports.validate(&reply, Operation::Reply)?;
        // A real server reports a denied reply asynchronously.
        if let Err(error) = ports.authorize(&reply, Operation::Reply) {
            tracing::warn!(%subject, %error, "reply was denied");
            subscriber.report(ReceiveError::ReplyFailed { subject, error });
        } else if !ports.send(reply).await? {
            ports.0.broker.late_replies.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}

#[async_trait]
impl Streams for Ports {
    async fn append(
        &self,
        message: Message,
        options: AppendOptions,
    ) -> Result<AppendAck, TransportError> {
        let broker = &self.0.broker;
        let operation = Operation::Append;
        // Yield first, so that the session cannot end between the checks and the append.
        coop::consume_budget().await;
        self.validate(&message, operation)?;
        self.authorize(&message, operation)?;
        let Some(stream) = broker.stream_for(Origin::Account(self.0.account), message.subject())
        else {
            return Err(TransportError::new(ErrorKind::NotFound, operation)
                .with_subject(message.subject())
                .with_detail("no stream matches this subject"));
        };
        let id = options.id.as_ref().filter(|_| !broker.like_rabbitmq);
        let append = Append { id, expected_last: options.expected_last, operation };
        let appended = broker.append(&stream, &message, append)?;
        if !appended.duplicate {
            broker.subscribers.deliver(self.0.publication(message)).await;
        }
        Ok(appended)
    }

    async fn consume(
        &self,
        consumer: ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, TransportError> {
        consume(&self.0, consumer, &options)
    }

    async fn backlog(
        &self,
        consumer: &ConsumerRef,
        _: Duration,
    ) -> Result<Backlog, TransportError> {
        self.0.check_open(Operation::Inspect)?;
        let readers = self.0.readers(consumer);
        let found =
            self.0.broker.with_consumer(consumer, |it, log, _| it.backlog_of(&readers, log));
        found.ok_or_else(|| {
            TransportError::new(ErrorKind::NotFound, Operation::Inspect)
                .with_subject(consumer.to_string())
        })
    }

    fn subscriber_state(&self, consumer: &ConsumerRef) -> Option<SubscriberState> {
        let id = self.0.readers(consumer).pop()?;
        self.0.broker.with_consumer(consumer, |consumer, _, _| consumer.subscriber_state(id))?
    }

    fn event_consumer(&self) -> Option<ConsumerName> {
        self.0.access.consumer.clone()
    }
}

#[async_trait]
impl Administration for Ports {
    async fn assert(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        self.apply_topology(topology, Mode::Create)
    }

    async fn compare(&self, topology: &Topology) -> Result<Vec<Drift>, TransportError> {
        self.apply_topology(topology, Mode::Fix(&[]))
    }

    async fn reconcile(
        &self,
        topology: &Topology,
        selected: &[Drift],
    ) -> Result<Vec<Drift>, TransportError> {
        self.apply_topology(topology, Mode::Fix(selected))
    }

    async fn list(&self) -> Result<Vec<Resource>, TransportError> {
        let broker = self.admin(Operation::Inspect)?;
        let mut resources = Vec::new();
        for stream in broker.streams.read().iter() {
            resources.push(Resource::Stream(stream.name));
            for name in stream.lock(broker.clock.monotonic()).consumers.keys() {
                resources.push(Resource::Consumer(ConsumerRef::new(stream.name, name.clone())));
            }
        }
        resources.retain(|resource| *resource != Resource::Consumer(marker()));
        Ok(resources)
    }

    async fn inspect(&self, stream: StreamName) -> Result<Option<StreamState>, TransportError> {
        let broker = self.admin(Operation::Inspect)?;
        Ok(broker.stream(stream).map(|stream| stream.state(broker.clock.monotonic())))
    }

    async fn inspect_consumer(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Option<ConsumerState>, TransportError> {
        let broker = self.admin(Operation::Inspect)?;
        Ok(broker.with_consumer(consumer, |consumer, log, _| {
            let state = consumer.state(log);
            if !broker.like_rabbitmq {
                return state;
            }
            let pending = state.backlog() - consumer.delivered();
            ConsumerState { pending, in_flight: None, redelivered: None, ..state }
        }))
    }

    async fn retire(&self, consumer: &ConsumerRef) -> Result<bool, TransportError> {
        let broker = self.admin(Operation::Retire)?;
        let Some(stream) = broker.stream(consumer.stream) else { return Ok(false) };
        let removed = stream.lock(broker.clock.monotonic()).consumers.remove(&consumer.consumer);
        let Some(mut removed) = removed else { return Ok(false) };
        let mut effects = Effects::default();
        removed.wake(&mut effects);
        broker.apply(effects);
        Ok(true)
    }
}

#[async_trait]
impl LogAdministration for Ports {
    async fn settings(&self, stream: StreamName) -> Result<Option<StreamSettings>, TransportError> {
        let broker = self.admin(Operation::Inspect)?;
        Ok(broker.stream(stream).map(|stream| {
            let spec = &stream.lock(broker.clock.monotonic()).spec;
            StreamSettings { subjects: spec.subjects.clone(), replicas: spec.replicas }
        }))
    }

    async fn read(
        &self,
        stream: StreamName,
        position: Position,
    ) -> Result<Option<StoredMessage>, TransportError> {
        self.with_stream(stream, Operation::Read, |state, _| state.log.read(&position))
    }

    async fn set_paused(&self, consumer: &ConsumerRef, paused: bool) -> Result<(), TransportError> {
        let found =
            self.admin(Operation::Pause)?.with_consumer(consumer, |consumer, _, effects| {
                consumer.paused = paused;
                consumer.wake(effects);
            });
        found.ok_or_else(|| {
            TransportError::new(ErrorKind::NotFound, Operation::Pause)
                .with_subject(consumer.to_string())
        })
    }

    async fn delete(&self, stream: StreamName, sequence: u64) -> Result<bool, TransportError> {
        self.with_stream(stream, Operation::Delete, |state, effects| {
            state.delete(sequence, effects)
        })
    }

    async fn purge(
        &self,
        stream: StreamName,
        subject: Option<&Subject>,
        through: u64,
    ) -> Result<u64, TransportError> {
        self.with_stream(stream, Operation::Purge, |state, effects| {
            state.purge(subject, through, effects)
        })
    }

    async fn subjects(&self, stream: StreamName) -> Result<BTreeMap<Subject, u64>, TransportError> {
        self.with_stream(stream, Operation::Inspect, |state, _| state.log.subjects())
    }

    async fn evict(&self, consumer: &ConsumerRef, sequence: u64) -> Result<u64, TransportError> {
        let floor = self.with_stream(consumer.stream, Operation::Settle, |state, effects| {
            let consumer = state.consumers.get_mut(&consumer.consumer)?;
            consumer.remove(sequence, effects);
            state.log.settle(sequence);
            Some(consumer.ack_floor())
        });
        floor?.ok_or_else(|| {
            TransportError::new(ErrorKind::NotFound, Operation::Settle)
                .with_subject(consumer.to_string())
        })
    }

    async fn ack_floors(&self, stream: StreamName) -> Result<Vec<AckFloor>, TransportError> {
        self.with_stream(stream, Operation::Inspect, |state, _| {
            let floors = state.consumers.values().map(|consumer| {
                let counts = consumer.state(&state.log);
                AckFloor {
                    consumer: Resource::Consumer(consumer.spec.reference.clone()),
                    filters: consumer.spec.filters.clone(),
                    sequence: consumer.ack_floor(),
                    delivered: consumer.last_delivered(),
                    last_ack: None,
                    backlog: counts.backlog(),
                    in_flight: counts.in_flight.unwrap_or(0),
                    retrying: false,
                    ordered: consumer.spec.config.ordered,
                    max_ack_pending: Some(consumer.spec.config.max_ack_pending),
                }
            });
            floors.filter(|floor| floor.consumer != Resource::Consumer(marker())).collect()
        })
    }
}
