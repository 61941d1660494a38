//! A client for nats-server's HTTP monitoring port.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{BoxFuture, try_join_all};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use mesh_core::identity::Principal;
use mesh_core::port::{ClientDirectory, ErrorKind, Operation, TransportError};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use tokio::net::TcpStream;

use crate::http::{BoxError, HttpsClient, exchange};
use mesh_secrets::digest::Digest;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECTIONS_PER_PAGE: usize = 4096;

/// The monitoring port of a nats-server.
#[derive(Clone, Debug)]
pub struct Monitor {
    target: Target,
    timeout: Duration,
}

#[derive(Clone, Debug)]
enum Target {
    Direct(SocketAddr),
    /// Through the admin endpoint of a cluster member.
    Relayed(Box<HttpsClient>),
}

/// A failed request to the monitoring port.
#[derive(Debug, thiserror::Error)]
#[error("GET {url}: {source}")]
pub struct MonitorError {
    url: String,
    source: BoxError,
}

/// The result of `/healthz`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// The server accepts clients and has recovered all streams.
    Healthy,
    /// The server runs without a stream that it could not recover, until that stream is recreated.
    Unrecovered(String),
    /// A stream could not write to its disk, and accepts nothing until the server restarts.
    WriteFailed(String),
    /// The server is not ready.
    Unhealthy(String),
}

impl Health {
    /// nats-server has no codes for these conditions.
    fn from_error(error: String) -> Self {
        match error {
            error if error.contains("could not be recovered") => Self::Unrecovered(error),
            error if error.contains("write error") => Self::WriteFailed(error),
            error => Self::Unhealthy(error),
        }
    }
}

impl Monitor {
    /// Creates a client with a request timeout of 10 seconds.
    #[must_use]
    pub fn new(address: SocketAddr) -> Self {
        Self { target: Target::Direct(address), timeout: DEFAULT_TIMEOUT }
    }

    pub(crate) fn relayed(admin: HttpsClient) -> Self {
        Self { target: Target::Relayed(Box::new(admin)), timeout: DEFAULT_TIMEOUT }
    }

    /// Sets the request timeout.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Fetches `/varz`.
    ///
    /// # Errors
    /// The errors of [`get`](Self::get).
    pub async fn varz(&self) -> Result<Varz, MonitorError> {
        self.get("/varz").await
    }

    /// Returns the disk of a cluster member's streams, which its supervisor measures.
    pub async fn member_disk(&self) -> Option<Disk> {
        self.get("/disk").await.ok()
    }

    /// Fetches `/healthz`.
    ///
    /// # Errors
    /// Fails if the port is unreachable.
    pub async fn health(&self) -> Result<Health, MonitorError> {
        match self.health_at("/healthz").await? {
            // The server allows its own readiness check 1 ms, which a busy machine can exceed.
            Health::Unhealthy(_) => self.health_at("/healthz").await,
            health => Ok(health),
        }
    }

    pub(crate) async fn health_at(&self, path: &str) -> Result<Health, MonitorError> {
        let (status, body) = self.request(path).await?;
        let body: Value = mesh_core::json::from_slice(&body).unwrap_or_default();
        let error = body["error"].as_str().map_or_else(|| status.to_string(), str::to_owned);
        Ok(if status == StatusCode::OK { Health::Healthy } else { Health::from_error(error) })
    }

    /// Fetches the server's accounts, streams and connections.
    ///
    /// # Errors
    /// The errors of [`get`](Self::get).
    pub async fn snapshot(&self) -> Result<Snapshot, MonitorError> {
        #[derive(Deserialize)]
        struct Jsz {
            #[serde(default)]
            account_details: Vec<JetStreamAccount>,
        }
        #[derive(Deserialize)]
        struct JetStreamAccount {
            name: String,
            #[serde(default)]
            stream_detail: Vec<StreamInfo>,
        }

        let server = self.varz().await?;
        let accounts = self.accounts().await?;
        let jsz: Jsz = self
            .get("/jsz?accounts=true&streams=true&consumers=true&config=true&limit=1000000")
            .await?;
        let streams =
            jsz.account_details.into_iter().map(|account| (account.name, account.stream_detail));
        let connections = self.connections().await?;
        let closed = self.get::<Connz>("/connz?state=closed&limit=100000").await?.connections;
        Ok(Snapshot { server, accounts, streams: streams.collect(), connections, closed })
    }

