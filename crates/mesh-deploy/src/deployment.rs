//! One version of the mesh files, combined with the state directory: its brokers, accounts and paths.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use mesh_admin::genesis::{FloorFile, Genesis};
use mesh_admin::secrets::{Endpoint, Method, Record, SecretStore};
use mesh_core::credential::{BrokerUrl, LegacyModules, Protocol, ServerAddress, ServerTrust};
use mesh_core::identity::Principal;
use mesh_core::name::UserName;
use mesh_core::port::Connection;
use mesh_cutover::{FileCredentials, Phase};
use mesh_manifest::{AmqpBroker, BrokerTrust, Bus};
use mesh_policy::compose::User;
use mesh_transport_nats::CredentialProvider;

use crate::broker::activation::Activation;
use crate::broker::adopted::Adopted;
use crate::broker::own;
use crate::error::{Error, ErrorKind, Result};
use crate::files::MeshFiles;
use crate::project::{BrokerKind, Project, never_applied};
use crate::{connect, tls};

#[derive(Debug, Clone)]
pub(crate) struct Deployment {
    pub(crate) project: Project,
    pub(crate) files: Arc<MeshFiles>,
    /// The broker whose credentials the modules have. It is AMQP until a cutover has finished.
    pub(crate) primary: BrokerKind,
}

/// A user of the mesh on one broker.
#[derive(Debug, Clone)]
pub(crate) struct Account {
    /// The name in commands, which is the same on every broker.
    pub(crate) name: String,
    /// The name on this broker and in its secret store.
    pub(crate) login: UserName,
    pub(crate) principal: Principal,
    /// The unencrypted credential.
    pub(crate) file: PathBuf,
}

impl Account {
    pub(crate) fn encrypted_file(&self) -> PathBuf {
        self.file.with_added_extension("age")
    }

    pub(crate) fn is_controller(&self) -> bool {
        matches!(self.principal, Principal::Controller { .. })
    }

    /// Returns whether the credential is issued only on request, as it is for people.
    pub(crate) fn is_optional(&self) -> bool {
        self.name.starts_with("person.") && self.name != Project::OPERATOR
    }
}

impl Project {
    /// The person who stands for whoever can read the mesh's directory. If the mesh file lists
    /// `operator` under `people`, [`apply`](Self::apply) issues this credential without a request.
    pub const OPERATOR: &str = "person.operator";

    /// Returns the path of a user's unencrypted credential. `user` is a name such as `n1.shop`,
    /// `shop` or `person.ada`. The file exists once it has been issued, and follows a cutover.
    ///
    /// # Errors
    /// Fails if the name is unknown or ambiguous.
    pub fn credential_file(&self, user: &str) -> Result<PathBuf> {
        let deployment = self.deployment()?;
        let user = deployment.files.user(user)?;
        Ok(deployment.credential_file(deployment.primary, user))
    }

    /// Connects as the controller to the broker that carries the events, for example to read the
    /// [dead letters](crate::dead_letters).
    ///
    /// # Errors
    /// Fails if the mesh has never been applied, or the broker is unreachable.
    pub async fn connect(&self) -> Result<Connection> {
        self.connect_to(self.deployment()?.active_broker()?).await
    }

    /// Connects as the controller to one of the two brokers of a cutover.
    ///
    /// # Errors
    /// The errors of [`connect`](Self::connect).
    pub fn connect_to(&self, broker: BrokerKind) -> BoxFuture<'_, Result<Connection>> {
        Box::pin(async move {
            let credential = self.controller_credential(broker);
            if !credential.exists() && !self.applied_file().exists() {
                return Err(never_applied());
            }
            let connection = mesh_sdk::connect_endpoint(self.controller_endpoint(&credential));
            connection.await.map_err(|error| connect::explain(&error, &credential))
        })
    }

    /// Returns the endpoint in one of the controller's credential files.
    ///
    /// A server that runs in this state directory is dialled directly, with the same pins. Its
    /// advertised name is for the modules, and in a container may not resolve before it is ready.
    pub(crate) fn controller_endpoint(&self, credential: &Path) -> CredentialProvider {
        let file = CredentialProvider::from_file(credential);
        let bus = self.bus_dir();
        CredentialProvider::from_fn(move || {
            let mut endpoint = file.read()?;
            if endpoint.protocol == Protocol::Nats
                && let Some(address) = bus.listen_address().and_then(own::local_address)
            {
                endpoint.servers = vec![address];
            }
            Ok(endpoint)
        })
    }

    /// Returns the deployment of the [files in effect](Self::files).
    pub(crate) fn deployment(&self) -> Result<Deployment> {
        Deployment::new(self, self.files()?)
    }

    /// Returns the deployment of the applied files. Every operation that changes a broker uses
    /// this, so that only `apply` makes an edit live.
    pub(crate) fn applied_deployment(&self) -> Result<Deployment> {
        Deployment::new(self, self.applied()?.ok_or_else(never_applied)?)
    }
}

