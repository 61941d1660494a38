//! The web server of `mesh console` and `mesh demo --console`.
//!
//! The page in `page/` contains no data. It takes the token from the fragment of its URL, which a
//! browser never sends, and presents it with each request to `/api`. A cookie would also go to
//! every other server on this machine.

use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get};
use bytes::Bytes;
use mesh_core::port::Clock as _;
use mesh_cutover::Phase;
use mesh_transport_util::SystemClock;
use serde::Serialize;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use crate::shell::style::STRONG;
use crate::shell::{CommandOutput, Exit, Failure, Shell};

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, media type and text of each file of the page.
const FILES: [(&str, &str, &str); 6] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/console.css", "text/css; charset=utf-8", include_str!("page/console.css")),
    ("/console.js", SCRIPT, include_str!("page/console.js")),
    ("/dom.js", SCRIPT, include_str!("page/dom.js")),
    ("/graph.js", SCRIPT, include_str!("page/graph.js")),
    ("/panels.js", SCRIPT, include_str!("page/panels.js")),
];

const RESPONSE_HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        // With Trusted Types required and no policy allowed, no script can turn text into markup.
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

/// The number of requests that share one reading. Further ones wait for the next.
const MAX_WAITING: usize = 64;

/// One reading of a mesh. A part that could not be read is an `Err`, and never an earlier value.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Snapshot {
    pub(crate) name: String,
    /// When the reading ended, in milliseconds. The page divides counters by its differences.
    pub(crate) time: i64,
    /// The JSON form of `mesh status`.
    pub(crate) status: Result<Box<RawValue>, Failure>,
    pub(crate) flows: Box<RawValue>,
    pub(crate) phase: Phase,
    /// Present while a cutover is under way.
    pub(crate) cutover: Option<Result<Value, Failure>>,
    /// The options that select this bus in a shell command. Empty with a person's credential.
    pub(crate) options: String,
    /// Whether the reader may see the errors and bodies of dead letters.
    pub(crate) has_contents: bool,
    /// What the demo is doing.
    pub(crate) caption: Option<String>,
    /// Whether this is the last frame of the demo.
    pub(crate) has_ended: bool,
}

impl Snapshot {
    /// Returns a reading without a cutover.
    pub(crate) fn new(
        name: &str,
        status: Result<impl Serialize, Failure>,
        flows: impl Serialize,
    ) -> Self {
        Self {
            name: name.to_owned(),
            time: SystemClock::new().now().as_millis(),
            status: status.map(|status| to_json(&status)),
            flows: to_json(&flows),
            phase: Phase::Idle,
            cutover: None,
            options: String::new(),
            has_contents: true,
            caption: None,
            has_ended: false,
        }
    }
}

/// Serialises a reading. That cannot fail, because the keys of all its maps are strings.
fn to_json(reading: &impl Serialize) -> Box<RawValue> {
    to_raw_value(reading).unwrap_or_default()
}

#[derive(Debug, Serialize)]
struct Listening {
    url: String,
}

impl CommandOutput for Listening {
    const SCHEMA: &'static str = "mesh.console/1";
}

impl fmt::Display for Listening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Open {STRONG}{}{STRONG:#}\nPress Ctrl-C to stop the console.", self.url)
    }
}

/// A console that is listening.
pub(crate) struct Console {
    listener: TcpListener,
    token: String,
}

impl Console {
    /// Listens on `port`, or on a free port if that is 0, and prints the URL with a new token. Whatever
    /// `ip` is, a request must be addressed to 127.0.0.1 or localhost.
    pub(crate) async fn listen(
        ip: Ipv4Addr,
        port: u16,
        shell: &mut Shell,
    ) -> Result<Self, Failure> {
        let failed = |error| {
            let message = format!("cannot listen on {ip}:{port}: {error}");
            Failure::new(message, "choose another port with --port")
        };
        let listener = TcpListener::bind((ip, port)).await.map_err(failed)?;
        let port = listener.local_addr().map_err(failed)?.port();
        let token = format!("{:032x}", rand::random::<u128>());
        shell.print(&Listening { url: format!("http://127.0.0.1:{port}/#{token}") })?;
        Ok(Self { listener, token })
    }

