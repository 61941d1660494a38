//! The admin API of a [`GatewayService`](super::GatewayService), and its client.
//!
//! The commands are served on the realm's local bus at `_operator.accepts.<command>`, where other
//! realms cannot reach them. [`AdminApi`](crate::AdminApi) documents `leases`, `evict` and
//! `sessions`.
//!
//! | Command | Request | Reply |
//! |---|---|---|
//! | `guards` | | [`GatewayStatus`] |
//! | `call` | `{uri, body?, deadlineMs?, profile?}` | `{body}` or `{failed}` |
//! | `emit` | as for `call` | `{body: null}` or `{failed}` |
//! | `watch` | `{uri, id}` | `{failed?}`; items follow on `watch.<id>.emits.item` |
//! | `renew` | `{id}` | `{known}`; renews the watch |
//! | `unwatch` | `{id}` | `{known}` |
//!
//! In the watch commands, `id` identifies the watch and is chosen by the client.
//!
//! A realm's replicas share these commands, so `renew` and `unwatch` can reach one that does not run
//! the watch. They are therefore passed on as a request to `watch.<id>.emits.control`, which only
//! the right replica serves. That path is in the `emits` plane because gateways may already use it.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, maybe_done};
use mesh_core::guard::Mode;
use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, ErrorBody, MxPath, MxUri, Plane, Profile, Topic};
use mesh_core::name::RealmName;
use mesh_core::port::{self, Connection, ErrorKind, SubscribeOptions, TransportError};
use mesh_core::text::error_chain;
use mesh_core::time::Backoff;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval};

use crate::edge::{EdgeGateway, EdgeStatus};
use crate::lease::{FederationCounts, FederationFacade};
use crate::local::{RetryingSubscription, SubscriptionEvent};
use crate::remote::is_permanent;
use crate::{
    Call, CallOptions, ComponentHost, HostError, HostOptions, LocalError, LocalOptions,
    LocalRequestReplyClient, OsRandom, Random as _, RealmClient, Registration, RemoteError, Reply,
    Watch, WatchEnd, WatchEvent,
};

/// The maximum timeout of [`AdminClient::call`].
pub const MAX_CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout of commands that the gateway handles without contacting another realm.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that another realm has to grant the lease for a watch.
const WATCH_START_TIMEOUT: Duration = Duration::from_secs(15);
/// The gateway ends a watch that is not renewed within this time.
const WATCH_LIFETIME: Duration = Duration::from_secs(30);
/// A watch is unknown if no replica confirms a renewal in this time.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay between attempts to start a watch again after its gateway has stopped.
const RESTART_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(100), max: Duration::from_secs(10) };
const MAX_WATCHES: usize = 64;
const PAGE_SIZE: usize = 500;

/// The counters and subscriptions of a gateway.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GatewayStatus {
    /// The gateway's realm.
    pub realm: String,
    /// Whether all subscriptions are active.
    pub healthy: bool,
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
    fn new(status: &EdgeStatus, leases: &FederationCounts) -> Self {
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

/// An item of a [`RemoteWatch`].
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

/// A watch item with its sequence number, starting at 1.
#[derive(Serialize, Deserialize)]
struct NumberedItem {
    number: u64,
    item: WatchItem,
    /// Whether the watch has ended only on this gateway, so that the client should start it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    restart: bool,
}

/// A request to the replica that runs a watch.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum WatchControl {
    Renew,
    Stop,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CallRequest {
    uri: String,
    #[serde(default)]
    body: Option<Box<RawValue>>,
    deadline_ms: Option<u64>,
    profile: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum CallReply {
    Body(Box<RawValue>),
    Failed(RemoteFailure),
}

#[derive(Serialize, Deserialize)]
struct WatchRequest {
    uri: String,
    id: String,
}

#[derive(Serialize, Deserialize)]
struct WatchReply {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failed: Option<RemoteFailure>,
}

#[derive(Debug, Serialize, Deserialize)]
struct WatchId {
    id: String,
}

#[derive(Serialize, Deserialize)]
struct WatchKnown {
    known: bool,
}

#[expect(clippy::expect_used, reason = "command names are literals of this module")]
fn command_path(command: &str) -> MxPath<'static> {
    MxPath::new(format!("_operator.accepts.{command}")).expect("a valid path")
}

/// Returns the path `name` of a watch, or `None` if `id` is not 32 lowercase hex digits.
fn watch_path(id: &str, name: &str) -> Option<MxPath<'static>> {
    let is_valid = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    MxPath::new(format!("watch.{id}.emits.{name}")).ok().filter(|_| is_valid)
}

