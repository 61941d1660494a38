//! Spans, metrics, and the propagation of trace context and causation.

use std::any::Any;
use std::collections::HashMap;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mesh_core::event::{EventId, TraceContext};
use mesh_core::identity::Principal;
use mesh_core::name::{EventName, ModuleName};
use mesh_core::port::{Clock, Connection, ErrorKind, Operation};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::tool::{ToolFailure, ToolRef, codes};
use mesh_core::topology::{MeshSubject, Topology};
use metrics::{
    Counter, Histogram, Label, SharedString, Unit, counter, describe_counter, describe_gauge,
    describe_histogram, gauge, histogram,
};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tracing::{Instrument as _, Span};

use crate::error::PublishError;

/// Wraps each run of an event or tool handler. The result must poll the run to completion.
pub(crate) type HandlerWrapper = Arc<dyn Fn(BoxFuture<'_, ()>) -> BoxFuture<'_, ()> + Send + Sync>;

const SENT: &str = "messaging.client.sent.messages";
const OPERATION_DURATION: &str = "messaging.client.operation.duration";
const PROCESS_DURATION: &str = "messaging.process.duration";
pub(crate) const CONSUMED: &str = "messaging.client.consumed.messages";
pub(crate) const REDELIVERED: &str = "mesh.events.redelivered";
pub(crate) const DUPLICATES: &str = "mesh.events.duplicates";
pub(crate) const RETRIES: &str = "mesh.events.retries";
pub(crate) const DEAD_LETTERED: &str = "mesh.events.dead_lettered";
pub(crate) const TIMED_OUT: &str = "mesh.events.timed_out";
pub(crate) const AWAITING_STORE: &str = "mesh.events.awaiting_store";
pub(crate) const AWAITING_DEAD_LETTER: &str = "mesh.events.awaiting_dead_letter";
pub(crate) const EVENTS_IN_FLIGHT: &str = "mesh.events.in_flight";
pub(crate) const AWAITING_HANDLER: &str = "mesh.events.awaiting_handler";
pub(crate) const ORDERING_BLOCKED: &str = "mesh.events.ordering_blocked";
pub(crate) const CALLS_IN_FLIGHT: &str = "mesh.calls.in_flight";
pub(crate) const EXPIRED_CALLS: &str = "mesh.calls.expired";
pub(crate) const FAILED_REPLIES: &str = "mesh.replies.failed";
pub(crate) const SUBSCRIPTION_ACTIVE: &str = "mesh.subscription.active";
pub(crate) const CUTOVER_CONNECTED: &str = "mesh.cutover.connected";
pub(crate) const CUTOVER_PUBLISHING: &str = "mesh.cutover.publishing";
pub(crate) const CUTOVER_ERROR: &str = "mesh.cutover.error";
const REFUSED: &str = "mesh.messages.refused";

/// How long refused events can make a broker unhealthy.
const REFUSAL_ALERT: Duration = Duration::from_secs(60);
/// How long a handler's failed publish counts as unhealthy: the default backoff's longest delay.
const PUBLISH_ALERT: Duration = Duration::from_secs(120);

/// Incremented to discard all cached metric handles.
static RECORDER_GENERATION: AtomicU64 = AtomicU64::new(0);

/// Registers the unit and description of each SDK metric with the [`metrics`] recorder.
///
/// Building a broker does this. Call it if the recorder is installed later, or the existing brokers
/// keep using the previous recorder.
pub fn describe_metrics() {
    RECORDER_GENERATION.fetch_add(1, Ordering::Relaxed);
    describe_counter!(SENT, Unit::Count, "Attempted publishes and requests.");
    describe_counter!(CONSUMED, Unit::Count, "Received events and calls.");
    describe_counter!(REDELIVERED, Unit::Count, "Events that the broker delivered again.");
    describe_counter!(DUPLICATES, Unit::Count, "Handler runs skipped as duplicates.");
    describe_counter!(RETRIES, Unit::Count, "Failed attempts that are retried.");
    describe_counter!(DEAD_LETTERED, Unit::Count, "Dead-lettered events.");
    describe_counter!(TIMED_OUT, Unit::Count, "Handler runs that exceeded the handler timeout.");
    describe_counter!(EXPIRED_CALLS, Unit::Count, "Calls that expired before a handler was free.");
    describe_counter!(FAILED_REPLIES, Unit::Count, "Replies that did not reach the caller.");
    describe_counter!(REFUSED, Unit::Count, "Events and calls that failed validation.");
    describe_gauge!(EVENTS_IN_FLIGHT, Unit::Count, "Events received and not yet settled.");
    describe_gauge!(
        AWAITING_HANDLER,
        Unit::Count,
        "Events waiting for a handler to be registered."
    );
    describe_gauge!(
        ORDERING_BLOCKED,
        Unit::Count,
        "Events waiting for an earlier one with their key."
    );
    describe_gauge!(AWAITING_STORE, Unit::Count, "Events held because the store is failing.");
    describe_gauge!(
        AWAITING_DEAD_LETTER,
        Unit::Count,
        "Failed events that cannot be dead-lettered yet."
    );
    describe_gauge!(CALLS_IN_FLIGHT, Unit::Count, "Calls received and awaiting a reply.");
    describe_gauge!(
        SUBSCRIPTION_ACTIVE,
        Unit::Count,
        "1 while the broker is delivering, otherwise 0."
    );
    describe_gauge!(CUTOVER_CONNECTED, Unit::Count, "1 while this broker is in use and connected.");
    describe_gauge!(CUTOVER_PUBLISHING, Unit::Count, "1 if events are sent to this broker first.");
    describe_gauge!(CUTOVER_ERROR, Unit::Count, "1 while the credential files cannot be applied.");
    describe_histogram!(OPERATION_DURATION, Unit::Seconds, "Duration of a publish or request.");
    describe_histogram!(PROCESS_DURATION, Unit::Seconds, "Duration of a handler run.");
}

/// A metric's name and its `error.type` label.
type MetricKey = (&'static str, Option<&'static str>);

/// The handles of one kind of metric, each with the [`RECORDER_GENERATION`] that registered it.
#[derive(Debug)]
struct Handles<T>(Mutex<Vec<(MetricKey, u64, T)>>);

impl<T: Clone> Handles<T> {
    fn get(&self, key: MetricKey, register: impl FnOnce() -> T) -> T {
        let current = RECORDER_GENERATION.load(Ordering::Relaxed);
        let mut handles = self.0.lock();
        handles.retain(|(_, generation, _)| *generation == current);
        if let Some((.., handle)) = handles.iter().find(|(other, ..)| *other == key) {
            return handle.clone();
        }
        let handle = register();
        handles.push((key, current, handle.clone()));
        handle
    }
}

/// A set of metric labels, and the handles of the metrics that have been recorded with them.
#[derive(Debug)]
pub(crate) struct Labels {
    list: Vec<Label>,
    counters: Handles<Counter>,
    gauges: Handles<metrics::Gauge>,
    histograms: Handles<Histogram>,
}

impl Clone for Labels {
    fn clone(&self) -> Self {
        Self::new(self.list.clone())
    }
}

impl Labels {
    fn new(list: Vec<Label>) -> Self {
        Self {
            list,
            counters: Handles(Mutex::default()),
            gauges: Handles(Mutex::default()),
            histograms: Handles(Mutex::default()),
        }
    }

    pub(crate) fn with(&self, key: &'static str, value: impl Into<SharedString>) -> Self {
        Self::new(self.list.iter().cloned().chain([Label::new(key, value)]).collect())
    }

    pub(crate) fn consumer(&self, name: impl Display) -> Self {
        self.with("messaging.consumer.group.name", Arc::<str>::from(name.to_string()))
    }

    pub(crate) fn destination(&self, name: impl Display) -> Self {
        self.with("messaging.destination.name", Arc::<str>::from(name.to_string()))
    }

    pub(crate) fn operation(&self, name: &'static str, kind: &'static str) -> Self {
        self.with("messaging.operation.name", name).with("messaging.operation.type", kind)
    }

    pub(crate) fn increment(&self, name: &'static str) {
        self.counter(name, None).increment(1);
    }

    pub(crate) fn set(&self, name: &'static str, value: usize) {
        self.gauges.get((name, None), || gauge!(name, self.list.clone())).set(value as f64);
    }

    fn counter(&self, name: &'static str, error: Option<&'static str>) -> Counter {
        self.counters.get((name, error), || counter!(name, self.with_error(error)))
    }

    fn histogram(&self, name: &'static str, error: Option<&'static str>) -> Histogram {
        self.histograms.get((name, error), || histogram!(name, self.with_error(error)))
    }

    fn with_error(&self, error: Option<&'static str>) -> Vec<Label> {
        self.list.iter().cloned().chain(error.map(|kind| Label::new("error.type", kind))).collect()
    }
}

/// A gauge that also stores its value locally, so that `Health` can read it and a metrics recorder
/// that is installed late still gets the correct value.
pub(crate) struct Gauge {
    name: &'static str,
    labels: Labels,
    value: Mutex<usize>,
}

impl Gauge {
    pub(crate) fn new(name: &'static str, labels: &Labels) -> Self {
        labels.set(name, 0);
        Self { name, labels: labels.clone(), value: Mutex::new(0) }
    }

    pub(crate) fn get(&self) -> usize {
        *self.value.lock()
    }

    /// Increments the gauge until the guard is dropped.
    pub(crate) fn enter(&self) -> GaugeGuard<'_> {
        self.add(1);
        GaugeGuard(self)
    }

    fn add(&self, delta: isize) {
        // Recording under the lock keeps concurrent updates in order.
        let mut value = self.value.lock();
        *value = value.saturating_add_signed(delta);
        self.labels.set(self.name, *value);
    }
}

