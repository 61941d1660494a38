//! Runs the machine against a model of two brokers, an orchestrator and one ordering key.

use std::collections::VecDeque;

use mesh_core::cutover::UserPhase;
use proptest::prelude::*;

use super::machine::{Check, Facts, Finding, Machine, Role};
use crate::cutover::SideKind::{self, Source, Target};

#[derive(Debug, Clone, Copy)]
enum Step {
    Publish,
    /// The orchestrator moves on, if its guard holds.
    Advance,
    /// The process reads its `.move` file and checks the marker.
    Refresh,
    /// The process subscribes, or takes one event.
    Read(SideKind),
    Ask,
    /// The answer to a check arrives, which may be outdated by now.
    Answer,
    Handle,
    /// The broker stops or starts.
    Toggle(SideKind),
    Restart,
}

/// The steps of a healthy process.
const WORK: [Step; 6] =
    [Step::Refresh, Step::Read(Source), Step::Read(Target), Step::Ask, Step::Answer, Step::Handle];

#[derive(Default)]
struct Broker {
    unsettled: VecDeque<u32>,
    /// How many of those the process has taken, or `None` without a subscription.
    taken: Option<usize>,
    is_down: bool,
}

#[derive(Default)]
struct Process {
    machine: Machine,
    facts: Facts,
    held: VecDeque<u32>,
    /// The side, position and number of each event in the dispatcher.
    queued: VecDeque<(SideKind, u64, u32)>,
    answer: Option<(Check, Finding)>,
}

#[derive(Default)]
struct Model {
    brokers: [Broker; 2],
    phase: UserPhase,
    process: Process,
    published: u32,
    handled: Vec<u32>,
}

impl Model {
    fn after(steps: &[Step]) -> Self {
        let mut model = Self::default();
        model.step(Step::Restart);
        steps.iter().for_each(|step| model.step(*step));
        model
    }

    fn broker(&mut self, side: SideKind) -> &mut Broker {
        &mut self.brokers[side as usize]
    }

