use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use proptest::prelude::*;

use super::*;

const REALMS: [&str; 5] = ["listed.org", "a", "b", "c", ""];
const IDS: [&str; 6] = ["1", "2", "3", "4", "5", "oversized-message-id"];

#[derive(Debug, Clone, Copy)]
enum Operation {
    Check { realm: usize, id: usize },
    ReleaseLatest,
    ReleaseOldest,
    Wait(u64),
    Reclaim,
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let operation = prop_oneof![
        8 => (0..REALMS.len(), 0..IDS.len())
            .prop_map(|(realm, id)| Operation::Check { realm, id }),
        1 => Just(Operation::ReleaseLatest),
        1 => Just(Operation::ReleaseOldest),
        2 => (0_u64..8).prop_map(Operation::Wait),
        1 => Just(Operation::Reclaim),
    ];
    prop::collection::vec(operation, 0..40)
}

/// A reference model of the replay guard.
#[derive(Default)]
struct Model(Vec<(usize, usize, u64)>);

impl Model {
    const LIFETIME: u64 = 10;
    const PER_REALM: usize = 3;
    const POOL: usize = 5;

    fn check(&mut self, realm: usize, id: usize, now: u64) -> Result<(), &'static str> {
        self.0.retain(|(_, _, expires)| *expires > now);
        if IDS[id].len() > 8 {
            return Err("message ID too long");
        }
        if self.0.iter().any(|(r, i, _)| (*r, *i) == (realm, id)) {
            return Err("duplicate message");
        }
        if self.0.iter().filter(|(r, _, _)| *r == realm).count() >= Self::PER_REALM {
            return Err("replay table full for this realm");
        }
        if realm != 0 && self.0.iter().filter(|(r, _, _)| *r != 0).count() >= Self::POOL {
            return Err("shared replay pool full");
        }
        self.0.push((realm, id, now + Self::LIFETIME));
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn replay_guard_matches_model_within_bounds(
        operations in operations()
    ) {
        let limits = ReplayLimits {
            lifetime: Duration::from_millis(Model::LIFETIME),
            per_realm: Model::PER_REALM,
            pool: Model::POOL,
            listed: vec![realm(REALMS[0])],
            max_id_bytes: 8,
        };
        let guard = ReplayGuard::new(limits.clone(), SECRET);
        let mut model = Model::default();
        let mut reservations = VecDeque::new();
        let mut now = 0;
        for operation in operations {
            match operation {
                Operation::Check { realm, id } => {
                    let actual = match guard.check(&command(REALMS[realm], IDS[id]), time_at(now)) {
                        GuardResult::Reserved(reservation) => {
                            reservations.push_back((realm, id, now + Model::LIFETIME, reservation));
                            Ok(())
                        }
                        other => Err(expect_refusal(other).reason().to_owned()),
                    };
                    let expected = model.check(realm, id, now).map_err(str::to_owned);
                    prop_assert_eq!(actual, expected);
                }
                Operation::ReleaseLatest | Operation::ReleaseOldest => {
                    let selected = match operation {
                        Operation::ReleaseLatest => reservations.pop_back(),
                        _ => reservations.pop_front(),
                    };
                    if let Some((realm, id, expires, reservation)) = selected {
                        guard.release(&command(REALMS[realm], IDS[id]), reservation);
                        model.0.retain(|entry| *entry != (realm, id, expires));
                    }
                }
                Operation::Wait(millis) => now += millis,
                Operation::Reclaim => {
                    guard.reclaim(time_at(now));
                    model.0.retain(|(_, _, expires)| *expires > now);
                    prop_assert_eq!(guard.usage().entries, model.0.len());
                }
            }
            let usage = guard.usage();
            prop_assert!(usage.entries <= limits.max_entries());
            prop_assert!(usage.realms <= usage.entries);
            prop_assert!(usage.bytes <= limits.max_bytes());
        }
    }

    #[test]
    fn guards_run_by_stage_and_release_in_reverse(
        scripts in prop::collection::vec(script(), 0..8)
    ) {
        let log = Log::default();
        let chain = scripts.iter().enumerate().fold(GuardChain::builder(), |builder, (n, script)| {
            builder.guard(script.mode, ScriptedGuard::new(n, *script, &log))
        });
        let decision = chain.build().check_traced(&command("a", "m"), time_at(0));

        let mut order: Vec<usize> = (0..scripts.len()).collect();
        order.sort_by_key(|n| STAGES.iter().position(|stage| *stage == scripts[*n].stage));
        let stop = order.iter().position(|n| {
            scripts[*n].behaviour == Behaviour::Refuse && scripts[*n].mode == Mode::Enforce
        });
        let reached = &order[..stop.map_or(order.len(), |index| index + 1)];
        let mut expected: Vec<Event> = reached.iter().map(|n| Event::Checked(*n)).collect();
        if let Some(stop) = stop {
            prop_assert!(!decision.outcome.is_pass());
            let reserved = reached[..stop].iter().rev();
            expected.extend(
                reserved.filter(|n| scripts[**n].behaviour == Behaviour::Reserve).map(|n| Event::Released(*n))
            );
        } else {
            prop_assert!(decision.outcome.is_pass());
        }
        prop_assert_eq!(decision.trace.unwrap().steps().len(), expected.len());
        prop_assert_eq!(&*log.lock().unwrap(), &expected);
    }
}

const STAGES: [Stage; 7] = [
    Stage::Addressed,
    Stage::Expiry,
    Stage::Relay,
    Stage::Security,
    Stage::Replay,
    Stage::Rate,
    Stage::Policy,
];

const NAMES: [&str; 8] = ["g0", "g1", "g2", "g3", "g4", "g5", "g6", "g7"];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Behaviour {
    Pass,
    Reserve,
    Refuse,
}

#[derive(Debug, Clone, Copy)]
struct Script {
    stage: Stage,
    mode: Mode,
    behaviour: Behaviour,
}

fn script() -> impl Strategy<Value = Script> {
    (
        prop::sample::select(STAGES.to_vec()),
        prop_oneof![Just(Mode::Enforce), Just(Mode::Shadow)],
        prop_oneof![3 => Just(Behaviour::Pass), 3 => Just(Behaviour::Reserve), 1 => Just(Behaviour::Refuse)],
    )
        .prop_map(|(stage, mode, behaviour)| Script { stage, mode, behaviour })
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    Checked(usize),
    Released(usize),
}

type Log = Arc<Mutex<Vec<Event>>>;

/// A guard that returns a scripted result and logs its calls.
#[derive(Debug)]
struct ScriptedGuard {
    number: usize,
    script: Script,
    log: Log,
}

impl ScriptedGuard {
    fn new(number: usize, script: Script, log: &Log) -> Self {
        Self { number, script, log: Arc::clone(log) }
    }
}

impl Guard for ScriptedGuard {
    fn name(&self) -> &'static str {
        NAMES[self.number]
    }

    fn stage(&self) -> Stage {
        self.script.stage
    }

    fn check(&self, _inbound: &Inbound<'_>, _now: Now) -> GuardResult {
        self.log.lock().unwrap().push(Event::Checked(self.number));
        match self.script.behaviour {
            Behaviour::Pass => GuardResult::Pass,
            Behaviour::Reserve => GuardResult::Reserved(Reservation::new(self.number as u64)),
            Behaviour::Refuse => GuardResult::Refuse(Refusal::silent("scripted rejection")),
        }
    }

    fn release(&self, _inbound: &Inbound<'_>, reservation: Reservation) {
        assert_eq!(reservation.id(), self.number as u64);
        self.log.lock().unwrap().push(Event::Released(self.number));
    }
}
