//! One async-nats client, from connect to disconnect.
//!
//! A session never reconnects. The reconnect loop opens a new one, so commands queued in one
//! session are never sent in the next.
//!
//! # Barriers
//!
//! A *barrier* is a round trip that shows that the server has accepted or denied every earlier
//! operation.
//!
//! The `flush` of async-nats cannot do this, because it does not wait for the server. A barrier
//! therefore sends a *probe*: a subscription to an invalid subject, which the server rejects without
//! logging it. That rejection follows the denials of all earlier operations, and all messages that
//! the server has sent until then. One probe is in flight at a time and covers every operation sent
//! before it.
//!
//! async-nats would log each rejection as a server error, so the relay delivers them as messages on
//! [`REJECTIONS`] instead.
//!
//! Once the server's subscription limit is reached, it rejects the probe with the same error text
//! as a real subscription. The session then switches to a *marker*: a publish with a reserved reply
//! subject. The server denies and logs that publish, and its error names the subject, so it can be
//! recognised.
//!
//! # Resends
//!
//! An election loses JetStream requests without an error, so they must be sent again. However, an
//! unanswered request may still be on a slow link, where a copy would delay the next request until
//! that is copied too. A request therefore counts as lost only after a barrier has followed it:
//!
//! ```text
//! queued ── 1 s ──▶ barrier sent ── any time ──▶ barrier returned ── grace period ──▶ lost
//! ```

use std::fmt;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_nats::client::traits::Publisher;
use async_nats::message::OutboundMessage;
use async_nats::{Client, Event, Message, ServerInfo, StatusCode, Subject, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use mesh_core::credential::ServerAddress;
use mesh_core::identity::Principal;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::Inbox;
use mesh_transport_util::{NatsFeature, deadline};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep, timeout_at};

use crate::batch::Batcher;
use crate::convert::is_ack_subject;
use crate::dial::{Account, Dialer, Reached};
use crate::error::{error, publish_error, sanitize, subscribe_error};
use crate::failover::Outages;
use crate::jetstream::is_unclustered;
use crate::pending::{Key, Kind, Outcome, Pending, Registration, SentReply};
use crate::relay::outgoing::REJECTIONS;
use crate::server_error::{Denial, ServerError};

/// Maximum number of confirmed publishes, and of requests to new subjects, that await a barrier. Each
/// can wait for two round trips, so this allows 40,000 a second at 50 ms.
const MAX_CONFIRMING: usize = 4096;
/// Maximum number of other operations that wait for a barrier.
const MAX_AWAITING_BARRIER: usize = 100;
/// Each of those operations may cause a denial, and the subscription to [`REJECTIONS`] must hold
/// them all, and a probe's rejection. A small capacity therefore allows fewer confirmed publishes.
pub(crate) const MIN_SUBSCRIPTION_CAPACITY: usize = 128;
/// How long a JetStream request goes without a response before a barrier follows it.
const BARRIER_DELAY: Duration = Duration::from_secs(1);
/// The shortest time between two copies of a publish or a query, including [`BARRIER_DELAY`].
pub(crate) const RESEND_INTERVAL: Duration = Duration::from_secs(2);

/// Counters and timers that span all sessions of a connection.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Responses that arrived after their request timed out or was cancelled.
    late_responses: AtomicU64,
    /// Denials that matched no pending operation.
    unmatched_denials: AtomicU64,
    /// Publishes and replies that no barrier has covered, including those of lost sessions.
    pub(crate) unconfirmed: AtomicU64,
    outages: Mutex<Outages>,
    /// The server of the latest session.
    last_server: Mutex<Option<ServerAddress>>,
    /// Whether the first session has found that JetStream is not clustered, despite a cluster name.
    is_single: AtomicBool,
}

/// A subscription that the server has accepted.
pub(crate) struct Subscription {
    pub(crate) messages: Subscriber,
    /// Fails with `Denied` if the server revokes the subscription, or when the session ends.
    pub(crate) ended: Registration,
}

