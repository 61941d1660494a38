//! The state that is shared by all connections of a broker, and its record of each client.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_core::dead_letter::DeadLetter;
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::permissions::Permissions;
use mesh_core::port::{
    AppendAck, Capabilities, Clock, ConnectionState, ErrorKind, Operation, ReceiveError,
    Restrictions, TransportError,
};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{Account, ConsumerRef, StreamName};
use parking_lot::{Mutex, RwLock};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::access::{Access, Origin};
use crate::pending::PendingRequests;
use crate::stream::{Append, Consumer, Effects, Log, ReaderHandle, Stream, Terminated};
use crate::subscribe::{EndReason, Publication, Subscriber, Subscribers};
use crate::timer::Timer;
use crate::users::Login;

/// The time that an interrupted client takes to reconnect.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// A snapshot of a broker's resources and counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Statistics {
    /// Connections that have not been dropped.
    pub connections: usize,
    /// Active subscriptions, including those that serve requests.
    pub subscriptions: usize,
    /// Requests that are waiting for a reply.
    pub pending_requests: usize,
    /// The total number of replies that arrived after their caller stopped waiting.
    pub late_replies: u64,
    /// Pending consumer deadlines.
    pub timers: usize,
}

/// The implementation of all three brokers, which differ only in their capabilities.
#[derive(Debug)]
pub(crate) struct Broker {
    pub(crate) capabilities: Capabilities,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) epoch: Timestamp,
    pub(crate) discard_settled: bool,
    pub(crate) like_rabbitmq: bool,
    /// The restrictions that apply to each user's new sessions.
    pub(crate) restrictions: Mutex<BTreeMap<Principal, Restrictions>>,
    pub(crate) sessions_created: AtomicU64,
    pub(crate) rng: Mutex<StdRng>,
    pub(crate) subscribers: Subscribers,
    pub(crate) pending: PendingRequests,
    pub(crate) streams: RwLock<Vec<Arc<Stream>>>,
    pub(crate) late_replies: AtomicU64,
    timer: Timer,
    clients: Mutex<BTreeMap<u64, Weak<Client>>>,
    last_id: AtomicU64,
}

impl Broker {
    pub(crate) fn new(
        capabilities: Capabilities,
        clock: Arc<dyn Clock>,
        seed: Option<u64>,
    ) -> Self {
        Self {
            capabilities,
            epoch: clock.now(),
            clock,
            discard_settled: false,
            like_rabbitmq: false,
            restrictions: Mutex::default(),
            sessions_created: AtomicU64::new(0),
            rng: Mutex::new(seed.map_or_else(rand::make_rng, StdRng::seed_from_u64)),
            subscribers: Subscribers::new(),
            pending: PendingRequests::default(),
            streams: RwLock::default(),
            late_replies: AtomicU64::new(0),
            timer: Timer::default(),
            clients: Mutex::default(),
            last_id: AtomicU64::new(0),
        }
    }

    pub(crate) fn start_timer(self: &Arc<Self>, runtime: &Handle) {
        let broker = Arc::downgrade(self);
        self.timer.start(runtime, Arc::clone(&self.clock), move |consumer| {
            let Some(broker) = broker.upgrade() else { return };
            let now = broker.clock.monotonic();
            broker.with_consumer(consumer, |consumer, log, effects| {
                consumer.process_deadlines(log, now, effects);
            });
        });
    }

    pub(crate) fn connect(
        self: &Arc<Self>,
        principal: Principal,
        account: Account,
        login: Option<Login>,
        access: Access,
    ) -> Arc<Client> {
        let client = Arc::new(Client {
            id: self.next_id(),
            principal: Arc::new(principal),
            account,
            login,
            access: Arc::new(access),
            state: watch::Sender::new(ConnectionState::Connected),
            broker: Arc::clone(self),
            resources: Mutex::default(),
            session: AtomicU64::new(0),
        });
        client.begin_session();
        self.clients.lock().insert(client.id, Arc::downgrade(&client));
        client
    }

