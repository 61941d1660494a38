//! `mesh simulate`.

mod plot;
mod report;

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use mesh_control::compose::{ComposeOptions, Composition};
use mesh_simulation::replay::{
    FailureKind, LineError, LineErrorKind, Recording, Replay, ReplayError, ReplayReport, Scenario,
    shrink,
};

use crate::mesh_files::MeshArgs;
use crate::shell::{Exit, Failure, Shell, input};
use report::{Repro, SimulationReport};

const MAX_FAULTS_BYTES: usize = 1024 * 1024;
/// Shrinking holds the recording in memory, so it uses only this many events.
const MAX_SHRINK_EVENTS: usize = 500_000;
const MAX_SHRINK_RUNS: u32 = 2_000;
const EVENTS_FILE: &str = "events.ndjson";
const FAULTS_FILE: &str = "faults.toml";

const AFTER_HELP: &str = "\
The recording has one JSON object per line, in time order:
  {\"at_ms\": 12, \"module\": \"shop\", \"event\": \"sold\", \"body\": {\"count\": 1}}
  at_ms    milliseconds since the start; alternatively `time`, in RFC 3339
  module   the publisher; alternatively `source`
  event    the event name
  node     default: the module's first node by name
  id       default: derived from the line number
  body     default: null

The fault file is TOML, with a seed, fault rules, and modules that are slow or fail:
  seed = 7
  [[rule]]
  fault = \"drop\"        # drop, unconfirmed, duplicate, delay, reorder, slow, partition, restart, crash
  on = [\"settle\"]       # publish, append, request, reply, settle, message, delivery, call
  principal = \"mail.*\"  # <module>.<node>
  rate = 0.01
  [[module]]
  name = \"mail\"
  handler_time = [\"1ms\", \"20ms\"]
  failure_rate = 0.05

Exit codes:
  0  every consumer handled or dead-lettered every event
  1  an event was refused, an invariant was violated, or a manifest is invalid
  2  an input file is unreadable or invalid";

/// Replay recorded events through a simulated mesh and report the outcome.
///
/// The mesh runs in this process on a virtual clock, with the permissions that its files define. The
/// same files and seed produce the same result on any machine.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Simulate {
    #[command(flatten)]
    mesh: MeshArgs,
    /// The recording. `-` reads stdin, which allows only one run.
    #[arg(long, value_name = "FILE")]
    events: PathBuf,
    /// The faults to inject. Default: none.
    #[arg(long, value_name = "FILE")]
    faults: Option<PathBuf>,
    /// The random seed. Default: the seed in the fault file.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Try this many consecutive seeds, and reduce the first failing run to the fewest events and
    /// faults that reproduce it.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Skip invalid lines of the recording and list them.
    #[arg(long)]
    keep_going: bool,
    /// Write an SVG plot of latency and backlog over time.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// With --runs, write the reduced failing run to this directory as events.ndjson and
    /// faults.toml.
    #[arg(long, value_name = "DIR")]
    repro_dir: Option<PathBuf>,
}

pub(crate) fn run(args: &Simulate, shell: &mut Shell) -> Result<Exit, Failure> {
    let is_stream = args.events.as_os_str() == input::STDIN
        || fs::metadata(&args.events).is_ok_and(|file| !file.is_file() && !file.is_dir());
    if is_stream && args.runs > 1 {
        let hint = "save the recording to a file";
        return Err(Failure::new("--runs cannot reread stdin or a pipe", hint));
    }
    let files = args.mesh.read()?;
    let mesh = files.compose(&ComposeOptions::default())?;
    let scenario = args.faults.as_deref().map(read_scenario).transpose()?.unwrap_or_default();
    let simulator = Simulator { args, mesh: &mesh, scenario: &scenario };
    let mut seed = args.seed.unwrap_or(scenario.plan.seed());
    let mut runs = 1;
    let mut result = simulator.replay(seed, runs)?;
    while result.first_failure().is_none() && runs < args.runs {
        (seed, runs) = (seed.wrapping_add(1), runs + 1);
        result = simulator.replay(seed, runs)?;
    }
    if let Some(path) = &args.plot {
        let svg = plot::draw(&result.report).map_err(io::Error::other);
        svg.and_then(|svg| fs::write(path, svg)).map_err(|error| write_failure(path, &error))?;
    }
    let (repro, shrink_error) = match result.first_failure().filter(|_| args.runs > 1) {
        None => (None, None),
        Some(failure) => match simulator.shrink(seed, failure, MAX_SHRINK_EVENTS)? {
            Some(repro) => (Some(repro), None),
            None => (
                None,
                Some(format!("{failure}: not reproduced by the first {MAX_SHRINK_EVENTS} events")),
            ),
        },
    };
    let report = SimulationReport {
        mesh: mesh.mesh(),
        result: &result,
        runs,
        skipped_modules: files.manifest_errors(&mesh),
        command: rerun_command(args, seed, repro.is_some()),
        repro,
        shrink_error,
    };
    shell.print(&report)?;
    Ok(if report.is_ok() { Exit::Success } else { Exit::Failed })
}

fn read_scenario(path: &Path) -> Result<Scenario, Failure> {
    let invalid = |error: String| {
        Failure::new(error, "`mesh simulate --help` describes the fault file")
            .with_location(input::display_name(path))
    };
    let text = String::from_utf8(input::read(path, MAX_FAULTS_BYTES)?);
    let text = text.map_err(|_| invalid("not UTF-8".to_owned()))?;
    Scenario::from_toml(&text).map_err(|error| invalid(error.to_string()))
}

struct Simulator<'a> {
    args: &'a Simulate,
    mesh: &'a Composition,
    scenario: &'a Scenario,
}

impl Simulator<'_> {
    fn replay(&self, seed: u64, run: u32) -> Result<ReplayReport, Failure> {
        let (reader, size) = self.open()?;
        let progress = progress_bar(size);
        let recording = Recording::new(BufReader::new(progress.wrap_read(reader)));
        let replay = Replay::new(self.mesh, self.scenario).lenient(self.args.keep_going);
        let mut on_progress = |events| {
            progress.set_message(format!("run {run} of {}, {events} events", self.args.runs));
            true
        };
        replay.run(seed, recording, &mut on_progress).map_err(|error| self.failure(&error))
    }

    /// Shrinks a failing run. Returns `None` if the first `max_events` events do not reproduce it.
    fn shrink(
        &self,
        seed: u64,
        failure: FailureKind,
        max_events: usize,
    ) -> Result<Option<Repro>, Failure> {
        let is_skipped =
            |error: &LineError| self.args.keep_going && !matches!(error.kind, LineErrorKind::Io(_));
        let events = Recording::new(BufReader::new(self.open()?.0))
            .filter(|line| !line.as_ref().is_err_and(is_skipped))
            .take(max_events)
            .collect::<Result<_, _>>()
            .map_err(|error| self.failure(&error.into()))?;
        let progress = progress_bar(None);
        let mut on_progress = |events: usize, rules: usize| {
            progress.set_message(format!("shrinking: {events} events, {rules} rules"));
            true
        };
        let shrunk = shrink(
            self.mesh,
            self.scenario,
            seed,
            failure,
            events,
            MAX_SHRINK_RUNS,
            &mut on_progress,
        );
        let Some(mut shrunk) = shrunk.map_err(|error| self.failure(&error))? else {
            return Ok(None);
        };
        shrunk.scenario.plan = shrunk.scenario.plan.with_seed(seed);
        let repro = Repro {
            failure: shrunk.failure.to_string(),
            events: shrunk.events.iter().map(ToString::to_string).collect(),
            faults: shrunk.scenario.to_string(),
            runs: shrunk.runs,
            minimal: shrunk.is_minimal,
        };
        if let Some(directory) = &self.args.repro_dir {
            fs::create_dir_all(directory)
                .and_then(|()| {
                    fs::write(directory.join(EVENTS_FILE), repro.events.join("\n") + "\n")
                })
                .and_then(|()| {
                    fs::write(directory.join(FAULTS_FILE), format!("{}\n", repro.faults))
                })
                .map_err(|error| write_failure(directory, &error))?;
        }
        Ok(Some(repro))
    }

    /// Opens the recording, and returns its size if that is known.
    fn open(&self) -> Result<(Box<dyn Read>, Option<u64>), Failure> {
        let path = &self.args.events;
        if path.as_os_str() == input::STDIN {
            return Ok((Box::new(io::stdin()), None));
        }
        let file = File::open(path)
            .map_err(|error| input::read_error(&input::display_name(path), &error))?;
        let size = file.metadata().ok().map(|metadata| metadata.len()).filter(|size| *size > 0);
        Ok((Box::new(file), size))
    }

    fn failure(&self, error: &ReplayError) -> Failure {
        let ReplayError::Line(LineError { line, kind, .. }) = error else {
            return Failure::new(
                error.to_string(),
                "the fault file must name modules of this mesh",
            );
        };
        let hint = match kind {
            LineErrorKind::Io(_) => "check that the recording is a readable file",
            _ => "`mesh simulate --help` describes the format; --keep-going skips invalid lines",
        };
        Failure::new(kind.to_string(), hint)
            .with_location(format!("{}:{line}", input::display_name(&self.args.events)))
    }
}