fn raw_value(json: &RawJson<'_>) -> serde_json::Result<Box<RawValue>> {
    RawValue::from_string(json.as_str().to_owned())
}

/// An error from an [`AdminClient`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The request to the gateway failed.
    #[error(transparent)]
    Request(#[from] LocalError),
    /// The gateway's request to the other realm failed.
    #[error(transparent)]
    Remote(#[from] RemoteFailure),
    /// The request or the reply is not valid.
    #[error("invalid admin message: {0}")]
    Codec(String),
    /// The subscription for replies or watch items failed or ended.
    #[error("cannot subscribe on the local bus: {0}")]
    Subscription(String),
}

impl AdminError {
    /// Returns whether the cause is an outage or an overload.
    fn is_transient(&self) -> bool {
        match self {
            Self::Request(LocalError::NoResponders { .. } | LocalError::TimedOut) => true,
            Self::Request(LocalError::Transport(error)) => is_outage(error),
            Self::Request(LocalError::Failed(error)) => {
                error.code == EdgeCode::RateLimited.as_str()
            }
            Self::Remote(failure) => failure.retryable,
            _ => false,
        }
    }
}

fn is_outage(error: &TransportError) -> bool {
    error.is_retryable() || error.kind() == ErrorKind::Disconnected
}

/// A client for the admin API of a running gateway.
///
/// The connection must be allowed to publish to `mx/1/<realm>/_operator.accepts.*`, and to subscribe
/// to `mx/1/<realm>/_reply.*` and `mx/1/<realm>/watch.*.emits.*`.
#[derive(Debug)]
pub struct AdminClient {
    realm: RealmName,
    local: Connection,
    requests: LocalRequestReplyClient,
}

impl AdminClient {
    /// Creates a client on the local bus of `realm`.
    ///
    /// # Errors
    /// Returns [`AdminError::Subscription`] if the client cannot subscribe to its replies.
    pub async fn new(realm: RealmName, local: Connection) -> Result<Self, AdminError> {
        let requests =
            LocalRequestReplyClient::new(realm.clone(), local.clone(), LocalOptions::default())
                .await
                .map_err(|error| AdminError::Subscription(error_chain(&error)))?;
        Ok(Self { realm, local, requests })
    }

    /// Returns the realm of the gateway.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        &self.realm
    }

    /// Returns the gateway's counters and subscriptions.
    pub async fn status(&self) -> Result<GatewayStatus, AdminError> {
        self.request("guards", &(), REQUEST_TIMEOUT).await
    }

    /// Returns a page of leases. `offset` is `None` or the [`Page::next`] of the previous page.
    pub async fn leases(&self, offset: Option<u32>) -> Result<Page<LeaseInfo>, AdminError> {
        self.request("leases", &json!({ "offset": offset, "limit": PAGE_SIZE }), REQUEST_TIMEOUT)
            .await
    }

    /// Returns a page of sessions. `offset` is `None` or the [`Page::next`] of the previous page.
    pub async fn sessions(&self, offset: Option<u32>) -> Result<Page<SessionInfo>, AdminError> {
        self.request("sessions", &json!({ "offset": offset, "limit": PAGE_SIZE }), REQUEST_TIMEOUT)
            .await
    }

    /// Ends a lease and notifies its holder. Returns whether the lease existed.
    pub async fn evict(&self, id: &str) -> Result<bool, AdminError> {
        #[derive(Deserialize)]
        struct Evicted {
            ended: bool,
        }
        let reply: Evicted = self.request("evict", &json!({ "id": id }), REQUEST_TIMEOUT).await?;
        Ok(reply.ended)
    }

    /// Calls a command of another realm through the gateway and returns the reply's body.
    ///
    /// `timeout` is capped at [`MAX_CALL_TIMEOUT`]. `profile` overrides the configured profile.
    ///
    /// # Errors
    /// Returns [`AdminError::Remote`] if the other realm refuses the call or does not reply.
    pub async fn call(
        &self,
        uri: &str,
        body: Box<RawValue>,
        timeout: Duration,
        profile: Option<Profile>,
    ) -> Result<Box<RawValue>, AdminError> {
        self.send("call", uri, body, timeout, profile).await
    }

    /// Sends an event through the gateway, and returns when a broker has accepted it. An event of the
    /// gateway's own realm is published on the local bus, and so reaches the realms that watch it.
    ///
    /// `timeout` and `profile` are as for [`call`](Self::call).
    ///
    /// # Errors
    /// Returns [`AdminError::Remote`] if the event is not sent. A refusal by the other realm is not
    /// reported, because an event has no reply.
    pub async fn emit(
        &self,
        uri: &str,
        body: Box<RawValue>,
        timeout: Duration,
        profile: Option<Profile>,
    ) -> Result<(), AdminError> {
        self.send("emit", uri, body, timeout, profile).await.map(drop)
    }

    async fn send(
        &self,
        command: &str,
        uri: &str,
        body: Box<RawValue>,
        timeout: Duration,
        profile: Option<Profile>,
    ) -> Result<Box<RawValue>, AdminError> {
        let timeout = timeout.min(MAX_CALL_TIMEOUT);
        let request = CallRequest {
            uri: uri.to_owned(),
            body: Some(body),
            deadline_ms: u64::try_from(timeout.as_millis()).ok(),
            profile: profile.map(|profile| profile.name().to_owned()),
        };
        match self.request(command, &request, timeout + REQUEST_TIMEOUT).await? {
            CallReply::Body(body) => Ok(body),
            CallReply::Failed(failure) => Err(failure.into()),
        }
    }

    /// Watches events of another realm through the gateway.
    ///
    /// # Errors
    /// Returns [`AdminError::Remote`] if the other realm refuses the lease or does not reply.
    pub async fn watch(&self, uri: &str) -> Result<RemoteWatch<'_>, AdminError> {
        let id = OsRandom::new().id();
        let topic =
            watch_path(&id, "item").and_then(|path| Topic::internal(&self.realm, &path).ok());
        let topic =
            topic.ok_or_else(|| AdminError::Subscription("the realm name is too long".into()))?;
        let items = RetryingSubscription::open(
            self.local.clone(),
            topic.into(),
            SubscribeOptions::default(),
        );
        let items = items.await.map_err(|error| {
            if is_outage(&error) {
                return AdminError::Request(error.into());
            }
            AdminError::Subscription(error_chain(&error))
        })?;
        let request = WatchRequest { uri: uri.to_owned(), id };
        let reply: WatchReply = self.request("watch", &request, WATCH_START_TIMEOUT).await?;
        if let Some(failure) = reply.failed {
            return Err(failure.into());
        }
        let period = WATCH_LIFETIME / 3;
        let renewal = tokio::time::interval_at(Instant::now() + period, period);
        let id = WatchId { id: request.id };
        let uri = request.uri;
        Ok(RemoteWatch {
            client: self,
            uri,
            id,
            items,
            renewal,
            last_number: 0,
            after_gap: None,
            restarts: None,
        })
    }

    async fn request<T: DeserializeOwned>(
        &self,
        command: &str,
        body: &(impl Serialize + Sync),
        timeout: Duration,
    ) -> Result<T, AdminError> {
        let body =
            RawJson::from_serialize(body).map_err(|error| AdminError::Codec(error.to_string()))?;
        let reply =
            self.requests.request_with_timeout(&command_path(command), &body, timeout).await?;
        serde_json::from_str(reply.as_str()).map_err(|error| AdminError::Codec(error.to_string()))
    }
}

