//! Manages the mesh's users through the management API.
//!
//! User names are global to a broker, and an import replaces passwords. A user is therefore changed
//! only if it is known to be this mesh's, or after its credential file has proved that.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use mesh_core::credential::Credential;
use mesh_core::identity::Principal;
use mesh_core::name::UserName;
use mesh_core::port::{BrokerAccounts as _, Restrictions, TransportError};
use mesh_core::topology::{ConsumerRef, StreamName};
use mesh_cutover::{FileJournal, Phase};
use mesh_policy::compose::rabbit::Definitions;
use mesh_secrets::{Method, SecretStore, State, StoreError, StoredVerifier};
use mesh_server::history::History;
use mesh_transport_amqp::management::ManagementApi;
use serde_json::json;

use super::export::{CHANGE_PATTERN, CHANGE_POLICY, Export};
use super::{Amqp, import, limits, placement};
use crate::broker::activation::Activation;
use crate::broker::config::Config;
use crate::broker::context::{Account, Context};
use crate::broker::history::outdated;
use crate::broker::interface::Broker as _;
use crate::broker::issued;
use crate::error::{Error, Result, error_chain};
use crate::project::{BrokerKind, now};

/// A client of the management API, for one mesh.
pub(crate) struct Management<'a> {
    amqp: &'a Amqp,
    pub(crate) api: ManagementApi,
}

/// An existing user, with the password that it keeps.
pub(super) struct Takeover {
    pub(super) account: Account,
    hash: StoredVerifier,
    /// `None` for a person whose credential is elsewhere.
    credential: Option<Credential>,
}

impl<'a> Management<'a> {
    pub(super) fn new(amqp: &'a Amqp) -> Result<Self> {
        let file = amqp.context.project.management_file();
        // The operator writes this file, usually with an editor's default mode.
        let _ = fs::set_permissions(&file, fs::Permissions::from_mode(0o600));
        let api = ManagementApi::from_file(&file, amqp.vhost()).map_err(|error| {
            let example = r#"{"url": "https://USER:PASSWORD@HOST:15671"}"#;
            let hint = format!(
                "put the login of the broker's administrator in {}, as {example}; \
                 create the directory with `mkdir -m 700` if it is missing; \
                 the path of any \"ca\" there is relative to that file",
                file.display()
            );
            Error::invalid(error_chain(&error), hint)
        })?;
        Ok(Self { amqp, api: api.with_controller(amqp.context.bus().controller_amqp_user()) })
    }

    /// Returns the number of deliveries to each event consumer so far. The result is empty if the
    /// broker has no statistics.
    pub(crate) async fn deliveries(&self) -> Result<BTreeMap<ConsumerRef, u64>> {
        let by_queue = self.api.deliveries().await.map_err(api_error)?;
        if by_queue.is_empty() {
            return Ok(BTreeMap::new());
        }
        let count = |consumer: &ConsumerRef| -> u64 {
            consumer.amqp_queues().iter().filter_map(|queue| by_queue.get(queue)).sum()
        };
        let specs = self.amqp.context.files.composition().topology().consumers().iter();
        let events = specs.map(|spec| &spec.reference).filter(|it| it.stream == StreamName::Events);
        Ok(events.map(|consumer| (consumer.clone(), count(consumer))).collect())
    }

    pub(crate) async fn export(&self) -> Result<Export> {
        let json = self.api.definitions().await.map_err(api_error)?;
        Ok(Export { json, vhost: self.amqp.vhost().to_owned() })
    }

    /// Returns the restrictions that a cutover needs for each user that is created now.
    fn fences(&self) -> Result<Option<BTreeMap<String, Restrictions>>> {
        let Context { project, files, .. } = &self.amqp.context;
        FileJournal::restrictions(&project.cutover_dir(), files.mesh())
            .map_err(|error| project.unreadable_journal(&error))
    }

    /// Returns whether `mesh cutover finish` has removed the users, or has given up a lost broker.
    /// Secrets then change only in the store, whose states still decide who may use the target.
    fn is_left(&self) -> Result<bool> {
        Ok(self.fences()?.is_none())
    }

    pub(super) fn history(&self) -> History {
        History::new(self.amqp.context.project.state_dir().join("secrets/amqp-history"))
    }

