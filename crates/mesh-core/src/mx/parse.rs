//! Envelope decoding.

use std::borrow::Cow;

use super::{
    CrossRealmEnvelopeLegacy, Envelope, MxPath, MxRealm, PathError, Profile, ReplyEnvelopeLegacy,
    escape,
};
use crate::json::{
    Fields, JsonError, JsonErrorKind, JsonKind, RawJson, Scanner, UnknownFields, Value,
    token_offset,
};
use crate::name::NameErrorKind;

/// A mailbox message, classified by the fields that it has.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "short-lived: callers destructure it immediately")]
pub enum Decoded<'a> {
    /// An MXENV/1 envelope, recognised by a string `msgType` and an object `to`.
    MxEnv(Envelope<'a>),
    /// A legacy request, recognised by a string `toPath` and a `fromRealm`.
    LegacyRequest(CrossRealmEnvelopeLegacy<'a>),
    /// A legacy request on an `emits` path, without reply fields.
    LegacyEvent(CrossRealmEnvelopeLegacy<'a>),
    /// A legacy reply, recognised by a boolean `ok`, a `correlationId` and no `toPath`.
    LegacyReply(ReplyEnvelopeLegacy<'a>),
}

/// Decodes an envelope of any profile from at most `max_bytes` of strict JSON. Unknown fields are
/// kept. Duplicate keys are rejected at the top level and in `to`, `from`, `replyTo`, `error` and
/// `principal`. Aliases such as `params` and `body` count as duplicates.
///
/// # Errors
/// Returns [`DecodeError`] with the field and the byte offset.
pub fn decode(bytes: &[u8], max_bytes: usize) -> Result<Decoded<'_>, DecodeError> {
    let root = RootFields::read(bytes, max_bytes)?;
    let starts_with = |field, starts| root.starts_with(field, starts);
    let has = |field| root.get(field).is_some_and(|v| !v.is_null());
    if root.is_mxenv() {
        return Envelope::read(root).map(Decoded::MxEnv);
    }
    if starts_with(Field::Ok, &['t', 'f'][..]) && has(Field::CorrelationId) && !has(Field::ToPath) {
        return ReplyEnvelopeLegacy::read(root).map(Decoded::LegacyReply);
    }
    if starts_with(Field::ToPath, &['"'][..]) && has(Field::FromRealm) {
        let request = CrossRealmEnvelopeLegacy::read(root)?;
        return Ok(if request.is_event() {
            Decoded::LegacyEvent(request)
        } else {
            Decoded::LegacyRequest(request)
        });
    }
    Err(DecodeError::new(ROOT_FIELD, root.offset, DecodeErrorKind::UnknownProfile))
}

impl Decoded<'_> {
    /// Returns the profile of the message.
    #[must_use]
    pub fn profile(&self) -> Profile {
        match self {
            Self::MxEnv(_) => Profile::MxEnv1,
            Self::LegacyRequest(_) | Self::LegacyEvent(_) | Self::LegacyReply(_) => {
                Profile::Matrix3
            }
        }
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> Decoded<'static> {
        match self {
            Self::MxEnv(envelope) => Decoded::MxEnv(envelope.into_owned()),
            Self::LegacyRequest(request) => Decoded::LegacyRequest(request.into_owned()),
            Self::LegacyEvent(event) => Decoded::LegacyEvent(event.into_owned()),
            Self::LegacyReply(reply) => Decoded::LegacyReply(reply.into_owned()),
        }
    }
}

/// The field name for errors that concern the whole document.
pub(super) const ROOT_FIELD: &str = "envelope";

/// The top-level fields of an envelope of any profile.
#[derive(Debug)]
pub(super) struct RootFields<'a> {
    fields: Fields<'a, { Field::COUNT }>,
    /// The offset of the object.
    pub(super) offset: usize,
}

impl<'a> RootFields<'a> {
    pub(super) fn read(bytes: &'a [u8], max_bytes: usize) -> Result<Self, DecodeError> {
        let json_error = DecodeError::json(ROOT_FIELD);
        let mut scanner = Scanner::new(bytes, max_bytes).map_err(&json_error)?;
        let first_byte = scanner.peek();
        let offset = scanner.offset();
        if first_byte != Some(b'{') {
            // Distinguish invalid JSON from a valid value of another type.
            scanner.value().map_err(&json_error)?;
            scanner.end().map_err(&json_error)?;
            return Err(DecodeError::new(ROOT_FIELD, offset, DecodeErrorKind::UnknownProfile));
        }
        let index = |key: &str| Field::from_key(key).map(|field| field as usize);
        let mut fields = Fields::read(&mut scanner, index).map_err(&json_error)?;
        scanner.end().map_err(&json_error)?;
        fields.unknown.remove("_mx");
        Ok(Self { fields, offset })
    }

