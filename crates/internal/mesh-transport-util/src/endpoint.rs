//! The servers, TLS settings and authentication of a connection.

mod settings;
#[cfg(test)]
mod tests;

use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use mesh_core::credential::{
    BrokerUrl, Credential, EnrolmentToken, LegacyModules, Login, Protocol, Secret, ServerAddress,
    ServerTrust, ServerUrl,
};
use mesh_core::identity::Principal;
use mesh_core::name::{ConsumerName, InstanceName};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use tokio::net::TcpStream;

use crate::tls::{Tls, Trust};

/// The servers, TLS settings and authentication of a connection to NATS or RabbitMQ.
///
/// Parse a [URL](ServerUrl) or a comma-separated list of URLs to reach any broker. The endpoint of a
/// module's [credential](Self::from_credential) always uses TLS.
///
/// ```
/// use mesh_transport_util::tls::{Tls, Trust};
/// use mesh_transport_util::{Auth, Endpoint};
///
/// let endpoint = "tls://a.example,tls://b.example"
///     .parse::<Endpoint>()?
///     .with_tls(Tls::new(Trust::Roots("ca.pem".into())))
///     .with_auth(Auth::CredsFile("shop.creds".into()));
/// assert_eq!(endpoint.to_string(), "tls://a.example:4222,tls://b.example:4222");
/// # Ok::<(), mesh_core::port::TransportError>(())
/// ```
///
/// Files are read for each connection attempt. `Display` and `Debug` print no secrets.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Endpoint {
    /// The kind of broker.
    pub protocol: Protocol,
    /// The members of one cluster. A connection uses the first that accepts it.
    pub servers: Vec<ServerAddress>,
    /// The TLS settings, or `None` for plain text. A connection never falls back to plain text.
    /// Default: the system's root certificates for `tls://` and `amqps://`, and otherwise `None`.
    pub tls: Option<Tls>,
    /// The authentication method. Default: the login or token in the URL.
    pub auth: Auth,
    /// The identity of the connection. On NATS, it selects the prefix of reply subjects, such as
    /// `_INBOX.gateway.<name>`. Default for a URL: a gateway with a random name.
    pub principal: Principal,
    /// The AMQP clients that need not identify themselves. Default for a URL: all.
    pub legacy: LegacyModules,
    /// A module's event consumer on NATS. Default: `None`, for `<node>_<module>`.
    pub consumer: Option<ConsumerName>,
    /// Whether the endpoint comes from a credential or an enrolment token. Its broker then has a
    /// controller, so the connection never declares an AMQP exchange (protocol §7).
    pub scoped: bool,
    /// Whether the broker is a standalone bus, whose services create their own consumers
    /// (protocol §2). Default: `false`.
    pub standalone: bool,
    /// The AMQP heartbeat in seconds, which overrides that of the connection's options. Default:
    /// the `heartbeat` in the URL.
    pub heartbeat: Option<NonZeroU16>,
}

/// An authentication method.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Auth {
    /// No secret. The broker identifies the client by its certificate if there is one. Otherwise
    /// NATS gets no login, and RabbitMQ gets `guest`.
    None,
    /// A user and a password.
    ///
    /// On NATS, if the user is a public nkey (`U…`), the password must be its seed (`SU…`), and the
    /// server receives only a signature.
    Password(Login),
    /// A NATS authentication token.
    Token(Secret),
    /// The seed of a NATS user's nkey (`SU…`).
    NKey(Secret),
    /// The path of a NATS `.creds` file, which contains a user JWT and its seed.
    CredsFile(PathBuf),
}

impl Endpoint {
    /// Returns the endpoint of a credential (protocol §5).
    ///
    /// # Errors
    /// `Invalid` if the credential is for an in-process broker.
    pub fn from_credential(credential: &Credential) -> Result<Self, TransportError> {
        let principal = credential.principal().clone();
        let mut endpoint =
            Self::scoped(credential.url(), credential.servers(), credential.trust(), principal)?;
        endpoint.consumer = credential.consumer().cloned();
        endpoint.legacy = credential.legacy().clone();
        if let Some(path) = credential.creds_file() {
            endpoint.auth = Auth::CredsFile(path.into());
        }
        Ok(endpoint)
    }