/// One network connection to the server. The socket closes when the session and its subscriptions
/// have been dropped.
pub(crate) struct Session {
    pub(crate) id: u64,
    server: ServerAddress,
    pub(crate) client: Client,
    /// Without `handshake_first` this arrives before the TLS handshake, so it is not authenticated.
    pub(crate) info: ServerInfo,
    /// Known after the first barrier, if the server names it.
    pub(crate) account: Account,
    ping_interval: Duration,
    pub(crate) inbox: Inbox,
    pub(crate) pending: Arc<Pending>,
    pub(crate) batcher: Batcher,
    events: Arc<Events>,
    confirm_permits: Arc<Semaphore>,
    barrier_permits: Arc<Semaphore>,
    /// Set if the user may not subscribe to its inbox. Such a session cannot send requests.
    inbox_denied: OnceLock<TransportError>,
}

impl Session {
    /// Connects to one of the endpoint's servers, or to another member of their cluster.
    pub(crate) async fn open(
        id: u64,
        dialer: &Dialer<'_>,
        counters: &Arc<Counters>,
    ) -> Result<Arc<Self>, TransportError> {
        let open = |reached| Self::open_at(reached, id, dialer, Arc::clone(counters));
        let mut endpoint = dialer.members.add_to(dialer.endpoint);
        // The server that has just failed comes last, because a frozen one still accepts connections.
        let last = counters.last_server.lock().clone();
        let position = endpoint.servers.iter().position(|server| Some(server) == last.as_ref());
        endpoint.servers.rotate_left(position.map_or(0, |position| position + 1));
        let session = dialer.connect_any(endpoint.servers, open).await?;
        *counters.last_server.lock() = Some(session.server.clone());
        Ok(session)
    }

    /// Logs in and subscribes to the inbox.
    async fn open_at(
        reached: Reached,
        id: u64,
        dialer: &Dialer<'_>,
        counters: Arc<Counters>,
    ) -> Result<Arc<Self>, TransportError> {
        let principal = &dialer.endpoint.principal;
        let options = dialer.options;
        let inbox = Inbox::for_principal(principal);
        let events = Arc::new(Events::new(&inbox, Arc::clone(&counters)));
        let handler = Arc::clone(&events);
        let server = reached.server.clone();
        let (client, account) = dialer.dial(reached, move |event| handler.handle(&event)).await?;
        let mut info = client.server_info();
        let may_be_single = info.cluster.is_some() && info.connect_urls.is_empty();
        if dialer.endpoint.standalone && may_be_single {
            if id == 1 {
                counters.is_single.store(is_unclustered(&client).await, Ordering::Relaxed);
            }
            info.cluster.take_if(|_| counters.is_single.load(Ordering::Relaxed));
        }
        let capacity = options.subscription_capacity.get().max(MIN_SUBSCRIPTION_CAPACITY);
        let max_confirming = MAX_CONFIRMING.min(capacity - MAX_AWAITING_BARRIER - 1);
        let session = Arc::new(Self {
            id,
            server,
            batcher: Batcher::new(&info),
            info,
            account,
            ping_interval: options.ping_interval,
            client: client.clone(),
            pending: Arc::clone(&events.pending),
            events: Arc::clone(&events),
            confirm_permits: Arc::new(Semaphore::new(max_confirming)),
            barrier_permits: Arc::new(Semaphore::new(MAX_AWAITING_BARRIER)),
            inbox_denied: OnceLock::new(),
            inbox,
        });
        // A controller creates consumers and purges their streams.
        if matches!(principal, Principal::Controller { .. }) {
            session.require_reliable_consumers(Operation::Connect)?;
        }

        let operation = Operation::Connect;
        // This comes first, because the server may reject the subscription to the inbox.
        let errors = client.subscribe(REJECTIONS).await;
        let errors = errors.map_err(|error| subscribe_error(error, operation, REJECTIONS))?;
        let filter = session.inbox.filter();
        let key = rand::random();
        let subject = Subject::from(filter.as_str());
        let kind = Kind::Subscribe { group: None };
        let accepted = session.pending.register(key, operation, subject.clone(), kind);
        let responses = client.subscribe(subject.clone()).await;
        let responses = responses.map_err(|error| subscribe_error(error, operation, &subject))?;
        // The task does not hold the session, so cancelling this call closes the socket.
        tokio::spawn(events.run(client, responses, errors, options.ping_interval));
        session.pending.request_barrier(Some(key), session.barrier_permit(operation).await?);
        match with_deadline(operation, &subject, deadline(options.connect_timeout), accepted).await
        {
            Err(error) if error.kind() == ErrorKind::Denied => {
                drop(session.inbox_denied.set(error));
            }
            result => drop(result?),
        }
        Ok(session)
    }

