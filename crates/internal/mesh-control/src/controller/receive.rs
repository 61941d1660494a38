//! The subscriptions to one broker: the CONTROL queue, heartbeats, the nodes' requests and the
//! catalogue.

use std::num::NonZeroUsize;
use std::time::Duration;

use mesh_core::message::{Headers, Message};
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    Call, Capability, ConsumeOptions, Delivery, Incoming, PublishOptions, QueueGroup, Reason,
    ReceiveError, ServeOptions, SubscribeOptions,
};
use mesh_core::subject::Filter;
use mesh_core::text::Printable;
use mesh_core::tool::{ToolFailure, codes};
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};
use metrics::counter;
use tokio::sync::mpsc;

use super::records::Side;
use super::state::Operation;
use super::{Controller, ControllerError, Link, PortError, REFUSED, REPORTS, catalog, validate};
use crate::messages::{ASK_DECLARE, EnrolmentDecision, EnrolmentReply, Signed};

/// The delay before a failed subscription or an uncommitted message is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_REFUSALS: usize = 32;
/// Further enrolment replies are dropped, and the nodes repeat their requests.
const MAX_QUEUED_REPLIES: usize = 256;

impl Controller {
    /// Receives from one broker. It never returns.
    pub(super) async fn receive(&self, link: &Link, side: Side) {
        let (replies, mut queued) = mpsc::channel(MAX_QUEUED_REPLIES);
        let consume = || async {
            let consumer = ConsumerRef::new(StreamName::Control, ConsumerName::new("controller")?);
            let options = ConsumeOptions { prefetch: NonZeroUsize::MIN, ..Default::default() };
            Ok(link.streams.streams()?.consume(consumer, options).await?)
        };
        let subscribe = || async {
            let filter = Filter::new("mesh.control.*.alive")?;
            Ok(link.streams.transport().subscribe(filter, SubscribeOptions::default()).await?)
        };
        let serve = || async {
            let options =
                ServeOptions { group: QueueGroup::new("controller")?, ..Default::default() };
            Ok(link.requests.requests()?.serve(Filter::new("mesh.ask.*.*")?, options).await?)
        };
        let serve_catalog = || catalog::serve(link);
        let send_replies = async {
            while let Some(reply) = queued.recv().await {
                let sent = link.requests.transport().publish(reply, PublishOptions::default());
                if let Err(error) = sent.await {
                    tracing::warn!(%error, "cannot send an enrolment reply");
                }
            }
        };
        tokio::join!(
            self.listen("reports", side, consume, |it| self.settle(link, it, &replies)),
            self.listen("heartbeats", side, subscribe, |it| async move { self.heartbeat(&it) }),
            self.listen("requests", side, serve, |it| self.serve_request(it)),
            self.listen("catalogue calls", side, serve_catalog, |it| self.serve_catalog(link, it)),
            send_replies,
        );
    }

    /// Handles a subscription's items in order, and subscribes again whenever it ends.
    async fn listen<T: Send, S, H>(
        &self,
        kind: &'static str,
        side: Side,
        subscribe: impl Fn() -> S + Send,
        handle: impl Fn(T) -> H + Send,
    ) where
        S: Future<Output = Result<Incoming<T>, PortError>> + Send,
        H: Future<Output = ()> + Send,
    {
        let operation = Operation::Receive(kind, side);
        loop {
            let subscribed = subscribe().await;
            self.set_error(operation, subscribed.as_ref().err());
            if let Ok(mut incoming) = subscribed {
                while let Some(item) = incoming.next().await {
                    match item {
                        Ok(item) => handle(item).await,
                        Err(ReceiveError::Ended(error)) => self.set_error(operation, Some(error)),
                        Err(ReceiveError::Refused { subject, reason }) => {
                            self.refuse(subject.as_str(), &reason.to_string());
                            // A flood of forged messages must not starve the other subscriptions.
                            tokio::task::yield_now().await;
                        }
                        Err(error) => tracing::debug!(%error, kind, "messages were missed"),
                    }
                }
            }
            self.clock().sleep(RETRY_DELAY).await;
        }
    }

