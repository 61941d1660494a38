//! A frame filter between the socket and lapin, which works around five defects of lapin 4.13:
//!
//! - A parse error ends the connection, and RabbitMQ forwards routing keys and properties as the
//!   publisher wrote them. Invalid UTF-8 and deeply nested headers are therefore [sanitized](sanitize).
//! - A returned message is attached to the next publisher confirm, which may belong to another
//!   message, so returns are matched by correlation ID in [`Returns`].
//! - The broker's product name in `connection.start` is not exposed.
//! - The reason in `connection.close` is lost if the socket closes right after it.
//! - A frame that is queued concurrently with `channel.close-ok` can be sent after it, which makes
//!   the broker close the connection. Such frames are dropped.

#[cfg(feature = "raw")]
mod binary;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;

use std::collections::{HashMap, HashSet};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use lapin::protocol::AMQPError;
use lapin::protocol::connection::parse_start;
use lapin::types::ShortString;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
const HEARTBEAT: u8 = 8;

// Class and method IDs, which start the payload of a method frame.
const CONNECTION_START: [u8; 4] = [0, 10, 0, 10];
const CONNECTION_CLOSE: [u8; 4] = [0, 10, 0, 50];
const CHANNEL_OPEN: [u8; 4] = [0, 20, 0, 10];
const CHANNEL_CLOSE_OK: [u8; 4] = [0, 20, 0, 41];
const BASIC_DELIVER: [u8; 4] = [0, 60, 0, 60];
const BASIC_GET_OK: [u8; 4] = [0, 60, 0, 71];

/// Length of the type, channel and size fields of a frame.
const PREFIX_LEN: usize = 7;
/// Length of the class, weight and body size fields of a content header.
const PROPERTIES_OFFSET: usize = 12;
/// The largest frame that is buffered. RabbitMQ negotiates 128 KiB by default.
const MAX_FRAME_LEN: usize = 16 * 1024 * 1024;
/// Maximum nesting of header values. The broker's own `x-death` header needs four levels.
const MAX_DEPTH: u32 = 16;

/// The reason that the broker first gave for closing a connection.
pub(super) type CloseReason = Arc<OnceLock<lapin::Error>>;

/// Records which mandatory messages the broker returned, by correlation ID.
///
/// The broker returns a message before confirming it, and the filter records the return before
/// lapin reads either frame.
#[derive(Debug, Default)]
pub(crate) struct Returns(Mutex<HashMap<Vec<u8>, bool>>);

impl Returns {
    pub(super) fn watch(&self, id: &str) {
        self.0.lock().insert(id.into(), false);
    }

    /// Stops watching `id` and reports whether its message was returned.
    pub(super) fn take(&self, id: &str) -> bool {
        self.0.lock().remove(id.as_bytes()).unwrap_or(false)
    }

    fn record(&self, id: &[u8]) {
        if let Some(returned) = self.0.lock().get_mut(id) {
            *returned = true;
        }
    }
}

/// Splits a byte stream into frames.
#[derive(Default)]
struct FrameBuffer {
    bytes: Vec<u8>,
    /// The bytes in `consumed..filtered` are ready to be passed on.
    consumed: usize,
    filtered: usize,
    /// May replace the payload of a content header with one of another length.
    rewrite: Option<Rewrite>,
}

type Rewrite = fn(&[u8]) -> Option<Vec<u8>>;

impl FrameBuffer {
    /// Appends `input` and calls `keep` with the type, channel and payload of each complete frame.
    fn push(
        &mut self,
        input: &[u8],
        mut keep: impl FnMut(u8, u16, &mut [u8]) -> bool,
    ) -> io::Result<()> {
        self.bytes.drain(..self.consumed);
        self.filtered -= std::mem::take(&mut self.consumed);
        self.bytes.extend_from_slice(input);
        loop {
            let rest = &mut self.bytes[self.filtered..];
            if !matches!(rest.first(), Some(&(METHOD | HEADER | BODY | HEARTBEAT))) {
                // Either the protocol header, or garbage that makes lapin close the connection.
                self.filtered = self.bytes.len();
                return Ok(());
            }
            let Some(&[kind, high, low, ref size @ ..]) = rest.first_chunk::<PREFIX_LEN>() else {
                return Ok(());
            };
            let size = usize::try_from(u32::from_be_bytes(*size)).unwrap_or(usize::MAX);
            if size > MAX_FRAME_LEN {
                return Err(io::Error::other(format!("a frame of {size} bytes is too large")));
            }
            let len = PREFIX_LEN + size + 1;
            if rest.len() < len {
                return Ok(());
            }
            let rewrite = self.rewrite.filter(|_| kind == HEADER);
            if let Some(payload) = rewrite.and_then(|it| it(&rest[PREFIX_LEN..len - 1])) {
                let size = u32::try_from(payload.len()).map_err(io::Error::other)?.to_be_bytes();
                let replaced = self.filtered + PREFIX_LEN - size.len()..self.filtered + len - 1;
                self.bytes.splice(replaced, size.into_iter().chain(payload));
            } else if keep(kind, u16::from_be_bytes([high, low]), &mut rest[PREFIX_LEN..len - 1]) {
                self.filtered += len;
            } else {
                self.bytes.drain(self.filtered..self.filtered + len);
            }
        }
    }

