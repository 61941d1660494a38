//! Why a command failed.

use std::fmt;

use mesh_core::port::TransportError;

use crate::{Command, Finding, Phase, StorageError};

/// A kind of request that a command makes. It is displayed as the subject of a sentence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum RequestKind {
    /// A request to the source broker.
    Source,
    /// A request to the source's management API.
    Accounts,
    /// Closing a user's connections to the source.
    Disconnect,
    /// A request to the target broker.
    Target,
    /// Listing the target's clients.
    Clients,
    /// Moving messages from the source to the target's dead letters.
    Import,
    /// A request to the controller.
    Controller,
}

impl fmt::Display for RequestKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Source => "a request to the source broker",
            Self::Accounts => "a request to the source broker's management API",
            Self::Disconnect => "a request to close a user's connections to the source broker",
            Self::Target => "a request to the target broker",
            Self::Clients => "listing the target broker's clients",
            Self::Import => "moving messages to the target's dead letters",
            Self::Controller => "a request to the controller",
        })
    }
}

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CutoverError {
    /// The command is not valid in this phase. Nothing was changed.
    #[error("cannot {command} while the cutover is {phase}: {}", advice(*command, *phase))]
    OutOfOrder {
        /// The command that was refused.
        command: Command,
        /// The phase in the journal.
        phase: Phase,
        /// The command that continues the cutover.
        next: Option<Command>,
    },
    /// A precondition does not hold.
    #[error("{}", .0.iter().map(|finding| &*finding.message).collect::<Vec<_>>().join("\n"))]
    Blocked(Vec<Finding>),
    /// A broker failed.
    #[error("{step} failed (the command can be repeated)")]
    Broker {
        /// The operation that failed.
        step: RequestKind,
        /// The cause.
        source: TransportError,
    },
    /// A broker had not answered when the timeout ended. The request may still take effect.
    #[error("{step} had no answer within the timeout")]
    TimedOut {
        /// The operation that was given up.
        step: String,
    },
    /// The journal or a credential could not be read or written.
    #[error("{step} failed (the command can be repeated)")]
    Storage {
        /// The operation that failed.
        step: String,
        /// The cause.
        source: StorageError,
    },
}

fn advice(command: Command, phase: Phase) -> String {
    match (command, phase) {
        (Command::Rollback, Phase::Switching) => {
            "complete `switch` first to keep events in order, or use `rollback --unordered`".into()
        }
        (Command::Rollback, _) => {
            format!("`finish` replaces the source credentials permanently; run `{}`", phase.next())
        }
        _ => format!("run `{}`", phase.next()),
    }
}

pub(crate) fn blocked(code: &'static str, message: impl Into<String>) -> CutoverError {
    CutoverError::Blocked(vec![Finding::new(code, message)])
}

pub(crate) fn broker(step: RequestKind) -> impl Fn(TransportError) -> CutoverError {
    move |source| CutoverError::Broker { step, source }
}

pub(crate) fn storage(step: impl Into<String>) -> impl FnOnce(StorageError) -> CutoverError {
    move |source| CutoverError::Storage { step: step.into(), source }
}
