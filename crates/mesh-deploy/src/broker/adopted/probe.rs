//! What the controller's users can see of an adopted server.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use mesh_admin::genesis::{Alarm, AlarmKind};
use mesh_core::credential::Credential;
use mesh_core::identity::Principal;
use mesh_core::name::InstanceName;
use mesh_core::port::{self, ClientDirectory, Operation, TransportError};
use mesh_core::subject::Subject;
use mesh_core::topology::Export;
use mesh_manifest::Isolation;
use mesh_secrets::read_credential;
use mesh_server::cluster::MemberStatus;
use mesh_transport_nats::{Endpoint, Greeting, NatsProbe};

use super::{Adopted, Progress};
use crate::broker::activation::Activation;
use crate::broker::context::Role;
use crate::broker::issued;
use crate::error::{Error, Result};
use crate::project::BrokerKind;

/// Returns the principal for a login that is not the controller's. It only names the connection.
pub(super) fn principal() -> Principal {
    Principal::Controller { name: InstanceName::default_name() }
}

/// Returns `None` if the server refuses the login.
pub(super) async fn log_in(credential: &Credential) -> Result<Option<NatsProbe>> {
    let endpoint = Endpoint::from_credential(credential).map_err(failed)?;
    match NatsProbe::connect(&endpoint).await {
        Ok(probe) => Ok(Some(probe)),
        // An untrusted certificate is denied too, but already fails the greeting.
        Err(error) if error.kind() == port::ErrorKind::Denied => {
            NatsProbe::greet(&endpoint).await.map(|_| None).map_err(failed)
        }
        Err(error) => Err(failed(error)),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "used with `map_err`")]
pub(super) fn failed(error: TransportError) -> Error {
    let hint = match error.kind() {
        port::ErrorKind::Denied => {
            "the server must have TLS, with a certificate that `fingerprint` or `ca` under \
             `[bus.adopted]` accepts"
        }
        _ => {
            "check `url` under `[bus.adopted]`, that the server is running, and that its \
             `handshake_first` is off or \"auto\""
        }
    };
    Error::unavailable(format!("cannot inspect the server: {error}"), hint)
}

impl Adopted {
    /// Reads the server's greeting, which also proves the mesh file's address and certificates.
    pub(super) async fn greeting(&self) -> Result<Greeting> {
        let endpoint = self.endpoint()?;
        let mut anonymous: Endpoint = endpoint.url.to_string().parse().map_err(failed)?;
        anonymous.servers.extend(endpoint.servers.into_iter().skip(1));
        let tls = mesh_transport_nats::Tls::new((&endpoint.trust).into());
        NatsProbe::greet(&anonymous.with_tls(tls)).await.map_err(|error| {
            let mut error = failed(error);
            if self.context.role == Role::Target {
                error.hint += "; if this target is gone, roll back any cutover, remove the target \
                    from the mesh file, and run `mesh apply`";
            }
            error
        })
    }

    /// Returns whether the mesh has created its streams, and the server admits its controller.
    pub(in crate::broker) async fn is_running(&self) -> Result<bool> {
        let controller = self.context.controller_credential();
        let may_run = self.context.has_streams() && !self.is_away().await;
        Ok(may_run && self.log_in_with(&controller).await?.is_some())
    }

    /// Returns a credential's secret with the mesh file's address, or `None` if there is no secret.
    fn credential(&self, file: &Path) -> Result<Option<Credential>> {
        let Ok(credential) = read_credential(file) else { return Ok(None) };
        let endpoint = self.endpoint()?;
        let credential = issued::redirect(&credential, credential.principal(), &endpoint)?;
        let has_secret = credential.creds_file().is_none_or(|path| Path::new(path).exists());
        Ok(has_secret.then_some(credential))
    }

    async fn log_in_with(&self, file: &Path) -> Result<Option<NatsProbe>> {
        let Some(credential) = self.credential(file)? else { return Ok(None) };
        log_in(&credential).await
    }

