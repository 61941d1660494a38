//! Tests against the in-memory broker on a manual clock.

mod batches;
mod busy;
mod close;
mod cutover;
mod dedup;
mod fake;
mod health;
pub(crate) mod log;
mod order;
mod publish;
mod rate;
mod recovery;
mod retry;
mod scopes;
mod subscribe;
mod telemetry;
mod timeouts;
mod tools;
mod traces;

use std::fmt::Debug;
use std::future::{Pending, Ready, pending, ready};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::event::{Event, EventId};
use mesh_core::identity::{Principal, Responder};
use mesh_core::json::JsonText;
use mesh_core::message::{Message, names};
use mesh_core::permissions::{ModuleGrants, Permissions};
use mesh_core::port::{
    AppendOptions, Capability, Clock, Connection, ErrorKind, Operation, Position,
};
use mesh_core::subject::Filter;
use mesh_core::tool::ToolFailure;
use mesh_core::topology::{ConsumerSpec, StreamName, Topology};
use mesh_testkit::clock::ManualClock;
use mesh_testkit::fixtures::{
    consumer, controller, event, event_name, filter, module, module_name, node, subject, tool,
    tool_name,
};
use mesh_transport_mem::InMemoryDurableBroker;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use self::fake::FakeTransport;
use crate::{
    Broker, BrokerBuilder, HandlerError, Handlers, OutgoingEvent, ReceivedEvent, RequestError,
    RetryPolicy, ShutdownReport, SubscribeOptions, ToolCall, ToolRequest,
};

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

type HandlerResult = Result<(), HandlerError>;

/// `mail` may emit `sent` and `lost` and serve `send`. `audit` consumes `mail.>` and may call
/// `mail.send` and `vault.open`.
struct Fixture {
    clock: ManualClock,
    broker: InMemoryDurableBroker,
    controller: Connection,
    mail: Broker,
}

impl Fixture {
    async fn new() -> Self {
        Self::on_clock(ManualClock::new()).await
    }

    async fn on_clock(clock: ManualClock) -> Self {
        let broker = InMemoryDurableBroker::builder(Arc::new(clock.clone())).seed(1).build();
        let controller = broker.connect(controller(), Permissions::allow_all()).unwrap();
        let mail = mail_builder(&broker).build().unwrap();
        let fixture = Self { clock, broker, controller, mail };
        fixture.create_consumer().await;
        fixture
    }

    async fn with_audit() -> (Self, Broker) {
        let fixture = Self::new().await;
        let audit = fixture.audit().build().unwrap();
        (fixture, audit)
    }

    /// Runs `audit` on a [`FakeTransport`] that lacks the given capabilities.
    async fn with_fake(
        without: &[Capability],
        concurrency: usize,
    ) -> (Self, Broker, FakeTransport) {
        let fixture = Self::new().await;
        let fake = fixture.fake("audit").without(without);
        (fixture, fake.builder().concurrency(concurrency).build().unwrap(), fake)
    }

    fn audit(&self) -> BrokerBuilder {
        let calls = [("mail", "send"), ("vault", "open")];
        let calls = calls.map(|(module, tool)| (module_name(module), tool_name(tool))).into();
        let grants = ModuleGrants { consumes: true, calls, ..ModuleGrants::default() };
        builder(&self.broker, "audit", &grants).consumes([filter("mail.>")])
    }

    /// Connects a module with all permissions.
    fn connect(&self, name: &str) -> Connection {
        self.broker.connect(module("n1", name), Permissions::allow_all()).unwrap()
    }

    fn fake(&self, name: &str) -> FakeTransport {
        FakeTransport::new(self.connect(name))
    }

    async fn advance(&self, duration: Duration) {
        self.clock.advance(duration).await;
    }

    /// Lets all ready tasks run without advancing the clock.
    async fn run_until_idle(&self) {
        self.advance(Duration::ZERO).await;
    }

    async fn publish(&self, data: impl Serialize + Send + Sync) {
        self.mail.publish("sent", &data).await.unwrap();
    }

    /// Appends a message without going through the SDK.
    async fn append(&self, message: Message) {
        self.controller.streams().unwrap().append(message, AppendOptions::default()).await.unwrap();
    }

    /// Returns a `mail.sent` event that names `source` as its origin.
    fn event(&self, source: &str, id: &str) -> Message {
        let id = EventId::new(id).unwrap();
        let data = JsonText::new("{}").unwrap();
        let sent = Event::new(id, module_name(source), node("n1"), self.clock.now(), data);
        let headers = crate::publish::headers(&sent).unwrap();
        Message::new(event("mail", "sent"), "{}").with_headers(headers)
    }

