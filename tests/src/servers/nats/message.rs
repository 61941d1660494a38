use std::fmt::Write as _;
use std::io;

use super::wire::{Frame, protocol_error};

/// The start of a header block.
const HEADER_PREFIX: &str = "NATS/1.0";

/// A message as it appeared on the wire.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RawMessage {
    /// The subject.
    pub subject: String,
    /// The subscription ID returned by [`RawNats::subscribe`](super::RawNats::subscribe).
    pub subscription: u64,
    /// The reply subject.
    pub reply: Option<String>,
    /// The status code of a server-generated message, such as 503 for no responders.
    pub status: Option<u16>,
    /// The headers, in wire order.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl RawMessage {
    /// Returns the first value of a header. The name is case-sensitive.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Parses `MSG subject sid [reply] size` or `HMSG subject sid [reply] headers size`.
    pub(super) fn from_delivery(frame: &Frame) -> io::Result<Self> {
        let (verb, rest) = frame.split();
        let mut words: Vec<&str> = rest.split_whitespace().collect();
        words.pop();
        let headers = if verb == "HMSG" { words.pop() } else { Some("0") };
        let [subject, sid, reply @ ..] = words.as_slice() else {
            return Err(protocol_error("message has no subscription ID"));
        };
        let mut message = Self::from_publish(subject, reply.first().copied(), headers, frame)?;
        message.subscription =
            sid.parse().map_err(|_| protocol_error("subscription ID is not a number"))?;
        Ok(message)
    }

    /// Builds a message without a subscription ID. `headers` is the length of the header block.
    pub(super) fn from_publish(
        subject: &str,
        reply: Option<&str>,
        headers: Option<&str>,
        frame: &Frame,
    ) -> io::Result<Self> {
        let length = headers.and_then(|word| word.parse().ok());
        let (head, body) = length
            .and_then(|length: usize| frame.payload.split_at_checked(length))
            .ok_or_else(|| protocol_error("header length exceeds the message size"))?;
        let head = String::from_utf8_lossy(head);
        let mut lines = head.split("\r\n");
        let first =
            lines.next().unwrap_or_default().strip_prefix(HEADER_PREFIX).unwrap_or_default();
        Ok(Self {
            subject: subject.to_owned(),
            subscription: 0,
            reply: reply.map(str::to_owned),
            status: first.split_whitespace().next().and_then(|word| word.parse().ok()),
            headers: lines
                .filter_map(|line| line.split_once(':'))
                .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
                .collect(),
            body: body.to_vec(),
        })
    }
}

/// Encodes a `PUB` frame, or `HPUB` if there are headers, without validating or escaping anything.
pub(super) fn encode_publish(
    subject: &str,
    reply: Option<&str>,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Vec<u8> {
    let mut head = String::new();
    if !headers.is_empty() {
        head.push_str(HEADER_PREFIX);
        for (name, value) in headers {
            _ = write!(head, "\r\n{name}: {value}");
        }
        head.push_str("\r\n\r\n");
    }
    let reply = reply.map_or(String::new(), |reply| format!("{reply} "));
    let size = head.len() + body.len();
    let line = if head.is_empty() {
        format!("PUB {subject} {reply}{size}\r\n")
    } else {
        format!("HPUB {subject} {reply}{} {size}\r\n", head.len())
    };
    [line.as_bytes(), head.as_bytes(), body, b"\r\n"].concat()
}
