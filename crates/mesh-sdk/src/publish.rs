use std::time::Duration;

use mesh_core::event::{Event, EventId, TraceContext};
use mesh_core::identity::Instance;
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderError, HeaderName, HeaderValue, Headers, Message, PublishId};
use mesh_core::name::{EventName, NameError};
use mesh_core::port::{AppendAck, AppendOptions, ErrorKind, Operation, TransportError};
use mesh_core::topology::MeshSubject;
use serde::Serialize;
use tracing::Instrument as _;

use crate::broker::Broker;
use crate::error::PublishError;
use crate::observe::{current_cause, operation_span};
use crate::retry::{PUBLISH_BACKOFF, with_timeout};
use crate::scope::{Events, Has};

/// The name and optional metadata of an event to publish.
///
/// [`Broker::publish`] also accepts an event name directly.
#[derive(Debug, Clone)]
pub struct OutgoingEvent {
    event: EventName,
    schema: Option<String>,
    causation: Option<EventId>,
    trace: Option<TraceContext>,
}

impl OutgoingEvent {
    /// Creates an event with the given name and no metadata.
    #[must_use]
    pub fn new(event: EventName) -> Self {
        Self { event, schema: None, causation: None, trace: None }
    }

    /// Sets the schema version of the event data.
    #[must_use]
    pub fn schema(mut self, version: impl Into<String>) -> Self {
        self.schema = Some(version.into());
        self
    }

    /// Sets the ID of the event that caused this one. Inside a handler, the default is the event
    /// being handled.
    #[must_use]
    pub fn caused_by(mut self, id: EventId) -> Self {
        self.causation = Some(id);
        self
    }

    /// Publishes the event as a child of `trace`. Values that are invalid under W3C rules are
    /// dropped. Inside a handler, the default is the trace of the message being handled.
    #[must_use]
    pub fn trace_context(mut self, trace: TraceContext) -> Self {
        self.trace = Some(trace);
        self
    }
}

impl From<EventName> for OutgoingEvent {
    fn from(event: EventName) -> Self {
        Self::new(event)
    }
}

impl TryFrom<&str> for OutgoingEvent {
    type Error = NameError;
    fn try_from(event: &str) -> Result<Self, NameError> {
        EventName::new(event).map(Self::new)
    }
}

/// The broker's confirmation of a published event.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Published {
    /// The ID generated for the event.
    pub id: EventId,
    /// The event's stream sequence number, if the transport provides one.
    pub sequence: Option<u64>,
}

impl<S: Has<Events>> Broker<S> {
    /// Publishes an event and waits until the broker has stored it. The event is delivered to every
    /// module that consumes it, including modules that are currently offline.
    ///
    /// If the broker is unreachable, the call retries with the same ID until the [publish
    /// timeout](crate::BrokerBuilder::publish_timeout). A broker that supports
    /// [`Deduplication`](mesh_core::port::Capability::Deduplication) stores one copy. Otherwise
    /// consumers discard the duplicates.
    ///
    /// # Errors
    /// Returns a [`PublishError`]. The transport error is `Denied` if the event is not listed in
    /// the manifest's `emits`.
    pub async fn publish<E, T>(&self, event: E, data: &T) -> Result<Published, PublishError>
    where
        E: TryInto<OutgoingEvent>,
        PublishError: From<E::Error>,
        T: Serialize + ?Sized + Sync,
    {
        let outgoing = event.try_into()?;
        let data = JsonText::from_value(data)?;
        let Instance { node, module } = &self.scope::<Events>().instance;
        let subject =
            MeshSubject::Event { module: module.clone(), event: outgoing.event }.to_subject()?;
        let now = self.0.connection.clock().now();
        let observer = &self.0.observer;
        let id = observer.event_id(now);
        let mut event = Event::new(id.clone(), module.clone(), node.clone(), now, data);
        if let Some(cause) = outgoing.causation.or_else(current_cause) {
            event = event.with_causation(cause);
        }
        if let Some(schema) = outgoing.schema {
            event = event.with_schema(schema);
        }
        let publish_id = event.publish_id()?;
        let body = event.data().as_bytes().clone();
        let span = operation_span!(
            "publish",
            kind: "producer",
            observer,
            otel.name = format_args!("publish {subject}"),
            messaging.operation.type = "send",
            messaging.destination.name = %subject,
            messaging.message.id = %id,
            messaging.message.body.size = body.len(),
        );
        let timer = observer.start_send(&subject, &observer.other_events, span.clone());
        let message = Message::new(subject, body).with_headers(headers(&event)?);
        let message = with_trace_headers(message, &observer.outgoing_trace(outgoing.trace, &span))?;
        let appended = self.append(message, publish_id).instrument(span).await;
        timer.finish(appended.as_ref().err().map(PublishError::kind));
        Ok(Published { id, sequence: appended?.sequence })
    }

    async fn append(&self, message: Message, id: PublishId) -> Result<AppendAck, PublishError> {
        let streams = &self.scope::<Events>().streams;
        let clock = self.0.connection.clock();
        let deadline = clock.monotonic().saturating_add(self.0.settings.publish_timeout);
        let (mut attempt, mut previous_error) = (0, None::<TransportError>);
        loop {
            let timeout = deadline.saturating_sub(clock.monotonic()).min(ATTEMPT_TIMEOUT);
            let options =
                AppendOptions { id: Some(id.clone()), timeout, ..AppendOptions::default() };
            let append = streams.append(message.clone(), options);
            let error = match with_timeout(&**clock, timeout, Operation::Append, append).await {
                Ok(appended) if appended.duplicate && attempt == 0 => {
                    return Err(PublishError::DuplicateId { id: id.to_string() });
                }
                Ok(appended) => return Ok(appended),
                Err(error) if is_retryable(&error) => error,
                // An earlier attempt may have stored the event, so its error takes precedence.
                Err(error) => match previous_error {
                    Some(earlier) => return Err(earlier.with_source(error).into()),
                    None => return Err(error.into()),
                },
            };
            let delay = PUBLISH_BACKOFF.max_delay(attempt);
            if clock.monotonic().saturating_add(delay) >= deadline {
                return Err(error.into());
            }
            clock.sleep(delay).await;
            (attempt, previous_error) = (attempt + 1, Some(error));
        }
    }
}

/// The timeout of one publish attempt. It is short, to leave time for a retry if the broker's
/// confirmation is lost.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether the outcome is unknown and the connection may recover. Retrying is safe because
/// the broker or the consumer deduplicates by ID.
fn is_retryable(error: &TransportError) -> bool {
    error.operation() == Operation::Append
        && error.is_retryable()
        && matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::TimedOut)
}

/// Adds the trace context headers to `message`.
pub(crate) fn with_trace_headers(
    mut message: Message,
    trace: &TraceContext,
) -> Result<Message, HeaderError> {
    for (name, value) in trace.headers() {
        message = message.with_header(HeaderName::new(name)?, HeaderValue::new(value.to_owned())?);
    }
    Ok(message)
}

pub(crate) fn headers(event: &Event) -> Result<Headers, PublishError> {
    let mut headers = Headers::default();
    for (name, value) in event.headers() {
        headers.append(HeaderName::new(name)?, HeaderValue::new(value)?);
    }
    Ok(headers)
}