    /// Appends an event as a replayed dead letter.
    async fn replay(&self, id: &str, replay_id: u64) {
        let mut headers = self.event("mail", id).headers().clone();
        headers.set(names::REPLAY_ID, replay_id.into());
        let message = Message::new(subject("mesh.replay.n1_audit.mail.sent"), "{}");
        self.append(message.with_headers(headers)).await;
    }

    /// Calls `mail` without going through the SDK.
    fn raw_request(&self, message: Message) -> JoinHandle<Message> {
        let requests = Arc::clone(self.connect("audit").requests().unwrap());
        let responder = Responder::Module(module_name("mail"));
        tokio::spawn(
            async move { requests.request(responder, message, 60 * SECOND).await.unwrap() },
        )
    }

    async fn create_consumer(&self) {
        self.configure(|_| {}).await;
    }

    async fn make_ordered(&self) {
        self.configure(|spec| spec.config.ordered = true).await;
    }

    async fn configure(&self, change: impl FnOnce(&mut ConsumerSpec)) {
        configure(&self.controller, change).await;
    }

    async fn retire_consumer(&self) {
        let admin = self.controller.require_log().unwrap();
        assert!(admin.retire(&consumer(StreamName::Events, "n1_audit")).await.unwrap());
        self.run_until_idle().await;
    }

    /// Returns the numbers of events in flight and not yet delivered.
    async fn backlog(&self) -> (u64, u64) {
        self.run_until_idle().await;
        let admin = self.controller.require_log().unwrap();
        let state = admin.inspect_consumer(&consumer(StreamName::Events, "n1_audit")).await;
        let state = state.unwrap().unwrap();
        (state.in_flight.unwrap(), state.pending)
    }

    async fn stored_events(&self) -> u64 {
        let admin = self.controller.require_log().unwrap();
        admin.inspect(StreamName::Events).await.unwrap().unwrap().messages
    }

    /// Returns the last message on a subject, once all ready tasks have run.
    async fn last(&self, stream: StreamName, subject_name: &str) -> Message {
        self.run_until_idle().await;
        let admin = self.controller.require_log().unwrap();
        admin
            .read(stream, Position::LastBySubject(subject(subject_name)))
            .await
            .unwrap()
            .unwrap()
            .message
    }

    async fn dead_letters(&self) -> u64 {
        self.run_until_idle().await;
        let admin = self.controller.require_log().unwrap();
        admin.inspect(StreamName::EventsDead).await.unwrap().unwrap().messages
    }

    /// Checks the last dead letter.
    async fn expect_dead_letter(&self, reason: DeadLetterReason, deliveries: u64, error: &str) {
        let message = self.last(StreamName::EventsDead, "mesh.events.dead").await;
        let dead_letter = DeadLetter::parse(&message).unwrap();
        assert_eq!(dead_letter.consumer.consumer.as_str(), "n1_audit");
        assert_eq!((dead_letter.reason, dead_letter.deliveries), (reason, Some(deliveries)));
        assert!(
            dead_letter.error.as_ref().unwrap().as_str().contains(error),
            "{:?}",
            dead_letter.error
        );
    }

    /// Checks that a new reader receives one event, as its first attempt.
    async fn expect_redelivery(&self) {
        let audit = self.audit().build().unwrap();
        assert_eq!(listen(&audit, "mail.sent", attempt, ok).await.wait(1).await, ["#1"]);
    }
}

/// Gives the consumer of `audit` its default settings, changed by `change`.
async fn configure(controller: &Connection, change: impl FnOnce(&mut ConsumerSpec)) {
    let consumes = [filter("mail.>")];
    let topology =
        Topology::new().with_module(&node("n1"), &module_name("audit"), &consumes).unwrap();
    let mut spec = topology.consumers().last().unwrap().clone();
    change(&mut spec);
    let admin = controller.require_log().unwrap();
    let topology = topology.with_consumer(spec);
    admin.reconcile(&topology, &admin.assert(&topology).await.unwrap()).await.unwrap();
}

fn builder(broker: &InMemoryDurableBroker, name: &str, grants: &ModuleGrants) -> BrokerBuilder {
    let permissions = Permissions::for_module(&node("n1"), &module_name(name), grants).unwrap();
    Broker::builder(broker.connect(module("n1", name), permissions).unwrap()).seed(2)
}

fn mail_builder(broker: &InMemoryDurableBroker) -> BrokerBuilder {
    let emits = vec![event_name("sent"), event_name("lost")];
    let tools = vec![tool_name("send")];
    builder(broker, "mail", &ModuleGrants { emits, tools, ..ModuleGrants::default() })
}

/// A list of observations that a test can wait for.
#[derive(Debug, Clone, Default)]
struct Recorder(watch::Sender<Vec<String>>);

