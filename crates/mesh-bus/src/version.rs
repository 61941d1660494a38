//! Detection of the nats-server version, and the minimum version that a mesh requires.

use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{fmt, thread};

/// The oldest supported version. Older servers can lose unacknowledged events (decision 13).
const MINIMUM: Version = Version::release(2, 15, 0);

/// A nats-server version. A pre-release sorts before the corresponding release.
///
/// Old servers lack features that the mesh's permissions and streams rely on (protocol §4). Use
/// [`unsupported_reason`](Self::unsupported_reason) to check a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    numbers: (u32, u32, u32),
    is_release: bool,
}

impl Version {
    /// The environment variable that sets the path of nats-server, overriding the search for it.
    pub const ENV_VAR: &'static str = "MESH_NATS_SERVER";

    const fn release(major: u32, minor: u32, patch: u32) -> Self {
        Self { numbers: (major, minor, patch), is_release: true }
    }

    /// Parses `nats-server: v2.15.1` or `2.15.1`. Returns `None` for any other format.
    #[must_use]
    pub fn parse(output: &str) -> Option<Self> {
        let text = output.trim();
        let text = text.strip_prefix("nats-server:").unwrap_or(text).trim_start();
        let text = text.strip_prefix('v').unwrap_or(text);
        let (numbers, pre_release) = match text.split_once('-') {
            Some((numbers, pre_release)) => (numbers, Some(pre_release)),
            None => (text, None),
        };
        let mut parts = numbers.split('.').map(|part| part.parse().ok());
        let numbers = (parts.next()??, parts.next()??, parts.next()??);
        parts.next().is_none().then_some(Self { numbers, is_release: pre_release.is_none() })
    }

    /// Returns an error message if this version is too old, or `None` if it is supported.
    #[must_use]
    pub fn unsupported_reason(self) -> Option<String> {
        (self < MINIMUM)
            .then(|| format!("nats-server {self} is too old: {MINIMUM} or later is required"))
    }

    /// Runs the program at `path` with `--version` and returns its version.
    ///
    /// # Errors
    /// Returns a message if the program cannot be run, does not print a nats-server version, or is
    /// too old.
    pub fn from_program(path: &Path) -> Result<Self, String> {
        let output = version_output(path)?;
        let first_line = output.lines().next().unwrap_or_default();
        let version = Self::parse(&output)
            .ok_or_else(|| format!("cannot parse a nats-server version from {first_line:?}"))?;
        version.unsupported_reason().map_or(Ok(version), Err)
    }
}

/// Limits on the run time and output of `--version`.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_OUTPUT_BYTES: u64 = 4096;

/// Returns the output of `--version`. The path may point to any program, so both the wait and the
/// amount of output are bounded.
fn version_output(path: &Path) -> Result<String, String> {
    let mut command = Command::new(path);
    command.arg("--version").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let run_error = |error: std::io::Error| format!("cannot run the program: {error}");
    let mut child = command.spawn().map_err(run_error)?;
    let (sender, receiver) = mpsc::channel();
    if let Some(stdout) = child.stdout.take() {
        let read = move || {
            let mut bytes = Vec::new();
            let read = stdout.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes);
            // The receiver is gone if the timeout has elapsed.
            let _ = sender.send(read.map(|_| bytes));
        };
        thread::Builder::new().spawn(read).map_err(run_error)?;
    }
    let received = receiver.recv_timeout(VERSION_TIMEOUT);
    // No more output is needed. Killing fails if the process has already exited, but it must still
    // be reaped.
    let _ = child.kill();
    child.wait().map_err(run_error)?;
    match received {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes.map_err(run_error)?).into_owned()),
        Err(_) => Err(format!("the program did not print its version within {VERSION_TIMEOUT:?}")),
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor, patch) = self.numbers;
        write!(f, "{major}.{minor}.{patch}{}", if self.is_release { "" } else { " (pre-release)" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_unsupported(text: &str) -> bool {
        Version::parse(text).unwrap().unsupported_reason().is_some()
    }

    #[test]
    fn parses_version_output() {
        let parsed = Version::parse("nats-server: v2.15.1\n");
        assert_eq!(parsed, Some(Version::release(2, 15, 1)));
        assert_eq!(Version::parse("2.15.1"), parsed);
        for other in ["", "nats-server: ", "v2.15", "2.15.1.1", "2.x.1", "erlang 25"] {
            assert_eq!(Version::parse(other), None, "{other:?}");
        }
    }

    #[test]
    fn versions_below_minimum_are_unsupported() {
        for old in ["2.9.10", "2.10.26", "2.11.15", "2.12.6", "2.14.6", "2.15.0-RC.1", "1.4.1"] {
            assert!(is_unsupported(old), "{old}");
        }
        for new in ["2.15.0", "2.15.1", "2.16.0-RC.1", "3.0.0"] {
            assert!(!is_unsupported(new), "{new}");
        }
    }

    #[test]
    fn unsupported_reason_names_actual_and_minimum_version() {
        let reason = Version::parse("nats-server: v2.9.10").unwrap().unsupported_reason().unwrap();
        assert!(reason.contains("2.9.10") && reason.contains("2.15.0"));
    }
}
