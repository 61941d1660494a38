//! The federation wire format: names, topics, URIs and envelopes (protocol §8).
//!
//! A gateway [decodes](decode) a mailbox message into an [`Envelope`] and publishes an
//! [`InternalRequest`] in its realm. It then reads the component's reply with [`decode_reply`] and
//! returns it along a [`ReplyRoute`].
//!
//! `fromRealm` is only a claim unless the backbone or a signature authenticates it.
//!
//! ```
//! use mesh_core::json::RawJson;
//! use mesh_core::mx::{DEFAULT_MAX_BYTES, ReplyMetadata, ReplyRoute, decode};
//! use mesh_core::name::RealmName;
//!
//! let bytes = br#"{"fromRealm":"shop","toPath":"stock.accepts.count","correlationId":"c-1"}"#;
//! let local = RealmName::new("acme.com")?;
//!
//! let decoded = decode(bytes, DEFAULT_MAX_BYTES)?;
//! let profile = decoded.profile();
//! let request = decoded.into_envelope(&local).expect("a request");
//! assert_eq!(request.correlation_id.as_deref(), Some("c-1"));
//!
//! let route = ReplyRoute::for_request(&request, profile).expect("requests have a reply route");
//! let metadata = ReplyMetadata::new("m-2", 1_700_000_000_000);
//! let reply = route.encode_ok(&metadata, &RawJson::new("[1]")?);
//! assert_eq!(route.realm().as_str(), "shop");
//! assert_eq!(
//!     String::from_utf8(reply)?,
//!     r#"{"correlationId":"c-1","ok":true,"fromRealm":"acme.com","body":[1],"timestamp":1700000000000}"#
//! );
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod address;
mod envelope;
#[doc(alias = "mxesc1")]
pub mod escape;
mod internal;
mod legacy;
mod parse;
mod reply;
mod topic;
mod uri;

#[cfg(test)]
mod tests;

pub use address::{MxPath, MxRealm, PathError, Plane};
pub use envelope::{
    Address, DEFAULT_MAX_BYTES, EdgeCode, Envelope, ErrorBody, ForwardedEnvelope, MsgType, Party,
    Profile,
};
pub use internal::{InternalRequest, LocalMeta, decode_reply, without_mx};
pub use legacy::{CrossRealmEnvelopeLegacy, ReplyEnvelopeLegacy};
pub use parse::{DecodeError, DecodeErrorKind, Decoded, EncodeError, decode, principal_key};
pub use reply::{RemoteReply, ReplyMetadata, ReplyRoute};
pub use topic::{MailboxKind, ReplyId, Shard, Topic, TopicError};
pub use uri::{MxUri, UriError, UriErrorKind};
