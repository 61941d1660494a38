//! The JSON-RPC connection to the module: one message per line, in both directions.
//!
//! A `body` without a line feed can be *detached*: it then follows its message, after [`SEPARATOR`].
//! That saves both sides from escaping it, which takes longer than anything else they do with it.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::error::Error;
use crate::protocol::WithBody;

/// The longest line that the module may send, including its line feed.
pub(crate) const MAX_LINE_BYTES: usize = 8 << 20;
/// The number of lines that can wait to be written. Further senders wait.
const OUTPUT_QUEUE: usize = 64;
/// The unit separator, which JSON text cannot contain.
const SEPARATOR: char = '\x1f';

/// Any message from the module.
#[derive(Deserialize)]
struct Incoming {
    jsonrpc: String,
    id: Option<Box<RawValue>>,
    method: Option<String>,
    params: Option<Box<RawValue>>,
    result: Option<Box<RawValue>>,
    error: Option<Box<RawValue>>,
}

enum Accepted {
    Request(Request),
    /// The end of the input. A process that the module has forked can keep the pipe itself open.
    End,
    /// A response, or an unknown notification.
    Other,
}

/// A request from the module.
pub(crate) struct Request {
    pub(crate) id: Box<RawValue>,
    pub(crate) method: String,
    params: Option<Box<RawValue>>,
    body: Option<String>,
}

impl Request {
    pub(crate) fn params_with_body<T: WithBody>(&self) -> Result<T, Error> {
        Ok(self.body.iter().cloned().fold(self.params()?, T::attach))
    }

    pub(crate) fn params<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let params = self.params.as_deref().map_or("{}", RawValue::get);
        parse_object(params).map_err(Error::invalid_params)
    }
}

#[derive(Serialize)]
struct OutgoingRequest<'a, T> {
    jsonrpc: &'static str,
    id: u64,
    method: &'a str,
    params: OutgoingParams<'a, T>,
}

#[derive(Serialize)]
struct OutgoingParams<'a, T> {
    #[serde(flatten)]
    others: &'a T,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<&'a str>,
}

#[derive(Serialize)]
struct OutgoingResponse<'a> {
    jsonrpc: &'static str,
    id: &'a RawValue,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<&'a Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a Error>,
}

/// The `result` of a response and its detached body, or why there is none.
type Response = Result<(Box<RawValue>, Option<String>), String>;

pub(crate) struct Peer {
    output: mpsc::Sender<Vec<u8>>,
    next_id: AtomicU64,
    unanswered: Mutex<HashMap<u64, oneshot::Sender<Response>>>,
    pub(crate) detaches_bodies: AtomicBool,
    /// The module's process ID, if it has sent one.
    pub(crate) process_id: Mutex<Option<u32>>,
    /// Notified when the module has to exit.
    pub(crate) failed: Notify,
}

impl Peer {
    /// Returns the peer, and the future that writes its messages until `output` fails.
    pub(crate) fn new(
        output: impl AsyncWrite + Send + Unpin,
    ) -> (Self, impl Future<Output = io::Result<()>> + Send) {
        let (sender, lines) = mpsc::channel(OUTPUT_QUEUE);
        let peer = Self {
            output: sender,
            next_id: AtomicU64::new(1),
            unanswered: Mutex::default(),
            detaches_bodies: AtomicBool::new(false),
            process_id: Mutex::default(),
            failed: Notify::new(),
        };
        (peer, write_lines(lines, output))
    }

    /// Returns the module's next request, or `None` at the end of the input. Responses are passed to
    /// the callers of [`request`](Self::request).
    pub(crate) async fn receive(
        &self,
        input: &mut (impl AsyncBufRead + Send + Unpin),
    ) -> Option<Request> {
        let mut is_line_start = true;
        loop {
            let mut line = Vec::new();
            input.take(MAX_LINE_BYTES as u64).read_until(b'\n', &mut line).await.ok()?;
            let is_complete = line.ends_with(b"\n");
            if !is_complete && line.len() < MAX_LINE_BYTES {
                return None;
            }
            // The rest of an oversized line must not be taken for a message.
            if !std::mem::replace(&mut is_line_start, is_complete) {
                continue;
            }
            let message = match is_complete {
                true => self.accept(&line),
                false => Err(format!("the line is longer than {MAX_LINE_BYTES} bytes")),
            };
            match message {
                Ok(Accepted::Request(request)) => return Some(request),
                Ok(Accepted::End) => return None,
                Ok(Accepted::Other) => {}
                // The line may have been a response, whose handler would now seem to run forever.
                Err(error) => self.fail(&format!("it sent an invalid message: {error}")).await,
            }
        }
    }

