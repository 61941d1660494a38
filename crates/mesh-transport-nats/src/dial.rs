//! A single connection attempt: TLS, authentication and the server version check.

#[cfg(test)]
mod tests;

use std::error::Error;
use std::future::ready;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::{
    Client, ConnectError, ConnectErrorKind, ConnectOptions, Event, ReconnectToServer, ServerAddr,
};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::Inbox;
use mesh_transport_util::tls::{self, LastHandshake};
use tokio::time::timeout;

use crate::endpoint::{Auth, Endpoint};
use crate::error::sanitize;
use crate::options::NatsOptions;
use crate::server_error::ServerError;

/// Older servers can lose unacknowledged events (decision 13).
const MIN_VERSION: (u64, u64, u64) = (2, 15, 0);

/// Connects once. The returned client never reconnects: its subscriptions end with the connection.
///
/// The login is sent only after the server has proved that it holds the key of a pinned certificate.
/// `on_event` must not block, because async-nats drops events when its channel is full.
pub(crate) async fn dial(
    endpoint: &Endpoint,
    options: &NatsOptions,
    on_event: impl Fn(Event) + Send + Sync + 'static,
) -> Result<Client, TransportError> {
    options.validate()?;
    let mut attempt = Attempt { endpoint, options, handshake: LastHandshake::default() };
    let (user, secret) = (endpoint.login.user(), endpoint.login.password().expose());
    let mut client_options = match endpoint.auth {
        Auth::Password => ConnectOptions::with_user_and_password(user.into(), secret.into()),
        Auth::NKey => ConnectOptions::with_nkey(secret.into()),
    }
    .name(endpoint.principal())
    .custom_inbox_prefix(format!("{}.ack", Inbox::for_principal(endpoint.principal())))
    .ignore_discovered_servers()
    .ping_interval(options.ping_interval)
    .client_capacity(options.client_capacity.get())
    .subscription_capacity(options.subscription_capacity.get())
    .event_callback(move |event| {
        on_event(event);
        ready(())
    });
    if let Some(pinned) = &endpoint.pinned {
        let tls =
            tls::client_config(pinned).map_err(|e| attempt.wrap(ErrorKind::Unsupported, e))?;
        attempt.handshake = tls.handshake;
        client_options = client_options.require_tls(true).tls_client_config(tls.config);
        if options.tls_first {
            client_options = client_options.tls_first();
        }
    }

    let connected = timeout(options.connect_timeout, attempt.connect(client_options)).await;
    let client = connected.unwrap_or_else(|_| Err(attempt.timed_out())).map_err(|error| {
        // async-nats reports a rejected certificate as a plain I/O error.
        attempt.handshake.error().map_or(error, |cause| attempt.wrap(ErrorKind::Denied, cause))
    })?;
    let info = client.server_info();
    if endpoint.pinned.is_some() && !info.auth_required {
        tracing::warn!(server = %endpoint, "the server does not require authentication");
    }
    check_version(&info.version).map_err(|detail| attempt.error(ErrorKind::Unsupported, detail))?;
    Ok(client)
}

/// Connects to `server` with automatic reconnection disabled.
///
/// async-nats would reconnect with the old credential and send commands whose calls have already
/// failed. Version 0.53 has no option to prevent that: `max_reconnects(0)` means unlimited, and the
/// server pool cannot be empty. So the one permitted reconnect attempt is directed to port 0, where
/// it fails locally, and the client's task exits.
async fn connect_once(options: ConnectOptions, server: &str) -> Result<Client, ConnectError> {
    let parse = |url: &str| {
        let address = url.parse::<ServerAddr>();
        address.map_err(|error| ConnectError::with_source(ConnectErrorKind::ServerParse, error))
    };
    let (server, unreachable) = (parse(server)?, parse("nats://127.0.0.1:0")?);
    let pool = [server.clone(), unreachable.clone()];
    let dialled = AtomicBool::new(false);
    let options = options.max_reconnects(1).reconnect_to_server_callback(move |_, _| {
        let addr = if dialled.swap(true, Ordering::Relaxed) { &unreachable } else { &server };
        ready(Some(ReconnectToServer { addr: addr.clone(), delay: Some(Duration::ZERO) }))
    });
    options.connect(pool.as_slice()).await
}

fn check_version(text: &str) -> Result<(), String> {
    let release = text.strip_prefix('v').unwrap_or(text).split('+').next().unwrap_or_default();
    let (numbers, prerelease) =
        release.split_once('-').map_or((release, false), |(n, _)| (n, true));
    let numbers: Vec<_> = numbers.split('.').map(|number| number.parse::<u64>().ok()).collect();
    let text = sanitize(text);
    let [Some(major), Some(minor), Some(patch)] = numbers[..] else {
        return Err(format!("cannot parse server version {text:?}"));
    };
    let version = (major, minor, patch);
    if version < MIN_VERSION || version == MIN_VERSION && prerelease {
        return Err(format!("the server is nats-server {text}; 2.15.0 or newer is required"));
    }
    Ok(())
}

