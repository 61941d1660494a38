//! Fixtures for the lease, session, router and store tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use mesh_core::guard::Now;
use mesh_core::identity::Principal;
use mesh_core::json::RawJson;
use mesh_core::message::{HeaderName, HeaderValue, Message};
use mesh_core::mx::{
    Address, DEFAULT_MAX_BYTES, Envelope, ErrorBody, InternalRequest, MailboxKind, MsgType, MxPath,
    Party, Profile, ReplyId, Topic, decode, decode_reply,
};
use mesh_core::name::{InstanceName, RealmName};
use mesh_core::port::{
    Capabilities, CloseReport, Connection, ConnectionStates, ErrorKind, Operation, PendingPublish,
    PublishOptions, ReceiveError, RefusalReason, SubscribeOptions, Subscription, Transport,
    TransportError,
};
use mesh_core::store::{
    Changes, Entry, KeyValue, Precondition, RemoveOutcome, Revision, StoreError, StoreErrorKind,
    StoreKey, WriteOutcome,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::time::Timestamp;
use mesh_testkit::clock::ManualClock;
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryExactBroker};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{ComponentHost, HostOptions, MemoryKv, MemoryKvLimits, Random as _, SeededRandom};

/// The initial Unix time of a [`ManualClock`], in milliseconds.
pub(crate) const START: i64 = 1_767_225_600_000;

/// Returns the time at `millis` after [`START`].
pub(crate) fn now_at(millis: u32) -> Now {
    Now {
        wall: Timestamp::from_millis(START + i64::from(millis)),
        monotonic: Duration::from_millis(millis.into()),
    }
}

pub(crate) fn realm(name: &str) -> RealmName {
    RealmName::new(name).unwrap()
}

pub(crate) fn listed(name: &str) -> crate::ListedRealms {
    let listed = crate::ListedRealms::default();
    listed.replace([realm(name)]);
    listed
}

pub(crate) fn path(text: &str) -> MxPath<'static> {
    MxPath::new(text.to_owned()).unwrap()
}

pub(crate) fn json(text: &str) -> RawJson<'static> {
    RawJson::new(text.to_owned()).unwrap()
}

pub(crate) fn gateway(name: &str) -> Principal {
    Principal::Gateway { name: InstanceName::new(name).unwrap() }
}

/// The realm `home`, with an in-memory bus and backbone and a manual clock.
pub(crate) struct Fixture {
    pub(crate) clock: ManualClock,
    pub(crate) bus: InMemoryDurableBroker,
    pub(crate) backbone: InMemoryExactBroker,
    local: Connection,
    random: SeededRandom,
}

/// The origin of a request, as a gateway reports it.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub(crate) realm: &'a str,
    pub(crate) profile: Profile,
    pub(crate) principal: Option<&'a str>,
}

pub(crate) fn mx(realm: &str) -> Caller<'_> {
    Caller { realm, profile: Profile::MxEnv1, principal: None }
}

pub(crate) fn legacy(realm: &str) -> Caller<'_> {
    Caller { realm, profile: Profile::Matrix3, principal: None }
}

