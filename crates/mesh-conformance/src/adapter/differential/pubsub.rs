//! Publish/subscribe and request operations, and the session that performs them.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::pending;
use futures_util::stream::select_all;
use mesh_core::identity::Responder;
use mesh_core::message::{Headers, Message};
use mesh_core::port::{
    Call, Calls, Capability, Connection, ErrorKind, PublishOptions, ServeOptions, SubscribeOptions,
    Subscription,
};
use mesh_testkit::fixtures::{
    filter, group, header, message, module, module_name, permissions, subject,
};

use super::driver::{Output, Session, Snapshot, describe, describe_message, drain, pick, status};
use crate::adapter::context::{Context, Failure, Fixture};

/// An operation by one of three clients: two without restrictions, and a guest with limited
/// permissions.
///
/// `by` is the index of the client. The other numbers are also indices, for example into the
/// subjects or tools. Every index wraps around if it is out of range. If there is nothing to
/// select, the operation does nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum CoreOperation {
    /// Subscribes, optionally in one of two queue groups.
    Subscribe { by: u8, filter: u8, group: Option<u8> },
    /// Serves one of two tools.
    Serve { by: u8, tool: u8 },
    /// Drops a subscription or a served tool.
    Drop { open: u8 },
    /// Publishes to one of four subjects.
    Publish { by: u8, to: u8, mode: PublishMode },
    /// Sends a request, which the responder treats according to `reply`.
    Request { by: u8, tool: u8, reply: ResponderMode },
    /// Closes the client's connection.
    Close { by: u8 },
    /// Reconnects a closed client.
    Reconnect { by: u8 },
}

/// The options and content of a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PublishMode {
    /// The default options.
    Plain,
    /// Fails if there is no subscriber.
    RequireReceiver,
    /// With a reply subject.
    Reply,
    /// Both of the above, which is invalid.
    ReplyAndRequireReceiver,
    /// With a reply subject that is reserved for the broker.
    ReservedReply,
    /// With a header that is reserved for the broker.
    ReservedHeader,
    /// With a payload that is one byte too large.
    Oversized,
}

/// The behaviour of a responder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponderMode {
    /// Replies at once.
    Reply,
    /// Drops the request.
    Ignore,
    /// Replies after the caller has timed out.
    Late,
    /// Replies with a payload that is one byte too large.
    Oversized,
}

/// The timeout of a request that will get no reply.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
/// The node and module of each client.
const CLIENTS: [(&str, &str); 3] = [("n1", "mail"), ("n2", "mail"), ("n1", "guest")];
const SUBJECTS: [&str; 4] = ["room.a", "room.b", "room.b.c", "hall"];
const FILTERS: [&str; 6] = ["room.a", "room.*", "room.>", "*.b", "hall", "mesh.tools.mail.send"];
const EXACT_FILTERS: [&str; 3] = ["room.a", "hall", "mesh.tools.mail.send"];
/// The subject and module of each tool.
const TOOLS: [(&str, &str); 2] =
    [("mesh.tools.mail.send", "mail"), ("mesh.tools.guest.look", "guest")];

struct Subscriber {
    client: usize,
    filter: &'static str,
    source: Source,
    received: Vec<String>,
    errors: Vec<String>,
}

enum Source {
    /// With the queue group, if any.
    Messages(Subscription, Option<&'static str>),
    Requests(Calls),
    Ended,
}

impl Subscriber {
    fn serves(&self, subject: &str) -> bool {
        self.filter == subject && matches!(self.source, Source::Requests(_))
    }
}

struct Client {
    connection: Connection,
    is_closed: bool,
}

pub(super) struct CoreSession {
    fixture: Fixture,
    shared: Vec<Capability>,
    clients: Vec<Client>,
    subscribers: Vec<Subscriber>,
    /// The messages that any member of each queue group received.
    groups: BTreeMap<&'static str, Vec<String>>,
    sent: u64,
    too_slow: Option<String>,
}

#[async_trait]
impl Session for CoreSession {
    type Config = ();
    type Operation = CoreOperation;

