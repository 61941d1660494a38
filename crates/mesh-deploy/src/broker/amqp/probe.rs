//! Checks that the broker lets the mesh's users work.
//!
//! The other checks log in as the controller, who may do anything, and compare the permissions as
//! text. Neither notices a broker that demands more than those permissions grant. This one logs in as
//! a publisher, a consumer and a caller, and makes their requests. One user of each kind is enough,
//! because the comparison shows that the others have permissions of the same form.

use std::collections::BTreeMap;
use std::fmt;

use mesh_admin::genesis::{Alarm, AlarmKind, SkippedCheck, Status};
use mesh_core::identity::Principal;
use mesh_core::name::ConsumerName;
use mesh_core::port::TransportError;
use mesh_core::tool::ToolRef;
use mesh_core::topology::{ConsumerRef, MeshSubject, StreamName};
use mesh_manifest::Mesh;
use mesh_sdk::Endpoint;
use mesh_transport_amqp::management::{ManagementApi, Probe, Verdict};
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

/// Why a kind of work has no verdict.
enum Unchecked {
    NoCredential,
    NoRoom(String),
    Failed(String, TransportError),
    TimedOut,
}

impl fmt::Display for Unchecked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoCredential => f.write_str("this directory has no readable credential of one"),
            Self::NoRoom(user) => write!(f, "{user} is connected, and has no room under its limit"),
            Self::Failed(user, error) => write!(f, "the check as {user} failed: {error}"),
            Self::TimedOut => write!(f, "the broker did not answer within {API_TIMEOUT:?}"),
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
        let verdict = timeout(API_TIMEOUT, first_refusal(amqp, api, &candidates)).await;
        match verdict.unwrap_or(Err(Unchecked::TimedOut)) {
            Ok(None) => {}
            Ok(Some((Account { name, .. }, error))) => {
                let message = format!("the broker does not let {name} {work}: {error}");
                status.alarms.push(Alarm::new(AlarmKind::Server, message, HINT));
            }
            Err(reason) => {
                let check = format!("whether modules may {work}: {reason}");
                status.genesis.unsupported.push(SkippedCheck::Other(check));
            }
        }
    }
}

/// Probes as the first candidate that can log in, and returns it if the broker refuses its work.
async fn first_refusal<'a>(
    amqp: &Amqp,
    api: &ManagementApi,
    candidates: &[(&'a Account, Vec<Probe>)],
) -> Result<Option<(&'a Account, TransportError)>, Unchecked> {
    let mut reason = Unchecked::NoCredential;
    for (account, probes) in candidates {
        let Some(endpoint) = endpoint_of(amqp, account) else { continue };
        reason = match api.probe(&endpoint, probes).await {
            Ok(Verdict::Allowed) => return Ok(None),
            Ok(Verdict::Denied(error) | Verdict::NotAdmitted(error)) => {
                return Ok(Some((account, error)));
            }
            Ok(Verdict::NoRoom) => Unchecked::NoRoom(account.name.clone()),
            Err(error) => Unchecked::Failed(account.name.clone(), error),
        };
    }
    Err(reason)
}

/// Returns `None` if the credential is encrypted, moved or revoked.
fn endpoint_of(amqp: &Amqp, account: &Account) -> Option<Endpoint> {
    amqp.context.secret(account.login.as_str()).ok()?.filter(|it| it.state.is_active())?;
    let credential = issued::read(&account.file, account, BrokerKind::Amqp)?;
    let address = amqp.endpoint().ok()?;
    let credential = issued::redirect(&credential, &account.principal, &address).ok()?;
    Endpoint::from_credential(&credential).ok()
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
