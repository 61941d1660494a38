use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;
use std::{fmt, io};

use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;

use super::message::encode_publish;
use super::wire::{Frame, Wire, protocol_error};
use super::{NatsServer, RawMessage};
use crate::servers::{ServerError, tls};

/// The default timeout of each operation.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of messages that are buffered while the test waits for something else.
const MAX_BUFFERED: usize = 10_000;

/// A NATS client that sends arbitrary bytes, for attacks that a client library would refuse to
/// perform.
///
/// It validates nothing and never reconnects. The only thing that it does automatically is reply to
/// the server's PING. Each operation times out after 10 s unless
/// [`with_timeout`](Self::with_timeout) is used.
pub struct RawNats {
    step_timeout: Duration,
    wire: Wire,
    info: Value,
    buffered: VecDeque<RawMessage>,
    last_sid: u64,
}

/// The errors and messages that the server sent before a PONG.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct FlushOutput {
    /// The text of each `-ERR`, without quotes. A permission violation appears here.
    pub errors: Vec<String>,
    /// The messages received, including any that were already buffered.
    pub messages: Vec<RawMessage>,
}

impl RawNats {
    /// Connects to a test server without logging in, using TLS if the server requires it.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if the server is down.
    pub async fn connect(server: &NatsServer) -> Result<Self, ServerError> {
        match server.fingerprint() {
            None => Self::connect_plain(server.address()).await,
            Some(pin) => Self::connect_tls(server.address(), &pin, server.handshake_first()).await,
        }
    }

    /// Connects without TLS and reads the INFO line.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if the connection fails or the server sends no INFO.
    pub async fn connect_plain(address: SocketAddr) -> Result<Self, ServerError> {
        let connect = async { Self::read_info(Wire::new(connect_tcp(address).await?)).await };
        with_deadline(TIMEOUT, "connecting", connect).await
    }

    /// Connects with TLS, either immediately or after the INFO line. The certificate must match
    /// `fingerprint`. Its name, dates and issuer are ignored.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if the connection fails or the certificate does not match.
    pub async fn connect_tls(
        address: SocketAddr,
        fingerprint: &str,
        handshake_first: bool,
    ) -> Result<Self, ServerError> {
        let connect = async {
            let connector = tls::connector(fingerprint)?;
            let name = ServerName::from(address.ip());
            let stream = connect_tcp(address).await?;
            if handshake_first {
                return Self::read_info(Wire::new(connector.connect(name, stream).await?)).await;
            }
            let plain = Self::read_info(Wire::new(stream)).await?;
            let stream = plain.wire.into_stream()?;
            let wire = Wire::new(connector.connect(name, stream).await?);
            Ok(Self::from_wire(wire, plain.info))
        };
        with_deadline(TIMEOUT, "connecting with TLS", connect).await
    }

    async fn read_info(mut wire: Wire) -> io::Result<Self> {
        let frame = next_frame(&mut wire).await?;
        let (verb, rest) = frame.split();
        if verb != "INFO" {
            return Err(protocol_error(&format!("expected INFO, found {}", frame.line)));
        }
        Ok(Self::from_wire(wire, serde_json::from_str(rest)?))
    }

    fn from_wire(wire: Wire, info: Value) -> Self {
        Self { step_timeout: TIMEOUT, wire, info, buffered: VecDeque::new(), last_sid: 0 }
    }

    /// Sets the timeout of each operation.
    #[must_use]
    pub fn with_timeout(mut self, step_timeout: Duration) -> Self {
        self.step_timeout = step_timeout;
        self
    }

    /// Returns the most recent INFO from the server.
    #[must_use]
    pub fn info(&self) -> &Value {
        &self.info
    }

    /// Logs in and waits until the server has accepted the login.
    ///
    /// # Errors
    /// Returns [`ServerError::Protocol`] if the server rejects it.
    pub async fn login(&mut self, user: &str, password: &str) -> Result<(), ServerError> {
        self.login_with(&json!({ "user": user, "pass": password })).await
    }

    /// Logs in with custom CONNECT fields. `headers` and `no_responders` are enabled by default.
    ///
    /// # Errors
    /// See [`login`](Self::login).
    pub async fn login_with(&mut self, fields: &Value) -> Result<(), ServerError> {
        let mut connect = json!({
            "verbose": false, "pedantic": false, "headers": true, "no_responders": true,
            "lang": "raw", "version": "0", "protocol": 1,
        });
        if let (Some(connect), Some(fields)) = (connect.as_object_mut(), fields.as_object()) {
            connect.extend(fields.clone());
        }
        self.send(format!("CONNECT {connect}\r\n")).await?;
        match self.flush().await?.errors.pop() {
            None => Ok(()),
            Some(reason) => Err(ServerError::Protocol(reason)),
        }
    }

