//! The state of each user's secret, as recorded and as the brokers show it.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::time::Timestamp;
use mesh_cutover::Phase;
use mesh_secrets::State;
use serde::Serialize;

use super::accounts::Stores;
use crate::broker::Broker;
use crate::broker::context::{Role, display_name};
use crate::deployment::Deployment;
use crate::error::Result;
use crate::project::Project;
use crate::project::files::MeshFiles;

/// The result of [`Project::credentials`].
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct CredentialList {
    /// The users that have or had a credential.
    pub users: Vec<CredentialInfo>,
    /// The people who have never had one.
    pub without_credential: Vec<String>,
    /// The invalid files in the secret stores, each with the reason.
    pub corrupt: Vec<String>,
}

/// The state of a user's secret.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct CredentialInfo {
    /// The user.
    pub user: String,
    /// `live`, `undelivered`, `revoked` or `deactivated`.
    pub state: &'static str,
    /// Whether every broker shows that state now. If not, an old secret may still work.
    pub confirmed: bool,
    /// When the secret was generated or taken over.
    pub created: Timestamp,
    /// The keys that the credential was encrypted to.
    pub recipients: Vec<String>,
    /// Whether the mesh file configures another bcrypt cost than the secret uses.
    pub outdated: bool,
    /// Whether a rotation was interrupted.
    pub rotating: bool,
}

/// What a broker should have for a user.
struct Expected {
    user: String,
    login: String,
    /// `None` if it should refuse the user.
    hash: Option<String>,
}

impl Project {
    /// Lists the state of each user's secret, and compares it with the brokers. A note gives the
    /// reason if a state is not [confirmed](CredentialInfo::confirmed).
    ///
    /// # Errors
    /// Fails if the mesh has never been applied, or a secret store is unreadable.
    pub async fn credentials(&self) -> Result<CredentialList> {
        let deployment = self.applied_deployment()?;
        let mut stores = Stores::lock(self, "mesh credential list").await?;
        let mut list = CredentialList::default();
        let mut users = BTreeMap::new();
        let mut checks = Vec::new();
        for broker in deployment.brokers.iter() {
            let store = stores.get(broker.protocol())?;
            let outdated: BTreeSet<_> = store.outdated(broker.context().hash_method()).collect();
            let mut expected = Vec::new();
            for (login, record) in store.records() {
                let user = display_name(store, login);
                if can_log_in(broker, users.contains_key(&user))? {
                    let hash = store.active(login.as_str()).map(|it| it.as_str().to_owned());
                    expected.push(Expected { user: user.clone(), login: login.to_string(), hash });
                }
                users.entry(user.clone()).or_insert_with(|| CredentialInfo {
                    user,
                    state: state_name(record.state),
                    confirmed: true,
                    created: record.created,
                    recipients: record.recipients.iter().map(ToString::to_string).collect(),
                    outdated: outdated.contains(login),
                    rotating: record.next.is_some() || record.document.is_some(),
                });
            }
            checks.push((broker, expected));
            let corrupt = store.corrupt_files().iter();
            list.corrupt
                .extend(corrupt.map(|file| format!("{}: {}", file.path.display(), file.reason)));
        }
        // A slow broker must not delay a revocation.
        drop(stores);
        for (broker, expected) in checks.into_iter().filter(|(_, it)| !it.is_empty()) {
            for user in self.unconfirmed_users(broker, expected).await {
                users.entry(user).and_modify(|info| info.confirmed = false);
            }
        }
        let people = deployment.files.file().people.iter().map(|it| format!("person.{}", it.name));
        list.without_credential = people.filter(|person| !users.contains_key(person)).collect();
        list.users = users.into_values().collect();
        Ok(list)
    }

    async fn unconfirmed_users(
        &self,
        broker: &dyn Broker,
        mut users: Vec<Expected>,
    ) -> Vec<String> {
        match broker.loaded_accounts().await {
            Ok(loaded) => {
                users.retain(|user| loaded.get(&user.login) != user.hash.as_ref());
                if !users.is_empty() {
                    self.note(
                        "unconfirmed: the broker does not show these states; see `mesh status`",
                    );
                }
            }
            Err(error) => self.note(format!("unconfirmed: {error}")),
        }
        users.into_iter().map(|it| it.user).collect()
    }

    /// Returns the users of `files` that are locked out whatever their permissions, each with its
    /// [state](CredentialInfo::state). It reads only the state directory, which need not exist.
    ///
    /// # Errors
    /// Fails if that directory is unreadable.
    pub fn locked_out(&self, files: MeshFiles) -> Result<BTreeMap<String, &'static str>> {
        self.refuse_during_restore()?;
        let mut states = BTreeMap::new();
        for broker in Deployment::new(self, files)?.brokers.iter() {
            for account in broker.accounts() {
                if let Some(record) = broker.context().secret(account.login.as_str())? {
                    states.entry(account.name).or_insert(record.state);
                }
            }
        }
        let inactive = states.into_iter().filter(|(_, state)| !state.is_active());
        Ok(inactive.map(|(user, state)| (user, state_name(state))).collect())
    }
}

/// Returns whether a user's secret on this broker matters, given whether it also has one on RabbitMQ.
fn can_log_in(broker: &dyn Broker, is_on_source: bool) -> Result<bool> {
    let context = broker.context();
    Ok(match context.role {
        Role::Sole => true,
        Role::Source => context.project.cutover_phase()? != Phase::Finishing,
        Role::Target => !context.is_unused() || (context.files.has_realms() && !is_on_source),
    })
}

fn state_name(state: State) -> &'static str {
    match state {
        State::Revoked => "revoked",
        State::Deactivated => "deactivated",
        State::Minted => "undelivered",
        _ => "live",
    }
}
