//! The commands of the admin API, and the JSON of their requests and replies.

use std::collections::BTreeMap;

use mesh_core::guard::Mode;
use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, ErrorBody, MxPath};
use mesh_core::text::error_chain;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::edge::EdgeStatus;
use crate::lease::FederationCounts;
use crate::{Call, RemoteError, Reply};

/// A command of the admin API.
#[derive(Debug, Clone, Copy)]
pub(super) enum Command {
    Guards,
    Leases,
    Sessions,
    Evict,
    Call,
    Emit,
    Watch,
    Renew,
    Unwatch,
}

impl Command {
    #[expect(clippy::expect_used, reason = "the names are valid literals")]
    pub(super) fn path(self) -> MxPath<'static> {
        let name = match self {
            Self::Guards => "guards",
            Self::Leases => "leases",
            Self::Sessions => "sessions",
            Self::Evict => "evict",
            Self::Call => "call",
            Self::Emit => "emit",
            Self::Watch => "watch",
            Self::Renew => "renew",
            Self::Unwatch => "unwatch",
        };
        MxPath::new(format!("_operator.accepts.{name}")).expect("a valid path")
    }
}

/// The counters and subscriptions of a gateway.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GatewayStatus {
    /// The gateway's realm.
    pub realm: String,
    /// Whether all subscriptions are active, and there is no `replica_conflict`.
    pub healthy: bool,
    /// Whether another gateway of the realm does not share this one's state.
    #[serde(default)]
    pub replica_conflict: bool,
    /// The number of messages that the guards checked.
    pub checked: u64,
    /// The number of messages that were not valid envelopes.
    pub undecodable: u64,
    /// The guards, in evaluation order.
    pub guards: Vec<GuardStatus>,
    /// Gateway counters by name.
    pub counters: BTreeMap<String, u64>,
    /// Lease counters by name.
    pub leases: BTreeMap<String, u64>,
    /// The subscriptions on the backbone and on the local bus.
    pub subscriptions: Vec<SubscriptionStatus>,
    /// Requests that wait for a component's reply.
    pub pending: usize,
    /// Pending requests, and requests whose reply is being sent.
    pub in_flight: usize,
    /// Messages that wait for an asynchronous guard.
    pub waiting: usize,
}

/// The counters of one guard.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GuardStatus {
    /// The guard's name.
    pub guard: String,
    /// The stage in which the guard runs.
    pub stage: String,
    /// `enforce` or `shadow`.
    pub mode: String,
    /// Accepted messages.
    pub passed: u64,
    /// Rejected messages.
    pub refused: u64,
    /// Messages that passed only because the guard is in shadow mode.
    pub shadow_refused: u64,
    /// Counters that are specific to the guard.
    pub counters: BTreeMap<String, u64>,
}

/// The state of one subscription of a gateway.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SubscriptionStatus {
    /// The subscribed topic or filter.
    pub topic: String,
    /// `backbone`, `also_listen` or `local`.
    pub side: String,
    /// The kind of broker, such as `nats` or `rabbitmq`.
    pub system: String,
    /// Whether the subscription is active.
    pub active: bool,
    /// Received messages.
    pub received: u64,
    /// Messages that are known to be lost.
    pub lost: u64,
    /// The number of disconnections.
    pub interrupted: u64,
    /// How often the subscription ended unexpectedly or could not be restored.
    pub ended: u64,
    /// The cause of the last end or of the current disconnection.
    pub last_error: Option<String>,
}

impl GatewayStatus {
    pub(super) fn new(status: &EdgeStatus, leases: &FederationCounts) -> Self {
        let owned = |(name, value): (&str, u64)| (name.to_owned(), value);
        let guards = status.guards.guards.iter().map(|guard| GuardStatus {
            guard: guard.guard.to_owned(),
            stage: format!("{:?}", guard.stage).to_lowercase(),
            mode: if guard.mode == Mode::Shadow { "shadow" } else { "enforce" }.to_owned(),
            passed: guard.passed,
            refused: guard.refused,
            shadow_refused: guard.shadow_refused,
            counters: guard.metrics.iter().copied().map(owned).collect(),
        });
        let subscriptions = status.subscriptions.iter().map(|status| SubscriptionStatus {
            topic: status.filter.to_string(),
            side: status.side.as_str().to_owned(),
            system: status.system.to_owned(),
            active: status.active,
            received: status.received,
            lost: status.lost,
            interrupted: status.interrupted,
            ended: status.ended,
            last_error: status.last_error.as_ref().map(ToString::to_string),
        });
        Self {
            realm: status.realm.as_str().to_owned(),
            healthy: status.is_healthy(),
            replica_conflict: status.replica_conflict,
            checked: status.guards.checked,
            undecodable: status.guards.undecodable,
            guards: guards.collect(),
            counters: status.counters.iter().map(owned).collect(),
            leases: leases.iter().map(owned).collect(),
            subscriptions: subscriptions.collect(),
            pending: status.pending,
            in_flight: status.in_flight,
            waiting: status.waiting,
        }
    }
}

