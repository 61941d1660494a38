//! The settings that accompany a URL. Each broker has its own convention: RabbitMQ's clients read a
//! query, and the `nats` CLI reads environment variables.

use std::env;
use std::num::NonZeroU16;
use std::path::PathBuf;

use mesh_core::credential::Protocol;
use mesh_core::port::TransportError;
use percent_encoding::percent_decode_str;

use super::{Auth, Endpoint, invalid};
use crate::tls::{Tls, Trust};

/// The query parameters that only tune the clients for Erlang, Java, Go and Python. A URL is often
/// shared with those.
const IGNORED: [&str; 9] = [
    "blocked_connection_timeout",
    "channel_max",
    "connection_attempts",
    "connection_timeout",
    "frame_max",
    "locale",
    "retry_delay",
    "socket_timeout",
    "stack_timeout",
];

/// The PEM files of a TLS connection.
#[derive(Default, PartialEq)]
struct TlsFiles {
    authority: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl TlsFiles {
    /// Adds the files to `tls`. `pair` names the settings of the certificate and the key.
    fn add_to(self, mut tls: Tls, pair: &str) -> Result<Tls, TransportError> {
        if let Some(authority) = self.authority {
            tls.trust = Trust::Roots(authority);
        }
        match (self.certificate, self.key) {
            (Some(certificate), Some(key)) => Ok(tls.with_client_certificate(certificate, key)),
            (None, None) => Ok(tls),
            _ => Err(invalid(format!("{pair} must be set together"))),
        }
    }
}

impl Endpoint {
    /// Applies the environment variables that accompany a NATS URL. An AMQP endpoint is unchanged.
    ///
    /// | Variable | Value |
    /// |---|---|
    /// | `NATS_CREDS` | A `.creds` file. A login in the URL takes precedence. |
    /// | `NATS_CA` | A PEM file of authorities, which replace the system's |
    /// | `NATS_CERT`, `NATS_KEY` | The PEM files of a client certificate and its key |
    /// | `NATS_TLS_FIRST` | `true` for a server with `handshake_first` |
    ///
    /// Each of the TLS settings makes TLS mandatory. An empty variable counts as unset.
    ///
    /// # Errors
    /// `Invalid` if only one of `NATS_CERT` and `NATS_KEY` is set, or `NATS_TLS_FIRST` is not a
    /// boolean. The files are read when connecting.
    pub fn with_env(self) -> Result<Self, TransportError> {
        self.with_variables(|name| env::var_os(name).filter(|it| !it.is_empty()).map(Into::into))
    }

    pub(super) fn with_variables(
        mut self,
        variable: impl Fn(&str) -> Option<PathBuf>,
    ) -> Result<Self, TransportError> {
        if self.protocol != Protocol::Nats {
            return Ok(self);
        }
        if let Some(file) = variable("NATS_CREDS").filter(|_| self.auth == Auth::None) {
            self.auth = Auth::CredsFile(file);
        }
        let is_first = match variable("NATS_TLS_FIRST").as_ref().map(|value| value.to_str()) {
            Some(Some("true" | "1")) => true,
            Some(Some("false" | "0")) | None => false,
            Some(_) => return Err(invalid("NATS_TLS_FIRST must be `true` or `false`")),
        };
        let files = TlsFiles {
            authority: variable("NATS_CA"),
            certificate: variable("NATS_CERT"),
            key: variable("NATS_KEY"),
        };
        if is_first || files != TlsFiles::default() {
            let mut tls = self.tls.unwrap_or(Tls::new(Trust::SystemRoots));
            tls.handshake_first |= is_first;
            self.tls = Some(files.add_to(tls, "NATS_CERT and NATS_KEY")?);
        }
        Ok(self)
    }

    /// Applies the query of a URL, which is given without its `?`.
    pub(super) fn with_query(mut self, query: &str) -> Result<Self, TransportError> {
        let mut files = TlsFiles::default();
        let mut needs_tls = false;
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            if self.protocol == Protocol::Nats {
                return Err(invalid("a NATS URL has no query; see docs/reference/brokers.md"));
            }
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let value = percent_decode_str(value).decode_utf8_lossy();
            match (name, &*value) {
                // 0 would turn heartbeats off, and a lost connection would go unnoticed.
                ("heartbeat", seconds) => {
                    let expected = |_| invalid("`heartbeat` must be 0 to 65535 seconds");
                    self.heartbeat = NonZeroU16::new(seconds.parse().map_err(expected)?);
                }
                ("cacertfile", path) => files.authority = Some(path.into()),
                ("certfile", path) => files.certificate = Some(path.into()),
                ("keyfile", path) => files.key = Some(path.into()),
                // These ask for what happens anyway.
                ("verify", "verify_peer") => needs_tls = true,
                ("auth_mechanism", "external" | "EXTERNAL") if self.auth == Auth::None => {
                    needs_tls = true;
                }
                ("auth_mechanism", "plain" | "PLAIN") if self.auth != Auth::None => {}
                _ if IGNORED.contains(&name) => {}
                _ => return Err(unsupported(name)),
            }
        }
        match self.tls {
            Some(tls) => self.tls = Some(files.add_to(tls, "`certfile` and `keyfile`")?),
            None if needs_tls || files != TlsFiles::default() => {
                return Err(invalid("the URL's query has TLS settings, which require amqps://"));
            }
            None => {}
        }
        Ok(self)
    }
}

fn unsupported(name: &str) -> TransportError {
    // Any other text might be a misplaced secret.
    let is_name = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    let parameter = if is_name { format!("`{name:.40}`") } else { "a parameter".to_owned() };
    invalid(format!(
        "{parameter} in the URL's query is not supported as given; see docs/reference/brokers.md"
    ))
}
