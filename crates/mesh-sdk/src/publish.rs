//! Publishing events.

use std::borrow::Cow;

use mesh_core::event::{Event, EventId, ExtraHeaders, TraceContext};
use mesh_core::identity::Instance;
use mesh_core::json::JsonText;
use mesh_core::message::{HeaderError, HeaderName, HeaderValue, Headers, Message};
use mesh_core::name::{EventName, NameError};
use mesh_core::port::{AppendAck, AppendOptions, ErrorKind, Operation, TransportError};
use mesh_core::subject::Subject;
use mesh_core::topology::MeshSubject;
use serde::Serialize;
use tracing::Instrument as _;

use crate::broker::Broker;
use crate::error::PublishError;
use crate::observe::{HandlerContext, operation_span};
use crate::scope::{Events, Has};
use crate::timeout::{PUBLISH_BACKOFF, with_timeout};

/// The name and optional metadata of an event to publish.
///
/// [`Broker::publish`] also accepts an event name directly.
#[derive(Debug, Clone)]
pub struct OutgoingEvent {
    event: EventName,
    id: Option<EventId>,
    extra: ExtraHeaders,
    schema: Option<String>,
    causation: Option<EventId>,
    trace: Option<TraceContext>,
    context: Option<HandlerContext>,
}

impl OutgoingEvent {
    /// Creates an event with the given name and no metadata.
    #[must_use]
    pub fn new(event: EventName) -> Self {
        let extra = ExtraHeaders::default();
        Self { event, id: None, extra, schema: None, causation: None, trace: None, context: None }
    }