    pub(super) async fn require_login(&self, file: &Path) -> Result<NatsProbe> {
        self.log_in_with(file).await?.ok_or_else(|| {
            Error::unavailable("the server refuses the controller", "run `mesh apply`").at(file)
        })
    }

    /// Returns the credential of the controller's user in the modules' account.
    pub(super) fn edge_credential(&self) -> PathBuf {
        let project = &self.context.project;
        match self.context.bus().isolation {
            Isolation::Split => project.controller_edge_credential(),
            Isolation::OneAccount => project.controller_credential(BrokerKind::Nats),
        }
    }

    /// Connects to the modules' account on each member that can be reached, because each member
    /// activates the imports by itself.
    pub(super) async fn on_each_member(&self) -> Result<BTreeMap<String, NatsProbe>> {
        let file = self.edge_credential();
        let first = self.require_login(&file).await?;
        let mut probes = BTreeMap::new();
        if let Some(credential) = self.credential(&file)?.filter(|_| first.is_clustered()) {
            probes = self.log_in_to_members(&first, &credential).await?;
        }
        if probes.is_empty() {
            probes.insert("the server".to_owned(), first);
        }
        Ok(probes)
    }

    /// Returns the connections to those members of `guide`'s cluster that admit a credential.
    pub(super) async fn log_in_to_members(
        &self,
        guide: &NatsProbe,
        credential: &Credential,
    ) -> Result<BTreeMap<String, NatsProbe>> {
        let endpoint = Endpoint::from_credential(credential).map_err(failed)?;
        guide.connect_to_members(&endpoint, self.expected_members()).await.map_err(failed)
    }

    /// Describes what stays unchecked if some members of a cluster cannot be reached.
    pub(super) async fn unreached_members(&self) -> Result<Option<String>> {
        let reached = self.on_each_member().await?;
        let is_clustered = reached.values().any(NatsProbe::is_clustered);
        if !is_clustered || reached.len() >= self.expected_members() {
            return Ok(None);
        }
        let names = Vec::from_iter(reached.keys().map(String::as_str)).join(", ");
        Ok(Some(format!(
            "that modules can publish through members other than {names}; list all in `url`"
        )))
    }

    /// Tries each export between the modules' account and that of the streams. `remedy` is what
    /// the owner must do about one that fails.
    pub(super) async fn import_progress(&self, remedy: &str) -> Result<Progress> {
        if self.context.bus().isolation == Isolation::OneAccount {
            return Ok(Progress::Done(Activation::Live));
        }
        let controller = self.context.controller_credential();
        let bus = self.require_login(&controller).await?;
        for (member, edge) in self.on_each_member().await? {
            // One at a time, because nats-server 2.12 loses some of a client's concurrent traces.
            for export in Export::all() {
                if !edge.imports(&bus, &export).await.map_err(failed)? {
                    let (Export::Service(subject)
                    | Export::StreamedService(subject)
                    | Export::MappedService { subject, .. }
                    | Export::Stream(subject)) = export;
                    return Ok(Progress::Waiting(format!(
                        "{subject} does not pass between the accounts on {member}: {remedy}"
                    )));
                }
            }
        }
        Ok(Progress::Done(Activation::Live))
    }

    /// Checks the last step of the modules' path, from each member to an existing stream.
    pub(in crate::broker) async fn check_streams(&self) -> Result<()> {
        for (member, edge) in self.on_each_member().await? {
            self.check_stream_through(&member, &edge).await?;
        }
        Ok(())
    }

    /// Like [`check_streams`](Self::check_streams), but with one login, so that it can be polled.
    pub(super) async fn check_one_member(&self) -> Result<()> {
        let edge = self.require_login(&self.edge_credential()).await?;
        self.check_stream_through("the server", &edge).await
    }

    async fn check_stream_through(&self, member: &str, edge: &NatsProbe) -> Result<()> {
        let Some(subject) = self.stream_subject() else { return Ok(()) };
        if edge.reaches_stream(&subject).await.map_err(failed)? {
            return Ok(());
        }
        let message = format!("no stream receives what modules publish through {member}");
        let hint = "if the streams exist and have leaders, have the owner restart the servers one at \
            a time; they need that after a reload without the mesh's accounts";
        Err(Error::unavailable(message, hint))
    }

