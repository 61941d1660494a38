//! Replaces the keys that are not a user's secret, after they have leaked.

use mesh_control::controller::{Controller, SqliteStore};
use mesh_server::cluster::Cluster;

use super::accounts::Stores;
use crate::error::{Error, ErrorKind, Result, error_chain};
use crate::project::{DATABASE, Project};

/// A key in the state directory that other machines trust.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    /// Signs what hosts run. They trust the old one until their node is enrolled again.
    Signing,
    /// Secures the routes and admin ports of a cluster. A member trusts the old one until it is
    /// restarted with a new copy of its directory.
    Cluster,
}

impl Project {
    /// Replaces a key in the state directory, and on no other machine. The streams, the consumers and
    /// the modules' grants stay. `docs/guides/leaked-keys.md` has the remaining steps.
    ///
    /// # Errors
    /// Fails if the mesh is running in this directory, or has no such key.
    pub async fn replace_key(&self, key: Key) -> Result<()> {
        let deployment = self.applied_deployment()?;
        let _locks = self.lock_processes()?;
        let _stores = Stores::lock(self, "mesh credential rotate").await?;
        let missing = |message| Error::refused(message, "nothing was changed");
        match key {
            Key::Signing => {
                let database = self.controller_dir().join(DATABASE);
                if !database.exists() {
                    return Err(missing("the mesh has never had a controller"));
                }
                let discard =
                    async { Controller::discard_key(&SqliteStore::open(&database)?).await };
                discard.await.map_err(|error| {
                    let hint = "check the permissions and the free disk space";
                    Error::new(ErrorKind::Storage, error_chain(&*error), hint).at(&database)
                })
            }
            Key::Cluster => Cluster::replace_keys(deployment.bus(), &self.bus_dir())?
                .map(drop)
                .ok_or_else(|| missing("the mesh runs no cluster")),
        }
    }
}
