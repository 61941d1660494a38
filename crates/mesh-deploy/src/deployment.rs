//! One version of the mesh files, with the brokers that it has in a state directory.

use std::path::PathBuf;
use std::sync::Arc;

use mesh_admin::genesis::ONE_ACCOUNT_WARNING;
use mesh_core::port::Connection;
use mesh_cutover::{FileCredentials, FileJournal};
use mesh_manifest::{Bus, Isolation};

use crate::broker::Brokers;
use crate::broker::context::Account;
use crate::broker::own::server::OwnServer;
use crate::error::{Error, ErrorKind, Result};
use crate::project::files::MeshFiles;
use crate::project::{BrokerKind, Project};

#[derive(Debug, Clone)]
pub(crate) struct Deployment {
    pub(crate) project: Project,
    pub(crate) files: Arc<MeshFiles>,
    pub(crate) brokers: Brokers,
}

impl Project {
    /// Returns the path of a user's unencrypted credential. `user` is a name such as `n1.shop`,
    /// `shop` or `person.ada`. The file exists once it has been issued, and follows a cutover.
    ///
    /// # Errors
    /// Fails if the name is unknown or ambiguous.
    pub fn credential_file(&self, user: &str) -> Result<PathBuf> {
        let deployment = self.deployment()?;
        let user = deployment.files.user(user)?;
        Ok(deployment.brokers.primary().context().credential_file(user))
    }

    /// Connects as the controller to the broker that carries the events, for example to read the
    /// [dead letters](crate::dead_letters).
    ///
    /// # Errors
    /// Fails if the mesh has never been applied, or the broker is unreachable.
    pub async fn connect(&self) -> Result<Connection> {
        let broker = self.deployment()?.brokers.active()?.protocol();
        self.connect_to(broker).await
    }

    /// Returns the deployment of the [files in effect](Self::files).
    pub(crate) fn deployment(&self) -> Result<Deployment> {
        Deployment::new(self, self.files()?)
    }

    /// Returns the deployment of the applied files. Every operation that changes a broker uses
    /// this, so that only `apply` makes an edit live.
    pub(crate) fn applied_deployment(&self) -> Result<Deployment> {
        Deployment::new(self, self.applied()?.ok_or_else(|| self.not_applied())?)
    }
}

impl Deployment {
    pub(crate) fn new(project: &Project, files: impl Into<Arc<MeshFiles>>) -> Result<Self> {
        let files = files.into();
        Ok(Self { project: project.clone(), brokers: Brokers::new(project, &files)?, files })
    }

    pub(crate) fn note_unapplied_edits(&self) {
        if self.project.differs_from(&self.files) {
            self.project.note("ignoring the changes to the mesh files until `mesh apply` has run");
        }
    }

    /// Returns whether the operator runs the server from `mesh bus export`.
    pub(crate) fn is_exported(&self) -> bool {
        self.brokers.own_server().is_some_and(OwnServer::is_exported)
    }

    pub(crate) fn bus(&self) -> &Bus {
        &self.files.file().bus
    }

    /// Returns the directory from which the modules read their credentials.
    pub(crate) fn credentials_dir(&self) -> PathBuf {
        self.project.credentials_dir(&self.files)
    }

    pub(crate) fn isolation_warning(&self) -> Option<&'static str> {
        let is_one_account = self.bus().isolation == Isolation::OneAccount;
        (is_one_account && self.brokers.nats().is_some()).then_some(ONE_ACCOUNT_WARNING)
    }

    /// Returns the accounts on all brokers.
    pub(crate) fn accounts(&self) -> impl Iterator<Item = Account> {
        self.brokers.iter().flat_map(|broker| broker.accounts())
    }

    /// Keeps the phase of the cutover, on which a new user's permissions on RabbitMQ depend.
    pub(crate) fn hold_cutover(&self) -> Result<Option<FileJournal>> {
        self.brokers.amqp().map(|_| self.project.hold_cutover()).transpose()
    }

    /// Returns the files through which a cutover reaches the users.
    pub(crate) fn cutover_credentials(&self) -> FileCredentials {
        let project = &self.project;
        let target = project.target_credentials_dir();
        FileCredentials::new(&self.credentials_dir(), &target, &project.cutover_dir())
            .with_store(project.store_dir(BrokerKind::Nats))
    }

    /// Passes the new secrets of `accounts` on to the files of a cutover, if one is under way.
    pub(crate) fn refresh_cutover_credentials(&self, accounts: &[Account]) -> Result<()> {
        let files = self.cutover_credentials();
        let users = accounts.iter().filter(|it| it.name == it.principal.amqp_user());
        users.filter(|_| self.brokers.target().is_some()).try_for_each(|account| {
            files.refresh(&account.principal).map_err(|error| {
                let message =
                    format!("cannot update the `.move` file of {}: {error}", account.name);
                Error::new(ErrorKind::Storage, message, "run this command again")
            })
        })
    }
}