    /// Fails with `Unsupported` if the server's consumers can lose messages.
    pub(crate) fn require_reliable_consumers(
        &self,
        operation: Operation,
    ) -> Result<(), TransportError> {
        NatsFeature::Consumers
            .check(&sanitize(&self.info.version))
            .map_err(|detail| error(ErrorKind::Unsupported, operation, "").with_detail(detail))
    }

    /// Queues a message in the client without waiting for the server.
    pub(crate) async fn send(
        &self,
        operation: Operation,
        message: OutboundMessage,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let subject = message.subject.clone();
        with_deadline(operation, &subject, deadline, self.enqueue(operation, &subject, message))
            .await
    }

    /// Queues a publish or a reply, and leaves its confirmation to a later barrier. Waits only if
    /// [`MAX_AWAITING_BARRIER`] operations are unconfirmed.
    pub(crate) async fn send_unconfirmed(
        &self,
        operation: Operation,
        message: OutboundMessage,
        reply: Option<SentReply>,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        let subject = message.subject.clone();
        with_deadline(operation, &subject, deadline, async {
            let permit = self.barrier_permit(operation).await?;
            if let Some(reply) = reply {
                self.pending.record_reply(reply);
            }
            self.enqueue(operation, &subject, message).await?;
            self.events.counters.unconfirmed.fetch_add(1, Ordering::Relaxed);
            self.pending.record_unconfirmed(permit);
            Ok(())
        })
        .await
    }

    /// Publishes a message and waits until the server has accepted or denied it.
    pub(crate) async fn publish_confirmed(
        &self,
        message: OutboundMessage,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        self.send_confirmed(message, false, deadline).await?.await
    }

    /// Queues a message, and returns a future that waits until the server has accepted or denied
    /// it. With `require_receiver`, that fails with `NoResponders` if it has no subscriber.
    pub(crate) async fn send_confirmed(
        &self,
        mut message: OutboundMessage,
        require_receiver: bool,
        deadline: Instant,
    ) -> Result<impl Future<Output = Result<(), TransportError>> + use<>, TransportError> {
        let operation = Operation::Publish;
        let key = rand::random();
        let subject = message.subject.clone();
        if require_receiver {
            self.check_inbox(operation, &subject)?;
            message.reply = Some(self.inbox.echo(key).as_str().into());
        }
        let sending = async {
            let permit = acquire(&self.confirm_permits, operation).await?;
            let outcome = self.register_and_enqueue(operation, key, message).await?;
            self.pending.request_barrier(Some(key), permit);
            Ok(outcome)
        };
        let outcome = with_deadline(operation, &subject, deadline, sending).await?;
        let pending = Arc::clone(&self.pending);
        Ok(async move {
            let response = with_deadline(operation, &subject, deadline, outcome).await?;
            if !is_allowed(&pending, &subject) {
                pending.allow(&subject);
            }
            check_responders(operation, &subject, response).map(drop)
        })
    }

    /// Sends a request and waits for the first response. `reply` builds the reply subject from a
    /// random key.
    ///
    /// `Client::request` cannot be used: its reply subjects do not name the responder, and it leaks
    /// memory for each request that times out.
    pub(crate) async fn request(
        &self,
        operation: Operation,
        mut message: OutboundMessage,
        reply: impl FnOnce(&Inbox, Key) -> mesh_core::subject::Subject + Send,
        deadline: Instant,
    ) -> Result<Message, TransportError> {
        let key = rand::random();
        self.check_inbox(operation, &message.subject)?;
        message.reply = Some(reply(&self.inbox, key).as_str().into());
        self.exchange(operation, key, message, pending(), deadline).await
    }

