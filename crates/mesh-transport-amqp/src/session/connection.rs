//! A single AMQP connection in plain text or over TLS. lapin's own recovery is not used.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_rs::traits::{Executor, Reactor};
use async_rs::util::{DummyIO, RuntimeParts, Task};
use async_rs::{Runtime, Tokio};
use futures_util::{AsyncRead, AsyncWrite, Stream, StreamExt as _};
use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};
use lapin::types::ShortString;
use lapin::uri::{AMQPQueryString, AMQPUri, AMQPUserInfo, SASLMechanism};
use lapin::{AsyncTcpStream, Channel, ConnectionProperties, Event};
use mesh_core::credential::{Protocol, ServerAddress, VirtualHost};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_transport_util::tls::{Trust, stream_error};
use mesh_transport_util::{Auth, Endpoint, connect_tcp};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::instrument::WithSubscriber as _;

use super::frame::{CloseReason, FrameFilter, Returns};
use super::status::Status;
use crate::error::{disconnected, from_lapin, sanitize};
use crate::options::AmqpOptions;

/// How long to wait for lapin's last error event after its I/O thread has exited.
const ERROR_GRACE: Duration = Duration::from_millis(200);

/// The time that one of several servers has to accept a TCP connection.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(4);

type FilteredStream = FrameFilter<Box<dyn ByteStream>>;

/// A TCP or TLS stream.
trait ByteStream: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin {}

impl<S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin> ByteStream for S {}

/// One server of an endpoint that is valid for AMQP.
pub(crate) struct Target<'a> {
    endpoint: &'a Endpoint,
    server: &'a ServerAddress,
    options: &'a AmqpOptions,
    vhost: &'a VirtualHost,
    /// The user and password, or `None` if the client certificate identifies the user.
    login: Option<(&'a str, &'a str)>,
}

impl<'a> Target<'a> {
    pub(crate) fn new(
        endpoint: &'a Endpoint,
        server: &'a ServerAddress,
        options: &'a AmqpOptions,
    ) -> Result<Self, TransportError> {
        let Protocol::Amqp { vhost } = &endpoint.protocol else {
            return Err(invalid("expected an amqp:// or amqps:// URL; use the NATS adapter"));
        };
        let has_certificate = endpoint.tls.as_ref().is_some_and(|tls| match &tls.trust {
            Trust::Custom(config) => config.client_auth_cert_resolver.has_certs(),
            _ => tls.client_certificate.is_some(),
        });
        let login = match &endpoint.auth {
            Auth::Password(login) => Some((login.user(), login.password().expose())),
            Auth::None if has_certificate => None,
            Auth::None => Some(("guest", "guest")),
            Auth::Token(_) | Auth::NKey(_) | Auth::CredsFile(_) => {
                return Err(invalid(
                    "tokens, nkeys and .creds files are for NATS; use a password or a client \
                     certificate",
                ));
            }
        };
        Ok(Self { endpoint, server, options, vhost, login })
    }

    /// Returns the value of the `user_id` property.
    pub(super) fn user_id(&self) -> Result<Option<ShortString>, TransportError> {
        let Some((user, _)) = self.login else { return Ok(None) };
        ShortString::try_new(user).map(Some).map_err(|_| {
            invalid(format!("the user name is {} bytes; the maximum is 255", user.len()))
        })
    }
}

/// An open connection. Dropping it shuts the socket down.
#[derive(Debug)]
pub(crate) struct Connection {
    inner: lapin::Connection,
    /// The broker's product name and version.
    pub(crate) broker: Option<String>,
    socket: Socket,
    pub(super) status: Arc<Status>,
}

/// A second handle to the TCP socket. Shutting it down stops lapin's I/O thread, which would
/// otherwise wait for the broker.
#[derive(Debug)]
struct Socket(std::net::TcpStream);

