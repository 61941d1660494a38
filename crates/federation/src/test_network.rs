//! An in-memory network for gateway and client tests: the realm `acme.com` and a scripted peer `shop`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{SelectAll, select_all};
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{
    Address, Envelope, ErrorBody, InternalRequest, MailboxKind, MsgType, Party, ReplyMetadata,
    ReplyRoute, Shard, decode,
};
use mesh_core::permissions::{Permissions, Rules};
use mesh_core::port::{Connection, ReceiveError, Subscription};
use mesh_core::subject::{Filter, Subject};
use mesh_testkit::clock::ManualClock;
use mesh_transport_mem::{InMemoryDurableBroker, InMemoryExactBroker, InMemoryFilterBroker};
use tokio::task::coop::unconstrained;

use crate::edge::{EdgeConfig, EdgeGateway, GatewayOptions};
pub(crate) use crate::testing::{
    FaultyTransport, gateway, json, now_at, path, realm, run_until_idle, subscribe_to,
};
use crate::{Call, ComponentHost, HostOptions, Registration, Reply};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const LEGACY: MailboxKind = MailboxKind::Legacy;
pub(crate) const MX: MailboxKind = MailboxKind::Mx(Shard(0));
pub(crate) const COUNT: &str = "stock.accepts.count";
pub(crate) const COUNT_TOPIC: &str = "mx/1/acme.com/stock.accepts.count";

/// An in-memory broker. `Filter` supports wildcards and queue groups, and `Exact` supports neither.
pub(crate) enum TestBroker {
    Exact(InMemoryExactBroker),
    Filter(InMemoryFilterBroker),
}

impl TestBroker {
    pub(crate) fn new(clock: &ManualClock, wildcards: bool) -> Self {
        let clock = Arc::new(clock.clone());
        match wildcards {
            true => Self::Filter(InMemoryFilterBroker::seeded(clock, 7)),
            false => Self::Exact(InMemoryExactBroker::new(clock)),
        }
    }

    pub(crate) fn connect(&self) -> Connection {
        match self {
            Self::Exact(broker) => broker.connect(gateway("g1")),
            Self::Filter(broker) => broker.connect(gateway("g1")),
        }
    }

    pub(crate) fn subscriptions(&self) -> usize {
        match self {
            Self::Exact(broker) => broker.statistics().subscriptions,
            Self::Filter(broker) => broker.statistics().subscriptions,
        }
    }
}

pub(crate) struct Network {
    pub(crate) clock: ManualClock,
    pub(crate) backbone: TestBroker,
    pub(crate) local: TestBroker,
}

impl Network {
    /// Returns a network in which only the local bus has wildcards.
    pub(crate) fn new() -> Self {
        Self::with_wildcards(false, true)
    }

    pub(crate) fn with_wildcards(backbone: bool, local: bool) -> Self {
        let clock = ManualClock::new();
        Self {
            backbone: TestBroker::new(&clock, backbone),
            local: TestBroker::new(&clock, local),
            clock,
        }
    }

    /// Returns one network for each kind of local bus.
    pub(crate) fn all_variants() -> [Self; 2] {
        [Self::new(), Self::with_wildcards(false, false)]
    }

    pub(crate) async fn start(&self, config: EdgeConfig, options: GatewayOptions) -> EdgeGateway {
        EdgeGateway::start(config, self.backbone.connect(), self.local.connect(), options)
            .await
            .unwrap()
    }

    /// Returns a connection to a separate broker that denies these publish and subscribe filters.
    pub(crate) fn restricted(&self, publish: &[&str], subscribe: &[&str]) -> Connection {
        let except = |filters: &[&str]| {
            Rules::allow_all().with_denied(filters.iter().map(|f| Filter::new(*f).unwrap()))
        };
        let permissions =
            Permissions { publish: except(publish), subscribe: except(subscribe), responses: None };
        let broker = InMemoryDurableBroker::builder(Arc::new(self.clock.clone())).seed(7).build();
        broker.connect(gateway("g1"), permissions).unwrap()
    }

    pub(crate) fn host(&self, options: HostOptions) -> ComponentHost {
        ComponentHost::new(realm("acme.com"), self.local.connect(), options)
    }

    /// Serves [`COUNT`] by returning the parameters.
    pub(crate) async fn serve_echo(&self) -> Registration {
        self.host(HostOptions::default()).accept(path(COUNT), echo).await.unwrap()
    }

    pub(crate) async fn subscribe(&self, subject: &str) -> Subscription {
        subscribe_to(&self.local.connect(), subject).await
    }

    pub(crate) async fn publish(&self, subject: &str, payload: impl AsRef<[u8]>) {
        let message = Message::new(Subject::new(subject).unwrap(), payload.as_ref().to_vec());
        crate::testing::publish(&self.local.connect(), message).await;
    }

    /// Replies to an internal request.
    pub(crate) async fn reply(&self, request: &Message, payload: &str) {
        let request = InternalRequest::decode(request.payload(), usize::MAX).unwrap();
        self.publish(request.reply_to.as_str(), payload).await;
    }

    pub(crate) async fn peer(&self) -> Peer {
        let connection = self.backbone.connect();
        let shop = realm("shop");
        let legacy = subscribe_to(&connection, LEGACY.subject(&shop).as_str()).await;
        let mailboxes =
            select_all([legacy, subscribe_to(&connection, MX.subject(&shop).as_str()).await]);
        Peer { connection, mailboxes }
    }