/// A watch that the gateway holds for an [`AdminClient`].
///
/// The gateway forgets the watch if it stops or [`next`](Self::next) is not polled for 30 seconds.
/// `next` waits through any outage, starts a forgotten watch again on any replica, and reports the
/// possible gap.
#[derive(Debug)]
pub struct RemoteWatch<'a> {
    client: &'a AdminClient,
    uri: String,
    id: WatchId,
    items: RetryingSubscription,
    renewal: Interval,
    last_number: u64,
    /// An item that arrived after a gap in the sequence numbers. It is returned once the gap has
    /// been reported.
    after_gap: Option<WatchItem>,
    /// The number of attempts to start the watch again, or `None` while a gateway runs it.
    restarts: Option<u32>,
}

enum Renewal {
    Extended,
    /// The gateway no longer knew the watch, so it was started again.
    Restarted,
}

impl RemoteWatch<'_> {
    /// Returns the next item. Nothing follows [`WatchItem::Ended`].
    ///
    /// # Errors
    /// Returns an error if the subscription or a renewal fails permanently.
    pub async fn next(&mut self) -> Result<WatchItem, AdminError> {
        if let Some(item) = self.after_gap.take() {
            return Ok(item);
        }
        loop {
            let received = tokio::select! {
                received = self.items.next() => received,
                _ = self.renewal.tick() => match self.renew().await {
                    Ok(Renewal::Extended) => continue,
                    Ok(Renewal::Restarted) => return Ok(WatchItem::Missed(0)),
                    Err(error) if error.is_transient() => {
                        tracing::warn!(%error, "cannot renew the watch; retrying");
                        continue;
                    }
                    Err(AdminError::Remote(error)) => {
                        return Ok(WatchItem::Ended(format!("refused: {error}")));
                    }
                    Err(error) => return Err(error),
                },
            };
            // A lost or malformed item is reported as a gap in the sequence numbers.
            let message = match received {
                SubscriptionEvent::Message(message) => message,
                SubscriptionEvent::Gap(None) | SubscriptionEvent::Resubscribed => {
                    return Ok(WatchItem::Missed(0));
                }
                SubscriptionEvent::Lost(error) if !is_outage(&error) => {
                    return Err(AdminError::Subscription(error_chain(&error)));
                }
                SubscriptionEvent::Gap(_) | SubscriptionEvent::Lost(_) => continue,
                SubscriptionEvent::Closed => {
                    return Err(AdminError::Subscription("the connection is closed".into()));
                }
            };
            if let Some(item) = self.read_item(message.payload()) {
                return Ok(item);
            }
        }
    }

    /// Returns the item in `payload`, or first the gap before it. Returns `None` if it is malformed.
    fn read_item(&mut self, payload: &[u8]) -> Option<WatchItem> {
        let json = RawJson::from_slice(payload, usize::MAX).ok()?;
        let NumberedItem { number, item, restart } = serde_json::from_str(json.as_str()).ok()?;
        let missed = number.saturating_sub(self.last_number).saturating_sub(1);
        self.last_number = self.last_number.max(number);
        if restart {
            self.restarts = Some(0);
            self.renewal.reset_immediately();
            return Some(WatchItem::Missed(missed));
        }
        if missed == 0 {
            return Some(item);
        }
        self.after_gap = Some(item);
        Some(WatchItem::Missed(missed))
    }

    async fn renew(&mut self) -> Result<Renewal, AdminError> {
        if self.restarts.is_none() {
            let reply: WatchKnown = self.client.request("renew", &self.id, REQUEST_TIMEOUT).await?;
            if reply.known {
                return Ok(Renewal::Extended);
            }
        }
        let attempt = self.restarts.unwrap_or(0);
        self.restarts = Some(attempt.saturating_add(1));
        self.renewal.reset_after(RESTART_BACKOFF.max_delay(attempt));
        // The ID changes, because a replica may still publish items under the old one.
        *self = self.client.watch(&self.uri).await?;
        Ok(Renewal::Restarted)
    }

    /// Ends the watch. If the gateway is unreachable, the watch expires there instead.
    pub async fn stop(self) {
        if self.restarts.is_some() {
            return;
        }
        let reply = self.client.request::<WatchKnown>("unwatch", &self.id, REQUEST_TIMEOUT).await;
        if let Err(error) = reply {
            tracing::debug!(%error, "cannot stop the watch");
        }
    }
}