impl Recorder {
    fn push(&self, entry: impl Into<String>) {
        self.0.send_modify(|entries| entries.push(entry.into()));
    }

    fn read(&self) -> Vec<String> {
        self.0.borrow().clone()
    }

    fn count(&self, entry: &str) -> usize {
        self.0.borrow().iter().filter(|other| *other == entry).count()
    }

    /// Waits for at least `count` entries and returns all of them.
    async fn wait(&self, count: usize) -> Vec<String> {
        let mut receiver = self.0.subscribe();
        let wait = receiver.wait_for(|entries| entries.len() >= count);
        let arrived = tokio::time::timeout(30 * SECOND, wait).await.is_ok();
        assert!(arrived, "expected {count} entries, found {:?}", self.read());
        self.read()
    }

    /// Subscribes `handler`, and records `describe(event)` before each of its runs.
    async fn listen<W: Future<Output = HandlerResult> + Send + 'static>(
        &self,
        broker: &Broker,
        pattern: impl TryInto<SubscribeOptions, Error: Debug>,
        describe: impl Fn(&ReceivedEvent) -> String + Send + Sync + 'static,
        handler: impl Fn(ReceivedEvent) -> W + Send + Sync + 'static,
    ) {
        let (recorder, pattern): (Self, SubscribeOptions) =
            (self.clone(), pattern.try_into().unwrap());
        let handler = move |event: ReceivedEvent| {
            recorder.push(describe(&event));
            handler(event)
        };
        broker.subscribe(pattern, handler).await.unwrap();
    }
}

/// Calls [`Recorder::listen`] on a new recorder.
async fn listen<W: Future<Output = HandlerResult> + Send + 'static>(
    broker: &Broker,
    pattern: impl TryInto<SubscribeOptions, Error: Debug>,
    describe: impl Fn(&ReceivedEvent) -> String + Send + Sync + 'static,
    handler: impl Fn(ReceivedEvent) -> W + Send + Sync + 'static,
) -> Recorder {
    let recorder = Recorder::default();
    recorder.listen(broker, pattern, describe, handler).await;
    recorder
}

fn attempt(event: &ReceivedEvent) -> String {
    format!("#{}{}", event.attempt, if event.interrupted { " interrupted" } else { "" })
}

fn named(name: &'static str) -> impl Fn(&ReceivedEvent) -> String {
    move |event| format!("{name} {}", attempt(event))
}

fn data(event: &ReceivedEvent) -> String {
    format!("{} {}", event.event.data().as_str(), attempt(event))
}

fn ok<T, E>(_: T) -> Ready<Result<(), E>> {
    ready(Ok(()))
}

fn hang(_: ReceivedEvent) -> Pending<HandlerResult> {
    pending()
}

/// Returns a handler that fails with `error` on the first `attempts` attempts.
fn failing(attempts: u32, error: HandlerError) -> impl Fn(ReceivedEvent) -> Ready<HandlerResult> {
    move |event| ready(if event.attempt <= attempts { Err(error.clone()) } else { Ok(()) })
}

fn retry() -> HandlerError {
    HandlerError::retry("not yet")
}

/// Blocks handlers until the test opens it.
#[derive(Clone, Default)]
struct Gate(Arc<Notify>);

impl Gate {
    /// Lets one handler run finish.
    fn open(&self) {
        self.0.notify_one();
    }

    fn handler<T: 'static, E: 'static>(
        &self,
    ) -> impl Fn(T) -> BoxFuture<'static, Result<(), E>> + use<T, E> {
        let gate = self.clone();
        move |_| {
            let gate = gate.clone();
            Box::pin(async move {
                gate.0.notified().await;
                Ok(())
            })
        }
    }
}

fn spawn_close(broker: &Broker, timeout: Duration) -> JoinHandle<ShutdownReport> {
    let broker = broker.clone();
    tokio::spawn(async move { broker.close(timeout).await })
}

/// Calls a tool of `mail`.
fn spawn_request<I: Serialize + Send + Sync + 'static>(
    broker: &Broker<impl crate::Has<crate::RequestOnly>>,
    tool: &str,
    input: I,
    timeout: Duration,
) -> JoinHandle<Result<serde_json::Value, RequestError>> {
    let broker = broker.clone();
    let tool = ToolRequest::new(module_name("mail"), tool_name(tool)).timeout(timeout);
    tokio::spawn(async move { broker.request(tool, &input).await })
}

#[track_caller]
fn assert_error<T: Debug>(result: Result<T, impl ToString>, part: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(part), "expected {part:?} in {error:?}");
}

#[track_caller]
fn assert_shutdown(report: ShutdownReport, finished: u64, released: u64) {
    assert_eq!(report, ShutdownReport { finished, released, ..ShutdownReport::default() });
}