    /// Sends an idempotent JetStream request, and again whenever it counts as lost, which takes at
    /// least `interval`. The copies share a reply subject, so any response counts.
    pub(crate) async fn request_with_resends(
        &self,
        operation: Operation,
        build: impl Fn() -> OutboundMessage + Send + Sync,
        interval: Duration,
        deadline: Instant,
    ) -> Result<Message, TransportError> {
        let key = rand::random();
        let copy = || OutboundMessage {
            reply: Some(self.inbox.confirmation(key).as_str().into()),
            ..build()
        };
        let first = copy();
        self.check_inbox(operation, &first.subject)?;
        let resend = pin!(async {
            let mut interval = interval;
            loop {
                self.wait_until_lost(operation, interval).await;
                self.record_availability(operation, true);
                // The first copy reports a lost connection or the deadline.
                let _ = Box::pin(self.send(operation, copy(), deadline)).await;
                // A barrier does not cover a slow disk or a leaf node's link, so the grace period
                // doubles. On a cluster, that would keep a request waiting long after an election.
                if !has_other_members(&self.info) {
                    interval = interval.saturating_add(interval.saturating_sub(BARRIER_DELAY));
                }
            }
        });
        self.exchange(operation, key, first, resend, deadline).await
    }

    /// Waits until a request that has just been queued counts as lost: for `interval`, and for as
    /// long as a barrier takes.
    pub(crate) async fn wait_until_lost(&self, operation: Operation, interval: Duration) {
        sleep(BARRIER_DELAY).await;
        // The request itself reports the end of the session.
        let _ = self.pending.barrier(operation).await;
        sleep(interval.saturating_sub(BARRIER_DELAY)).await;
    }

    /// Sends a request and waits for its response. `resend` runs once the request is queued.
    async fn exchange(
        &self,
        operation: Operation,
        key: Key,
        message: OutboundMessage,
        resend: impl Future<Output = !> + Send,
        deadline: Instant,
    ) -> Result<Message, TransportError> {
        let subject = message.subject.clone();
        let allowed = is_allowed(&self.pending, &subject);
        let sending = async {
            // A request to a new subject does not wait for its barrier. The permit only bounds the
            // number of denials in flight.
            let permit =
                if allowed { None } else { Some(acquire(&self.confirm_permits, operation).await?) };
            let outcome = self.register_and_enqueue(operation, key, message).await?;
            if let Some(permit) = permit {
                self.pending.request_barrier(None, permit);
            }
            tokio::select! {
                biased;
                outcome = outcome => outcome,
                never = resend => never,
            }
        };
        let response = with_deadline(operation, &subject, deadline, sending).await?;
        if !allowed {
            self.pending.allow(&subject);
        }
        check_responders(operation, &subject, response)?
            .ok_or_else(|| TransportError::new(ErrorKind::Broker, operation))
    }

    async fn register_and_enqueue(
        &self,
        operation: Operation,
        key: Key,
        message: OutboundMessage,
    ) -> Result<Registration, TransportError> {
        let subject = message.subject.clone();
        let kind = Kind::Publish { reply: message.reply.clone() };
        let outcome = self.pending.register(key, operation, subject.clone(), kind);
        self.enqueue(operation, &subject, message).await?;
        Ok(outcome)
    }

    /// Subscribes and waits until the server has accepted the subscription.
    pub(crate) async fn subscribe(
        &self,
        operation: Operation,
        filter: &str,
        group: Option<&str>,
        deadline: Instant,
    ) -> Result<Subscription, TransportError> {
        with_deadline(operation, filter, deadline, async {
            let subject = Subject::from(filter);
            let group = group.map(str::to_owned);
            let register = |key, kind| self.pending.register(key, operation, subject.clone(), kind);
            let permit = self.barrier_permit(operation).await?;
            let key = rand::random();
            let accepted = register(key, Kind::Subscribe { group: group.clone() });
            let ended = register(rand::random(), Kind::Subscription { group: group.clone() });
            let messages = match group {
                Some(group) => self.client.queue_subscribe(subject, group).await,
                None => self.client.subscribe(subject).await,
            };
            let messages =
                messages.map_err(|e| self.observe(subscribe_error(e, operation, filter)))?;
            self.pending.request_barrier(Some(key), permit);
            accepted.await?;
            Ok(Subscription { messages, ended })
        })
        .await
    }

