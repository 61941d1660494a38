//! Runs the default test tier, or the full tier, which adds the slow tests. CONTRIBUTING.md
//! describes how a test selects its tier.

use std::env;
use std::process::Command;
use std::time::Instant;

use crate::Result;
use crate::process::{cargo, cargo_tool, command, run, run_and_record};

/// Every invocation selects the whole workspace, because a subset would enable different features
/// and compile the dependencies again.
const CARGO_TEST: &str = "test --workspace --locked --no-fail-fast";

/// Runs the default tier, or the tests in it whose names contain one of `filters`.
pub(crate) fn default(filters: &[&str]) -> Result {
    let mut tests = tests(false, "")?;
    // The default tier gates every change, so its property tests must be repeatable.
    if env::var_os("PROPTEST_RNG_SEED").is_none() {
        tests.env("PROPTEST_RNG_SEED", "1");
    }
    timed(tests.args(["--skip", "full_tier"]).args(filters))
}

/// Runs both tiers. Without `filters`, also checks the oldest RabbitMQ, features and dependencies.
pub(crate) fn full(filters: &[&str]) -> Result {
    timed(tests(false, "")?.env("MESH_TEST_FULL", "1").args(filters))?;
    if !filters.is_empty() {
        return Ok(());
    }
    let broker_tests = "--test conformance --test amqp";
    timed(tests(true, broker_tests)?.args(["--skip", "full_tier"]))?;
    timed(tests(true, "--test program")?.arg("cutover::"))?;

    let each_feature = "clippy --each-feature --ignore-private --workspace --locked -- -D warnings";
    run(&mut cargo_tool("hack", "0.6.45", each_feature)?)?;
    // Advisories come last because only they need network access.
    for checks in ["bans licenses sources", "advisories"] {
        let arguments = format!("--locked check --hide-inclusion-graph {checks}");
        run(&mut cargo_tool("deny", "0.20.2", &arguments)?)?;
    }
    Ok(())
}

/// Compiles the tests and returns a command that runs `targets` with brokers. Further arguments go
/// to the test binaries.
fn tests(oldest_brokers: bool, targets: &str) -> Result<Command> {
    run(cargo(CARGO_TEST).arg("--no-run"))?;
    // Cargo has built `with-brokers` in the same directory as this program.
    let wrapper = env::current_exe()?.with_file_name("with-brokers");
    let mut tests = command(wrapper, if oldest_brokers { "--oldest" } else { "" });
    tests.arg(env!("CARGO")).args(CARGO_TEST.split(' ')).args(targets.split_whitespace());
    // Most broker tests wait on I/O, so they benefit from more threads than there are cores.
    let threads = std::thread::available_parallelism()?.get().max(6);
    tests.args(["--", "--include-ignored", "--test-threads", &threads.to_string()]);
    if pid_namespaces_available() {
        tests.env("MESH_NAMESPACES", "required");
    } else {
        eprintln!("warning: cannot create a PID namespace; `mesh bus run` is not tested as PID 1");
    }
    Ok(tests)
}

fn pid_namespaces_available() -> bool {
    ["", "--user --map-root-user"].iter().any(|user| {
        let mut unshare = command("unshare", &format!("{user} --pid --fork --mount-proc true"));
        unshare.output().is_ok_and(|output| output.status.success())
    })
}

/// Runs tests and prints their duration. Failures are repeated at the end, where they would otherwise
/// be followed by thousands of lines from the remaining test binaries.
fn timed(tests: &mut Command) -> Result {
    let start = Instant::now();
    let (result, lines) = run_and_record(tests)?;
    let reports = lines.split(|line| line.starts_with("test result: "));
    for line in reports.flat_map(|report| report.iter().skip_while(|line| *line != "failures:")) {
        eprintln!("{line}");
    }
    result?;
    eprintln!("tests passed in {} s", start.elapsed().as_secs());
    Ok(())
}
