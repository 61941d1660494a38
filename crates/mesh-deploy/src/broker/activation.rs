//! How far a change of the accounts has taken effect.

use mesh_server::cluster::{MemberState, MemberStatus};
use serde::Serialize;

use crate::error::{Error, ErrorKind, Result};

/// How far a change of the accounts has taken effect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Activation {
    /// Every broker for which anyone has credentials has confirmed the change.
    Live,
    /// No server runs in this state directory. One that starts here loads the change, but one that
    /// runs from another copy of it does not.
    #[default]
    NoServer,
    /// The operator runs the server from `mesh bus export`, and it does not show the latest export.
    NeedsExport,
    /// These members of a cluster may still run with an earlier configuration.
    Unconfirmed(Vec<MemberStatus>),
    /// The owner of a server with JWT accounts must act, and no client can check that. Each entry
    /// describes what is missing.
    Unverified(Vec<String>),
}

impl Activation {
    /// The next step for members in the state [`MemberState::NeedsRestart`].
    pub const RESTART_HINT: &str = "restart `mesh bus run` on each member that needs it, one at a \
        time, when `mesh status` reports that all replicas are current";

    /// The next step for [`NeedsExport`](Self::NeedsExport).
    pub const EXPORT_HINT: &str =
        "run `mesh bus export FILE`, and reload the server with that file";

    /// Returns the members on which old secrets and permissions may still work.
    #[must_use]
    pub fn unconfirmed(&self) -> &[MemberStatus] {
        if let Self::Unconfirmed(members) = self { members } else { &[] }
    }

    /// Returns whether a member loads the change only when it is restarted.
    #[must_use]
    pub fn needs_restart(&self) -> bool {
        self.unconfirmed().iter().any(|member| member.state == MemberState::NeedsRestart)
    }

    /// Adds the result of another step. The first one that is not live is kept.
    pub(crate) fn merge(&mut self, other: Self) {
        if *self == Self::Live {
            *self = other;
        }
    }

    /// Fails unless two members of a cluster have confirmed, which a new credential needs.
    pub(crate) fn require_quorum(self) -> Result<Self> {
        if self.unconfirmed().len() > 1 { self.require_all() } else { Ok(self) }
    }

    pub(crate) fn require_all(self) -> Result<Self> {
        let mut members: Vec<_> = self.unconfirmed().iter().map(ToString::to_string).collect();
        members.dedup();
        if members.is_empty() {
            return Ok(self);
        }
        let message = format!("too few members have confirmed the change: {}", members.join("; "));
        let (kind, step) = if self.needs_restart() {
            (ErrorKind::NeedsRestart, Self::RESTART_HINT)
        } else {
            (ErrorKind::Unavailable, "check that these members are running and connected")
        };
        Err(Error::new(kind, message, format!("{step}, then run the command again")))
    }
}
