use lapin::types::FieldArray;
use mesh_core::port::Limits;
use mesh_testkit::strategies;
use proptest::prelude::*;

use super::*;

fn user() -> ShortString {
    "n1.mail".into()
}

fn with_headers(table: &[(&str, AMQPValue)]) -> BasicProperties {
    let mut headers = FieldTable::default();
    for (name, value) in table {
        headers.insert((*name).into(), value.clone());
    }
    BasicProperties::default().with_headers(headers)
}

fn long_string(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn pairs(headers: &Headers) -> Vec<(&str, &str)> {
    let mut pairs: Vec<_> = headers.iter().collect();
    pairs.sort_unstable();
    pairs
}

proptest! {
    #[test]
    fn message_round_trips(message in strategies::message()) {
        prop_assume!(message.check(&Limits::default()).is_ok());
        let sent = encode_properties(&message, Some(&user()), true);
        prop_assert_eq!(sent.user_id().as_ref(), Some(&user()));
        let subject = message.subject().clone();
        let payload = message.payload().to_vec();
        let received = decode_message(subject, &sent, payload, true).unwrap();
        prop_assert_eq!(pairs(received.headers()), pairs(message.headers()));
        prop_assert_eq!((received.reply(), received.payload()), (message.reply(), message.payload()));
    }
}

#[test]
fn headers_are_in_table_and_content_type_is_also_property() {
    let mut headers = Headers::default();
    for (name, value) in
        [("content-type", "application/json"), ("x-Event-id", "1"), ("x-node", "n1")]
    {
        headers.append(HeaderName::new(name).unwrap(), HeaderValue::new(value).unwrap());
    }
    let sent = encode_headers(&headers);
    assert_eq!(sent.content_type().as_ref().unwrap().as_str(), "application/json");
    let table: Vec<_> = headers.iter().map(|(name, value)| (name, long_string(value))).collect();
    assert_eq!(sent.headers(), with_headers(&table).headers());
    assert_eq!(*encode_headers(&Headers::default()).headers(), None);
}

#[test]
fn long_content_type_is_stored_in_table() {
    let value = "a".repeat(256);
    let mut headers = Headers::default();
    headers.append(names::CONTENT_TYPE, HeaderValue::new(value.clone()).unwrap());
    let sent = encode_headers(&headers);
    assert_eq!(*sent.content_type(), None);
    assert_eq!(pairs(&decode_headers(&sent)), [("content-type", value.as_str())]);
}

#[test]
fn content_type_header_overrides_property() {
    let sent = with_headers(&[("content-type", long_string("text/plain"))])
        .with_content_type("a/b".into());
    assert_eq!(pairs(&decode_headers(&sent)), [("content-type", "text/plain")]);
    assert_eq!(
        pairs(&decode_headers(&sent.with_headers(FieldTable::default()))),
        [("content-type", "a/b")]
    );
}

#[test]
fn reserved_and_invalid_headers_are_skipped() {
    let received = with_headers(&[
        ("x-death", AMQPValue::FieldArray(FieldArray::default())),
        ("x-acquired-count", AMQPValue::LongLongInt(2)),
        ("x-first-death-queue", long_string("q")),
        ("x-last-death-queue", long_string("q")),
        ("x-delivery-count", AMQPValue::LongLongInt(3)),
        ("Nats-Msg-Id", long_string("1")),
        ("CC", AMQPValue::FieldArray(FieldArray::default())),
        ("x-list", AMQPValue::FieldArray(FieldArray::default())),
        ("x-table", AMQPValue::FieldTable(FieldTable::default())),
        ("x-bytes", AMQPValue::LongString(vec![0xff].into())),
        ("x-broken", long_string("a\nb")),
        ("x y", long_string("a")),
        ("x-void", AMQPValue::Void),
        ("x-node", long_string("n1\n")),
    ]);
    let headers = decode_headers(&received);
    assert_eq!(pairs(&headers), [("x-node", r"n1\u{a}")]);
}

#[test]
fn values_of_other_types_become_text() {
    for (name, value, text) in [
        ("x-flag", AMQPValue::Boolean(true), "true"),
        ("x-event-id", AMQPValue::LongInt(-7), "-7"),
        ("x-event-id", AMQPValue::Double(1.5), "1.5"),
        ("x-event-id", AMQPValue::ByteArray(b"id".to_vec().into()), "id"),
        ("x-event-id", AMQPValue::ByteArray(vec![0, 0xff].into()), "00ff"),
        ("x-time", AMQPValue::Timestamp(1_700_000_000), "2023-11-14T22:13:20.000Z"),
        ("x-time", AMQPValue::LongLongInt(1_700_000_000_123), "2023-11-14T22:13:20.123Z"),
    ] {
        assert_eq!(pairs(&decode_headers(&with_headers(&[(name, value)]))), [(name, text)]);
    }
}

#[test]
fn invalid_reply_address_fails_only_when_reply_is_needed() {
    let received = BasicProperties::default().with_reply_to("a b".into());
    let subject = || Subject::new("a.b").unwrap();
    assert!(decode_message(subject(), &received, Vec::new(), true).is_none());
    assert!(decode_message(subject(), &received, Vec::new(), false).unwrap().reply().is_none());
}
