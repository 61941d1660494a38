//! The side effects. A task may have waited, so each reads the current state when it starts.

use mesh_core::credential::Secret;
use mesh_core::identity::Instance;
use mesh_core::json::JsonText;
use mesh_core::message::PublishId;
use mesh_core::name::NodeName;
use mesh_core::port::{AppendOptions, Connection, Position};
use mesh_core::provision::{
    GrantRequest, Handover, MAX_HANDOVER_BYTES, ProvisionKey, WithdrawRequest,
};
use mesh_core::topology::{MeshSubject, StreamName};
use mesh_sdk::provision::{ProvisioningClient, ProvisioningError};
use mesh_sdk::{Broker, RequestError, RequestOnly};
use metrics::counter;

use super::records::{BuildRecord, Grant, GrantKey, NodeRecord, Side, Write};
use super::state::Task;
use super::{Controller, DECLARATIONS, Link, PortError, Routing};
use crate::messages::{Sealed, Signed as _};
use crate::signed::Declaration;

impl Controller {
    pub(super) async fn execute(&self, task: &Task) -> Result<(), PortError> {
        match task {
            Task::PublishDeclaration(name, side) => self.publish_declaration(name, *side).await,
            Task::PublishBuild(number, side) => self.publish_build(*number, *side).await,
            Task::CallProvider(name, key) => self.call_provider(name, key).await,
            Task::RemoveToken(name, id) => {
                self.ports.deployment.remove_token(id).await?;
                Ok(self.edit(name, |node| _ = node.tokens.remove(id)).await?)
            }
        }
    }

    fn connection(&self, side: Side) -> &Connection {
        let source = self.ports.source.as_ref().filter(|_| side == Side::Source);
        &source.unwrap_or(&self.ports.target).streams
    }

    async fn publish_declaration(&self, name: &NodeName, side: Side) -> Result<(), PortError> {
        let current = {
            let state = self.state.lock();
            let declared = state.host(name).and_then(|host| host.declared.clone());
            let resends = state.observed.get(name).map(|observed| observed.resends);
            declared.zip(resends).filter(|_| state.sides().contains(&side))
        };
        let Some((declared, resends)) = current else { return Ok(()) };
        let revision = declared.revision;
        let content = JsonText::from_value(&declared.spec)?;
        let message = Declaration { node: name.clone(), revision, content }.sign(&self.key)?;
        let connection = self.connection(side);
        let mut options = AppendOptions::default();
        if let Some(log) = connection.log() {
            // After a conflict, the retry of this task reads the sequence again.
            let position = Position::LastBySubject(message.subject().clone());
            let last = log.read(StreamName::Nodes, position).await?;
            options.expected_last = Some(last.map_or(0, |stored| stored.sequence));
        }
        connection.streams()?.append(message, options).await?;
        counter!(DECLARATIONS).increment(1);
        if let Some(observed) = self.state.lock().observed.get_mut(name) {
            observed.published.insert(side, (revision, resends));
        }
        Ok(())
    }

    async fn publish_build(&self, number: u64, side: Side) -> Result<(), PortError> {
        let request = self.state.lock().builds.get(&number).map(|it| it.build.request.clone());
        let Some(request) = request else { return Ok(()) };
        let message = request.sign(MeshSubject::BuildRequest.to_subject()?, &self.key)?;
        let options =
            AppendOptions { id: Some(PublishId::new(&request.id)?), ..Default::default() };
        self.connection(side).streams()?.append(message, options).await?;
        let marked = self.commit(|state| {
            let record = state.builds.get(&number).cloned();
            let record = record.map(|it| Box::new(BuildRecord { published: Some(side), ..it }));
            Ok(vec![Write::Build(number, record)])
        });
        Ok(marked.await?)
    }

