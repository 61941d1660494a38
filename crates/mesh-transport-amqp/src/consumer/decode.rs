//! Validation and decoding of durable deliveries.

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, ShortString};
use mesh_core::dead_letter::{DeadLetter, DeadLetterReason};
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::port::{Reason, ReceiveError, RefusalReason};
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{AmqpExchange, AmqpRoute, ConsumerRef, MeshSubject, StreamName};

use crate::client::Client;
use crate::convert;
use crate::sender::{SenderPolicy, user_of};

/// The routing key of messages that are published directly to the dead-letter stream.
const DIRECT_DEAD_LETTER_KEY: &str = "dead";

/// Decodes a delivery and returns whether its sender is verified. Returns `Ok(None)` for a replay
/// that is addressed to another consumer, and an error for a message that no consumer could accept.
pub(super) fn message(
    client: &Client,
    consumer: &ConsumerRef,
    senders: SenderPolicy<'_>,
    delivery: Delivery,
) -> Result<Option<(Message, bool)>, ReceiveError> {
    let Delivery { exchange, routing_key, properties, data, .. } = delivery;
    // Refusing a dead letter would delete it, so any routing key is accepted.
    if consumer.stream == StreamName::EventsDead
        && let Ok(subject) = MeshSubject::DeadLetter.to_subject()
    {
        let message = Message::new(subject, data);
        let letter = dead_letter(client, senders, message, routing_key.as_str(), &properties);
        return Ok(Some((letter, true)));
    }
    // Without a valid subject, the message can only be reported as lost.
    let key = Subject::new(routing_key.as_str()).map_err(|_| ReceiveError::Lagged { lost: 1 })?;
    let refuse = |reason| ReceiveError::Refused { subject: key.clone(), reason };
    let malformed = || refuse(RefusalReason::Malformed);
    let exchange = AmqpExchange::from_name(exchange.as_str()).ok_or_else(malformed)?;
    let subject = |sender: Option<Principal>| {
        AmqpRoute::subject(exchange, &key, sender.as_ref())
            .filter(|subject| MeshSubject::stream_for(subject) == Some(consumer.stream))
            .ok_or_else(malformed)
    };
    let user = user_of(&properties);
    // The subject of a host's report names its node. The routing key does not, so the node is taken
    // from the sender's user name.
    let subject = subject(match consumer.stream {
        StreamName::Control if user.is_none() => return Err(refuse(RefusalReason::MissingUserId)),
        StreamName::Control => senders.identify(user),
        _ => None,
    })?;
    // Replayed dead letters use the same exchange as events, so a wildcard binding can also match
    // replays that are addressed to other consumers.
    if let Ok(MeshSubject::Replay { consumer: addressee, .. }) = MeshSubject::parse(&subject)
        && addressee != consumer.consumer
    {
        return Ok(None);
    }
    let verified = senders.check(&subject, user).map_err(refuse)?;
    let message = convert::decode_message(subject, &properties, data, false);
    Ok(Some((message.ok_or_else(malformed)?, verified)))
}

/// Returns how often a message has been delivered, including this delivery.
///
/// A quorum queue sets the `x-delivery-count` header itself. A classic queue only sets the
/// `redelivered` flag, and passes on any such header that the publisher wrote. A non-zero count on
/// a first delivery must therefore come from a publisher, so this function then sets `ignore_count`
/// and ignores the header on later deliveries.
pub(super) fn delivery_count(delivery: &Delivery, ignore_count: &mut bool) -> u32 {
    let count = match header(&delivery.properties, "x-delivery-count") {
        Some(AMQPValue::LongLongInt(count)) => u32::try_from(*count).unwrap_or(0),
        Some(AMQPValue::LongInt(count)) => u32::try_from(*count).unwrap_or(0),
        _ => 0,
    };
    *ignore_count |= !delivery.redelivered && count > 0;
    match delivery.redelivered {
        false => 1,
        true if *ignore_count => 2,
        true => count.max(1).saturating_add(1),
    }
}

/// Adds dead-letter headers to `message`, using only data that the broker recorded.
fn dead_letter(
    client: &Client,
    senders: SenderPolicy<'_>,
    message: Message,
    key: &str,
    properties: &BasicProperties,
) -> Message {
    let mut headers = convert::decode_headers(properties);
    if let Ok(key) = Subject::new(key)
        && let Some(mut letter) = latest_death(properties, &key, client.clock.now())
        && let Some(subject) = letter.subject.clone()
    {
        let user = properties.user_id().as_ref().map(ShortString::as_str);
        if !senders.accepts_dead_letter(&subject, user) {
            letter.reason = DeadLetterReason::Unverifiable;
            letter.error =
                Some(Reason::new(format!("sent by {}", user.unwrap_or("an unknown user"))));
        }
        let original = Message::new(subject, message.payload().clone()).with_headers(headers);
        return letter.to_message(Some(&original), client.capabilities.limits());
    }
    // On LavinMQ, a publisher can choose the key with which its message is dead-lettered.
    if key != DIRECT_DEAD_LETTER_KEY || header(properties, "x-death").is_some() {
        // These headers were written by the original publisher.
        headers.retain(|name, _| !name.get(..7).is_some_and(|p| p.eq_ignore_ascii_case("x-dead-")));
    }
    message.with_headers(headers)
}

/// Reads the first entry of `x-death`, if it describes an event that was dead-lettered from a
/// module's queue.
///
/// A publisher can supply its own entry, which the broker then updates instead of replacing. The
/// broker finds the entry by queue and reason, so those two fields are trusted. The time is used
/// only if the entry has the message's own routing key.
fn latest_death(properties: &BasicProperties, key: &Subject, now: Timestamp) -> Option<DeadLetter> {
    let entry = header(properties, "x-death")?.as_array()?.as_slice().first()?.as_field_table()?;
    let field = |name: &str| entry.inner().get(name);
    let reason = match text(field("reason")?)? {
        "delivery_limit" => DeadLetterReason::MaxDeliver,
        "rejected" => DeadLetterReason::Rejected,
        "expired" | "maxlen" | "maxlenbytes" => DeadLetterReason::AgedOut,
        _ => return None,
    };
    let time = || {
        let recorded_key = text(field("routing-keys")?.as_array()?.as_slice().first()?)?;
        let seconds = i64::try_from(field("time")?.as_timestamp()?).ok()?;
        let time = Timestamp::from_millis(seconds.checked_mul(1000)?);
        (recorded_key == key.as_str() && time <= now).then_some(time)
    };
    Some(DeadLetter {
        subject: AmqpRoute::subject(AmqpExchange::Events, key, None),
        consumer: ConsumerRef::from_amqp_event_queue(text(field("queue")?)?)?,
        sequence: None,
        deliveries: None,
        reason,
        error: None,
        time: time().unwrap_or(now),
    })
}

pub(super) fn header<'a>(properties: &'a BasicProperties, name: &str) -> Option<&'a AMQPValue> {
    properties.headers().as_ref()?.inner().get(name)
}

pub(super) fn text(value: &AMQPValue) -> Option<&str> {
    match value {
        AMQPValue::LongString(text) => str::from_utf8(text.as_bytes()).ok(),
        AMQPValue::ShortString(text) => Some(text.as_str()),
        _ => None,
    }
}
