//! Serving tools.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use mesh_core::event::{self, EventId, ExtraHeaders, TraceContext};
use mesh_core::identity::Principal;
use mesh_core::json::JsonText;
use mesh_core::log_limit::LogLimit;
use mesh_core::message::{HeaderValue, Headers, names};
use mesh_core::name::ToolName;
use mesh_core::port::{
    Call, Capability, Clock, ErrorKind, Incoming, Operation, Reason, ReceiveError, ServeOptions,
    TransportError,
};
use mesh_core::provision::is_reserved_tool;
use mesh_core::subject::{Filter, Subject};
use mesh_core::text::Printable;
use mesh_core::tool::{ToolFailure, codes};
use mesh_core::topology::MeshSubject;
use mesh_transport_util::flood_limit;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::Instrument as _;
use tracing::field::Empty;

use crate::broker::Broker;
use crate::error::HandleError;
use crate::observe::{self, Gauge, HandlerContext, Labels, Observer, operation_span, record_error};
use crate::ready::ToolSignal;
use crate::scope::{Has, Tools};
use crate::settings::ErrorText;
use crate::timeout::{DEFAULT_TIMEOUT, with_timeout};
use crate::worker::{Outcome, Slot, Source, Status, SubscriptionState, Worker};

/// A call passed to a tool's handler.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ToolCall {
    /// The input.
    pub input: JsonText,
    /// The caller, if the broker authenticates it. This is never taken from the message itself.
    pub caller: Option<Principal>,
    /// The remainder of the caller's timeout, if it sent one. Never zero, because an expired call
    /// does not reach the handler.
    pub timeout: Option<Duration>,
    /// The headers that the caller has added. They are its own, unverified claims.
    pub extra: ExtraHeaders,
    /// What the messages that this handler sends inherit.
    pub context: HandlerContext,
}

impl ToolCall {
    /// Deserializes the input.
    ///
    /// # Errors
    /// Returns a [`ToolFailure`] with the code [`codes::BAD_REQUEST`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, ToolFailure> {
        crate::decode::decode(&self.input, "input")
            .map_err(|error| ToolFailure::new(codes::BAD_REQUEST, error))
    }
}

pub(crate) type ToolHandler =
    Box<dyn Fn(ToolCall) -> BoxFuture<'static, Result<JsonText, ToolFailure>> + Send + Sync>;

/// The tools that a `Broker` serves. A tool's status is `None` while it is starting.
pub(crate) type ServedTools = Mutex<BTreeMap<ToolName, Option<Arc<Status>>>>;

impl<S: Has<Tools>> Broker<S> {
    /// Serves a tool of this module. Calls are shared among all processes that serve it.
    ///
    /// The handler's output is the reply. A [`ToolFailure`], a panic, or output that is too large or
    /// not JSON is sent as a failure. The handler must validate its input: the manifest's `input`,
    /// `output` and `timeout` are not enforced.
    ///
    /// The codes [`codes::FAILED`] and [`codes::PANICKED`] mark an unexpected failure. Its text may
    /// contain a secret, so it is logged with a reference, and the caller gets only that.
    ///
    /// A call without a valid reply address is dropped. A call that expires before a handler is free
    /// gets a timeout failure and is counted in
    /// [`Health::expired_calls`](crate::Health::expired_calls).
    /// A reply that the broker refuses is logged and counted in
    /// [`Health::failed_replies`](crate::Health::failed_replies).
    ///
    /// The tool is served until the broker is closed or its last clone is dropped. If its permission
    /// is revoked, the SDK keeps trying to serve it, and [`health`](Self::health) reports the loss.
    ///
    /// ```
    /// # async fn run(broker: mesh_sdk::Broker) -> Result<(), Box<dyn std::error::Error>> {
    /// broker.handle("count", async |call| {
    ///     let article: String = call.decode()?;
    ///     Ok(if article == "lamp" { 3 } else { 0 })
    /// }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns a transport error of kind `Denied` if the manifest has no such tool, or
    /// [`HandleError::AlreadyServed`] if the tool already has a handler.
    pub async fn handle<N, F, W, O>(&self, tool: N, handler: F) -> Result<(), HandleError>
    where
        N: TryInto<ToolName>,
        HandleError: From<N::Error>,
        F: Fn(ToolCall) -> W + Send + Sync + 'static,
        W: Future<Output = Result<O, ToolFailure>> + Send + 'static,
        O: Serialize + Send + Sync,
    {
        let handler: ToolHandler = Box::new(move |call| {
            let output = handler(call);
            Box::pin(async move {
                JsonText::from_value(&output.await?)
                    .map_err(|error| ToolFailure::new(codes::FAILED, format!("output: {error}")))
            })
        });
        self.serve_all([(tool.try_into()?, handler)]).await
    }

