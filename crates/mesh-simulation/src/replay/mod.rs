//! Replays recorded events through a simulated mesh.
//!
//! [`Recording`] parses a recording line by line, [`Replay`] runs it and reports the outcome, and
//! [`shrink`] minimises a failing run.

mod player;
mod recording;
mod scenario;
mod shrink;

#[cfg(test)]
mod tests;

pub use player::{FailureKind, RefusedLine, Replay, ReplayError, ReplayReport};
pub use recording::{InvalidEvent, LineError, LineErrorKind, RecordedEvent, Recording};
pub use scenario::Scenario;
pub use shrink::{ShrinkReport, shrink};
