//! Requests from a gateway to a local component, and the component's replies (protocol §8).

use std::borrow::Cow;

use super::parse::Entry;
use super::{
    DecodeError, DecodeErrorKind, EdgeCode, Envelope, ErrorBody, MxRealm, Profile, principal_key,
};
use crate::json::{
    Fields, JsonError, JsonErrorKind, JsonKind, ObjectWriter, RawJson, Scanner, Value,
};
use crate::subject::Subject;

/// A request to a component, published to `mx/1/<local>/<toPath>`.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
#[doc(alias = "InternalRequestWire")]
pub struct InternalRequest<'a> {
    /// The ID that correlates a reply with its request.
    pub correlation_id: Cow<'a, str>,
    /// The subject for the reply.
    pub reply_to: Subject,
    /// The envelope's body, or `null` if it had none.
    pub params: RawJson<'a>,
    /// Metadata added by the gateway.
    pub mx: Option<LocalMeta<'a>>,
    /// The complete inbound envelope, for adapters and debugging.
    pub envelope: Option<RawJson<'a>>,
}

/// The `_mx` metadata of a request. Only a local gateway sets it, and it is removed from remote
/// input.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct LocalMeta<'a> {
    /// The source realm.
    pub from_realm: MxRealm<'a>,
    /// The profile of the inbound envelope.
    pub incoming_profile: Profile,
    /// The envelope's `msgId`.
    pub msg_id: Option<Cow<'a, str>>,
    /// The [`principal_key`] of the envelope.
    pub principal_key: Option<Cow<'a, str>>,
    /// The envelope's `traceId`.
    pub trace_id: Option<Cow<'a, str>>,
    /// Whether the gateway authenticated the realm and found that the realm may assert the
    /// principal. Otherwise both are only claims.
    pub authenticated: bool,
}

impl<'a> InternalRequest<'a> {
    /// Creates a local request without gateway metadata.
    #[must_use]
    pub fn new(
        correlation_id: impl Into<Cow<'a, str>>,
        reply_to: Subject,
        params: RawJson<'a>,
    ) -> Self {
        let correlation_id = correlation_id.into();
        Self { correlation_id, reply_to, params, mx: None, envelope: None }
    }

    /// Creates the request for an envelope received in `profile`.
    #[must_use]
    pub fn from_envelope(
        envelope: &'a Envelope<'_>,
        profile: Profile,
        correlation_id: impl Into<Cow<'a, str>>,
        reply_to: Subject,
    ) -> Self {
        Self {
            correlation_id: correlation_id.into(),
            reply_to,
            params: envelope.body.as_ref().map_or(RawJson::NULL, RawJson::borrowed),
            mx: Some(LocalMeta::from_envelope(envelope, profile)),
            envelope: None,
        }
    }

    /// Encodes the request. Any `_mx` field is removed from [`envelope`](Self::envelope). The
    /// envelope is omitted if it is nested too deeply.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(512 + self.params.as_str().len());
        ObjectWriter::write(&mut out, |out| {
            out.string("correlationId", &self.correlation_id);
            out.string("replyTo", self.reply_to.as_str());
            out.raw("params", &self.params);
            if let Some(mx) = &self.mx {
                out.object("_mx", |out| mx.write(out));
            }
            if let Some(envelope) = self.envelope.as_ref().filter(|e| e.fits_inside(1)) {
                out.raw("envelope", &without_mx(envelope));
            }
        });
        out
    }

    /// Decodes a request, ignoring unknown fields.
    ///
    /// # Errors
    /// Returns [`DecodeError`] with the field and the byte offset.
    pub fn decode(bytes: &'a [u8], max_bytes: usize) -> Result<Self, DecodeError> {
        let json_error = DecodeError::json("request");
        let mut scanner = Scanner::new(bytes, max_bytes).map_err(&json_error)?;
        let names = ["correlationId", "replyTo", "params", "_mx", "envelope"];
        let fields = Fields::read(&mut scanner, |key| names.iter().position(|n| *n == key));
        let ([id, reply_to, params, mx, envelope], _) = fields.map_err(&json_error)?.into_parts();
        scanner.end().map_err(&json_error)?;
        let id = Entry::new("correlationId", id);
        let reply_to = Entry::new("replyTo", reply_to);
        let subject = reply_to.required(reply_to.string()?, 0)?;
        Ok(Self {
            correlation_id: id.required(id.id()?, 0)?,
            reply_to: Subject::new(subject.as_ref())
                .map_err(|_| reply_to.error(DecodeErrorKind::Subject))?,
            params: params.map_or(RawJson::NULL, Value::raw),
            mx: LocalMeta::read(Entry::new("_mx", mx))?,
            envelope: Entry::new("envelope", envelope).raw(),
        })
    }
}

