//! Makes an AMQP connection follow its credential files to NATS (protocol §9).
//!
//! A cutover gives a running process its NATS credential by writing `<credential>.move` beside the
//! credential file. The process reads both files every second:
//!
//! | Credential | `.move` file | Brokers in use |
//! |---|---|---|
//! | AMQP | Absent | AMQP. A rollback returns here by removing the file. |
//! | AMQP | NATS | Both. The file also carries the phase of the cutover. |
//! | NATS | Ignored | NATS. The process cannot return to AMQP without a restart. |
//!
//! An invalid file changes nothing. The error appears in the log and in the process's health.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::credential::{BrokerUrl, Credential, Protocol};
use mesh_core::cutover::UserPhase;
use mesh_core::port::{Connection, ConnectionState, ErrorKind, Operation, TransportError};
use mesh_transport_amqp::AmqpOptions;
use mesh_transport_util::{CredentialProvider, Endpoint, credential_error, read_credential_file};
use metrics::gauge;
use parking_lot::Mutex;

use crate::CutoverConnection;
use crate::observe::{CUTOVER_CONNECTED, CUTOVER_ERROR, CUTOVER_PUBLISHING};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The brokers that the credential files select.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Selection {
    Amqp,
    Both,
    Nats,
}

struct Files {
    path: PathBuf,
    /// `<path>.move`
    staged: PathBuf,
    /// The credential with which the process started.
    original: Credential,
    /// The last valid NATS endpoint.
    nats: Mutex<Option<Endpoint>>,
}

