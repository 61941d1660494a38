//! What the controller's users can see of an adopted server.

use std::collections::BTreeMap;
use std::path::Path;

use async_trait::async_trait;
use mesh_bus::cluster::MemberStatus;
use mesh_bus::secrets::read_credential;
use mesh_core::credential::Credential;
use mesh_core::identity::Principal;
use mesh_core::manifest::Isolation;
use mesh_core::port::{self, ClientDirectory, Operation, TransportError};
use mesh_core::topology::Export;
use mesh_transport_nats::{Endpoint, Greeting, NatsProbe};

use super::{Adopted, Progress};
use crate::broker::activation::Activation;
use crate::deployment::Deployment;
use crate::error::{Error, Result};
use crate::issued;
use crate::project::BrokerKind;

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

    /// Logs in with a credential's secret at the mesh file's address. Returns `None` if that is
    /// refused, or there is no secret.
    async fn log_in_with(&self, file: &Path) -> Result<Option<NatsProbe>> {
        let Ok(credential) = read_credential(file) else { return Ok(None) };
        let endpoint = self.deployment.endpoint(BrokerKind::Nats)?;
        let credential = issued::redirect(&credential, credential.principal(), &endpoint)?;
        if credential.creds_file().is_some_and(|path| !Path::new(path).exists()) {
            return Ok(None);
        }
        log_in(&credential).await
    }

    async fn require_login(&self, file: &Path) -> Result<NatsProbe> {
        self.log_in_with(file).await?.ok_or_else(|| {
            Error::unavailable("the server refuses the controller", "run `mesh apply`").at(file)
        })
    }

    /// Connects as the controller's user in the modules' account.
    async fn among_modules(&self) -> Result<NatsProbe> {
        let project = &self.deployment.project;
        self.require_login(&match self.deployment.bus().isolation {
            Isolation::Split => project.controller_edge_credential(),
            Isolation::OneAccount => project.controller_credential(BrokerKind::Nats),
        })
        .await
    }

    /// Tries each export between the modules' account and that of the streams.
    pub(super) async fn import_progress(&self) -> Result<Progress> {
        if self.deployment.bus().isolation == Isolation::OneAccount {
            return Ok(Progress::Done(Activation::Live));
        }
        let controller = self.deployment.project.controller_credential(BrokerKind::Nats);
        let bus = self.require_login(&controller).await?;
        let edge = self.among_modules().await?;
        // One at a time, because nats-server 2.12 loses some of a client's concurrent traces.
        for export in Export::all() {
            if !edge.imports(&bus, &export).await.map_err(failed)? {
                return Ok(Progress::Waiting(self.repair_step(&export)));
            }
        }
        Ok(Progress::Done(Activation::Live))
    }

    fn repair_step(&self, export: &Export) -> String {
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
        format!("{subject} does not pass between the accounts: {remedy}")
    }

    /// Checks the last step of the modules' path, from the import to an existing stream.
    pub(crate) async fn check_streams(&self) -> Result<()> {
        if self.deployment.bus().isolation == Isolation::OneAccount {
            return Ok(());
        }
        // A cutover closes EVENTS on its target.
        let filter =
            if self.deployment.is_on_amqp() { "mesh.control.*.report" } else { "mesh.events.*.>" };
        let is_selected =
            |export: &Export| export.service().is_some_and(|it| it.as_str() == filter);
        let Some(export) = Export::all().into_iter().find(is_selected) else { return Ok(()) };
        let edge = self.among_modules().await?;
        if edge.reaches_stream(&export.probe_subject()).await.map_err(failed)? {
            return Ok(());
        }
        let hint = "if the streams exist and have leaders, have the owner restart the servers one at \
            a time; they need that after a reload without the mesh's accounts";
        Err(Error::unavailable(
            format!("no stream receives what modules publish on {filter}"),
            hint,
        ))
    }

    /// Decides whether a member has stayed silent. A client cannot list a cluster's members, but
    /// there is at least one for each replica and for each address in the mesh file.
    pub(super) fn activation<'n>(
        &self,
        probe: &NatsProbe,
        answered: impl Iterator<Item = &'n String>,
    ) -> Activation {
        let answered = Vec::from_iter(answered.map(String::as_str));
        let replicas = self.deployment.files.composition().topology().replicas();
        let expected = usize::from(replicas).max(self.server.servers.len());
        if !probe.is_clustered() || answered.len() >= expected {
            return Activation::Live;
        }
        let detail =
            format!("of at least {expected} members, only {} answered", answered.join(", "));
        Activation::Unconfirmed(vec![MemberStatus::silent(detail); expected - answered.len()])
    }

    /// Returns the number of connections of each user in the modules' account, except for the
    /// controller. Fails while a member is silent, because that member may still have clients.
    pub(crate) async fn clients(&self) -> Result<BTreeMap<Principal, usize>> {
        let probe = self.among_modules().await?;
        let clients = probe.clients().await.map_err(failed)?;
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