pub(crate) struct GaugeGuard<'a>(&'a Gauge);

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.add(-1);
    }
}

/// Creates a span with the OpenTelemetry messaging fields that all operations share.
macro_rules! operation_span {
    ($name:literal, $(parent: $parent:expr,)? kind: $kind:literal, $observer:expr, $($field:tt)*) => {
        tracing::info_span!(
            target: "mesh_sdk",
            $(parent: $parent,)?
            $name,
            otel.kind = $kind,
            otel.status_code = tracing::field::Empty,
            error.type = tracing::field::Empty,
            messaging.system = $observer.system,
            messaging.operation.name = $name,
            $($field)*
        )
    };
}
pub(crate) use operation_span;

/// Marks `span` as failed. Only the kind is recorded, because a message may contain secrets.
pub(crate) fn record_error(span: &Span, kind: Option<&'static str>) {
    if let Some(kind) = kind {
        span.record("error.type", kind);
        span.record("otel.status_code", "ERROR");
    }
}

/// Connects the trace context in messages to a tracer such as `tracing-opentelemetry`. Install it
/// with [`BrokerBuilder::propagator`](crate::BrokerBuilder::propagator).
///
/// Without a propagator, or if it panics, messages sent by a handler carry the trace context of the
/// handled message unchanged. A new span ID would name a span that no tracer has recorded.
///
/// This example is taken from `tests/tests/sdk/opentelemetry.rs`:
///
/// ```text
/// impl Propagator for OpenTelemetry {
///     fn extract(&self, trace: &TraceContext, span: &Span) {
///         let carrier = trace.headers().map(|(name, value)| (name.to_owned(), value.to_owned()));
///         let _ = span.set_parent(self.0.extract(&carrier.collect::<HashMap<_, _>>()));
///     }
///     fn inject(&self, span: &Span) -> TraceContext {
///         let mut carrier = HashMap::<String, String>::new();
///         self.0.inject_context(&span.context(), &mut carrier);
///         TraceContext::read(carrier.iter().map(|(name, value)| (&**name, &**value)))
///     }
/// }
/// ```
pub trait Propagator: Send + Sync {
    /// Called before a handler enters `span`, with the trace context of the received message.
    /// Values that are invalid under W3C rules have been removed, so `trace` may be empty.
    fn extract(&self, trace: &TraceContext, span: &Span);

