//! The record of a cutover's progress.
//!
//! A cutover takes several commands, and each may be killed at any point. The journal is one JSON
//! document with the state that the brokers cannot show, such as the phase and the queues that were
//! proven empty. A repeated command reads it, and continues the work. `Phase` shows the state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use async_trait::async_trait;
use mesh_core::cutover::UserPhase;
use serde::{Deserialize, Serialize};

use crate::{Command, StorageError};

const VERSION: u64 = 3;

/// The stage that a cutover has reached.
///
/// ```text
///        arm                    switch                       finish
/// Idle ──────▶ Arming ─▶ Armed ────────▶ Switching ⇄ Switched ───────▶ Finishing ─▶ Finished
///  ▲             │         │                 │          │
///  ├─────────────┴─────────┘     (unordered) ▼          │ rollback
///  └─────────────────────────────────── RollingBack ◀───┘
/// ```
///
/// A command records an `-ing` phase before its first change, and the next phase after its last.
/// Repeating an interrupted command therefore finds its work. `Switched` returns to `Switching` if
/// the proof that the source is drained no longer holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Phase {
    /// No cutover has started, or the last one was rolled back.
    #[default]
    Idle,
    /// `arm` has started.
    Arming,
    /// The target refuses events, and the users have both credentials.
    Armed,
    /// New events go to the target, and the source is being drained.
    Switching,
    /// The target carries all events. A rollback is still possible.
    Switched,
    /// The source credentials are being replaced. A rollback is no longer possible.
    Finishing,
    /// The mesh has no users on the source.
    Finished,
    /// `rollback` has started.
    RollingBack,
}

impl Phase {
    /// Returns whether a cutover is under way, so that accounts and consumers must not change.
    #[must_use]
    pub fn is_active(self) -> bool {
        !matches!(self, Self::Idle | Self::Finished)
    }

    /// Reads the phase from a journal.
    ///
    /// # Errors
    /// Returns the journal's error, or [`JournalError`] if the document is invalid.
    pub async fn read(journal: &dyn Journal) -> Result<Self, StorageError> {
        Ok(Record::load(journal).await?.phase)
    }

    pub(crate) fn next(self) -> Command {
        match self {
            Self::Idle | Self::Arming => Command::Arm,
            Self::Armed | Self::Switching => Command::Switch,
            Self::Switched | Self::Finishing => Command::Finish,
            Self::Finished => Command::Retire,
            Self::RollingBack => Command::Rollback,
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RollingBack => f.pad("rolling back"),
            other => f.pad(&format!("{other:?}").to_lowercase()),
        }
    }
}

/// The state that cannot be read from the brokers. Users are named as on AMQP.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) phase: Phase,
    /// The controller's user on the source.
    pub(crate) controller: String,
    /// The filters of each module's consumer.
    pub(crate) modules: BTreeMap<String, Vec<String>>,
    pub(crate) staged: BTreeSet<String>,
    pub(crate) without: BTreeSet<String>,
    pub(crate) restart_only: BTreeSet<String>,
    /// The users named in `finish --abandon`. `finish` does not wait for the hosts among them.
    pub(crate) abandoned: BTreeSet<String>,
    /// Whether the restart-only modules have been stopped together with no backlog.
    pub(crate) stopped: bool,
    /// When the switch began to use the target, in milliseconds since the Unix epoch.
    pub(crate) switched_at: i64,
    /// Whether the switch has yet to open the target, so that no event has gone there.
    #[serde(default)]
    pub(crate) is_unopened: bool,
    /// The connections that were open after each user's latest restriction, and have yet to end.
    pub(crate) closing: BTreeMap<String, Vec<String>>,
    /// Since when each user has had a process that does not answer, in milliseconds.
    pub(crate) silent_since: BTreeMap<String, i64>,
    /// The modules whose queues were proven empty.
    pub(crate) drained: BTreeSet<String>,
    /// Whether `finish` has given up the source.
    pub(crate) source_lost: bool,
    /// Whether it did so before `arm` was complete, so that no process has a target credential.
    pub(crate) was_unarmed: bool,
    /// Whether a rollback has yet to move the traffic.
    pub(crate) is_returning: bool,
    /// Whether it has moved the traffic, but ordered modules may not read their queues yet.
    #[serde(default)]
    pub(crate) holds_readers: bool,
    pub(crate) unordered: bool,
    /// The number of messages that stay on the source. It is set once `finish` has read the queues
    /// for the last time.
    pub(crate) left_behind: Option<u64>,
}

