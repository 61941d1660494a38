//! The building blocks of a conformance case: its declaration, its assertions and the broker fixture.

use std::error::Error;
use std::fmt;
use std::panic::Location;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::permissions::Permissions;
use mesh_core::port::{
    Administration, AppendAck, Capability, CloseReport, Connection, ConsumeOptions, Deliveries,
    Delivery, Drift, ErrorKind, Incoming, LogAdministration, PublishOptions, ReceiveError,
    SubscribeOptions, Subscription, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::{ConsumerConfig, ConsumerRef, StreamName, Topology};
use mesh_testkit::fixtures::{controller, host, message, module};
use parking_lot::Mutex;

use crate::adapter::harness::{Harness, Hook, TestBroker};

pub(crate) type CaseResult = Result<(), Failure>;
/// The result of a transport operation. The outer error means that the fixture's timeout expired.
pub(crate) type TimedResult<T> = Result<Result<T, TransportError>, Failure>;
pub(crate) type CaseFn =
    for<'a> fn(&'a Context<'a>) -> Pin<Box<dyn Future<Output = CaseResult> + Send + 'a>>;

/// A conformance case, which tests one guarantee of a port contract.
#[derive(Debug, Clone, Copy)]
pub struct Case {
    pub(crate) name: &'static str,
    pub(crate) port: Option<Capability>,
    pub(crate) required_capability: Option<Capability>,
    pub(crate) hook: Option<Hook>,
    pub(crate) run: CaseFn,
    /// The test to run instead if the capability is not declared.
    pub(crate) fallback: Option<CaseFn>,
}

impl Case {
    /// Returns the name by which the port documentation cites this case.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the capability that the guarantee depends on.
    #[must_use]
    pub fn required_capability(&self) -> Option<Capability> {
        self.required_capability
    }

    /// Returns the capability that a transport must declare to have the port under test at all.
    #[must_use]
    pub fn port(&self) -> Option<Capability> {
        self.port
    }

    /// Returns the harness feature that the case requires.
    #[must_use]
    pub fn hook(&self) -> Option<Hook> {
        self.hook
    }

    /// Returns whether the case has a fallback: a test that runs instead if the transport does not
    /// declare the capability.
    #[must_use]
    pub fn has_fallback(&self) -> bool {
        self.fallback.is_some()
    }
}

/// Declares a case named after its function: `case!(f)`, `case!(f, Capability)`,
/// `case!(f, Capability, else g)` or `case!(f, Capability, by Hook)`.
macro_rules! case {
    ($run:ident) => {
        $crate::adapter::context::Case {
            name: stringify!($run),
            port: None,
            required_capability: None,
            hook: None,
            run: |context| Box::pin($run(context)),
            fallback: None,
        }
    };
    ($run:ident, $needs:ident) => {
        $crate::adapter::context::Case {
            required_capability: Some(mesh_core::port::Capability::$needs),
            ..case!($run)
        }
    };
    ($run:ident, $needs:ident, else $otherwise:ident) => {
        $crate::adapter::context::Case {
            fallback: Some(|context| Box::pin($otherwise(context))),
            ..case!($run, $needs)
        }
    };
    ($run:ident, $needs:ident, by $hook:ident) => {
        $crate::adapter::context::Case {
            hook: Some($crate::adapter::harness::Hook::$hook),
            ..case!($run, $needs)
        }
    };
    ($run:ident, else $otherwise:ident) => {
        $crate::adapter::context::Case {
            fallback: Some(|context| Box::pin($otherwise(context))),
            ..case!($run)
        }
    };
}

pub(crate) use case;

/// The cause and source location of a failed case.
///
/// It does not implement `Error`, so that `?` can convert any error into it.
pub struct Failure {
    text: String,
    location: &'static Location<'static>,
}

impl Failure {
    /// Creates a failure at the caller's location.
    #[track_caller]
    pub fn new(text: impl Into<String>) -> Self {
        /// The limit on the failure text, which may quote a payload that is a megabyte long.
        const MAX_LENGTH: usize = 600;
        let mut text = text.into();
        if text.len() > MAX_LENGTH {
            text = text.chars().take(MAX_LENGTH).chain(['…']).collect();
        }
        Self { text, location: Location::caller() }
    }

    pub(crate) fn with_location(self, location: &'static Location<'static>) -> Self {
        Self { location, ..self }
    }
}

impl<E: Error> From<E> for Failure {
    #[track_caller]
    fn from(error: E) -> Self {
        let mut text = error.to_string();
        let mut cause = error.source();
        while let Some(error) = cause {
            text = format!("{text}: {error}");
            cause = error.source();
        }
        Self::new(text)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { text, location } = self;
        write!(f, "{text} ({}:{})", location.file(), location.line())
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Attributes a failure to the caller's line. `#[track_caller]` has no effect on an `async fn`.
#[track_caller]
pub(crate) fn with_caller_location<T, F>(
    future: F,
) -> impl Future<Output = Result<T, Failure>> + Send
where
    F: Future<Output = Result<T, Failure>> + Send,
{
    let caller = Location::caller();
    async move { future.await.map_err(|failure| failure.with_location(caller)) }
}

/// Fails the case unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($text:tt)+) => {
        if !$condition {
            return Err($crate::adapter::context::Failure::new(format!($($text)+)));
        }
    };
}

/// Fails the case unless the two values are equal.
macro_rules! ensure_eq {
    ($found:expr, $expected:expr, $label:expr) => {
        // `match` keeps temporaries alive for the comparison.
        match (&$found, &$expected) {
            (found, expected) => {
                if *found != *expected {
                    return Err($crate::adapter::context::Failure::new(format!(
                        "{}: expected {expected:?}, found {found:?}",
                        $label
                    )));
                }
            }
        }
    };
}

pub(crate) use ensure;
pub(crate) use ensure_eq;

/// Starts the brokers of one case and stops them afterwards.
pub(crate) struct Context<'a> {
    harness: &'a dyn Harness,
    brokers: Mutex<Vec<Arc<dyn TestBroker>>>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(harness: &'a dyn Harness) -> Self {
        Self { harness, brokers: Mutex::default() }
    }

    pub(crate) fn capabilities(&self) -> Vec<Capability> {
        self.harness.capabilities()
    }

    pub(crate) fn has_capability(&self, capability: Capability) -> bool {
        self.capabilities().contains(&capability)
    }

    pub(crate) fn time_unit(&self) -> Duration {
        self.harness.time_unit()
    }

    /// Starts a broker with `topology`.
    pub(crate) async fn start(&self, topology: &Topology) -> Result<Fixture, Failure> {
        let started = self.harness.start(topology).await;
        let broker =
            started.map_err(|error| Failure::new(format!("cannot start the broker: {error}")))?;
        self.brokers.lock().push(Arc::clone(&broker));
        let time_unit = self.time_unit();
        let timeout = self.harness.operation_timeout();
        let capabilities = self.capabilities();
        let topology = topology.clone();
        Ok(Fixture {
            broker,
            topology,
            time_unit,
            timeout,
            capabilities,
            publishers: None,
            admin: None,
            log: None,
        })
    }

    /// Starts a broker without consumers.
    pub(crate) async fn start_core(&self) -> Result<Fixture, Failure> {
        self.start(&Topology::new()).await
    }

    /// Starts a broker and connects [`Fixture::shop`] and [`Fixture::host`].
    pub(crate) async fn start_durable_with(&self, topology: Topology) -> Result<Fixture, Failure> {
        let fixture = self.start(&topology).await?;
        let publishers =
            [fixture.connect_module("shop").await?, fixture.connect(host("n1"), None).await?];
        Ok(Fixture { publishers: Some(publishers), ..fixture })
    }

    /// Like [`start_durable_with`](Self::start_durable_with), and also connects [`Fixture::admin`].
    pub(crate) async fn start_admin_with(&self, topology: Topology) -> Result<Fixture, Failure> {
        let fixture = self.start_durable_with(topology).await?;
        let controller = fixture.controller().await?;
        let admin = Arc::clone(controller.administration()?);
        Ok(Fixture { admin: Some(admin), log: controller.log().cloned(), ..fixture })
    }

    pub(crate) async fn stop(&self) {
        let brokers = std::mem::take(&mut *self.brokers.lock());
        for broker in brokers {
            // A broker that fails to stop must not hide the outcome of its case.
            let _ = tokio::time::timeout(self.harness.operation_timeout(), broker.stop()).await;
        }
    }
}