/// Serves the admin commands until it is dropped.
pub(super) struct AdminServer {
    state: Arc<ServerState>,
    registrations: Vec<Registration>,
}

struct ServerState {
    client: RealmClient,
    /// Has no queue group, because it serves only the paths of this replica's watches.
    host: ComponentHost,
    watch_permits: Arc<Semaphore>,
    relays: Mutex<JoinSet<()>>,
}

impl AdminServer {
    pub(super) async fn start(
        host: &ComponentHost,
        gateway: &Arc<EdgeGateway>,
        facade: &FederationFacade,
        client: &RealmClient,
    ) -> Result<Self, HostError> {
        let gateway = Arc::clone(gateway);
        let leases = facade.status_reader();
        let status = move |call: Call| {
            let status = || reply(&GatewayStatus::new(&gateway.status(), &leases().counts));
            std::future::ready(require_local(&call).and_then(|()| status()))
        };
        let mut registrations = vec![host.accept(command_path("guards"), status).await?];
        let options = HostOptions { group: None, ..HostOptions::default() };
        let state = Arc::new(ServerState {
            client: client.clone(),
            host: ComponentHost::new(host.realm().clone(), host.local().clone(), options),
            watch_permits: Arc::new(Semaphore::new(MAX_WATCHES)),
            relays: Mutex::default(),
        });
        for command in ["call", "emit", "watch", "renew", "unwatch"] {
            let state = Arc::clone(&state);
            let handler = move |call: Call| Arc::clone(&state).handle(command, call);
            registrations.push(host.accept(command_path(command), handler).await?);
        }
        Ok(Self { state, registrations })
    }