    fn output(&self) -> &[u8] {
        &self.bytes[self.consumed..self.filtered]
    }
}

/// Wraps a tokio stream in the `futures` I/O traits that lapin uses, and filters its frames.
pub(super) struct FrameFilter<S> {
    stream: S,
    inbound: FrameBuffer,
    outbound: FrameBuffer,
    /// The length of the write in progress, whose bytes are already in `outbound` or the stream.
    accepted: usize,
    closed_channels: HashSet<u16>,
    /// Set on connections that do not consume, where all inbound content is a returned message.
    returns: Option<Arc<Returns>>,
    pub(super) close_reason: CloseReason,
    /// The broker's product name and version.
    pub(super) broker: Arc<OnceLock<String>>,
}

impl<S> FrameFilter<S> {
    pub(super) fn new(stream: S, returns: Option<Arc<Returns>>) -> Self {
        Self {
            stream,
            inbound: FrameBuffer::default(),
            outbound: FrameBuffer::default(),
            accepted: 0,
            closed_channels: HashSet::new(),
            returns,
            close_reason: CloseReason::default(),
            broker: Arc::default(),
        }
    }

    /// Encodes the properties that are not UTF-8, which would otherwise lose bytes.
    #[cfg(feature = "raw")]
    pub(super) fn encoding_binary_properties(mut self) -> Self {
        self.inbound.rewrite = Some(binary::encode_properties);
        self
    }

    fn filter_inbound(&mut self, input: &[u8]) -> io::Result<()> {
        self.inbound.push(input, |kind, _, payload| {
            if let (Some(id), Some(returns)) = (sanitize(kind, payload), &self.returns) {
                returns.record(id);
            }
            if kind == METHOD
                && let Some(reason) = close_reason(payload)
            {
                self.close_reason.get_or_init(|| reason);
            }
            if kind == METHOD
                && let Some(broker) = broker_name(payload)
            {
                self.broker.get_or_init(|| broker);
            }
            true
        })
    }

    fn filter_outbound(&mut self, input: &[u8]) -> io::Result<()> {
        self.outbound.push(input, |kind, channel, payload| {
            if kind == METHOD && payload.starts_with(&CHANNEL_CLOSE_OK) {
                self.closed_channels.insert(channel);
                return true;
            }
            if kind == METHOD && payload.starts_with(&CHANNEL_OPEN) {
                self.closed_channels.remove(&channel);
            }
            !self.closed_channels.contains(&channel)
        })
    }
}

impl<S: AsyncRead + Unpin> futures_util::AsyncRead for FrameFilter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        while self.inbound.output().is_empty() {
            let mut scratch = ReadBuf::new(buffer);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut scratch))?;
            if scratch.filled().is_empty() {
                return Poll::Ready(Ok(0));
            }
            self.filter_inbound(scratch.filled())?;
        }
        let len = io::Read::read(&mut self.inbound.output(), buffer)?;
        self.inbound.consumed += len;
        Poll::Ready(Ok(len))
    }
}

