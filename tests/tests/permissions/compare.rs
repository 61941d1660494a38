//! Runs the same operations through nats-server, the memory broker and `perm::can`.

use mesh_policy::compose::User;
use mesh_policy::perm::{Action, can};
use rand::rngs::StdRng;

use super::brokers::{Decision, MemoryBroker, NatsBroker};
use super::meshes::MeshCase;
use super::probes::Probes;

/// The counts and mismatches of a comparison.
#[derive(Debug, Default)]
pub struct ComparisonReport {
    pub checks: usize,
    pub allowed: usize,
    pub reserved_reply: usize,
    pub differences: Vec<String>,
}

impl ComparisonReport {
    pub fn merge(&mut self, other: Self) {
        self.checks += other.checks;
        self.allowed += other.allowed;
        self.reserved_reply += other.reserved_reply;
        self.differences.extend(other.differences);
    }

    pub fn record(&mut self, describe: impl FnOnce() -> String, decisions: [Decision; 3]) {
        let [checker, memory, nats] = decisions;
        self.checks += 1;
        self.allowed += usize::from(nats == Decision::Allowed);
        self.reserved_reply += usize::from(nats == Decision::ReservedReply);
        if checker != nats || memory != nats {
            let context = describe();
            self.differences.push(format!(
                "{context}: nats-server: {nats:?}, perm::can: {checker:?}, memory broker: {memory:?}"
            ));
        }
    }
}

/// Compares the decisions on one operation for each permission rule of each user, and on enough
/// random operations to reach about `total_checks` overall.
pub async fn compare(
    nats: &mut NatsBroker,
    memory: &mut MemoryBroker,
    mesh: &MeshCase,
    rng: &mut StdRng,
    total_checks: usize,
) -> ComparisonReport {
    let composition = &mesh.composition;
    let probes = Probes::new(composition);
    let users: Vec<&User> =
        composition.users().iter().filter(|user| user.name() != "sys").collect();
    let mut report = ComparisonReport::default();
    for user in &users {
        let mut actions = probes.own_grants(user, rng);
        while actions.len() < total_checks.div_ceil(users.len()) {
            actions.push(probes.next_probe(user, rng));
        }
        report.merge(compare_user(nats, memory, mesh, user, &actions).await);
    }
    report
}

async fn compare_user(
    nats: &mut NatsBroker,
    memory: &mut MemoryBroker,
    mesh: &MeshCase,
    user: &User,
    actions: &[Action],
) -> ComparisonReport {
    let nats_decisions = nats.decide(user.name(), actions).await;
    let memory_decisions = memory.decide(user.name(), actions).await;
    let mut report = ComparisonReport::default();
    for ((action, nats_decision), memory_decision) in
        actions.iter().zip(nats_decisions).zip(memory_decisions)
    {
        let checker = can(&mesh.composition, user, action).decision.into();
        report.record(
            || format!("{}: {action}", user.name()),
            [checker, memory_decision, nats_decision],
        );
    }
    report
}
