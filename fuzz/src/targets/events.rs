//! What a message's headers and body say: an event, a dead letter, a tool's failure, a trace.

use bytes::Bytes;
use mesh_core::dead_letter::DeadLetter;
use mesh_core::event::{Event, TraceContext, encode_header};
use mesh_core::message::{HeaderName, HeaderProblem, HeaderValue, Headers, Message};
use mesh_core::port::Limits;
use mesh_core::subject::Subject;
use mesh_core::tool::ToolFailure;

use super::SEPARATOR;
use super::check::parsed;

/// The first part of an input is the body; all others are headers, `name:value`.
pub(super) fn events(input: &[u8]) {
    let mut parts = input.split(|byte| *byte == SEPARATOR);
    let body = Bytes::copy_from_slice(parts.next().unwrap_or_default());
    let texts = parts.filter_map(|part| str::from_utf8(part).ok());
    let pairs: Vec<(&str, &str)> = texts.filter_map(|part| part.split_once(':')).take(32).collect();
    event(&pairs, &body, input);
    trace(&pairs);
    let checked = pairs.iter().filter_map(|(name, value)| {
        let name = HeaderName::new((*name).to_owned()).ok()?;
        Some((name, HeaderValue::new((*value).to_owned()).ok()?))
    });
    let headers: Headers = checked.collect();
    dead(&headers, &body, input);
    failed(&headers, &body);
}

fn borrowed<N: AsRef<str>>(headers: &[(N, String)]) -> impl Iterator<Item = (&str, &str)> {
    headers.iter().map(|(name, value)| (name.as_ref(), &**value))
}

/// An event comes back in both modes, and each of its headers may be sent.
fn event(pairs: &[(&str, &str)], body: &Bytes, input: &[u8]) {
    let decoded = Event::decode(pairs.iter().copied(), body.clone());
    let Some(event) = parsed(decoded, input) else { return };
    let headers = event.headers();
    let sent = |name: &str, value: &str| {
        let value = HeaderValue::new(value.to_owned()).is_ok();
        value && HeaderName::new(name.to_owned()).is_ok()
    };
    // What could be sent to us can be sent on, unless escaping or joining makes it too long.
    if pairs.iter().all(|(name, value)| sent(name, value)) {
        let unsent = headers.iter().find(|(_, value)| {
            HeaderValue::new(value.clone())
                .is_err_and(|error| !matches!(error.problem, HeaderProblem::TooLong { .. }))
        });
        assert!(unsent.is_none(), "{unsent:?}");
    }
    assert!(headers.iter().all(|(name, _)| HeaderName::new(name.to_string()).is_ok()));
    let again = Event::decode(borrowed(&headers), event.data().as_bytes().clone());
    assert_eq!(again.as_ref(), Ok(&event));
    // White space around the data stays outside of what is said in one document.
    let (headers, body) = event.structured();
    let read = Event::decode(borrowed(&headers), body).expect("an event");
    assert_eq!((read.headers(), read.data().raw()), (event.headers(), event.data().raw()));
    let (headers, body) = read.structured();
    assert_eq!(Event::decode(borrowed(&headers), body), Ok(read));
    assert!(event.verify_source(event.source()).is_ok());
    // The broker is given all three as they are on the wire, and never a part of them.
    let id = format!("{}.{}.{}", event.node(), event.source(), encode_header(event.id().as_str()));
    let given = event.publish_id().ok().map(|given| given.to_string());
    assert_eq!(given, (id.len() <= 255).then_some(id));
}

/// What is passed on of a trace is passed on again as it is.
fn trace(pairs: &[(&str, &str)]) {
    let read = TraceContext::read(pairs.iter().copied());
    let headers: Vec<(&str, &str)> = read.headers().collect();
    let again = TraceContext::read(headers);
    assert_eq!(again, read);
    let accepted = read.clone().accepted();
    assert_eq!(accepted.clone().accepted(), accepted);
    assert_eq!(accepted.parent(), read.parent());
    assert!(accepted.tracestate.is_none() || accepted.traceparent.is_some());
    for (_, value) in accepted.headers() {
        assert!(HeaderValue::new(value.to_owned()).is_ok(), "{value:?}");
    }
}

/// A dead letter's facts stand in what is appended for it, whatever the limits.
fn dead(headers: &Headers, body: &Bytes, input: &[u8]) {
    let subject = Subject::new("mesh.events.dead").expect("a subject");
    let message = Message::new(subject, body.clone()).with_headers(headers.clone());
    let Some(letter) = parsed(DeadLetter::parse(&message), input) else { return };
    for limits in [Limits::default(), Limits { max_payload: 8, max_header_bytes: 512 }] {
        let again = letter.to_message(Some(&message), &limits);
        let mut read = DeadLetter::parse(&again).expect("a dead letter");
        // A reason may have to be left out, and a replay is told by its event's own subject.
        if read.error.is_none() {
            read.error.clone_from(&letter.error);
        }
        let subject = read.subject.clone();
        read.subject.clone_from(&letter.subject);
        assert_eq!(read, letter);
        let without_original = DeadLetter { subject, ..letter.clone() }.to_message(None, &limits);
        assert_eq!(DeadLetter::parse(&without_original).map(|l| l.sequence), Ok(letter.sequence));
    }
    if let Some(id) = letter.publish_id(letter.time) {
        assert!(id.as_str().ends_with(&letter.sequence.unwrap_or_default().to_string()));
    }
    let Some(replayed) = parsed(DeadLetter::replay(&message), input) else { return };
    assert_eq!(replayed.payload(), body);
    assert!(replayed.headers().repeated().is_none());
    for name in replayed.headers().iter().map(|(name, _)| name.to_ascii_lowercase()) {
        assert!(!name.starts_with("x-dead-") && !name.starts_with("nats-"), "{name}");
    }
}

/// A failure is read as the same from the answer that it makes.
fn failed(headers: &Headers, body: &Bytes) {
    let Some(failure) = ToolFailure::decode(headers, body) else { return };
    let mut headers = Headers::default();
    let body = failure.encode(&mut headers);
    assert_eq!(ToolFailure::decode(&headers, &body).as_ref(), Some(&failure));
    assert!(failure.code.bytes().all(|byte| byte.is_ascii_graphic()) && failure.code.len() <= 100);
}
