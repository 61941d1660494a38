//! Subscriptions to another realm's events, and the task that maintains their leases.
//!
//! | State | The task | Next state |
//! |---|---|---|
//! | `Active` | refreshes the lease | `Resubscribing` if the lease is lost |
//! | `Resubscribing` | requests a new lease, with backoff | `Active`, or `Ended` if it is refused or time runs out |
//! | `Ended` | has finished | none |
//!
//! Stopping the watch or closing the local bus ends it from any state. Whenever events may have been
//! lost, a gap is recorded, and [`Watch::next`] returns all gaps before it reports the end.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, ready};
use futures_util::stream::select_all;
use futures_util::{FutureExt as _, StreamExt as _};
use mesh_core::json::RawJson;
use mesh_core::mx::{DEFAULT_MAX_BYTES, EdgeCode, ErrorBody, MxPath, MxUri, Plane, Topic};
use mesh_core::port::{Connection, ConnectionState, ConnectionStates, SubscribeOptions};
use mesh_core::time::Backoff;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, TryAcquireError, watch};
use tokio::task::coop::unconstrained;

use super::client::{CallOptions, RealmClient, require_plane};
use super::error::RemoteError;
use crate::RegisterError;
use crate::lease::codes;
use crate::local::{RetryingSubscription, SubscriptionEvent};
use crate::requests::{Gaps, SinkGuard};

/// The longest lease that the protocol allows (§8).
const MAX_LEASE: Duration = Duration::from_secs(3600);
/// The shortest lease requested. A lease command times out after a third of the lease.
const MIN_LEASE: Duration = Duration::from_secs(3);
/// How long a new watch waits for the other realm to move its leases to another replica.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
const HANDOVER_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_NOTICE_BYTES: usize = 4096;
const RESUBSCRIBE_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(500), max: Duration::from_secs(30) };

/// A subscription to one event path, created by [`RealmClient::watch`].
///
/// A background task refreshes the lease after each third of its duration (protocol §8). If the
/// lease is lost, the task requests a new one until
/// [`resubscribe_timeout`](super::RealmOptions::resubscribe_timeout) expires.
///
/// Events arrive in the order in which they were emitted, **unless this realm has several
/// [replicas](super::RealmOptions::state)**. The backbone then spreads them over the replicas, and
/// events that are emitted close together can overtake each other. None arrives twice.
///
/// Events are delivered to the unguessable path `watch.<32 hex digits>.emits.event`, so third
/// parties cannot inject them.
///
/// Dropping the watch ends the lease in the background. Use [`stop`](Self::stop) to wait for that.
#[derive(Debug)]
#[must_use = "dropping this ends the subscription"]
pub struct Watch {
    uri: MxUri<'static>,
    events: RetryingSubscription,
    state: watch::Receiver<State>,
    gaps: watch::Receiver<Gaps>,
    reported: Gaps,
    stop: watch::Sender<bool>,
    ended: Option<WatchEnd>,
}

/// An item from [`Watch::next`].
#[derive(Debug, Clone)]
#[must_use]
pub enum WatchEvent {
    /// The exact body of an event.
    Event(RawJson<'static>),
    /// Events were or may have been lost. This item is not ordered relative to events in flight.
    Missed {
        /// A lower bound on the number of lost events.
        at_least: u64,
    },
    /// The watch has ended. Every later call returns this again.
    Ended(WatchEnd),
}

/// The reason that a [`Watch`] ended.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum WatchEnd {
    /// The watch was stopped or its client was closed.
    Stopped,
    /// The local connection was closed.
    BusClosed,
    /// The other realm or the backbone permanently refused the lease.
    Refused(Arc<RemoteError>),
    /// A lost lease could not be replaced in time. Contains the last error.
    Lost(Arc<RemoteError>),
}

#[derive(Debug)]
enum State {
    Active,
    Resubscribing,
    Ended(WatchEnd),
}

