//! Core NATS and JetStream publishing.

use std::borrow::Cow;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::header::{NATS_EXPECTED_LAST_SUBJECT_SEQUENCE, NATS_MESSAGE_ID, NATS_ROLLUP};
use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::publish::PublishAck;
use async_nats::message::OutboundMessage;
use mesh_core::message::Message;
use mesh_core::port::{
    AppendAck, AppendOptions, ErrorKind, Operation, PendingPublish, PublishOptions, TransportError,
};
use mesh_core::topology::{MeshSubject, StreamName, Topology};
use mesh_transport_util::{NatsFeature, closed_error, deadline};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::Shared;
use crate::error::{error, invalid_response};
use crate::jetstream::{self, NotFoundTimer};
use crate::session::{RESEND_INTERVAL, Session};
use crate::{batch, convert};

const APPEND: Operation = Operation::Append;
/// Delay before retrying a stream that is unavailable, for example during a leader election.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// After a write error, the server ignores a stream's publishers instead of refusing them.
const UNCONFIRMED: &str = "the server did not confirm the message, but may have stored it; \
    `mesh status` shows whether it is unreachable or its disk is full";

/// Publishes a core NATS message.
///
/// The first publish to a subject in a session waits for the server, so that a missing permission
/// fails the call. Later publishes return once they are queued, unless `options.confirm` is set.
pub(crate) async fn publish(
    shared: &Shared,
    message: &Message,
    options: &PublishOptions,
) -> Result<(), TransportError> {
    let operation = Operation::Publish;
    let subject = message.subject().as_str();
    validate(shared, message, options)?;
    let in_flight = shared.slot.in_flight().begin();
    let publishing = async {
        let deadline = deadline(options.timeout);
        let session = shared.slot.session_for_subject(operation, subject, deadline).await?;
        let message = convert::to_nats(message);
        // The server denies reserved reply subjects regardless of the publish subject.
        let is_reserved = |reply: &str| ["$", "_R_.", "_GR_."].iter().any(|p| reply.starts_with(p));
        let may_be_denied = message.reply.as_deref().is_some_and(is_reserved)
            || !session.pending.is_allowed(subject);
        if options.require_receiver || options.confirm || may_be_denied {
            session.send_confirmed(message, options.require_receiver, deadline).await?.await
        } else {
            session.send_unconfirmed(operation, message, None, deadline).await
        }
    };
    in_flight.finish(publishing.await)
}

/// Queues a core NATS message, and returns its confirmation.
pub(crate) async fn publish_pipelined(
    shared: &Shared,
    message: &Message,
    options: &PublishOptions,
) -> Result<PendingPublish, TransportError> {
    validate(shared, message, options)?;
    let in_flight = shared.slot.in_flight().begin_owned();
    let sending = async {
        let deadline = deadline(options.timeout);
        let subject = message.subject().as_str();
        let session =
            shared.slot.session_for_subject(Operation::Publish, subject, deadline).await?;
        session.send_confirmed(convert::to_nats(message), options.require_receiver, deadline).await
    };
    match sending.await {
        Ok(confirmation) => Ok(Box::pin(async move { in_flight.finish(confirmation.await) })),
        Err(error) => in_flight.finish(Err(error)),
    }
}

fn validate(
    shared: &Shared,
    message: &Message,
    options: &PublishOptions,
) -> Result<(), TransportError> {
    shared.validate(message, Operation::Publish)?;
    options.check(message).map_err(|error| {
        TransportError::from_message_error(error, Operation::Publish, message.subject().as_str())
    })
}

