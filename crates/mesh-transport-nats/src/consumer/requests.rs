//! The pull and info requests of an event consumer. [`pull`](super::pull) makes the decisions.

use std::sync::Arc;
use std::time::Duration;

use async_nats::Message;
use async_nats::message::OutboundMessage;
use bytes::Bytes;
use mesh_core::port::{Backlog, DEFAULT_TIMEOUT, ErrorKind, SubscriberState, TransportError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{ConsumerConfig, ConsumerRef, PullSubjects};
use mesh_transport_util::deadline;
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::pull::{Action, EXPIRY, IDLE_EXPIRY, PACE, PIN_TIMEOUT, Pull};
use super::{CONSUME, Consumer, Consumers, NAK, State, ack_message};
use crate::client::Shared;
use crate::error::{error, sanitize};
use crate::jetstream;
use crate::session::{RESEND_INTERVAL, Session};

/// How often the consumer's settings and state are read, outside a takeover.
const INFO_INTERVAL: Duration = Duration::from_secs(5);
/// The same while they are [unlikely to matter](Consumer::needs_info).
const IDLE_INFO_INTERVAL: Duration = Duration::from_secs(60);
/// How long an election takes at most. Pulls that go unserved for longer are reported.
const MAX_ELECTION: Duration = Duration::from_secs(9);
/// How long a takeover may last before that is reported.
const MAX_TAKEOVER: Duration = Duration::from_secs(30);

const TOO_SLOW: &str = "ordered delivery is paused until the server answers within 2 s, because this \
    process could not keep its turn";

/// The response to `CONSUMER.INFO`.
#[derive(Default, Deserialize)]
pub(super) struct Info {
    config: Config,
    num_ack_pending: usize,
    #[serde(default)]
    num_pending: u64,
    #[serde(default)]
    priority_groups: Vec<PriorityGroup>,
    cluster: Option<Cluster>,
}

/// The server writes -1 for no limit.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    /// In nanoseconds.
    ack_wait: u64,
    max_deliver: i64,
    max_ack_pending: i64,
    deliver_subject: Option<String>,
    filter_subject: Option<String>,
    filter_subjects: Vec<String>,
    priority_groups: Vec<String>,
}

#[derive(Deserialize)]
struct PriorityGroup {
    pinned_client_id: Option<String>,
}

#[derive(Deserialize)]
struct Cluster {
    leader: Option<String>,
}

impl Info {
    async fn read(
        shared: &Shared,
        session: &Session,
        consumer: &ConsumerRef,
        deadline: Instant,
    ) -> Result<Self, TransportError> {
        let response = Self::request(shared, session, consumer, deadline).await?;
        let name = consumer.to_string();
        let info: Self = jetstream::parse(CONSUME, &name, &response.payload)?;
        // A member that is starting describes each of its consumers as empty.
        let has_leader = info.cluster.as_ref().is_some_and(|cluster| cluster.leader.is_some());
        if shared.is_clustered && !has_leader {
            return Err(error(ErrorKind::NoQuorum, CONSUME, &name));
        }
        Ok(info)
    }

    /// The subject depends on the account layout, which a client does not know. This function tries
    /// the imported subject first, and remembers which one works.
    async fn request(
        shared: &Shared,
        session: &Session,
        consumer: &ConsumerRef,
        deadline: Instant,
    ) -> Result<Message, TransportError> {
        let PullSubjects { info, imported_info, .. } = PullSubjects::new(&consumer.consumer);
        let request = |subject: &Subject| {
            let message = ack_message(subject.as_str().into(), Bytes::new());
            session.request_with_resends(
                CONSUME,
                move || message.clone(),
                RESEND_INTERVAL,
                deadline,
            )
        };
        if let Some(is_imported) = shared.imports_info.get() {
            return request(if *is_imported { &imported_info } else { &info }).await;
        }
        let (is_imported, response) = match request(&imported_info).await {
            Err(error) if matches!(error.kind(), ErrorKind::Denied | ErrorKind::NoResponders) => {
                match request(&info).await {
                    Err(other) if other.kind() == ErrorKind::Denied => return Err(error),
                    direct => (false, direct?),
                }
            }
            response => (true, response?),
        };
        shared.imports_info.get_or_init(|| is_imported);
        Ok(response)
    }
}

