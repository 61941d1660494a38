//! The effect of a change on the nodes and their modules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mesh_control::controller::{NodeStatus, Rollout};
use mesh_core::manifest::{Mesh, ModuleManifest};

use crate::event::{Event, NodeOutcome};
use crate::project::Project;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl NodeOutcome {
    /// Returns `None` if the node is worth waiting for.
    fn of(node: &NodeStatus, is_late: bool) -> Option<Self> {
        let (state, ok, detail) = match node.rollout {
            Rollout::NotEnrolled => ("not enrolled", true, Some("see `mesh node token`".into())),
            Rollout::Failed => ("failed", false, node.detail.clone()),
            _ if node.is_quiet && node.is_current => ("quiet", true, None),
            _ if node.is_quiet => ("quiet", false, Some("it has a pending change".into())),
            Rollout::Complete => ("complete", true, None),
            Rollout::Pending if is_late => ("timed out", false, node.detail.clone()),
            Rollout::Pending => return None,
        };
        Some(Self { node: node.name.clone(), state, ok, detail })
    }
}

/// Returns whether the node has a host, or modules that only a host starts.
pub(crate) fn needs_host(node: &NodeStatus) -> bool {
    node.rollout != Rollout::NotEnrolled || node.modules.iter().any(|module| module.is_managed)
}

/// Reports each node's outcome as it becomes known, and returns whether the rollout has succeeded.
pub(crate) async fn follow(project: &Project) -> bool {
    if !project.controller_dir().exists() {
        project.note("hosts start their modules once `mesh up` runs the controller");
        return true;
    }
    let started = Instant::now();
    let mut reported = BTreeMap::new();
    let mut waiting = Some("the bus is updated; waiting for the controller");
    loop {
        let is_late = started.elapsed() >= project.timeout;
        match project.controller().status().await {
            Ok(status) => {
                let nodes = status.nodes.iter().filter(|node| needs_host(node));
                let outcomes: Vec<_> = nodes.map(|node| NodeOutcome::of(node, is_late)).collect();
                for outcome in outcomes.iter().flatten() {
                    if reported.insert(outcome.node.clone(), outcome.state) != Some(outcome.state) {
                        project.emit(Event::Node(outcome.clone()));
                    }
                }
                if outcomes.iter().all(Option::is_some) {
                    return outcomes.iter().flatten().all(|outcome| outcome.ok);
                }
            }
            Err(error) if is_late => {
                project.note(error.to_string());
                return false;
            }
            // `up` restarts the controller, which resumes the rollout.
            Err(_) => waiting.take().into_iter().for_each(|note| project.note(note)),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes the changes of version, `[run]` and requirements, and the restarts that are needed.
pub(crate) fn describe_changes(old: &Mesh, new: &Mesh) -> Vec<String> {
    let kept = old.modules().filter_map(|it| Some((it, new.module(&it.manifest.name)?)));
    let notes = kept.flat_map(|(before, after)| updates(&before.manifest, &after.manifest));
    notes.collect()
}

/// Describes the changes that applying the old files again would not undo.
pub(crate) fn losses(old: &Mesh, new: &Mesh) -> Vec<String> {
    let managed = old.modules().filter(|module| module.manifest.run.is_some());
    let mut removed: BTreeSet<_> = managed.flat_map(|module| &module.nodes).collect();
    new.nodes().iter().for_each(|node| _ = removed.remove(node));
    let nodes = removed.into_iter().map(|node| format!("node {node} loses its enrolment"));
    nodes.chain(withdrawals(old, new)).collect()
}

/// Describes the grants that the controller would withdraw. Their providers may delete data.
fn withdrawals(old: &Mesh, new: &Mesh) -> Vec<String> {
    let grants = |mesh: &Mesh| {
        let mut grants = BTreeSet::new();
        for module in mesh.modules() {
            let provided = module.manifest.requires.iter().filter_map(|it| mesh.provider_of(it));
            for (provider, provision) in provided {
                let (name, from) = (&module.manifest.name, &provider.manifest.name);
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
        (Some(_), None) => format!("hosts stop {name}, because it no longer has `[run]`"),
        (before, after) if before != after => format!("hosts restart {name} with its new `[run]`"),
        (Some(_), _)
            if !notes.is_empty()
                || old.consumes != new.consumes
                || old.delivery != new.delivery =>
        {
            format!("hosts do not restart {name} until its `[run]` changes, for example in `env`")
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
            ("pending", true, false, [Some(false); 2]),
            ("pending", true, true, [Some(true); 2]),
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
    fn only_a_change_of_run_restarts_a_managed_module() {
        let parse =
            |rest| ModuleManifest::parse("a", &format!("name = 'a'\nversion = '1'\n{rest}"));
        for (old, new, expected) in [
            ("", "consumes = ['b.>']", "restart a with"),
            ("", "run.command = ['x']", "hosts start a"),
            ("run.command = ['x']", "", "hosts stop a"),
            ("run.command = ['x']", "run.command = ['y']\nconsumes = ['b.>']", "hosts restart a"),
            ("run.command = ['x']", "run.command = ['x']\nconsumes = ['b.>']", "hosts do not"),
        ] {
            let notes = updates(&parse(old).unwrap(), &parse(new).unwrap());
            assert!(matches!(&notes[..], [note] if note.starts_with(expected)), "{notes:?}");
        }
    }
}