impl<'a> Caller<'a> {
    pub(crate) fn for_principal(self, principal: &'a str) -> Self {
        Self { principal: Some(principal), ..self }
    }
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let clock = ManualClock::new();
        let bus = InMemoryDurableBroker::builder(Arc::new(clock.clone())).seed(7).build();
        let backbone = InMemoryExactBroker::new(Arc::new(clock.clone()));
        let local = Self::connect_to(&bus, "local");
        Self { clock, bus, backbone, local, random: SeededRandom::new(3) }
    }

    fn connect_to(bus: &InMemoryDurableBroker, name: &str) -> Connection {
        bus.connect(gateway(name), mesh_core::permissions::Permissions::allow_all()).unwrap()
    }

    /// Returns a host in the realm `home` for the named gateway.
    pub(crate) fn host(&self, name: &str) -> ComponentHost {
        let local = Self::connect_to(&self.bus, name);
        ComponentHost::new(realm("home"), local, HostOptions::default())
    }

    pub(crate) fn store(&self) -> MemoryKv {
        MemoryKv::new(Arc::new(self.clock.clone()), MemoryKvLimits::default())
    }

    pub(crate) fn connect(&self) -> Connection {
        self.backbone.connect(gateway("out"))
    }

    /// Sends a command as the gateway would. Without a caller, the command is local.
    pub(crate) async fn request(
        &self,
        command: &str,
        from: Option<Caller<'_>>,
        body: &str,
    ) -> Result<serde_json::Value, ErrorBody<'static>> {
        let body = json(body);
        let id = ReplyId(self.random.bits());
        let home = realm("home");
        let reply_to = Topic::internal_reply(&home, id);
        let mut replies = subscribe_to(&self.local, reply_to.as_str()).await;
        let topic = Topic::internal(&home, &path(command)).unwrap();
        let payload = match from {
            Some(from) => {
                let sender = realm(from.realm);
                let to = Address::new(&home, path(command));
                let mut envelope = Envelope::new(MsgType::Cmd, Party::new(&sender, None), to);
                envelope.principal = from.principal.map(RawJson::string);
                envelope.body = Some(body);
                InternalRequest::from_envelope(&envelope, from.profile, id.to_string(), reply_to)
                    .encode()
            }
            None => InternalRequest::new(id.to_string(), reply_to, body).encode(),
        };
        publish(&self.local, Message::new(topic, payload)).await;
        let reply = replies.next().await.unwrap().unwrap();
        match decode_reply(reply.payload(), DEFAULT_MAX_BYTES) {
            Ok(body) => Ok(body.decode().unwrap()),
            Err(error) => Err(error.into_owned()),
        }
    }

    pub(crate) async fn emit(&self, source: &str, body: &str) {
        let topic = Topic::internal(&realm("home"), &path(source)).unwrap();
        publish(&self.local, Message::new(topic, body.to_owned())).await;
        run_until_idle().await;
    }

    pub(crate) async fn emit_with(&self, source: &str, body: &str, header: (&str, &str)) {
        let topic = Topic::internal(&realm("home"), &path(source)).unwrap();
        let name = HeaderName::new(header.0.to_owned()).unwrap();
        let message = Message::new(topic, body.to_owned())
            .with_header(name, HeaderValue::new(header.1.to_owned()).unwrap());
        publish(&self.local, message).await;
        run_until_idle().await;
    }

    pub(crate) async fn mailbox(&self, name: &str, profile: Profile) -> Mailbox {
        let connection = self.backbone.connect(gateway("sink"));
        Mailbox(subscribe_to(&connection, mailbox(name, profile).as_str()).await)
    }

    pub(crate) async fn advance(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds)).await;
        run_until_idle().await;
    }
}

/// A subscription to another realm's mailbox.
pub(crate) struct Mailbox(Subscription);

/// An event received in a mailbox.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ReceivedEvent {
    pub(crate) path: String,
    pub(crate) body: String,
    pub(crate) envelope: String,
}

impl Mailbox {
    /// Returns all events that have arrived.
    pub(crate) async fn drain(&mut self) -> Vec<ReceivedEvent> {
        let mut received = Vec::new();
        // Tokio's cooperative scheduling can make a non-empty subscription appear empty.
        let mut idle_rounds = 0;
        while idle_rounds < 2 {
            run_until_idle().await;
            idle_rounds += 1;
            while let Some(Some(message)) = self.0.next().now_or_never() {
                idle_rounds = 0;
                received.push(Self::decode_event(&message.unwrap()));
            }
        }
        received
    }

    fn decode_event(message: &Message) -> ReceivedEvent {
        let envelope = String::from_utf8(message.payload().to_vec()).unwrap();
        let decoded = decode(message.payload(), DEFAULT_MAX_BYTES).unwrap();
        let event = decoded.into_envelope(&realm("unknown")).unwrap();
        assert_eq!(event.kind, MsgType::Evt);
        assert_eq!(event.from.realm.as_str(), "home");
        let body = event.body.as_ref().map_or("", |body| body.as_str()).to_owned();
        ReceivedEvent { path: event.to.path.as_str().to_owned(), body, envelope }
    }

