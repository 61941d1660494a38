//! What the orchestrator of a cutover and the armed processes exchange (protocol §9).

use serde::{Deserialize, Serialize};

use crate::identity::Principal;
use crate::name::ConsumerName;
use crate::subject::Subject;
use crate::topology::{ConsumerRef, StreamName};

/// Returns the *marker*: a consumer that matches no event. While it exists, processes prefer NATS.
#[must_use]
pub fn marker() -> ConsumerRef {
    ConsumerRef::new(StreamName::Events, ConsumerName::from_checked("cutover"))
}

/// Returns the marker's filter, under which nothing is ever stored.
#[must_use]
pub fn marker_subject() -> Subject {
    Subject::from_checked("mesh.replay.cutover.none".to_owned())
}

/// Returns whether the processes of `user` follow the marker and answer a [`Request`]. Other users
/// neither publish to a stream nor consume from one.
#[must_use]
pub fn takes_part(user: &Principal) -> bool {
    matches!(user, Principal::Module { .. } | Principal::Host { .. } | Principal::Builder { .. })
}

/// How far a cutover has moved one user. It is the `phase` of the user's `.move` file, and tells a
/// process whether a broker that it cannot reach may hold older events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UserPhase {
    /// The target has no events.
    #[default]
    Armed,
    /// New events go to the target, and the source may hold older ones.
    Switching,
    /// The user has nothing left on the source. Calls go to the target even without the marker.
    Switched,
    /// New events go to the source, and the target may hold older ones.
    RollingBack,
    /// Like `RollingBack`, but the operator has given up the order of events.
    Unordered,
}

/// Asks every process of a user to check the marker and to send an [`Answer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Repeated in each answer.
    pub id: u64,
    /// The permission that the orchestrator has just set, if any.
    pub queue: Option<QueueAccess>,
    /// How much longer than usual a process may wait for a slow source, in milliseconds. Default: 0.
    #[serde(default)]
    pub extra_ms: u16,
    /// Whether to start no append on the source until `queue` is `Allowed`, for at most 3 s, because
    /// the source may be about to close the connections. Default: `false`.
    #[serde(default)]
    pub pause: bool,
}

impl Request {
    /// Returns `mesh.cutover.request.<user>`.
    #[must_use]
    pub fn subject(user: &Principal) -> Subject {
        Subject::from_checked(format!("mesh.cutover.request.{}", user.amqp_user()))
    }
}

/// Whether a module may read its event queue on the source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueueAccess {
    /// The module reads both brokers.
    #[default]
    Allowed,
    /// The module reads only the target.
    Denied,
}

/// The state of one process. It tells the orchestrator when to act, but is never taken as proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The ID of the request.
    pub id: u64,
    /// Whether the process sees the marker.
    pub marker: bool,
    /// Whether the process is connected to the source.
    pub on_source: bool,
    /// The permission that the process last learned of.
    pub queue: QueueAccess,
    /// The number of events from the source that the process has not settled.
    pub unsettled: u32,
    /// Whether those are all the events in its queue.
    pub caught_up: bool,
    /// Whether a publish or a call is running on the source, or `unsettled` could not be counted.
    pub busy: bool,
    /// The phase that the process has read from its `.move` file. Default: `Armed`.
    #[serde(default)]
    pub phase: UserPhase,
    /// Whether the process serves a tool on the source that it does not serve on the target.
    /// Default: `false`.
    #[serde(default)]
    pub lacks_tools: bool,
}

impl Answer {
    /// Returns `mesh.cutover.answer.<user>`.
    #[must_use]
    pub fn subject(user: &Principal) -> Subject {
        Subject::from_checked(format!("mesh.cutover.answer.{}", user.amqp_user()))
    }

    /// Returns whether the process's connections to the source can be closed without any effect.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.marker && self.unsettled == 0 && !self.busy
    }
}
