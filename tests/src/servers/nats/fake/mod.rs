mod config;
mod session;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, broadcast, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::RawMessage;
use crate::servers::{ServerError, tls};

pub use config::FakeConfig;

/// The time limit for waiting for the next event.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The number of events that are buffered. When the buffer is full, the server stops reading from
/// clients.
const MAX_EVENTS: usize = 1024;

/// An event on a client connection. Events contain the data that the client sent, including
/// passwords.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum ClientActivity {
    /// The client connected. Connection IDs start at 1.
    Opened(u64),
    /// The TLS handshake succeeded.
    TlsEstablished,
    /// The TLS handshake failed, with the server-side error.
    TlsFailed(String),
    /// The client sent CONNECT with these fields.
    Connect(Value),
    /// The client published a message.
    Publish(RawMessage),
    /// The client sent another line, such as `SUB a 1`. PING and PONG are not reported.
    Line(String),
    /// The connection with this ID closed.
    Closed(u64),
}

/// A scripted NATS server that records client activity. Use it for cases that a real server cannot
/// produce, such as another version, a stolen certificate or a TLS downgrade, and to see whether a
/// password was sent.
///
/// It replies to PING but does not store or route messages. It stops on drop.
pub struct FakeNats {
    address: SocketAddr,
    fingerprint: Option<String>,
    events: Mutex<mpsc::Receiver<ClientActivity>>,
    outgoing: broadcast::Sender<Vec<u8>>,
    disconnect: watch::Sender<()>,
    task: JoinHandle<()>,
}

struct Shared {
    config: FakeConfig,
    address: SocketAddr,
    acceptor: Option<TlsAcceptor>,
    events: mpsc::Sender<ClientActivity>,
    outgoing: broadcast::Sender<Vec<u8>>,
    disconnect: watch::Receiver<()>,
}

impl FakeNats {
    /// Listens on a free loopback port.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if there is no free port or the certificate is unusable.
    pub async fn start(config: FakeConfig) -> Result<Self, ServerError> {
        Self::listen(config).await.map_err(ServerError::io("starting a fake nats-server"))
    }

    async fn listen(config: FakeConfig) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let (event_sender, events) = mpsc::channel(MAX_EVENTS);
        let (outgoing, _) = broadcast::channel(MAX_EVENTS);
        let fingerprint = config.certificate.as_ref().map(|pair| pair.fingerprint());
        let acceptor = config.certificate.as_ref().map(tls::acceptor).transpose()?;
        let (disconnect, disconnect_receiver) = watch::channel(());
        let shared = Shared {
            config,
            address,
            acceptor,
            events: event_sender,
            outgoing: outgoing.clone(),
            disconnect: disconnect_receiver,
        };
        let task = tokio::spawn(accept(listener, Arc::new(shared)));
        Ok(Self { address, fingerprint, events: Mutex::new(events), outgoing, disconnect, task })
    }

    /// Returns the listener address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the SHA-256 fingerprint of the server's certificate.
    #[must_use]
    pub fn fingerprint(&self) -> Option<&str> {
        self.fingerprint.as_deref()
    }

    /// Returns the next client event.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if there is none within 10 s.
    pub async fn next_event(&self) -> Result<ClientActivity, ServerError> {
        let next = async { self.events.lock().await.recv().await };
        match timeout(TIMEOUT, next).await {
            Ok(Some(event)) => Ok(event),
            Ok(None) | Err(_) => Err(ServerError::io("waiting for a client event")(
                io::Error::new(io::ErrorKind::TimedOut, format!("timed out after {TIMEOUT:?}")),
            )),
        }
    }

    /// Returns all events up to and including the next [`ClientActivity::Closed`].
    ///
    /// # Errors
    /// Fails like [`next_event`](Self::next_event), or if there are more than 1024 events.
    pub async fn record_connection(&self) -> Result<Vec<ClientActivity>, ServerError> {
        let mut events = Vec::new();
        while events.len() < MAX_EVENTS {
            let event = self.next_event().await?;
            let is_closed = matches!(event, ClientActivity::Closed(_));
            events.push(event);
            if is_closed {
                return Ok(events);
            }
        }
        Err(ServerError::State("too many events before the connection closed"))
    }

    /// Sends raw bytes, such as `-ERR`, INFO or a message, to every connected client after its
    /// initial INFO. Returns the number of clients.
    #[must_use = "there may be no connected clients"]
    pub fn broadcast(&self, bytes: impl Into<Vec<u8>>) -> usize {
        // Sending fails only if there are no clients.
        self.outgoing.send(bytes.into()).unwrap_or(0)
    }

    /// Closes all open connections and continues to accept new ones.
    pub fn disconnect_all(&self) {
        self.disconnect.send_replace(());
    }
}

impl Drop for FakeNats {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for FakeNats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FakeNats")
            .field("address", &self.address)
            .field("fingerprint", &self.fingerprint)
            .finish_non_exhaustive()
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let mut sessions = JoinSet::new();
    for id in 1..u64::MAX {
        let stream = loop {
            match listener.accept().await {
                Ok((stream, _)) => break stream,
                // The process may be out of file descriptors, so retry.
                Err(_) => sleep(Duration::from_millis(5)).await,
            }
        };
        while sessions.try_join_next().is_some() {}
        sessions.spawn(session::run(stream, id, Arc::clone(&shared)));
    }
}
