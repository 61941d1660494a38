//! Rewrites incoming messages so that async-nats can parse them.
//!
//! Invalid header lines are removed. That gives the publisher nothing, because it could have sent the
//! message without them. Invalid characters in a subject or reply subject are replaced with a control
//! character, so that the subscription refuses the message.
//!
//! An `-ERR` that rejects one operation becomes a message on [`REJECTIONS`].

use std::io::{self, Write as _};
use std::sync::{Arc, OnceLock};

use bytes::{Buf, BytesMut};
use memchr::memchr;

use super::outgoing::REJECTIONS;
use crate::server_error::ServerError;

/// The maximum length of a protocol line. The server's default limit for clients is 4 KiB.
pub(crate) const MAX_LINE_BYTES: usize = 1 << 20;
/// The highest `max_payload` that a server accepts by default, and so the largest header block.
const MAX_HEADER_BYTES: usize = 64 << 20;
/// The number of header lines that are kept. Each costs the client several allocations. A message
/// within the limit of 32 KiB of headers has fewer.
const MAX_HEADER_LINES: usize = 8192;
const REPLACEMENT: &str = "\u{7f}";

/// The parser state of one connection.
pub(crate) struct Filter<F> {
    /// The bytes of the current payload, and of its line break, that have not been copied yet.
    remaining: usize,
    /// The header block of the current message.
    headers: Vec<u8>,
    on_info: F,
    /// The ID of the client's subscription to [`REJECTIONS`], once it has one.
    pub(super) rejections_sid: Arc<OnceLock<String>>,
}

impl<F: FnMut(&[u8])> Filter<F> {
    /// Creates a filter that passes the JSON of each `INFO` to `on_info`.
    pub(crate) fn new(on_info: F) -> Self {
        Self { remaining: 0, headers: Vec::new(), on_info, rejections_sid: Arc::default() }
    }

    /// Moves bytes from `input` to `output`, leaving an incomplete line or header block in `input`.
    /// Fails only if the server itself violates the protocol.
    pub(crate) fn process(&mut self, input: &mut BytesMut, output: &mut Vec<u8>) -> io::Result<()> {
        while !input.is_empty() {
            match self.step(input, output)? {
                0 => break,
                consumed => input.advance(consumed),
            }
        }
        Ok(())
    }

    /// Processes a part of a payload, or a line and its header block. Returns the bytes consumed.
    fn step(&mut self, input: &[u8], output: &mut Vec<u8>) -> io::Result<usize> {
        if self.remaining > 0 {
            let count = self.remaining.min(input.len());
            output.extend_from_slice(&input[..count]);
            self.remaining -= count;
            return Ok(count);
        }
        let Some(end) = memchr(b'\n', input) else {
            return if input.len() > MAX_LINE_BYTES { Err(violation()) } else { Ok(0) };
        };
        let (line, rest) = input.split_at(end + 1);
        let has_headers = line.starts_with(b"HMSG ");
        if !has_headers && !line.starts_with(b"MSG ") {
            if let Some(info) = line.strip_prefix(b"INFO ") {
                (self.on_info)(info);
            }
            let text = String::from_utf8_lossy(line);
            match self.rejections_sid.get().zip(rejection(&text)) {
                Some((sid, error)) => {
                    write!(output, "MSG {REJECTIONS} {sid} {}\r\n{error}\r\n", error.len())?;
                }
                None => output.extend_from_slice(text.as_bytes()),
            }
            return Ok(line.len());
        }

        // `[H]MSG <subject> <sid> [reply] [header bytes] <total bytes>`
        let (start, total) = split_size(line.trim_ascii_end())?;
        let (start, header_bytes) = if has_headers { split_size(start)? } else { (start, 0) };
        if header_bytes > total.min(MAX_HEADER_BYTES) {
            return Err(violation());
        }
        let Some(block) = rest.get(..header_bytes) else { return Ok(0) };
        let payload_bytes = total - header_bytes;
        write_subjects(start, output);
        self.headers.clear();
        if has_headers {
            write_valid_headers(block, &mut self.headers);
            write!(output, " {}", self.headers.len())?;
        }
        write!(output, " {}\r\n", self.headers.len() + payload_bytes)?;
        output.extend_from_slice(&self.headers);
        self.remaining = payload_bytes + "\r\n".len();
        Ok(line.len() + header_bytes)
    }
}

/// Returns the text of an `-ERR` that rejects one operation and leaves the connection open.
fn rejection(line: &str) -> Option<&str> {
    use ServerError::{Denied, InvalidSubject, MaxSubscriptions};
    let text = line.strip_prefix("-ERR ")?.trim_end().trim_matches('\'');
    matches!(ServerError::parse(text), Denied(_) | InvalidSubject | MaxSubscriptions)
        .then_some(text)
}

/// Splits a line into its start and the size at its end.
pub(super) fn split_size(line: &[u8]) -> io::Result<(&[u8], usize)> {
    let space = line.iter().rposition(|byte| *byte == b' ').ok_or_else(violation)?;
    let size = str::from_utf8(&line[space + 1..]).ok().and_then(|size| size.parse::<u32>().ok());
    Ok((&line[..space], size.ok_or_else(violation)? as usize))
}

