//! A small HTTPS server with connection limits and certificate reloading.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use mesh_core::port::Clock;
use parking_lot::RwLock;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{InconsistentKeys, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::local::Task;

/// Serves [`routes`](super::routes()) or any other router over HTTP/1.1 with TLS 1.2 or 1.3.
///
/// Dropping the server closes all connections. Use [`close`](Self::close) for a graceful shutdown.
///
/// ```no_run
/// # use std::sync::Arc;
/// use mesh_federation::discovery::{
///     Document, HttpsServer, PublishedDocument, RoutesOptions, ServerOptions, TlsFiles, routes,
/// };
///
/// # async fn run(clock: Arc<dyn mesh_core::port::Clock>) -> Result<(), Box<dyn std::error::Error>> {
/// let document = PublishedDocument::new(&Document::new("acme.com".parse()?));
/// let router = routes(document, None, &RoutesOptions::default());
/// let files = TlsFiles { certificate: "cert.pem".into(), key: "key.pem".into() };
/// let address = "0.0.0.0:443".parse()?;
/// let server = HttpsServer::bind(address, files, router, ServerOptions::default(), clock).await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct HttpsServer {
    address: SocketAddr,
    certificate: Arc<Certificate>,
    closing: watch::Sender<bool>,
    acceptor: Task,
    _reloader: Task,
}

/// Limits for an [`HttpsServer`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ServerOptions {
    /// Maximum number of open connections. Further connections wait. Default: 256.
    pub connections: usize,
    /// Timeout for the TLS handshake. Default: 5 s.
    pub handshake_timeout: Duration,
    /// Timeout for reading request headers, which also limits idle time. Default: 10 s.
    pub header_timeout: Duration,
    /// Maximum age of a connection. Default: 5 min.
    pub connection_lifetime: Duration,
    /// Interval at which the certificate files are read again. Default: 60 s.
    pub reload_interval: Duration,
    /// How long a closing connection may take to finish its request. Default: 5 s.
    pub grace_period: Duration,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            connections: 256,
            handshake_timeout: Duration::from_secs(5),
            header_timeout: Duration::from_secs(10),
            connection_lifetime: Duration::from_secs(300),
            reload_interval: Duration::from_secs(60),
            grace_period: Duration::from_secs(5),
        }
    }
}

/// The PEM files of a server's identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate chain, starting with the server's certificate.
    pub certificate: PathBuf,
    /// The private key, in PKCS#8, PKCS#1 or SEC1 format.
    pub key: PathBuf,
}

/// An error from starting the server or reloading its certificate. It never contains key material.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// A file could not be read.
    #[error("{path}: {error}")]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The file has no valid certificate.
    #[error("{0}: no valid certificate")]
    Certificate(PathBuf),
    /// The file has no supported private key.
    #[error("{0}: no supported private key")]
    Key(PathBuf),
    /// The key does not match the certificate.
    #[error("the private key does not match the certificate")]
    KeyMismatch,
    /// The address could not be bound.
    #[error("failed to listen: {0}")]
    Listen(io::Error),
    /// The TLS configuration could not be created.
    #[error("failed to configure TLS")]
    Tls,
}

impl HttpsServer {
    /// Binds `address` and starts accepting connections.
    ///
    /// # Errors
    /// See [`ServeError`].
    pub async fn bind(
        address: SocketAddr,
        files: TlsFiles,
        router: Router,
        options: ServerOptions,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, ServeError> {
        let certificate = Arc::new(Certificate { current: RwLock::new(files.load()?), files });
        let mut config = ServerConfig::builder_with_provider(super::crypto_provider())
            .with_safe_default_protocol_versions()
            .map_err(|_| ServeError::Tls)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::clone(&certificate) as _);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let listener = TcpListener::bind(address).await.map_err(ServeError::Listen)?;
        let address = listener.local_addr().map_err(ServeError::Listen)?;
        let reload = Arc::clone(&certificate).reload_periodically(options.reload_interval, clock);
        let (closing, closed) = watch::channel(false);
        let service = Service { tls: Arc::new(config).into(), router, options, closed };
        let acceptor = Task::spawn(service.accept(listener));
        Ok(Self { address, certificate, closing, acceptor, _reloader: Task::spawn(reload) })
    }

