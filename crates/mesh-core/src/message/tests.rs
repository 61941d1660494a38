use super::*;
use crate::port::Limits;

fn message() -> Message {
    Message::new(Subject::new("a.b").unwrap(), "{}")
}

fn header(name: &str, value: &str) -> (HeaderName, HeaderValue) {
    (name.parse().unwrap(), value.parse().unwrap())
}

#[test]
fn header_names_reject_spaces_colons_and_non_ascii() {
    for (bad, offset) in [("x id", 1), ("x:id", 1), ("é", 0), ("a\r\nb", 1), ("a\0", 1)] {
        let error = HeaderName::new(bad).unwrap_err();
        assert!(
            matches!(error.kind, HeaderErrorKind::Character { offset: o, .. } if o == offset),
            "{error}"
        );
    }
    assert_eq!(HeaderName::new("").unwrap_err().kind, HeaderErrorKind::Empty);
}

#[test]
fn header_values_reject_line_breaks() {
    let error = HeaderValue::new("x\r\nx-source: root").unwrap_err();
    assert_eq!(error.kind, HeaderErrorKind::Character { found: '\r', offset: 1 });
    assert!(HeaderValue::new(" a").is_err());
    assert!(HeaderValue::new("a\u{a0}").is_err());
    assert!(HeaderValue::new("k=v, k2=v2").is_ok());
    assert!(HeaderValue::new("é").is_ok());
    assert!(HeaderValue::new("").is_ok());
}

#[test]
fn set_replaces_all_values_in_place() {
    let mut headers: Headers =
        [header("a", "1"), header("b", "2"), header("a", "3"), header("A", "4")]
            .into_iter()
            .collect();
    headers.set("a".parse().unwrap(), "9".parse().unwrap());
    assert_eq!(headers.iter().collect::<Vec<_>>(), [("a", "9"), ("b", "2"), ("A", "4")]);
}

#[test]
fn known_header_names_are_not_broker_headers() {
    for name in names::ALL {
        assert_eq!(HeaderName::new(name.to_string()).as_ref(), Ok(name));
        assert_eq!(HeaderName::known(name.as_str()).as_ref(), Some(name));
        assert_eq!(name.as_static(), Some(name.as_str()));
        assert!(!is_reserved(name.as_str()), "{name}");
    }
    for other in ["", "X-Event-Id", "x-event-i", "x-event-idd", "nats-msg-id"] {
        assert_eq!(HeaderName::known(other), None, "{other}");
    }
    assert_eq!(HeaderName::new("a".to_owned()).unwrap().as_static(), None);
}

#[test]
fn broker_headers_are_rejected_case_insensitively() {
    for name in [
        "Nats-Rollup",
        "nats-msg-id",
        "CC",
        "bcc",
        "x-death",
        "x-acquired-count",
        "X-First-Death-Queue",
        "X-Delivery-Count",
        "Status",
    ] {
        let (name, value) = header(name, "x");
        let error = message().with_header(name, value).check(&Limits::default()).unwrap_err();
        assert!(matches!(error, MessageError::BrokerHeader { .. }), "{error}");
    }
    let reply = message().with_header(names::SERVICE_ERROR, "x".parse().unwrap());
    assert_eq!(reply.check(&Limits::default()), Ok(()));
}

#[test]
fn size_and_duplicate_errors_differ() {
    let limits = Limits { max_payload: 3, max_header_bytes: 10 };
    assert!(message().check(&limits).is_ok());
    let large = Message::new(Subject::new("a").unwrap(), "1234").check(&limits).unwrap_err();
    assert_eq!(large, MessageError::PayloadTooLarge { max: 3, found: 4 });
    assert!(large.is_too_large());
    let (name, value) = header("abc", "wxyz");
    assert_eq!(
        message().with_header(name, value).check(&limits),
        Err(MessageError::HeadersTooLarge { max: 10, found: 11 })
    );
    let many: Headers = (0..40).map(|n| header(&format!("h{n}"), "")).collect();
    assert_eq!(many.first_duplicate(), None);
    let mut with_duplicate = many;
    with_duplicate.append("h7".parse().unwrap(), "".parse().unwrap());
    assert_eq!(with_duplicate.first_duplicate().map(HeaderName::as_str), Some("h7"));
    let duplicates: Headers = [header("a", ""), header("a", "")].into_iter().collect();
    let error = message().with_headers(duplicates).check(&limits).unwrap_err();
    assert_eq!(error, MessageError::DuplicateHeader { name: "a".into() });
    assert!(!error.is_too_large());
}

#[test]
fn debug_output_omits_values_and_body() {
    let (name, value) = header("authorization", "hunter2");
    let text = format!(
        "{:?}",
        Message::new(Subject::new("a").unwrap(), "s3cret").with_header(name, value)
    );
    assert!(text.contains("authorization") && text.contains("payload_bytes: 6"), "{text}");
    assert!(!text.contains("hunter2") && !text.contains("s3cret"), "{text}");
}

#[test]
fn clones_are_copy_on_write() {
    let first = message();
    let second = first.clone().with_reply(Subject::new("r").unwrap());
    assert_eq!(first.reply(), None);
    assert_eq!(second.reply().unwrap().as_str(), "r");
    assert_eq!(first.payload(), second.payload());
}
