//! A single connection attempt.
//!
//! An attempt first *reaches* a server: it connects and reads the `INFO`. It then starts TLS and logs
//! in. With several addresses, only the first step runs concurrently. An address that drops packets
//! therefore delays no other, and a login goes to one server at a time.

#[cfg(test)]
mod tests;

use std::error::Error;
use std::future::ready;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_nats::{
    Client, ConnectError, ConnectErrorKind, ConnectOptions, Event, ReconnectToServer, ServerAddr,
    ServerInfo,
};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_core::credential::{Host, Protocol, ServerAddress, ServerUrl};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::Inbox;
use mesh_transport_util::tls::{Tls, Trust, is_plain_text_answer, stream_error};
use mesh_transport_util::{Endpoint, connect_tcp};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::auth;
use crate::error::sanitize;
use crate::options::NatsOptions;
use crate::relay::filter::Filter;
use crate::relay::{Listener, Relay, Socket, read_line};
use crate::server_error::ServerError;
use crate::session::MIN_SUBSCRIPTION_CAPACITY;

/// The maximum number of cluster members that are remembered.
const MAX_MEMBERS: usize = 32;
/// The time in which one of several configured servers must be reached.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for an announced member. Behind a proxy, no announced address may ever answer, and each
/// failed attempt lasts this long.
const ANNOUNCED_TIMEOUT: Duration = Duration::from_secs(2);
/// How much earlier than the next one an address is tried, up to [`MAX_STAGGER`] in all.
const STAGGER: Duration = Duration::from_millis(250);
const MAX_STAGGER: Duration = Duration::from_secs(1);

const TLS_FIRST_HINT: &str = "if the server expects TLS first, set NATS_TLS_FIRST=true for a URL, \
    or `tls_first` for a gateway";

/// The members of the cluster, as most recently announced by a server.
#[derive(Debug, Clone, Default)]
pub(crate) struct Members(Arc<Mutex<Vec<ServerAddress>>>);

impl Members {
    /// Returns `endpoint` with the members appended to its servers, unless a credential lists them.
    pub(crate) fn add_to(&self, endpoint: &Endpoint) -> Endpoint {
        let mut extended = endpoint.clone();
        if endpoint.scoped && endpoint.servers.len() > 1 {
            return extended;
        }
        let members = self.0.lock();
        extended.servers.extend(members.iter().filter(|m| !endpoint.servers.contains(m)).cloned());
        extended
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    fn update(&self, info: &[u8]) {
        let Ok(info) = serde_json::from_slice::<ServerInfo>(info) else { return };
        let urls = info.connect_urls.iter().take(MAX_MEMBERS);
        let urls = urls.filter_map(|member| format!("nats://{member}").parse::<ServerUrl>().ok());
        let members: Vec<_> = urls.map(|url| (&url.server).into()).collect();
        if !members.is_empty() {
            *self.0.lock() = members;
        }
    }
}

/// The settings of a connection attempt.
pub(crate) struct Dialer<'a> {
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) options: &'a NatsOptions,
    pub(crate) members: &'a Members,
}

/// The account of a login. The server names it in the `INFO` that follows its first `PONG`.
pub(crate) type Account = Arc<OnceLock<String>>;

fn account_in(info: &[u8]) -> Option<String> {
    let info: serde_json::Value = serde_json::from_slice(info).ok()?;
    info["remote_account"].as_str().map(str::to_owned)
}

/// A server that has sent its `INFO`.
pub(crate) struct Reached {
    pub(crate) server: ServerAddress,
    link: Link,
    info: serde_json::Value,
    started: Instant,
}

enum Link {
    Plain(TcpStream),
    Secure(Box<dyn Socket>),
}

