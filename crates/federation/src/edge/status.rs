//! Gateway counters, subscription health and metrics.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _, unfold};
use mesh_core::guard::ChainCounters;
use mesh_core::message::Message;
use mesh_core::name::RealmName;
use mesh_core::port::{Connection, SubscribeOptions, TransportError};
use mesh_core::subject::Filter;
use metrics::{Label, Unit, counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;

use crate::counted::counted;
use crate::local::{Heard, Listening};
use crate::{AnswerCounts, Answers};

counted! {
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
        asked,
        /// Requests that received a component's reply.
        replied,
        /// Requests that timed out.
        timed_out,
        /// Requests with no responders.
        nobody,
        /// Requests that could not be published on the local bus for another reason.
        unsent,
        /// Component replies that were too large for the backbone.
        oversized,
        /// Late or duplicate component replies, which were discarded.
        late_replies,
        /// Component replies meant for another replica.
        other_replies,
        /// Events published on the local bus.
        told,
        /// Events that could not be published on the local bus.
        untold,
        /// Replies received from other realms.
        answers,
        /// Replies forwarded to the other replicas.
        handed_over,
        /// Replies from another replica that matched a local request.
        taken_over,
        /// Replies that matched no request.
        unknown_answers,
        /// Replies sent to other realms.
        sent,
        /// Replies that could not be sent to other realms.
        unsent_answers,
        /// Messages whose processing panicked.
        panicked,
        /// Loss notices sent to local sinks.
        notices,
        /// Losses that could not be reported to the sink.
        unnoticed,
    }
}

/// A snapshot of a gateway's state and counters.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct EdgeStatus {
    /// The local realm.
    pub realm: RealmName,
    /// The mailbox subscriptions, followed by the subscriptions on the local bus.
    pub ears: Vec<SubscriptionStatus>,
    /// The totals of each guard.
    pub guards: ChainCounters,
    /// The message totals.
    pub counters: EdgeCounters,
    /// Requests that wait for a component's reply.
    pub pending: usize,
    /// Requests in flight, including those whose reply is being sent.
    pub under_way: usize,
    /// Realms with a request in flight.
    pub realms: usize,
    /// Messages that wait for an asynchronous guard.
    pub waiting: usize,
    /// Statistics of this realm's outgoing requests, if it has a request table.
    pub answers: Option<AnswerCounts>,
}

impl EdgeStatus {
    /// Returns whether all subscriptions are active.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.ears.iter().all(|subscription| subscription.listening)
    }

    /// Returns the number of messages that the mailbox subscriptions lost.
    #[must_use]
    pub fn lost(&self) -> u64 {
        let mailboxes = self.ears.iter().filter(|subscription| subscription.on == On::Backbone);
        mailboxes.map(|subscription| subscription.lost).sum()
    }
}

/// One of a gateway's two connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "a gateway has two connections")]
pub enum On {
    /// The backbone that realms share.
    Backbone,
    /// The realm's local bus.
    Local,
}

/// The state of one of a gateway's subscriptions.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SubscriptionStatus {
    /// The subject filter.
    pub filter: Filter,
    /// The connection.
    pub on: On,
    /// Whether the subscription is active. The gateway resubscribes until the connection is closed.
    pub listening: bool,
    /// Messages received.
    pub heard: u64,
    /// Messages lost to a full buffer or because they could not be represented.
    pub lost: u64,
    /// Disconnects, during which messages may have been missed.
    pub interrupted: u64,
    /// Unexpected ends of the subscription and failed attempts to resubscribe.
    pub ended: u64,
    /// The cause of the current disconnect, or else the last subscription error.
    pub why: Option<TransportError>,
}

/// A subscription that keeps its [`SubscriptionStatus`] up to date.
pub(super) struct MonitoredSubscription {
    pub(super) status: Arc<Mutex<SubscriptionStatus>>,
    subscription: Listening,
    /// Notified of gaps, so that watches can report them.
    pub(super) answers: Option<Answers>,
}

