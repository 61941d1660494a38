//! Carries out the decision for one message: forwards it, and sends the reply.

use std::time::Duration;

use mesh_core::message::Message;
use mesh_core::mx::{Envelope, MailboxKind, MsgType, Profile, RemoteReply, ReplyId, Topic, decode};
use mesh_core::name::RealmName;
use mesh_core::port::{
    Capability, ErrorKind, Operation, PublishOptions, SubscribeOptions, TransportError,
};

use super::{Phase, Shared, supports};
use crate::counters::increment;
use crate::edge::action::DropCause;
use crate::edge::ordering::Ticket;
use crate::edge::{Action, DroppedMessage, LocalEvent, LocalRequest, OutgoingReply};
use crate::local::first_message;
use crate::remote::is_watch_path;
use crate::{ReplyMatch, SignError};

/// The reply to a request that was not forwarded.
enum ErrorReply {
    /// Sent at once.
    Refused(OutgoingReply),
    /// Sent when the first copy, which arrived `age` ago, can no longer be answered.
    Duplicate { reply: OutgoingReply, age: Duration },
}

/// An event's place among the events from its realm to its component.
struct EventTurn<'a> {
    ticket: Ticket<'a>,
    sender: RealmName,
}

impl Shared {
    /// Processes one message from a mailbox.
    pub(super) async fn handle(&self, mailbox: MailboxKind, message: Message) {
        // `process` consumes the message, so that its payload is not kept while a reply waits.
        if let Some(error) = self.process(mailbox, message).await {
            self.send_error_reply(error).await;
        }
    }

    /// Checks and forwards a message. Returns the error reply that remains to be sent.
    async fn process(&self, mailbox: MailboxKind, message: Message) -> Option<ErrorReply> {
        let mut action = self.edge.receive(message.payload(), mailbox, self.now());
        // An event takes its turn before the first await, while the order is still that of arrival.
        let turn = action.event().map(|event| EventTurn {
            ticket: self.order.enqueue(event),
            sender: event.from.realm.to_name(),
        });
        loop {
            match action {
                Action::AwaitGuard(check) => {
                    action = check.run(&self.edge, &**self.backbone.clock()).await;
                }
                Action::Drop(DroppedMessage { guard, reason, cause }) => {
                    self.follow_up_watched_event(cause, &message).await;
                    tracing::debug!(?mailbox, guard, %reason, "message dropped");
                    return None;
                }
                Action::Reject(reply) => return Some(ErrorReply::Refused(reply)),
                Action::RejectDuplicate { reply, age } => {
                    return Some(ErrorReply::Duplicate { reply, age });
                }
                Action::ForwardRequest(request) => {
                    return self.forward_request(request).await.map(ErrorReply::Refused);
                }
                Action::ForwardEvent(event) => {
                    self.forward_event(event, turn).await;
                    return None;
                }
                Action::CompleteRequest(reply) => {
                    if self.complete(&reply) == ReplyMatch::Unknown {
                        self.forward_to_replicas(&message).await;
                    }
                    return None;
                }
            }
        }
    }

    /// Does nothing unless the dropped message may belong to a watch.
    async fn follow_up_watched_event(&self, cause: DropCause, message: &Message) {
        match cause {
            DropCause::RateLimited => {
                let Some(event) = self.watch_event(message) else { return };
                if self.rate_warnings.admit(self.backbone.clock().monotonic()) {
                    let realm = event.from.realm.as_str();
                    tracing::warn!(
                        "dropping watched events above the rate limit; if this traffic is expected, \
                         raise `peers.{realm:?}.rate` (in Rust, `RateLimits::listed`)"
                    );
                }
            }
            // Only the replica that runs a watch knows that its events were requested.
            DropCause::Denied => {
                let Some(event) = self.watch_event(message) else { return };
                if !self.is_watched(&event) && !self.forward_to_replicas(message).await {
                    self.edge.losses.record(&event, 0);
                }
            }
            // These drops precede the rate limit, so forwarding them could flood the local bus.
            DropCause::Invalid | DropCause::LocalDuplicate | DropCause::PossibleDuplicate => {}
        }
    }

