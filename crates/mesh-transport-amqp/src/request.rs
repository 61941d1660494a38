//! Request/reply (protocol §6 and §7).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use lapin::message::Delivery;
use lapin::types::ShortString;
use mesh_core::catalog;
use mesh_core::identity::{Principal, Responder};
use mesh_core::message::{Headers, Message};
use mesh_core::port::{
    Call, Calls, ErrorKind, Operation, QueueGroup, RefusalReason, Replier, ServeOptions,
    TransportError,
};
use mesh_core::provision::is_reserved_tool;
use mesh_core::subject::{Filter, Subject};
use mesh_core::tool::{ToolFailure, codes};
use mesh_core::topology::{AmqpExchange, AmqpRoute, MeshSubject};
use mesh_transport_util::{deadline, runtime_shutdown_error};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::client::{Client, Handle};
use crate::convert;
use crate::delegate::delegate;
use crate::error::session_lost;
use crate::publish::publication;
use crate::sender::{SenderPolicy, refusal, user_of};
use crate::session::{Cached, Confirmation, IsOpen, Session, Status, correlation_id};
use crate::subscribe::{ActiveQueue, Config, QueueKind, Received, Subscriptions};

const REQUEST: Operation = Operation::Request;

/// The longest message expiration that RabbitMQ accepts, in milliseconds.
const MAX_EXPIRATION: u128 = u32::MAX as u128 - 1;

/// For how long an answered request replaces the check that its tool has a responder.
pub(crate) const RESPONDER_TTL: Duration = Duration::from_millis(250);

/// Sends requests. The reply queue is opened by the first request of each session.
#[derive(Default)]
pub(crate) struct Requester {
    replies: Cached<ReplyQueue>,
    /// When the latest answered request on each subject began. The time of the reply would not do,
    /// because a responder finishes its calls after it has left.
    answered: Mutex<HashMap<Subject, Instant>>,
}

impl Requester {
    /// Sends a request at most once and waits for the first reply from `responder`.
    pub(crate) async fn request(
        &self,
        client: &Arc<Client>,
        responder: Responder,
        message: &Message,
        deadline: Instant,
    ) -> Result<Message, TransportError> {
        client.validate(message, REQUEST)?;
        if message.reply().is_some() {
            return Err(TransportError::new(ErrorKind::Invalid, REQUEST)
                .with_detail("the message already has a reply subject"));
        }
        let session = client.slot.session(REQUEST, deadline).await?;
        let round_trip = async {
            let no_responders = || TransportError::new(ErrorKind::NoResponders, REQUEST);
            let route = AmqpRoute::for_subject(message.subject());
            let publication = publication(REQUEST, &session, &route, message)?;
            let started = Instant::now();
            let is_recent = |time: &Instant| started.duration_since(*time) < RESPONDER_TTL;
            let has_responder = self.answered.lock().get(message.subject()).is_some_and(is_recent);
            // A tool's queue would hold the request until a consumer appears. If the queue does not
            // exist, the broker returns the request instead, and if its node is down, rejects it.
            let mut seems_down = false;
            if !has_responder && is_tool(message.subject()) {
                match session.probe_queue_fast(REQUEST, deadline, &route.key).await {
                    Ok(Some(queue)) if queue.consumer_count() == 0 => {
                        Box::pin(session.check_permission(REQUEST, deadline, publication)).await?;
                        return Err(no_responders());
                    }
                    Err(error) if error.kind() == ErrorKind::Unavailable => seems_down = true,
                    // The publish decides whether the call is allowed, on every release alike.
                    Err(error) if error.kind() == ErrorKind::Denied => {}
                    queue => drop(queue?),
                }
            }
            let open = || ReplyQueue::open(client, &session, deadline);
            let replies = self.replies.get_or_create(REQUEST, deadline, open).await?;
            let mut pending = replies.register(message.subject().clone(), responder)?;
            let remaining = deadline.saturating_duration_since(Instant::now()).as_millis();
            let mut publication = publication.mandatory(pending.id.clone());
            publication.properties = publication
                .properties
                .with_reply_to(replies.name.clone())
                .with_expiration(remaining.clamp(1, MAX_EXPIRATION).to_string().into());
            match session.publish(REQUEST, deadline, &publication).await? {
                Confirmation::Ack => {}
                Confirmation::Unroutable => return Err(no_responders()),
                Confirmation::Nack => {
                    self.answered.lock().remove(message.subject());
                    // A node can deliver a request, and stop before it has confirmed it.
                    let detail = if seems_down {
                        "the tool's queue is on a node that is down"
                    } else {
                        "the tool's queue is full, or its node has just stopped and the tool may have run"
                    };
                    return Err(
                        TransportError::new(ErrorKind::Unavailable, REQUEST).with_detail(detail)
                    );
                }
            }
            let reply = pending.reply().await?;
            let mut answered = self.answered.lock();
            if answered.insert(message.subject().clone(), started).is_none() {
                answered.retain(|_, time| is_recent(time));
            }
            drop(answered);
            let subject = Subject::new(replies.name.as_str()).ok();
            let message = subject.and_then(|subject| {
                convert::decode_message(subject, &reply.properties, reply.data, false)
            });
            message.ok_or_else(|| {
                TransportError::new(ErrorKind::Broker, REQUEST).with_detail("malformed reply")
            })
        };
        session.with_deadline(REQUEST, deadline, round_trip).await
    }
}