impl RealmClient {
    /// Watches the event at `matrix://<realm>/<path>`, returning once the lease is granted. Events of
    /// this realm are read from the local bus without a lease.
    ///
    /// Remote events pass through this realm's gateway, and those it refuses are reported as
    /// [`WatchEvent::Missed`]. A source of more than 50 events per second needs its own
    /// [quota](mesh_core::guard::RateLimits::listed).
    ///
    /// # Errors
    /// Fails if the other realm refuses the lease or is unreachable, or if the limit on watches is
    /// reached. If that realm's gateway has no lease facade, the error takes 3 s, because a handover
    /// between replicas looks the same.
    pub async fn watch(&self, uri: &str) -> Result<Watch, RemoteError> {
        let uri: MxUri<'static> = uri.parse()?;
        require_plane(&uri, Plane::Emits)?;
        let permit = self.watch_permit()?;
        let (state_sender, state) = watch::channel(State::Active);
        let (gaps_sender, gaps) = watch::channel(Gaps::default());
        let (events, task) = if *uri.realm() == *self.realm() {
            (self.subscribe_local(uri.path()).await?, None)
        } else {
            let (events, mut task) = self.open_sink(&uri, &state_sender, gaps_sender).await?;
            let backbone = self.backbone_changes();
            task.request_first_lease().await?;
            (events, Some((task, backbone)))
        };

        let (stop, mut stopped) = watch::channel(false);
        let mut closing = self.0.closing.subscribe();
        let stopped = async move {
            // A dropped sender also stops the watch.
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stop| *stop) => {}
                _ = closing.wait_for(|stop| *stop) => {}
            }
        };
        tokio::spawn(async move {
            let end = match task {
                Some((task, backbone)) => task.run(backbone, stopped).await,
                None => stopped.map(|()| WatchEnd::Stopped).await,
            };
            drop(permit);
            state_sender.send_replace(State::Ended(end));
        });
        Ok(Watch { uri, events, state, gaps, reported: Gaps::default(), stop, ended: None })
    }

    /// Returns the later states of every backbone on which events can arrive.
    fn backbone_changes(&self) -> ConnectionStates {
        let changes = |backbone: &Connection| {
            let mut states = backbone.transport().states();
            // Skip the current state: only changes indicate a gap.
            let _ = unconstrained(states.next()).now_or_never();
            // Each failed attempt to reconnect is a new state, but not a new gap.
            let mut was_down = false;
            states.filter(move |state| {
                let is_down = matches!(state, ConnectionState::Disconnected(_));
                ready(!(std::mem::replace(&mut was_down, is_down) && is_down))
            })
        };
        let backbones =
            self.0.options.gateway.also_listen.iter().chain([self.outbound().backbone()]);
        ConnectionStates::new(select_all(backbones.map(changes)))
    }

    fn watch_permit(&self) -> Result<OwnedSemaphorePermit, RegisterError> {
        Arc::clone(&self.0.watches).try_acquire_owned().map_err(|error| match error {
            TryAcquireError::Closed => RegisterError::Closed,
            TryAcquireError::NoPermits => RegisterError::Full { limit: self.0.options.max_watches },
        })
    }

    /// Subscribes to a new random sink. Returns its events, and the task that has yet to request the
    /// lease. In this order, no event is missed.
    async fn open_sink(
        &self,
        uri: &MxUri<'static>,
        state: &watch::Sender<State>,
        gaps: watch::Sender<Gaps>,
    ) -> Result<(RetryingSubscription, LeaseTask), RemoteError> {
        let id = self.0.options.random.id();
        let sink = path(format!("watch.{id}.emits.event"))?;
        let events = self.subscribe_local(&sink).await?;
        let notice_path = path(format!("watch.{id}.emits.lease-notice"))?;
        let notices = self.subscribe_local(&notice_path).await?;
        let sink_guard = self.pending_requests().register_sink(
            uri.realm().to_name(),
            sink.as_str(),
            gaps.clone(),
        );
        let task = LeaseTask {
            client: self.clone(),
            uri: uri.clone(),
            sink,
            duration: self.0.options.lease_duration.clamp(MIN_LEASE, MAX_LEASE),
            lease: None,
            pending: None,
            notices,
            state: state.clone(),
            gaps,
            _sink_guard: sink_guard,
        };
        Ok((events, task))
    }

    async fn subscribe_local(
        &self,
        path: &MxPath<'_>,
    ) -> Result<RetryingSubscription, RemoteError> {
        let topic = Topic::internal(self.realm(), path)?;
        let options =
            SubscribeOptions { buffer: self.0.options.watch_buffer, ..Default::default() };
        Ok(RetryingSubscription::open(self.host().local().clone(), topic.into(), options).await?)
    }
}

impl Watch {
    /// Returns whether the lease is believed to be in effect.
    #[must_use]
    pub fn is_active(&self) -> bool {
        matches!(*self.state.borrow(), State::Active)
    }

