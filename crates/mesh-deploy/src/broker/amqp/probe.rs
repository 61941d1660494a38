//! Checks that the broker lets the mesh's users work.
//!
//! The other checks log in as the controller, who may do anything, and compare the permissions as
//! text. Neither notices a broker that demands more than those permissions grant. This one logs in as
//! a publisher, a consumer and a caller, and makes their requests. One user of each kind is enough,
//! because the comparison shows that the others have permissions of the same form.

use std::collections::BTreeMap;

use mesh_admin::genesis::{Alarm, AlarmKind, SkippedCheck, Status};
use mesh_core::identity::Principal;
use mesh_core::name::ConsumerName;
use mesh_core::port::BrokerAccounts as _;
use mesh_core::tool::ToolRef;
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};
use mesh_manifest::Mesh;
use mesh_transport_amqp::management::{ManagementApi, Probe, Verdict, probe};
use tokio::time::timeout;

use super::Amqp;
use super::inspect::API_TIMEOUT;
use crate::broker::context::Account;
use crate::broker::interface::Broker as _;
use crate::broker::issued;
use crate::project::BrokerKind;

const HINT: &str = "the user has the permissions of the mesh files, so compare the broker's version \
    and limits with docs/reference/brokers.md";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Publish,
    Consume,
    Call,
}

impl Work {
    fn describe(self) -> &'static str {
        match self {
            Self::Publish => "publish events",
            Self::Consume => "receive events",
            Self::Call => "call tools",
        }
    }
}

/// Adds the refusals to `status`. The `excluded` users are known to have other permissions.
pub(super) async fn check(
    amqp: &Amqp,
    api: &ManagementApi,
    excluded: &[String],
    status: &mut Status,
) {
    let mut accounts = amqp.context.accounts();
    accounts.retain(|account| !excluded.contains(&account.name));
    let mut candidates = BTreeMap::<Work, Vec<_>>::new();
    for account in &accounts {
        for (work, probes) in work_of(amqp.context.files.mesh(), account) {
            candidates.entry(work).or_default().push((account, probes));
        }
    }
    // One login at a time needs the least room under the broker's limits on connections.
    for (work, candidates) in candidates {
        let work = work.describe();
        match timeout(API_TIMEOUT, first_verdict(amqp, api, &candidates)).await.ok().flatten() {
            Some((_, Verdict::Allowed)) => {}
            Some((Account { name, .. }, Verdict::Denied(error) | Verdict::NotAdmitted(error))) => {
                let message = format!("the broker does not let {name} {work}: {error}");
                status.alarms.push(Alarm::new(AlarmKind::Server, message, HINT));
            }
            None => status.genesis.unsupported.push(SkippedCheck::Other(format!(
                "whether modules may {work}: no credential in this directory could log in"
            ))),
        }
    }
}

/// Probes as the first candidate that can log in. A credential may be encrypted, moved or revoked.
async fn first_verdict<'a>(
    amqp: &Amqp,
    api: &ManagementApi,
    candidates: &[(&'a Account, Vec<Probe>)],
) -> Option<(&'a Account, Verdict)> {
    let address = amqp.endpoint().ok()?;
    for (account, probes) in candidates {
        let login = account.login.as_str();
        let is_active = amqp.context.secret(login).ok()?.is_some_and(|it| it.state.is_active());
        let credential = issued::read(&account.file, account, BrokerKind::Amqp);
        let Some(credential) = credential.filter(|_| is_active) else { continue };
        let credential = issued::redirect(&credential, &account.principal, &address).ok()?;
        let endpoint = mesh_sdk::Endpoint::from_credential(&credential).ok()?;
        let is_running = !api.connections(&account.principal).await.ok()?.is_empty();
        match probe(&endpoint, probes).await {
            // The module's own processes may fill its limit.
            Ok(Verdict::NotAdmitted(_)) if is_running => {}
            Ok(verdict) => return Some((account, verdict)),
            Err(_) => {}
        }
    }
    None
}

/// Returns the requests that one event or one call of this user takes, for each kind of its work.
fn work_of(mesh: &Mesh, account: &Account) -> Vec<(Work, Vec<Probe>)> {
    let publish = |subject: &MeshSubject| subject.to_subject().ok().map(Probe::Publish);
    let mut work = Vec::new();
    let Principal::Module { node, module } = &account.principal else { return work };
    let Some(manifest) = mesh.module(module).map(|module| &module.manifest) else { return work };
    if let Some(event) = manifest.emits.first() {
        let subject = MeshSubject::Event { module: module.clone(), event: event.clone() };
        work.push((Work::Publish, Vec::from_iter(publish(&subject))));
    }
    if !manifest.consumes.is_empty() {
        let consumer = ConsumerRef::new(StreamName::Events, ConsumerName::for_module(node, module));
        work.push((Work::Consume, consumer.amqp_queues().into_iter().map(Probe::Lookup).collect()));
    }
    if let Some(ToolRef { module, tool }) = manifest.calls.first().cloned() {
        let subject = MeshSubject::Tool { module, tool };
        let lookup = Probe::Lookup(subject.to_amqp().key);
        work.push((Work::Call, [lookup].into_iter().chain(publish(&subject)).collect()));
    }
    work
}