    pub(super) fn get(&self, field: Field) -> Option<Value<'a>> {
        self.fields.get(field as usize)
    }

    fn starts_with(&self, field: Field, starts: &[char]) -> bool {
        self.get(field).is_some_and(|value| value.text.starts_with(starts))
    }

    /// Returns `true` for the MXENV/1 shape: a string `msgType` and an object `to`.
    pub(super) fn is_mxenv(&self) -> bool {
        self.starts_with(Field::MsgType, &['"']) && self.starts_with(Field::To, &['{'])
    }

    /// Takes a field.
    pub(super) fn entry(&mut self, field: Field) -> Entry<'a> {
        Entry::new(field.name(), self.fields.take(field as usize))
    }

    /// Takes the principal and rejects duplicate keys in it.
    pub(super) fn principal(&mut self) -> Result<Option<RawJson<'a>>, DecodeError> {
        let name = Field::Principal.name();
        let value = self.fields.take(Field::Principal as usize);
        if let Some(value) = value {
            check_principal(value).map_err(DecodeError::json(name))?;
        }
        Ok(Entry::new(name, value).raw())
    }

    /// Takes the body under any of its `names`. `null` is a valid body.
    pub(super) fn body(&mut self, names: &[Field]) -> Result<Option<RawJson<'a>>, DecodeError> {
        let mut body = None;
        for &field in names {
            let Some(value) = self.fields.take(field as usize) else {
                continue;
            };
            if body.replace(value.raw()).is_some() {
                let duplicate = DecodeErrorKind::Json(JsonErrorKind::DuplicateKey);
                return Err(DecodeError::new(field.name(), value.offset, duplicate));
            }
        }
        Ok(body)
    }

    /// Returns the remaining fields, including those of other profiles.
    pub(super) fn unknown(self) -> UnknownFields<'a> {
        let mut fields = self.fields;
        for &field in Field::ALL {
            if let Some(value) = fields.take(field as usize) {
                fields.unknown.push(field.name(), value.raw());
            }
        }
        fields.unknown
    }
}

macro_rules! fields {
    ($($field:ident = $name:literal,)*) => {
        /// A known top-level field of any profile.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Field {
            $($field,)*
        }

        impl Field {
            pub(super) const ALL: &[Self] = &[$(Self::$field,)*];

            pub(super) const fn name(self) -> &'static str {
                match self {
                    $(Self::$field => $name,)*
                }
            }

            pub(super) fn from_key(key: &str) -> Option<Self> {
                match key {
                    $($name => Some(Self::$field),)*
                    _ => None,
                }
            }
        }
    };
}

fields! {
    MsgType = "msgType",
    To = "to",
    From = "from",
    ReplyTo = "replyTo",
    MsgId = "msgId",
    CorrelationId = "correlationId",
    Ttl = "ttl",
    Timestamp = "timestamp",
    TraceId = "traceId",
    Principal = "principal",
    Auth = "auth",
    Body = "body",
    Error = "error",
    FromRealm = "fromRealm",
    ToRealm = "toRealm",
    FromPath = "fromPath",
    ToPath = "toPath",
    ReplyToRealm = "replyToRealm",
    ReplyToPath = "replyToPath",
    TtlMs = "ttlMs",
    Params = "params",
    Payload = "payload",
    Ok = "ok",
    Result = "result",
}

impl Field {
    const COUNT: usize = Self::ALL.len();

    /// Returns `true` for MXENV/1 fields, which are listed first.
    pub(super) fn is_mxenv(self) -> bool {
        (self as usize) <= (Self::Error as usize)
    }
}

/// An optional value with its field name for errors. `null` counts as absent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry<'a> {
    field: &'static str,
    value: Option<Value<'a>>,
}

impl<'a> Entry<'a> {
    pub(super) fn new(field: &'static str, value: Option<Value<'a>>) -> Self {
        Self { field, value: value.filter(|v| !v.is_null()) }
    }