impl<'a> LocalMeta<'a> {
    /// Extracts the metadata of an envelope received in `profile`.
    #[must_use]
    pub fn from_envelope(envelope: &'a Envelope<'_>, profile: Profile) -> Self {
        Self {
            from_realm: envelope.from.realm.borrowed(),
            incoming_profile: profile,
            msg_id: envelope.msg_id.as_deref().map(Cow::Borrowed),
            principal_key: envelope.principal.as_ref().and_then(principal_key),
            trace_id: envelope.trace_id.as_deref().map(Cow::Borrowed),
            authenticated: false,
        }
    }

    fn write(&self, out: &mut ObjectWriter<'_>) {
        out.string("fromRealm", self.from_realm.as_str());
        out.string("incomingProfile", self.incoming_profile.name());
        out.opt_string("msgId", self.msg_id.as_deref());
        out.opt_string("principalKey", self.principal_key.as_deref());
        out.opt_string("traceId", self.trace_id.as_deref());
        if self.authenticated {
            out.bool("authenticated", true);
        }
    }

    fn read(entry: Entry<'a>) -> Result<Option<Self>, DecodeError> {
        let Some((mut scanner, offset)) = entry.object()? else {
            return Ok(None);
        };
        let names =
            ["fromRealm", "incomingProfile", "msgId", "principalKey", "traceId", "authenticated"];
        let fields = Fields::read(&mut scanner, |key| names.iter().position(|n| *n == key));
        let ([realm, profile, msg_id, key, trace_id, authenticated], _) =
            fields.map_err(DecodeError::json("_mx"))?.into_parts();
        let realm = Entry::new("_mx.fromRealm", realm);
        let profile = Entry::new("_mx.incomingProfile", profile);
        let name = profile.required(profile.string()?, offset)?;
        let unknown = DecodeErrorKind::Type { expected: "a profile name" };
        Ok(Some(Self {
            from_realm: realm.required(realm.realm()?, offset)?,
            incoming_profile: Profile::from_name(&name).ok_or_else(|| profile.error(unknown))?,
            msg_id: Entry::new("_mx.msgId", msg_id).string()?,
            principal_key: Entry::new("_mx.principalKey", key).string()?,
            trace_id: Entry::new("_mx.traceId", trace_id).string()?,
            authenticated: Entry::new("_mx.authenticated", authenticated).bool()? == Some(true),
        }))
    }
}

/// Decodes a component's reply by the first rule that applies:
///
/// 1. not JSON → the raw text, as a string;
/// 2. not an object → the value;
/// 3. a boolean `ok` → if true, `body`, else `result`, else `null`; if false, the failure in
///    `error`;
/// 4. an object `error` with a string `code` → that failure;
/// 5. `result` → its value;
/// 6. `body`, with no other keys than `correlationId`, `result`, `error` and `ok` → its value;
/// 7. anything else → the whole object.
///
/// The reply's `correlationId` is ignored. A reply that is too large or too deep, or that has a
/// lone surrogate or repeats one of these keys, becomes the error `MX.EDGE.HANDLER_ERROR`. A reply
/// with `ok: false` and no usable `error` becomes the same error, with its body as the details.
///
/// # Errors
/// Returns the error to forward to the caller.
#[doc(alias = "InternalReply")]
pub fn decode_reply(bytes: &[u8], max_bytes: usize) -> Result<RawJson<'_>, ErrorBody<'_>> {
    let too_deep = || handler_error("reply: nested too deeply to fit in an envelope");
    match interpret_reply(bytes, max_bytes) {
        // An envelope nests a body one level deep, and error details two levels deep.
        Ok(body) if !body.fits_inside(1) => Err(too_deep()),
        Err(ErrorBody { details: Some(details), .. }) if !details.fits_inside(2) => Err(too_deep()),
        reply => reply,
    }
}

