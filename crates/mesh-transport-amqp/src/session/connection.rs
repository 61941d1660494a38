//! A single AMQP connection over pinned TLS. lapin's own recovery is not used.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_rs::traits::Reactor;
use async_rs::util::{DummyIO, RuntimeParts};
use async_rs::{Runtime, Tokio};
use futures_util::{AsyncRead, AsyncWrite, Stream, StreamExt as _};
use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};
use lapin::uri::{AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo};
use lapin::{AsyncTcpStream, Channel, ConnectionProperties, Event};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::frame::{CloseReason, FrameFilter, Returns};
use super::status::{Cached, Status};
use crate::endpoint::Endpoint;
use crate::error::{disconnected, from_lapin, sanitize};
use crate::options::AmqpOptions;

/// How long to wait for lapin's last error event after its I/O thread has exited.
const ERROR_GRACE: Duration = Duration::from_millis(200);

/// How many unusable channel IDs a connection skips before it is replaced.
const MAX_STALE_IDS: u32 = 64;

type FilteredStream = FrameFilter<TlsStream<TcpStream>>;

/// An open connection. Dropping it shuts the socket down.
#[derive(Debug)]
pub(crate) struct Connection {
    inner: lapin::Connection,
    socket: Socket,
    stale_ids: AtomicU32,
    pub(super) status: Arc<Status>,
    /// A channel shared by passive queue declarations.
    pub(super) lookup_channel: Cached<Channel>,
}

/// A second handle to the TCP socket. Shutting it down stops lapin's I/O thread, which would
/// otherwise wait for the broker.
#[derive(Debug)]
pub(crate) struct Socket(std::net::TcpStream);

impl Socket {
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
    /// The password is sent only after the broker has proved that it holds the key of a pinned
    /// certificate.
    pub(crate) async fn open(
        endpoint: &Endpoint,
        options: &AmqpOptions,
        role: &str,
        status: &Arc<Status>,
        returns: Option<Arc<Returns>>,
    ) -> Result<Self, TransportError> {
        let tls = mesh_transport_util::tls::client_config(endpoint.pinned());
        let tls = tls.map_err(|error| connect_error(ErrorKind::Unsupported, error))?;
        let opening = async {
            let (stream, socket) = connect_tls(endpoint, tls.config).await?;
            let stream = FrameFilter::new(stream, returns);
            let reason = Arc::clone(&stream.close_reason);
            let (inner, stopped) = log_in(endpoint, options, role, stream)
                .await
                .map_err(|error| login_error(endpoint, reason.get().unwrap_or(&error)))?;
            tokio::spawn(monitor(inner.events_listener(), stopped, Arc::clone(status), reason));
            Ok(Self {
                inner,
                socket,
                stale_ids: AtomicU32::new(0),
                status: Arc::clone(status),
                lookup_channel: Cached::default(),
            })
        };
        let limit = options.connect_timeout;
        let result = timeout(limit, opening).await.unwrap_or_else(|_| {
            let stage = if tls.handshake.presented().is_some() { "login" } else { "TLS handshake" };
            let detail = format!("the broker did not complete the {stage} within {limit:?}");
            Err(TransportError::new(ErrorKind::TimedOut, Operation::Connect).with_detail(detail))
        });
        // The certificate verifier explains a rejection better than the TLS alert does.
        result.map_err(|error| match tls.handshake.error() {
            Some(rejection) => connect_error(ErrorKind::Denied, rejection),
            None => error,
        })
    }

