//! Checks of a server that someone else runs, through its client port alone (protocol §4).
//!
//! They use two features that every account has: the requests under `$SYS.REQ.ACCOUNT.PING`, which
//! each server answers about the caller's own account, and message tracing.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::{Client, HeaderMap, Subscriber};
use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use mesh_core::credential::ServerAddress;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::subject::Subject;
use mesh_core::topology::{Export, Inbox};
use mesh_transport_util::Endpoint;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::dial::{Dialer, Members};
use crate::error::sanitize;
use crate::options::NatsOptions;

/// How long the connected server may take to answer.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for a further member's answer. A client cannot know how many there are.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
/// How often a message between accounts or members is sent. A new subscription takes a moment to
/// reach the other members.
const ATTEMPTS: usize = 4;
/// How often a load balancer is dialled for each member behind it.
const DIALS_PER_MEMBER: usize = 5;
const CLIENTS_PER_PAGE: usize = 1024;
const PAYLOAD: &str = "probe";

/// What a server tells a client before it logs in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Greeting {
    /// The version of nats-server. The text is untrusted.
    pub version: String,
    /// The name of the server's cluster, if it is part of one.
    pub cluster: Option<String>,
    /// Whether clients must log in.
    pub auth_required: bool,
    /// Whether clients must present a certificate.
    pub tls_verify: bool,
    /// Whether JetStream is enabled.
    pub jetstream: bool,
    /// Whether messages can have headers.
    pub headers: bool,
    /// The largest message, in bytes.
    pub max_payload: u64,
}

/// A client in the account of a [`NatsProbe`]. The texts are untrusted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ProbedClient {
    /// The user's name or, with JWT accounts, its public key.
    pub authorized_user: String,
    /// The name that the client gave its connection. This crate uses the principal.
    pub name: String,
}

/// A connection that inspects its own account, on every member of the cluster.
///
/// It never reconnects. Its user needs the
/// [probe's permissions](mesh_core::permissions::AnnotatedPermissions::for_probe).
#[derive(Debug)]
pub struct NatsProbe {
    client: Client,
    inbox: Inbox,
    /// The addresses that the server has announced.
    announced: Members,
}

#[derive(Deserialize)]
struct Answer<T> {
    server: AnsweringServer,
    data: T,
}

#[derive(Deserialize)]
struct AnsweringServer {
    id: String,
    name: String,
    cluster: Option<String>,
}

