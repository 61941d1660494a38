//! At-most-once publishing and durable appends.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use lapin::types::ShortString;
use mesh_core::message::Message;
use mesh_core::port::{
    AppendAck, AppendOptions, ErrorKind, Operation, PendingPublish, PublishOptions, TransportError,
};
use mesh_core::topology::{AmqpRoute, Inbox, MeshSubject, StreamName};
use mesh_transport_util::deadline;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::client::Client;
use crate::convert;
use crate::session::{Confirmation, Publication, Session, correlation_id};

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The time reserved for the confirm of the last retry, at most a quarter of the timeout. Without
/// it a full queue would sometimes be reported as `TimedOut`.
const CONFIRM_RESERVE: Duration = Duration::from_millis(500);

/// Builds the AMQP form of `message`. The `mandatory` flag of `route` is ignored.
pub(crate) fn publication(
    operation: Operation,
    session: &Session,
    route: &AmqpRoute,
    message: &Message,
) -> Result<Publication, TransportError> {
    let key = ShortString::try_new(route.key.as_str()).map_err(|error| {
        TransportError::new(ErrorKind::Invalid, operation).with_detail(error.to_string())
    })?;
    Ok(Publication {
        route: (route.exchange, key),
        properties: convert::encode_properties(message, session.user_id.as_ref(), route.persistent),
        payload: message.payload().clone(),
        mandatory: false,
        sent: None,
    })
}

/// Like [`publish`], but returns once the message is on the shared channel, which keeps the order.
/// A message that needs a trial is confirmed first.
pub(crate) async fn publish_pipelined(
    client: Arc<Client>,
    message: Message,
    options: PublishOptions,
) -> Result<PendingPublish, TransportError> {
    let sent = Arc::new(Notify::new());
    let signal = Some(Arc::clone(&sent));
    let mut publishing: PendingPublish =
        Box::pin(async move { publish(&client, &message, &options, signal).await });
    tokio::select! {
        biased;
        result = &mut publishing => result.map(|()| Box::pin(ready(Ok(()))) as _),
        () = sent.notified() => Ok(publishing),
    }
}

/// Publishes to current subscribers and waits for the broker's confirm. See [`Publication::sent`].
pub(crate) async fn publish(
    client: &Client,
    message: &Message,
    options: &PublishOptions,
    sent: Option<Arc<Notify>>,
) -> Result<(), TransportError> {
    const OPERATION: Operation = Operation::Publish;
    client.validate(message, OPERATION)?;
    options.check(message).map_err(|error| {
        TransportError::from_message_error(error, OPERATION, message.subject().as_str())
    })?;
    let publishing = async {
        if message.reply().is_some_and(Inbox::is_reserved_reply) {
            return Err(TransportError::new(ErrorKind::Denied, OPERATION)
                .with_detail("the reply subject is reserved for the broker"));
        }
        let deadline = deadline(options.timeout);
        let session = client.slot.session(OPERATION, deadline).await?;
        let route = AmqpRoute::for_subject(message.subject());
        let mut publication = publication(OPERATION, &session, &route, message)?;
        publication.sent = sent;
        if options.require_receiver {
            publication = publication.mandatory(correlation_id());
        }
        match session.publish(OPERATION, deadline, &publication).await? {
            // A full durable queue does not prevent delivery to subscribers.
            Confirmation::Ack | Confirmation::Nack => Ok(()),
            Confirmation::Unroutable => {
                Err(TransportError::new(ErrorKind::NoResponders, OPERATION))
            }
        }
    };
    let in_flight = client.slot.in_flight().begin();
    in_flight.finish(publishing.await.map_err(|error| error.with_subject(message.subject())))
}

/// Stores `message` durably, resending it after a lost connection until the timeout.
pub(crate) async fn append(
    client: &Client,
    message: &Message,
    options: &AppendOptions,
) -> Result<AppendAck, TransportError> {
    client.validate(message, Operation::Append)?;
    let in_flight = client.slot.in_flight().begin();
    let result = append_with_retries(client, message, options).await;
    in_flight.finish(result.map_err(|error| error.with_subject(message.subject())))
}

async fn append_with_retries(
    client: &Client,
    message: &Message,
    options: &AppendOptions,
) -> Result<AppendAck, TransportError> {
    const OPERATION: Operation = Operation::Append;
    let fail = |kind, detail| Err(TransportError::new(kind, OPERATION).with_detail(detail));
    if options.require_deduplication {
        return fail(ErrorKind::Unsupported, "RabbitMQ does not support deduplication");
    }
    if options.expected_last.is_some() {
        return fail(ErrorKind::Unsupported, "RabbitMQ does not support sequence numbers");
    }
    let Some(stream) = MeshSubject::stream_for(message.subject()) else {
        return fail(ErrorKind::NotFound, "no stream matches this subject");
    };
    let route = AmqpRoute::for_subject(message.subject());
    let deadline = deadline(options.timeout);
    loop {
        let session = client.slot.session(OPERATION, deadline).await?;
        let publication = durable_publication(&session, stream, &route, message, options)?;
        match session.publish(OPERATION, deadline, &publication).await {
            Ok(Confirmation::Ack) => {
                return Ok(AppendAck { stream, sequence: None, duplicate: false });
            }
            Ok(Confirmation::Unroutable) => {
                return fail(ErrorKind::NotFound, "no queue is bound to this subject");
            }
            Ok(Confirmation::Nack) => {
                // A queue without a leader also sends a nack, and only that is worth a retry.
                let needed = RETRY_DELAY + CONFIRM_RESERVE.min(options.timeout / 4);
                if !session.may_lack_leaders() || Instant::now() + needed >= deadline {
                    return fail(ErrorKind::Full, "a queue is full or failed to store the message");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) if error.kind() == ErrorKind::Disconnected && Instant::now() < deadline => {
                // lapin can report the loss before the session is marked as closed.
                let _ = Box::pin(timeout(RETRY_DELAY, session.status.closed())).await;
            }
            Err(error) => return Err(error),
        }
        client.resent.increment();
    }
}

/// Like [`publication`], with the message ID, and mandatory if it must reach a queue.
fn durable_publication(
    session: &Session,
    stream: StreamName,
    route: &AmqpRoute,
    message: &Message,
    options: &AppendOptions,
) -> Result<Publication, TransportError> {
    let mut publication = publication(Operation::Append, session, route, message)?;
    // The message ID is only for operators. Receivers ignore it because anyone can set it.
    if let Some(Ok(id)) = options.id.as_ref().map(|id| ShortString::try_new(id.as_str())) {
        publication.properties = publication.properties.with_message_id(id);
    }
    // A standalone subscriber acknowledges an event once its dead letter is confirmed.
    let is_own_dead_letter = session.endpoint.standalone && stream == StreamName::EventsDead;
    if route.mandatory || is_own_dead_letter {
        publication = publication.mandatory(correlation_id());
    }
    Ok(publication)
}