    /// Waits for the next event, report of missed events, or end of the watch. This method is
    /// cancel safe.
    pub async fn next(&mut self) -> WatchEvent {
        loop {
            if let Some(end) = &self.ended {
                return WatchEvent::Ended(end.clone());
            }
            let reported = self.reported;
            let gap = self.gaps.wait_for(|gaps| gaps.count > reported.count);
            tokio::select! {
                // Buffered events and gaps are delivered before the end.
                biased;
                item = self.events.next() => match item {
                    SubscriptionEvent::Message(message) => {
                        return match RawJson::from_slice(message.payload(), DEFAULT_MAX_BYTES) {
                            Ok(body) => WatchEvent::Event(body.into_owned()),
                            Err(_) => WatchEvent::Missed { at_least: 1 },
                        };
                    }
                    SubscriptionEvent::Gap(lost) => return WatchEvent::Missed { at_least: lost.unwrap_or_default() },
                    SubscriptionEvent::Resubscribed => return WatchEvent::Missed { at_least: 0 },
                    SubscriptionEvent::Lost(error) => tracing::warn!(uri = %self.uri, %error, "subscription lost"),
                    SubscriptionEvent::Closed => self.ended = Some(WatchEnd::BusClosed),
                },
                Some(gaps) = gap.map(|gaps| gaps.ok().map(|gaps| *gaps)) => {
                    self.reported = gaps;
                    return WatchEvent::Missed { at_least: gaps.events - reported.events };
                }
                end = wait_for_end(&mut self.state) => {
                    // On another thread, a gap can be recorded after it was polled above.
                    if self.gaps.borrow().count == reported.count {
                        self.ended = Some(end);
                    }
                }
            }
        }
    }

    /// Ends the lease and waits until the other realm confirms it or the call times out. Events that
    /// are already buffered can still be read.
    pub async fn stop(&mut self) {
        self.stop.send_replace(true);
        wait_for_end(&mut self.state).await;
    }
}

async fn wait_for_end(state: &mut watch::Receiver<State>) -> WatchEnd {
    match state.wait_for(|state| matches!(state, State::Ended(_))).await.as_deref() {
        Ok(State::Ended(end)) => end.clone(),
        // The runtime cancelled the task.
        _ => WatchEnd::Stopped,
    }
}

/// Maintains the lease of one watch.
struct LeaseTask {
    client: RealmClient,
    uri: MxUri<'static>,
    sink: MxPath<'static>,
    /// The requested lease duration.
    duration: Duration,
    lease: Option<Lease>,
    /// The `subscribe` or `refresh` call in flight. It is kept here so that its reply can still be
    /// read after the watch is stopped.
    pending: Option<BoxFuture<'static, Result<RawJson<'static>, RemoteError>>>,
    notices: RetryingSubscription,
    state: watch::Sender<State>,
    gaps: watch::Sender<Gaps>,
    _sink_guard: SinkGuard,
}

#[derive(Clone)]
struct Lease {
    id: String,
    /// The monotonic time at which the lease was requested.
    start: Duration,
    duration: Duration,
}

/// The parameters of `subscribe`, `refresh` and `unsubscribe`.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct LeaseParams<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    source_path: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sink_path: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Grant {
    id: String,
    expires_at_ms: i64,
}

/// A lease notice. Unlike [`crate::lease::Notice`], it accepts reasons that later versions add.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Notice {
    kind: String,
    reason: Option<String>,
    at_least: Option<u64>,
}

impl LeaseTask {
    async fn run(mut self, backbone: ConnectionStates, stopped: impl Future + Send) -> WatchEnd {
        let gaps = self.gaps.clone();
        tokio::select! {
            biased;
            never = report_disconnects(backbone, gaps) => never,
            _ = stopped => {}
            Err(end) = self.maintain() => return end,
        }
        // A lease that cannot be ended expires by itself.
        if let Some(id) = self.lease_to_end().await {
            let params = LeaseParams { id: Some(&id), ..LeaseParams::default() };
            if let Err(error) = self.call("unsubscribe", &params).await {
                tracing::debug!(uri = %self.uri, %error, "failed to end the lease");
            }
        }
        WatchEnd::Stopped
    }

    /// Returns the ID of the current lease, or waits for that of a lease that has been requested.
    async fn lease_to_end(&mut self) -> Option<String> {
        let pending = self.pending.take();
        if let Some(lease) = self.lease.take() {
            return Some(lease.id);
        }
        let reply = pending?.await.ok()?;
        reply.decode().ok().map(|grant: Grant| grant.id)
    }

