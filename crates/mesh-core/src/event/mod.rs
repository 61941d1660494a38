//! The event wire format (protocol §3).
//!
//! In header mode, the default, the metadata is in headers (`x-event-id`, `x-source`, …) and the
//! body is the emitter's exact data. In structured mode, the body is a JSON object that holds both
//! the metadata and the data, with content type `application/vnd.mesh.event+json`.
//! [`Event::decode`] accepts either mode.
//!
//! ```
//! use mesh_core::event::{Event, EventId};
//! use mesh_core::json::JsonText;
//! use mesh_core::time::Timestamp;
//!
//! let now = Timestamp::from_millis(1_767_225_600_000);
//! let id = EventId::v7(now, [7; 10]);
//! let data = JsonText::from_value(&serde_json::json!({"to": "bob"}))?;
//! let event = Event::new(id, "mail".parse()?, "n1".parse()?, now, data)
//!     .with_causation("order-7".parse()?);
//!
//! let headers = event.headers();
//! assert!(headers.iter().any(|(name, value)| name == "x-time" && value == "2026-01-01T00:00:00.000Z"));
//! let pairs = headers.iter().map(|(name, value)| (&**name, &**value));
//! assert_eq!(Event::decode(pairs, event.data().as_bytes().clone())?, event);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod headers;
mod trace;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use self::headers::{Headers, KNOWN, check_line, decode_value};
use crate::json::{JsonError, JsonText, Members, ObjectWriter};
use crate::message::{PublishId, PublishIdError, is_broker_header};
use crate::name::{ModuleName, NameError, NodeName};
use crate::text::{Printable, impl_text};
use crate::time::{Timestamp, TimestampError};

pub use headers::{
    BAGGAGE, CAUSATION_ID, CONTENT_TYPE, EVENT_ID, ExtraHeaderError, ExtraHeaders, JSON, NODE,
    SCHEMA, SOURCE, STRUCTURED, TIME, TRACEPARENT, TRACESTATE, decode_header, encode_header,
};
pub use trace::{TraceContext, TraceParent, TraceParentError};

/// An event's metadata and data. The event name is part of the subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    id: EventId,
    source: ModuleName,
    node: NodeName,
    time: Timestamp,
    causation: Option<EventId>,
    schema: Option<String>,
    trace: TraceContext,
    extra: ExtraHeaders,
    data: JsonText,
}

impl Event {
    /// The maximum size of an event's data on every transport: 900 KiB. It leaves room for the
    /// headers of the event and of its dead letter within nats-server's default limit of 1 MiB.
    pub const MAX_DATA_BYTES: usize = 900 * 1024;

    /// Creates an event. `source` and `node` come from the emitter's credential.
    #[must_use]
    pub fn new(
        id: EventId,
        source: ModuleName,
        node: NodeName,
        time: Timestamp,
        data: JsonText,
    ) -> Self {
        Self {
            id,
            source,
            node,
            time,
            causation: None,
            schema: None,
            trace: TraceContext::default(),
            extra: ExtraHeaders::default(),
            data,
        }
    }

    /// Sets the ID of the event or command that caused this event.
    #[must_use]
    pub fn with_causation(mut self, cause: EventId) -> Self {
        self.causation = Some(cause);
        self
    }

    /// Sets the schema version of the data.
    #[must_use]
    pub fn with_schema(mut self, schema: impl Into<String>) -> Self {
        self.schema = Some(schema.into());
        self
    }

    /// Sets the W3C trace context, which is sent unencoded.
    ///
    /// # Errors
    /// Returns [`EventErrorKind::LineBreak`] if a value contains CR, LF or NUL.
    pub fn with_trace(mut self, trace: TraceContext) -> Result<Self, EventError> {
        for (name, value) in trace.headers() {
            check_line(name, value)?;
        }
        self.trace = trace;
        Ok(self)
    }

    /// Sets the extra headers.
    #[must_use]
    pub fn with_extra(mut self, extra: ExtraHeaders) -> Self {
        self.extra = extra;
        self
    }

    /// Returns the ID assigned by the emitter.
    #[must_use]
    pub fn id(&self) -> &EventId {
        &self.id
    }

    /// Returns the claimed source module. Check it with [`verify_source`](Self::verify_source).
    #[must_use]
    pub fn source(&self) -> &ModuleName {
        &self.source
    }

    /// Returns the claimed source node, which is not verified.
    #[must_use]
    pub fn node(&self) -> &NodeName {
        &self.node
    }

    /// Returns the emission time by the emitter's clock.
    #[must_use]
    pub fn time(&self) -> Timestamp {
        self.time
    }

    /// Returns the ID of the event or command that caused this event.
    #[must_use]
    pub fn causation(&self) -> Option<&EventId> {
        self.causation.as_ref()
    }

