//! Events (protocol §3): their wire format, the [patterns](EventPattern) that select them, and the
//! [settings](DeliverySettings) of their delivery.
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

mod delivery;
mod headers;
mod pattern;
mod rate;
mod trace;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use self::headers::{Headers, check_line};
use crate::json::{JsonError, JsonText, Members, ObjectWriter};
use crate::message::{HeaderErrorKind, HeaderValue, PublishId, PublishIdError};
use crate::name::{ModuleName, NodeName};
use crate::text::impl_text;
use crate::time::{Timestamp, TimestampError};

pub use delivery::{DeliverySettings, RetryPolicy};
pub use headers::{
    BAGGAGE, CAUSATION_ID, CONTENT_TYPE, EVENT_ID, ExtraHeaderError, ExtraHeaders, JSON, NODE,
    SCHEMA, SOURCE, STRUCTURED, TIME, TRACEPARENT, TRACESTATE, decode_header, encode_header,
};
pub use pattern::{EventPattern, PatternError};
pub use rate::Rate;
pub use trace::{TraceContext, TraceContextError, TraceParent, TraceParentError};

/// An event's metadata and data. The event name is part of the subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    id: EventId,
    source: Arc<str>,
    node: Arc<str>,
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
            source: source.into(),
            node: node.into(),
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

    /// Sets the schema version of the data. An empty text means no version.
    #[must_use]
    pub fn with_schema(mut self, schema: impl Into<String>) -> Self {
        self.schema = Some(schema.into()).filter(|schema| !schema.is_empty());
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

    /// Returns the module, context or node that the emitter claims as the source.
    ///
    /// This is untrusted text. The verified emitter is the module in the subject.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Returns the machine that the emitter claims to run on. This is untrusted text.
    #[must_use]
    pub fn node(&self) -> &str {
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
        PublishId::new(encode_header(&[self.node(), self.source(), random.as_str()].join(".")))
    }
}

/// Header names and values in wire form.
type HeaderPairs = Vec<(Cow<'static, str>, String)>;

impl Event {
    /// Returns the headers for header mode. The body is [`data`](Self::data).
    #[must_use]
    pub fn headers(&self) -> HeaderPairs {
        let mut headers: HeaderPairs = vec![
            (EVENT_ID.into(), self.id().to_string()),
            (SOURCE.into(), self.source().to_owned()),
            (NODE.into(), self.node().to_owned()),
            (TIME.into(), self.time().to_string()),
            (CONTENT_TYPE.into(), JSON.into()),
        ];
        if let Some(cause) = self.causation() {
            headers.push((CAUSATION_ID.into(), cause.to_string()));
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
            object.string("source", self.source());
            object.string("node", self.node());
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
    /// `Status`) are ignored, and so is any optional or unknown header that is unreadable.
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
        let text = |name| header_text(&headers, name);
        let field_names = [EVENT_ID, SOURCE, NODE, TIME, CAUSATION_ID, SCHEMA];
        build_event(field_names, text, &headers, data)
    }
}

/// Returns the text of an event header. Only the schema is percent-encoded: other emitters encode
/// nothing, so decoding an ID would make `a%41` a duplicate of `aA`.
fn header_text<'a>(
    headers: &Headers<'a>,
    name: &'static str,
) -> Result<Option<Cow<'a, str>>, EventError> {
    let decode = |value: &'a str| if name == SCHEMA { decode_header(value) } else { value.into() };
    Ok(headers.single(name)?.map(decode))
}

/// Decodes structured mode. A header that contradicts the body makes its field unreadable.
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
        match header_text(headers, header)? {
            Some(text) if found.as_deref() != Some(&*text) => {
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
    let required = |field| {
        let found = text(field)?.ok_or_else(|| EventError::new(field, EventErrorKind::Missing));
        found.map(HeaderValue::escape)
    };
    let optional = |field| text(field).ok().flatten().filter(|found| !found.is_empty());
    let time = required(time)?
        .parse()
        .map_err(|error| EventError::new(time, EventErrorKind::Time(error)))?;
    Ok(Event {
        id: EventId::new(required(id)?)
            .map_err(|error| EventError::new(id, EventErrorKind::Id(error)))?,
        source: required(source)?.into(),
        node: required(node)?.into(),
        time,
        causation: optional(causation).and_then(|found| EventId::new(found).ok()),
        schema: optional(schema).map(Cow::into_owned),
        trace: TraceContext::from_headers(headers),
        extra: ExtraHeaders::read(headers.0.iter().copied()),
        data,
    })
}

/// Compares content types, ignoring parameters.
fn is_content_type(found: &str, expected: &str) -> bool {
    let bare = found.split(';').next().unwrap_or_default();
    bare.trim_ascii().eq_ignore_ascii_case(expected)
}

/// An event or causation ID: any [`HeaderValue`] that is not empty. Cheap to clone.
///
/// An ID is sent and compared exactly as written, without percent-encoding.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventId(Arc<str>);

/// The error returned for an invalid [`EventId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EventIdError {
    /// The text is empty.
    #[error("empty")]
    Empty,
    /// The text is not a valid [`HeaderValue`].
    #[error("{0}")]
    Value(HeaderErrorKind),
}

impl EventId {
    /// Returns the UUIDv8 for the first 16 bytes of a hash.
    #[must_use]
    pub fn from_hash(hash: [u8; 16]) -> Self {
        Self(uuid::Builder::from_custom_bytes(hash).into_uuid().to_string().into())
    }

    /// Validates `text`.
    ///
    /// # Errors
    /// Returns [`EventIdError`] if the text is empty, exceeds 16 KiB, contains a control character,
    /// or starts or ends with whitespace.
    pub fn new(text: impl AsRef<str>) -> Result<Self, EventIdError> {
        let text = text.as_ref();
        if text.is_empty() {
            return Err(EventIdError::Empty);
        }
        HeaderValue::check(text).map_err(EventIdError::Value)?;
        Ok(Self(text.into()))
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
}

impl_text!(EventId, EventIdError);

/// The error returned for an invalid event. The message is dead-lettered without a retry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid event: {field}: {kind}")]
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
    /// A header value contains CR, LF or NUL.
    #[error("line break or NUL at offset {offset}")]
    LineBreak {
        /// The byte offset of the error.
        offset: usize,
    },
    /// An event ID is invalid.
    #[error("{0}")]
    Id(EventIdError),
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