impl NatsProbe {
    /// Reads the greeting of the first server that answers, and verifies its certificate.
    ///
    /// # Errors
    /// `Denied` if the server has no TLS or is not trusted, and `TimedOut` or `Disconnected` if it is
    /// unreachable or expects TLS first.
    pub fn greet(endpoint: &Endpoint) -> BoxFuture<'_, Result<Greeting, TransportError>> {
        Box::pin(async move {
            let dialer = &Dialer {
                endpoint,
                options: &NatsOptions::default(),
                members: &Members::default(),
            };
            let greet = |server| async move {
                let opening = async { dialer.secure(dialer.reach(&server).await?).await };
                let opened = timeout(TIMEOUT, opening).await;
                let (_socket, info) = opened.map_err(|_| no_answer("the connection"))??;
                serde_json::from_value(info).map_err(failed)
            };
            endpoint.connect_any(1, greet).await
        })
    }

    /// Logs in at the first server that accepts the endpoint's user.
    ///
    /// # Errors
    /// Fails like [`connect`](crate::connect()), but does not check the server's version.
    pub async fn connect(endpoint: &Endpoint) -> Result<Self, TransportError> {
        endpoint.connect_any(1, |server| Self::dial(endpoint, server)).await
    }

    /// Logs in as the user of `endpoint` at as many of the cluster's `members` as possible, and
    /// returns the connections by the names of their servers.
    ///
    /// It tries the endpoint's addresses and those that this connection's server announces. If fewer
    /// than `members` answer, they are taken for load balancers and dialled several more times.
    ///
    /// # Errors
    /// Fails if this connection is lost.
    pub async fn connect_to_members(
        &self,
        endpoint: &Endpoint,
        members: usize,
    ) -> Result<BTreeMap<String, Self>, TransportError> {
        // The server announces the members only after it has confirmed the login.
        self.round_trip().await?;
        let addresses = self.announced.add_to(endpoint).servers;
        let dial = |server: &ServerAddress| timeout(TIMEOUT, Self::dial(endpoint, server.clone()));
        let mut results = join_all(addresses.iter().map(dial)).await;

        let mut answering = Vec::new();
        for (address, result) in addresses.iter().zip(&results) {
            match result {
                Ok(Ok(_)) => answering.push(address),
                Ok(Err(error)) if error.kind() == ErrorKind::Denied => answering.push(address),
                _ => {}
            }
        }
        if answering.len() < members {
            let repeats = answering.into_iter().cycle().take(members * DIALS_PER_MEMBER);
            results.extend(join_all(Vec::from_iter(repeats.map(dial))).await);
        }

        let probes = results.into_iter().flatten().flatten();
        Ok(probes.map(|probe| (sanitize(&probe.client.server_info().server_name), probe)).collect())
    }

    /// Waits until everything that the server has sent so far has been read.
    async fn round_trip(&self) -> Result<(), TransportError> {
        let (inbox, mut echoes) = self.new_inbox().await?;
        self.client.publish(inbox, PAYLOAD.into()).await.map_err(failed)?;
        let echo = timeout(TIMEOUT, echoes.next()).await.ok().flatten();
        echo.map(drop).ok_or_else(|| no_answer("an echo"))
    }

    fn dial(
        endpoint: &Endpoint,
        server: ServerAddress,
    ) -> BoxFuture<'_, Result<Self, TransportError>> {
        Box::pin(async move {
            let announced = Members::default();
            let dialer = Dialer { endpoint, options: &NatsOptions::default(), members: &announced };
            let (client, _) = dialer.dial(dialer.reach(&server).await?, |_| {}).await?;
            Ok(Self { client, inbox: Inbox::for_principal(&endpoint.principal), announced })
        })
    }

    /// Returns whether the server is part of a cluster.
    #[must_use]
    pub fn is_clustered(&self) -> bool {
        self.client.server_info().cluster.is_some()
    }

    /// Returns the name of each member that answers, and whether it has this user's account.
    /// A cluster is asked again for two seconds while fewer than `expected` members have answered.
    ///
    /// # Errors
    /// Fails if not even the connected server answers.
    pub async fn members(&self, expected: usize) -> Result<BTreeMap<String, bool>, TransportError> {
        #[derive(Deserialize)]
        struct Statz {
            account_statz: Option<Vec<Value>>,
        }
        let request = json!({ "include_unused": true });
        let answers = self.ask_members::<Statz>("STATZ", request, expected).await?;
        let describe = |Answer { server, data }: Answer<Statz>| {
            (sanitize(&server.name), !data.account_statz.unwrap_or_default().is_empty())
        };
        Ok(answers.into_iter().map(describe).collect())
    }

    /// Returns the clients in this user's account on each member that answers, by its name.
    /// It waits for `expected` members like [`members`](Self::members).
    ///
    /// # Errors
    /// Fails if not even the connected server answers.
    pub async fn clients(
        &self,
        expected: usize,
    ) -> Result<BTreeMap<String, Vec<ProbedClient>>, TransportError> {
        #[derive(Deserialize)]
        struct Connz {
            connections: Option<Vec<ProbedClient>>,
        }
        let mut clients = BTreeMap::<_, Vec<_>>::new();
        let mut offset = 0;
        loop {
            let request = json!({ "auth": true, "offset": offset, "limit": CLIENTS_PER_PAGE });
            let answers = self.ask_members::<Connz>("CONNZ", request, expected).await?;
            for Answer { server, data } in answers {
                let on_member = clients.entry(sanitize(&server.name)).or_default();
                on_member.extend(data.connections.unwrap_or_default());
            }
            offset += CLIENTS_PER_PAGE;
            if clients.values().all(|on_member| on_member.len() < offset) {
                return Ok(clients);
            }
        }
    }

    /// Returns whether an export works between this user's account, EDGE, and that of `bus`.
    /// Nothing is stored in a stream.
    ///
    /// # Errors
    /// Fails if a connection is lost, or the server does not answer a trace.
    pub async fn imports(&self, bus: &Self, export: &Export) -> Result<bool, TransportError> {
        let subject = export.probe_subject().as_str().to_owned();
        match export {
            Export::Stream(_) => self.receives_from(bus, subject).await,
            Export::StreamedService(_) => self.gets_several_replies_from(bus, subject).await,
            _ => self.is_traced_to_another_account(subject).await,
        }
    }

    /// Returns whether a stream receives what this user publishes on `subject`. The message expects
    /// another stream, so the stream refuses it and stores nothing.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub async fn reaches_stream(&self, subject: &Subject) -> Result<bool, TransportError> {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Expected-Stream", "~probe");
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            let (inbox, mut replies) = self.new_inbox().await?;
            let subject = subject.as_str().to_owned();
            let sent = self.client.publish_with_reply_and_headers(
                subject,
                inbox,
                headers.clone(),
                "".into(),
            );
            sent.await.map_err(failed)?;
            match timeout_at(deadline, replies.next()).await {
                Ok(Some(reply)) if reply.status.is_none() => return Ok(true),
                // Nobody listens while the stream elects a leader.
                _ => sleep(QUIET_PERIOD).await,
            }
        }
        Ok(false)
    }

    async fn is_traced_to_another_account(&self, subject: String) -> Result<bool, TransportError> {
        let (inbox, mut traces) = self.new_inbox().await?;
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Trace-Dest", inbox);
        headers.insert("Nats-Trace-Only", "true");
        self.client.publish_with_headers(subject, headers, "".into()).await.map_err(failed)?;

        let trace = timeout(TIMEOUT, traces.next()).await.ok().flatten();
        let trace = trace.ok_or_else(|| no_answer("a message trace"))?;
        let trace: Value = serde_json::from_slice(&trace.payload).map_err(failed)?;
        let mut events = trace["events"].as_array().into_iter().flatten();
        // `si` stands for a service import.
        Ok(events.any(|event| event["type"] == "si"))
    }

    async fn receives_from(&self, bus: &Self, subject: String) -> Result<bool, TransportError> {
        let mut messages = self.client.subscribe(subject.clone()).await.map_err(failed)?;
        self.client.flush().await.map_err(failed)?;
        for _ in 0..ATTEMPTS {
            bus.client.publish(subject.clone(), PAYLOAD.into()).await.map_err(failed)?;
            if next_probe(&mut messages).await.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A trace would not show the response type, without which each pull delivers only one event.
    async fn gets_several_replies_from(
        &self,
        bus: &Self,
        subject: String,
    ) -> Result<bool, TransportError> {
        let mut requests = bus.client.subscribe(subject.clone()).await.map_err(failed)?;
        bus.client.flush().await.map_err(failed)?;
        for _ in 0..ATTEMPTS {
            let (inbox, mut replies) = self.new_inbox().await?;
            let sent = self.client.publish_with_reply(subject.clone(), inbox, PAYLOAD.into());
            sent.await.map_err(failed)?;
            // The requests of another command's probe are answered too, which does no harm.
            let Some(reply) = next_probe(&mut requests).await.and_then(|it| it.reply) else {
                continue;
            };
            for _ in 0..2 {
                bus.client.publish(reply.clone(), PAYLOAD.into()).await.map_err(failed)?;
            }
            if next_probe(&mut replies).await.is_some() && next_probe(&mut replies).await.is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Collects the answers of the connected server's cluster. Other clusters and leaf nodes that
    /// share its system account answer too, but need not have the mesh's accounts.
    async fn ask_members<T: DeserializeOwned>(
        &self,
        kind: &str,
        request: Value,
        expected: usize,
    ) -> Result<Vec<Answer<T>>, TransportError> {
        let subject = format!("$SYS.REQ.ACCOUNT.PING.{kind}");
        let (inbox, mut replies) = self.new_inbox().await?;
        let own = self.client.server_info();
        // By server ID. A busy member's late answer to an earlier attempt counts too.
        let mut answers = BTreeMap::new();
        let mut deadline = Instant::now() + TIMEOUT;
        for _ in 0..ATTEMPTS {
            let body = request.to_string().into();
            let sent = self.client.publish_with_reply(subject.clone(), inbox.clone(), body);
            sent.await.map_err(failed)?;
            while let Ok(Some(reply)) = timeout_at(deadline, replies.next()).await {
                let Ok(answer) = serde_json::from_slice::<Answer<T>>(&reply.payload) else {
                    continue;
                };
                if own.cluster.is_none() && answer.server.id == own.server_id {
                    return Ok(vec![answer]);
                }
                if own.cluster.is_some() && answer.server.cluster == own.cluster {
                    answers.insert(answer.server.id.clone(), answer);
                    deadline = Instant::now() + QUIET_PERIOD;
                }
            }
            if answers.is_empty() {
                return Err(no_answer(&subject));
            }
            if answers.len() >= expected {
                break;
            }
            deadline = Instant::now() + QUIET_PERIOD;
        }
        Ok(answers.into_values().collect())
    }

    /// Subscribes to an echo subject, because a user must be allowed to publish to the destination of
    /// its traces.
    async fn new_inbox(&self) -> Result<(String, Subscriber), TransportError> {
        let inbox = self.inbox.echo(rand::random()).as_str().to_owned();
        let replies = self.client.subscribe(inbox.clone()).await.map_err(failed)?;
        Ok((inbox, replies))
    }
}

/// Returns the next message from a probe, ignoring the server's status messages.
async fn next_probe(subscriber: &mut Subscriber) -> Option<async_nats::Message> {
    let deadline = Instant::now() + QUIET_PERIOD;
    loop {
        let message = timeout_at(deadline, subscriber.next()).await.ok()??;
        if message.payload == PAYLOAD {
            return Some(message);
        }
    }
}

fn no_answer(request: &str) -> TransportError {
    TransportError::new(ErrorKind::TimedOut, Operation::Inspect)
        .with_detail(format!("the server did not answer {request} within {TIMEOUT:?}"))
}

fn failed(error: impl std::error::Error) -> TransportError {
    TransportError::new(ErrorKind::Broker, Operation::Inspect)
        .with_detail(sanitize(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use mesh_tests::servers::nats::{ClientActivity, FakeConfig, FakeNats};
    use tokio::io::copy_bidirectional;
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    use super::*;

    async fn member(name: &str) -> FakeNats {
        FakeNats::start(FakeConfig::new().info("server_name", name)).await.unwrap()
    }

    /// Returns the line `SUB <subject> <sid>`.
    async fn next_subscription(server: &FakeNats) -> String {
        loop {
            match server.next_event().await.unwrap() {
                ClientActivity::Line(line) if line.starts_with("SUB ") => return line,
                _ => {}
            }
        }
    }

    /// Announces `addresses` as late as a server can: just before it answers the first message.
    async fn announce_late(server: &FakeNats, addresses: &[SocketAddr]) {
        let subscription = next_subscription(server).await;
        let info = json!({ "connect_urls": addresses });
        let echo = subscription.replacen("SUB", "MSG", 1);
        assert_eq!(server.broadcast(format!("INFO {info}\r\n{echo} 0\r\n\r\n")), 1);
    }

    /// Returns the names of the two members, as far as they can be reached from `address`.
    async fn reach(address: SocketAddr, first: &FakeNats, announced: &[SocketAddr]) -> Vec<String> {
        let endpoint = format!("nats://{address}").parse().unwrap();
        let probe = NatsProbe::connect(&endpoint).await.unwrap();
        let (members, ()) =
            tokio::join!(probe.connect_to_members(&endpoint, 2), announce_late(first, announced));
        members.unwrap().into_keys().collect()
    }

    #[tokio::test]
    async fn member_that_misses_a_request_is_asked_again() {
        let server = FakeNats::start(FakeConfig::new().info("cluster", "c")).await.unwrap();
        let endpoint = format!("nats://{}", server.address()).parse().unwrap();
        let probe = NatsProbe::connect(&endpoint).await.unwrap();
        let answer_one_request_each = async {
            let prefix = next_subscription(&server).await.replacen("SUB", "MSG", 1);
            for name in ["n1", "n2"] {
                while !matches!(server.next_event().await.unwrap(), ClientActivity::Publish(_)) {}
                let member = json!({ "id": name, "name": name, "cluster": "c" });
                let body = json!({ "server": member, "data": {} }).to_string();
                assert_eq!(server.broadcast(format!("{prefix} {}\r\n{body}\r\n", body.len())), 1);
            }
        };
        let (members, ()) = tokio::join!(probe.members(2), answer_one_request_each);
        assert_eq!(Vec::from_iter(members.unwrap().into_keys()), ["n1", "n2"]);
    }

    #[tokio::test]
    async fn members_that_are_announced_after_the_login_are_reached() {
        let first = member("n1").await;
        let second = member("n2").await;
        let announced = [first.address(), second.address()];
        assert_eq!(reach(first.address(), &first, &announced).await, ["n1", "n2"]);
    }

    #[tokio::test]
    async fn members_that_announce_unreachable_addresses_are_reached_through_a_load_balancer() {
        let first = member("n1").await;
        let second = member("n2").await;
        let balancer = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = balancer.local_addr().unwrap();
        let backends = [first.address(), second.address()];
        tokio::spawn(async move {
            for backend in backends.into_iter().cycle() {
                let (mut client, _) = balancer.accept().await.unwrap();
                let mut server = TcpStream::connect(backend).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
            }
        });
        // A socket that does not listen refuses connections.
        let private = TcpSocket::new_v4().unwrap();
        private.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        assert_eq!(reach(address, &first, &[private.local_addr().unwrap()]).await, ["n1", "n2"]);
    }
}
