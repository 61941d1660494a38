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
    Administration, Appended, Capability, CloseReport, Connection, ConsumeOptions, Deliveries,
    Delivery, Drift, DriftMode, ErrorKind, Incoming, PublishOptions, ReceiveError,
    SubscribeOptions, Subscription, TransportError,
};
use mesh_core::subject::Filter;
use mesh_core::topology::{ConsumerRef, ConsumerRules, StreamName, Topology};
use parking_lot::Mutex;

use crate::fixtures::{controller, host, message, module, valid};
use crate::harness::{Bed, Harness, Hook};

pub(crate) type CaseResult = Result<(), Failure>;
/// The transport's result, unless the operation exceeded the fixture's timeout.
pub(crate) type Attempt<T> = Result<Result<T, TransportError>, Failure>;
pub(crate) type Run =
    for<'a> fn(&'a Context<'a>) -> Pin<Box<dyn Future<Output = CaseResult> + Send + 'a>>;

/// The test of one guarantee in a port contract.
#[derive(Debug, Clone, Copy)]
pub struct Case {
    pub(crate) name: &'static str,
    pub(crate) port: Option<Capability>,
    pub(crate) needs: Option<Capability>,
    pub(crate) hook: Option<Hook>,
    pub(crate) run: Run,
    /// The test to run instead if the capability is not declared.
    pub(crate) otherwise: Option<Run>,
}

impl Case {
    /// Returns the name by which the port documentation cites this case.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the capability that the guarantee depends on.
    #[must_use]
    pub fn needs(&self) -> Option<Capability> {
        self.needs
    }

    /// Returns the capability that the whole port depends on.
    #[must_use]
    pub fn port(&self) -> Option<Capability> {
        self.port
    }

    /// Returns the harness feature that the case requires.
    #[must_use]
    pub fn hook(&self) -> Option<Hook> {
        self.hook
    }

    /// Returns whether the case also tests the behaviour without its capability.
    #[must_use]
    pub fn has_otherwise(&self) -> bool {
        self.otherwise.is_some()
    }
}