/// Connects with the AMQP credential `original` from `path`, and starts watching the files.
pub(super) async fn connect(
    path: &Path,
    original: Credential,
) -> Result<Connection, TransportError> {
    let file = CredentialProvider::from_file(path);
    let last = Mutex::new(Endpoint::from_credential(&original)?);
    // The AMQP connection is still needed between the file's replacement and the end of the move.
    let provider = CredentialProvider::from_fn(move || {
        let endpoint = file.read()?;
        let mut last = last.lock();
        if endpoint.protocol != Protocol::Nats {
            *last = endpoint;
        }
        Ok(last.clone())
    });
    let staged = path.with_added_extension("move");
    let files = Arc::new(Files { path: path.to_owned(), staged, original, nats: Mutex::default() });
    // An armed process starts with either broker.
    let is_armed = files.read().is_ok_and(|(selection, _)| selection != Selection::Amqp);
    let options =
        AmqpOptions { cutover: true, retry_on_initial_connect: is_armed, ..AmqpOptions::default() };
    let cutover = CutoverConnection::new(mesh_transport_amqp::connect(provider, options).await?);
    let connection = cutover.connection();
    let mut watcher = Watcher { files, cutover, current: Selection::Amqp, logged: None };
    watcher.check().await;
    if let Some(state) = connection.transport().cutover()
        && let (Some(ConnectionState::Disconnected(error)), None) = (state.source, state.target)
    {
        return Err(state.error.unwrap_or(error));
    }
    tokio::spawn(async move {
        tokio::time::sleep(POLL_INTERVAL).await;
        while watcher.cutover.is_in_use() {
            watcher.check().await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    Ok(connection)
}

impl Files {
    /// Reads both files and stores the NATS endpoint, if there is one. Also returns its phase.
    fn read(&self) -> Result<(Selection, Option<UserPhase>), TransportError> {
        let read = |path: &Path| {
            let parsed = Credential::parse(read_credential_file(path)?);
            parsed.map_err(|error| credential_error(error).with_subject(path.to_string_lossy()))
        };
        let is_nats = |credential: &Credential| matches!(credential.url(), BrokerUrl::Nats { .. });
        // In this order, a concurrent rename cannot hide the NATS credential from both reads.
        let staged = read(&self.staged);
        let main = read(&self.path)?;
        let (selection, path, nats) = match staged {
            _ if is_nats(&main) => (Selection::Nats, &self.path, main),
            Err(error) if is_missing(&error) => return Ok((Selection::Amqp, None)),
            staged => (Selection::Both, &self.staged, staged?),
        };
        if !is_nats(&nats) {
            return Err(invalid(path, "expected a nats:// or tls:// URL"));
        }
        let found = nats.principal();
        let expected = self.original.principal();
        if found != expected {
            return Err(invalid(path, &format!("the credential is for {found}, not {expected}")));
        }
        // During a cutover, a restarted process must find the same deduplication store. A direct
        // replacement is refused only if both files name their mesh.
        let ids = match selection {
            Selection::Both => nats.mesh_id().zip(self.original.mesh_id()),
            _ => nats.mesh().cloned().zip(self.original.mesh().cloned()),
        };
        if let Some((found, expected)) = ids.filter(|(found, expected)| found != expected) {
            return Err(invalid(path, &format!("the mesh ID is {found}, expected {expected}")));
        }
        *self.nats.lock() = Some(Endpoint::from_credential_at(&nats, path)?);
        Ok((selection, Some(nats.phase())))
    }
}

fn is_missing(error: &TransportError) -> bool {
    let cause = error.downcast_source::<io::Error>();
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::NotFound)
}

fn invalid(path: &Path, detail: &str) -> TransportError {
    let error = TransportError::new(ErrorKind::Invalid, Operation::Connect);
    error.with_subject(path.to_string_lossy()).with_detail(detail.to_owned())
}

struct Watcher {
    files: Arc<Files>,
    cutover: CutoverConnection,
    current: Selection,
    /// The text of the current error.
    logged: Option<String>,
}

impl Watcher {
    /// Applies the files, and updates health, the log and the metrics.
    async fn check(&mut self) {
        let error = self.apply().await.err();
        let text = error.as_ref().map(ToString::to_string);
        if let Some(error) = text.as_ref().filter(|_| text != self.logged) {
            tracing::warn!(error, "cannot use the brokers that the credential files name");
        }
        self.logged = text;
        self.cutover.set_error(error);
        let Some(state) = self.cutover.connection().transport().cutover() else { return };
        let series = |name, system| gauge!(name, "messaging.system" => system);
        series(CUTOVER_ERROR, "rabbitmq").set(u8::from(state.error.is_some()));
        let publisher = if state.publishes_to_target { "nats" } else { "rabbitmq" };
        for (system, connection) in [("rabbitmq", state.source), ("nats", state.target)] {
            let is_connected = connection.is_some_and(|state| state.is_connected());
            series(CUTOVER_CONNECTED, system).set(u8::from(is_connected));
            series(CUTOVER_PUBLISHING, system).set(u8::from(system == publisher));
        }
    }

    async fn apply(&mut self) -> Result<(), TransportError> {
        let (selected, phase) = self.files.read()?;
        if selected != Selection::Nats && self.current == Selection::Nats {
            let detail = "the process has moved to NATS; restart it to use this credential";
            return Err(invalid(&self.files.path, detail));
        }
        // The last phase of a cutover applies until the process has left the source.
        if selected != Selection::Nats || self.current == Selection::Amqp {
            self.cutover.set_phase(phase);
        }
        if selected == self.current {
            return Ok(());
        }
        if self.current == Selection::Amqp {
            let files = Arc::clone(&self.files);
            let provider = CredentialProvider::from_fn(move || {
                // If a file is invalid, the last valid endpoint applies.
                let _ = files.read();
                files.nats.lock().clone().ok_or_else(|| invalid(&files.staged, "no credential"))
            });
            tokio::select! {
                nats = mesh_transport_nats::connect(provider, Default::default()) => self.cutover.arm(nats?)?,
                never = self.follow_phase() => never,
            }
        }
        // Closing a connection takes seconds, during which the files may change again.
        let cutover = self.cutover.clone();
        match selected {
            Selection::Amqp => drop(tokio::spawn(async move { cutover.disarm().await })),
            Selection::Both => {}
            Selection::Nats => drop(tokio::spawn(async move { cutover.finish().await })),
        }
        tracing::info!(brokers = ?selected, "the credential files changed the brokers in use");
        self.current = selected;
        Ok(())
    }

    /// Applies the operator's decisions while an attempt to connect waits for a silent server.
    async fn follow_phase(&self) -> ! {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Ok((_, phase)) = self.files.read() {
                self.cutover.set_phase(phase);
            }
        }
    }
}
