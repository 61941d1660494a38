//! A deterministic simulation of fifty realms in a tree, using the I/O-free cores of the gateway,
//! the lease table and the router.
//!
//! The network delays, drops, duplicates and partitions, and gateways crash and restart.
//! `MESH_SIM_SEEDS=10000` sets the number of seeds, and `MESH_SIM_SEED=17` runs a single one.

mod acts;
mod facade;
mod faults;
mod gateway;
mod letters;
mod node;
mod plan;
mod promises;
mod router;
mod tree;
mod truth;
mod world;

use std::collections::BTreeSet;

use world::World;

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
        let report = World::new(seed).run();
        assert!(report.broken.is_empty(), "MESH_SIM_SEED={seed}: {report:#?}");
        covered.extend(report.counts.into_iter().filter(|(_, n)| *n > 0).map(|(name, _)| name));
    }
    // An invariant proves nothing unless the situations that could violate it have occurred.
    if seeds.count() >= 100 {
        for situation in promises::TRIED {
            assert!(covered.contains(situation), "not covered: {situation}");
        }
    }
}

#[test]
fn same_seed_gives_same_run() {
    let report = World::new(0).run();
    assert_eq!(report, World::new(0).run());
    assert_ne!(report.hash, World::new(1).run().hash);
}
