//! Sends each member its files, and waits until the member has loaded them.

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::manifest::ClusterMember;
use mesh_core::name::InstanceName;
use mesh_core::text::Printable;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::Cluster;
use super::files::MemberFile;
use crate::digest::Digest;
use crate::dir::{Outcome, ReloadReport};
use crate::http::BoxError;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long one member's reload may delay the next member's.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// Whether a member runs with the operator's current configuration and certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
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
}

/// One member's result of [`Cluster::sync`] or [`Cluster::status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The member's name.
    pub name: InstanceName,
    /// Unless this is `Confirmed`, the member may still admit revoked users.
    pub state: MemberState,
    /// Why the member needs a restart, has failed or is unreachable. It may contain unescaped
    /// remote text.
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
        };
        write!(f, "member {} {state}", self.name)?;
        self.error.iter().chain(&self.warning).try_for_each(|it| write!(f, " ({})", Printable(it)))
    }
}

/// A member's file that differs from the operator's.
struct Update {
    file: MemberFile,
    expected: Option<Digest>,
    bytes: Vec<u8>,
}

impl Cluster {
    /// Returns each member's state without changing anything. A member that does not respond within
    /// 5 s is unreachable.
    pub async fn status(&self) -> Vec<MemberStatus> {
        join_all(self.members.iter().map(|member| async { self.compare(member).await.0 })).await
    }

    /// Updates the members' directories and then the members, one after another. Waits up to
    /// `timeout` for their reloads, but not for an unreachable member to return.
    pub async fn sync(&self, timeout: Duration) -> Vec<MemberStatus> {
        let reloading = Mutex::new(());
        join_all(self.members.iter().map(|it| self.sync_member(it, &reloading, timeout))).await
    }

    async fn sync_member(
        &self,
        member: &ClusterMember,
        reloading: &Mutex<()>,
        timeout: Duration,
    ) -> MemberStatus {
        let warning = self.update_directory(member).err().map(|error| error.to_string());
        let (started, (mut status, _)) = (Instant::now(), self.compare(member).await);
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
            let (status, updates) = self.compare(member).await;
            for Update { file, expected, bytes } in updates {
                if let Err(error) = self.client(member).replace(file, expected, bytes).await {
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
        let remote = match self.client(member).status().await {
            Ok(remote) => remote,
            Err(error) => return (MemberStatus::unreachable(member, &error), Vec::new()),
        };
        let mut updates = Vec::new();
        for (file, expected) in
            [(MemberFile::Certificate, remote.certificate), (MemberFile::Config, remote.config)]
        {
            match self.content(member, file) {
                Ok(bytes) if expected == Some(Digest::compute(&bytes)) => {}
                Ok(bytes) => updates.push(Update { file, expected, bytes }),
                Err(error) => {
                    let error = Some(error.to_string());
                    return (MemberStatus::new(member, MemberState::Failed, error), Vec::new());
                }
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
        (MemberStatus { report: remote.report, ..MemberStatus::new(member, state, error) }, updates)
    }
}
