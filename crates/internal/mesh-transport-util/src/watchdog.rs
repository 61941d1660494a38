//! Keeps child processes from outliving their parent.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

/// Returns a command that leads a new process group, and kills that group when its standard input is
/// closed. The kernel closes it when the parent dies, even by SIGKILL.
#[must_use]
pub fn watchdog() -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "trap '' HUP INT TERM; read _; kill -KILL 0"]).env_clear().process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}
