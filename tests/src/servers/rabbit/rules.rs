//! A proxy that gives a node the rules of newer releases than the tests can install.
//!
//! It forwards both AMQP and the management API. Where it can, it alters a request so that
//! the node itself refuses it, with its own error and after the same partial work.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use fancy_regex::Regex;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{Management, RabbitServer};
use crate::servers::tls::connector;
use crate::servers::{acceptor, http};

/// In addition to these, a change of a user's permissions closes its connections.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The version that the management API reports.
    pub version: &'static str,
    /// A passive declare needs one of these permissions.
    pub lookup_permissions: &'static [&'static str],
    pub max_pattern_bytes: usize,
}

impl Rules {
    pub const NEWEST: Self = Self {
        version: "4.4.2",
        lookup_permissions: &["configure", "write", "read"],
        max_pattern_bytes: 4096,
    };
}

/// Dropping it closes its connections.
pub struct RulesProxy {
    /// Accepts AMQP with the node's certificate.
    pub address: SocketAddr,
    pub management: Management,
    _tasks: JoinSet<()>,
}

/// A user and a virtual host.
type Login = (String, String);

struct Shared {
    rules: Rules,
    node: SocketAddr,
    management: Management,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    /// Announces the logins whose permissions have changed.
    changes: broadcast::Sender<Login>,
}

impl RulesProxy {
    pub async fn start(node: &RabbitServer, rules: Rules) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            rules,
            node: node.address(),
            management: node.management().clone(),
            acceptor: acceptor(node.certificate())?,
            connector: connector(&node.fingerprint())?,
            changes: broadcast::Sender::new(1024),
        });
        let amqp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let api = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = amqp.local_addr()?;
        let management = node.management().at(api.local_addr()?);
        let router = axum::Router::new().fallback(forward_request).with_state(Arc::clone(&shared));
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { axum::serve(api, router).await.unwrap() });
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = amqp.accept().await {
                connections.spawn(forward_connection(client, Arc::clone(&shared)));
            }
        });
        Ok(Self { address, management, _tasks: tasks })
    }
}

async fn forward_request(
    State(shared): State<Arc<Shared>>,
    method: Method,
    uri: Uri,
    mut headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, Vec<u8>) {
    let path = uri.path();
    let is_change =
        method != Method::GET && (path.contains("permissions") || path.contains("definitions"));
    let before = if is_change { shared.permissions().await } else { BTreeMap::new() };

    headers.remove(header::CONTENT_LENGTH);
    let url = format!("http://{}{uri}", shared.management.address);
    let mut request = http::client().request(method, url).headers(headers);
    if let Ok(mut body) = serde_json::from_slice(&body) {
        invalidate_long_patterns(&mut body, shared.rules.max_pattern_bytes);
        request = request.body(body.to_string());
    }
    let Ok((status, mut response)) = http::send(request).await else {
        return (StatusCode::BAD_GATEWAY, Vec::new());
    };

    if is_change {
        let after = shared.permissions().await;
        for (login, _) in before.into_iter().filter(|(login, rows)| after.get(login) != Some(rows))
        {
            let _ = shared.changes.send(login);
        }
    }
    if let Ok(Value::Object(mut fields)) = serde_json::from_slice(&response) {
        for name in ["rabbitmq_version", "product_version"] {
            fields.entry(name).and_modify(|version| *version = shared.rules.version.into());
        }
        response = Value::Object(fields).to_string().into_bytes();
    }
    (StatusCode::from_u16(status).unwrap(), response)
}

/// Makes each pattern that is too long an invalid regular expression.
fn invalidate_long_patterns(value: &mut Value, limit: usize) {
    match value {
        Value::String(pattern) if pattern.len() > limit => pattern.push('('),
        Value::Array(rows) => rows.iter_mut().for_each(|row| invalidate_long_patterns(row, limit)),
        Value::Object(row) => row.values_mut().for_each(|it| invalidate_long_patterns(it, limit)),
        _ => {}
    }
}