    pub(super) fn string(self) -> Result<Option<Cow<'a, str>>, DecodeError> {
        self.map("a string", Value::as_string)
    }

    /// Reads a non-empty string.
    pub(super) fn id(self) -> Result<Option<Cow<'a, str>>, DecodeError> {
        match self.string()? {
            Some(id) if id.is_empty() => Err(self.error(DecodeErrorKind::Empty)),
            id => Ok(id),
        }
    }

    pub(super) fn number(self) -> Result<Option<u64>, DecodeError> {
        self.map("a non-negative integer", |value| value.text.parse().ok())
    }

    pub(super) fn bool(self) -> Result<Option<bool>, DecodeError> {
        self.map("a boolean", |value| value.text.parse().ok())
    }

    pub(super) fn realm(self) -> Result<Option<MxRealm<'a>>, DecodeError> {
        self.string()?
            .map(MxRealm::new)
            .transpose()
            .map_err(|error| self.error(DecodeErrorKind::Realm(error.kind)))
    }

    pub(super) fn path(self) -> Result<Option<MxPath<'a>>, DecodeError> {
        self.string()?
            .map(MxPath::new)
            .transpose()
            .map_err(|error| self.error(DecodeErrorKind::Path(error)))
    }

    /// Returns a scanner for an object and the object's offset.
    pub(super) fn object(self) -> Result<Option<(Scanner<'a>, usize)>, DecodeError> {
        self.map("an object", |value| {
            value.text.starts_with('{').then(|| (Scanner::for_value(value), value.offset))
        })
    }

    pub(super) fn raw(self) -> Option<RawJson<'a>> {
        self.value.map(Value::raw)
    }

    /// Fails if `found` is `None`. `offset` is the offset of the enclosing object.
    pub(super) fn required<T>(self, found: Option<T>, offset: usize) -> Result<T, DecodeError> {
        found.ok_or_else(|| DecodeError::new(self.field, offset, DecodeErrorKind::Missing))
    }

    pub(super) fn error(self, kind: DecodeErrorKind) -> DecodeError {
        DecodeError::new(self.field, self.value.map_or(0, |v| v.offset), kind)
    }

    fn map<T>(
        self,
        expected: &'static str,
        read: impl FnOnce(Value<'a>) -> Option<T>,
    ) -> Result<Option<T>, DecodeError> {
        let Some(value) = self.value else {
            return Ok(None);
        };
        match read(value) {
            Some(found) => Ok(Some(found)),
            None => Err(self.error(DecodeErrorKind::Type { expected })),
        }
    }
}

