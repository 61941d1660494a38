//! Development tasks for this workspace. Run `cargo xtask` to list them.
#![expect(clippy::print_stderr, reason = "a command-line program")]

mod fuzz;
mod lint;
mod process;
mod test;

use std::process::ExitCode;

use process::{cargo, command, run};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "\
Usage: cargo xtask <TASK>

Tasks:
  test [FILTER]...           Install the brokers and run all but the slow tests
  test --full [FILTER]...    Also run the slow tests; without a filter, also test the oldest
                             supported brokers, check each Cargo feature and run cargo-deny
  lint                       Check formatting, clippy, documentation and crate dependencies
  demo                       Move a running mesh from a private RabbitMQ to a private nats-server
  bench cutover [PLOT.svg]   Measure the pauses of a cutover, and plot each broker's throughput
  bench hosts [N]            Measure a rollout to N hosts (default: 1000) and the controller's memory
  bench [ARG]...             Compare the adapters with hand-written code (ARGs go to cargo bench)
  fuzz [SECONDS] [TARGET]... Run fuzz targets (default: all, 30 seconds each)";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let is_filter = |argument: &&str| !argument.starts_with('-');
    let result = match arguments.as_slice() {
        ["test", "--full", filters @ ..] if filters.iter().all(is_filter) => test::full(filters),
        ["test", filters @ ..] if filters.iter().all(is_filter) => test::default(filters),
        ["lint"] => lint::all(),
        ["demo"] => run_with_mesh("cutover-demo", "debug", &[]),
        ["bench", "cutover", plot @ ..] => {
            run_with_mesh("cutover-demo", "release", &[&["--bench"], plot].concat())
        }
        ["bench", "hosts", count @ ..] => run_with_mesh("bench-hosts", "release", count),
        ["bench", arguments @ ..] => bench(arguments),
        ["fuzz", arguments @ ..] if arguments.iter().all(is_filter) => fuzz::fuzz(arguments),
        [] | ["-h" | "--help" | "help"] => {
            eprintln!("{USAGE}");
            Ok(())
        }
        _ => {
            eprintln!("error: invalid arguments: {}\n\n{USAGE}", arguments.join(" "));
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Builds and runs a program of `mesh-tests` that needs `mesh`. `profile` is `debug` or `release`.
fn run_with_mesh(program: &str, profile: &str, arguments: &[&str]) -> Result {
    // One invocation builds both programs, so that their dependencies are compiled once.
    let build = "build --locked -p mesh-cli -p mesh-tests --bin mesh --bin";
    run(cargo(build).arg(program).args((profile == "release").then_some("--release")))?;
    let programs = std::env::current_exe()?.with_file_name("..").join(profile);
    run(command(programs.join(program), "").args(arguments))
}

fn bench(arguments: &[&str]) -> Result {
    // The benchmarks start their own brokers, so this only installs them.
    run(&mut cargo("run --locked --package mesh-tests --bin with-brokers -- true"))?;
    run(cargo("bench --locked --package mesh-benches").args(arguments))
}
