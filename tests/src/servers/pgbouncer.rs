//! A private PgBouncer.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Instant;

use rustix::process::geteuid;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::postgres::{NOBODY, POLL_INTERVAL, START_TIMEOUT, temporary_directory};
use super::process::ChildProcess;
use super::{Port, PostgresServer, ServerError, install};

/// A connection pooler in front of a [`PostgresServer`].
#[derive(Debug)]
pub struct PgBouncer {
    _process: ChildProcess,
    port: Port,
    _dir: TempDir,
}

impl PgBouncer {
    /// Installs PgBouncer if necessary, and starts it with `settings` in the section `[pgbouncer]`.
    pub async fn launch(server: &PostgresServer, settings: &str) -> Result<Self, ServerError> {
        let failed = || ServerError::io("starting PgBouncer");
        let program = install::ensure_pgbouncer()?;
        let port = Port::reserve().map_err(failed())?;
        let dir = temporary_directory("mesh-pgbouncer-").map_err(failed())?;
        let config = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {}\nunix_socket_dir =\n\
             auth_type = any\n{settings}\n",
            server.address().port(),
            port.address().port(),
        );
        let config_path = dir.path().join("pgbouncer.ini");
        fs::write(&config_path, config).map_err(failed())?;

        let log_path = dir.path().join("log");
        let log = File::create(&log_path).map_err(failed())?;
        let drop_root = |command: &mut Command| {
            if geteuid().is_root() {
                command.uid(NOBODY).gid(NOBODY);
            }
        };
        let arguments = [config_path.as_os_str()];
        let mut process =
            ChildProcess::start_with(&program, &arguments, &log, dir.path(), drop_root)
                .map_err(failed())?;
        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(port.address()).await.is_err() {
            if process.try_wait().map_err(failed())?.is_some() || Instant::now() > deadline {
                let log = fs::read_to_string(log_path).map_err(failed())?;
                return Err(ServerError::Failed { message: "PgBouncer did not start".into(), log });
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(Self { _process: process, port, _dir: dir })
    }

    #[must_use]
    pub fn url(&self) -> String {
        format!("postgres://postgres@{}/postgres", self.port.address())
    }
}
