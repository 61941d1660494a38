//! The effect of a change on the nodes and their modules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mesh_control::controller::{NodeState, NodeStatus, ReleaseStatus, Status};
use mesh_core::name::{ModuleName, NodeName};
use mesh_manifest::{Mesh, ModuleManifest};

use crate::event::{Event, NodeOutcome};
use crate::project::Project;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl NodeOutcome {
    /// Returns `None` if the node is worth waiting for.
    fn of(node: &NodeStatus, is_late: bool) -> Option<Self> {
        let is_stable = node.modules.iter().all(|module| module.is_stable || !module.is_managed);
        // A node that is absent does not fail `apply`, because the controller updates it later.
        let (state, ok, detail) = match node.state {
            NodeState::NotEnrolled => ("not enrolled", true, Some("see `mesh node token`".into())),
            _ if node.is_quiet => ("quiet", true, Some("it catches up when it returns".into())),
            NodeState::Failed => ("failed", false, node.detail.clone()),
            NodeState::Complete if is_stable => ("complete", true, None),
            _ if is_late => ("timed out", false, node.detail.clone()),
            NodeState::Complete | NodeState::Pending => return None,
        };
        // The detail is about the first module that has failed.
        let failed = node.modules.iter().find(|module| !ok && !module.output.is_empty());
        let output = failed.map(|module| module.output.clone()).unwrap_or_default();
        Some(Self { node: node.name.clone(), state, ok, detail, output })
    }
}

/// Returns whether the node has a host, or modules that only a host starts.
pub(crate) fn needs_host(node: &NodeStatus) -> bool {
    node.state != NodeState::NotEnrolled || node.modules.iter().any(|module| module.is_managed)
}

/// Follows the controller, and reports its progress as events.
pub(crate) struct Follower<'a> {
    project: &'a Project,
    /// How long a batch may take: the project's timeout, plus the time that its modules may need.
    patience: Duration,
    progressed_at: Instant,
    releases: BTreeMap<ModuleName, ReleaseStatus>,
    has_noted_absence: bool,
}

impl<'a> Follower<'a> {
    pub(crate) fn new(project: &'a Project, mesh: &Mesh) -> Self {
        let runs = mesh.modules().filter_map(|module| module.manifest.run.as_ref());
        let slowest = runs
            .map(|run| run.stop_timeout() + run.readiness.timeout + run.readiness.stable_for)
            .max();
        Self {
            project,
            patience: project.timeout.saturating_add(slowest.unwrap_or_default()),
            progressed_at: Instant::now(),
            releases: BTreeMap::new(),
            has_noted_absence: false,
        }
    }

    /// Waits until each module's rollout has succeeded or been undone. Returns the modules whose
    /// rollouts have failed, or `None` if one is still unfinished.
    pub(crate) async fn wait_for_releases(&mut self) -> Option<Vec<ModuleName>> {
        self.progressed_at = Instant::now();
        loop {
            let status = self.next_status().await?;
            status.releases.iter().for_each(|release| self.report(release));
            let active = Vec::from_iter(status.releases.iter().filter(|release| release.is_active));
            if active.is_empty() {
                // The status lists a release that is not active only if it has failed.
                return Some(status.releases.into_iter().map(|release| release.module).collect());
            }
            let is_hopeless = active.iter().all(|release| has_only_quiet_nodes(&status, release));
            if !self.is_late() && !is_hopeless {
                continue;
            }
            for ReleaseStatus { module, online, .. } in active {
                let reason = if *online == 0 { "has no node that is online" } else { "is stalled" };
                self.project.note(format!(
                    "the rollout of {module} {reason}; the controller continues it, and \
                     `mesh apply` follows it again"
                ));
            }
            self.report_nodes(&status, &mut BTreeMap::new());
            return None;
        }
    }

    /// Reports each node's outcome as it becomes known, and returns whether all are acceptable.
    pub(crate) async fn wait_for_nodes(&mut self) -> bool {
        self.progressed_at = Instant::now();
        let mut reported = BTreeMap::new();
        while let Some(status) = self.next_status().await {
            if let Some(is_ok) = self.report_nodes(&status, &mut reported) {
                return is_ok;
            }
        }
        false
    }

