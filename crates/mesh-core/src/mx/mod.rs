//! The federation wire format: names, topics, URIs and envelopes (protocol §8).
//!
//! A gateway [decodes](decode) a mailbox message into an [`Envelope`] and publishes an
//! [`InternalRequest`] in its realm. It then reads the component's reply with [`decode_reply`] and
//! returns it along an [`AnswerRoute`].
//!
//! `fromRealm` is only a claim unless the backbone or a signature authenticates it.
//!
//! ```
//! use mesh_core::json::RawJson;
//! use mesh_core::mx::{AnswerRoute, DEFAULT_MAX_BYTES, Stamp, decode};
//! use mesh_core::name::RealmName;
//!
//! let bytes = br#"{"fromRealm":"shop","toPath":"stock.accepts.count","correlationId":"c-1"}"#;
//! let local = RealmName::new("acme.com")?;
//!
//! let decoded = decode(bytes, DEFAULT_MAX_BYTES)?;
//! let profile = decoded.profile();
//! let request = decoded.into_envelope(&local).expect("a request");
//! assert_eq!(request.replay_key().expect("an id").id, "c-1");
//!
//! let route = AnswerRoute::of(&request, profile).expect("a request is answered");
//! let answer = route.ok(&Stamp::new("m-2", 1_700_000_000_000), &RawJson::new("[1]")?);
//! assert_eq!(route.realm().as_str(), "shop");
//! assert_eq!(
//!     String::from_utf8(answer)?,
//!     r#"{"correlationId":"c-1","ok":true,"fromRealm":"acme.com","body":[1],"timestamp":1700000000000}"#
//! );
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod address;
mod answer;
mod envelope;
pub mod escape;
mod internal;
mod legacy;
mod parse;
mod topic;
mod uri;

#[cfg(test)]
mod tests;

pub use address::{MxPath, MxRealm, PathError, Plane};
pub use answer::{Answer, AnswerRoute, Stamp};
pub use envelope::{
    Address, DEFAULT_MAX_BYTES, EdgeCode, Envelope, Fault, MsgType, Party, Passage, Profile,
    ReplayKey,
};
pub use internal::{InternalRequest, LocalMeta, decode_reply, without_mx};
pub use legacy::{LegacyReply, LegacyRequest};
pub use parse::{DecodeError, DecodeProblem, Decoded, EncodeError, decode, principal_key};
pub use topic::{MailboxKind, ReplyId, Shard, Topic, TopicError};
pub use uri::{MxUri, UriError, UriProblem};