    /// Returns the trace context for a message sent in `span`. Invalid values are removed. If the
    /// result has no `traceparent`, the SDK uses its own context.
    fn inject(&self, span: &Span) -> TraceContext;
}

/// The causation ID and trace context of the message that a handler is processing.
///
/// Messages that are sent from the handler's own task inherit both. On any other task, pass the
/// context to [`OutgoingEvent::context`](crate::OutgoingEvent::context) or
/// [`ToolRequest::context`](crate::ToolRequest::context):
///
/// ```
/// use mesh_sdk::{Broker, HandlerError, OutgoingEvent, ReceivedEvent};
///
/// async fn reserve(broker: Broker, order: ReceivedEvent) -> Result<(), HandlerError> {
///     let reserved = OutgoingEvent::try_from("reserved")?.context(order.context);
///     tokio::spawn(async move { broker.publish(reserved, &7).await }).await??;
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HandlerContext {
    /// The ID of the handled event or, in a tool handler, of the event that caused the call.
    pub cause: Option<EventId>,
    /// The emitter and name of the handled event, which tell it from others with the same ID. It is
    /// `None` in a tool handler.
    pub cause_name: Option<(ModuleName, EventName)>,
    /// The trace context of the handled message.
    pub trace: TraceContext,
}

tokio::task_local! {
    static CONTEXT: HandlerContext;
}