impl Consumers {
    pub(crate) async fn backlog(
        &self,
        shared: &Shared,
        reference: &ConsumerRef,
        deadline: Instant,
    ) -> Result<Backlog, TransportError> {
        let session = shared.slot.session(CONSUME, deadline).await?;
        let info = Info::read(shared, &session, reference, deadline).await?;
        let mut yielded = 0;
        let mut unsettled = 0;
        for consumer in self.list().iter().filter(|it| it.reference == *reference) {
            let state = consumer.state.lock();
            unsettled += state.unacked.len() + state.buffered.len();
            // Otherwise the deliveries have been revoked, and will be yielded again.
            if state.puller.is_active() {
                yielded += state.unacked.len();
            }
        }
        Ok(Backlog {
            caught_up: info.num_pending == 0 && info.num_ack_pending <= yielded,
            unsettled,
        })
    }
}

impl Consumer {
    /// Reads the consumer's settings before the first pull.
    pub(super) async fn load_settings(
        self: &Arc<Self>,
        session: &Session,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        loop {
            match self.refresh(session, deadline).await {
                Err(error)
                    if error.is_retryable()
                        && !session.pending.has_ended()
                        && Instant::now() + PACE < deadline =>
                {
                    sleep(PACE).await;
                }
                result => return result,
            }
        }
    }

    /// Keeps the settings current, and counts the unacknowledged events during a takeover.
    pub(super) async fn watch_info(self: &Arc<Self>) -> ! {
        let mut fresh_until = deadline(IDLE_INFO_INTERVAL);
        loop {
            let is_collecting = {
                let state = self.state.lock();
                !state.puller.is_active() && !state.buffered.is_empty()
            };
            let interval = if is_collecting { PACE } else { INFO_INTERVAL };
            let is_requested = timeout(interval, self.info_due.notified()).await.is_ok();
            if !is_requested && Instant::now() < fresh_until && !self.needs_info() {
                continue;
            }
            fresh_until = deadline(IDLE_INFO_INTERVAL);
            let Some(session) = self.state.lock().session.clone() else { continue };
            // The existence check reports a deleted consumer or a revoked permission.
            if let Err(error) = self.refresh(&session, deadline(DEFAULT_TIMEOUT)).await {
                tracing::debug!(%error, "failed to read the consumer's state");
                fresh_until = Instant::now();
            }
        }
    }

    /// Returns whether the consumer is ordered, may be filling up, or has a problem whose end health
    /// should report.
    fn needs_info(&self) -> bool {
        let SubscriberState { ordered, filters, error, .. } = self.subscriber_state();
        let is_missing = |pattern| !filters.iter().flatten().any(|filter| filter.contains(pattern));
        let has_problem = error.is_some() || self.patterns.iter().any(is_missing);
        let state = self.state.lock();
        let has_unsettled =
            !state.unacked.is_empty() || state.has_requeued || state.info.num_ack_pending > 0;
        ordered || self.expects_order || has_unsettled || has_problem
    }

    async fn refresh(
        self: &Arc<Self>,
        session: &Session,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let last_delivery = self.state.lock().puller.last_delivery();
        let info = Info::read(&self.shared, session, &self.reference, deadline).await?;
        let name = self.reference.to_string();
        if info.config.deliver_subject.is_some() {
            return Err(error(ErrorKind::NotFound, CONSUME, &name)
                .with_detail("found a push consumer, expected a pull consumer"));
        }

        let state = &mut *self.state.lock();
        let group = info.config.priority_groups.first().cloned();
        state.config = ConsumerConfig {
            ack_wait: Duration::from_nanos(info.config.ack_wait),
            max_deliver: u32::try_from(info.config.max_deliver).ok(),
            max_ack_pending: usize::try_from(info.config.max_ack_pending).unwrap_or(self.prefetch),
            ordered: group.is_some(),
            ..state.config
        };
        let mut action = state.puller.set_group(group);
        // The count can be compared with the buffer only if nothing has arrived since the request.
        if action.is_none() && state.puller.last_delivery() == last_delivery {
            action = state.puller.counted(info.num_ack_pending, self.held(state));
        }
        state.info = info;
        state.has_requeued = false;
        self.perform(action, state);
        self.pull_due.notify_one();
        Ok(())
    }

