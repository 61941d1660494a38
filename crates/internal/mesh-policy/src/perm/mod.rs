//! Permission queries that need only the mesh files.
//!
//! [`can`] returns the decision that a broker with the composed configuration makes, and the grants
//! that cause it. [`Diff`] lists the permissions that a change to the files adds and removes.

mod can;
mod diff;
mod gain;
mod search;
#[cfg(test)]
mod tests;

pub use can::{Action, ActionError, Explanation, Note, Recipients, can};
pub use diff::{ChangeKind, Diff, GrantDiff, SettingDiff, UserDiff};
pub use gain::{Gain, QueueGroupScope, gains};

const LEGACY_RISK: &str =
    "on RabbitMQ, a legacy module declares its own queues, and so can forge routing keys";
