//! The stream before the AMQP client, and what is made of the properties that it has read.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use amq_protocol::protocol::AMQPError;
use amq_protocol::protocol::connection::parse_close;
use futures_util::{AsyncRead, AsyncReadExt as _, FutureExt as _};
use lapin::BasicProperties;
use mesh_core::message::is_reserved;
use mesh_core::subject::Subject;

use self::adapter::convert;
use self::farewell::Farewell;
use self::sift::Sift;
use super::legible;

#[path = "../../../../crates/mesh-transport-amqp/src"]
#[allow(dead_code, reason = "an adapter also sends")]
mod adapter {
    pub(super) mod convert;
}
#[path = "../../../../crates/mesh-transport-amqp/src/dial/confirms.rs"]
mod confirms;
#[path = "../../../../crates/mesh-transport-amqp/src/dial/farewell.rs"]
mod farewell;
#[path = "../../../../crates/mesh-transport-amqp/src/dial/outlet.rs"]
mod outlet;
#[path = "../../../../crates/mesh-transport-amqp/src/dial/sift.rs"]
#[allow(dead_code, reason = "its own tests look inside")]
mod sift;

/// Stands for the adapter's, and keeps every correlation id.
#[derive(Default)]
struct Returned(Mutex<Vec<Vec<u8>>>);

impl Returned {
    fn note(&self, id: &[u8]) {
        self.0.lock().expect("one thread").push(id.to_vec());
    }

    fn noted(&self) -> Vec<Vec<u8>> {
        self.0.lock().expect("one thread").clone()
    }
}

/// Bytes that come so many at a time.
struct Pieces<'a>(&'a [u8], usize);

impl AsyncRead for Pieces<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let most = buffer.len().min(self.1);
        Poll::Ready(io::Read::read(&mut self.0, &mut buffer[..most]))
    }
}

/// In whatever pieces a stream comes and is read, which its first two bytes say, the same is handed on and
/// noted as of one whole frame after the other.
pub(super) fn stream(input: &[u8]) {
    let [piece, room, bytes @ ..] = input else { return };
    let returned = Arc::new(Returned::default());
    let pieces = Pieces(bytes, usize::from(*piece) + 1);
    let mut sift = Sift::new(pieces, Some(Arc::clone(&returned)));
    let ledger = sift.confirms().open(1);
    let waiting = [(); 3].map(|()| ledger.enter(|_| Ok(())).expect("it is open"));
    let (mut handed, mut buffer) = (Vec::new(), vec![0; usize::from(*room) + 1]);
    while let Some(Ok(count @ 1..)) = sift.read(&mut buffer).now_or_never() {
        handed.extend_from_slice(&buffer[..count]);
    }
    let (ids, farewell) = (Returned::default(), Farewell::default());
    assert_eq!(handed, frame_by_frame(bytes, &ids, &farewell));
    assert_eq!(returned.noted(), ids.noted());
    assert_eq!(said(&sift.farewell()), said(&farewell));
    // Whatever was said, each message hears something by the end.
    sift.confirms().end(confirms::unexplained());
    assert!(waiting.into_iter().all(|mut verdict| verdict.try_recv().is_ok()));
}

fn frame_by_frame(mut rest: &[u8], returned: &Returned, farewell: &Farewell) -> Vec<u8> {
    let mut handed = Vec::new();
    while let [kind @ (1..=3 | 8), ..] = *rest {
        let [_, _, _, a, b, c, d, ..] = *rest else { return handed };
        let end = 7 + u32::from_be_bytes([a, b, c, d]) as usize;
        let mut frame = match rest.get(..=end) {
            Some(frame) => frame.to_vec(),
            // Methods and headers are handed on whole, or not at all.
            None if kind <= 2 => return handed,
            None => break,
        };
        let payload = &mut frame[7..end];
        if kind == 1 {
            farewell.note(payload);
            legible::method(payload);
        } else if kind == 2 {
            legible::header(payload);
            if let Some(id) = legible::correlation_id(payload) {
                returned.note(id);
            }
        }
        handed.extend(frame);
        rest = &rest[end + 1..];
    }
    handed.extend(rest);
    handed
}

/// Of a `connection.close` that the client can read the same is noted; of another method nothing.
pub(super) fn last_words(payload: &[u8]) {
    let farewell = Farewell::default();
    farewell.note(payload);
    match payload.strip_prefix(&[0, 10, 0, 50]).map(parse_close) {
        Some(Ok((_, close))) => {
            assert_eq!(said(&farewell), AMQPError::from_id(close.reply_code, close.reply_text));
        }
        Some(Err(_)) => {}
        None => assert!(farewell.said().is_none()),
    }
}

fn said(farewell: &Farewell) -> Option<AMQPError> {
    match farewell.said()?.kind() {
        lapin::ErrorKind::ProtocolError(error) => Some(error.clone()),
        other => panic!("no word of the broker: {other:?}"),
    }
}

/// No header keeps a message from being read, none of the broker's gets through, and the others arrive as the
/// same when they are sent on.
pub(super) fn converted(properties: &BasicProperties) {
    let subject = Subject::new("a").expect("a subject");
    let read = |reply| convert::message_in(subject.clone(), properties, Vec::new(), reply);
    let reply = properties.reply_to().as_ref().map(|reply| Subject::new(reply.as_str()));
    assert_eq!(read(true).map(|message| message.reply().cloned()), reply.transpose().ok());
    let message = read(false).expect("a message");
    let headers = message.headers();
    assert!(!headers.iter().any(|(name, _)| is_reserved(name)), "{headers:?}");
    // The ports send no name twice.
    if headers.repeated().is_none() {
        let again = convert::headers_in(&convert::headers_out(headers));
        assert_eq!(again.len(), headers.len());
        assert!(headers.iter().all(|(name, value)| again.value(name) == Some(value)), "{again:?}");
    }
}
