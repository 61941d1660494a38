//! The request/reply port of the reference broker.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::identity::{Principal, Responder};
use mesh_core::message::{Headers, Message, names};
use mesh_core::name::{ModuleName, NodeName};
use mesh_core::port::{
    Call, Calls, Capability, ErrorKind, Incoming, Operation, ReceiveError, RefusalReason, Replier,
    Requests, ServeOptions, TransportError,
};
use mesh_core::provision::is_reserved_tool;
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{Inbox, MeshSubject, ReplyAddress};

use super::Broker;
use super::client::Client;

/// Sends the reply to one request.
struct ReplySender {
    client: Client,
    request_subject: Subject,
    reply_to: Option<Subject>,
}

#[async_trait]
impl Replier for ReplySender {
    async fn send(self: Box<Self>, headers: Headers, payload: Bytes) -> Result<(), TransportError> {
        let Some(reply_to) = self.reply_to else { return Ok(()) };
        let headers = if self.client.has_defect("drops reply headers") {
            Headers::default()
        } else {
            headers
        };
        let response = Message::new(reply_to, payload).with_headers(headers);
        match self.client.validate(response, Operation::Reply) {
            Ok(_) if self.client.has_defect("never sends replies") => {}
            Ok(response) => {
                self.client.broker.lock().deliver(&response, self.client.id);
            }
            Err(error) if error.kind() == ErrorKind::Denied => {
                self.client.report_denied_reply(self.request_subject, error);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

impl Client {
    /// Reports a denied reply on the responder's stream of calls.
    fn report_denied_reply(&self, subject: Subject, error: TransportError) {
        let request_subject = subject.clone();
        let mut receive_error = ReceiveError::ReplyFailed { subject, error };
        if self.has_defect("does not report denied replies") {
            return;
        }
        if self.has_defect("reports a denied reply as a refused call") {
            receive_error = ReceiveError::Refused {
                subject: request_subject.clone(),
                reason: RefusalReason::ForeignReply,
            };
        }
        let mut state = self.broker.lock();
        state.report_to_responder(self.id, &request_subject, receive_error);
        if state.has_defect("stops serving after a denied reply") {
            let ended = TransportError::new(ErrorKind::Denied, Operation::Serve);
            state.report_to_responder(self.id, &request_subject, ReceiveError::Ended(ended));
        }
    }

    fn error(kind: ErrorKind) -> TransportError {
        TransportError::new(kind, Operation::Request)
    }

    fn reply_address(&self, responder: &Responder) -> Subject {
        let inbox = Inbox::for_principal(&self.principal);
        let random = u128::from(self.broker.lock().allocate_id());
        if self.has_defect("reuses reply addresses") {
            return inbox.reply(responder, 7);
        }
        if self.has_defect("omits the responder from the reply address") {
            return inbox.confirmation(random);
        }
        inbox.reply(responder, random)
    }

    /// Returns whether the reply address does not belong to a permitted caller of the message's
    /// subject.
    fn is_foreign(&self, message: &Message, reply: &Subject, responder: &Responder) -> bool {
        let request_subject = message.subject();
        let (ask, grant) = match MeshSubject::parse(request_subject) {
            Ok(MeshSubject::Ask { .. }) => (true, false),
            Ok(MeshSubject::Tool { tool, .. }) => (false, is_reserved_tool(tool.as_str())),
            _ => (false, false),
        };
        if ask && self.has_defect("refuses every controller request")
            || grant && self.has_defect("refuses every grant request")
        {
            return true;
        }
        let skip_check = ask && self.has_defect("accepts controller requests from any inbox")
            || grant && self.has_defect("accepts grant requests from any inbox");
        let unguarded = Subject::new("test.a").unwrap();
        let request_subject = if skip_check { &unguarded } else { request_subject };
        ReplyAddress::check(request_subject, reply, responder).is_err()
    }

    /// Converts a request into a call, or returns the reason for refusing it.
    fn to_call(
        &self,
        message: Message,
        caller: Option<Principal>,
        arrived_at: Duration,
    ) -> Result<Call, ReceiveError> {
        let refused = |reason| {
            let subject = message.subject().clone();
            Err(ReceiveError::Refused { subject, reason })
        };
        let responder = match &self.principal {
            Principal::Module { module, .. } => Responder::Module(module.clone()),
            _ => Responder::Controller,
        };
        let accepts_any_reply = self.has_defect("replies to any reply address")
            || self.has_defect("omits the responder from the reply address");
        match message.reply() {
            None if self.has_defect("yields calls without a reply address") => {}
            None => return refused(RefusalReason::MissingReply),
            Some(reply) if !accepts_any_reply && self.is_foreign(&message, reply, &responder) => {
                if self.has_defect("replies to refused requests") {
                    let refusal = Message::new(reply.clone(), "no");
                    self.broker.lock().deliver(&refusal, self.id);
                }
                return refused(RefusalReason::ForeignReply);
            }
            Some(_) => {}
        }
        let caller = if self.has_defect("takes the caller from the reply address") {
            let tokens = message.reply().map(Subject::tokens).into_iter().flatten();
            parse_caller(&tokens.skip(1).take(2).collect::<Vec<_>>())
        } else if self.has_defect("takes the caller from a header") {
            let source = message.headers().value(names::SOURCE.as_str());
            source.and_then(|module| parse_caller(&[module, "n1"]))
        } else {
            caller
        };
        let request_subject = message.subject().clone();
        let reply_to = message.reply().cloned();
        let sender = ReplySender { client: self.clone_handle(), request_subject, reply_to };
        let call = Call::new(message, caller, Box::new(sender));
        if self.has_defect("does not report arrival times") {
            return Ok(call);
        }
        let late = self.has_defect("reports the read time as the arrival time");
        Ok(call.with_received_at(if late { self.broker.clock.monotonic() } else { arrived_at }))
    }
}

fn parse_caller(tokens: &[&str]) -> Option<Principal> {
    Some(Principal::Module {
        module: ModuleName::new(tokens.first()?).ok()?,
        node: NodeName::new(tokens.get(1)?).ok()?,
    })
}

async fn sleep(broker: &Broker, duration: Duration) {
    broker.clock.sleep(duration).await;
}

#[async_trait]
impl Requests for Client {
    async fn request(
        &self,
        responder: Responder,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, TransportError> {
        self.broker.require(Capability::Requests, Operation::Request)?;
        self.ensure_open(Operation::Request, "requests after close")?;
        if message.reply().is_some()
            && !self.has_defect("accepts a preset reply address on requests")
        {
            return Err(Self::error(ErrorKind::Invalid));
        }
        let message = self.validate(message, Operation::Request)?;
        let reply = self.reply_address(&responder);
        let mut reply_filter = Filter::from(reply.clone());
        if self.has_defect("mixes up replies") {
            reply_filter = Inbox::for_principal(&self.principal).filter();
        }
        let mut replies: Incoming<Message> =
            self.add_subscription(reply_filter, None, 1, false, |message, _, _| Ok(message));
        let receivers = self.broker.lock().deliver(&message.with_reply(reply), self.id);
        self.round_trip().await;
        if receivers == 0 && self.has_defect("reports no responders as a timeout") {
            return Err(Self::error(ErrorKind::TimedOut));
        }
        if receivers == 0 && !self.has_defect("waits for the timeout without responders") {
            return Err(Self::error(ErrorKind::NoResponders));
        }
        if self.has_defect("times out at once") {
            return Err(Self::error(ErrorKind::TimedOut));
        }
        let timeout = if self.has_defect("never times out") { Duration::MAX } else { timeout };
        tokio::select! {
            biased;
            response = replies.next() => match response {
                Some(Ok(response)) => Ok(response),
                _ => Err(Self::error(ErrorKind::Closed)),
            },
            () = sleep(&self.broker, timeout) => Err(Self::error(ErrorKind::TimedOut)),
        }
    }

    async fn serve(&self, filter: Filter, options: ServeOptions) -> Result<Calls, TransportError> {
        let ServeOptions { group, buffer, .. } = options;
        self.broker.require(Capability::Requests, Operation::Serve)?;
        self.ensure_open(Operation::Serve, "serves after close")?;
        self.check_subscribe(&filter, Some(&group), Operation::Serve)?;
        if self.has_defect("leaks cancelled subscriptions") {
            self.leak_subscription_if_cancelled(filter.clone(), Some(group.clone()), true).await;
        } else {
            self.round_trip().await;
        }
        let client = self.clone_handle();
        Ok(self.add_subscription(
            filter,
            Some(group),
            buffer.get(),
            true,
            move |message, from, arrived_at| {
                let caller = client.broker.lock().principals.get(&from).cloned();
                client.to_call(message, caller, arrived_at)
            },
        ))
    }
}