    /// Returns the schema version of the data.
    #[must_use]
    pub fn schema(&self) -> Option<&str> {
        self.schema.as_deref()
    }

    /// Returns the trace context.
    #[must_use]
    pub fn trace(&self) -> &TraceContext {
        &self.trace
    }

    /// Returns the headers that the protocol does not define.
    #[must_use]
    pub fn extra(&self) -> &ExtraHeaders {
        &self.extra
    }

    /// Returns the data exactly as emitted.
    #[must_use]
    pub fn data(&self) -> &JsonText {
        &self.data
    }

    /// Returns the broker's deduplication ID, `<node>.<module>.<random>`.
    ///
    /// Brokers deduplicate per stream, so a module that could predict this ID could suppress the
    /// event. `random` may therefore be the event's own ID only if that was just generated.
    ///
    /// # Errors
    /// Returns `Length` if the encoded ID exceeds 255 bytes. A UUID always fits.
    pub fn publish_id(&self, random: &EventId) -> Result<PublishId, PublishIdError> {
        let id = encode_header(random.as_str());
        PublishId::new([self.node.as_str(), self.source.as_str(), &id].join("."))
    }

    /// Checks that the claimed source equals `verified`, the module named in the subject. The
    /// subject can be trusted, because the broker lets a module publish events only under its own
    /// name.
    ///
    /// # Errors
    /// Returns [`SourceMismatch`] if they differ.
    pub fn verify_source(&self, verified: &ModuleName) -> Result<(), SourceMismatch> {
        if self.source == *verified {
            return Ok(());
        }
        Err(SourceMismatch { claimed: self.source.clone(), verified: verified.clone() })
    }
}

/// Header names and values in wire form.
type HeaderPairs = Vec<(Cow<'static, str>, String)>;

impl Event {
    /// Returns the headers for header mode. The body is [`data`](Self::data).
    #[must_use]
    pub fn headers(&self) -> HeaderPairs {
        let mut headers: HeaderPairs = vec![
            (EVENT_ID.into(), encode_header(self.id().as_str())),
            (SOURCE.into(), self.source().as_str().to_owned()),
            (NODE.into(), self.node().as_str().to_owned()),
            (TIME.into(), self.time().to_string()),
            (CONTENT_TYPE.into(), JSON.into()),
        ];
        if let Some(cause) = self.causation() {
            headers.push((CAUSATION_ID.into(), encode_header(cause.as_str())));
        }
        if let Some(schema) = self.schema() {
            headers.push((SCHEMA.into(), encode_header(schema)));
        }
        self.append_trace_and_extra(headers)
    }

    /// Returns the headers and the body for structured mode.
    #[must_use]
    pub fn structured(&self) -> (HeaderPairs, Bytes) {
        let mut body = Vec::new();
        ObjectWriter::write(&mut body, |object| {
            object.string("id", self.id().as_str());
            object.string("source", self.source().as_str());
            object.string("node", self.node().as_str());
            object.string("time", &self.time().to_string());
            object.string("contentType", JSON);
            if let Some(cause) = self.causation() {
                object.string("causationId", cause.as_str());
            }
            if let Some(schema) = self.schema() {
                object.string("schema", schema);
            }
            object.raw("data", &self.data().raw());
        });
        let headers = vec![(CONTENT_TYPE.into(), STRUCTURED.into())];
        (self.append_trace_and_extra(headers), body.into())
    }

    fn append_trace_and_extra(&self, mut headers: HeaderPairs) -> HeaderPairs {
        let trace = self.trace().headers();
        headers.extend(trace.map(|(name, value)| (name.into(), value.to_owned())));
        let extra = self.extra().iter();
        headers.extend(extra.map(|(name, value)| (name.to_owned().into(), value.to_owned())));
        headers
    }
}

impl Event {
    /// Decodes a message in header or structured mode, depending on its content type.
    ///
    /// Header names are case-insensitive. If a name occurs in several spellings, the lowercase one
    /// takes precedence. Unknown headers become [`ExtraHeaders`]. Broker headers (`Nats-*`,
    /// `Status`) are ignored.
    ///
    /// # Errors
    /// Returns [`EventError`] with the header or key and the offset.
    pub fn decode<'a>(
        headers: impl IntoIterator<Item = (&'a str, &'a str)>,
        body: Bytes,
    ) -> Result<Self, EventError> {
        let headers = Headers(headers.into_iter().collect());
        let Some(content_type) = headers.single(CONTENT_TYPE)? else {
            return Err(EventError::new(CONTENT_TYPE, EventErrorKind::Missing));
        };
        if is_content_type(content_type, STRUCTURED) {
            return decode_structured(&headers, &body);
        }
        if !is_content_type(content_type, JSON) {
            return Err(EventError::new(CONTENT_TYPE, EventErrorKind::ContentType));
        }
        let data = JsonText::new(body)
            .map_err(|error| EventError::new("body", EventErrorKind::Json(error)))?;
        let text = |name| match headers.single(name)? {
            None => Ok(None),
            Some(found) => decode_value(name, found).map(Some),
        };
        let field_names = [EVENT_ID, SOURCE, NODE, TIME, CAUSATION_ID, SCHEMA];
        build_event(field_names, text, &headers, data)
    }
}

