//! The MXENV/1 envelope (protocol §8).
//!
//! [`Envelope`] represents messages of every profile. It borrows from the decoded bytes.

use std::borrow::Cow;
use std::fmt;

use super::parse::{Entry, Field, ROOT_FIELD, RootFields, read_object};
use super::{
    CrossRealmEnvelopeLegacy, DecodeError, DecodeErrorKind, EncodeError, MxPath, MxRealm,
    ReplyEnvelopeLegacy,
};
use crate::json::{ObjectWriter, RawJson, UnknownFields, Value};
use crate::text::impl_display;

/// The default size limit of an envelope, equal to the default `max_payload` of NATS.
pub const DEFAULT_MAX_BYTES: usize = 1 << 20;

/// A message between realms: the MXENV/1 fields plus the legacy `ttlMs`.
///
/// `Debug` omits the contents of `auth` and `body`.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
#[doc(alias = "MxEnvelopeV1")]
pub struct Envelope<'a> {
    /// The message type, `msgType`.
    #[doc(alias = "msgType")]
    pub kind: MsgType,
    /// The destination.
    pub to: Address<'a>,
    /// The claimed sender.
    pub from: Party<'a>,
    /// The reply destination, if it differs from the sender. MXENV/1 requires a path.
    pub reply_to: Option<Party<'a>>,
    /// The message ID, required in MXENV/1.
    pub msg_id: Option<Cow<'a, str>>,
    /// The ID that correlates a reply with its request.
    pub correlation_id: Option<Cow<'a, str>>,
    /// The remaining number of router hops. MXENV/1 only.
    pub ttl: Option<u64>,
    /// The send time in Unix milliseconds.
    pub timestamp: Option<u64>,
    /// The lifetime after `timestamp`, in milliseconds. Legacy only.
    pub ttl_ms: Option<u64>,
    /// The trace ID, `traceId`.
    pub trace_id: Option<Cow<'a, str>>,
    /// The principal on whose behalf the message is sent.
    pub principal: Option<RawJson<'a>>,
    /// The proof of the sender's identity.
    pub auth: Option<RawJson<'a>>,
    /// The body.
    pub body: Option<RawJson<'a>>,
    /// The error of a failed request.
    pub error: Option<ErrorBody<'a>>,
    /// Unknown fields. A received `_mx` field is always removed, because only the local gateway may
    /// set it.
    pub unknown: UnknownFields<'a>,
}

const TO: [&str; 3] = ["to", "to.realm", "to.path"];
const FROM: [&str; 3] = ["from", "from.realm", "from.path"];
const REPLY_TO: [&str; 3] = ["replyTo", "replyTo.realm", "replyTo.path"];

impl<'a> Envelope<'a> {
    /// Creates an envelope with all optional fields unset.
    #[must_use]
    pub fn new(kind: MsgType, from: Party<'a>, to: Address<'a>) -> Self {
        Self {
            kind,
            to,
            from,
            reply_to: None,
            msg_id: None,
            correlation_id: None,
            ttl: None,
            timestamp: None,
            ttl_ms: None,
            trace_id: None,
            principal: None,
            auth: None,
            body: None,
            error: None,
            unknown: UnknownFields::default(),
        }
    }

    /// Encodes as MXENV/1.
    ///
    /// # Errors
    /// Returns [`EncodeError`] if `msgId` or `replyTo.path` is missing, or if `ttlMs` is set.
    pub fn encode(&self) -> Result<Vec<u8>, EncodeError> {
        let profile = Profile::MxEnv1;
        let unsupported = |field| Err(EncodeError::Unsupported { field, profile });
        let missing = |field| EncodeError::Missing { field, profile };
        if self.msg_id.is_none() {
            return Err(missing("msgId"));
        }
        if self.reply_to.as_ref().is_some_and(|p| p.path.is_none()) {
            return Err(missing("replyTo.path"));
        }
        if self.ttl_ms.is_some() {
            return unsupported("ttlMs");
        }
        let is_mxenv_field =
            |(key, _): (&str, _)| Field::from_key(key).is_some_and(Field::is_mxenv);
        if self.unknown.iter().any(is_mxenv_field) {
            return unsupported("unknown field");
        }
        Ok(self.write())
    }

