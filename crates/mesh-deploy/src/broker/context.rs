//! What a broker knows of its mesh.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use mesh_admin::genesis::{FloorFile, Genesis};
use mesh_core::credential::{BrokerUrl, LegacyModules, ServerTrust};
use mesh_core::identity::Principal;
use mesh_core::name::UserName;
use mesh_manifest::{BrokerTrust, Bus};
use mesh_policy::compose::User;
use mesh_secrets::{Endpoint, Method, Record, SecretStore};

use super::tls;
use crate::error::Result;
use crate::project::files::MeshFiles;
use crate::project::{BrokerKind, Project};

/// The state directory, one version of the mesh files, and a broker's role in them.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(crate) project: Project,
    pub(crate) files: Arc<MeshFiles>,
    pub(crate) role: Role,
}

/// What a mesh uses a broker for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// NATS, in a mesh that has no other broker.
    Sole,
    /// RabbitMQ, until a cutover has finished.
    Source,
    /// NATS, while the mesh is still on RabbitMQ.
    Target,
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

/// Returns the name that commands use for a user of a store.
pub(crate) fn display_name(store: &SecretStore, login: &UserName) -> String {
    match store.principal(login) {
        Some(module @ Principal::Module { .. }) if store.node(login).is_some() => {
            module.amqp_user()
        }
        _ if login.as_str() == "substrate" => "controller".to_owned(),
        _ => login.to_string(),
    }
}

impl Context {
    pub(crate) fn new(project: &Project, files: &Arc<MeshFiles>, role: Role) -> Self {
        Self { project: project.clone(), files: Arc::clone(files), role }
    }

    pub(crate) fn bus(&self) -> &Bus {
        &self.files.file().bus
    }

    pub(crate) fn protocol(&self) -> BrokerKind {
        match self.role {
            Role::Source => BrokerKind::Amqp,
            Role::Sole | Role::Target => BrokerKind::Nats,
        }
    }

    /// Returns whether this is a target before the first `arm`, so that nobody has its credentials.
    pub(crate) fn is_unused(&self) -> bool {
        self.role == Role::Target && !self.project.was_armed()
    }

    /// Returns whether the NATS streams have been created. A restored backup has no floors.
    pub(crate) fn has_streams(&self) -> bool {
        let has_run_on_nats = self.role == Role::Sole && self.project.controller_dir().exists();
        let is_growing = self.project.growth_marker().exists();
        !is_growing && (has_run_on_nats || self.project.floors_file().exists())
    }

    /// Returns the accounts that the files define, whether or not they have a secret.
    pub(crate) fn accounts(&self) -> Vec<Account> {
        let account = |user: &User| {
            Some(Account {
                name: user.display_name(),
                // The composer has validated the name.
                login: self.login(user)?.parse().ok()?,
                principal: user.principal().clone(),
                file: self.credential_file(user),
            })
        };
        self.files.composition().users().iter().filter_map(account).collect()
    }

    /// Returns `None` for a user that exists only on NATS.
    pub(super) fn login(&self, user: &User) -> Option<String> {
        match self.protocol() {
            BrokerKind::Amqp => self.files.composition().amqp_login(user),
            BrokerKind::Nats => Some(user.name().to_owned()),
        }
    }

    pub(crate) fn controller_credential(&self) -> PathBuf {
        self.project.controller_credential(self.protocol())
    }

    pub(crate) fn credential_file(&self, user: &User) -> PathBuf {
        // The controller's credentials stay out of the modules' directory.
        if user.name() == self.bus().controller_user() {
            return self.controller_credential();
        }
        if user.name() == self.bus().controller_edge_user() {
            return self.project.controller_edge_credential();
        }
        let awaits_cutover = self.role == Role::Target && !user.account().is_federation();
        let dir = if awaits_cutover {
            self.project.target_credentials_dir()
        } else {
            self.credentials_dir()
        };
        dir.join(format!("{}.json", user.display_name()))
    }

    pub(crate) fn credentials_dir(&self) -> PathBuf {
        self.project.credentials_dir(&self.files)
    }

    /// Reads the record of a user's secret. It does not wait for the store's lock, which an operation
    /// can hold for a long time.
    pub(crate) fn secret(&self, login: &str) -> Result<Option<Record>> {
        let Ok(login) = UserName::new(login) else { return Ok(None) };
        Ok(SecretStore::read_record(&self.project.store_dir(self.protocol()), &login)?)
    }

    /// Like [`secret`](Self::secret), for a host, a builder or a module.
    pub(crate) fn secret_of(&self, user: &Principal) -> Result<Option<Record>> {
        let (kind, name) = user.inbox_tokens();
        self.secret(&match self.protocol() {
            BrokerKind::Amqp => user.amqp_user(),
            BrokerKind::Nats => format!("{kind}.{name}"),
        })
    }

    pub(crate) fn hash_method(&self) -> Method {
        match self.protocol() {
            BrokerKind::Amqp => Method::Rabbit,
            BrokerKind::Nats => Method::from_bus(self.bus()),
        }
    }

    /// Returns the endpoint of a single server with passwords.
    pub(super) fn endpoint(&self, url: BrokerUrl, trust: ServerTrust) -> Endpoint {
        let modules = self.files.mesh().modules();
        let named = modules.filter_map(|it| Some((it.manifest.name.clone(), it.consumer.clone()?)));
        let (legacy, consumers) = match self.protocol() {
            BrokerKind::Amqp => (self.files.file().legacy_modules(), BTreeMap::new()),
            BrokerKind::Nats => (LegacyModules::default(), named.collect()),
        };
        let assignments = self.files.file().assignments.iter();
        Endpoint {
            url,
            servers: Vec::new(),
            trust,
            legacy,
            consumers,
            successors: assignments.map(|it| (it.module.clone(), it.successors.clone())).collect(),
            creds_files: BTreeMap::new(),
        }
    }

    pub(super) fn trust(&self, trust: &BrokerTrust) -> Result<ServerTrust> {
        Ok(match trust {
            BrokerTrust::Pinned(pins) => ServerTrust::Pinned(pins.clone()),
            BrokerTrust::CaFile(path) => tls::read_authorities(&self.project.resolve(path))?,
            BrokerTrust::SystemRoots => ServerTrust::SystemRoots,
        })
    }

    pub(crate) fn genesis(&self) -> Genesis<'_> {
        // From `arm` on, the target accepts events only while it is switched to.
        let may_be_fenced = self.role != Role::Sole && self.project.was_armed();
        let delivery = self.files.mesh().modules().flat_map(|module| {
            module.consumers().into_iter().map(|consumer| (consumer, module.manifest.delivery))
        });
        Genesis::new(self.files.composition().topology())
            .with_delivery(delivery.collect())
            .with_fence(may_be_fenced)
            .with_floors(FloorFile::new(self.project.floors_file()))
    }
}