/// Decodes structured mode. A header that contradicts the body is an error.
fn decode_structured(headers: &Headers<'_>, body: &Bytes) -> Result<Event, EventError> {
    let json = |error| EventError::new("body", EventErrorKind::Json(error));
    let fields = Members::parse(body).map_err(json)?;
    let text = |key: &'static str| {
        let found = fields.text(key).map_err(|error| {
            let offset = error.offset;
            EventError::new(key, EventErrorKind::NotString { offset })
        })?;
        let header = match key {
            "id" => EVENT_ID,
            "source" => SOURCE,
            "node" => NODE,
            "time" => TIME,
            "causationId" => CAUSATION_ID,
            _ => SCHEMA,
        };
        match headers.single(header)? {
            Some(header_value) if Some(decode_value(header, header_value)?) != found => {
                Err(EventError::new(header, EventErrorKind::Conflict))
            }
            _ => Ok(found),
        }
    };
    match fields.text("contentType") {
        Ok(None) => {}
        Ok(Some(found)) if is_content_type(&found, JSON) => {}
        _ => return Err(EventError::new("contentType", EventErrorKind::ContentType)),
    }
    // `null` is valid data.
    let Some(data) = fields.value_or_null("data") else {
        return Err(EventError::new("data", EventErrorKind::Missing));
    };
    let data = JsonText::new(body.slice_ref(data.text.as_bytes())).map_err(json)?;
    let field_names = ["id", "source", "node", "time", "causationId", "schema"];
    build_event(field_names, text, headers, data)
}

fn build_event<'a>(
    [id, source, node, time, causation, schema]: [&'static str; 6],
    text: impl Fn(&'static str) -> Result<Option<Cow<'a, str>>, EventError>,
    headers: &Headers<'_>,
    data: JsonText,
) -> Result<Event, EventError> {
    let required =
        |field| text(field)?.ok_or_else(|| EventError::new(field, EventErrorKind::Missing));
    let event_id = |field, found: Cow<'_, str>| {
        EventId::new(found).map_err(|error| EventError::new(field, EventErrorKind::Id(error)))
    };
    let timestamp = required(time)?
        .parse()
        .map_err(|error| EventError::new(time, EventErrorKind::Time(error)))?;
    let mut event = Event::new(
        event_id(id, required(id)?)?,
        parse_name(source, &required(source)?)?,
        parse_name(node, &required(node)?)?,
        timestamp,
        data,
    );
    if let Some(found) = text(causation)? {
        event = event.with_causation(event_id(causation, found)?);
    }
    if let Some(found) = text(schema)? {
        event = event.with_schema(found);
    }
    let trace = TraceContext::from_headers(headers);
    Ok(event.with_trace(trace)?.with_extra(extra_headers(headers)?))
}

fn parse_name<'a, T>(field: &'static str, text: &'a str) -> Result<T, EventError>
where
    T: TryFrom<&'a str, Error = NameError>,
{
    T::try_from(text).map_err(|error| EventError::new(field, EventErrorKind::Name(error)))
}

fn extra_headers(headers: &Headers<'_>) -> Result<ExtraHeaders, EventError> {
    let mut extra = ExtraHeaders::default();
    for &(name, value) in &headers.0 {
        if is_broker_header(name) || KNOWN.iter().any(|known| known.eq_ignore_ascii_case(name)) {
            continue;
        }
        extra.insert_received(name, value).map_err(|kind| {
            let kind = match kind {
                ExtraHeaderError::LineBreak { offset } => EventErrorKind::LineBreak { offset },
                ExtraHeaderError::Name { offset } => EventErrorKind::HeaderName { offset },
                // Only `insert` returns these.
                ExtraHeaderError::Reserved | ExtraHeaderError::Value(_) => EventErrorKind::Conflict,
            };
            EventError::new(name.to_owned(), kind)
        })?;
    }
    Ok(extra)
}

/// Compares content types, ignoring parameters.
fn is_content_type(found: &str, expected: &str) -> bool {
    let bare = found.split(';').next().unwrap_or_default();
    bare.trim_ascii().eq_ignore_ascii_case(expected)
}

/// An event or causation ID: 1 to 128 printable ASCII bytes. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventId(Arc<str>);

