//! The state of one user, and what the cutover needs from it.

use mesh_core::cutover::{UserPhase, takes_part};
use mesh_core::port::{ConsumerState, Processes, Restrictions};

use crate::processes::Answers;
use crate::{ConsumerPhase, Phase, Record, User, UserState, WaitingKind};

pub(crate) const STOP: &str = "cannot change brokers while it runs; stop it and repeat the command";
const START: &str = "is stopped; its credential file has changed, so start it with the current one";
const REVOKED: &str =
    "has a backlog, but is revoked; give it a new secret with `mesh credential rotate`";
const UNCOUNTED: &str = "answers, but is missing from the source's statistics; if that lasts for a \
                         minute, look for a failure of the management agent in RabbitMQ's log";

/// A condition, as a sentence without the user's name.
type Condition = (WaitingKind, String);

/// What the brokers report about one user. A value that could not be read is empty.
pub(crate) struct Observation<'a> {
    pub(crate) user: &'a User,
    pub(crate) state: UserState,
    pub(crate) restrictions: Option<Restrictions>,
    pub(crate) connections: Vec<String>,
    pub(crate) processes: Processes,
    pub(crate) answers: Answers,
    /// The number of processes on the target. It is at most 1 unless its clients were listed.
    pub(crate) target_processes: usize,
    pub(crate) source: Option<ConsumerState>,
    pub(crate) target: Option<ConsumerState>,
}

impl<'a> Observation<'a> {
    pub(crate) fn new(user: &'a User) -> Self {
        Self {
            user,
            state: UserState::Unknown,
            restrictions: None,
            connections: Vec::new(),
            processes: Processes::default(),
            answers: Answers::default(),
            target_processes: 0,
            source: None,
            target: None,
        }
    }

    pub(crate) fn on_source(&self) -> bool {
        !self.connections.is_empty()
    }

    pub(crate) fn on_target(&self) -> bool {
        self.target_processes > 0
    }

    pub(crate) fn is_restart_only_on_target(&self, record: &Record) -> bool {
        self.on_target() && record.restart_only.contains(&self.user.name)
    }

    pub(crate) fn may_write(&self) -> bool {
        self.restrictions.is_some_and(|restrictions| !restrictions.deny_append)
    }

    pub(crate) fn may_read(&self) -> bool {
        self.restrictions.is_some_and(|restrictions| !restrictions.deny_consume)
    }

    /// Returns whether every process that is connected to the source has answered.
    pub(crate) fn has_answered(&self) -> bool {
        let Processes { live, restart_only } = self.processes;
        !self.on_source() || self.answers.on_source() >= (live + restart_only).max(1)
    }

    /// Returns whether a process has answered, although the statistics show none.
    fn is_uncounted(&self) -> bool {
        self.processes.live == 0 && self.answers.on_source() > 0
    }

    /// Returns how many processes on the source can answer a request.
    pub(crate) fn expected_answers(&self) -> usize {
        // The statistics omit a new process. Its two connections are listed at once.
        self.processes.live.max(self.connections.len() / 2)
    }

    /// Returns whether a process has reported a phase from before the user's handover.
    pub(crate) fn has_outdated_phase(&self) -> bool {
        self.answers.list.iter().any(|answer| answer.phase != UserPhase::Switched)
    }

    /// Returns whether `switch` still needs a running process to report the phase `switched`.
    ///
    /// A process with an older phase assumes that an unreachable target holds none of its events.
    /// After a rollback, it would then handle newer events from the source first.
    pub(crate) fn owes_phase(&self, record: &Record) -> bool {
        let has_answered = self.has_answered() && self.answers.list.len() >= self.target_processes;
        let has_reported = has_answered && !self.has_outdated_phase();
        takes_part(&self.user.principal) && !self.is_excused(record) && !has_reported
    }

    fn is_excused(&self, record: &Record) -> bool {
        record.restart_only.contains(&self.user.name) || record.without.contains(&self.user.name)
    }

    /// Returns the condition of a user with a process that does not answer on the target.
    fn silence(&self, address: &str) -> Condition {
        let name = &self.user.name;
        let text = format!(
            "has a process that does not answer on the target yet; it needs {name}.json.move, and \
             must be able to reach {address}"
        );
        (WaitingKind::Arming, text)
    }

    /// Returns whether the connections from before the user's latest restriction have ended.
    pub(crate) fn is_closed(&self, record: &Record) -> bool {
        let names = record.closing.get(&self.user.name);
        names.is_some_and(|names| !names.iter().any(|name| self.connections.contains(name)))
    }

