//! Permission queries that need only the mesh files.
//!
//! [`can`] returns the decision that a broker with the composed configuration makes, and the lines
//! that cause it. [`Diff`] shows what a change of the files grants and removes.

mod can;
mod diff;
mod gain;
#[cfg(test)]
mod tests;
mod walk;

pub use can::{Act, ActError, Decision, Note, Reach, can};
pub use diff::{Diff, Presence, Setting, Step, UserDiff};
pub use gain::{Gain, QueueGroupScope, gains};