    async fn open(context: &Context<'_>, shared: &[Capability], (): ()) -> Result<Self, Failure> {
        let mut session = Self {
            fixture: context.start_core().await?,
            shared: shared.to_vec(),
            clients: Vec::new(),
            subscribers: Vec::new(),
            groups: BTreeMap::new(),
            sent: 0,
            too_slow: None,
        };
        for client in 0..CLIENTS.len() {
            let connection = session.connect(client).await?;
            session.clients.push(Client { connection, is_closed: false });
        }
        Ok(session)
    }

    async fn apply(&mut self, operation: CoreOperation) -> Output {
        let client = |by: u8| usize::from(by) % CLIENTS.len();
        let tool = |index: u8| TOOLS[usize::from(index) % TOOLS.len()];
        match operation {
            CoreOperation::Serve { .. } | CoreOperation::Request { .. }
                if !self.has(Capability::Requests) =>
            {
                Ok(String::new())
            }
            CoreOperation::Subscribe { by, filter, group } => {
                self.subscribe(client(by), filter, group).await
            }
            CoreOperation::Serve { by, tool: index } => self.serve(client(by), tool(index).0).await,
            CoreOperation::Drop { open } => self.unsubscribe(open).await,
            CoreOperation::Publish { by, to, mode } => self.publish(client(by), to, mode).await,
            CoreOperation::Request { by, tool: index, reply } => {
                self.request(client(by), tool(index), reply).await
            }
            CoreOperation::Close { by } => self.close(client(by)).await,
            CoreOperation::Reconnect { by } => {
                if self.clients[client(by)].is_closed {
                    let connection = self.connect(client(by)).await?;
                    self.clients[client(by)] = Client { connection, is_closed: false };
                }
                Ok(String::new())
            }
        }
    }

    async fn snapshot(&mut self) -> Result<Snapshot, Failure> {
        let mut snapshot = Snapshot::default();
        for (index, subscriber) in self.subscribers.iter_mut().enumerate() {
            let Subscriber { filter, source, received, errors, .. } = subscriber;
            let open = match source {
                Source::Messages(subscription, group) => {
                    let (messages, open) = drain(subscription, errors);
                    let list = match group {
                        Some(group) => self.groups.entry(group).or_default(),
                        None => &mut *received,
                    };
                    list.extend(messages.iter().map(|message| describe_message(message, None)));
                    open
                }
                Source::Requests(calls) => {
                    let (calls, open) = drain(calls, errors);
                    errors.extend(
                        calls.iter().map(|call| format!("unexpected {:?}", call.message())),
                    );
                    open
                }
                Source::Ended => false,
            };
            if !open {
                *source = Source::Ended;
            }
            if !matches!(source, Source::Messages(_, Some(_))) {
                snapshot.list(format_args!("subscriber {index} on {filter}"), received);
                snapshot.list(format_args!("errors of subscriber {index} on {filter}"), errors);
            }
        }
        for (group, received) in &mut self.groups {
            // There is no order between the members of a group.
            received.sort_unstable();
            snapshot.list(format_args!("queue group {group}"), received);
        }
        Ok(snapshot)
    }

    async fn finish(&mut self) -> Output {
        for Client { connection, is_closed: closed } in &self.clients {
            if !closed {
                self.fixture.flush(connection).await?;
            }
        }
        let mut reports = Vec::new();
        for client in 0..CLIENTS.len() {
            reports.push(self.close(client).await?);
        }
        Ok(reports.join(", "))
    }

    fn too_slow(&self) -> Option<String> {
        self.too_slow.clone()
    }
}

impl CoreSession {
    fn has(&self, capability: Capability) -> bool {
        self.shared.contains(&capability)
    }

    async fn connect(&self, client: usize) -> Result<Connection, Failure> {
        let (node, name) = CLIENTS[client];
        let principal = module(node, name);
        let permissions = (name == "guest" && self.has(Capability::Permissions)).then(|| {
            let publish = ["room.a", "room.b.>", "mesh.tools.mail.send", "_INBOX.*.*.guest.>"];
            let mut guest = permissions(&principal, &publish, &["room.>", "mesh.tools.guest.look"]);
            guest.subscribe = guest.subscribe.with_denied([filter("room.b")]);
            guest
        });
        self.fixture.connect(principal, permissions).await
    }

