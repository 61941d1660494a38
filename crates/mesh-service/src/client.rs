use std::any::{Any, type_name};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use mesh_core::event::EventId;
use mesh_core::name::EventName;
use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, OutgoingEvent, Published, RequestError, ToolRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::extension::Extension;
use crate::message::{Event, Tool};

/// Publishes events and calls tools from outside a handler. Clones share one connection.
///
/// It refuses what the service has not declared, even on a broker without permissions, so that the
/// manifest is always complete.
#[derive(Debug, Clone)]
pub struct Client(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    broker: Broker,
    /// The declared events by [`Event::NAME`].
    emits: HashMap<String, EventName>,
    calls: HashSet<String>,
    extensions: Vec<Arc<dyn Extension>>,
}

impl Client {
    pub(crate) fn new(
        broker: Broker,
        manifest: &ModuleManifest,
        extensions: Vec<Arc<dyn Extension>>,
    ) -> Self {
        let with_name = |event: &EventName| (format!("{}.{event}", manifest.name), event.clone());
        let emits = manifest.emits.iter().map(with_name).collect();
        let calls = manifest.calls.iter().map(ToString::to_string).collect();
        Self(Arc::new(Inner { broker, emits, calls, extensions }))
    }

    /// Publishes an event with a new ID, and waits until the broker has stored it.
    ///
    /// After an error, the event may still have been stored. If you or your caller will try again,
    /// use [`publish_with_id`](Self::publish_with_id).
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// # async fn run(client: Client) -> Result {
    /// client.publish(&OrderPlaced { id: 7 }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Undeclared`] without [`Service::emits`](crate::Service::emits), or
    /// [`Error::Publish`].
    pub async fn publish<E: Event + Serialize>(&self, event: &E) -> Result<Published, Error> {
        Ok(self.broker().publish(self.outgoing::<E>()?, event).await?)
    }

    /// Like [`publish`](Self::publish), with an ID that makes it safe to repeat. Each consumer
    /// handles the first event with this name and ID, and skips repeats for as long as its
    /// deduplication store remembers it. One with another payload becomes a `conflict` dead letter.
    ///
    /// Take the ID from the operation, such as an order's number or a request's idempotency key.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// # async fn run(client: Client) -> Result {
    /// client.publish_with_id("order-7", &OrderPlaced { id: 7 }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails like `publish`, or with [`Error::EventId`] if `id` is not a valid [`EventId`].
    pub async fn publish_with_id<E>(&self, id: &str, event: &E) -> Result<Published, Error>
    where
        E: Event + Serialize,
    {
        let outgoing = self.outgoing::<E>()?.id(EventId::new(id)?);
        Ok(self.broker().publish(outgoing, event).await?)
    }

    /// Calls a tool, and waits for its reply for up to [`Tool::TIMEOUT`]. It is never retried.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// # async fn run(client: Client) -> Result {
    /// let lamps = client.call(&Count { article: "lamp".into() }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Undeclared`] without [`Service::calls`](crate::Service::calls), or [`Error::Call`].
    pub async fn call<T>(&self, input: &T) -> Result<T::Output, Error>
    where
        T: Tool<Output: DeserializeOwned> + Serialize,
    {
        Ok(self.broker().request(self.request::<T>()?, input).await?)
    }

    /// Returns the untyped client, which reports health and publishes with extra headers.
    ///
    /// ```
    /// # fn run(client: mesh_service::Client) {
    /// let is_connected = client.broker().health().is_connected();
    /// # }
    /// ```
    #[must_use]
    pub fn broker(&self) -> &Broker {
        &self.0.broker
    }

    /// Returns whether the [broker](mesh_sdk::Health::is_healthy) and every [`Extension`] are healthy.
    ///
    /// ```
    /// # fn run(client: mesh_service::Client) {
    /// let status = if client.is_healthy() { 200 } else { 503 };
    /// # }
    /// ```
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.broker().health().is_healthy() && self.extensions().all(Extension::is_healthy)
    }

    /// Returns the service's first [extension](crate::Service::extension) of type `T`.
    ///
    /// ```
    /// # fn run<Relay: mesh_service::Extension>(client: mesh_service::Client) {
    /// let relay = client.extension::<Relay>();
    /// # }
    /// ```
    #[must_use]
    pub fn extension<T: Extension>(&self) -> Option<&T> {
        self.extensions().find_map(|extension| <dyn Any>::downcast_ref(extension))
    }

    /// Returns all extensions, for the test kit.
    #[doc(hidden)]
    pub fn extensions(&self) -> impl Iterator<Item = &dyn Extension> {
        self.0.extensions.iter().map(Arc::as_ref)
    }

    pub(crate) fn request<T: Tool>(&self) -> Result<ToolRequest, Error> {
        if !self.0.calls.contains(T::NAME) {
            let type_name = type_name::<T>();
            return Err(Error::Undeclared { name: T::NAME, method: "calls", type_name });
        }
        let request = ToolRequest::try_from(T::NAME).map_err(RequestError::from)?;
        Ok(request.timeout(T::TIMEOUT))
    }

    pub(crate) fn outgoing<E: Event>(&self) -> Result<OutgoingEvent, Error> {
        let Some(name) = self.0.emits.get(E::NAME) else {
            let type_name = type_name::<E>();
            return Err(Error::Undeclared { name: E::NAME, method: "emits", type_name });
        };
        Ok(OutgoingEvent::new(name.clone()))
    }
}
