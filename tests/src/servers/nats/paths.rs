use std::fs::{self, File, OpenOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::servers::port::Port;
use crate::servers::{Certificate, ServerError};

/// The addresses and paths that a server's configuration must use.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerPaths {
    /// The server name, which is unique within a cluster.
    pub name: String,
    /// The client listener address.
    pub client: SocketAddr,
    /// The plain HTTP monitoring address, which the harness uses for health checks.
    pub monitoring: SocketAddr,
    /// The cluster listener address.
    pub cluster: SocketAddr,
    /// The cluster addresses of all members, including this one. Empty for a standalone server.
    pub routes: Vec<SocketAddr>,
    /// The server's temporary directory.
    pub directory: PathBuf,
    /// The JetStream storage directory.
    pub store: PathBuf,
    /// The certificate and key files, if TLS is configured.
    pub certificate: Option<(PathBuf, PathBuf)>,
}

/// The directory and ports of one server, which are released on drop.
#[derive(Debug)]
pub(super) struct Reservation {
    name: String,
    directory: TempDir,
    client: Port,
    monitoring: Port,
    cluster: Port,
    routes: Vec<SocketAddr>,
}

impl Reservation {
    pub(super) fn reserve(name: &str) -> Result<Self, ServerError> {
        let port = || Port::reserve().map_err(ServerError::io("reserving a port"));
        let directory = tempfile::Builder::new()
            .prefix("mesh-nats-")
            .tempdir()
            .map_err(ServerError::io("creating the nats-server directory"))?;
        Ok(Self {
            name: name.to_owned(),
            directory,
            client: port()?,
            monitoring: port()?,
            cluster: port()?,
            routes: Vec::new(),
        })
    }

    /// Makes the server a member of the cluster with these routes.
    pub(super) fn set_routes(&mut self, routes: Vec<SocketAddr>) {
        self.routes = routes;
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn cluster(&self) -> SocketAddr {
        self.cluster.address()
    }

    pub(super) fn client(&self) -> SocketAddr {
        self.client.address()
    }

    pub(super) fn monitoring(&self) -> SocketAddr {
        self.monitoring.address()
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn config_file(&self) -> PathBuf {
        self.directory().join("nats-server.conf")
    }

    /// Writes the certificate files, if any, and returns the paths for a configuration.
    pub(super) fn paths(
        &self,
        certificate: Option<&Certificate>,
    ) -> Result<ServerPaths, ServerError> {
        Ok(ServerPaths {
            name: self.name.clone(),
            client: self.client(),
            monitoring: self.monitoring(),
            cluster: self.cluster(),
            routes: self.routes.clone(),
            directory: self.directory().to_owned(),
            store: self.directory().join("store"),
            certificate: certificate.map(|pair| self.write_certificate(pair)).transpose()?,
        })
    }

    /// Writes the certificate and key files. They are named after the fingerprint, so that a new
    /// certificate does not overwrite one that is still in use.
    fn write_certificate(&self, pair: &Certificate) -> Result<(PathBuf, PathBuf), ServerError> {
        let write = |name: String, text: &str| {
            let path = self.directory().join(name);
            fs::write(&path, text).map_err(ServerError::io(format!("writing {path:?}")))?;
            Ok(path)
        };
        let fingerprint = pair.fingerprint();
        Ok((
            write(format!("{fingerprint}.pem"), pair.cert_pem())?,
            write(format!("{fingerprint}.key"), pair.key_pem())?,
        ))
    }

    /// Opens the log for appending.
    pub(super) fn open_log(&self) -> Result<File, ServerError> {
        let path = self.log_file();
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        opened.map_err(ServerError::io(format!("opening {path:?}")))
    }

    /// Returns the server log, which is empty before the first start.
    pub(super) fn log(&self) -> String {
        let bytes = fs::read(self.log_file()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn log_file(&self) -> PathBuf {
        self.directory().join("nats-server.log")
    }
}
