//! The host, which runs a node's modules as the controller declares (protocol §2, §6).
//!
//! A node [enrols](enrol) once. Its [`Host`] then stores each newer declaration in the [`HostDir`],
//! writes the credentials and grants, supervises the modules and reports their state.
//!
//! ```no_run
//! # use std::sync::Arc;
//! use mesh_control::host::{Host, HostDir, HostError, Runtime};
//! use mesh_transport_util::SystemClock;
//!
//! # async fn run(runtime: Arc<dyn Runtime>) -> Result<(), HostError> {
//! let dir = HostDir::open(".mesh/host")?;
//! let credential = dir.credential_path();
//! let host = Host::new(dir, runtime, Arc::new(SystemClock::new()))?;
//! host.run(|| mesh_sdk::connect(&credential), tokio::signal::ctrl_c()).await;
//! # Ok(())
//! # }
//! ```

mod bus;
mod dir;
mod enrol;
mod files;
mod modules;
mod runtime;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use dir::HostDir;
pub use enrol::enrol;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use mesh_core::declaration::DeclarationRevision;
use mesh_core::name::{ModuleName, NodeName};
use mesh_core::port::{Clock, Connection, TransportError, timeout};
use mesh_core::subject::SubjectError;
use mesh_secrets::StoreError;
use parking_lot::Mutex;
pub use runtime::{Output, Process, ProcessState, Runtime, RuntimeError};
use tokio::sync::watch;

use crate::messages::{DeclarationResult, ModuleReport, ModuleState, Report};
use crate::signed::VerifyingKey;

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// An error of a [`HostDir`], an enrolment or a [`Host`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HostError {
    /// A file is locked, inaccessible or corrupt.
    #[error(transparent)]
    File(#[from] StoreError),
    /// The node in this directory has not joined.
    #[error("{}: the node has not joined a mesh; enrol it with a token", .0.display())]
    NotJoined(PathBuf),
    /// The directory belongs to the first node, and the token or membership to the second.
    #[error("cannot join as {1}: the directory belongs to node {0}; use another directory")]
    OtherNode(NodeName, NodeName),
    /// The controller refused the enrolment for this reason.
    #[error("the controller refused the enrolment: {0}")]
    Refused(String),
    /// The broker ended the connection of the token's user.
    #[error("cannot enrol: the token has expired or was used ({0}); create a new token")]
    TokenRejected(TransportError),
    /// A token, key, credential or message is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The node's name makes a subject too long.
    #[error(transparent)]
    Subject(#[from] SubjectError),
    /// An operation on the broker failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

impl HostError {
    fn io(path: &Path) -> impl Fn(std::io::Error) -> Self {
        move |error| StoreError::Io(path.to_owned(), error).into()
    }

    fn invalid(error: impl Display) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// Applies a node's declarations. See the [module documentation](self) for an example.
// The loops in `bus` and `modules` share only two channels, so the modules run without a broker:
//
//   receive_declarations ── declared ──▶ converge ── status ──▶ send_reports
//
// A declaration is on the disk before it enters `declared` or is acknowledged.
#[derive(Debug)]
pub struct Host {
    dir: Arc<HostDir>,
    runtime: Arc<dyn Runtime>,
    clock: Arc<dyn Clock>,
    node: NodeName,
    controller_key: VerifyingKey,
    /// See [`Heartbeat::process`](crate::messages::Heartbeat::process).
    process: u32,
    connection: Mutex<Option<Connection>>,
    declared: watch::Sender<Option<dir::Declared>>,
    status: watch::Sender<Status>,
    /// The last report that the broker confirmed.
    confirmed: watch::Sender<Option<Report>>,
}

/// The contents of the next report.
#[derive(Debug, Clone, Default, PartialEq)]
struct Status {
    applied: Option<DeclarationRevision>,
    result: Option<DeclarationResult>,
    modules: BTreeMap<ModuleName, ModuleReport>,
    logs: BTreeSet<ModuleName>,
    refusal: Option<String>,
    file_error: Option<String>,
    /// The number of declarations received, each of which needs a report.
    received: u64,
}

impl Host {
    /// Loads the stored declaration.
    ///
    /// # Errors
    /// [`HostError::NotJoined`].
    pub fn new(
        dir: HostDir,
        runtime: Arc<dyn Runtime>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, HostError> {
        let (node, controller_key) =
            dir.identity().ok_or_else(|| HostError::NotJoined(dir.root.clone()))?;
        let declared = dir.record.lock().declared.clone();
        Ok(Self {
            declared: watch::Sender::new(declared),
            status: watch::Sender::default(),
            confirmed: watch::Sender::default(),
            connection: Mutex::new(None),
            process: rand::random(),
            dir: Arc::new(dir),
            runtime,
            clock,
            node,
            controller_key,
        })
    }

    /// Runs the declared modules until `shutdown` completes, then stops them and sends a last
    /// report. Call it once.
    ///
    /// The modules do not depend on the broker. `connect` is retried with a backoff of up to 10 s,
    /// and is called again if the broker refuses a later login.
    pub async fn run<F, E: Display>(&self, connect: impl Fn() -> F, shutdown: impl Future)
    where
        F: Future<Output = Result<Connection, E>>,
    {
        tokio::select! {
            () = shutdown.map(drop) => {}
            () = self.converge() => {}
            () = self.stay_connected(connect) => {}
        }
        join_all(self.runtime.list().iter().map(|name| self.runtime.stop(name))).await;

        // This report tells a rollout not to wait for the node.
        let mut status = self.status.borrow().clone();
        status.modules.values_mut().for_each(|module| module.state = ModuleState::Stopped);
        let Some(connection) = self.connection.lock().take() else { return };
        timeout(&*self.clock, bus::CLOSE_TIMEOUT, self.report(&connection, status)).await;
        connection.transport().close(bus::CLOSE_TIMEOUT).await;
    }

    /// Returns whether the host is connected to a broker.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        let states = self.connection.lock().as_ref().map(|it| it.transport().states());
        let state = states.and_then(|mut states| states.next().now_or_never().flatten());
        state.is_some_and(|state| state.is_connected())
    }

    fn stored_revision(&self) -> Option<DeclarationRevision> {
        self.declared.borrow().as_ref().map(|declared| declared.revision)
    }

    async fn wait_until(&self, condition: impl FnMut(&Status) -> bool + Send) {
        let _ = self.status.subscribe().wait_for(condition).await;
    }

    /// Runs file operations on another thread, because they wait for the disk.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&HostDir) -> Result<T, HostError> + Send + 'static,
    ) -> Result<T, HostError> {
        let dir = Arc::clone(&self.dir);
        let result = tokio::task::spawn_blocking(move || work(&dir)).await;
        result.map_err(|error| HostError::io(&self.dir.root)(error.into()))?
    }
}

/// Keeps a repeated error out of the log.
#[derive(Default)]
struct LastError(Option<String>);

impl LastError {
    /// Logs an error if it differs from the previous result. Returns whether `result` is an error.
    fn log<T>(&mut self, result: &Result<T, impl Display>, message: &str) -> bool {
        let error = result.as_ref().err().map(ToString::to_string);
        if let Some(error) = error.as_ref().filter(|_| error != self.0) {
            tracing::warn!(error, "{message}");
        }
        self.0 = error;
        self.0.is_some()
    }
}
