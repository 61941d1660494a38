//! Applies the mesh files to the virtual host.

use mesh_core::credential::{BrokerUrl, Protocol, ServerAddress};
use mesh_policy::perm::Diff;
use mesh_secrets::SecretStore;

use super::export::Export;
use super::management::{Management, api_error};
use super::{Amqp, LAVINMQ_HINT, LAVINMQ_WARNING, queues};
use crate::broker::issued;
use crate::change::{Approval, Change};
use crate::error::{Error, Result};

/// The steps before and after the accounts are updated: first what the files [add](Self::add), and
/// then what they [remove](Self::remove).
pub(crate) struct Update<'a> {
    old: Option<&'a Amqp>,
    new: &'a Amqp,
    management: Management<'a>,
    /// The approved changes of the plan.
    changes: Vec<Change>,
}

impl<'a> Update<'a> {
    pub(crate) fn new(old: Option<&'a Amqp>, new: &'a Amqp, changes: Vec<Change>) -> Result<Self> {
        Ok(Self { old, new, management: new.management()?, changes })
    }

    pub(crate) async fn add(&self, store: &mut SecretStore, approvals: &[Approval]) -> Result<()> {
        let context = &self.new.context;
        let export = self.management.export().await?;
        if export.is_lavinmq() {
            context.project.note(format!("{LAVINMQ_WARNING}; {LAVINMQ_HINT}"));
        }
        self.management.confirm_current(&export)?;
        // An `apply` that changes nothing must not make the other copies outdated.
        let has_new_files =
            self.old.is_none_or(|old| old.context.files.sources != context.files.sources);
        if has_new_files || context.project.is_restored() {
            self.management.record_change(&export).await?;
        }
        self.keep_standalone_stores(&export, store)?;
        self.take_over_users(&export, store, approvals).await?;
        if let Some(old) = self.old.filter(|old| old.vhost() != self.new.vhost()) {
            old.management()?.remove_users(&store.users().cloned().collect()).await?;
        }
        self.create_queues().await
    }

    pub(crate) async fn remove(&self) -> Result<()> {
        let export = self.remove_bindings().await?;
        self.remove_obsolete_queues().await?;
        // Closing their new connections too would interrupt these users twice.
        if export.disconnects_on_permission_change() {
            return Ok(());
        }
        self.disconnect_narrowed_users().await
    }

    /// Gives a new mesh the ID by which services that ran with a URL find their deduplication stores.
    fn keep_standalone_stores(&self, export: &Export, store: &mut SecretStore) -> Result<()> {
        let is_new = store.users().next().is_none();
        if is_new
            && queues::was_standalone(export)
            && let BrokerUrl::Amqps { server, vhost } = &self.new.settings.url
            && let Some(id) =
                ServerAddress::from(server).mesh_id(&Protocol::Amqp { vhost: vhost.clone() })
        {
            store.set_mesh_id(&id)?;
        }
        Ok(())
    }

    async fn take_over_users(
        &self,
        export: &Export,
        store: &mut SecretStore,
        approvals: &[Approval],
    ) -> Result<()> {
        // The broker is checked again, because it may have changed since the plan was made.
        let takeovers = self.management.takeovers(export, store).await?;
        if !takeovers.is_empty() && !approvals.contains(&Approval::TakeOver) {
            return Err(Error::refused(
                "the broker's users have changed",
                "run this command again",
            ));
        }
        issued::prepare_dirs(&self.new.context)?;
        takeovers.into_iter().try_for_each(|takeover| self.management.take_over(takeover, store))
    }

    /// Creates new event queues and bindings before any publisher gains a permission. One import
    /// would do the opposite, and RabbitMQ confirms and drops an event that has no queue.
    async fn create_queues(&self) -> Result<()> {
        let is_new =
            |change: &Change| matches!(change, Change::Create { .. } | Change::Bind { .. });
        if self.changes.iter().any(is_new) {
            let definitions = queues::event_queues(&self.new.layout()?);
            self.management.api.import(&definitions).await.map_err(api_error)?;
        }
        Ok(())
    }

    /// Removes the approved bindings, and returns the definitions that confirm it.
    async fn remove_bindings(&self) -> Result<Export> {
        let mut unbound = self.changes.clone();
        unbound.retain(|change| matches!(change, Change::Unbind { .. }));
        for change in &unbound {
            if let Change::Unbind { queue, key, .. } = change {
                self.management.api.unbind(queues::EVENTS, queue, key).await.map_err(api_error)?;
            }
        }
        let export = self.management.export().await?;
        let remaining = queues::changes(self.old, self.new, &export, None).await?;
        if remaining.iter().any(|change| unbound.contains(change)) {
            return Err(Error::unavailable(
                "the broker did not remove a binding",
                "check the broker's log",
            ));
        }
        Ok(export)
    }

    /// Deletes the queues of removed tools and callers.
    async fn remove_obsolete_queues(&self) -> Result<()> {
        let Some(old) = self.old else { return Ok(()) };
        for queue in queues::obsolete(&old.layout()?, &self.new.layout()?) {
            self.management.api.delete_queue(&queue).await.map_err(api_error)?;
        }
        Ok(())
    }

    /// Disconnects the users that may have lost a permission, because an open channel would keep it.
    async fn disconnect_narrowed_users(&self) -> Result<()> {
        for account in self.new.context.accounts() {
            if self.changes.contains(&Change::Reset { user: account.name }) {
                self.management.disconnect(&account.principal).await?;
            }
        }
        let Some(old) = self.old else { return Ok(()) };
        let before = old.layout()?;
        let after = self.new.layout()?;
        let composition = self.new.context.files.composition();
        // A user has lost a permission if going back to the old files would widen it.
        let reversed = Diff::new(composition, old.context.files.composition());
        for change in reversed.users.into_iter().filter(|change| change.widens()) {
            let Some(user) = composition.user(change.name) else { continue };
            let login = user.principal().amqp_user();
            let is_own = |row: &&serde_json::Value| row["user"] == login;
            let has_other_rules = ["permissions", "topic_permissions"].iter().any(|section| {
                let old_rules = before.rows(section).iter().filter(is_own);
                let new_rules = after.rows(section).iter().filter(is_own);
                old_rules.ne(new_rules)
            });
            if has_other_rules {
                self.management.disconnect(user.principal()).await?;
            }
        }
        Ok(())
    }
}
