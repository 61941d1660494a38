//! The construction of a node's next declaration.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::credential::Secret;
use mesh_core::declaration::DeclarationRevision;
use mesh_core::name::ModuleName;
use mesh_secrets::{CryptoError, decrypt};

use super::plan::{ModulePlan, NodePlan};
use super::records::{Declared, HostRecord, NodeRecord};
use super::state::State;
use super::{Release, rollout};
use crate::messages::{ModuleSpec, NodeKeys, NodeSpec, Sealed, UserCredentials};

/// What a declaration is made from, apart from the node's record.
pub(super) struct Inputs<'a> {
    pub state: &'a State,
    pub plan: &'a NodePlan,
    /// The modules that move to their target releases. The others keep the declared ones.
    pub moving: BTreeSet<ModuleName>,
}

/// Declares the plan with a revision of at least `fresh`, which no earlier declaration has had.
/// If the content exceeds `max_bytes`, records the failure and keeps the previous declaration.
pub(super) fn declare(
    node: &mut NodeRecord,
    inputs: &Inputs<'_>,
    fresh: DeclarationRevision,
    max_bytes: usize,
) {
    let Some(mut host) = node.host.take() else { return };
    host.inputs = Some(inputs.plan.digest);
    let sealed = seal(node, &host, inputs).map_err(|error| error.to_string());
    match sealed.and_then(|spec| check_size(spec, max_bytes)) {
        Ok(spec) => {
            let revision = next_revision(&host, fresh);
            host.declared = Some(Declared { revision, spec, is_reported: false });
            host.failure = None;
        }
        Err(failure) => host.failure = Some(failure),
    }
    node.host = Some(host);
}

fn check_size(spec: NodeSpec, max_bytes: usize) -> Result<NodeSpec, String> {
    let size = serde_json::to_vec(&spec).map_err(|error| error.to_string())?.len();
    if size > max_bytes {
        return Err(format!("the declaration has {size} bytes; the limit is {max_bytes}"));
    }
    Ok(spec)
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

fn seal(
    node: &NodeRecord,
    host: &HostRecord,
    inputs: &Inputs<'_>,
) -> Result<NodeSpec, CryptoError> {
    let mut modules = Vec::new();
    for (module, user) in &inputs.plan.modules {
        modules.extend(match user {
            Some(user) => Some(seal_module(node, host, inputs, module, user)?),
            // A module whose credential is revoked keeps what was declared before.
            None => host.spec(&module.name).cloned(),
        });
    }
    let seal_optional = |user: Option<_>| user.map(|it| seal_user(it, &host.keys)).transpose();
    Ok(NodeSpec {
        modules,
        host: seal_optional(inputs.plan.host.as_ref())?,
        builder: seal_optional(inputs.plan.builder.as_ref())?,
        logs: host.logs.clone(),
    })
}

fn seal_user(
    user: &UserCredentials<Secret>,
    keys: &NodeKeys,
) -> Result<UserCredentials, CryptoError> {
    let staged = user.staged.as_ref().map(|staged| Sealed::new(staged, keys)).transpose()?;
    Ok(UserCredentials { credential: Sealed::new(&user.credential, keys)?, staged })
}

fn seal_module(
    node: &NodeRecord,
    host: &HostRecord,
    inputs: &Inputs<'_>,
    module: &ModulePlan,
    user: &UserCredentials<Secret>,
) -> Result<ModuleSpec, CryptoError> {
    let name = &module.name;
    let previous = host.spec(name);
    let grants = module.grants.iter();
    let grants =
        grants.filter_map(|it| Some((it.key.provision.clone(), it.handover(node)?.clone())));
    let mut grants = BTreeMap::from_iter(grants);
    // Until a new grant exists, the running process needs its old ones.
    let lacks_grant = grants.len() < module.grants.len();
    if let Some(previous) = previous.filter(|_| lacks_grant) {
        grants = previous.grants.clone().into_iter().chain(grants).collect();
    }

    let without_process = ModuleSpec {
        name: name.clone(),
        version: module.version.clone(),
        run: None,
        digest: None,
        manifest: None,
        secrets: BTreeMap::new(),
        credentials: seal_user(user, &host.keys)?,
        grants,
    };
    let Some(target) = rollout::target(inputs.state, name) else { return Ok(without_process) };
    let release = if inputs.moving.contains(name) || rollout::has_release(host, name, target) {
        Some(target)
    } else if let Some(previous) = previous.filter(|spec| spec.run.is_some()) {
        // Until its turn, the process stays as it is, but still receives credentials and grants.
        let ModuleSpec { credentials, grants, .. } = without_process;
        return Ok(ModuleSpec { credentials, grants, ..previous.clone() });
    } else {
        // The module may have been moved here, and then no other node serves it meanwhile.
        rollout::accepted(inputs.state, name).filter(|_| !lacks_grant)
    };
    let Some(release) = release else { return Ok(without_process) };
    Ok(ModuleSpec {
        version: release.version.clone(),
        run: Some(release.run.clone()),
        digest: Some(release.digest),
        manifest: Some(release.manifest.clone()),
        secrets: seal_secrets(release, inputs.state, &host.keys)?,
        ..without_process
    })
}

fn seal_secrets(
    release: &Release,
    state: &State,
    keys: &NodeKeys,
) -> Result<BTreeMap<String, Sealed>, CryptoError> {
    let secrets = release.secrets.iter().map(|(name, encrypted)| {
        let key = state.desired.secrets_key.as_ref().ok_or(CryptoError::WrongKey)?;
        Ok((name.clone(), Sealed::new(&decrypt(encrypted.as_bytes(), key)?, keys)?))
    });
    secrets.collect()
}