impl Dialer<'_> {
    /// Calls `open` for whichever of `servers` is reached first, until it succeeds. Earlier servers
    /// are preferred.
    ///
    /// Returns the first error that is not retryable, or else the last one of a configured server.
    pub(crate) async fn connect_any<T, F>(
        &self,
        mut servers: Vec<ServerAddress>,
        open: impl Fn(Reached) -> F + Send,
    ) -> Result<T, TransportError>
    where
        F: Future<Output = Result<T, TransportError>> + Send,
    {
        let is_cluster = servers.len() > 1;
        let reach = |(position, server): (u32, ServerAddress)| async move {
            if position > 0 {
                sleep((STAGGER * position).min(MAX_STAGGER)).await;
            }
            (self.reach(&server).await, server)
        };
        let mut attempts = FuturesUnordered::new();
        let mut reported: Option<TransportError> = None;
        loop {
            if attempts.is_empty() {
                attempts.extend((0..).zip(servers.clone()).map(reach));
            }
            let Some((reached, server)) = attempts.next().await else { break };
            servers.retain(|other| *other != server);
            let opened = match reached {
                Ok(reached) => {
                    // The others would close their connections while waiting for a login.
                    attempts.clear();
                    open(reached).await
                }
                Err(error) => Err(error),
            };
            let error = match opened {
                Ok(opened) => {
                    if is_cluster {
                        tracing::info!(%server, "connected to a member of the cluster");
                    }
                    return Ok(opened);
                }
                Err(error) => error.with_subject(self.endpoint.url(&server)),
            };
            tracing::debug!(%error, "cannot connect to a server");
            let is_announced = !self.endpoint.servers.contains(&server);
            reported = reported
                .filter(|it| !it.is_retryable() || is_announced && error.is_retryable())
                .or(Some(error));
        }
        Err(reported.unwrap_or_else(|| error(ErrorKind::Invalid, "the endpoint has no servers")))
    }

    /// Connects and reads the server's `INFO`.
    pub(crate) async fn reach(&self, server: &ServerAddress) -> Result<Reached, TransportError> {
        self.options.validate()?;
        if self.endpoint.protocol != Protocol::Nats {
            return Err(error(ErrorKind::Invalid, "expected a nats:// or tls:// URL"));
        }
        let configured = &self.endpoint.servers;
        let limit = match configured.len() {
            _ if !configured.contains(server) => ANNOUNCED_TIMEOUT,
            1 => Duration::MAX,
            _ => FAILOVER_TIMEOUT,
        };
        let limit = limit.min(self.options.connect_timeout);
        let started = Instant::now();
        let mut hint = "it is unreachable";
        let reaching = async {
            let mut socket = connect_tcp(server).await?;
            if let Some(tls) = self.endpoint.tls.as_ref().filter(|tls| tls.handshake_first) {
                let mut socket = tls.handshake(self.certificate_name(server), socket).await?;
                let info = read_info(&mut socket).await?;
                return Ok((Link::Secure(Box::new(socket)), info));
            }
            // Such a server sends nothing, and closes the connection after its own timeout.
            hint = TLS_FIRST_HINT;
            match read_info(&mut socket).await {
                Err(cause) if cause.kind() == ErrorKind::Disconnected => {
                    let detail = format!("the connection ended without a greeting; {hint}");
                    Err(cause.with_detail(detail))
                }
                info => Ok((Link::Plain(socket), info?)),
            }
        };
        let (link, info) = timeout(limit, reaching).await.unwrap_or_else(|_| {
            let detail = format!("no response from the server in {limit:?}; {hint}");
            Err(error(ErrorKind::TimedOut, detail))
        })?;
        Ok(Reached { server: server.clone(), link, info, started })
    }

    /// Logs in. The returned client never reconnects: its subscriptions end with the connection.
    ///
    /// With TLS, the login is sent only after the server has been verified. `on_event` must not
    /// block, because async-nats drops events when its channel is full.
    pub(crate) async fn dial(
        &self,
        reached: Reached,
        on_event: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<(Client, Account), TransportError> {
        let Self { endpoint, options, .. } = *self;
        let client_options = auth::client_options(&endpoint.auth)?
            .custom_inbox_prefix(format!("{}.ack", Inbox::for_principal(&endpoint.principal)))
            .ignore_discovered_servers()
            // The timeout below expires first.
            .connection_timeout(options.connect_timeout * 2)
            .client_capacity(options.client_capacity.get())
            .subscription_capacity(
                options.subscription_capacity.get().max(MIN_SUBSCRIPTION_CAPACITY),
            )
            .event_callback(move |event| {
                on_event(event);
                ready(())
            });
        let limit = options.connect_timeout;
        let deadline = reached.started + limit;
        let mut hint = "";
        let connecting = async {
            let (socket, info) = self.secure(reached).await?;
            hint =
                "; the handshake succeeded, so the server may be busy authenticating other clients";
            self.log_in(socket, info, client_options).await
        };
        timeout_at(deadline, connecting).await.unwrap_or_else(|_| {
            let detail = format!("no response from the server in {limit:?}{hint}");
            Err(error(ErrorKind::TimedOut, detail))
        })
    }

    /// Starts TLS if the endpoint requires it. Also returns the JSON of the server's `INFO`.
    pub(crate) async fn secure(
        &self,
        Reached { server, link, mut info, .. }: Reached,
    ) -> Result<(Box<dyn Socket>, serde_json::Value), TransportError> {
        let socket = match link {
            Link::Plain(socket) => socket,
            Link::Secure(socket) => return Ok((socket, info)),
        };
        let required = info["tls_required"] == true;
        let available = info["tls_available"] == true;
        let tls = match &self.endpoint.tls {
            Some(tls) if required || available => tls,
            Some(_) => {
                let detail = "the server has no TLS; the credentials were not sent";
                return Err(error(ErrorKind::Denied, detail));
            }
            // Upgrading would let an impostor turn TLS off again at the next reconnect.
            None if required => {
                return Err(error(ErrorKind::Invalid, "the server requires TLS; use a tls:// URL"));
            }
            None => return Ok((Box::new(socket), info)),
        };
        // This `INFO` is not authenticated, so it must not direct the client to other servers.
        info["connect_urls"] = serde_json::json!([]);
        match tls.handshake(self.certificate_name(&server), socket).await {
            // The only line that a server sends between its `INFO` and the handshake is this error.
            Err(cause) if is_plain_text_answer(&cause) => {
                let detail = "the server ended the connection before the TLS handshake, as it \
                    does once `max_connections` is reached";
                Err(error(ErrorKind::Broker, detail).with_retryable(true))
            }
            socket => Ok((Box::new(socket?), info)),
        }
    }

    /// Returns the name for which the certificate of `server` must be valid. Clusters usually
    /// announce their members by IP address, but have certificates only for names.
    fn certificate_name<'a>(&'a self, server: &'a ServerAddress) -> &'a Host {
        let servers = &self.endpoint.servers;
        let is_announced_ip = server.host.address().is_some() && !servers.contains(server);
        &servers.first().filter(|_| is_announced_ip).unwrap_or(server).host
    }

    /// Starts the relay and connects a client through it.
    async fn log_in(
        &self,
        socket: Box<dyn Socket>,
        mut info: serde_json::Value,
        options: ConnectOptions,
    ) -> Result<(Client, Account), TransportError> {
        if info["headers"] != true {
            let detail =
                "the server does not support headers; nats-server 2.2 or newer is required";
            return Err(error(ErrorKind::Unsupported, detail));
        }
        let is_pinned = matches!(self.endpoint.tls, Some(Tls { trust: Trust::Pinned(_), .. }));
        if is_pinned && info["auth_required"] != true {
            tracing::warn!(server = %self.endpoint, "the server does not require authentication");
        }
        // Leaving a silent server early helps only if there is another.
        let divisor = if info["cluster"].is_string() { 4 } else { 1 };
        let options = options
            .ping_interval((self.options.ping_interval / divisor).max(Duration::from_millis(1)));
        // The relay terminates TLS.
        info["tls_required"] = false.into();
        let info = info.to_string();
        let members = self.members.clone();
        members.update(info.as_bytes());

        let loopback_error = |cause: io::Error| {
            let detail = format!("cannot connect the client through a loopback socket: {cause}");
            error(ErrorKind::Disconnected, detail).with_source(cause)
        };
        let listener = Listener::bind().await.map_err(loopback_error)?;
        let url = format!("nats://{}", listener.address().map_err(loopback_error)?);
        let options = options.name(format!("{}{}", self.endpoint.principal, listener.secret));
        let (on_error, mut read_error) = oneshot::channel();
        let account = Account::default();
        let announced = Arc::clone(&account);
        let relay = Relay {
            filter: Filter::new(move |info: &[u8]| {
                members.update(info);
                if let Some(name) = account_in(info) {
                    announced.get_or_init(|| name);
                }
            }),
            write_timeout: self.options.ping_interval * 3,
            on_error,
        };
        let relaying = async {
            let accepted = listener.accept(format!("INFO {info}\r\n").as_bytes()).await;
            let (client, login) = accepted.map_err(loopback_error)?;
            tokio::spawn(relay.run(socket, client, login));
            Ok(())
        };
        let connecting = async { connect_once(options, &url).await.map_err(|e| classify(&e)) };
        match tokio::try_join!(relaying, connecting) {
            Ok(((), client)) => Ok((client, account)),
            // The client sees only the end of its loopback connection.
            Err(error) if error.kind() == ErrorKind::Disconnected => {
                Err(read_error.try_recv().map_or(error, stream_error))
            }
            Err(error) => Err(error),
        }
    }
}

