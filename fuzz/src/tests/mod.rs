//! Runs each target on its seeds, on mutations of them and on arbitrary bytes.

mod regressions;
mod seeds;

use std::fs;
use std::path::PathBuf;

use mesh_testkit::strategies::mutated_bytes;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};

use crate::targets;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Runs `target` on its seeds and on `cases` generated inputs, or ten times as many if
/// `MESH_TEST_FULL` is set.
fn check(target: &str, cases: u32) -> Result {
    let seeds = seeds::for_target(target)?;
    seeds.iter().for_each(|seed| targets::run(target, seed));
    let seed = select(seeds);
    let joined = (seed.clone(), mutated_bytes(seed.clone()));
    let inputs = prop_oneof![
        6 => mutated_bytes(seed),
        2 => joined.prop_map(|(first, second)| [first, second].join(&targets::SEPARATOR)),
        1 => prop::collection::vec(any::<u8>(), 0..64),
    ];
    let cases = mesh_tests::by_tier(cases, 10 * cases);
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    Ok(TestRunner::new(config).run(&inputs, |input| {
        targets::run(target, &input);
        Ok(())
    })?)
}

macro_rules! targets {
    ($($name:ident: $cases:literal),* $(,)?) => {
        $(#[test]
        fn $name() -> Result {
            check(stringify!($name), $cases)
        })*

        #[test]
        fn every_target_has_a_test() {
            let tested = [$(stringify!($name)),*];
            assert!(targets::ALL.iter().map(|(name, _)| *name).eq(tested));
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
fn write_seed_corpus() -> Result {
    let directory = std::env::var_os("MESH_FUZZ_CORPUS").map(PathBuf::from);
    for (target, _) in targets::ALL {
        let seeds = seeds::for_target(target)?;
        assert!(seeds.len() >= 20, "{} seeds of {target}", seeds.len());
        assert_eq!(seeds, seeds::for_target(target)?, "{target}");
        let Some(directory) = directory.as_ref().map(|directory| directory.join(target)) else {
            continue;
        };
        fs::create_dir_all(&directory)?;
        for (number, seed) in seeds.iter().enumerate() {
            fs::write(directory.join(format!("seed-{number:03}")), seed)?;
        }
    }
    Ok(())
}