    /// Returns the bound address.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Reads the certificate files now and returns whether the certificate changed.
    ///
    /// # Errors
    /// Fails if the files are unusable. The current certificate then stays in use.
    pub fn reload(&self) -> Result<bool, ServeError> {
        self.certificate.reload()
    }

    /// Stops accepting connections and waits up to [`grace_period`](ServerOptions::grace_period)
    /// for requests in progress.
    pub async fn close(mut self) {
        self.closing.send_replace(true);
        self.acceptor.join().await;
    }
}

#[derive(Clone)]
struct Service {
    tls: TlsAcceptor,
    router: Router,
    options: ServerOptions,
    closed: watch::Receiver<bool>,
}

impl Service {
    async fn accept(mut self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                biased;
                _ = self.closed.wait_for(|closed| *closed) => break,
                Some(_) = connections.join_next() => continue,
                accepted = listener.accept(), if connections.len() < self.options.connections => accepted,
            };
            match accepted {
                Ok((stream, _)) => _ = connections.spawn(self.clone().serve(stream)),
                // Usually too many open files, or a connection that was reset in the backlog.
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
        drop(listener);
        let drain = async { while connections.join_next().await.is_some() {} };
        let _ = timeout(self.options.grace_period, drain).await;
        connections.shutdown().await;
    }

    async fn serve(mut self, stream: TcpStream) {
        let handshake = timeout(self.options.handshake_timeout, self.tls.accept(stream));
        let Ok(Ok(stream)) = handshake.await else { return };
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.options.header_timeout)
            .max_headers(64)
            .max_header_size(16 * 1024)
            .max_buf_size(64 * 1024)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(self.router));
        let mut connection = std::pin::pin!(connection);
        let expired = async {
            let closed = self.closed.wait_for(|closed| *closed);
            let _ = timeout(self.options.connection_lifetime, closed).await;
        };
        tokio::select! {
            _ = &mut connection => return,
            () = expired => connection.as_mut().graceful_shutdown(),
        }
        let _ = timeout(self.options.grace_period, connection).await;
    }
}

/// The current certificate. rustls does not include private keys in `Debug` output.
#[derive(Debug)]
struct Certificate {
    files: TlsFiles,
    current: RwLock<Arc<CertifiedKey>>,
}

impl Certificate {
    fn reload(&self) -> Result<bool, ServeError> {
        let loaded = self.files.load()?;
        let previous = std::mem::replace(&mut *self.current.write(), Arc::clone(&loaded));
        Ok(previous.cert != loaded.cert)
    }

    async fn reload_periodically(self: Arc<Self>, interval: Duration, clock: Arc<dyn Clock>) {
        loop {
            clock.sleep(interval).await;
            match self.reload() {
                Ok(true) => tracing::info!("loaded a new TLS certificate"),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "reload failed; keeping the TLS certificate"),
            }
        }
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read()))
    }
}

impl TlsFiles {
    pub(crate) fn load(&self) -> Result<Arc<CertifiedKey>, ServeError> {
        let read = |path: &PathBuf| {
            let text = std::fs::read(path)
                .and_then(|bytes| Ok(Vec::from(mesh_core::text::decode(&bytes)?)));
            text.map_err(|error| ServeError::File { path: path.clone(), error })
        };
        let chain = read(&self.certificate)?;
        let key = read(&self.key)?;
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&chain).collect();
        let chain = chain.ok().filter(|chain| !chain.is_empty());
        let chain = chain.ok_or_else(|| ServeError::Certificate(self.certificate.clone()))?;
        let key = PrivateKeyDer::from_pem_slice(&key).ok();
        let key = key.and_then(|key| any_supported_type(&key).ok());
        let key = CertifiedKey::new(chain, key.ok_or_else(|| ServeError::Key(self.key.clone()))?);
        match key.keys_match() {
            Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)) => {
                Ok(Arc::new(key))
            }
            Err(_) => Err(ServeError::KeyMismatch),
        }
    }
}
