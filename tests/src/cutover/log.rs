//! The modules' logs, which are the only source of the results.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime};

use mesh_simulation::cutover::{Checker, Totals};
use serde::{Deserialize, Serialize};

use super::module::Config;

/// Returns the microseconds since the Unix epoch, which is the unit of all times in the logs.
pub fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros().try_into().unwrap()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backend {
    RabbitMq,
    Nats,
}

/// A log entry. A `stream` is a module's events of one name, such as `shop.tick`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Record {
    Published { stream: String, number: u64, backend: Backend, started: u64 },
    Handled { stream: String, number: u64, interrupted: bool, started: u64 },
    PublishFailed(String),
    Called,
    CallFailed(String),
    // Written once a process has subscribed, and after each change.
    Health { process: String, healthy: bool },
    // The module is running, but the traffic is off.
    Idle,
}

pub(super) struct LogWriter(File);

impl LogWriter {
    pub(super) fn open(module: &str) -> Self {
        Self(File::options().append(true).open(format!("logs/{module}.jsonl")).unwrap())
    }

    /// Appends a line. A single write keeps the log intact across a kill, and lets the processes of
    /// a module share it.
    pub(super) fn write(&self, record: &Record) {
        let line = serde_json::to_string(&(now(), record)).unwrap() + "\n";
        (&self.0).write_all(line.as_bytes()).unwrap();
    }
}

/// The records that have been read so far, by module.
#[derive(Default)]
pub struct Logs(BTreeMap<String, ModuleLog>);

struct ModuleLog {
    config: Config,
    file: File,
    incomplete_line: String,
    records: Vec<(u64, Record)>,
}

impl Logs {
    pub(super) fn create(&mut self, project: &Path, module: &Config) {
        let file = File::create_new(project.join(format!("logs/{}.jsonl", module.name))).unwrap();
        let config = module.clone();
        let log = ModuleLog { config, file, incomplete_line: String::new(), records: Vec::new() };
        self.0.insert(module.name.clone(), log);
    }

    pub(super) fn read(&mut self) {
        for ModuleLog { file, incomplete_line: text, records, .. } in self.0.values_mut() {
            file.read_to_string(text).unwrap();
            let lines: String = text.drain(..text.rfind('\n').map_or(0, |end| end + 1)).collect();
            records.extend(lines.lines().map(|line| serde_json::from_str(line).unwrap()));
        }
    }

    /// Returns a module's records that were written after `time`, newest first.
    pub fn since(&self, module: &str, time: u64) -> impl Iterator<Item = &Record> {
        let recent = self.0[module].records.iter().rev().take_while(move |(at, _)| *at > time);
        recent.map(|(_, record)| record)
    }

    /// Returns the module, time and content of every record, in the order of each log.
    pub fn records(&self) -> impl Iterator<Item = (&str, u64, &Record)> {
        self.0.iter().flat_map(|(module, log)| {
            log.records.iter().map(move |(at, record)| (module.as_str(), *at, record))
        })
    }

    /// Returns whether the latest report of a module's process was healthy.
    pub(super) fn is_healthy(&self, config: &Config) -> bool {
        let latest = self.since(&config.name, 0).find_map(|record| match record {
            Record::Health { process, healthy } if *process == config.process => Some(*healthy),
            _ => None,
        });
        latest == Some(true)
    }

    /// Counts the events of all consumers except `ignored`. Only ordered modules can reorder.
    pub fn totals(&self, ignored: &[&str]) -> Totals {
        let mut checker = Checker::default();
        let mut published = BTreeSet::new();
        let mut unordered_runs = Vec::new();
        let consumers = self.0.iter().filter(|(name, _)| !ignored.contains(&name.as_str()));
        for (module, _, record) in self.records() {
            match record {
                Record::Published { stream, number, .. } if published.insert((stream, number)) => {
                    let readers =
                        consumers.clone().filter(|(_, log)| log.config.consumes.contains(stream));
                    checker.published(stream, *number, readers.map(|(name, _)| name.as_str()));
                }
                Record::Handled { stream, number, interrupted, .. }
                    if !ignored.contains(&module) =>
                {
                    if self.0[module].config.ordered {
                        checker.handled(module, stream, *number, *interrupted);
                    } else {
                        unordered_runs.push((module, stream, *number, *interrupted));
                    }
                }
                _ => {}
            }
        }
        unordered_runs.sort_unstable();
        for (module, stream, number, interrupted) in unordered_runs {
            checker.handled(module, stream, number, interrupted);
        }
        checker.totals()
    }

    /// Describes each handler run that repeated an earlier one, whether that finished or not.
    pub fn repeats(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let repeats = self.records().filter_map(|(module, at, record)| {
            let Record::Handled { stream, number, interrupted, .. } = record else { return None };
            let is_repeat = !seen.insert((module, stream, number)) || *interrupted;
            is_repeat.then(|| format!("{at} {module}: {stream}-{number}"))
        });
        repeats.collect()
    }

    /// Returns the errors of the failed publishes, and those of the failed calls.
    pub fn failures(&self) -> (Vec<String>, Vec<String>) {
        let mut publishes = Vec::new();
        let mut calls = Vec::new();
        for (module, at, record) in self.records() {
            match record {
                Record::PublishFailed(error) => publishes.push(format!("{at} {module}: {error}")),
                Record::CallFailed(error) => calls.push(format!("{at} {module}: {error}")),
                _ => {}
            }
        }
        (publishes, calls)
    }

    /// Returns the duration of the longest publish that started in `period`.
    pub fn longest_publish(&self, period: &Range<u64>) -> Duration {
        let spans = self.records().filter_map(|(_, at, record)| match record {
            Record::Published { started, .. } => Some(*started..at),
            _ => None,
        });
        longest(spans, period)
    }

    /// Returns the longest time from the start of a publish in `period` to the start of a handler.
    /// Only `tick` events count, whose number is the time of their publish.
    pub fn longest_delivery(&self, period: &Range<u64>) -> Duration {
        let spans = self.records().filter_map(|(.., record)| {
            let Record::Handled { stream, number, started, .. } = record else { return None };
            stream.ends_with(".tick").then_some(*number..*started)
        });
        longest(spans, period)
    }
}

fn longest(spans: impl Iterator<Item = Range<u64>>, period: &Range<u64>) -> Duration {
    let spans = spans.filter(|span| period.contains(&span.start));
    Duration::from_micros(spans.map(|span| span.end.saturating_sub(span.start)).max().unwrap_or(0))
}