    /// Serves the page until the future is dropped. The bus is read only when a page asks.
    pub(crate) async fn serve<S: Serialize, D: Serialize>(
        self,
        snapshot: impl AsyncFn() -> S,
        dead_letters: impl AsyncFn() -> D,
    ) -> Result<Exit, Failure> {
        let (snapshot_route, snapshot_requests) = queue_requests();
        let (letters_route, letter_requests) = queue_requests();
        let mut router = Router::new()
            .route("/api/snapshot", snapshot_route)
            .route("/api/dead-letters", letters_route);
        for (path, media_type, text) in FILES {
            let file = move || async move { ([(header::CONTENT_TYPE, media_type)], text) };
            router = router.route(path, get(file));
        }
        let router = router.layer(middleware::from_fn_with_state(Arc::new(self.token), guard));
        tokio::select! {
            _ = axum::serve(self.listener, router).into_future() => {}
            () = answer(snapshot_requests, snapshot) => {}
            () = answer(letter_requests, dead_letters) => {}
        }
        Err(Failure::new("the console's server has stopped", "set MESH_LOG=debug for details"))
    }
}

type Requests = mpsc::Receiver<oneshot::Sender<Bytes>>;

/// Returns a route whose requests wait for [`answer`].
fn queue_requests() -> (MethodRouter, Requests) {
    let (queue, requests) = mpsc::channel(MAX_WAITING);
    let route = get(move || async move {
        let (reply, body) = oneshot::channel::<Bytes>();
        // If the queue is closed, this drops `reply`, which fails the request below.
        drop(queue.send(reply).await);
        let body = body.await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
        Ok::<_, StatusCode>(([(header::CONTENT_TYPE, "application/json")], body))
    });
    (route, requests)
}

/// Answers all waiting requests with one new reading. However many pages are open, the broker
/// serves one reading at a time, and a page that closes does not cancel it halfway.
async fn answer<T: Serialize>(mut requests: Requests, read: impl AsyncFn() -> T) {
    let mut waiting = Vec::new();
    while requests.recv_many(&mut waiting, MAX_WAITING).await > 0 {
        let body = Bytes::copy_from_slice(to_json(&read().await).get().as_bytes());
        waiting.drain(..).for_each(|reply| drop(reply.send(body.clone())));
    }
}

/// Refuses foreign requests, and adds the security headers to every response.
async fn guard(State(token): State<Arc<String>>, request: Request, next: Next) -> Response {
    let needs_token = request.uri().path().starts_with("/api/");
    let mut response = if !is_local(request.headers()) {
        (StatusCode::FORBIDDEN, "open the URL that the console printed\n").into_response()
    } else if needs_token && !has_token(request.headers(), &token) {
        (StatusCode::UNAUTHORIZED, "the token is missing or wrong\n").into_response()
    } else {
        next.run(request).await
    };
    for (name, value) in RESPONSE_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Checks `Host` against DNS rebinding, and `Origin` against other sites' scripts. The port may
/// differ from the console's own, as it does behind an SSH tunnel.
fn is_local(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) else {
        return false;
    };
    let name = host.rsplit_once(':').map_or(host, |(name, _port)| name);
    let own_origin = format!("http://{host}");
    let is_same_origin = headers.get(header::ORIGIN).is_none_or(|origin| *origin == own_origin);
    matches!(name, "127.0.0.1" | "localhost") && is_same_origin
}

/// Compares hashes, so that the time taken reveals nothing about the token.
fn has_token(headers: &HeaderMap, token: &str) -> bool {
    let expected = Sha256::digest(format!("Bearer {token}"));
    headers.get(header::AUTHORIZATION).is_some_and(|it| Sha256::digest(it.as_bytes()) == expected)
}
