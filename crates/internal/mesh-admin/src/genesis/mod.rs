//! Creation, reconciliation and inspection of a mesh's streams and consumers on any broker.
//!
//! [`Genesis`] creates the missing resources in an order that loses no message if it is
//! interrupted, and reconciles the drift that is safe or has an [`Approval`]. [`Status`] is a
//! read-only health report. A [`FloorFile`] lets genesis recreate a deleted event consumer where it
//! left off.

mod alarm;
mod alarms {
    pub(super) mod capacity;
    pub(super) mod dead_letters;
    pub(super) mod progress;
}
mod drift;
mod fence;
pub(crate) mod floors;
mod history;
mod plan;
mod reading;
mod replication;
mod resources;
mod run;
mod serde_text;
mod status;

pub(crate) use alarm::Cause;
pub use alarm::{Alarm, AlarmKind, Severity};
pub use drift::{Approval, ApprovalError, DriftReport, DriftStatus};
pub use fence::{events_fenced, set_events_fenced};
pub use floors::{FloorFile, Unsettled, event_consumers, oldest_unsettled};
pub use history::TrimmedHistory;
pub use replication::Replication;
pub use resources::{ConsumerStatus, DeadLetterGroup, DeadLetters, StreamStatus};
pub use run::{Genesis, GenesisError, Mode, Pending, Report, RetireError, SkippedCheck, Unmanaged};
pub use status::Status;

/// The warning for a mesh whose users share one account (protocol §4).
pub const ONE_ACCOUNT_WARNING: &str = "all users share one account: any user who can acknowledge \
    a message can delete any stream by setting the reply subject to \
    $JS.API.STREAM.DELETE.<stream>. Only `isolation = \"split\"` prevents this";