    /// Finishes the commands that are under way, closes the client, and lets the watches publish their
    /// last item. Each step may take `timeout`.
    pub(super) async fn close(self, timeout: Duration) {
        let clock = &**self.state.host.local().clock();
        // A call that outlasts the first step fails with the client, and can still send that error.
        let commands = self.registrations.into_iter().map(|it| it.close(timeout.saturating_mul(3)));
        let mut commands = pin!(maybe_done(join_all(commands)));
        port::timeout(clock, timeout, &mut commands).await;
        self.state.client.close(timeout).await;
        let finish = async {
            commands.await;
            let mut relays = std::mem::take(&mut *self.state.relays.lock());
            while relays.join_next().await.is_some() {}
        };
        port::timeout(clock, timeout, finish).await;
    }
}

impl ServerState {
    async fn handle(self: Arc<Self>, command: &'static str, call: Call) -> Reply {
        require_local(&call)?;
        match command {
            "call" | "emit" => self.send(command, decode(&call)?).await,
            "watch" => self.start_watch(decode(&call)?).await,
            "renew" => self.control(decode(&call)?, WatchControl::Renew).await,
            _ => self.control(decode(&call)?, WatchControl::Stop).await,
        }
    }

    async fn send(&self, command: &str, request: CallRequest) -> Reply {
        let uri = MxUri::parse(&request.uri).map_err(bad_request)?;
        let profile = request.profile.as_deref().map(|name| {
            Profile::from_name(name).ok_or_else(|| bad_request(format!("unknown profile {name:?}")))
        });
        let options = CallOptions {
            timeout: request.deadline_ms.map(|ms| Duration::from_millis(ms).min(MAX_CALL_TIMEOUT)),
            profile: profile.transpose()?,
            ..CallOptions::default()
        };
        let body = request.body.as_deref().map_or("null", RawValue::get);
        let body = RawJson::new(body).map_err(bad_request)?;
        let result = if command == "emit" {
            let path = uri.path().as_str();
            let is_reserved = ["_", "watch.", "sessions."].iter().any(|p| path.starts_with(p));
            if is_reserved && *uri.realm() == *self.client.realm() {
                return Err(bad_request(format!("only the gateway may emit {path}")));
            }
            self.client.emit_to(&uri, &body, &options).await.map(|()| RawJson::NULL)
        } else {
            self.client.call_with(&uri, &body, &options).await
        };
        reply(&match result {
            Ok(body) => CallReply::Body(raw_value(&body).map_err(handler_error)?),
            Err(error) => CallReply::Failed(error.into()),
        })
    }