    pub(super) fn is_watched(&self, event: &Envelope<'_>) -> bool {
        self.options.pending_requests.as_ref().is_some_and(|requests| requests.is_watched(event))
    }

    async fn send_error_reply(&self, error: ErrorReply) {
        // Duplicates wait for seconds, so they have their own limit and cannot displace refusals.
        let (reply, limiter, delay) = match error {
            ErrorReply::Refused(reply) => (reply, &self.error_replies, None),
            ErrorReply::Duplicate { reply, age } => {
                // Until then, this gateway or a replica may still send the reply to the first copy.
                let reply_window = self.edge.timeout.saturating_add(self.options.send_timeout);
                (reply, &self.duplicates, reply_window.checked_sub(age))
            }
        };
        let Ok(_permit) = limiter.try_acquire(reply.realm()) else {
            return self.reply_failed(&reply, "too many error replies are pending");
        };
        if let Some(delay) = delay {
            tokio::select! {
                biased;
                () = self.backbone.clock().sleep(delay) => {}
                () = self.reached(Phase::Draining) => {
                    return self.reply_failed(&reply, "the gateway is closing");
                }
            }
        }
        self.send_reply(reply).await;
    }

    /// Delivers another realm's reply to the local caller that awaits it.
    pub(super) fn complete(&self, reply: &RemoteReply<'_>) -> ReplyMatch {
        match &self.options.pending_requests {
            Some(requests) => requests.complete(reply),
            None => ReplyMatch::Unknown,
        }
    }

