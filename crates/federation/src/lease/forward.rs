//! Delivery of events and notices to sinks, through one bounded queue per sink realm.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{DEFAULT_MAX_BYTES, MxPath, PathError};
use mesh_core::name::RealmName;
use mesh_core::port::{Capability, Connection, ErrorKind, PublishOptions, TransportError};
use mesh_core::time::Backoff;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc};

use super::notice::{EndReason, Notice, NoticeKind, notice_path};
use super::table::{Lease, LeaseId};
use super::via;
use crate::counters::define_counters;
use crate::event::{Event, EventError};
use crate::outbox::{Backlog, Outbox, Sender};
use crate::{ListedRealms, Random, Sign};

const BACKOFF: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_secs(2) };

/// The maximum number of messages to unlisted realms that are encoded and published at a time.
pub(super) const UNLISTED_PUBLISHES: usize = 16;

/// The minimum time between warnings, because other realms can cause any number of failures.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The sender path of notices.
const NOTICE_SOURCE: &str = "_federation.emits.lease-notice";

define_counters! {
    /// The counters of a facade since it was started.
    pub struct FederationCounts, pub(super) struct Counts {
        /// Leases granted or extended by `subscribe`.
        granted,
        /// Leases extended by `refresh`.
        refreshed,
        /// Leases ended by their owners.
        unsubscribed,
        /// Leases that expired, were evicted or lost their source.
        ended,
        /// Refused commands.
        refused,
        /// Commands refused by the policy. They are included in `refused`.
        denied,
        /// Events sent, counted once per lease.
        forwarded,
        /// Events not sent to a sink because they had already passed through its realm or through
        /// three leases. The sink is not notified.
        looped,
        /// Events dropped because an outbox limit was reached.
        queue_full,
        /// Events dropped because they are not JSON or are nested too deeply for an envelope.
        invalid_events,
        /// Events that the backbone did not accept.
        undelivered,
        /// Events dropped because this gateway did not renew, in time, the lock that makes it the
        /// active forwarder.
        withheld,
        /// Interruptions and overflows of source subscriptions on the local bus.
        gaps,
        /// Notices sent.
        notices,
        /// Notices that could not be sent. A `missed` notice is tried again while its lease lasts.
        notices_lost,
        /// Invalid entries in the shared store, which were skipped.
        invalid_records,
        /// Failed calls to the shared store.
        store_failures,
        /// Unexpired leases loaded from the shared store on becoming the active forwarder.
        restored,
    }
}

pub(super) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Limits on the events that are queued for the backbone.
///
/// An event that exceeds a limit is dropped and counted, and its sink receives a [`Notice`].
/// Only the limits per realm apply to [listed](super::FederationOptions::listed) realms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxLimits {
    /// The maximum number of queued events per realm. Default: 1,024.
    pub per_realm: usize,
    /// The maximum total number of queued events, counted once per lease. Default: 1,000,000.
    pub total: usize,
    /// The maximum total size of queued event bodies. A body that is queued for several realms
    /// counts once. Default: 64 MiB.
    pub bytes: usize,
    /// The maximum size of queued event bodies per realm. Default: 8 MiB.
    pub bytes_per_realm: usize,
    /// How long a message is retried while the backbone is unavailable or the sink's realm has no
    /// gateway there. The time in the queue counts. Default: 30 s.
    pub retry_timeout: Duration,
}

impl Default for OutboxLimits {
    fn default() -> Self {
        Self {
            per_realm: 1_024,
            total: 1_000_000,
            bytes: 64 << 20,
            bytes_per_realm: 8 << 20,
            retry_timeout: Duration::from_secs(30),
        }
    }
}

/// Publishes queued events and notices to the mailboxes of sink realms.
pub(super) struct SinkSender {
    pub(super) realm: RealmName,
    pub(super) backbone: Connection,
    pub(super) random: Arc<dyn Random>,
    pub(super) signer: Option<Arc<dyn Sign>>,
    pub(super) limits: OutboxLimits,
    /// The maximum number of queued notices per realm.
    pub(super) max_notices: usize,
    pub(super) counts: Arc<Counts>,
    /// The size of all queued event bodies.
    pub(super) queued_bytes: Arc<AtomicUsize>,
    /// The number of missed events of each lease that has a [`QueueItem::Missed`] in its queue.
    pub(super) missed: Mutex<HashMap<LeaseId, u64>>,
    /// The counts of the `missed` notices that could not be sent. The service queues them again for
    /// as long as their leases last.
    pub(super) unreported: Mutex<BTreeMap<LeaseId, u64>>,
    pub(super) notice_failed: Notify,
    /// Set at shutdown, which must not wait for a realm that has gone.
    pub(super) is_closing: AtomicBool,
    pub(super) listed: ListedRealms,
    pub(super) unlisted_publishes: Semaphore,
    /// The leases to end. If the channel is full, a lease is reported again by its next event.
    pub(super) denied: mpsc::Sender<LeaseId>,
    /// The earliest monotonic time of the next warning.
    pub(super) next_warning: Mutex<Duration>,
}