impl<S: AsyncWrite + Unpin> FrameFilter<S> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.outbound.output().is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, self.outbound.output()))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                len => self.outbound.consumed += len,
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> futures_util::AsyncWrite for FrameFilter<S> {
    /// Completes only once the bytes are flushed, so a pending call must be repeated with the same
    /// bytes. lapin can ignore a wake-up while its own buffer is empty, which would leave them here
    /// or in the TLS session until its next frame.
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.accepted == 0 {
            self.filter_outbound(buffer)?;
            self.accepted = buffer.len();
        }
        ready!(self.as_mut().poll_flush(cx))?;
        Poll::Ready(Ok(std::mem::take(&mut self.accepted)))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Parses the product name and version in a `connection.start` method.
fn broker_name(payload: &[u8]) -> Option<String> {
    let (_, start) = parse_start(payload.strip_prefix(&CONNECTION_START)?).ok()?;
    let property = |name: &str| start.server_properties.inner().get(name)?.as_long_string();
    let version = property("version").map(|version| format!(" {version}")).unwrap_or_default();
    Some(crate::error::sanitize(&format!("{}{version}", property("product")?)))
}

/// Parses the reply code and text of a `connection.close` method.
fn close_reason(payload: &[u8]) -> Option<lapin::Error> {
    let (code, rest) = payload.strip_prefix(&CONNECTION_CLOSE)?.split_first_chunk()?;
    let text = String::from_utf8_lossy(rest.get(1..=usize::from(*rest.first()?))?);
    // Replacement characters can make the text longer than a short string.
    let text = ShortString::try_new(&text[..text.floor_char_boundary(255)]).ok()?;
    let reply = AMQPError::from_id(u16::from_be_bytes(*code), text)?;
    Some(lapin::ErrorKind::ProtocolError(reply).into())
}

/// Rewrites a frame payload in place so that lapin can parse it, and returns the correlation ID of
/// a content header.
///
/// Invalid text and deep nesting affect only their own header or property. If the structure is
/// corrupt, all properties are erased, including `user_id`.
fn sanitize(kind: u8, payload: &mut [u8]) -> Option<&[u8]> {
    if kind == METHOD && payload.starts_with(&BASIC_DELIVER) {
        // The consumer tag; then, after the delivery tag and flags, the exchange and the routing key.
        sanitize_strings(&mut payload[BASIC_DELIVER.len()..], &[0, 9, 0]);
    } else if kind == METHOD && payload.starts_with(&BASIC_GET_OK) {
        sanitize_strings(&mut payload[BASIC_GET_OK.len()..], &[9, 0]);
    } else if kind == HEADER {
        let properties = payload.get_mut(PROPERTIES_OFFSET..)?;
        match Parser(properties).properties() {
            Some(id) => return id.map(|range| &properties[range]),
            None => erase_properties(properties),
        }
    }
    None
}

/// Sanitizes short strings. `gaps` holds the number of bytes to skip before each string.
fn sanitize_strings(arguments: &mut [u8], gaps: &[usize]) -> Option<()> {
    let mut parser = Parser(arguments);
    gaps.iter().try_for_each(|&gap| parser.take(gap).and_then(|_| parser.text()).map(drop))
}

/// Overwrites `properties` with padding of the same length.
fn erase_properties(properties: &mut [u8]) {
    const CONTENT_TYPE: [u8; 2] = [0x80, 0];
    const HEADERS: [u8; 2] = [0x20, 0];
    let encode = |len: usize| u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
    let Some((flags, rest)) = properties.split_at_mut_checked(2) else { return };
    rest.fill(b' ');
    match (rest.len(), u8::try_from(rest.len().saturating_sub(1))) {
        (0, _) => flags.fill(0),
        (_, Ok(len)) => {
            flags.copy_from_slice(&CONTENT_TYPE);
            rest[0] = len;
        }
        // A table with one long string, named "-".
        (total, Err(_)) => {
            flags.copy_from_slice(&HEADERS);
            rest[..4].copy_from_slice(&encode(total - 4));
            rest[4..7].copy_from_slice(&[1, b'-', b'S']);
            rest[7..11].copy_from_slice(&encode(total - 11));
        }
    }
}

/// A sanitizing cursor over AMQP fields. Every method returns `None` if the structure is corrupt.
struct Parser<'a>(&'a mut [u8]);

