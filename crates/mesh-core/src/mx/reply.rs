//! Routing and encoding of replies to requests from other realms.

use std::borrow::Cow;

use super::{
    Address, Decoded, EdgeCode, Envelope, ErrorBody, MsgType, MxPath, MxRealm, Party, Profile,
    ReplyEnvelopeLegacy,
};
use crate::json::RawJson;
use crate::name::RealmName;

/// The ID and send time of a reply, supplied by the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplyMetadata {
    /// A fresh `msgId`.
    pub msg_id: String,
    /// The current time in Unix milliseconds.
    pub timestamp: u64,
}

/// The data needed to reply to a request in the profile in which it arrived.
///
/// Send the reply to the mailbox of [`realm`](Self::realm) that is of the same kind as the one on
/// which the request arrived.
#[derive(Debug, Clone, PartialEq)]
pub struct ReplyRoute {
    profile: Profile,
    to: RealmName,
    to_path: Option<MxPath<'static>>,
    from: Address<'static>,
    correlation_id: String,
    trace_id: Option<String>,
}

/// A received reply. Match it to its request by `correlation_id` and `from_realm`.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct RemoteReply<'a> {
    /// The ID of the request.
    pub correlation_id: Cow<'a, str>,
    /// The claimed source realm. A legacy reply may omit it.
    pub from_realm: Option<MxRealm<'a>>,
    /// The body or the remote error.
    pub outcome: Result<RawJson<'a>, ErrorBody<'a>>,
}

impl ReplyMetadata {
    /// Creates the metadata for one reply.
    #[must_use]
    pub fn new(msg_id: impl Into<String>, timestamp: u64) -> Self {
        Self { msg_id: msg_id.into(), timestamp }
    }
}

impl ReplyRoute {
    /// Returns the reply route of `request`. Returns `None` for events, replies, and MXENV/1
    /// requests with neither `replyTo` nor a sender path.
    ///
    /// The reply goes to `replyTo` if set, and otherwise to the sender. This method does not check
    /// that both are in the same realm: [`RelayGuard`](crate::guard::RelayGuard) does. A missing
    /// `correlationId` defaults to the `msgId`.
    #[must_use]
    pub fn for_request(request: &Envelope<'_>, profile: Profile) -> Option<Self> {
        if !request.kind.expects_reply() {
            return None;
        }
        let party = request.reply_to.as_ref().unwrap_or(&request.from);
        let path = party.path.as_ref().or(request.from.path.as_ref());
        if profile == Profile::MxEnv1 && path.is_none() {
            return None;
        }
        let id = request.correlation_id.as_ref().or(request.msg_id.as_ref())?;
        let to = &request.to;
        Some(Self {
            profile,
            to: party.realm.to_name(),
            to_path: path.map(|path| path.clone().into_owned()),
            from: Address::new(to.realm.borrowed(), to.path.borrowed()).into_owned(),
            correlation_id: id.to_string(),
            trace_id: request.trace_id.as_ref().map(ToString::to_string),
        })
    }

    /// Returns the destination realm.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        &self.to
    }

    /// Returns the correlation ID of the reply.
    #[must_use]
    pub fn correlation_id(&self) -> &str {
        &self.correlation_id
    }

    /// Returns the profile of the reply.
    #[must_use]
    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// Encodes a `Result`, or a legacy reply with `ok: true`.
    #[must_use]
    pub fn encode_ok(&self, metadata: &ReplyMetadata, body: &RawJson<'_>) -> Vec<u8> {
        self.write(metadata, Ok(body))
    }

    /// Encodes a `Nack`, or a legacy reply with `ok: false`.
    #[must_use]
    pub fn encode_error(&self, metadata: &ReplyMetadata, error: &ErrorBody<'_>) -> Vec<u8> {
        self.write(metadata, Err(error))
    }

    fn write(
        &self,
        metadata: &ReplyMetadata,
        outcome: Result<&RawJson<'_>, &ErrorBody<'_>>,
    ) -> Vec<u8> {
        let body = outcome.ok().map(RawJson::borrowed);
        let error = outcome.err().cloned();
        // An MXENV/1 route always has a path.
        if let (Profile::MxEnv1, Some(path)) = (self.profile, &self.to_path) {
            let kind = match outcome {
                Ok(_) => MsgType::Result,
                Err(_) => MsgType::Nack,
            };
            let to = Address::new(&self.to, path.borrowed());
            let mut envelope = Envelope::new(kind, Party::from(self.from.clone()), to);
            envelope.msg_id = Some(metadata.msg_id.as_str().into());
            envelope.correlation_id = Some(self.correlation_id.as_str().into());
            envelope.timestamp = Some(metadata.timestamp);
            envelope.trace_id = self.trace_id.as_deref().map(Cow::Borrowed);
            envelope.body = body;
            envelope.error = error;
            return envelope.write();
        }
        let mut reply = ReplyEnvelopeLegacy::new(self.correlation_id.as_str(), outcome.is_ok());
        reply.from_realm = Some(self.from.realm.borrowed());
        reply.timestamp = Some(metadata.timestamp);
        reply.body = body;
        reply.error = error;
        reply.encode()
    }
}

impl<'a> Decoded<'a> {
    /// Interprets a legacy reply, or a `Result` or `Nack` with a `correlationId`, as a reply. A
    /// missing body is `null`, and a missing error is `MX.EDGE.HANDLER_ERROR`.
    #[must_use]
    pub fn as_reply(&self) -> Option<RemoteReply<'a>> {
        let (correlation_id, from_realm, ok, body, error) = match self {
            Self::LegacyReply(r) => {
                (r.correlation_id.clone(), r.from_realm.clone(), r.ok, &r.body, &r.error)
            }
            Self::MxEnv(e) if e.kind.is_reply() => (
                e.correlation_id.clone()?,
                Some(e.from.realm.clone()),
                e.kind == MsgType::Result && e.error.is_none(),
                &e.body,
                &e.error,
            ),
            _ => return None,
        };
        let outcome = if ok {
            Ok(body.clone().unwrap_or(RawJson::NULL))
        } else {
            Err(error.clone().unwrap_or_else(|| {
                ErrorBody::from_edge_code(
                    EdgeCode::HandlerError,
                    "request failed without error details",
                )
            }))
        };
        Some(RemoteReply { correlation_id, from_realm, outcome })
    }
}