    fn has_marker(&self) -> bool {
        matches!(self.phase, UserPhase::Switching | UserPhase::Switched)
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Publish => {
                let number = self.published;
                self.published += 1;
                let side = if self.has_marker() { Target } else { Source };
                self.broker(side).unsettled.push_back(number);
            }
            Step::Advance => self.advance(),
            Step::Refresh => {
                self.process.facts.phase = Some(self.phase);
                if !self.broker(Target).is_down {
                    self.process.facts.has_marker = self.has_marker();
                }
            }
            Step::Read(side) => self.read(side),
            Step::Ask => self.ask(),
            Step::Answer => {
                if let Some((check, finding)) = self.process.answer.take() {
                    self.process.machine.checked(check, finding);
                }
            }
            Step::Handle => {
                if let Some((side, _, number)) = self.process.queued.pop_front() {
                    self.handled.push(number);
                    let broker = self.broker(side);
                    broker.unsettled.pop_front();
                    broker.taken = broker.taken.map(|taken| taken - 1);
                }
            }
            Step::Toggle(side) => {
                self.broker(side).is_down ^= true;
                self.revoke(side);
            }
            Step::Restart => {
                self.brokers.iter_mut().for_each(|broker| broker.taken = None);
                self.process = Process::default();
                self.process.facts.phase = Some(self.phase);
            }
        }
        self.observe();
    }

    fn observe(&mut self) {
        let [source, target] = &self.brokers;
        let Process { machine, facts, queued, .. } = &mut self.process;
        facts.role = match source.taken {
            Some(_) => Role::Active,
            None if self.phase == UserPhase::Switched && !source.is_down => Role::Denied,
            None => Role::Detached,
        };
        facts.is_role_stable = source.is_down;
        facts.was_denied |= facts.role == Role::Denied;
        facts.is_target_silent = target.is_down;
        facts.has_target_events = queued.iter().any(|(side, ..)| *side == Target);
        machine.observe(*facts);
        if machine.must_leave_target() {
            self.revoke(Target);
        }
    }

    fn advance(&mut self) {
        self.phase = match self.phase {
            _ if self.brokers.iter().any(|broker| broker.is_down) => return,
            UserPhase::Armed => UserPhase::Switching,
            UserPhase::Switching if self.brokers[0].unsettled.is_empty() => {
                self.broker(Source).taken = None;
                UserPhase::Switched
            }
            UserPhase::Switched => UserPhase::RollingBack,
            _ => return,
        };
    }

    fn read(&mut self, side: SideKind) {
        let broker = &mut self.brokers[side as usize];
        let Process { machine, held, queued, .. } = &mut self.process;
        if broker.is_down || (side == Source && self.phase == UserPhase::Switched) {
            return;
        }
        let Some(taken) = &mut broker.taken else {
            broker.taken = machine.may_subscribe(side).then_some(0);
            if side == Source && broker.taken.is_some() {
                machine.recheck();
            }
            return;
        };
        let mut take = || broker.unsettled.get(*taken).copied().inspect(|_| *taken += 1);
        if side == Target {
            held.extend(take().inspect(|_| machine.arrive()));
        }
        if machine.may_pass(side) {
            let next = if side == Source { take() } else { held.pop_front() };
            queued.extend(next.map(|number| (side, machine.pass(side), number)));
        }
    }

    fn ask(&mut self) {
        let Some(check) = self.process.machine.next_check() else { return };
        let broker = &self.brokers[check.side as usize];
        if broker.is_down || self.process.answer.is_some() {
            return;
        }
        if check.side == Target {
            self.process.facts.has_marker = self.has_marker();
        }
        let finding = match broker.taken.unwrap_or(0) {
            _ if check.side == Target && self.has_marker() => Finding::Marker,
            taken if taken == broker.unsettled.len() => Finding::CaughtUp,
            _ => Finding::Behind,
        };
        self.process.answer = Some((check, finding));
    }

    /// Ends a subscription, and tells the machine of the deliveries that the dispatcher releases.
    fn revoke(&mut self, side: SideKind) {
        let first = self.process.queued.iter().find(|(from, ..)| *from == side).copied();
        self.unsubscribe(side);
        if first.is_some_and(|(_, position, _)| self.process.machine.revoke(side, position)) {
            self.unsubscribe(side.other());
        }
    }

    fn unsubscribe(&mut self, side: SideKind) {
        self.broker(side).taken = None;
        self.process.queued.retain(|(from, ..)| *from != side);
        if side == Target {
            self.process.held.clear();
            self.process.machine.discard_held();
        }
    }

    /// Lets the process work for long enough, with only the broker `down` stopped.
    fn settle(&mut self, down: Option<SideKind>) {
        for side in [Source, Target] {
            if self.broker(side).is_down != (down == Some(side)) {
                self.step(Step::Toggle(side));
            }
        }
        for _ in 0..2 * self.published + 10 {
            WORK.into_iter().for_each(|step| self.step(step));
        }
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let faults = vec![Step::Toggle(Source), Step::Toggle(Target), Step::Restart];
    let step = prop_oneof![
        24 => prop::sample::select(WORK.to_vec()),
        3 => Just(Step::Publish),
        2 => Just(Step::Advance),
        1 => prop::sample::select(faults),
    ];
    prop::collection::vec(step, 0..200)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn events_keep_their_order_through_outages_and_restarts(steps in steps()) {
        let mut model = Model::after(&steps);
        model.settle(None);
        prop_assert_eq!(model.handled, Vec::from_iter(0..model.published));
    }
}

proptest! {
    #[test]
    fn broker_without_older_events_is_not_needed(steps in steps()) {
        let mut model = Model::after(&steps);
        if model.phase == UserPhase::RollingBack {
            model.phase = UserPhase::Unordered;
        }
        let down = if model.phase == UserPhase::Switched { Source } else { Target };
        model.settle(Some(down));
        prop_assert!(model.broker(down.other()).unsettled.is_empty());
    }
}

#[test]
fn check_of_the_source_clears_only_the_events_that_arrived_before_it() {
    let mut model = Model::after(&[Step::Advance]);
    model.settle(None);
    let arrival = [Step::Publish, Step::Read(Target)];
    let steps = [&arrival[..], &[Step::Ask], &arrival, &[Step::Answer], &[Step::Read(Target); 2]];
    steps.concat().into_iter().for_each(|step| model.step(step));
    assert_eq!(model.process.held, [1]);
}