    /// Returns a stream's subject on which the controller may publish from the modules' account.
    fn stream_subject(&self) -> Option<Subject> {
        let filter = match self.context.bus().isolation {
            Isolation::OneAccount => return "mesh.events.dead".parse().ok(),
            // A cutover closes EVENTS on its target.
            Isolation::Split if self.context.role == Role::Target => "mesh.control.*.report",
            Isolation::Split => "mesh.events.*.>",
        };
        Some(Export::Service(filter.parse().ok()?).probe_subject())
    }

    /// Returns the least size of a cluster. A client cannot list the members, but there is one for
    /// each replica and for each address in the mesh file.
    pub(super) fn expected_members(&self) -> usize {
        let replicas = self.context.files.composition().topology().replicas();
        usize::from(replicas).max(self.server.servers.len())
    }

    /// Decides whether a member has stayed silent.
    pub(super) fn activation<'n>(
        &self,
        probe: &NatsProbe,
        answered: impl Iterator<Item = &'n String>,
    ) -> Activation {
        let answered = Vec::from_iter(answered.map(String::as_str));
        let expected = self.expected_members();
        if !probe.is_clustered() || answered.len() >= expected {
            return Activation::Live;
        }
        let detail = format!(
            "of at least {expected} members, only {} answered; a running member needs a restart \
             if a reload has changed its route permissions",
            answered.join(", ")
        );
        Activation::Unconfirmed(vec![MemberStatus::silent(detail); expected - answered.len()])
    }
}

/// The clients in the modules' account, except for the controller.
#[derive(Debug)]
pub(in crate::broker) struct AdoptedClients {
    pub(super) server: Adopted,
    pub(super) key: ClientKey,
}

/// What tells the principal of a client.
#[derive(Debug, Clone, Copy)]
pub(super) enum ClientKey {
    Login,
    /// The connection's name. A JWT's user is a public key, which says nothing about the principal.
    Name,
}

impl AdoptedClients {
    /// Counts each user's connections. Fails while a member is silent, because it may have clients.
    async fn count(&self) -> Result<BTreeMap<Principal, usize>> {
        let Self { server, key } = self;
        let probe = server.require_login(&server.edge_credential()).await?;
        let clients = probe.clients(server.expected_members()).await.map_err(failed)?;
        if let [silent, ..] = server.activation(&probe, clients.keys()).unconfirmed() {
            return Err(Error::unavailable(silent, "ask the server's owner to check the cluster"));
        }

        let mut principals = BTreeMap::new();
        for user in server.context.files.composition().users() {
            let principal = user.principal();
            let key = match key {
                ClientKey::Login => user.name().to_owned(),
                ClientKey::Name => principal.to_string(),
            };
            if !user.account().is_federation() && !matches!(principal, Principal::Controller { .. })
            {
                principals.insert(key, principal);
            }
        }
        let mut counts = BTreeMap::new();
        for client in clients.into_values().flatten() {
            let key = match key {
                ClientKey::Login => client.authorized_user,
                ClientKey::Name => client.name,
            };
            if let Some(principal) = principals.get(&key) {
                *counts.entry((*principal).clone()).or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// Reports the users of a server that should be idle.
    pub(in crate::broker) async fn early_use(&self) -> Result<Vec<Alarm>> {
        let alarm = |user| {
            let message = format!("on the cutover's target, {user} is connected");
            Alarm::new(AlarmKind::Cutover, message, "keep the mesh on its current broker for now")
        };
        Ok(self.count().await?.into_keys().map(alarm).collect())
    }
}

#[async_trait]
impl ClientDirectory for AdoptedClients {
    async fn clients(&self) -> Result<BTreeMap<Principal, usize>, TransportError> {
        self.count().await.map_err(|error| {
            TransportError::new(port::ErrorKind::Disconnected, Operation::Inspect)
                .with_detail(error.message)
        })
    }
}