impl Deployment {
    pub(crate) fn new(project: &Project, files: impl Into<Arc<MeshFiles>>) -> Result<Self> {
        let files = files.into();
        // `finish` deletes the AMQP store, so that losing the journal cannot send the mesh back.
        let has_only_nats = project.controller_credential(BrokerKind::Nats).exists()
            && !project.store_dir(BrokerKind::Amqp).exists();
        let is_on_nats = files.file().bus.amqp.is_none()
            || has_only_nats
            || project.cutover_phase()? == Phase::Finished;
        let primary = if is_on_nats { BrokerKind::Nats } else { BrokerKind::Amqp };
        Ok(Self { project: project.clone(), files, primary })
    }

    pub(crate) fn note_unapplied_edits(&self) {
        if self.project.differs_from(&self.files) {
            self.project.note("ignoring the changes to the mesh files until `mesh apply` has run");
        }
    }

    pub(crate) fn bus(&self) -> &Bus {
        &self.files.file().bus
    }

    pub(crate) fn is_on_amqp(&self) -> bool {
        self.primary == BrokerKind::Amqp
    }

    /// Returns whether NATS is in use, or is named as the target of a cutover.
    pub(crate) fn has_nats(&self) -> bool {
        !self.is_on_amqp() || self.bus().has_nats
    }

    pub(crate) fn has_realms(&self) -> bool {
        self.files.composition().users().iter().any(|user| user.account().is_federation())
    }

    /// Returns whether the mesh has a NATS server or cluster of its own.
    pub(crate) fn runs_nats(&self) -> bool {
        self.has_nats() && self.bus().adopted.is_none()
    }

    /// Returns whether `up` itself runs a server. The members of a cluster run on their own machines.
    pub(crate) fn runs_single_server(&self) -> bool {
        self.runs_nats() && self.bus().servers.is_empty()
    }

    /// Returns whether the mesh has accounts on a broker that someone else runs.
    pub(crate) fn has_external_broker(&self) -> bool {
        self.is_on_amqp() || self.bus().adopted.is_some()
    }

    /// Returns whether the owner of the NATS server issues the users, as JWTs.
    pub(crate) fn uses_jwts(&self) -> bool {
        self.bus().adopted.as_ref().is_some_and(|server| server.creds.is_some())
    }

    /// Returns the brokers on which the mesh has accounts, starting with the primary one.
    pub(crate) fn brokers(&self) -> Vec<BrokerKind> {
        let amqp = self.is_on_amqp().then_some(BrokerKind::Amqp);
        amqp.into_iter().chain(self.has_nats().then_some(BrokerKind::Nats)).collect()
    }

    /// Disregards a stopped target until the first `arm`, because nobody has its credentials yet.
    pub(crate) fn discount_unused(&self, broker: BrokerKind, activation: Activation) -> Activation {
        let is_unused = broker != self.primary && !self.project.was_armed();
        if is_unused && activation == Activation::NoServer { Activation::Live } else { activation }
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
        users.filter(|_| self.is_on_amqp()).try_for_each(|account| {
            files.refresh(&account.principal).map_err(|error| {
                let message =
                    format!("cannot update the `.move` file of {}: {error}", account.name);
                Error::new(ErrorKind::Storage, message, "run this command again")
            })
        })
    }

    /// Returns the broker that carries the events.
    pub(crate) fn active_broker(&self) -> Result<BrokerKind> {
        Ok(match self.project.cutover_phase()? {
            Phase::Switching | Phase::Switched | Phase::Finishing => BrokerKind::Nats,
            _ => self.primary,
        })
    }

    pub(crate) fn amqp(&self) -> Result<&AmqpBroker> {
        let hint = "a mesh on RabbitMQ names it under `[bus.amqp]` in the mesh file";
        self.bus().amqp.as_ref().ok_or_else(|| Error::refused("the mesh has no AMQP broker", hint))
    }

    /// Returns whether anything depends on hosts: a module with `[run]`, or a builder.
    pub(crate) fn has_hosts(&self) -> bool {
        let mesh = self.files.mesh();
        mesh.modules().any(|module| module.manifest.run.is_some()) || !mesh.builders().is_empty()
    }

    /// Returns whether the NATS streams have been created. A restored backup has no floors.
    pub(crate) fn has_streams(&self) -> bool {
        let has_run_on_nats = !self.is_on_amqp() && self.project.controller_dir().exists();
        let is_growing = self.project.growth_marker().exists();
        !is_growing && (has_run_on_nats || self.project.floors_file().exists())
    }

    /// Returns the directory from which the modules read their credentials.
    pub(crate) fn credentials_dir(&self) -> PathBuf {
        match &self.files.file().credentials {
            Some(dir) => self.project.resolve(dir),
            None => self.project.default_credentials_dir(),
        }
    }