    /// Waits until the server has processed everything that this session has sent.
    pub(crate) async fn barrier(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<(), TransportError> {
        with_deadline(operation, "", deadline, async {
            // Operations that are already waiting for a permit go first.
            let _permit = self.barrier_permit(operation).await?;
            self.pending.barrier(operation).await.map(drop)
        })
        .await
    }

    /// Returns a receiver that changes whenever the client drops messages of any subscription.
    pub(crate) fn overflows(&self) -> watch::Receiver<()> {
        self.events.overflows.subscribe()
    }

    /// Returns whether the server is in lame duck mode, in which JetStream has already stopped.
    pub(crate) fn is_lame_duck(&self) -> bool {
        self.events.lame_duck.load(Ordering::Relaxed)
    }

    /// Records the outcome of a JetStream request, and moves to another member of the cluster if
    /// this one appears to be isolated.
    pub(crate) fn record_outcome<T>(
        &self,
        operation: Operation,
        result: &Result<T, TransportError>,
    ) {
        // The request may not have reached the member yet. Pings detect one that is silent.
        let timed_out = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut);
        if timed_out && self.pending.barrier_progress().is_some() {
            return;
        }
        // An isolated leader reports that a repeated message is still in process.
        let failed = result.as_ref().is_err_and(|error| match error.kind() {
            ErrorKind::Broker => error.is_retryable(),
            kind => {
                matches!(kind, ErrorKind::NoQuorum | ErrorKind::NoResponders | ErrorKind::TimedOut)
            }
        });
        self.record_availability(operation, failed);
    }

    fn record_availability(&self, operation: Operation, failed: bool) {
        if !has_other_members(&self.info) || self.pending.has_ended() {
            return;
        }
        let mut outages = self.events.counters.outages.lock();
        if outages.record(self.id, operation, failed) {
            tracing::warn!(server = %self.server, "JetStream is unavailable; trying another member");
            drop(outages);
            self.disconnect("JetStream is unavailable through this member");
        }
    }

    /// Ends the session. The reconnect loop opens a new one unless the connection is closed.
    pub(crate) fn disconnect(&self, reason: &str) {
        self.events.disconnect(Some(reason.to_owned()));
    }

    async fn enqueue(
        &self,
        operation: Operation,
        subject: &str,
        message: OutboundMessage,
    ) -> Result<(), TransportError> {
        let sent = self.client.publish_message(message).await;
        sent.map_err(|error| self.observe(publish_error(error, operation, subject)))
    }

    /// Ends the session if `error` shows that the client has stopped, so that a retry waits for the
    /// next session.
    fn observe(&self, error: TransportError) -> TransportError {
        if error.kind() == ErrorKind::Disconnected {
            self.events.disconnect(None);
        }
        error
    }

    async fn barrier_permit(
        &self,
        operation: Operation,
    ) -> Result<OwnedSemaphorePermit, TransportError> {
        acquire(&self.barrier_permits, operation).await
    }

    fn check_inbox(&self, operation: Operation, subject: &str) -> Result<(), TransportError> {
        let Some(cause) = self.inbox_denied.get() else { return Ok(()) };
        Err(error(ErrorKind::Denied, operation, subject)
            .with_detail("no permission to subscribe to the reply inbox")
            .with_source(cause.clone()))
    }
}

async fn acquire(
    permits: &Arc<Semaphore>,
    operation: Operation,
) -> Result<OwnedSemaphorePermit, TransportError> {
    let permit = Arc::clone(permits).acquire_owned().await;
    permit.map_err(|_| TransportError::new(ErrorKind::Disconnected, operation))
}

fn is_allowed(pending: &Pending, subject: &str) -> bool {
    // Each ack subject is used once, so caching its permission would gain nothing.
    is_ack_subject(subject) || pending.is_allowed(subject)
}

/// Turns the server's "no responders" status into an error.
fn check_responders(operation: Operation, subject: &str, response: Option<Message>) -> Outcome {
    match response {
        Some(message) if message.status == Some(StatusCode::NO_RESPONDERS) => {
            Err(error(ErrorKind::NoResponders, operation, subject))
        }
        response => Ok(response),
    }
}

