//! The parameters and results of each method, as specified in `docs/reference/runtime.md`.
//!
//! JSON that other modules have written is always passed as text, which preserves its bytes. A `body`
//! is either a string or [detached](crate::peer).

use std::borrow::Cow;
use std::collections::BTreeMap;

use mesh_core::event::{EventId, ExtraHeaders, TraceContext};
use mesh_sdk::{HandlerContext, ReceivedEvent};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::declaration::{Declaration, Schema};
use crate::error::{Error, Failure};

/// The version in which bodies can be detached.
pub(crate) const VERSION: u64 = 4;
/// The version for clients that use a JSON-RPC library. It differs only in that the runtime detaches
/// no body.
pub(crate) const PLAIN_VERSION: u64 = 3;

/// The parameters or the result of a message from the module, which can have a detached body.
pub(crate) trait WithBody: DeserializeOwned {
    fn attach(self, body: String) -> Self;
}

impl WithBody for Publish {
    fn attach(self, body: String) -> Self {
        Self { body: Some(body), ..self }
    }
}

impl WithBody for Outbox {
    fn attach(self, body: String) -> Self {
        Self { publish: self.publish.attach(body), ..self }
    }
}

impl WithBody for Request {
    fn attach(self, body: String) -> Self {
        Self { body: Some(body), ..self }
    }
}

impl WithBody for CallResult {
    fn attach(self, body: String) -> Self {
        Self { body: Some(body), ..self }
    }
}

impl WithBody for EventResult {
    fn attach(self, _: String) -> Self {
        self
    }
}

/// The one parameter of `initialize` that every version of the protocol has.
#[derive(Deserialize)]
pub(crate) struct Version {
    pub(crate) protocol: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Initialize {
    pub(crate) manifest: Option<String>,
    pub(crate) service: Option<Declaration>,
    pub(crate) process_id: Option<u32>,
    pub(crate) wait: Option<bool>,
    pub(crate) concurrency: Option<usize>,
    pub(crate) publish_timeout_ms: Option<u32>,
    pub(crate) grace_ms: Option<u32>,
    pub(crate) endpoints: Option<String>,
    pub(crate) postgres: Option<String>,
    pub(crate) in_memory: Option<bool>,
}

#[derive(Deserialize)]
pub(crate) struct Manifest {
    pub(crate) service: Declaration,
    pub(crate) schemas: Option<Vec<Schema>>,
}

#[derive(Deserialize)]
pub(crate) struct Publish {
    pub(crate) event: String,
    pub(crate) body: Option<String>,
    pub(crate) id: Option<String>,
    pub(crate) schema: Option<String>,
    pub(crate) headers: Option<Headers>,
    pub(crate) context: Option<Context>,
    pub(crate) span: Option<Span>,
}

/// The parameters of `outbox.publish`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Outbox {
    #[serde(flatten)]
    pub(crate) publish: Publish,
    pub(crate) key: String,
    pub(crate) at_ms: Option<u64>,
    pub(crate) delay_ms: Option<u64>,
}

/// The parameters of `outbox.cancel`.
#[derive(Deserialize)]
pub(crate) struct Cancel {
    pub(crate) event: String,
    pub(crate) id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Request {
    pub(crate) tool: String,
    pub(crate) body: Option<String>,
    pub(crate) timeout_ms: Option<u32>,
    pub(crate) headers: Option<Headers>,
    pub(crate) context: Option<Context>,
    pub(crate) span: Option<Span>,
}

#[derive(Deserialize)]
pub(crate) struct Subscribe {
    pub(crate) subscriptions: Vec<Subscription>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Subscription {
    pub(crate) handler: u64,
    pub(crate) pattern: String,
    pub(crate) ordered_by: Option<String>,
    /// The JSON Schema of the handler's payload, as text.
    pub(crate) schema: Option<String>,
    pub(crate) batch: Option<BatchLimits>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BatchLimits {
    /// Any value, so that a wrong one gets the message that names the limits.
    pub(crate) size: serde_json::Value,
    pub(crate) wait_ms: u64,
}

#[derive(Deserialize)]
pub(crate) struct Handle {
    pub(crate) handler: u64,
    pub(crate) tool: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Settle {
    pub(crate) advance_ms: Option<u64>,
    pub(crate) timeout_ms: Option<u32>,
}

/// The parameters of `close`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Timeout {
    pub(crate) timeout_ms: Option<u32>,
}

/// The extra headers of an event or a call, as plain text.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Headers(BTreeMap<String, String>);

impl From<&ExtraHeaders> for Headers {
    fn from(extra: &ExtraHeaders) -> Self {
        let text = |name| extra.text(name).map(Cow::into_owned).unwrap_or_default();
        Self(extra.iter().map(|(name, _)| (name.to_ascii_lowercase(), text(name))).collect())
    }
}

impl TryFrom<Headers> for ExtraHeaders {
    type Error = Error;

    fn try_from(Headers(headers): Headers) -> Result<Self, Error> {
        let mut extra = Self::default();
        for (name, value) in headers {
            if extra.text(&name).is_some() {
                return Err(Error::invalid(format!("header {name:?}: given twice, ignoring case")));
            }
            let inserted = extra.insert(&name.to_ascii_lowercase(), &value);
            inserted.map_err(|error| Error::invalid(format!("header {name:?}: {error}")))?;
        }
        Ok(extra)
    }
}

/// What the client's tracer propagates. It may have come from the network, so it can be invalid.
pub(crate) type Span = BTreeMap<String, String>;

/// What a handler's publishes and requests inherit. The client returns it with each of them, with
/// the caller's changes. An unknown field would be the caller's, and could not be sent.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Context {
    /// Identifies the run of the handler or, in a batch, that of one event.
    pub(crate) run: Option<u64>,
    causation_id: Option<String>,
    traceparent: Option<String>,
    tracestate: Option<String>,
    baggage: Option<String>,
}

impl Context {
    pub(crate) fn new(run: u64, HandlerContext { cause, trace, .. }: HandlerContext) -> Self {
        let TraceContext { traceparent, tracestate, baggage, .. } = trace;
        let causation_id = cause.map(|id| id.to_string());
        Self { run: Some(run), causation_id, traceparent, tracestate, baggage }
    }