/// The context needed to explain a failed connection attempt.
struct Attempt<'a> {
    endpoint: &'a Endpoint,
    options: &'a NatsOptions,
    handshake: LastHandshake,
}

impl Attempt<'_> {
    async fn connect(&self, options: ConnectOptions) -> Result<Client, TransportError> {
        // async-nats applies its timeout to each address of the host.
        let addresses = self.count_addresses().await.map_err(|error| {
            self.error(ErrorKind::Disconnected, format!("DNS lookup failed: {error}"))
                .with_source(error)
        })?;
        let options = options.connection_timeout(self.options.connect_timeout / addresses.max(1));
        let connected = connect_once(options, &self.endpoint.to_string()).await;
        connected.map_err(|error| self.classify(&error).with_source(error))
    }

    async fn count_addresses(&self) -> io::Result<u32> {
        if self.endpoint.host.address().is_some() {
            return Ok(1);
        }
        let found =
            tokio::net::lookup_host((self.endpoint.host.to_string(), self.endpoint.port)).await?;
        Ok(u32::try_from(found.count()).unwrap_or(u32::MAX))
    }

    fn error(&self, kind: ErrorKind, detail: String) -> TransportError {
        TransportError::new(kind, Operation::Connect)
            .with_subject(self.endpoint.to_string())
            .with_detail(detail)
    }

    fn wrap(&self, kind: ErrorKind, cause: impl Error + Send + Sync + 'static) -> TransportError {
        self.error(kind, cause.to_string()).with_source(cause)
    }

    fn timed_out(&self) -> TransportError {
        let hint = if self.handshake.presented().is_some() {
            "; the TLS handshake succeeded, so the server may be busy authenticating other clients"
        } else if self.endpoint.pinned.is_some() && !self.options.tls_first {
            "; it is unreachable, or it expects TLS first and the option tls_first is not set"
        } else {
            ""
        };
        let timeout = self.options.connect_timeout;
        self.error(ErrorKind::TimedOut, format!("no response from the server in {timeout:?}{hint}"))
    }

    fn classify(&self, error: &ConnectError) -> TransportError {
        match error.kind() {
            ConnectErrorKind::TimedOut => self.timed_out(),
            ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => {
                let user = self.endpoint.principal();
                self.error(ErrorKind::Denied, format!("the server rejected the login of {user}"))
            }
            ConnectErrorKind::ServerParse | ConnectErrorKind::Configuration => {
                self.error(ErrorKind::Invalid, error.to_string())
            }
            // async-nats has no separate error kind for a server that does not offer TLS.
            ConnectErrorKind::Tls if error.to_string().contains("does not offer") => {
                let detail = "the server has no TLS; the credentials were not sent";
                self.error(ErrorKind::Denied, detail.to_owned())
            }
            ConnectErrorKind::Tls => self.error(ErrorKind::Invalid, describe_tls_setup(error)),
            ConnectErrorKind::Dns | ConnectErrorKind::Io | ConnectErrorKind::MaxReconnects => {
                self.classify_io(error)
            }
        }
    }

    fn classify_io(&self, error: &ConnectError) -> TransportError {
        if let Some(async_nats::ServerError::Other(text)) = find_cause(error) {
            let (kind, retryable) = match ServerError::parse(text) {
                ServerError::AuthenticationRevoked => (ErrorKind::Denied, false),
                ServerError::AuthenticationTimeout => (ErrorKind::TimedOut, true),
                ServerError::MaxConnections => (ErrorKind::Broker, true),
                _ => (ErrorKind::Broker, false),
            };
            return self
                .error(kind, format!("server error: {}", sanitize(text)))
                .with_retryable(retryable);
        }
        let reason = match find_cause::<rustls::Error>(error) {
            None => return self.error(ErrorKind::Disconnected, sanitize(&error.to_string())),
            Some(rustls::Error::InvalidMessage(_)) if self.options.tls_first => {
                "the server does not start with TLS, and the option tls_first is set".to_owned()
            }
            Some(other) => format!("TLS handshake failed: {}", sanitize(&other.to_string())),
        };
        self.error(ErrorKind::Denied, format!("{reason}; the credentials were not sent"))
    }
}

/// Describes a failure to set up TLS. The usual cause is an unreadable system CA bundle.
fn describe_tls_setup(error: &ConnectError) -> String {
    let Some(cause) = find_cause::<io::Error>(error) else { return sanitize(&error.to_string()) };
    let mut detail = format!(
        "async-nats loads the system CA bundle even for a pinned certificate: {}",
        sanitize(&cause.to_string())
    );
    for name in ["SSL_CERT_FILE", "SSL_CERT_DIR"] {
        if let Some(value) = std::env::var_os(name) {
            detail += &format!("; {name} is {value:?}: unset it or point it to an existing path");
        }
    }
    detail
}

/// Returns the first error of type `T` in the source chain, including those wrapped in `io::Error`.
fn find_cause<'a, T: Error + 'static>(mut error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    loop {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        error = match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(inner) => inner,
            None => error.source()?,
        };
    }
}