/// The error returned for an invalid [`EventId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EventIdError {
    /// The text is empty.
    #[error("empty")]
    Empty,
    /// More than 128 bytes.
    #[error("{found} bytes long, at most {} are allowed", EventId::MAX_BYTES)]
    TooLong {
        /// The actual length in bytes.
        found: usize,
    },
    /// A byte that is not printable ASCII.
    #[error("expected printable ASCII at offset {offset}")]
    NotPrintable {
        /// The byte offset of the error.
        offset: usize,
    },
}

impl EventId {
    /// The maximum length in bytes.
    pub const MAX_BYTES: usize = 128;

    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`EventIdError`] if the text is empty, too long or not printable ASCII.
    pub fn new(text: impl AsRef<str>) -> Result<Self, EventIdError> {
        let text = text.as_ref();
        if text.is_empty() {
            return Err(EventIdError::Empty);
        }
        if text.len() > Self::MAX_BYTES {
            return Err(EventIdError::TooLong { found: text.len() });
        }
        let printable = |byte: u8| matches!(byte, b' '..=b'~');
        match text.bytes().position(|byte| !printable(byte)) {
            Some(offset) => Err(EventIdError::NotPrintable { offset }),
            None => Ok(Self(text.into())),
        }
    }

    /// Creates a UUIDv7 from `time` and 80 random bits.
    #[must_use]
    pub fn v7(time: Timestamp, random: [u8; 10]) -> Self {
        let millis = u64::try_from(time.as_millis()).unwrap_or(0);
        let uuid = uuid::Builder::from_unix_timestamp_millis(millis, &random).into_uuid();
        let mut text = uuid::Uuid::encode_buffer();
        Self((&*uuid.hyphenated().encode_lower(&mut text)).into())
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Encodes the ID for an `x-` header.
    #[must_use]
    pub fn to_header(&self) -> String {
        encode_header(&self.0)
    }

    /// Decodes an ID from the value of an `x-` header.
    ///
    /// # Errors
    /// Returns [`EventError`] for the header `name`.
    pub fn from_header(name: &'static str, value: &str) -> Result<Self, EventError> {
        let text = decode_value(name, value)?;
        Self::new(text).map_err(|error| EventError::new(name, EventErrorKind::Id(error)))
    }
}

impl_text!(EventId, EventIdError);

/// The error returned for an invalid event. The message is dead-lettered without a retry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid event: {}: {kind}", Printable(.field))]
#[non_exhaustive]
pub struct EventError {
    /// The header, the key of a structured body, or `"body"`.
    pub field: Cow<'static, str>,
    /// The kind of error. Offsets are relative to the field's value.
    pub kind: EventErrorKind,
}

/// The kinds of [`EventError`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EventErrorKind {
    /// A required field is missing.
    #[error("missing")]
    Missing,
    /// The field occurs with conflicting values.
    #[error("repeated with conflicting values")]
    Conflict,
    /// A `%` without two hexadecimal digits.
    #[error("invalid percent-encoding at offset {offset}")]
    Escape {
        /// Byte offset of the `%`.
        offset: usize,
    },
    /// Percent-encoded bytes that are not UTF-8.
    #[error("not UTF-8 at offset {offset}")]
    Utf8 {
        /// Byte offset of the first invalid byte.
        offset: usize,
    },
    /// A header value contains CR, LF or NUL.
    #[error("line break or NUL at offset {offset}")]
    LineBreak {
        /// The byte offset of the error.
        offset: usize,
    },
    /// A header name is invalid.
    #[error("invalid header name at offset {offset}")]
    HeaderName {
        /// The byte offset of the error.
        offset: usize,
    },
    /// An event ID is invalid.
    #[error("{0}")]
    Id(EventIdError),
    /// A name is invalid.
    #[error("{0}")]
    Name(NameError),
    /// The timestamp is invalid.
    #[error("{0}")]
    Time(TimestampError),
    /// The content type is neither [`JSON`] nor [`STRUCTURED`].
    #[error("expected application/json or application/vnd.mesh.event+json")]
    ContentType,
    /// A field of a structured body is not a string.
    #[error("expected a string at offset {offset}")]
    NotString {
        /// Byte offset in the body.
        offset: usize,
    },
    /// The body is invalid JSON.
    #[error("{0}")]
    Json(JsonError),
}

impl EventError {
    fn new(field: impl Into<Cow<'static, str>>, kind: EventErrorKind) -> Self {
        let field = field.into();
        Self { field, kind }
    }
}

/// The error returned when an event's claimed source differs from the module in its subject. The
/// event is dead-lettered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unverifiable: x-source is {claimed}, but the subject names {verified}")]
#[non_exhaustive]
pub struct SourceMismatch {
    /// The module in the event's metadata.
    pub claimed: ModuleName,
    /// The module in the subject.
    pub verified: ModuleName,
}