impl HandlerContext {
    /// Returns the context of the handler on this task. Outside a handler, it is empty.
    pub(crate) fn current() -> Self {
        CONTEXT.try_with(Self::clone).unwrap_or_default()
    }
}

/// The error type of a handler.
pub(crate) trait HandlerFailure {
    fn from_panic(message: String) -> Self;

    /// Returns the value of the `error.type` attribute.
    fn kind(&self) -> &'static str;
}

impl HandlerFailure for ToolFailure {
    fn from_panic(message: String) -> Self {
        Self::new(codes::PANICKED, message)
    }

    fn kind(&self) -> &'static str {
        "tool_failed"
    }
}

/// The telemetry state of one broker, and its source of event IDs.
pub(crate) struct Observer {
    pub(crate) system: &'static str,
    pub(crate) labels: Labels,
    pub(crate) expired_calls: AtomicU64,
    pub(crate) failed_replies: AtomicU64,
    pub(crate) refused_messages: AtomicU64,
    /// The monotonic time until which refused events count as unhealthy, once any event has arrived.
    refusal_alert_end: Mutex<Option<Duration>>,
    /// The same for the latest event that a handler published, if the broker did not store it.
    publish_alert_end: Mutex<Option<Duration>>,
    pub(crate) interrupted_events: AtomicU64,
    pub(crate) timed_out_handlers: AtomicU64,
    /// The metric labels of each subject that the manifest names. All other subjects share
    /// `other_events` or `other_tools`, which limits the number of distinct label values.
    destinations: HashMap<Subject, Labels>,
    pub(crate) other_events: Labels,
    pub(crate) other_tools: Labels,
    clock: Arc<dyn Clock>,
    rng: Mutex<StdRng>,
    propagator: Option<Arc<dyn Propagator>>,
    pub(crate) handler_wrapper: Option<HandlerWrapper>,
}