    /// Serves either all of these tools or none.
    pub(crate) async fn serve_all<const N: usize>(
        &self,
        tools: [(ToolName, ToolHandler); N],
    ) -> Result<(), HandleError> {
        let module = &self.scope::<Tools>().instance.module;
        let mut started = Vec::with_capacity(N);
        for (tool, handler) in tools {
            let reservation = Reservation::new(&self.0.tools, tool.clone())?;
            let subject = MeshSubject::Tool { module: module.clone(), tool }.to_subject()?;
            let span = operation_span!(
                "serve",
                kind: "internal",
                self.0.observer,
                messaging.destination.name = %subject,
            );
            let worker = self.start_server(subject, handler).instrument(span.clone()).await;
            record_error(&span, worker.as_ref().err().map(|error| error.kind().as_str()));
            started.push((reservation, worker?));
        }
        for (reservation, worker) in started {
            reservation.commit(self.0.add_worker(worker, Operation::Serve)?)?;
        }
        self.0.signal_if_ready();
        Ok(())
    }

    async fn start_server(
        &self,
        subject: Subject,
        handler: ToolHandler,
    ) -> Result<Worker, TransportError> {
        let connection = &self.0.connection;
        let capabilities = connection.transport().capabilities();
        let labels = self.0.observer.labels.destination(&subject);
        let tool = subject.tokens().last().unwrap_or_default();
        let signal = self.0.ready_signal.lock().as_ref().and_then(|it| it.tool_signal(tool));
        // A provider replies only to the controller, and hides the text of a panic itself.
        let error_text = if is_reserved_tool(tool) {
            ErrorText::SentToCaller
        } else {
            self.0.settings.tool_errors
        };
        let server = Arc::new(Server {
            error_text,
            signal: signal.map(Mutex::new),
            subject,
            handler,
            clock: Arc::clone(connection.clock()),
            max_payload: capabilities.limits().max_payload,
            scoped_replies: capabilities.has(Capability::ScopedReplies),
            observer: Arc::clone(&self.0.observer),
            in_flight: Gauge::new(observe::CALLS_IN_FLIGHT, &labels),
            receive_labels: labels.operation("handle", "receive"),
            process_labels: labels.operation("process", "process"),
            labels: labels.clone(),
            log_limit: flood_limit(),
        });
        let requests = Arc::clone(&self.scope::<Tools>().client.requests);
        let shared = Arc::clone(&server);
        let source = Source {
            name: server.subject.to_string(),
            labels,
            observer: Arc::clone(&server.observer),
            operation: Operation::Serve,
            clock: Arc::clone(connection.clock()),
            timeout: ServeOptions::default().timeout,
            open: Box::new(move || {
                let requests = Arc::clone(&requests);
                let server = Arc::clone(&shared);
                async move {
                    let filter = Filter::from(server.subject.clone());
                    let calls = requests.serve(filter, ServeOptions::default()).await?;
                    Ok(Incoming::new(calls.filter(move |item| ready(server.admit(item)))))
                }
                .boxed()
            }),
            capacity: (),
        };
        let serve = move |call: Call, slot| {
            let arrived = call.received_at().unwrap_or_else(|| server.clock.monotonic());
            Arc::clone(&server).serve(call, arrived, slot)
        };
        Worker::start(source, self.0.settings.concurrency, serve).await
    }
}

