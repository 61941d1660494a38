//! Fuzz checks that compare the frame filter with lapin's parser. Each panics on a violation.
#![allow(clippy::expect_used, reason = "a check reports a violation by panicking")]

use std::sync::Arc;

use futures_util::{AsyncReadExt as _, FutureExt as _};
use lapin::BasicProperties;
use lapin::protocol::AMQPError;
use lapin::protocol::basic::{parse_deliver, parse_get_ok, parse_properties};
use lapin::protocol::connection::parse_close;
use mesh_core::message::is_reserved;
use mesh_core::subject::Subject;

use super::{
    BASIC_DELIVER, BASIC_GET_OK, BODY, CONNECTION_CLOSE, FrameFilter, HEADER, HEARTBEAT, MAX_DEPTH,
    METHOD, PREFIX_LEN, PROPERTIES_OFFSET, Parser, Returns, close_reason, sanitize,
};
use crate::convert::{decode_headers, decode_message, encode_headers};

/// Checks that lapin parses every sanitized content header and that valid ones are unchanged.
pub fn content_header(payload: &[u8]) {
    let (output, id) = sanitized(HEADER, payload);
    assert_eq!(sanitized(HEADER, &output).0, output, "sanitizing is not idempotent");
    let Some(original @ [_, flags, ..]) = payload.get(PROPERTIES_OFFSET..) else {
        return assert_eq!(output, payload);
    };
    let (prefix, properties) = output.split_at(PROPERTIES_OFFSET);
    assert!(payload.starts_with(prefix), "the body size changed");
    let (rest, parsed) = parse_properties(properties).expect("sanitized properties are valid");
    assert!(rest.is_empty(), "trailing bytes: {rest:?}");
    assert_eq!(id, parsed.correlation_id().as_ref().map(|id| id.as_str().into()));
    conversion(&parsed);
    // The filter is stricter than lapin only about the two lowest flags and the nesting depth.
    let mut containers = original.iter().filter(|byte| matches!(byte, b'A' | b'F'));
    if flags & 0b11 == 0
        && containers.nth(MAX_DEPTH as usize).is_none()
        && parse_properties(original).is_ok_and(|(rest, _)| rest.is_empty())
    {
        assert_eq!(output, payload, "valid properties were erased");
    }
}

/// Checks that no header makes a message undecodable, that reserved headers are removed, and that
/// the rest round-trip.
fn conversion(properties: &BasicProperties) {
    let subject = Subject::new("a").expect("a valid subject");
    let convert = |with_reply| decode_message(subject.clone(), properties, Vec::new(), with_reply);
    let reply = properties.reply_to().as_ref().map(|reply| Subject::new(reply.as_str()));
    assert_eq!(convert(true).map(|message| message.reply().cloned()), reply.transpose().ok());
    let message = convert(false).expect("headers never invalidate a message");
    let headers = message.headers();
    assert!(!headers.iter().any(|(name, _)| is_reserved(name)), "{headers:?}");
    // The ports reject repeated header names.
    if headers.first_duplicate().is_none() {
        let again = decode_headers(&encode_headers(headers));
        assert_eq!(again.len(), headers.len());
        assert!(headers.iter().all(|(name, value)| again.value(name) == Some(value)), "{again:?}");
    }
}

/// Checks the sanitizing of `basic.deliver` and `basic.get-ok`, and the reason parsed from
/// `connection.close`.
pub fn method(payload: &[u8]) {
    match payload.strip_prefix(&CONNECTION_CLOSE).map(parse_close) {
        Some(Ok((_, close))) => {
            let reply = AMQPError::from_id(close.reply_code, close.reply_text);
            let expected = reply.map(|reply| lapin::ErrorKind::ProtocolError(reply).into());
            assert_eq!(close_reason(payload), expected);
        }
        Some(Err(_)) => {}
        None => assert_eq!(close_reason(payload), None),
    }
    let (output, _) = sanitized(METHOD, payload);
    assert_eq!(sanitized(METHOD, &output).0, output, "sanitizing is not idempotent");
    for (new, old) in output.iter().zip(payload).filter(|(new, old)| new != old) {
        assert!(new.is_ascii() && !old.is_ascii(), "{old:#x} became {new:#x}");
    }
    // The bytes before each string, and those after the last.
    let (arguments, gaps, suffix, parsed) = match output.split_first_chunk() {
        Some((&BASIC_DELIVER, rest)) => (rest, &[0, 9, 0][..], 0, parse_deliver(rest).is_ok()),
        Some((&BASIC_GET_OK, rest)) => (rest, &[9, 0][..], 4, parse_get_ok(rest).is_ok()),
        _ => return assert_eq!(output, payload),
    };
    let mut parser = Parser(&mut arguments.to_vec());
    let complete = gaps.iter().all(|&gap| parser.take(gap).and(parser.short_string()).is_some())
        && parser.take(suffix).is_some();
    assert_eq!(parsed, complete, "{arguments:?}");
}

/// Checks that filtering `input` in reads of `read_size` bytes equals filtering it frame by frame.
pub fn stream(input: &[u8], read_size: usize) {
    let mut expected = Vec::new();
    let mut ids = Vec::new();
    let mut reason = None;
    let mut rest = input;
    while let [kind @ (METHOD | HEADER | BODY | HEARTBEAT), _, _, a, b, c, d, ..] = *rest {
        let end = PREFIX_LEN.saturating_add(u32::from_be_bytes([a, b, c, d]) as usize);
        let Some(frame) = rest.split_off(..=end) else { break };
        let (payload, id) = sanitized(kind, &frame[PREFIX_LEN..end]);
        reason = reason.or_else(|| close_reason(&payload).filter(|_| kind == METHOD));
        ids.extend(id);
        expected.extend([&frame[..PREFIX_LEN], &payload, &frame[end..]].concat());
    }
    let returns = Arc::new(Returns::default());
    returns.0.lock().extend(ids.into_iter().map(|id| (id, false)));
    let mut filter = FrameFilter::new(input, Some(Arc::clone(&returns)));
    let mut output = Vec::new();
    let mut buffer = vec![0; read_size];
    while let Some(Ok(len @ 1..)) = filter.read(&mut buffer).now_or_never() {
        output.extend_from_slice(&buffer[..len]);
    }
    assert!(returns.0.lock().values().all(|returned| *returned), "{returns:?}");
    match rest.first() {
        // An incomplete frame is withheld. An oversized one also fails the read that contains it.
        None | Some(&(METHOD | HEADER | BODY | HEARTBEAT)) => {
            let oversized = filter.filter_inbound(&[]).is_err();
            assert!(output == expected || oversized && expected.starts_with(&output));
            assert_eq!(filter.close_reason.get(), reason.as_ref());
        }
        // lapin closes the connection at the first byte that does not start a frame.
        Some(&invalid) => assert!(output.starts_with(&[expected, vec![invalid]].concat())),
    }
}

/// Returns the sanitized payload and its correlation ID.
fn sanitized(kind: u8, payload: &[u8]) -> (Vec<u8>, Option<Vec<u8>>) {
    let mut output = payload.to_vec();
    let id = sanitize(kind, &mut output).map(<[u8]>::to_vec);
    (output, id)
}