    /// Requests the first lease. While the other realm hands its leases from one replica to another,
    /// none serves the command, so those errors are retried briefly.
    async fn request_first_lease(&mut self) -> Result<(), RemoteError> {
        let deadline = self.now().saturating_add(HANDOVER_TIMEOUT);
        loop {
            let Err(error) = self.request_lease(None).await else { return Ok(()) };
            let may_be_handover = has_code(&error, codes::UNAVAILABLE)
                || error.edge_code() == Some(EdgeCode::HandlerError);
            if !may_be_handover || self.now() >= deadline {
                return Err(error);
            }
            self.client.clock().sleep(HANDOVER_RETRY_DELAY).await;
        }
    }

    async fn maintain(&mut self) -> Result<!, WatchEnd> {
        loop {
            let lost_at = self.refresh_until_lost().await?;
            self.lease = None;
            // Report a gap both when the lease is lost and when it is replaced, so that a reader
            // that resynchronises after the first report also learns about the events lost since.
            self.state.send_replace(State::Resubscribing);
            Gaps::record(&self.gaps, 0);
            self.resubscribe(lost_at).await?;
            self.state.send_replace(State::Active);
            Gaps::record(&self.gaps, 0);
        }
    }

    /// Refreshes the lease for as long as possible and returns the time at which it was lost.
    async fn refresh_until_lost(&mut self) -> Result<Duration, WatchEnd> {
        let mut retry_at = None;
        while let Some(lease) = self.lease.clone() {
            let due = retry_at.take().unwrap_or(lease.start.saturating_add(lease.duration / 3));
            while let Some(notice) = self.next_notice(due).await? {
                match &*notice.kind {
                    "missed" => Gaps::record(&self.gaps, notice.at_least.unwrap_or_default()),
                    "ended" => {
                        tracing::info!(uri = %self.uri, reason = notice.reason, "lease ended");
                        return Ok(self.now());
                    }
                    _ => tracing::debug!(uri = %self.uri, "ignoring an unknown lease notice"),
                }
            }
            if let Err(error) = self.request_lease(Some(&lease.id)).await {
                tracing::debug!(uri = %self.uri, %error, "failed to refresh the lease");
                let expiry = lease.start.saturating_add(lease.duration);
                retry_at = Some(self.now().saturating_add(lease.duration / 9));
                let is_out_of_time = retry_at >= Some(expiry);
                if has_code(&error, codes::NOT_FOUND) || is_out_of_time {
                    return Ok(self.now().min(expiry));
                }
            }
        }
        Ok(self.now())
    }

    async fn resubscribe(&mut self, lost_at: Duration) -> Result<(), WatchEnd> {
        let mut attempt = 0_u32;
        loop {
            // Jitter spreads out the watches that lost the same gateway.
            let [a, b, c, d, ..] = self.client.0.options.random.bits();
            let jitter = u32::from_be_bytes([a, b, c, d]);
            let delay = RESUBSCRIBE_BACKOFF.delay(attempt, jitter);
            let due = self.now().saturating_add(delay);
            // These notices refer to the lost lease.
            while self.next_notice(due).await?.is_some() {}
            let Err(error) = self.request_lease(None).await else { return Ok(()) };
            tracing::debug!(uri = %self.uri, %error, "failed to replace the lease");
            if is_permanent(&error) {
                return Err(WatchEnd::Refused(Arc::new(error)));
            }
            if self.now().saturating_sub(lost_at) >= self.client.0.options.resubscribe_timeout {
                return Err(WatchEnd::Lost(Arc::new(error)));
            }
            attempt = attempt.saturating_add(1);
        }
    }

    /// Returns the next notice, or `None` at the monotonic time `due`.
    async fn next_notice(&mut self, due: Duration) -> Result<Option<Notice>, WatchEnd> {
        let mut timer = pin!(self.client.clock().sleep(due.saturating_sub(self.now())));
        loop {
            let item = tokio::select! {
                biased;
                item = self.notices.next() => item,
                () = &mut timer => return Ok(None),
            };
            match item {
                SubscriptionEvent::Message(message) => {
                    let body = RawJson::from_slice(message.payload(), MAX_NOTICE_BYTES).ok();
                    match body.and_then(|body| body.decode().ok()) {
                        Some(notice) => return Ok(Some(notice)),
                        None => {
                            tracing::debug!(uri = %self.uri, "ignoring an invalid lease notice");
                        }
                    }
                }
                SubscriptionEvent::Closed => return Err(WatchEnd::BusClosed),
                // A `missed` notice may be among those that did not fit in the buffer.
                SubscriptionEvent::Gap(Some(_)) => Gaps::record(&self.gaps, 0),
                // The subscription to the events reports an outage as a gap. If an `ended` notice
                // was lost, the next refresh detects the end of the lease.
                SubscriptionEvent::Gap(None)
                | SubscriptionEvent::Lost(_)
                | SubscriptionEvent::Resubscribed => {}
            }
        }
    }

