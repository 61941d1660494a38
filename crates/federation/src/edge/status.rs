//! Gateway counters, subscription health and metrics.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt as _, unfold};
use mesh_core::guard::ChainCounters;
use mesh_core::message::Message;
use mesh_core::name::RealmName;
use mesh_core::port::{Connection, SubscribeOptions, TransportError};
use mesh_core::subject::Filter;
use metrics::{Label, Unit, counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;

use crate::counters::define_counters;
use crate::local::{RetryingSubscription, SubscriptionEvent};
use crate::{PendingRequests, RequestCounts};

define_counters! {
    /// Message totals since the gateway started.
    pub struct EdgeCounters, pub(super) struct Counters {
        /// Messages received from a mailbox.
        received,
        /// Messages dropped without a reply.
        dropped,
        /// Requests refused with an error reply before reaching a component.
        nacked,
        /// Messages that passed the guards but could not be routed.
        unroutable,
        /// Messages refused because a concurrency limit was reached.
        overloaded,
        /// Requests forwarded to a component.
        requests_forwarded,
        /// Requests that received a component's reply.
        replied,
        /// Requests that timed out.
        timed_out,
        /// Requests with no responders.
        no_responders,
        /// Requests that could not be published on the local bus for another reason.
        requests_failed,
        /// Component replies that were too large for the backbone.
        oversized,
        /// Late or duplicate component replies, which were discarded.
        late_replies,
        /// Component replies meant for another replica.
        other_replies,
        /// Events published on the local bus.
        events_forwarded,
        /// Events that could not be published on the local bus.
        events_failed,
        /// Replies received from other realms.
        replies_received,
        /// Replies forwarded to the other replicas.
        replies_to_replica,
        /// Replies from another replica that matched a local request.
        replies_from_replica,
        /// Replies that matched no request.
        replies_unmatched,
        /// Replies sent to other realms.
        replies_sent,
        /// Replies that could not be sent to other realms.
        replies_failed,
        /// Messages whose processing panicked.
        panicked,
        /// Loss notices sent to local sinks.
        loss_notifications_sent,
        /// Losses that could not be reported to the sink.
        loss_notifications_failed,
    }
}

/// A snapshot of a gateway's state and counters.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct EdgeStatus {
    /// The local realm.
    pub realm: RealmName,
    /// The mailbox subscriptions, followed by the subscriptions on the local bus.
    pub subscriptions: Vec<SubscriptionStatus>,
    /// The totals of each guard.
    pub guards: ChainCounters,
    /// The message totals.
    pub counters: EdgeCounters,
    /// Requests that wait for a component's reply.
    pub pending: usize,
    /// Requests in flight, including those whose reply is being sent.
    pub in_flight: usize,
    /// Realms with a request in flight.
    pub realms: usize,
    /// Messages that wait for an asynchronous guard.
    pub waiting: usize,
    /// Statistics of this realm's outgoing requests, if it has a request table.
    pub outgoing_requests: Option<RequestCounts>,
    /// Whether another gateway of this realm, on the same local bus, does not share this one's
    /// [state](crate::Stores). Events and retried commands can then be delivered twice. This clears
    /// 15 s after that gateway has stopped.
    pub replica_conflict: bool,
}

impl EdgeStatus {
    /// Returns whether all subscriptions are active, and there is no
    /// [`replica_conflict`](Self::replica_conflict).
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        !self.replica_conflict && self.subscriptions.iter().all(|subscription| subscription.active)
    }

    /// Returns the number of messages that the mailbox subscriptions lost.
    #[must_use]
    pub fn lost(&self) -> u64 {
        let mailboxes =
            self.subscriptions.iter().filter(|subscription| subscription.side != Side::Local);
        mailboxes.map(|subscription| subscription.lost).sum()
    }
}

/// One of a gateway's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The backbone that realms share.
    Backbone,
    /// The [second backbone](super::GatewayOptions::also_listen), from which the gateway only receives.
    AlsoListen,
    /// The realm's local bus.
    Local,
}

impl Side {
    /// Returns the connection's key in a configuration file: `backbone`, `also_listen` or `local`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Backbone => "backbone",
            Self::AlsoListen => "also_listen",
            Self::Local => "local",
        }
    }
}