    /// Sends raw bytes.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] if the connection is closed or the write times out.
    pub async fn send(&mut self, bytes: impl AsRef<[u8]> + Send) -> Result<(), ServerError> {
        with_deadline(self.step_timeout, "sending", self.wire.write(bytes.as_ref())).await
    }

    /// Publishes a message. Use [`flush`](Self::flush) to see whether the server rejected it.
    ///
    /// # Errors
    /// See [`send`](Self::send).
    pub async fn publish(
        &mut self,
        subject: &str,
        reply: Option<&str>,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<(), ServerError> {
        self.send(encode_publish(subject, reply, headers, body)).await
    }

    /// Subscribes and returns the subscription ID.
    ///
    /// # Errors
    /// See [`send`](Self::send).
    pub async fn subscribe(
        &mut self,
        subject: &str,
        group: Option<&str>,
    ) -> Result<u64, ServerError> {
        self.last_sid += 1;
        let sid = self.last_sid;
        let group = group.map_or(String::new(), |group| format!("{group} "));
        self.send(format!("SUB {subject} {group}{sid}\r\n")).await?;
        Ok(sid)
    }

    /// Pulls up to 100 events of `consumer`, without an expiry.
    pub async fn pull(&mut self, consumer: &str) -> Result<(), ServerError> {
        let reply = format!("mesh.deliver.EVENTS.{consumer}.raw");
        self.subscribe(&reply, None).await?;
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.EVENTS.{consumer}");
        self.publish(&subject, Some(&reply), &[], b"100").await
    }

    /// Publishes with `inbox` as the reply subject and returns the first reply.
    ///
    /// # Errors
    /// See [`next`](Self::next).
    pub async fn request(
        &mut self,
        subject: &str,
        inbox: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<RawMessage, ServerError> {
        let sid = self.subscribe(inbox, None).await?;
        self.publish(subject, Some(inbox), headers, body).await?;
        let step_timeout = self.step_timeout;
        let receive = async {
            loop {
                if let Some(index) =
                    self.buffered.iter().position(|message| message.subscription == sid)
                {
                    return Ok(self.buffered.remove(index).unwrap_or_default());
                }
                match self.read_op().await? {
                    ServerOp::Message(message) => self.buffer(message)?,
                    ServerOp::Error(reason) => return Err(io::Error::other(reason)),
                    ServerOp::Pong => {}
                }
            }
        };
        let reply = with_deadline(step_timeout, "waiting for a reply", receive).await?;
        self.send(format!("UNSUB {sid}\r\n")).await?;
        Ok(reply)
    }

    /// Returns the next message.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] on `-ERR`, a closed connection or a timeout.
    pub async fn next(&mut self) -> Result<RawMessage, ServerError> {
        if let Some(message) = self.buffered.pop_front() {
            return Ok(message);
        }
        let step_timeout = self.step_timeout;
        let next = async {
            loop {
                match self.read_op().await? {
                    ServerOp::Message(message) => return Ok(message),
                    ServerOp::Error(reason) => return Err(io::Error::other(reason)),
                    ServerOp::Pong => {}
                }
            }
        };
        with_deadline(step_timeout, "waiting for a message", next).await
    }

    /// Sends PING and returns everything received before the PONG.
    ///
    /// The server processes a client's commands in order, so the output includes all errors and
    /// deliveries on this connection that earlier commands caused. JetStream is the exception,
    /// because it responds asynchronously.
    ///
    /// # Errors
    /// Returns [`ServerError::Protocol`] with the last `-ERR` if the server sends one and closes
    /// the connection, and [`ServerError::Io`] if it closes silently or times out.
    pub async fn flush(&mut self) -> Result<FlushOutput, ServerError> {
        let mut output =
            FlushOutput { messages: self.buffered.drain(..).collect(), ..<_>::default() };
        let step_timeout = self.step_timeout;
        let receive = async {
            self.wire.write(b"PING\r\n").await?;
            loop {
                match self.read_op().await? {
                    ServerOp::Pong => return Ok(()),
                    ServerOp::Error(reason) => output.errors.push(reason),
                    ServerOp::Message(message) => output.messages.push(message),
                }
                if output.messages.len() + output.errors.len() > MAX_BUFFERED {
                    return Err(protocol_error("too many messages before the PONG"));
                }
            }
        };
        match with_deadline(step_timeout, "waiting for a PONG", receive).await {
            Ok(()) => Ok(output),
            Err(error) => Err(output.errors.pop().map_or(error, ServerError::Protocol)),
        }
    }

    /// Sends all `commands` in one round trip and returns one output per command, as if
    /// [`flush`](Self::flush) had been called after each.
    ///
    /// # Errors
    /// See [`flush`](Self::flush).
    pub async fn send_each(
        &mut self,
        commands: &[Vec<u8>],
    ) -> Result<Vec<FlushOutput>, ServerError> {
        let mut bytes = Vec::new();
        for command in commands {
            bytes.extend_from_slice(command);
            bytes.extend_from_slice(b"PING\r\n");
        }
        self.send(bytes).await?;
        let mut outputs = Vec::new();
        let step_timeout = self.step_timeout;
        let receive = async {
            let mut current = FlushOutput::default();
            while outputs.len() < commands.len() {
                match self.read_op().await? {
                    ServerOp::Pong => outputs.push(std::mem::take(&mut current)),
                    ServerOp::Error(reason) => current.errors.push(reason),
                    ServerOp::Message(message) => current.messages.push(message),
                }
            }
            Ok(())
        };
        with_deadline(step_timeout, "waiting for PONGs", receive).await?;
        Ok(outputs)
    }

    /// Reads until the server closes the connection and returns the errors that it sent.
    ///
    /// # Errors
    /// Returns [`ServerError::Io`] on a timeout.
    pub async fn wait_for_close(&mut self) -> Result<Vec<String>, ServerError> {
        let mut errors = Vec::new();
        let step_timeout = self.step_timeout;
        let receive = async {
            while errors.len() < MAX_BUFFERED {
                match self.read_op().await {
                    Ok(ServerOp::Error(reason)) => errors.push(reason),
                    Ok(_) => {}
                    // A reset also counts as closed.
                    Err(_) => return Ok(()),
                }
            }
            Err(protocol_error("too many errors"))
        };
        with_deadline(step_timeout, "waiting for the connection to close", receive).await?;
        Ok(errors)
    }

    fn buffer(&mut self, message: RawMessage) -> io::Result<()> {
        if self.buffered.len() == MAX_BUFFERED {
            return Err(protocol_error("too many buffered messages"));
        }
        self.buffered.push_back(message);
        Ok(())
    }

    /// Reads the next message, error or PONG, and handles PING, INFO and `+OK` internally.
    async fn read_op(&mut self) -> io::Result<ServerOp> {
        loop {
            let frame = next_frame(&mut self.wire).await?;
            let (verb, rest) = frame.split();
            match verb.as_str() {
                "MSG" | "HMSG" => return Ok(ServerOp::Message(RawMessage::from_delivery(&frame)?)),
                "-ERR" => return Ok(ServerOp::Error(rest.trim_matches('\'').to_owned())),
                "PONG" => return Ok(ServerOp::Pong),
                "PING" => self.wire.write(b"PONG\r\n").await?,
                "INFO" => self.info = serde_json::from_str(rest)?,
                "+OK" => {}
                _ => {
                    return Err(protocol_error(&format!(
                        "unknown server operation: {}",
                        frame.line
                    )));
                }
            }
        }
    }
}

enum ServerOp {
    Message(RawMessage),
    Error(String),
    Pong,
}

async fn next_frame(wire: &mut Wire) -> io::Result<Frame> {
    let eof = || io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection");
    wire.read_frame().await?.ok_or_else(eof)
}

async fn with_deadline<T>(
    step_timeout: Duration,
    operation: &str,
    step: impl Future<Output = io::Result<T>> + Send,
) -> Result<T, ServerError> {
    let result = match timeout(step_timeout, step).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("timed out after {step_timeout:?}"),
        )),
    };
    result.map_err(ServerError::io(operation))
}

impl fmt::Debug for RawNats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawNats")
            .field("info", &self.info)
            .field("buffered", &self.buffered.len())
            .finish_non_exhaustive()
    }
}

async fn connect_tcp(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    // Otherwise, a `PING` after a command waits 40 ms for the server's delayed acknowledgement.
    stream.set_nodelay(true)?;
    Ok(stream)
}
