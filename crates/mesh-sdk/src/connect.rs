//! Connects to the broker that a credential file selects.

#[cfg(all(feature = "nats", feature = "amqp"))]
mod cutover;
#[cfg(feature = "store")]
mod state;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use mesh_core::credential::{BrokerUrl, Credential, Document};
use mesh_core::identity::Principal;
use mesh_core::name::{InstanceName, ModuleName, NodeName};
use mesh_core::port::{Connection, ErrorKind, Operation, TransportError};
use mesh_transport_util::{credential_error, read_credential_file};

/// The environment variable that holds the path of the credential file.
const CREDENTIAL_ENV_VAR: &str = "MESH_CREDENTIAL";

/// An error returned by [`connect`] or [`credential_path`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// `MESH_CREDENTIAL` is unset or empty.
    #[error("MESH_CREDENTIAL is not set or is empty; set it to the path of the credential file")]
    CredentialNotSet,
    /// The file contains only a broker URL (a bootstrap URL). It names no principal and can only be
    /// used for enrolment (protocol §5).
    #[error(
        "{}: expected a module or person credential, found only a broker URL",
        .path.display()
    )]
    Bootstrap {
        /// The path of the credential file.
        path: PathBuf,
    },
    /// The transport for the URL is not compiled in.
    #[error("connecting to {broker} requires the `{feature}` feature of mesh-sdk")]
    FeatureDisabled {
        /// The kind of broker.
        broker: &'static str,
        /// The Cargo feature that enables the transport.
        feature: &'static str,
    },
    /// The directory for the deduplication store cannot be created in `MESH_STATE`.
    #[error(
        "cannot create the state directory {}: {cause}; set MESH_STATE to a writable directory",
        .path.display()
    )]
    StateDirectory {
        /// The path of the directory.
        path: PathBuf,
        /// The underlying error.
        cause: std::io::Error,
    },
    /// The deduplication store cannot be opened.
    #[cfg(feature = "store")]
    #[error(transparent)]
    Store(#[from] mesh_store::OpenError),
    /// The file could not be read, or the connection failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
}

/// Returns the path in the `MESH_CREDENTIAL` environment variable, for use with [`connect`].
///
/// # Errors
/// Returns [`ConnectError::CredentialNotSet`] if the variable is unset or empty.
pub fn credential_path() -> Result<PathBuf, ConnectError> {
    path_from_env(std::env::var_os(CREDENTIAL_ENV_VAR))
}

fn path_from_env(path: Option<OsString>) -> Result<PathBuf, ConnectError> {
    path.filter(|path| !path.is_empty()).map(Into::into).ok_or(ConnectError::CredentialNotSet)
}

/// Connects with the credential in the file at `path`. The URL in the credential selects the
/// transport:
///
/// | URL scheme | Transport | Feature |
/// |---|---|---|
/// | `tls://`, `nats://` | NATS | `nats` |
/// | `amqps://` | RabbitMQ | `amqp` |
/// | `mem:` | In-process ([`InMemoryMesh::listen`](mesh_transport_mem::InMemoryMesh::listen)) | `memory` |
///
/// ```no_run
/// # async fn run(manifest: &mesh_manifest::ModuleManifest) -> Result<(), Box<dyn std::error::Error>> {
/// use mesh_sdk::{Broker, connect, credential_path};
///
/// let connection = connect(credential_path()?).await?;
/// let mail = Broker::builder(connection).manifest(manifest).build()?;
/// # Ok(())
/// # }
/// ```
///
/// The file is read again on every reconnect, so the credential can be rotated. A credential for a
/// different principal is rejected. To change the transport's options, connect through
/// [`nats`](crate::nats) or [`amqp`](crate::amqp) directly.
///
/// The [identity](crate::Broker::principal) comes only from the file. If `MESH_NODE` or
/// `MESH_MODULE` disagrees with it, the variable is ignored and a warning is logged.
///
/// # Moving to NATS
/// With both the `amqp` and `nats` features, an AMQP connection other than the controller's
/// checks two files every second:
///
/// | `<path>` | `<path>.move` | Brokers in use |
/// |---|---|---|
/// | AMQP | Absent | RabbitMQ |
/// | AMQP | NATS, with the same principal and mesh ID | Both |
/// | NATS | Ignored | NATS. Returning to RabbitMQ requires a restart. |
///
/// An invalid file or an unreachable NATS server changes nothing, and is reported in the log and in
/// [`Health::cutover`](crate::Health::cutover).
///
/// # State directory
/// With the default feature `store`, the connection of a module to NATS or RabbitMQ has a
/// [deduplication store](Connection::dedup_store) in `<state>/<mesh>/<node>.<module>.db`, which all
/// processes of the module on this machine share.
///
/// - `<state>` is `MESH_STATE`. Default: `$XDG_STATE_HOME/mesh` or `~/.local/state/mesh`, and
///   `%LOCALAPPDATA%\mesh` on Windows. Missing directories are created with mode 0700.
/// - `<mesh>` is the mesh ID in the credential. Without an ID, the name is derived from the broker's
///   host, port and virtual host.
///
/// If the default directory is not writable, a warning is logged and the connection has no store.
///
/// # Errors
/// Returns a [`ConnectError`] if the credential is unusable, the connection fails, `MESH_STATE` is
/// not writable, or the store is corrupt or has another schema version.
pub async fn connect(path: impl AsRef<Path>) -> Result<Connection, ConnectError> {
    let (connection, credential) = open(path.as_ref()).await?;
    with_store(connection, credential.mesh_id(), Origin::Credential).await
}

