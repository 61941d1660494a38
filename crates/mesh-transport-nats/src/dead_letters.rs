//! Dead-lettering (protocol §2). When an event is terminated or uses all its delivery attempts, the
//! server publishes an advisory that does not contain the event. The controller therefore reads the
//! event from its stream and appends it to the dead-letter stream.

use std::time::Duration;

use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::message::Message;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    AppendOptions, Connection, ConsumeOptions, Deliveries, Delivery, ErrorKind, Operation,
    Position, Reason, ReceiveError, TransportError,
};
use mesh_core::time::Timestamp;
use mesh_core::topology::{Advisory, AdvisoryKind, ConsumerRef, StreamName};
use serde::Deserialize;
use tokio::sync::watch;

/// Delay before an advisory is retried when its dead letter could not be stored.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A background task that turns the server's advisories into dead letters. Each controller runs
/// one. Dropping it stops the task.
#[derive(Debug)]
pub struct DeadLetterForwarder {
    /// The task stops when this receiver is dropped.
    error: watch::Receiver<Option<TransportError>>,
}

impl DeadLetterForwarder {
    /// Starts the background task. The timestamp `epoch` is part of each dead letter's ID, so that
    /// IDs stay unique when a stream is recreated and its sequence numbers start again.
    ///
    /// # Errors
    /// `Unsupported` if `controller` is not a controller connection, and the errors of
    /// [`Streams::consume`](mesh_core::port::Streams::consume).
    pub async fn start(controller: &Connection, epoch: Timestamp) -> Result<Self, TransportError> {
        controller.administration()?;
        let name = ConsumerName::new("controller").map_err(|error| {
            TransportError::new(ErrorKind::Invalid, Operation::Consume).with_source(error)
        })?;
        let consumer = ConsumerRef::new(StreamName::Advisories, name);
        let advisories = controller.streams()?.consume(consumer, ConsumeOptions::default()).await?;
        let (sender, error) = watch::channel(None);
        tokio::spawn(run(controller.clone(), epoch, advisories, sender));
        Ok(Self { error })
    }

    /// Waits for the task to stop. Returns its error, or `None` if the connection was closed.
    pub async fn ended(&mut self) -> Option<TransportError> {
        while self.error.changed().await.is_ok() {}
        self.error.borrow().clone()
    }
}

async fn run(
    controller: Connection,
    epoch: Timestamp,
    mut advisories: Deliveries,
    result: watch::Sender<Option<TransportError>>,
) {
    loop {
        let next = tokio::select! {
            next = advisories.next() => next,
            () = result.closed() => None,
        };
        match next {
            Some(Ok(advisory)) => handle(&controller, epoch, advisory).await,
            Some(Err(ReceiveError::Ended(error))) => {
                tracing::error!(%error, "dead-lettering stopped");
                result.send_replace(Some(error));
            }
            Some(Err(error)) => tracing::warn!(%error, "failed to receive an advisory"),
            None => return,
        }
    }
}

/// Settles an advisory after storing its dead letter or logging why that is impossible.
async fn handle(controller: &Connection, epoch: Timestamp, advisory: Delivery) {
    let mut retry = false;
    match parse(advisory.message(), controller.clock().now()) {
        Err(error) => {
            tracing::error!(subject = %advisory.message().subject(), error, "invalid advisory");
        }
        Ok((sequence, letter)) => {
            let consumer = letter.consumer.clone();
            if let Err(error) = store(controller, epoch, sequence, letter).await {
                retry = error.is_retryable();
                tracing::error!(%error, %consumer, sequence, retry, "failed to store a dead letter");
            }
        }
    }
    let settled = if retry { advisory.nak(Some(RETRY_DELAY)).await } else { advisory.ack().await };
    if let Err(error) = settled {
        tracing::warn!(%error, "failed to acknowledge an advisory; it will be redelivered");
    }
}

