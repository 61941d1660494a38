use std::ffi::OsStr;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustix::process::Signal;
use tokio::time::sleep;

use super::paths::Reservation;
use super::{NatsConfig, find_program};
use crate::schedule::{self, Weight};
use crate::servers::process::ChildProcess;
use crate::servers::{Certificate, ServerError};

/// The time limit for a start, stop or reload. It allows for a loaded machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of launch attempts. A launch is retried if another process takes one of the
/// ports.
const LAUNCH_ATTEMPTS: usize = 5;

const NOT_RUNNING: ServerError = ServerError::State("the server is not running");

/// A nats-server process with its own ports and directory. The process and its data are removed
/// when this value is dropped or the test is killed.
///
/// Ports stay the same across restarts. Methods take `&self`, so one task can stop the server while
/// others use it. They require a tokio runtime whose time is not paused.
pub struct NatsServer {
    // Declared first so that the process ends before its directory is removed.
    state: Mutex<State>,
    program: PathBuf,
    reservation: Reservation,
}

struct State {
    process: Option<ChildProcess>,
    config: NatsConfig,
}

impl NatsServer {
    /// Launches a server and waits until it is ready.
    ///
    /// # Errors
    /// - [`ServerError::ProgramNotFound`] if nats-server is not installed. Tests are never skipped.
    /// - [`ServerError::Rejected`] if the configuration is invalid.
    /// - [`ServerError::Failed`], with the log, if the server exits or is not ready within 30 s.
    pub async fn launch(config: NatsConfig) -> Result<Self, ServerError> {
        schedule::declare(Weight::Normal);
        let mut attempt = 1;
        loop {
            let server = Self::prepare(Reservation::reserve("mesh-test")?, &config)?;
            match server.start().await {
                Err(ServerError::Failed { log, .. })
                    if attempt < LAUNCH_ATTEMPTS && log.contains("address already in use") =>
                {
                    attempt += 1;
                }
                started => return started.map(|()| server),
            }
        }
    }

    /// Writes the configuration file without starting the server.
    pub(super) fn prepare(
        reservation: Reservation,
        config: &NatsConfig,
    ) -> Result<Self, ServerError> {
        let state = Mutex::new(State { process: None, config: config.clone() });
        let server = Self { state, program: find_program()?, reservation };
        server.write_config(config)?;
        Ok(server)
    }

    /// Starts a stopped server with its stored data and waits until it is ready.
    ///
    /// # Errors
    /// Returns [`ServerError::State`] if it is already running. See also [`launch`](Self::launch).
    pub async fn start(&self) -> Result<(), ServerError> {
        self.spawn()?;
        self.wait_until_ready().await
    }

    /// Starts the process without waiting for it to be ready.
    pub(super) fn spawn(&self) -> Result<(), ServerError> {
        let log = self.reservation.open_log()?;
        let file = self.config_file();
        let mut state = self.state.lock();
        if state.process.is_some() {
            return Err(ServerError::State("the server is already running"));
        }
        let arguments = [OsStr::new("-c"), file.as_os_str()];
        let process =
            ChildProcess::start(&self.program, &arguments, &log, self.reservation.directory())
                .map_err(ServerError::io("starting nats-server"))?;
        state.process = Some(process);
        Ok(())
    }

