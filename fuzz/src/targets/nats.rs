//! What a nats-server says that its client leaves to us to read.

use mesh_core::message::{Headers, is_reserved};

use self::adapter::events::{Denial, Notice};
use self::header_block::HeaderBlockError;
use super::check::inside;

#[path = "../../../crates/mesh-transport-nats/src"]
mod adapter {
    pub(super) mod events;
}
#[path = "../../../crates/mesh-transport-nats/src/administration/header_block.rs"]
mod header_block;

/// Headers as a server stores them.
pub fn block(headers: &Headers) -> String {
    let lines = headers.iter().flat_map(|(name, value)| [name, ": ", value, "\r\n"]);
    format!("NATS/1.0\r\n{}\r\n", lines.collect::<String>())
}

/// A text between quotes, with the escapes of Go.
pub fn quoted(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' | '\n' | '\r' | '\t' => c.escape_default().to_string(),
        ' '..='~' | '\u{c0}'..='\u{17f}' => c.to_string(),
        ..='\x7f' => format!("\\x{:02x}", u32::from(c)),
        '\u{10000}'.. => format!("\\U{:08x}", u32::from(c)),
        _ => format!("\\u{:04x}", u32::from(c)),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// None of the broker's gets through, and the others are read as the same when they are stored again.
pub(super) fn headers(bytes: &[u8]) {
    match header_block::parse(bytes) {
        Ok(read) => {
            assert!(!read.iter().any(|(name, _)| is_reserved(name)), "{read:?}");
            assert_eq!(header_block::parse(block(&read).as_bytes()), Ok(read));
        }
        Err(HeaderBlockError::Version) => assert!(!bytes.starts_with(b"NATS/1.0\r\n")),
        Err(
            error @ (HeaderBlockError::Colon { offset } | HeaderBlockError::Trailing { offset }),
        ) => {
            inside(&error, offset, bytes);
        }
    }
}

/// The text as an `-ERR`, and as the names in one: no name makes a denial another's.
pub(super) fn error(text: &str) {
    match Notice::parse(text) {
        Notice::Denied(denial) => denied(denial),
        Notice::Other(other) => assert_eq!(other, text),
        known => assert_eq!(Notice::parse(&text.to_ascii_uppercase()), known),
    }
    denied(Denial::Subscription { subject: text.into(), queue: Some(text.into()), revoked: false });
}

fn denied(denial: Denial<'_>) {
    let what = match &denial {
        Denial::Publish(subject) => format!("Publish to {}", quoted(subject)),
        Denial::Reply(reply) => format!("Publish with Reply of {}", quoted(reply)),
        Denial::Subscription { subject, queue, revoked } => {
            let queue = queue.as_ref().map(|queue| format!(" using queue {}", quoted(queue)));
            let sid = if *revoked { " (sid \"1\")" } else { "" };
            format!("Subscription to {}{}{sid}", quoted(subject), queue.unwrap_or_default())
        }
    };
    assert_eq!(Notice::parse(&format!("Permissions Violation for {what}")), Notice::Denied(denial));
}