    /// Checks the context, and replaces its trace with the valid parts of `span`.
    pub(crate) fn in_span(self, span: Option<&Span>) -> Result<HandlerContext, Error> {
        let cause = self.causation_id.map(EventId::new).transpose();
        let cause = cause.map_err(|error| Error::invalid(format!("causationId: {error}")))?;
        let mut trace = TraceContext::default();
        trace.traceparent = self.traceparent;
        trace.tracestate = self.tracestate;
        trace.baggage = self.baggage;
        trace.check().map_err(Error::invalid)?;

        let span = span.into_iter().flatten().map(|(name, value)| (name.as_str(), value.as_str()));
        let span = TraceContext::read(span).sanitised();
        trace.traceparent = span.traceparent.or(trace.traceparent);
        trace.tracestate = span.tracestate.or(trace.tracestate);
        trace.baggage = span.baggage.or(trace.baggage);
        Ok(HandlerContext { cause, cause_name: None, trace })
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event<'a> {
    pub(crate) handler: u64,
    /// Only in a batch. Otherwise the peer adds it, and may detach it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) body: Option<&'a str>,
    pub(crate) context: Context,
    pub(crate) headers: Headers,
    pub(crate) module: &'a str,
    pub(crate) name: &'a str,
    pub(crate) id: &'a str,
    pub(crate) source: &'a str,
    pub(crate) node: &'a str,
    pub(crate) time: String,
    pub(crate) causation_id: Option<&'a str>,
    pub(crate) schema: Option<&'a str>,
    pub(crate) attempt: u32,
    pub(crate) replayed: bool,
    pub(crate) interrupted: bool,
    pub(crate) sender_verified: bool,
    pub(crate) inbox_ticket: Option<String>,
}

impl<'a> Event<'a> {
    pub(crate) fn new(
        handler: u64,
        run: u64,
        received: &'a ReceivedEvent,
        inbox_ticket: Option<String>,
    ) -> Self {
        let event = &received.event;
        Self {
            handler,
            body: None,
            context: Context::new(run, received.context.clone()),
            headers: event.extra().into(),
            module: received.module.as_str(),
            name: received.name.as_str(),
            id: event.id().as_str(),
            source: event.source(),
            node: event.node(),
            time: event.time().to_string(),
            causation_id: event.causation().map(EventId::as_str),
            schema: event.schema(),
            attempt: received.attempt,
            replayed: received.replayed,
            interrupted: received.interrupted,
            sender_verified: received.sender_verified,
            inbox_ticket,
        }
    }
}

#[derive(Serialize)]
pub(crate) struct Batch<'a> {
    pub(crate) handler: u64,
    pub(crate) events: Vec<Event<'a>>,
}

/// The result of a handler.
pub(crate) trait RunResult: WithBody + Send {
    /// Returns whether the handler has succeeded without noticing any cancellation.
    fn is_unaffected_success(&self) -> bool;
}

/// The result of `event` and `batch`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EventResult {
    pub(crate) outcome: String,
    #[serde(default)]
    pub(crate) message: String,
    pub(crate) delay_ms: Option<u64>,
    unaffected: Option<bool>,
}

impl RunResult for EventResult {
    fn is_unaffected_success(&self) -> bool {
        self.outcome == "succeeded" && self.unaffected == Some(true)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Call {
    pub(crate) handler: u64,
    pub(crate) context: Context,
    pub(crate) headers: Headers,
    pub(crate) caller: Option<String>,
    pub(crate) timeout_ms: Option<u128>,
}

/// The result of `call`, which has a body or a failure.
#[derive(Deserialize)]
pub(crate) struct CallResult {
    pub(crate) body: Option<String>,
    pub(crate) failure: Option<Failure>,
    unaffected: Option<bool>,
}

impl RunResult for CallResult {
    fn is_unaffected_success(&self) -> bool {
        self.failure.is_none() && self.unaffected == Some(true)
    }
}

pub(crate) fn parse_body(body: Option<String>) -> Result<Box<RawValue>, Error> {
    let body = body.ok_or_else(|| Error::invalid_params("missing field `body`"))?;
    RawValue::from_string(body).map_err(|error| Error::invalid(format!("invalid body: {error}")))
}

pub(crate) fn parse_id(id: String) -> Result<EventId, Error> {
    EventId::new(id).map_err(|error| Error::invalid(format!("invalid event ID: {error}")))
}
