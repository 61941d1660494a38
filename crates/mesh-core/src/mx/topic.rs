//! Federation topics: mailboxes, internal topics and router inboxes.

use std::fmt;

use super::escape::{self, EscapeError};
use super::{MxPath, PathError};
use crate::name::{NameError, RealmName};
use crate::subject::{Filter, MAX_SUBJECT_BYTES, Subject};
use crate::text::parse_hex;

/// A federation topic (protocol §8).
///
/// ```text
/// public.ingress.<mxesc1(realm)>      Mailbox, Legacy
/// public.ingress.<realm>              Mailbox, LegacyRaw
/// mx/in/1/<realm>/<shard>             Mailbox, Mx
/// mx/1/<realm>/<path>                 Internal
/// mx/1/<realm>/_reply.<32 hex digits> InternalReply
/// mx/route/1/<realm>/<shard>          RouteInbox
/// ```
///
/// ```
/// use mesh_core::mx::{MailboxKind, Topic};
///
/// let topic: Topic = "public.ingress.acme%2Ecom".parse()?;
/// let Topic::Mailbox(MailboxKind::Legacy, realm) = topic else { unreachable!() };
/// assert_eq!(realm.as_str(), "acme.com");
/// assert_eq!(MailboxKind::default().subject(&realm).as_str(), "mx/in/1/acme.com/00");
/// # Ok::<(), mesh_core::mx::TopicError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Topic {
    /// A realm's mailbox for messages from other realms.
    Mailbox(MailboxKind, RealmName),
    /// A component's command or event topic.
    Internal(RealmName, MxPath<'static>),
    /// The reply topic of one internal request.
    InternalReply(RealmName, ReplyId),
    /// A router's inbox.
    RouteInbox(RealmName, Shard),
}

/// The kind of a mailbox. Replies use the same kind as the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MailboxKind {
    /// `public.ingress.<mxesc1(realm)>`
    Legacy,
    /// `public.ingress.<realm>`, unescaped. If the realm name needs no escaping, the topic is
    /// parsed as [`Legacy`](Self::Legacy).
    LegacyRaw,
    /// `mx/in/1/<realm>/<shard>`
    Mx(Shard),
}

/// A mailbox shard, written as two lowercase hexadecimal digits. Default: `00`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Shard(pub u8);

/// The 128 random bits that identify an internal reply topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ReplyId(pub [u8; 16]);

/// The error returned when a [`Topic`] cannot be parsed or built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TopicError {
    /// The prefix is unknown.
    #[error("topic: not a federation mailbox, path or router inbox")]
    Unknown,
    /// An invalid realm. The offset is relative to the realm.
    #[error("topic: {0}")]
    Realm(NameError),
    /// The realm of a legacy mailbox is not canonical mxesc1.
    #[error("topic: {0}")]
    Escape(EscapeError),
    /// An invalid path. The offset is relative to the path.
    #[error("topic: {0}")]
    Path(PathError),
    /// The shard is not two lower-case hex digits.
    #[error("topic: shard is not two lower-case hex digits")]
    Shard,
    /// The ID after `_reply.` is not 32 lowercase hexadecimal digits.
    #[error("topic: reply id is not 32 lower-case hex digits")]
    ReplyId,
    /// Realm and path together are too long for a subject.
    #[error("topic: {found} bytes long, at most {MAX_SUBJECT_BYTES} are allowed")]
    TooLong {
        /// The actual length in bytes.
        found: usize,
    },
}

crate::impl_from!(TopicError: Realm(NameError), Escape(EscapeError), Path(PathError));

impl TopicError {
    /// Returns the byte offset of the error in the rejected `text`.
    #[must_use]
    pub fn offset_in(&self, text: &str) -> usize {
        let realm = [LEGACY, MAILBOX, ROUTE, INTERNAL].iter().find(|p| text.starts_with(**p));
        let realm = realm.map_or(0, |prefix| prefix.len());
        let rest = text.get(realm..).unwrap_or_default();
        let path = rest.find('/').map_or(text.len(), |slash| realm + slash + 1);
        match self {
            // The prefix is valid, but nothing follows the realm.
            Self::Unknown if realm > 0 => text.len(),
            Self::Unknown => 0,
            Self::Realm(error) => realm + encoded_offset(text, rest, error.kind.offset()),
            Self::Escape(error) => realm + error.offset(),
            Self::Path(error) => path + error.offset(),
            Self::Shard => path,
            Self::ReplyId => path + REPLY.len(),
            Self::TooLong { .. } => MAX_SUBJECT_BYTES,
        }
    }
}

/// Maps an offset in a realm to its offset in the topic, allowing for legacy escapes.
fn encoded_offset(topic: &str, rest: &str, offset: usize) -> usize {
    match escape::decode_canonical(rest) {
        Ok(realm) if topic.starts_with(LEGACY) => {
            realm.get(..offset).map_or(rest.len(), crate::percent::mxesc1_len)
        }
        _ => offset,
    }
}

const LEGACY: &str = "public.ingress.";
const MAILBOX: &str = "mx/in/1/";
const ROUTE: &str = "mx/route/1/";
const INTERNAL: &str = "mx/1/";
const REPLY: &str = "_reply.";

impl MailboxKind {
    /// Returns the subject of this mailbox of `realm`.
    #[must_use]
    pub fn subject(self, realm: &RealmName) -> Subject {
        Subject::from_checked(match self {
            Self::Legacy => format!("{LEGACY}{}", escape::encode(realm.as_str())),
            Self::LegacyRaw => format!("{LEGACY}{realm}"),
            Self::Mx(shard) => format!("{MAILBOX}{realm}/{shard}"),
        })
    }
}

