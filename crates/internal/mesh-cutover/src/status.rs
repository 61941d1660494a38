//! Decides from the observations what a cutover waits for, and which command comes next.

use std::collections::BTreeMap;

use mesh_core::identity::Principal;
use mesh_core::port::ConsumerState;
use mesh_core::topology::ConsumerRef;

use crate::observation::Observation;
use crate::{
    Command, ConsumerStatus, CutoverError, Finding, Load, Phase, Record, Status, UserStatus,
    Waiting, WaitingKind, advice,
};

/// Adds up the consumers of one broker, unless none of them could be read.
fn load(
    users: &[Observation<'_>],
    state: fn(&Observation<'_>) -> Option<ConsumerState>,
) -> Option<Load> {
    let states = users.iter().filter_map(|seen| Some((seen.user.consumer.as_ref()?, state(seen)?)));
    let states: BTreeMap<&ConsumerRef, ConsumerState> = states.collect();
    (!states.is_empty()).then(|| Load {
        backlog: states.values().map(ConsumerState::backlog).sum(),
        deliveries: states.values().map(|state| state.deliveries).sum(),
    })
}

/// Adds each unreachable broker to the status, with advice for its phase.
pub(crate) fn add_outages(
    status: &mut Status,
    record: &Record,
    source: Option<&CutoverError>,
    target: Option<&CutoverError>,
) {
    for (code, error) in [("source-unreachable", source), ("target-unreachable", target)] {
        let message = match error {
            Some(CutoverError::Broker { step, source }) => format!("{step} failed: {source}"),
            Some(error @ CutoverError::TimedOut { .. }) => error.to_string(),
            _ => continue,
        };
        status.errors.push(Finding::new(code, &message));
        status.waiting_for.push(Waiting::new(WaitingKind::Broker, message));
    }
    if !status.errors.is_empty() {
        status.next = Some(Command::Status);
        status.warnings.extend(advice::outage(record, source, target));
    }
}

pub(crate) fn summarise(
    record: &Record,
    users: &[Observation<'_>],
    target_address: &str,
) -> Status {
    let mut status = Status {
        complete: false,
        phase: record.phase,
        users: Vec::new(),
        consumers: Vec::new(),
        source: load(users, |seen| seen.source),
        target: load(users, |seen| seen.target),
        waiting_for: Vec::new(),
        warnings: Vec::new(),
        errors: Vec::new(),
        next: Some(record.phase.next()),
    };
    let mut restart_only =
        users.iter().filter(|seen| record.restart_only.contains(&seen.user.name));
    let may_stop = restart_only.all(|seen| seen.backlog(record.phase) == 0);
    for seen in users {
        let user = seen.user.name.clone();
        if let Some((kind, condition)) = seen.condition(record, may_stop, target_address) {
            if record.phase == Phase::Switched && status.next != Some(Command::Switch) {
                // `switch` does not wait for a process of a user in `--without`.
                let needs_operator = kind == WaitingKind::Arming && !seen.owes_phase(record);
                status.next = Some(if needs_operator { Command::Status } else { Command::Switch });
            }
            status.waiting_for.push(Waiting::for_user(kind, &user, condition));
        }
        if seen.user.consumer.is_some() {
            status.consumers.push(ConsumerStatus {
                user: user.clone(),
                state: seen.consumer_phase(record),
                source_backlog: seen.source.map(|state| state.pending),
                source_unacknowledged: (seen.answers.on_source() > 0)
                    .then(|| seen.answers.unsettled()),
                target_backlog: seen.target.map(|state| state.backlog()),
            });
        }
        let is_person = matches!(seen.user.principal, Principal::Person { .. });
        let loses_access = seen.restrictions.is_some() && !record.staged.contains(&user);
        if is_person && loses_access && record.phase.is_active() {
            status.warnings.push(advice::missing_credential(&user));
        }
        let fenced = seen.restrictions.map(|restrictions| restrictions.deny_append);
        status.users.push(UserStatus { user, state: seen.state, fenced });
    }
    advice::add_warnings(&mut status, record, users);
    status
}