    /// Returns whether the user has a queue that is denied, empty and without a reader.
    pub(crate) fn is_queue_drained(&self) -> bool {
        !self.may_read()
            && self
                .source
                .is_some_and(|queue| queue.backlog() == 0 && queue.has_subscriber != Some(true))
    }

    /// Returns whether `switch` has nothing left to prove about this user.
    pub(crate) fn is_switched(&self, record: &Record) -> bool {
        let is_drained = self.user.consumer.is_none() || self.is_handed_over(record);
        is_drained && (!self.user.appends || self.is_closed(record))
    }

    /// If the source could not be read, the journal decides.
    fn is_handed_over(&self, record: &Record) -> bool {
        record.drained.contains(&self.user.name)
            && (self.source.is_none() || self.is_queue_drained())
    }

    pub(crate) fn source_ready(&self) -> u64 {
        self.source.map_or(0, |queue| queue.pending)
    }

    /// Returns the number of unsettled events on the broker that is being drained.
    pub(crate) fn backlog(&self, phase: Phase) -> u64 {
        match phase {
            Phase::RollingBack => self.target.map_or(0, |state| state.backlog()),
            _ => self.source_ready() + self.answers.unsettled(),
        }
    }

    pub(crate) fn user_state(&self, phase: Phase) -> UserState {
        match (self.on_source(), self.on_target()) {
            (false, false) => UserState::Offline,
            (false, true) => UserState::Target,
            _ if self.processes.restart_only > 0 => UserState::RestartOnly,
            // The statistics do not show yet how many processes have to arm.
            _ if self.processes.live == 0 && phase == Phase::Armed => UserState::Source,
            _ if self.has_answered() => UserState::Armed,
            _ => UserState::Source,
        }
    }

    pub(crate) fn consumer_phase(&self, record: &Record) -> ConsumerPhase {
        match record.phase {
            Phase::Switching | Phase::Switched if !self.is_handed_over(record) => {
                ConsumerPhase::DrainingSource
            }
            Phase::Switching | Phase::Switched | Phase::Finishing | Phase::Finished => {
                ConsumerPhase::Target
            }
            Phase::RollingBack
                if !self.may_read() || self.target.is_none_or(|it| it.backlog() > 0) =>
            {
                ConsumerPhase::DrainingTarget
            }
            _ => ConsumerPhase::Source,
        }
    }

    /// Returns what the cutover needs from this user. `may_stop` is whether no restart-only module
    /// has a backlog, and `address` is that of the target.
    pub(crate) fn condition(
        &self,
        record: &Record,
        may_stop: bool,
        address: &str,
    ) -> Option<Condition> {
        use UserState::{Offline, RestartOnly, Source, Unknown};
        use WaitingKind::{Arming, Disconnection, Start, Stop};

        let Self { user, state, .. } = *self;
        let restarts = record.restart_only.contains(&user.name);
        let (kind, text) = match record.phase {
            Phase::RollingBack
                if state == Unknown && restarts && record.unordered && !self.on_source() =>
            {
                (Start, "is not on the source; restart it with its current credential")
            }
            _ if state == Unknown => return None,
            Phase::Idle if restarts && state == Offline => (Start, START),
            Phase::Idle if self.answers.has_listener => (
                Disconnection,
                "is still connected to the target; it leaves once its `.move` file is gone",
            ),
            Phase::Armed if user.is_module() || user.appends => match state {
                Source if !restarts && self.is_uncounted() => (Arming, UNCOUNTED),
                Source if !restarts => return Some(self.silence(address)),
                RestartOnly if !restarts => (
                    Arming,
                    "cannot switch live; if it speaks NATS, name it in `arm --restart-only`",
                ),
                Offline if !self.is_excused(record) && user.is_module() => {
                    (Arming, "is offline; start it or name it in `--without`")
                }
                _ if self.answers.list.iter().any(|answer| answer.lacks_tools) => {
                    (Arming, "has a process that cannot serve its tools on the target; see its log")
                }
                _ => return None,
            },
            Phase::Switching | Phase::Switched => {
                return self.switch_condition(record, may_stop, address);
            }
            Phase::RollingBack => return self.rollback_condition(record, may_stop),
            Phase::Finishing if state == RestartOnly => (Stop, STOP),
            Phase::Finishing if self.on_source() || self.answers.has_listener => {
                (Disconnection, "still uses its source credential")
            }
            _ => return None,
        };
        Some((kind, text.to_owned()))
    }