    pub(crate) fn clients(&self) -> Vec<Arc<Client>> {
        self.clients.lock().values().filter_map(Weak::upgrade).collect()
    }

    /// Disconnects the selected clients and returns their number.
    pub(crate) fn disconnect(&self, select: impl Fn(&Client) -> bool) -> usize {
        let mut clients = self.clients();
        clients.retain(|client| is_open(&client.state.borrow()) && select(client));
        for client in &clients {
            client.end(ConnectionState::Disconnected(disconnected(Operation::Connect)));
        }
        clients.len()
    }

    /// Simulates a server reload and returns the number of clients that got new permissions.
    pub(crate) fn reload(&self, permissions: impl Fn(&Client) -> Option<Permissions>) -> usize {
        let mut changed = 0;
        for client in self.clients() {
            let permissions = permissions(&client);
            changed += usize::from(permissions.is_some());
            client.access.reload(permissions);
            client.enforce_permissions();
        }
        changed
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn statistics(&self) -> Statistics {
        let connections = self.clients.lock().len();
        Statistics {
            connections,
            subscriptions: self.subscribers.len(),
            pending_requests: self.pending.len(),
            late_replies: self.late_replies.load(Ordering::Relaxed),
            timers: self.timer.len(),
        }
    }

    pub(crate) fn stream(&self, name: StreamName) -> Option<Arc<Stream>> {
        self.streams.read().iter().find(|stream| stream.name == name).cloned()
    }

    /// Returns the stream that stores messages on `subject` from `origin`.
    pub(crate) fn stream_for(&self, origin: Origin, subject: &Subject) -> Option<Arc<Stream>> {
        let stream = self.streams.read().iter().find(|stream| stream.matches(subject)).cloned();
        stream.filter(|_| origin.is_visible_in(Account::Bus, subject))
    }

    /// Publishes a validated message and returns whether anything received it.
    ///
    /// As on a real server, a stream also stores plain publishes on its subjects.
    pub(crate) async fn publish(&self, publication: Publication) -> Result<bool, TransportError> {
        let origin = publication.origin;
        let message = &publication.message;
        let is_reply = self.pending.complete(origin, message);
        let Some(stream) = self.stream_for(origin, message.subject()) else {
            return Ok(self.subscribers.deliver(publication).await || is_reply);
        };
        let stored = match self.append(&stream, message, Append::PLAIN) {
            Ok(appended) => Some(appended),
            Err(error) if error.kind() == ErrorKind::Invalid => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "stream did not store a plain publish");
                None
            }
        };
        let reply = message.reply().cloned();
        self.subscribers.deliver(publication).await;
        if let Some((reply, appended)) = reply.zip(stored) {
            self.send_publish_ack(origin.reply_origin(), reply, &appended);
        }
        Ok(true)
    }

    /// A real server sends the acknowledgement to any reply address, without a permission check.
    fn send_publish_ack(&self, origin: Origin, reply: Subject, appended: &AppendAck) {
        let stream = appended.stream;
        let sequence = appended.sequence.unwrap_or_default();
        let ack = Message::new(reply, format!(r#"{{"stream":"{stream}","seq":{sequence}}}"#));
        self.pending.complete(origin, &ack);
        if let Some(stream) = self.stream_for(origin, ack.subject())
            && let Err(error) = self.append(&stream, &ack, Append::PLAIN)
        {
            tracing::debug!(%error, "stream rejected a publish acknowledgement");
            return;
        }
        self.deliver_internal(origin, ack);
    }

    /// Delivers one of the broker's own messages to subscribers.
    fn deliver_internal(&self, origin: Origin, message: Message) {
        let time = self.clock.monotonic();
        self.subscribers.deliver_now(&Publication { message, origin, publisher: None, time }, None);
    }

    /// Ends a subscription and returns the number of requests that it had not read.
    ///
    /// Each of those requests goes to another member of the queue group, or fails.
    fn unsubscribe(&self, subscriber: &Subscriber, reason: EndReason) -> u64 {
        self.subscribers.remove(subscriber);
        let serves = subscriber.operation == Operation::Serve;
        let unread = if serves { subscriber.drain() } else { Vec::new() };
        subscriber.end(reason);
        for request in &unread {
            if !self.subscribers.deliver_now(request, subscriber.group.as_ref())
                && let Some(reply) = request.message.reply()
            {
                let error = TransportError::new(ErrorKind::NoResponders, Operation::Request);
                self.pending.fail(reply, error.with_subject(request.message.subject()));
            }
        }
        unread.len() as u64
    }

    pub(crate) fn append(
        &self,
        stream: &Stream,
        message: &Message,
        append: Append<'_>,
    ) -> Result<AppendAck, TransportError> {
        let mut effects = Effects::default();
        let time = self.clock.now();
        let now = self.clock.monotonic();
        let appended = stream.append(message, append, time, now, &mut effects);
        self.apply(effects);
        appended
    }

    /// Calls `change` with a consumer and its stream's log. Returns `None` if there is no consumer.
    pub(crate) fn with_consumer<T>(
        &self,
        consumer: &ConsumerRef,
        change: impl FnOnce(&mut Consumer, &mut Log, &mut Effects) -> T,
    ) -> Option<T> {
        let stream = self.stream(consumer.stream)?;
        let mut effects = Effects::default();
        let result = {
            let state = &mut *stream.lock(self.clock.monotonic());
            change(state.consumers.get_mut(&consumer.consumer)?, &mut state.log, &mut effects)
        };
        self.apply(effects);
        Some(result)
    }

    /// Applies the effects of a change to a stream. No stream may be locked.
    pub(crate) fn apply(&self, effects: Effects) {
        for (deadline, consumer) in effects.deadlines {
            self.timer.add(deadline, consumer);
        }
        for terminated in effects.terminated {
            self.dead_letter(terminated);
        }
        for waker in effects.wakers {
            waker.wake();
        }
    }

    /// Stores a dead letter. On NATS, maintenance does this.
    ///
    /// If that fails, the consumer keeps the message and retries later.
    fn dead_letter(&self, terminated: Terminated) {
        let Terminated { consumer, instance, sequence, deliveries, message, reason, error } =
            terminated;
        let letter = DeadLetter {
            subject: message.as_ref().map(|message| message.subject().clone()),
            consumer,
            sequence: Some(sequence),
            deliveries: Some(deliveries.into()),
            reason,
            error,
            time: self.clock.now(),
        };
        let stored = self.append_dead_letter(&letter, message.as_ref()).inspect_err(|error| {
            let consumer = letter.consumer.display_name();
            tracing::warn!(consumer, sequence, %error, "failed to store dead letter");
        });
        let now = self.clock.monotonic();
        self.with_consumer(&letter.consumer, |consumer, log, effects| {
            consumer.dead_lettered((instance, sequence), stored.is_ok(), log, now, effects);
        });
    }

    fn append_dead_letter(
        &self,
        letter: &DeadLetter,
        original: Option<&Message>,
    ) -> Result<(), TransportError> {
        let Some(stream) = self.stream(StreamName::EventsDead) else { return Ok(()) };
        let id = letter.publish_id(self.epoch);
        let append = Append { id: id.as_ref(), expected_last: None, operation: Operation::Append };
        let mut message = letter.to_message(original, self.capabilities.limits());
        let mut appended = self.append(&stream, &message, append);
        if matches!(&appended, Err(error) if error.kind() == ErrorKind::TooLarge) {
            message = letter.to_message(None, self.capabilities.limits());
            appended = self.append(&stream, &message, append);
        }
        if !appended?.duplicate {
            self.deliver_internal(Origin::BUS, message);
        }
        Ok(())
    }

    /// Ends a reader, requeues its unacknowledged deliveries and returns their number.
    fn remove_reader(&self, reader: &ReaderHandle, reason: EndReason) -> u64 {
        reader.end.get_or_init(|| reason);
        let requeued = self.with_consumer(&reader.consumer, |consumer, log, effects| {
            consumer.remove_reader(reader.id, true, log, effects)
        });
        requeued.unwrap_or(0)
    }
}

/// The broker's state for one connection.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) principal: Arc<Principal>,
    pub(crate) account: Account,
    /// Set if the client connected as a user of an [`InMemoryMesh`](crate::InMemoryMesh).
    pub(crate) login: Option<Login>,
    pub(crate) access: Arc<Access>,
    pub(crate) state: watch::Sender<ConnectionState>,
    pub(crate) broker: Arc<Broker>,
    resources: Mutex<Resources>,
    session: AtomicU64,
}