    fn accept(&self, line: &[u8]) -> Result<Accepted, String> {
        let line = str::from_utf8(line).map_err(|error| error.to_string())?;
        let (message, body) = match line.trim_end_matches('\n').split_once(SEPARATOR) {
            Some((message, body)) => (message, Some(body.to_owned())),
            None => (line, None),
        };
        let Incoming { jsonrpc, id, method, params, result, error } = parse_object(message)?;
        if jsonrpc != "2.0" {
            return Err("`jsonrpc` is not \"2.0\"".to_owned());
        }
        if let Some(method) = method {
            return Ok(match id {
                Some(id) => Accepted::Request(Request { id, method, params, body }),
                None if method == "end" => Accepted::End,
                None => Accepted::Other,
            });
        }
        let id = id.and_then(|id| id.get().parse().ok());
        let caller = id.and_then(|id| self.unanswered.lock().remove(&id));
        let caller = caller.ok_or("the response has an unknown `id`")?;
        drop(caller.send(match (result, error) {
            (Some(result), None) => Ok((result, body)),
            (_, Some(error)) => Err(error.get().to_owned()),
            (None, None) => Err("no result".to_owned()),
        }));
        Ok(Accepted::Other)
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Sends a request, and waits for its response without a timeout.
    pub(crate) async fn request<T: WithBody>(
        &self,
        id: u64,
        method: &str,
        others: &(impl Serialize + Sync),
        body: Option<&str>,
    ) -> Result<T, String> {
        let (sender, response) = oneshot::channel();
        self.unanswered.lock().insert(id, sender);
        let detached = body.filter(|body| self.detaches(body));
        let params = OutgoingParams { others, body: body.filter(|_| detached.is_none()) };
        self.send(&OutgoingRequest { jsonrpc: "2.0", id, method, params }, detached).await;
        let result = response.await.unwrap_or_else(|error| Err(error.to_string()));
        result
            .and_then(|(result, body)| {
                Ok(body.into_iter().fold(parse_object(result.get())?, T::attach))
            })
            .map_err(|error| format!("invalid response to `{method}`: {error}"))
    }

    pub(crate) async fn respond(&self, id: &RawValue, mut outcome: Result<Value, Error>) {
        let result = outcome.as_mut().ok().and_then(Value::as_object_mut);
        let detaches = |body: &Value| body.as_str().is_some_and(|body| self.detaches(body));
        let detached = result
            .filter(|it| it.get("body").is_some_and(detaches))
            .and_then(|it| it.remove("body"));
        let result = outcome.as_ref().ok();
        let error = outcome.as_ref().err();
        self.send(
            &OutgoingResponse { jsonrpc: "2.0", id, result, error },
            detached.as_ref().and_then(Value::as_str),
        )
        .await;
    }

    pub(crate) async fn notify(&self, method: &str, params: Value) {
        self.send(&json!({ "jsonrpc": "2.0", "method": method, "params": params }), None).await;
    }

    /// Tells the module to exit. Its events stay held until it has.
    pub(crate) async fn fail(&self, reason: &str) {
        tracing::error!("stopping the module, because {reason}");
        self.failed.notify_one();
        self.notify("exit", json!({ "message": reason })).await;
    }

    fn detaches(&self, body: &str) -> bool {
        self.detaches_bodies.load(Ordering::Relaxed) && !body.contains('\n')
    }

    async fn send(&self, message: &(impl Serialize + Sync), detached: Option<&str>) {
        // These types always serialize.
        let mut line = serde_json::to_string(message).unwrap_or_default();
        if let Some(body) = detached {
            line.reserve(body.len() + 2);
            line.push(SEPARATOR);
            line.push_str(body);
        }
        line.push('\n');
        // If the writer has stopped, the process is about to exit.
        drop(self.output.send(line.into_bytes()).await);
    }
}

/// Deserializes a JSON object. serde would also build a struct from an array.
fn parse_object<T: DeserializeOwned>(json: &str) -> Result<T, String> {
    if !json.trim_ascii_start().starts_with('{') {
        return Err("expected a JSON object".to_owned());
    }
    serde_json::from_str(json).map_err(|error| error.to_string())
}

/// Writes all waiting lines at once, which saves system calls under load.
async fn write_lines(
    mut lines: mpsc::Receiver<Vec<u8>>,
    mut output: impl AsyncWrite + Send + Unpin,
) -> io::Result<()> {
    let mut batch = Vec::new();
    while lines.recv_many(&mut batch, OUTPUT_QUEUE).await > 0 {
        output.write_all(&batch.concat()).await?;
        output.flush().await?;
        batch.clear();
    }
    Ok(())
}