/// Handles the calls of one tool.
struct Server {
    signal: Option<Mutex<ToolSignal>>,
    subject: Subject,
    handler: ToolHandler,
    error_text: ErrorText,
    clock: Arc<dyn Clock>,
    max_payload: usize,
    scoped_replies: bool,
    observer: Arc<Observer>,
    in_flight: Gauge,
    labels: Labels,
    receive_labels: Labels,
    process_labels: Labels,
    /// For the warnings that a caller can cause.
    log_limit: LogLimit,
}

impl Server {
    /// Returns whether to pass `item` on to the worker. Reports of failed replies and unauthorised
    /// calls are logged and dropped. An unauthorised call gets no reply (protocol §4).
    fn admit(&self, item: &Result<Call, ReceiveError>) -> bool {
        let is_scoped = self.scoped_replies || item.as_ref().is_ok_and(Call::has_scoped_reply);
        match item {
            Err(ReceiveError::ReplyFailed { error, .. }) => self.report_failed_reply(error),
            Ok(call) if !is_authorized(&self.subject, call.caller(), is_scoped) => {
                let tool = &self.subject;
                let caller = call.caller();
                if self.log_limit.admit(self.clock.monotonic()) {
                    tracing::warn!(%tool, ?caller, "dropped a call that only the controller may make");
                }
            }
            _ => return true,
        }
        false
    }

    async fn serve(self: Arc<Self>, call: Call, arrived: Duration, _slot: Slot) -> Outcome {
        let _in_flight = self.in_flight.enter();
        self.receive_labels.increment(observe::CONSUMED);
        // An oversized reply could not be sent, and the caller would wait for its whole timeout.
        let max = self.max_payload;
        let result = self.run(&call, arrived).await.and_then(|output| {
            let size = output.as_bytes().len();
            if size > max {
                let message = format!("output: {size} bytes exceed the limit of {max}");
                return Err(ToolFailure::new(codes::FAILED, message));
            }
            Ok(output)
        });
        if let Some(signal) = &self.signal {
            signal.lock().record(result.as_ref().err());
        }
        let mut headers = Headers::default();
        let payload = match result {
            Ok(output) => {
                headers.set(names::CONTENT_TYPE, HeaderValue::json());
                output.into_bytes()
            }
            Err(failure) => match failure.encode(&mut headers) {
                payload if payload.len() <= max => payload,
                payload => {
                    let (start, size) = (Reason::new(&failure.message), payload.len());
                    let message = format!("{} (shortened from {size} bytes)", start.as_str());
                    ToolFailure::new(failure.code, message).encode(&mut headers)
                }
            },
        };
        let reply = call.reply(headers, payload);
        if let Err(error) =
            with_timeout(&*self.clock, DEFAULT_TIMEOUT, Operation::Reply, reply).await
        {
            self.report_failed_reply(&error);
        }
        Outcome::Finished
    }

    async fn run(&self, call: &Call, arrived: Duration) -> Result<JsonText, ToolFailure> {
        let headers = call.message().headers();
        let timeout = headers.value(names::TIMEOUT_MS.as_str()).and_then(|ms| ms.parse().ok());
        let timeout = timeout.map(|ms| self.remaining(Duration::from_millis(ms), arrived));
        let timeout = timeout.transpose()?;
        let input = JsonText::new(call.message().payload().clone())
            .map_err(|error| ToolFailure::new(codes::BAD_REQUEST, format!("input: {error}")))?;
        let cause = headers.value(event::CAUSATION_ID).and_then(|value| EventId::new(value).ok());
        let trace = TraceContext::read(headers.iter());
        let context = HandlerContext { cause, cause_name: None, trace };
        let span = operation_span!(
            "handle",
            parent: None,
            kind: "server",
            self.observer,
            otel.name = format_args!("handle {}", self.subject),
            messaging.operation.type = "process",
            messaging.destination.name = %self.subject,
            messaging.message.body.size = input.as_bytes().len(),
            trace_id = Empty,
            span_id = Empty,
        );
        let caller = call.caller().cloned();
        let extra = ExtraHeaders::read(headers.iter());
        let call = async move {
            let call =
                ToolCall { input, caller, timeout, extra, context: HandlerContext::current() };
            self.observer.wrap_handler((self.handler)(call)).await
        };
        let result = self.observer.process(span, &self.process_labels, context, call).await;
        result.map_err(|failure| self.for_caller(failure))
    }

