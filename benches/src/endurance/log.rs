//! The modules' logs, which are the only record of what happened to the events.
//!
//! A module has one file of JSON lines. Its processes append each line with a single write, so the
//! file survives a kill and shows the order of their work.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::MODULES;
use crate::Result;

/// A time in milliseconds since the Unix epoch, or a difference of two.
pub(super) type Millis = u64;

pub(super) fn now() -> Millis {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as Millis
}

/// The data of an event.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Tick {
    /// The ordering key. It is unique to one publishing loop of one process.
    pub(super) key: String,
    /// Counts the events of the key. The next one is published only after this one is confirmed.
    pub(super) sequence: u32,
    /// Whether the key has slow and failing events.
    pub(super) faulty: bool,
    /// The time of the first attempt to publish.
    pub(super) sent: Millis,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    /// The broker confirmed the event.
    Confirmed,
    /// Publishing returned an error. The publisher tries again with the same event ID.
    Unconfirmed,
    /// The handler is about to return successfully.
    Handled,
    /// The handler is about to fail, and expects a retry.
    Failed,
    /// The handler is about to send the event to the dead letters.
    Rejected,
}

/// One line of a log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) at: Millis,
    /// The node, which identifies the deduplication store.
    pub(super) node: String,
    pub(super) process: u32,
    pub(super) outcome: Outcome,
    pub(super) tick: Tick,
    /// Whether the SDK told the handler that an earlier run was interrupted.
    pub(super) interrupted: bool,
}

/// The records that have been read so far.
#[derive(Default)]
pub(super) struct Logs {
    pub(super) modules: BTreeMap<&'static str, Vec<Record>>,
    /// The number of confirmed events among them.
    pub(super) confirmed: usize,
    /// Each module's file, and the start of a line that is still being written.
    files: Vec<(&'static str, File, String)>,
}

impl Logs {
    /// Creates the empty files in a project's directory.
    pub(super) fn create(project: &Path) -> Result<Self> {
        fs::create_dir(project.join("logs"))?;
        let mut logs = Self::default();
        for module in MODULES {
            let file = File::create_new(project.join(format!("logs/{module}.jsonl")))?;
            logs.files.push((module, file, String::new()));
        }
        Ok(logs)
    }

    /// Reads the new records, and returns their number.
    pub(super) fn read(&mut self) -> Result<usize> {
        let mut count = 0;
        for (module, file, text) in &mut self.files {
            file.read_to_string(text)?;
            let complete = text.rfind('\n').map_or(0, |end| end + 1);
            for line in text.drain(..complete).as_str().lines() {
                let record: Record = serde_json::from_str(line)?;
                self.confirmed += usize::from(record.outcome == Outcome::Confirmed);
                self.modules.entry(module).or_default().push(record);
                count += 1;
            }
        }
        Ok(count)
    }

    pub(super) fn with_outcome(&self, outcome: Outcome) -> impl Iterator<Item = &Record> {
        self.modules.values().flatten().filter(move |record| record.outcome == outcome)
    }

    /// Returns whether `module` has handled an event that was published after `time`.
    pub(super) fn has_handled_new_event(&self, module: &str, time: Millis) -> bool {
        let records = self.modules.get(module).into_iter().flatten();
        let mut recent = records.rev().take_while(|record| record.at > time);
        recent.any(|record| record.outcome == Outcome::Handled && record.tick.sent > time)
    }

    /// Returns the process of each module that handled its latest event. It is not a standby.
    pub(super) fn active_processes(&self) -> Vec<u32> {
        let latest = self.modules.values().filter_map(|records| {
            records.iter().rfind(|record| record.outcome == Outcome::Handled)
        });
        latest.map(|record| record.process).collect()
    }
}
