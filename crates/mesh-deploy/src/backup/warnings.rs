//! What goes back with a restore, and needs the operator's attention.

use std::collections::BTreeSet;

use mesh_control::controller::{SqliteStore, StoredKeys};
use mesh_core::credential::Fingerprint;
use mesh_core::identity::Principal;
use mesh_manifest::Bus;

use super::secrets::{Merged, MeshIds, Outcome};
use crate::broker::tls;
use crate::cutover::target;
use crate::deployment::Deployment;
use crate::error::Result;
use crate::project::files::MeshFiles;
use crate::project::{BrokerKind, DATABASE, Project};

/// The parts of a state whose return to an earlier value needs the operator's attention.
pub(super) struct Identity {
    mesh_ids: MeshIds,
    broker: BrokerKind,
    bus: Bus,
    certificate: Option<Fingerprint>,
}

impl Identity {
    pub(super) fn of(deployment: &Deployment) -> Result<Self> {
        let project = &deployment.project;
        Ok(Self {
            mesh_ids: MeshIds::of(project),
            broker: deployment.brokers.active()?.protocol(),
            bus: deployment.bus().clone(),
            certificate: tls::fingerprint(&project.bus_dir().certificate_file()),
        })
    }

    pub(super) fn differences(&self, restored: &Self) -> Vec<String> {
        // This is allowed, because someone may have run `mesh up` on a new machine first.
        if !self.mesh_ids.may_match(&restored.mesh_ids) {
            let step = "if that is a mistake, restore the previous state";
            return vec![format!(
                "the backup is of another mesh than the one that was here; {step}"
            )];
        }
        if (self.broker, restored.broker) == (BrokerKind::Nats, BrokerKind::Amqp) {
            return vec![format!("the mesh had moved to NATS; {}", target::STRANDED_HINT)];
        }
        let mut warnings = Vec::new();
        if self.bus.store_dir != restored.bus.store_dir {
            warnings.push(format!(
                "the events are in {}, but the backup's `store_dir` is {}; run `mesh apply` before \
                 `mesh up`, or the bus starts without them",
                self.bus.store_dir.as_str(),
                restored.bus.store_dir.as_str()
            ));
        }
        if self.bus.servers != restored.bus.servers {
            let step = "restore a later backup, or events may stay behind";
            warnings.push(format!("the backup lists other servers; {step}"));
        }
        if self.certificate.zip(restored.certificate).is_some_and(|(old, new)| old != new) {
            let step = "replace every copy of the credentials, and enrol the other nodes again";
            warnings.push(format!("the bus returns to its old certificate; {step}"));
        }
        warnings
    }
}

/// Warns that hosts will replace the `deployed` releases with those of the `restored` files.
pub(super) fn undone_releases(deployed: &MeshFiles, restored: &MeshFiles) -> Option<String> {
    let has_other_secrets = |name| {
        let [now, old] = [deployed, restored].map(|it| it.sources.releases.modules.get(name));
        now.zip(old).is_some_and(|(now, old)| now.secrets != old.secrets)
    };
    let mut changes = Vec::new();
    for now in deployed.mesh().modules().map(|it| &it.manifest).filter(|it| it.run.is_some()) {
        let name = &now.name;
        match restored.mesh().module(name).map(|it| &it.manifest).filter(|it| it.run.is_some()) {
            None => changes.push(format!("stop {name}")),
            Some(old) if old.version != now.version => changes
                .push(format!("return {name} from version {} to {}", now.version, old.version)),
            Some(old) if old.run != now.run => {
                changes.push(format!("return {name} to its old `[run]`"));
            }
            Some(_) if has_other_secrets(name) => {
                changes.push(format!("return {name} to its old secrets"));
            }
            Some(_) => {}
        }
    }
    let remedy = "to avoid that, restore a later backup; without one, run `mesh apply` before `mesh up`, \
        so that a node has the old release at most until the rollout reaches it";
    (!changes.is_empty()).then(|| format!("the hosts will {}; {remedy}", changes.join(", and ")))
}

/// Returns the keys in a project's controller database, if that is readable.
pub(super) async fn stored_keys(project: &Project) -> Option<StoredKeys> {
    let database = Some(project.controller_dir().join(DATABASE)).filter(|it| it.exists())?;
    StoredKeys::read(&SqliteStore::open(database).ok()?).await.ok()
}

/// Warns of a signing key that returns, and of the nodes whose latest enrolment the backup lacks.
/// `later` has the keys of the state that was replaced.
pub(super) fn undone_keys(
    later: Option<&StoredKeys>,
    restored: &StoredKeys,
    merged: &Merged,
) -> Vec<String> {
    let mut warnings = Vec::new();
    if restored.controller.is_some() && later.is_some_and(|it| it.controller != restored.controller)
    {
        let step = "if that has leaked, replace it again as docs/guides/leaked-keys.md describes";
        warnings.push(format!("the controller returns to its old signing key; {step}"));
    }
    let enrolled = later.iter().flat_map(|later| &later.nodes);
    let forgotten = enrolled.filter(|(node, keys)| restored.nodes.get(*node) != Some(keys));
    let mut nodes = BTreeSet::from_iter(forgotten.map(|(node, _)| node.as_str()));
    for (outcome, account) in merged.changed.values() {
        if let Principal::Host { node } = &account.principal
            && *outcome != Outcome::Revoked
            && restored.nodes.contains_key(node)
        {
            nodes.insert(node.as_str());
        }
    }
    if !nodes.is_empty() {
        warnings.push(format!(
            "the backup lacks the latest enrolment of {}; once the mesh runs, enrol each again with \
             --replace, unless `mesh up` hosts it",
            Vec::from_iter(nodes).join(", ")
        ));
    }
    warnings
}
