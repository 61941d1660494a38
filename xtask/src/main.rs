//! Development tasks for this workspace. Run `cargo xtask` to list them.
#![expect(clippy::print_stderr, reason = "a command-line program")]

mod dist;
mod fuzz;
mod lint;
mod process;
mod scripts;
mod test;

use std::process::ExitCode;

use process::{cargo, command, run, tool};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "\
Usage: cargo xtask <TASK>

Tasks:
  test [FILTER]...           Install the brokers and run all but the slow tests
  test --full [FILTER]...    Also run the slow tests; without a filter, run every stage
  test --stage NAME...       Run some stages of `--full`; without a name, list them
  lint                       Check formatting, lints, types, documentation and crate dependencies
  audit                      Check the dependencies for security advisories; needs the network
  book                       Build the documentation into target/book
  dist                       Build the archive, the wheel and the npm packages into target/dist
  demo                       Move a running mesh from a private RabbitMQ to a private nats-server
  bench [ARG]...             Compare the SDK with hand-written code; see `bench --help` for more
  bench endurance            Check a million events through a cutover, deployments and kills
  bench cutover RATE [SVG]   Measure the delays of a cutover at RATE events a second, and plot it
  fuzz [SECONDS] [TARGET]... Run fuzz targets (default: all, 30 seconds each)";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let is_filter = |argument: &&str| !argument.starts_with('-');
    let result = match arguments.as_slice() {
        ["test", filters @ ..] if filters.iter().all(is_filter) => test::default(filters),
        ["test", "--full", filters @ ..] if filters.iter().all(is_filter) => test::full(filters),
        ["test", "--stage", names @ ..] => test::stages(names),
        ["lint"] => lint::all(),
        ["audit"] => lint::deny("advisories"),
        ["book"] => book(),
        ["dist"] => dist::dist(),
        ["demo"] => run_with_mesh("cutover-demo", "-p mesh-benches", &[]),
        ["bench", "cutover", rest @ ..] => bench("cutover-demo", &[&["--bench"], rest].concat()),
        ["bench", arguments @ ..] => bench("mesh-benches", arguments),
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

fn book() -> Result {
    run(&mut tool("mdbook", "0.5.4", "build docs")?)
}

/// Builds `mesh` and `program` with the Cargo `options`, and runs `program`.
fn run_with_mesh(program: &str, options: &str, arguments: &[&str]) -> Result {
    // One invocation builds both programs, so that their dependencies are compiled once.
    run(&mut cargo(&format!("build --locked -p mesh-cli --bin mesh --bin {program} {options}")))?;
    let profile = if options.contains("--release") { "release" } else { "debug" };
    let programs = std::env::current_exe()?.with_file_name("..").join(profile);
    run(command(programs.join(program), "").args(arguments))
}

fn bench(program: &str, arguments: &[&str]) -> Result {
    let options = "--release -p mesh-benches --features mesh-benches/ruststream";
    run_with_mesh(program, options, arguments)
}
