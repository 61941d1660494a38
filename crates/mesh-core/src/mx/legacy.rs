//! The `matrix3` profile and its conversion to and from [`Envelope`].

use std::borrow::Cow;

use super::parse::{Field, RootFields};
use super::{
    Address, DecodeError, Decoded, EncodeError, Envelope, ErrorBody, MsgType, MxPath, MxRealm,
    Party, Plane, Profile,
};
use crate::json::{ObjectWriter, RawJson, UnknownFields};
use crate::name::RealmName;

/// A legacy request, or a legacy event: a request on an `emits` path without reply fields.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
#[doc(alias = "EventEnvelopeLegacy")]
pub struct CrossRealmEnvelopeLegacy<'a> {
    /// `fromRealm`, the claimed source realm.
    pub from_realm: MxRealm<'a>,
    /// `toPath`, the destination path.
    pub to_path: MxPath<'a>,
    /// `correlationId`, which correlates the reply with this request.
    pub correlation_id: Cow<'a, str>,
    /// `toRealm`. Default: the realm of the mailbox.
    pub to_realm: Option<MxRealm<'a>>,
    /// `fromPath`, the sender's path.
    pub from_path: Option<MxPath<'a>>,
    /// `replyToRealm`. Default: the sender's realm.
    pub reply_to_realm: Option<MxRealm<'a>>,
    /// `replyToPath`, the destination path of the reply.
    pub reply_to_path: Option<MxPath<'a>>,
    /// The send time in Unix milliseconds.
    pub timestamp: Option<u64>,
    /// `ttlMs`, the lifetime after `timestamp` in milliseconds.
    pub ttl_ms: Option<u64>,
    /// `msgId`, the message ID.
    pub msg_id: Option<Cow<'a, str>>,
    /// The principal on whose behalf the message is sent.
    pub principal: Option<RawJson<'a>>,
    /// The body, also decoded from `params` or `payload`.
    pub body: Option<RawJson<'a>>,
    /// Unknown fields. A received `_mx` field is always removed, because only the local gateway may
    /// set it.
    pub unknown: UnknownFields<'a>,
}

impl<'a> CrossRealmEnvelopeLegacy<'a> {
    /// Creates a request with only the required fields.
    #[must_use]
    pub fn new(
        from_realm: impl Into<MxRealm<'a>>,
        to_path: MxPath<'a>,
        correlation_id: impl Into<Cow<'a, str>>,
    ) -> Self {
        Self {
            from_realm: from_realm.into(),
            to_path,
            correlation_id: correlation_id.into(),
            to_realm: None,
            from_path: None,
            reply_to_realm: None,
            reply_to_path: None,
            timestamp: None,
            ttl_ms: None,
            msg_id: None,
            principal: None,
            body: None,
            unknown: UnknownFields::default(),
        }
    }

    /// Returns `true` for an `emits` path without reply fields.
    #[must_use]
    pub(crate) fn is_event(&self) -> bool {
        self.to_path.plane() == Plane::Emits
            && self.reply_to_realm.is_none()
            && self.reply_to_path.is_none()
    }

    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let body = self.body.as_ref().map_or(0, |body| body.as_str().len());
        let mut out = Vec::with_capacity(512 + body);
        ObjectWriter::write(&mut out, |out| {
            out.string("fromRealm", self.from_realm.as_str());
            out.opt_string("toRealm", self.to_realm.as_ref().map(AsRef::as_ref));
            out.opt_string("fromPath", self.from_path.as_ref().map(AsRef::as_ref));
            out.string("toPath", self.to_path.as_str());
            out.opt_string("replyToRealm", self.reply_to_realm.as_ref().map(AsRef::as_ref));
            out.opt_string("replyToPath", self.reply_to_path.as_ref().map(AsRef::as_ref));
            out.string("correlationId", &self.correlation_id);
            out.opt_number("timestamp", self.timestamp);
            out.opt_number("ttlMs", self.ttl_ms);
            out.opt_string("msgId", self.msg_id.as_deref());
            out.opt_raw("principal", self.principal.as_ref());
            out.opt_raw("body", self.body.as_ref());
            self.unknown.write(out);
        });
        out
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> CrossRealmEnvelopeLegacy<'static> {
        let owned = |text: Cow<'a, str>| Cow::Owned(text.into_owned());
        CrossRealmEnvelopeLegacy {
            from_realm: self.from_realm.into_owned(),
            to_path: self.to_path.into_owned(),
            correlation_id: owned(self.correlation_id),
            to_realm: self.to_realm.map(MxRealm::into_owned),
            from_path: self.from_path.map(MxPath::into_owned),
            reply_to_realm: self.reply_to_realm.map(MxRealm::into_owned),
            reply_to_path: self.reply_to_path.map(MxPath::into_owned),
            timestamp: self.timestamp,
            ttl_ms: self.ttl_ms,
            msg_id: self.msg_id.map(owned),
            principal: self.principal.map(RawJson::into_owned),
            body: self.body.map(RawJson::into_owned),
            unknown: self.unknown.into_owned(),
        }
    }

    pub(super) fn read(mut root: RootFields<'a>) -> Result<Self, DecodeError> {
        let fields = [Field::FromRealm, Field::ToPath, Field::CorrelationId];
        let [from_realm, to_path, correlation_id] = fields.map(|field| root.entry(field));
        Ok(Self {
            from_realm: from_realm.required(from_realm.realm()?, root.offset)?,
            to_path: to_path.required(to_path.path()?, root.offset)?,
            correlation_id: correlation_id.required(correlation_id.id()?, root.offset)?,
            to_realm: root.entry(Field::ToRealm).realm()?,
            from_path: root.entry(Field::FromPath).path()?,
            reply_to_realm: root.entry(Field::ReplyToRealm).realm()?,
            reply_to_path: root.entry(Field::ReplyToPath).path()?,
            timestamp: root.entry(Field::Timestamp).number()?,
            ttl_ms: root.entry(Field::TtlMs).number()?,
            msg_id: root.entry(Field::MsgId).id()?,
            principal: root.principal()?,
            body: root.body(&[Field::Body, Field::Params, Field::Payload])?,
            unknown: root.unknown(),
        })
    }
}

