//! Runs the default test tier, or the full tier, which adds the slow tests. CONTRIBUTING.md
//! describes how a test selects its tier.

use std::env;
use std::process::Command;
use std::time::Instant;

use crate::process::{cargo, command, run, run_and_record};
use crate::{Result, lint};

/// Every invocation selects the whole workspace, because a subset would enable different features
/// and compile the dependencies again.
const CARGO_TEST: &str = "test --workspace --locked --no-fail-fast";

/// Part of the name of a test whose load would time out the tests that run beside it.
const LOAD_TEST: &str = "cutover::full_tier::twenty_modules";

type Stage = fn() -> Result;

/// The stages of the full tier, and their names.
const FULL_STAGES: &[(&str, Stage)] = &[
    ("current brokers", || timed(both_tiers("")?.args(["--skip", LOAD_TEST]))),
    ("load test", || timed(both_tiers("--test program")?.arg(LOAD_TEST))),
    ("oldest RabbitMQ", oldest_rabbitmq),
    ("oldest nats-server", oldest_nats),
    ("features", lint::each_feature),
    ("dependencies", || lint::deny("bans licenses sources")),
    ("book", crate::book),
];

/// Parts of the names of tests that do not apply to nats-server 2.12 (decision 13).
const NOT_ON_OLDEST_NATS: &[&str] = &[
    // These use RabbitMQ.
    "amqp",
    "rabbitmq",
    // The supervisor requires 2.15.
    "supervisor::",
    "full_tier_reloads_lose_no_request_event_or_connection",
    // The server does not reserve `$GR`, the old prefix of gateways between clusters.
    "publish_with_reserved_reply_address_is_denied",
    // The server has neither `feature_flags` nor `allow_batched`.
    "failed_event_is_retried_with_both_ack_subject_formats",
    "every_layout_admits_only_its_users_and_opens_no_other_listener",
    "reports_and_fixes_each_stream_setting",
    // The server accepts updates that these expect it to reject.
    "reports_immutable_consumer_settings_and_fixes_the_rest",
    "stream_with_discard_old_is_not_shrunk",
];

/// Runs the default tier, or the tests in it whose names contain `filter`.
pub(crate) fn default(filter: Option<&str>) -> Result {
    let mut tests = tests("", "")?;
    // The default tier gates every change, so its property tests must be repeatable.
    if env::var_os("PROPTEST_RNG_SEED").is_none() {
        tests.env("PROPTEST_RNG_SEED", "1");
    }
    timed(tests.args(["--skip", "full_tier"]).args(filter))
}

/// Runs both tiers. Without a `filter`, also checks the oldest brokers, the features, the
/// dependencies and the book.
pub(crate) fn full(filter: Option<&str>) -> Result {
    if let Some(filter) = filter {
        return timed(both_tiers("")?.arg(filter));
    }
    // A run takes hours, so a stage that fails does not keep the others from running.
    let mut failed = Vec::new();
    for (name, stage) in FULL_STAGES {
        if let Err(error) = stage() {
            eprintln!("error: {name}: {error}");
            failed.push(*name);
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("these stages failed: {}", failed.join(", ")).into())
    }
}

fn both_tiers(targets: &str) -> Result<Command> {
    let mut tests = tests("", targets)?;
    tests.env("MESH_TEST_FULL", "1");
    Ok(tests)
}

fn oldest_rabbitmq() -> Result {
    let broker_tests = "--test conformance --test amqp";
    timed(tests("--oldest", broker_tests)?.args(["--skip", "full_tier"]))?;
    timed(tests("--oldest", "--test program")?.arg("cutover::"))
}

fn oldest_nats() -> Result {
    let skipped = NOT_ON_OLDEST_NATS.iter().flat_map(|name| ["--skip", name]);
    let nats_tests = "--test conformance --test sdk --test nats --test control";
    timed(tests("--oldest-nats", nats_tests)?.args(skipped.clone()))?;
    timed(tests("--oldest-nats", "--test program")?.arg("control::adoption::"))?;
    timed(tests("--oldest-nats", "--lib")?.arg("admin::tests::").args(skipped))
}

/// Compiles the tests and returns a command that runs `targets` under `with-brokers`. Further
/// arguments go to the test binaries.
fn tests(broker_options: &str, targets: &str) -> Result<Command> {
    run(cargo(CARGO_TEST).arg("--no-run"))?;
    // Cargo has built `with-brokers` in the same directory as this program.
    let wrapper = env::current_exe()?.with_file_name("with-brokers");
    let mut tests = command(wrapper, broker_options);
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
