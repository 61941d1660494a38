use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::servers::Certificate;

/// The behaviour of a [`FakeNats`](super::FakeNats).
#[derive(Clone, Debug)]
pub struct FakeConfig {
    pub(super) certificate: Option<Certificate>,
    pub(super) handshake_first: bool,
    pub(super) connect_error: Option<String>,
    pub(super) pongs: u32,
    info: Value,
}

impl FakeConfig {
    /// Configures a server that reports a supported version, has no TLS and accepts every login.
    #[must_use]
    pub fn new() -> Self {
        let info = json!({
            "server_id": "FAKE", "server_name": "fake", "version": "2.15.1", "go": "go1",
            "proto": 1, "headers": true, "max_payload": 1_048_576, "jetstream": true,
        });
        Self {
            certificate: None,
            handshake_first: false,
            connect_error: None,
            pongs: u32::MAX,
            info,
        }
    }

    /// Sets the version that the server reports.
    #[must_use]
    pub fn version(self, version: &str) -> Self {
        self.info("version", version)
    }

    /// Sets a field of INFO. A `null` value removes the field.
    #[must_use]
    pub fn info(mut self, name: &str, value: impl Into<Value>) -> Self {
        let value = value.into();
        if let Some(fields) = self.info.as_object_mut() {
            if value.is_null() {
                fields.remove(name);
            } else {
                fields.insert(name.to_owned(), value);
            }
        }
        self
    }

    /// Starts TLS after INFO with this certificate, even if its key does not match. Also sets
    /// `tls_required`, which [`info`](Self::info) can override.
    #[must_use]
    pub fn tls(mut self, certificate: Certificate) -> Self {
        self.certificate = Some(certificate);
        self.info("tls_required", true)
    }

    /// Performs the handshake before INFO. Has no effect without [`tls`](Self::tls).
    #[must_use]
    pub fn handshake_first(mut self) -> Self {
        self.handshake_first = true;
        self
    }

    /// Replies to CONNECT with `-ERR '<reason>'` and closes the connection. A real server's reason
    /// is `Authorization Violation`.
    #[must_use]
    pub fn refuse(mut self, reason: &str) -> Self {
        self.connect_error = Some(reason.to_owned());
        self
    }

    /// Replies to only the first `count` PINGs of each connection. Clients send a PING with
    /// CONNECT, so 0 makes every login hang.
    #[must_use]
    pub fn pongs(mut self, count: u32) -> Self {
        self.pongs = count;
        self
    }

    pub(super) fn info_line(&self, address: SocketAddr) -> String {
        let mut info = self.info.clone();
        if let Some(fields) = info.as_object_mut() {
            fields.entry("host").or_insert_with(|| address.ip().to_string().into());
            fields.entry("port").or_insert_with(|| address.port().into());
        }
        format!("INFO {info}\r\n")
    }
}

impl Default for FakeConfig {
    fn default() -> Self {
        Self::new()
    }
}
