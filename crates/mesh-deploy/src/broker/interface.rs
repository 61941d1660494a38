//! The operations that every kind of broker implements.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use mesh_admin::genesis;
use mesh_core::name::{NodeName, UserName};
use mesh_core::port::Connection;
use mesh_secrets::{Endpoint, SecretStore, read_credential};

use super::activation::Activation;
use super::context::{Account, Context};
use super::health::{Inspection, Traffic};
use super::issued;
use crate::change::Change;
use crate::error::{Error, ErrorKind, Result};
use crate::project::BrokerKind;

/// One broker of a mesh. No method has a default, so that a new rule cannot forget a kind.
///
/// `store` is always this broker's secret store. The broker gets the users that are active in it.
/// An [unused](Context::is_unused) target that the mesh has not started confirms every change.
#[async_trait]
pub(crate) trait Broker: Send + Sync {
    fn context(&self) -> &Context;

    fn owner(&self) -> Owner;

    /// Returns the address and the certificates that credentials should have.
    fn endpoint(&self) -> Result<Endpoint>;

    /// Fails with [`Refused`](ErrorKind::Refused) if the broker shows a change that this directory
    /// [lacks](super::history), and with another kind if it cannot be asked.
    async fn confirm_current(&self) -> Result<()>;

    /// Gets ready for `action`, or refuses it. The broker does not change.
    async fn prepare(&self, action: Action<'_>) -> Result<()>;

    /// Checks the mesh files against the broker. `old` has the files that were last applied.
    async fn plan(&self, old: Option<&Context>, store: &SecretStore) -> Result<Review>;

    /// Brings the accounts and the credential files in line with the mesh files, and waits until the
    /// broker confirms that.
    async fn sync_accounts(&self, store: &SecretStore, changed: &Changed) -> Result<Activation>;

    /// Hands over the accounts, and waits until the broker confirms them. The users in `staged` get
    /// the secrets that a rotation has staged.
    async fn send_and_confirm(
        &self,
        store: &SecretStore,
        staged: &[UserName],
    ) -> Result<Activation>;

    /// Hands over the accounts with their active secrets, and does not wait for a reload.
    async fn send_accounts(&self, store: &SecretStore) -> Result<()>;

    /// Takes the steps that remain once the new credentials of `accounts` have been written.
    async fn complete_rotation(&self, accounts: &[Account]) -> Result<Activation>;

    /// Ends the access of `users`, who are no longer active in `store`, and closes their connections.
    /// A kind may do that by sending all accounts again.
    async fn remove_users(
        &self,
        store: &SecretStore,
        users: &BTreeSet<UserName>,
    ) -> Result<Activation>;

    /// Returns the accounts that every server has now. Fails if that cannot be observed.
    async fn loaded_accounts(&self) -> Result<Loaded>;

    /// Returns the accounts in the format that the broker's operator loads.
    fn export(&self, store: &SecretStore) -> Result<String>;

    /// Inspects the servers. A full or degraded broker allows this, although it may refuse clients.
    async fn inspect_servers(&self, traffic: Traffic, inspection: &mut Inspection) -> Result<()>;

    /// Reads the state of the streams or queues.
    async fn inspect_streams(&self, inspection: &mut Inspection) -> Result<genesis::Status>;
}

/// The password hash of each login that a broker admits. It is empty if the hash is unknown.
pub(crate) type Loaded = BTreeMap<String, String>;

/// Who runs a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// `mesh up` starts it, or waits for its members, with the applied files.
    Mesh,
    /// It may have other users, and only `mesh apply` gives it the mesh files.
    Other,
}

/// What an operation is about to do.
#[derive(Clone, Copy)]
pub(crate) enum Action<'a> {
    /// Any change from this state directory.
    Change,
    /// Giving a secret to each user that lacks one.
    IssueMissing,
    /// Giving new secrets to the users of a node that has just been locked out. A refusal leaves it
    /// so, and is therefore only for what would harm someone else.
    Reissue(&'a [Account], &'a SecretStore),
    /// Admitting these users again with their old secrets.
    Restore(&'a [Account], &'a SecretStore),
    /// Giving these users new secrets.
    ReplaceSecrets(&'a [Account], &'a SecretStore),
    /// Adding the user of a node's enrolment token.
    IssueToken(&'a NodeName),
    /// Sending declarations to a host.
    RunHost,
    /// Writing the configuration to a file.
    Export,
}

/// The error for [`Action::IssueToken`] where the mesh cannot add a user by itself.
pub(super) fn no_tokens(broker: &str, node: &NodeName) -> Error {
    let hint = format!("run `mesh node keygen` on {node}, then `mesh node add {node}` here");
    Error::refused(format!("a mesh on {broker} has no enrolment tokens"), hint)
}

/// What a broker adds to a plan.
#[derive(Debug, Default)]
pub(crate) struct Review {
    pub(crate) changes: Vec<Change>,
    pub(crate) notes: Vec<String>,
}

/// The users that the mesh files have gained and lost.
#[derive(Debug)]
pub(crate) struct Changed {
    pub(crate) issued: Vec<UserName>,
    pub(crate) deactivated: BTreeSet<UserName>,
}

impl dyn Broker + '_ {
    pub(crate) fn protocol(&self) -> BrokerKind {
        self.context().protocol()
    }

    pub(crate) fn accounts(&self) -> Vec<Account> {
        self.context().accounts()
    }

    /// Connects as the controller.
    pub(crate) async fn connect(&self) -> Result<Connection> {
        match self.owner() {
            Owner::Mesh => self.context().project.connect_to(self.protocol()).await,
            Owner::Other => self.connect_as_configured().await,
        }
    }

    /// Connects as the controller with the address and the pins of the mesh file, and so checks them.
    pub(crate) async fn connect_as_configured(&self) -> Result<Connection> {
        let credential = read_credential(&self.context().controller_credential())?;
        issued::connect_at(&credential, &self.endpoint()?).await
    }

    /// Fails if the broker shows that this directory is outdated, or runs from another one.
    pub(crate) async fn refuse_if_outdated(&self) -> Result<()> {
        self.refuse_if_superseded().await?;
        self.prepare(Action::Change).await
    }

    /// Like [`confirm_current`](Broker::confirm_current), but a broker that cannot be asked passes.
    pub(crate) async fn refuse_if_superseded(&self) -> Result<()> {
        match self.confirm_current().await {
            Err(error) if error.kind == ErrorKind::Refused => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}
