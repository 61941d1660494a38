//! Child processes.
//!
//! One task reaps all children, so that the supervisor can also reap orphans as a container's PID 1
//! without losing the exit status of its own children.

use std::collections::HashMap;
use std::fmt;
use std::io::{self, Read as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait, waitpid};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

const MAX_OUTPUT_BYTES: u64 = 64 * 1024;

/// How a process exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitStatus {
    /// It exited with this code.
    Code(i32),
    /// It was terminated by this signal.
    Signal(i32),
}

impl ExitStatus {
    /// Returns the code that a shell would report, which is 128 plus the number for a signal.
    #[must_use]
    pub fn code(self) -> u8 {
        let code = match self {
            Self::Code(code) => code,
            Self::Signal(signal) => signal.saturating_add(128),
        };
        u8::try_from(code).unwrap_or(u8::MAX)
    }
}

impl fmt::Display for ExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
        }
    }
}

type Running = Arc<Mutex<HashMap<Pid, watch::Sender<Option<ExitStatus>>>>>;

/// Spawns children and reaps them until it is dropped.
pub(super) struct Reaper {
    running: Running,
    task: JoinHandle<()>,
}

impl Reaper {
    pub(super) fn start(reap_orphans: bool) -> io::Result<Self> {
        let mut child_signals = signal(SignalKind::child())?;
        let running = Running::default();
        let shared = Arc::clone(&running);
        let task = tokio::spawn(async move {
            loop {
                // The timeout covers a missed SIGCHLD.
                let _ = timeout(Duration::from_secs(1), child_signals.recv()).await;
                reap(&shared, reap_orphans);
            }
        });
        Ok(Self { running, task })
    }

    /// Spawns a child, which receives `drop_signal` when the [`Process`] is dropped. Give it another
    /// process group, so that it does not receive the terminal's Ctrl-C.
    pub(super) fn spawn(
        &self,
        command: &mut Command,
        drop_signal: Signal,
    ) -> io::Result<(Child, Process)> {
        // Hold the lock while spawning, so that a child that exits immediately is registered before
        // it can be reaped.
        let mut running = self.running.lock();
        let child = command.spawn()?;
        let pid = Pid::from_child(&child);
        let (sender, status) = watch::channel(None);
        running.insert(pid, sender);
        Ok((child, Process { pid, running: Arc::clone(&self.running), status, drop_signal }))
    }

    /// Runs a command and returns its output. It is killed on timeout or cancellation.
    pub(super) async fn output(
        &self,
        mut command: Command,
        limit: Duration,
    ) -> io::Result<(ExitStatus, String)> {
        let (reader, writer) = io::pipe()?;
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).process_group(0);
        let (_, mut process) = self.spawn(&mut command, Signal::KILL)?;
        // Closes this process's copies of the pipe's write end.
        drop(command);
        let output = spawn_blocking(move || {
            let mut bytes = Vec::new();
            reader.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).map(|_| bytes)
        });
        let status = timeout(limit, process.wait()).await?;
        Ok((status, String::from_utf8_lossy(&output.await??).into_owned()))
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn reap(running: &Running, reap_orphans: bool) {
    let mut running = running.lock();
    let exited: Vec<_> = if reap_orphans {
        std::iter::from_fn(|| wait(WaitOptions::NOHANG).ok()?).collect()
    } else {
        running.keys().filter_map(|pid| waitpid(Some(*pid), WaitOptions::NOHANG).ok()?).collect()
    };
    for (pid, status) in exited {
        if let Some(sender) = running.remove(&pid) {
            let signal = status.terminating_signal().map(ExitStatus::Signal);
            sender.send_replace(status.exit_status().map(ExitStatus::Code).or(signal));
        }
    }
}

/// A child of a [`Reaper`].
pub(super) struct Process {
    pid: Pid,
    running: Running,
    status: watch::Receiver<Option<ExitStatus>>,
    drop_signal: Signal,
}

impl Process {
    pub(super) fn pid(&self) -> u32 {
        self.pid.as_raw_pid().unsigned_abs()
    }

    pub(super) async fn wait(&mut self) -> ExitStatus {
        let status = self.status.wait_for(Option::is_some).await.ok().and_then(|status| *status);
        match status {
            Some(status) => status,
            // The reaper is gone because the runtime is shutting down.
            None => std::future::pending().await,
        }
    }

    /// Sends a signal unless the process was reaped, after which its ID may be reused.
    ///
    /// A failure is ignored: callers wait for the signal's effect with a timeout.
    pub(super) fn signal(&self, signal: Signal) {
        let running = self.running.lock();
        if running.contains_key(&self.pid) {
            let _ = kill_process(self.pid, signal);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(self.drop_signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cancelled_command_is_killed() {
        let reaper = Reaper::start(false).unwrap();
        let mut command = Command::new("sleep");
        command.arg("3600");
        let output = reaper.output(command, Duration::from_secs(3600));
        assert!(timeout(Duration::from_millis(50), output).await.is_err());
        let reaped = async {
            while !reaper.running.lock().is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(60), reaped).await.unwrap();
    }
}
