//! An incoming message as the guards see it.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_core::guard::Inbound;
use mesh_core::mx::{
    Decoded, Envelope, MailboxKind, Profile, RemoteReply, ReplyEnvelopeLegacy, principal_key,
};
use mesh_core::name::RealmName;

use crate::PendingRequests;

/// A decoded message from another realm. Its contents are untrusted until a guard authenticates it.
pub struct IncomingMessage<'a> {
    content: Content<'a>,
    profile: Profile,
    mailbox: MailboxKind,
    principal_key: Option<String>,
    bytes: &'a [u8],
    authenticated: AtomicBool,
    awaited: bool,
    watched: bool,
    /// Whether the stated sender is a listed realm.
    pub(crate) listed: bool,
    /// The time since the first copy arrived, if the shared replay guard found one.
    pub(crate) duplicate_age: OnceLock<Duration>,
}

#[allow(clippy::large_enum_variant, reason = "one value per message")]
enum Content<'a> {
    Envelope(Envelope<'a>),
    /// A legacy reply has no destination and may have no sender, so it is not an envelope.
    Reply(ReplyEnvelopeLegacy<'a>),
}

impl<'a> IncomingMessage<'a> {
    /// Wraps a message that was decoded from `bytes` and arrived in a mailbox of `realm`.
    #[must_use]
    pub fn new(
        decoded: Decoded<'a>,
        bytes: &'a [u8],
        mailbox: MailboxKind,
        realm: &RealmName,
    ) -> Self {
        let profile = decoded.profile();
        let content = match decoded {
            Decoded::LegacyReply(reply) => Content::Reply(reply),
            Decoded::MxEnv(envelope) => Content::Envelope(envelope),
            Decoded::LegacyRequest(request) | Decoded::LegacyEvent(request) => {
                Content::Envelope(request.into_envelope(realm))
            }
        };
        let principal = match &content {
            Content::Envelope(envelope) => envelope.principal.as_ref(),
            Content::Reply(_) => None,
        };
        let principal_key = principal.and_then(principal_key).map(|key| key.into_owned());
        Self {
            content,
            profile,
            mailbox,
            principal_key,
            bytes,
            authenticated: AtomicBool::new(false),
            awaited: false,
            watched: false,
            listed: false,
            duplicate_age: OnceLock::new(),
        }
    }

    /// Sets [`Inbound::awaited`] if this is the reply to a request in `requests`, and
    /// [`Inbound::watched`] if this is an event for one of its watches.
    pub(super) fn match_request(&mut self, requests: &PendingRequests) {
        let inbound = self.inbound();
        if inbound.kind.is_reply()
            && let Some(id) = inbound.correlation_id
        {
            self.awaited = requests.is_pending(inbound.from_realm, id);
        }
        self.watched = self.envelope().is_some_and(|event| requests.is_watched(event));
    }

    /// Returns the fields that synchronous guards check.
    #[must_use]
    pub fn inbound(&self) -> Inbound<'_> {
        let mut inbound = match &self.content {
            Content::Envelope(envelope) => Inbound::from_envelope(
                envelope,
                self.profile,
                self.principal_key.as_deref(),
                self.bytes.len(),
            ),
            Content::Reply(reply) => Inbound::from_legacy_reply(reply, self.bytes.len()),
        };
        inbound.authenticated = self.authenticated.load(Ordering::Relaxed);
        inbound.awaited = self.awaited;
        inbound.watched = self.watched;
        inbound
    }

    /// Marks the sending realm as authenticated. Later guards see this as [`Inbound::authenticated`],
    /// and components as `_mx.authenticated`. The caller must also have checked the principal.
    pub fn mark_authenticated(&self) {
        self.authenticated.store(true, Ordering::Relaxed);
    }

    /// Returns the envelope, or `None` for a legacy reply.
    #[must_use]
    pub fn envelope(&self) -> Option<&Envelope<'a>> {
        match &self.content {
            Content::Envelope(envelope) => Some(envelope),
            Content::Reply(_) => None,
        }
    }

    /// Returns the wire profile.
    #[must_use]
    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// Returns the kind of mailbox that received the message.
    #[must_use]
    pub fn mailbox(&self) -> MailboxKind {
        self.mailbox
    }

    /// Returns the encoded message.
    #[must_use]
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the message as a reply, or `None` if it has no `correlationId`.
    pub(super) fn to_reply(&self) -> Option<RemoteReply<'a>> {
        match &self.content {
            Content::Envelope(envelope) => Decoded::MxEnv(envelope.clone()).as_reply(),
            Content::Reply(reply) => Decoded::LegacyReply(reply.clone()).as_reply(),
        }
    }
}

/// Omits the body, which may be confidential.
impl fmt::Debug for IncomingMessage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IncomingMessage")
            .field("profile", &self.profile)
            .field("mailbox", &self.mailbox)
            .field("bytes", &self.bytes.len())
            .finish_non_exhaustive()
    }
}