    /// Sends each pull when it is due, and stands by if the pin may have expired.
    pub(super) async fn send_pulls(self: &Arc<Self>) -> ! {
        let mut was_too_slow = false;
        loop {
            let now = Instant::now();
            let (due, wake_at) = {
                let state = &mut *self.state.lock();
                let lease = PIN_TIMEOUT.checked_sub(state.puller.silence(now));
                if lease.is_none() {
                    self.perform(state.puller.stand_by(), state);
                }
                if state.puller.is_too_slow() && !was_too_slow {
                    tracing::warn!(consumer = %self.reference.display_name(), "{TOO_SLOW}");
                }
                was_too_slow = state.puller.is_too_slow();
                let mut wake_at = now + lease.unwrap_or(PIN_TIMEOUT);
                let mut due = None;
                if let Some(session) = state.session.clone() {
                    due = state.puller.next_pull(self.held(state), now).zip(Some(session));
                    wake_at = wake_at.min(state.puller.next_deadline(now));
                }
                (due, wake_at)
            };
            if let Some((pull, session)) = due {
                // A pull that was not sent is replaced like one that was lost.
                let _ = session.send(CONSUME, self.pull_message(&pull), wake_at).await;
            }
            let _ = timeout_at(wake_at, self.pull_due.notified()).await;
        }
    }

    pub(super) fn pull_message(&self, pull: &Pull) -> OutboundMessage {
        OutboundMessage {
            subject: self.pull_subjects.next.as_str().into(),
            reply: Some(format!("{}{}", self.reply_prefix, pull.number).into()),
            // Serializing numbers and strings cannot fail.
            payload: serde_json::to_vec(pull).unwrap_or_default().into(),
            headers: None,
        }
    }

    /// Processes the status that ends a pull. Returns `None` for any other message. An event cannot
    /// imitate a status, because a delivery has the event's subject.
    pub(super) fn receive_status(
        self: &Arc<Self>,
        message: &Message,
        state: &mut State,
    ) -> Option<()> {
        let number = message.subject.strip_prefix(&self.reply_prefix)?.parse().ok()?;
        let status = message.status?.as_u16();
        let description = message.description.as_deref().unwrap_or_default();
        let action = state.puller.ended(number, status, description, Instant::now());
        state.refusal = (action == Some(Action::Refresh))
            .then(|| format!("{status} {}", sanitize(description)));
        self.perform(action, state);
        Some(())
    }

    pub(super) fn perform(self: &Arc<Self>, action: Option<Action>, state: &mut State) {
        let Some(action) = action else { return };
        tracing::debug!(consumer = %self.reference.display_name(),
            ?action, buffered = state.buffered.len(), "pull state changed");
        match action {
            Action::Start => {
                state.buffered.make_contiguous().sort_by_key(|next| next.metadata.stream_sequence);
                state.wake();
            }
            Action::Revoke => self.revoke(),
            Action::StandBy => {
                self.revoke();
                for subject in state.buffered.drain(..).filter_map(|next| next.message.reply) {
                    self.send_detached(ack_message(subject, NAK));
                }
            }
            Action::Refresh => self.info_due.notify_one(),
        }
    }

    pub(super) fn subscriber_state(&self) -> SubscriberState {
        let State { config, info, puller, buffered, unacked, refusal, .. } = &*self.state.lock();
        let pinned =
            info.priority_groups.first().and_then(|group| group.pinned_client_id.as_deref());
        let filters = info.config.filter_subjects.iter().chain(&info.config.filter_subject);
        let filters: Vec<_> =
            filters.filter_map(|filter| Filter::new(filter.as_str()).ok()).collect();
        let max_silence = MAX_ELECTION + if config.ordered { EXPIRY } else { IDLE_EXPIRY };
        let is_unserved =
            self.reference.stream.is_pulled() && puller.silence(Instant::now()) >= max_silence;
        let is_held_back = !puller.is_active()
            && buffered.front().is_some_and(|first| first.received_at.elapsed() >= MAX_TAKEOVER);
        let problem = if is_unserved {
            let answer = refusal.as_deref().unwrap_or("no answer");
            Some(format!("the server does not serve pulls: {answer}; run `mesh status`"))
        } else if puller.is_too_slow() {
            Some(TOO_SLOW.to_owned())
        } else {
            is_held_back.then(|| {
                "the takeover waits for a running handler of the previous process, or for a retry \
                 that was scheduled before the consumer became ordered"
                    .to_owned()
            })
        };
        SubscriberState {
            ordered: config.ordered,
            standby: !puller.is_active() && pinned.is_some() && pinned != puller.pin(),
            full: info.num_ack_pending >= config.max_ack_pending || unacked.len() >= self.prefetch,
            filters: (!filters.is_empty()).then_some(filters),
            error: problem.map(|detail| {
                error(ErrorKind::TimedOut, CONSUME, &self.reference.to_string()).with_detail(detail)
            }),
        }
    }
}