fn is_tool(subject: &Subject) -> bool {
    matches!(MeshSubject::parse(subject), Ok(MeshSubject::Tool { .. }))
}

/// Requests that await a reply, by correlation ID; or the reason why no more replies can arrive.
type PendingRequests = Mutex<Result<HashMap<ShortString, PendingRequest>, TransportError>>;

type PendingRequest = (Subject, Responder, oneshot::Sender<Delivery>);

struct ReplyQueue {
    name: ShortString,
    status: Arc<Status>,
    pending: Arc<PendingRequests>,
}

impl IsOpen for ReplyQueue {
    fn is_open(&self) -> bool {
        self.status.is_open() && self.pending.lock().is_ok()
    }
}

impl ReplyQueue {
    async fn open(
        client: &Arc<Client>,
        session: &Arc<Session>,
        deadline: Instant,
    ) -> Result<Self, TransportError> {
        let queue =
            ActiveQueue::open(Arc::clone(session), REQUEST, deadline, &QueueKind::Replies, &[])
                .await?;
        let name = queue.name.clone();
        let pending = Arc::new(Mutex::new(Ok(HashMap::new())));
        let task = ReplyTask { client: Arc::clone(client), pending: Arc::clone(&pending) };
        // The caller's runtime may shut down before the client's.
        client.slot.runtime().spawn(task.run(queue));
        Ok(Self { name, status: Arc::clone(&session.status), pending })
    }

    fn register(
        &self,
        subject: Subject,
        responder: Responder,
    ) -> Result<PendingReply<'_>, TransportError> {
        let id = correlation_id();
        let (sender, receiver) = oneshot::channel();
        let mut pending = self.pending.lock();
        let request = (subject, responder, sender);
        pending.as_mut().map_err(|error| error.clone())?.insert(id.clone(), request);
        Ok(PendingReply { pending: &self.pending, id, receiver })
    }
}

/// An entry in [`PendingRequests`], removed on drop.
struct PendingReply<'a> {
    pending: &'a PendingRequests,
    id: ShortString,
    receiver: oneshot::Receiver<Delivery>,
}

impl PendingReply<'_> {
    async fn reply(&mut self) -> Result<Delivery, TransportError> {
        (&mut self.receiver).await.map_err(|_| {
            self.pending
                .lock()
                .as_ref()
                .err()
                .cloned()
                .unwrap_or_else(|| runtime_shutdown_error(REQUEST))
        })
    }
}

impl Drop for PendingReply<'_> {
    fn drop(&mut self) {
        if let Ok(pending) = &mut *self.pending.lock() {
            pending.remove(&self.id);
        }
    }
}