    /// Fails if the broker shows a change that this directory has not made.
    pub(super) fn confirm_current(&self, export: &Export) -> Result<()> {
        // A first installation takes over existing users only with their current credentials.
        if !self.amqp.context.project.applied_file().exists() {
            return Ok(());
        }
        match export.latest_change() {
            Some(id) if !self.history().read()?.iter().any(|own| own == id) => {
                Err(outdated("RabbitMQ has a change that this one lacks"))
            }
            _ => Ok(()),
        }
    }

    /// Gives the broker the ID of a change that is about to be made, unless this directory is
    /// outdated. `export` must be recent, because the broker has no conditional update.
    pub(crate) async fn record_change(&self, export: &Export) -> Result<()> {
        self.confirm_current(export)?;
        let mut vhosts = export.json["vhosts"].as_array().into_iter().flatten();
        if !vhosts.any(|row| row["name"] == self.amqp.vhost()) {
            return Ok(());
        }
        let policy = json!({
            "vhost": self.amqp.vhost(),
            "name": CHANGE_POLICY,
            "pattern": format!("{CHANGE_PATTERN}{}", self.history().record_new()?),
            "apply-to": "queues",
            "priority": 0,
            // A definition cannot be empty.
            "definition": { "max-length": 1 },
        });
        self.api.import(&json!({ "policies": [policy] })).await.map_err(api_error)
    }

    /// Fails if an import for the active users and `accounts` would reset an unknown password, or
    /// recreate another user. One of `accounts` that the mesh already manages may have any password.
    pub(super) async fn check_names(
        &self,
        accounts: &[Account],
        store: &SecretStore,
    ) -> Result<()> {
        if self.is_left()? {
            return Ok(());
        }
        let export = self.export().await?;
        let mut missing = export.missing_users(&self.amqp.context, store);
        // An interrupted `finish` has removed them, and does so again.
        if self.amqp.context.project.cutover_phase()? == Phase::Finishing {
            missing.clear();
        }
        missing.retain(|user| accounts.iter().all(|account| account.name != *user));
        if !missing.is_empty() {
            let message = format!("RabbitMQ no longer has these users: {}", missing.join(", "));
            return Err(Error::refused(message, "see `mesh apply --dry-run`"));
        }
        let active = store.users().filter(|user| store.active(user.as_str()).is_some());
        let mut logins: BTreeSet<_> = active.cloned().collect();
        for Account { login, .. } in accounts {
            if store.record(login.as_str()).is_some() && export.has_access(login.as_str()) {
                logins.remove(login);
            } else {
                logins.insert(login.clone());
            }
        }
        logins.retain(|login| export.is_foreign(login.as_str(), store));
        logins.retain(|login| !self.may_reset(login.as_str(), &export));
        Self::refuse(&logins)
    }

    /// Returns whether an unknown password is taken to be from after the backup that was restored.
    fn may_reset(&self, login: &str, export: &Export) -> bool {
        self.amqp.context.project.is_restored()
            && export.has_access(login)
            && !export.is_shared(login)
    }

    /// Fails if a new password would also affect the management API or another virtual host.
    pub(super) async fn check_exclusive(&self, accounts: &[Account]) -> Result<()> {
        if self.is_left()? {
            return Ok(());
        }
        let export = self.export().await?;
        let Some(account) = accounts.iter().find(|it| export.is_shared(it.login.as_str())) else {
            return Ok(());
        };
        let message = format!(
            "{} is also used outside the mesh: it has tags or another virtual host",
            account.login
        );
        let hint = format!(
            "change its password on the broker and in {}, then run `mesh apply`",
            account.file.display()
        );
        Err(Error::refused(message, hint))
    }

    /// Fails if another controller uses the virtual host, because two meshes would share their events.
    pub(super) fn check_vacant(&self, export: &Export) -> Result<()> {
        let own = self.amqp.context.bus().controller_amqp_user();
        let is_controller =
            |login| matches!(Principal::from_amqp_user(login), Some(Principal::Controller { .. }));
        let mut logins = export.rows("permissions").filter_map(|row| row["user"].as_str());
        let Some(other) = logins.find(|login| *login != own && is_controller(*login)) else {
            return Ok(());
        };
        let message = format!(
            "the virtual host {} has another mesh, whose controller is {other}",
            self.amqp.vhost()
        );
        Err(Error::refused(message, "give each mesh its own virtual host"))
    }

