//! Watches that a gateway runs for an admin client: the client's [`RemoteWatch`], and the gateway's
//! [`Relays`].
//!
//! 1. The client chooses an ID, subscribes to `watch.<id>.emits.item`, and sends `watch`.
//! 2. The replica that receives it watches the event, and publishes [numbered](Numbered) items.
//! 3. The client sends `renew` every 10 s, and `unwatch` at the end. If no replica knows the watch,
//!    the client starts again with a new ID.
//!
//! A realm's replicas share these commands, so `renew` and `unwatch` can reach one that does not run
//! the watch. They are therefore passed on as a request to `watch.<id>.emits.control`, which only
//! the right replica serves. That path is in the `emits` plane because gateways may already use it.
//!
//! The client detects lost items from a jump in the numbers. Each renewal also causes a heartbeat,
//! which reveals the loss of the latest items.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{EdgeCode, ErrorBody, MxPath, Plane, Topic};
use mesh_core::name::RealmName;
use mesh_core::port::{PublishOptions, SubscribeOptions};
use mesh_core::subject::Subject;
use mesh_core::text::error_chain;
use mesh_core::time::Backoff;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval};

use super::REQUEST_TIMEOUT;
use super::client::{AdminClient, AdminError, is_outage};
use super::wire::{
    Command, RemoteFailure, WatchId, WatchItem, WatchKnown, WatchReply, WatchRequest, bad_request,
    decode, handler_error, raw_value, reply,
};
use crate::local::{RetryingSubscription, SubscriptionEvent};
use crate::outbox::WINDOW;
use crate::remote::is_permanent;
use crate::{
    Call, ComponentHost, HostError, HostOptions, OsRandom, Random as _, RealmClient, RemoteError,
    Reply, Watch, WatchEnd, WatchEvent,
};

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

/// A message on `watch.<id>.emits.item`.
#[derive(Serialize, Deserialize)]
struct Numbered {
    /// The sequence number of the item, starting at 1. A heartbeat has that of the next item.
    number: u64,
    /// `None` in a heartbeat.
    item: Option<WatchItem>,
    /// Whether the watch has ended only on this gateway, so that the client should start it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    restart: bool,
}

impl Numbered {
    fn heartbeat(number: u64) -> Self {
        Self { number, item: None, restart: false }
    }
}

/// A request to the replica that runs a watch.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum WatchControl {
    Renew,
    Stop,
}

/// Returns the path `name` of a watch, or `None` if `id` is not 32 lowercase hex digits.
fn watch_path(id: &str, name: &str) -> Option<MxPath<'static>> {
    let is_valid = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    MxPath::new(format!("watch.{id}.emits.{name}")).ok().filter(|_| is_valid)
}

