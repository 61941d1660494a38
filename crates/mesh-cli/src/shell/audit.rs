//! Records the commands that change a mesh, in the audit log of its state directory.
//!
//! A command writes one line when it starts and one when it ends, so one that is killed still leaves
//! a trace. The log never blocks a command: a full disk must not prevent a revocation.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::{env, process};

use mesh_core::credential::{EnrolmentToken, redact_url};
use mesh_core::port::Clock as _;
use mesh_core::time::Timestamp;
use mesh_transport_util::SystemClock;
use serde::Serialize;

use super::{Exit, json};

/// The options whose value is meant to be a public key, and so may be a private one by mistake.
const KEY_OPTIONS: [&str; 2] = ["--keys", "--recipient"];

#[derive(Debug)]
pub(super) struct AuditLog(pub(super) PathBuf);

#[derive(Serialize)]
struct Entry {
    time: Timestamp,
    /// The login name, or that of the person who ran `sudo`. The caller can set it to anything.
    user: Option<String>,
    uid: u32,
    machine: String,
    pid: u32,
    arguments: Vec<String>,
    result: &'static str,
    exit_code: Option<u8>,
}

impl AuditLog {
    /// Appends the start of this process, or its `exit`. Does nothing without a state directory.
    pub(super) fn append(&self, exit: Option<Exit>) -> io::Result<()> {
        let arguments = env::args_os().skip(1).map(|it| it.to_string_lossy().into_owned());
        let entry = Entry {
            time: SystemClock::new().now(),
            user: ["SUDO_USER", "USER", "LOGNAME"].into_iter().find_map(|it| env::var(it).ok()),
            uid: rustix::process::getuid().as_raw(),
            machine: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            pid: process::id(),
            arguments: redact(arguments),
            result: match exit {
                None => "started",
                Some(Exit::Success | Exit::Code(0)) => "succeeded",
                Some(Exit::Failed) => "incomplete",
                Some(Exit::Error | Exit::Code(_)) => "failed",
                Some(Exit::Interrupted) => "interrupted",
            },
            exit_code: exit.map(Exit::code),
        };
        let line = json::to_line("mesh.audit/1", &entry)?;
        match File::options().create(true).append(true).mode(0o600).open(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            // A single write keeps the lines of concurrent commands apart.
            file => {
                file.and_then(|mut it| it.write_all(line.as_bytes()).and_then(|()| it.sync_data()))
            }
        }
    }
}

/// Removes keys, tokens, and the logins and queries of URLs.
fn redact(arguments: impl Iterator<Item = String>) -> Vec<String> {
    let mut is_key = false;
    let redact_one = |argument: String| {
        let follows_option = std::mem::replace(&mut is_key, KEY_OPTIONS.contains(&&*argument));
        match argument.split_once('=') {
            Some((option, _)) if KEY_OPTIONS.contains(&option) => format!("{option}=***"),
            _ if follows_option || argument.contains("AGE-SECRET-KEY-") => "***".to_owned(),
            _ if EnrolmentToken::parse(&argument).is_ok() => "***".to_owned(),
            _ if argument.contains("://") => redact_url(&argument),
            _ => argument,
        }
    };
    arguments.map(redact_one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_left_out() {
        let given = "add n1 --keys s3cr3t --recipient=s3cr3t AGE-SECRET-KEY-1s3cr3t \
            https://a:s3cr3t@git/x https://git/x?token=s3cr3t --replace";
        let kept = redact(given.split(' ').map(String::from)).join(" ");
        assert!(kept.starts_with("add n1 --keys *** --recipient=*** ***"), "{kept}");
        assert!(kept.ends_with(" --replace") && !kept.contains("s3cr3t"), "{kept}");
    }
}
