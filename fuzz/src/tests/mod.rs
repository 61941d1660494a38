//! Runs each target on its seeds, on mutations of them and on arbitrary bytes.

mod regressions;
mod seeds;

use std::error::Error;
use std::fs;
use std::path::PathBuf;

use mesh_testkit::strategies::mutated_bytes;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};

use crate::targets;

/// A seed as it is, damaged, or joined to another; or any bytes.
fn input(seeds: &[Vec<u8>]) -> impl Strategy<Value = Vec<u8>> + use<> {
    let seed = || select(seeds.to_vec());
    let two = (seed(), mutated_bytes(seed()));
    prop_oneof![
        6 => mutated_bytes(seed()),
        2 => two.prop_map(|(one, other)| [one, other].join(&targets::CUT)),
        1 => prop::collection::vec(any::<u8>(), 0..64),
    ]
}

/// Every seed of a target, and so many inputs made of them.
fn holds(target: &str, cases: u32) -> Result<(), Box<dyn Error>> {
    let seeds = seeds::of(target)?;
    for seed in &seeds {
        targets::run(target, seed);
    }
    let usual = Config::default();
    let config = Config { cases: usual.cases.max(cases), failure_persistence: None, ..usual };
    let mut runner = TestRunner::new(config);
    runner.run(&input(&seeds), |input| {
        targets::run(target, &input);
        Ok(())
    })?;
    Ok(())
}

macro_rules! targets {
    ($($name:ident: $cases:literal),* $(,)?) => {
        $(#[test]
        fn $name() -> Result<(), Box<dyn Error>> {
            holds(stringify!($name), $cases)
        })*

        #[test]
        fn there_is_a_test_for_every_target() {
            let tested = [$(stringify!($name)),*];
            assert_eq!(tested.to_vec(), targets::ALL.iter().map(|(name, _)| *name).collect::<Vec<_>>());
        }
    };
}

targets! {
    broker: 200,
    conf: 500,
    credentials: 1_500,
    events: 1_500,
    files: 600,
    frames: 4_000,
    inbound: 400,
    json: 1_500,
    names: 1_500,
    realms: 1_500,
    records: 500,
    subjects: 800,
    trust: 800,
}

/// Checks that the seeds are deterministic, and writes them to `MESH_FUZZ_CORPUS` if it is set.
#[test]
fn write_seed_corpus() -> Result<(), Box<dyn Error>> {
    let folder = std::env::var_os("MESH_FUZZ_CORPUS").map(PathBuf::from);
    for (target, _) in targets::ALL {
        let seeds = seeds::of(target)?;
        assert!(seeds.len() >= 20, "{} seeds of {target}", seeds.len());
        assert_eq!(seeds, seeds::of(target)?, "{target}");
        let Some(folder) = folder.as_ref().map(|folder| folder.join(target)) else { continue };
        fs::create_dir_all(&folder)?;
        for (number, seed) in seeds.iter().enumerate() {
            fs::write(folder.join(format!("seed-{number:03}")), seed)?;
        }
    }
    Ok(())
}