    /// Returns the existing users that the mesh can take over. Fails if it needs a name that it
    /// cannot take over.
    pub(super) async fn takeovers(
        &self,
        export: &Export,
        store: &SecretStore,
    ) -> Result<Vec<Takeover>> {
        let mut takeovers = Vec::new();
        let mut conflicts = BTreeSet::new();
        for account in self.amqp.context.accounts() {
            let login = account.login.as_str();
            let is_revoked = store.state(login) == Some(State::Revoked);
            if is_revoked || !export.is_foreign(login, store) {
                continue;
            }
            let is_needed = !account.is_optional() || store.active(login).is_some();
            let takeover = self.takeover(&account, export, store).await;
            if !matches!(takeover, Ok(Some(_))) && self.may_reset(login, export) {
                continue;
            }
            match takeover? {
                Some(takeover) => takeovers.push(takeover),
                None if is_needed || export.has_access(login) => {
                    conflicts.insert(account.login);
                }
                None => {}
            }
        }
        Self::refuse(&conflicts)?;
        Ok(takeovers)
    }

    async fn takeover(
        &self,
        account: &Account,
        export: &Export,
        store: &SecretStore,
    ) -> Result<Option<Takeover>> {
        let login = account.login.as_str();
        let is_managed = store.active(login).is_some() && !export.is_shared(login);
        if !export.has_access(login) {
            return Ok(None);
        }
        // The controller's credential is usually beside those of the modules.
        let files = [
            account.file.clone(),
            self.amqp.context.credentials_dir().join(format!("{login}.json")),
        ];
        let credential =
            files.iter().find_map(|file| issued::read(file, account, BrokerKind::Amqp));
        let mut hash = export.hash(login);
        match &credential {
            Some(credential) => {
                let endpoint = self.amqp.endpoint()?;
                let connection =
                    issued::connect_at(credential, &endpoint).await.map_err(|error| {
                        let message = format!(
                            "cannot log in with the credential of {login}: {}",
                            error.message
                        );
                        Error::refused(
                            message,
                            format!("update the file, or rotate a managed user; {}", error.hint),
                        )
                    })?;
                connection.transport().close(Duration::from_secs(5)).await;
                // If the broker uses another algorithm, the same password is hashed again.
                if let Some(login) = issued::login(credential).filter(|_| hash.is_none()) {
                    hash = Some(
                        Method::Rabbit.hash(login.password().expose()).map_err(StoreError::from)?,
                    );
                }
            }
            // This would revive an old password that a restore of the broker has brought back.
            None if account.is_optional() && is_managed => {
                let message = format!("the broker has another password for {login}");
                return Err(Error::refused(message, "rotate or revoke that credential first"));
            }
            None if account.is_optional() => {}
            None => return Ok(None),
        }
        Ok(hash.map(|hash| Takeover { account: account.clone(), hash, credential }))
    }

    fn refuse(conflicts: &BTreeSet<UserName>) -> Result<()> {
        if conflicts.is_empty() {
            return Ok(());
        }
        let users = Vec::from_iter(conflicts.iter().map(UserName::as_str)).join(", ");
        let hint = "if they belong to this mesh, set `credentials = \"DIR\"` at the top of the mesh \
            file to the directory with their USER.json files, and run `mesh apply`; otherwise give \
            this mesh its own virtual host, other names for its nodes and people, and \
            `controller = \"NAME\"` under `[bus]`";
        Err(Error::refused(
            format!("the broker already has these users, who would lose access: {users}"),
            hint,
        ))
    }

    /// Records an existing user in the secret store.
    pub(super) fn take_over(&self, takeover: Takeover, store: &mut SecretStore) -> Result<()> {
        let Takeover { account, hash, credential } = takeover;
        match (&credential, &account.principal) {
            (Some(credential), Principal::Controller { .. }) => {
                let endpoint = self.amqp.endpoint()?;
                let own = issued::redirect(credential, &account.principal, &endpoint)?;
                issued::write(&account.file, &own.to_document().map_err(StoreError::from)?)?;
            }
            // After a rotation, the module must still find its deduplication store.
            (Some(credential), Principal::Module { .. }) => {
                credential.mesh_id().map_or(Ok(()), |id| store.set_mesh_id(&id))?;
            }
            _ => {}
        }
        Ok(store.import(&account.login, hash, now())?)
    }