/// A legacy reply.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ReplyEnvelopeLegacy<'a> {
    /// `correlationId` of the request.
    pub correlation_id: Cow<'a, str>,
    /// Whether the request succeeded.
    pub ok: bool,
    /// `fromRealm`, the claimed source realm.
    pub from_realm: Option<MxRealm<'a>>,
    /// The body, also decoded from `result`.
    pub body: Option<RawJson<'a>>,
    /// The error of a failed request.
    pub error: Option<ErrorBody<'a>>,
    /// The send time in Unix milliseconds.
    pub timestamp: Option<u64>,
    /// Unknown fields. A received `_mx` field is always removed, because only the local gateway may
    /// set it.
    pub unknown: UnknownFields<'a>,
}

impl<'a> ReplyEnvelopeLegacy<'a> {
    /// Creates a reply with only the required fields.
    #[must_use]
    pub fn new(correlation_id: impl Into<Cow<'a, str>>, ok: bool) -> Self {
        Self {
            correlation_id: correlation_id.into(),
            ok,
            from_realm: None,
            body: None,
            error: None,
            timestamp: None,
            unknown: UnknownFields::default(),
        }
    }

    /// Encodes the reply.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let body = self.body.as_ref().map_or(0, |body| body.as_str().len());
        let mut out = Vec::with_capacity(256 + body);
        ObjectWriter::write(&mut out, |out| {
            out.string("correlationId", &self.correlation_id);
            out.bool("ok", self.ok);
            out.opt_string("fromRealm", self.from_realm.as_ref().map(AsRef::as_ref));
            out.opt_raw("body", self.body.as_ref());
            if let Some(error) = &self.error {
                out.object("error", |out| error.write(out));
            }
            out.opt_number("timestamp", self.timestamp);
            self.unknown.write(out);
        });
        out
    }

    /// Converts to an owned value.
    #[must_use]
    pub fn into_owned(self) -> ReplyEnvelopeLegacy<'static> {
        ReplyEnvelopeLegacy {
            correlation_id: Cow::Owned(self.correlation_id.into_owned()),
            ok: self.ok,
            from_realm: self.from_realm.map(MxRealm::into_owned),
            body: self.body.map(RawJson::into_owned),
            error: self.error.map(ErrorBody::into_owned),
            timestamp: self.timestamp,
            unknown: self.unknown.into_owned(),
        }
    }

    pub(super) fn read(mut root: RootFields<'a>) -> Result<Self, DecodeError> {
        let [ok, correlation_id] = [Field::Ok, Field::CorrelationId].map(|field| root.entry(field));
        Ok(Self {
            correlation_id: correlation_id.required(correlation_id.id()?, root.offset)?,
            ok: ok.required(ok.bool()?, root.offset)?,
            from_realm: root.entry(Field::FromRealm).realm()?,
            body: root.body(&[Field::Body, Field::Result])?,
            error: ErrorBody::read(root.entry(Field::Error))?,
            timestamp: root.entry(Field::Timestamp).number()?,
            unknown: root.unknown(),
        })
    }
}

const LEGACY: Profile = Profile::Matrix3;

impl<'a> Decoded<'a> {
    /// Converts a message received by the realm `mailbox` to an envelope. Returns `None` for a
    /// legacy reply, which has no destination.
    #[must_use]
    pub fn into_envelope(self, mailbox: &RealmName) -> Option<Envelope<'a>> {
        match self {
            Self::MxEnv(envelope) => Some(envelope),
            Self::LegacyRequest(request) | Self::LegacyEvent(request) => {
                Some(request.into_envelope(mailbox))
            }
            Self::LegacyReply(_) => None,
        }
    }
}