impl Default for MailboxKind {
    fn default() -> Self {
        Self::Mx(Shard::default())
    }
}

impl Topic {
    /// Returns `mx/1/<realm>/<path>`.
    ///
    /// # Errors
    /// Returns [`TopicError::TooLong`] if the realm and a path together exceed the subject length.
    pub fn internal(realm: &RealmName, path: &MxPath<'_>) -> Result<Subject, TopicError> {
        let text = format!("{INTERNAL}{realm}/{path}");
        if text.len() > MAX_SUBJECT_BYTES {
            return Err(TopicError::TooLong { found: text.len() });
        }
        Ok(Subject::from_checked(text))
    }

    /// Returns `mx/1/<realm>/_reply.<id>`.
    #[must_use]
    pub fn internal_reply(realm: &RealmName, id: ReplyId) -> Subject {
        Subject::from_checked(format!("{INTERNAL}{realm}/{REPLY}{id}"))
    }

    /// Returns the filter for all internal reply topics.
    pub(crate) fn internal_replies(realm: &RealmName) -> Filter {
        Filter::from_checked(format!("{INTERNAL}{realm}/{REPLY}*"))
    }

    /// Returns the filter for the topics on which a gateway forwards events from other realms to
    /// the local components that watch them.
    pub(crate) fn internal_watches(realm: &RealmName) -> Filter {
        Filter::from_checked(format!("{INTERNAL}{realm}/watch.*.emits.*"))
    }

    /// Returns the filters for the gateways' lease, session and operator commands.
    pub(crate) fn gateway_commands(realm: &RealmName) -> [Filter; 3] {
        ["_federation", "sessions", "_operator"].map(|component| {
            Filter::from_checked(format!("{INTERNAL}{realm}/{component}.accepts.*"))
        })
    }

    /// Returns the topic on which gateway replicas forward replies to each other.
    pub(crate) fn replica_replies(realm: &RealmName) -> Subject {
        Subject::from_checked(format!("{INTERNAL}{realm}/_edge.emits.reply"))
    }

    /// Returns `mx/route/1/<realm>/<shard>`.
    #[must_use]
    pub fn route_inbox(realm: &RealmName, shard: Shard) -> Subject {
        Subject::from_checked(format!("{ROUTE}{realm}/{shard}"))
    }

    /// Converts to a subject.
    ///
    /// # Errors
    /// Returns [`TopicError::TooLong`] if the realm and a path together exceed the subject length.
    pub fn subject(&self) -> Result<Subject, TopicError> {
        match self {
            Self::Mailbox(kind, realm) => Ok(kind.subject(realm)),
            Self::Internal(realm, path) => Self::internal(realm, path),
            Self::InternalReply(realm, id) => Ok(Self::internal_reply(realm, *id)),
            Self::RouteInbox(realm, shard) => Ok(Self::route_inbox(realm, *shard)),
        }
    }
}

impl std::str::FromStr for Topic {
    type Err = TopicError;

    fn from_str(text: &str) -> Result<Self, TopicError> {
        if text.len() > MAX_SUBJECT_BYTES {
            return Err(TopicError::TooLong { found: text.len() });
        }
        if let Some(realm) = text.strip_prefix(LEGACY) {
            return parse_legacy_mailbox(realm);
        }
        if let Some(rest) = text.strip_prefix(MAILBOX) {
            let (realm, shard) = parse_sharded(rest)?;
            return Ok(Self::Mailbox(MailboxKind::Mx(shard), realm));
        }
        if let Some(rest) = text.strip_prefix(ROUTE) {
            let (realm, shard) = parse_sharded(rest)?;
            return Ok(Self::RouteInbox(realm, shard));
        }
        let rest = text.strip_prefix(INTERNAL).ok_or(TopicError::Unknown)?;
        let (realm, path) = rest.split_once('/').ok_or(TopicError::Unknown)?;
        let realm = RealmName::new(realm)?;
        match path.strip_prefix(REPLY) {
            // A component named `_reply` has further dots in its path.
            Some(id) if !id.contains('.') => {
                let id = parse_hex(id, 32).ok_or(TopicError::ReplyId)?;
                Ok(Self::InternalReply(realm, ReplyId(id.to_be_bytes())))
            }
            _ => Ok(Self::Internal(realm, path.parse()?)),
        }
    }
}

/// Parses the realm of a legacy mailbox as canonical mxesc1, or else as unescaped text.
fn parse_legacy_mailbox(text: &str) -> Result<Topic, TopicError> {
    match escape::decode_canonical(text) {
        Ok(realm) => Ok(Topic::Mailbox(MailboxKind::Legacy, RealmName::new(realm)?)),
        Err(error) if text.contains('%') => Err(error.into()),
        Err(_) => Ok(Topic::Mailbox(MailboxKind::LegacyRaw, RealmName::new(text)?)),
    }
}

fn parse_sharded(text: &str) -> Result<(RealmName, Shard), TopicError> {
    let (realm, shard) = text.split_once('/').ok_or(TopicError::Unknown)?;
    let shard = parse_hex(shard, 2).ok_or(TopicError::Shard)? as u8;
    Ok((RealmName::new(realm)?, Shard(shard)))
}

impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02x}", self.0)
    }
}

impl fmt::Display for ReplyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}