    fn add(&mut self, client: usize, filter: &'static str, source: Source) -> String {
        self.subscribers.push(Subscriber {
            client,
            filter,
            source,
            received: Vec::new(),
            errors: Vec::new(),
        });
        "subscribed".to_owned()
    }

    fn next_message(&mut self, subject: &str) -> Message {
        self.sent += 1;
        let (name, value) = header("X-Number", &self.sent.to_string());
        message(subject, &format!("message {}", self.sent)).with_header(name, value)
    }

    fn oversized_payload(&self) -> Bytes {
        vec![b'x'; self.clients[0].connection.transport().capabilities().limits().max_payload + 1]
            .into()
    }

    async fn subscribe(&mut self, client: usize, index: u8, queue: Option<u8>) -> Output {
        let filters: &[&str] =
            if self.has(Capability::Wildcards) { &FILTERS } else { &EXACT_FILTERS };
        let text = filters[usize::from(index) % filters.len()];
        let queue =
            queue.filter(|_| self.has(Capability::QueueGroups)).and_then(|n| pick(&["g", "h"], n));
        let options = SubscribeOptions { group: queue.map(group), ..SubscribeOptions::default() };
        let subscribe =
            self.clients[client].connection.transport().subscribe(filter(text), options);
        let result = self.fixture.with_timeout("subscribe", subscribe).await?;
        Ok(describe(result, |subscription| {
            self.add(client, text, Source::Messages(subscription, queue))
        }))
    }

    async fn serve(&mut self, client: usize, subject: &'static str) -> Output {
        // Do not let two different modules serve one tool. The broker could pass a request to
        // either, but only the module that owns the tool may reply.
        let is_competitor = |other: &Subscriber| {
            other.serves(subject) && CLIENTS[other.client].1 != CLIENTS[client].1
        };
        if self.subscribers.iter().any(is_competitor) {
            return Ok(String::new());
        }
        let serve = self.clients[client]
            .connection
            .requests()?
            .serve(filter(subject), ServeOptions::default());
        let result = self.fixture.with_timeout("serve", serve).await?;
        Ok(describe(result, |calls| self.add(client, subject, Source::Requests(calls))))
    }

    async fn unsubscribe(&mut self, index: u8) -> Output {
        let is_open = |index: &usize| !matches!(self.subscribers[*index].source, Source::Ended);
        let open: Vec<_> = (0..self.subscribers.len()).filter(is_open).collect();
        let Some(index) = pick(&open, index) else { return Ok(String::new()) };
        self.subscribers[index].source = Source::Ended;
        self.fixture.flush(&self.clients[self.subscribers[index].client].connection).await?;
        Ok("dropped".to_owned())
    }

    async fn publish(&mut self, client: usize, to: u8, mode: PublishMode) -> Output {
        let require_receiver =
            matches!(mode, PublishMode::RequireReceiver | PublishMode::ReplyAndRequireReceiver);
        if (require_receiver && !self.has(Capability::ReceiverCheck))
            || (mode == PublishMode::ReservedReply && !self.has(Capability::Permissions))
        {
            return Ok(String::new());
        }
        let plain = self.next_message(SUBJECTS[usize::from(to) % SUBJECTS.len()]);
        let (reserved, value) = header("Nats-Msg-Id", "forged");
        let message = match mode {
            PublishMode::Plain | PublishMode::RequireReceiver => plain,
            PublishMode::Reply | PublishMode::ReplyAndRequireReceiver => {
                plain.with_reply(subject("hall"))
            }
            PublishMode::ReservedReply => {
                plain.with_reply(subject("$JS.ACK.EVENTS.n1_mail.1.1.1.1.1"))
            }
            PublishMode::ReservedHeader => plain.with_header(reserved, value),
            PublishMode::Oversized => {
                Message::new(plain.subject().clone(), self.oversized_payload())
            }
        };
        let options = PublishOptions { require_receiver, ..PublishOptions::default() };
        let connection = &self.clients[client].connection;
        let publish = connection.transport().publish(message, options);
        let result = self.fixture.with_timeout("publish", publish).await?;
        // If nobody is subscribed, no delivery shows that the broker has processed the message.
        // Another client's next subscription could then overtake it, and receive it.
        if result.is_ok() {
            self.fixture.flush(connection).await?;
        }
        Ok(status(result))
    }