    async fn start_watch(self: Arc<Self>, WatchRequest { uri, id }: WatchRequest) -> Reply {
        let paths = watch_path(&id, "item").zip(watch_path(&id, "control"));
        let (path, control) = paths.ok_or_else(|| bad_request("`id` must be 32 hex digits"))?;
        let permit = Arc::clone(&self.watch_permits)
            .try_acquire_owned()
            .map_err(|_| ErrorBody::from_edge_code(EdgeCode::RateLimited, "watch limit reached"))?;
        let (sender, expiry) = watch::channel(self.next_expiry());
        let state = Arc::clone(&self);
        let set_expiry = move |call: Call| std::future::ready(state.set_expiry(&sender, &call));
        let control = match self.host.accept_in(Plane::Emits, control, set_expiry).await {
            Err(HostError::Transport(error)) => return watch_failed(error.into()),
            accepted => accepted.map_err(bad_request)?,
        };
        let watch = match self.client.watch(&uri).await {
            Ok(watch) => watch,
            Err(error) => return watch_failed(error),
        };

        let state = Arc::clone(&self);
        let mut relays = self.relays.lock();
        while relays.try_join_next().is_some() {}
        relays.spawn(async move {
            state.relay(watch, &path, expiry).await;
            control.close(CONTROL_TIMEOUT).await;
            drop(permit);
        });
        reply(&WatchReply { failed: None })
    }

    /// Sends `request` to the replica that runs the watch, which may be this one.
    async fn control(&self, WatchId { id }: WatchId, request: WatchControl) -> Reply {
        let Some(path) = watch_path(&id, "control") else {
            return reply(&WatchKnown { known: false });
        };
        let body = RawJson::from_serialize(&request).map_err(handler_error)?;
        let requests = self.client.local_requests();
        let known = requests.request_in_any_plane(&path, &body, CONTROL_TIMEOUT).await.is_ok();
        reply(&WatchKnown { known })
    }

    fn set_expiry(&self, expiry: &watch::Sender<Duration>, call: &Call) -> Reply {
        let next = match decode(call)? {
            WatchControl::Renew => self.next_expiry(),
            WatchControl::Stop => Duration::ZERO,
        };
        expiry.send(next).map_err(|_| handler_error("the watch has ended"))?;
        Ok(RawJson::NULL)
    }

    fn next_expiry(&self) -> Duration {
        self.host.local().clock().monotonic().saturating_add(WATCH_LIFETIME)
    }

    /// Publishes the items of a watch on `path` until the watch ends or expires.
    async fn relay(
        &self,
        mut watch: Watch,
        path: &MxPath<'static>,
        mut expiry: watch::Receiver<Duration>,
    ) {
        for number in 1.. {
            let event = tokio::select! {
                event = watch.next() => event,
                () = self.expired(&mut expiry) => break,
            };
            let restart = matches!(event, WatchEvent::Ended(WatchEnd::Stopped));
            let item = match event {
                WatchEvent::Event(body) => {
                    raw_value(&body).map_or(WatchItem::Missed(1), WatchItem::Event)
                }
                WatchEvent::Missed { at_least } => WatchItem::Missed(at_least),
                WatchEvent::Ended(end) => WatchItem::Ended(end_reason(&end)),
            };
            let is_last = matches!(item, WatchItem::Ended(_));
            let error = match RawJson::from_serialize(&NumberedItem { number, item, restart }) {
                Ok(json) => {
                    self.host.emit(path, &json).await.err().map(|error| error_chain(&error))
                }
                Err(error) => Some(error.to_string()),
            };
            if let Some(error) = error {
                // The client detects the loss from the sequence numbers.
                tracing::warn!(error, "cannot publish a watch item");
            }
            if is_last {
                return;
            }
        }
        // Renewals fail from now on.
        drop(expiry);
        watch.stop().await;
    }