async fn read_info(socket: &mut impl Socket) -> Result<serde_json::Value, TransportError> {
    let line = read_line(socket).await.map_err(stream_error)?;
    let info = line.strip_prefix("INFO ").and_then(|json| serde_json::from_str(json).ok());
    info.filter(serde_json::Value::is_object).ok_or_else(|| {
        let detail =
            format!("expected the INFO of a NATS server, found `{}`", sanitize(line.trim()));
        error(ErrorKind::Broker, detail)
    })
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
    let server = parse(server)?;
    let unreachable = parse("nats://127.0.0.1:0")?;
    let pool = [server.clone(), unreachable.clone()];
    let dialled = AtomicBool::new(false);
    let options = options.max_reconnects(1).reconnect_to_server_callback(move |_, _| {
        let addr = if dialled.swap(true, Ordering::Relaxed) { &unreachable } else { &server };
        ready(Some(ReconnectToServer { addr: addr.clone(), delay: Some(Duration::ZERO) }))
    });
    options.connect(pool.as_slice()).await
}

fn error(kind: ErrorKind, detail: impl Into<String>) -> TransportError {
    TransportError::new(kind, Operation::Connect).with_detail(detail.into())
}

fn classify(cause: &ConnectError) -> TransportError {
    if let Some(async_nats::ServerError::Other(text)) = find_cause(cause) {
        let (kind, retryable) = match ServerError::parse(text) {
            ServerError::AuthenticationRevoked => (ErrorKind::Denied, false),
            ServerError::AuthenticationTimeout => (ErrorKind::TimedOut, true),
            ServerError::MaxConnections => (ErrorKind::Broker, true),
            _ => (ErrorKind::Broker, false),
        };
        return error(kind, format!("server error: {}", sanitize(text))).with_retryable(retryable);
    }
    match cause.kind() {
        ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => {
            error(ErrorKind::Denied, "the server rejected the login")
        }
        _ => error(ErrorKind::Disconnected, sanitize(&cause.to_string())),
    }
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