/// Declares a case named after its function: `case!(f)`, `case!(f, Capability)`,
/// `case!(f, Capability, else g)` or `case!(f, Capability, by Hook)`.
macro_rules! case {
    ($run:ident) => {
        $crate::context::Case {
            name: stringify!($run),
            port: None,
            needs: None,
            hook: None,
            run: |context| Box::pin($run(context)),
            otherwise: None,
        }
    };
    ($run:ident, $needs:ident) => {
        $crate::context::Case { needs: Some(mesh_core::port::Capability::$needs), ..case!($run) }
    };
    ($run:ident, $needs:ident, else $otherwise:ident) => {
        $crate::context::Case {
            otherwise: Some(|context| Box::pin($otherwise(context))),
            ..case!($run, $needs)
        }
    };
    ($run:ident, $needs:ident, by $hook:ident) => {
        $crate::context::Case { hook: Some($crate::harness::Hook::$hook), ..case!($run, $needs) }
    };
    ($run:ident, else $otherwise:ident) => {
        $crate::context::Case {
            otherwise: Some(|context| Box::pin($otherwise(context))),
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
        /// Payloads under test can be a megabyte long.
        const SHOWN: usize = 600;
        let mut text = text.into();
        if text.len() > SHOWN {
            text = text.chars().take(SHOWN).chain(['…']).collect();
        }
        Self { text, location: Location::caller() }
    }

    pub(crate) fn at(self, location: &'static Location<'static>) -> Self {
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
pub(crate) fn located<T, F>(future: F) -> impl Future<Output = Result<T, Failure>> + Send
where
    F: Future<Output = Result<T, Failure>> + Send,
{
    let caller = Location::caller();
    async move { future.await.map_err(|failure| failure.at(caller)) }
}

/// Fails the case unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($text:tt)+) => {
        if !$condition {
            return Err($crate::context::Failure::new(format!($($text)+)));
        }
    };
}

/// Fails the case unless both are equal.
macro_rules! ensure_eq {
    ($found:expr, $expected:expr, $what:expr) => {
        // `match` keeps temporaries alive for the comparison.
        match (&$found, &$expected) {
            (found, expected) => {
                if *found != *expected {
                    return Err($crate::context::Failure::new(format!(
                        "{}: expected {expected:?}, found {found:?}",
                        $what
                    )));
                }
            }
        }
    };
}

pub(crate) use {ensure, ensure_eq};

/// Starts the brokers of one case and stops them afterwards.
pub(crate) struct Context<'a> {
    harness: &'a dyn Harness,
    beds: Mutex<Vec<Arc<dyn Bed>>>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(harness: &'a dyn Harness) -> Self {
        Self { harness, beds: Mutex::default() }
    }

    pub(crate) fn promised(&self) -> Vec<Capability> {
        self.harness.promised()
    }

    pub(crate) fn has(&self, capability: Capability) -> bool {
        self.promised().contains(&capability)
    }

    pub(crate) fn span(&self) -> Duration {
        self.harness.span()
    }

    /// Starts a broker with `topology`.
    pub(crate) async fn start(&self, topology: &Topology) -> Result<Fixture, Failure> {
        let started = self.harness.start(topology).await;
        let bed = started.map_err(|error| Failure::new(format!("no broker: {error}")))?;
        self.beds.lock().push(Arc::clone(&bed));
        let (span, timeout, capabilities) = (self.span(), self.harness.patience(), self.promised());
        let topology = topology.clone();
        Ok(Fixture { bed, topology, span, timeout, capabilities, publishers: None, admin: None })
    }

    /// Starts a broker without consumers.
    pub(crate) async fn live(&self) -> Result<Fixture, Failure> {
        self.start(&Topology::new()).await
    }

    /// Starts a broker and connects [`Fixture::shop`] and [`Fixture::host`].
    pub(crate) async fn durable_with(&self, topology: Topology) -> Result<Fixture, Failure> {
        let fixture = self.start(&topology).await?;
        let publishers = [fixture.join("shop").await?, fixture.connect(host("n1"), None).await?];
        Ok(Fixture { publishers: Some(publishers), ..fixture })
    }

    /// Like [`durable_with`](Self::durable_with), and also connects [`Fixture::admin`].
    pub(crate) async fn admin_with(&self, topology: Topology) -> Result<Fixture, Failure> {
        let fixture = self.durable_with(topology).await?;
        let admin = Arc::clone(fixture.controller().await?.administration()?);
        Ok(Fixture { admin: Some(admin), ..fixture })
    }

    pub(crate) async fn stop(&self) {
        let beds = std::mem::take(&mut *self.beds.lock());
        for bed in beds {
            // A broker that fails to stop must not hide the outcome of its case.
            let _ = tokio::time::timeout(self.harness.patience(), bed.stop()).await;
        }
    }
}

/// A running broker, and port operations that fail the case if they take longer than `timeout`.
///
/// The `try_` methods return the transport's own result for the case to inspect.
pub(crate) struct Fixture {
    bed: Arc<dyn Bed>,
    topology: Topology,
    /// See [`Harness::span`].
    pub(crate) span: Duration,
    /// See [`Harness::patience`].
    pub(crate) timeout: Duration,
    pub(crate) capabilities: Vec<Capability>,
    publishers: Option<[Connection; 2]>,
    admin: Option<Arc<dyn Administration>>,
}

impl Fixture {
    /// Returns the connection of the module `shop`. Requires [`Context::durable_with`].
    pub(crate) fn shop(&self) -> &Connection {
        &valid(self.publishers.as_ref().ok_or("not connected"), "shop")[0]
    }

    /// Returns the connection of the host of `n1`. Requires [`Context::durable_with`].
    pub(crate) fn host(&self) -> &Connection {
        &valid(self.publishers.as_ref().ok_or("not connected"), "host")[1]
    }

    /// Returns the controller's administration port. Requires [`Context::admin_with`].
    pub(crate) fn admin(&self) -> &dyn Administration {
        valid(self.admin.as_deref().ok_or("not connected"), "admin")
    }

    pub(crate) async fn assert(
        &self,
        topology: &Topology,
        mode: DriftMode,
    ) -> Result<Vec<Drift>, Failure> {
        Ok(self.within("assert", self.admin().assert(topology, mode)).await??)
    }