/// Routes replies to their requests until the session ends or the queue is deleted.
struct ReplyTask {
    client: Arc<Client>,
    pending: Arc<PendingRequests>,
}

impl ReplyTask {
    async fn run(self, mut queue: ActiveQueue) {
        let status = &queue.session.status;
        let mut deliveries = std::pin::pin!((&mut queue.deliveries).take_until(status.closed()));
        while let Some(Ok(delivery)) = deliveries.next().await {
            self.dispatch(SenderPolicy::of(&queue.session), delivery);
        }
        let error = if status.is_open() {
            tracing::warn!(queue = %queue.name, "reply queue lost");
            TransportError::new(ErrorKind::Disconnected, REQUEST)
                .with_detail("the reply queue was deleted or the connection was lost")
        } else {
            session_lost(REQUEST, status.closed().await)
        };
        *self.pending.lock() = Err(error);
    }

    /// Completes a request if the reply has its correlation ID and comes from its responder.
    fn dispatch(&self, senders: SenderPolicy<'_>, reply: Delivery) {
        let Ok(pending) = &mut *self.pending.lock() else { return };
        let id = reply.properties.correlation_id().as_ref();
        let Some((id, (subject, responder, _))) = id.and_then(|id| Some((id, pending.get(id)?)))
        else {
            return self.client.late.increment();
        };
        let user = user_of(&reply.properties);
        if !senders.accepts_reply(subject, responder, user) {
            if self.client.refusal_log.admit(self.client.clock.monotonic()) {
                tracing::warn!(%subject, user, reason = %refusal(user), "refused a reply");
            }
            return self.client.refused.increment();
        }
        if pending.remove(id).is_none_or(|(.., sender)| sender.send(reply).is_err()) {
            self.client.late.increment();
        }
    }
}

impl Drop for ReplyTask {
    /// Fails pending requests if the runtime shuts down.
    fn drop(&mut self) {
        let mut pending = self.pending.lock();
        if pending.is_ok() {
            *pending = Err(runtime_shutdown_error(REQUEST));
        }
    }
}

/// Subscribes to requests.
pub(crate) async fn serve(
    handle: &Arc<Handle>,
    subscriptions: &Subscriptions,
    filter: Filter,
    options: ServeOptions,
) -> Result<Calls, TransportError> {
    let operation = Operation::Serve;
    handle.client.slot.check_open(operation)?;
    if handle.client.principal.responder().is_none() {
        return Err(TransportError::new(ErrorKind::Denied, operation)
            .with_subject(&filter)
            .with_detail("only modules and the controller can serve requests"));
    }
    // Callers look a tool's queue up by name, which is the same as its routing key.
    let queue = match filter.as_subject().filter(is_tool) {
        Some(tool) if options.group == QueueGroup::serve() => {
            QueueKind::Tool(AmqpRoute::for_subject(&tool).key)
        }
        _ => QueueKind::group(&options.group, &filter),
    };
    let weak = Arc::downgrade(handle);
    let decode = Box::new(move |received: Received| {
        let (reply_to, correlation_id) = reply_address(&received)?;
        Ok(weak.upgrade().map(|handle| {
            let now = handle.client.clock.monotonic();
            let subject = received.message.reply().unwrap_or(received.message.subject()).clone();
            let replier = Box::new(AmqpReplier { handle, subject, reply_to, correlation_id });
            Call::new(received.message, received.sender, replier).with_received_at(now)
        }))
    });
    let buffer = options.buffer.get();
    let deadline = deadline(options.timeout);
    subscriptions.start(handle, Config { operation, filter, queue, buffer, deadline }, decode).await
}

