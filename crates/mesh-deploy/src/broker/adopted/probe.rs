//! What the controller's users can see of an adopted server.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use mesh_admin::cluster::MemberStatus;
use mesh_admin::secrets::read_credential;
use mesh_core::credential::Credential;
use mesh_core::identity::Principal;
use mesh_core::name::InstanceName;
use mesh_core::port::{self, ClientDirectory, Operation, TransportError};
use mesh_core::subject::Subject;
use mesh_core::topology::Export;
use mesh_manifest::Isolation;
use mesh_transport_nats::{Endpoint, Greeting, NatsProbe};

use super::{Adopted, Progress};
use crate::broker::activation::Activation;
use crate::deployment::Deployment;
use crate::error::{Error, Result};
use crate::issued;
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

impl Adopted<'_> {
    /// Reads the server's greeting, which also proves the mesh file's address and certificates.
    pub(super) async fn greeting(&self) -> Result<Greeting> {
        let endpoint = self.deployment.endpoint(BrokerKind::Nats)?;
        let mut anonymous: Endpoint = endpoint.url.to_string().parse().map_err(failed)?;
        anonymous.servers.extend(endpoint.servers.into_iter().skip(1));
        let tls = mesh_transport_nats::Tls::new((&endpoint.trust).into());
        NatsProbe::greet(&anonymous.with_tls(tls)).await.map_err(failed)
    }

    /// Returns whether the mesh has created its streams, and the server admits its controller.
    pub(crate) async fn is_running(&self) -> Result<bool> {
        let controller = self.deployment.project.controller_credential(BrokerKind::Nats);
        Ok(self.deployment.has_streams() && self.log_in_with(&controller).await?.is_some())
    }

    /// Returns a credential's secret with the mesh file's address, or `None` if there is no secret.
    fn credential(&self, file: &Path) -> Result<Option<Credential>> {
        let Ok(credential) = read_credential(file) else { return Ok(None) };
        let endpoint = self.deployment.endpoint(BrokerKind::Nats)?;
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
        let project = &self.deployment.project;
        match self.deployment.bus().isolation {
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
    pub(crate) async fn unreached_members(&self) -> Result<Option<String>> {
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

    /// Tries each export between the modules' account and that of the streams.
    pub(super) async fn import_progress(&self) -> Result<Progress> {
        if self.deployment.bus().isolation == Isolation::OneAccount {
            return Ok(Progress::Done(Activation::Live));
        }
        let controller = self.deployment.project.controller_credential(BrokerKind::Nats);
        let bus = self.require_login(&controller).await?;
        for (member, edge) in self.on_each_member().await? {
            // One at a time, because nats-server 2.12 loses some of a client's concurrent traces.
            for export in Export::all() {
                if !edge.imports(&bus, &export).await.map_err(failed)? {
                    return Ok(Progress::Waiting(self.repair_step(&export, &member)));
                }
            }
        }
        Ok(Progress::Done(Activation::Live))
    }

    fn repair_step(&self, export: &Export, member: &str) -> String {
        let (Export::Service(subject)
        | Export::StreamedService(subject)
        | Export::MappedService { subject, .. }
        | Export::Stream(subject)) = export;
        let remedy = if self.uses_jwts() {
            let file = self.file.path().display();
            format!(
                "set up its export and import as in {file}, then push both accounts in that order"
            )
        } else {
            "run `mesh apply`, which prepares the further reload that this needs".to_owned()
        };
        format!("{subject} does not pass between the accounts on {member}: {remedy}")
    }

    /// Checks the last step of the modules' path, from each member to an existing stream.
    pub(crate) async fn check_streams(&self) -> Result<()> {
        for (member, edge) in self.on_each_member().await? {
            self.check_stream_through(&member, &edge).await?;
        }
        Ok(())
    }

    /// Like [`check_streams`](Self::check_streams), but with one login, so that it can be polled.
    pub(crate) async fn check_one_member(&self) -> Result<()> {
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
        let filter = match self.deployment.bus().isolation {
            Isolation::OneAccount => return "mesh.events.dead".parse().ok(),
            // A cutover closes EVENTS on its target.
            Isolation::Split if self.deployment.is_on_amqp() => "mesh.control.*.report",
            Isolation::Split => "mesh.events.*.>",
        };
        Some(Export::Service(filter.parse().ok()?).probe_subject())
    }

    /// Returns the least size of a cluster. A client cannot list the members, but there is one for
    /// each replica and for each address in the mesh file.
    pub(super) fn expected_members(&self) -> usize {
        let replicas = self.deployment.files.composition().topology().replicas();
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

    /// Returns the number of connections of each user in the modules' account, except for the
    /// controller. Fails while a member is silent, because that member may still have clients.
    pub(crate) async fn clients(&self) -> Result<BTreeMap<Principal, usize>> {
        let probe = self.require_login(&self.edge_credential()).await?;
        let clients = probe.clients(self.expected_members()).await.map_err(failed)?;
        if let [silent, ..] = self.activation(&probe, clients.keys()).unconfirmed() {
            return Err(Error::unavailable(silent, "ask the server's owner to check the cluster"));
        }

        // A JWT's user is a public key, which says nothing about the principal.
        let mut principals = BTreeMap::new();
        for user in self.deployment.files.composition().users() {
            let principal = user.principal();
            let key = if self.uses_jwts() { principal.to_string() } else { user.name().to_owned() };
            if !user.account().is_federation() && !matches!(principal, Principal::Controller { .. })
            {
                principals.insert(key, principal);
            }
        }
        let mut counts = BTreeMap::new();
        for client in clients.into_values().flatten() {
            let key = if self.uses_jwts() { client.name } else { client.authorized_user };
            if let Some(principal) = principals.get(&key) {
                *counts.entry((*principal).clone()).or_default() += 1;
            }
        }
        Ok(counts)
    }
}

/// The [`ClientDirectory`] of a cutover's adopted target.
#[derive(Debug)]
pub(crate) struct AdoptedClients(pub(crate) Deployment);

#[async_trait]
impl ClientDirectory for AdoptedClients {
    async fn clients(&self) -> Result<BTreeMap<Principal, usize>, TransportError> {
        let Some(server) = Adopted::new(&self.0) else { return Ok(BTreeMap::new()) };
        server.clients().await.map_err(|error| {
            TransportError::new(port::ErrorKind::Disconnected, Operation::Inspect)
                .with_detail(error.message)
        })
    }
}