    /// Replaces the text of an unexpected failure with a reference to it in the log.
    fn for_caller(&self, failure: ToolFailure) -> ToolFailure {
        let is_unexpected = [codes::FAILED, codes::PANICKED].contains(&failure.code.as_str());
        if !is_unexpected || self.error_text == ErrorText::SentToCaller {
            return failure;
        }
        let reference = self.observer.event_id(self.clock.now());
        tracing::error!(tool = %self.subject, %reference, error = %Printable(&failure.message),
            "handler failed");
        let message = format!("an unexpected error; search the tool's log for {reference}");
        ToolFailure::new(failure.code, message)
    }

    /// Returns the remainder of the caller's timeout, or a failure if it has expired.
    fn remaining(&self, timeout: Duration, arrived: Duration) -> Result<Duration, ToolFailure> {
        let waited = self.clock.monotonic().saturating_sub(arrived);
        if waited < timeout {
            return Ok(timeout.saturating_sub(waited));
        }
        self.observer.expired_calls.fetch_add(1, Ordering::Relaxed);
        self.labels.increment(observe::EXPIRED_CALLS);
        tracing::debug!(tool = %self.subject, ?timeout, ?waited, "call expired");
        let message = format!("the timeout of {timeout:?} expired before a handler was free");
        Err(ToolFailure::new(codes::TIMED_OUT, message))
    }

    fn report_failed_reply(&self, error: &TransportError) {
        self.observer.failed_replies.fetch_add(1, Ordering::Relaxed);
        self.labels.increment(observe::FAILED_REPLIES);
        if self.log_limit.admit(self.clock.monotonic()) {
            tracing::warn!(tool = %self.subject, %error, "a reply did not reach its caller");
        }
    }
}

/// Returns whether `caller` may call `tool`. Only the controller may call the provisioning tools.
/// If the broker does not authenticate callers, the call is allowed only if the transport has
/// checked its reply address (`scoped_replies`), which then proves the caller's identity.
pub(crate) fn is_authorized(
    tool: &Subject,
    caller: Option<&Principal>,
    scoped_replies: bool,
) -> bool {
    !tool.tokens().last().is_some_and(is_reserved_tool)
        || caller.map_or(scoped_replies, |caller| matches!(caller, Principal::Controller { .. }))
}

/// Reserves a tool's name while its server starts. Dropping it releases the name.
pub(crate) struct Reservation<'a> {
    tools: &'a ServedTools,
    tool: Option<ToolName>,
}

impl<'a> Reservation<'a> {
    pub(crate) fn new(tools: &'a ServedTools, tool: ToolName) -> Result<Self, HandleError> {
        let mut served = tools.lock();
        match served.get(&tool).map(|status| status.as_deref().map(Status::state)) {
            None => {
                served.insert(tool.clone(), None);
                Ok(Self { tools, tool: Some(tool) })
            }
            Some(Some(SubscriptionState::Closed(error))) => Err(error.into()),
            Some(_) => Err(HandleError::AlreadyServed { tool }),
        }
    }

    /// Registers the reserved tool as served. Fails if the `Broker` has been closed since the name
    /// was reserved, because closing removes all reservations.
    pub(crate) fn commit(mut self, status: Arc<Status>) -> Result<(), TransportError> {
        let mut served = self.tools.lock();
        let entry = self.tool.take().and_then(|tool| served.get_mut(&tool));
        let entry =
            entry.ok_or_else(|| TransportError::new(ErrorKind::Closed, Operation::Serve))?;
        *entry = Some(status);
        Ok(())
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if let Some(tool) = self.tool.take() {
            self.tools.lock().remove(&tool);
        }
    }
}
