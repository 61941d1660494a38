//! Delivery of events and notices to sinks, through one bounded queue per sink realm.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{DEFAULT_MAX_BYTES, MxPath, PathError};
use mesh_core::name::RealmName;
use mesh_core::port::{Connection, ErrorKind, PublishOptions, TransportError};
use mesh_core::time::Backoff;
use parking_lot::Mutex;

use super::notice::{EndReason, Notice, NoticeKind, notice_path};
use super::table::{Lease, LeaseId};
use crate::counters::define_counters;
use crate::event::{Event, EventError};
use crate::outbox::{Backlog, Outbox, Sender};
use crate::{Random, Sign};

const BACKOFF: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_secs(2) };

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
        /// Notices that could not be sent.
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxLimits {
    /// The maximum number of queued events per realm. Default: 1,024.
    pub per_realm: usize,
    /// The maximum total size of queued event bodies. A body that is queued for several realms
    /// counts once. Default: 64 MiB.
    pub bytes: usize,
    /// The maximum size of queued event bodies per realm. Default: 8 MiB.
    pub bytes_per_realm: usize,
    /// How long a message is retried while the backbone is unavailable. Default: 30 s.
    pub retry_timeout: Duration,
}

impl Default for OutboxLimits {
    fn default() -> Self {
        Self {
            per_realm: 1_024,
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
        let SinkSender { limits, counts, .. } = &self.sender;
        let Some(payload) = self.sender.payload(message) else {
            return sinks.for_each(|(id, lease)| self.notify_missed(id, lease, 1));
        };
        let size = payload.body.as_str().len();
        let has_room = |realm: Backlog, _: Backlog| {
            realm.items - realm.control_items < limits.per_realm
                && realm.bytes.saturating_add(size) <= limits.bytes_per_realm
        };
        for (id, lease) in sinks {
            let item = (id, Arc::clone(lease), QueueItem::Event(Arc::clone(&payload)));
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
        let queued =
            self.push(&sink, (id, lease, notice), 0, |realm, _| realm.control_items < limit);
        if !queued {
            increment(&self.sender.counts.notices_lost);
            tracing::warn!(%sink, lease = %id, "outbox full; lease notice dropped");
        }
        queued
    }
}

impl Sender for SinkSender {
    type Peer = RealmName;
    type Item = (LeaseId, Arc<Lease>, QueueItem);

    async fn send(outbox: &Arc<Outbox<Self>>, sink: &RealmName, (id, lease, outgoing): Self::Item) {
        let this = &outbox.sender;
        let kind = match outgoing {
            QueueItem::Event(payload) => {
                let (body, trace_id) = (&payload.body, payload.trace_id.as_deref());
                match this.publish(&lease, &lease.source, &lease.sink_path, body, trace_id).await {
                    Ok(()) => increment(&this.counts.forwarded),
                    Err(error) => {
                        increment(&this.counts.undelivered);
                        tracing::warn!(%sink, lease = %id, %error, "failed to forward event");
                        outbox.notify_missed(id, &lease, 1);
                    }
                }
                return;
            }
            QueueItem::Ended(reason) => NoticeKind::Ended(reason),
            QueueItem::Missed => NoticeKind::Missed(this.missed.lock().remove(&id).unwrap_or(0)),
        };
        match this.publish_notice(&lease, kind).await {
            Ok(()) => increment(&this.counts.notices),
            // The sink is not notified of this loss: that notice would fail as well.
            Err(error) => {
                increment(&this.counts.notices_lost);
                tracing::warn!(%sink, lease = %id, %error, "failed to send lease notice");
            }
        }
    }
}

impl SinkSender {
    /// Validates an event and reserves memory for it. Counts the event if it must be dropped.
    fn payload(&self, message: &Message) -> Option<Arc<Payload>> {
        let body = RawJson::from_slice(message.payload(), DEFAULT_MAX_BYTES).ok();
        let Some(body) = body.filter(|body| body.fits_inside(1)).map(RawJson::into_owned) else {
            increment(&self.counts.invalid_events);
            return None;
        };
        let size = body.as_str().len();
        let total = self.queued_bytes.fetch_add(size, Ordering::Relaxed).saturating_add(size);
        let queued_bytes = Arc::clone(&self.queued_bytes);
        let payload = Payload { body, trace_id: trace_id(message), queued_bytes };
        if total > self.limits.bytes {
            increment(&self.counts.queue_full);
            return None;
        }
        Some(Arc::new(payload))
    }

    async fn publish_notice(&self, lease: &Lease, kind: NoticeKind) -> Result<(), SendError> {
        let (from, to) = (MxPath::new(NOTICE_SOURCE)?, notice_path(&lease.sink_path)?);
        self.publish(lease, &from, &to, &Notice::new(lease, kind).to_json(), None).await
    }

    async fn publish(
        &self,
        lease: &Lease,
        from_path: &MxPath<'_>,
        to_path: &MxPath<'_>,
        body: &RawJson<'_>,
        trace_id: Option<&str>,
    ) -> Result<(), SendError> {
        let event = Event {
            from: &self.realm,
            from_path: Some(from_path),
            to: &lease.sink_realm,
            to_path,
            profile: lease.profile,
            trace_id,
            body,
        };
        let (transport, clock) = (self.backbone.transport(), self.backbone.clock());
        // Retries reuse the message ID, so the receiver can discard duplicates.
        let message = event.to_message(&self.random.id(), clock.now(), self.signer.as_deref())?;
        let deadline = clock.monotonic().saturating_add(self.limits.retry_timeout);
        let mut attempt = 0;
        while let Err(error) = transport.publish(message.clone(), PublishOptions::confirmed()).await
        {
            let retryable = error.is_retryable() || error.kind() == ErrorKind::Disconnected;
            let delay = BACKOFF.max_delay(attempt);
            if !retryable || clock.monotonic().saturating_add(delay) >= deadline {
                return Err(error.into());
            }
            clock.sleep(delay).await;
            attempt += 1;
        }
        Ok(())
    }
}

/// Extracts the trace ID from a message's `traceparent` header.
fn trace_id(message: &Message) -> Option<String> {
    let id = message.headers().value("traceparent")?.split('-').nth(1)?;
    let valid = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    valid.then(|| id.to_owned())
}