/// A running broker. Its methods wrap port operations and fail the case if one takes longer than
/// `timeout`.
///
/// The `try_` methods return the transport's own result for the case to inspect.
pub(crate) struct Fixture {
    broker: Arc<dyn TestBroker>,
    topology: Topology,
    /// See [`Harness::time_unit`].
    pub(crate) time_unit: Duration,
    /// See [`Harness::operation_timeout`].
    pub(crate) timeout: Duration,
    pub(crate) capabilities: Vec<Capability>,
    publishers: Option<[Connection; 2]>,
    admin: Option<Arc<dyn Administration>>,
    log: Option<Arc<dyn LogAdministration>>,
}

impl Fixture {
    /// Returns the connection of the module `shop`. Requires [`Context::start_durable_with`].
    pub(crate) fn shop(&self) -> &Connection {
        &connected(self.publishers.as_ref())[0]
    }

    /// Returns the connection of the host of `n1`. Requires [`Context::start_durable_with`].
    pub(crate) fn host(&self) -> &Connection {
        &connected(self.publishers.as_ref())[1]
    }

    /// Returns the controller's administration port. Requires [`Context::start_admin_with`].
    pub(crate) fn admin(&self) -> &dyn Administration {
        connected(self.admin.as_deref())
    }

    /// Like [`admin`](Self::admin), for a transport with `Sequences`.
    pub(crate) fn log(&self) -> Result<&dyn LogAdministration, Failure> {
        Ok(&**self.log.as_ref().ok_or_else(|| Failure::new("no `LogAdministration`"))?)
    }

