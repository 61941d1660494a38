//! The construction of a node's next declaration.

use mesh_bus::secrets::CryptoError;
use mesh_core::credential::Secret;
use mesh_core::declaration::DeclarationRevision;

use super::plan::NodePlan;
use super::records::{Declared, HostRecord, NodeRecord};
use crate::messages::{ModuleSpec, NodeSpec, Sealed, UserCredentials};

/// Declares `plan` with a revision of at least `fresh`, which no earlier declaration has had.
/// If the content exceeds `max_bytes`, records the failure and keeps the previous declaration.
pub(super) fn declare(
    node: &mut NodeRecord,
    plan: &NodePlan,
    fresh: DeclarationRevision,
    max_bytes: usize,
) {
    let Some(mut host) = node.host.take() else { return };
    let spec = seal(node, &host, plan).map_err(|error| error.to_string()).and_then(|spec| {
        match serde_json::to_vec(&spec).map_err(|error| error.to_string())?.len() {
            size if size <= max_bytes => Ok(spec),
            size => Err(format!("the declaration has {size} bytes; the limit is {max_bytes}")),
        }
    });
    (host.inputs, host.failure) = (Some(plan.digest), spec.as_ref().err().cloned());
    if let Ok(spec) = spec {
        let revision = next_revision(&host, fresh);
        host.declared = Some(Declared { revision, spec, is_reported: false });
    }
    node.host = Some(host);
}

fn next_revision(host: &HostRecord, fresh: DeclarationRevision) -> DeclarationRevision {
    match host.revision().max(host.applied()) {
        // A restored controller does not know which versions of that epoch were used.
        Some(last) if last >= fresh => {
            DeclarationRevision { epoch: last.epoch.saturating_add(1), ..fresh }
        }
        _ => fresh,
    }
}

fn seal(node: &NodeRecord, host: &HostRecord, plan: &NodePlan) -> Result<NodeSpec, CryptoError> {
    let seal_user = |user: &UserCredentials<Secret>| {
        let staged = user.staged.as_ref().map(|staged| Sealed::new(staged, &host.keys));
        let credential = Sealed::new(&user.credential, &host.keys)?;
        Ok::<_, CryptoError>(UserCredentials { credential, staged: staged.transpose()? })
    };
    let previous = host.declared.as_ref().map_or(&[][..], |declared| &declared.spec.modules);
    let mut modules = Vec::new();
    for (module, user) in &plan.modules {
        let previous = previous.iter().find(|spec| spec.name == module.name).cloned();
        let Some(user) = user else {
            modules.extend(previous);
            continue;
        };
        let grants = module
            .grants
            .iter()
            .filter_map(|grant| Some((grant.key.provision.clone(), grant.handover(node)?.clone())));
        let mut spec = ModuleSpec {
            name: module.name.clone(),
            version: module.version.clone(),
            run: module.run.clone(),
            credentials: seal_user(user)?,
            grants: grants.collect(),
        };
        if spec.grants.len() < module.grants.len() {
            spec.run = None;
            if let Some(previous) = previous {
                (spec.version, spec.run) = (previous.version, previous.run);
                spec.grants = previous.grants.into_iter().chain(spec.grants).collect();
            }
        }
        modules.push(spec);
    }
    let host = plan.host.as_ref().map(seal_user).transpose()?;
    Ok(NodeSpec { modules, host, builder: plan.builder.as_ref().map(seal_user).transpose()? })
}