/// Validates a request and returns its reply queue and correlation ID. The reply queue must belong
/// to the sender, unless that is a legacy caller of a tool other than the catalogue.
fn reply_address(request: &Received) -> Result<(String, Option<ShortString>), RefusalReason> {
    let reply_to = request.reply_to.as_ref().map(ShortString::as_str);
    let reply_to = reply_to.filter(|queue| !queue.is_empty()).ok_or(RefusalReason::MissingReply)?;
    let is_catalog = request.message.subject().as_str() == catalog::SUBJECT;
    let is_allowed = if request.is_legacy_caller && !is_catalog {
        // With one of these routing keys, the reply would be a request in the responder's name.
        !["serve.", "ask."].iter().any(|prefix| reply_to.starts_with(prefix))
    } else {
        request.user.as_ref().is_some_and(|user| is_reply_queue_of(reply_to, user))
    };
    if !is_allowed || !may_call(request.message.subject(), request.sender.as_ref()) {
        return Err(RefusalReason::ForeignReply);
    }
    let id = request.correlation_id.clone();
    if !request.is_legacy_caller && id.as_ref().is_none_or(|id| id.as_str().is_empty()) {
        return Err(RefusalReason::Malformed);
    }
    Ok((reply_to.to_owned(), id))
}

/// Returns whether `queue` is `reply.<user>` or `reply.<user>.<token>`.
fn is_reply_queue_of(queue: &str, user: &str) -> bool {
    let rest = queue.strip_prefix("reply.").and_then(|rest| rest.strip_prefix(user));
    rest.is_some_and(|rest| {
        rest.is_empty() || rest.strip_prefix('.').is_some_and(|token| !token.contains('.'))
    })
}

/// Returns whether `caller` may send a request on `subject` (protocol §4). A request on a node's
/// `mesh.ask` subject must come from that node's host, a call to a reserved tool from the
/// controller, and a call to the catalogue from a person.
fn may_call(subject: &Subject, caller: Option<&Principal>) -> bool {
    match MeshSubject::parse(subject) {
        Ok(MeshSubject::Ask { node, .. }) => caller == Some(&Principal::Host { node }),
        Ok(MeshSubject::Tool { tool, .. }) if is_reserved_tool(tool.as_str()) => {
            matches!(caller, Some(Principal::Controller { .. }))
        }
        _ if subject.as_str() == catalog::SUBJECT => {
            matches!(caller, Some(Principal::Person { .. }))
        }
        _ => true,
    }
}

struct AmqpReplier {
    handle: Arc<Handle>,
    /// The subject that errors report.
    subject: Subject,
    reply_to: String,
    correlation_id: Option<ShortString>,
}

impl Replier for AmqpReplier {
    delegate! {
        fn send(self: Box<AmqpReplier>, headers: Headers, payload: Bytes)
            -> Result<(), TransportError>;
    }
}

impl AmqpReplier {
    async fn send(self: Box<Self>, headers: Headers, payload: Bytes) -> Result<(), TransportError> {
        const OPERATION: Operation = Operation::Reply;
        let Self { handle, subject, reply_to: key, correlation_id } = *self;
        let client = &handle.client;
        let route =
            AmqpRoute { exchange: AmqpExchange::Rpc, key, mandatory: false, persistent: false };
        let reply = Message::new(subject, payload).with_headers(headers);
        client.validate(&reply, OPERATION)?;
        let send = async |reply: &Message| {
            let deadline = client.default_deadline();
            let session = client.slot.session(OPERATION, deadline).await?;
            let mut publication = publication(OPERATION, &session, &route, reply)?;
            if let Some(id) = correlation_id.clone() {
                publication.properties = publication.properties.with_correlation_id(id);
            }
            // If the reply queue is full or gone, the caller times out.
            session.publish(OPERATION, deadline, &publication).await.map(drop)
        };
        let in_flight = client.slot.in_flight().begin();
        let result = send(&reply).await;
        // The broker reveals its size limit only by refusing a message. Tell the caller too.
        if let Some(error) =
            result.as_ref().err().filter(|error| error.kind() == ErrorKind::TooLarge)
        {
            let text = format!("{error}; return less, or raise the broker's `max_message_size`");
            let mut headers = Headers::default();
            let payload = ToolFailure::new(codes::FAILED, text).encode(&mut headers);
            let _ =
                send(&Message::new(reply.subject().clone(), payload).with_headers(headers)).await;
        }
        in_flight.finish(result.map_err(|error| error.with_subject(reply.subject())))
    }
}
