//! The comparison of the nodes' reports with the desired state.

use mesh_core::name::NodeName;
use mesh_manifest::Inspect;

use super::plan::NodePlan;
use super::records::{Grant, GrantKey, HostRecord, NodeRecord};
use super::state::{Now, State, Task};
use super::{ModuleStatus, NodeState, NodeStatus, Status, rollout};
use crate::messages::{DeclarationResult, ModuleState};

const MAX_WARNINGS: usize = 20;
/// The failed requests, about 15 s of them, after which a missing grant is a warning.
const GRANT_FAILURES: u32 = 6;
/// The restarts of a host after which a module is suspected of killing it.
const HOST_RESTARTS: u32 = 3;

/// The reason why a node is pending or has failed.
pub(super) struct Obstacle {
    state: NodeState,
    pub detail: String,
}

impl Obstacle {
    fn pending(detail: impl Into<String>) -> Self {
        Self { state: NodeState::Pending, detail: detail.into() }
    }

    fn failed(detail: impl Into<String>) -> Self {
        Self { state: NodeState::Failed, detail: detail.into() }
    }

    pub(super) fn is_failure(&self) -> bool {
        self.state == NodeState::Failed
    }
}

/// Returns the status. Text that modules have written needs the `access` to contents.
pub(super) fn status(state: &State, now: Now, access: Inspect) -> Status {
    let names = state.desired.mesh.nodes().iter();
    let nodes =
        names.filter_map(|name| Some(node(state, name, state.plans.get(name)?, now, access)));
    let errors = state.errors.iter().map(|(action, error)| format!("cannot {action}: {error}"));
    let tasks = state.attempts.iter().filter(|(task, attempt)| match task {
        Task::CallProvider(name, key) => {
            let grant = state.nodes.get(name).and_then(|node| node.grant(key));
            // A provider may start after its consumers, so at first only the node's status says so.
            let is_managed = state.desired.releases.modules.contains_key(&key.module);
            grant == Some(&Grant::Withdrawing) || is_managed && attempt.failures >= GRANT_FAILURES
        }
        _ => true,
    });
    let mut releases = Vec::from_iter(rollout::steps(state, now).map(|step| step.status));
    releases.retain(|release| release.is_active || release.failure.is_some());
    let warnings = errors.chain(tasks.filter_map(|(task, _)| task_error(state, task, access)));
    let mut status = Status {
        nodes: nodes.collect(),
        warnings: warnings.take(MAX_WARNINGS).collect(),
        releases,
        refusals: state.refusals.iter().cloned().collect(),
    };
    if access < Inspect::Contents {
        remove_contents(&mut status);
    }
    status
}

fn remove_contents(status: &mut Status) {
    for module in status.nodes.iter_mut().flat_map(|node| &mut node.modules) {
        module.output.clear();
    }
    for failure in status.releases.iter_mut().filter_map(|release| release.failure.as_mut()) {
        failure.output.clear();
    }
    // A refusal can quote the message.
    status.refusals.clear();
}

fn task_error(state: &State, task: &Task, access: Inspect) -> Option<String> {
    let error = state.attempts.get(task)?.error.as_ref()?;
    Some(match task {
        // The provider, which is a module, has written this error.
        Task::CallProvider(..) if access < Inspect::Contents => format!("cannot {task}"),
        _ => format!("cannot {task}: {error}"),
    })
}

fn node(state: &State, name: &NodeName, plan: &NodePlan, now: Now, access: Inspect) -> NodeStatus {
    let host = state.host(name);
    let mut node_state = NodeState::NotEnrolled;
    let mut detail = None;
    let mut is_current = false;
    let mut has_failed_modules = false;
    if let Some((record, host)) = state.nodes.get(name).zip(host) {
        let applied =
            check_declaration(plan, host).and(check_secrets(state, name, plan, record, access));
        is_current = applied.is_ok();
        let confirmed = applied.and(check_heartbeat(state, name, host));
        let modules = check_node(state, name, now).map(|()| check_modules(state, plan, host));
        has_failed_modules = matches!(&modules, Ok(Err(obstacle)) if obstacle.is_failure());
        let running = modules.and_then(|modules| modules);
        // A failed module takes precedence, because it may be the provider of a missing grant.
        let has_failed = running.as_ref().is_err_and(Obstacle::is_failure);
        let result = if has_failed { running } else { confirmed.and(running) };
        (node_state, detail) = match result {
            Ok(()) => (NodeState::Complete, None),
            Err(obstacle) => (obstacle.state, Some(obstacle.detail)),
        };
    }
    let reports = host.and_then(|host| host.report.as_ref()).map_or(&[][..], |it| &it.modules);
    let modules = plan.modules.iter().map(|(module, _)| {
        let report = reports.iter().find(|report| report.name == module.name);
        let target = rollout::target(state, &module.name);
        ModuleStatus {
            name: module.name.clone(),
            desired_version: target.map_or(&module.version, |it| &it.version).clone(),
            version: host.and_then(|host| host.versions.get(&module.name).cloned()),
            is_managed: module.release.is_some(),
            state: report.map(|report| report.state),
            is_stable: report.is_some_and(|report| report.stable),
            restarts: report.map_or(0, |report| report.restarts),
            error: report.and_then(|report| report.error.clone()),
            output: report.map(|report| report.output.clone()).unwrap_or_default(),
        }
    });
    let last_seen = state.observed.get(name).and_then(|observed| observed.last_seen);
    NodeStatus {
        name: name.clone(),
        state: node_state,
        is_current,
        detail,
        has_failed_modules,
        is_quiet: state.is_quiet(name, now),
        last_seen_secs: last_seen.map(|seen| now.monotonic.saturating_sub(seen).as_secs()),
        broker: host.and_then(|host| host.broker.clone()),
        version: host.and_then(|host| host.report.as_ref()?.version.clone()),
        user: host.and_then(|host| host.report.as_ref()?.user.clone()),
        applied: host.and_then(HostRecord::applied),
        tunnel: host.and_then(|host| host.tunnel.clone()),
        modules: modules.collect(),
    }
}

