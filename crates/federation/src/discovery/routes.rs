//! The HTTP routes that publish a realm's document and accept envelopes.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use bytes::Bytes;
use mesh_core::mx::DEFAULT_MAX_BYTES;
use parking_lot::RwLock;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::document::Document;

/// The document that a realm serves, which can be replaced at run time. Clones share it.
#[derive(Debug, Clone)]
pub struct PublishedDocument(Arc<RwLock<(Bytes, Duration)>>);

impl PublishedDocument {
    /// Publishes `document`.
    #[must_use]
    pub fn new(document: &Document) -> Self {
        let published = Self(Arc::default());
        published.replace(document);
        published
    }

    /// Replaces the document for all later requests.
    pub fn replace(&self, document: &Document) {
        *self.0.write() = (document.to_json().into(), document.max_age());
    }
}

/// Limits for the envelope endpoint.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RoutesOptions {
    /// Maximum size of an envelope in bytes. Default: 1 MiB.
    pub max_bytes: usize,
    /// Timeout for reading a request body. Default: 10 s.
    pub body_timeout: Duration,
    /// Maximum number of bodies read concurrently. Default: 64.
    pub concurrency: usize,
}

impl Default for RoutesOptions {
    fn default() -> Self {
        Self {
            max_bytes: DEFAULT_MAX_BYTES,
            body_timeout: Duration::from_secs(10),
            concurrency: 64,
        }
    }
}

struct Endpoint {
    envelopes: mpsc::Sender<Bytes>,
    options: RoutesOptions,
    permits: Semaphore,
}

/// Returns the MXDISC/1 routes (protocol §8): `GET /.well-known/mx` and, if `envelopes` is given,
/// `POST /mx/1/in`. That queue normally comes from
/// [`EdgeGateway::ingress`](crate::edge::EdgeGateway::ingress).
///
/// | Status of a POST | Meaning |
/// |---|---|
/// | 202 | The envelope is queued. The guards run later, and any reply goes to the sender's mailbox. |
/// | 408 | The body did not arrive in time. |
/// | 413 | The body is too large. |
/// | 415 | `Content-Type` is not `application/json`. This blocks cross-origin form posts. |
/// | 503 | The queue is full or closed, or too many bodies are being read. |
pub fn routes(
    document: PublishedDocument,
    envelopes: Option<mpsc::Sender<Bytes>>,
    options: &RoutesOptions,
) -> Router {
    let router = Router::new().route("/.well-known/mx", get(get_document)).with_state(document);
    let Some(envelopes) = envelopes else { return router };
    let permits = Semaphore::new(options.concurrency);
    let endpoint = Arc::new(Endpoint { envelopes, options: options.clone(), permits });
    router.route("/mx/1/in", post(post_envelope).with_state(endpoint))
}

async fn get_document(State(document): State<PublishedDocument>) -> impl IntoResponse {
    let (json, max_age) = document.0.read().clone();
    let headers = [(CONTENT_TYPE, "application/json"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    (headers, [(CACHE_CONTROL, format!("max-age={}", max_age.as_secs()))], json)
}

async fn post_envelope(
    State(endpoint): State<Arc<Endpoint>>,
    headers: HeaderMap,
    body: Body,
) -> StatusCode {
    let RoutesOptions { max_bytes, body_timeout, .. } = endpoint.options;
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = header(CONTENT_TYPE).split(';').next().unwrap_or_default();
    if !media_type.trim().eq_ignore_ascii_case("application/json") {
        return StatusCode::UNSUPPORTED_MEDIA_TYPE;
    }
    if header(CONTENT_LENGTH).parse::<u64>().is_ok_and(|length| length > max_bytes as u64) {
        return StatusCode::PAYLOAD_TOO_LARGE;
    }
    let Ok(_permit) = endpoint.permits.try_acquire() else {
        return StatusCode::SERVICE_UNAVAILABLE;
    };
    match timeout(body_timeout, to_bytes(body, max_bytes)).await {
        Err(_) => StatusCode::REQUEST_TIMEOUT,
        // The other possible cause is a broken connection, where the status is irrelevant.
        Ok(Err(_)) => StatusCode::PAYLOAD_TOO_LARGE,
        Ok(Ok(envelope)) => match endpoint.envelopes.try_send(envelope) {
            Ok(()) => StatusCode::ACCEPTED,
            Err(_) => StatusCode::SERVICE_UNAVAILABLE,
        },
    }
}
