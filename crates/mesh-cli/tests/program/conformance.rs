//! `mesh conformance run` with conforming, wrong and broken drivers.
#![allow(clippy::panic, reason = "test helpers")]

use std::process::Command;
use std::{fs, thread};

use mesh_tests::schedule::{self, Weight};
use mesh_tests::servers::install::find_python;
use mesh_tests::servers::nats::find_program;
use mesh_tests::servers::rabbit;
use mesh_tests::wait::block_until;

use super::{TestDir, program, text};

const DRIVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/interop/driver.py");
const AMQP_DRIVER: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/interop/amqp_driver.py");
const WRONG_DRIVERS: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/interop/wrong_drivers.py");
const LINGERING_PULL: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/interop/lingering_pull.py");
const MESH: &str = env!("CARGO_BIN_EXE_mesh");

/// Returns `mesh conformance run` for a driver.
fn suite(options: &[&str], driver: &[&str]) -> Command {
    let mut command = program();
    command.args(["conformance", "run"]).args(options).arg("--").args(driver);
    command.env("MESH_NATS_SERVER", find_program().unwrap());
    command
}

fn python_suite(options: &[&str], arguments: &[&str]) -> Command {
    let python = find_python().unwrap();
    suite(options, &[&[python.to_str().unwrap(), "-B"], arguments].concat())
}

/// Runs a command, checks its exit code, and returns stdout followed by stderr.
#[track_caller]
fn run(code: i32, mut command: Command) -> String {
    let result = command.output().unwrap();
    let output = text(&result.stdout) + &text(&result.stderr);
    assert_eq!(result.status.code(), Some(code), "{command:?}\n{output}");
    output
}

/// Asserts the statuses of `connection`, `events`, `tools` and `provisioning`.
#[track_caller]
fn assert_statuses(output: &str, statuses: [&str; 4]) {
    for (name, status) in ["connection", "events", "tools", "provisioning"].iter().zip(statuses) {
        assert!(output.contains(&format!("{name:<14}{status}")), "{name}: {status}\n{output}");
    }
}

/// Asserts that a case failed with a detail, and that its capability is not in the `sdks` entry.
#[track_caller]
fn assert_failed(output: &str, case: &str, detail: &str) {
    let failure = output.split("FAILED ").find(|failure| failure.starts_with(case));
    let failure = failure.unwrap_or_else(|| panic!("{case} did not fail:\n{output}"));
    let words: Vec<_> = failure.split_whitespace().collect();
    assert!(words.join(" ").contains(detail), "expected {detail:?} in:\n{failure}");
    let (capability, _) = case.split_once('/').unwrap();
    let mut entries = output.lines().filter(|line| line.starts_with("sdks = "));
    assert!(entries.all(|entry| !entry.contains(capability)), "{output}");
}

#[test]
#[ignore = "requires a broker"]
fn rust_sdk_passes_every_capability() {
    assert_statuses(&run(0, suite(&[], &[MESH, "conformance", "driver"])), ["passed"; 4]);
}

#[test]
#[ignore = "full tier"]
fn full_tier_python_sdk_passes_two_capabilities_and_check_refuses_a_tool() {
    let output = run(0, python_suite(&[], &[DRIVER, "connection", "events"]));
    assert_statuses(&output, ["passed", "passed", "not claimed", "not claimed"]);

    let dir = TestDir::new("conformance-check");
    let entry = output.lines().find(|line| line.starts_with("sdks = ")).unwrap();
    let assignments = "assignments = [{ module = 'a', manifest = 'a.toml', nodes = ['n1'] }]";
    dir.write("mesh.toml", format!("nodes = [{{ name = 'n1' }}]\n{assignments}\n{entry}"));
    let manifest = "name = 'a'\nversion = '1'\nsdk = 'mesh-py'\nemits = ['sent']\n";
    dir.write("a.toml", manifest);
    assert_eq!(dir.run("check").0, 0);

    dir.write("a.toml", format!("{manifest}tools = [{{ name = 'count', description = 'A.' }}]"));
    let (code, stdout, stderr) = dir.run("check");
    let output = stdout + &stderr;
    assert_eq!(code, 1, "{output}");
    assert!(output.contains("`tools`, which SDK mesh-py has not passed"), "{output}");
}

#[test]
#[ignore = "full tier"]
fn full_tier_driver_without_faults_passes_the_other_capabilities() {
    let output = run(0, python_suite(&[], &[DRIVER, "connection", "tools", "provisioning"]));
    assert_statuses(&output, ["passed", "not claimed", "passed", "passed"]);
}

#[test]
#[ignore = "requires a broker"]
fn run_of_selected_cases_passes_no_capability() {
    let cases = ["--case", "connection/hides-password", "--case", "serves-tool"];
    let output = run(0, python_suite(&cases, &[DRIVER, "connection", "tools"]));
    assert_statuses(&output, ["incomplete (1", "not claimed", "incomplete (1", "not claimed"]);
    assert!(!output.contains("sdks = "), "{output}");

    let output = run(2, python_suite(&cases, &[DRIVER, "connection"]));
    assert!(output.contains("there is no case `serves-tool`"), "{output}");
}

#[test]
#[ignore = "requires a broker"]
fn pull_of_the_previous_driver_takes_no_event() {
    let cases = ["--case", "connects-with-credential", "--case", "takes-emitter-from-subject"];
    run(0, python_suite(&cases, &[LINGERING_PULL]));
}