/// Returns a progress bar that is drawn on stderr, if that is a terminal, until it is dropped.
fn progress_bar(bytes: Option<u64>) -> ProgressBar {
    let (bar, template) = match bytes {
        Some(bytes) => (ProgressBar::new(bytes), "[{bar:24}] {percent:>3}% {elapsed} {wide_msg}"),
        None => (ProgressBar::no_length(), "{elapsed} {wide_msg}"),
    };
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    bar.with_style(style).with_finish(ProgressFinish::AndClear)
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    let hint = "check that the directory exists and is writable";
    Failure::new(format!("cannot write: {error}"), hint).with_location(path.display())
}

/// Returns the command that repeats the run, using the shrunk files if they were written.
fn rerun_command(args: &Simulate, seed: u64, shrunk: bool) -> String {
    let (events, faults) = match args.repro_dir.as_ref().filter(|_| shrunk) {
        Some(directory) => (directory.join(EVENTS_FILE), Some(directory.join(FAULTS_FILE))),
        None => (args.events.clone(), args.faults.clone()),
    };
    let (mesh, events) = (shell_quote(&args.mesh.path().unwrap_or_default()), shell_quote(&events));
    let faults = faults.map(|path| format!(" --faults {}", shell_quote(&path))).unwrap_or_default();
    let keep_going = if args.keep_going { " --keep-going" } else { "" };
    format!("mesh simulate --mesh {mesh} --events {events}{faults} --seed {seed}{keep_going}")
}