    async fn accounts(&self) -> Result<Vec<String>, MonitorError> {
        #[derive(Deserialize)]
        struct Accountz {
            accounts: Vec<String>,
        }
        Ok(self.get::<Accountz>("/accountz").await?.accounts)
    }

    /// Returns the user of each open connection.
    ///
    /// # Errors
    /// The errors of [`get`](Self::get).
    pub async fn connected_users(&self) -> Result<Vec<String>, MonitorError> {
        Ok(self.connections().await?.into_iter().map(|it| it.authorized_user).collect())
    }

    async fn connections(&self) -> Result<Vec<ConnectionInfo>, MonitorError> {
        let mut connections = Vec::new();
        loop {
            let offset = connections.len();
            let path = format!("/connz?auth=true&limit={CONNECTIONS_PER_PAGE}&offset={offset}");
            connections.extend(self.get::<Connz>(&path).await?.connections);
            if connections.len() < offset + CONNECTIONS_PER_PAGE {
                return Ok(connections);
            }
        }
    }

    /// Fetches and parses a JSON document, such as `/jsz?accounts=true`.
    ///
    /// # Errors
    /// Fails if the port is unreachable, the status is not 200, or the body is invalid.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, MonitorError> {
        match self.request(path).await? {
            (StatusCode::OK, body) => mesh_core::json::from_slice(&body)
                .map_err(|error| self.error(path, error.to_string())),
            (status, _) => Err(self.error(path, status.to_string())),
        }
    }

    pub(crate) async fn request(&self, path: &str) -> Result<(StatusCode, Bytes), MonitorError> {
        let response = tokio::time::timeout(self.timeout, self.send(path)).await;
        response.map_err(|error| self.error(path, error))?.map_err(|error| self.error(path, error))
    }

    fn send<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<(StatusCode, Bytes), BoxError>> {
        Box::pin(async move {
            match &self.target {
                Target::Direct(address) => {
                    let request = Request::get(path).header(HOST, address.to_string());
                    exchange(TcpStream::connect(address).await?, request.body(Full::default())?)
                        .await
                }
                Target::Relayed(admin) => {
                    admin.send(Request::get(format!("/monitor{path}")), Vec::new()).await
                }
            }
        })
    }

    fn error(&self, path: &str, source: impl Into<BoxError>) -> MonitorError {
        let url = match &self.target {
            Target::Direct(address) => format!("http://{address}{path}"),
            Target::Relayed(admin) => format!("https://{}/monitor{path}", admin.address),
        };
        MonitorError { url, source: source.into() }
    }
}

/// The [`ClientDirectory`] of a nats-server, which counts each connection as one process.
#[derive(Clone, Debug)]
pub struct Clients {
    monitors: Vec<Monitor>,
    logins: BTreeMap<String, Principal>,
}

impl Clients {
    /// Creates a directory of the clients of one server, or of all members of a cluster. Listing
    /// them fails while a member is unreachable, because that member may still have clients.
    ///
    /// `logins` maps each user name to its principal. Connections with other logins are ignored.
    #[must_use]
    pub fn new(monitors: Vec<Monitor>, logins: BTreeMap<String, Principal>) -> Self {
        Self { monitors, logins }
    }
}

#[async_trait]
impl ClientDirectory for Clients {
    async fn clients(&self) -> Result<BTreeMap<Principal, usize>, TransportError> {
        let connections = try_join_all(self.monitors.iter().map(Monitor::connections)).await;
        let connections = connections.map_err(|error| {
            TransportError::new(ErrorKind::Disconnected, Operation::Inspect)
                .with_detail(error.to_string())
        })?;
        let mut clients = BTreeMap::new();
        for connection in connections.into_iter().flatten() {
            if let Some(principal) = self.logins.get(&connection.authorized_user) {
                *clients.entry(principal.clone()).or_default() += 1;
            }
        }
        Ok(clients)
    }
}

