//! The desired state, indexed by node.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_core::credential::Secret;
use mesh_core::identity::Principal;
use mesh_core::json::JsonText;
use mesh_core::name::{ModuleName, NodeName};
use mesh_manifest::ModuleManifest;
use serde_json::json;

use super::records::{Grant, GrantKey, NodeRecord};
use super::{Desired, Routing};
use crate::messages::{Digest, Sealed, UserCredentials};

/// The plaintext inputs of a node's declaration, apart from its grants.
pub(super) struct NodePlan {
    /// Covers the other fields, and whether the mesh has switched.
    pub digest: Digest,
    pub host: Option<UserCredentials<Secret>>,
    pub builder: Option<UserCredentials<Secret>>,
    /// The modules in name order. A revoked one has no credentials.
    pub modules: Vec<(Arc<ModulePlan>, Option<UserCredentials<Secret>>)>,
}

pub(super) struct ModulePlan {
    pub name: ModuleName,
    pub version: String,
    /// Covers the desired release with its manifest. `None` if hosts do not run the module.
    pub release: Option<Digest>,
    pub grants: Vec<GrantPlan>,
}

#[derive(Clone)]
pub(super) struct GrantPlan {
    pub key: GrantKey,
    pub contributes: JsonText,
    pub fields: Vec<String>,
    /// Covers the other fields.
    pub digest: Digest,
}

pub(super) fn plan_nodes(desired: &Desired) -> BTreeMap<NodeName, NodePlan> {
    let credentials = |principal| desired.credentials.get(&principal).cloned();
    let mut assigned: BTreeMap<&NodeName, Vec<_>> = BTreeMap::new();
    for module in desired.mesh.modules() {
        let plan = Arc::new(plan_module(desired, &module.manifest));
        for node in &module.nodes {
            let principal = Principal::Module { node: node.clone(), module: plan.name.clone() };
            assigned.entry(node).or_default().push((Arc::clone(&plan), credentials(principal)));
        }
    }
    let plans = desired.mesh.nodes().iter().map(|node| {
        let host = credentials(Principal::Host { node: node.clone() });
        let builder = credentials(Principal::Builder { node: node.clone() })
            .filter(|_| desired.mesh.file().builders.contains(node));
        let modules = assigned.remove(node).unwrap_or_default();
        let is_switched = desired.routing == Routing::Switched;
        let mut inputs = json!([is_switched, expose(&host), expose(&builder)]).to_string();
        for (module, user) in &modules {
            let grants: Vec<_> = module.grants.iter().map(|grant| grant.digest).collect();
            inputs += &json!([module.name, module.version, module.release, grants, expose(user)])
                .to_string();
        }
        (node.clone(), NodePlan { digest: Digest::compute(inputs), host, builder, modules })
    });
    plans.collect()
}

fn expose(user: &Option<UserCredentials<Secret>>) -> Option<(&str, Option<&str>)> {
    user.as_ref().map(|user| (user.credential.expose(), user.staged.as_ref().map(Secret::expose)))
}

fn plan_module(desired: &Desired, manifest: &ModuleManifest) -> ModulePlan {
    let grants = manifest.requires.iter().filter_map(|required| {
        let (provider, provision) = desired.mesh.provider_of(required)?;
        let key = GrantKey {
            module: manifest.name.clone(),
            provision: provision.name.clone(),
            provider: provider.manifest.name.clone(),
        };
        let contributes = required.contributes.clone();
        let fields = provision.credential.clone();
        let digest = Digest::compute(json!([key, contributes.as_str(), fields]).to_string());
        Some(GrantPlan { key, contributes, fields, digest })
    });
    let release = desired.releases.modules.get(&manifest.name);
    ModulePlan {
        name: manifest.name.clone(),
        version: manifest.version.clone(),
        release: release.map(|it| Digest::compute(format!("{}{}", it.digest, it.manifest))),
        grants: grants.collect(),
    }
}

impl NodePlan {
    pub(super) fn grants(&self) -> impl Iterator<Item = &GrantPlan> {
        self.modules.iter().flat_map(|(module, _)| &module.grants)
    }

    pub(super) fn has_credential(&self, module: &ModuleName) -> bool {
        self.modules.iter().any(|(plan, user)| plan.name == *module && user.is_some())
    }

    pub(super) fn missing_grants(&self, node: &NodeRecord) -> impl Iterator<Item = &GrantKey> {
        self.grants().filter(|grant| grant.handover(node).is_none()).map(|grant| &grant.key)
    }
}

impl GrantPlan {
    /// Returns the stored credential, unless it was granted for other inputs.
    pub(super) fn handover<'a>(&self, node: &'a NodeRecord) -> Option<&'a Sealed> {
        match node.grant(&self.key)? {
            Grant::Granted { inputs, handover } if *inputs == self.digest => Some(handover),
            _ => None,
        }
    }
}
