//! A running driver. Errors are messages for the driver's author.

use std::ffi::OsString;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use mesh_core::text::Printable;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::sdk::compare::show;
use crate::sdk::protocol::Output;

const MAX_LINE_BYTES: usize = 64 * 1024;
const KEPT_STDERR_BYTES: usize = 2048;
/// How long to wait for a killed driver's pipes, which a process outside its group may hold open.
const PIPE_TIMEOUT: Duration = Duration::from_secs(2);

/// A driver in its own process group, which is killed on drop.
pub(crate) struct Driver {
    child: Child,
    /// `None` once the group has been killed, after which its ID may be reused.
    group: Option<u32>,
    stdout: BufReader<ChildStdout>,
    stderr: JoinHandle<Vec<u8>>,
}

impl Driver {
    pub(crate) fn spawn(command: &[OsString], env: Vec<(String, OsString)>) -> io::Result<Self> {
        let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let mut command = Command::new(program);
        command.args(arguments).envs(env).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        #[cfg(unix)]
        command.process_group(0);
        let mut child = command.spawn()?;
        let pipes = child.stdout.take().zip(child.stderr.take());
        let (stdout, stderr) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        let stdout = BufReader::new(stdout);
        let stderr = tokio::spawn(read_tail(stderr));
        Ok(Self { group: child.id(), child, stdout, stderr })
    }

    pub(crate) fn is_running(&self) -> bool {
        self.group.is_some()
    }

    pub(crate) async fn send(&mut self, command: &Value) {
        if let Some(stdin) = &mut self.child.stdin {
            // If the driver has exited, the next read reports that together with its status.
            let _ = stdin.write_all(format!("{command}\n").as_bytes()).await;
        }
    }

    /// Returns the next line, which is a valid [`Output`].
    pub(crate) async fn receive(&mut self) -> Result<Value, String> {
        match self.read_line().await? {
            Some(line) => Ok(line),
            None => Err(format!("the driver exited early ({})", self.wait().await?)),
        }
    }

    async fn read_line(&mut self) -> Result<Option<Value>, String> {
        let mut line = Vec::new();
        let mut limited = (&mut self.stdout).take(MAX_LINE_BYTES as u64);
        let read = limited.read_until(b'\n', &mut line).await;
        match read.map_err(|error| format!("cannot read the driver's stdout: {error}"))? {
            0 => return Ok(None),
            MAX_LINE_BYTES => return Err(format!("a line exceeds {MAX_LINE_BYTES} bytes")),
            _ => {}
        }
        let value: Value = serde_json::from_slice(&line).map_err(|_| {
            let line = show(&String::from_utf8_lossy(&line).trim_end().into());
            format!("the driver printed a line that is not JSON (log to stderr instead): {line}")
        })?;
        Output::deserialize(&value).map_err(|error| {
            let error = show(&error.to_string().into());
            format!("the driver printed an invalid line: {}\nerror: {error}", show(&value))
        })?;
        Ok(Some(value))
    }

    /// Closes stdin, and expects a successful exit without further lines.
    pub(crate) async fn stop(&mut self) -> Result<(), String> {
        self.child.stdin = None;
        let status = self.wait().await?;
        match self.read_line().await? {
            Some(line) => Err(format!("the driver printed an unexpected line: {}", show(&line))),
            None if status.success() => Ok(()),
            None => Err(format!("the driver failed at the end of its input ({status})")),
        }
    }

    pub(crate) async fn kill(&mut self) {
        self.kill_group();
        let _ = self.child.kill().await;
    }

    /// Kills the driver, and appends its next unread line and the end of its stderr to `failure`.
    pub(crate) async fn explain(mut self, mut failure: String) -> String {
        // An exit goes unnoticed while a child of the driver holds its stdout open.
        if let (true, Ok(Some(status))) = (self.is_running(), self.child.try_wait()) {
            failure += &format!("\nthe driver has exited ({status})");
        }
        self.kill().await;
        if let Ok(Ok(Some(line))) = timeout(PIPE_TIMEOUT, self.read_line()).await {
            failure += &format!("\nthe driver's next line: {}", show(&line));
        }
        if let Ok(Ok(tail)) = timeout(PIPE_TIMEOUT, &mut self.stderr).await {
            for line in String::from_utf8_lossy(&tail).lines() {
                failure += &format!("\nstderr | {}", Printable(line));
            }
        }
        failure
    }

    async fn wait(&mut self) -> Result<ExitStatus, String> {
        let status = self.child.wait().await;
        self.kill_group();
        status.map_err(|error| format!("cannot wait for the driver: {error}"))
    }

    #[cfg_attr(not(unix), expect(unused_variables, reason = "only Unix has process groups"))]
    fn kill_group(&mut self) {
        let group = self.group.take();
        #[cfg(unix)]
        if let Some(group) = group.and_then(|id| rustix::process::Pid::from_raw(id.cast_signed())) {
            // This fails only if the group is already empty.
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.kill_group();
        self.stderr.abort();
    }
}

/// Reads to the end, and returns the last lines. A partial line could hold part of a password,
/// which would escape redaction.
async fn read_tail(mut stderr: ChildStderr) -> Vec<u8> {
    let mut tail = Vec::new();
    while stderr.read_buf(&mut tail).await.is_ok_and(|count| count > 0) {
        if let Some(excess) = tail.len().checked_sub(KEPT_STDERR_BYTES) {
            let line_end = tail[excess..].iter().position(|byte| *byte == b'\n');
            tail.drain(..excess + line_end.map_or(0, |index| index + 1));
        }
    }
    tail
}