/// The subscriptions and readers that end with their connection.
#[derive(Debug, Default, Clone)]
struct Resources {
    subscribers: BTreeMap<u64, Arc<Subscriber>>,
    readers: BTreeMap<u64, Arc<ReaderHandle>>,
}

impl Client {
    /// Returns the IDs of this client's readers of `consumer`, oldest first.
    pub(crate) fn readers(&self, consumer: &ConsumerRef) -> Vec<u64> {
        let resources = self.resources.lock();
        let readers = resources.readers.values().filter(|reader| reader.consumer == *consumer);
        readers.map(|reader| reader.id).collect()
    }

    pub(crate) fn publication(&self, message: Message) -> Publication {
        Publication {
            message,
            origin: Origin::Account(self.account),
            publisher: Some(Arc::clone(&self.principal)),
            time: self.broker.clock.monotonic(),
        }
    }

    pub(crate) fn check_open(&self, operation: Operation) -> Result<(), TransportError> {
        match *self.state.borrow() {
            ConnectionState::Connected => Ok(()),
            ConnectionState::Closed => Err(TransportError::new(ErrorKind::Closed, operation)),
            ref state if is_open(state) => Err(interrupted(operation)),
            _ => Err(disconnected(operation)),
        }
    }

    pub(crate) fn session(&self) -> u64 {
        self.session.load(Ordering::Relaxed)
    }

