//! A virtual host on RabbitMQ or LavinMQ.
//!
//! Every change goes through the [`management`] API. [`plan`] compares the mesh files with the
//! broker's [`export`], [`update`] applies them, and [`inspect`] finds the alarms.

mod export;
mod import;
mod inspect;
mod limits;
mod management;
mod placement;
mod plan;
mod policies;
mod probe;
mod queues;
mod update;

use std::collections::BTreeSet;

use async_trait::async_trait;
use mesh_admin::genesis;
use mesh_core::name::UserName;
use mesh_manifest::AmqpBroker;
use mesh_policy::compose::rabbit::{Definitions, PasswordHash};
use mesh_secrets::{Endpoint, SecretStore};
use mesh_transport_amqp::management::Release;

pub(crate) use self::export::Export;
use self::management::Management;
pub(crate) use self::update::Update;
use super::activation::Activation;
use super::config::{self, Config};
use super::context::{Account, Context};
use super::health::{Inspection, Traffic};
use super::interface::{Action, Broker, Changed, Loaded, Owner, Review, no_tokens};
use super::issued;
use crate::error::{Error, Result};

const LAVINMQ_WARNING: &str =
    "LavinMQ has no topic permissions, so it does not enforce `emits` or `calls`";
const LAVINMQ_HINT: &str = "see docs/reference/lavinmq.md";

#[derive(Debug, Clone)]
pub(crate) struct Amqp {
    context: Context,
    settings: AmqpBroker,
}

#[async_trait]
impl Broker for Amqp {
    fn context(&self) -> &Context {
        &self.context
    }

    fn owner(&self) -> Owner {
        Owner::Other
    }

    fn endpoint(&self) -> Result<Endpoint> {
        let AmqpBroker { url, trust, .. } = &self.settings;
        Ok(self.context.endpoint(url.clone(), self.context.trust(trust)?))
    }

    async fn confirm_current(&self) -> Result<()> {
        let management = self.management()?;
        management.confirm_current(&management.export().await?)
    }

    async fn prepare(&self, action: Action<'_>) -> Result<()> {
        match action {
            Action::Reissue(accounts, store) | Action::Restore(accounts, store) => {
                self.management()?.check_names(accounts, store).await
            }
            Action::ReplaceSecrets(accounts, store) => {
                let management = self.management()?;
                management.check_names(accounts, store).await?;
                management.check_exclusive(accounts).await
            }
            Action::IssueToken(node) => Err(no_tokens("RabbitMQ", node)),
            Action::Change | Action::IssueMissing | Action::RunHost | Action::Export => Ok(()),
        }
    }

    async fn plan(&self, old: Option<&Context>, store: &SecretStore) -> Result<Review> {
        if self.context.project.cutover_phase()?.is_active() {
            return plan::during_cutover(self, store).await;
        }
        plan::compare(old.cloned().and_then(Self::new).as_ref(), self, store).await
    }

    async fn sync_accounts(&self, store: &SecretStore, _: &Changed) -> Result<Activation> {
        issued::refresh(&self.context, &self.endpoint()?)?;
        self.send_and_confirm(store, &[]).await
    }

    async fn send_and_confirm(
        &self,
        store: &SecretStore,
        staged: &[UserName],
    ) -> Result<Activation> {
        let config = Config::new(&self.context, store, staged)?;
        self.management()?.publish(&config, store).await
    }

    async fn send_accounts(&self, store: &SecretStore) -> Result<()> {
        self.send_and_confirm(store, &[]).await.map(drop)
    }

    /// RabbitMQ keeps the connections of an old password open.
    async fn complete_rotation(&self, accounts: &[Account]) -> Result<Activation> {
        let management = self.management()?;
        for account in accounts {
            management.disconnect(&account.principal).await?;
        }
        Ok(Activation::Live)
    }

    async fn remove_users(
        &self,
        _: &SecretStore,
        users: &BTreeSet<UserName>,
    ) -> Result<Activation> {
        self.management()?.remove_users(users).await
    }

    async fn loaded_accounts(&self) -> Result<Loaded> {
        Ok(self.management()?.export().await?.accounts())
    }

    fn export(&self, store: &SecretStore) -> Result<String> {
        let definitions = Config::new(&self.context, store, &[])?.amqp_definitions(self.vhost())?;
        // An import that stops at such a pattern would leave its user without topic permissions.
        limits::check_patterns(&definitions, Some(Release::MAX_PATTERN_BYTES))?;
        Ok(definitions.render())
    }

    async fn inspect_servers(&self, traffic: Traffic, inspection: &mut Inspection) -> Result<()> {
        if traffic == Traffic::Active {
            inspection.alarms.extend(inspect::nodes(self).await);
        }
        Ok(())
    }

    async fn inspect_streams(&self, inspection: &mut Inspection) -> Result<genesis::Status> {
        inspect::queues(self, inspection).await
    }
}

impl Amqp {
    /// Returns `None` unless the mesh file has `[bus.amqp]`.
    pub(crate) fn new(context: Context) -> Option<Self> {
        let settings = context.bus().amqp.clone()?;
        Some(Self { context, settings })
    }

    pub(crate) fn vhost(&self) -> &str {
        &self.settings.vhost
    }

    /// Reads the administrator's login.
    pub(crate) fn management(&self) -> Result<Management<'_>> {
        Management::new(self)
    }

    /// Returns what the broker has, or `None` if it does not answer.
    pub(crate) async fn observe(&self) -> Option<Export> {
        self.management().ok()?.export().await.ok()
    }

    /// Lets a restored directory override the change that `export` shows, but no later one.
    pub(crate) fn override_change(&self, export: &Export) -> Result<()> {
        let Some(id) = export.latest_change() else { return Ok(()) };
        Ok(self.management()?.history().record(id)?)
    }

    /// Returns the queues, bindings and permissions of all users, with placeholders as hashes.
    fn layout(&self) -> Result<Definitions> {
        let placeholder = |_: &str| Some(PasswordHash::from_parts([0; 4], [0; 32]));
        let layout =
            self.context.files.composition().rabbit_definitions(self.vhost(), &placeholder);
        layout.map_err(|error| Error::invalid(error, config::HINT))
    }
}