/// An event or notice in the queue of its sink's realm.
pub(super) struct Queued {
    id: LeaseId,
    lease: Arc<Lease>,
    item: QueueItem,
    /// The monotonic time after which a failure is not retried. It starts when the item is queued,
    /// or a full queue for a realm that has gone would be retried for hours.
    deadline: Duration,
}

pub(super) enum QueueItem {
    Event(Arc<Payload>),
    Ended(EndReason),
    /// A placeholder that is sent as a `missed` notice when it reaches the front of the queue. A
    /// lease has at most one in the queue.
    Missed,
}

/// An event body, shared by all of its sinks.
pub(super) struct Payload {
    body: RawJson<'static>,
    trace_id: Option<String>,
    via: Vec<String>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Drop for Payload {
    fn drop(&mut self) {
        self.queued_bytes.fetch_sub(self.body.as_str().len(), Ordering::Relaxed);
    }
}

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Event(#[from] EventError),
    #[error(transparent)]
    Backbone(#[from] TransportError),
}

impl Outbox<SinkSender> {
    /// Queues `message` for each of `sinks`, or a `missed` notice where that is not possible.
    pub(super) fn forward<'a>(
        self: &Arc<Self>,
        message: &Message,
        sinks: impl Iterator<Item = (LeaseId, &'a Arc<Lease>)>,
    ) {
        let SinkSender { limits, counts, listed, queued_bytes, .. } = &self.sender;
        let sinks = sinks.filter(|(id, lease)| {
            let allowed = via::may_forward(message, &lease.sink_realm);
            if !allowed {
                increment(&counts.looped);
                tracing::debug!(sink = %lease.sink_realm, lease = %id, "lease loop; event dropped");
            }
            allowed
        });
        let Some(payload) = self.sender.payload(message) else {
            return sinks.for_each(|(id, lease)| self.notify_missed(id, lease, 1));
        };
        let size = payload.body.as_str().len();
        let body_fits = queued_bytes.load(Ordering::Relaxed) <= limits.bytes;
        for (id, lease) in sinks {
            let is_listed = listed.contains(lease.sink_realm.as_str());
            let has_room = |realm: Backlog, total: Backlog| {
                realm.items - realm.control_items < limits.per_realm
                    && realm.bytes.saturating_add(size) <= limits.bytes_per_realm
                    && (is_listed || body_fits && total.items - total.control_items < limits.total)
            };
            let event = QueueItem::Event(Arc::clone(&payload));
            let item = self.sender.queued(id, Arc::clone(lease), event);
            if !self.push(&lease.sink_realm, item, size, has_room) {
                increment(&counts.queue_full);
                tracing::debug!(sink = %lease.sink_realm, lease = %id, "outbox full; event dropped");
                self.notify_missed(id, lease, 1);
            }
        }
    }

    /// Notifies a sink that it has missed at least `events` events.
    pub(super) fn notify_missed(self: &Arc<Self>, id: LeaseId, lease: &Arc<Lease>, events: u64) {
        match self.sender.missed.lock().entry(id) {
            Entry::Occupied(mut total) => *total.get_mut() = total.get().saturating_add(events),
            Entry::Vacant(total) => {
                if self.push_notice(id, Arc::clone(lease), QueueItem::Missed) {
                    total.insert(events);
                }
            }
        }
    }

    /// Notifies a sink that its lease has ended, after the events that are already queued.
    pub(super) fn notify_ended(self: &Arc<Self>, lease: Arc<Lease>, reason: EndReason) {
        self.push_notice(lease.id(), lease, QueueItem::Ended(reason));
    }

    fn push_notice(self: &Arc<Self>, id: LeaseId, lease: Arc<Lease>, notice: QueueItem) -> bool {
        let limit = self.sender.max_notices;
        let sink = lease.sink_realm.clone();
        let notice = self.sender.queued(id, lease, notice);
        let queued = self.push(&sink, notice, 0, |realm, _| realm.control_items < limit);
        if !queued {
            increment(&self.sender.counts.notices_lost);
            self.sender.warn(&sink, id, &"the outbox is full");
        }
        queued
    }
}

impl Sender for SinkSender {
    type Peer = RealmName;
    type Item = Queued;

    async fn send(outbox: &Arc<Outbox<Self>>, sink: &RealmName, queued: Queued) {
        let Queued { id, lease, item, deadline } = queued;
        let this = &outbox.sender;
        let kind = match item {
            QueueItem::Event(payload) => {
                let event = Event {
                    trace_id: payload.trace_id.as_deref(),
                    via: &payload.via,
                    ..this.event(&lease, &payload.body)
                };
                match this.publish(event, this.options(), deadline).await {
                    Ok(()) => increment(&this.counts.forwarded),
                    Err(error) => {
                        increment(&this.counts.undelivered);
                        this.warn(sink, id, &error);
                        // A listed realm keeps its leases while its permissions are corrected.
                        if matches!(error, SendError::Backbone(error) if error.kind() == ErrorKind::Denied)
                            && !this.listed.contains(sink.as_str())
                        {
                            let _ = this.denied.try_send(id);
                        }
                        outbox.notify_missed(id, &lease, 1);
                    }
                }
                return;
            }
            QueueItem::Ended(reason) => NoticeKind::Ended(reason),
            QueueItem::Missed => NoticeKind::Missed(this.missed.lock().remove(&id).unwrap_or(0)),
        };
        match this.publish_notice(&lease, kind, deadline).await {
            Ok(()) => increment(&this.counts.notices),
            Err(error) => {
                increment(&this.counts.notices_lost);
                this.warn(sink, id, &error);
                // A sink learns of an end from its next refresh, but of a gap only from its notice.
                if let (NoticeKind::Missed(events), SendError::Backbone(_)) = (kind, error) {
                    *this.unreported.lock().entry(id).or_default() += events;
                    this.notice_failed.notify_one();
                }
            }
        }
    }
}

impl SinkSender {
    fn queued(&self, id: LeaseId, lease: Arc<Lease>, item: QueueItem) -> Queued {
        let deadline = self.backbone.clock().monotonic().saturating_add(self.limits.retry_timeout);
        Queued { id, lease, item, deadline }
    }

    /// Returns options that require a receiver, if the backbone can detect that there is none.
    fn options(&self) -> PublishOptions {
        let require_receiver =
            self.backbone.transport().capabilities().has(Capability::ReceiverCheck);
        PublishOptions { require_receiver, ..PublishOptions::confirmed() }
    }

    fn warn(&self, sink: &RealmName, id: LeaseId, error: &dyn std::fmt::Display) {
        let now = self.backbone.clock().monotonic();
        let mut next = self.next_warning.lock();
        if now >= *next {
            *next = now.saturating_add(WARNING_INTERVAL);
            tracing::warn!(%sink, lease = %id, %error, "failed to send a leased event or notice");
        }
    }

    /// Validates an event and adds its size to the total. Counts the event if it is invalid.
    fn payload(&self, message: &Message) -> Option<Arc<Payload>> {
        let body = RawJson::from_slice(message.payload(), DEFAULT_MAX_BYTES).ok();
        let Some(body) = body.filter(|body| body.fits_inside(1)).map(RawJson::into_owned) else {
            increment(&self.counts.invalid_events);
            return None;
        };
        self.queued_bytes.fetch_add(body.as_str().len(), Ordering::Relaxed);
        let queued_bytes = Arc::clone(&self.queued_bytes);
        let via = via::realms(message).map(str::to_owned).collect();
        Some(Arc::new(Payload { body, trace_id: trace_id(message), via, queued_bytes }))
    }

    async fn publish_notice(
        &self,
        lease: &Lease,
        kind: NoticeKind,
        deadline: Duration,
    ) -> Result<(), SendError> {
        let from = MxPath::new(NOTICE_SOURCE)?;
        let to = notice_path(&lease.sink_path)?;
        let body = Notice::new(lease, kind).to_json();
        let event = Event { from_path: Some(&from), to_path: &to, ..self.event(lease, &body) };
        let options = match kind {
            NoticeKind::Missed(_) => self.options(),
            // A lease usually expires because its realm has gone, so nobody awaits this notice.
            NoticeKind::Ended(_) => PublishOptions::confirmed(),
        };
        self.publish(event, options, deadline).await
    }

    /// Addresses `body` from the source of `lease` to its sink.
    fn event<'a>(&'a self, lease: &'a Lease, body: &'a RawJson<'a>) -> Event<'a> {
        Event {
            from: &self.realm,
            from_path: Some(&lease.source),
            to: &lease.sink_realm,
            to_path: &lease.sink_path,
            profile: lease.profile,
            trace_id: None,
            via: &[],
            body,
        }
    }

    async fn publish(
        &self,
        event: Event<'_>,
        options: PublishOptions,
        deadline: Duration,
    ) -> Result<(), SendError> {
        let transport = self.backbone.transport();
        let clock = self.backbone.clock();
        // Retries reuse the message ID, so the receiver can discard duplicates.
        let id = self.random.id();
        let mut attempt = 0;
        loop {
            let permit = if self.listed.contains(event.to.as_str()) {
                None
            } else {
                self.unlisted_publishes.acquire().await.ok()
            };
            // Each attempt encodes the event again, so that a waiting realm holds no copy of it.
            let message = event.to_message(&id, clock.now(), self.signer.as_deref())?;
            let Err(error) = transport.publish(message, options.clone()).await else {
                return Ok(());
            };
            drop(permit);
            let retryable = match error.kind() {
                ErrorKind::NoResponders => !self.is_closing.load(Ordering::Relaxed),
                ErrorKind::Disconnected => true,
                _ => error.is_retryable(),
            };
            let delay = BACKOFF.max_delay(attempt);
            if !retryable || clock.monotonic().saturating_add(delay) >= deadline {
                return Err(error.into());
            }
            clock.sleep(delay).await;
            attempt += 1;
        }
    }
}

/// Extracts the trace ID from a message's `traceparent` header.
fn trace_id(message: &Message) -> Option<String> {
    let id = message.headers().value("traceparent")?.split('-').nth(1)?;
    let valid = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    valid.then(|| id.to_owned())
}