    fn begin_session(&self) {
        let restrictions = self.broker.restrictions.lock().get(&*self.principal).copied();
        *self.access.restrictions.lock() = restrictions.unwrap_or_default();
        self.session.fetch_add(1, Ordering::Relaxed);
        self.broker.sessions_created.fetch_add(1, Ordering::Relaxed);
    }

    /// Ends the session and requeues its deliveries. The client then reconnects by itself.
    pub(crate) fn interrupt(self: &Arc<Self>) {
        let mut resources = self.resources.lock();
        if !self.state.borrow().is_connected() {
            return;
        }
        self.state.send_replace(ConnectionState::Disconnected(interrupted(Operation::Connect)));
        for subscriber in resources.subscribers.values() {
            self.broker.subscribers.remove(subscriber);
        }
        resources.readers.retain(|_, reader| {
            self.broker.with_consumer(&reader.consumer, |consumer, log, effects| {
                consumer.suspend_reader(reader.id, log, effects);
            });
            reader.end.get().is_none()
        });
        self.broker.pending.fail_all(self.id, &interrupted(Operation::Request));
        let client = Arc::downgrade(self);
        let clock = Arc::clone(&self.broker.clock);
        tokio::spawn(async move {
            clock.sleep(RECONNECT_DELAY).await;
            client.upgrade().inspect(|client| client.reconnect());
        });
    }

    /// Begins a new session, and resumes the subscriptions and readers that it still allows.
    fn reconnect(&self) {
        self.begin_session();
        self.enforce_permissions();
        let resources = self.resources.lock();
        if !is_open(&self.state.borrow()) {
            return;
        }
        self.state.send_replace(ConnectionState::Connected);
        for subscriber in resources.subscribers.values() {
            match self.broker.subscribers.add(subscriber) {
                Ok(()) => subscriber.report(ReceiveError::Interrupted),
                Err(error) => subscriber.end(Some(error)),
            }
        }
        for reader in resources.readers.values() {
            self.broker.with_consumer(&reader.consumer, |consumer, _, effects| {
                consumer.resume_reader(reader.id, effects);
            });
        }
    }

