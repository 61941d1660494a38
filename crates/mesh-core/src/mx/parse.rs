//! Envelope decoding.

use std::borrow::Cow;

use super::{Envelope, LegacyReply, LegacyRequest, MxPath, MxRealm, PathError, Profile, escape};
use crate::json::{
    Fields, JsonError, JsonKind, JsonProblem, RawJson, Scanner, UnknownFields, Value, token_offset,
};
use crate::name::NameProblem;

/// A mailbox message, classified by its shape.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "read once, taken apart at once")]
pub enum Decoded<'a> {
    /// A string `msgType` and an object `to`.
    MxEnv(Envelope<'a>),
    /// A string `toPath` and a `fromRealm`.
    LegacyRequest(LegacyRequest<'a>),
    /// A legacy request on an `emits` path, without reply fields.
    LegacyEvent(LegacyRequest<'a>),
    /// A boolean `ok` and a `correlationId`, no `toPath`.
    LegacyReply(LegacyReply<'a>),
}

/// Decodes an envelope of any profile from at most `max_bytes` of strict JSON. Unknown fields are
/// kept. Duplicate keys are rejected at the top level and in `to`, `from`, `replyTo`, `error` and
/// `principal`. Aliases such as `params` and `body` count as duplicates.
///
/// # Errors
/// Returns [`DecodeError`] with the field and the byte offset.
pub fn decode(bytes: &[u8], max_bytes: usize) -> Result<Decoded<'_>, DecodeError> {
    let top = RootFields::read(bytes, max_bytes)?;
    let is = |field, starts| top.begins(field, starts);
    let has = |field| top.at(field).is_some_and(|v| !v.is_null());
    if top.is_mxenv() {
        return Envelope::read(top).map(Decoded::MxEnv);
    }
    if is(Field::Ok, &['t', 'f'][..]) && has(Field::CorrelationId) && !has(Field::ToPath) {
        return LegacyReply::read(top).map(Decoded::LegacyReply);
    }
    if is(Field::ToPath, &['"'][..]) && has(Field::FromRealm) {
        let request = LegacyRequest::read(top)?;
        return Ok(if request.is_event() {
            Decoded::LegacyEvent(request)
        } else {
            Decoded::LegacyRequest(request)
        });
    }
    Err(DecodeError::new(ROOT_FIELD, top.offset, DecodeProblem::Shape))
}

impl Decoded<'_> {
    /// Returns the profile of the message.
    #[must_use]
    pub fn profile(&self) -> Profile {
        match self {
            Self::MxEnv(_) => Profile::MxEnv1,
            Self::LegacyRequest(_) | Self::LegacyEvent(_) | Self::LegacyReply(_) => Profile::Legacy,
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
        let refused = DecodeError::json(ROOT_FIELD);
        let mut scanner = Scanner::new(bytes, max_bytes).map_err(&refused)?;
        let opens = scanner.peek();
        let offset = scanner.offset();
        if opens != Some(b'{') {
            // Distinguish invalid JSON from a valid value of another type.
            scanner.value().map_err(&refused)?;
            scanner.end().map_err(&refused)?;
            return Err(DecodeError::new(ROOT_FIELD, offset, DecodeProblem::Shape));
        }
        let index = |key: &str| Field::of(key).map(|field| field as usize);
        let mut fields = Fields::read(&mut scanner, index).map_err(&refused)?;
        scanner.end().map_err(&refused)?;
        fields.unknown.remove("_mx");
        Ok(Self { fields, offset })
    }

    pub(super) fn at(&self, field: Field) -> Option<Value<'a>> {
        self.fields.at(field as usize)
    }

    fn begins(&self, field: Field, starts: &[char]) -> bool {
        self.at(field).is_some_and(|value| value.text.starts_with(starts))
    }

    /// Returns `true` for the MXENV/1 shape: a string `msgType` and an object `to`.
    pub(super) fn is_mxenv(&self) -> bool {
        self.begins(Field::MsgType, &['"']) && self.begins(Field::To, &['{'])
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
                let twice = DecodeProblem::Json(JsonProblem::DuplicateKey);
                return Err(DecodeError::new(field.name(), value.offset, twice));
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

            pub(super) fn of(key: &str) -> Option<Self> {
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
            Some(id) if id.is_empty() => Err(self.refused(DecodeProblem::Empty)),
            id => Ok(id),
        }
    }

    pub(super) fn number(self) -> Result<Option<u64>, DecodeError> {
        self.map("a whole number", |value| value.text.parse().ok())
    }

    pub(super) fn bool(self) -> Result<Option<bool>, DecodeError> {
        self.map("a boolean", |value| value.text.parse().ok())
    }

    pub(super) fn realm(self) -> Result<Option<MxRealm<'a>>, DecodeError> {
        self.string()?
            .map(MxRealm::new)
            .transpose()
            .map_err(|error| self.refused(DecodeProblem::Realm(error.problem)))
    }

    pub(super) fn path(self) -> Result<Option<MxPath<'a>>, DecodeError> {
        self.string()?
            .map(MxPath::new)
            .transpose()
            .map_err(|error| self.refused(DecodeProblem::Path(error)))
    }

    /// Returns a scanner for an object and the object's offset.
    pub(super) fn object(self) -> Result<Option<(Scanner<'a>, usize)>, DecodeError> {
        self.map("an object", |value| {
            value.text.starts_with('{').then(|| (Scanner::inside(value), value.offset))
        })
    }

    pub(super) fn raw(self) -> Option<RawJson<'a>> {
        self.value.map(Value::raw)
    }

    /// Fails if `found` is `None`. `at` is the offset of the enclosing object.
    pub(super) fn required<T>(self, found: Option<T>, at: usize) -> Result<T, DecodeError> {
        found.ok_or_else(|| DecodeError::new(self.field, at, DecodeProblem::Missing))
    }

    pub(super) fn refused(self, problem: DecodeProblem) -> DecodeError {
        DecodeError::new(self.field, self.value.map_or(0, |v| v.offset), problem)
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
            None => Err(self.refused(DecodeProblem::Type { expected })),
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

/// Returns the key of a principal: a string unchanged, or `mxesc1(iss)|mxesc1(sub)` for an object.
/// Other values and empty strings have no key (protocol §8).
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
            let (iss, sub) = (iss?, sub?);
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
    Fields::read(&mut Scanner::inside(value), |key| match key {
        "iss" => Some(ISS),
        "sub" => Some(SUB),
        _ => None,
    })
}