    /// Returns the numbers of subscriptions on both buses and of timers, for leak checks.
    pub(crate) async fn resources(&self) -> (usize, usize, usize) {
        run_until_idle().await;
        (self.backbone.subscriptions(), self.local.subscriptions(), self.clock.pending_timers())
    }
}

/// The realm `shop`, subscribed to both of its mailboxes.
pub(crate) struct Peer {
    connection: Connection,
    mailboxes: SelectAll<Subscription>,
}

impl Peer {
    pub(crate) async fn send_to(&self, kind: MailboxKind, bytes: impl AsRef<[u8]>) {
        let message = Message::new(kind.subject(&realm("acme.com")), bytes.as_ref().to_vec());
        crate::testing::publish(&self.connection, message).await;
    }

    /// Sends to the MXENV/1 mailbox and lets the receiver run.
    pub(crate) async fn send(&self, bytes: impl AsRef<[u8]>) {
        self.send_to(MX, bytes).await;
        run_until_idle().await;
    }

    pub(crate) async fn try_next(&mut self) -> Option<Message> {
        try_next(&mut self.mailboxes).await
    }

    pub(crate) async fn next(&mut self) -> Message {
        next(&mut self.mailboxes).await
    }

    /// Returns the body or error code of the next reply.
    pub(crate) async fn outcome(&mut self) -> String {
        outcome(self.next().await.payload())
    }

    /// Replies to `request` with a body or an error code.
    pub(crate) async fn reply(&self, request: &Message, result: Result<&str, &str>) {
        let profile = decode(request.payload(), usize::MAX).unwrap().profile();
        let route = ReplyRoute::for_request(&decode_envelope(request), profile).unwrap();
        let metadata = ReplyMetadata::new(format!("re-{}", route.correlation_id()), 1);
        self.send(match result {
            Ok(body) => route.encode_ok(&metadata, &json(body)),
            Err(code) => route.encode_error(&metadata, &ErrorBody::new(code, "refused")),
        })
        .await;
    }
}

pub(crate) fn config() -> EdgeConfig {
    EdgeConfig::new(realm("acme.com"))
}

pub(crate) async fn echo(call: Call) -> Reply {
    Ok(call.params)
}

/// Returns an MXENV/1 message from `shop` to `acme.com` with the body `[1]`.
pub(crate) fn envelope(kind: MsgType, to: &str, id: &str) -> Envelope<'static> {
    let shop = realm("shop");
    let acme = realm("acme.com");
    let to = Address::new(&acme, path(to)).into_owned();
    let mut envelope = Envelope::new(kind, Party::new(&shop, None).into_owned(), to);
    envelope.msg_id = Some(id.to_owned().into());
    envelope.correlation_id = Some(format!("c-{id}").into());
    envelope.reply_to = Some(Party::new(&shop, Some(path("client.accepts.reply"))).into_owned());
    envelope.body = Some(json("[1]"));
    envelope
}

pub(crate) fn encoded(kind: MsgType, to: &str, id: &str) -> Vec<u8> {
    envelope(kind, to, id).encode().unwrap()
}

pub(crate) fn command(id: &str) -> Vec<u8> {
    encoded(MsgType::Cmd, COUNT, id)
}

pub(crate) fn legacy_command(from: &str, id: &str) -> Vec<u8> {
    let ids = format!(r#""msgId":"{id}","correlationId":"c-{id}""#);
    format!(r#"{{"fromRealm":"{from}","toPath":"{COUNT}",{ids},"body":[1]}}"#).into_bytes()
}

/// Returns an event from the source `orders.emits.sold`.
pub(crate) fn event(to: &str, id: &str, body: &str) -> Vec<u8> {
    let mut event = envelope(MsgType::Evt, to, id);
    event.from.path = Some(path("orders.emits.sold"));
    event.body = Some(json(body));
    event.encode().unwrap()
}

pub(crate) fn decode_envelope(message: &Message) -> Envelope<'_> {
    decode(message.payload(), usize::MAX).unwrap().into_envelope(&realm("shop")).unwrap()
}

/// Returns the body or error code of an encoded reply.
pub(crate) fn outcome(bytes: &[u8]) -> String {
    match decode(bytes, usize::MAX).unwrap().as_reply().unwrap().outcome {
        Ok(body) => body.as_str().to_owned(),
        Err(error) => error.code.into_owned(),
    }
}

pub(crate) fn text(message: &Message) -> &str {
    std::str::from_utf8(message.payload()).unwrap()
}

/// Returns a JSON value that exceeds the payload limit of the brokers.
pub(crate) fn oversized() -> RawJson<'static> {
    RawJson::string(&"x".repeat(1 << 20))
}

/// Lets other tasks run, and returns the output of `future` if it is ready.
pub(crate) async fn poll_now<F: Future>(future: F) -> Option<F::Output> {
    run_until_idle().await;
    unconstrained(future).now_or_never()
}

pub(crate) async fn try_next(
    messages: &mut (impl Stream<Item = Result<Message, ReceiveError>> + Unpin),
) -> Option<Message> {
    poll_now(messages.next()).await.map(|item| item.unwrap().unwrap())
}

pub(crate) async fn next(
    messages: &mut (impl Stream<Item = Result<Message, ReceiveError>> + Unpin),
) -> Message {
    try_next(messages).await.expect("a message")
}