    fn switch_condition(
        &self,
        record: &Record,
        may_stop: bool,
        address: &str,
    ) -> Option<Condition> {
        use WaitingKind::{Arming, Disconnection, Fence, Proof, Start, Stop};

        let Self { user, state, .. } = *self;
        let restarts = record.restart_only.contains(&user.name);
        let was_closed = record.closing.contains_key(&user.name);
        let has_backlog = self.backlog(record.phase) > 0;
        let is_pending = !self.is_switched(record);
        let (kind, text) = match state {
            _ if was_closed && !self.is_closed(record) => {
                (Disconnection, "has a connection that is closing; a frozen client takes 30 s")
            }
            _ if was_closed && self.may_write() => {
                (Fence, "may publish on the source again; repeat `switch`")
            }
            _ if !record.stopped && !restarts => return None,
            UserState::Offline if has_backlog && self.restrictions.is_none() => (Start, REVOKED),
            UserState::Offline if has_backlog => (
                Start,
                "has a backlog on the source; start it, or end the cutover with `finish --abandon`",
            ),
            _ if has_backlog => {
                return Some(backlog(self.source_ready(), self.answers.unsettled(), "source"));
            }
            _ if restarts && self.on_source() => {
                return (may_stop || record.stopped).then(|| (Stop, STOP.to_owned()));
            }
            _ if !record.stopped => return None,
            _ if is_pending && !self.has_answered() => {
                let (_, text) = self.silence(address);
                let text = format!("{text}; it is disconnected from the source after 10 s");
                return Some((Disconnection, text));
            }
            _ if is_pending && !self.answers.are_idle() => {
                (Disconnection, "has a publish or a call running on the source")
            }
            _ if is_pending => {
                (Proof, "is idle on the source, and waits until all publishers are fenced")
            }
            UserState::Offline if restarts => (Start, START),
            UserState::Source | UserState::RestartOnly if user.is_module() || user.appends => {
                return Some(self.silence(address));
            }
            _ if record.phase != Phase::Switched || !self.owes_phase(record) => return None,
            _ if self.has_outdated_phase() => {
                let text = format!(
                    "has a process that has not read the new phase; check that it has the current \
                     {}.json.move",
                    user.name
                );
                return Some((Arming, text));
            }
            _ => return Some(self.silence(address)),
        };
        Some((kind, text.to_owned()))
    }

    fn rollback_condition(&self, record: &Record, may_stop: bool) -> Option<Condition> {
        use WaitingKind::{Start, Stop};

        let restarts = record.restart_only.contains(&self.user.name);
        let (kind, text) = match self.target.filter(|state| state.backlog() > 0) {
            Some(_) if self.state == UserState::Offline && self.restrictions.is_none() => {
                (Start, REVOKED)
            }
            Some(_) if self.state == UserState::Offline => {
                (Start, "has a backlog on the target; start it")
            }
            Some(_) if restarts && !self.on_target() => (Stop, STOP),
            Some(state) => {
                return Some(backlog(state.pending, state.in_flight.unwrap_or(0), "target"));
            }
            None if restarts && self.on_target() && may_stop => (Stop, STOP),
            None if restarts && record.stopped && self.state == UserState::Offline => {
                (Start, START)
            }
            None => return None,
        };
        Some((kind, text.to_owned()))
    }
}

fn backlog(ready: u64, unacknowledged: u64, side: &str) -> Condition {
    let mut text =
        format!("has {ready} ready and {unacknowledged} unacknowledged events on the {side}");
    if unacknowledged > 0 {
        text += "; if that lasts, they may be failing, so check its log";
    }
    (WaitingKind::Backlog, text)
}

#[cfg(test)]
mod tests {
    use mesh_core::identity::Principal;

    use super::*;

    #[test]
    fn armed_user_waits_for_whichever_is_missing_of_its_answer_and_the_statistics() {
        let user = User::new(Principal::from_amqp_user("n1.mail").unwrap());
        let record = Record { phase: Phase::Armed, ..Record::default() };
        let answer = r#"{"id": 1, "marker": true, "on_source": true, "queue": "allowed",
            "unsettled": 0, "caught_up": false, "busy": false}"#;
        for (counted, answered, expected) in [
            (0, 0, Some("does not answer on the target")),
            (2, 1, Some("does not answer on the target")),
            (0, 1, Some("missing from the source's statistics")),
            (1, 1, None),
        ] {
            let mut seen = Observation::new(&user);
            seen.connections = vec!["publishing".to_owned(), "consuming".to_owned()];
            seen.processes.live = counted;
            seen.answers.list.resize_with(answered, || serde_json::from_str(answer).unwrap());
            seen.state = seen.user_state(record.phase);
            let text = seen.condition(&record, true, "nats").map(|(_, text)| text);
            assert_eq!(text.is_some(), expected.is_some(), "{text:?}");
            assert!(text.iter().zip(expected).all(|(text, it)| text.contains(it)), "{text:?}");
        }
    }
}
