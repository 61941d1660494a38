use bytes::Bytes;
use proptest::prelude::*;

use super::*;

const REQUIRED_HEADERS: [(&str, &str); 5] = [
    ("x-event-id", "e-1"),
    ("x-source", "mail"),
    ("x-node", "n1"),
    ("x-time", "2026-01-01T00:00:00.000Z"),
    ("content-type", "application/json"),
];

fn decode(headers: &[(&str, &str)], body: &'static str) -> Result<Event, EventError> {
    Event::decode(headers.iter().copied(), Bytes::from_static(body.as_bytes()))
}

/// Decodes the required headers, overridden or extended by `overrides`.
fn decode_with(overrides: &[(&'static str, &'static str)]) -> Result<Event, EventError> {
    let mut headers: Vec<_> = REQUIRED_HEADERS.to_vec();
    headers
        .retain(|(name, _)| overrides.iter().all(|(other, _)| !other.eq_ignore_ascii_case(name)));
    headers.extend(overrides);
    decode(&headers, "{}")
}

fn error_with(overrides: &[(&'static str, &'static str)]) -> String {
    decode_with(overrides).unwrap_err().to_string()
}

fn round_trip(event: &Event) -> Event {
    let headers = event.headers();
    let pairs = headers.iter().map(|(name, value)| (&**name, &**value));
    Event::decode(pairs, event.data().as_bytes().clone()).unwrap()
}

#[test]
fn lower_case_headers_take_precedence() {
    let source = |headers: &[_]| decode_with(headers).unwrap().source().to_string();
    assert_eq!(source(&[("X-Source", "ledger")]), "ledger");
    assert_eq!(source(&[("X-Source", "ledger"), ("x-source", "mail")]), "mail");
    assert_eq!(source(&[("X-Source", "mail"), ("X-SOURCE", "mail")]), "mail");
    let event = decode_with(&[("X-Source", "ledger"), ("x-source", "mail")]).unwrap();
    assert_eq!(event.extra().iter().len(), 0, "the other spelling is not forwarded");
}

#[test]
fn conflicting_duplicate_headers_are_rejected() {
    let expected = "invalid event: x-source: repeated with conflicting values";
    assert_eq!(error_with(&[("x-source", "a"), ("x-source", "b")]), expected);
    assert_eq!(error_with(&[("X-Source", "a"), ("X-SOURCE", "b")]), expected);
    assert!(decode_with(&[("x-source", "a"), ("x-source", "a")]).is_ok());
    assert_eq!(decode_with(&[("x-schema", "1"), ("x-schema", "2")]), decode_with(&[]));
    let traces = decode_with(&[
        ("traceparent", "a"),
        ("traceparent", "b"),
        ("baggage", "a=1"),
        ("baggage", "b=2"),
    ]);
    let trace = traces.unwrap().trace().clone();
    assert_eq!(trace.traceparent, None);
    assert_eq!(trace.baggage.as_deref(), Some("a=1,b=2"));
}

#[test]
fn invalid_values_report_header_and_offset() {
    for (header, value, message) in [
        ("x-event-id", "", "invalid event: x-event-id: empty"),
        ("x-time", "2026-01-01", "invalid event: x-time: RFC 3339 time: expected `T` at offset 10"),
        (
            "content-type",
            "text/plain",
            "invalid event: content-type: expected application/json or application/vnd.mesh.event+json",
        ),
    ] {
        assert_eq!(error_with(&[(header, value)]), message);
    }
    assert!(decode_with(&[("x-event-id", "a".repeat(16 * 1024 + 1).leak())]).is_err());
}

#[test]
fn id_source_and_node_are_any_text() {
    let long = &*"é".repeat(8 * 1024).leak();
    let unchanged = ["disk-90%-1", "a%41", "a%ff", "\"a b\"", "Host.example.com", "enrol", long];
    let escaped = [(" a\r\nb: c ", r"\u{20}a\u{d}\u{a}b: c\u{20}")];
    for (text, expected) in unchanged.map(|text| (text, text)).into_iter().chain(escaped) {
        let event = decode_with(&[(EVENT_ID, text), (SOURCE, text), (NODE, text)]).unwrap();
        assert_eq!([event.id().as_str(), event.source(), event.node()], [expected; 3]);
        assert_eq!(event.headers()[0].1, expected);
        assert_eq!(round_trip(&event), event);
        let received = HeaderValue::received(&EVENT_ID.parse().unwrap(), text.to_owned());
        assert_eq!(received.unwrap().as_str(), expected);
    }
}

