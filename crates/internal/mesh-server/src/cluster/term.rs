//! How a cluster's members tell the current bus directory from its copies.
//!
//! The controller sends the members their configuration from a bus directory. An old copy of that
//! directory, such as a backup, could bring back revoked users. Every copy has the same keys, so the
//! admin endpoints admit them all. Two values tell them apart:
//!
//! - The *term* is the time at which a directory first updated the members. A restored directory claims
//!   a later term, and so takes over from the directory that it replaces.
//! - Each change has a random ID, which the directory adds to its *history*. Copies with the same term
//!   differ in their histories as soon as one of them makes a change.
//!
//! A member's configuration begins with a [`Stamp`], which holds the writer's term and the ID of its
//! latest change. A bus directory is in one of four states:
//!
//! | State | Condition | Effect |
//! |---|---|---|
//! | Unclaimed | It has no term: the cluster is new, or it has been restored. | Its first update claims a term after those of the members. |
//! | Current | It is neither outdated nor superseded. | Each write carries the term, and the member stores it. |
//! | Outdated | A member has the same term, but a change that is not in this directory's history. | It sends that member nothing. |
//! | Superseded | A member has a later term. | That member refuses every write. |
//!
//! A controller starts only after two of the three members have answered. Once two have stored a new
//! term, at least one of them is among those that answer. An earlier controller therefore cannot start,
//! even if the third member has missed the takeover.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::port::Clock as _;
use mesh_core::time::Timestamp;
use mesh_transport_util::SystemClock;
use serde::{Deserialize, Serialize};

use super::{Cluster, UPDATE_LOCK, write_json};
use crate::dir::{BusDir, FileError, read_json, try_lock};
use crate::history::History;

/// The request header that carries the writer's term.
pub(super) const HEADER: &str = "mesh-term";

/// The time at which a controller first updated the members.
pub(super) type Term = Timestamp;

/// Returns the path of the file that makes `dir` the current controller's. A restore removes it.
#[must_use]
pub fn term_file(dir: &BusDir) -> PathBuf {
    dir.path().join("term.json")
}

pub(super) fn read(dir: &BusDir) -> Result<Option<Term>, FileError> {
    read_json(&term_file(dir))
}

/// Stores a writer's term in a member's directory. Returns `false` if the member has a later one.
/// The caller holds the directory's [`UPDATE_LOCK`].
pub(super) fn accept(dir: &BusDir, term: Term) -> Result<bool, FileError> {
    let stored = read(dir)?;
    if stored < Some(term) {
        write_json(&term_file(dir), &term)?;
    }
    Ok(stored <= Some(term))
}

/// The first line of a member's configuration.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Stamp {
    /// In milliseconds, or 0 before the writer has claimed one.
    term: i64,
    change: String,
}

impl Stamp {
    pub(super) fn parse(config: &[u8]) -> Option<Self> {
        let line = str::from_utf8(config).ok()?.lines().next()?;
        let (term, change) = line.strip_prefix("# Term ")?.split_once(", change ")?;
        Some(Self { term: term.parse().ok()?, change: change.to_owned() })
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "# Term {}, change {}", self.term, self.change)
    }
}

impl Cluster {
    /// Gives the next change an ID. Call this before changing a file that the members receive.
    ///
    /// # Errors
    /// Fails if the history cannot be written.
    pub fn record_change(&self) -> Result<(), FileError> {
        self.history().record_new().map(drop)
    }

    fn history(&self) -> History {
        History::new(self.dir.path().join("history"))
    }

    pub(super) fn stamp(&self) -> Result<Stamp, FileError> {
        let term = read(&self.dir)?.map_or(0, Term::as_millis);
        Ok(Stamp { term, change: self.history().read()?.pop().unwrap_or_default() })
    }

    /// Returns whether another copy of this directory has written a member's `stamp`.
    pub(super) fn is_outdated(&self, stamp: Option<&Stamp>) -> Result<bool, FileError> {
        let Some(stamp) = stamp.filter(|stamp| !stamp.change.is_empty()) else { return Ok(false) };
        let is_same_term = read(&self.dir)?.map(Term::as_millis) == Some(stamp.term);
        Ok(is_same_term && !self.history().read()?.contains(&stamp.change))
    }

    /// Claims a term unless the bus directory has one, or no member answers.
    pub(super) async fn claim_term(&self) -> Result<(), FileError> {
        if read(&self.dir)?.is_some() {
            return Ok(());
        }
        let ask = |member| async move { self.client(member).status().await.ok() };
        let answers = join_all(self.members.iter().map(ask)).await;
        let Some(latest) = answers.into_iter().flatten().map(|status| status.term).max() else {
            return Ok(());
        };
        // The clock also exceeds the term of a member that has not answered. The members' terms
        // cover a clock that is behind.
        let now = SystemClock::new().now();
        let term = latest.map_or(now, |it| it.saturating_add(Duration::from_millis(1)).max(now));

        // A command and the controller may both be here. The first term stays.
        let lock = try_lock(&self.dir.path().join(UPDATE_LOCK))?;
        if lock.is_some() && read(&self.dir)?.is_none() {
            write_json(&term_file(&self.dir), &term)?;
        }
        Ok(())
    }
}
