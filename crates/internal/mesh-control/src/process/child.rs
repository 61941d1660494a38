//! A child process that cannot outlive its parent.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use std::{fmt, fs, io};

use rustix::process::{Pid, Signal, kill_process_group};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A child in its own process group. The group is killed when the child exits, when this value is
/// dropped, and when the parent dies, even by SIGKILL: a `/bin/sh` watches a pipe from the parent.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> std::io::Result<()> {
/// let mut child = mesh_control::process::Child::spawn(std::process::Command::new("true"))?;
/// assert!(child.wait().await.success());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Child {
    pub(super) process: tokio::process::Child,
    /// `None` once the group has been killed, after which its ID may be reused.
    watchdog: Option<tokio::process::Child>,
}

/// How a [`Child`] exited. The status is unknown if the orphan reaper of a PID 1 collected it first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exit(pub Option<ExitStatus>);

impl Exit {
    /// Returns `true` if the exit code is known to be 0.
    #[must_use]
    pub fn success(self) -> bool {
        self.0.is_some_and(|status| status.success())
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(status) = self.0 else { return f.write_str("an unknown status") };
        if let Some(code) = status.code() { write!(f, "exit code {code}") } else { status.fmt(f) }
    }
}

impl Child {
    /// Starts `command` with an empty standard input. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the command or `/bin/sh` cannot be started.
    pub fn spawn(mut command: Command) -> io::Result<Self> {
        let watchdog = tokio::process::Command::from(mesh_transport_util::watchdog())
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot start /bin/sh: {error}")))?;
        let group = pid(&watchdog).ok_or_else(|| io::Error::other("/bin/sh has exited"))?;
        command.stdin(Stdio::null()).process_group(group.as_raw_pid());
        let process = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
        Ok(Self { process, watchdog: Some(watchdog) })
    }

    /// Waits until the child has exited, and kills the rest of its group. It is cancel safe.
    pub async fn wait(&mut self) -> Exit {
        // The error is ECHILD: the child has exited, and something else has reaped it.
        let status = self.process.wait().await.ok();
        self.signal(Signal::KILL);
        self.watchdog = None;
        Exit(status)
    }

    /// Sends SIGTERM to the group, and SIGKILL to whatever is still running after `grace`.
    pub async fn stop(&mut self, grace: Duration) -> Exit {
        self.signal(Signal::TERM);
        let group = self.watchdog.as_ref().and_then(pid);
        let group_exit = async {
            let _ = self.process.wait().await;
            // A shell script dies at once, while the program that it started is still shutting down.
            while group.is_some_and(has_members) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(grace, group_exit).await.is_err() {
            let _ = self.process.start_kill();
        }
        self.wait().await
    }

    fn signal(&self, signal: Signal) {
        if let Some(group) = self.watchdog.as_ref().and_then(pid) {
            // This fails only if the group has no process left that may be signalled.
            let _ = kill_process_group(group, signal);
        }
    }
}

fn pid(process: &tokio::process::Child) -> Option<Pid> {
    Pid::from_raw(process.id()?.try_into().ok()?)
}

/// Returns whether a group has a running process other than its leader, the watchdog.
fn has_members(group: Pid) -> bool {
    let group = group.as_raw_pid().to_string();
    if !cfg!(target_os = "linux") {
        let output = Command::new("pgrep").args(["-g", &group]).output();
        return output
            .is_ok_and(|it| String::from_utf8_lossy(&it.stdout).lines().any(|id| id != group));
    }
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter(|process| process.file_name() != *group).any(|process| {
        // The format is `PID (NAME) STATE PARENT GROUP …`, and the name can contain anything.
        let stat = fs::read(process.path().join("stat")).unwrap_or_default();
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(") ").map_or("", |(_, rest)| rest).split(' ');
        let is_zombie = fields.next() == Some("Z");
        !is_zombie && fields.nth(1) == Some(&group)
    })
}

#[cfg(test)]
mod tests {
    use rustix::process::{WaitOptions, waitpid};
    use tokio::{io::AsyncReadExt as _, process::ChildStdout};

    use super::*;

    /// Starts `script` beside a grandchild that ignores SIGTERM and keeps the output open.
    async fn start(script: &str) -> (Child, ChildStdout) {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("trap '' TERM; sleep 3600 & {script}")]);
        command.stdout(Stdio::piped());
        let mut child = Child::spawn(command).unwrap();
        let mut output = child.process.stdout.take().unwrap();
        output.read_u8().await.unwrap();
        (child, output)
    }

    async fn assert_group_exits(mut output: ChildStdout) {
        let end = tokio::time::timeout(Duration::from_secs(60), output.read_u8()).await;
        assert!(end.unwrap().is_err());
    }

    #[tokio::test]
    async fn group_is_killed_when_child_was_reaped_or_dropped() {
        let (mut child, output) = start("echo").await;
        waitpid(pid(&child.process), WaitOptions::empty()).unwrap();
        assert_eq!(child.wait().await, Exit(None));
        assert_group_exits(output).await;

        let (child, output) = start("echo; wait").await;
        drop(child);
        assert_group_exits(output).await;
    }

    #[tokio::test]
    async fn stop_sends_sigterm_then_sigkill() {
        let (mut graceful, output) = start("trap 'exit 7' TERM; echo; wait").await;
        assert_eq!(graceful.stop(Duration::from_secs(2)).await.to_string(), "exit code 7");
        assert_group_exits(output).await;
        let (mut unresponsive, output) = start("echo; wait").await;
        assert_eq!(unresponsive.stop(Duration::ZERO).await.to_string(), "signal: 9 (SIGKILL)");
        assert_group_exits(output).await;
    }

    #[tokio::test]
    async fn program_of_a_script_without_exec_finishes_its_shutdown() {
        // The subshell reports readiness, because it misses signals until it has reset the trap.
        let program = "trap 'sleep 0.3; echo finished; exit' TERM; (echo; exec sleep 3600) & wait";
        let mut command = Command::new("sh");
        command.args(["-c", r#"sh -c "$0"; true"#, program]).stdout(Stdio::piped());
        let mut child = Child::spawn(command).unwrap();
        let mut output = child.process.stdout.take().unwrap();
        output.read_u8().await.unwrap();
        child.stop(Duration::from_secs(60)).await;
        let mut rest = String::new();
        output.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "finished\n");
    }
}