    /// Encodes the MXENV/1 fields without validation.
    pub(super) fn write(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.size_hint());
        ObjectWriter::write(&mut out, |out| {
            out.string("msgType", self.kind.as_str());
            out.object("to", |out| self.to.write(out));
            out.object("from", |out| self.from.write(out));
            if let Some(party) = &self.reply_to {
                out.object("replyTo", |out| party.write(out));
            }
            out.opt_string("msgId", self.msg_id.as_deref());
            out.opt_string("correlationId", self.correlation_id.as_deref());
            out.opt_number("ttl", self.ttl);
            out.opt_number("timestamp", self.timestamp);
            out.opt_string("traceId", self.trace_id.as_deref());
            out.opt_raw("principal", self.principal.as_ref());
            out.opt_raw("auth", self.auth.as_ref());
            out.opt_raw("body", self.body.as_ref());
            if let Some(error) = &self.error {
                out.object("error", |out| error.write(out));
            }
            self.unknown.write(out);
        });
        out
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> Envelope<'static> {
        let owned = |text: Option<Cow<'a, str>>| text.map(|t| Cow::Owned(t.into_owned()));
        Envelope {
            kind: self.kind,
            to: self.to.into_owned(),
            from: self.from.into_owned(),
            reply_to: self.reply_to.map(Party::into_owned),
            msg_id: owned(self.msg_id),
            correlation_id: owned(self.correlation_id),
            ttl: self.ttl,
            timestamp: self.timestamp,
            ttl_ms: self.ttl_ms,
            trace_id: owned(self.trace_id),
            principal: self.principal.map(RawJson::into_owned),
            auth: self.auth.map(RawJson::into_owned),
            body: self.body.map(RawJson::into_owned),
            error: self.error.map(ErrorBody::into_owned),
            unknown: self.unknown.into_owned(),
        }
    }

    pub(super) fn read(mut root: RootFields<'a>) -> Result<Self, DecodeError> {
        let kind = root.entry(Field::MsgType);
        let text = kind.required(kind.string()?, root.offset)?;
        let kind = MsgType::from_text(&text).ok_or_else(|| kind.error(DecodeErrorKind::MsgType))?;
        let [to, from] = [Field::To, Field::From].map(|field| root.entry(field));
        let msg_id = root.entry(Field::MsgId);
        Ok(Self {
            kind,
            to: to.required(Address::read(TO, to)?, root.offset)?,
            from: from.required(Party::read(FROM, from)?, root.offset)?,
            reply_to: Address::read(REPLY_TO, root.entry(Field::ReplyTo))?.map(Party::from),
            msg_id: Some(msg_id.required(msg_id.id()?, root.offset)?),
            correlation_id: root.entry(Field::CorrelationId).id()?,
            ttl: root.entry(Field::Ttl).number()?,
            timestamp: root.entry(Field::Timestamp).number()?,
            ttl_ms: None,
            trace_id: root.entry(Field::TraceId).string()?,
            principal: root.principal()?,
            auth: root.entry(Field::Auth).raw(),
            body: root.body(&[Field::Body])?,
            error: ErrorBody::read(root.entry(Field::Error))?,
            unknown: root.unknown(),
        })
    }

    /// Estimates the encoded size.
    fn size_hint(&self) -> usize {
        let raw = |value: &Option<RawJson<'_>>| value.as_ref().map_or(0, |v| v.as_str().len());
        512 + raw(&self.body) + raw(&self.principal) + raw(&self.auth)
    }
}

/// The destination of an envelope: a realm and a path.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Address<'a> {
    /// The realm.
    pub realm: MxRealm<'a>,
    /// The path within the realm.
    pub path: MxPath<'a>,
    /// Unknown fields of this object.
    pub unknown: UnknownFields<'a>,
}

/// A sender or reply destination: a realm and an optional path.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Party<'a> {
    /// The realm. A sender's realm is only a claim.
    pub realm: MxRealm<'a>,
    /// The path within the realm.
    pub path: Option<MxPath<'a>>,
    /// Unknown fields of this object.
    pub unknown: UnknownFields<'a>,
}