/// The error returned for an invalid envelope. Never contains the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{field} at offset {offset}: {problem}")]
#[non_exhaustive]
pub struct DecodeError {
    /// The field, such as `to.realm`, or `envelope` for the whole document.
    pub field: &'static str,
    /// The byte offset of the invalid value, of the object that lacks a field, or of a syntax
    /// error.
    pub offset: usize,
    /// The kind of error.
    pub problem: DecodeProblem,
}

/// The kinds of [`DecodeError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeProblem {
    /// Not strict JSON.
    #[error("{0}")]
    Json(JsonProblem),
    /// The JSON matches no profile.
    #[error("of no known profile")]
    Shape,
    /// A required field is missing.
    #[error("missing")]
    Missing,
    /// A field has the wrong type.
    #[error("not {expected}")]
    Type {
        /// The expected type, such as `"a string"`.
        expected: &'static str,
    },
    /// A required string is empty.
    #[error("empty")]
    Empty,
    /// Not one of `Cmd Evt Result Sub Unsub Nack`.
    #[error("not a message type")]
    MsgType,
    /// An invalid realm. The offset is relative to the realm.
    #[error("realm: {0}")]
    Realm(NameProblem),
    /// An invalid path. The offset is relative to the path.
    #[error("{0}")]
    Path(PathError),
    /// Not a subject.
    #[error("not a subject")]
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
        let inside = match self.problem {
            DecodeProblem::Realm(problem) => problem.offset(),
            DecodeProblem::Path(error) => error.offset(),
            _ => return self.offset,
        };
        let token = document.get(self.offset..).unwrap_or_default();
        self.offset + token_offset(token, inside)
    }

    pub(super) fn new(field: &'static str, offset: usize, problem: DecodeProblem) -> Self {
        Self { field, offset, problem }
    }

    /// Returns a function that converts a JSON error in `field`.
    pub(super) fn json(field: &'static str) -> impl Fn(JsonError) -> Self {
        move |error| Self::new(field, error.offset, DecodeProblem::Json(error.problem))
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
    #[error("{profile}: no place for {field}")]
    NoPlace {
        /// The wire name of the field, or `unknown field`.
        field: &'static str,
        /// The profile.
        profile: Profile,
    },
    /// The profile does not support this message type on this plane.
    #[error("{profile}: no such message on this path")]
    Kind {
        /// The profile.
        profile: Profile,
    },
}