    /// Acknowledges a message from CONTROL after its commit, and only then queues any reply.
    async fn settle(&self, link: &Link, delivery: Delivery, replies: &mpsc::Sender<Message>) {
        self.state.lock().last_delivery = self.now().monotonic;
        let mut reply = None;
        let settled = match self.handle(link, delivery.message(), &mut reply).await {
            Ok(()) => delivery.ack().await,
            Err(ControllerError::Refused(reason)) => {
                self.refuse(delivery.message().subject().as_str(), &reason);
                delivery.terminate(Reason::new(reason)).await
            }
            Err(_) if link.streams.transport().capabilities().has(Capability::DelayedNak) => {
                delivery.nak(Some(RETRY_DELAY)).await
            }
            Err(_) => {
                self.clock().sleep(RETRY_DELAY).await;
                delivery.nak(None).await
            }
        };
        match (settled, reply) {
            (Ok(()), Some(reply)) => _ = replies.try_send(reply),
            (Ok(()), None) => {}
            (Err(error), _) => tracing::warn!(%error, "cannot settle a control message"),
        }
    }

    /// Validates and commits a message from CONTROL.
    async fn handle(
        &self,
        link: &Link,
        message: &Message,
        reply: &mut Option<Message>,
    ) -> Result<(), ControllerError> {
        match MeshSubject::parse(message.subject()) {
            Ok(MeshSubject::Report { node }) => {
                let broker = link.streams.system();
                self.commit(|state| Ok(vec![validate::report(state, &node, message, broker)?]))
                    .await?;
                counter!(REPORTS).increment(1);
                self.state.lock().observe_report(&node, self.now().monotonic);
                Ok(())
            }
            Ok(MeshSubject::Enrol) => self.enrol(message, reply).await,
            Ok(MeshSubject::Built) => self.commit(|state| validate::outcome(state, message)).await,
            _ => Err(ControllerError::Refused("not a control subject".to_owned())),
        }
    }

    async fn enrol(
        &self,
        message: &Message,
        reply: &mut Option<Message>,
    ) -> Result<(), ControllerError> {
        let holder = validate::token_holder(&self.state.lock(), message);
        let (request, inbox) = holder.map_err(ControllerError::Refused)?;
        // The credential may be newer than the last poll. A failure must not block the queue.
        _ = self.refresh().await;
        let key = self.key.verifying_key();
        let now = self.now().wall;
        let result = self.transact(|state| validate::enrolment(state, &request, key, now)).await;
        let decision = match &result {
            Ok(membership) => EnrolmentDecision::Accepted(Box::new(membership.clone())),
            Err(ControllerError::Refused(reason)) => EnrolmentDecision::Refused(reason.clone()),
            Err(_) => return result.map(drop),
        };
        *reply = EnrolmentReply { keys: request.keys, decision }.sign(inbox, &self.key).ok();
        result.map(drop)
    }

    fn heartbeat(&self, message: &Message) {
        if let Ok(MeshSubject::Alive { node }) = MeshSubject::parse(message.subject()) {
            let heartbeat = serde_json::from_slice(message.payload()).unwrap_or_default();
            self.state.lock().observe(&node, heartbeat, self.now().monotonic);
        }
    }

    async fn serve_request(&self, call: Call) {
        let is_accepted = match MeshSubject::parse(call.message().subject()) {
            Ok(MeshSubject::Ask { node, command }) if command.as_str() == ASK_DECLARE => {
                self.state.lock().observed.get_mut(&node).map(|it| it.resends += 1).is_some()
            }
            _ => false,
        };
        let failure = ToolFailure::new(codes::BAD_REQUEST, "expected `declare` from a known node");
        let mut headers = Headers::default();
        let body = if is_accepted { "{}".into() } else { failure.encode(&mut headers) };
        if let Err(error) = call.reply(headers, body).await {
            tracing::debug!(%error, "cannot reply to a node");
        }
    }

    fn refuse(&self, subject: &str, reason: &str) {
        let refusal = Printable(&format!("{subject}: {reason}")).to_string();
        if self.state.lock().refusal_log.admit(self.clock().monotonic()) {
            tracing::warn!(refusal, "refused a message");
        }
        counter!(REFUSED).increment(1);
        let refusals = &mut self.state.lock().refusals;
        if refusals.len() == MAX_REFUSALS {
            refusals.pop_front();
        }
        refusals.push_back(refusal);
    }
}
