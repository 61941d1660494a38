//! The term, by which members tell the current controller from one that it has superseded.
//!
//! A restored backup has the same keys as the original, so the admin endpoints admit both. But a
//! backup has no term. The bus directory is therefore in one of three states:
//!
//! | State | Condition | Effect |
//! |---|---|---|
//! | Unclaimed | It has no term: the cluster is new, or this is a restored backup. | Its first update claims a term after those of the members. |
//! | Current | No member has a later term. | Each write carries the term, and the member stores it. |
//! | Superseded | A member has a later term. | That member refuses every write. |
//!
//! A controller starts only after two members have answered. Once two have stored a term, an earlier
//! controller therefore cannot start, even if the third member has missed the takeover.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::port::Clock as _;
use mesh_core::time::Timestamp;
use mesh_transport_util::SystemClock;

use super::files::UPDATE_LOCK;
use super::{Cluster, write_json};
use crate::dir::{BusDir, FileError, read_json, try_lock};

/// The request header that carries the writer's term.
pub(super) const HEADER: &str = "mesh-term";

/// The time at which a controller first updated the members.
pub(super) type Term = Timestamp;

/// Returns the path of the file that makes `dir` the current controller's. A backup must omit it.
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

impl Cluster {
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
