//! The controller's admin socket. Each connection carries one request and one reply, as JSON lines.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{env, fs, path};

use async_trait::async_trait;
use mesh_control::controller::{
    Build, Controller, ControllerError, GrantDisposal, Logs, NewBuild, NewToken, NodeState,
    NodeStatus, Release, Status,
};
use mesh_control::messages::{Membership, NodeKeys};
use mesh_control::signed::VerifyingKey;
use mesh_core::name::{ModuleName, NodeName};
use mesh_cutover::{Hosts, StorageError};
use mesh_manifest::Inspect;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixListener;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use crate::error::{self, Error, Result};
use crate::project::{Project, check_format};
use crate::read;

const SOCKET: &str = "admin.sock";
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REQUEST_BYTES: u64 = 64 << 10;
const MAX_REPLY_BYTES: usize = 64 << 20;
const MAX_CONNECTIONS: usize = 32;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Request {
    Status,
    StatusWithoutContents,
    Logs(ModuleName, Option<NodeName>),
    AcceptedRelease(ModuleName),
    AddToken(NewToken),
    AddNode(NodeName, Box<NodeKeys>),
    RemoveNode(NodeName, GrantDisposal),
    SubmitBuild(NewBuild),
    Builds,
}

type Reply<T> = Result<T, AdminError>;

/// The reason why a request to the controller failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum AdminError {
    /// No process listens on the socket.
    NotRunning,
    /// The request is invalid, or not allowed in the current state.
    Refused(String),
    /// The controller's store or the connection failed. The request may have been executed.
    Unavailable(String),
}

impl From<AdminError> for Error {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::NotRunning => Self::new(
                error::ErrorKind::NotRunning,
                "the controller is not running",
                "run `mesh up`",
            ),
            AdminError::Refused(reason) => Self::refused(reason, "see `mesh status`"),
            AdminError::Unavailable(cause) => Self::unavailable(cause, "see the log of `mesh up`"),
        }
    }
}

/// A client of a project's running [`Controller`].
///
/// # Errors
/// Requests fail with [`NotRunning`](crate::ErrorKind::NotRunning) without a controller, and time out
/// after 30 seconds.
#[derive(Debug, Clone)]
pub struct ControllerClient {
    dir: PathBuf,
}

impl Project {
    /// Returns a client of the controller, which need not be running yet.
    #[must_use]
    pub fn controller(&self) -> ControllerClient {
        ControllerClient { dir: self.controller_dir() }
    }
}

impl ControllerClient {
    /// Returns the nodes and their modules.
    pub async fn status(&self) -> Result<Status> {
        self.call(Request::Status).await
    }

    pub(crate) async fn status_for(&self, access: Inspect) -> Result<Status> {
        match access {
            Inspect::Status => self.call(Request::StatusWithoutContents).await,
            Inspect::Contents => self.status().await,
        }
    }

    /// Returns a module's recent output on `node`, or else on up to 10 of its nodes.
    pub async fn logs(&self, module: ModuleName, node: Option<NodeName>) -> Result<Logs> {
        self.call(Request::Logs(module, node)).await
    }

    pub(crate) async fn accepted_release(&self, module: ModuleName) -> Result<Option<Release>> {
        self.call(Request::AcceptedRelease(module)).await
    }

    /// Requests a build. Its outcome later appears in [`builds`](Self::builds).
    pub async fn submit_build(&self, build: NewBuild) -> Result<Build> {
        self.call(Request::SubmitBuild(build)).await
    }

    /// Returns the outstanding and the most recent builds.
    pub async fn builds(&self) -> Result<Vec<Build>> {
        self.call(Request::Builds).await
    }

    pub(crate) async fn is_running(&self) -> bool {
        !self.status().await.is_err_and(|error| error.kind == error::ErrorKind::NotRunning)
    }

    /// Returns when the controller has opened its socket, if it answers there.
    pub(crate) async fn started(&self) -> Option<SystemTime> {
        let time = fs::metadata(self.dir.join(SOCKET)).ok()?.modified().ok()?;
        self.status().await.is_ok().then_some(time)
    }

    pub(crate) async fn add_token(&self, token: NewToken) -> Result<VerifyingKey> {
        let key: String = self.call(Request::AddToken(token)).await?;
        key.parse().map_err(|_| AdminError::Unavailable("invalid controller key".to_owned()).into())
    }

    pub(crate) async fn add_node(&self, node: NodeName, keys: NodeKeys) -> Result<Membership> {
        self.call(Request::AddNode(node, Box::new(keys))).await
    }

    pub(crate) async fn remove_node(&self, node: NodeName, grants: GrantDisposal) -> Result<()> {
        self.call(Request::RemoveNode(node, grants)).await
    }