impl Record {
    pub(crate) fn has_pending_rollback(&self) -> bool {
        self.phase == Phase::RollingBack && self.is_returning
    }

    /// Returns what the processes of `user` may assume, or `None` if that stays as it is.
    pub(crate) fn phase_of(&self, user: &str) -> Option<UserPhase> {
        match self.phase {
            Phase::Armed => Some(UserPhase::Armed),
            Phase::Switching if !self.drained.contains(user) => Some(UserPhase::Switching),
            Phase::Switching | Phase::Switched => Some(UserPhase::Switched),
            Phase::RollingBack if self.unordered => Some(UserPhase::Unordered),
            // Publishers stay on the target until it is closed, and calls until the fence is lifted.
            Phase::RollingBack if !self.is_returning && !self.holds_readers => {
                Some(UserPhase::RollingBack)
            }
            _ => None,
        }
    }

    pub(crate) async fn load(journal: &dyn Journal) -> Result<Self, StorageError> {
        Ok(Self::parse(journal.load().await?.as_deref())?)
    }

    pub(crate) async fn save(&self, journal: &dyn Journal) -> Result<(), StorageError> {
        journal
            .save(format!("{:#}\n", serde_json::json!({"version": VERSION, "state": self})))
            .await
    }

    pub(crate) fn parse(document: Option<&str>) -> Result<Self, JournalError> {
        let Some(document) = document else { return Ok(Self::default()) };
        let corrupt = |error: serde_json::Error| JournalError::Corrupt(error.to_string());
        let document: serde_json::Value = serde_json::from_str(document).map_err(corrupt)?;
        match u64::deserialize(&document["version"]).map_err(corrupt)? {
            VERSION => Self::deserialize(&document["state"]).map_err(corrupt),
            other => Err(JournalError::Version(other)),
        }
    }
}

/// The reason why a journal cannot be used. It is returned inside a [`StorageError`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JournalError {
    /// Another orchestrator holds the lock.
    #[error("another cutover command is running; wait for it to end, or watch it with `status`")]
    Locked,
    /// The journal was opened without the lock.
    #[error("the cutover journal was opened read-only")]
    ReadOnly,
    /// The document is not a journal.
    #[error("the cutover journal is corrupt ({0}); restore it from a backup")]
    Corrupt(String),
    /// The journal has this unsupported format version.
    #[error(
        "the cutover journal has version {0}, not {VERSION}; finish or roll back with the release that wrote it"
    )]
    Version(u64),
}

/// Durable storage for one JSON document, which contains no secrets.
#[async_trait]
pub trait Journal: Send + Sync + fmt::Debug {
    /// Returns the document that was saved last.
    async fn load(&self) -> Result<Option<String>, StorageError>;
    /// Replaces the document atomically and durably.
    async fn save(&self, document: String) -> Result<(), StorageError>;
}

/// A journal in memory, for rehearsals.
#[derive(Debug, Default)]
pub struct MemoryJournal(parking_lot::Mutex<Option<String>>);

#[async_trait]
impl Journal for MemoryJournal {
    async fn load(&self) -> Result<Option<String>, StorageError> {
        Ok(self.0.lock().clone())
    }

    async fn save(&self, document: String) -> Result<(), StorageError> {
        *self.0.lock() = Some(document);
        Ok(())
    }
}