fn shell_quote(path: &Path) -> String {
    let word = path.display().to_string();
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "-_./=:,@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_safe) {
        return word;
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn paths_are_quoted_for_the_shell() {
        let quoted = ["a/b-1.toml", "$(x) y", "it's"].map(|path| shell_quote(Path::new(path)));
        assert_eq!(quoted, ["a/b-1.toml", "'$(x) y'", r"'it'\''s'"]);
    }

    #[test]
    fn failure_beyond_the_event_limit_is_not_shrunk() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name).display().to_string();
        let line = |event| format!("{{\"at_ms\":0,\"module\":\"mail\",\"event\":\"{event}\"}}\n");
        fs::write(path("events"), [line("letter.sent"), line("undeclared")].concat()).unwrap();
        let mesh = concat!(env!("CARGO_MANIFEST_DIR"), "/example");
        let argv = ["", "--mesh", mesh, "--events", &path("events"), "--repro-dir", &path("repro")];
        let matches = Simulate::augment_args(Command::new("simulate")).get_matches_from(argv);
        let args = Simulate::from_arg_matches(&matches).unwrap();
        let mesh = args.mesh.read().unwrap().compose(&ComposeOptions::default()).unwrap();
        let simulator = Simulator { args: &args, mesh: &mesh, scenario: &Scenario::default() };
        let failure = simulator.replay(0, 1).unwrap().first_failure().unwrap();
        for (max_events, reproduced) in [(1, false), (2, true)] {
            assert_eq!(simulator.shrink(0, failure, max_events).unwrap().is_some(), reproduced);
            assert_eq!(directory.path().join("repro").exists(), reproduced);
        }
    }
}