impl MonitoredSubscription {
    pub(super) async fn open(
        connection: &Connection,
        on: On,
        filter: Filter,
        options: SubscribeOptions,
    ) -> Result<Self, TransportError> {
        let subscription = Listening::open(connection.clone(), filter.clone(), options).await?;
        let status = SubscriptionStatus {
            filter,
            on,
            listening: true,
            heard: 0,
            lost: 0,
            interrupted: 0,
            ended: 0,
            why: None,
        };
        Ok(Self { status: Arc::new(Mutex::new(status)), subscription, answers: None })
    }

    /// Returns the messages as a stream that ends when the connection is closed.
    pub(super) fn into_stream(self) -> BoxStream<'static, Message> {
        unfold(self, |mut this| async move { Some((this.next().await?, this)) }).fuse().boxed()
    }

    async fn next(&mut self) -> Option<Message> {
        loop {
            let item = self.subscription.next().await;
            if let (Heard::Gap(_) | Heard::Back, Some(answers)) = (&item, &self.answers) {
                answers.report_mailbox_gap();
            }
            let mut status = self.status.lock();
            match item {
                Heard::Message(message) => {
                    status.heard += 1;
                    return Some(message);
                }
                Heard::Gap(Some(lost)) => {
                    status.lost += lost;
                    tracing::warn!(filter = %status.filter, lost, "slow consumer: messages lost");
                }
                Heard::Gap(None) => {
                    status.interrupted += 1;
                    tracing::warn!(filter = %status.filter, "interrupted: messages may be lost");
                }
                Heard::Away(error) => {
                    tracing::warn!(filter = %status.filter, %error, "subscription lost");
                    status.listening = false;
                    status.ended += 1;
                    status.why = Some(error);
                }
                Heard::Back => {
                    status.listening = true;
                    tracing::info!(filter = %status.filter, "resubscribed");
                }
                Heard::Closed => return None,
            }
        }
    }
}

impl Drop for MonitoredSubscription {
    fn drop(&mut self) {
        self.status.lock().listening = false;
    }
}

const DURATION: &str = "mesh.federation.request.duration";
const PASSED: &str = "mesh.federation.guard.passed";
const REFUSED: &str = "mesh.federation.guard.refused";
const SHADOW_REFUSED: &str = "mesh.federation.guard.shadow_refused";
const LOST: &str = "mesh.federation.lost";
const LISTENING: &str = "mesh.federation.listening";
const PENDING: &str = "mesh.federation.pending";
const WAITING: &str = "mesh.federation.waiting";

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
        describe_gauge!(LISTENING, Unit::Count, "1 if the subscription is active, otherwise 0.");
        describe_gauge!(PENDING, Unit::Count, "Requests that wait for a component's reply.");
        describe_gauge!(WAITING, Unit::Count, "Messages that wait for a guard.");
        let realm = Label::new("mx.realm", realm.as_str().to_owned());
        Self { labels: vec![Label::new("messaging.system", system), realm] }
    }

    pub(super) fn record_latency(&self, latency: Duration) {
        metrics::histogram!(DURATION, self.labels.clone()).record(latency);
    }

    pub(super) fn report(&self, status: &EdgeStatus) {
        let with = |label: Label| [self.labels.clone(), vec![label]].concat();
        for (name, total) in status.counters.iter() {
            counter!(format!("mesh.federation.{name}"), self.labels.clone()).absolute(total);
        }
        for guard in &status.guards.guards {
            let labels = with(Label::new("mx.guard", guard.guard));
            counter!(PASSED, labels.clone()).absolute(guard.passed);
            counter!(REFUSED, labels.clone()).absolute(guard.refused);
            counter!(SHADOW_REFUSED, labels).absolute(guard.shadow_refused);
        }
        for subscription in &status.ears {
            let subject = subscription.filter.to_string();
            let labels = with(Label::new("messaging.destination.name", subject));
            counter!(LOST, labels.clone()).absolute(subscription.lost);
            gauge!(LISTENING, labels).set(u8::from(subscription.listening));
        }
        gauge!(PENDING, self.labels.clone()).set(status.pending as f64);
        gauge!(WAITING, self.labels.clone()).set(status.waiting as f64);
    }
}