/// What a mesh ID was taken from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Credential,
    #[cfg_attr(not(any(feature = "nats", feature = "amqp")), allow(dead_code))]
    Url,
}

#[cfg_attr(not(feature = "store"), expect(unused_variables))]
async fn with_store(
    connection: Connection,
    mesh: Option<InstanceName>,
    origin: Origin,
) -> Result<Connection, ConnectError> {
    #[cfg(feature = "store")]
    let connection = state::attach_store(connection, mesh, origin, std::env::var_os).await?;
    Ok(connection)
}

/// Like [`connect`], but opens no deduplication store. Use this in a process that handles no
/// events, such as a command that publishes one.
///
/// # Errors
/// Returns a [`ConnectError`] if the credential is unusable or the connection fails.
pub async fn connect_without_store(path: impl AsRef<Path>) -> Result<Connection, ConnectError> {
    Ok(open(path.as_ref()).await?.0)
}

fn open(path: &Path) -> BoxFuture<'_, Result<(Connection, Credential), ConnectError>> {
    Box::pin(async move {
        let credential = match Document::parse(read_credential_file(path)?) {
            Ok(Document::Scoped(credential)) => credential,
            Ok(Document::Bootstrap(_)) => {
                return Err(ConnectError::Bootstrap { path: path.into() });
            }
            Err(error) => {
                return Err(credential_error(error).with_subject(path.to_string_lossy()).into());
            }
        };
        let connection = match credential.url() {
            #[cfg(feature = "memory")]
            BrokerUrl::Memory { .. } => mesh_transport_mem::connect(&credential)?,
            #[cfg(all(feature = "nats", feature = "amqp"))]
            BrokerUrl::Amqps { .. }
                if !matches!(credential.principal(), Principal::Controller { .. }) =>
            {
                cutover::connect(path, credential.clone()).await?
            }
            #[cfg(any(feature = "nats", feature = "amqp"))]
            BrokerUrl::Nats { .. } | BrokerUrl::Amqps { .. } => {
                connect_endpoint(crate::CredentialProvider::from_file(path)).await?
            }
            other => return Err(feature_disabled_error(other)),
        };
        for EnvMismatch { variable, env_value, credential_value } in
            env_mismatches(connection.principal(), std::env::var_os)
        {
            tracing::warn!(
                variable,
                ?env_value,
                credential_value,
                "ignoring an environment variable that contradicts the credential"
            );
        }
        Ok((connection, credential))
    })
}

/// Connects to any NATS server or RabbitMQ broker, given a URL, a comma-separated list of URLs, an
/// [`Endpoint`](crate::Endpoint) or a [`CredentialProvider`](crate::CredentialProvider). The URL's
/// scheme selects the transport.
///
/// ```no_run
/// # async fn run() -> Result<(), mesh_sdk::ConnectError> {
/// let nats = mesh_sdk::connect_endpoint("nats://localhost:4222").await?;
/// let rabbitmq = mesh_sdk::connect_endpoint("amqp://guest:guest@localhost").await?;
/// # Ok(())
/// # }
/// ```
///
/// The connection needs no mesh file, and suits publish/subscribe and federation. A module that
/// handles durable events uses [`connect`] with its credential instead, or `mesh-service` with a URL.
///
/// # Errors
/// Returns a [`ConnectError`] if the endpoint is invalid, its transport is not compiled in, or the
/// connection fails.
#[cfg(any(feature = "nats", feature = "amqp"))]
pub async fn connect_endpoint(
    endpoint: impl Into<crate::CredentialProvider>,
) -> Result<Connection, ConnectError> {
    use mesh_core::credential::Protocol;

    let provider = endpoint.into();
    Ok(match provider.read()?.protocol {
        #[cfg(feature = "nats")]
        Protocol::Nats => mesh_transport_nats::connect(provider, Default::default()).await?,
        #[cfg(not(feature = "nats"))]
        Protocol::Nats => return Err(NATS_DISABLED),
        #[cfg(feature = "amqp")]
        Protocol::Amqp { .. } => mesh_transport_amqp::connect(provider, Default::default()).await?,
        #[cfg(not(feature = "amqp"))]
        Protocol::Amqp { .. } => return Err(AMQP_DISABLED),
    })
}