    /// Sets the event ID. Default: a new UUIDv7.
    ///
    /// Use this for an outbox: if the same ID is published again, for example after a crash, the
    /// broker stores both copies and each consumer handles one. The ID must be unique among the
    /// module's events of this name, on all nodes. A different event with a used ID becomes a
    /// `conflict` dead letter.
    ///
    /// ```
    /// use mesh_sdk::OutgoingEvent;
    /// use mesh_sdk::core::event::EventId;
    ///
    /// let event = OutgoingEvent::try_from("order.placed")?.id(EventId::new("outbox-1042")?);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn id(mut self, id: EventId) -> Self {
        self.id = Some(id);
        self
    }

    /// Sets additional `x-` headers, which handlers read with [`Event::extra`].
    #[must_use]
    pub fn extra_headers(mut self, headers: ExtraHeaders) -> Self {
        self.extra = headers;
        self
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

    /// Publishes the event as a child of `trace`. Inside a handler, the default is the trace of the
    /// message being handled. An invalid trace fails the publish, so call
    /// [`sanitised`](TraceContext::sanitised) on one that comes from the network.
    #[must_use]
    pub fn trace_context(mut self, trace: TraceContext) -> Self {
        self.trace = Some(trace);
        self
    }

    /// Sends the event on behalf of a handler that runs on another task. See [`HandlerContext`] for
    /// an example.
    #[must_use]
    pub fn context(mut self, context: HandlerContext) -> Self {
        self.context = Some(context);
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

impl TryFrom<String> for OutgoingEvent {
    type Error = NameError;
    fn try_from(event: String) -> Result<Self, NameError> {
        event.as_str().try_into()
    }
}

/// The broker's confirmation of a published event.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Published {
    /// The ID of the event.
    pub id: EventId,
    /// The event's stream sequence number, if the transport provides one.
    pub sequence: Option<u64>,
}

impl<S: Has<Events>> Broker<S> {
    /// Publishes an event and waits until the broker has stored it. The event is delivered to every
    /// module that consumes it, including modules that are currently offline. The name of an event
    /// in the [manifest](crate::BrokerBuilder::manifest) may start with the module's.
    ///
    /// If the broker is unreachable, has no quorum or the stream is full, the call retries until the
    /// [publish timeout](crate::BrokerBuilder::publish_timeout). A broker that supports
    /// [`Deduplication`](mesh_core::port::Capability::Deduplication) stores one copy. Otherwise
    /// consumers discard the duplicates.
    ///
    /// ```
    /// # async fn run(broker: mesh_sdk::Broker) -> Result<(), Box<dyn std::error::Error>> {
    /// let order = serde_json::json!({ "id": 7 });
    /// let published = broker.publish("order.placed", &order).await?;
    /// println!("stored the event {}", published.id);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns a [`PublishError`]. The transport error is `Denied` if the event is not listed in
    /// the manifest's `emits`, and `TooLarge` if the JSON data exceeds [`Event::MAX_DATA_BYTES`].
    pub async fn publish<E, T>(&self, event: E, data: &T) -> Result<Published, PublishError>
    where
        E: TryInto<OutgoingEvent>,
        PublishError: From<E::Error>,
        T: Serialize + ?Sized + Sync,
    {
        let outgoing = event.try_into()?;
        let data = JsonText::from_value(data)?;
        let Instance { node, module } = &self.scope::<Events>().instance;
        let declared = module.find_own(outgoing.event.as_str(), &self.0.settings.emits);
        let name = declared.cloned().unwrap_or(outgoing.event);
        let subject = MeshSubject::Event { module: module.clone(), event: name }.to_subject()?;
        check_size(&subject, &data)?;

        let now = self.0.connection.clock().now();
        let observer = &self.0.observer;
        // The broker's message ID is always random. If it were derived from a supplied ID, another
        // module could predict it and suppress the event (protocol §3).
        let random_id = observer.event_id(now);
        let id = outgoing.id.unwrap_or_else(|| random_id.clone());
        let mut event = Event::new(id.clone(), module.clone(), node.clone(), now, data)
            .with_extra(outgoing.extra);
        let context = outgoing.context.unwrap_or_else(HandlerContext::current);
        outgoing.trace.as_ref().unwrap_or(&context.trace).check()?;
        if let Some(cause) = outgoing.causation.or_else(|| context.cause.clone()) {
            event = event.with_causation(cause);
        }
        if let Some(schema) = outgoing.schema {
            event = event.with_schema(schema);
        }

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
        let trace = observer.outgoing_trace(outgoing.trace, context.trace.clone(), &span);
        let message = with_headers(message, trace.headers())?;

        let appended = self.append(message, &event, &random_id, &context).instrument(span).await;
        // Health reports whether the events that handlers publish are stored.
        if event.causation().is_some() {
            observer.record_handler_publish(appended.as_ref().err());
        }
        timer.finish(appended.as_ref().err().map(PublishError::kind));
        Ok(Published { id, sequence: appended?.sequence })
    }

    /// Returns the cause and the trace that an event would have if this task published it now. An
    /// outbox stores them, for [`OutgoingEvent::caused_by`] and [`OutgoingEvent::trace_context`].
    ///
    /// ```
    /// # fn run(broker: mesh_sdk::Broker) {
    /// let context = broker.current_context();
    /// println!("caused by {:?}", context.cause);
    /// # }
    /// ```
    #[must_use]
    pub fn current_context(&self) -> HandlerContext {
        let HandlerContext { cause, cause_name, trace } = HandlerContext::current();
        let trace = self.0.observer.outgoing_trace(None, trace, &tracing::Span::current());
        HandlerContext { cause, cause_name, trace }
    }

    /// Appends with retries, which the broker deduplicates by `random_id`. `context` belongs to
    /// the handler that is publishing.
    async fn append(
        &self,
        message: Message,
        event: &Event,
        random_id: &EventId,
        context: &HandlerContext,
    ) -> Result<AppendAck, PublishError> {
        let streams = &self.scope::<Events>().streams;
        let mut id = event.publish_id(random_id)?;
        let clock = self.0.connection.clock();
        let deadline = clock.monotonic().saturating_add(self.0.settings.publish_timeout);
        let mut attempt = 0;
        // The error of an earlier attempt that may have stored the event.
        let mut unknown_outcome: Option<TransportError> = None;
        loop {
            // An attempt has all the remaining time, because a slow broker may still confirm it.
            let timeout = deadline.saturating_sub(clock.monotonic());
            let options =
                AppendOptions { id: Some(id.clone()), timeout, ..AppendOptions::default() };
            let append = streams.append(message.clone(), options);
            let error = match with_timeout(&**clock, timeout, Operation::Append, append).await {
                // No earlier attempt explains the duplicate, so the broker has dropped this event.
                Ok(appended) if appended.duplicate && attempt == 0 => {
                    return Err(PublishError::DuplicateId { id: id.to_string() });
                }
                Ok(appended) => {
                    if attempt > 0 {
                        self.set_refused(context, false);
                    }
                    return Ok(appended);
                }
                Err(error) => error,
            };

            if error.kind() == ErrorKind::Full {
                self.set_refused(context, true);
            }
            let delay = PUBLISH_BACKOFF.max_delay(attempt);
            let is_out_of_time = clock.monotonic().saturating_add(delay) >= deadline;
            if !self.is_retryable(&error) || is_out_of_time {
                return Err(final_error(unknown_outcome, error).into());
            }
            if error.kind() == ErrorKind::Full {
                // A broker that remembered the refused ID would discard the retry as a duplicate.
                id = event.publish_id(&self.0.observer.event_id(clock.now()))?;
            } else if unknown_outcome.as_ref().is_none_or(|it| it.kind() != ErrorKind::NoQuorum) {
                // A missing quorum also explains the timeouts and reconnects that follow it.
                unknown_outcome = Some(error);
            }
            clock.sleep(delay).await;
            attempt += 1;
        }
    }

    fn set_refused(&self, context: &HandlerContext, is_refused: bool) {
        if let Some(consumer) = self.0.consumer.get() {
            consumer.set_refused(context, is_refused);
        }
    }

    /// Returns whether the connection may recover, the stream be trimmed or a leader be elected.
    /// Retrying is safe because the broker or the consumer discards the second copy.
    fn is_retryable(&self, error: &TransportError) -> bool {
        use ErrorKind::{Broker, Disconnected, Full, NoQuorum, TimedOut};
        let is_transient = match error.kind() {
            Disconnected | Full | NoQuorum | TimedOut => true,
            Broker => self.0.connection.transport().is_clustered(),
            _ => false,
        };
        error.operation() == Operation::Append && error.is_retryable() && is_transient
    }
}

/// Refuses data that exceeds the limit of the protocol, which is the same on every broker.
fn check_size(subject: &Subject, data: &JsonText) -> Result<(), TransportError> {
    let size = data.as_bytes().len();
    let max = Event::MAX_DATA_BYTES;
    if size > max {
        return Err(TransportError::new(ErrorKind::TooLarge, Operation::Append)
            .with_subject(subject.as_str())
            .with_detail(format!("the event data has {size} bytes, the limit is {max}")));
    }
    Ok(())
}

/// Chooses the error of a publish that has given up. An `earlier` attempt may have stored the event,
/// so its error takes precedence, unless the `last` one shows that the quorum is missing.
fn final_error(earlier: Option<TransportError>, last: TransportError) -> TransportError {
    match earlier {
        _ if last.kind() == ErrorKind::NoQuorum => last,
        Some(earlier) if earlier.kind() != last.kind() => earlier.with_source(last),
        _ => last,
    }
}

/// Adds headers, whose values are in wire form, to `message`.
pub(crate) fn with_headers<'a>(
    mut message: Message,
    headers: impl Iterator<Item = (impl Into<Cow<'static, str>>, &'a str)>,
) -> Result<Message, HeaderError> {
    for (name, value) in headers {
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