/// Publishes a message to its stream and waits for the acknowledgement.
pub(crate) async fn append(
    shared: &Shared,
    message: &Message,
    options: &AppendOptions,
) -> Result<AppendAck, TransportError> {
    let subject = message.subject().as_str();
    let stream = MeshSubject::stream_for(message.subject());
    if stream == Some(StreamName::Nodes) {
        let supported = NatsFeature::Hosts.check(&shared.server_version);
        supported
            .map_err(|detail| error(ErrorKind::Unsupported, APPEND, subject).with_detail(detail))?;
    }
    // Every message needs an ID so that the server can deduplicate retries.
    let id = options.id.as_ref().map_or_else(|| random_id().into(), |id| Cow::from(id.as_str()));
    let build = || stream_message(message, stream, &id, options);
    let mut timer = NotFoundTimer::default();
    let no_responders = |session: &Session| {
        if !options.wait_for_stream {
            return error(ErrorKind::NotFound, APPEND, subject);
        }
        unanswered_error(shared, session, subject, stream, &mut timer)
    };

    let mut publish = StreamPublish::new(options.timeout);
    // A cutover does not wait for the stream, and needs a definite outcome for each event.
    publish.may_batch = stream == Some(StreamName::Events)
        && options.expected_last.is_none()
        && options.wait_for_stream;
    let ack = publish.run(shared, subject, &build, no_responders).await.map_err(|error| {
        match jetstream::error_code(&error) {
            Some(ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM) => {
                error.with_detail(size_detail(&build(), stream))
            }
            _ => error,
        }
    })?;
    let stream = StreamName::from_name(&ack.stream)
        .ok_or_else(|| invalid_response(APPEND, subject, "the stream is not a mesh stream"))?;
    shared.known_streams.lock().insert(stream);
    // If an earlier attempt got no response, the message that the server already has is assumed to
    // come from that attempt, so it is not reported as a duplicate.
    let duplicate = ack.duplicate && !publish.maybe_stored;
    Ok(AppendAck { stream, sequence: Some(ack.sequence), duplicate })
}

/// Converts `message`, and adds the headers with which JetStream deduplicates and replaces messages.
fn stream_message(
    message: &Message,
    stream: Option<StreamName>,
    id: &str,
    options: &AppendOptions,
) -> OutboundMessage {
    let mut outbound = OutboundMessage { reply: None, ..convert::to_nats(message) };
    let headers = outbound.headers.get_or_insert_default();
    headers.insert(NATS_MESSAGE_ID, id);
    if let Some(sequence) = options.expected_last {
        headers.insert(NATS_EXPECTED_LAST_SUBJECT_SEQUENCE, sequence.to_string());
    }
    // A node's declaration replaces its previous one.
    if stream == Some(StreamName::Nodes) {
        headers.insert(NATS_ROLLUP, "sub");
    }
    outbound
}

/// Explains a "no responders" status, which a missing stream and an unavailable one both cause.
fn unanswered_error(
    shared: &Shared,
    session: &Session,
    subject: &str,
    stream: Option<StreamName>,
    timer: &mut NotFoundTimer,
) -> TransportError {
    if shared.is_clustered && stream.is_some() {
        return no_quorum(subject, "the stream has no leader, or has not been created");
    }
    let has_answered = stream.is_some_and(|stream| shared.known_streams.lock().contains(&stream));
    if has_answered || session.is_lame_duck() {
        return error(ErrorKind::TimedOut, APPEND, subject)
            .with_detail("the stream is unavailable");
    }
    error(ErrorKind::NotFound, APPEND, subject)
        .with_detail("no stream matches this subject")
        .with_retryable(!timer.expired(session, NotFoundTimer::CALL))
}

fn no_quorum(subject: &str, detail: &'static str) -> TransportError {
    error(ErrorKind::NoQuorum, APPEND, subject).with_detail(detail)
}

/// Describes a message that exceeds its stream's size limit. The server reports neither number, and
/// a module cannot query the stream, so the limit is that of protocol §2.
fn size_detail(message: &OutboundMessage, stream: Option<StreamName>) -> String {
    let mut size = message.payload.len() + "NATS/1.0\r\n\r\n".len();
    for (name, values) in message.headers.iter().flat_map(HeaderMap::iter) {
        let name: &str = name.as_ref();
        size +=
            values.iter().map(|v| name.len() + v.as_str().len() + ": \r\n".len()).sum::<usize>();
    }
    let found = format!("message of {size} bytes including headers");
    match stream.and_then(|stream| Topology::new().stream(stream)?.max_message_bytes) {
        Some(max) if size > max => format!("{found}, at most {max} are allowed"),
        _ => format!("{found}; the stream's max_msg_size was lowered, see `mesh status`"),
    }
}

