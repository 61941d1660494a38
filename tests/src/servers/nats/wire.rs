//! NATS protocol framing for both directions. A frame is a control line, followed by a payload if
//! the line gives a size.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy, sink};
use tokio::time::timeout;

/// The maximum length of a control line. The subject of a trace can be as long as the largest
/// message.
const MAX_LINE: usize = 2 * 1024 * 1024;

/// The largest payload that nats-server supports.
const MAX_PAYLOAD: usize = 64 * 1024 * 1024;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// A control line without its terminator, and its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) line: String,
    pub(super) payload: Vec<u8>,
}

impl Frame {
    /// Splits the line into the uppercase verb and its arguments.
    pub(super) fn split(&self) -> (String, &str) {
        let (verb, rest) = self.line.split_once([' ', '\t']).unwrap_or((&self.line, ""));
        (verb.to_ascii_uppercase(), rest.trim())
    }
}

pub(super) struct Wire {
    stream: Box<dyn Stream>,
    buffer: Vec<u8>,
}

impl Wire {
    pub(super) fn new(stream: impl Stream + 'static) -> Self {
        Self { stream: Box::new(stream), buffer: Vec::new() }
    }

    /// Returns the underlying stream for a TLS upgrade.
    pub(super) fn into_stream(self) -> io::Result<Box<dyn Stream>> {
        if self.buffer.is_empty() {
            return Ok(self.stream);
        }
        Err(protocol_error("unexpected bytes before the TLS handshake"))
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Shuts down the write half, then discards input until the peer closes or one second passes.
    /// Closing with unread data would reset the connection, and the peer could lose the last write.
    pub(super) async fn close(&mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        let mut rest = (&mut self.stream).take(MAX_PAYLOAD as u64);
        match timeout(Duration::from_secs(1), copy(&mut rest, &mut sink())).await {
            Ok(result) => result.map(drop),
            Err(_) => Ok(()),
        }
    }

    /// Reads the next frame, or returns `None` at the end of the stream. This method is cancel
    /// safe.
    pub(super) async fn read_frame(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some(frame) = parse_frame(&mut self.buffer)? {
                return Ok(Some(frame));
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(protocol_error("connection closed in the middle of a frame"))
                };
            }
        }
    }
}

/// Removes and returns the first frame of `buffer` if it is complete.
fn parse_frame(buffer: &mut Vec<u8>) -> io::Result<Option<Frame>> {
    let Some(end) = buffer.iter().take(MAX_LINE).position(|byte| *byte == b'\n') else {
        return if buffer.len() < MAX_LINE {
            Ok(None)
        } else {
            Err(protocol_error("control line is too long"))
        };
    };
    let line = String::from_utf8_lossy(&buffer[..end]).trim_end_matches('\r').to_owned();
    let frame = Frame { line, payload: Vec::new() };
    let (verb, rest) = frame.split();
    if !["PUB", "HPUB", "MSG", "HMSG"].contains(&verb.as_str()) {
        buffer.drain(..=end);
        return Ok(Some(frame));
    }
    let size = rest.split_whitespace().last().and_then(|word| word.parse().ok());
    let size: usize = size.ok_or_else(|| protocol_error("message has no size"))?;
    if size > MAX_PAYLOAD {
        return Err(protocol_error("message is too large"));
    }
    let start = end + 1;
    let Some(terminator) = buffer.get(start + size..start + size + 2) else {
        return Ok(None);
    };
    if terminator != b"\r\n" {
        return Err(protocol_error("payload does not match the declared size"));
    }
    let payload = buffer[start..start + size].to_vec();
    buffer.drain(..start + size + 2);
    Ok(Some(Frame { payload, ..frame }))
}

pub(super) fn protocol_error(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.to_owned())
}