async fn with_deadline<T>(
    operation: Operation,
    subject: &str,
    deadline: Instant,
    future: impl Future<Output = Result<T, TransportError>> + Send,
) -> Result<T, TransportError> {
    let result = timeout_at(deadline, future).await;
    result.unwrap_or_else(|_| Err(error(ErrorKind::TimedOut, operation, subject)))
}

impl mesh_transport_util::Session for Session {
    fn id(&self) -> u64 {
        self.id
    }

    fn is_connected(&self) -> bool {
        !self.pending.has_ended()
    }

    async fn ended(&self) -> TransportError {
        self.pending.ended().await
    }

    fn end(&self, cause: &TransportError) {
        self.pending.end(cause);
    }

    fn ping_interval(&self) -> Duration {
        self.ping_interval
    }

    async fn ping(&self, deadline: Instant) -> Result<(), TransportError> {
        let operation = Operation::Flush;
        with_deadline(operation, "", deadline, self.pending.barrier(operation)).await.map(drop)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.events.disconnect(None);
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let server = &self.info.server_name;
        f.debug_struct("Session")
            .field("id", &self.id)
            .field("server", server)
            .finish_non_exhaustive()
    }
}

/// Counts of the server errors that barriers wait for.
#[derive(Clone, Copy, Default)]
struct Rejections {
    probes: u64,
    markers: u64,
    subscription_limit: u64,
}

/// The state shared by the client's event callback and the session's background task.
struct Events {
    pending: Arc<Pending>,
    counters: Arc<Counters>,
    probe_subject: String,
    marker_subject: String,
    marker_reply: String,
    rejections: watch::Sender<Rejections>,
    overflows: watch::Sender<()>,
    lame_duck: AtomicBool,
    /// The last unrecognised server error, which usually explains a disconnect.
    last_error: Mutex<Option<String>>,
}

impl Events {
    fn new(inbox: &Inbox, counters: Arc<Counters>) -> Self {
        Self {
            pending: Arc::default(),
            counters,
            probe_subject: format!("{inbox}.>.probe"),
            marker_subject: format!("{inbox}.probe"),
            marker_reply: format!("_R_.probe.{}", rand::random::<u64>()),
            rejections: watch::Sender::default(),
            overflows: watch::Sender::default(),
            lame_duck: AtomicBool::new(false),
            last_error: Mutex::default(),
        }
    }

    fn handle(&self, event: &Event) {
        match event {
            Event::ServerError(async_nats::ServerError::Other(text)) => self.handle_error(text),
            Event::ServerError(error) => self.handle_error(&error.to_string()),
            Event::Disconnected | Event::Closed => self.disconnect(None),
            Event::LameDuckMode => {
                tracing::info!("the server entered lame duck mode");
                self.lame_duck.store(true, Ordering::Relaxed);
            }
            Event::SlowConsumer(_) => self.overflows.send_replace(()),
            other => tracing::debug!(event = %other, "client event"),
        }
    }

    fn handle_error(&self, text: &str) {
        let rejections = &self.rejections;
        match ServerError::parse(text) {
            ServerError::InvalidSubject => rejections.send_modify(|count| count.probes += 1),
            // Without permission for the inbox, the probe is denied before its subject is parsed.
            ServerError::Denied(Denial::Subscription { subject, .. })
                if subject == self.probe_subject =>
            {
                rejections.send_modify(|count| count.probes += 1);
            }
            ServerError::Denied(Denial::Publish(subject) | Denial::Reply(subject))
                if subject == self.marker_subject || subject == self.marker_reply =>
            {
                rejections.send_modify(|count| count.markers += 1);
            }
            ServerError::Denied(denial) => {
                if !self.pending.deny(&denial, text) {
                    self.counters.unmatched_denials.fetch_add(1, Ordering::Relaxed);
                    tracing::warn!(error = %text, "the server denied an operation after its call had returned");
                }
            }
            ServerError::MaxSubscriptions => {
                tracing::warn!("the server's subscription limit is reached");
                rejections.send_modify(|count| count.subscription_limit += 1);
            }
            _ => {
                let text = sanitize(text);
                tracing::warn!(error = %text, "server error");
                *self.last_error.lock() = Some(format!("server error: {text}"));
            }
        }
    }