    /// Imports the definitions, deletes the inactive users, and reads the result back. The caller
    /// must [hold](crate::Project::hold_cutover) the cutover in its phase.
    pub(super) async fn publish(&self, config: &Config, store: &SecretStore) -> Result<Activation> {
        let Some(fences) = self.fences()? else { return Ok(Activation::Live) };
        let mut definitions = config.amqp_definitions(self.amqp.vhost())?;
        let before = self.export().await?;
        if self.amqp.context.project.cutover_phase()?.is_active() {
            definitions = keep_fences(definitions, &before, &fences);
        }
        let foreign = before.foreign_queues(&definitions);
        let definitions =
            before.adapt(limits::sparing(definitions, &foreign, before.max_pattern_bytes()));
        let nodes = self.api.nodes().await.map_err(api_error)?;
        let legacy = self.amqp.context.files.file().legacy_modules();
        let definitions = placement::choose_types(definitions, &before, &nodes, &legacy);
        let changes = definitions.difference(&before.json);
        if !changes.is_empty() {
            limits::check_patterns(&changes, before.max_pattern_bytes())?;
            self.record_change(&before).await?;
            placement::spread_replies(&self.api, &definitions, &before, &nodes).await;
            import::run(self, &definitions, &before).await?;
        }
        // A rotation reactivates a revoked user, who is then in the definitions.
        let is_wanted =
            |login: &str| definitions.rows("users").iter().any(|row| row["name"] == login);
        let unwanted =
            store.inactive().filter(|it| before.has_access(it.as_str()) && !is_wanted(it.as_str()));
        let unwanted: BTreeSet<_> = unwanted.cloned().collect();
        self.remove_users(&unwanted).await?;
        import::verify(&definitions, &self.export().await?)?;
        Ok(Activation::Live)
    }

    /// Ends the access of users, including their open connections.
    pub(super) async fn remove_users(&self, users: &BTreeSet<UserName>) -> Result<Activation> {
        if users.is_empty() || self.is_left()? {
            return Ok(Activation::Live);
        }
        self.record_change(&self.export().await?).await?;
        for login in users {
            let Some(user) = Principal::from_amqp_user(login.as_str()) else { continue };
            // A user without access to the virtual host may be someone else's.
            if self.api.restrictions(&user).await.map_err(api_error)?.is_some() {
                self.api.remove_user(&user).await.map_err(api_error)?;
            }
            self.disconnect(&user).await?;
            if self.api.restrictions(&user).await.map_err(api_error)?.is_some() {
                return Err(Error::unavailable(
                    format!("the broker did not remove {login}"),
                    "check the broker's log",
                ));
            }
        }
        Ok(Activation::Live)
    }

    /// Closes a user's connections, which would otherwise keep an old password or permission.
    pub(super) async fn disconnect(&self, user: &Principal) -> Result<()> {
        if !self.is_left()? && !self.api.connections(user).await.map_err(api_error)?.is_empty() {
            self.api.disconnect(user).await.map_err(api_error)?;
        }
        Ok(())
    }
}

/// Keeps an import from lifting a cutover's fences. A user with access keeps the permissions that it
/// has, and any other gets `fences` in the request that creates it, so it is never without them.
fn keep_fences(
    definitions: Definitions,
    existing: &Export,
    fences: &BTreeMap<String, Restrictions>,
) -> Definitions {
    definitions.map_permissions(|row| {
        let current = existing.rows("permissions").find(|it| it["user"] == row["user"]);
        let fence = row["user"].as_str().and_then(|login| fences.get(login));
        let created = || ManagementApi::restricted(row, fence.copied().unwrap_or_default());
        current.cloned().unwrap_or_else(created)
    })
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(super) fn api_error(error: TransportError) -> Error {
    let hint = "check that the broker is running, and .mesh/management.json, which also needs a \
        \"fingerprint\" or a \"ca\" unless the system trusts the certificate";
    Error::unavailable(error_chain(&error), hint)
}