/// The field names used in errors for an object, its realm and its path.
type FieldNames = [&'static str; 3];

impl<'a> Address<'a> {
    /// Creates an address.
    #[must_use]
    pub fn new(realm: impl Into<MxRealm<'a>>, path: MxPath<'a>) -> Self {
        Self { realm: realm.into(), path, unknown: UnknownFields::default() }
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> Address<'static> {
        Address {
            realm: self.realm.into_owned(),
            path: self.path.into_owned(),
            unknown: self.unknown.into_owned(),
        }
    }

    pub(super) fn read(names: FieldNames, entry: Entry<'a>) -> Result<Option<Self>, DecodeError> {
        let Some((party, offset)) = Party::read_with_offset(names, entry)? else {
            return Ok(None);
        };
        let path = Entry::new(names[2], None).required(party.path, offset)?;
        Ok(Some(Self { realm: party.realm, path, unknown: party.unknown }))
    }

    pub(super) fn write(&self, out: &mut ObjectWriter<'_>) {
        write_party(out, &self.realm, Some(&self.path), &self.unknown);
    }
}

impl<'a> Party<'a> {
    /// Creates a party.
    #[must_use]
    pub fn new(realm: impl Into<MxRealm<'a>>, path: Option<MxPath<'a>>) -> Self {
        Self { realm: realm.into(), path, unknown: UnknownFields::default() }
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> Party<'static> {
        Party {
            realm: self.realm.into_owned(),
            path: self.path.map(MxPath::into_owned),
            unknown: self.unknown.into_owned(),
        }
    }

    pub(super) fn read(names: FieldNames, entry: Entry<'a>) -> Result<Option<Self>, DecodeError> {
        Ok(Self::read_with_offset(names, entry)?.map(|(party, _)| party))
    }

    pub(super) fn write(&self, out: &mut ObjectWriter<'_>) {
        write_party(out, &self.realm, self.path.as_ref(), &self.unknown);
    }

    fn read_with_offset(
        names: FieldNames,
        entry: Entry<'a>,
    ) -> Result<Option<(Self, usize)>, DecodeError> {
        let [object, realm_name, path_name] = names;
        let Some((mut scanner, offset)) = entry.object()? else {
            return Ok(None);
        };
        let ([realm, path], unknown) = read_object(object, &mut scanner, ["realm", "path"])?;
        let realm = Entry::new(realm_name, realm);
        let party = Self {
            realm: realm.required(realm.realm()?, offset)?,
            path: Entry::new(path_name, path).path()?,
            unknown,
        };
        Ok(Some((party, offset)))
    }
}

impl<'a> From<Address<'a>> for Party<'a> {
    fn from(address: Address<'a>) -> Self {
        Self { realm: address.realm, path: Some(address.path), unknown: address.unknown }
    }
}

fn write_party(
    out: &mut ObjectWriter<'_>,
    realm: &MxRealm<'_>,
    path: Option<&MxPath<'_>>,
    unknown: &UnknownFields<'_>,
) {
    out.string("realm", realm.as_str());
    if let Some(path) = path {
        out.string("path", path.as_str());
    }
    unknown.write(out);
}

/// The `msgType` of an envelope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MsgType {
    /// A command, which gets a reply.
    Cmd,
    /// An event, which gets no reply.
    Evt,
    /// A successful reply.
    Result,
    /// A subscription request, routed like a command.
    Sub,
    /// An unsubscription request, routed like a command.
    Unsub,
    /// An error reply.
    Nack,
}

impl MsgType {
    const ALL: [Self; 6] = [Self::Cmd, Self::Evt, Self::Result, Self::Sub, Self::Unsub, Self::Nack];

    /// Returns the wire form.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Cmd => "Cmd",
            Self::Evt => "Evt",
            Self::Result => "Result",
            Self::Sub => "Sub",
            Self::Unsub => "Unsub",
            Self::Nack => "Nack",
        }
    }

    /// Returns `true` for requests. Replies never get a reply, which rules out `Nack` loops.
    #[must_use]
    pub const fn expects_reply(self) -> bool {
        matches!(self, Self::Cmd | Self::Sub | Self::Unsub)
    }

    /// Returns `true` for replies.
    #[must_use]
    pub const fn is_reply(self) -> bool {
        matches!(self, Self::Result | Self::Nack)
    }

    pub(super) fn from_text(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text)
    }
}

impl_display!(MsgType);

/// A remote error: `error {code, message, details?}`.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ErrorBody<'a> {
    /// A machine-readable code, such as `MX.EDGE.TIMEOUT`.
    pub code: Cow<'a, str>,
    /// A human-readable message. Empty if absent.
    pub message: Cow<'a, str>,
    /// Additional details.
    pub details: Option<RawJson<'a>>,
    /// Unknown fields of this object.
    pub unknown: UnknownFields<'a>,
}

