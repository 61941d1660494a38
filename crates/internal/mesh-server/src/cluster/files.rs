//! The files that the operator distributes, and their conditional replacement.
//!
//! A writer reads the member's digest first and the operator's file second, and replaces the
//! member's file only if that digest is still current. A slow writer therefore cannot overwrite a
//! newer file, which would restore a revoked user.

use std::path::PathBuf;

use mesh_manifest::ClusterMember;
use mesh_policy::compose::ROUTE_DENY;

use super::certificates::{MEMBER, MEMBER_KEY, ROOT};
use super::term::{self, Stamp, Term};
use super::{Cluster, UPDATE_LOCK, read_member};
use crate::dir::{BusDir, FileError, read_file, read_required, try_lock, write_private};
use mesh_secrets::digest::Digest;

/// Each attempt waits about 50 ms for the lock.
const UPDATE_ATTEMPTS: usize = 40;

#[derive(Clone, Copy, Debug)]
pub(super) enum MemberFile {
    Config,
    Certificate,
    Credential,
    Topology,
}

impl MemberFile {
    /// The order of an update. A revocation does not wait for the files of maintenance.
    pub(super) const ALL: [Self; 4] =
        [Self::Certificate, Self::Config, Self::Credential, Self::Topology];

    pub(super) fn url_path(self) -> &'static str {
        match self {
            Self::Config => "/config",
            Self::Certificate => "/certificate",
            Self::Credential => "/credential",
            Self::Topology => "/topology",
        }
    }

    pub(super) fn path(self, dir: &BusDir) -> PathBuf {
        match self {
            Self::Config => dir.composed_file(),
            Self::Certificate => dir.certificate_file(),
            Self::Credential => dir.path().join("controller.json"),
            Self::Topology => dir.path().join("topology.json"),
        }
    }

    pub(super) fn digest(self, dir: &BusDir) -> Result<Option<Digest>, FileError> {
        Ok(read_file(&self.path(dir))?.map(Digest::compute))
    }

    /// Replaces the file if it has the digest `expected`, no other writer is active, and `term` has
    /// not been superseded. Returns whether it did. Only the operator's own copies take no term.
    pub(super) fn replace(
        self,
        dir: &BusDir,
        term: Option<Term>,
        expected: Option<Digest>,
        bytes: &[u8],
    ) -> Result<bool, FileError> {
        let Some(_lock) = try_lock(&dir.path().join(UPDATE_LOCK))? else { return Ok(false) };
        let is_current = term.map_or(Ok(true), |term| term::accept(dir, term))?;
        if !is_current || self.digest(dir)? != expected {
            return Ok(false);
        }
        write_private(&self.path(dir), bytes).map(|()| true)
    }
}

impl Cluster {
    /// Returns the content that a member's file should have, or `None` to leave it as it is.
    pub(super) fn content(
        &self,
        member: &ClusterMember,
        file: MemberFile,
    ) -> Result<Option<Vec<u8>>, FileError> {
        match file {
            MemberFile::Config => self.config(member).map(Some),
            MemberFile::Certificate => read_required(&file.path(&self.dir)).map(Some),
            // A problem with these two must not block a revocation. The controller reports it.
            MemberFile::Credential => {
                Ok(self.credential.as_deref().and_then(|path| read_file(path).ok()?))
            }
            MemberFile::Topology => Ok(read_file(&file.path(&self.dir)).ok().flatten()),
        }
    }

    fn config(&self, member: &ClusterMember) -> Result<Vec<u8>, FileError> {
        let shared = read_required(&self.dir.composed_file())?;
        // Without the stamp, adding and then revoking a user would lead back to an earlier digest,
        // for which a slow writer may still hold the file with that user. It also makes a new term
        // change the file, so that there is always a write to carry it.
        let header = format!("{}\n{}", self.stamp()?, self.header(member));
        Ok([header.into_bytes(), shared].concat())
    }

    /// Renders a member's own settings. Names and addresses contain nothing that needs escaping.
    ///
    /// The route permissions keep message traces away from the JetStream API, where one could purge
    /// a stream (`docs/security.md`). API requests still cross routes, under the wider `$JS.API.>`.
    fn header(&self, member: &ClusterMember) -> String {
        let ClusterMember { name, monitor, .. } = member;
        let [client, route] = [&member.client, &member.route].map(ClusterMember::bind_address);
        let routes = self.members.iter().map(|peer| format!("\"nats-route://{}\"", peer.route));
        let routes = routes.collect::<Vec<_>>().join(", ");
        format!(
            r#"server_name: "{name}"
listen: "{client}"
http: "{monitor}"
cluster {{
  name: "mesh"
  listen: "{route}"
  routes: [{routes}]
  no_advertise: true
  ping_interval: "2s"
  ping_max: 2
  permissions {{ import {{ deny: {ROUTE_DENY:?} }} }}
  tls {{ cert_file: "{MEMBER}", key_file: "{MEMBER_KEY}", ca_file: "{ROOT}", verify: true, timeout: 5 }}
}}
"#
        )
    }

    /// Updates `members/<name>`, unless the operator has moved it away.
    pub(super) fn update_directory(&self, member: &ClusterMember) -> Result<(), FileError> {
        if read_member(&self.member_dir(member))?.is_none() {
            return Ok(());
        }
        MemberFile::ALL.into_iter().try_for_each(|file| self.update_file(member, file))
    }

    fn update_file(&self, member: &ClusterMember, file: MemberFile) -> Result<(), FileError> {
        let dir = self.member_dir(member);
        for _ in 0..UPDATE_ATTEMPTS {
            let current = file.digest(&dir)?;
            let Some(bytes) = self.content(member, file)? else { return Ok(()) };
            let term = term::read(&self.dir)?;
            // A member that runs in this directory may follow another controller.
            let is_superseded = term.is_some() && term::read(&dir)? > term;
            let stamp = dir.read()?.as_deref().and_then(Stamp::parse);
            if is_superseded || self.is_outdated(stamp.as_ref())? {
                return Ok(());
            }
            let is_current = current == Some(Digest::compute(&bytes));
            if is_current || file.replace(&dir, term, current, &bytes)? {
                return Ok(());
            }
        }
        Err(FileError::invalid(&file.path(&dir), "another process is replacing the file"))
    }
}
