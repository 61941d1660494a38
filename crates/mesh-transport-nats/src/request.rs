//! Request/reply. A reply subject names both the caller and the responder (protocol §4).

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::identity::Responder;
use mesh_core::message::{Headers, Message};
use mesh_core::port::{
    Call, Calls, ErrorKind, Operation, ReceiveError, RefusalReason, Replier, ServeOptions,
    TransportError,
};
use mesh_core::subject::{Filter, Subject};
use mesh_core::topology::{Inbox, ReplyAddress};
use mesh_transport_util::{Queue, deadline};

use crate::client::{Handle, Shared};
use crate::convert::{self, Decoder};
use crate::error::{error, invalid_response};
use crate::pending::SentReply;
use crate::subscribe::{self, Interest};

pub(crate) async fn request(
    shared: &Shared,
    responder: &Responder,
    message: &Message,
    timeout: Duration,
) -> Result<Message, TransportError> {
    let operation = Operation::Request;
    let subject = message.subject().as_str();
    shared.validate(message, operation)?;
    if message.reply().is_some() {
        let invalid = error(ErrorKind::Invalid, operation, subject);
        return Err(invalid.with_detail("a request must not set its own reply subject"));
    }
    let deadline = deadline(timeout);
    let session = shared.slot.session_for_subject(operation, subject, deadline).await?;
    let reply = |inbox: &Inbox, key| inbox.reply(responder, key);
    let mut response =
        session.request(operation, convert::to_nats(message), reply, deadline).await?;
    response.reply = None;
    Decoder::default().decode(response).map_err(|e| invalid_response(operation, subject, e))
}

pub(crate) async fn serve(
    handle: &Handle,
    filter: &Filter,
    options: &ServeOptions,
) -> Result<Calls, TransportError> {
    let operation = Operation::Serve;
    handle.slot.check_open(operation)?;
    let Some(responder) = handle.principal.responder_for(filter) else {
        let denied = error(ErrorKind::Denied, operation, filter.as_str());
        return Err(denied.with_detail("only modules and the controller can serve requests"));
    };
    let queue = Arc::new(Queue::new(options.buffer.get()));
    let calls = Arc::downgrade(&queue);
    let connection = handle.clone();
    let mut decoder = Decoder::for_filter(filter);
    let decode = move |message| {
        let call = decoder.decode(message).and_then(|message| {
            let replier = NatsReplier {
                address: check_reply(&message, &responder)?,
                request_subject: message.subject().clone(),
                handle: connection.clone(),
                calls: Weak::clone(&calls),
            };
            // NATS does not identify the publisher, so the caller is unknown.
            Ok(Call::new(message, None, Box::new(replier))
                .with_received_at(connection.clock.monotonic()))
        });
        Some(call)
    };
    let interest = Interest::new(operation, filter, Some(&options.group));
    subscribe::start(handle, interest, queue, options.timeout, decode).await
}

/// Accepts only a reply subject that is an inbox naming this responder.
fn check_reply(message: &Message, responder: &Responder) -> Result<ReplyAddress, ReceiveError> {
    let refused = |reason| ReceiveError::Refused { subject: message.subject().clone(), reason };
    let reply = message.reply().ok_or_else(|| refused(RefusalReason::MissingReply))?;
    ReplyAddress::check(message.subject(), reply, responder)
        .map_err(|_| refused(RefusalReason::ForeignReply))
}

struct NatsReplier {
    handle: Handle,
    address: ReplyAddress,
    request_subject: Subject,
    /// Weak to avoid a reference cycle: the queue owns each `Call`, and each `Call` owns its
    /// replier.
    calls: Weak<Queue<Call>>,
}

#[async_trait]
impl Replier for NatsReplier {
    async fn send(self: Box<Self>, headers: Headers, payload: Bytes) -> Result<(), TransportError> {
        let Self { handle, address, request_subject, calls } = *self;
        let operation = Operation::Reply;
        let message = Message::new(address.subject().clone(), payload).with_headers(headers);
        handle.validate(&message, operation)?;
        let in_flight = handle.slot.in_flight().begin();
        let sending = async {
            let message = convert::to_nats(&message);
            let deadline = deadline(handle.options.connect_timeout);
            let session =
                handle.slot.session_for_subject(operation, &message.subject, deadline).await?;
            let reply =
                SentReply { reply_subject: message.subject.clone(), request_subject, calls };
            session.send_unconfirmed(operation, message, Some(reply), deadline).await
        };
        in_flight.finish(sending.await)
    }
}
