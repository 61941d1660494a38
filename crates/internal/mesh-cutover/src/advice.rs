//! The warnings of a status, and what the operator can do about them.

use mesh_core::identity::Principal;
use mesh_core::port::ErrorKind;
use mesh_core::time::Timestamp;
use mesh_core::topology::StreamName;

use crate::observation::Observation;
use crate::{Command, CutoverError, Finding, Phase, Record, Status, User, Waiting, WaitingKind};

pub(crate) const UNORDERED: &str = "order is given up: new events can overtake those that are still on the target. This takes \
     effect in each process when its new `.move` file arrives";

/// Returns the way forward if one of the brokers does not return.
pub(crate) fn outage(
    record: &Record,
    source: Option<&CutoverError>,
    target: Option<&CutoverError>,
) -> Option<Finding> {
    let phase = record.phase;
    let message = match (source, target) {
        // Giving up the whole source would also give up its other queues.
        (Some(CutoverError::Broker { source, .. }), None)
            if source.kind() == ErrorKind::Unavailable =>
        {
            "start the queue's nodes; if they are permanently lost, `rabbitmqctl delete_queue` \
             gives up its events"
        }
        (Some(_), None) if phase == Phase::Switching => {
            "ordered modules that are not handed over wait for the source; if it is permanently \
             lost, use `finish --source-lost`"
        }
        (Some(_), None) if phase.is_active() => {
            "if the source is permanently lost, use `finish --source-lost`"
        }
        (None, Some(_)) if matches!(phase, Phase::Switching | Phase::Switched) => {
            "if the target stays down, `rollback --unordered` restores the service, and gives \
             up the order of events"
        }
        (None, Some(_)) if phase == Phase::RollingBack && !record.unordered => {
            "ordered modules may be waiting for the target; repeat `rollback` when it is back, or \
             give up the order of events with `rollback --unordered`"
        }
        (None, Some(_)) if phase == Phase::RollingBack => {
            "the source accepts new events; when the target is back, repeat `rollback` to drain it"
        }
        _ => return None,
    };
    Some(Finding::new("outage", message))
}

pub(crate) fn unread(stream: StreamName, messages: u64, side: &str) -> Option<Waiting> {
    let message = format!("{stream} has {messages} messages on the {side}; process or purge them");
    (messages > 0).then_some(Waiting::new(WaitingKind::Backlog, message))
}

pub(crate) fn target_closed() -> Waiting {
    Waiting::new(WaitingKind::Fence, "the target is closed or has lost the marker; repeat `switch`")
}

pub(crate) fn source_node_down(nodes: &[String]) -> Finding {
    let message = format!(
        "{} is down, so the source is not checked for unread reports and build requests",
        nodes.join(", ")
    );
    Finding::new("source-node-down", message)
}

/// Describes the dead letters on the broker that carries no events in `phase`.
pub(crate) fn idle_dead_letters(phase: Phase, count: u64) -> Finding {
    let (code, text) = match phase {
        Phase::Idle => ("target-dead-letters", "that stay on the target"),
        _ => ("old-dead-letters", "on the source, which `finish` moves"),
    };
    Finding::new(code, format!("dead letters {text}: {count}"))
}

pub(crate) fn unread_backlog(modules: usize, expiry: Timestamp, free_bytes: u64) -> Finding {
    let message = format!(
        "modules that do not read the target yet: {modules}. Their events start to expire at \
         {expiry}. EVENTS has {} MiB left, and refuses all publishers when it is full; \
         its size in `[bus.events]` may be raised during a cutover",
        free_bytes >> 20
    );
    Finding::new("unread-backlog", message)
}

pub(crate) fn missing_credential(user: &str) -> Finding {
    let message =
        format!("{user} has no `.move` file, and needs the new credential that `finish` writes");
    Finding::new("missing-credential", message)
}

/// Adds the warnings about a rollback that holds modules, and about what the operator has given up.
pub(crate) fn add_warnings(status: &mut Status, record: &Record, users: &[Observation<'_>]) {
    let is_held = |seen: &Observation<'_>| seen.restrictions.is_some_and(|it| it.deny_consume);
    if record.phase == Phase::RollingBack && !record.is_returning && users.iter().any(is_held) {
        let message = "ordered modules receive no new events, and are unhealthy, until the restart-only \
            publishers are stopped and `rollback` is repeated; `--unordered` releases them now";
        status.warnings.push(Finding::new("ordered-modules-held", message));
    }
    if record.phase == Phase::RollingBack && record.unordered {
        status.warnings.push(Finding::new("order-given-up", UNORDERED));
    }
    let abandoned = users.iter().map(|seen| seen.user).filter(|user| user.is_ordered);
    for user in abandoned.filter(|user| record.abandoned.contains(&user.name)) {
        let fate = if record.source_lost { "lost" } else { "dead letters" };
        let message = format!("any older events of {} on the source are {fate}", user.name);
        status.warnings.push(Finding::new("order-given-up", message));
    }
    if record.source_lost {
        let message = "the source's dead letters and control messages were not recovered, and the \
            mesh's users were not removed from it";
        status.warnings.push(Finding::new("source-lost", message));
        status.next.take_if(|next| *next == Command::Retire);
    }
    if record.was_unarmed {
        let absent =
            users.iter().filter(|it| !it.on_target() && record.staged.contains(&it.user.name));
        status.warnings.extend(absent.filter_map(|seen| delivery_step(seen.user)));
    }
    if let Some(count @ 1..) = record.left_behind {
        let message = format!(
            "{count} messages are too large or unreadable, and remain in the source broker's \
             queues; inspect them before you remove the broker"
        );
        status.warnings.push(Finding::new("left-behind", message));
    }
}

/// Says how a user that was never armed gets its target credential.
fn delivery_step(User { principal, name, .. }: &User) -> Option<Finding> {
    Some(match principal {
        Principal::Host { node } => Finding::new(
            "enrol-again",
            format!(
                "if the host of {node} stays quiet, restart its `mesh up`; on another machine, first \
                 enrol it again with `mesh node token {node} --replace`"
            ),
        ),
        // Its host delivers the credential.
        Principal::Builder { .. } => return None,
        _ => Finding::new(
            "deliver-credential",
            format!(
                "unless a host runs it, {name} needs the new {name}.json; restart it if it stays offline"
            ),
        ),
    })
}
