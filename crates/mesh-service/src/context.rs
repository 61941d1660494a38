//! What a handler receives besides its payload.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};

use mesh_sdk::{HandlerContext, Published, ReceivedEvent, ToolCall};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::error::Error;
use crate::event_ids::EventIds;
use crate::message::{Event, Tool};

/// An event or a tool call on its way to a handler, as [middleware](crate::Service::layer) sees it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Request {
    /// The [`Event::NAME`] or [`Tool::NAME`] of the handler.
    pub name: &'static str,
    pub(crate) message: Message,
}

#[derive(Debug, Clone)]
pub(crate) enum Message {
    Event(Box<ReceivedEvent>),
    Batch(Arc<[ReceivedEvent]>),
    Call(Box<ToolCall>),
}

impl Request {
    /// Returns the event with its ID, emitter and attempt number, or `None` for a batch or a tool call.
    #[must_use]
    pub fn event(&self) -> Option<&ReceivedEvent> {
        if let Message::Event(event) = &self.message { Some(event) } else { None }
    }

    /// Returns the events of a [batch handler](crate::Service::on_batch), or `None` for any other.
    #[must_use]
    pub fn batch(&self) -> Option<&[ReceivedEvent]> {
        if let Message::Batch(events) = &self.message { Some(events) } else { None }
    }

    /// Returns the tool call with its caller and remaining time, or `None` for an event.
    #[must_use]
    pub fn call(&self) -> Option<&ToolCall> {
        if let Message::Call(call) = &self.message { Some(call) } else { None }
    }
}

/// One run of a handler.
pub(crate) struct Run {
    client: Client,
    pub(crate) request: Request,
    /// `None` for a tool call, which is never retried.
    ids: Option<EventIds>,
    /// Whether the current span is that of a batch, which is not in the event's trace.
    is_in_batch: bool,
    has_ended: AtomicBool,
    late_use: Once,
}

/// Ends a run when it is dropped, which also happens if the handler panics or is cancelled.
pub(crate) struct Running(pub(crate) Arc<Run>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.has_ended.store(true, Ordering::Relaxed);
    }
}

/// What distinguishes an event from others of its name that one run publishes.
enum Identity<'a> {
    Payload,
    Key(&'a str),
}

impl Run {
    pub(crate) fn new(client: Client, request: Request) -> Arc<Self> {
        Self::start(client, request, false)
    }

    /// Starts the run of one event of this run's batch.
    pub(crate) fn of_member(&self, event: &ReceivedEvent) -> Arc<Self> {
        let message = Message::Event(Box::new(event.clone()));
        Self::start(self.client.clone(), Request { name: self.request.name, message }, true)
    }

    fn start(client: Client, request: Request, is_in_batch: bool) -> Arc<Self> {
        let ids = match &request.message {
            Message::Event(cause) => Some(EventIds::new(request.name, cause)),
            Message::Batch(_) | Message::Call(_) => None,
        };
        Arc::new(Self {
            client,
            request,
            ids,
            is_in_batch,
            has_ended: false.into(),
            late_use: Once::new(),
        })
    }

    /// Returns the cause and the trace, which a [`Context`] keeps when it moves to another task. A task
    /// that outlives the handler may be working for other events, so it gets `None`.
    fn handler_context(&self) -> Option<HandlerContext> {
        if self.has_ended.load(Ordering::Relaxed) {
            self.late_use.call_once(|| {
                tracing::error!(
                    handler = self.request.name,
                    "a `Context` is used after its handler has ended, so the message has neither its \
                     cause nor its baggage; finish the work in the handler, or pass the event's \
                     `context` to `OutgoingEvent::context` or `ToolRequest::context`"
                );
            });
            return None;
        }
        Some(match &self.request.message {
            Message::Event(event) => event.context.clone(),
            Message::Call(call) => call.context.clone(),
            Message::Batch(_) => HandlerContext::default(),
        })
    }

