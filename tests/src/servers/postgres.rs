//! A private PostgreSQL server.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::schedule::{self, Weight};
use rustix::process::{Signal, geteuid};
use tempfile::TempDir;
use tokio::time::sleep;

use super::process::ChildProcess;
use super::{Port, ServerError, install};

/// PostgreSQL refuses to run as root, so root runs it as `nobody`.
pub(super) const NOBODY: u32 = 65_534;
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A server with default settings, whose user `postgres` needs no password.
#[derive(Debug)]
pub struct PostgresServer {
    process: Option<ChildProcess>,
    bin: PathBuf,
    port: Port,
    dir: TempDir,
}

impl PostgresServer {
    /// Creates a database cluster, and waits until its server accepts connections.
    pub async fn launch() -> Result<Self, ServerError> {
        schedule::declare(Weight::Normal);
        let failed = || ServerError::io("preparing PostgreSQL");
        let mut server = Self {
            process: None,
            bin: install::find_postgres()?,
            port: Port::reserve().map_err(failed())?,
            dir: temporary_directory("mesh-postgres-").map_err(failed())?,
        };
        let arguments = "-D data -U postgres -A trust -E UTF8 --no-locale --no-sync";
        let mut initdb = server.spawn("initdb", arguments)?;
        while initdb.try_wait().map_err(failed())?.is_none() {
            sleep(POLL_INTERVAL).await;
        }
        server.start().await?;
        Ok(server)
    }

    /// Starts a killed server with the same address and data, and waits for its recovery.
    pub async fn start(&mut self) -> Result<(), ServerError> {
        let failed = || ServerError::io("starting PostgreSQL");
        let port = self.address().port().to_string();
        // Recovery would otherwise sync each file that `initdb` has not, which takes seconds.
        let sync = if cfg!(target_os = "linux") { "syncfs" } else { "fsync" };
        let arguments = format!(
            "-D data -h 127.0.0.1 -p {port} --unix_socket_directories= \
             --recovery_init_sync_method={sync}"
        );
        let mut process = self.spawn("postgres", &arguments)?;
        let mut probe = tokio::process::Command::new(self.bin.join("pg_isready"));
        probe.args(["-q", "-h", "127.0.0.1", "-U", "postgres", "-p", &port]);
        let deadline = Instant::now() + START_TIMEOUT;
        while !probe.status().await.map_err(failed())?.success() {
            if process.try_wait().map_err(failed())?.is_some() || Instant::now() > deadline {
                let log = fs::read_to_string(self.dir.path().join("log")).map_err(failed())?;
                return Err(ServerError::Failed {
                    message: "PostgreSQL did not start".into(),
                    log,
                });
            }
            sleep(POLL_INTERVAL).await;
        }
        self.process = Some(process);
        Ok(())
    }

    /// Ends all of the server's processes without a checkpoint or a flush of the log, as a crash
    /// does. `SIGKILL` would end only their parent, and leak its shared memory.
    pub fn kill(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        if process.signal(Signal::QUIT).is_ok() {
            while matches!(process.try_wait(), Ok(None)) {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    #[must_use]
    pub fn url(&self) -> String {
        format!("postgres://postgres@{}/postgres", self.address())
    }

    fn spawn(&self, program: &str, arguments: &str) -> Result<ChildProcess, ServerError> {
        let failed = || ServerError::io(format!("running {program}"));
        let dir = self.dir.path();
        let log = File::options().create(true).append(true).open(dir.join("log"));
        let arguments = Vec::from_iter(arguments.split(' ').map(OsStr::new));
        let configure = |command: &mut Command| {
            command.current_dir(dir);
            if geteuid().is_root() {
                command.uid(NOBODY).gid(NOBODY);
            }
        };
        let log = log.map_err(failed())?;
        ChildProcess::start_with(&self.bin.join(program), &arguments, &log, dir, configure)
            .map_err(failed())
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Creates a directory for the user who runs the server.
pub(super) fn temporary_directory(prefix: &str) -> io::Result<TempDir> {
    let dir = tempfile::Builder::new().prefix(prefix).tempdir()?;
    if geteuid().is_root() {
        chown(&dir, Some(NOBODY), Some(NOBODY))?;
    }
    Ok(dir)
}