#[derive(Deserialize)]
struct Connz {
    connections: Vec<ConnectionInfo>,
}

/// The fields of `/varz` that this crate uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Varz {
    /// The server's ID, which changes at every start.
    pub server_id: String,
    /// The configured name.
    pub server_name: String,
    /// The version of nats-server.
    pub version: String,
    /// The uptime, such as `1d2h3m4s`.
    pub uptime: String,
    /// The time of the last configuration load, in RFC 3339.
    pub config_load_time: String,
    /// The digest of the parsed configuration, if the server has a configuration file.
    #[serde(deserialize_with = "digest_or_empty")]
    pub config_digest: Option<Digest>,
    /// The number of connected clients.
    pub connections: u64,
    /// The limit of connected clients.
    pub max_connections: u64,
    /// The number of other members to which the server has a route.
    pub remotes: usize,
    pub(crate) auth_required: bool,
    pub(crate) trusted_operators_jwt: Vec<Value>,
    pub(crate) trusted_operators_claim: Vec<Value>,
    pub(crate) jetstream: Value,
}

impl Varz {
    /// Measures the disk of the streams, if the server runs on this machine in `working_dir`.
    #[must_use]
    pub fn disk(&self, working_dir: &Path) -> Option<Disk> {
        Disk::of(&working_dir.join(self.jetstream["config"]["store_dir"].as_str()?))
    }
}

/// The space on a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// The space that an unprivileged process can still use.
    pub free: u64,
    /// The size.
    pub total: u64,
}

impl Disk {
    /// Measures the file system of `path`. Returns `None` if it does not exist or has no size.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        let disk = rustix::fs::statvfs(path).ok().filter(|disk| disk.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Some(Self { free: bytes(disk.f_bavail), total: bytes(disk.f_blocks) })
    }
}

fn digest_or_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Digest>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.filter(|text| !text.is_empty());
    text.map(|text| text.parse().map_err(D::Error::custom)).transpose()
}

/// A server's accounts, streams and connections at one point in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The server's `/varz`.
    pub server: Varz,
    pub(crate) accounts: Vec<String>,
    /// Streams by account.
    pub(crate) streams: BTreeMap<String, Vec<StreamInfo>>,
    pub(crate) connections: Vec<ConnectionInfo>,
    /// The closed connections that the server remembers.
    pub(crate) closed: Vec<ConnectionInfo>,
}

impl Snapshot {
    /// Returns whether the server has an account with this name.
    #[must_use]
    pub fn has_account(&self, name: &str) -> bool {
        self.accounts.iter().any(|account| account == name)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamInfo {
    pub(crate) name: String,
    pub(crate) created: String,
    #[serde(default)]
    pub(crate) config: Value,
    pub(crate) state: StreamState,
    #[serde(default)]
    pub(crate) consumer_detail: Vec<ConsumerInfo>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamState {
    pub(crate) messages: u64,
    pub(crate) last_seq: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsumerInfo {
    pub(crate) name: String,
    pub(crate) created: String,
    pub(crate) delivered: Sequence,
    pub(crate) ack_floor: Sequence,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sequence {
    pub(crate) consumer_seq: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConnectionInfo {
    pub(crate) cid: u64,
    #[serde(default)]
    pub(crate) authorized_user: String,
    #[serde(default)]
    pub(crate) account: String,
    /// Why the connection was closed.
    #[serde(default)]
    pub(crate) reason: String,
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn server_is_unhealthy_only_after_two_failed_checks() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let monitor = Monitor::new(listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for status in [500, 200, 500, 500] {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                write!(stream, "HTTP/1.0 {status} -\r\n\r\n").unwrap();
            }
        });
        assert!(matches!(monitor.health().await, Ok(Health::Healthy)));
        assert!(matches!(monitor.health().await, Ok(Health::Unhealthy(_))));
    }

    #[test]
    fn write_error_is_distinguished_from_other_failures() {
        let health = ["stream write error: disk full", "not current"]
            .map(String::from)
            .map(Health::from_error);
        assert!(matches!(health, [Health::WriteFailed(_), Health::Unhealthy(_)]));
    }
}