    pub(crate) async fn bodies(&mut self) -> Vec<String> {
        self.drain().await.into_iter().map(|received| received.body).collect()
    }
}

pub(crate) async fn subscribe_to(connection: &Connection, filter: &str) -> Subscription {
    let filter = Filter::new(filter).unwrap();
    connection.transport().subscribe(filter, SubscribeOptions::default()).await.unwrap()
}

pub(crate) async fn publish(connection: &Connection, message: Message) {
    connection.transport().publish(message, PublishOptions::default()).await.unwrap();
}

/// Yields until all other tasks are idle.
pub(crate) async fn run_until_idle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

pub(crate) fn mailbox(name: &str, profile: Profile) -> Subject {
    let kind = match profile {
        Profile::Matrix3 => MailboxKind::Legacy,
        Profile::MxEnv1 => MailboxKind::default(),
    };
    kind.subject(&realm(name))
}

/// A transport decorator that blocks or fails operations on a subject, and ends subscriptions on
/// demand, and can delay confirmations. Its subscriptions refuse the payload `refuse`.
#[derive(Debug, Clone)]
pub(crate) struct FaultyTransport {
    inner: Connection,
    /// Subjects whose operations fail with an error, or block if there is none.
    faults: watch::Sender<Vec<(Subject, Option<ErrorKind>)>>,
    disconnect: watch::Sender<()>,
    latency: Arc<Mutex<Duration>>,
    attempts: Arc<Mutex<Vec<Message>>>,
}

impl FaultyTransport {
    pub(crate) fn new(inner: Connection) -> Self {
        Self {
            inner,
            faults: watch::Sender::default(),
            disconnect: watch::Sender::default(),
            latency: Arc::default(),
            attempts: Arc::default(),
        }
    }

    /// Delivers later messages at once, but delays their results.
    pub(crate) fn delay_results(&self, latency: Duration) {
        *self.latency.lock() = latency;
    }

    /// Returns the messages that were published or have failed.
    pub(crate) fn attempts(&self) -> Vec<Message> {
        self.attempts.lock().clone()
    }

    pub(crate) fn connection(&self) -> Connection {
        let principal = self.inner.principal();
        let clock = self.inner.clock();
        Connection::new(principal.clone(), Arc::clone(clock), Arc::new(self.clone()))
    }

    pub(crate) fn block(&self, subject: Subject) -> &Self {
        self.faults.send_modify(|faults| faults.push((subject, None)));
        self
    }

    pub(crate) fn fail(&self, subject: Subject, kind: ErrorKind) -> &Self {
        self.faults.send_modify(|faults| faults.push((subject, Some(kind))));
        self
    }

    pub(crate) fn unblock(&self) {
        self.faults.send_modify(Vec::clear);
    }

    pub(crate) fn end_subscriptions(&self) {
        self.disconnect.send_replace(());
    }

    async fn inject(&self, subject: &str, operation: Operation) -> Result<(), TransportError> {
        let blocks =
            |fault: &(Subject, Option<_>)| fault.0.as_str() == subject && fault.1.is_none();
        let mut faults = self.faults.subscribe();
        let faults = faults.wait_for(|faults| !faults.iter().any(blocks)).await.unwrap().clone();
        let kind = faults.iter().find(|fault| fault.0.as_str() == subject).and_then(|it| it.1);
        kind.map_or(Ok(()), |kind| Err(TransportError::new(kind, operation)))
    }
}

#[async_trait]
impl Transport for FaultyTransport {
    fn capabilities(&self) -> &Capabilities {
        self.inner.transport().capabilities()
    }

    fn states(&self) -> ConnectionStates {
        self.inner.transport().states()
    }