impl Socket {
    fn duplicate(stream: TcpStream) -> io::Result<(TcpStream, Self)> {
        let stream = stream.into_std()?;
        let socket = Self(stream.try_clone()?);
        Ok((TcpStream::from_std(stream)?, socket))
    }

    fn shutdown(&self) {
        // Fails only if the socket is closed already.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl Connection {
    /// Connects once, and reports the later loss of the connection to `status`.
    ///
    /// With TLS, the password is sent only after the broker's certificate has been verified.
    pub(crate) async fn open(
        target: &Target<'_>,
        role: &str,
        status: &Arc<Status>,
        returns: Option<Arc<Returns>>,
    ) -> Result<Self, TransportError> {
        let mut stage = "TCP handshake";
        let opening = async {
            let has_alternatives = target.endpoint.servers.len() > 1;
            let limit = if has_alternatives { FAILOVER_TIMEOUT } else { Duration::MAX };
            let stream = timeout(limit, connect_tcp(target.server)).await;
            let stream =
                stream.map_err(|_| disconnected(format!("unreachable for {limit:?}")))??;
            let (stream, socket) = Socket::duplicate(stream).map_err(stream_error)?;
            let stream: Box<dyn ByteStream> = match &target.endpoint.tls {
                Some(tls) => {
                    stage = "TLS handshake";
                    Box::new(tls.handshake(&target.server.host, stream).await?)
                }
                None => Box::new(stream),
            };
            stage = "login";
            let stream = FrameFilter::new(stream, returns);
            let reason = Arc::clone(&stream.close_reason);
            let broker = Arc::clone(&stream.broker);
            let (inner, stopped) = log_in(target, role, stream)
                .await
                .map_err(|error| login_error(target, reason.get().unwrap_or(&error)))?;
            tokio::spawn(monitor(inner.events_listener(), stopped, Arc::clone(status), reason));
            Ok(Self { inner, broker: broker.get().cloned(), socket, status: Arc::clone(status) })
        };
        let limit = target.options.connect_timeout;
        let result = timeout(limit, opening).await;
        result.unwrap_or_else(|_| {
            let detail = format!("the broker did not complete the {stage} within {limit:?}");
            Err(TransportError::new(ErrorKind::TimedOut, Operation::Connect).with_detail(detail))
        })
    }

    /// Opens a channel.
    pub(crate) async fn channel(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<Channel, TransportError> {
        self.status.call(operation, deadline, self.inner.create_channel()).await
    }

    pub(crate) fn is_lavinmq(&self) -> bool {
        self.broker.as_deref().is_some_and(mesh_core::topology::is_lavinmq)
    }

    /// Returns the negotiated maximum frame size in bytes.
    pub(crate) fn frame_max(&self) -> usize {
        usize::try_from(self.inner.configuration().frame_max()).unwrap_or(usize::MAX)
    }

    /// Closes the connection with the AMQP handshake, or abruptly at `deadline`.
    pub(super) async fn close(&self, deadline: Instant) {
        let _ = timeout_at(deadline, self.inner.close(200, "OK".into())).await;
        self.abort();
    }

    /// Shuts the socket down without notifying the broker.
    pub(crate) fn abort(&self) {
        self.socket.shutdown();
    }
}

/// Opens a plain lapin connection, for queues and exchanges that are not part of a mesh. It does not
/// reconnect.
///
/// Unlike lapin's own, it supports the endpoint's TLS settings and never logs the password. It also
/// survives messages that lapin cannot parse: a property that is not UTF-8 becomes `base64:…` if that
/// fits. In any other such short string, each byte outside ASCII becomes `\x1f`.
///
/// # Errors
/// Fails like [`connect`](crate::connect()).
#[cfg(feature = "raw")]
pub async fn connect_lapin(endpoint: &Endpoint) -> Result<lapin::Connection, TransportError> {
    let options = &AmqpOptions::default();
    let open = |server: ServerAddress| async move {
        let target = Target::new(endpoint, &server, options)?;
        let stream = connect_tcp(&server).await?;
        let stream: Box<dyn ByteStream> = match &endpoint.tls {
            Some(tls) => Box::new(tls.handshake(&server.host, stream).await?),
            None => Box::new(stream),
        };
        let stream = FrameFilter::new(stream, None).encoding_binary_properties();
        let opened = log_in(&target, "raw", stream).await;
        opened.map(|(connection, _)| connection).map_err(|error| login_error(&target, &error))
    };
    let open_in_time = |server| async move {
        let opened = timeout(options.connect_timeout, open(server)).await;
        opened.map_err(|_| TransportError::new(ErrorKind::TimedOut, Operation::Connect))?
    };
    endpoint.connect_any(1, open_in_time).await
}

/// Authenticates and opens the virtual host. The receiver resolves when lapin's I/O thread exits.
async fn log_in(
    target: &Target<'_>,
    role: &str,
    stream: FilteredStream,
) -> lapin::Result<(lapin::Connection, oneshot::Receiver<()>)> {
    // lapin ignores the address in the URI, because it receives an open stream.
    let mut uri = AMQPUri {
        vhost: target.vhost.as_str().to_owned(),
        query: AMQPQueryString {
            heartbeat: target
                .endpoint
                .heartbeat
                .map(Into::into)
                .or(target.options.heartbeat_seconds()),
            auth_mechanism: target.login.is_none().then_some(SASLMechanism::External),
            ..Default::default()
        },
        ..Default::default()
    };
    if let Some((user, password)) = target.login {
        uri.authority.userinfo = AMQPUserInfo { username: user.into(), password: password.into() };
    }
    let tokio = Tokio::current();
    let runtime =
        Runtime::new(RuntimeParts::new(SilentExecutor(tokio.clone()), FilterReactor(tokio)));
    let name = format!("{} ({role})", target.endpoint.principal);
    let mut properties = ConnectionProperties::default().with_connection_name(name.into());
    if target.options.cutover {
        properties = properties.with_client_property("mesh_cutover".into(), "true".into());
    }
    let stream = Mutex::new(Some(stream));
    let (running, stopped) = oneshot::channel::<()>();
    // lapin runs this closure on its I/O thread and drops it when the thread exits.
    let connector = async move |_uri: AMQPUri, _runtime: _| {
        let _ = &running;
        // lapin logs the password at TRACE level, returned messages at WARN level, and every
        // channel error at ERROR level, although the caller receives it too. Disable logging for
        // the rest of this thread's life.
        std::mem::forget(tracing::dispatcher::set_default(&tracing::Dispatch::none()));
        let stream = stream.lock().take().map(AsyncTcpStream::Plain);
        stream.ok_or_else(|| io::Error::other("the stream was already used").into())
    };
    Ok((lapin::Connection::connector(uri, runtime, connector, properties).await?, stopped))
}

fn invalid(detail: impl Into<String>) -> TransportError {
    TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(detail.into())
}

fn login_error(target: &Target<'_>, error: &lapin::Error) -> TransportError {
    use AMQPErrorKind::{Hard, Soft};
    let error_with = |kind, detail: &str| {
        TransportError::new(kind, Operation::Connect)
            .with_detail(sanitize(detail))
            .with_source(error.clone())
    };
    let not_amqp =
        || error_with(ErrorKind::Invalid, &format!("the peer does not use AMQP 0-9-1: {error}"));
    let reply = match error.kind() {
        lapin::ErrorKind::ProtocolError(reply) => reply,
        lapin::ErrorKind::ParsingError(_) | lapin::ErrorKind::InvalidProtocolVersion(_) => {
            return not_amqp();
        }
        lapin::ErrorKind::IOError(cause) => {
            return match cause.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
                Some(alert) => stream_error(io::Error::other(alert.clone())),
                // RabbitMQ disconnects without a reason if it does not offer the mechanism.
                None if target.login.is_none() => error_with(
                    ErrorKind::Disconnected,
                    &format!("{error}; check that the broker enables the EXTERNAL mechanism"),
                ),
                None => from_lapin(error, Operation::Connect),
            };
        }
        _ => return from_lapin(error, Operation::Connect),
    };
    let text = reply.get_message().as_str();
    match reply.kind() {
        Hard(AMQPHardError::FRAMEERROR) => not_amqp(),
        Soft(AMQPSoftError::ACCESSREFUSED) => {
            let user = target
                .login
                .map_or("the client certificate".into(), |(user, _)| format!("{user:?}"));
            error_with(
                ErrorKind::Denied,
                &format!("the broker rejected the login of {user}: {text}"),
            )
        }
        Hard(AMQPHardError::NOTALLOWED) if text.ends_with("not found") => {
            error_with(ErrorKind::NotFound, text)
        }
        // Other clients may disconnect, and a virtual host may restart.
        Hard(AMQPHardError::NOTALLOWED) if text.contains("limit") || text.ends_with("is down") => {
            error_with(ErrorKind::Broker, text).with_retryable(true)
        }
        _ => from_lapin(error, Operation::Connect),
    }
}

/// Forwards connection events to `status` until the connection or its session ends.
async fn monitor(
    events: impl Stream<Item = Event>,
    stopped: oneshot::Receiver<()>,
    status: Arc<Status>,
    close_reason: CloseReason,
) {
    let failure = async {
        let mut events = pin!(events);
        loop {
            match events.next().await? {
                // A channel error is reported to the call that caused it.
                Event::Error(error) if !error.is_amqp_soft_error() => return Some(error),
                Event::ConnectionBlocked(reason) => {
                    let reason = sanitize(&reason);
                    tracing::warn!(reason, "connection blocked by the broker");
                    *status.blocked.lock() = Some(reason);
                }
                Event::ConnectionUnblocked => {
                    tracing::info!("connection unblocked by the broker");
                    *status.blocked.lock() = None;
                }
                _ => {}
            }
        }
    };
    let thread_exit = async {
        let _ = stopped.await;
        tokio::time::sleep(ERROR_GRACE).await;
    };
    let error = tokio::select! {
        biased;
        error = failure => error,
        () = thread_exit => None,
        _ = status.closed() => return,
    };
    status.close(match close_reason.get().or(error.as_ref()) {
        Some(error) => {
            let cause = from_lapin(error, Operation::Connect);
            disconnected(cause.to_string()).with_source(cause)
        }
        None => disconnected("the connection to the broker was lost"),
    });
}

/// Tokio's executor with logging disabled. lapin's tasks log an error if a clean close of the
/// connection overtakes the close of a channel.
#[derive(Debug, Clone)]
struct SilentExecutor(Tokio);

impl Executor for SilentExecutor {
    type Task<T: Send + 'static> = <Tokio as Executor>::Task<T>;

    fn block_on<T, F: Future<Output = T>>(&self, future: F) -> T {
        self.0.block_on(future)
    }

    fn spawn<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        future: F,
    ) -> Task<Self::Task<T>> {
        self.0.spawn(future.with_subscriber(tracing::Dispatch::none()))
    }

    fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        call: F,
    ) -> Task<Self::Task<T>> {
        self.0.spawn_blocking(call)
    }
}

/// Tokio's reactor with [`FilteredStream`] as its stream type, which is how lapin accepts a custom
/// stream. It never opens a connection itself.
#[derive(Debug, Clone)]
struct FilterReactor(Tokio);

impl Reactor for FilterReactor {
    type TcpStream = FilteredStream;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn register<H: io::Read + io::Write + Send + 'static>(
        &self,
        _socket: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<DummyIO, _>(io::ErrorKind::Unsupported.into())
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        self.0.sleep(duration)
    }

    fn interval(
        &self,
        period: Duration,
    ) -> impl Stream<Item = std::time::Instant> + Send + 'static {
        self.0.interval(period)
    }

    fn tcp_connect_addr(
        &self,
        _address: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }
}
