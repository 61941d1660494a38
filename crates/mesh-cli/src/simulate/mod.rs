//! `mesh simulate`.

mod answer;
mod latency;
mod plot;
mod progress;
mod reduced;
#[cfg(test)]
mod tests;
mod words;

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_control::compose::{Composition, More};
use mesh_simulation::replay::{
    Failing, LineError, LineProblem, Recorded, Recording, Replay, ReplayError, Replayed, Scenario,
};

use crate::mesh_files::MeshAt;
use crate::shell::{Exit, Failure, Shell, input};
use answer::Simulated;
use progress::Progress;

/// The most bytes of a file of faults.
const MAX_FAULTS_BYTES: usize = 1024 * 1024;

const AFTER_HELP: &str = "\
The recording is one JSON object a line, in the order of their times:
  {\"at_ms\": 12, \"module\": \"shop\", \"event\": \"sold\", \"body\": {\"of\": 1}}
  at_ms    when, in milliseconds since the beginning; or `time`, as RFC 3339
  module   who emits it; or `source`
  event    what happened
  node     on which node; the module's first by name, unless told
  id       the event's id; one of its line, unless told
  body     its data; null, unless told

The file of faults is TOML: a seed, and rules; and modules that are slow or fail.
  seed = 7
  [[rule]]
  fault = \"drop\"   # drop, unconfirmed, duplicate, delay, reorder, slow, partition, restart, crash
  on = [\"settle\"]  # publish, append, request, answer, settle, message, delivery, call
  of = \"mail.*\"    # <module>.<node>
  rate = 0.01
  [[module]]
  name = \"mail\"
  takes_ms = [1, 20]
  fails = 0.05

Exit codes:
  0  every event was handled, or given up as a dead letter, by each that consumes it; none was refused
  1  an event was refused, or a promise was broken: something kept was lost or is still pending, an event was
     handled twice, something was done without a grant; the output says which
  2  nothing to say: the files can't be read or have mistakes; stderr says where";

/// Play recorded events through a mesh, and say what becomes of each.
///
/// The mesh runs in this process, on a clock of its own: its broker with the grants that the files give, and each
/// module as a reader that does what the SDK does. Nothing is connected to. The same files and the same seed come to
/// the same, on any machine.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Simulate {
    #[command(flatten)]
    at: MeshAt,
    /// The recording; `-` reads stdin, for a single run.
    #[arg(long, value_name = "FILE")]
    events: PathBuf,
    /// What goes wrong; nothing, unless given.
    #[arg(long, value_name = "FILE")]
    faults: Option<PathBuf>,
    /// What all chance follows from; the seed of the faults, unless given.
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// How many seeds are tried, from the first on; the first that fails is made as small as it can be.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Pass over lines that can't be read, and list them.
    #[arg(long)]
    keep_going: bool,
    /// Draw how late events were handled, and how many were owed, as SVG.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Write what is left of a run that fails into this folder: events.ndjson and faults.toml. For --runs.
    #[arg(long, value_name = "DIR")]
    reduced: Option<PathBuf>,
}

pub(crate) fn run(asked: &Simulate, shell: &mut Shell) -> Result<Exit, Failure> {
    if asked.runs > 1
        && let Some(what) = read_once(&asked.events)
    {
        let hint = "write the recording to a file, and name that";
        return Err(Failure::new(format!("{what} can be read once, and each run reads it"), hint));
    }
    let files = asked.at.read()?;
    let mesh = files.compose(&More::default())?;
    let scenario = scenario(asked.faults.as_deref())?;
    let first = asked.seed.unwrap_or(scenario.plan.seed());
    let play = Play { asked, mesh: &mesh, scenario: &scenario, most_events: reduced::MOST_EVENTS };
    let mut runs = 0;
    let (seed, replayed) = loop {
        let seed = first.wrapping_add(runs.into());
        runs += 1;
        let replayed = play.run(seed, runs)?;
        if replayed.failing().is_some() || runs == asked.runs {
            break (seed, replayed);
        }
    };
    if let Some(plot) = &asked.plot {
        write(plot, plot::draw(&replayed.report).as_bytes())?;
    }
    let reduced = match replayed.failing().filter(|_| asked.runs > 1) {
        Some(how) => Some(play.reduce(seed, how)?),
        None => None,
    };
    let (reduced, not_reduced) = match reduced {
        Some(Ok(least)) => (Some(least), None),
        Some(Err(why)) => (None, Some(why)),
        None => (None, None),
    };
    let left_out = files.left_out(&mesh);
    let failed = replayed.failing().is_some() || !left_out.is_empty();
    let again = words::command(asked, seed, reduced.as_ref());
    let answer = Simulated::new(&mesh, (seed, runs), &replayed, reduced, left_out, again);
    shell.answer(&answer.not_reduced(not_reduced))?;
    Ok(if failed { Exit::Fault } else { Exit::Good })
}

/// What there is no second reading of, in words: stdin, a pipe, a device.
fn read_once(events: &Path) -> Option<&'static str> {
    if events.as_os_str() == input::STDIN {
        return Some("stdin");
    }
    // What is not there is told where it is read.
    let is_stream = std::fs::metadata(events).is_ok_and(|of| !of.is_file() && !of.is_dir());
    is_stream.then_some("what is no plain file")
}