    /// Like [`from_credential`](Self::from_credential), for a credential that was read from `path`.
    ///
    /// A relative path of a `.creds` file starts in the credential's directory. If that file does
    /// not exist, one of the same name beside the credential is used, so that both can be mounted
    /// together anywhere.
    ///
    /// # Errors
    /// The errors of [`from_credential`](Self::from_credential).
    pub fn from_credential_at(
        credential: &Credential,
        path: &Path,
    ) -> Result<Self, TransportError> {
        let mut endpoint = Self::from_credential(credential)?;
        if let Auth::CredsFile(creds) = &mut endpoint.auth {
            let named = path.with_file_name("").join(&creds);
            let beside = path.with_file_name(creds.file_name().unwrap_or_default());
            *creds = if !named.exists() && beside.exists() { beside } else { named };
        }
        Ok(endpoint)
    }

    /// Returns the endpoint of an enrolment token. Its user may only publish the enrolment request
    /// and receive the reply (protocol §5, §6).
    ///
    /// # Errors
    /// `Invalid` if the token is for an in-process broker.
    pub fn from_enrolment_token(token: &EnrolmentToken) -> Result<Self, TransportError> {
        let endpoint = Self::scoped(token.url(), token.servers(), token.trust(), token.into())?;
        Ok(endpoint.with_auth(Auth::Password(token.login().clone())))
    }

    fn scoped(
        url: &BrokerUrl,
        members: &[ServerAddress],
        trust: &ServerTrust,
        principal: Principal,
    ) -> Result<Self, TransportError> {
        let (protocol, server) = match url {
            BrokerUrl::Nats { server } => (Protocol::Nats, server),
            BrokerUrl::Amqps { server, vhost } => (Protocol::Amqp { vhost: vhost.clone() }, server),
            _ => return Err(invalid("the credential is for an in-process broker")),
        };
        let first = ServerAddress::from(server);
        let mut servers = vec![first.clone()];
        servers.extend(members.iter().filter(|member| **member != first).cloned());
        // Principals start at different members. The order stays the same for each reconnect.
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(principal.to_string());
        let start = usize::try_from(hash % servers.len() as u64).unwrap_or(0);
        servers.rotate_left(start);
        Ok(Self {
            protocol,
            servers,
            tls: Some(Tls::new(trust.into())),
            auth: server.login().cloned().map_or(Auth::None, Auth::Password),
            principal,
            legacy: LegacyModules::default(),
            consumer: None,
            scoped: true,
            standalone: false,
            heartbeat: None,
        })
    }

    /// Requires TLS with these settings, whatever the scheme of the URL.
    #[must_use]
    pub fn with_tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Sets the authentication method.
    #[must_use]
    pub fn with_auth(self, auth: Auth) -> Self {
        Self { auth, ..self }
    }

    /// Sets the identity of the connection.
    #[must_use]
    pub fn with_principal(self, principal: Principal) -> Self {
        Self { principal, ..self }
    }

    /// Sets the identity of a connection to a [standalone](Self::standalone) bus.
    #[must_use]
    pub fn into_standalone(self, principal: Principal) -> Self {
        Self { principal, standalone: true, ..self }
    }

    /// Sets the AMQP clients that need not identify themselves.
    #[must_use]
    pub fn with_legacy(self, legacy: LegacyModules) -> Self {
        Self { legacy, ..self }
    }

    /// Returns the URL of `server`, without the login.
    #[must_use]
    pub fn url(&self, server: &ServerAddress) -> String {
        match (&self.protocol, self.tls.is_some()) {
            (Protocol::Nats, false) => format!("nats://{server}"),
            (Protocol::Nats, true) => format!("tls://{server}"),
            (Protocol::Amqp { vhost }, tls) => {
                let scheme = if tls { "amqps" } else { "amqp" };
                format!("{scheme}://{server}/{}", vhost.as_str().replace('/', "%2F"))
            }
        }
    }

    /// Calls `connect` for each server until it succeeds. Intended for adapters.
    ///
    /// Session 1 starts with the first server, and each later session with the next, so that an
    /// unresponsive server does not delay every reconnect.
    ///
    /// # Errors
    /// The first error that is not retryable, or else the last error. Its subject is the server's URL.
    pub async fn connect_any<T, F>(
        &self,
        session_id: u64,
        connect: impl Fn(ServerAddress) -> F + Send,
    ) -> Result<T, TransportError>
    where
        F: Future<Output = Result<T, TransportError>> + Send,
    {
        let count = self.servers.len();
        let first = usize::try_from(session_id.saturating_sub(1)).unwrap_or(0) % count.max(1);
        let mut reported: Option<TransportError> = None;
        for index in (first..count).chain(0..first) {
            let server = &self.servers[index];
            let error = match connect(server.clone()).await {
                Ok(connected) => {
                    if count > 1 {
                        tracing::info!(%server, "connected to a member of the cluster");
                    }
                    return Ok(connected);
                }
                Err(error) => error.with_subject(self.url(server)),
            };
            tracing::debug!(%error, "cannot connect to a server");
            reported = reported.filter(|earlier| !earlier.is_retryable()).or(Some(error));
        }
        Err(reported.unwrap_or_else(|| invalid("the endpoint has no servers")))
    }
}