/// A fault in `wrong_drivers.py`, the case that it must fail, and a part of that failure.
#[derive(serde::Deserialize)]
struct Fault {
    name: String,
    broker: String,
    case: String,
    detail: String,
}

/// Returns the faults for a broker: those that fail at once, and those that show after a timeout.
fn faults(broker: &str) -> (Vec<Fault>, Vec<Fault>) {
    let mut list = Command::new(find_python().unwrap());
    list.args(["-B", WRONG_DRIVERS, "--list"]);
    let faults: Vec<Fault> = serde_json::from_str(&run(0, list)).unwrap();
    let faults = faults.into_iter().filter(|fault| fault.broker == broker);
    faults.partition(|fault| !fault.detail.contains("timed out"))
}

/// Asserts that each fault fails its case, with up to `threads` runs at a time.
fn assert_caught(faults: &[Fault], options: &[&str], threads: usize) {
    thread::scope(|scope| {
        for faults in faults.chunks(faults.len().div_ceil(threads)) {
            scope.spawn(move || {
                for Fault { name, case, detail, .. } in faults {
                    let options = [options, &["--case", case]].concat();
                    let output = run(1, python_suite(&options, &[WRONG_DRIVERS, name]));
                    assert_failed(&output, case, detail);
                }
            });
        }
    });
}

#[test]
#[ignore = "full tier"]
fn full_tier_each_immediate_fault_fails_its_case() {
    schedule::declare(Weight::Normal);
    let (immediate, _) = faults("nats");
    assert_caught(&immediate, &[], 2);
}

#[test]
#[ignore = "full tier"]
fn full_tier_each_slow_fault_fails_its_case() {
    schedule::declare(Weight::Normal);
    let (_, slow) = faults("nats");
    // These runs mostly wait, so more of them can overlap.
    assert_caught(&slow, &[], 6);
}

#[tokio::test]
#[ignore = "full tier"]
async fn full_tier_each_amqp_fault_fails_its_case() {
    let server = rabbit::shared().await.unwrap();
    let dir = TestDir::new("conformance-faults");
    dir.write("api.json", serde_json::json!({ "url": server.management().url() }).to_string());
    let url = format!("--amqp=amqps://{}", server.address());
    let pin = format!("--fingerprint={}", server.fingerprint());
    let api = format!("--management={}", dir.0.join("api.json").display());
    let mut options = vec![url.as_str(), &pin, &api];

    let faults = <[_; 2]>::from(faults("amqp")).into_iter().flatten().collect::<Vec<_>>();
    assert_caught(&faults, &options, 2);

    // Without a fault, the same driver passes these cases.
    options.extend(faults.iter().flat_map(|fault| ["--case", &fault.case]));
    run(0, python_suite(&options, &[AMQP_DRIVER]));
}

#[test]
#[ignore = "requires a broker"]
fn grant_with_node_and_module_swapped_fails() {
    // Changes the Rust driver's claims, and the consumer that its grant handler reports.
    let claims = r#"s/"events","tools",//"#;
    let swap = r#"/"grant"/{s/"node"/"swapped"/; s/"module"/"node"/; s/"swapped"/"module"/;}"#;
    let script = format!("\"$0\" conformance driver | sed -u -e '{claims}' -e '{swap}'");
    let output = run(1, suite(&[], &["sh", "-c", &script, MESH]));
    assert_statuses(&output, ["passed", "not claimed", "not claimed", "failed"]);
    let diff = "module: - expected `mail` + actual `n7`";
    assert_failed(&output, "provisioning/grant-names-consumer", diff);
}

#[test]
#[ignore = "full tier"]
fn full_tier_broken_drivers_fail_with_the_cause_and_leave_nothing_behind() {
    let hello = r#"echo '{"type":"hello","protocol":1,"sdk":"a","capabilities":["connection"]}'"#;
    for (script, timeout, message) in [
        ("wait".to_owned(), "1s", "timed out after 1s waiting for the driver's `hello`"),
        (format!("{hello}; wait"), "3s", "timed out after 3s waiting for the line"),
        (format!("{hello}; read _; exit 3"), "60s", "exited early (exit status: 3)"),
        ("sleep 60 & exit 4".to_owned(), "3s", "the driver has exited (exit status: 4)"),
        ("echo out of memory >&2; kill -9 $$".to_owned(), "60s", "stderr | out of memory"),
        (r"printf 'a\033[2J\n'; wait".to_owned(), "60s", "not JSON (log to stderr instead)"),
    ] {
        // The command lines of the broker, the driver and the driver's child name this directory.
        let dir = tempfile::tempdir().unwrap();
        let marker = tempfile::NamedTempFile::new_in(&dir).unwrap();
        let script = format!("tail -f \"$0\" >/dev/null 2>&1 & {script}");
        let driver = ["sh", "-c", &script, marker.path().to_str().unwrap()];
        let mut command = suite(&["--timeout", timeout], &driver);
        command.env("TMPDIR", dir.path());

        let output = run(1, command);
        assert!(output.contains(message) && !output.contains('\u{1b}'), "{script}: {output}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "{script} left files");
        wait_for_no_process(dir.path().to_str().unwrap());
    }
}

fn wait_for_no_process(argument: &str) {
    block_until(|| {
        let processes = Command::new("ps").args(["-Aww", "-o", "args"]).output().unwrap();
        assert!(processes.status.success());
        let processes = String::from_utf8_lossy(&processes.stdout);
        let process = processes.lines().find(|line| line.contains(argument));
        process.map_or(Ok(()), |process| Err(format!("still running: {process}")))
    });
}