    /// Opens a channel.
    ///
    /// lapin assigns the 2,047 channel IDs in rotation, but never clears the error of an ID whose
    /// channel the broker closed. Such IDs are skipped, up to [`MAX_STALE_IDS`]. The connection is
    /// then marked as closed, but its open channels keep working until it is dropped.
    pub(crate) async fn channel(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<Channel, TransportError> {
        let opening = async {
            loop {
                match self.inner.create_channel().await {
                    Err(error) if is_stale_id(&error) && self.inner.status().connected() => {
                        if self.stale_ids.fetch_add(1, Ordering::Relaxed) >= MAX_STALE_IDS {
                            let reason = "the connection has run out of channel IDs";
                            self.status.close(disconnected(reason));
                            return Err(io::Error::other(reason).into());
                        }
                    }
                    result => return result,
                }
            }
        };
        self.status.call(operation, deadline, opening).await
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

/// Returns whether `error` belongs to an earlier channel with the same ID. A broker can reject
/// `channel.open` only by closing the connection.
fn is_stale_id(error: &lapin::Error) -> bool {
    error.is_amqp_soft_error() || matches!(error.kind(), lapin::ErrorKind::InvalidChannelState(..))
}

/// Opens the socket and completes the TLS handshake.
pub(crate) async fn connect_tls(
    endpoint: &Endpoint,
    config: ClientConfig,
) -> Result<(TlsStream<TcpStream>, Socket), TransportError> {
    let host = endpoint.host().to_string();
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(host.to_owned())
        .map_err(|error| connect_error(ErrorKind::Invalid, error))?;
    let addresses = tokio::net::lookup_host((host, endpoint.port())).await.map_err(|error| {
        disconnected(format!("cannot resolve the host name: {error}")).with_source(error)
    })?;
    let addresses: Vec<SocketAddr> = addresses.collect();
    let connecting = async {
        let stream = TcpStream::connect(addresses.as_slice()).await?.into_std()?;
        stream.set_nodelay(true)?;
        let socket = Socket(stream.try_clone()?);
        let stream = TlsConnector::from(Arc::new(config))
            .connect(name, TcpStream::from_std(stream)?)
            .await?;
        Ok((stream, socket))
    };
    connecting.await.map_err(|error: io::Error| {
        let reason = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => "the peer does not use TLS".to_owned(),
            Some(other) => sanitize(&format!("TLS handshake failed: {other}")),
            None => return connect_error(ErrorKind::Disconnected, error),
        };
        connect_error(ErrorKind::Denied, error)
            .with_detail(format!("{reason}; no password was sent"))
    })
}

/// Authenticates and opens the virtual host. The receiver resolves when lapin's I/O thread exits.
async fn log_in(
    endpoint: &Endpoint,
    options: &AmqpOptions,
    role: &str,
    stream: FilteredStream,
) -> lapin::Result<(lapin::Connection, oneshot::Receiver<()>)> {
    let uri = AMQPUri {
        scheme: AMQPScheme::AMQPS,
        authority: AMQPAuthority {
            userinfo: AMQPUserInfo {
                username: endpoint.login().user().to_owned(),
                password: endpoint.login().password().expose().to_owned(),
            },
            host: endpoint.host().to_string(),
            port: endpoint.port(),
        },
        vhost: endpoint.vhost().as_str().to_owned(),
        query: AMQPQueryString { heartbeat: options.heartbeat_seconds(), ..Default::default() },
    };
    let tokio = Tokio::current();
    let runtime = Runtime::new(RuntimeParts::new(tokio.clone(), FilterReactor(tokio)));
    let name = format!("{} ({role})", endpoint.principal());
    let properties = ConnectionProperties::default().with_connection_name(name.into());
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

fn connect_error(
    kind: ErrorKind,
    cause: impl std::error::Error + Send + Sync + 'static,
) -> TransportError {
    TransportError::new(kind, Operation::Connect).with_detail(cause.to_string()).with_source(cause)
}

fn login_error(endpoint: &Endpoint, error: &lapin::Error) -> TransportError {
    use AMQPErrorKind::{Hard, Soft};
    let error_with =
        |kind, detail: &str| connect_error(kind, error.clone()).with_detail(sanitize(detail));
    let not_amqp =
        || error_with(ErrorKind::Invalid, &format!("the peer does not use AMQP 0-9-1: {error}"));
    let reply = match error.kind() {
        lapin::ErrorKind::ProtocolError(reply) => reply,
        lapin::ErrorKind::ParsingError(_) | lapin::ErrorKind::InvalidProtocolVersion(_) => {
            return not_amqp();
        }
        _ => return from_lapin(error, Operation::Connect),
    };
    let text = reply.get_message().as_str();
    match reply.kind() {
        Hard(AMQPHardError::FRAMEERROR) => not_amqp(),
        Soft(AMQPSoftError::ACCESSREFUSED) => {
            let user = endpoint.login().user();
            error_with(
                ErrorKind::Denied,
                &format!("the broker rejected the login of {user:?}: {text}"),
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
