//! Accounts and users that the server's owner issues as JWTs.
//!
//! The secret store still has a record for each user, because it holds the state: live, revoked or
//! deactivated. Its passwords are never delivered or used.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_admin::genesis;
use mesh_core::credential::{Credential, MAX_DOCUMENT_BYTES};
use mesh_core::name::UserName;
use mesh_manifest::AdoptedServer;
use mesh_policy::compose::jwt::{JwtExport, JwtUser, RevokedUser};
use mesh_secrets::{Endpoint, SecretStore};
use mesh_server::adoption::{self, UserJwt};

use super::probe::{self, AdoptedClients, ClientKey};
use super::{Adopted, Progress, not_checked, restore_file};
use crate::broker::activation::Activation;
use crate::broker::config::Config;
use crate::broker::context::{Account, Context, display_name};
use crate::broker::health::{Inspection, Scope, Traffic};
use crate::broker::interface::{Action, Broker, Changed, Loaded, Owner, Review, no_tokens};
use crate::broker::issued;
use crate::error::{Error, ErrorKind, Result};
use crate::project::now;
use crate::read;

const CONCURRENT_LOGINS: usize = 16;

#[derive(Debug, Clone)]
pub(crate) struct Jwt(pub(in crate::broker) Adopted);

#[async_trait]
impl Broker for Jwt {
    fn context(&self) -> &Context {
        &self.0.context
    }

    fn owner(&self) -> Owner {
        Owner::Other
    }

    fn endpoint(&self) -> Result<Endpoint> {
        self.0.endpoint()
    }

    async fn confirm_current(&self) -> Result<()> {
        Err(Error::unavailable("JWT accounts show no history", "ask the server's owner"))
    }

    async fn prepare(&self, action: Action<'_>) -> Result<()> {
        match action {
            Action::Restore(_, store) | Action::ReplaceSecrets(_, store) => {
                self.plan(Some(self.context()), store).await.map(drop)
            }
            // Each token is a new user, which only the owner can issue.
            Action::IssueToken(node) => Err(no_tokens("JWT accounts", node)),
            Action::RunHost => self.0.check_hosts().await,
            Action::Change | Action::IssueMissing | Action::Reissue(..) | Action::Export => Ok(()),
        }
    }

    /// The owner decides where the users go, so only the server's limits can be checked.
    async fn plan(&self, old: Option<&Context>, _: &SecretStore) -> Result<Review> {
        if self.0.stays_away(old).await {
            return Ok(Review::default());
        }
        let mut preflight = self.0.preflight(self.read_claims()?.is_some()).await?;
        if let Some(snapshot) = &preflight.snapshot {
            preflight.findings.extend(adoption::check_limits(snapshot, self.0.requirements()));
        }
        preflight.into_review()
    }

    /// Clients must trust a renewed certificate before the owner's reload activates it.
    async fn sync_accounts(&self, store: &SecretStore, changed: &Changed) -> Result<Activation> {
        issued::refresh(self.context(), &self.endpoint()?)?;
        let activation = self.send_and_confirm(store, &[]).await?;
        if self.0.is_away().await {
            return Ok(activation);
        }
        self.require_creds(store, &changed.deactivated)?;
        if let Progress::Waiting(_) = self.import_progress().await? {
            self.0.wait_for_owner(|| self.import_progress()).await?;
        }
        Ok(activation)
    }

    async fn send_and_confirm(
        &self,
        store: &SecretStore,
        staged: &[UserName],
    ) -> Result<Activation> {
        let old = (!staged.is_empty()).then(|| self.export(store)).transpose()?;
        let publication = async {
            self.0.save(&self.render(store, staged)?)?;
            if self.0.is_away().await {
                return Ok(self.0.defer());
            }
            let activation = self.0.wait_for_owner(|| self.progress()).await?;
            self.0.record_installation().map(|()| activation)
        };
        self.0.or_roll_back(old, publication).await
    }

    async fn send_accounts(&self, store: &SecretStore) -> Result<()> {
        self.0.save(&self.export(store)?)
    }

    /// The mesh gives only new users a secret, so there is no old one.
    async fn complete_rotation(&self, _: &[Account]) -> Result<Activation> {
        Ok(Activation::Live)
    }

    async fn remove_users(
        &self,
        store: &SecretStore,
        users: &BTreeSet<UserName>,
    ) -> Result<Activation> {
        let mut activation = self.send_and_confirm(store, &[]).await?;
        if let Some(Error { message, hint, .. }) = self.require_creds(store, users).err() {
            activation.merge(Activation::Unverified(vec![format!("{message}; {hint}")]));
        }
        Ok(activation)
    }