    /// Emits the outcomes that differ from those in `reported`. Returns whether all nodes are
    /// acceptable, or `None` while one is worth waiting for.
    fn report_nodes(
        &self,
        status: &Status,
        reported: &mut BTreeMap<NodeName, &'static str>,
    ) -> Option<bool> {
        let nodes = status.nodes.iter().filter(|node| needs_host(node));
        let outcomes = Vec::from_iter(nodes.map(|node| NodeOutcome::of(node, self.is_late())));
        for outcome in outcomes.iter().flatten() {
            if reported.insert(outcome.node.clone(), outcome.state) != Some(outcome.state) {
                self.project.emit(Event::Node(outcome.clone()));
            }
        }
        let outcomes: Vec<_> = outcomes.into_iter().collect::<Option<_>>()?;
        Some(outcomes.iter().all(|outcome| outcome.ok))
    }

    /// Emits a release's status if it has changed, which also counts as progress.
    fn report(&mut self, release: &ReleaseStatus) {
        let previous = self.releases.insert(release.module.clone(), release.clone());
        if previous.as_ref() == Some(release) {
            return;
        }
        self.progressed_at = Instant::now();
        let had_failed = previous.is_some_and(|previous| previous.failure.is_some());
        if release.failure.is_some() && !had_failed {
            self.project.emit(Event::ReleaseFailed(release.clone()));
        }
        self.project.emit(Event::Release(release.clone()));
    }

    /// Returns `None` if the controller does not answer within the project's timeout.
    async fn next_status(&mut self) -> Option<Status> {
        let started = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.project.controller().status().await {
                Ok(status) => return Some(status),
                Err(error) if started.elapsed() >= self.project.timeout => {
                    self.project.note(error.to_string());
                    return None;
                }
                // `up` restarts the controller, which resumes the rollout.
                Err(_) if self.has_noted_absence => {}
                Err(_) => {
                    self.has_noted_absence = true;
                    self.project.note("the bus is updated; waiting for the controller");
                }
            }
        }
    }

    fn is_late(&self) -> bool {
        self.progressed_at.elapsed() >= self.patience
    }
}

fn has_only_quiet_nodes(status: &Status, release: &ReleaseStatus) -> bool {
    let has_module = |node: &&NodeStatus| node.modules.iter().any(|it| it.name == release.module);
    let mut nodes = status.nodes.iter().filter(has_module);
    let is_absent = |node: &NodeStatus| node.is_quiet || node.state == NodeState::NotEnrolled;
    nodes.clone().any(|node| node.is_quiet) && nodes.all(is_absent)
}

/// Describes the changes of version, `[run]` and requirements, and the restarts that are needed.
pub(crate) fn describe_changes(old: &Mesh, new: &Mesh) -> Vec<String> {
    let kept = old.modules().filter_map(|it| Some((it, new.module(&it.manifest.name)?)));
    let notes = kept.flat_map(|(before, after)| updates(&before.manifest, &after.manifest));
    notes.collect()
}

/// Describes the changes that applying the old files again would not undo, and the modules that
/// stop although they are still assigned.
pub(crate) fn losses(old: &Mesh, new: &Mesh) -> Vec<String> {
    let managed = old.modules().filter(|module| module.manifest.run.is_some());
    let mut removed: BTreeSet<_> = managed.flat_map(|module| &module.nodes).collect();
    new.nodes().iter().for_each(|node| _ = removed.remove(node));
    let nodes = removed.into_iter().map(|node| format!("node {node} loses its enrolment"));
    let had_run = |name| old.module(name).is_some_and(|it| it.manifest.run.is_some());
    let manifests = new.modules().map(|module| &module.manifest);
    let stopped = manifests.filter(|it| it.run.is_none() && had_run(&it.name));
    let stops =
        stopped.map(|it| format!("hosts stop {}, because it no longer has `[run]`", it.name));
    nodes.chain(stops).chain(withdrawals(old, new)).collect()
}

/// Describes the grants that the controller would withdraw. Their providers may delete data.
fn withdrawals(old: &Mesh, new: &Mesh) -> Vec<String> {
    let grants = |mesh: &Mesh| {
        let mut grants = BTreeSet::new();
        for module in mesh.modules() {
            let provided = module.manifest.requires.iter().filter_map(|it| mesh.provider_of(it));
            for (provider, provision) in provided {
                let name = &module.manifest.name;
                let from = &provider.manifest.name;
                grants.extend(module.nodes.iter().map(|node| {
                    format!("{name} on {node} loses its grant of {} from {from}", provision.name)
                }));
            }
        }
        grants
    };
    grants(old).difference(&grants(new)).map(|it| format!("{it}, and possibly its data")).collect()
}

