mod accounts;
mod clock;
mod cutover;
mod dead_letters;
mod discard_settled;
mod durable;
mod lifecycle;
mod permissions;
mod pubsub;
mod reply_grants;
mod requests;
mod stress;
mod users;

use std::future::Future;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::name::{ConsumerName, InstanceName, ModuleName, NodeName};
use mesh_core::permissions::Permissions;
use mesh_core::port::{Connection, Deliveries, Delivery, Incoming, ReceiveError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{ConsumerRef, StreamName, Topology};

use crate::InMemoryDurableBroker;
use clock::ManualClock;

fn subject(text: &str) -> Subject {
    Subject::new(text).unwrap()
}

fn filter(text: &str) -> Filter {
    Filter::new(text).unwrap()
}

fn message(topic: &str, body: impl Into<bytes::Bytes>) -> Message {
    Message::new(subject(topic), body)
}

fn node() -> NodeName {
    NodeName::new("n1").unwrap()
}

fn module(name: &str) -> Principal {
    Principal::Module { node: node(), module: ModuleName::new(name).unwrap() }
}

fn controller() -> Principal {
    Principal::Controller { name: InstanceName::new("c1").unwrap() }
}

fn events(consumer: &str) -> ConsumerRef {
    ConsumerRef::new(StreamName::Events, ConsumerName::new(consumer).unwrap())
}

/// A durable broker with the mesh's streams and a consumer, `n1_audit`, for all events of `mail`.
struct Fixture {
    clock: Arc<ManualClock>,
    broker: InMemoryDurableBroker,
    /// The controller's connection, which has all permissions.
    controller: Connection,
    topology: Topology,
}

impl Fixture {
    async fn new() -> Self {
        Self::with_topology(|topology| topology).await
    }

    async fn with_topology(change: impl FnOnce(Topology) -> Topology) -> Self {
        let clock = Arc::new(ManualClock::new());
        let broker = InMemoryDurableBroker::builder(clock.clone()).seed(7).build();
        Self::with_broker(clock, broker, change).await
    }

    async fn with_broker(
        clock: Arc<ManualClock>,
        broker: InMemoryDurableBroker,
        change: impl FnOnce(Topology) -> Topology,
    ) -> Self {
        let controller = broker.connect(controller(), Permissions::allow_all()).unwrap();
        let audit = ModuleName::new("audit").unwrap();
        let topology = Topology::new().with_module(&node(), &audit, &[filter("mail.>")]).unwrap();
        let topology = change(topology);
        let fixture = Self { clock, broker, controller, topology };
        fixture.assert_topology().await;
        fixture
    }

    async fn assert_topology(&self) {
        let admin = self.controller.administration().unwrap();
        let drift = admin
            .reconcile(&self.topology, &admin.assert(&self.topology).await.unwrap())
            .await
            .unwrap();
        assert_eq!(drift, []);
    }

    fn connect(&self, name: &str) -> Connection {
        self.broker.connect(module(name), Permissions::allow_all()).unwrap()
    }

    async fn emit(&self, body: &'static str) {
        let message = message("mesh.events.mail.sent", body);
        let streams = self.controller.streams().unwrap();
        streams.append(message, Default::default()).await.unwrap();
    }

    async fn consume(&self, connection: &Connection, consumer: &str) -> Deliveries {
        let streams = connection.streams().unwrap();
        let options = Default::default();
        streams.consume(events(consumer), options).await.unwrap()
    }

    async fn dead_letter_count(&self) -> u64 {
        let admin = self.controller.administration().unwrap();
        let state = admin.inspect(StreamName::EventsDead).await.unwrap();
        state.unwrap().messages
    }
}

async fn next(deliveries: &mut Deliveries) -> Delivery {
    deliveries.next().await.unwrap().unwrap()
}

/// Lets other tasks run, then returns the next item if one is ready.
async fn try_next<T>(incoming: &mut Incoming<T>) -> Option<Result<T, ReceiveError>> {
    run_until_idle().await;
    match poll(&mut Box::pin(incoming.next())) {
        Poll::Ready(item) => item,
        Poll::Pending => None,
    }
}

/// Yields until the other tasks of this single-threaded runtime are idle.
async fn run_until_idle() {
    for _ in 0..64 {
        tokio::task::yield_now().await;
    }
}

fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    let mut context = Context::from_waker(Waker::noop());
    std::pin::Pin::new(future).poll(&mut context)
}

impl Fixture {
    /// Returns the number of undelivered and unacknowledged messages of a consumer.
    async fn outstanding(&self, consumer: &str) -> u64 {
        let admin = self.controller.administration().unwrap();
        let state = admin.inspect_consumer(&events(consumer)).await.unwrap();
        let state = state.unwrap();
        state.backlog()
    }
}