const ERROR_FIELDS: [&str; 3] = ["code", "message", "details"];

impl<'a> ErrorBody<'a> {
    /// Creates an error with a custom code.
    #[must_use]
    pub fn new(code: impl Into<Cow<'a, str>>, message: impl Into<Cow<'a, str>>) -> Self {
        Self {
            code: code.into(),
            message: message.into(),
            details: None,
            unknown: UnknownFields::default(),
        }
    }

    /// Creates an error with a gateway code.
    #[must_use]
    pub fn from_edge_code(code: EdgeCode, message: impl Into<Cow<'a, str>>) -> Self {
        Self::new(code.as_str(), message)
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> ErrorBody<'static> {
        ErrorBody {
            code: Cow::Owned(self.code.into_owned()),
            message: Cow::Owned(self.message.into_owned()),
            details: self.details.map(RawJson::into_owned),
            unknown: self.unknown.into_owned(),
        }
    }

    pub(super) fn read(entry: Entry<'a>) -> Result<Option<Self>, DecodeError> {
        let Some((mut scanner, offset)) = entry.object()? else {
            return Ok(None);
        };
        let ([code, message, details], unknown) = read_object("error", &mut scanner, ERROR_FIELDS)?;
        let code = Entry::new("error.code", code);
        Ok(Some(Self {
            code: code.required(code.string()?, offset)?,
            message: Entry::new("error.message", message).string()?.unwrap_or_default(),
            details: Entry::new("error.details", details).raw(),
            unknown,
        }))
    }

    /// Reads a local component's error, requiring only a string `code`.
    pub(super) fn read_lenient(value: Value<'a>) -> Result<Option<Self>, DecodeError> {
        let Some((mut scanner, _)) = Entry::new("error", Some(value)).object().unwrap_or(None)
        else {
            return Ok(None);
        };
        let ([code, message, details], unknown) = read_object("error", &mut scanner, ERROR_FIELDS)?;
        let text = |value: Option<Value<'a>>| value.and_then(Value::as_string);
        Ok(text(code).map(|code| Self {
            code,
            message: text(message).unwrap_or_default(),
            details: Entry::new("error.details", details).raw(),
            unknown,
        }))
    }

    pub(super) fn write(&self, out: &mut ObjectWriter<'_>) {
        out.string("code", &self.code);
        out.string("message", &self.message);
        if let Some(details) = &self.details {
            out.raw("details", details);
        }
        self.unknown.write(out);
    }
}

/// The error codes that a gateway itself returns (protocol §8).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum EdgeCode {
    /// A rate limit was exceeded.
    RateLimited,
    /// The policy denied the request.
    PolicyDenied,
    /// No component replied in time.
    Timeout,
    /// The component failed without an error code.
    HandlerError,
    /// The request is invalid.
    BadRequest,
    /// The request is a duplicate and was not handled. Its first copy may have been handled.
    OutcomeUnknown,
}

impl EdgeCode {
    /// All variants.
    pub const ALL: &[Self] = &[
        Self::RateLimited,
        Self::PolicyDenied,
        Self::Timeout,
        Self::HandlerError,
        Self::BadRequest,
        Self::OutcomeUnknown,
    ];

    /// Returns the wire form.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::RateLimited => "MX.EDGE.RATE_LIMITED",
            Self::PolicyDenied => "MX.EDGE.POLICY_DENIED",
            Self::Timeout => "MX.EDGE.TIMEOUT",
            Self::HandlerError => "MX.EDGE.HANDLER_ERROR",
            Self::BadRequest => "MX.EDGE.BAD_REQUEST",
            Self::OutcomeUnknown => "MX.EDGE.OUTCOME_UNKNOWN",
        }
    }
}

impl_display!(EdgeCode);

/// An envelope encoding (protocol §8). [`decode`](super::decode) detects the profile from the
/// fields that are present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[doc(alias = "WireProfile")]
pub enum Profile {
    /// The legacy profile: the flat requests, replies and events that predate MXENV/1.
    Matrix3,
    /// MXENV/1.
    MxEnv1,
}

impl Profile {
    /// All variants.
    pub const ALL: &[Self] = &[Self::Matrix3, Self::MxEnv1];