fn updates(old: &ModuleManifest, new: &ModuleManifest) -> Vec<String> {
    let name = &new.name;
    let mut notes = Vec::new();
    if old.version != new.version {
        notes.push(format!("{name} changes from version {} to {}", old.version, new.version));
    }
    let added = new.requires.iter().filter(|required| !old.requires.contains(required));
    notes.extend(added.map(|it| format!("{name} has a new requirement for {}", it.provision)));
    let restart = match (&old.run, &new.run) {
        (None, None) if old.consumes != new.consumes => format!(
            "restart {name} with its new manifest; events that the running one does not consume \
             are retried, and eventually dead-lettered"
        ),
        (None, None) if old.delivery != new.delivery => {
            format!("restart {name} to use its new `[delivery]` settings")
        }
        (None, Some(_)) => format!("hosts start {name}; stop any copy that you have started"),
        (Some(_), None) => return notes,
        (Some(before), Some(after)) if before.stop_timeout() != after.stop_timeout() => format!(
            "hosts restart {name} with its new `shutdown_timeout`; the process that they stop \
             still has {:?} for its handlers",
            old.delivery.shutdown_timeout
        ),
        (before, after) if before != after => format!("hosts restart {name} with its new `[run]`"),
        (Some(_), _) if old.version != new.version => format!("hosts restart {name}"),
        (Some(_), _)
            if !notes.is_empty()
                || old.consumes != new.consumes
                || old.delivery != new.delivery =>
        {
            format!("hosts do not restart {name} until its `version` or `[run]` changes")
        }
        _ => return notes,
    };
    notes.push(restart);
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pending_nodes_that_send_heartbeats_are_awaited() {
        for (rollout, is_quiet, is_current, expected) in [
            ("pending", false, true, [None, Some(false)]),
            ("pending", true, false, [Some(true); 2]),
            ("failed", true, true, [Some(true); 2]),
            ("failed", false, true, [Some(false); 2]),
            ("not-enrolled", false, false, [Some(true); 2]),
        ] {
            let node = serde_json::json!({"name": "n1", "rollout": rollout, "modules": [],
                "is_quiet": is_quiet, "is_current": is_current});
            let node = serde_json::from_value(node).unwrap();
            let ok = [false, true].map(|is_late| NodeOutcome::of(&node, is_late).map(|it| it.ok));
            assert_eq!(ok, expected, "{node:?}");
        }
    }

    #[test]
    fn deleting_a_node_is_a_loss_only_if_a_host_runs_its_modules() {
        for (run, expected) in [("", 0), ("run.command = ['x']", 1)] {
            let manifest = ModuleManifest::parse("a", &format!("name = 'a'\nversion = '1'\n{run}"));
            let on = |node: &str| Mesh::on_one_node(&node.parse().unwrap(), manifest.clone());
            assert_eq!(losses(&on("n1").unwrap(), &on("n2").unwrap()).len(), expected);
            assert!(losses(&on("n1").unwrap(), &on("n1").unwrap()).is_empty());
        }
    }

    #[test]
    fn deleting_the_run_table_needs_approval() {
        let [managed, unmanaged] = ["run.command = ['x']", ""].map(|run| {
            let manifest = ModuleManifest::parse("a", &format!("name = 'a'\nversion = '1'\n{run}"));
            Mesh::on_one_node(&"n1".parse().unwrap(), manifest).unwrap()
        });
        assert!(losses(&managed, &unmanaged)[0].starts_with("hosts stop a"));
        assert!(losses(&unmanaged, &managed).is_empty());
    }

    #[test]
    fn only_a_new_release_restarts_a_managed_module() {
        let parse =
            |rest| ModuleManifest::parse("a", &format!("name = 'a'\nversion = '1'\n{rest}"));
        for (old, new, expected) in [
            ("", "consumes = ['b.>']", "restart a with"),
            ("", "run.command = ['x']", "hosts start a"),
            ("run.command = ['x']", "run.command = ['y']\nconsumes = ['b.>']", "hosts restart a"),
            ("run.command = ['x']", "run.command = ['x']\nconsumes = ['b.>']", "hosts do not"),
            (
                "run.command = ['x']",
                "run.command = ['x']\ndelivery.shutdown_timeout = '1m'",
                "hosts restart a with its new `shutdown_timeout`",
            ),
        ] {
            let notes = updates(&parse(old).unwrap(), &parse(new).unwrap());
            assert!(matches!(&notes[..], [note] if note.starts_with(expected)), "{notes:?}");
        }
    }
}