impl Observer {
    pub(crate) fn new(
        connection: &Connection,
        emits: Vec<EventName>,
        calls: Vec<ToolRef>,
        propagator: Option<Arc<dyn Propagator>>,
        seed: Option<u64>,
    ) -> Self {
        let system = connection.system();
        let labels = Labels::new(vec![Label::new("messaging.system", system)]);
        let publish = labels.operation("publish", "send");
        let request = labels.operation("request", "send");
        let module = match connection.principal() {
            Principal::Module { module, .. } => Some(module),
            _ => None,
        };
        let events = emits.into_iter().filter_map(|event| {
            Some((MeshSubject::Event { module: module?.clone(), event }, &publish))
        });
        let tools = (calls.into_iter())
            .map(|ToolRef { module, tool }| (MeshSubject::Tool { module, tool }, &request));
        let destinations = events.chain(tools).filter_map(|(subject, labels)| {
            let subject = subject.to_subject().ok()?;
            Some((subject.clone(), labels.destination(subject)))
        });
        let own_events = format!("{}.>", module.map_or("*", |module| module.as_str()));
        Self {
            system,
            destinations: destinations.collect(),
            other_events: publish.destination(Topology::events(own_events)),
            other_tools: request.destination(Topology::TOOLS),
            labels,
            expired_calls: AtomicU64::new(0),
            failed_replies: AtomicU64::new(0),
            refused_messages: AtomicU64::new(0),
            refusal_alert_end: Mutex::new(None),
            publish_alert_end: Mutex::new(None),
            interrupted_events: AtomicU64::new(0),
            timed_out_handlers: AtomicU64::new(0),
            clock: Arc::clone(connection.clock()),
            rng: Mutex::new(seed.map_or_else(rand::make_rng, StdRng::seed_from_u64)),
            propagator,
            handler_wrapper: None,
        }
    }

