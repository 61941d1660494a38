//! Sends each member its files, and waits until the member has loaded them.

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use mesh_core::name::InstanceName;
use mesh_core::text::Printable;
use mesh_manifest::ClusterMember;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::Cluster;
use super::admin::AdminStatus;
use super::files::MemberFile;
use super::term::{self, Term};
use crate::dir::{FileError, Outcome, ReloadReport};
use crate::http::BoxError;
use mesh_secrets::digest::Digest;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long one member's reload may delay the next member's.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// Whether a member runs with the operator's current configuration and certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberState {
    /// The server has loaded both.
    Confirmed,
    /// The member has not received or not loaded them yet.
    Pending,
    /// The member has received them, but loads neither them nor later changes until it restarts.
    NeedsRestart,
    /// The member rejected them, or the operator's files cannot be read.
    Failed,
    /// The admin endpoint did not respond. The server may still be running.
    Unreachable,
    /// The member follows a controller that was restored from a backup, and refuses this one.
    Superseded,
    /// Another copy of the state directory has changed the member, so this one leaves it alone.
    Diverged,
}

/// One member's result of [`Cluster::sync`] or [`Cluster::status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The member's name.
    pub name: InstanceName,
    /// Unless this is `Confirmed`, the member may still admit revoked users.
    pub state: MemberState,
    /// Why the member is neither confirmed nor pending. It may contain unescaped remote text.
    pub error: Option<String>,
    /// Why the local directory `members/<name>` could not be updated.
    pub warning: Option<String>,
    /// The member's latest report, which may be about earlier files.
    pub report: Option<ReloadReport>,
}

impl MemberStatus {
    /// Describes a member of someone else's cluster that has not answered, so that not even its name
    /// is known. `detail` says who has.
    #[must_use]
    pub fn silent(detail: String) -> Self {
        let name = InstanceName::new("unknown").unwrap_or_else(|_| InstanceName::default_name());
        let state = MemberState::Unreachable;
        Self { name, state, error: Some(detail), warning: None, report: None }
    }

    /// Returns whether the server has loaded the current configuration and certificate.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.state == MemberState::Confirmed
    }

    fn new(member: &ClusterMember, state: MemberState, error: Option<String>) -> Self {
        Self { name: member.name.clone(), state, error, warning: None, report: None }
    }

    fn failed(member: &ClusterMember, error: &FileError) -> Self {
        Self::new(member, MemberState::Failed, Some(error.to_string()))
    }

    fn unreachable(member: &ClusterMember, error: &BoxError) -> Self {
        Self::new(member, MemberState::Unreachable, Some(format!("{}: {error}", member.admin)))
    }
}

impl fmt::Display for MemberStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            MemberState::Confirmed => "has loaded the configuration",
            MemberState::Pending => "has not loaded the configuration yet",
            MemberState::NeedsRestart => "needs a restart",
            MemberState::Failed => "cannot load the configuration",
            MemberState::Unreachable => "is unreachable",
            MemberState::Superseded => "follows another controller",
            MemberState::Diverged => "was changed from another copy of .mesh",
        };
        write!(f, "member {} {state}", self.name)?;
        self.error.iter().chain(&self.warning).try_for_each(|it| write!(f, " ({})", Printable(it)))
    }
}

/// A member's file that differs from the operator's.
struct Update {
    file: MemberFile,
    term: Term,
    expected: Option<Digest>,
    bytes: Vec<u8>,
}

impl Cluster {
    /// Returns each member's state without changing anything. A member that does not respond within
    /// 5 s is unreachable.
    pub fn status(&self) -> BoxFuture<'_, Vec<MemberStatus>> {
        Box::pin(async move {
            join_all(self.members.iter().map(|member| async { self.compare(member).await.0 })).await
        })
    }

    /// Updates the members' directories and then the members, one after another. Waits up to
    /// `timeout` for their reloads, but not for an unreachable member to return.
    pub fn sync(&self, timeout: Duration) -> BoxFuture<'_, Vec<MemberStatus>> {
        Box::pin(async move {
            let reloading = Mutex::new(());
            join_all(self.members.iter().map(|it| self.sync_member(it, &reloading, timeout))).await
        })
    }

    async fn sync_member(
        &self,
        member: &ClusterMember,
        reloading: &Mutex<()>,
        timeout: Duration,
    ) -> MemberStatus {
        let warning = self.update_directory(member).err().map(|error| error.to_string());
        let started = Instant::now();
        let (mut status, _) = self.compare(member).await;
        if status.state == MemberState::Pending {
            let mut update = pin!(self.update(member, started, timeout));
            let guard = reloading.lock().await;
            let finished = tokio::time::timeout(MAX_DELAY, &mut update).await;
            drop(guard);
            status = if let Ok(status) = finished { status } else { update.await };
        }
        MemberStatus { warning, ..status }
    }

    /// Sends a member its files until it has processed them. It tries once even after `timeout`.
    async fn update(
        &self,
        member: &ClusterMember,
        started: Instant,
        timeout: Duration,
    ) -> MemberStatus {
        loop {
            if let Err(error) = self.claim_term().await {
                return MemberStatus::failed(member, &error);
            }
            let (status, updates) = self.compare(member).await;
            for Update { file, term, expected, bytes } in updates {
                if let Err(error) = self.client(member).replace(file, term, expected, bytes).await {
                    return MemberStatus::unreachable(member, &error);
                }
            }
            if status.state != MemberState::Pending || started.elapsed() >= timeout {
                return status;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the member's digests and then the operator's files. See [`files`](super::files) for
    /// why the order matters.
    async fn compare(&self, member: &ClusterMember) -> (MemberStatus, Vec<Update>) {
        match self.client(member).status().await {
            Ok(remote) => self
                .compare_with(member, remote)
                .unwrap_or_else(|error| (MemberStatus::failed(member, &error), Vec::new())),
            Err(error) => (MemberStatus::unreachable(member, &error), Vec::new()),
        }
    }

    fn compare_with(
        &self,
        member: &ClusterMember,
        remote: AdminStatus,
    ) -> Result<(MemberStatus, Vec<Update>), FileError> {
        let Some(term) = term::read(&self.dir)? else {
            return Ok((MemberStatus::new(member, MemberState::Pending, None), Vec::new()));
        };
        if let Some(later) = remote.term.filter(|remote| *remote > term) {
            let detail = Some(format!("restored from a backup at {later}"));
            return Ok((MemberStatus::new(member, MemberState::Superseded, detail), Vec::new()));
        }
        if self.is_outdated(remote.stamp.as_ref())? {
            return Ok((MemberStatus::new(member, MemberState::Diverged, None), Vec::new()));
        }
        let mut updates = Vec::new();
        for file in MemberFile::ALL {
            let expected = remote.digest(file);
            if let Some(bytes) = self.content(member, file)?
                && expected != Some(Digest::compute(&bytes))
            {
                updates.push(Update { file, term, expected, bytes });
            }
        }
        let current = remote.report.as_ref().filter(|report| {
            updates.is_empty()
                && (report.file, report.certificate) == (remote.config, remote.certificate)
        });
        let (state, error) = match current.map(|report| (report.outcome, &report.error)) {
            Some((Outcome::Live, _)) => (MemberState::Confirmed, None),
            Some((Outcome::Unconfirmed, _)) | None => (MemberState::Pending, None),
            Some((Outcome::NeedsRestart, error)) => (MemberState::NeedsRestart, error.clone()),
            Some((_, error)) => (MemberState::Failed, error.clone()),
        };
        let status = MemberStatus::new(member, state, error);
        Ok((MemberStatus { report: remote.report, ..status }, updates))
    }
}