    async fn call<T: DeserializeOwned + Send + 'static>(&self, request: Request) -> Result<T> {
        // In a fresh checkout, the controller is most likely running elsewhere.
        let Some(state_dir) = self.dir.parent().filter(|dir| dir.exists()) else {
            let hint =
                "run this command on the controller's machine; only for a new mesh, run `mesh up`";
            let message = "the controller is not running in this directory, which has no state";
            return Err(Error::new(error::ErrorKind::NotRunning, message, hint));
        };
        check_format(state_dir)?;
        let client = self.clone();
        Ok(spawn_blocking(move || client.call_blocking(&request)).await??)
    }

    fn call_blocking<T: DeserializeOwned>(&self, request: &Request) -> Reply<T> {
        let exchange = || -> io::Result<Reply<T>> {
            let mut stream = with_socket_path(&self.dir, |path| UnixStream::connect(path))?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_write_timeout(Some(TIMEOUT))?;
            stream.write_all(&to_line(request)?)?;
            Ok(serde_json::from_slice(&read::at_most(stream, MAX_REPLY_BYTES)?)?)
        };
        exchange().map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => AdminError::NotRunning,
            ErrorKind::WouldBlock => AdminError::Unavailable("the controller timed out".to_owned()),
            _ => AdminError::Unavailable(format!("no reply from the controller: {error}")),
        })?
    }
}

#[async_trait]
impl Hosts for ControllerClient {
    async fn outstanding_builds(&self) -> Result<usize, StorageError> {
        let builds = self.builds().await?;
        Ok(builds.iter().filter(|build| build.outcome.is_none()).count())
    }

    async fn lagging_nodes(&self) -> Result<Vec<NodeName>, StorageError> {
        let status = self.status().await?;
        let is_done = |node: &NodeStatus| {
            node.state == NodeState::NotEnrolled
                || node.is_current && node.broker.as_deref() == Some("nats")
        };
        Ok(status.nodes.into_iter().filter(|node| !is_done(node)).map(|node| node.name).collect())
    }
}

/// Calls `open` with the socket's path. A socket address holds only about 100 bytes, so a longer
/// path is replaced with a temporary link.
fn with_socket_path<T>(dir: &Path, open: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    if SocketAddr::from_pathname(dir.join(SOCKET)).is_ok() {
        return open(&dir.join(SOCKET));
    }
    let link = env::temp_dir().join(format!("mesh-{:x}", RandomState::new().hash_one(dir)));
    symlink(path::absolute(dir)?, &link)?;
    let result = open(&link.join(SOCKET));
    fs::remove_file(link).and(result)
}

/// Replaces the socket in `dir`. The caller must hold the controller's lock.
pub(super) fn bind(dir: &Path) -> io::Result<UnixListener> {
    drop(fs::remove_file(dir.join(SOCKET)));
    let listener = with_socket_path(dir, |path| UnixListener::bind(path))?;
    fs::set_permissions(dir.join(SOCKET), fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

pub(super) async fn serve(listener: UnixListener, controller: Arc<Controller>) -> ! {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => drop(connections.spawn(reply(stream, Arc::clone(&controller)))),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an admin connection");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            },
        }
    }
}

async fn reply(mut stream: tokio::net::UnixStream, controller: Arc<Controller>) -> io::Result<()> {
    let mut line = Vec::new();
    let mut reader = BufReader::new(&mut stream).take(MAX_REQUEST_BYTES);
    timeout(TIMEOUT, reader.read_until(b'\n', &mut line)).await??;
    let reply = match serde_json::from_slice(&line) {
        Ok(Request::Status) => encode(controller.status().await),
        Ok(Request::StatusWithoutContents) => encode(controller.status_for(Inspect::Status).await),
        Ok(Request::Logs(module, node)) => encode(controller.logs(&module, node.as_ref()).await),
        Ok(Request::AcceptedRelease(module)) => encode(Ok(controller.accepted_release(&module))),
        Ok(Request::AddToken(token)) => {
            encode(controller.add_token(token).await.map(|key| key.to_string()))
        }
        Ok(Request::AddNode(node, keys)) => encode(controller.add_node(node, *keys).await),
        Ok(Request::RemoveNode(node, grants)) => encode(controller.remove_node(node, grants).await),
        Ok(Request::SubmitBuild(build)) => encode(controller.submit_build(build).await),
        Ok(Request::Builds) => encode(Ok(controller.builds().await)),
        Err(_) => encode::<()>(Err(ControllerError::Refused(format!(
            "the request exceeds {MAX_REQUEST_BYTES} bytes, or the controller has another version"
        )))),
    }?;
    timeout(TIMEOUT, stream.write_all(&reply)).await?
}

fn encode<T: Serialize>(result: Result<T, ControllerError>) -> io::Result<Vec<u8>> {
    to_line(&result.map_err(|error| match error {
        ControllerError::Refused(reason) => AdminError::Refused(reason),
        other => AdminError::Unavailable(other.to_string()),
    }))
}

fn to_line(value: &impl Serialize) -> io::Result<Vec<u8>> {
    Ok((serde_json::to_string(value)? + "\n").into_bytes())
}