    /// Returns `matrix3` or `mxenv1`, as used in `_mx.incomingProfile`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Matrix3 => "matrix3",
            Self::MxEnv1 => "mxenv1",
        }
    }

    /// Parses a profile name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|p| p.name() == name)
    }

    /// Encodes `envelope` in this profile.
    ///
    /// # Errors
    /// Returns [`EncodeError`] for a missing or unsupported field. No field is dropped silently.
    pub fn encode(self, envelope: &Envelope<'_>) -> Result<Vec<u8>, EncodeError> {
        match (self, envelope.kind) {
            (Self::MxEnv1, _) => envelope.encode(),
            (Self::Matrix3, MsgType::Result | MsgType::Nack) => {
                Ok(ReplyEnvelopeLegacy::from_envelope(envelope)?.encode())
            }
            (Self::Matrix3, _) => Ok(CrossRealmEnvelopeLegacy::from_envelope(envelope)?.encode()),
        }
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// An MXENV/1 envelope that a router forwards. It is fully validated, and every byte except `ttl`
/// is preserved (protocol §8).
///
/// ```
/// use mesh_core::mx::{DEFAULT_MAX_BYTES, ForwardedEnvelope};
///
/// let bytes = br#"{"msgType":"Evt", "to":{"realm":"a.b","path":"x.emits.y"}, "ttl": 3,
///   "from":{"realm":"c"}, "msgId":"m-1", "body":1e400, "extra":"field"}"#;
/// let received = ForwardedEnvelope::decode(bytes, DEFAULT_MAX_BYTES)?;
/// assert_eq!((received.envelope().to.realm.as_str(), received.ttl()), ("a.b", Some(3)));
/// let forwarded = String::from_utf8(received.with_ttl(2))?;
/// assert_eq!(forwarded, std::str::from_utf8(bytes)?.replace("3,", "2,"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct ForwardedEnvelope<'a> {
    bytes: &'a [u8],
    envelope: Envelope<'a>,
    slot: TtlSlot,
}

/// The byte range of the `ttl` value, and the text to insert around it if the field is new.
#[derive(Debug, Clone, Copy, PartialEq)]
struct TtlSlot {
    from: usize,
    to: usize,
    affixes: [&'static str; 2],
}

impl<'a> ForwardedEnvelope<'a> {
    /// Decodes an MXENV/1 envelope of at most `max_bytes`.
    ///
    /// # Errors
    /// Returns the errors of [`decode`](super::decode), and [`DecodeErrorKind::UnknownProfile`] for
    /// a legacy envelope.
    pub fn decode(bytes: &'a [u8], max_bytes: usize) -> Result<Self, DecodeError> {
        let root = RootFields::read(bytes, max_bytes)?;
        if !root.is_mxenv() {
            return Err(DecodeError::new(ROOT_FIELD, root.offset, DecodeErrorKind::UnknownProfile));
        }
        let slot = match root.get(Field::Ttl) {
            Some(ttl) => {
                TtlSlot { from: ttl.offset, to: ttl.offset + ttl.text.len(), affixes: ["", ""] }
            }
            // Insert `ttl` as the first field. A comma can follow it, since the object also has a
            // `msgType`.
            None => {
                TtlSlot { from: root.offset + 1, to: root.offset + 1, affixes: ["\"ttl\":", ","] }
            }
        };
        Ok(Self { bytes, envelope: Envelope::read(root)?, slot })
    }

    /// Returns the decoded envelope.
    #[must_use]
    pub fn envelope(&self) -> &Envelope<'a> {
        &self.envelope
    }

    /// Returns the remaining number of hops, if set.
    #[must_use]
    pub fn ttl(&self) -> Option<u64> {
        self.envelope.ttl
    }

    /// Returns the original bytes with `ttl` replaced or inserted.
    #[must_use]
    pub fn with_ttl(&self, ttl: u64) -> Vec<u8> {
        let TtlSlot { from, to, affixes: [before, after] } = self.slot;
        let ttl = ttl.to_string();
        let mut bytes =
            Vec::with_capacity(self.bytes.len() + before.len() + ttl.len() + after.len());
        bytes.extend_from_slice(self.bytes.get(..from).unwrap_or_default());
        for part in [before, &ttl, after] {
            bytes.extend_from_slice(part.as_bytes());
        }
        bytes.extend_from_slice(self.bytes.get(to..).unwrap_or_default());
        bytes
    }
}