fn scenario(path: Option<&Path>) -> Result<Scenario, Failure> {
    let Some(path) = path else { return Ok(Scenario::default()) };
    let bad = |what: String| {
        let hint = "`mesh simulate --help` shows what such a file says";
        Failure::new(what, hint).at(input::name(path))
    };
    let text = String::from_utf8(input::bytes(path, MAX_FAULTS_BYTES)?);
    let text = text.map_err(|_| bad("not UTF-8".to_owned()))?;
    Scenario::from_toml(&text).map_err(|error| bad(error.to_string()))
}

struct Play<'a> {
    asked: &'a Simulate,
    mesh: &'a Composition,
    scenario: &'a Scenario,
    /// The most events that a reduction begins with.
    most_events: usize,
}

impl Play<'_> {
    /// One run over the whole recording.
    fn run(&self, seed: u64, number: u32) -> Result<Replayed, Failure> {
        let (read, size) = self.open()?;
        let mut progress = Progress::new(size);
        let label = match self.asked.runs {
            1 => String::new(),
            runs => format!("run {number} of {runs}, "),
        };
        let read = progress.reading(read);
        let lines = Recording::new(BufReader::with_capacity(1 << 16, read));
        let replay = Replay::new(self.mesh, self.scenario).lenient(self.asked.keep_going);
        let played = replay.play(seed, lines, &mut |events| {
            progress.show(format_args!("{label}{events} events"));
            true
        });
        progress.clear();
        played.map_err(|error| self.failure(&error))
    }

    /// What is left of a run that fails; or why nothing is.
    fn reduce(&self, seed: u64, how: Failing) -> Result<Result<reduced::Least, String>, Failure> {
        let mut events = Vec::new();
        let (read, _) = self.open()?;
        for line in Recording::new(BufReader::new(read)) {
            match line {
                Ok(recorded) if events.len() < self.most_events => events.push(recorded),
                Ok(_) => break,
                Err(error) if self.is_passed_over(&error) => {}
                Err(error) => return Err(self.failure(&error.into())),
            }
        }
        let count = events.len();
        let Some(least) = self.least(seed, how, events)? else {
            return Ok(Err(format!("{how}: not within the first {count} events")));
        };
        if let Some(folder) = &self.asked.reduced {
            std::fs::create_dir_all(folder).map_err(|error| unwritten(folder, &error))?;
            write(&folder.join(reduced::EVENTS), least.events().as_bytes())?;
            write(&folder.join(reduced::FAULTS), least.faults().as_bytes())?;
        }
        Ok(Ok(least))
    }

    fn is_passed_over(&self, error: &LineError) -> bool {
        self.asked.keep_going && !matches!(error.problem, LineProblem::Read(_))
    }

    fn least(
        &self,
        seed: u64,
        how: Failing,
        events: Vec<Recorded>,
    ) -> Result<Option<reduced::Least>, Failure> {
        let mut progress = Progress::new(None);
        let mut watch = |events: usize, rules: usize| {
            progress.show(format_args!("{how}: {events} events and {rules} rules are left"));
            true
        };
        let least = reduced::least(self.mesh, self.scenario, seed, how, events, &mut watch);
        progress.clear();
        least.map_err(|error| self.failure(&error))
    }

    fn open(&self) -> Result<(Box<dyn Read>, Option<u64>), Failure> {
        let path = &self.asked.events;
        if path.as_os_str() == input::STDIN {
            return Ok((Box::new(io::stdin()), None));
        }
        let unread = |error| input::unread(&input::name(path), &error);
        let file = File::open(path).map_err(unread)?;
        let size = file.metadata().map_err(unread)?.len();
        Ok((Box::new(file), Some(size).filter(|size| *size > 0)))
    }

    fn failure(&self, error: &ReplayError) -> Failure {
        let events = input::name(&self.asked.events);
        match error {
            ReplayError::Line(LineError {
                line, problem: problem @ LineProblem::Read(_), ..
            }) => {
                let hint = "see that it is a file, and all of it can be read";
                Failure::new(problem.to_string(), hint).at(format!("{events}:{line}"))
            }
            ReplayError::Line(error) => {
                let hint =
                    "`mesh simulate --help` shows what a line says; --keep-going passes over it";
                let at = format!("{events}:{}", error.line);
                Failure::new(error.problem.to_string(), hint).at(at)
            }
            error => {
                let hint = "see that the file of faults names modules of this mesh";
                Failure::new(error.to_string(), hint)
            }
        }
    }
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    std::fs::write(path, bytes).map_err(|error| unwritten(path, &error))
}

fn unwritten(path: &Path, error: &io::Error) -> Failure {
    let hint = "see that its folder is there and may be written";
    Failure::new(format!("can't write it: {error}"), hint).at(path.display())
}