/// Checks that a node has one host, which stays up and has applied its declaration.
pub(super) fn check_node(state: &State, name: &NodeName, now: Now) -> Result<(), Obstacle> {
    if state.observed.get(name).is_some_and(|host| host.is_duplicated(now.monotonic)) {
        let reason = format!(
            "several hosts use its keys, as after a machine was cloned; stop the copy and delete \
             its host directory, or lock out both with `mesh node token {name} --replace`"
        );
        return Err(Obstacle::failed(reason));
    }
    if state.observed.get(name).is_some_and(|host| host.restarts >= HOST_RESTARTS) {
        return Err(Obstacle::failed("its host keeps restarting before its modules are stable"));
    }
    let node = state.plans.get(name).zip(state.host(name));
    node.map_or(Ok(()), |(plan, host)| check_declaration(plan, host))
}

fn check_declaration(plan: &NodePlan, host: &HostRecord) -> Result<(), Obstacle> {
    let waiting = || Obstacle::pending("waiting for the node's report");
    if host.inputs != Some(plan.digest) {
        return Err(waiting());
    }
    if let Some(failure) = &host.failure {
        return Err(Obstacle::failed(failure));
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
        Some(error) if is_relevant && declared.is_reported => Err(Obstacle::failed(error)),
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
    Err(Obstacle::pending(detail))
}

fn check_secrets(
    state: &State,
    name: &NodeName,
    plan: &NodePlan,
    node: &NodeRecord,
    access: Inspect,
) -> Result<(), Obstacle> {
    if let Some((module, _)) =
        plan.modules.iter().find(|(it, user)| it.release.is_some() && user.is_none())
    {
        return Err(Obstacle::failed(format!("module {} has no valid credential", module.name)));
    }
    for key @ GrantKey { module, provision, .. } in plan.missing_grants(node) {
        let is_managed =
            plan.modules.iter().any(|(it, _)| it.name == *module && it.release.is_some());
        let task = Task::CallProvider(name.clone(), key.clone());
        let detail = match task_error(state, &task, access) {
            // The operator starts this module, and may start its provider after the rollout.
            Some(_) if !is_managed => continue,
            Some(error) => error,
            None => format!("waiting for the grant of {provision} for {module}"),
        };
        return Err(Obstacle::pending(detail));
    }
    Ok(())
}

/// Checks that each module runs its target release. A failure precedes a pending start.
fn check_modules(state: &State, plan: &NodePlan, host: &HostRecord) -> Result<(), Obstacle> {
    let mut result = Ok(());
    let mut failures = Vec::new();
    for (module, user) in &plan.modules {
        let name = &module.name;
        let Some(target) = rollout::target(state, name).filter(|_| user.is_some()) else {
            continue;
        };
        let pending = |detail: String| Err(Obstacle::pending(detail));
        if !rollout::has_release(host, name, target) {
            result = pending(format!("waiting for its turn to run {name} {}", target.version));
            continue;
        }
        match host.module_report(name).map(|report| (report.state, report.error.as_deref())) {
            Some((ModuleState::Running, _)) => {}
            Some((ModuleState::Failed, error)) => {
                let error = error.unwrap_or("no reason reported");
                failures.push(format!("module {name} failed: {error}"));
            }
            _ => result = pending(format!("waiting for {name} to be ready")),
        }
    }
    if failures.is_empty() { result } else { Err(Obstacle::failed(failures.join("; "))) }
}
