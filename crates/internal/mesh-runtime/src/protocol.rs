//! The parameters and results of each method, as specified in `docs/reference/runtime.md`.
//!
//! JSON that other modules have written is always passed as text in a string. That preserves its
//! bytes, and keeps its line breaks from ending a message.

use mesh_core::event::{EventId, TraceContext};
use mesh_sdk::HandlerContext;
use serde::{Deserialize, Serialize};

use crate::declaration::Declaration;
use crate::error::Failure;

pub(crate) const VERSION: u64 = 2;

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
    pub(crate) in_memory: Option<bool>,
}

#[derive(Deserialize)]
pub(crate) struct Manifest {
    pub(crate) service: Declaration,
}

#[derive(Deserialize)]
pub(crate) struct Publish {
    pub(crate) event: String,
    pub(crate) body: String,
    pub(crate) id: Option<String>,
    pub(crate) schema: Option<String>,
    pub(crate) context: Option<Context>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Request {
    pub(crate) tool: String,
    pub(crate) body: String,
    pub(crate) timeout_ms: Option<u32>,
    pub(crate) context: Option<Context>,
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
}

#[derive(Deserialize)]
pub(crate) struct Handle {
    pub(crate) handler: u64,
    pub(crate) tool: String,
}

/// The parameters of `close` and `test.settle`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Timeout {
    pub(crate) timeout_ms: Option<u32>,
}

/// What a handler's publishes and requests inherit. The client returns it with each of them.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Context {
    /// The ID of the JSON-RPC request that started the handler.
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
}

impl From<Context> for HandlerContext {
    /// Drops invalid values, as a receiver would (protocol §3).
    fn from(context: Context) -> Self {
        let mut trace = TraceContext::default();
        trace.traceparent = context.traceparent;
        trace.tracestate = context.tracestate;
        trace.baggage = context.baggage;
        let cause = context.causation_id.and_then(|id| EventId::new(id).ok());
        Self { cause, cause_name: None, trace }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Event<'a> {
    pub(crate) handler: u64,
    pub(crate) context: Context,
    pub(crate) body: &'a str,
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
}

/// The result of `event`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EventResult {
    pub(crate) outcome: String,
    #[serde(default)]
    pub(crate) message: String,
    pub(crate) delay_ms: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Call<'a> {
    pub(crate) handler: u64,
    pub(crate) context: Context,
    pub(crate) body: &'a str,
    pub(crate) caller: Option<String>,
    pub(crate) timeout_ms: Option<u128>,
}

/// The result of `call`, which has one of these fields.
#[derive(Deserialize)]
pub(crate) struct CallResult {
    pub(crate) body: Option<String>,
    pub(crate) failure: Option<Failure>,
}