/// One page of a listing.
#[derive(Debug, Deserialize)]
#[non_exhaustive]
pub struct Page<T> {
    /// The entries of this page.
    #[serde(alias = "leases", alias = "sessions")]
    pub entries: Vec<T>,
    /// The offset of the next page, or `None` after the last page.
    pub next: Option<u32>,
    /// The number of entries on all pages.
    pub total: usize,
}

/// A lease that another realm holds on this realm's events.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all(deserialize = "camelCase"))]
#[non_exhaustive]
pub struct LeaseInfo {
    /// The lease ID.
    pub id: String,
    /// The path of the leased events.
    pub source_path: String,
    /// The realm that receives the events.
    pub sink_realm: String,
    /// The path that receives the events.
    pub sink_path: String,
    /// The envelope profile of forwarded events.
    pub profile: String,
    /// The expiry time in Unix milliseconds.
    pub expires_at_ms: i64,
    /// The gateway that forwards the events.
    pub forwarder: String,
}

/// An entry of the session directory.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all(deserialize = "camelCase"))]
#[non_exhaustive]
pub struct SessionInfo {
    /// The principal of the session.
    pub principal_key: String,
    /// The realm in which the principal is present.
    pub tab_realm: String,
    /// The envelope profile of that realm.
    pub profile: String,
    /// The expiry time in Unix milliseconds.
    pub expires_at_ms: i64,
}

/// A failed call, event or watch that the gateway made for an admin client.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
#[error("{message}")]
#[non_exhaustive]
pub struct RemoteFailure {
    /// The category of the failure.
    pub kind: FailureKind,
    /// The error code of the other realm, if it refused the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The cause.
    pub message: String,
    /// Error details from the other realm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Box<RawValue>>,
    /// Whether the same request may succeed later.
    pub retryable: bool,
}

/// The category of a [`RemoteFailure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum FailureKind {
    /// The other realm refused the request, or its component failed.
    Refused,
    /// The backbone denied publishing to the other realm's mailbox.
    Denied,
    /// The other realm is not reachable.
    Unavailable,
    /// No reply arrived in time. The request may have been handled.
    TimedOut,
    /// The request exceeds the size limit.
    TooLarge,
    /// The gateway has too many pending requests.
    Busy,
    /// The URI is not valid for the operation.
    InvalidUri,
    /// Any other failure.
    Other,
}

impl From<RemoteError> for RemoteFailure {
    fn from(error: RemoteError) -> Self {
        let kind = match error {
            RemoteError::Refused { .. } => FailureKind::Refused,
            RemoteError::Denied(_) => FailureKind::Denied,
            RemoteError::Unavailable(_) => FailureKind::Unavailable,
            RemoteError::TimedOut => FailureKind::TimedOut,
            RemoteError::TooLarge(_) => FailureKind::TooLarge,
            RemoteError::Busy(_) => FailureKind::Busy,
            RemoteError::Uri(_) | RemoteError::Plane { .. } | RemoteError::Topic(_) => {
                FailureKind::InvalidUri
            }
            _ => FailureKind::Other,
        };
        let retryable = error.is_retryable();
        let (code, message, details) = match error {
            RemoteError::Refused { code, message, details } => {
                (Some(code), message, details.and_then(|details| raw_value(&details).ok()))
            }
            error => (None, error_chain(&error), None),
        };
        Self { kind, code, message, details, retryable }
    }
}

/// An item of a [`RemoteWatch`](super::RemoteWatch).
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WatchItem {
    /// The body of an event.
    Event(Box<RawValue>),
    /// At least this many events were lost. Zero means that the number is unknown.
    Missed(u64),
    /// The watch ended for this reason.
    Ended(String),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CallRequest {
    pub(super) uri: String,
    #[serde(default)]
    pub(super) body: Option<Box<RawValue>>,
    pub(super) deadline_ms: Option<u64>,
    pub(super) profile: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum CallReply {
    Body(Box<RawValue>),
    Failed(RemoteFailure),
}

#[derive(Serialize, Deserialize)]
pub(super) struct WatchRequest {
    pub(super) uri: String,
    pub(super) id: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct WatchReply {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) failed: Option<RemoteFailure>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WatchId {
    pub(super) id: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct WatchKnown {
    pub(super) known: bool,
}

pub(super) fn raw_value(json: &RawJson<'_>) -> serde_json::Result<Box<RawValue>> {
    RawValue::from_string(json.as_str().to_owned())
}

pub(super) fn decode<T: DeserializeOwned>(call: &Call) -> Result<T, ErrorBody<'static>> {
    serde_json::from_str(call.params.as_str()).map_err(bad_request)
}

pub(super) fn reply(value: &impl Serialize) -> Reply {
    RawJson::from_serialize(value).map_err(handler_error)
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(super) fn handler_error(error: impl ToString) -> ErrorBody<'static> {
    ErrorBody::from_edge_code(EdgeCode::HandlerError, error.to_string())
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(super) fn bad_request(error: impl ToString) -> ErrorBody<'static> {
    ErrorBody::from_edge_code(EdgeCode::BadRequest, error.to_string())
}