    /// Returns the accounts that the files define on a broker, whether or not they have a secret.
    pub(crate) fn accounts(&self, broker: BrokerKind) -> Vec<Account> {
        let composition = self.files.composition();
        let account = |user: &User| {
            let login = match broker {
                BrokerKind::Amqp => composition.amqp_login(user)?,
                BrokerKind::Nats => user.name().to_owned(),
            };
            Some(Account {
                name: user.display_name(),
                // The composer has validated the name.
                login: login.parse().ok()?,
                principal: user.principal().clone(),
                file: self.credential_file(broker, user),
            })
        };
        composition.users().iter().filter_map(account).collect()
    }

    fn credential_file(&self, broker: BrokerKind, user: &User) -> PathBuf {
        // The controller's credentials stay out of the modules' directory.
        if user.name() == self.bus().controller_user() {
            return self.project.controller_credential(broker);
        }
        if user.name() == self.bus().controller_edge_user() {
            return self.project.controller_edge_credential();
        }
        let awaits_cutover = broker != self.primary && !user.account().is_federation();
        let dir = if awaits_cutover {
            self.project.target_credentials_dir()
        } else {
            self.credentials_dir()
        };
        dir.join(format!("{}.json", user.display_name()))
    }

    /// Reads the record of a user's secret on the primary broker. It does not wait for the store's
    /// lock, which an operation can hold for a long time.
    pub(crate) fn secret(&self, login: &str) -> Result<Option<Record>> {
        let Ok(login) = UserName::new(login) else { return Ok(None) };
        Ok(SecretStore::read_record(&self.project.store_dir(self.primary), &login)?)
    }

    pub(crate) fn hash_method(&self, broker: BrokerKind) -> Method {
        match broker {
            BrokerKind::Amqp => Method::Rabbit,
            BrokerKind::Nats => Method::from_bus(self.bus()),
        }
    }

    /// Returns the address and the certificates that credentials for a broker should have.
    pub(crate) fn endpoint(&self, broker: BrokerKind) -> Result<Endpoint> {
        let bus = self.bus();
        if broker == BrokerKind::Amqp {
            let AmqpBroker { url, trust, .. } = self.amqp()?.clone();
            let legacy = self.files.file().legacy_modules();
            return Ok(Endpoint {
                url,
                servers: Vec::new(),
                trust: self.trust(&trust)?,
                legacy,
                consumers: BTreeMap::new(),
                creds_files: BTreeMap::new(),
            });
        }
        let (url, servers, trust) = match &bus.adopted {
            Some(server) => {
                (server.url.clone(), server.servers.clone(), self.trust(&server.trust)?)
            }
            None => {
                let members = bus.servers.iter().map(|member| member.client.clone()).collect();
                (own_url(bus)?, members, tls::pins(&self.project.bus_dir(), &bus.tls)?.into())
            }
        };
        let modules = self.files.mesh().modules();
        let consumers = modules
            .filter_map(|module| Some((module.manifest.name.clone(), module.consumer.clone()?)))
            .collect();
        let adopted = Adopted::new(self);
        let creds_file = |user: &User| {
            Some((user.name().to_owned(), adopted.as_ref()?.creds_file(&user.display_name())?))
        };
        let creds_files = self.files.composition().users().iter().filter_map(creds_file).collect();
        let legacy = LegacyModules::default();
        Ok(Endpoint { url, servers, trust, legacy, consumers, creds_files })
    }

    fn trust(&self, trust: &BrokerTrust) -> Result<ServerTrust> {
        Ok(match trust {
            BrokerTrust::Pinned(pins) => ServerTrust::Pinned(pins.clone()),
            BrokerTrust::CaFile(path) => tls::read_authorities(&self.project.resolve(path))?,
            BrokerTrust::SystemRoots => ServerTrust::SystemRoots,
        })
    }

    pub(crate) fn genesis(&self) -> Genesis<'_> {
        // From `arm` on, the target accepts events only while it is switched to.
        let may_be_fenced = self.is_on_amqp() && self.project.was_armed();
        let delivery = self.files.mesh().modules().flat_map(|module| {
            module.consumers().into_iter().map(|consumer| (consumer, module.manifest.delivery))
        });
        Genesis::new(self.files.composition().topology())
            .with_delivery(delivery.collect())
            .with_fence(may_be_fenced)
            .with_floors(FloorFile::new(self.project.floors_file()))
    }
}

/// Returns the URL at which clients reach the mesh's own server, or its cluster's first member.
fn own_url(bus: &Bus) -> Result<BrokerUrl> {
    let address = match &bus.advertise {
        Some(host) => Some(ServerAddress { host: host.clone(), port: bus.listen.port() }),
        None => own::local_address(bus.listen),
    };
    let url = address.and_then(|address| format!("tls://{address}").parse().ok());
    url.ok_or_else(|| {
        Error::invalid("the bus has no valid address", "check `listen` under `[bus]`")
    })
}
