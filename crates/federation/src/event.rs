//! Encoding of events for other realms.

use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{Address, EncodeError, Envelope, MailboxKind, MsgType, MxPath, Party, Profile};
use mesh_core::name::RealmName;
use mesh_core::time::Timestamp;

use crate::lease::via;
use crate::{Sign, SignError};

/// An error from building the envelope of an event.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EventError {
    /// The profile cannot represent the event. A legacy event must be sent to an `emits` path.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// Signing failed.
    #[error(transparent)]
    Sign(#[from] SignError),
}

/// An event addressed to another realm.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Event<'a> {
    pub(crate) from: &'a RealmName,
    pub(crate) from_path: Option<&'a MxPath<'a>>,
    pub(crate) to: &'a RealmName,
    pub(crate) to_path: &'a MxPath<'a>,
    pub(crate) profile: Profile,
    /// Omitted in the `matrix3` profile, which has no such field.
    pub(crate) trace_id: Option<&'a str>,
    /// The realms that forwarded the event to `from`.
    pub(crate) via: &'a [String],
    pub(crate) body: &'a RawJson<'a>,
}

impl Event<'_> {
    /// Encodes the event for the destination's mailbox: shard 00 for MXENV/1, or the mailbox with
    /// the escaped realm name for the `matrix3` profile.
    pub(crate) fn to_message(
        self,
        msg_id: &str,
        now: Timestamp,
        signer: Option<&dyn Sign>,
    ) -> Result<Message, EventError> {
        let from = Party::new(self.from, self.from_path.map(MxPath::borrowed));
        let to = Address::new(self.to, self.to_path.borrowed());
        let mut envelope = Envelope::new(MsgType::Evt, from, to);
        envelope.msg_id = Some(msg_id.into());
        envelope.timestamp = u64::try_from(now.as_millis()).ok();
        envelope.body = Some(self.body.borrowed());
        if !self.via.is_empty() {
            // Serialising strings cannot fail.
            let realms = RawJson::from_serialize(self.via).unwrap_or(RawJson::NULL);
            envelope.unknown.insert(via::FIELD, realms);
        }
        let mailbox = match self.profile {
            Profile::Matrix3 => {
                // The `matrix3` profile requires a `correlationId`, even for events.
                envelope.correlation_id = Some(msg_id.into());
                MailboxKind::Legacy
            }
            Profile::MxEnv1 => {
                envelope.trace_id = self.trace_id.map(Into::into);
                if let Some(signer) = signer {
                    envelope.auth = Some(signer.sign(&envelope, now)?);
                }
                MailboxKind::default()
            }
        };
        Ok(Message::new(mailbox.subject(self.to), self.profile.encode(&envelope)?))
    }
}
