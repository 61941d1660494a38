//! A child process that never outlives the test, even if the test is killed.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// Waits for a line on stdin, then executes the program. End of input means that the test has
/// exited.
const RUNNER: &str = r#"read -r word || exit 1
exec "$@" </dev/null"#;

/// Waits for a line on stdin, which signals a normal shutdown. End of input means that the test was
/// killed, so the script kills the program and removes its directory. It ignores signals so that it
/// survives Ctrl-C.
const WATCHDOG: &str = r#"trap '' INT TERM HUP QUIT
read -r word || { kill -KILL "$1"; rm -rf -- "$2"; }"#;

/// A running program and its watchdog. Both are killed on drop. If this process is killed, the
/// watchdog kills the program.
#[derive(Debug)]
pub(crate) struct ChildProcess {
    program: Child,
    watchdog: Child,
    pid: Pid,
}

impl ChildProcess {
    /// Runs `program` with its output redirected to `log`. The watchdog removes `directory` if the
    /// test is killed.
    pub(crate) fn start(
        program: &Path,
        arguments: &[&OsStr],
        log: &File,
        directory: &Path,
    ) -> io::Result<Self> {
        Self::start_with(program, arguments, log, directory, |_| {})
    }

    /// Like [`start`](Self::start), but `configure` can set the working directory and environment.
    /// `sh` must remain on `PATH`.
    pub(crate) fn start_with(
        program: &Path,
        arguments: &[&OsStr],
        log: &File,
        directory: &Path,
        configure: impl FnOnce(&mut Command),
    ) -> io::Result<Self> {
        let mut command = Command::new("sh");
        configure(&mut command);
        command.args(["-c", RUNNER, "sh"]).arg(program).args(arguments);
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log.try_clone()?);
        let mut program = command.spawn()?;
        // The program has not started yet: its shell is waiting for a line on stdin, and exits if
        // the test process dies first.
        let pid = i32::try_from(program.id()).ok().and_then(Pid::from_raw);
        let watchdog = Command::new("sh")
            .args(["-c", WATCHDOG, "sh", &program.id().to_string()])
            .arg(directory)
            // The watchdog must survive if the test's whole process group is killed.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let stdin = program.stdin.take();
        let (Some(pid), Ok(watchdog), Some(mut stdin)) = (pid, watchdog, stdin) else {
            program.kill()?;
            program.wait()?;
            return Err(io::Error::other("cannot start the watchdog"));
        };
        let process = Self { program, watchdog, pid };
        stdin.write_all(b"go\n")?;
        Ok(process)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.program.id()
    }

    /// Sends a signal. The PID cannot have been reused, because only this value reaps the process.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(self.pid, signal)?)
    }

    /// Suspends the process and waits until all of its threads have stopped or it has exited.
    pub(crate) fn pause(&self) -> io::Result<()> {
        self.signal(Signal::STOP)?;
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(self.pid), options)?;
        Ok(())
    }

    /// Returns the exit status if the process has exited.
    pub(crate) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.program.try_wait()
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    fn kill(&mut self) -> io::Result<()> {
        // Fails only if the process has already been reaped.
        let killed = self.program.kill();
        self.program.wait()?;
        if let Some(mut stdin) = self.watchdog.stdin.take() {
            // Tell the watchdog to exit only now, so that the program never runs without it. The
            // write fails if the watchdog was killed too.
            let _ = stdin.write_all(b"done\n");
        }
        self.watchdog.wait()?;
        killed
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // A destructor can neither recover from this error nor report it.
        let _ = self.kill();
    }
}