/// The state of one of a gateway's subscriptions.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SubscriptionStatus {
    /// The subject filter.
    pub filter: Filter,
    /// The connection.
    pub side: Side,
    /// The kind of broker, such as `nats` or `rabbitmq`.
    pub system: &'static str,
    /// Whether the subscription is active. The gateway resubscribes until the connection is closed.
    pub active: bool,
    /// Messages received.
    pub received: u64,
    /// Messages lost because the buffer was full or the transport could not convert them to a
    /// [`Message`].
    pub lost: u64,
    /// Disconnects, during which messages may have been missed.
    pub interrupted: u64,
    /// Unexpected ends of the subscription and failed attempts to resubscribe.
    pub ended: u64,
    /// The cause of the current disconnect, or else the last subscription error.
    pub last_error: Option<TransportError>,
}

/// A subscription that keeps its [`SubscriptionStatus`] up to date.
pub(super) struct MonitoredSubscription {
    pub(super) status: Arc<Mutex<SubscriptionStatus>>,
    subscription: RetryingSubscription,
    /// The request table, which is told of possible message loss so that each
    /// [`Watch`](crate::Watch) can report it.
    pub(super) pending_requests: Option<PendingRequests>,
}

impl MonitoredSubscription {
    pub(super) async fn open(
        connection: &Connection,
        side: Side,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Self, TransportError> {
        let mut subscription =
            RetryingSubscription::open(connection.clone(), filter.clone(), options).await?;
        subscription.untrusted = side != Side::Local;
        let status = SubscriptionStatus {
            filter,
            side,
            system: connection.system(),
            active: true,
            received: 0,
            lost: 0,
            interrupted: 0,
            ended: 0,
            last_error: None,
        };
        Ok(Self { status: Arc::new(Mutex::new(status)), subscription, pending_requests: None })
    }

    /// Returns the messages as a stream that ends when the connection is closed.
    pub(super) fn into_stream(self) -> BoxStream<'static, Message> {
        unfold(self, |mut this| async move { Some((this.next().await?, this)) }).fuse().boxed()
    }

