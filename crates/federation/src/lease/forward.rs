//! Delivery of events and notices to sinks, through one bounded queue per sink realm.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_core::json::RawJson;
use mesh_core::log_limit::LogLimit;
use mesh_core::message::Message;
use mesh_core::mx::{DEFAULT_MAX_BYTES, MxPath, PathError};
use mesh_core::name::RealmName;
use mesh_core::port::{Capability, Clock, Connection, ErrorKind, PublishOptions, TransportError};
use mesh_core::time::Backoff;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};

use super::notice::{EndReason, Notice, NoticeKind, notice_path};
use super::table::{Lease, LeaseId};
use super::via;
use crate::counters::define_counters;
use crate::edge::is_undelivered;
use crate::event::{Event, EventError};
use crate::outbox::{Backlog, Outbox, Pending, Sender};
use crate::{ListedRealms, Random, Sign};

const BACKOFF: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_secs(2) };

/// The maximum size of the messages to unlisted realms that are encoded and unconfirmed at a time.
/// One realm's window takes less than a fifth of it.
pub(super) const UNLISTED_BYTES: usize = 16 << 20;
/// The least that a message counts for. Unlisted realms therefore have at most 2,048 unconfirmed
/// messages, which is half of what the adapters allow.
const MIN_SHARE_BYTES: usize = 8 << 10;

/// The minimum time between warnings.
pub(super) const WARNING_INTERVAL: Duration = Duration::from_secs(10);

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
    /// The maximum number of queued events per realm, including those that await the backbone's
    /// confirmation. Default: 1,024.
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
    /// The number of missed events of each lease whose [`QueueItem::Missed`] has no count yet.
    pub(super) missed: Mutex<HashMap<LeaseId, u64>>,
    /// The counts of the `missed` notices that could not be sent. The service queues them again for
    /// as long as their leases last.
    pub(super) unreported: Mutex<BTreeMap<LeaseId, u64>>,
    pub(super) notice_failed: Notify,
    /// Set at shutdown, which must not wait for a realm that has gone.
    pub(super) is_closing: AtomicBool,
    pub(super) listed: ListedRealms,
    pub(super) unlisted_bytes: Arc<Semaphore>,
    /// The leases to end. If the channel is full, a lease is reported again by its next event.
    pub(super) denied: mpsc::Sender<LeaseId>,
    pub(super) warnings: LogLimit,
}

/// An event or notice in the queue of its sink's realm.
pub(super) struct Queued {
    id: LeaseId,
    lease: Arc<Lease>,
    item: QueueItem,
    /// The monotonic time after which a failure is not retried. It starts when the item is queued,
    /// or a full queue for a realm that has gone would be retried for hours.
    deadline: Duration,
    /// Retries reuse the message ID, so that the receiver can discard duplicates.
    msg_id: OnceLock<String>,
    /// Whether an attempt ended without an answer from the backbone.
    may_have_arrived: AtomicBool,
}

