//! The members of a three-server bus: their directories, and the distribution of files to them.
//!
//! On a cluster, no server runs in the bus directory. Its `nats-server.conf` holds the settings that
//! all members share, and a member's file is that member's header followed by those settings.
//! `members/<name>` is a complete directory for a [`Supervisor`](crate::supervisor::Supervisor),
//! which the operator copies to the member's machine once.
//!
//! Later changes go to each supervisor's admin endpoint over HTTPS with mutual TLS. They do not
//! travel over the bus, so they also work without a quorum.

mod admin;
mod certificates;
mod client;
mod files;
mod maintenance;
mod sync;
mod term;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use mesh_manifest::{Bus, ClusterMember};
use serde::Serialize;

pub(crate) use self::admin::AdminListener;
use self::client::AdminClient;
pub use self::maintenance::{credential_file, read_topology};
pub use self::sync::{MemberState, MemberStatus};
pub use self::term::term_file;
use crate::conf::Conf;
use crate::dir::{
    BusDir, FileError, certificate, create_dir, read_json, read_required, write_private,
};
use crate::http::HttpsClient;
use crate::monitor::Monitor;

/// The list of members, in the bus directory.
const MEMBERS_FILE: &str = "cluster.json";
/// The parent of the members' directories, in the bus directory.
const MEMBERS_DIR: &str = "members";
/// A member's own entry, in its directory.
const MEMBER_FILE: &str = "member.json";
/// Locked in a member's directory while a file is compared and replaced.
const UPDATE_LOCK: &str = ".update.lock";

/// The operator's view of a cluster.
#[derive(Clone, Debug)]
pub struct Cluster {
    dir: BusDir,
    members: Vec<ClusterMember>,
    credential: Option<PathBuf>,
}

impl Cluster {
    fn new(dir: &BusDir, members: Vec<ClusterMember>) -> Self {
        Self { dir: dir.clone(), members, credential: None }
    }

    /// Records the members of `bus`, and creates any missing certificates and member directories.
    /// Returns `None` for a single server. The composed file and its certificate must exist.
    ///
    /// This replaces the recorded members but moves no streams, so compare them with
    /// [`members`](Self::members) first.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written.
    pub fn create(bus: &Bus, dir: &BusDir) -> Result<Option<Self>, FileError> {
        let list = dir.path().join(MEMBERS_FILE);
        if bus.servers.is_empty() {
            // An empty list marks the directories of former members as unused.
            if dir.path().join(MEMBERS_DIR).exists() {
                write_json(&list, &bus.servers)?;
            }
            return Ok(None);
        }
        activate_first_certificate(dir)?;
        let is_new = certificates::create_authorities(dir)?;
        let cluster = Self::new(dir, bus.servers.clone());
        for member in &cluster.members {
            let member_dir = cluster.member_dir(member);
            if is_new || read_member(&member_dir)?.as_ref() != Some(member) {
                create_dir(member_dir.path())?;
                certificates::issue(dir, member, &member_dir)?;
                write_json(&member_dir.path().join(MEMBER_FILE), member)?;
            }
            cluster.update_directory(member)?;
        }
        write_json(&list, &cluster.members)?;
        Ok(Some(cluster))
    }

    /// Like [`create`](Self::create), but replaces the keys of the routes and the admin endpoints. A
    /// member is unreachable until it has been started with its new directory.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written.
    pub fn replace_keys(bus: &Bus, dir: &BusDir) -> Result<Option<Self>, FileError> {
        certificates::discard_authorities(dir)?;
        Self::create(bus, dir)
    }

    /// Opens the cluster that is recorded in `dir`. Returns `None` for a single server.
    ///
    /// # Errors
    /// Fails if the list of members cannot be read. If it is missing although `dir` has member
    /// directories, the kind is [`io::ErrorKind::NotFound`], and [`create`](Self::create) restores it.
    pub fn open(dir: &BusDir) -> Result<Option<Self>, FileError> {
        let list = dir.path().join(MEMBERS_FILE);
        let members: Option<Vec<_>> = read_json(&list)?;
        if members.is_none() && dir.path().join(MEMBERS_DIR).exists() {
            let reason = "the list of the cluster's members is missing, so they cannot be updated";
            return Err(FileError::with_path(&list)(io::Error::new(
                io::ErrorKind::NotFound,
                reason,
            )));
        }
        let members = members.filter(|members| !members.is_empty());
        Ok(members.map(|members| Self::new(dir, members)))
    }

    /// Returns the members, in the order of the mesh file.
    #[must_use]
    pub fn members(&self) -> &[ClusterMember] {
        &self.members
    }

    /// Returns the directory to copy to a member's machine.
    #[must_use]
    pub fn member_dir(&self, member: &ClusterMember) -> BusDir {
        BusDir::new(self.dir.path().join(MEMBERS_DIR).join(member.name.as_str()))
    }

    /// Returns each member's monitoring port, which is reached through its admin endpoint.
    #[must_use]
    pub fn monitors(&self) -> Vec<Monitor> {
        self.members.iter().map(|member| Monitor::relayed(self.client(member).https)).collect()
    }

    fn client(&self, member: &ClusterMember) -> AdminClient {
        let tls = certificates::client_tls(&self.dir);
        AdminClient { https: HttpsClient { address: member.admin.clone(), tls } }
    }
}

/// Returns the member that runs in `dir`, or `None` if it is not a member's directory.
///
/// # Errors
/// Fails if `member.json` is unreadable or invalid.
pub fn read_member(dir: &BusDir) -> Result<Option<ClusterMember>, FileError> {
    read_json(&dir.path().join(MEMBER_FILE))
}

/// Creates `active.pem`, which a single server's supervisor does at its first start.
fn activate_first_certificate(dir: &BusDir) -> Result<(), FileError> {
    if dir.certificate_file().exists() {
        return Ok(());
    }
    let path = dir.composed_file();
    let conf = Conf::parse(&String::from_utf8_lossy(&read_required(&path)?));
    certificate::copy(&conf.map_err(|error| FileError::invalid(&path, error))?, dir)
}

fn write_json(path: &Path, value: &impl Serialize) -> Result<(), FileError> {
    let json = serde_json::to_vec(value).map_err(|error| FileError::invalid(path, error))?;
    write_private(path, &json)
}
