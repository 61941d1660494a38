//! Parsing and validation of the lease commands, and their replies.

use std::time::Duration;

use mesh_core::guard::Now;
use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, ErrorBody, MxPath, Plane, Topic, TopicError};
use mesh_core::name::RealmName;
use mesh_core::port::{ErrorKind, TransportError};
use serde::Deserialize;

use super::notice::notice_path;
use super::table::{Lease, LeaseId, LeaseRefusal, LeaseRequest};
use crate::Remote;

/// Error codes of the lease commands.
pub mod codes {
    /// The source is not an event that is open to other realms (protocol §8).
    pub const BAD_SOURCE: &str = "MX.SUB.BAD_SOURCE";
    /// The realm has no lease with this ID.
    pub const NOT_FOUND: &str = "MX.SUB.NOT_FOUND";
    /// A lease limit is reached.
    pub const LIMIT: &str = "MX.SUB.LIMIT";
    /// The local bus or the shared store is unavailable. The command can be retried.
    pub const UNAVAILABLE: &str = "MX.SUB.UNAVAILABLE";
}

/// The reason for an `MX.SUB.BAD_SOURCE` error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SourceError {
    /// The request names no source.
    #[error("either `sourceTopic` or `sourcePath` is required")]
    Missing,
    /// `sourceTopic` and `sourcePath` name different events.
    #[error("`sourceTopic` and `sourcePath` differ")]
    Mismatch,
    /// The source is not a valid topic.
    #[error("{0}")]
    Topic(#[from] TopicError),
    /// The topic does not belong to a component of this realm.
    #[error("not a topic of a component in this realm")]
    OtherRealm,
    /// The source is a command.
    #[error("not an event: expected an `emits` path")]
    NotEvent,
    /// A segment of the path starts with `_`.
    #[error("other realms cannot use a path with a segment that starts with `_`")]
    Internal,
}

/// Checks that other realms may subscribe to `path` of `realm` (protocol §8).
///
/// # Errors
/// Returns an error if the path is not an event, or if its mount, component or message name starts
/// with `_`.
pub(crate) fn check_source(realm: &RealmName, path: &MxPath<'_>) -> Result<(), SourceError> {
    if path.plane() != Plane::Emits {
        return Err(SourceError::NotEvent);
    }
    let mut segments =
        path.mount_segments().chain(path.component_path().split('.')).chain([path.message_name()]);
    if segments.any(|segment| segment.starts_with('_')) {
        return Err(SourceError::Internal);
    }
    Topic::internal(realm, path)?;
    Ok(())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SubscribeBody {
    source_topic: Option<String>,
    source_path: Option<String>,
    sink_path: String,
    lease_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RefreshBody {
    id: String,
    lease_ms: Option<u64>,
}

/// Parses the body of a `subscribe` command that `remote` sent to `realm`.
pub(crate) fn parse_subscribe(
    realm: &RealmName,
    remote: &Remote,
    params: &RawJson<'_>,
) -> Result<LeaseRequest, ErrorBody<'static>> {
    if remote.realm == *realm {
        // Forwarded events would come back through the realm's own mailbox and could loop.
        return Err(bad_request("a realm cannot lease its own events"));
    }
    let body: SubscribeBody = params.decode().map_err(bad_request)?;
    let source = parse_source(realm, &body)
        .map_err(|error| ErrorBody::new(codes::BAD_SOURCE, error.to_string()))?;
    let sink_path = parse_sink(&remote.realm, body.sink_path)
        .map_err(|error| bad_request(format!("sinkPath: {error}")))?;
    Ok(LeaseRequest {
        source,
        sink_realm: remote.realm.clone(),
        sink_path,
        profile: remote.profile,
        duration: parse_duration(body.lease_ms)?,
    })
}

fn parse_source(realm: &RealmName, body: &SubscribeBody) -> Result<MxPath<'static>, SourceError> {
    let topic = match body.source_topic.as_deref().map(str::parse::<Topic>).transpose()? {
        Some(Topic::Internal(owner, path)) if owner == *realm => Some(path),
        Some(_) => return Err(SourceError::OtherRealm),
        None => None,
    };
    let path = body.source_path.clone().map(MxPath::new).transpose().map_err(TopicError::from)?;
    let path = match (topic, path) {
        (Some(topic), Some(path)) if topic != path => return Err(SourceError::Mismatch),
        (topic, path) => topic.or(path).ok_or(SourceError::Missing)?,
    };
    check_source(realm, &path)?;
    Ok(path)
}

