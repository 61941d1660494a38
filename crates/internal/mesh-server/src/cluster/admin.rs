//! The admin endpoint of a member's supervisor.
//!
//! | Request | Effect |
//! |---|---|
//! | `GET /status` | Returns the file digests, the term, the stamp and the reload report. |
//! | `PUT /config`, `/certificate`, `/credential`, `/topology` | Replaces the file if `If-Match` is its digest and `Mesh-Term` is not [superseded](super::term), or else returns 412. |
//! | `GET /monitor/disk` | Returns the space on the disk of the streams. |
//! | `GET /monitor/…` | Relays the request to the monitoring port. |

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::IF_MATCH;
use hyper::http::uri::PathAndQuery;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use mesh_manifest::ClusterMember;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::certificates;
use super::files::MemberFile;
use super::term::{self, Stamp, Term};
use crate::dir::{BusDir, FileError, ReloadReport};
use crate::http::{BoxError, MAX_BODY_BYTES};
use crate::monitor::Monitor;
use mesh_secrets::digest::Digest;

const MAX_HANDSHAKES: usize = 128;
const MAX_CONNECTIONS: usize = 32;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for a connection, which carries one request.
pub(super) const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The response to `GET /status`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AdminStatus {
    pub(super) config: Option<Digest>,
    pub(super) certificate: Option<Digest>,
    credential: Option<Digest>,
    topology: Option<Digest>,
    pub(super) term: Option<Term>,
    pub(super) stamp: Option<Stamp>,
    pub(super) report: Option<ReloadReport>,
}

impl AdminStatus {
    pub(super) fn digest(&self, file: MemberFile) -> Option<Digest> {
        match file {
            MemberFile::Config => self.config,
            MemberFile::Certificate => self.certificate,
            MemberFile::Credential => self.credential,
            MemberFile::Topology => self.topology,
        }
    }
}

/// An admin endpoint that is bound but does not accept connections yet.
pub(crate) struct AdminListener {
    listener: TcpListener,
    tls: TlsAcceptor,
    handler: Handler,
}

impl AdminListener {
    /// Creates the endpoint of `member`, with the certificates in its directory.
    pub(crate) fn new(
        listener: TcpListener,
        dir: &BusDir,
        member: &ClusterMember,
    ) -> Result<Self, FileError> {
        let tls = Arc::new(certificates::server_config(dir)?).into();
        let handler = Handler { dir: dir.clone(), monitor: Monitor::new(member.monitor) };
        Ok(Self { listener, tls, handler })
    }

    /// Serves requests until the future is dropped.
    pub(crate) async fn serve(self) {
        let mut handshakes = JoinSet::new();
        let mut connections = JoinSet::new();
        let mut by_age = VecDeque::<AbortHandle>::new();
        loop {
            tokio::select! {
                biased;
                Some(_) = connections.join_next() => {}
                Some(handshake) = handshakes.join_next() => {
                    if let Ok(Ok(Ok(stream))) = handshake && connections.len() < MAX_CONNECTIONS {
                        connections.spawn(self.handler.clone().serve(stream));
                    }
                }
                accepted = self.listener.accept() => {
                    let Ok((stream, _)) = accepted else {
                        // Usually too many open files.
                        sleep(Duration::from_millis(50)).await;
                        continue;
                    };
                    // The oldest handshake makes room, so idle sockets cannot delay a revocation.
                    by_age.retain(|handshake| !handshake.is_finished());
                    if by_age.len() >= MAX_HANDSHAKES && let Some(oldest) = by_age.pop_front() {
                        oldest.abort();
                    }
                    let handshake = timeout(HANDSHAKE_TIMEOUT, self.tls.accept(stream));
                    by_age.push_back(handshakes.spawn(handshake));
                }
            }
        }
    }
}

#[derive(Clone)]
struct Handler {
    dir: BusDir,
    monitor: Monitor,
}

impl Handler {
    async fn serve(self, stream: TlsStream<TcpStream>) {
        let service = service_fn(|request| async {
            let (status, body) = self.handle(request).await.unwrap_or_else(|error| {
                (StatusCode::INTERNAL_SERVER_ERROR, error.to_string().into())
            });
            let mut response = Response::new(Full::new(body));
            *response.status_mut() = status;
            Ok::<_, !>(response)
        });
        let connection =
            http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
        let _ = timeout(CONNECTION_TIMEOUT, connection).await;
    }

    async fn handle(&self, request: Request<Incoming>) -> Result<(StatusCode, Bytes), BoxError> {
        let path = request.uri().path_and_query().map_or("", PathAndQuery::as_str);
        let file = MemberFile::ALL.into_iter().find(|file| file.url_path() == path);
        match (request.method(), file, path.strip_prefix("/monitor")) {
            (&Method::PUT, Some(file), _) => Ok((self.replace(file, request).await?, Bytes::new())),
            (&Method::GET, _, Some("/disk")) => {
                let disk = self.monitor.varz().await?.disk(self.dir.path());
                Ok((StatusCode::OK, serde_json::to_vec(&disk)?.into()))
            }
            (&Method::GET, _, Some(path)) => Ok(self.monitor.request(path).await?),
            (&Method::GET, ..) if path == "/status" => {
                // The stamp and the digest come from one reading, so `If-Match` covers both.
                let config = self.dir.read()?;
                let status = AdminStatus {
                    stamp: config.as_deref().and_then(Stamp::parse),
                    config: config.map(Digest::compute),
                    certificate: MemberFile::Certificate.digest(&self.dir)?,
                    credential: MemberFile::Credential.digest(&self.dir)?,
                    topology: MemberFile::Topology.digest(&self.dir)?,
                    term: term::read(&self.dir)?,
                    report: self.dir.report()?,
                };
                Ok((StatusCode::OK, serde_json::to_vec(&status)?.into()))
            }
            _ => Ok((StatusCode::NOT_FOUND, Bytes::new())),
        }
    }

    /// Without `If-Match`, only a missing file is written.
    async fn replace(
        &self,
        file: MemberFile,
        request: Request<Incoming>,
    ) -> Result<StatusCode, BoxError> {
        let expected = match request.headers().get(IF_MATCH) {
            Some(digest) => Some(digest.to_str()?.parse()?),
            None => None,
        };
        let term = request.headers().get(term::HEADER).ok_or("the request has no term")?;
        let term: Term = term.to_str()?.parse()?;
        let body = Limited::new(request.into_body(), MAX_BODY_BYTES).collect().await?.to_bytes();
        let is_replaced = file.replace(&self.dir, Some(term), expected, &body)?;
        Ok(if is_replaced { StatusCode::OK } else { StatusCode::PRECONDITION_FAILED })
    }
}