/// Copies the start of a message line, replacing invalid UTF-8 and any whitespace other than spaces.
/// async-nats would split the line at that whitespace, so a publisher could choose the subscription.
fn write_subjects(start: &[u8], output: &mut Vec<u8>) {
    if start.iter().all(|byte| matches!(byte, b' '..=b'~')) {
        return output.extend_from_slice(start);
    }
    let is_invalid = |c: char| c == char::REPLACEMENT_CHARACTER || c.is_whitespace() && c != ' ';
    output.extend(String::from_utf8_lossy(start).replace(is_invalid, REPLACEMENT).bytes());
}

/// Writes a header block with the status and the valid headers of `block`.
fn write_valid_headers(block: &[u8], output: &mut Vec<u8>) {
    let mut lines = block.split(|byte| *byte == b'\n').take(1 + MAX_HEADER_LINES).map(|line| {
        let line = str::from_utf8(line.strip_suffix(b"\r").unwrap_or(line)).ok()?;
        (!line.contains('\r')).then_some(line)
    });
    let version = lines.next().flatten().filter(|line| has_status(line)).unwrap_or("NATS/1.0");
    for line in [version].into_iter().chain(lines.flatten().filter(|line| is_header(line))) {
        output.extend_from_slice(line.as_bytes());
        output.extend_from_slice(b"\r\n");
    }
    output.extend_from_slice(b"\r\n");
}

/// Returns whether `line` is `NATS/1.0 <three digits>`, with an optional description.
fn has_status(line: &str) -> bool {
    let status = line.strip_prefix("NATS/1.0 ").and_then(|rest| rest.split(' ').next());
    matches!(status.map(str::as_bytes), Some([b'1'..=b'9', b'0'..=b'9', b'0'..=b'9']))
}

fn is_header(line: &str) -> bool {
    let is_name = |name: &str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_graphic());
    line.split_once(':').is_some_and(|(name, _)| is_name(name))
}

fn violation() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the server sent an invalid protocol line")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Filters `bytes`, and checks that the result does not depend on how the reads are split.
    fn filtered(bytes: &[u8]) -> io::Result<String> {
        let run = |chunk_size| {
            let mut filter = Filter::new(|_| ());
            filter.rejections_sid.set("7".into()).unwrap();
            let mut input = BytesMut::new();
            let mut output = vec![];
            for chunk in bytes.chunks(chunk_size) {
                input.extend_from_slice(chunk);
                filter.process(&mut input, &mut output)?;
            }
            assert!(input.is_empty());
            io::Result::Ok(String::from_utf8(output).unwrap())
        };
        let whole = run(bytes.len())?;
        assert_eq!(run(1)?, whole);
        Ok(whole)
    }

    fn with_headers(block: &[u8]) -> Vec<u8> {
        let line = format!("HMSG a.b 1 {} {}\r\n", block.len(), block.len() + 2);
        [line.as_bytes(), block, b"{}\r\nPING\r\n"].concat()
    }

    #[test]
    fn valid_traffic_is_unchanged() {
        let traffic = "INFO {}\r\nMSG a.\u{e9} 1 reply 12\r\nHMSG x 1 9\r\n\r\nMSG a 2 0\r\n\r\n\
            HMSG a 3 16 16\r\nNATS/1.0 503\r\n\r\n\r\n-ERR 'Stale Connection'\r\n";
        assert_eq!(filtered(traffic.as_bytes()).unwrap(), traffic);
    }

    #[test]
    fn rejection_becomes_a_message() {
        let output = filtered(b"-ERR 'Invalid Subject'\r\n").unwrap();
        assert_eq!(output, "MSG _RELAY.rejections 7 15\r\nInvalid Subject\r\n");
    }

    #[test]
    fn invalid_header_lines_are_removed() {
        let expected = with_headers(b"NATS/1.0\r\na: b\r\n\r\n");
        for block in [
            b"NATS/1.0\r\nx\r\na: b\r\n\r\n".as_slice(),
            b"NATS/1.0\r\na: b\r\nx y: z\r\n: z\r\n\r\n",
            b"NATS/1.0\r\nx: \xff\r\nx: y\rz\r\na: b",
            b"NATS/1.0 none\r\na: b\r\n\r\n",
            b"NATS/1.0 099\na: b\n",
            b"NATS/9.9\r\na: b\r\n\r\n",
        ] {
            assert_eq!(filtered(&with_headers(block)).unwrap().as_bytes(), expected, "{block:?}");
        }
    }

    #[test]
    fn excess_header_lines_are_removed() {
        let message =
            |lines| with_headers(format!("NATS/1.0\r\n{}\r\n", "a:\r\n".repeat(lines)).as_bytes());
        assert_eq!(filtered(&message(10_000)).unwrap().as_bytes(), message(MAX_HEADER_LINES));
    }

    #[test]
    fn invalid_subject_characters_are_replaced() {
        let output = filtered(b"MSG a\xc2\xa07 1 r\xff\x0b 0\r\n\r\n").unwrap();
        assert_eq!(output, "MSG a\x7f7 1 r\x7f\x7f 0\r\n\r\n");
    }

    #[test]
    fn invalid_sizes_are_errors() {
        for line in ["MSG a 1 x\r\n", "MSG \r\n", "HMSG a 1 5 4\r\n", "MSG a 1 99999999999\r\n"] {
            filtered(line.as_bytes()).unwrap_err();
        }
    }
}