    pub(crate) async fn assert_topology(&self, topology: &Topology) -> Result<Vec<Drift>, Failure> {
        Ok(self.with_timeout("assert", self.admin().assert(topology)).await??)
    }

    /// Returns the number of messages in `stream`, or `None` if it does not exist.
    pub(crate) async fn message_count(&self, stream: StreamName) -> Result<Option<u64>, Failure> {
        Ok(self.try_message_count(stream).await??)
    }

    pub(crate) async fn try_message_count(&self, stream: StreamName) -> TimedResult<Option<u64>> {
        let result = self.with_timeout("inspect", self.admin().inspect(stream)).await?;
        Ok(result.map(|state| state.map(|state| state.messages)))
    }

    #[track_caller]
    pub(crate) fn ack(&self, delivery: Delivery) -> impl Future<Output = CaseResult> + Send {
        with_caller_location(async move { Ok(self.with_timeout("an ack", delivery.ack()).await??) })
    }

    /// Connects as an unrestricted module on node `n1`.
    pub(crate) async fn connect_module(&self, name: &str) -> Result<Connection, Failure> {
        self.connect(module("n1", name), None).await
    }

    pub(crate) async fn controller(&self) -> Result<Connection, Failure> {
        self.connect(controller(), None).await
    }

    pub(crate) async fn connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> Result<Connection, Failure> {
        Ok(self.try_connect(principal, permissions).await??)
    }

    pub(crate) async fn try_connect(
        &self,
        principal: Principal,
        permissions: Option<Permissions>,
    ) -> TimedResult<Connection> {
        let connecting = self.broker.connect(principal, permissions);
        self.with_timeout("a connection", connecting).await
    }

    pub(crate) async fn set_permissions(
        &self,
        principal: &Principal,
        permissions: &Permissions,
    ) -> CaseResult {
        let changing = self.broker.set_permissions(principal, permissions);
        let changed = self.with_timeout("the permission change", changing).await?;
        changed.map_err(|error| Failure::new(format!("failed to replace permissions: {error}")))
    }

    /// Awaits `future` for at most the timeout.
    pub(crate) async fn with_timeout<F: Future + Send>(
        &self,
        label: &str,
        future: F,
    ) -> Result<F::Output, Failure> {
        let result = tokio::time::timeout(self.timeout, future).await;
        result.map_err(|_| {
            Failure::new(format!("timed out after {:?} waiting for {label}", self.timeout))
        })
    }

    /// Advances the broker's time.
    pub(crate) async fn advance_time(&self, duration: Duration) {
        self.broker.advance_time(duration).await;
    }

    /// Awaits `future` while advancing time in steps, so that any timer it sets eventually fires.
    pub(crate) async fn await_advancing_time<F: Future + Send>(
        &self,
        label: &str,
        future: F,
    ) -> Result<F::Output, Failure>
    where
        F::Output: Send,
    {
        const STEPS: u32 = 24;
        let mut future = pin!(future);
        for _ in 0..STEPS {
            tokio::select! {
                biased;
                output = &mut future => return Ok(output),
                () = self.broker.advance_time(self.time_unit / 4) => {}
            }
        }
        self.with_timeout(label, future).await
    }

