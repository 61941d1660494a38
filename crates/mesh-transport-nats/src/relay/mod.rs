//! An in-process relay between the server and async-nats (decision 27).
//!
//! async-nats closes its connection when it cannot parse a message, and the server forwards any
//! subject and header block that a publisher sends. Incoming bytes therefore pass through a
//! [`Filter`]. async-nats accepts no custom stream, so it connects to a loopback socket, and the
//! relay copies between that socket and the server.
//!
//! The relay also gives the adapter two things that async-nats lacks: a drain that loses no message,
//! and the server's rejections in order with its messages. [`outgoing`] explains how to ask for them.

pub(crate) mod filter;
pub(crate) mod outgoing;

use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::filter::{Filter, MAX_LINE_BYTES};
use self::outgoing::CommandFilter;

const BUFFER_BYTES: usize = 64 * 1024;

/// A plain or TLS connection to the server.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// The loopback listener for one client.
pub(crate) struct Listener {
    listener: TcpListener,
    /// A random text that the client must append to its name. Without it, another local process
    /// could connect first and use the TLS session, which may have a client certificate.
    pub(crate) secret: String,
}

impl Listener {
    pub(crate) async fn bind() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok(Self { listener, secret: format!("{:032x}", rand::random::<u128>()) })
    }

    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Accepts one client and sends it `info`. Returns its socket, and its `CONNECT` line without
    /// the secret.
    pub(crate) async fn accept(&self, info: &[u8]) -> io::Result<(TcpStream, String)> {
        let (mut client, _) = self.listener.accept().await?;
        client.set_nodelay(true)?;
        client.write_all(info).await?;
        match read_line(&mut client).await?.split_once(&self.secret) {
            Some((before, after)) => Ok((client, [before, after].concat())),
            None => Err(io::Error::other("another process connected to the loopback socket")),
        }
    }
}

/// Reads one line, including its line break, and nothing beyond it.
pub(crate) async fn read_line(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') && line.len() < MAX_LINE_BYTES {
        line.push(socket.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&line).into_owned())
}

/// Copies in both directions until either side closes.
pub(crate) struct Relay<F> {
    pub(crate) filter: Filter<F>,
    /// How long the server may refuse to read. A blocked relay cannot notice that the client has
    /// closed.
    pub(crate) write_timeout: Duration,
    /// Receives a read error before the client's socket closes.
    pub(crate) on_error: oneshot::Sender<io::Error>,
}

impl<F: FnMut(&[u8]) + Send> Relay<F> {
    pub(crate) async fn run(
        mut self,
        server: Box<dyn Socket>,
        mut client: TcpStream,
        login: String,
    ) {
        let (mut from_server, mut to_server) = tokio::io::split(server);
        let (mut from_client, mut to_client) = client.split();
        let rejections_sid = Arc::clone(&self.filter.rejections_sid);
        let incoming = async {
            let mut input = BytesMut::new();
            let mut output = Vec::new();
            loop {
                input.reserve(BUFFER_BYTES);
                if from_server.read_buf(&mut input).await? == 0 {
                    return Ok(());
                }
                self.filter.process(&mut input, &mut output)?;
                if to_client.write_all(&output).await.is_err() {
                    // The client has closed, but its last messages may not have been forwarded yet.
                    return pending().await;
                }
                output.clear();
            }
        };
        let outgoing = async {
            let mut commands = CommandFilter::default();
            let mut input = BytesMut::new();
            let mut output = login.into_bytes();
            while commands.process(&mut input, &mut output, &rejections_sid).is_ok() {
                let write = async {
                    to_server.write_all(&output).await?;
                    to_server.flush().await
                };
                match timeout(self.write_timeout, write).await {
                    Ok(Ok(())) => {}
                    // The server's last message usually explains why it has closed.
                    Ok(Err(_)) => return tokio::time::sleep(self.write_timeout).await,
                    Err(_) => return,
                }
                output.clear();
                input.reserve(BUFFER_BYTES);
                let Ok(1..) = from_client.read_buf(&mut input).await else { break };
                if input.len() < BUFFER_BYTES {
                    // Tasks that are ready to run can add their messages to the same write.
                    tokio::task::yield_now().await;
                    let _ = from_client.try_read_buf(&mut input);
                }
            }
            let _ = timeout(self.write_timeout, to_server.shutdown()).await;
        };
        tokio::select! {
            result = incoming => if let Err(error) = result {
                tracing::debug!(%error, "cannot read from the server");
                let _ = self.on_error.send(error);
            },
            () = outgoing => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn client_without_the_secret_is_rejected() {
        let listener = Listener::bind().await.unwrap();
        let mut intruder = TcpStream::connect(listener.address().unwrap()).await.unwrap();
        intruder.write_all(b"CONNECT {\"name\":\"guess\"}\r\n").await.unwrap();
        let error = listener.accept(b"INFO {}\r\n").await.unwrap_err();
        assert!(error.to_string().contains("another process"), "{error}");
    }
}
