//! Splits a capture into messages.
//!
//! A capture is the output of `nats sub`, one JSON document per line, or a single JSON document.

use serde::de::IgnoredAny;

/// A captured message.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Captured<'a> {
    /// The line at which the body starts, counted from 1.
    pub(super) line: usize,
    pub(super) subject: Option<&'a str>,
    pub(super) reply: Option<&'a str>,
    pub(super) headers: Vec<(&'a str, &'a str)>,
    pub(super) body: &'a [u8],
}

struct Line<'a> {
    number: usize,
    offset: usize,
    bytes: &'a [u8],
}

pub(super) fn split(capture: &[u8]) -> Vec<Captured<'_>> {
    let mut offset = 0;
    let lines = capture.split_inclusive(|byte| *byte == b'\n').zip(1..).map(|(bytes, number)| {
        offset += bytes.len();
        Line { number, offset: offset - bytes.len(), bytes }
    });
    let lines: Vec<_> = lines.collect();
    if lines.iter().any(|line| banner(line).is_some()) {
        let blocks = lines.chunk_by(|_, next| banner(next).is_none());
        return blocks.filter_map(|block| nats_message(capture, block)).collect();
    }
    let mut filled = lines.iter().filter(|line| !line.bytes.trim_ascii().is_empty()).peekable();
    let message = |line: &Line<'_>, end: usize| Captured {
        line: line.number,
        body: capture[line.offset..end].trim_ascii_end(),
        ..Captured::default()
    };
    match filled.peek() {
        Some(first) if serde_json::from_slice::<IgnoredAny>(first.bytes).is_err() => {
            vec![message(first, capture.len())]
        }
        _ => filled.map(|line| message(line, line.offset + line.bytes.len())).collect(),
    }
}

/// Parses the subject and reply subject from a line such as `[#1] Received on "a" with reply "b"`.
fn banner<'a>(line: &Line<'a>) -> Option<(&'a str, Option<&'a str>)> {
    let (_, rest) = std::str::from_utf8(line.bytes).ok()?.strip_prefix("[#")?.split_once("] ")?;
    let rest = rest.strip_prefix("Received ").or_else(|| rest.strip_prefix("Matched reply "))?;
    if rest.starts_with("on ") {
        let mut quoted = rest.split('"').skip(1).step_by(2);
        return Some((quoted.next()?, quoted.next()));
    }
    let (_, subject) = rest.strip_prefix("JetStream message: ")?.split_once("/ subject: ")?;
    Some((subject.split_whitespace().next()?, None))
}

/// Parses a banner, optional headers and a body.
fn nats_message<'a>(capture: &'a [u8], block: &[Line<'a>]) -> Option<Captured<'a>> {
    let (first, rest) = block.split_first()?;
    let (subject, reply) = banner(first)?;
    let headers: Vec<_> = rest.iter().map_while(header).collect();
    let start = rest.iter().skip(headers.len()).find(|line| !line.bytes.trim_ascii().is_empty());
    let end = block.last().map(|line| line.offset + line.bytes.len())?;
    let body = start.map(|start| capture[start.offset..end].trim_ascii_end()).unwrap_or_default();
    Some(Captured {
        line: start.unwrap_or(first).number,
        subject: Some(subject),
        reply,
        headers,
        body,
    })
}

fn header<'a>(line: &Line<'a>) -> Option<(&'a str, &'a str)> {
    let (name, value) = std::str::from_utf8(line.bytes).ok()?.split_once(':')?;
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    (is_name && !name.is_empty()).then(|| (name, value.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bodies(capture: &str) -> Vec<(usize, &str)> {
        let messages = split(capture.as_bytes()).into_iter();
        messages.map(|message| (message.line, std::str::from_utf8(message.body).unwrap())).collect()
    }

    #[test]
    fn json_is_one_document_or_one_per_line() {
        assert_eq!(bodies(" \n\n"), []);
        assert_eq!(bodies("\n{\n  \"a\": 1\n}\n"), [(2, "{\n  \"a\": 1\n}")]);
        assert_eq!(bodies("{\"a\":1}\r\n\nnonsense"), [(1, "{\"a\":1}"), (3, "nonsense")]);
    }

    #[test]
    fn nats_sub_output_has_subjects_and_headers() {
        let capture = "12:00:00 Subscribing on mesh.>\n\
            [#1] Received on \"a.b\" with reply \"c\"\nx-event-id: e:1\r\n\n{\"to\":\"bob\"}\n\n\
            [#2] Received JetStream message: stream: EVENTS seq 7 / subject: d / time: 2026\nx\n\n\
            [#3] Received on \"empty\"\n";
        assert_eq!(bodies(capture), [(5, "{\"to\":\"bob\"}"), (8, "x"), (10, "")]);
        let messages = split(capture.as_bytes());
        assert_eq!((messages[0].subject, messages[0].reply), (Some("a.b"), Some("c")));
        assert_eq!(messages[0].headers, [("x-event-id", "e:1")]);
        assert_eq!(messages[1].subject, Some("d"));
    }
}
