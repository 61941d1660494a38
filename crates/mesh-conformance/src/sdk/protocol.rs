//! The JSON lines that the runner and a driver exchange, as specified in `docs/reference/conformance.md`.
//!
//! Each `body` is JSON text in a string, so that its bytes are preserved.

use mesh_manifest::SdkCapability;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) const VERSION: u32 = 1;
pub(crate) const MANIFEST_ENV_VAR: &str = "MESH_MANIFEST";

/// A line on the driver's stdin. The driver replies with [`Output::Ok`] or [`Output::Error`].
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case", rename_all_fields = "camelCase")]
pub(crate) enum Command {
    Connect,
    Publish { event: String, body: String, id: Option<String> },
    Subscribe { pattern: String, outcome: HandlerOutcome, key: Option<String> },
    SubscribeAll { patterns: Vec<String> },
    Serve { tool: String, failure: Option<Failure>, crash: Option<bool> },
    Call { module: String, tool: String, body: String, timeout_ms: u64 },
    Provide,
    ReadGrant { provision: String },
}

/// The result of every run of an event handler.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum HandlerOutcome {
    Succeed,
    Fail,
    Reject,
    Hang,
    Publish,
}

#[derive(Deserialize)]
pub(crate) struct Failure {
    pub(crate) code: String,
    pub(crate) message: String,
}

/// A line on the driver's stdout. A `null` field is equivalent to an absent one.
#[derive(Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(crate) enum Output {
    Hello { protocol: u32, sdk: String, capabilities: Vec<SdkCapability> },
    Ok(Reply),
    Error { kind: ErrorKind, message: String, code: Option<String> },
    Event(Event),
    Request { tool: String, body: String },
    Grant { provision: String, node: String, module: String, contributed: Value },
    Withdraw { provision: String, node: String, module: String },
}

/// The fields of [`Output::Ok`]. Each command uses only some of them.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Reply {
    pub(crate) node: Option<String>,
    pub(crate) module: Option<String>,
    pub(crate) body: Option<String>,
    pub(crate) credential: Option<Value>,
}

/// A run of the handler for `pattern`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) pattern: String,
    pub(crate) module: String,
    pub(crate) event: String,
    pub(crate) id: String,
    pub(crate) source: String,
    pub(crate) node: String,
    pub(crate) body: String,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ErrorKind {
    Denied,
    NoResponders,
    TimedOut,
    TooLarge,
    ToolFailure,
    Other,
}
