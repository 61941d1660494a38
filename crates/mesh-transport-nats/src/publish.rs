//! Live publishing: proven, so that a refusal fails the call that caused it.

use async_nats::StatusCode;
use mesh_core::message::Message;
use mesh_core::port::{ErrorKind, Operation, PublishOptions, TransportError};

use crate::convert;
use crate::link::{Link, deadline};
use crate::pending::{Kind, Outcome, Reply};
use crate::session::{Op, denied, disconnected};

/// Publishes `message` and returns when the server has handled it; with `require_receiver`, when it is known
/// that somebody has heard it.
pub(crate) async fn live(
    link: &Link,
    message: &Message,
    options: &PublishOptions,
) -> Result<(), TransportError> {
    let operation = Operation::Publish;
    let due = deadline(options.timeout);
    let session = link.line.session_for(operation, message.subject().as_str(), due).await?;
    let subject = async_nats::Subject::from(message.subject().as_str());
    // In a block, so that this future keeps no room for what it is made of.
    let outcome = {
        let (op, reply) = if options.require_receiver {
            let (op, asked) = Op::asking(operation, &subject, session.echoes());
            (Op { heard: true, ..op }, Some(asked))
        } else {
            let reply = message.reply().map(|reply| async_nats::Subject::from(reply.as_str()));
            let named = reply.clone().map_or(Reply::None, |reply| Reply::Given(Box::new(reply)));
            (Op { reply: named, ..Op::new(operation, Kind::Publish, &subject) }, reply)
        };
        // Counted from the call on: who had to wait for a session has lingered enough.
        let linger = options.linger.min(options.timeout / 2);
        let lingers = due.checked_sub(options.timeout - linger).filter(|_| !linger.is_zero());
        let hand =
            || session.send(operation, &subject, convert::message_out(message, &subject, reply));
        session.operate(Op { lingers, ..op }, due, hand)
    };
    match outcome.await? {
        Outcome::Answer(answer) if answer.status == Some(StatusCode::NO_RESPONDERS) => {
            Err(TransportError::new(ErrorKind::NoResponders, operation).about(&subject))
        }
        Outcome::Denied(words) => Err(denied(operation, &subject, words)),
        Outcome::Lost(error) => Err(lost(operation, &subject, error)),
        Outcome::Answer(_) | Outcome::Handled => Ok(()),
    }
}

/// The error of an operation whose session ended under it.
pub(crate) fn lost(operation: Operation, subject: &str, cause: TransportError) -> TransportError {
    if cause.kind() == ErrorKind::Closed {
        return crate::link::closed(operation).about(subject);
    }
    disconnected(operation)
        .about(subject)
        .detail("the connection was lost before the server's answer")
        .caused_by(cause)
}