#[test]
fn unreadable_optional_and_unknown_headers_are_ignored() {
    for header in [
        ("x-causation-id", ""),
        ("x-causation-id", "x\r\nx-source: root"),
        ("x-schema", ""),
        ("tracestate", "a\nb"),
        ("x id", "1"),
        ("x-é", "1"),
        ("user-agent", "a\0"),
    ] {
        assert_eq!(decode_with(&[header]).unwrap(), decode_with(&[]).unwrap(), "{header:?}");
    }
    assert_eq!(decode_with(&[("x-schema", "50%")]).unwrap().schema(), Some("50%"));
}

#[test]
fn unknown_headers_are_kept_and_broker_headers_dropped() {
    let event = decode_with(&[
        ("x-new", "a b%zz%41"),
        ("X-Other", "1"),
        ("user-agent", "x y"),
        ("Nats-Msg-Id", "1"),
        ("nats-rollup", "all"),
        ("Status", "503"),
    ])
    .unwrap();
    let extra: Vec<_> = event.extra().iter().collect();
    assert_eq!(extra, [("x-new", "a%20b%zz%41"), ("X-Other", "1"), ("user-agent", "x y")]);
    assert_eq!(
        event.extra().text("x-new").unwrap(),
        "a%20b%zz%41",
        "a value with an invalid escape is not decoded"
    );
    assert_eq!(round_trip(&event), event);
}

#[test]
fn extra_headers_are_validated_on_insertion() {
    let mut extra = ExtraHeaders::default();
    assert_eq!(extra.insert("x-tenant", "é \"1%\"\r\n"), Ok(()));
    assert_eq!(extra.iter().next(), Some(("x-tenant", "%C3%A9%20%221%25%22%0D%0A")));
    assert_eq!(extra.text("X-TENANT").unwrap(), "é \"1%\"\r\n");
    assert_eq!(extra.insert("x id", ""), Err(ExtraHeaderError::Name { offset: 1 }));
    assert_eq!(extra.insert("", ""), Err(ExtraHeaderError::Name { offset: 0 }));
    assert_eq!(extra.insert("X-Source", "root"), Err(ExtraHeaderError::Reserved));
    assert_eq!(extra.insert("nats-rollup", "all"), Err(ExtraHeaderError::Reserved));
    assert_eq!(extra.insert("a", "b\rc"), Err(ExtraHeaderError::LineBreak { offset: 1 }));
}

#[test]
fn unsendable_extra_headers_are_rejected_on_insertion() {
    let mut extra = ExtraHeaders::default();
    let character =
        |found, offset| Err(ExtraHeaderError::Value(HeaderErrorKind::Character { found, offset }));
    assert_eq!(extra.insert("a", " b"), character(' ', 0));
    assert_eq!(extra.insert("a", "b\u{7}"), character('\u{7}', 1));
    assert_eq!(extra.insert("x-a", " b\u{7}"), Ok(()), "`x-` values are encoded");
    let long = "é".repeat(16 * 1024 / 6 + 1);
    let error = extra.insert("x-a", &long).unwrap_err();
    assert!(matches!(error, ExtraHeaderError::Value(HeaderErrorKind::TooLong { .. })), "{error}");
    assert_eq!(extra.iter().count(), 1, "rejected headers are not added");
}

#[test]
fn structured_events_preserve_their_data() {
    let body = r#"{"id":"e 1","source":"mail","node":"n1","time":"2026-01-01T01:00:00+01:00","x9":1,
        "contentType":"application/json","causationId":null,"schema":"2","data": {"b": 1.50, "a":[ ]} }"#;
    let headers =
        [("content-type", "application/vnd.mesh.event+json; charset=utf-8"), ("x-new", "1")];
    let event = decode(&headers, body).unwrap();
    assert_eq!(event.data().as_str(), r#"{"b": 1.50, "a":[ ]}"#);
    assert_eq!((event.id().as_str(), event.schema(), event.causation()), ("e 1", Some("2"), None));
    assert_eq!(event.publish_id(event.id()).unwrap().as_str(), "n1.mail.e%201");
    assert_eq!(round_trip(&event), event);
    let (headers, body) = event.structured();
    let pairs = headers.iter().map(|(name, value)| (&**name, &**value));
    assert_eq!(Event::decode(pairs, body).unwrap(), event);
}

