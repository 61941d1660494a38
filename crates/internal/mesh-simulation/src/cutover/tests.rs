//! Seeded cutovers under traffic and faults.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::identity::Principal;
use mesh_core::port::{
    Activity, Binding, BrokerAccounts, Clock, Inventory, Processes, Publisher, QueueInfo, Remains,
    Restrictions, TransportError, timeout,
};
use mesh_core::topology::ConsumerRef;
use mesh_cutover::Command::{self, Arm, Finish, Rollback, Switch};
use mesh_cutover::{Cutover, Phase, Ports};
use parking_lot::Mutex;

use super::{Rehearsal, Traffic, TrafficTotals};
use crate::Rng;
use crate::clock::ManualClock;
use crate::executor::Executor;
use crate::faults::{Faults, Plan};

const FAULTS: &str = "
seed = 0
rule = [
    { fault = 'delay', on = ['append', 'settle'], by = '1ms', jitter = '10ms' },
    { fault = 'unconfirmed', on = ['append'], rate = 0.03 },
    { fault = 'drop', on = ['append', 'settle'], rate = 0.01 },
]";

const STEPS: [Command; 6] = [Arm, Switch, Rollback, Arm, Switch, Finish];

type Result<T> = std::result::Result<T, TransportError>;

/// Adds latency to the source's accounts, so that the orchestrator can be stopped within a step.
#[derive(Debug)]
struct Accounts {
    rehearsal: Rehearsal,
    clock: ManualClock,
    rng: Mutex<Rng>,
    /// Replaces what the source reports about its exchanges and about every queue.
    report: Option<(Inventory, QueueInfo)>,
}

impl Accounts {
    fn random_duration(&self, max: Duration) -> Duration {
        self.rng.lock().duration_between(Duration::ZERO, max)
    }

    async fn delayed<T: Send>(&self, request: impl Future<Output = T> + Send) -> T {
        self.clock.sleep(self.random_duration(Duration::from_millis(20))).await;
        let reply = request.await;
        self.clock.sleep(self.random_duration(Duration::from_millis(20))).await;
        reply
    }
}

#[async_trait]
impl BrokerAccounts for Accounts {
    async fn restrictions(&self, user: &Principal) -> Result<Option<Restrictions>> {
        self.delayed(self.rehearsal.source().restrictions(user)).await
    }

    async fn restrict(&self, user: &Principal, restrictions: Restrictions) -> Result<()> {
        self.delayed(self.rehearsal.source().restrict(user, restrictions)).await
    }

    async fn connections(&self, user: &Principal) -> Result<Vec<String>> {
        self.delayed(self.rehearsal.source().connections(user)).await
    }

    async fn disconnect(&self, user: &Principal) -> Result<()> {
        self.delayed(self.rehearsal.source().disconnect(user)).await
    }

    async fn remove_user(&self, user: &Principal) -> Result<()> {
        self.delayed(self.rehearsal.source().remove_user(user)).await
    }

    async fn processes(&self) -> Result<BTreeMap<Principal, Processes>> {
        self.delayed(self.rehearsal.source().processes()).await
    }

    async fn queue(&self, consumer: &ConsumerRef) -> Result<Option<QueueInfo>> {
        let queue = self.delayed(self.rehearsal.source().queue(consumer)).await?;
        Ok(self.report.clone().map(|(_, queue)| queue).or(queue))
    }

    async fn inventory(&self) -> Result<Inventory> {
        Ok(self.report.clone().unwrap_or_default().0)
    }

    async fn remains(&self) -> Result<Remains> {
        self.rehearsal.source().remains().await
    }

    async fn activity(&self) -> Result<Activity> {
        self.rehearsal.source().activity().await
    }
}

/// Runs a command on a new orchestrator, and returns whether it completed.
async fn execute(accounts: &Arc<Accounts>, command: Command) -> bool {
    let ports = Ports { accounts: accounts.clone(), ..accounts.rehearsal.ports() };
    let cutover = Cutover::new(Traffic::mesh().unwrap(), ports);
    let nobody = BTreeSet::new();
    let result = match command {
        Arm => cutover.arm().await,
        Switch => cutover.switch(&nobody).await,
        Rollback => cutover.rollback().await,
        _ => cutover.finish(&nobody).await,
    };
    // `arm` does not wait for the processes.
    let status = result.unwrap();
    if command == Arm { status.phase == Phase::Armed } else { status.complete }
}

