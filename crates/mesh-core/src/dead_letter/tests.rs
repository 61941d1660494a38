use super::*;
use crate::message::{HeaderName, HeaderValue, names};
use crate::name::ConsumerName;
use crate::topology::{StreamName, Topology};

fn subject(text: &str) -> Subject {
    Subject::new(text).unwrap()
}

fn letter() -> DeadLetter {
    DeadLetter {
        subject: Some(subject("mesh.events.mail.letter.sent")),
        consumer: ConsumerRef::new(StreamName::Events, ConsumerName::new("n1_audit").unwrap()),
        sequence: Some(42),
        deliveries: Some(5),
        reason: DeadLetterReason::Rejected,
        error: Some(Reason::new("100 % \"wrong\", é")),
        time: Timestamp::from_millis(1_700_000_000_123),
    }
}

fn event(headers: &[(&str, &str)]) -> Message {
    let mut all = Headers::default();
    for (name, value) in headers {
        all.append(name.parse().unwrap(), value.parse().unwrap());
    }
    Message::new(subject("mesh.events.mail.letter.sent"), r#"{"n":1}"#).with_headers(all)
}

fn header_names(message: &Message) -> Vec<&str> {
    let names = message.headers().iter().map(|(name, _)| name);
    names.filter(|name| !name.starts_with("x-dead-")).collect()
}

#[test]
fn body_and_application_headers_are_unchanged() {
    let event = event(&[("x-event-id", "e-1"), ("X-Mine", " a=b".trim()), ("x-zoo", "é")]);
    let dead = letter().to_message(Some(&event), &Limits::default());
    assert_eq!(dead.payload(), event.payload());
    assert_eq!(header_names(&dead), ["x-event-id", "X-Mine", "x-zoo"]);
    assert_eq!(dead.headers().value("x-zoo"), Some("é"));
    assert!(dead.check(&Limits::default()).is_ok());
    assert_eq!(dead.reply(), None);
}

#[test]
fn control_headers_are_dropped_case_insensitively() {
    let event = event(&[
        ("x-dead-reason", "forged"),
        ("X-DEAD-Consumer", "forged"),
        ("Nats-Msg-Id", "forged"),
        ("nats-rollup", "all"),
        ("NATS-Expected-Last-Sequence", "9"),
        ("Nats-Service-Error", "x"),
        ("CC", "a"),
        ("x-first-death-queue", "q"),
        ("x-kept", "1"),
        ("x-kept", "2"),
    ]);
    let dead = letter().to_message(Some(&event), &Limits::default());
    assert_eq!(header_names(&dead), ["x-kept"]);
    assert_eq!(dead.headers().value("x-kept"), Some("1"));
    assert_eq!(dead.headers().value("x-dead-reason"), Some("rejected"));
    assert!(dead.check(&Limits::default()).is_ok());
}

#[test]
fn headers_describe_failure() {
    let dead = letter().to_message(Some(&event(&[])), &Limits::default());
    let headers: Vec<_> = dead.headers().iter().collect();
    assert_eq!(
        headers,
        [
            ("x-dead-subject", "mesh.events.mail.letter.sent"),
            ("x-dead-consumer", "n1_audit"),
            ("x-dead-sequence", "42"),
            ("x-dead-deliveries", "5"),
            ("x-dead-reason", "rejected"),
            ("x-dead-error", "100%20%25%20%22wrong%22,%20%C3%A9"),
            ("x-dead-time", "2023-11-14T22:13:20.123Z"),
        ]
    );
    assert_eq!(DeadLetter::parse(&dead), Ok(letter()));
}

#[test]
fn oversized_letters_drop_optional_headers_first() {
    let long = "v".repeat(3000);
    let event = event(&[("x-event-id", "e-1"), ("x-long", &long)]);
    let limits = |max_payload, max_header_bytes| Limits { max_payload, max_header_bytes };
    let whole = letter().to_message(Some(&event), &limits(100, 4000));
    assert_eq!(header_names(&whole), ["x-event-id", "x-long"]);
    let required = letter().to_message(Some(&event), &limits(100, 1000));
    assert_eq!(header_names(&required), ["x-event-id"]);
    assert_eq!(required.payload(), event.payload());
    assert_eq!(required.headers().value("x-dead-error"), None);
    for limits in [limits(3, 4000), limits(100, 10)] {
        let reference = letter().to_message(Some(&event), &limits);
        assert!(header_names(&reference).is_empty());
        assert!(reference.payload().is_empty());
        assert_eq!(reference.headers().value("x-dead-sequence"), Some("42"));
        assert_eq!(DeadLetter::replay(&reference, 1), Err(ReplayError::Reference));
    }
}

#[test]
fn expired_event_leaves_reference() {
    let expired =
        DeadLetter { subject: None, reason: DeadLetterReason::AgedOut, error: None, ..letter() };
    let dead = expired.to_message(None, &Limits::default());
    assert_eq!(DeadLetter::parse(&dead), Ok(expired));
    assert_eq!(DeadLetter::replay(&dead, 1), Err(ReplayError::Reference));
}

#[test]
fn replay_targets_failed_consumer_without_dead_letter_headers() {
    let event = event(&[("x-event-id", "e-1"), ("x-mine", "m")]);
    let dead = letter().to_message(Some(&event), &Limits::default());
    let replay = DeadLetter::replay(&dead, 1).unwrap();
    assert_eq!(replay.subject().as_str(), "mesh.replay.n1_audit.mail.letter.sent");
    let with_replay_id =
        |message: &Message, id: u64| message.clone().with_header(names::REPLAY_ID, id.into());
    assert_eq!(replay.headers(), with_replay_id(&event, 1).headers());
    assert_eq!(replay.payload(), event.payload());

    // A failed replay records the event's own subject, so it can be replayed again.
    let failed_replay = DeadLetter { subject: Some(replay.subject().clone()), ..letter() };
    let dead = failed_replay.to_message(Some(&replay), &Limits::default());
    assert_eq!(DeadLetter::parse(&dead), Ok(letter()));
    assert_eq!(DeadLetter::replay(&dead, 2), Ok(with_replay_id(&replay, 2)));
}

#[test]
fn only_events_can_be_replayed() {
    let other = DeadLetter { subject: Some(subject("mesh.control.built")), ..letter() };
    let dead = other.to_message(Some(&event(&[("x-event-id", "1")])), &Limits::default());
    let other_subject = subject("mesh.control.built");
    assert_eq!(DeadLetter::replay(&dead, 1), Err(ReplayError::NotAnEvent(other_subject)));
}

#[test]
fn missing_or_invalid_headers_are_named() {
    let dead = letter().to_message(Some(&event(&[])), &Limits::default());
    for name in [
        names::DEAD_CONSUMER,
        names::DEAD_SEQUENCE,
        names::DEAD_DELIVERIES,
        names::DEAD_REASON,
        names::DEAD_TIME,
    ] {
        let mut headers = dead.headers().clone();
        headers.retain(|known, _| known != name.as_str());
        let incomplete = dead.clone().with_headers(headers);
        let optional = [names::DEAD_SEQUENCE, names::DEAD_DELIVERIES].contains(&name);
        match DeadLetter::parse(&incomplete) {
            Ok(_) => assert!(optional, "missing {name} was accepted"),
            missing => assert_eq!(missing, Err(DeadLetterError::Missing(name.clone()))),
        }
        for bad in ["", "%ff", "9x"] {
            let bad = dead.clone().with_header(name.clone(), HeaderValue::new(bad).unwrap());
            let expected = DeadLetterError::Invalid(name.clone());
            let parsed = DeadLetter::parse(&bad);
            assert!(
                parsed == Err(expected) || name == names::DEAD_CONSUMER && parsed.is_ok(),
                "{name} {parsed:?}"
            );
        }
    }
}

#[test]
fn unknown_delivery_counts_stay_absent() {
    let letter = DeadLetter { sequence: None, deliveries: None, ..letter() };
    let event =
        event(&[("x-event-id", "e-1"), ("x-dead-sequence", "9"), ("x-dead-deliveries", "9")]);
    let dead = letter.to_message(Some(&event), &Limits::default());
    assert_eq!(DeadLetter::parse(&dead), Ok(letter.clone()));
    assert!(DeadLetter::replay(&dead, 1).is_ok());
    assert_eq!(
        letter.publish_id(Timestamp::from_millis(1)),
        None,
        "a publish ID requires a sequence number"
    );
}

#[test]
fn longest_names_and_extreme_times_are_encodable() {
    let consumer = format!("{}_{}", "n".repeat(63), "m".repeat(63));
    for millis in [i64::MIN, -1, i64::MAX] {
        let time = Timestamp::from_millis(millis);
        let letter = DeadLetter {
            consumer: ConsumerRef::new(StreamName::Events, ConsumerName::new(&consumer).unwrap()),
            sequence: Some(u64::MAX),
            time,
            ..letter()
        };
        assert!(letter.publish_id(time).is_some());
        let dead = letter.to_message(None, &Limits::default());
        assert!(dead.headers().value(HeaderName::as_str(&names::DEAD_TIME)).is_some());
        assert!(DeadLetter::parse(&dead).is_ok());
    }
}

const ADVISORY: &str = r#"{"stream":"EVENTS","consumer":"n1_mail","stream_seq":7,"deliveries":5,"reason":"undecodable: x"}"#;

fn advisory(suffix: &str, payload: &'static str) -> Result<FailureRecord, FailureRecordError> {
    let subject = subject(&format!("$JS.EVENT.ADVISORY.CONSUMER.{suffix}"));
    FailureRecord::parse(&Message::new(subject, payload))
}

#[test]
fn advisory_gives_sequence_and_reason() {
    let letter = |suffix| advisory(suffix, ADVISORY).unwrap().to_dead_letter(Timestamp::UNIX_EPOCH);
    let exhausted = letter("MAX_DELIVERIES.EVENTS.n1_mail");
    assert_eq!((exhausted.sequence, exhausted.deliveries), (Some(7), Some(5)));
    assert_eq!((exhausted.reason, exhausted.error), (DeadLetterReason::MaxDeliver, None));
    let terminated = letter("MSG_TERMINATED.EVENTS.n1_mail");
    assert_eq!(terminated.reason, DeadLetterReason::Undecodable);
    assert_eq!(terminated.error.unwrap().as_str(), "undecodable: x");
}

#[test]
fn invalid_advisories_are_rejected() {
    use FailureRecordError::{ConsumerMismatch, Payload, Subject};
    for (suffix, payload, error) in [
        ("MAX_DELIVERIES.EVENTS.n1_crm", ADVISORY, ConsumerMismatch),
        ("MAX_DELIVERIES.NODES.n1_mail", ADVISORY, Subject),
        ("MAX_DELIVERIES.EVENTS.n1_mail.x", ADVISORY, Subject),
        ("DELETED.EVENTS.n1_mail", ADVISORY, Subject),
        ("MAX_DELIVERIES.EVENTS.n1_mail", "{}", Payload),
    ] {
        assert_eq!(advisory(suffix, payload), Err(error), "{suffix}");
    }
}

#[test]
fn longest_failure_record_fits_its_stream_and_keeps_its_attempts() {
    // JSON escapes each quote, which doubles the size of the reason.
    let reason = Reason::max_attempts("\"".repeat(10_000)).with_attempts(u32::MAX);
    let consumer = letter().consumer.consumer;
    let record = FailureRecord {
        consumer,
        sequence: u64::MAX,
        deliveries: u64::MAX,
        reason: Some(reason.clone()),
    };
    let message = record.to_message();
    let limit = Topology::new().stream(StreamName::Advisories).unwrap().max_message_bytes.unwrap();
    assert!(message.payload().len() + 512 <= limit, "no room is left for headers");

    let letter = FailureRecord::parse(&message).unwrap().to_dead_letter(Timestamp::UNIX_EPOCH);
    let parsed =
        DeadLetter::parse(&letter.to_message(Some(&event(&[])), &Limits::default())).unwrap();
    assert_eq!((parsed.reason, parsed.error), (DeadLetterReason::MaxAttempts, Some(reason)));
}