    /// The logins stand in for the passwords, which are not used. A user without a `.creds` file on
    /// this machine cannot be tried, and so may be admitted.
    async fn loaded_accounts(&self) -> Result<Loaded> {
        self.progress().await?.require_done()?;
        let Some(export) = self.read_claims()? else { return Ok(Loaded::new()) };
        let admitted = BTreeSet::from_iter(export.users.iter().map(|user| &user.creds));
        let mut loaded = Loaded::new();
        for Account { name, login, .. } in self.context().accounts() {
            let creds = self.0.creds_file(&name).unwrap_or_default();
            if !can_test(&creds) {
                loaded.insert(login.to_string(), String::new());
            } else if admitted.contains(&creds) {
                let hash = self.context().secret(login.as_str())?.map(|it| it.verifier);
                loaded.extend(hash.map(|hash| (login.to_string(), hash.as_str().to_owned())));
            }
        }
        Ok(loaded)
    }

    fn export(&self, store: &SecretStore) -> Result<String> {
        self.render(store, &[])
    }

    async fn inspect_servers(&self, traffic: Traffic, inspection: &mut Inspection) -> Result<()> {
        self.0.inspect_servers(traffic, inspection, self.progress(), self.import_progress()).await;
        if inspection.scope == Scope::Audit
            && let Ok(Some(export)) = self.read_claims()
        {
            let part = unverified_revocations(&export);
            inspection.alarms.extend(part.as_deref().map(not_checked));
        }
        Ok(())
    }

    async fn inspect_streams(&self, inspection: &mut Inspection) -> Result<genesis::Status> {
        self.0.inspect_streams(inspection).await
    }
}

impl Jwt {
    pub(in crate::broker) fn new(context: Context, server: AdoptedServer) -> Self {
        Self(Adopted::new(context, server, "mesh-accounts.json"))
    }

    pub(in crate::broker) fn clients(&self) -> AdoptedClients {
        AdoptedClients { server: self.0.clone(), key: ClientKey::Name }
    }

    fn render(&self, store: &SecretStore, staged: &[UserName]) -> Result<String> {
        let config = Config::new(self.context(), store, staged)?;
        let creds_file = |name: &str| self.0.creds_file(name).unwrap_or_default();
        let revoked = store.inactive().map(|login| display_name(store, login));
        let revoked = revoked.map(|name| RevokedUser { creds: creds_file(&name), name });
        let export = JwtExport::new(config.composition(), revoked.collect(), creds_file);
        Ok(format!("{:#}\n", serde_json::json!(export)))
    }

    fn read_claims(&self) -> Result<Option<JwtExport>> {
        Ok(serde_json::from_str(&self.0.file.read()?).ok())
    }

    /// Checks the users whose `.creds` files are on this machine. The controller's must be.
    async fn progress(&self) -> Result<Progress> {
        let Some(export) = self.read_claims()? else { return Ok(restore_file()) };
        let file = self.0.file.path().display();
        let waiting = |step| Ok(Progress::Waiting(step));

        let bus = self.context().bus();
        let controllers = [bus.controller_user(), bus.controller_edge_user()];
        let mut issued = Vec::new();
        for user in &export.users {
            match read_jwt(&user.creds) {
                Some(jwt) => issued.push((user, jwt)),
                None if controllers.contains(&user.name) || Path::new(&user.creds).exists() => {
                    let creds = &user.creds;
                    return waiting(format!("issue the JWTs in {file}; {creds} has none yet"));
                }
                None => {}
            }
        }
        if let Some(step) = misplaced_user(&issued) {
            return waiting(step);
        }
        let outdated = issued
            .iter()
            .filter(|(user, jwt)| jwt.permissions().is_some_and(|claims| *claims != user.nats));
        let outdated = Vec::from_iter(outdated.map(|(user, _)| user.name.as_str()));
        if !outdated.is_empty() {
            let users = some_of(&outdated);
            return waiting(format!(
                "issue {users} again with the permissions in {file}, and revoke the old JWTs"
            ));
        }

        let active = issued.iter().map(|(user, _)| (user.name.as_str(), user.creds.as_str()));
        let refused = self.refused_users(active.collect()).await?;
        if !refused.is_empty() {
            let users = some_of(&refused);
            return waiting(format!(
                "the server refuses {users}: push the accounts, or replace JWTs that have expired or \
                 were revoked"
            ));
        }
        let edge = self.0.require_login(&self.0.edge_credential()).await?;
        for user in export.revoked.iter().filter(|user| can_test(&user.creds)) {
            let credential = self.credential_for(&user.creds)?;
            // The members receive a pushed account at different times.
            let is_admitted = probe::log_in(&credential).await?.is_some()
                || (edge.is_clustered()
                    && !self.0.log_in_to_members(&edge, &credential).await?.is_empty());
            if is_admitted {
                return waiting(format!("revoke {}, and push the account", user.name));
            }
        }
        let clients = edge.clients(self.0.expected_members()).await.map_err(probe::failed)?;
        Ok(Progress::Done(self.0.activation(&edge, clients.keys())))
    }

    async fn import_progress(&self) -> Result<Progress> {
        let file = self.0.file.path().display();
        let remedy = format!(
            "set up its export and import as in {file}, then push both accounts in that order"
        );
        self.0.import_progress(&remedy).await
    }

