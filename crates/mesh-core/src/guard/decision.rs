//! The outcome of checking a message, and its trace.

use std::borrow::Cow;
use std::fmt;

use super::{GuardResult, Mode, Refusal};
use crate::mx::MsgType;

/// The result of checking a message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub struct Decision {
    /// The action to take for a message.
    pub outcome: Outcome,
    /// The result of each guard, if tracing was requested.
    pub trace: Option<Trace>,
}

/// The action to take for a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Route the message.
    Pass,
    /// Discard the message without a reply.
    Drop {
        /// The name of the rejecting guard.
        guard: &'static str,
        /// The reason for the rejection.
        reason: Cow<'static, str>,
    },
    /// Discard the message and send an error reply in the sender's profile.
    Nack {
        /// The name of the rejecting guard.
        guard: &'static str,
        /// The error code, `MX.…` for standard guards.
        code: &'static str,
        /// The error message.
        message: Cow<'static, str>,
    },
}

impl Outcome {
    /// Converts a rejection to an outcome. Only requests receive a `Nack`.
    #[must_use]
    pub fn from_refusal(guard: &'static str, refusal: Refusal, kind: MsgType) -> Self {
        match refusal.code() {
            Some(code) if kind.expects_reply() => {
                Self::Nack { guard, code, message: refusal.into_reason() }
            }
            _ => Self::Drop { guard, reason: refusal.into_reason() },
        }
    }

    /// Returns `true` if the message is accepted.
    #[must_use]
    pub const fn is_pass(&self) -> bool {
        matches!(self, Self::Pass)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pass => f.write_str("pass"),
            Self::Drop { guard, reason } => write!(f, "drop by {guard}: {reason}"),
            Self::Nack { guard, code, message } => write!(f, "nack {code} by {guard}: {message}"),
        }
    }
}

/// A record of how a message was checked: one step for each guard that ran, then one for each
/// reservation that was released. Displayed as one line per step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trace(Vec<Step>);

impl Trace {
    /// Returns the steps in order.
    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.0
    }

    /// Appends a step for a guard outside the chain.
    pub fn push(&mut self, step: Step) {
        self.0.push(step);
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, step) in self.0.iter().enumerate() {
            if position > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{step}")?;
        }
        Ok(())
    }
}

/// One step of a [`Trace`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// The guard's name.
    pub guard: &'static str,
    /// The guard's mode.
    pub mode: Mode,
    /// The guard's result.
    pub result: StepResult,
}

impl Step {
    /// Creates a step.
    #[must_use]
    pub const fn new(guard: &'static str, mode: Mode, result: StepResult) -> Self {
        Self { guard, mode, result }
    }
}

/// A guard's result in a [`Step`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepResult {
    /// The guard accepted the message.
    Passed,
    /// The guard accepted the message and made a reservation.
    Reserved,
    /// The guard rejected the message. In shadow mode, the message continues.
    Refused(Refusal),
    /// The guard released its reservation after a later rejection.
    Released,
}

impl From<&GuardResult> for StepResult {
    fn from(result: &GuardResult) -> Self {
        match result {
            GuardResult::Pass => Self::Passed,
            GuardResult::Reserved(_) => Self::Reserved,
            GuardResult::Refuse(refusal) => Self::Refused(refusal.clone()),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.guard)?;
        if self.mode == Mode::Shadow {
            f.write_str(" (shadow)")?;
        }
        match &self.result {
            StepResult::Passed => f.write_str(": passed"),
            StepResult::Reserved => f.write_str(": passed, reserved"),
            StepResult::Released => f.write_str(": released"),
            StepResult::Refused(refusal) => {
                f.write_str(": refused")?;
                if let Some(code) = refusal.code() {
                    write!(f, " {code}")?;
                }
                write!(f, ", {}", refusal.reason())
            }
        }
    }
}