fn item_subject(realm: &RealmName, id: &str) -> Option<Subject> {
    Topic::internal(realm, &watch_path(id, "item")?).ok()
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

impl<'a> RemoteWatch<'a> {
    pub(super) async fn start(client: &'a AdminClient, uri: &str) -> Result<Self, AdminError> {
        let id = OsRandom::new().id();
        let topic = item_subject(client.realm(), &id)
            .ok_or_else(|| AdminError::Subscription("the realm name is too long".into()))?;
        let items = RetryingSubscription::open(
            client.local.clone(),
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
        let reply: WatchReply =
            client.request(Command::Watch, &request, WATCH_START_TIMEOUT).await?;
        if let Some(failure) = reply.failed {
            return Err(failure.into());
        }
        let period = WATCH_LIFETIME / 3;
        let renewal = tokio::time::interval_at(Instant::now() + period, period);
        let id = WatchId { id: request.id };
        let uri = request.uri;
        Ok(Self {
            client,
            uri,
            id,
            items,
            renewal,
            last_number: 0,
            after_gap: None,
            restarts: None,
        })
    }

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

    /// Returns the item in `payload`, or first the gap before it. Returns `None` if there is
    /// neither, or the payload is malformed.
    fn read_item(&mut self, payload: &[u8]) -> Option<WatchItem> {
        let json = RawJson::from_slice(payload, usize::MAX).ok()?;
        let Numbered { number, item, restart } = serde_json::from_str(json.as_str()).ok()?;
        let missed = number.saturating_sub(self.last_number).saturating_sub(1);
        let last = if item.is_some() { number } else { number.saturating_sub(1) };
        self.last_number = self.last_number.max(last);
        if restart {
            self.restarts = Some(0);
            self.renewal.reset_immediately();
            return Some(WatchItem::Missed(missed));
        }
        if missed == 0 {
            return item;
        }
        self.after_gap = item;
        Some(WatchItem::Missed(missed))
    }

    async fn renew(&mut self) -> Result<Renewal, AdminError> {
        if self.restarts.is_none() {
            let reply: WatchKnown =
                self.client.request(Command::Renew, &self.id, REQUEST_TIMEOUT).await?;
            if reply.known {
                return Ok(Renewal::Extended);
            }
        }
        let attempt = self.restarts.unwrap_or(0);
        self.restarts = Some(attempt.saturating_add(1));
        self.renewal.reset_after(RESTART_BACKOFF.max_delay(attempt));
        // The ID changes, because a replica may still publish items under the old one.
        *self = Self::start(self.client, &self.uri).await?;
        Ok(Renewal::Restarted)
    }

    /// Ends the watch. If the gateway is unreachable, the watch expires there instead.
    pub async fn stop(self) {
        if self.restarts.is_some() {
            return;
        }
        let reply =
            self.client.request::<WatchKnown>(Command::Unwatch, &self.id, REQUEST_TIMEOUT).await;
        if let Err(error) = reply {
            tracing::debug!(%error, "cannot stop the watch");
        }
    }
}

/// The watches that one gateway runs for admin clients.
pub(super) struct Relays {
    client: RealmClient,
    /// Has no queue group, because it serves only the paths of this replica's watches.
    host: ComponentHost,
    permits: Arc<Semaphore>,
    tasks: Mutex<JoinSet<()>>,
}

impl Relays {
    pub(super) fn new(client: RealmClient) -> Self {
        let options = HostOptions { group: None, ..HostOptions::default() };
        let local = client.host().local().clone();
        let host = ComponentHost::new(client.realm().clone(), local, options);
        Self {
            client,
            host,
            permits: Arc::new(Semaphore::new(MAX_WATCHES)),
            tasks: Mutex::default(),
        }
    }

    pub(super) async fn start(self: Arc<Self>, WatchRequest { uri, id }: WatchRequest) -> Reply {
        let addresses = item_subject(self.client.realm(), &id).zip(watch_path(&id, "control"));
        let (items, control) =
            addresses.ok_or_else(|| bad_request("`id` must be 32 hex digits"))?;
        let permit = Arc::clone(&self.permits)
            .try_acquire_owned()
            .map_err(|_| ErrorBody::from_edge_code(EdgeCode::RateLimited, "watch limit reached"))?;
        let (sender, expiry) = watch::channel(self.next_expiry());
        let this = Arc::clone(&self);
        let set_expiry = move |call: Call| ready(this.set_expiry(&sender, &call));
        let control = match self.host.accept_in(Plane::Emits, control, set_expiry).await {
            Err(HostError::Transport(error)) => return watch_failed(error.into()),
            accepted => accepted.map_err(bad_request)?,
        };
        let mut watch = match self.client.watch(&uri).await {
            Ok(watch) => watch,
            Err(error) => return watch_failed(error),
        };

        let this = Arc::clone(&self);
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            // This drops `expiry`, so renewals fail from then on.
            this.relay(&mut watch, &items, expiry).await;
            watch.stop().await;
            control.close(CONTROL_TIMEOUT).await;
            drop(permit);
        });
        reply(&WatchReply { failed: None })
    }

    pub(super) async fn renew(self: Arc<Self>, id: WatchId) -> Reply {
        self.control(id, WatchControl::Renew).await
    }

    pub(super) async fn stop(self: Arc<Self>, id: WatchId) -> Reply {
        self.control(id, WatchControl::Stop).await
    }

    /// Waits until the watches that have ended have published their last item.
    pub(super) async fn join(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        while tasks.join_next().await.is_some() {}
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

    /// Publishes the items of a watch in order, until the watch ends or expires.
    async fn relay(&self, watch: &mut Watch, subject: &Subject, expiry: watch::Receiver<Duration>) {
        let items = stream::unfold(Some((1, watch, expiry)), |state| async {
            let (number, watch, mut expiry) = state?;
            let item = self.next_item(number, watch, &mut expiry).await?;
            let is_last = matches!(item.item, Some(WatchItem::Ended(_)));
            let next = number + u64::from(item.item.is_some());
            Some((item, (!is_last).then_some((next, watch, expiry))))
        });
        let transport = self.host.local().transport();
        let sent = items.then(|item| {
            // Serialising integers, strings and valid JSON cannot fail.
            let payload = serde_json::to_vec(&item).unwrap_or_default();
            let message = Message::new(subject.clone(), payload);
            transport.publish_pipelined(message, PublishOptions::confirmed())
        });
        let mut results = sent.map(|sent| async { sent?.await }).boxed().buffered(WINDOW);
        while let Some(result) = results.next().await {
            if let Err(error) = result {
                tracing::warn!(error = error_chain(&error), "cannot publish a watch item");
            }
        }
    }

    /// Returns the next item, a heartbeat after a renewal, or `None` if the watch has expired.
    async fn next_item(
        &self,
        number: u64,
        watch: &mut Watch,
        expiry: &mut watch::Receiver<Duration>,
    ) -> Option<Numbered> {
        let clock = self.host.local().clock();
        let remaining = expiry.borrow().saturating_sub(clock.monotonic());
        if remaining.is_zero() {
            return None;
        }
        let event = tokio::select! {
            event = watch.next() => event,
            () = clock.sleep(remaining) => {
                // A renewal may have arrived while this task was not running.
                let is_renewed = *expiry.borrow() > clock.monotonic();
                return is_renewed.then_some(Numbered::heartbeat(number));
            }
            changed = expiry.changed() => return changed.ok().map(|()| Numbered::heartbeat(number)),
        };
        let restart = matches!(event, WatchEvent::Ended(WatchEnd::Stopped));
        let item = match event {
            WatchEvent::Event(body) => {
                raw_value(&body).map_or(WatchItem::Missed(1), WatchItem::Event)
            }
            WatchEvent::Missed { at_least } => WatchItem::Missed(at_least),
            WatchEvent::Ended(end) => WatchItem::Ended(end_reason(&end)),
        };
        Some(Numbered { number, item: Some(item), restart })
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_network::Network;

    #[tokio::test(start_paused = true)]
    async fn watch_outlasts_an_outage_and_restarts_until_it_is_refused() {
        let network = Network::new();
        let host = network.host(HostOptions::default());
        let failed =
            |retry| json!({"failed": {"kind": "other", "message": "no", "retryable": retry}});
        let replies = Mutex::new([json!({}), failed(true), json!({}), failed(false)].into_iter());
        let start = move |_: Call| ready(reply(&replies.lock().next()));
        let _start = host.accept(Command::Watch.path(), start).await.unwrap();
        let client = AdminClient::new(host.realm().clone(), network.local.connect()).await.unwrap();
        let mut watch = client.watch("matrix://shop/stock.emits.changed").await.unwrap();
        // No gateway serves the renewals for an hour.
        tokio::time::timeout(Duration::from_secs(3605), watch.next()).await.unwrap_err();
        let unknown = |_: Call| async { reply(&WatchKnown { known: false }) };
        let _renew = host.accept(Command::Renew.path(), unknown).await.unwrap();
        assert!(matches!(watch.next().await, Ok(WatchItem::Missed(0))));
        assert!(
            matches!(watch.next().await, Ok(WatchItem::Ended(reason)) if reason == "refused: no")
        );
    }
}