    async fn expired(&self, expiry: &mut watch::Receiver<Duration>) {
        let clock = self.host.local().clock();
        loop {
            let remaining = expiry.borrow_and_update().saturating_sub(clock.monotonic());
            if remaining.is_zero() {
                return;
            }
            tokio::select! {
                () = clock.sleep(remaining) => {}
                changed = expiry.changed() => if changed.is_err() { return },
            }
        }
    }
}

fn watch_failed(error: RemoteError) -> Reply {
    // Only this gateway has closed, and another can take the watch.
    let retryable = matches!(error, RemoteError::Closed) || !is_permanent(&error);
    reply(&WatchReply { failed: Some(RemoteFailure { retryable, ..error.into() }) })
}

fn end_reason(end: &WatchEnd) -> String {
    match end {
        WatchEnd::Stopped => "the gateway is shutting down".to_owned(),
        WatchEnd::BusClosed => "the connection to the local bus is closed".to_owned(),
        WatchEnd::Refused(error) => format!("refused: {}", error_chain(&**error)),
        WatchEnd::Lost(error) => format!("the lease was lost: {}", error_chain(&**error)),
    }
}

/// Rejects calls that arrived through a gateway, in case a guard let one pass.
fn require_local(call: &Call) -> Result<(), ErrorBody<'static>> {
    if call.is_local() {
        return Ok(());
    }
    Err(ErrorBody::from_edge_code(
        EdgeCode::PolicyDenied,
        "the admin API is available only inside the realm",
    ))
}

fn decode<T: DeserializeOwned>(call: &Call) -> Result<T, ErrorBody<'static>> {
    serde_json::from_str(call.params.as_str()).map_err(bad_request)
}

fn reply(value: &impl Serialize) -> Reply {
    RawJson::from_serialize(value).map_err(handler_error)
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn handler_error(error: impl ToString) -> ErrorBody<'static> {
    ErrorBody::from_edge_code(EdgeCode::HandlerError, error.to_string())
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn bad_request(error: impl ToString) -> ErrorBody<'static> {
    ErrorBody::from_edge_code(EdgeCode::BadRequest, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_network::Network;

    #[tokio::test(start_paused = true)]
    async fn watch_outlasts_an_outage_and_restarts_until_it_is_refused() {
        let network = Network::new();
        let host = network.host(HostOptions::default());
        let failed =
            |retry| json!({"failed": {"kind": "other", "message": "no", "retryable": retry}});
        let replies = Mutex::new([json!({}), failed(true), json!({}), failed(false)].into_iter());
        let start = move |_: Call| std::future::ready(reply(&replies.lock().next()));
        let _start = host.accept(command_path("watch"), start).await.unwrap();
        let client = AdminClient::new(host.realm().clone(), network.local.connect()).await.unwrap();
        let mut watch = client.watch("matrix://shop/stock.emits.changed").await.unwrap();
        // No gateway serves the renewals for an hour.
        tokio::time::timeout(Duration::from_secs(3605), watch.next()).await.unwrap_err();
        let unknown = |_: Call| async { reply(&WatchKnown { known: false }) };
        let _renew = host.accept(command_path("renew"), unknown).await.unwrap();
        assert!(matches!(watch.next().await, Ok(WatchItem::Missed(0))));
        assert!(
            matches!(watch.next().await, Ok(WatchItem::Ended(reason)) if reason == "refused: no")
        );
    }
}