    /// Decodes `message` if it is an event that may belong to a watch on any replica.
    pub(super) fn watch_event<'a>(&self, message: &'a Message) -> Option<Envelope<'a>> {
        let decoded = decode(message.payload(), self.edge.limits.max_bytes).ok()?;
        let event = decoded.into_envelope(self.edge.realm())?;
        (event.kind == MsgType::Evt && is_watch_path(&event.to.path)).then_some(event)
    }

    /// Publishes a request on the local bus. Without the wildcard subscription, this also waits for
    /// the component's reply and relays it.
    ///
    /// Returns the error reply to send if the request was certainly not delivered.
    async fn forward_request(&self, request: LocalRequest<'_>) -> Option<OutgoingReply> {
        self.request_added.notify_one();
        let id = request.id;
        let local = self.local.transport();

        // Subscribe before publishing, since the component may reply at once.
        let mut subscription = None;
        if !self.wildcard_replies {
            let subject = Topic::internal_reply(self.edge.realm(), id);
            match local.subscribe(subject.into(), SubscribeOptions::default()).await {
                Ok(replies) => subscription = Some(replies),
                Err(error) => return self.request_failed(request, &error).await,
            }
        }

        let require_receiver = supports(&self.local, Capability::ReceiverCheck);
        let options = PublishOptions { require_receiver, ..PublishOptions::default() };
        // The request may have been delivered despite an error, and then stays pending.
        if let Err(error) = local.publish(request.message.clone(), options).await
            && let Some(reply) = self.request_failed(request, &error).await
        {
            return Some(reply);
        }

        // With the wildcard subscription, `run_replies` relays the reply.
        let subscription = subscription?;
        // Resolves when the request times out, which must also end this subscription.
        let completed = self.edge.pending.lock().completion(id)?;
        let reply = tokio::select! {
            biased;
            // If the subscription fails, the request times out.
            reply = first_message(subscription) => reply.ok(),
            _ = completed => None,
        };
        self.relay_reply(id, &reply?).await;
        None
    }

    async fn request_failed(
        &self,
        request: LocalRequest<'_>,
        error: &TransportError,
    ) -> Option<OutgoingReply> {
        tracing::debug!(path = %request.message.subject(), %error, "failed to forward a request");
        let failure = self.edge.request_failed(request, error.kind(), self.now());
        if let Some(release) = failure.release {
            release.finish().await;
        }
        failure.reply
    }

    async fn forward_event(&self, event: LocalEvent<'_>, turn: Option<EventTurn<'_>>) {
        increment(&self.admitted_events);
        let Err(error) = self.publish_in_turn(event.message.clone(), turn).await else {
            return increment(&self.edge.counters.events_forwarded);
        };
        // The full error contains the path, which is untrusted.
        if self.may_warn() {
            let cause = match error.kind() {
                ErrorKind::Full => "too many events are waiting for the local bus".to_owned(),
                kind => kind.to_string(),
            };
            tracing::warn!(cause, "failed to forward an event from another realm");
        }
        tracing::debug!(path = %event.message.subject(), %error, "event not forwarded");
        if let Some(release) = self.edge.event_failed(event, error.kind()) {
            release.finish().await;
        }
    }

    /// Publishes an event after the earlier ones of its queue, without waiting for their results.
    async fn publish_in_turn(
        &self,
        event: Message,
        mut turn: Option<EventTurn<'_>>,
    ) -> Result<(), TransportError> {
        let permit = turn.as_ref().and_then(|it| self.queued_events.try_acquire(&it.sender).ok());
        if let Some(turn) = &turn {
            // An event without a permit may not wait.
            let timeout = async {
                if permit.is_some() {
                    self.backbone.clock().sleep(self.options.send_timeout).await;
                }
            };
            tokio::select! {
                biased;
                () = turn.ticket.ready() => {}
                () = timeout => return Err(TransportError::new(ErrorKind::Full, Operation::Publish)),
            }
        }
        let transport = self.local.transport();
        let pending = transport.publish_pipelined(event, PublishOptions::confirmed()).await?;
        // The permits limit the unconfirmed events, so one without a permit keeps its turn.
        turn.take_if(|_| permit.is_some());
        pending.await
    }

    /// Sends a component's reply to the calling realm.
    pub(super) async fn relay_reply(&self, id: ReplyId, message: &Message) {
        let now = self.now();
        if let Some(reply) = self.edge.handle_reply(id, message.payload(), now).into_reply() {
            self.metrics.record_latency(now.monotonic.saturating_sub(reply.caller.received));
            self.send_reply(reply).await;
        }
    }

    /// Publishes a reply on the backbone, retrying until the send timeout.
    pub(super) async fn send_reply(&self, mut reply: OutgoingReply) {
        let clock = self.backbone.clock();
        let backbone = self.backbone.transport();
        let deadline = clock.monotonic().saturating_add(self.options.send_timeout);
        let mut attempt = 0_u32;
        let mut replaced = false;
        let error = loop {
            let message = match self.sign(&reply) {
                Ok(message) => message,
                Err(error) => break error.to_string(),
            };
            let Err(error) = backbone.publish(message, PublishOptions::confirmed()).await else {
                return increment(&self.edge.counters.replies_sent);
            };

            // A signature can take a reply over the limit that `Edge` has checked.
            if error.kind() == ErrorKind::TooLarge && !replaced {
                replaced = true;
                reply = self.edge.replace_oversized(reply, self.now());
                continue;
            }
            let delay = self.retry_delay(attempt);
            let is_out_of_time = clock.monotonic().saturating_add(delay) >= deadline;
            if !error.is_retryable() || is_out_of_time {
                break error.to_string();
            }
            attempt = attempt.saturating_add(1);
            clock.sleep(delay).await;
        };
        self.reply_failed(&reply, &error);
    }

    fn retry_delay(&self, attempt: u32) -> Duration {
        let [a, b, c, d, ..] = self.options.random.bits();
        let jitter = u32::from_be_bytes([a, b, c, d]);
        self.options.backoff.delay(attempt, jitter)
    }

    fn reply_failed(&self, reply: &OutgoingReply, error: &str) {
        increment(&self.edge.counters.replies_failed);
        if self.may_warn() {
            tracing::warn!(realm = %reply.realm(), %error, "failed to send a reply");
        }
    }

    /// Returns the message to publish. Each attempt is signed again because tokens expire.
    fn sign(&self, reply: &OutgoingReply) -> Result<Message, SignError> {
        match &self.options.signer {
            Some(signer) if reply.caller.route.profile() == Profile::MxEnv1 => {
                let bytes = signer.sign_encoded(reply.bytes(), self.now().wall)?;
                Ok(Message::new(reply.mailbox().subject(reply.realm()), bytes))
            }
            _ => Ok(reply.message()),
        }
    }
}