    /// Returns the number of messages in `stream`, or `None` if it does not exist.
    pub(crate) async fn stored(&self, stream: StreamName) -> Result<Option<u64>, Failure> {
        Ok(self.try_stored(stream).await??)
    }

    pub(crate) async fn try_stored(&self, stream: StreamName) -> Attempt<Option<u64>> {
        let result = self.within("inspect", self.admin().inspect(stream)).await?;
        Ok(result.map(|state| state.map(|state| state.messages)))
    }

    #[track_caller]
    pub(crate) fn ack(&self, delivery: Delivery) -> impl Future<Output = CaseResult> + Send {
        located(async move { Ok(self.within("an ack", delivery.ack()).await??) })
    }

    /// Connects as an unrestricted module on node `n1`.
    pub(crate) async fn join(&self, name: &str) -> Result<Connection, Failure> {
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
    ) -> Attempt<Connection> {
        let connecting = self.bed.connect(principal, permissions);
        self.within("a connection", connecting).await
    }

    pub(crate) async fn set_permissions(
        &self,
        principal: &Principal,
        permissions: &Permissions,
    ) -> CaseResult {
        let changing = self.bed.set_permissions(principal, permissions);
        let changed = self.within("the permission change", changing).await?;
        changed.map_err(|error| Failure::new(format!("failed to replace permissions: {error}")))
    }

    /// Awaits `future` for at most the timeout.
    pub(crate) async fn within<F: Future + Send>(
        &self,
        what: &str,
        future: F,
    ) -> Result<F::Output, Failure> {
        let waited = tokio::time::timeout(self.timeout, future).await;
        waited.map_err(|_| Failure::new(format!("waited {:?} for {what}", self.timeout)))
    }

    /// Advances the broker's time.
    pub(crate) async fn pass(&self, span: Duration) {
        self.bed.pass(span).await;
    }