    /// Waits until the server is ready. If it exits instead, marks it as stopped.
    pub(super) async fn wait_until_ready(&self) -> Result<(), ServerError> {
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            if let Some(status) = self.exit_status()? {
                self.state.lock().process = None;
                return Err(self.failed(format!("nats-server exited during startup: {status}")));
            }
            // The health endpoint shows readiness without creating a client connection.
            if self.is_ready().await {
                return self.check_address().await;
            }
            // A cluster member needs a second or more, and frequent polls would slow it down.
            sleep((started.elapsed() / 8).min(Duration::from_millis(100))).await;
        }
        Err(self.failed(format!("nats-server is not ready after {TIMEOUT:?}")))
    }

    /// Checks that the server listens on the reserved address.
    async fn check_address(&self) -> Result<(), ServerError> {
        let varz = self.varz().await?;
        let host = varz["host"].as_str().unwrap_or_default();
        let port = &varz["port"];
        if host == self.address().ip().to_string() && *port == self.address().port() {
            return Ok(());
        }
        Err(self
            .failed(format!("nats-server listens on {host}:{port}, expected {}", self.address())))
    }

    /// Shuts the server down cleanly and waits for it to exit.
    ///
    /// # Errors
    /// Returns [`ServerError::State`] if it is not running. After 30 s, kills it and returns
    /// [`ServerError::Failed`].
    pub async fn stop(&self) -> Result<(), ServerError> {
        self.signal(Signal::TERM)?;
        // A paused process handles no signals.
        self.signal(Signal::CONT)?;
        let deadline = Instant::now() + TIMEOUT;
        let mut status = self.exit_status()?;
        while status.is_none() && Instant::now() < deadline {
            poll_delay().await;
            status = self.exit_status()?;
        }
        self.state.lock().process = None;
        match status {
            Some(_) => Ok(()),
            None => Err(self.failed(format!("nats-server did not stop within {TIMEOUT:?}"))),
        }
    }

    /// Puts the server into lame duck mode and returns immediately.
    ///
    /// The server stops accepting connections, shuts down JetStream and notifies its clients. After
    /// `lame_duck_grace_period`, it closes their connections one by one and exits.
    /// [`stop`](Self::stop) can be called before or after that.
    ///
    /// # Errors
    /// Returns [`ServerError::State`] if it is not running.
    pub fn enter_lame_duck(&self) -> Result<(), ServerError> {
        self.signal(Signal::USR2)
    }

    /// Kills the server with `SIGKILL` and waits until it has exited. Unwritten data is lost.
    ///
    /// # Errors
    /// Returns [`ServerError::State`] if it is not running.
    pub fn kill(&self) -> Result<(), ServerError> {
        self.state.lock().process.take().map(drop).ok_or(NOT_RUNNING)
    }

    /// Stops and starts the server.
    ///
    /// # Errors
    /// See [`stop`](Self::stop) and [`start`](Self::start).
    pub async fn restart(&self) -> Result<(), ServerError> {
        self.stop().await?;
        self.start().await
    }

    /// Suspends the server with `SIGSTOP` and waits until all of its threads have stopped.
    /// Connections stay open but receive no responses.
    ///
    /// # Errors
    /// Returns [`ServerError::State`] if it is not running.
    pub fn pause(&self) -> Result<(), ServerError> {
        let state = self.state.lock();
        let process = state.process.as_ref().ok_or(NOT_RUNNING)?;
        process.pause().map_err(ServerError::io("pausing nats-server"))
    }

    /// Resumes a paused server.
    ///
    /// # Errors
    /// Returns [`ServerError::State`] if it is not running.
    pub fn resume(&self) -> Result<(), ServerError> {
        self.signal(Signal::CONT)
    }

    /// Returns the server name: `mesh-test`, or `n1` to `n3` in a cluster.
    #[must_use]
    pub fn name(&self) -> &str {
        self.reservation.name()
    }

    /// Returns the address of the client listener.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.reservation.client()
    }

    /// Returns the `tls://` or `nats://` URL of the server.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_with("")
    }

    /// Returns the URL with a percent-encoded user and password.
    #[must_use]
    pub fn url_for(&self, user: &str, password: &str) -> String {
        let encoded = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        self.url_with(&format!("{}:{}@", encoded(user), encoded(password)))
    }

    fn url_with(&self, userinfo: &str) -> String {
        let scheme = if self.certificate().is_some() { "tls" } else { "nats" };
        format!("{scheme}://{userinfo}{}", self.address())
    }

    /// Returns the `http://` URL of the monitoring port.
    #[must_use]
    pub fn monitoring_url(&self) -> String {
        format!("http://{}", self.reservation.monitoring())
    }

    /// Returns the process ID if the server is running.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.state.lock().process.as_ref().map(ChildProcess::pid)
    }

    /// Returns the log of all runs of the server.
    #[must_use]
    pub fn log(&self) -> String {
        self.reservation.log()
    }

    /// Returns the server's certificate and key.
    #[must_use]
    pub fn certificate(&self) -> Option<Certificate> {
        self.state.lock().config.certificate().cloned()
    }

    /// Returns the certificate fingerprint for a credential to pin, or `None` without TLS.
    #[must_use]
    pub fn fingerprint(&self) -> Option<String> {
        self.certificate().map(|pair| pair.fingerprint())
    }

    /// Returns whether clients may start with the TLS handshake.
    #[must_use]
    pub fn handshake_first(&self) -> bool {
        self.state.lock().config.accepts_handshake_first()
    }

    /// Returns the path of the configuration file, for tests that edit it and signal the server
    /// themselves.
    #[must_use]
    pub fn config_file(&self) -> PathBuf {
        self.reservation.config_file()
    }

    /// Returns the server's `store_dir`.
    #[must_use]
    pub fn store_dir(&self) -> PathBuf {
        self.reservation.directory().join("store")
    }

    pub(super) fn reservation(&self) -> &Reservation {
        &self.reservation
    }

    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    pub(super) fn set_config(&self, config: NatsConfig) {
        self.state.lock().config = config;
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<(), ServerError> {
        let state = self.state.lock();
        let process = state.process.as_ref().ok_or(NOT_RUNNING)?;
        process.signal(signal).map_err(ServerError::io("signalling nats-server"))
    }

    pub(super) fn failed(&self, message: String) -> ServerError {
        ServerError::Failed { message, log: self.log() }
    }

    fn exit_status(&self) -> Result<Option<std::process::ExitStatus>, ServerError> {
        let mut state = self.state.lock();
        let process = state.process.as_mut().ok_or(NOT_RUNNING)?;
        process.try_wait().map_err(ServerError::io("polling nats-server"))
    }
}

impl fmt::Debug for NatsServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsServer")
            .field("url", &self.url())
            .field("pid", &self.pid())
            .finish_non_exhaustive()
    }
}

/// Sleeps between two polls of a condition.
pub(super) async fn poll_delay() {
    sleep(Duration::from_millis(5)).await;
}