/// Reads a nested object. The known fields are returned in the order of `names`.
pub(super) fn read_object<'a, const N: usize>(
    field: &'static str,
    scanner: &mut Scanner<'a>,
    names: [&str; N],
) -> Result<([Option<Value<'a>>; N], UnknownFields<'a>), DecodeError> {
    let index = |key: &str| names.iter().position(|name| *name == key);
    Fields::read(scanner, index)
        .map(Fields::into_parts)
        .map_err(|error: JsonError| DecodeError::json(field)(error))
}

/// Returns a string that identifies an envelope's `principal`. A string is returned unchanged. For
/// an object, its `iss` and `sub` are [escaped](escape) and joined with `|`. Other values and empty
/// strings give `None` (protocol §8).
///
/// ```
/// use mesh_core::{json::RawJson, mx::principal_key};
///
/// let principal = RawJson::new(r#"{"iss": "https://id", "sub": "ada"}"#)?;
/// assert_eq!(principal_key(&principal).as_deref(), Some("https%3A%2F%2Fid|ada"));
/// # Ok::<(), mesh_core::json::JsonError>(())
/// ```
#[must_use]
pub fn principal_key<'p>(principal: &'p RawJson<'_>) -> Option<Cow<'p, str>> {
    let key = match principal.kind() {
        JsonKind::String => principal.as_string()?,
        JsonKind::Object => {
            let value = Value { text: principal.as_str(), offset: 0 };
            let mut fields = principal_fields(value).ok()?;
            let [iss, sub] = [ISS, SUB].map(|i| fields.take(i).and_then(Value::as_string));
            let iss = iss?;
            let sub = sub?;
            if iss.is_empty() || sub.is_empty() {
                return None;
            }
            format!("{}|{}", escape::encode(&iss), escape::encode(&sub)).into()
        }
        _ => return None,
    };
    (!key.is_empty()).then_some(key)
}

/// Rejects duplicate keys, since parsers could disagree about the principal.
fn check_principal(value: Value<'_>) -> Result<(), JsonError> {
    if value.text.starts_with('{') {
        principal_fields(value)?;
    }
    Ok(())
}

const ISS: usize = 0;
const SUB: usize = 1;

fn principal_fields(value: Value<'_>) -> Result<Fields<'_, 2>, JsonError> {
    Fields::read(&mut Scanner::for_value(value), |key| match key {
        "iss" => Some(ISS),
        "sub" => Some(SUB),
        _ => None,
    })
}

/// The error returned for an invalid envelope. Never contains the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{field} at offset {offset}: {kind}")]
#[non_exhaustive]
pub struct DecodeError {
    /// The field, such as `to.realm`, or `envelope` for the whole document.
    pub field: &'static str,
    /// The byte offset of the invalid value, of the object that lacks a field, or of a syntax
    /// error.
    pub offset: usize,
    /// The kind of error.
    pub kind: DecodeErrorKind,
}

/// The kinds of [`DecodeError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeErrorKind {
    /// The input is not strict JSON.
    #[error("{0}")]
    Json(JsonErrorKind),
    /// The JSON matches no profile.
    #[error("unsupported envelope format (expected `msgType` and `to`, or a legacy envelope)")]
    UnknownProfile,
    /// A required field is missing.
    #[error("missing")]
    Missing,
    /// A field has the wrong type.
    #[error("expected {expected}")]
    Type {
        /// The expected type, such as `"a string"`.
        expected: &'static str,
    },
    /// A required string is empty.
    #[error("empty")]
    Empty,
    /// `msgType` is not one of `Cmd`, `Evt`, `Result`, `Sub`, `Unsub` and `Nack`.
    #[error("unknown message type (expected Cmd, Evt, Result, Sub, Unsub or Nack)")]
    MsgType,
    /// An invalid realm. The offset is relative to the realm.
    #[error("realm: {0}")]
    Realm(NameErrorKind),
    /// An invalid path. The offset is relative to the path.
    #[error("{0}")]
    Path(PathError),
    /// The value is not a valid subject.
    #[error("invalid subject")]
    Subject,
}

impl DecodeError {
    /// Returns the offset of the invalid byte in `document`, looking inside string values.
    ///
    /// ```
    /// use mesh_core::mx::{DEFAULT_MAX_BYTES, decode};
    ///
    /// let document = br#"{"fromRealm":"a*b","toPath":"a.emits.m","correlationId":"c"}"#;
    /// let error = decode(document, DEFAULT_MAX_BYTES).unwrap_err();
    /// assert_eq!((error.field, error.offset), ("fromRealm", 13));
    /// assert_eq!(document[error.offset_in(document)], b'*');
    /// ```
    #[must_use]
    pub fn offset_in(&self, document: &[u8]) -> usize {
        let inner_offset = match self.kind {
            DecodeErrorKind::Realm(kind) => kind.offset(),
            DecodeErrorKind::Path(error) => error.offset(),
            _ => return self.offset,
        };
        let token = document.get(self.offset..).unwrap_or_default();
        self.offset + token_offset(token, inner_offset)
    }

    pub(super) fn new(field: &'static str, offset: usize, kind: DecodeErrorKind) -> Self {
        Self { field, offset, kind }
    }

    /// Returns a function that converts a JSON error in `field`.
    pub(super) fn json(field: &'static str) -> impl Fn(JsonError) -> Self {
        move |error| Self::new(field, error.offset, DecodeErrorKind::Json(error.kind))
    }
}

/// The error returned when an envelope cannot be encoded in a profile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// A required field is not set.
    #[error("{profile}: {field} is missing")]
    Missing {
        /// The wire name of the field.
        field: &'static str,
        /// The profile.
        profile: Profile,
    },
    /// A field is set that the profile does not support.
    #[error("{profile}: {field} is not supported")]
    Unsupported {
        /// The wire name of the field, or `unknown field`.
        field: &'static str,
        /// The profile.
        profile: Profile,
    },
    /// The profile does not support this message type on this plane.
    #[error("{profile}: the message type is not supported on this path")]
    UnsupportedType {
        /// The profile.
        profile: Profile,
    },
}