/// Parses a sink path and checks that both events and notices can be addressed to it.
pub(super) fn parse_sink(
    realm: &RealmName,
    text: String,
) -> Result<MxPath<'static>, Box<dyn std::error::Error>> {
    let sink = MxPath::new(text)?;
    if sink.plane() != Plane::Emits {
        return Err("expected an `emits` path".into());
    }
    Topic::internal(realm, &sink)?;
    Topic::internal(realm, &notice_path(&sink)?)?;
    Ok(sink)
}

/// Parses the body of `refresh` or `unsubscribe`: a lease ID and an optional duration.
pub(crate) fn parse_refresh(
    params: &RawJson<'_>,
) -> Result<(LeaseId, Option<Duration>), ErrorBody<'static>> {
    let body: RefreshBody = params.decode().map_err(bad_request)?;
    let id = body.id.parse().map_err(|_| refusal_error(LeaseRefusal::NotFound))?;
    Ok((id, parse_duration(body.lease_ms)?))
}

fn parse_duration(millis: Option<u64>) -> Result<Option<Duration>, ErrorBody<'static>> {
    match millis {
        Some(0) => Err(bad_request("leaseMs: must be greater than zero")),
        other => Ok(other.map(Duration::from_millis)),
    }
}

/// Returns the reply to `subscribe` and `refresh`.
pub(super) fn grant_reply(lease: &Lease, now: Now) -> RawJson<'static> {
    #[derive(serde::Serialize)]
    #[serde(rename_all = "camelCase")]
    struct GrantReply {
        id: String,
        expires_at_ms: i64,
    }
    let expires_at_ms = lease.expires_at(now).as_millis();
    // Serialising strings and integers cannot fail.
    RawJson::from_serialize(&GrantReply { id: lease.id().to_string(), expires_at_ms })
        .unwrap_or(RawJson::NULL)
}

pub(super) fn refusal_error(refusal: LeaseRefusal) -> ErrorBody<'static> {
    let code = match refusal {
        LeaseRefusal::RealmFull | LeaseRefusal::Full | LeaseRefusal::SourcesFull => codes::LIMIT,
        LeaseRefusal::NotFound => codes::NOT_FOUND,
        LeaseRefusal::Collision => EdgeCode::BadRequest.as_str(),
    };
    ErrorBody::new(code, refusal.to_string())
}

/// Returns the reply for a source to which the gateway cannot subscribe.
pub(super) fn source_error(error: TransportError) -> ErrorBody<'static> {
    if error.kind() != ErrorKind::Denied {
        return unavailable(error);
    }
    tracing::warn!(%error, "the local bus denied a lease source");
    ErrorBody::from_edge_code(EdgeCode::PolicyDenied, "this path is closed to other realms")
}

/// Logs `error` and returns a generic error reply, because `error` can name this realm's subjects,
/// users and files.
pub(super) fn unavailable(error: impl std::fmt::Display) -> ErrorBody<'static> {
    tracing::warn!(%error, "lease command failed");
    ErrorBody::new(codes::UNAVAILABLE, "temporarily unavailable; try again later")
}

#[expect(clippy::needless_pass_by_value, reason = "used in `map_err`")]
pub(crate) fn bad_request(error: impl ToString) -> ErrorBody<'static> {
    ErrorBody::from_edge_code(EdgeCode::BadRequest, error.to_string())
}
