//! A deterministic simulation of fifty realms in a tree, using the I/O-free cores of the gateway,
//! the lease table and the router.
//!
//! The network delays, drops, duplicates and partitions, gateways crash and restart, and some
//! messages are hostile. The invariants are assertions in [`node`].
//!
//! `MESH_SIM_SEEDS=10000` sets the number of seeds, and `MESH_SIM_SEED=17` runs a single one.

mod node;
mod state;
mod workload;

use std::collections::BTreeSet;

use state::Simulation;

/// Situations that must occur within 100 seeds. Otherwise the invariants would hold vacuously.
const REQUIRED_COVERAGE: &[&str] = &[
    "addressed",
    "call cancelled",
    "call closed",
    "call replied",
    "crash",
    "decode",
    "delivered",
    "down",
    "duplicated",
    "event forwarded",
    "event handled",
    "expiry",
    "foreign reply",
    "gateway down",
    "gateway refusal",
    "late local reply",
    "lease ended",
    "lease expired",
    "lease refreshed",
    "lease refused",
    "local timeout",
    "lost",
    "malformed",
    "no responders",
    "no_child",
    "no_parent",
    "relay",
    "replay",
    "request handled",
    "transit",
    "ttl_expired",
    "ttl_too_large",
    "unknown local reply",
    "unknown realm",
    "unknown reply",
    "up",
];

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn invariants_hold_for_all_seeds() {
    let default = if std::env::var_os("MESH_TEST_FULL").is_some() { 300 } else { 20 };
    let seeds = match env_number("MESH_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("MESH_SIM_SEEDS").unwrap_or(default),
    };
    let mut covered = BTreeSet::new();
    for seed in seeds.clone() {
        eprintln!("MESH_SIM_SEED={seed}");
        covered.extend(Simulation::new(seed).run().1);
    }
    if seeds.count() >= 100 {
        for situation in REQUIRED_COVERAGE {
            assert!(covered.contains(situation), "not covered: {situation}");
        }
    }
}

#[test]
fn same_seed_gives_same_run() {
    let [first, again, other] = [0, 0, 1].map(|seed| Simulation::new(seed).run());
    assert_eq!(first, again);
    assert_ne!(first, other);
}
