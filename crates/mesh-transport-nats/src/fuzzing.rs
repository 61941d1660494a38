//! Fuzz checks for the parsers of server input. Each panics on a violation.

use mesh_core::message::is_reserved;

use crate::admin::header_block::{HeaderBlockError, parse};
use crate::server_error::{Denial, ServerError};

/// Checks that reserved headers are removed from a stored header block and the rest round-trip.
pub fn header_block(block: &[u8]) {
    match parse(block) {
        Ok(headers) => {
            assert!(!headers.iter().any(|(name, _)| is_reserved(name)), "{headers:?}");
            let lines = headers.iter().flat_map(|(name, value)| [name, ": ", value, "\r\n"]);
            let encoded = format!("NATS/1.0\r\n{}\r\n", lines.collect::<String>());
            assert_eq!(parse(encoded.as_bytes()), Ok(headers));
        }
        Err(HeaderBlockError::Version) => assert!(!block.starts_with(b"NATS/1.0\r\n")),
        Err(
            HeaderBlockError::Colon { offset }
            | HeaderBlockError::Trailing { offset }
            | HeaderBlockError::TraceOnly { offset },
        ) => {
            assert!(offset <= block.len());
        }
    }
}

/// Parses `text` as an `-ERR` message. Also checks that a permissions error that quotes `text` as
/// its subject is still parsed correctly.
pub fn server_error(text: &str) {
    match ServerError::parse(text) {
        ServerError::Denied(denial) => round_trip(denial),
        ServerError::Other => {}
        known => assert_eq!(ServerError::parse(&text.to_ascii_uppercase()), known),
    }
    let subject = text.to_owned();
    let queue = Some(text.to_owned());
    round_trip(Denial::Subscription { subject, queue, revoked: false });
}

fn round_trip(denial: Denial) {
    let action = match &denial {
        Denial::Publish(subject) => format!("Publish to {}", quote(subject)),
        Denial::Reply(reply) => format!("Publish with Reply of {}", quote(reply)),
        Denial::Subscription { subject, queue, revoked } => {
            let queue = queue.as_ref().map(|queue| format!(" using queue {}", quote(queue)));
            let sid = if *revoked { " (sid \"1\")" } else { "" };
            format!("Subscription to {}{}{sid}", quote(subject), queue.unwrap_or_default())
        }
    };
    let text = format!("Permissions Violation for {action}");
    assert_eq!(ServerError::parse(&text), ServerError::Denied(denial));
}

/// Quotes `text` like Go's `%q`.
fn quote(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' | '\n' | '\r' | '\t' => c.escape_default().to_string(),
        ' '..='~' | '\u{c0}'..='\u{17f}' => c.to_string(),
        ..='\x7f' => format!("\\x{:02x}", u32::from(c)),
        '\u{10000}'.. => format!("\\U{:08x}", u32::from(c)),
        _ => format!("\\u{:04x}", u32::from(c)),
    });
    format!("\"{}\"", escaped.collect::<String>())
}