async fn forward_connection(client: TcpStream, shared: Arc<Shared>) -> io::Result<()> {
    let node = TcpStream::connect(shared.node).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let client = shared.acceptor.accept(client).await?;
    let node = shared.connector.connect(Ipv4Addr::LOCALHOST.into(), node).await?;
    let (from_client, mut to_client) = tokio::io::split(client);
    let (mut from_node, to_node) = tokio::io::split(node);
    tokio::select! {
        result = shared.forward_frames(from_client, to_node) => result,
        result = tokio::io::copy(&mut from_node, &mut to_client) => result.map(drop),
    }
}

impl Shared {
    /// Returns the rows of permissions and topic permissions of each login.
    async fn permissions(&self) -> BTreeMap<Login, Vec<Value>> {
        let mut logins = BTreeMap::<_, Vec<_>>::new();
        for collection in ["permissions", "topic-permissions"] {
            let rows = self.management.get(&[collection]).await.unwrap_or_default();
            for row in rows.as_array().into_iter().flatten() {
                let [user, vhost] =
                    ["user", "vhost"].map(|key| row[key].as_str().unwrap().to_owned());
                logins.entry((user, vhost)).or_default().push(row.clone());
            }
        }
        logins.values_mut().for_each(|rows| rows.sort_by_key(Value::to_string));
        logins
    }

    /// Forwards a client's frames, until it closes the connection or its permissions change.
    async fn forward_frames(
        &self,
        mut client: impl AsyncRead + Unpin + Send,
        mut node: impl AsyncWrite + Unpin + Send,
    ) -> io::Result<()> {
        let mut protocol_header = [0; 8];
        client.read_exact(&mut protocol_header).await?;
        node.write_all(&protocol_header).await?;
        let mut changes = self.changes.subscribe();
        let mut login = Login::default();
        let mut lookups = Vec::new();
        loop {
            let mut frame = tokio::select! {
                frame = read_frame(&mut client) => frame?,
                () = async { while changes.recv().await.as_ref() != Ok(&login) {} } => return Ok(()),
            };
            match &mut frame[..] {
                // connection.start-ok, whose response is "\0user\0password" after a table and "PLAIN"
                [1, _, _, _, _, _, _, 0, 10, 0, 11, fields @ ..] => {
                    let table = u32::from_be_bytes(*fields.first_chunk().unwrap()) as usize;
                    let response = &fields[4 + table + 1 + "PLAIN".len() + 4..];
                    login.0 = text(response.split(|byte| *byte == 0).nth(1).unwrap());
                }
                // connection.open
                [1, _, _, _, _, _, _, 0, 10, 0, 40, length, fields @ ..] => {
                    login.1 = text(&fields[..usize::from(*length)]);
                    lookups = self.lookup_patterns(&login).await;
                }
                // exchange.declare, which has a type after its name, and queue.declare
                [1, _, _, _, _, _, _, 0, class @ (40 | 50), 0, 10, _, _, length, fields @ ..] => {
                    let (name, rest) = fields.split_at_mut(usize::from(*length));
                    let flags = if *class == 40 { 1 + usize::from(rest[0]) } else { 0 };
                    let name = text(name);
                    // Without the flag `passive`, the node demands the `configure` permission.
                    if !lookups.iter().any(|pattern| pattern.is_match(&name).unwrap()) {
                        rest[flags] &= !1;
                    }
                }
                _ => {}
            }
            node.write_all(&frame).await?;
            node.flush().await?;
        }
    }

    /// Returns patterns for the names that a login may declare passively.
    async fn lookup_patterns(&self, (user, vhost): &Login) -> Vec<Regex> {
        let row = self.management.get(&["permissions", vhost, user]).await.unwrap_or_default();
        let patterns = self.rules.lookup_permissions.iter().filter_map(|name| row[name].as_str());
        patterns.filter(|it| !it.is_empty()).map(|pattern| Regex::new(pattern).unwrap()).collect()
    }
}

/// Reads a frame: its type, channel, size, payload and end marker.
async fn read_frame(stream: &mut (impl AsyncRead + Unpin + Send)) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; 7];
    stream.read_exact(&mut frame).await?;
    let size = u32::from_be_bytes(*frame.last_chunk().unwrap()) as usize;
    frame.resize(7 + size + 1, 0);
    stream.read_exact(&mut frame[7..]).await?;
    Ok(frame)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