    /// Returns the next item, which must not be an error.
    #[track_caller]
    pub(crate) fn receive<T: Send>(
        &self,
        incoming: &mut Incoming<T>,
    ) -> impl Future<Output = Result<T, Failure>> + Send {
        with_caller_location(async move {
            match self.next_item(incoming).await? {
                Some(Ok(item)) => Ok(item),
                Some(Err(error)) => Err(Failure::new(format!("expected an item, got: {error}"))),
                None => Err(Failure::new("expected an item, but the subscription ended")),
            }
        })
    }

    /// Returns the next item, which must be an error.
    #[track_caller]
    pub(crate) fn receive_error<T: Send>(
        &self,
        incoming: &mut Incoming<T>,
    ) -> impl Future<Output = Result<ReceiveError, Failure>> + Send {
        with_caller_location(async move {
            match self.next_item(incoming).await? {
                Some(Ok(_)) => Err(Failure::new("expected an error, got an item")),
                Some(Err(error)) => Ok(error),
                None => Err(Failure::new("the subscription ended without an error")),
            }
        })
    }

    #[track_caller]
    pub(crate) fn next_item<T: Send>(
        &self,
        incoming: &mut Incoming<T>,
    ) -> impl Future<Output = Result<Option<Result<T, ReceiveError>>, Failure>> + Send {
        with_caller_location(async move { self.with_timeout("an item", incoming.next()).await })
    }

    /// Closes the connection and returns the items that had already arrived.
    pub(crate) async fn close_and_drain<T: Send>(
        &self,
        connection: &Connection,
        mut incoming: Incoming<T>,
    ) -> Result<Vec<T>, Failure> {
        self.flush(connection).await?;
        self.close(connection).await?;
        let mut items = Vec::new();
        while let Some(item) = self.next_item(&mut incoming).await? {
            items.push(item?);
        }
        Ok(items)
    }

    pub(crate) async fn close(&self, connection: &Connection) -> Result<CloseReport, Failure> {
        let closing = connection.transport().close(self.timeout);
        self.with_timeout("close", closing).await
    }

    pub(crate) async fn subscribe(
        &self,
        connection: &Connection,
        filter: &str,
    ) -> Result<Subscription, Failure> {
        self.subscribe_with(connection, filter, SubscribeOptions::default()).await
    }

    pub(crate) async fn subscribe_with(
        &self,
        connection: &Connection,
        filter: &str,
        options: SubscribeOptions,
    ) -> Result<Subscription, Failure> {
        let subscribing = connection.transport().subscribe(Filter::new(filter)?, options);
        Ok(self.with_timeout("subscribe", subscribing).await??)
    }

    #[track_caller]
    pub(crate) fn publish(
        &self,
        connection: &Connection,
        message: Message,
    ) -> impl Future<Output = CaseResult> + Send {
        with_caller_location(async move { Ok(self.try_publish(connection, message).await??) })
    }

    pub(crate) async fn try_publish(
        &self,
        connection: &Connection,
        message: Message,
    ) -> TimedResult<()> {
        let publishing = connection.transport().publish(message, PublishOptions::default());
        self.with_timeout("publish", publishing).await
    }

    /// Publishes `count` messages numbered from 0.
    pub(crate) async fn publish_numbers(
        &self,
        connection: &Connection,
        subject: &str,
        count: u64,
    ) -> CaseResult {
        for number in 0..count {
            let sent = message(subject, &number.to_string());
            self.publish(connection, sent).await?;
        }
        Ok(())
    }

    /// Expects the messages of [`publish_numbers`](Self::publish_numbers), in order.
    pub(crate) async fn receive_numbers(
        &self,
        subscription: &mut Subscription,
        count: u64,
    ) -> CaseResult {
        for number in 0..count {
            let received = self.receive(subscription).await?;
            ensure_eq!(payload_text(&received), number.to_string(), "the next message");
        }
        Ok(())
    }

    /// Publishes with `require_receiver`.
    pub(crate) async fn publish_requiring_receiver(
        &self,
        connection: &Connection,
        message: Message,
    ) -> TimedResult<()> {
        let options = PublishOptions { require_receiver: true, ..PublishOptions::default() };
        let publishing = connection.transport().publish(message, options);
        self.with_timeout("publish", publishing).await
    }