pub(super) enum QueueItem {
    Event(Arc<Payload>),
    Ended(EndReason),
    /// A `missed` notice, which takes its count when it is first sent. A lease has at most one in
    /// the queue that has no count yet.
    Missed(OnceLock<u64>),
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
pub(super) enum SendError {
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
                if self.push_notice(id, Arc::clone(lease), QueueItem::Missed(OnceLock::new())) {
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
    type Error = SendError;

    fn clock(&self) -> &dyn Clock {
        &**self.backbone.clock()
    }

    async fn send(
        &self,
        sink: &RealmName,
        queued: Arc<Queued>,
    ) -> Result<Pending<SendError>, SendError> {
        let permit = self.unlisted_permit(sink, &queued.item).await;
        // Each attempt encodes the item again, so that a waiting realm holds no copy of it.
        let message = self.encode(&queued)?;
        let transport = self.backbone.transport();
        // A lease usually expires because its realm has gone, so nobody awaits its `ended` notice.
        let require_receiver = transport.capabilities().has(Capability::ReceiverCheck)
            && !matches!(queued.item, QueueItem::Ended(_));
        let options = PublishOptions { require_receiver, ..PublishOptions::confirmed() };
        let pending = transport.publish_pipelined(message, options).await?;
        Ok(Box::pin(async move {
            let result = pending.await;
            drop(permit);
            if result.as_ref().is_err_and(|error| !is_undelivered(error.kind())) {
                queued.may_have_arrived.store(true, Ordering::Relaxed);
            }
            Ok(result?)
        }))
    }

    fn retry_delay(&self, queued: &Queued, error: &SendError, retries: u32) -> Option<Duration> {
        let SendError::Backbone(error) = error else { return None };
        let is_retryable = match error.kind() {
            ErrorKind::NoResponders => !self.is_closing.load(Ordering::Relaxed),
            ErrorKind::Disconnected => true,
            _ => error.is_retryable(),
        };
        let delay = BACKOFF.max_delay(retries);
        let has_time = self.clock().monotonic().saturating_add(delay) < queued.deadline;
        (is_retryable && has_time).then_some(delay)
    }

    fn finish(
        outbox: &Arc<Outbox<Self>>,
        sink: &RealmName,
        queued: &Queued,
        result: Result<(), SendError>,
    ) {
        let this = &outbox.sender;
        let Queued { id, lease, item, .. } = queued;
        let Err(error) = result else {
            return increment(match item {
                QueueItem::Event(_) => &this.counts.forwarded,
                QueueItem::Ended(_) | QueueItem::Missed(_) => &this.counts.notices,
            });
        };
        this.warn(sink, *id, &error);
        match item {
            QueueItem::Event(_) => {
                increment(&this.counts.undelivered);
                // A listed realm keeps its leases while its permissions are corrected.
                if matches!(error, SendError::Backbone(error) if error.kind() == ErrorKind::Denied)
                    && !this.listed.contains(sink.as_str())
                {
                    let _ = this.denied.try_send(*id);
                }
                let is_lost = !queued.may_have_arrived.load(Ordering::Relaxed);
                outbox.notify_missed(*id, lease, is_lost.into());
            }
            // A sink learns of an end from its next refresh, but of a gap only from its notice.
            QueueItem::Ended(_) => increment(&this.counts.notices_lost),
            QueueItem::Missed(events) => {
                increment(&this.counts.notices_lost);
                if let SendError::Backbone(_) = error {
                    *this.unreported.lock().entry(*id).or_default() += this.missed(*id, events);
                    this.notice_failed.notify_one();
                }
            }
        }
    }
}

impl SinkSender {
    fn queued(&self, id: LeaseId, lease: Arc<Lease>, item: QueueItem) -> Queued {
        Queued {
            id,
            lease,
            item,
            deadline: self.clock().monotonic().saturating_add(self.limits.retry_timeout),
            msg_id: OnceLock::new(),
            may_have_arrived: AtomicBool::new(false),
        }
    }

    /// Waits for a share of [`UNLISTED_BYTES`], unless `sink` is listed.
    async fn unlisted_permit(
        &self,
        sink: &RealmName,
        item: &QueueItem,
    ) -> Option<OwnedSemaphorePermit> {
        if self.listed.contains(sink.as_str()) {
            return None;
        }
        let bytes = match item {
            QueueItem::Event(payload) => payload.body.as_str().len(),
            QueueItem::Ended(_) | QueueItem::Missed(_) => 0,
        };
        // A body has at most 1 MiB.
        let share = u32::try_from(bytes.max(MIN_SHARE_BYTES)).ok()?;
        Arc::clone(&self.unlisted_bytes).acquire_many_owned(share).await.ok()
    }

    /// Returns the count of a `missed` notice. The first call takes it, so that later losses get a
    /// notice of their own.
    fn missed(&self, id: LeaseId, events: &OnceLock<u64>) -> u64 {
        *events.get_or_init(|| self.missed.lock().remove(&id).unwrap_or(0))
    }

    fn warn(&self, sink: &RealmName, id: LeaseId, error: &dyn std::fmt::Display) {
        if self.warnings.admit(self.backbone.clock().monotonic()) {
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

    fn encode(&self, queued: &Queued) -> Result<Message, SendError> {
        let Queued { id, lease, item, msg_id, .. } = queued;
        let msg_id = msg_id.get_or_init(|| self.random.id());
        let encode =
            |event: Event<'_>| event.to_message(msg_id, self.clock().now(), self.signer.as_deref());
        let kind = match item {
            QueueItem::Event(payload) => {
                let Payload { body, trace_id, via, .. } = &**payload;
                let trace_id = trace_id.as_deref();
                return Ok(encode(Event { trace_id, via, ..self.event(lease, body) })?);
            }
            QueueItem::Ended(reason) => NoticeKind::Ended(*reason),
            QueueItem::Missed(events) => NoticeKind::Missed(self.missed(*id, events)),
        };
        let from = MxPath::new(NOTICE_SOURCE)?;
        let to = notice_path(&lease.sink_path)?;
        let body = Notice::new(lease, kind).to_json();
        Ok(encode(Event { from_path: Some(&from), to_path: &to, ..self.event(lease, &body) })?)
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
}

/// Extracts the trace ID from a message's `traceparent` header.
fn trace_id(message: &Message) -> Option<String> {
    let id = message.headers().value("traceparent")?.split('-').nth(1)?;
    let valid = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    valid.then(|| id.to_owned())
}