async fn store(
    controller: &Connection,
    epoch: Timestamp,
    sequence: u64,
    mut letter: DeadLetter,
) -> Result<(), TransportError> {
    let (admin, streams) = (controller.administration()?, controller.streams()?);
    let original = match admin.read(letter.consumer.stream, Position::Sequence(sequence)).await {
        Ok(Some(stored)) => Some(stored.message),
        Ok(None) => {
            letter.reason = DeadLetterReason::AgedOut;
            None
        }
        // The stored message is not a valid mesh message. The dead letter only refers to it.
        Err(error) if error.kind() == ErrorKind::Broker && !error.is_retryable() => {
            letter.reason = DeadLetterReason::Undecodable;
            letter.error = Some(Reason::new(error.to_string()));
            None
        }
        Err(error) => return Err(error),
    };
    letter.subject = original.as_ref().map(|message| message.subject().clone());
    let limits = controller.transport().capabilities().limits();
    // The ID deduplicates redelivered advisories.
    let options = AppendOptions { id: letter.publish_id(epoch), ..AppendOptions::default() };
    match streams.append(letter.to_message(original.as_ref(), limits), options.clone()).await {
        Err(error) if error.kind() == ErrorKind::TooLarge => {
            streams.append(letter.to_message(None, limits), options).await.map(drop)
        }
        result => result.map(drop),
    }
}

/// Parses an advisory into the event's sequence number and its dead letter. The payload must name the
/// same consumer as the subject, which the server chose.
fn parse(message: &Message, time: Timestamp) -> Result<(u64, DeadLetter), &'static str> {
    #[derive(Deserialize)]
    struct Payload {
        stream: String,
        consumer: String,
        stream_seq: u64,
        deliveries: u64,
        reason: Option<String>,
    }

    let Advisory { kind, consumer } =
        Advisory::parse(message.subject()).map_err(|_| "invalid subject")?;
    let body: Payload = serde_json::from_slice(message.payload()).map_err(|_| "invalid payload")?;
    if body.stream != consumer.stream.as_str() || body.consumer != consumer.consumer.as_str() {
        return Err("the subject and the payload name different consumers");
    }
    let (reason, error) = match kind {
        AdvisoryKind::MaxDeliveries => (DeadLetterReason::MaxDeliver, None),
        AdvisoryKind::Terminated => {
            let reason = Reason::new(body.reason.unwrap_or_default());
            (reason.kind(), (!reason.as_str().is_empty()).then_some(reason))
        }
        _ => return Err("unsupported advisory type"),
    };
    let (sequence, deliveries) = (Some(body.stream_seq), Some(body.deliveries));
    let letter = DeadLetter { subject: None, consumer, sequence, deliveries, reason, error, time };
    Ok((body.stream_seq, letter))
}

#[cfg(test)]
mod tests {
    use mesh_core::subject::Subject;

    use super::*;

    const PAYLOAD: &str = r#"{"stream":"EVENTS","consumer":"n1_mail","stream_seq":7,"deliveries":5,"reason":"undecodable: x"}"#;

    fn advisory(subject: &str, payload: &'static str) -> Result<DeadLetter, &'static str> {
        let subject = Subject::new(format!("$JS.EVENT.ADVISORY.CONSUMER.{subject}")).unwrap();
        Ok(parse(&Message::new(subject, payload), Timestamp::from_millis(1))?.1)
    }

    #[test]
    fn parses_sequence_and_reason() {
        let letter = advisory("MAX_DELIVERIES.EVENTS.n1_mail", PAYLOAD).unwrap();
        assert_eq!((letter.sequence, letter.deliveries), (Some(7), Some(5)));
        assert_eq!(letter.reason, DeadLetterReason::MaxDeliver);
        let letter = advisory("MSG_TERMINATED.EVENTS.n1_mail", PAYLOAD).unwrap();
        assert_eq!(letter.reason, DeadLetterReason::Undecodable);
        assert_eq!(letter.error.unwrap().as_str(), "undecodable: x");
    }

    #[test]
    fn rejects_advisory_for_another_consumer() {
        assert!(advisory("MAX_DELIVERIES.EVENTS.n1_crm", PAYLOAD).is_err());
        assert!(advisory("MAX_DELIVERIES.NODES.n1_mail", PAYLOAD).is_err());
        assert!(advisory("MAX_DELIVERIES.EVENTS.n1_mail.x", PAYLOAD).is_err());
        assert!(advisory("MAX_DELIVERIES.EVENTS.n1_mail", "{}").is_err());
        assert!(advisory("DELETED.EVENTS.n1_mail", PAYLOAD).is_err());
    }
}