impl<'a> CrossRealmEnvelopeLegacy<'a> {
    /// Converts to a `Cmd` or `Evt` envelope. `toRealm` defaults to `mailbox`.
    #[must_use]
    pub fn into_envelope(self, mailbox: &RealmName) -> Envelope<'a> {
        let kind = if self.is_event() { MsgType::Evt } else { MsgType::Cmd };
        let reply_to = match (self.reply_to_realm, self.reply_to_path) {
            (None, None) => None,
            (realm, path) => {
                let realm = realm.unwrap_or_else(|| self.from_realm.clone());
                Some(Party::new(realm, path))
            }
        };
        let to_realm = self.to_realm.unwrap_or_else(|| MxRealm::from(mailbox).into_owned());
        let from = Party::new(self.from_realm, self.from_path);
        Envelope {
            reply_to,
            msg_id: self.msg_id,
            correlation_id: Some(self.correlation_id),
            timestamp: self.timestamp,
            ttl_ms: self.ttl_ms,
            principal: self.principal,
            body: self.body,
            unknown: self.unknown,
            ..Envelope::new(kind, from, Address::new(to_realm, self.to_path))
        }
    }

    /// Converts a `Cmd` or `Evt` envelope.
    ///
    /// # Errors
    /// Returns [`EncodeError`] if the message type is unsupported or would be decoded as another
    /// type (such as an `Evt` on an `accepts` path), if `correlationId` is missing, or if `ttl`,
    /// `auth`, `traceId` or `error` is set.
    pub(super) fn from_envelope(envelope: &Envelope<'a>) -> Result<Self, EncodeError> {
        let source = envelope.clone();
        reject_if_set("ttl", source.ttl.is_some())?;
        reject_if_set("auth", source.auth.is_some())?;
        reject_if_set("traceId", source.trace_id.is_some())?;
        reject_if_set("error", source.error.is_some())?;
        let (reply_to_realm, reply_to_path, reply_unknown) = match source.reply_to {
            Some(Party { realm, path, unknown }) => (Some(realm), path, unknown),
            None => (None, None, UnknownFields::default()),
        };
        for inner in [&source.to.unknown, &source.from.unknown, &reply_unknown] {
            reject_if_set(UNKNOWN, !inner.is_empty())?;
        }
        check_unknown_fields(&source.unknown)?;
        let request = Self {
            from_realm: source.from.realm,
            to_path: source.to.path,
            correlation_id: source
                .correlation_id
                .ok_or(EncodeError::Missing { field: "correlationId", profile: LEGACY })?,
            to_realm: Some(source.to.realm),
            from_path: source.from.path,
            reply_to_realm,
            reply_to_path,
            timestamp: source.timestamp,
            ttl_ms: source.ttl_ms,
            msg_id: source.msg_id,
            principal: source.principal,
            body: source.body,
            unknown: source.unknown,
        };
        match (source.kind, request.is_event()) {
            (MsgType::Cmd, false) | (MsgType::Evt, true) => Ok(request),
            _ => Err(EncodeError::UnsupportedType { profile: LEGACY }),
        }
    }
}

impl<'a> ReplyEnvelopeLegacy<'a> {
    /// Converts a `Result` or `Nack` envelope. `to`, `from.path` and `msgId` are dropped, since
    /// legacy replies are routed by mailbox and `correlationId`.
    ///
    /// # Errors
    /// Returns [`EncodeError`] for another type, if `correlationId` is missing, or if `replyTo`,
    /// `ttl`, `ttlMs`, `auth`, `traceId` or `principal` is set.
    pub(super) fn from_envelope(envelope: &Envelope<'a>) -> Result<Self, EncodeError> {
        if !envelope.kind.is_reply() {
            return Err(EncodeError::UnsupportedType { profile: LEGACY });
        }
        let source = envelope.clone();
        reject_if_set("replyTo", source.reply_to.is_some())?;
        reject_if_set("ttl", source.ttl.is_some())?;
        reject_if_set("ttlMs", source.ttl_ms.is_some())?;
        reject_if_set("auth", source.auth.is_some())?;
        reject_if_set("traceId", source.trace_id.is_some())?;
        reject_if_set("principal", source.principal.is_some())?;
        for inner in [&source.to.unknown, &source.from.unknown] {
            reject_if_set(UNKNOWN, !inner.is_empty())?;
        }
        check_unknown_fields(&source.unknown)?;
        Ok(Self {
            correlation_id: source
                .correlation_id
                .ok_or(EncodeError::Missing { field: "correlationId", profile: LEGACY })?,
            ok: source.kind == MsgType::Result && source.error.is_none(),
            from_realm: Some(source.from.realm),
            body: source.body,
            error: source.error,
            timestamp: source.timestamp,
            unknown: source.unknown,
        })
    }
}

const UNKNOWN: &str = "unknown field";

fn reject_if_set(field: &'static str, set: bool) -> Result<(), EncodeError> {
    if set {
        return Err(EncodeError::Unsupported { field, profile: LEGACY });
    }
    Ok(())
}

/// Rejects an unknown field whose name any profile defines, since a receiver would interpret it and
/// read the message differently.
fn check_unknown_fields(unknown: &UnknownFields<'_>) -> Result<(), EncodeError> {
    let known = unknown.iter().any(|(key, _)| Field::from_key(key).is_some());
    reject_if_set(UNKNOWN, known)
}
