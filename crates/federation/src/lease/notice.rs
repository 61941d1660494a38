use mesh_core::json::RawJson;
use mesh_core::mx::{MxPath, PathError};
use serde::{Deserialize, Serialize};

use super::table::{Lease, LeaseId};

/// The reason why a lease ended, other than `unsubscribe` by its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum EndReason {
    /// The lease was not refreshed in time: `expired`.
    Expired,
    /// An operator, a policy change or a denial by the backbone ended the lease: `evicted`.
    Evicted,
    /// The gateway is shutting down and has no store from which to resume: `shutting-down`.
    ShuttingDown,
    /// The gateway can no longer subscribe to the source: `source-gone`.
    SourceGone,
}

/// The kind of a [`Notice`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NoticeKind {
    /// The lease has ended, and no further events follow.
    Ended(EndReason),
    /// The lease continues, but at least this many events were lost. Zero means that events may
    /// have been lost.
    Missed(u64),
}

/// A notification that a lease has ended or that events were lost (protocol §8).
///
/// It is sent as an event, in the lease's profile, to the [`notice_path`] of the lease's sink:
///
/// ```json
/// {"id": "…", "sourcePath": "…", "sinkPath": "…", "kind": "ended", "reason": "expired"}
/// {"id": "…", "sourcePath": "…", "sinkPath": "…", "kind": "missed", "atLeast": 3}
/// ```
///
/// Like any event, a notice can be forged by any client that may publish to the realm's mailbox. A
/// sink can prevent this by using a component name that cannot be guessed.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Notice {
    /// The lease ID.
    pub id: LeaseId,
    /// The leased event path in the realm that sent the notice.
    pub source: MxPath<'static>,
    /// The path that receives the events.
    pub sink: MxPath<'static>,
    /// The kind of notice.
    pub kind: NoticeKind,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct WireNotice {
    id: String,
    source_path: String,
    sink_path: String,
    kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<EndReason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    at_least: Option<u64>,
}

/// Returns the path that receives notices for `sink`: `<component>.emits.lease-notice`, with the
/// same mount prefix as `sink` (`store/` in the example).
///
/// Notices therefore reach the component that owns the sink, work in both profiles, and cannot be
/// confused with the leased events.
///
/// ```
/// use mesh_core::mx::MxPath;
/// use mesh_federation::lease::notice_path;
///
/// let sink = MxPath::new("store/window.left.emits.stock")?;
/// assert_eq!(notice_path(&sink)?.as_str(), "store/window.left.emits.lease-notice");
/// # Ok::<(), mesh_core::mx::PathError>(())
/// ```
///
/// # Errors
/// Returns [`PathError`] if the resulting path is too long.
pub fn notice_path(sink: &MxPath<'_>) -> Result<MxPath<'static>, PathError> {
    let text = sink.as_str();
    let message_start = text.len() - sink.message_name().len();
    let prefix = text[..message_start].trim_end_matches('.');
    let component = prefix.rsplit_once('.').map_or(prefix, |(component, _)| component);
    MxPath::new(format!("{component}.emits.lease-notice"))
}

impl Notice {
    pub(super) fn new(lease: &Lease, kind: NoticeKind) -> Self {
        Self { id: lease.id(), source: lease.source.clone(), sink: lease.sink_path.clone(), kind }
    }

    /// Encodes the notice as an event body.
    pub(crate) fn to_json(&self) -> RawJson<'static> {
        let (kind, reason, at_least) = match self.kind {
            NoticeKind::Ended(reason) => ("ended", Some(reason), None),
            NoticeKind::Missed(events) => ("missed", None, Some(events)),
        };
        let wire = WireNotice {
            id: self.id.to_string(),
            source_path: self.source.as_str().to_owned(),
            sink_path: self.sink.as_str().to_owned(),
            kind: kind.to_owned(),
            reason,
            at_least,
        };
        // Serialising strings and integers cannot fail.
        RawJson::from_serialize(&wire).unwrap_or(RawJson::NULL)
    }

    /// Parses an event body. Returns `None` if it is not a notice or its kind is unknown.
    #[must_use]
    pub fn parse(body: &RawJson<'_>) -> Option<Self> {
        let wire: WireNotice = body.decode().ok()?;
        let kind = match &*wire.kind {
            "ended" => NoticeKind::Ended(wire.reason?),
            "missed" => NoticeKind::Missed(wire.at_least.unwrap_or(0)),
            _ => return None,
        };
        Some(Self {
            id: wire.id.parse().ok()?,
            source: MxPath::new(wire.source_path).ok()?,
            sink: MxPath::new(wire.sink_path).ok()?,
            kind,
        })
    }
}