    fn disconnect(&self, reason: Option<String>) {
        let detail = match reason.or_else(|| self.last_error.lock().clone()) {
            Some(reason) => format!("the connection was lost: {reason}"),
            None => "the connection was lost".to_owned(),
        };
        let error = TransportError::new(ErrorKind::Disconnected, Operation::Connect);
        self.pending.end(&error.with_detail(detail));
    }

    /// Dispatches responses and rejections, and runs barriers until the session ends.
    async fn run(
        self: Arc<Self>,
        client: Client,
        responses: Subscriber,
        mut errors: Subscriber,
        ping_interval: Duration,
    ) {
        let probe_timeout = ping_interval * 2;
        let responses = Mutex::new(responses);
        let dispatch = |context: &mut Context<'_>| {
            let mut responses = responses.lock();
            while let Some(message) = ready!(responses.poll_next_unpin(context)) {
                if !self.pending.respond(message) {
                    self.counters.late_responses.fetch_add(1, Ordering::Relaxed);
                }
            }
            Poll::Ready(())
        };
        let rejections = async {
            while let Some(error) = errors.next().await {
                self.handle_error(&String::from_utf8_lossy(&error.payload));
            }
        };
        let barriers = async {
            let mut limit_errors = 0;
            loop {
                let batch = self.pending.next_batch().await;
                // The probe's rejection is lost if denials overflow their subscription.
                tokio::select! {
                    biased;
                    probed = self.probe(&client, &mut limit_errors) => probed?,
                    () = self.pending.barrier_stalled(probe_timeout) => {
                        return Some(format!("no response from the server in {probe_timeout:?}"));
                    }
                }
                // A "no responders" status sent before the rejection is already in the inbox channel.
                let _ = unconstrained(poll_fn(|context| Poll::Ready(dispatch(context)))).await;
                self.counters.unconfirmed.fetch_sub(batch.messages, Ordering::Relaxed);
                self.pending.complete(batch);
            }
        };
        let reason = tokio::select! {
            // A response completes its request before a later denial can be attributed to it.
            biased;
            () = unconstrained(poll_fn(&dispatch)) => None,
            () = unconstrained(rejections) => None,
            reason = barriers => reason,
            _ = self.pending.ended() => return,
        };
        self.disconnect(reason);
    }

    /// Performs one round trip to the server. Returns `None` if the client has stopped.
    ///
    /// `limit_errors` is the number of subscription limit errors that earlier calls have handled.
    async fn probe(&self, client: &Client, limit_errors: &mut u64) -> Option<()> {
        let mut rejections = self.rejections.subscribe();
        let before = *rejections.borrow();
        let use_probe = before.subscription_limit == 0;
        if use_probe {
            client.subscribe(self.probe_subject.clone()).await.ok()?;
            let done = |now: &Rejections| now.probes > before.probes || now.subscription_limit > 0;
            if rejections.wait_for(done).await.ok()?.subscription_limit == 0 {
                return Some(());
            }
        }
        let subject = self.marker_subject.clone();
        let reply = self.marker_reply.clone();
        client.publish_with_reply(subject, reply, Bytes::new()).await.ok()?;
        let after = *rejections.wait_for(|now| now.markers > before.markers).await.ok()?;
        let caused_by_probe = u64::from(use_probe && after.probes == before.probes);
        if after.subscription_limit > *limit_errors + caused_by_probe {
            self.pending.reject_subscribes();
        }
        *limit_errors = after.subscription_limit;
        Some(())
    }
}

/// Returns whether a client could move from this server to another member of its cluster. A single
/// leaf node also reports a cluster, which has the server's own name.
fn has_other_members(server: &ServerInfo) -> bool {
    server.cluster.as_ref().is_some_and(|cluster| *cluster != server.server_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_leaf_node_has_no_other_members() {
        for (cluster, expected) in [(None, false), (Some("edge"), false), (Some("east"), true)] {
            let cluster = cluster.map(str::to_owned);
            let server = ServerInfo { server_name: "edge".to_owned(), cluster, ..<_>::default() };
            assert_eq!(has_other_members(&server), expected);
        }
    }
}