    /// Applies the [`HandlerWrapper`], if there is one.
    pub(crate) fn wrap_handler<T: Send + 'static>(
        &self,
        run: BoxFuture<'static, T>,
    ) -> BoxFuture<'_, T> {
        let Some(wrapper) = &self.handler_wrapper else { return run };
        Box::pin(async move {
            let mut output = None;
            wrapper(run.map(|result| output = Some(result)).boxed()).await;
            output.unwrap_or_else(|| unreachable!("the wrapper dropped the handler"))
        })
    }

    /// Counts an event or call that failed validation.
    pub(crate) fn record_refusal(&self, labels: &Labels, operation: Operation) {
        self.refused_messages.fetch_add(1, Ordering::Relaxed);
        labels.increment(REFUSED);
        if operation == Operation::Consume {
            let end = self.clock.monotonic().saturating_add(REFUSAL_ALERT);
            self.refusal_alert_end.lock().get_or_insert(end);
        }
    }

    pub(crate) fn record_valid_event(&self) {
        *self.refusal_alert_end.lock() = Some(Duration::ZERO);
    }

    pub(crate) fn is_refusing_all_events(&self) -> bool {
        self.refusal_alert_end.lock().is_some_and(|end| self.clock.monotonic() < end)
    }

    /// Records the result of appending an event that a handler published.
    pub(crate) fn record_handler_publish(&self, error: Option<&PublishError>) {
        use ErrorKind::{Denied, Full, NoQuorum, TimedOut};
        let mut alert_end = self.publish_alert_end.lock();
        match error {
            None => *alert_end = None,
            Some(PublishError::Transport(error))
                if matches!(error.kind(), Denied | Full | NoQuorum | TimedOut) =>
            {
                *alert_end = Some(self.clock.monotonic().saturating_add(PUBLISH_ALERT));
            }
            // Other errors concern only that event, or show in the connection's state.
            Some(_) => {}
        }
    }

    pub(crate) fn handlers_cannot_publish(&self) -> bool {
        self.publish_alert_end.lock().is_some_and(|end| self.clock.monotonic() < end)
    }

    /// Generates a UUIDv7.
    pub(crate) fn event_id(&self, now: Timestamp) -> EventId {
        let mut random = [0; 10];
        self.rng.lock().fill_bytes(&mut random);
        EventId::v7(now, random)
    }

    /// Starts measuring a publish or request. The `fallback` labels are used if the manifest does
    /// not name `subject`.
    pub(crate) fn start_send<'a>(
        &'a self,
        subject: &Subject,
        fallback: &'a Labels,
        span: Span,
    ) -> SendTimer<'a> {
        SendTimer {
            clock: &*self.clock,
            labels: self.destinations.get(subject).unwrap_or(fallback),
            span,
            start: self.clock.monotonic(),
            error: Some("cancelled"),
        }
    }

    /// Returns the trace context for a message sent in `span`. In order of preference, it comes
    /// from `explicit`, the propagator, or the trace that is `inherited` from a handler.
    pub(crate) fn outgoing_trace(
        &self,
        explicit: Option<TraceContext>,
        inherited: TraceContext,
        span: &Span,
    ) -> TraceContext {
        if let Some(explicit) = explicit {
            return explicit.sanitised();
        }
        let inherited = inherited.sanitised();
        let mut injected = self.propagate(|propagator| propagator.inject(span)).sanitised();
        if injected.traceparent.is_none() {
            return inherited;
        }
        injected.baggage = injected.baggage.or(inherited.baggage);
        injected
    }

    /// Runs a handler in `span`, records its duration, and converts a panic into an error.
    ///
    /// `handler` must not call the user's function until it is polled, so that the function's
    /// synchronous part also runs inside the span and its panics are caught.
    pub(crate) async fn process<T, E: HandlerFailure>(
        &self,
        span: Span,
        labels: &Labels,
        context: HandlerContext,
        handler: impl Future<Output = Result<T, E>> + Send,
    ) -> Result<T, E> {
        let received = context.trace.sanitised();
        self.propagate(|propagator| propagator.extract(&received, &span));
        let context = HandlerContext { trace: received, ..context };
        if let Some(parent) = context.trace.parent() {
            span.record("trace_id", format_args!("{:032x}", parent.trace_id()));
            span.record("span_id", format_args!("{:016x}", parent.span_id()));
        }
        let start = self.clock.monotonic();
        let handler = CONTEXT.scope(context, handler).instrument(span.clone());
        let (error, result) = match AssertUnwindSafe(handler).catch_unwind().await {
            Ok(result) => (result.as_ref().err().map(E::kind), result),
            Err(panic) => (Some("panic"), Err(E::from_panic(panic_message(&*panic)))),
        };
        let elapsed = self.clock.monotonic().saturating_sub(start);
        labels.histogram(PROCESS_DURATION, error).record(elapsed);
        record_error(&span, error);
        result
    }

    /// Calls the propagator. Returns the default value if there is none or if it panics.
    fn propagate<T: Default>(&self, call: impl FnOnce(&dyn Propagator) -> T) -> T {
        let Some(propagator) = &self.propagator else { return T::default() };
        catch_unwind(AssertUnwindSafe(|| call(&**propagator))).unwrap_or_else(|_| {
            tracing::error!("the propagator panicked; continuing without it");
            T::default()
        })
    }
}

/// Records the metrics of a publish or request when dropped.
pub(crate) struct SendTimer<'a> {
    clock: &'a dyn Clock,
    labels: &'a Labels,
    span: Span,
    start: Duration,
    error: Option<&'static str>,
}

impl SendTimer<'_> {
    /// Records the outcome. Without this call the operation counts as cancelled.
    pub(crate) fn finish(mut self, error: Option<&'static str>) {
        self.error = error;
    }
}

impl Drop for SendTimer<'_> {
    fn drop(&mut self) {
        let elapsed = self.clock.monotonic().saturating_sub(self.start);
        self.labels.counter(SENT, self.error).increment(1);
        self.labels.histogram(OPERATION_DURATION, self.error).record(elapsed);
        record_error(&self.span, self.error);
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("the handler panicked: {}", text.unwrap_or("no message"))
}
