//! Events, dead letters, tool failures and trace contexts, as decoded from headers and a body.

use bytes::Bytes;
use mesh_core::dead_letter::{DeadLetter, FailureRecord};
use mesh_core::event::{Event, TraceContext, encode_header};
use mesh_core::message::{HeaderErrorKind, HeaderName, HeaderValue, Headers, Message};
use mesh_core::port::Limits;
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::tool::ToolFailure;

use super::SEPARATOR;
use super::check::parsed;

/// The first part of the input is the body, and the others are `name:value` headers.
pub(super) fn events(input: &[u8]) {
    let mut parts = input.split(|byte| *byte == SEPARATOR);
    let body = Bytes::copy_from_slice(parts.next().unwrap_or_default());
    let texts = parts.filter_map(|part| str::from_utf8(part).ok());
    let pairs: Vec<(&str, &str)> = texts.filter_map(|part| part.split_once(':')).take(32).collect();
    check_event(&pairs, &body, input);
    check_trace_context(&pairs);
    let valid = pairs.iter().filter_map(|(name, value)| {
        let name = HeaderName::new((*name).to_owned()).ok()?;
        Some((name, HeaderValue::new((*value).to_owned()).ok()?))
    });
    let headers: Headers = valid.collect();
    check_dead_letter(&headers, &body, input);
    check_failure_record(&body);
    check_tool_failure(&headers, &body);
}

fn borrowed<N: AsRef<str>>(headers: &[(N, String)]) -> impl Iterator<Item = (&str, &str)> {
    headers.iter().map(|(name, value)| (name.as_ref(), &**value))
}

/// An event round-trips in binary and structured mode, and all its headers can be sent.
fn check_event(pairs: &[(&str, &str)], body: &Bytes, input: &[u8]) {
    let result = Event::decode(pairs.iter().copied(), body.clone());
    let Some(event) = parsed(result, input) else { return };
    let headers = event.headers();
    let is_sendable = |name: &str, value: &str| {
        let value = HeaderValue::new(value.to_owned()).is_ok();
        value && HeaderName::new(name.to_owned()).is_ok()
    };
    // Valid received headers can be forwarded, unless escaping or joining makes them too long.
    if pairs.iter().all(|(name, value)| is_sendable(name, value)) {
        let invalid = headers.iter().find(|(_, value)| {
            HeaderValue::new(value.clone())
                .is_err_and(|error| !matches!(error.kind, HeaderErrorKind::TooLong { .. }))
        });
        assert!(invalid.is_none(), "{invalid:?}");
    }
    assert!(headers.iter().all(|(name, _)| HeaderName::new(name.to_string()).is_ok()));
    let reencoded = Event::decode(borrowed(&headers), event.data().as_bytes().clone());
    assert_eq!(reencoded.as_ref(), Ok(&event));
    // Structured mode does not preserve whitespace around the data.
    let (headers, body) = event.structured();
    let decoded = Event::decode(borrowed(&headers), body).expect("an event");
    assert_eq!((decoded.headers(), decoded.data().raw()), (event.headers(), event.data().raw()));
    let (headers, body) = decoded.structured();
    assert_eq!(Event::decode(borrowed(&headers), body), Ok(decoded));
    // The publish ID contains the encoded node, source and event ID. It is never truncated.
    let id = encode_header(&format!("{}.{}.{}", event.node(), event.source(), event.id()));
    let publish_id = event.publish_id(event.id()).ok().map(|publish_id| publish_id.to_string());
    assert_eq!(publish_id, (id.len() <= 255).then_some(id));
}

/// Propagating a trace context is idempotent.
fn check_trace_context(pairs: &[(&str, &str)]) {
    let decoded = TraceContext::read(pairs.iter().copied());
    let headers: Vec<(&str, &str)> = decoded.headers().collect();
    let reencoded = TraceContext::read(headers);
    assert_eq!(reencoded, decoded);
    let accepted = decoded.clone().sanitised();
    assert_eq!(accepted.clone().sanitised(), accepted);
    assert_eq!(accepted.parent(), decoded.parent());
    assert!(accepted.tracestate.is_none() || accepted.traceparent.is_some());
    for (_, value) in accepted.headers() {
        assert!(HeaderValue::new(value.to_owned()).is_ok(), "{value:?}");
    }
}

/// A dead letter's metadata survives encoding under any limits.
fn check_dead_letter(headers: &Headers, body: &Bytes, input: &[u8]) {
    let subject = Subject::new("mesh.events.dead").expect("a subject");
    let message = Message::new(subject, body.clone()).with_headers(headers.clone());
    let Some(letter) = parsed(DeadLetter::parse(&message), input) else { return };
    for limits in [Limits::default(), Limits { max_payload: 8, max_header_bytes: 512 }] {
        let reencoded = letter.to_message(Some(&message), &limits);
        let mut decoded = DeadLetter::parse(&reencoded).expect("a dead letter");
        // The error text may be dropped to fit, and a replay is recorded under its original
        // subject.
        if decoded.error.is_none() {
            decoded.error.clone_from(&letter.error);
        }
        let subject = decoded.subject.clone();
        decoded.subject.clone_from(&letter.subject);
        assert_eq!(decoded, letter);
        let without_original = DeadLetter { subject, ..letter.clone() }.to_message(None, &limits);
        assert_eq!(DeadLetter::parse(&without_original).map(|l| l.sequence), Ok(letter.sequence));
    }
    if let Some(id) = letter.publish_id(letter.time) {
        assert!(id.as_str().ends_with(&letter.sequence.unwrap_or_default().to_string()));
    }
    let Some(replayed) = parsed(DeadLetter::replay(&message, 1), input) else { return };
    assert_eq!(replayed.payload(), body);
    assert!(replayed.headers().first_duplicate().is_none());
    for name in replayed.headers().iter().map(|(name, _)| name.to_ascii_lowercase()) {
        assert!(!name.starts_with("x-dead-") && !name.starts_with("nats-"), "{name}");
    }
}

/// A module chooses the body of its failure records. Any accepted body makes a valid dead letter.
fn check_failure_record(body: &Bytes) {
    let subject = Subject::new("mesh.failed.n1_mail").expect("a subject");
    let Ok(record) = FailureRecord::parse(&Message::new(subject, body.clone())) else { return };
    let dead = record.to_dead_letter(Timestamp::UNIX_EPOCH).to_message(None, &Limits::default());
    assert_eq!(DeadLetter::parse(&dead).map(|letter| letter.sequence), Ok(Some(record.sequence)));
}

/// A tool failure round-trips through its reply.
fn check_tool_failure(headers: &Headers, body: &Bytes) {
    let Some(failure) = ToolFailure::decode(headers, body) else { return };
    let mut headers = Headers::default();
    let body = failure.encode(&mut headers);
    assert_eq!(ToolFailure::decode(&headers, &body).as_ref(), Some(&failure));
    assert!(failure.code.bytes().all(|byte| byte.is_ascii_graphic()) && failure.code.len() <= 100);
}