impl<'a> Parser<'a> {
    fn take(&mut self, len: usize) -> Option<&'a mut [u8]> {
        self.0.split_off_mut(..len)
    }

    fn short_string(&mut self) -> Option<&'a mut [u8]> {
        let len = *self.0.split_off_first_mut()?;
        self.take(len.into())
    }

    fn long_string(&mut self) -> Option<&'a mut [u8]> {
        let len = u32::from_be_bytes(self.take(4)?.try_into().ok()?);
        self.take(usize::try_from(len).ok()?)
    }

    /// Reads a short string and replaces invalid UTF-8 with a control character, which no subject
    /// or header can contain.
    fn text(&mut self) -> Option<&'a [u8]> {
        let text = self.short_string()?;
        if str::from_utf8(text).is_err() {
            text.iter_mut().filter(|byte| !byte.is_ascii()).for_each(|byte| *byte = 0x1f);
        }
        Some(text)
    }

    /// Validates the whole input as message properties and locates the correlation ID.
    fn properties(mut self) -> Option<Option<std::ops::Range<usize>>> {
        let total = self.0.len();
        let flags = u16::from_be_bytes(self.take(2)?.try_into().ok()?);
        // The two lowest bits announce properties that the basic class does not have.
        if flags & 0b11 != 0 {
            return None;
        }
        let mut correlation_id = None;
        for bit in (2..16).rev().filter(|bit| flags & (1 << bit) != 0) {
            match bit {
                // headers
                13 => Parser(self.long_string()?).table(0)?,
                // delivery-mode, priority
                12 | 11 => drop(self.take(1)?),
                // timestamp
                6 => drop(self.take(8)?),
                // correlation-id
                10 => {
                    let len = self.text()?.len();
                    let end = total - self.0.len();
                    correlation_id = Some(end - len..end);
                }
                _ => drop(self.text()?),
            }
        }
        self.0.is_empty().then_some(correlation_id)
    }

    fn table(mut self, depth: u32) -> Option<()> {
        while !self.0.is_empty() {
            self.text()?;
            self.value(depth)?;
        }
        Some(())
    }

    fn array(mut self, depth: u32) -> Option<()> {
        while !self.0.is_empty() {
            self.value(depth)?;
        }
        Some(())
    }

    fn value(&mut self, depth: u32) -> Option<()> {
        let tag = self.0.split_off_first_mut()?;
        match *tag {
            b'V' => {}
            b't' | b'b' | b'B' => drop(self.take(1)?),
            b's' | b'U' | b'u' => drop(self.take(2)?),
            b'I' | b'i' | b'f' => drop(self.take(4)?),
            b'D' => drop(self.take(5)?),
            b'L' | b'l' | b'd' | b'T' => drop(self.take(8)?),
            b'S' | b'x' => drop(self.long_string()?),
            b'A' if depth < MAX_DEPTH => Parser(self.long_string()?).array(depth + 1)?,
            b'F' if depth < MAX_DEPTH => Parser(self.long_string()?).table(depth + 1)?,
            // lapin does not look inside a byte array. The header keeps its name, so `x-death`
            // cannot be hidden in this way.
            b'A' | b'F' => self.long_string().map(|_| *tag = b'x')?,
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{AsyncReadExt as _, AsyncWriteExt as _, FutureExt as _};
    use lapin::BasicProperties;
    use lapin::protocol::basic::{gen_properties, parse_properties};
    use lapin::types::{AMQPValue, FieldArray, FieldTable};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::*;

    fn long_string(bytes: &[u8]) -> Vec<u8> {
        [&u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
    }

    fn short_string(bytes: &[u8]) -> Vec<u8> {
        [&[u8::try_from(bytes.len()).unwrap()], bytes].concat()
    }

    fn frame(kind: u8, channel: u8, payload: &[u8]) -> Vec<u8> {
        [&[kind, 0, channel], &long_string(payload)[..], &[0xce]].concat()
    }

    fn content_header(properties: &BasicProperties) -> Vec<u8> {
        let (bytes, _) = gen_properties(properties)(Vec::new().into()).unwrap().into_inner();
        [&[0; PROPERTIES_OFFSET], &bytes[..]].concat()
    }

    fn parses_after_sanitizing(properties: &[u8]) -> bool {
        let mut payload = [&[0; PROPERTIES_OFFSET], properties].concat();
        sanitize(HEADER, &mut payload);
        parse_properties(&payload[PROPERTIES_OFFSET..]).is_ok_and(|(rest, _)| rest.is_empty())
    }

    /// Generates nested and partly invalid field values.
    fn value() -> impl Strategy<Value = Vec<u8>> {
        let tagged = |tag: u8, bytes: Vec<u8>| [vec![tag], bytes].concat();
        let scalar = (select(b"tbBsUuIifDLldTVSxz\0".to_vec()), vec(any::<u8>(), 0..9))
            .prop_map(move |(tag, bytes)| tagged(tag, bytes));
        let text = vec(any::<u8>(), 0..20).prop_map(move |text| tagged(b'S', long_string(&text)));
        prop_oneof![scalar, text].prop_recursive(24, 60, 4, move |inner| {
            let entry = (vec(any::<u8>(), 0..4), inner.clone())
                .prop_map(|(name, value)| [short_string(&name), value].concat());
            prop_oneof![
                vec(inner, 0..4).prop_map(move |all| tagged(b'A', long_string(&all.concat()))),
                vec(entry, 0..4).prop_map(move |all| tagged(b'F', long_string(&all.concat()))),
            ]
        })
    }

    #[test]
    fn valid_properties_are_unchanged() {
        let mut death = FieldTable::default();
        death.insert("queue".into(), AMQPValue::LongString("q".into()));
        death.insert("time".into(), AMQPValue::Timestamp(7));
        death.insert("count".into(), AMQPValue::LongLongInt(1));
        let deaths = FieldArray::from(vec![AMQPValue::FieldTable(death)]);
        let mut table = FieldTable::default();
        table.insert("x-death".into(), AMQPValue::FieldArray(deaths));
        table.insert("a".into(), AMQPValue::Double(1.5));
        table.insert("b".into(), AMQPValue::Boolean(true));
        let properties = BasicProperties::default()
            .with_content_type("text/plain".into())
            .with_content_encoding("x".into())
            .with_headers(table)
            .with_delivery_mode(2)
            .with_priority(3)
            .with_correlation_id("c".into())
            .with_reply_to("r".into())
            .with_expiration("1".into())
            .with_message_id("m".into())
            .with_timestamp(9)
            .with_type("t".into())
            .with_user_id("u".into())
            .with_app_id("a".into())
            .with_cluster_id("i".into());
        let mut payload = content_header(&properties);
        assert_eq!(sanitize(HEADER, &mut payload), Some(&b"c"[..]));
        assert_eq!(payload, content_header(&properties));
    }

    #[test]
    fn invalid_header_or_property_does_not_affect_the_others() {
        let deep =
            (0..20).fold(b"V".to_vec(), |inner, _| [&b"A"[..], &long_string(&inner)].concat());
        let table = [&b"\x03x-a"[..], &deep, b"\x03x-\xfft\x01\x03x-bt\x01"].concat();
        // The table, a binary message ID and a user ID.
        let properties = [&[0x20, 0x90][..], &long_string(&table), b"\x01\xff\x01u"].concat();
        let mut payload = [&[0; PROPERTIES_OFFSET], &properties[..]].concat();
        sanitize(HEADER, &mut payload);
        let (_, parsed) = parse_properties(&payload[PROPERTIES_OFFSET..]).unwrap();
        assert_eq!(*parsed.user_id(), Some("u".into()));
        assert_eq!(
            Vec::from_iter(crate::convert::decode_headers(&parsed).iter()),
            [("x-b", "true")]
        );
    }

    #[test]
    fn invalid_utf8_in_a_routing_key_is_replaced() {
        for method in [[&BASIC_DELIVER[..], &[1, b'c']].concat(), BASIC_GET_OK.to_vec()] {
            let deliver =
                |key: &[u8]| [&method[..], &[0; 9], &[1, b'e'], &short_string(key)].concat();
            for (key, expected) in [(&b"a.\xffb"[..], "a.\x1fb"), ("a.é".as_bytes(), "a.é")] {
                let mut payload = deliver(key);
                sanitize(METHOD, &mut payload);
                assert_eq!(payload, deliver(expected.as_bytes()));
            }
        }
    }

    #[test]
    fn first_valid_close_reason_is_kept() {
        let close = |code: u16, text: &[u8]| {
            [&CONNECTION_CLOSE[..], &code.to_be_bytes(), &short_string(text)].concat()
        };
        let mut filter = FrameFilter::new((), None);
        for payload in
            [CONNECTION_CLOSE.to_vec(), close(999, b"x"), close(320, b"a"), close(541, b"b")]
        {
            filter.filter_inbound(&frame(METHOD, 0, &payload)).unwrap();
        }
        assert_eq!(filter.close_reason.get(), close_reason(&close(320, b"a")).as_ref());
        assert!(close_reason(&close(541, &[0xff; 255])).unwrap().is_amqp_hard_error());
    }

    #[test]
    fn only_watched_returns_are_recorded() {
        let returns = Arc::new(Returns::default());
        let mut filter = FrameFilter::new((), Some(Arc::clone(&returns)));
        returns.watch("returned");
        returns.watch("routed");
        for id in ["returned", "unknown"] {
            let properties = BasicProperties::default()
                .with_correlation_id(id.into())
                .with_message_id("routed".into());
            filter.filter_inbound(&frame(HEADER, 1, &content_header(&properties))).unwrap();
        }
        assert!(returns.take("returned") && !returns.take("routed"));
        assert!(returns.0.lock().is_empty());
    }

    #[test]
    fn write_is_pending_until_the_socket_has_every_byte() {
        use tokio::io::AsyncReadExt as _;

        let (socket, mut broker) = tokio::io::duplex(4);
        // Like a TLS session, this stream has a buffer of its own.
        let mut filter = FrameFilter::new(tokio::io::BufWriter::new(socket), None);
        for (written, expected) in [(None, b"AMQP"), (Some(8), b"0091")] {
            assert_eq!(filter.write(b"AMQP0091").now_or_never().map(Result::unwrap), written);
            let mut received = [0; 4];
            broker.read_exact(&mut received).now_or_never().unwrap().unwrap();
            assert_eq!(&received, expected);
        }
    }

    proptest! {
        #[test]
        fn random_properties_are_parsable(bytes in vec(any::<u8>(), 2..600)) {
            prop_assert!(parses_after_sanitizing(&bytes));
        }

        #[test]
        fn corrupt_header_tables_are_parsable(
            values in vec(value(), 0..4),
            mutations in vec((any::<Index>(), any::<u8>()), 0..3),
            truncation in any::<Option<Index>>(),
        ) {
            let entries: Vec<_> = values.iter().map(|value| [&[1, b'k'], &value[..]].concat()).collect();
            // A content type, the table and a correlation ID.
            let mut bytes = [&[0xa4, 0, 1, b'x'], &long_string(&entries.concat())[..], &[1, b'y']].concat();
            for (index, byte) in mutations {
                *index.get_mut(&mut bytes) = byte;
            }
            if let Some(index) = truncation {
                bytes.truncate(index.index(bytes.len()).max(2));
            }
            prop_assert!(parses_after_sanitizing(&bytes));
        }

        #[test]
        fn inbound_frames_do_not_depend_on_read_size(
            frames in vec((select(vec![METHOD, HEADER, BODY, HEARTBEAT]), vec(any::<u8>(), 0..40)), 0..6),
            read_size in 1_usize..64,
        ) {
            let mut input = Vec::new();
            let mut expected = Vec::new();
            for (kind, mut payload) in frames {
                input.extend(frame(kind, 1, &payload));
                sanitize(kind, &mut payload);
                expected.extend(frame(kind, 1, &payload));
            }
            let mut filter = FrameFilter::new(&input[..], None);
            let mut output = Vec::<u8>::new();
            let mut buffer = vec![0; read_size];
            while let len @ 1.. = filter.read(&mut buffer).now_or_never().unwrap().unwrap() {
                output.extend(&buffer[..len]);
            }
            prop_assert_eq!(output, expected);
        }

        #[test]
        fn only_frames_on_closed_channels_are_dropped(
            frames in vec(
                (select(vec![METHOD, BODY]), 1_u8..4, select(vec![CHANNEL_OPEN, CHANNEL_CLOSE_OK, [0; 4]])),
                0..40,
            ),
            write_size in 1_usize..64,
        ) {
            let mut input = Vec::new();
            let mut expected = b"AMQP\0\0\x09\x01".to_vec();
            let mut filter = FrameFilter::new(Vec::new(), None);
            filter.write_all(&expected).now_or_never().unwrap().unwrap();
            let mut closed = [false; 4];
            for (kind, channel, payload) in frames {
                let closed = &mut closed[usize::from(channel)];
                let changes_state = kind == METHOD && payload != [0; 4];
                input.extend(frame(kind, channel, &payload));
                if changes_state || !*closed {
                    expected.extend(frame(kind, channel, &payload));
                }
                if changes_state {
                    *closed = payload == CHANNEL_CLOSE_OK;
                }
            }
            for chunk in input.chunks(write_size) {
                filter.write_all(chunk).now_or_never().unwrap().unwrap();
            }
            prop_assert_eq!(filter.stream, expected);
        }
    }
}
