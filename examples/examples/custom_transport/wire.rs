//! The wire format. A frame is a length-prefixed JSON head followed by a length-prefixed payload.

use std::io;

use bytes::Bytes;
use mesh_core::message::{HeaderName, HeaderValue, Headers, Message, MessageParts};
use mesh_core::subject::Subject;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Limits the memory that a peer can make us allocate. JSON escaping at most doubles the headers.
const MAX_HEAD: usize = 128 * 1024;
const MAX_PAYLOAD: usize = 1024 * 1024;

#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) head: Head,
    pub(crate) payload: Bytes,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Head {
    /// Client to broker. `Publish`, `Subscribe` and `Flush` are confirmed in order with `Done`.
    Publish(Metadata),
    Subscribe {
        sid: u64,
        subject: String,
    },
    Flush,
    /// Client to broker, not confirmed.
    Unsubscribe {
        sid: u64,
    },
    /// `Done` and `Deliver` are sent from the broker to the client.
    Done,
    Deliver {
        sid: u64,
        metadata: Metadata,
    },
}

/// A message without its payload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Metadata {
    pub(crate) subject: String,
    reply: Option<String>,
    headers: Vec<(String, String)>,
}

impl Metadata {
    pub(crate) fn from_message(message: &Message) -> Self {
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        Self {
            subject: message.subject().to_string(),
            reply: message.reply().map(Subject::to_string),
            headers: message.headers().iter().map(owned).collect(),
        }
    }

    /// Returns `None` if a subject or header is invalid. Data from the network is untrusted.
    pub(crate) fn into_message(self, payload: Bytes) -> Option<Message> {
        let mut headers = Headers::with_capacity(self.headers.len());
        for (name, value) in self.headers {
            headers.append(HeaderName::new(name).ok()?, HeaderValue::new(value).ok()?);
        }
        let reply = self.reply.map(Subject::new).transpose().ok()?;
        let subject = Subject::new(self.subject).ok()?;
        Some(MessageParts { subject, reply, headers, payload }.into())
    }
}

impl From<Head> for Frame {
    fn from(head: Head) -> Self {
        Self { head, payload: Bytes::new() }
    }
}

pub(crate) async fn read(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let head = read_section(reader, MAX_HEAD).await?;
    let payload = read_section(reader, MAX_PAYLOAD).await?;
    Ok(Frame { head: serde_json::from_slice(&head)?, payload: payload.into() })
}

async fn read_section(reader: &mut (impl AsyncRead + Unpin), max: usize) -> io::Result<Vec<u8>> {
    let length = reader.read_u32().await? as usize;
    if length > max {
        return Err(io::Error::other(format!(
            "a frame section of {length} bytes exceeds the limit of {max}"
        )));
    }
    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes).await?;
    Ok(bytes)
}

pub(crate) async fn write(writer: &mut (impl AsyncWrite + Unpin), frame: &Frame) -> io::Result<()> {
    for bytes in [&serde_json::to_vec(&frame.head)?[..], &frame.payload] {
        writer.write_u32(u32::try_from(bytes.len()).map_err(io::Error::other)?).await?;
        writer.write_all(bytes).await?;
    }
    writer.flush().await
}