    /// Activates a subscription.
    ///
    /// The checks run under the `resources` lock. A concurrent close or reload therefore either
    /// happens first and is seen by the checks, or happens afterwards and sees the new
    /// subscription.
    pub(crate) fn add_subscriber(
        &self,
        subscriber: &Arc<Subscriber>,
    ) -> Result<(), TransportError> {
        let mut resources = self.resources.lock();
        self.check_open(subscriber.operation)?;
        self.access.subscribe(
            &subscriber.filter,
            subscriber.group.as_ref(),
            subscriber.operation,
        )?;
        self.broker.subscribers.add(subscriber)?;
        resources.subscribers.insert(subscriber.id, Arc::clone(subscriber));
        Ok(())
    }

    pub(crate) fn remove_subscriber(&self, subscriber: &Subscriber, reason: EndReason) {
        self.resources.lock().subscribers.remove(&subscriber.id);
        self.broker.unsubscribe(subscriber, reason);
    }

    /// Registers a reader. As for subscriptions, the checks and `join` run under the lock.
    pub(crate) fn add_reader(
        &self,
        reader: &Arc<ReaderHandle>,
        join: impl FnOnce() -> Result<(), TransportError>,
    ) -> Result<(), TransportError> {
        let mut resources = self.resources.lock();
        self.check_open(Operation::Consume)?;
        self.access.consume(&reader.consumer, reader.shared)?;
        join()?;
        resources.readers.insert(reader.id, Arc::clone(reader));
        Ok(())
    }

    /// Unregisters a reader that has ended and has no unacknowledged deliveries.
    pub(crate) fn unregister_reader(&self, reader: &ReaderHandle) {
        self.resources.lock().readers.remove(&reader.id);
    }

    /// Ends the connection and returns the number of requeued deliveries and requests.
    pub(crate) fn end(&self, state: ConnectionState) -> u64 {
        let closed = matches!(state, ConnectionState::Closed);
        // `Closed` is final. A disconnected client can still be closed by its owner.
        self.state.send_if_modified(|current| {
            let open = !matches!(current, ConnectionState::Closed);
            if open {
                *current = state;
            }
            open
        });
        let Resources { subscribers, readers } = std::mem::take(&mut *self.resources.lock());
        let reason = |operation| (!closed).then(|| disconnected(operation));
        // Unread requests must not be passed to another subscription of this client.
        for subscriber in subscribers.values() {
            self.broker.subscribers.remove(subscriber);
        }
        let mut requeued = 0;
        for subscriber in subscribers.values() {
            requeued += self.broker.unsubscribe(subscriber, reason(Operation::Subscribe));
        }
        for reader in readers.values() {
            requeued += self.broker.remove_reader(reader, reason(Operation::Consume));
        }
        if let Err(error) = self.check_open(Operation::Request) {
            self.broker.pending.fail_all(self.id, &error);
        }
        requeued
    }

    /// Ends the subscriptions and readers that the permissions no longer allow.
    fn enforce_permissions(&self) {
        let Resources { subscribers, readers } = self.resources.lock().clone();
        for subscriber in subscribers.values() {
            let Subscriber { filter, group, .. } = &**subscriber;
            if let Err(error) = self.access.subscribe(filter, group.as_ref(), Operation::Subscribe)
            {
                self.remove_subscriber(subscriber, Some(error));
            }
        }
        for reader in readers.values() {
            if let Err(error) = self.access.consume(&reader.consumer, reader.shared) {
                self.unregister_reader(reader);
                self.broker.remove_reader(reader, Some(error));
            }
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.broker.clients.lock().remove(&self.id);
    }
}

/// Returns whether a client in this state is connected or will reconnect.
pub(crate) fn is_open(state: &ConnectionState) -> bool {
    state.is_connected()
        || matches!(state, ConnectionState::Disconnected(error) if error.is_retryable())
}

pub(crate) fn interrupted(operation: Operation) -> TransportError {
    TransportError::new(ErrorKind::Disconnected, operation)
        .with_detail("the broker closed the session")
}

fn disconnected(operation: Operation) -> TransportError {
    TransportError::new(ErrorKind::Disconnected, operation)
        .with_detail("the broker dropped this connection")
        .with_retryable(false)
}