    pub(crate) async fn flush(&self, connection: &Connection) -> CaseResult {
        let flushing = connection.transport().flush(self.timeout);
        Ok(self.with_timeout("flush", flushing).await??)
    }

    #[track_caller]
    pub(crate) fn append(
        &self,
        connection: &Connection,
        message: Message,
    ) -> impl Future<Output = Result<AppendAck, Failure>> + Send {
        with_caller_location(async move { Ok(self.try_append(connection, message).await??) })
    }

    pub(crate) async fn try_append(
        &self,
        connection: &Connection,
        message: Message,
    ) -> TimedResult<AppendAck> {
        let streams = connection.streams()?;
        let appending = streams.append(message, Default::default());
        self.with_timeout("append", appending).await
    }

    pub(crate) async fn consume(
        &self,
        connection: &Connection,
        consumer: &ConsumerRef,
    ) -> Result<Deliveries, Failure> {
        self.consume_with(connection, consumer, ConsumeOptions::default()).await
    }

    pub(crate) async fn consume_with(
        &self,
        connection: &Connection,
        consumer: &ConsumerRef,
        options: ConsumeOptions,
    ) -> Result<Deliveries, Failure> {
        Ok(self.try_consume(connection, consumer, options).await??)
    }

    /// Starts consuming. The consumer configuration defaults to the one in the topology.
    pub(crate) async fn try_consume(
        &self,
        connection: &Connection,
        consumer: &ConsumerRef,
        options: ConsumeOptions,
    ) -> TimedResult<Deliveries> {
        let config = options.config.or_else(|| consumer_config(&self.topology, consumer));
        let options = ConsumeOptions { config, ..options };
        let consuming = connection.streams()?.consume(consumer.clone(), options);
        self.with_timeout("consume", consuming).await
    }
}

/// Returns the configuration of `consumer` if it differs from its stream's defaults.
pub(crate) fn consumer_config(
    topology: &Topology,
    consumer: &ConsumerRef,
) -> Option<ConsumerConfig> {
    let config = topology.consumer(consumer)?.config;
    (config != ConsumerConfig::for_stream(consumer.stream)).then_some(config)
}

/// Fails the case unless `result` is an error of this kind.
#[track_caller]
pub(crate) fn ensure_error<T>(
    result: Result<T, TransportError>,
    kind: ErrorKind,
    label: &str,
) -> CaseResult {
    match result {
        Ok(_) => {
            Err(Failure::new(format!("{label}: expected \"{kind}\", but the operation succeeded")))
        }
        Err(error) if error.kind() == kind => Ok(()),
        Err(error) => Err(Failure::new(format!("{label}: expected \"{kind}\", found \"{error}\""))),
    }
}

/// Fails the case unless `result` is a `Closed` error.
#[track_caller]
pub(crate) fn ensure_closed<T>(result: Result<T, TransportError>, label: &str) -> CaseResult {
    ensure_error(result, ErrorKind::Closed, label)
}

/// Fails the case unless `result` is an `Unsupported` error.
#[track_caller]
pub(crate) fn ensure_unsupported<T>(
    result: Result<T, TransportError>,
    capability: Capability,
) -> CaseResult {
    let label = format!("an operation that needs the undeclared {capability:?}");
    ensure_error(result, ErrorKind::Unsupported, &label)
}

/// Compares subject, payload and headers, ignoring header order and headers added by the broker.
pub(crate) fn ensure_same_message(found: &Message, sent: &Message) -> CaseResult {
    ensure_eq!(found.subject(), sent.subject(), "subject");
    ensure!(
        found.payload() == sent.payload(),
        "payload: sent {} bytes, received {} different bytes",
        sent.payload().len(),
        found.payload().len()
    );
    let is_user_header = |(name, _): &(&str, &str)| !name.to_ascii_lowercase().starts_with("nats-");
    let mut headers: Vec<_> = found.headers().iter().filter(is_user_header).collect();
    let mut expected: Vec<_> = sent.headers().iter().collect();
    headers.sort_unstable();
    expected.sort_unstable();
    ensure_eq!(headers, expected, "headers");
    Ok(())
}

/// Returns the payload as text.
pub(crate) fn payload_text(message: &Message) -> String {
    String::from_utf8_lossy(message.payload()).into_owned()
}

/// Returns a client that the fixture's setup connects.
#[expect(clippy::expect_used, reason = "the runner reports a panic as a failed case")]
fn connected<T>(client: Option<T>) -> T {
    client.expect("the fixture has not connected this client")
}
