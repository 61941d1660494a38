//! The reconciliation function, which performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use mesh_core::name::{ModuleName, NodeName};
use mesh_core::time::Timestamp;

use super::plan::NodePlan;
use super::records::{Grant, GrantKey, NodeRecord, Write};
use super::rollout;
use super::state::{Now, State, Task};

/// The next steps towards the desired state.
#[derive(Default)]
pub(super) struct Actions {
    /// Changes to commit. Each removes its own cause.
    pub changes: Vec<(NodeName, Vec<Change>)>,
    /// The outcomes of rollouts, to commit.
    pub outcomes: Vec<Write>,
    /// Side effects. They follow only from committed records, so a restart resumes them.
    pub tasks: Vec<Task>,
}

/// A change to a node's record.
pub(super) enum Change {
    Forget,
    /// Makes a new declaration, in which these modules move to their target releases.
    Declare(BTreeSet<ModuleName>),
    SetGrant(GrantKey, Grant),
}

pub(super) fn reconcile(state: &State, now: Now) -> Actions {
    let mut actions = Actions::default();
    let mut moving = advance_rollouts(state, now, &mut actions.outcomes);
    for (name, node) in &state.nodes {
        let moving = moving.remove(name).unwrap_or_default();
        let changes = match state.plans.get(name) {
            Some(plan) => changes(plan, node, moving, state.is_quiet(name, now)),
            // The node has left the mesh files.
            None if is_forgotten(node) => Vec::new(),
            None => vec![Change::Forget],
        };
        if !changes.is_empty() {
            actions.changes.push((name.clone(), changes));
        }
        actions.tasks.extend(publications(state, name));
        actions.tasks.extend(provider_calls(state, name, node));
        actions.tasks.extend(token_removals(name, node, now));
    }
    let side = state.sides()[0];
    for (number, record) in &state.builds {
        if record.build.outcome.is_none() && record.published != Some(side) {
            actions.tasks.push(Task::PublishBuild(*number, side));
        }
    }
    actions
}

/// Adds the rollouts' outcomes, and returns the modules that move on each node now.
fn advance_rollouts(
    state: &State,
    now: Now,
    outcomes: &mut Vec<Write>,
) -> BTreeMap<NodeName, BTreeSet<ModuleName>> {
    let mut moving: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for step in rollout::steps(state, now) {
        let module = step.status.module;
        for node in step.batch {
            moving.entry(node).or_default().insert(module.clone());
        }
        if let Some(record) = step.record {
            outcomes.push(Write::Release(module, Some(Box::new(record))));
        }
    }
    for module in state.releases.keys() {
        if !state.desired.releases.modules.contains_key(module) {
            outcomes.push(Write::Release(module.clone(), None));
        }
    }
    moving
}

/// A token's user stays until the host has reported, because the host may repeat its enrolment.
fn token_removals(name: &NodeName, node: &NodeRecord, now: Now) -> impl Iterator<Item = Task> {
    let has_reported = node.host.as_ref().is_some_and(|host| host.report.is_some());
    let tokens = node.tokens.iter();
    let obsolete =
        tokens.filter(move |(_, token)| has_reported || now.wall >= token.issued.expires);
    obsolete.map(|(id, _)| Task::RemoveToken(name.clone(), id.clone()))
}

fn is_forgotten(node: &NodeRecord) -> bool {
    node.host.is_none()
        && node.tokens.values().all(|token| token.issued.expires == Timestamp::UNIX_EPOCH)
        && node.grants.iter().all(|(_, grant)| *grant == Grant::Withdrawing)
}

/// Requests a node's new grants, declares its plan, and withdraws the grants that are out of use.
fn changes(
    plan: &NodePlan,
    node: &NodeRecord,
    moving: BTreeSet<ModuleName>,
    is_quiet: bool,
) -> Vec<Change> {
    let mut changes = Vec::new();
    if let Some(host) = &node.host {
        let new = plan.grants().filter(|grant| node.grant(&grant.key).is_none());
        changes.extend(new.map(|grant| Change::SetGrant(grant.key.clone(), Grant::Requested)));
        if host.inputs != Some(plan.digest) || !moving.is_empty() {
            changes.push(Change::Declare(moving));
        }
    }
    for (key, grant) in &node.grants {
        if *grant == Grant::Withdrawing || plan.grants().any(|wanted| wanted.key == *key) {
            continue;
        }
        // A module that lacks a new grant still runs its previous version, which needs this one.
        let is_unused = node.host.as_ref().is_none_or(|host| {
            host.has_declared(plan.digest)
                && (is_quiet || host.applied() == host.revision())
                && plan.missing_grants(node).all(|missing| missing.module != key.module)
        });
        if is_unused {
            changes.push(Change::SetGrant(key.clone(), Grant::Withdrawing));
        }
    }
    changes
}

/// Sends a declaration to each broker once, and again if the host asks or seems to have lost it.
fn publications(state: &State, name: &NodeName) -> impl Iterator<Item = Task> {
    state.sides().iter().filter_map(move |side| {
        let host = state.host(name)?;
        let observed = state.observed.get(name)?;
        let revision = host.revision()?;
        let is_needed = host.applied() != Some(revision) || observed.resends > 0;
        let is_sent = observed.published.get(side) == Some(&(revision, observed.resends));
        (is_needed && !is_sent).then(|| Task::PublishDeclaration(name.clone(), *side))
    })
}

fn provider_calls(state: &State, name: &NodeName, node: &NodeRecord) -> impl Iterator<Item = Task> {
    let plan = state.plans.get(name).filter(|_| node.host.is_some());
    let due = node.grants.iter().filter(move |(key, grant)| match grant {
        // A provider that has left the mesh is called if it returns.
        Grant::Withdrawing => {
            state.desired.mesh.module(&key.provider).is_some_and(|it| !it.nodes.is_empty())
        }
        _ => plan.is_some_and(|plan| plan.missing_grants(node).any(|missing| missing == key)),
    });
    due.map(|(key, _)| Task::CallProvider(name.clone(), key.clone()))
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PublishDeclaration(node, _) => write!(f, "publish the declaration of {node}"),
            Self::PublishBuild(..) => write!(f, "publish a build request"),
            Self::CallProvider(node, GrantKey { module, provision, provider }) => {
                write!(f, "call {provider} about the grant of {provision} for {module} on {node}")
            }
            Self::RemoveToken(node, _) => write!(f, "remove the user of a token for {node}"),
        }
    }
}
