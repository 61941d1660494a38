//! What brokers send. Whatever a publisher wrote, the AMQP client is handed what it can read.

use amq_protocol::protocol::basic::parse_properties;

use super::nats;

mod amqp;
#[path = "../../../crates/mesh-transport-amqp/src/dial/legible.rs"]
mod legible;

/// Before the properties: the class, a weight, and the size of the body.
const BEFORE: usize = 12;

/// The first byte says what the rest is: of AMQP the payload of a header frame or of a method frame, or a stream
/// of frames; of NATS stored headers, or the text of an `-ERR`.
///
/// # Panics
/// Where the client's own reader refuses what it is handed, or something was changed that it would have read.
pub fn frames(input: &[u8]) {
    let Some((what, rest)) = input.split_first() else { return };
    match what % 5 {
        0 => header(rest),
        1 => method(rest),
        2 => amqp::stream(rest),
        3 => nats::headers(rest),
        _ => nats::error(&String::from_utf8_lossy(rest)),
    }
}

fn header(payload: &[u8]) {
    let mut handed = payload.to_vec();
    legible::header(&mut handed);
    assert_eq!(handed.len(), payload.len());
    let Some((before, properties)) = handed.split_at_checked(BEFORE) else {
        assert_eq!(handed, payload);
        return;
    };
    assert_eq!(before, &payload[..BEFORE], "the size of the body");
    if properties.len() < 2 {
        return;
    }
    let read = parse_properties(properties);
    let (rest, read) = read.unwrap_or_else(|error| panic!("{properties:?}: {error:?}"));
    assert!(rest.is_empty(), "{properties:?} leaves {rest:?}");
    amqp::converted(&read);
    let own = legible::correlation_id(&handed);
    let theirs = read.correlation_id().as_ref().map(|id| id.as_str().as_bytes());
    assert_eq!(own, theirs);
    let mut again = handed.clone();
    legible::header(&mut again);
    assert_eq!(again, handed, "what is legible is left alone");
    if handed != payload {
        was_illegible(&payload[BEFORE..]);
    }
}

/// What is legible to the client, and not nested deep, is handed on as it is. Each level takes a letter. The client
/// passes over two flags that say more than there can be.
fn was_illegible(properties: &[u8]) {
    if properties.get(1).is_some_and(|flags| flags & 0b11 != 0) {
        return;
    }
    let levels = properties.iter().filter(|byte| matches!(byte, b'A' | b'F')).count();
    let whole = parse_properties(properties).is_ok_and(|(rest, _)| rest.is_empty());
    assert!(!whole || levels > 16, "{properties:?} could have been read");
}

fn method(payload: &[u8]) {
    amqp::last_words(payload);
    let mut handed = payload.to_vec();
    legible::method(&mut handed);
    assert_eq!(handed.len(), payload.len());
    let changed = handed.iter().zip(payload).filter(|(new, old)| new != old);
    for (new, old) in changed {
        assert!(new.is_ascii() && !old.is_ascii(), "{old:#x} became {new:#x}");
    }
    let mut again = handed.clone();
    legible::method(&mut again);
    assert_eq!(again, handed, "what is legible is left alone");
    let Some(words) = handed.strip_prefix(&[0, 60, 0, 60]) else {
        assert_eq!(handed, payload);
        return;
    };
    if let Ok((_, deliver)) = amq_protocol::protocol::basic::parse_deliver(words) {
        assert!(deliver.routing_key.as_str().len() < 256);
    } else if let Some(complete) = complete(words) {
        panic!("{complete:?} is refused by the client");
    }
}

/// The three texts of a delivery, where all its bytes are there.
fn complete(words: &[u8]) -> Option<[&[u8]; 3]> {
    let short = |bytes: &[u8]| -> Option<(usize, usize)> {
        let length = usize::from(*bytes.first()?);
        (bytes.len() > length).then_some((1, 1 + length))
    };
    let (from, to) = short(words)?;
    let (consumer, rest) = (&words[from..to], &words[to..]);
    let rest = rest.get(9..)?;
    let (from, to) = short(rest)?;
    let (exchange, rest) = (&rest[from..to], &rest[to..]);
    let (from, to) = short(rest)?;
    Some([consumer, exchange, &rest[from..to]])
}
