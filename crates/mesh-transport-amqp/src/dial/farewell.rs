//! Why the broker ends a connection, in its own words, noted before the client reads them.
//!
//! The client loses them where the end comes with them: of a virtual host that is deleted the broker closes each
//! connection twice, and the second time at once.

use std::sync::{Arc, OnceLock};

use lapin::protocol::AMQPError;
use lapin::types::ShortString;

/// Class and method of `connection.close`.
const CLOSE: [u8; 4] = [0, 10, 0, 50];

/// See the module. The first words count.
#[derive(Debug, Clone, Default)]
pub(crate) struct Farewell(Arc<OnceLock<lapin::Error>>);

impl Farewell {
    /// Looks at the payload of a method frame.
    pub(super) fn note(&self, payload: &[u8]) {
        let Some(said) = payload.strip_prefix(&CLOSE).and_then(reason) else { return };
        // Whatever it says afterwards is about the same end.
        let _ = self.0.set(said);
    }

    /// What the broker said, if it did: better than whatever the client says of the end.
    pub(crate) fn said(&self) -> Option<&lapin::Error> {
        self.0.get()
    }
}

/// Why a connection or a channel is closed: a code, and a short text.
pub(super) fn reason(words: &[u8]) -> Option<lapin::Error> {
    let (code, rest) = words.split_first_chunk()?;
    let (length, rest) = rest.split_first()?;
    // One that takes more room as text than it came in is cut.
    let text = String::from_utf8_lossy(rest.get(..usize::from(*length))?);
    let end = text.floor_char_boundary(255);
    let text = ShortString::try_new(&text[..end]).ok()?;
    let said = AMQPError::from_id(u16::from_be_bytes(*code), text)?;
    Some(lapin::ErrorKind::ProtocolError(said).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn close(code: u16, text: &[u8]) -> Vec<u8> {
        let length = u8::try_from(text.len()).unwrap();
        [&CLOSE[..], &code.to_be_bytes(), &[length], text, &[0; 4]].concat()
    }

    #[test]
    fn the_first_words_of_the_broker_are_kept_whatever_else_comes() {
        let farewell = Farewell::default();
        for nothing in [&b""[..], &CLOSE, &close(320, b"x")[..6], &[0, 20, 0, 40, 1, 64, 0]] {
            farewell.note(nothing);
        }
        // A code that nobody knows.
        farewell.note(&close(999, b"x"));
        assert!(farewell.said().is_none());
        farewell.note(&close(320, b"CONNECTION_FORCED - vhost 'mesh' is deleted"));
        farewell.note(&close(541, b"INTERNAL_ERROR"));
        let said = farewell.said().unwrap().to_string();
        assert!(said.contains("vhost 'mesh' is deleted"), "{said}");
    }

    #[test]
    fn words_that_are_no_text_are_read_all_the_same() {
        let farewell = Farewell::default();
        farewell.note(&close(541, &[0xff; 255]));
        assert!(farewell.said().unwrap().is_amqp_hard_error());
    }
}