/// Returns a random value for the `Nats-Msg-Id` header.
pub(crate) fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Makes one attempt to store a message outside a batch.
pub(crate) async fn send_single(
    session: &Session,
    build: impl Fn() -> OutboundMessage + Send + Sync,
    subject: &str,
    deadline: Instant,
) -> Result<PublishAck, TransportError> {
    let response = session.request_with_resends(APPEND, build, RESEND_INTERVAL, deadline).await?;
    jetstream::parse_ack(subject, &response.payload)
}

/// A JetStream publish that is retried until it is acknowledged or its deadline passes.
pub(crate) struct StreamPublish {
    pub(crate) deadline: Instant,
    /// Whether an attempt ended without a response, so the server may have stored the message.
    pub(crate) maybe_stored: bool,
    may_batch: bool,
}

impl StreamPublish {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { deadline: deadline(timeout), maybe_stored: false, may_batch: false }
    }

    /// Publishes the message returned by `build`, which must use the same ID each time.
    ///
    /// `no_responders` returns the error for an attempt that no stream received. The attempt is
    /// repeated if that error is retryable.
    pub(crate) async fn run(
        &mut self,
        shared: &Shared,
        subject: &str,
        build: impl Fn() -> OutboundMessage + Send + Sync,
        mut no_responders: impl FnMut(&Session) -> TransportError + Send,
    ) -> Result<PublishAck, TransportError> {
        let in_flight = shared.slot.in_flight().begin();
        let attempts = async move {
            let _permit = self.enter_window(shared, subject).await?;
            // The latest `NoQuorum`, which also explains the timeouts and reconnects that follow it.
            let mut leaderless = None;
            loop {
                let session =
                    shared.slot.session_for_subject(APPEND, subject, self.deadline).await?;
                let started = Instant::now();
                let result = if self.may_batch {
                    let runtime = shared.slot.runtime();
                    let stored = &mut self.maybe_stored;
                    batch::send(&session, runtime, &build, subject, self.deadline, stored).await
                } else {
                    send_single(&session, &build, subject, self.deadline).await
                };
                // The response may be to a later copy.
                self.maybe_stored |= started.elapsed() >= RESEND_INTERVAL;
                session.record_outcome(APPEND, &result);
                let error = match result {
                    Ok(ack) => return Ok(ack),
                    Err(error) => error,
                };
                let (error, delay) = match error.kind() {
                    // The server discards the retry if it has stored this attempt.
                    ErrorKind::Disconnected | ErrorKind::TimedOut => {
                        self.maybe_stored = true;
                        (explain_timeout(error, shared, subject, started.elapsed()), Duration::ZERO)
                    }
                    ErrorKind::NoResponders => (no_responders(&session), RETRY_DELAY),
                    ErrorKind::Broker | ErrorKind::NoQuorum => (error, RETRY_DELAY),
                    _ => return Err(error),
                };
                if !error.is_retryable() {
                    return Err(error);
                }
                if Instant::now() + delay >= self.deadline {
                    return Err(leaderless.unwrap_or(error));
                }
                if error.kind() == ErrorKind::NoQuorum {
                    leaderless = Some(error);
                }
                drop(session);
                sleep(delay).await;
            }
        };
        in_flight.finish(attempts.await)
    }

    /// Waits until the connection may have one more unacknowledged publish.
    async fn enter_window<'a>(
        &self,
        shared: &'a Shared,
        subject: &str,
    ) -> Result<SemaphorePermit<'a>, TransportError> {
        match timeout_at(self.deadline, shared.append_window.acquire()).await {
            Ok(permit) => permit.map_err(|_| closed_error(APPEND)),
            Err(_) => Err(error(ErrorKind::TimedOut, APPEND, subject)
                .with_detail("too many publishes are awaiting acknowledgement")),
        }
    }
}

/// Names the likely cause if an attempt has timed out after `waited`. Other errors are unchanged.
fn explain_timeout(
    error: TransportError,
    shared: &Shared,
    subject: &str,
    waited: Duration,
) -> TransportError {
    match error.kind() {
        ErrorKind::TimedOut if !shared.is_clustered => error.with_detail(UNCONFIRMED),
        // A leader that has lost its followers is silent until it steps down.
        ErrorKind::TimedOut if waited >= RESEND_INTERVAL / 2 => {
            no_quorum(subject, "no leader confirmed the message")
        }
        _ => error,
    }
}
