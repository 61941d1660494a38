//! Detection of the nats-server version.

use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{fmt, thread};

use mesh_transport_util::{NatsFeature, NatsVersion};

/// The version of a nats-server program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub(crate) NatsVersion);

impl Version {
    /// The environment variable that sets the path of nats-server, overriding the search for it.
    pub const ENV_VAR: &'static str = "MESH_NATS_SERVER";

    /// Parses `nats-server: v2.15.1` or `2.15.1`. Returns `None` for any other format.
    #[must_use]
    pub fn parse(output: &str) -> Option<Self> {
        NatsVersion::parse(output).map(Self)
    }

    /// Returns the version's defect and the remedy, or `None` if it supports durable consumers.
    #[must_use]
    pub fn unsupported_reason(self) -> Option<String> {
        self.0.check(NatsFeature::Consumers).err()
    }

    /// Runs the program at `path` with `--version` and returns its version.
    ///
    /// # Errors
    /// Returns a message if the program cannot be run, does not print a nats-server version, or is
    /// not supported.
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
    // A malformed limit would look like a missing server. Starting the server reports it instead.
    command.env_remove("GOMEMLIMIT");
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
        self.0.fmt(f)
    }
}
