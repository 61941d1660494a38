use std::time::Duration;

use mesh_core::event::{ExtraHeaders, TraceContext};
use mesh_core::identity::Responder;
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderValue, Message, names};
use mesh_core::name::{ModuleName, NameError, ToolName};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::subject::Subject;
use mesh_core::tool::{ToolFailure, ToolRef, codes};
use mesh_core::topology::MeshSubject;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::Instrument as _;

use crate::broker::Broker;
use crate::error::RequestError;
use crate::observe::{HandlerContext, operation_span};
use crate::publish::with_headers;
use crate::scope::{Has, RequestOnly};
use crate::timeout::with_timeout;

/// The target and options of a tool call.
///
/// [`Broker::request`] also accepts a name such as `"mail.send"` or `("mail", "send")`, which uses
/// the default options.
#[derive(Debug, Clone)]
pub struct ToolRequest {
    tool: ToolRef,
    timeout: Duration,
    extra: ExtraHeaders,
    trace: Option<TraceContext>,
    context: Option<HandlerContext>,
}

impl ToolRequest {
    /// Creates a request for `tool` of `module`.
    #[must_use]
    pub fn new(module: ModuleName, tool: ToolName) -> Self {
        let tool = ToolRef { module, tool };
        let extra = ExtraHeaders::default();
        Self { tool, timeout: Duration::from_secs(30), extra, trace: None, context: None }
    }

    /// Sets how long to wait for the reply. Default: 30 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets additional `x-` headers, which the handler reads from
    /// [`ToolCall::extra`](crate::ToolCall::extra).
    #[must_use]
    pub fn extra_headers(mut self, headers: ExtraHeaders) -> Self {
        self.extra = headers;
        self
    }

    /// Sends the request as a child of `trace`. Inside a handler, the default is the trace of the
    /// message being handled. An invalid trace fails the request, so call
    /// [`sanitised`](TraceContext::sanitised) on one that comes from the network.
    #[must_use]
    pub fn trace_context(mut self, trace: TraceContext) -> Self {
        self.trace = Some(trace);
        self
    }

    /// Sends the request on behalf of a handler that runs on another task. See [`HandlerContext`] for
    /// an example.
    #[must_use]
    pub fn context(mut self, context: HandlerContext) -> Self {
        self.context = Some(context);
        self
    }
}

impl TryFrom<(&str, &str)> for ToolRequest {
    type Error = NameError;
    fn try_from((module, tool): (&str, &str)) -> Result<Self, NameError> {
        Ok(Self::new(ModuleName::new(module)?, ToolName::new(tool)?))
    }
}

impl TryFrom<&str> for ToolRequest {
    type Error = NameError;
    fn try_from(name: &str) -> Result<Self, NameError> {
        name.split_once('.').unwrap_or(("", name)).try_into()
    }
}

impl<S: Has<RequestOnly>> Broker<S> {
    /// Calls a tool and waits for its reply.
    ///
    /// The timeout comes from the [`ToolRequest`]. The `timeout` in the tool's manifest is not
    /// used.
    ///
    /// ```
    /// # async fn run(broker: mesh_sdk::Broker) -> Result<(), Box<dyn std::error::Error>> {
    /// let lamps: u32 = broker.request("stock.count", "lamp").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns a [`RequestError`] as soon as the failure is known. A denied call or a missing
    /// responder does not wait for the timeout.
    pub async fn request<Q, I, O>(&self, tool: Q, input: &I) -> Result<O, RequestError>
    where
        Q: TryInto<ToolRequest>,
        RequestError: From<Q::Error>,
        I: Serialize + ?Sized + Sync,
        O: DeserializeOwned,
    {
        let input = JsonText::from_value(input).map_err(RequestError::Input)?;
        let output = self.request_json(tool.try_into()?, input).await?;
        output.decode().map_err(RequestError::OutputType)
    }

    /// Like [`request`](Self::request), but takes and returns raw JSON.
    pub(crate) async fn request_json(
        &self,
        ToolRequest { tool, timeout, extra, trace, context }: ToolRequest,
        input: JsonText,
    ) -> Result<JsonText, RequestError> {
        let subject =
            MeshSubject::Tool { module: tool.module.clone(), tool: tool.tool }.to_subject()?;
        let millis = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let message = Message::new(subject.clone(), input.into_bytes())
            .with_header(names::CONTENT_TYPE, HeaderValue::json())
            .with_header(names::TIMEOUT_MS, HeaderValue::from(millis));
        let extra = extra.iter().map(|(name, value)| (name.to_owned(), value));
        let mut message = with_headers(message, extra)?;
        let context = context.unwrap_or_else(HandlerContext::current);
        trace.as_ref().unwrap_or(&context.trace).check()?;
        if let Some(cause) = context.cause {
            message =
                message.with_header(names::CAUSATION_ID, HeaderValue::new(cause.to_string())?);
        }
        let observer = &self.0.observer;
        let span = operation_span!(
            "request",
            kind: "client",
            observer,
            otel.name = format_args!("request {subject}"),
            messaging.operation.type = "send",
            messaging.destination.name = %subject,
            messaging.message.body.size = message.payload().len(),
        );
        let timer = observer.start_send(&subject, &observer.other_tools, span.clone());
        let trace = observer.outgoing_trace(trace, context.trace, &span);
        let message = with_headers(message, trace.headers())?;
        let reply = self.send_request(Responder::Module(tool.module), subject, message, timeout);
        let reply = reply.instrument(span).await;
        timer.finish(reply.as_ref().err().map(RequestError::kind));
        reply
    }

    async fn send_request(
        &self,
        responder: Responder,
        subject: Subject,
        message: Message,
        timeout: Duration,
    ) -> Result<JsonText, RequestError> {
        let request = self.scope::<RequestOnly>().requests.request(responder, message, timeout);
        let clock = self.0.connection.clock();
        let reply = with_timeout(&**clock, timeout, Operation::Request, request).await?;
        match ToolFailure::decode(reply.headers(), reply.payload()) {
            None => {}
            Some(failure) if failure.code == codes::TIMED_OUT => {
                let error = TransportError::new(ErrorKind::TimedOut, Operation::Request);
                return Err(RequestError::TimedOut(
                    error.with_subject(subject).with_detail(failure.message),
                ));
            }
            Some(failure) => return Err(RequestError::Tool(failure)),
        }
        JsonText::new(reply.payload().clone()).map_err(RequestError::Output)
    }
}