    /// Marks the outstanding builds as unpublished if the broker holds neither a request nor an
    /// outcome, as after a restore. Call it before any outcome is received.
    pub(super) async fn find_lost_builds(&self) -> Result<(), PortError> {
        let is_waiting =
            |it: &BuildRecord| it.build.outcome.is_none() && it.published == Some(Side::Target);
        if !self.state.lock().builds.values().any(is_waiting) {
            return Ok(());
        }
        let admin = self.connection(Side::Target).require_log()?;
        // A builder stores its outcome before it acknowledges the request, so this order finds one.
        for (stream, subject) in [
            (StreamName::Builds, MeshSubject::BuildRequest),
            (StreamName::Control, MeshSubject::Built),
        ] {
            if admin.read(stream, Position::LastBySubject(subject.to_subject()?)).await?.is_some() {
                return Ok(());
            }
        }
        let builds = &mut self.state.lock().builds;
        builds.values_mut().filter(|it| is_waiting(it)).for_each(|it| it.published = None);
        Ok(())
    }

    async fn call_provider(&self, name: &NodeName, key: &GrantKey) -> Result<(), PortError> {
        let consumer = Instance { node: name.clone(), module: key.module.clone() };
        let provision = ProvisionKey { provision: key.provision.clone(), consumer };
        let (grant, wanted) = {
            let state = self.state.lock();
            let plan = state.plans.get(name).and_then(|it| it.grants().find(|it| it.key == *key));
            let keys = state.host(name).map(|host| host.keys.clone());
            (state.nodes.get(name).and_then(|it| it.grant(key)).cloned(), plan.cloned().zip(keys))
        };
        if grant == Some(Grant::Withdrawing) {
            let request = &WithdrawRequest::new(provision);
            self.call(|client| async move { client.withdraw(&key.provider, request).await })
                .await?;
            return Ok(self.edit(name, |node| node.set_grant(key, None)).await?);
        }
        let Some((plan, keys)) = grant.and(wanted) else { return Ok(()) };
        let request = &GrantRequest::new(provision.clone(), plan.contributes)?;
        let fields = &plan.fields;
        let granted =
            self.call(|client| async move { client.grant(&key.provider, request, fields).await });
        let handover = Handover::new(provision, granted.await?).encode();
        // The host could not open a larger grant, and would refuse the whole declaration.
        let size = handover.as_str().len();
        if size > MAX_HANDOVER_BYTES {
            return Err(
                format!("the grant has {size} bytes; the limit is {MAX_HANDOVER_BYTES}").into()
            );
        }
        let handover = Sealed::new(&Secret::new(handover.as_str()), &keys)?;
        let store = |node: &mut NodeRecord| {
            // The node may have been removed or replaced during the call.
            let is_wanted = node.grant(key) != Some(&Grant::Withdrawing);
            if let Some(host) = node.host.as_mut().filter(|host| is_wanted && host.keys == keys) {
                // This forces a new declaration, which carries the grant.
                host.inputs = None;
                node.set_grant(key, Some(Grant::Granted { inputs: plan.digest, handover }));
            }
        };
        Ok(self.edit(name, store).await?)
    }

    /// Calls a provider on the target, and on the source if the request cannot reach it there.
    async fn call<T: Send, F>(
        &self,
        call: impl Fn(ProvisioningClient) -> F + Send,
    ) -> Result<T, PortError>
    where
        F: Future<Output = Result<T, ProvisioningError>> + Send,
    {
        let client = |link: &Link| {
            let broker = Broker::builder(link.requests.clone()).build_scoped::<RequestOnly>();
            broker.map(|broker| ProvisioningClient::new(&broker))
        };
        let result = call(client(&self.ports.target)?).await;
        let uses_source = self.state.lock().desired.routing != Routing::Target;
        match (result, &self.ports.source) {
            (
                Err(ProvisioningError::Request(
                    RequestError::Unavailable(_) | RequestError::Transport(_),
                )),
                Some(source),
            ) if uses_source => Ok(call(client(source)?).await?),
            (result, _) => Ok(result?),
        }
    }
}