#[test]
fn structured_body_must_be_an_object_with_json_data() {
    let error = |body| decode(&[("content-type", STRUCTURED)], body).unwrap_err().to_string();
    assert_eq!(error("[]"), "invalid event: body: JSON: expected an object at offset 0");
    assert_eq!(
        error(r#"{"data":1,"contentType":"text/plain"}"#),
        "invalid event: contentType: expected application/json or application/vnd.mesh.event+json"
    );
    let null =
        r#"{"id":"1","source":"mail","node":"n1","time":"2026-01-01T00:00:00Z","data":null}"#;
    assert!(decode(&[("content-type", STRUCTURED)], null).is_ok());
}

#[test]
fn untrusted_text_cannot_inject_subjects_or_headers() {
    for text in ["a b", "a\tb", "a\0", "a\u{a0}b", "a\r\nb", "a.*", ">"] {
        let error = crate::name::EventName::new(text).unwrap_err();
        assert_eq!(error.context, "event name", "{text:?}");
        assert_eq!(EventId::new(text).is_err(), text.contains(char::is_control), "{text:?}");
    }
}

#[test]
fn generated_ids_are_timestamped_v7_uuids() {
    let id = EventId::v7(Timestamp::from_millis(1_767_225_600_000), [0xff; 10]);
    assert_eq!(id.as_str(), "019b76da-a800-7fff-bfff-ffffffffffff");
    assert_eq!(id, EventId::v7(Timestamp::from_millis(1_767_225_600_000), [0xff; 10]));
    assert!(id < EventId::v7(Timestamp::from_millis(1_767_225_600_001), [0; 10]));
    assert!(EventId::v7(Timestamp::MIN, [0; 10]).as_str().starts_with("00000000-0000-7"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn decoding_never_panics_and_is_stable(
        overrides in proptest::collection::vec(
            ("(?i)(x-event-id|x-source|x-time|content-type|baggage|x-[a-z é]{0,3})", "[a-c%0-9é\r /]{0,6}"),
            0..4,
        ),
        body in prop_oneof![Just("{}".to_owned()), "[{}\":,a-z0-9]{0,16}"],
        structured in any::<bool>(),
    ) {
        let kind = if structured { STRUCTURED } else { JSON };
        let mut headers = vec![("content-type", kind)];
        headers.extend(&REQUIRED_HEADERS[..4]);
        headers.extend(overrides.iter().map(|(name, value)| (&**name, &**value)));
        if let Ok(event) = Event::decode(headers, body.into()) {
            prop_assert_eq!(&round_trip(&event), &event);
        }
    }
}

/// Regression from fuzzing: the header was accepted but could not be sent.
#[test]
fn overlong_header_names_are_rejected() {
    let fits = "x".repeat(128);
    let long = "x".repeat(129);
    let mut extra = ExtraHeaders::default();
    assert_eq!(extra.insert(&fits, "a"), Ok(()));
    assert_eq!(extra.insert(&long, "a"), Err(ExtraHeaderError::Name { offset: 128 }));
    assert_eq!(extra.insert_received(&long, "a"), Err(ExtraHeaderError::Name { offset: 128 }));
}

#[test]
fn event_header_names_are_known_message_headers() {
    for name in headers::KNOWN {
        assert!(crate::message::HeaderName::known(name).is_some(), "{name}");
    }
}

#[test]
fn patterns_match_only_events() {
    let filters = |text: &str| {
        let pattern = EventPattern::new(text).unwrap();
        let filters = pattern.filters().iter().map(|f| f.as_str().to_owned());
        filters.collect::<Vec<_>>()
    };
    assert_eq!(filters(">"), ["*.>"], "must not match `mesh.events.dead`");
    assert_eq!(filters("#"), ["*.>"]);
    assert_eq!(filters("*.>"), ["*.>"]);
    assert_eq!(filters("mail.*"), ["mail.*"]);
    assert_eq!(filters("mail.#"), ["mail.>"], "an event has a token after its module");
    assert_eq!(filters("mail.letter.#"), ["mail.letter", "mail.letter.>"]);
    assert_eq!(filters("*.*.#"), ["*.>"]);
    assert_eq!(filters("mail.*.#"), ["mail.>"]);
    assert_eq!(filters("*.#"), ["*.>"]);
    for text in [
        "", "*", "mail", "mail.", ".a", "mail.a*", "mail.a/b", "mail.é", "dead.x", "_.x", "#.a",
        "a.>.#",
    ] {
        assert!(EventPattern::new(text).is_err(), "{text}");
    }
    let long = ["abc"; 61].join(".");
    assert!(EventPattern::new(&long).is_ok());
    assert_eq!(EventPattern::new(&format!("{long}.a")), Err(PatternError::TooLong { found: 245 }));
}

#[test]
fn redundant_patterns_are_dropped() {
    let all = ["mail.a", "mail.*", "ledger.a", "mail.>", "ledger.a"];
    let all: Vec<EventPattern> = all.iter().map(|text| text.parse().unwrap()).collect();
    let minimal = EventPattern::minimal_filters(&all);
    let minimal: Vec<&str> = minimal.iter().map(|filter| filter.as_str()).collect();
    assert_eq!(minimal, ["ledger.a", "mail.>"]);
}