    /// Like [`into_stream`](Self::into_stream), but unsubscribes when `stop` completes. The stream
    /// then ends after the messages that were in transit.
    pub(super) fn drain_on(self, stop: BoxFuture<'static, ()>) -> BoxStream<'static, Message> {
        let messages = unfold((self, stop.fuse()), |(mut this, mut stop)| async move {
            loop {
                tokio::select! {
                    biased;
                    () = &mut stop => this.subscription.drain(),
                    message = this.next() => return Some((message?, (this, stop))),
                }
            }
        });
        messages.fuse().boxed()
    }

    async fn next(&mut self) -> Option<Message> {
        loop {
            let item = self.subscription.next().await;
            if let (
                SubscriptionEvent::Gap(_) | SubscriptionEvent::Resubscribed,
                Some(pending_requests),
            ) = (&item, &self.pending_requests)
            {
                pending_requests.report_mailbox_gap();
            }
            let mut status = self.status.lock();
            let side = status.side.as_str();
            match item {
                SubscriptionEvent::Message(message) => {
                    status.received += 1;
                    return Some(message);
                }
                SubscriptionEvent::Gap(Some(lost)) => {
                    // A flood causes many gaps, so warn only each time that the total doubles.
                    let total = status.lost + lost;
                    if total.checked_ilog2() > status.lost.checked_ilog2() {
                        tracing::warn!(side, filter = %status.filter, total, "slow consumer: messages lost");
                    }
                    status.lost = total;
                }
                SubscriptionEvent::Gap(None) => {
                    status.interrupted += 1;
                    tracing::warn!(side, filter = %status.filter, "subscription interrupted: messages may be lost");
                }
                SubscriptionEvent::Lost(error) => {
                    tracing::warn!(side, filter = %status.filter, %error, "subscription lost");
                    status.active = false;
                    status.ended += 1;
                    status.last_error = Some(error);
                }
                SubscriptionEvent::Resubscribed => {
                    status.active = true;
                    tracing::info!(side, filter = %status.filter, "resubscribed");
                }
                SubscriptionEvent::Closed => return None,
            }
        }
    }
}

impl Drop for MonitoredSubscription {
    fn drop(&mut self) {
        self.status.lock().active = false;
    }
}

const DURATION: &str = "mesh.federation.request.duration";
const PASSED: &str = "mesh.federation.guard.passed";
const REFUSED: &str = "mesh.federation.guard.refused";
const SHADOW_REFUSED: &str = "mesh.federation.guard.shadow_refused";
const LOST: &str = "mesh.federation.lost";
const SUBSCRIPTION_ACTIVE: &str = "mesh.federation.subscription.active";
const PENDING: &str = "mesh.federation.pending";
const WAITING: &str = "mesh.federation.waiting";

/// Returns the metric name suffix for a field of [`EdgeCounters`], and its `outcome` label if
/// several fields share the metric.
fn metric_for(field: &'static str) -> (&'static str, Option<&'static str>) {
    let (metric, outcome) = match field {
        "requests_forwarded" => ("requests", "forwarded"),
        "no_responders" => ("requests", "no_responders"),
        "requests_failed" => ("requests", "publish_failed"),
        "events_forwarded" => ("events", "forwarded"),
        "events_failed" => ("events", "failed"),
        "replies_sent" => ("replies", "sent"),
        "replies_failed" => ("replies", "failed"),
        "replies_to_replica" => ("replies", "to_replica"),
        "replies_from_replica" => ("replies", "from_replica"),
        "loss_notifications_sent" => ("loss_notifications", "sent"),
        "loss_notifications_failed" => ("loss_notifications", "failed"),
        _ => return (field, None),
    };
    (metric, Some(outcome))
}

/// Reports a gateway's metrics. Labels never contain text chosen by another realm.
#[derive(Debug)]
pub(super) struct Metrics {
    labels: Vec<Label>,
}

impl Metrics {
    pub(super) fn new(system: &'static str, realm: &RealmName) -> Self {
        metrics::describe_histogram!(DURATION, Unit::Seconds, "Time until a component replied.");
        describe_counter!(PASSED, Unit::Count, "Messages that passed a guard.");
        describe_counter!(REFUSED, Unit::Count, "Messages refused by a guard.");
        describe_counter!(SHADOW_REFUSED, Unit::Count, "Refusals by a guard in shadow mode.");
        describe_counter!(LOST, Unit::Count, "Messages lost to a full subscription buffer.");
        describe_gauge!(
            SUBSCRIPTION_ACTIVE,
            Unit::Count,
            "1 if the subscription is active, otherwise 0."
        );
        describe_gauge!(PENDING, Unit::Count, "Requests that wait for a component's reply.");
        describe_gauge!(WAITING, Unit::Count, "Messages that wait for a guard.");
        let realm = Label::new("mx.realm", realm.as_str().to_owned());
        Self { labels: vec![Label::new("messaging.system", system), realm] }
    }

    pub(super) fn record_latency(&self, latency: Duration) {
        metrics::histogram!(DURATION, self.labels.clone()).record(latency);
    }

    pub(super) fn report(&self, status: &EdgeStatus) {
        let with_label = |label: Label| [self.labels.clone(), vec![label]].concat();
        for (field, total) in status.counters.iter() {
            let (name, outcome) = metric_for(field);
            let mut labels = self.labels.clone();
            labels.extend(outcome.map(|outcome| Label::new("outcome", outcome)));
            counter!(format!("mesh.federation.{name}"), labels).absolute(total);
        }
        for guard in &status.guards.guards {
            let labels = with_label(Label::new("mx.guard", guard.guard));
            counter!(PASSED, labels.clone()).absolute(guard.passed);
            counter!(REFUSED, labels.clone()).absolute(guard.refused);
            counter!(SHADOW_REFUSED, labels).absolute(guard.shadow_refused);
        }
        for subscription in &status.subscriptions {
            let labels = vec![
                Label::new("messaging.system", subscription.system),
                Label::new("mx.realm", status.realm.to_string()),
                Label::new("mx.side", subscription.side.as_str()),
                Label::new("messaging.destination.name", subscription.filter.to_string()),
            ];
            counter!(LOST, labels.clone()).absolute(subscription.lost);
            gauge!(SUBSCRIPTION_ACTIVE, labels).set(u8::from(subscription.active));
        }
        gauge!(PENDING, self.labels.clone()).set(status.pending as f64);
        gauge!(WAITING, self.labels.clone()).set(status.waiting as f64);
    }
}
