//! The modules' logs, which are the only source of the results.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read as _, Write as _};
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
    Handled { stream: String, number: u64, interrupted: bool },
    PublishFailed(String),
    Called,
    CallFailed(String),
    // The module is running, but the traffic is off.
    Idle,
}

pub(super) struct LogWriter(File);

impl LogWriter {
    pub(super) fn open(module: &str) -> Self {
        Self(File::options().append(true).open(format!("logs/{module}.jsonl")).unwrap())
    }

    /// Appends a line. A single write keeps the log intact across a kill.
    pub(super) fn write(&self, record: &Record) {
        let line = serde_json::to_string(&(now(), record)).unwrap() + "\n";
        (&self.0).write_all(line.as_bytes()).unwrap();
    }
}

/// The records that have been read so far, by module.
#[derive(Default)]
pub struct Logs(BTreeMap<String, ModuleLog>);

struct ModuleLog {
    consumes: Vec<String>,
    file: File,
    incomplete_line: String,
    records: Vec<(u64, Record)>,
}

impl Logs {
    pub(super) fn create(&mut self, project: &Path, module: &Config) {
        let file = File::create_new(project.join(format!("logs/{}.jsonl", module.name))).unwrap();
        let consumes = module.consumes.clone();
        let log = ModuleLog { consumes, file, incomplete_line: String::new(), records: Vec::new() };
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

    /// Counts the events of all consumers except `ignored`.
    pub fn totals(&self, ignored: &[&str]) -> Totals {
        let (mut checker, mut published) = (Checker::default(), BTreeSet::new());
        let consumers = self.0.iter().filter(|(name, _)| !ignored.contains(&name.as_str()));
        for (module, _, record) in self.records() {
            match record {
                Record::Published { stream, number, .. } if published.insert((stream, number)) => {
                    let readers =
                        consumers.clone().filter(|(_, log)| log.consumes.contains(stream));
                    checker.published(stream, *number, readers.map(|(name, _)| name.as_str()));
                }
                Record::Handled { stream, number, interrupted } if !ignored.contains(&module) => {
                    checker.handled(module, stream, *number, *interrupted);
                }
                _ => {}
            }
        }
        checker.totals()
    }

    /// Returns the errors of the failed publishes, and those of the failed calls.
    pub fn failures(&self) -> (Vec<String>, Vec<String>) {
        let (mut publishes, mut calls) = (Vec::new(), Vec::new());
        for (module, at, record) in self.records() {
            match record {
                Record::PublishFailed(error) => publishes.push(format!("{at} {module}: {error}")),
                Record::CallFailed(error) => calls.push(format!("{at} {module}: {error}")),
                _ => {}
            }
        }
        (publishes, calls)
    }

    /// Returns the longest time between two of a module's confirmed `tick` events, and between two
    /// runs of a `tick` handler, among the gaps that end in `period`. Other events are irregular.
    pub fn longest_pauses(&self, period: &std::ops::Range<u64>) -> (Duration, Duration) {
        let (mut previous, mut longest) = (BTreeMap::new(), [0, 0]);
        for (module, at, record) in self.records() {
            let (kind, stream) = match record {
                Record::Published { stream, .. } if stream.ends_with(".tick") => (0, stream),
                Record::Handled { stream, .. } if stream.ends_with(".tick") => (1, stream),
                _ => continue,
            };
            let before = previous.insert((module, stream), at).unwrap_or(at);
            if period.contains(&at) {
                longest[kind] = at.saturating_sub(before).max(longest[kind]);
            }
        }
        longest.map(Duration::from_micros).into()
    }
}
