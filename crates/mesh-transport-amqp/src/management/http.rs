//! Requests to the management API.

use std::error::Error;
use std::path::Path;
use std::time::Duration;
use std::{fmt, io, iter};

use futures_util::future::BoxFuture;
use mesh_core::credential::{Fingerprint, Secret, redact_url};
use mesh_core::json;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_transport_util::tls::{Tls, Trust};
use mesh_transport_util::{insecure_file_mode, read_credential_file};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, Method, StatusCode, Url, redirect};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{CLOSED, sanitize};

const TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout of a `POST`, because an import declares every queue before it returns.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(600);
/// Shorter than the 5 s after which the server may close an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
const READ_RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(250), Duration::from_secs(1)];
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;
const CHECK_URL: &str = "check that the URL is that of the broker's management API";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    url: Secret,
    fingerprint: Option<String>,
    ca: Option<String>,
}

#[derive(Clone)]
pub(super) struct Http {
    client: Client,
    /// Contains the login, which reqwest moves to the `Authorization` header.
    url: Url,
}

impl Http {
    pub(super) fn from_file(path: &Path) -> Result<Self, TransportError> {
        let name = redact_url(&path.to_string_lossy());
        let invalid = |detail: &str| {
            let error = TransportError::new(ErrorKind::Invalid, Operation::Manage);
            error.with_subject(&name).with_detail(detail.to_owned())
        };
        if let Some(insecure) = insecure_file_mode(path) {
            tracing::warn!(file = name, "insecure management file: {insecure}");
        }
        let bytes = read_credential_file(path)?;
        let text = mesh_core::text::decode(&bytes).map_err(|error| invalid(&error.to_string()))?;
        // The parser's error is dropped, because it could quote the password.
        let file: File = json::from_slice(text.as_bytes()).map_err(|_| {
            invalid("expected a JSON object with `url` and optional `fingerprint` or `ca`")
        })?;
        // An unencoded delimiter in the password would make a part of it the host.
        let is_valid = |url: &Url| {
            url.password().is_some()
                && ![Some(url.path()), url.query(), url.fragment()]
                    .iter()
                    .flatten()
                    .any(|part| part.contains('@'))
        };
        let expected =
            "expected https://USER:PASSWORD@HOST:PORT, with the password percent-encoded";
        let url = Url::parse(file.url.expose()).ok().filter(is_valid);
        let url = url.ok_or_else(|| invalid(expected))?;
        let trust = match (url.scheme(), file.fingerprint) {
            ("https", None) => match file.ca.filter(|ca| ca != "system") {
                Some(ca) => Trust::Roots(path.with_file_name("").join(ca)),
                None => Trust::SystemRoots,
            },
            ("https", Some(text)) => {
                let pin = text.parse::<Fingerprint>().map_err(|e| invalid(&e.to_string()))?;
                Trust::Pinned(pin.into())
            }
            // reqwest needs a TLS configuration even if no request uses it.
            ("http", _) if is_loopback(&url) => {
                Trust::Pinned(Fingerprint::from_bytes([0; 32]).into())
            }
            _ => return Err(invalid("the URL must use https://, or http:// with a loopback host")),
        };
        let client = Client::builder()
            .tls_backend_preconfigured(Tls::new(trust).client_config()?.as_ref().clone())
            .redirect(redirect::Policy::none())
            .no_proxy()
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build();
        Ok(Self { client: client.map_err(|error| invalid(&error.to_string()))?, url })
    }