/// Like [`connect_endpoint`], but also opens the [deduplication store](connect#state-directory) if
/// the endpoint's principal is a module.
///
/// # Errors
/// Fails like [`connect`].
#[cfg(any(feature = "nats", feature = "amqp"))]
pub async fn connect_endpoint_with_store(
    endpoint: crate::Endpoint,
) -> Result<Connection, ConnectError> {
    // The order in which a cluster's members are listed must not select another store.
    let server = endpoint.servers.iter().min_by_key(ToString::to_string);
    let mesh = server.and_then(|server| server.mesh_id(&endpoint.protocol));
    with_store(connect_endpoint(endpoint).await?, mesh, Origin::Url).await
}

const NATS_DISABLED: ConnectError =
    ConnectError::FeatureDisabled { broker: "NATS", feature: "nats" };
const AMQP_DISABLED: ConnectError =
    ConnectError::FeatureDisabled { broker: "AMQP", feature: "amqp" };

/// Returns the error for a URL whose transport is not compiled in.
fn feature_disabled_error(url: &BrokerUrl) -> ConnectError {
    match url {
        BrokerUrl::Memory { .. } => {
            ConnectError::FeatureDisabled { broker: "mem:", feature: "memory" }
        }
        BrokerUrl::Nats { .. } => NATS_DISABLED,
        BrokerUrl::Amqps { .. } => AMQP_DISABLED,
        _ => TransportError::new(ErrorKind::Unsupported, Operation::Connect).into(),
    }
}

/// An environment variable that contradicts the credential.
struct EnvMismatch<'a> {
    variable: &'static str,
    env_value: OsString,
    credential_value: &'a str,
}

fn env_mismatches(
    principal: &Principal,
    read: impl Fn(&'static str) -> Option<OsString>,
) -> impl Iterator<Item = EnvMismatch<'_>> {
    let (node, module) = match principal {
        Principal::Module { node, module } => (Some(node), Some(module)),
        Principal::Host { node } | Principal::Builder { node } => (Some(node), None),
        _ => (None, None),
    };
    let node = node.map(NodeName::as_str);
    let module = module.map(ModuleName::as_str);
    [("MESH_NODE", node), ("MESH_MODULE", module)].into_iter().filter_map(
        move |(variable, credential_value)| {
            let credential_value = credential_value?;
            let env_value = read(variable)?;
            (env_value != credential_value).then_some(EnvMismatch {
                variable,
                env_value,
                credential_value,
            })
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_or_empty_variable_is_rejected() {
        assert_eq!(path_from_env(Some("mail.json".into())).unwrap(), Path::new("mail.json"));
        for unset in [None, Some(OsString::new())] {
            let error = path_from_env(unset).unwrap_err().to_string();
            assert!(error.starts_with("MESH_CREDENTIAL is not set"), "{error}");
        }
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn fifo_and_directory_are_rejected_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("mail.json");
        let status = std::process::Command::new("mkfifo").arg(&pipe).status().unwrap();
        assert!(status.success());
        let connect_error = async |path: &Path| {
            let path = path.to_owned();
            let runtime = tokio::runtime::Handle::current();
            let connecting = tokio::task::spawn_blocking(move || runtime.block_on(connect(path)));
            match tokio::time::timeout(std::time::Duration::from_secs(30), connecting).await {
                Ok(result) => result.unwrap().unwrap_err().to_string(),
                // Unwinding would hang, because the runtime waits for the blocked reader.
                Err(_) => std::process::abort(),
            }
        };
        for path in [&*pipe, dir.path()] {
            let error = connect_error(path).await;
            assert!(error.contains(path.to_str().unwrap()), "{error}");
            assert!(error.contains("cannot read the credential"), "{error}");
        }
    }

    #[test]
    fn disabled_adapter_error_names_feature() {
        for (url, expected) in [
            ("mem:shop", "mem: requires the `memory` feature of mesh-sdk"),
            ("nats://u:s3cr3t@h", "NATS requires the `nats` feature of mesh-sdk"),
            ("amqps://u:s3cr3t@h", "AMQP requires the `amqp` feature of mesh-sdk"),
        ] {
            let error = feature_disabled_error(&url.parse().unwrap()).to_string();
            assert_eq!(error, format!("connecting to {expected}"));
        }
    }

    #[test]
    fn only_mismatching_variables_are_reported() {
        let principal = mesh_testkit::fixtures::module("n1", "mail");
        let mismatches = |node: Option<&'static str>, module: Option<&'static str>| {
            let read = move |variable: &str| match variable {
                "MESH_NODE" => node.map(OsString::from),
                "MESH_MODULE" => module.map(OsString::from),
                _ => None,
            };
            let iter = env_mismatches(&principal, read);
            iter.map(|mismatch| format!("{} is {}", mismatch.variable, mismatch.credential_value))
                .collect::<Vec<_>>()
        };
        assert_eq!(mismatches(Some("n1"), Some("mail")), <[&str; 0]>::default());
        assert_eq!(mismatches(None, None), <[&str; 0]>::default());
        assert_eq!(mismatches(Some("n2"), None), ["MESH_NODE is n1"]);
        assert_eq!(mismatches(Some(""), Some("vault")), ["MESH_NODE is n1", "MESH_MODULE is mail"]);
    }
}