    /// Logs in with each user's `.creds` file, given as a name and a path.
    async fn refused_users<'u>(&self, users: Vec<(&'u str, &'u str)>) -> Result<Vec<&'u str>> {
        let endpoint = self.endpoint()?;
        let mut logins = Vec::new();
        for (name, creds) in users {
            let credential = endpoint.credential_with_creds_file(&probe::principal(), creds)?;
            logins.push(async move {
                Ok::<_, Error>(probe::log_in(&credential).await?.is_none().then_some(name))
            });
        }
        let refused: Vec<_> =
            stream::iter(logins).buffered(CONCURRENT_LOGINS).try_collect().await?;
        Ok(refused.into_iter().flatten().collect())
    }

    fn credential_for(&self, creds: &str) -> Result<Credential> {
        let endpoint = self.endpoint()?;
        Ok(endpoint.credential_with_creds_file(&probe::principal(), creds)?)
    }

    /// Fails if a user's revocation cannot be observed, because its `.creds` file is not here or has
    /// expired.
    fn require_creds(&self, store: &SecretStore, logins: &BTreeSet<UserName>) -> Result<()> {
        for name in logins.iter().map(|login| display_name(store, login)) {
            if let Some(creds) = self.0.creds_file(&name).filter(|creds| !can_test(creds)) {
                let file = self.0.file.path().display();
                let message =
                    format!("cannot check that {name} has lost access without a current {creds}");
                let hint = format!("have the server's owner revoke the users that {file} lists");
                return Err(Error::new(ErrorKind::NeedsReload, message, hint));
            }
        }
        Ok(())
    }

    /// Returns the users whose JWTs cannot be checked, because their `.creds` files are not here.
    pub(in crate::broker) fn unverified_users<'u>(
        &self,
        users: impl Iterator<Item = &'u str>,
    ) -> Vec<String> {
        let describe = |name| {
            let creds = self.0.creds_file(name).filter(|creds| read_jwt(creds).is_none())?;
            let file = self.0.file.path().display();
            Some(format!(
                "{name} cannot log in until the server's owner has issued it as in {file}, and saved \
                 it as {creds}"
            ))
        };
        users.filter_map(describe).collect()
    }

    /// Lists the parts of the accounts file that no client can check.
    pub(in crate::broker) async fn unverified(&self) -> Result<Vec<String>> {
        Ok([self.unverified_claims()?, self.0.unverified().await?].concat())
    }

    fn unverified_claims(&self) -> Result<Vec<String>> {
        let Some(export) = self.read_claims()? else { return Ok(Vec::new()) };
        let mut absent = Vec::new();
        let mut scoped = Vec::new();
        for user in &export.users {
            match read_jwt(&user.creds) {
                None => absent.push(user.name.as_str()),
                Some(jwt) if jwt.permissions().is_none() => scoped.push(user.name.as_str()),
                Some(_) => {}
            }
        }

        let mut parts = vec![
            "the limits of accounts and users, and that the exports are private".to_owned(),
            "that JWTs which have been replaced are revoked".to_owned(),
        ];
        for (users, part, reason) in [
            (absent, "the users", "their .creds files are not on this machine"),
            (scoped, "the permissions of", "their JWTs have none, so they need a scoped key"),
        ] {
            if !users.is_empty() {
                parts.push(format!("{part} {}: {reason}", some_of(&users)));
            }
        }
        parts.extend(unverified_revocations(&export));
        Ok(parts)
    }
}

fn unverified_revocations(export: &JwtExport) -> Option<String> {
    let revoked = export.revoked.iter().filter(|user| !can_test(&user.creds));
    let users = Vec::from_iter(revoked.map(|user| user.name.as_str()));
    let reason = "this machine has no current .creds files for them";
    (!users.is_empty()).then(|| format!("the revocation of {}: {reason}", some_of(&users)))
}

/// Returns whether a refused login with this file would show a revocation.
fn can_test(creds: &str) -> bool {
    read_jwt(creds).is_some_and(|jwt| !jwt.has_expired(now()))
}

fn read_jwt(path: &str) -> Option<UserJwt> {
    UserJwt::from_creds(&read::text(Path::new(path), MAX_DOCUMENT_BYTES).ok()?)
}

/// Returns a step unless the users are divided among the accounts as the export says.
fn misplaced_user(issued: &[(&JwtUser, UserJwt)]) -> Option<String> {
    let mut first_by_name = BTreeMap::new();
    let mut first_by_key = BTreeMap::new();
    for (user, jwt) in issued {
        let (other, other_jwt) = *first_by_name.entry(&user.account).or_insert((user, jwt));
        if other_jwt.account() != jwt.account() {
            return Some(format!("issue {} and {} in the same account", other.name, user.name));
        }
        let other = first_by_key.entry(jwt.account()).or_insert(user);
        if other.account != user.account {
            return Some(format!(
                "issue {} and {} in separate accounts; a single one needs `isolation = \"one-account\"`",
                other.name, user.name
            ));
        }
    }
    None
}

/// Joins the first few names of a list that may have thousands.
fn some_of(names: &[&str]) -> String {
    const SHOWN: usize = 5;
    match names.split_at_checked(SHOWN) {
        Some((shown, rest @ [_, ..])) => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