    /// Returns whether a request to the tool `subject` of the module `owner` must time out.
    fn request_times_out(&self, subject: &str, owner: &str, mode: ResponderMode) -> bool {
        let is_owner = |subscriber: &Subscriber| {
            subscriber.serves(subject) && CLIENTS[subscriber.client].1 == owner
        };
        let is_listener = |subscriber: &Subscriber| {
            subscriber.filter == subject && !matches!(subscriber.source, Source::Ended)
        };
        let gets_reply = mode == ResponderMode::Reply && self.subscribers.iter().any(is_owner);
        // Without any subscriber, the broker reports "no responders" without waiting for the timeout.
        !gets_reply && self.subscribers.iter().any(is_listener)
    }

    /// Sends a request and acts as the responder. Describes the result on both sides.
    async fn request(
        &mut self,
        client: usize,
        (subject, owner): (&str, &str),
        mode: ResponderMode,
    ) -> Output {
        let request = self.next_message(subject);
        let payload =
            if mode == ResponderMode::Oversized { self.oversized_payload() } else { "yes".into() };
        let is_served = self.subscribers.iter().any(|subscriber| subscriber.serves(subject));
        let times_out = self.request_times_out(subject, owner, mode);
        let fixture = &self.fixture;
        let timeout = if times_out { SHORT_TIMEOUT } else { fixture.timeout };
        let mut calls = select_all(self.subscribers.iter_mut().filter_map(|subscriber| {
            match &mut subscriber.source {
                Source::Requests(calls) => Some(calls),
                _ => None,
            }
        }));
        let responder = Responder::Module(module_name(owner));
        let mut request =
            self.clients[client].connection.requests()?.request(responder, request, timeout);
        let mut watchdog = pin!(async {
            if times_out {
                fixture.advance_time(timeout).await;
            }
            tokio::time::timeout(timeout + fixture.timeout, pending::<()>()).await
        });
        let mut log = Vec::new();
        let mut late = Vec::new();
        let result = loop {
            tokio::select! {
                biased;
                result = &mut request => break result,
                Some(item) = calls.next() => match item {
                    Ok(call) => {
                        log.push(format!("received {}", describe_message(call.message(), None)));
                        match mode {
                            ResponderMode::Ignore => {}
                            ResponderMode::Late => late.push(call),
                            _ => log.push(reply(fixture, call, payload.clone()).await?),
                        }
                    }
                    Err(error) => log.push(format!("error {error}")),
                },
                _ = &mut watchdog => return Err(Failure::new("the request neither completed nor timed out")),
            }
        };
        let timed_out = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut);
        if timed_out && is_served && log.is_empty() {
            self.too_slow = Some(format!("the request did not arrive within {timeout:?}"));
        }
        for call in late {
            log.push(reply(fixture, call, payload.clone()).await?);
        }
        Ok(format!(
            "{}; {}",
            describe(result, |reply| describe_message(&reply, None)),
            log.join("; ")
        ))
    }

    async fn close(&mut self, client: usize) -> Output {
        self.clients[client].is_closed = true;
        Ok(format!("{:?}", self.fixture.close(&self.clients[client].connection).await?))
    }
}

async fn reply(fixture: &Fixture, call: Call, payload: Bytes) -> Output {
    let mut headers = Headers::default();
    let (name, value) = header("X-Reply", "preserved");
    headers.append(name, value);
    fixture.with_timeout("reply", call.reply(headers, payload)).await.map(status)
}
