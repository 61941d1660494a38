//! Recovery from a work queue message whose headers async-nats cannot parse.
//!
//! Such a message closes the connection on every delivery. A work queue redelivers it forever and
//! delivers nothing else, so one malicious host could block the control queue. Before it subscribes,
//! the controller therefore reads the pending message through the JetStream API, and dead-letters it
//! if necessary (protocol §2).

use async_nats::{HeaderName, StatusCode};
use bytes::Bytes;
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::port::{AppendOptions, Reason, TransportError};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use super::{CONSUME, Consumer, ack_message};
use crate::error::invalid_response;
use crate::jetstream::{self, GetMessageResponse};
use crate::publish;
use crate::session::Session;

#[derive(Deserialize)]
struct ConsumerInfo {
    #[serde(default)]
    num_ack_pending: u64,
    delivered: Sequences,
}

#[derive(Deserialize)]
struct Sequences {
    consumer_seq: u64,
    stream_seq: u64,
}

/// Dead-letters the consumer's pending message if it is undecodable. Failures are logged, and the next
/// session tries again.
pub(super) async fn dead_letter_blocked_message(
    consumer: &Consumer,
    session: &Session,
    deadline: Instant,
) {
    let can_block = consumer.config.max_deliver.is_none() && consumer.config.max_ack_pending == 1;
    if can_block
        && matches!(consumer.shared.principal, Principal::Controller { .. })
        && let Err(error) = inspect(consumer, session, deadline).await
        && jetstream::error_code(&error).is_none()
    {
        tracing::warn!(%error, consumer = %consumer.reference, "cannot inspect the pending message");
    }
}

async fn inspect(
    consumer: &Consumer,
    session: &Session,
    deadline: Instant,
) -> Result<(), TransportError> {
    let (shared, reference) = (&consumer.shared, &consumer.reference);
    let api = format!("$JS.API.CONSUMER.INFO.{}.{}", reference.stream, reference.consumer);
    let response = jetstream::request(session, CONSUME, &api, None, deadline).await?;
    let info: ConsumerInfo = jetstream::parse(CONSUME, &api, &response)?;
    if info.num_ack_pending == 0 {
        return Ok(());
    }
    // With `max_ack_pending` of 1, the pending message is the one delivered last.
    let Sequences { consumer_seq, stream_seq } = info.delivered;
    let api = format!("$JS.API.STREAM.MSG.GET.{}", reference.stream);
    let body = json!({ "seq": stream_seq });
    let response = jetstream::request(session, CONSUME, &api, Some(&body), deadline).await?;
    let GetMessageResponse { message } = jetstream::parse(CONSUME, &api, &response)?;
    if message.headers.is_empty() || is_decodable(&message.headers) {
        return Ok(());
    }

    tracing::warn!(consumer = %reference, sequence = stream_seq, subject = %message.subject,
        "dead-lettering a message with undecodable headers");
    let subject = Subject::new(message.subject).map_err(|e| invalid_response(CONSUME, &api, e))?;
    let stored_at: Timestamp =
        message.time.parse().map_err(|e| invalid_response(CONSUME, &api, e))?;
    let letter = DeadLetter {
        subject: Some(subject.clone()),
        consumer: reference.clone(),
        sequence: Some(stream_seq),
        deliveries: Some(1),
        reason: DeadLetterReason::Undecodable,
        error: Some(Reason::new("cannot parse the message headers")),
        time: shared.clock.now(),
    };
    // The ID deduplicates the dead letter if the termination below is lost.
    let options = AppendOptions { id: letter.publish_id(stored_at), ..AppendOptions::default() };
    let original = Message::new(subject, message.payload);
    let letter = letter.to_message(Some(&original), shared.capabilities.limits());
    publish::append(shared, &letter, &options).await?;
    let ack_subject = consumer.ack_prefix.address_for(stream_seq, consumer_seq);
    let terminate =
        ack_message(ack_subject.as_str().into(), Bytes::from_static(b"+TERM undecodable"));
    session.send(CONSUME, terminate, deadline).await
}

/// Returns whether async-nats can parse a header block. Mirrors its parser, which is private.
fn is_decodable(block: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(block) else { return false };
    let mut lines = text.lines().peekable();
    let Some(first) = lines.next().and_then(|line| line.strip_prefix("NATS/1.0")) else {
        return false;
    };
    let status = first.trim().split(' ').next().unwrap_or_default().trim();
    if !status.is_empty() && status.parse::<StatusCode>().is_err() {
        return false;
    }
    while let Some(line) = lines.next() {
        if line.is_empty() {
            continue;
        }
        if line.split_once(':').is_none_or(|(name, _)| name.parse::<HeaderName>().is_err()) {
            return false;
        }
        while lines.next_if(|line| line.starts_with(char::is_whitespace)).is_some() {}
    }
    true
}

#[cfg(test)]
mod tests {
    use super::is_decodable;

    #[test]
    fn recognises_header_blocks_that_async_nats_rejects() {
        for block in [
            "NATS/1.0\r\n\r\n",
            "NATS/1.0\r\n: no name\r\n\r\n",
            "NATS/1.0\r\na:\r\nb:c:\u{e9}\r\n\r\n",
            "NATS/1.0 100 Idle Heartbeat\r\na: b\r\n\r\n",
            "NATS/1.0\r\na: b\r\n  continued\r\nc: d\r\n\r\n",
        ] {
            assert!(is_decodable(block.as_bytes()), "{block:?}");
        }
        for block in [
            b"NATS/9.9\r\na: b\r\n\r\n".as_slice(),
            b"NATS/1.0 none\r\n\r\n",
            b"NATS/1.0\r\nno colon\r\n\r\n",
            b"NATS/1.0\r\nx y: z\r\n\r\n",
            b"NATS/1.0\r\na: \xff\r\n\r\n",
        ] {
            assert!(!is_decodable(block), "{:?}", String::from_utf8_lossy(block));
        }
    }
}