    /// Refreshes the lease `id`, or requests a new lease if there is none.
    async fn request_lease(&mut self, id: Option<&str>) -> Result<(), RemoteError> {
        let lease_ms = u64::try_from(self.duration.as_millis()).ok();
        let mut params = LeaseParams { id, lease_ms, ..LeaseParams::default() };
        if id.is_none() {
            params.source_path = Some(self.uri.path().as_str());
            params.sink_path = Some(self.sink.as_str());
        }
        let start = self.now();
        let command = if id.is_some() { "refresh" } else { "subscribe" };
        let call = self.call(command, &params).boxed();
        let reply = self.pending.insert(call).await;
        self.pending = None;
        let grant: Grant = reply?.decode().map_err(|error| {
            ErrorBody::from_edge_code(
                EdgeCode::HandlerError,
                format!("invalid lease in reply: {error}"),
            )
        })?;
        // The expiry time comes from the other realm's clock, which may be wrong, so the remaining
        // duration is clamped.
        let remaining = grant.expires_at_ms.saturating_sub(self.client.clock().now().as_millis());
        let remaining = Duration::from_millis(u64::try_from(remaining).unwrap_or_default());
        let duration = remaining.clamp(self.duration / 8, self.duration);
        self.lease = Some(Lease { id: grant.id, start, duration });
        Ok(())
    }

    /// Calls a command of the other realm's facade. The future does not borrow `self`, which is
    /// not `Sync`.
    fn call(
        &self,
        command: &str,
        params: &LeaseParams<'_>,
    ) -> impl Future<Output = Result<RawJson<'static>, RemoteError>> + Send + use<> {
        let client = self.client.clone();
        let realm = self.uri.realm().clone();
        let path = path(format!("_federation.accepts.{command}"));
        // Serialising strings and integers cannot fail.
        let body = RawJson::from_serialize(params).unwrap_or(RawJson::NULL);
        let timeout = Some(client.0.options.timeout.min(self.duration / 3));
        let options = CallOptions { timeout, ..CallOptions::default() };
        async move { client.call_with(&MxUri::new(realm, path?), &body, &options).await }
    }

    fn now(&self) -> Duration {
        self.client.clock().monotonic()
    }
}

/// Reports a gap whenever the backbone disconnects or reconnects, because the sending realm cannot
/// detect events that are lost in this way.
async fn report_disconnects(mut backbone: ConnectionStates, gaps: watch::Sender<Gaps>) -> ! {
    while let Some(state) = backbone.next().await {
        if matches!(state, ConnectionState::Disconnected(_) | ConnectionState::Connected) {
            Gaps::record(&gaps, 0);
        }
    }
    std::future::pending().await
}

/// Returns whether `path` has the form of a watch's sink or notice path.
pub(crate) fn is_watch_path(path: &MxPath<'_>) -> bool {
    let is_id = |id: &str| id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_mounted = path.mount_segments().next().is_some();
    !is_mounted && path.component_path().strip_prefix("watch.").is_some_and(is_id)
}

fn path(text: String) -> Result<MxPath<'static>, RemoteError> {
    MxPath::new(text).map_err(|error| RemoteError::Topic(error.into()))
}

fn has_code(error: &RemoteError, expected: &str) -> bool {
    matches!(error, RemoteError::Refused { code, .. } if code == expected)
}

/// Returns whether repeating a `subscribe` command cannot succeed.
pub(crate) fn is_permanent(error: &RemoteError) -> bool {
    match error {
        RemoteError::Refused { .. } => {
            has_code(error, codes::BAD_SOURCE)
                || matches!(error.edge_code(), Some(EdgeCode::PolicyDenied | EdgeCode::BadRequest))
        }
        RemoteError::Sign(_) | RemoteError::OutcomeUnknown => false,
        _ => !error.is_retryable(),
    }
}