    async fn publish<E>(&self, event: &E, identity: Identity<'_>) -> Result<Published, Error>
    where
        E: Event + Serialize,
    {
        let Some(context) = self.handler_context() else { return self.client.publish(event).await };
        let mut outgoing = self.client.outgoing::<E>()?;
        if self.is_in_batch && context.trace.traceparent.is_some() {
            outgoing = outgoing.trace_context(context.trace.clone());
        }
        let outgoing = outgoing.context(context);
        // A retry of the handler derives the same ID, so consumers skip the event as a duplicate.
        let outgoing = match (&self.ids, identity) {
            (Some(ids), Identity::Payload) => outgoing.id(ids.for_payload(E::NAME, event)?),
            (Some(ids), Identity::Key(key)) => outgoing.id(ids.for_key(E::NAME, key)),
            (None, _) => outgoing,
        };
        Ok(self.client.broker().publish(outgoing, event).await?)
    }
}

/// The first argument of a handler. `S` is the [shared state](crate::Service::with_state).
///
/// Clones are cheap and belong to the same run of the handler. Once that has ended, they send like the
/// service's [`Client`], without the run's cause and baggage, and log an error.
pub struct Context<S = ()> {
    pub(crate) state: Arc<S>,
    pub(crate) run: Arc<Run>,
}

impl<S: Send + Sync> Context<S> {
    /// Returns the state that all handlers share. See [`with_state`](crate::Service::with_state).
    ///
    /// ```
    /// struct Prices { lamp: u32 }
    ///
    /// # fn run(context: mesh_service::Context<Prices>) {
    /// let price = context.state().lamp;
    /// # }
    /// ```
    #[must_use]
    pub fn state(&self) -> &S {
        &self.state
    }

    /// Returns the metadata of the event or the call.
    ///
    /// ```
    /// # fn run(context: mesh_service::Context) {
    /// let is_retry = context.request().event().is_some_and(|event| event.attempt > 1);
    /// # }
    /// ```
    #[must_use]
    pub fn request(&self) -> &Request {
        &self.run.request
    }

    /// Publishes an event, and waits until the broker has stored it.
    ///
    /// In an event handler, the ID is derived from the handled event and from this payload. If the
    /// handler runs again and publishes the same payload, consumers skip it as a duplicate.
    /// Identical events within one run get different IDs. In a tool handler, the ID is random.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// async fn reserve(context: Context, order: OrderPlaced) -> Result {
    ///     context.publish(&Reserved { id: order.id }).await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::publish`]. Return the error, so that the handler is retried: a second
    /// call in the same run would be a second event.
    pub async fn publish<E: Event + Serialize>(&self, event: &E) -> Result<Published, Error> {
        self.run.publish(event, Identity::Payload).await
    }

    /// Like [`publish`](Self::publish), but derives the ID from `key` instead of the payload. Use it
    /// if the payload can differ between runs, as a timestamp or the order of a `HashSet` does.
    ///
    /// The key only needs to distinguish the events of this type that one run publishes.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// # async fn run(context: Context, reserved: Reserved) -> Result {
    /// context.publish_with_key("lamp", &reserved).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::publish`].
    pub async fn publish_with_key<E>(&self, key: &str, event: &E) -> Result<Published, Error>
    where
        E: Event + Serialize,
    {
        self.run.publish(event, Identity::Key(key)).await
    }

    /// Calls a tool and waits for its reply.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// # async fn run(context: Context) -> Result {
    /// let lamps = context.call(&Count { article: "lamp".into() }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::call`].
    pub async fn call<T>(&self, input: &T) -> Result<T::Output, Error>
    where
        T: Tool<Output: DeserializeOwned> + Serialize,
    {
        let Some(context) = self.run.handler_context() else {
            return self.client().call(input).await;
        };
        let request = self.run.client.request::<T>()?.context(context);
        Ok(self.run.client.broker().request(request, input).await?)
    }

    /// Returns the service's client. Its events have random IDs, so a retry repeats them.
    ///
    /// ```
    /// # fn run(context: mesh_service::Context) {
    /// let is_healthy = context.client().is_healthy();
    /// # }
    /// ```
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.run.client
    }
}

impl<S> Clone for Context<S> {
    fn clone(&self) -> Self {
        Self { state: Arc::clone(&self.state), run: Arc::clone(&self.run) }
    }
}

impl<S> fmt::Debug for Context<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("handler", &self.run.request.name).finish_non_exhaustive()
    }
}