/// Parses a URL or a comma-separated list of URLs. The URLs must have the same scheme and virtual
/// host. A login in any of them applies to all. Write a comma in a password as `%2C`.
///
/// An AMQP URL can end in RabbitMQ's query parameters `heartbeat`, `cacertfile`, `certfile` and
/// `keyfile`. Those that only tune a client, such as `connection_timeout`, are ignored. Any other
/// is an error, because it might be meant to secure the connection.
impl FromStr for Endpoint {
    type Err = TransportError;

    fn from_str(text: &str) -> Result<Self, TransportError> {
        let mut urls = Vec::new();
        let mut queries = Vec::new();
        for url in text.split(',').map(str::trim) {
            // A `?` before an `@` is a part of the password, which the parser reports.
            let parts = url.split_once('?').filter(|(_, query)| !query.contains('@'));
            let (url, query) = parts.unwrap_or((url, ""));
            urls.push(url.parse::<ServerUrl>().map_err(|error| {
                let is_ambiguous = text.split(',').skip(1).any(|next| !next.contains("://"));
                let hint = if is_ambiguous { COMMA_HINT } else { "" };
                invalid(format!("{error}{hint}")).with_source(error)
            })?);
            queries.push(query);
        }
        let Some(first) = urls.first() else { return Err(invalid("expected a broker URL")) };
        if urls.iter().any(|url| (&url.protocol, url.tls) != (&first.protocol, first.tls)) {
            return Err(invalid("all URLs must have the same scheme and virtual host"));
        }
        let mut logins = urls.iter().filter_map(|url| {
            let password = url.server.login().cloned().map(Auth::Password);
            password.or_else(|| url.token.clone().map(Auth::Token))
        });
        let auth = logins.next().unwrap_or(Auth::None);
        if logins.any(|other| other != auth) {
            return Err(invalid("all URLs must have the same login"));
        }
        // Connections that share a name would receive each other's replies.
        let name = InstanceName::new(format!("client-{:016x}", rand::random::<u64>()));
        let endpoint = Self {
            consumer: None,
            protocol: first.protocol.clone(),
            servers: urls.iter().map(|url| (&url.server).into()).collect(),
            tls: first.tls.then(|| Tls::new(Trust::SystemRoots)),
            auth,
            principal: Principal::Gateway { name: name.map_err(|e| invalid(e.to_string()))? },
            legacy: LegacyModules::All,
            scoped: false,
            standalone: false,
            heartbeat: None,
        };
        endpoint.with_query(&queries.join("&"))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let urls: Vec<_> = self.servers.iter().map(|server| self.url(server)).collect();
        f.write_str(&urls.join(","))
    }
}

/// Opens a TCP connection with `TCP_NODELAY`. Intended for adapters, which must add a timeout.
///
/// # Errors
/// `Disconnected` if the host name cannot be resolved or no address accepts the connection.
pub async fn connect_tcp(server: &ServerAddress) -> Result<TcpStream, TransportError> {
    let failed = |step: &str, error: std::io::Error| {
        TransportError::new(ErrorKind::Disconnected, Operation::Connect)
            .with_detail(format!("{step}: {error}"))
            .with_source(error)
    };
    let addresses = tokio::net::lookup_host(server.to_string()).await;
    let addresses = addresses.map_err(|error| failed("cannot resolve the host name", error))?;
    // Staggered attempts keep an unresponsive address from using the whole timeout (RFC 8305).
    let attempts: Vec<_> = (0..)
        .zip(addresses)
        .map(|(index, address)| {
            Box::pin(async move {
                if index > 0 {
                    tokio::time::sleep(ATTEMPT_DELAY * index).await;
                }
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true).map(|()| stream)
            })
        })
        .collect();
    if attempts.is_empty() {
        return Err(failed("cannot resolve the host name", std::io::ErrorKind::NotFound.into()));
    }
    let connected = futures_util::future::select_ok(attempts).await;
    connected.map(|(stream, _)| stream).map_err(|error| failed("cannot open a socket", error))
}

const COMMA_HINT: &str = "; a comma starts another URL, so write one in a password as %2C";

/// The delay between attempts to reach the addresses of one host.
const ATTEMPT_DELAY: std::time::Duration = std::time::Duration::from_millis(250);

fn invalid(detail: impl Into<String>) -> TransportError {
    TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail.into())
}
