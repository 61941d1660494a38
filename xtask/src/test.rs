//! Runs the default test tier, or the full tier, which adds the slow tests. CONTRIBUTING.md
//! describes how a test selects its tier.

use std::env;
use std::process::Command;
use std::time::Instant;

use crate::process::{cargo, command, run, run_and_record};
use crate::{Result, dist, lint};

/// Every invocation selects the same packages, because others would enable different features and
/// compile the dependencies again. The benchmarks need many more dependencies, and have their own stage.
const CARGO_TEST: &str = "test --workspace --exclude mesh-benches --locked --no-fail-fast";

/// A part of the full tier. CONTRIBUTING.md gives their durations.
enum Stage {
    /// Runs the tests of both tiers whose names contain one of these, unless an earlier stage does.
    Tests(&'static [&'static str]),
    Task(fn() -> Result),
}

const STAGES: &[(&str, Stage)] = &[
    ("load", Stage::Tests(&["cutover::full_tier::twenty_modules"])),
    ("cutover", Stage::Tests(&["cutover::"])),
    ("kubernetes", Stage::Tests(&["deployment::kubernetes::"])),
    ("deployment", Stage::Tests(&["deployment::"])),
    ("attacks", Stage::Tests(&["attacks::"])),
    ("delivery", Stage::Tests(&["delivery::", "cluster::", "slow::", "recovery::"])),
    ("general", Stage::Tests(&[])),
    ("oldest-rabbitmq", Stage::Task(oldest_rabbitmq)),
    ("oldest-nats", Stage::Task(oldest_nats)),
    ("benchmarks", Stage::Task(benchmarks)),
    ("artefacts", Stage::Task(artefacts)),
    ("features", Stage::Task(lint::each_feature)),
    ("minimum-versions", Stage::Task(lint::minimum_versions)),
    ("dependencies", Stage::Task(|| lint::deny("bans licenses sources"))),
    ("book", Stage::Task(crate::book)),
];

/// The tests that install the files in `target/dist`. Only their stage builds those, and runs them.
const ARTEFACT_TESTS: &str = "sdks::artefacts::";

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

/// Runs the default tier, or the tests in it whose names contain one of the `filters`.
pub(crate) fn default(filters: &[&str]) -> Result {
    let mut tests = select(filters, &["full_tier"])?;
    // The default tier gates every change, so its property tests must be repeatable.
    if env::var_os("PROPTEST_RNG_SEED").is_none() {
        tests.env("PROPTEST_RNG_SEED", "1");
    }
    timed(&mut tests)
}

/// Runs every stage, or the tests of both tiers whose names contain one of the `filters`.
pub(crate) fn full(filters: &[&str]) -> Result {
    if filters.is_empty() { stages(&stage_names()) } else { both_tiers(filters, &[]) }
}

/// Runs the named stages of the full tier.
pub(crate) fn stages(names: &[&str]) -> Result {
    let known = stage_names();
    if names.is_empty() {
        eprintln!("stages: {}", known.join(", "));
    } else if let Some(unknown) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("unknown stage {unknown}; stages: {}", known.join(", ")).into());
    }
    // A run can take hours, so a stage that fails does not keep the others from running.
    let mut failed = Vec::new();
    for (index, (name, stage)) in STAGES.iter().enumerate() {
        let result = match stage {
            _ if !names.contains(name) => continue,
            Stage::Tests(filters) => both_tiers(filters, &filters_of(&STAGES[..index])),
            Stage::Task(task) => task(),
        };
        match result {
            Ok(()) => eprintln!("stage {name} passed"),
            Err(error) => {
                eprintln!("error: {name}: {error}");
                failed.push(*name);
            }
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("to repeat the failed stages: cargo xtask test --stage {}", failed.join(" "))
            .into())
    }
}

fn stage_names() -> Vec<&'static str> {
    STAGES.iter().map(|(name, _)| *name).collect()
}

