use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use crate::worlds::{Tally, play};

/// How many worlds are played unless told.
const SEEDS: u64 = 200;

/// Seeds that have found something, each with the digest of its world and the test of its finding.
const CORPUS: &str = include_str!("seeds.txt");

fn failed(seed: u64, report: &mesh_simulation::Report) -> Option<String> {
    (!report.holds()).then(|| {
        format!(
            "{report}again, with all that happens:\n    MESH_SIM_SEED={seed} MESH_SIM_SHOW=1 cargo test -p \
             mesh-simulation --test simulation -- corpus::worlds_of_many_seeds_keep --nocapture\n"
        )
    })
}

#[test]
fn worlds_of_many_seeds_keep_every_promise_and_test_each() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = match number("MESH_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("MESH_SIM_SEEDS").unwrap_or(SEEDS),
    };
    let many = seeds.end - seeds.start >= SEEDS;
    let (next, begun) = (AtomicU64::new(seeds.start), Instant::now());
    // Each world is of one thread; several play beside each other.
    let played = || {
        let (mut tally, mut failures) = (Tally::default(), Vec::new());
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return (tally, failures);
            }
            let report = play(seed);
            tally.add(&report);
            failures.extend(failed(seed, &report).map(|failure| (seed, failure)));
        }
    };
    let (mut tally, mut failures) = (Tally::default(), Vec::new());
    let count = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    thread::scope(|scope| {
        let players: Vec<_> = (0..count).map(|_| scope.spawn(played)).collect();
        for player in players {
            let (theirs, failed) = player.join().unwrap();
            tally.join(theirs);
            failures.extend(failed);
        }
    });
    failures.sort();
    let failures: Vec<String> = failures.into_iter().map(|(_, failure)| failure).collect();
    println!("{tally:#?}\nin {:?}", begun.elapsed());
    let count = failures.len();
    assert!(
        failures.is_empty(),
        "{count} seeds fail:\n{}",
        failures.into_iter().take(5).collect::<String>()
    );
    if many {
        for (what, times) in tally.exercised.iter().chain(&tally.happened) {
            assert!(*times > 0, "in no world was there anything that says something about: {what}");
        }
    }
}

#[test]
fn seeds_of_the_corpus_play_the_worlds_noted_with_them_and_keep_every_promise() {
    let mut changed = Vec::new();
    for line in CORPUS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        let [seed, digest, test] = words.try_into().expect("<seed> <digest> <test>");
        let seed = seed.parse().expect("a number");
        let report = play(seed);
        if let Some(failure) = failed(seed, &report) {
            panic!("the seed of {test}: {failure}");
        }
        if report.digest.to_string() != digest {
            changed.push(format!("{seed} {} {test}\n", report.digest));
        }
    }
    let changed = changed.concat();
    assert!(changed.is_empty(), "other worlds now; seeds.txt says what to do:\n{changed}");
}