    async fn publish(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<(), TransportError> {
        self.publish_pipelined(message, options).await?.await
    }

    async fn publish_pipelined(
        &self,
        message: Message,
        options: PublishOptions,
    ) -> Result<PendingPublish, TransportError> {
        let mut result = self.inject(message.subject().as_str(), Operation::Publish).await;
        self.attempts.lock().push(message.clone());
        if result.is_ok() {
            result = self.inner.transport().publish(message, options).await;
        }
        let latency = *self.latency.lock();
        let clock = Arc::clone(self.inner.clock());
        Ok(Box::pin(async move {
            if !latency.is_zero() {
                clock.sleep(latency).await;
            }
            result
        }))
    }

    async fn subscribe(
        &self,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Subscription, TransportError> {
        self.inject(filter.as_str(), Operation::Subscribe).await?;
        let messages = self.inner.transport().subscribe(filter, options).await?;
        let messages = messages.map(|item| match item {
            Ok(message) if message.payload() == "refuse" => {
                let subject = message.subject().clone();
                let reason = RefusalReason::Malformed;
                Err(ReceiveError::Refused { subject, reason })
            }
            item => item,
        });
        let mut disconnect = self.disconnect.subscribe();
        let disconnected = Box::pin(async move { disconnect.changed().await.is_ok() });
        let error = TransportError::new(ErrorKind::Disconnected, Operation::Subscribe);
        let end = stream::iter([Err(ReceiveError::Ended(error))]);
        Ok(Subscription::new(messages.take_until(disconnected).chain(end)))
    }

    async fn flush(&self, timeout: Duration) -> Result<(), TransportError> {
        self.inner.transport().flush(timeout).await
    }

    async fn close(&self, timeout: Duration) -> CloseReport {
        self.inner.transport().close(timeout).await
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreMode {
    Available,
    /// Calls fail without effect, and watches end.
    Unavailable,
    /// Calls take effect and then fail.
    LosesReplies,
    Hangs,
}

/// One gateway's connection to a store, with injectable faults.
#[derive(Debug, Clone)]
pub(crate) struct FaultyStore {
    inner: MemoryKv,
    mode: watch::Sender<StoreMode>,
    calls: Arc<AtomicUsize>,
}

impl FaultyStore {
    pub(crate) fn new(inner: &MemoryKv) -> Self {
        let mode = watch::Sender::new(StoreMode::Available);
        Self { inner: inner.clone(), mode, calls: Arc::default() }
    }

    pub(crate) fn set(&self, mode: StoreMode) {
        self.mode.send_replace(mode);
    }

    async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        // Varies the interleaving with other tasks.
        for _ in 0..self.calls.fetch_add(1, Ordering::Relaxed) % 4 {
            tokio::task::yield_now().await;
        }
        let mode = *self.mode.borrow();
        match mode {
            StoreMode::Available => return call.await,
            StoreMode::Unavailable => {}
            StoreMode::LosesReplies => drop(call.await),
            StoreMode::Hangs => std::future::pending().await,
        }
        Err(StoreError::new(StoreErrorKind::Unavailable, "injected fault"))
    }
}

#[async_trait]
impl KeyValue for FaultyStore {
    async fn read(&self, key: &StoreKey) -> Result<Option<Entry>, StoreError> {
        self.call(self.inner.read(key)).await
    }

    async fn write(
        &self,
        key: &StoreKey,
        value: Bytes,
        lifetime: Duration,
        expected: Precondition,
    ) -> Result<WriteOutcome, StoreError> {
        self.call(self.inner.write(key, value, lifetime, expected)).await
    }

    async fn remove(
        &self,
        key: &StoreKey,
        revision: Option<Revision>,
    ) -> Result<RemoveOutcome, StoreError> {
        self.call(self.inner.remove(key, revision)).await
    }

    async fn watch(&self) -> Result<Changes, StoreError> {
        let mut mode = self.mode.subscribe();
        let outage =
            async move { mode.wait_for(|mode| *mode == StoreMode::Unavailable).await.is_ok() };
        Ok(Box::pin(self.call(self.inner.watch()).await?.take_until(outage)))
    }

    fn max_value_bytes(&self) -> usize {
        self.inner.max_value_bytes()
    }
}