    /// Awaits `future` while advancing time in steps, so that any timer it sets eventually fires.
    pub(crate) async fn passing<F: Future + Send>(
        &self,
        what: &str,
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
                () = self.bed.pass(self.span / 4) => {}
            }
        }
        self.within(what, future).await
    }

    /// Returns the next item, which must not be an error.
    #[track_caller]
    pub(crate) fn receive<T: Send>(
        &self,
        incoming: &mut Incoming<T>,
    ) -> impl Future<Output = Result<T, Failure>> + Send {
        located(async move {
            match self.item(incoming).await? {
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
        located(async move {
            match self.item(incoming).await? {
                Some(Ok(_)) => Err(Failure::new("expected an error, got an item")),
                Some(Err(error)) => Ok(error),
                None => Err(Failure::new("the subscription ended without an error")),
            }
        })
    }

    #[track_caller]
    pub(crate) fn item<T: Send>(
        &self,
        incoming: &mut Incoming<T>,
    ) -> impl Future<Output = Result<Option<Result<T, ReceiveError>>, Failure>> + Send {
        located(async move { self.within("an item", incoming.next()).await })
    }

    /// Closes the connection and returns the items that had already arrived.
    pub(crate) async fn rest<T: Send>(
        &self,
        connection: &Connection,
        mut incoming: Incoming<T>,
    ) -> Result<Vec<T>, Failure> {
        self.flush(connection).await?;
        self.close(connection).await?;
        let mut items = Vec::new();
        while let Some(item) = self.item(&mut incoming).await? {
            items.push(item?);
        }
        Ok(items)
    }

    pub(crate) async fn close(&self, connection: &Connection) -> Result<CloseReport, Failure> {
        let closing = connection.transport().close(self.timeout);
        self.within("close", closing).await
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
        Ok(self.within("subscribe", subscribing).await??)
    }

    #[track_caller]
    pub(crate) fn publish(
        &self,
        connection: &Connection,
        message: Message,
    ) -> impl Future<Output = CaseResult> + Send {
        located(async move { Ok(self.try_publish(connection, message).await??) })
    }

    pub(crate) async fn try_publish(
        &self,
        connection: &Connection,
        message: Message,
    ) -> Attempt<()> {
        let publishing = connection.transport().publish(message, PublishOptions::default());
        self.within("publish", publishing).await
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
            ensure_eq!(text(&received), number.to_string(), "the next message");
        }
        Ok(())
    }

    /// Publishes with `require_receiver`.
    pub(crate) async fn publish_to_somebody(
        &self,
        connection: &Connection,
        message: Message,
    ) -> Attempt<()> {
        let options = PublishOptions { require_receiver: true, ..PublishOptions::default() };
        let publishing = connection.transport().publish(message, options);
        self.within("publish", publishing).await
    }

    pub(crate) async fn flush(&self, connection: &Connection) -> CaseResult {
        let flushing = connection.transport().flush(self.timeout);
        Ok(self.within("flush", flushing).await??)
    }

    #[track_caller]
    pub(crate) fn append(
        &self,
        connection: &Connection,
        message: Message,
    ) -> impl Future<Output = Result<Appended, Failure>> + Send {
        located(async move { Ok(self.try_append(connection, message).await??) })
    }

    pub(crate) async fn try_append(
        &self,
        connection: &Connection,
        message: Message,
    ) -> Attempt<Appended> {
        let streams = connection.streams()?;
        let appending = streams.append(message, Default::default());
        self.within("append", appending).await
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

    /// Reads a consumer. Its rules default to those in the topology.
    pub(crate) async fn try_consume(
        &self,
        connection: &Connection,
        consumer: &ConsumerRef,
        options: ConsumeOptions,
    ) -> Attempt<Deliveries> {
        let rules = options.rules.or_else(|| rules_of(&self.topology, consumer));
        let options = ConsumeOptions { rules, ..options };
        let consuming = connection.streams()?.consume(consumer.clone(), options);
        self.within("consume", consuming).await
    }
}

/// Returns the rules of `consumer` if they differ from its stream's defaults.
pub(crate) fn rules_of(topology: &Topology, consumer: &ConsumerRef) -> Option<ConsumerRules> {
    let rules = topology.consumer(consumer)?.rules;
    (rules != ConsumerRules::of(consumer.stream)).then_some(rules)
}

/// Requires an error of this kind.
#[track_caller]
pub(crate) fn refused<T>(
    result: Result<T, TransportError>,
    kind: ErrorKind,
    what: &str,
) -> CaseResult {
    match result {
        Ok(_) => Err(Failure::new(format!("{what} was accepted"))),
        Err(error) if error.kind() == kind => Ok(()),
        Err(error) => Err(Failure::new(format!("{what}: expected \"{kind}\", found \"{error}\""))),
    }
}

/// Requires a `Closed` error.
#[track_caller]
pub(crate) fn closed<T>(result: Result<T, TransportError>, what: &str) -> CaseResult {
    refused(result, ErrorKind::Closed, what)
}

/// Requires an `Unsupported` error.
#[track_caller]
pub(crate) fn unsupported<T>(
    result: Result<T, TransportError>,
    capability: Capability,
) -> CaseResult {
    let what = format!("an operation that needs the undeclared {capability:?}");
    refused(result, ErrorKind::Unsupported, &what)
}

/// Compares subject, payload and headers, ignoring header order and headers added by the broker.
pub(crate) fn same(found: &Message, sent: &Message) -> CaseResult {
    ensure_eq!(found.subject(), sent.subject(), "subject");
    ensure!(
        found.payload() == sent.payload(),
        "payload: sent {} bytes, received {} different bytes",
        sent.payload().len(),
        found.payload().len()
    );
    let own = |(name, _): &(&str, &str)| !name.to_ascii_lowercase().starts_with("nats-");
    let mut headers: Vec<_> = found.headers().iter().filter(own).collect();
    let mut expected: Vec<_> = sent.headers().iter().collect();
    headers.sort_unstable();
    expected.sort_unstable();
    ensure_eq!(headers, expected, "headers");
    Ok(())
}

/// Returns the payload as text.
pub(crate) fn text(message: &Message) -> String {
    String::from_utf8_lossy(message.payload()).into_owned()
}