    /// Reads a resource, or returns `None` if it does not exist.
    pub(super) async fn find<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: Option<&str>,
    ) -> Result<Option<T>, TransportError> {
        let body = self.read(path, query).await?;
        body.map(|body| json::from_slice(&body)).transpose().map_err(|_| self.unexpected(path))
    }

    /// Repeats a read after a server error. RabbitMQ fails to list something that is being deleted:
    /// an export of the definitions, for example, if anyone deletes a user meanwhile.
    async fn read(
        &self,
        path: &[&str],
        query: Option<&str>,
    ) -> Result<Option<Vec<u8>>, TransportError> {
        for delay in READ_RETRY_DELAYS {
            match self.send(Method::GET, path, query, None).await {
                Err(error) if error.kind() == ErrorKind::Broker && error.is_retryable() => {}
                result => return result,
            }
            tokio::time::sleep(delay).await;
        }
        self.send(Method::GET, path, query, None).await
    }

    /// Reads a resource that every RabbitMQ server has.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: Option<&str>,
    ) -> Result<T, TransportError> {
        self.find(path, query).await?.ok_or_else(|| self.unexpected(path))
    }

    pub(super) async fn put(&self, path: &[&str], body: &Value) -> Result<(), TransportError> {
        let response = self.send(Method::PUT, path, None, Some(body)).await?;
        response.map(drop).ok_or_else(|| self.unexpected(path))
    }

    pub(super) async fn post(&self, path: &[&str], body: &Value) -> Result<(), TransportError> {
        let response = self.send(Method::POST, path, None, Some(body)).await?;
        response.map(drop).ok_or_else(|| self.unexpected(path))
    }

    /// Deletes a resource if it exists.
    pub(super) async fn delete(&self, path: &[&str]) -> Result<(), TransportError> {
        self.send(Method::DELETE, path, None, None).await.map(drop)
    }

    /// Returns the body of the response, or `None` for status 404.
    fn send<'a>(
        &'a self,
        method: Method,
        path: &'a [&'a str],
        query: Option<&'a str>,
        body: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<Option<Vec<u8>>, TransportError>> {
        Box::pin(async move {
            let mut url = self.url.clone();
            url.set_query(query);
            if let Ok(mut segments) = url.path_segments_mut() {
                segments.pop_if_empty().push("api").extend(path);
            }
            let timeout = if method == Method::POST { IMPORT_TIMEOUT } else { TIMEOUT };
            let mut request = self.client.request(method, url).timeout(timeout);
            if let Some(body) = body {
                request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
            }
            let mut response = request.send().await.map_err(|error| self.unreachable(error))?;
            let mut body = Vec::new();
            while let Some(chunk) =
                response.chunk().await.map_err(|error| self.unreachable(error))?
            {
                if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                    let detail = format!("the response exceeds {MAX_RESPONSE_BYTES} bytes");
                    return Err(self.error(ErrorKind::TooLarge, detail));
                }
                body.extend_from_slice(&chunk);
            }
            let status = response.status();
            if status.is_success() || status == StatusCode::NOT_FOUND {
                return Ok(status.is_success().then_some(body));
            }
            let body: Value = json::from_slice(&body).unwrap_or_default();
            // A reason can quote a whole pattern as a list of numbers.
            let reason = body["reason"].as_str().map(sanitize);
            let detail = reason
                .as_ref()
                .map_or(format!("HTTP {status}"), |it| format!("HTTP {status}, {it:?}"));
            let denied = |check| {
                let hint = format!("check {check}, and that the user has the `administrator` tag");
                self.error(ErrorKind::Denied, format!("{detail}: {hint}"))
            };
            let error = match status {
                StatusCode::UNAUTHORIZED => denied("the password"),
                // This is also LavinMQ's response for a missing virtual host.
                StatusCode::FORBIDDEN => denied("that the virtual host exists"),
                _ if reason.is_none() => {
                    self.error(ErrorKind::Broker, format!("{detail}: {CHECK_URL}"))
                }
                _ => self.error(ErrorKind::Broker, detail),
            };
            Err(error.with_retryable(status.is_server_error()))
        })
    }

    pub(super) fn error(&self, kind: ErrorKind, detail: String) -> TransportError {
        let error = TransportError::new(kind, Operation::Manage);
        error.with_subject(self.url.origin().ascii_serialization()).with_detail(detail)
    }

    fn unexpected(&self, path: &[&str]) -> TransportError {
        let detail = format!("unexpected response for /api/{}: {CHECK_URL}", path.join("/"));
        self.error(ErrorKind::Broker, detail)
    }

    fn unreachable(&self, error: reqwest::Error) -> TransportError {
        let kind = if error.is_timeout() { ErrorKind::TimedOut } else { ErrorKind::Disconnected };
        let error: &(dyn Error + 'static) = &error.without_url();
        let cause = iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
        let cause = match cause.downcast_ref::<io::Error>() {
            Some(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => CLOSED.to_owned(),
            _ => cause.to_string(),
        };
        self.error(kind, format!("no response from the broker's management API: {cause}"))
    }
}

impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url.origin().ascii_serialization())
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
}
