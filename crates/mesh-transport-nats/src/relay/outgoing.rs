//! Rewrites two commands of async-nats on their way to the server. Payloads are never inspected.

use std::io::{self, Write as _};
use std::sync::OnceLock;

use bytes::{Buf as _, BytesMut};
use memchr::memchr;

use super::filter::split_size;

/// A limit for `unsubscribe_after` that is removed from the `UNSUB` line. The server then
/// unsubscribes at once, while async-nats still accepts the messages in transit, which its own
/// `drain` drops.
pub(crate) const DRAIN_LIMIT: u64 = u64::MAX;

/// The first subscription to this subject receives the text of each `-ERR` that rejects an
/// operation. The server never learns of that subscription, so no publisher can forge a rejection.
pub(crate) const REJECTIONS: &str = "_RELAY.rejections";

/// The parser state for the commands of one connection.
#[derive(Default)]
pub(super) struct CommandFilter {
    /// The bytes of the current payload, and of its line break, that have not been copied yet.
    remaining: usize,
}

impl CommandFilter {
    /// Moves bytes from `input` to `output`, leaving an incomplete line in `input`. Stores the ID of
    /// the subscription to [`REJECTIONS`] in `rejections_sid`.
    pub(super) fn process(
        &mut self,
        input: &mut BytesMut,
        output: &mut Vec<u8>,
        rejections_sid: &OnceLock<String>,
    ) -> io::Result<()> {
        loop {
            let payload_bytes = self.remaining.min(input.len());
            output.extend_from_slice(&input[..payload_bytes]);
            input.advance(payload_bytes);
            self.remaining -= payload_bytes;

            let Some(end) = memchr(b'\n', input) else { return Ok(()) };
            let line = &input[..=end];
            if line.starts_with(b"PUB ") || line.starts_with(b"HPUB ") {
                let (_, total_bytes) = split_size(line.trim_ascii_end())?;
                self.remaining = total_bytes + "\r\n".len();
                output.extend_from_slice(line);
            } else {
                write_command(line, output, rejections_sid)?;
            }
            input.advance(end + 1);
        }
    }
}

/// Writes a command that has no payload.
fn write_command(
    line: &[u8],
    output: &mut Vec<u8>,
    rejections_sid: &OnceLock<String>,
) -> io::Result<()> {
    let text = String::from_utf8_lossy(line);
    match Vec::from_iter(text.split_ascii_whitespace())[..] {
        ["SUB", REJECTIONS, sid] if rejections_sid.set(sid.to_owned()).is_ok() => Ok(()),
        ["UNSUB", sid, limit] if limit.parse() == Ok(DRAIN_LIMIT) => {
            write!(output, "UNSUB {sid}\r\n")
        }
        _ => output.write_all(line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_but_not_payloads_are_rewritten_however_the_reads_are_split() {
        let subscribe = format!("SUB {REJECTIONS} 7\r\n");
        let drain = format!("UNSUB 2 {DRAIN_LIMIT}\r\n");
        let size = drain.len();
        let unchanged =
            format!("PUB a {size}\r\n{drain}\r\nHPUB a b 0 {size}\r\n{drain}\r\nUNSUB 3 1\r\n");
        let sent = format!("{subscribe}{unchanged}{drain}{subscribe}");
        for chunk_size in 1..=sent.len() {
            let mut filter = CommandFilter::default();
            let sid = OnceLock::new();
            let mut input = BytesMut::new();
            let mut output = Vec::new();
            for chunk in sent.as_bytes().chunks(chunk_size) {
                input.extend_from_slice(chunk);
                filter.process(&mut input, &mut output, &sid).unwrap();
            }
            assert_eq!(output, format!("{unchanged}UNSUB 2\r\n{subscribe}").as_bytes());
            assert_eq!(sid.get().unwrap(), "7");
        }
    }
}
