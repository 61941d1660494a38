//! Connections from a credential file, with errors that name the next step.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_core::credential::{Protocol, ServerAddress, redact_url};
use mesh_core::port::{Connection, ErrorKind, TransportError};
use mesh_core::text::Printable;
use mesh_core::time::Backoff;
use mesh_sdk::ConnectError;
use mesh_transport_nats::CredentialProvider;

use crate::error::{Error, Result, error_chain};
use crate::project::{BrokerKind, Project, never_applied};

const BACKOFF: Backoff = Backoff { min: Duration::from_millis(250), max: Duration::from_secs(5) };

impl Project {
    /// Connects as the controller to one of the two brokers of a cutover.
    ///
    /// # Errors
    /// The errors of [`connect`](Self::connect).
    pub fn connect_to(&self, broker: BrokerKind) -> BoxFuture<'_, Result<Connection>> {
        Box::pin(async move {
            let credential = self.controller_credential(broker);
            if !credential.exists() && !self.applied_file().exists() {
                return Err(never_applied());
            }
            let connection = mesh_sdk::connect_endpoint(self.controller_endpoint(&credential));
            connection.await.map_err(|error| explain(&error, &credential))
        })
    }

    /// Returns the endpoint in one of the controller's credential files.
    ///
    /// A server that runs in this state directory is dialled directly, with the same pins. Its
    /// advertised name is for the modules, and in a container may not resolve before it is ready.
    pub(crate) fn controller_endpoint(&self, credential: &Path) -> CredentialProvider {
        let file = CredentialProvider::from_file(credential);
        let bus = self.bus_dir();
        CredentialProvider::from_fn(move || {
            let mut endpoint = file.read()?;
            if endpoint.protocol == Protocol::Nats
                && let Some(address) = bus.listen_address().and_then(local_address)
            {
                endpoint.servers = vec![address];
            }
            Ok(endpoint)
        })
    }
}

/// Returns the address at which this machine reaches a server that listens on `listen`.
pub(crate) fn local_address(mut listen: SocketAddr) -> Option<ServerAddress> {
    match listen {
        _ if !listen.ip().is_unspecified() => {}
        SocketAddr::V4(_) => listen.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => listen.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    listen.to_string().parse().ok()
}

/// Makes one attempt to connect.
///
/// # Errors
/// Fails if the file is unusable, or the broker is unreachable or refuses the login.
pub async fn once(credential: &Path) -> Result<Connection> {
    mesh_sdk::connect(credential).await.map_err(|error| explain(&error, credential))
}

/// Connects, and waits without a timeout for a broker that is not up yet.
///
/// # Errors
/// Fails at once if the file is unusable or the login is refused.
pub async fn when_available(credential: &Path) -> Result<Connection> {
    wait_for_broker(credential, || mesh_sdk::connect(credential)).await
}

/// Like [`when_available`], with another way to `connect` as the user of `credential`.
pub(crate) async fn wait_for_broker<F>(
    credential: &Path,
    connect: impl Fn() -> F + Sync,
) -> Result<Connection>
where
    F: Future<Output = Result<Connection, ConnectError>>,
{
    let connect = || async {
        match connect().await {
            Err(ConnectError::Transport(error)) => Err(error),
            other => Ok(other),
        }
    };
    let result = retry(connect).await.unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| explain(&error, credential))
}

/// Calls `connect` with exponential backoff until it succeeds.
///
/// # Errors
/// The first error that is not retryable.
pub async fn retry<T, F>(connect: impl Fn() -> F) -> Result<T, TransportError>
where
    F: Future<Output = Result<T, TransportError>>,
{
    let mut attempt = 0;
    loop {
        let error = match connect().await {
            Err(error) if error.is_retryable() => error_chain(&error),
            result => return result,
        };
        let delay = BACKOFF.max_delay(attempt);
        tracing::warn!(error = %Printable(&error), retry_in = ?delay, "waiting for the broker");
        tokio::time::sleep(delay).await;
        attempt = attempt.saturating_add(1);
    }
}

pub(crate) async fn close(connection: Connection) {
    connection.transport().close(Duration::from_secs(5)).await;
}

/// Adds a hint and the path of the credential file to a connection error.
#[must_use]
pub fn explain(error: &ConnectError, credential: &Path) -> Error {
    let hint = match error {
        ConnectError::Bootstrap { .. } => {
            "use a credential that identifies a module, person or other principal"
        }
        ConnectError::StateDirectory { .. } | ConnectError::Store(_) => {
            "check the module's state directory, or select another one with MESH_STATE"
        }
        ConnectError::Transport(error) => match error.kind() {
            ErrorKind::Invalid => "check that the path is a readable, valid credential file",
            ErrorKind::Unsupported => "upgrade the broker, or enable the feature that it lacks",
            ErrorKind::Denied => {
                "check the certificate fingerprint, that the credential was not revoked or \
                     rotated, and that the broker has loaded the composed configuration"
            }
            _ => {
                "check that the broker is running at the credential's URL, and that its \
                     certificate matches the credential's fingerprint"
            }
        },
        _ => {
            "check that the file is readable, that the broker is running, and that the \
                 credential's fingerprint and password are current"
        }
    };
    let message = error_chain(error);
    let path = redact_url(&credential.to_string_lossy());
    let names_file = message.contains(&path);
    let explained = Error::unavailable(message, hint);
    if names_file { explained } else { explained.at(path) }
}