/// Returns the totals and the virtual duration of one run.
fn simulate(seed: u64) -> (TrafficTotals, Duration) {
    let clock = ManualClock::new();
    Executor::new(clock.clone()).unwrap().run(async {
        let faults = Faults::new(Plan::from_toml(FAULTS).unwrap().with_seed(seed));
        let rehearsal = Rehearsal::start(Traffic::mesh().unwrap(), Arc::new(clock.clone())).await;
        let rehearsal = rehearsal.unwrap().with_faults(faults);
        let modules: Vec<_> = rehearsal.source().mesh().instances().map(Principal::from).collect();
        let mut traffic = Traffic::new(rehearsal.clone());
        traffic.slowdown = 10;
        traffic.standbys = usize::from(seed % 2 == 1);
        traffic.start().await.unwrap();
        let rng = Mutex::new(Rng::new(seed));
        let accounts = Arc::new(Accounts { rehearsal, clock: clock.clone(), rng, report: None });
        let mut rng = Rng::for_name(seed, "crashes");
        for command in STEPS {
            clock.sleep(accounts.random_duration(Duration::from_secs(2))).await;
            for attempt in 1.. {
                assert!(attempt < 50, "seed {seed}: {command} does not complete");
                let lifetime = accounts.random_duration(Duration::from_millis(400) * attempt);
                let is_complete = timeout(&clock, lifetime, execute(&accounts, command)).await;
                traffic.start().await.unwrap();
                if is_complete == Some(true) {
                    break;
                }
                if rng.chance(0.3) {
                    traffic.crash(&modules[rng.below(modules.len() as u64) as usize]).await;
                }
            }
        }
        clock.sleep(Duration::from_secs(2)).await;
        (traffic.finish().await, clock.monotonic())
    })
}

fn assert_no_violations(seeds: Range<u64>) {
    for seed in seeds {
        let (totals @ TrafficTotals { events, .. }, _) = simulate(seed);
        let violations =
            (events.lost, events.duplicated, events.reordered, totals.failed_publishes);
        assert_eq!(violations, (0, 0, 0, 0), "seed {seed}: {totals:?}");
        assert!(
            events.published > 20 && totals.calls > totals.failed_calls,
            "seed {seed}: {totals:?}"
        );
    }
}

#[test]
fn cutover_and_rollback_survive_faults() {
    assert_no_violations(0..8);
}

#[test]
#[ignore = "full tier"]
fn full_tier_cutover_and_rollback_survive_faults() {
    assert_no_violations(8..200);
}

#[test]
fn same_seed_gives_same_result() {
    assert_eq!(simulate(1), simulate(1));
}

#[test]
fn plan_blocks_clients_and_events_that_cannot_move() {
    let clock = ManualClock::new();
    let plan = Executor::new(clock.clone()).unwrap().run(async {
        let mesh = Traffic::mesh().unwrap();
        let rng = Mutex::new(Rng::new(0));
        let rehearsal = Rehearsal::start(mesh.clone(), Arc::new(clock.clone())).await.unwrap();
        let publishers = ["n1.shop", "n1.stock", "old\x1b", "substrate"]
            .map(|user| Publisher { user: user.into(), connected: true });
        let bindings = ["n1.mail.events", "tap"].map(|name| Binding {
            source: "x".into(),
            destination: name.into(),
            to_exchange: false,
        });
        let inventory = Inventory {
            publishers: publishers.into(),
            bindings: bindings.into(),
            broker: "LavinMQ 2.9.1".to_owned(),
            lacks_statistics: false,
        };
        let subscribers = vec!["n1.mail".to_owned()];
        let queue = QueueInfo { messages: 1, bytes: 1 << 30, subscribers, ..Default::default() };
        let ports = rehearsal.ports();
        let report = Some((inventory, queue));
        let accounts = Arc::new(Accounts { rehearsal, clock, rng, report });
        Cutover::new(mesh, Ports { accounts, ..ports }).plan().await.unwrap()
    });
    let found = plan.blockers.iter().map(|it| (it.code, it.message.split_once(':').unwrap().0));
    let expected = [
        ("foreign-binding", "tap"),
        ("foreign-publisher", r"old\u{1b}"),
        ("message-too-large", "n1.billing, n1.mail"),
        ("shared-queue", "n1.billing"),
        ("undeclared-publisher", "n1.stock"),
    ];
    assert_eq!(Vec::from_iter(found), expected);
    assert!(plan.warnings.iter().any(|warning| warning.code == "unenforced-manifests"));
}
