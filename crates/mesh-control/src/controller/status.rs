//! The comparison of the nodes' reports with the desired state.

use mesh_core::name::NodeName;

use super::plan::NodePlan;
use super::records::{Grant, GrantKey, HostRecord, NodeRecord};
use super::state::{Now, State, Task};
use super::{ModuleStatus, NodeStatus, Rollout, Status};
use crate::messages::{DeclarationResult, ModuleState, run_digest};

const MAX_WARNINGS: usize = 20;

/// The reason why a rollout is not complete.
type Obstacle = (Rollout, String);

pub(super) fn status(state: &State, now: Now) -> Status {
    let names = state.desired.mesh.nodes().iter();
    let nodes = names.filter_map(|name| Some(node(state, name, state.plans.get(name)?, now)));
    let errors = state.errors.iter().map(|(action, error)| format!("cannot {action}: {error}"));
    let tasks = state.attempts.keys().filter(|task| match task {
        // A missing grant appears in the node's status instead.
        Task::CallProvider(name, key) => {
            state.nodes.get(name).and_then(|node| node.grant(key)) == Some(&Grant::Withdrawing)
        }
        _ => true,
    });
    let warnings = errors.chain(tasks.filter_map(|task| task_error(state, task)));
    Status {
        nodes: nodes.collect(),
        warnings: warnings.take(MAX_WARNINGS).collect(),
        refusals: state.refusals.iter().cloned().collect(),
    }
}

fn task_error(state: &State, task: &Task) -> Option<String> {
    Some(format!("cannot {task}: {}", state.attempts.get(task)?.error.as_ref()?))
}

fn node(state: &State, name: &NodeName, plan: &NodePlan, now: Now) -> NodeStatus {
    let host = state.host(name);
    let (mut rollout, mut detail, mut is_current) = (Rollout::NotEnrolled, None, false);
    if let Some((record, host)) = state.nodes.get(name).zip(host) {
        let applied = check_declaration(plan, host).and(check_secrets(state, name, plan, record));
        is_current = applied.is_ok();
        // A failed module takes precedence, because it may be the provider of a missing grant.
        let modules = check_declaration(plan, host).and_then(|()| check_modules(plan, host));
        (rollout, detail) = match (modules, applied.and(check_heartbeat(state, name, host))) {
            (Err(obstacle), _) | (_, Err(obstacle)) => (obstacle.0, Some(obstacle.1)),
            _ => (Rollout::Complete, None),
        };
    }
    let reports = host.and_then(|host| host.report.as_ref()).map_or(&[][..], |it| &it.modules);
    let modules = plan.modules.iter().map(|(module, _)| {
        let report = reports.iter().find(|report| report.name == module.name);
        ModuleStatus {
            name: module.name.clone(),
            desired_version: module.version.clone(),
            version: host.and_then(|host| host.versions.get(&module.name).cloned()),
            is_managed: module.run.is_some(),
            state: report.map(|report| report.state),
            restarts: report.map_or(0, |report| report.restarts),
            error: report.and_then(|report| report.error.clone()),
        }
    });
    let last_seen = state.observed.get(name).and_then(|observed| observed.last_seen);
    NodeStatus {
        name: name.clone(),
        rollout,
        is_current,
        detail,
        is_quiet: state.is_quiet(name, now),
        last_seen_secs: last_seen.map(|seen| now.monotonic.saturating_sub(seen).as_secs()),
        broker: host.and_then(|host| host.broker.clone()),
        applied: host.and_then(HostRecord::applied),
        tunnel: host.and_then(|host| host.tunnel.clone()),
        modules: modules.collect(),
    }
}

fn check_declaration(plan: &NodePlan, host: &HostRecord) -> Result<(), Obstacle> {
    let waiting = || (Rollout::Pending, "waiting for the node's report".to_owned());
    if host.inputs != Some(plan.digest) {
        return Err(waiting());
    }
    if let Some(failure) = &host.failure {
        return Err((Rollout::Failed, failure.clone()));
    }
    let (declared, report) =
        host.declared.as_ref().zip(host.report.as_ref()).ok_or_else(waiting)?;
    let is_applied = report.applied == Some(declared.revision);
    // A node that has this declaration can still refuse other messages, such as forged ones.
    let is_relevant = match report.result {
        DeclarationResult::Stale => false,
        DeclarationResult::Unverifiable => !is_applied,
        DeclarationResult::Applied | DeclarationResult::AlreadyApplied => true,
    };
    match &report.error {
        Some(error) if is_relevant && declared.is_reported => Err((Rollout::Failed, error.clone())),
        _ if is_applied => Ok(()),
        _ => Err(waiting()),
    }
}

/// Checks that the stored report still describes the node, because it may come from a backup.
fn check_heartbeat(state: &State, name: &NodeName, host: &HostRecord) -> Result<(), Obstacle> {
    let detail = match state.observed.get(name).filter(|observed| observed.last_seen.is_some()) {
        None => "waiting for the node's heartbeat",
        Some(observed) if observed.applied > host.revision() => "the node has a newer declaration",
        Some(_) => return Ok(()),
    };
    Err((Rollout::Pending, detail.to_owned()))
}

fn check_secrets(
    state: &State,
    name: &NodeName,
    plan: &NodePlan,
    node: &NodeRecord,
) -> Result<(), Obstacle> {
    if let Some((module, _)) =
        plan.modules.iter().find(|(it, user)| it.run.is_some() && user.is_none())
    {
        return Err((Rollout::Failed, format!("module {} has no valid credential", module.name)));
    }
    for key @ GrantKey { module, provision, .. } in plan.missing_grants(node) {
        let is_managed = plan.modules.iter().any(|(it, _)| it.name == *module && it.run.is_some());
        let detail = match task_error(state, &Task::CallProvider(name.clone(), key.clone())) {
            // The operator starts this module, and may start its provider after the rollout.
            Some(_) if !is_managed => continue,
            Some(error) => error,
            None => format!("waiting for the grant of {provision} for {module}"),
        };
        return Err((Rollout::Pending, detail));
    }
    Ok(())
}

/// Checks the processes whose desired version is declared. A failure precedes a pending start.
fn check_modules(plan: &NodePlan, host: &HostRecord) -> Result<(), Obstacle> {
    let specs = host.declared.as_ref().map_or(&[][..], |declared| &declared.spec.modules);
    let reports = host.report.as_ref().map_or(&[][..], |report| &report.modules);
    let mut result = Ok(());
    for (module, _) in &plan.modules {
        let (name, Some(run)) = (&module.name, &module.run) else { continue };
        if !specs.iter().any(|spec| spec.name == *name && spec.run == module.run) {
            continue;
        }
        let report = reports.iter().find(|it| it.name == *name && it.digest == run_digest(run));
        match report.map(|report| (report.state, report.error.as_deref())) {
            Some((ModuleState::Running, _)) => {}
            Some((ModuleState::Failed, error)) => {
                let error = error.unwrap_or("no reason reported");
                return Err((Rollout::Failed, format!("module {name} failed: {error}")));
            }
            _ => result = Err((Rollout::Pending, format!("waiting for {name} to start"))),
        }
    }
    result
}
