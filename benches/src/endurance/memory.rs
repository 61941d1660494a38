//! Samples the resident memory of every process that this one has started.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::log::{Millis, now};
use crate::Result;
use crate::usage::Process;

const INTERVAL: Duration = Duration::from_secs(2);
/// The number of periods into which the table divides the run.
const PERIODS: usize = 6;

/// The label of each group of processes, and the start of their program's name.
pub(super) const GROUPS: [(&str, &str); 6] = [
    ("Rust modules", "mesh-benches"),
    ("TypeScript modules", "node"),
    ("Python modules", "python"),
    ("NATS servers", "nats-server"),
    ("RabbitMQ", "beam"),
    ("Controller, hosts and supervisors", "mesh"),
];
/// The groups whose child processes count towards them, as `mesh runtime` does for its module.
const MODULE_GROUPS: usize = 3;

pub(super) struct Sample {
    pub(super) at: Millis,
    /// The total of each of the [`GROUPS`], in MB.
    pub(super) megabytes: [f64; GROUPS.len()],
}

pub(super) struct Sampler {
    /// Dropping this stops the thread.
    running: mpsc::Sender<()>,
    thread: JoinHandle<Vec<Sample>>,
}

impl Sampler {
    pub(super) fn start() -> Self {
        let (running, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut samples = Vec::new();
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let mut sample = Sample { at: now(), megabytes: Default::default() };
                sample.add_children(Process::current(), None);
                samples.push(sample);
            }
            samples
        });
        Self { running, thread }
    }

    pub(super) fn stop(self) -> Result<Vec<Sample>> {
        drop(self.running);
        Ok(self.thread.join().map_err(|_| "the memory sampler panicked")?)
    }
}

impl Sample {
    /// Adds the descendants of `parent`. A process that has just exited counts as empty.
    fn add_children(&mut self, parent: Process, module_group: Option<usize>) {
        for child in parent.children().unwrap_or_default() {
            let name = child.name().unwrap_or_default();
            let own_group = GROUPS.iter().position(|(_, program)| name.starts_with(program));
            let group = module_group.or(own_group);
            if let Some(group) = group {
                self.megabytes[group] += child.memory().unwrap_or_default();
            }
            self.add_children(child, group.filter(|group| *group < MODULE_GROUPS));
        }
    }
}

/// Returns a table of each group's largest sample in each period of the run.
pub(super) fn table(samples: &[Sample]) -> String {
    let periods: Vec<_> = samples.chunks(samples.len().div_ceil(PERIODS).max(1)).collect();
    let mut table = "| Largest MB until minute |".to_owned();
    for period in &periods {
        let elapsed = period[period.len() - 1].at - samples[0].at;
        table += &format!(" {:.0} |", elapsed as f64 / 60_000.0);
    }
    table += &format!("\n|---|{}\n", "--:|".repeat(periods.len()));
    for (group, (label, _)) in GROUPS.iter().enumerate() {
        table += &format!("| {label} |");
        for period in &periods {
            let largest = period.iter().map(|sample| sample.megabytes[group]).fold(0.0, f64::max);
            table += &format!(" {largest:.0} |");
        }
        table += "\n";
    }
    table
}