fn filters_of(stages: &[(&str, Stage)]) -> Vec<&'static str> {
    let filters = stages.iter().flat_map(|(_, stage)| match stage {
        Stage::Tests(filters) => *filters,
        Stage::Task(_) => &[],
    });
    filters.copied().collect()
}

fn both_tiers(filters: &[&str], skipped: &[&str]) -> Result {
    timed(select(filters, skipped)?.env("MESH_TEST_FULL", "1"))
}

/// Returns a command for the tests whose names contain one of the `filters` and none of `skipped`.
fn select(filters: &[&str], skipped: &[&str]) -> Result<Command> {
    // Like `cargo test FILTER`, a filter omits the documentation tests, which every run recompiles.
    let is_filtered = filters.iter().any(|filter| !filter.is_empty());
    let mut tests = tests("", if is_filtered { "--tests" } else { "" })?;
    tests.args(skipped.iter().chain([&ARTEFACT_TESTS]).flat_map(|name| ["--skip", name]));
    if is_filtered {
        tests.arg("--").args(filters);
    }
    Ok(tests)
}

fn oldest_rabbitmq() -> Result {
    timed(tests("--oldest", "--test conformance")?.args(["--skip", "full_tier"]))?;
    timed(tests("--oldest", "--test integration")?.args(["amqp::", "--skip", "full_tier"]))?;
    let restarts =
        ["amqp::broker::full_tier_restart_keeps", "amqp::cluster::full_tier_queue_that_does_not"];
    timed(tests("--oldest", "--test integration")?.args(restarts))?;
    // Waiting events take another path through the adapter on an older broker.
    timed(tests("--oldest", "--test integration")?.args(["waiting_", "--skip", "nats"]))?;
    timed(tests("--oldest", "--test program")?.args(["cutover::", "rabbitmq_bridge::"]))
}

fn oldest_nats() -> Result {
    let skipped = NOT_ON_OLDEST_NATS.iter().flat_map(|name| ["--skip", name]);
    timed(tests("--oldest-nats", "--test conformance")?.args(skipped.clone()))?;
    let suites = ["sdk::", "nats::", "admin::"];
    timed(tests("--oldest-nats", "--test integration")?.args(suites).args(skipped.clone()))?;
    timed(tests("--oldest-nats", "--test program")?.arg("deployment::adoption::"))?;
    timed(tests("--oldest-nats", "--lib")?.arg("admin::tests::").args(skipped))
}

fn benchmarks() -> Result {
    run(&mut cargo("build --package mesh-benches --locked"))?;
    timed(&mut cargo("test --package mesh-benches --locked"))
}

fn artefacts() -> Result {
    dist::dist()?;
    // These need only nats-server, which they install, so a release does not wait for RabbitMQ.
    timed(cargo(CARGO_TEST).args(["--test", "program", "--", "--ignored", ARTEFACT_TESTS]))
}

/// Compiles the tests and returns a command that runs `targets` under `with-brokers`. Further
/// arguments go to the test binaries.
fn tests(broker_options: &str, targets: &str) -> Result<Command> {
    run(cargo(CARGO_TEST).arg("--no-run"))?;
    // Cargo has built `with-brokers` in the same directory as this program.
    let wrapper = env::current_exe()?.with_file_name("with-brokers");
    let mut tests = command(wrapper, broker_options);
    tests.arg(env!("CARGO")).args(CARGO_TEST.split(' ')).args(targets.split_whitespace());
    tests.args(["--", "--include-ignored"]);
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
    let count = |line: &String| {
        line.strip_prefix("test result: ok. ")?.split(' ').next()?.parse::<usize>().ok()
    };
    let passed: usize = lines.iter().filter_map(count).sum();
    if passed == 0 {
        return Err("no test has a matching name; slow tests also need --full".into());
    }
    eprintln!("{passed} tests passed in {} s", start.elapsed().as_secs());
    Ok(())
}