fn interpret_reply(bytes: &[u8], max_bytes: usize) -> Result<RawJson<'_>, ErrorBody<'_>> {
    let value = match RawJson::from_slice(bytes, max_bytes) {
        Ok(value) => value,
        Err(error) => match error.kind {
            JsonErrorKind::TooLarge { .. }
            | JsonErrorKind::TooDeep
            | JsonErrorKind::LoneSurrogate => {
                return Err(invalid_reply(error));
            }
            _ => return Ok(RawJson::string(&String::from_utf8_lossy(bytes))),
        },
    };
    if value.kind() != JsonKind::Object {
        return Ok(value);
    }
    let reply = ReplyFields::read(bytes, max_bytes).map_err(invalid_reply)?;
    let error_body = match reply.error.map(ErrorBody::read_lenient) {
        None => None,
        Some(Ok(error_body)) => error_body,
        Some(Err(error)) => return Err(handler_error(format!("reply: {error}"))),
    };
    match reply.ok.map(|ok| ok.text) {
        Some("true") => {
            let body = reply.body.or(reply.result);
            return Ok(body.map_or(RawJson::NULL, Value::raw));
        }
        Some("false") => return Err(error_body.unwrap_or_else(|| reply.error_without_code())),
        _ => {}
    }
    if let Some(error_body) = error_body {
        return Err(error_body);
    }
    match (reply.result, reply.body) {
        (Some(result), _) => Ok(result.raw()),
        (None, Some(body)) if !reply.has_other_keys => Ok(body.raw()),
        _ => Ok(value),
    }
}

/// The recognised keys of a reply.
#[derive(Debug, Default)]
struct ReplyFields<'a> {
    ok: Option<Value<'a>>,
    body: Option<Value<'a>>,
    result: Option<Value<'a>>,
    error: Option<Value<'a>>,
    correlation_id: Option<Value<'a>>,
    /// Whether there are other keys.
    has_other_keys: bool,
}

impl<'a> ReplyFields<'a> {
    fn read(bytes: &'a [u8], max_bytes: usize) -> Result<Self, JsonError> {
        let mut reply = Self::default();
        Scanner::new(bytes, max_bytes)?.object(|key, offset, value| {
            let slot = match &*key {
                "ok" => &mut reply.ok,
                "body" => &mut reply.body,
                "result" => &mut reply.result,
                "error" => &mut reply.error,
                "correlationId" => &mut reply.correlation_id,
                _ => {
                    reply.has_other_keys = true;
                    return Ok(());
                }
            };
            match slot.replace(value) {
                None => Ok(()),
                Some(_) => Err(JsonError::new(JsonErrorKind::DuplicateKey, offset)),
            }
        })?;
        Ok(reply)
    }

    /// Returns the error for `ok: false` without a code.
    fn error_without_code(&self) -> ErrorBody<'a> {
        let message = self.error.and_then(Value::as_string);
        let mut error_body = handler_error(message.unwrap_or_default());
        error_body.details = self.body.or(self.result).map(Value::raw);
        error_body
    }
}

fn handler_error<'a>(message: impl Into<Cow<'a, str>>) -> ErrorBody<'a> {
    ErrorBody::from_edge_code(EdgeCode::HandlerError, message)
}

fn invalid_reply<'a>(error: JsonError) -> ErrorBody<'a> {
    handler_error(format!("reply: {error}"))
}

/// Removes top-level `_mx` members, however the key is escaped. Other members keep their text.
///
/// Apply this to remote data before publishing it locally. Otherwise an event body could
/// impersonate a request from the gateway.
///
/// ```
/// use mesh_core::{json::RawJson, mx::without_mx};
///
/// let body = RawJson::new(r#"{"a": 1e400, "_mx": {"fromRealm": "forged"}, "b": 2}"#)?;
/// assert_eq!(without_mx(&body).as_str(), r#"{"a": 1e400,"b": 2}"#);
/// # Ok::<(), mesh_core::json::JsonError>(())
/// ```
#[must_use]
pub fn without_mx<'v>(value: &'v RawJson<'_>) -> RawJson<'v> {
    let text = value.as_str();
    let mut members = Vec::new();
    let mut found = false;
    let root = Value { text, offset: 0 };
    let scan: Result<(), JsonError> = Scanner::for_value(root).object(|key, offset, member| {
        if key == "_mx" {
            found = true;
        } else {
            members.push(&text[offset..member.offset + member.text.len()]);
        }
        Ok(())
    });
    match scan {
        // A value that is not an object is returned unchanged.
        Ok(()) if found => RawJson::from_checked(Cow::Owned(format!("{{{}}}", members.join(",")))),
        _ => value.borrowed(),
    }
}
