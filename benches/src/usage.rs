//! A process, with its CPU time and memory.

use std::fs;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::Result;

/// A process ID.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Process(pub(crate) u32);

impl Process {
    pub(crate) fn current() -> Self {
        Self(std::process::id())
    }

    /// Returns the first 15 bytes of the program's name.
    pub(crate) fn name(self) -> Result<String> {
        Ok(fs::read_to_string(format!("/proc/{}/comm", self.0))?)
    }

    pub(crate) fn children(self) -> Result<Vec<Self>> {
        let mut children = Vec::new();
        for thread in fs::read_dir(format!("/proc/{}/task", self.0))? {
            // A thread that has just ended has no file.
            let ids = fs::read_to_string(thread?.path().join("children")).unwrap_or_default();
            children.extend(ids.split_whitespace().flat_map(str::parse).map(Self));
        }
        Ok(children)
    }

    /// Sends `SIGKILL`.
    pub(crate) fn kill(self) -> Result {
        let pid = Pid::from_raw(self.0.try_into()?).ok_or("invalid process ID")?;
        Ok(kill_process(pid, Signal::KILL)?)
    }

    /// Returns the user and system time of all threads.
    pub(crate) fn cpu_time(self) -> Result<Duration> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0))?;
        // `utime` and `stime` are the 12th and 13th fields after the command name, in units of 10 ms.
        let (_, fields) = stat.rsplit_once(')').ok_or("invalid process status")?;
        let times = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
        let ticks: u64 = times.sum::<std::result::Result<_, _>>()?;
        Ok(Duration::from_millis(ticks * 10))
    }

    /// Returns the resident memory in MB.
    pub(crate) fn memory(self) -> Result<f64> {
        self.megabytes("VmRSS:")
    }

    /// Returns the peak resident memory in MB.
    pub(crate) fn peak_memory(self) -> Result<f64> {
        self.megabytes("VmHWM:")
    }

    fn megabytes(self, field: &str) -> Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0))?;
        let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
        Ok(value.ok_or("invalid process status")?.trim().parse::<f64>()? * 1024.0 / 1e6)
    }
}
