//! What a handler receives besides its payload, and the IDs of the events that it publishes.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use mesh_core::event::EventId;
use mesh_core::json::JsonText;
use mesh_core::name::ConsumerName;
use mesh_sdk::{PublishError, Published, ReceivedEvent, ToolCall};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use crate::client::Client;
use crate::error::Error;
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
    Event(Box<ReceivedEvent>, ConsumerName),
    Call(ToolCall),
}

impl Request {
    /// Returns the event with its ID, emitter and attempt number, or `None` for a tool call.
    #[must_use]
    pub fn event(&self) -> Option<&ReceivedEvent> {
        if let Message::Event(event, _) = &self.message { Some(event) } else { None }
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
    /// The number of publishes so far, by the hash of everything else that determines their ID.
    published: Mutex<HashMap<[u8; 32], u64>>,
}

/// What distinguishes an event from others of its name that one run publishes.
enum Identity<'a> {
    Payload,
    Key(&'a str),
}

impl Run {
    pub(crate) fn new(client: Client, request: Request) -> Arc<Self> {
        Arc::new(Self { client, request, published: Mutex::default() })
    }

    async fn publish<E>(&self, event: &E, identity: Identity<'_>) -> Result<Published, Error>
    where
        E: Event + Serialize,
    {
        let Message::Event(cause, consumer) = &self.request.message else {
            return self.client.publish(event).await;
        };
        let (kind, value) = match identity {
            Identity::Payload => ("payload", &*sorted_json(event)?),
            Identity::Key(key) => ("key", key),
        };
        let cause_id = cause.event.id();
        let hash = hash_fields([
            consumer.as_str(),
            self.request.name,
            cause.module.as_str(),
            cause_id.as_str(),
            E::NAME,
            kind,
            value,
        ]);
        let earlier = *self.published.lock().entry(hash).and_modify(|n| *n += 1).or_default();
        // The cause is explicit, because the context may have been moved to another task.
        let outgoing = self.client.outgoing::<E>()?.caused_by(cause_id.clone());
        Ok(self.client.broker().publish(outgoing.id(event_id(hash, earlier)), event).await?)
    }
}

/// Serializes with sorted keys, because the order of a `HashMap` differs between runs.
fn sorted_json(payload: &impl Serialize) -> Result<String, PublishError> {
    match serde_json::to_value(payload) {
        Ok(mut value) => {
            value.sort_all_objects();
            Ok(value.to_string())
        }
        // `Value` cannot hold a 128-bit integer.
        Err(_) => Ok(JsonText::from_value(payload)?.as_str().to_owned()),
    }
}

/// The first step of deriving an event ID (protocol §3). A change would duplicate the events of
/// handlers that are retried across an upgrade.
fn hash_fields(fields: [&str; 7]) -> [u8; 32] {
    let mut hash = Sha256::new();
    for field in fields {
        hash.update((field.len() as u64).to_be_bytes());
        hash.update(field);
    }
    hash.finalize().into()
}

fn event_id(hash: [u8; 32], earlier: u64) -> EventId {
    let digest = Sha256::new().chain_update(hash).chain_update(earlier.to_be_bytes()).finalize();
    EventId::from_hash(std::array::from_fn(|index| digest[index]))
}

/// The first argument of a handler. `S` is the [shared state](crate::Service::with_state).
///
/// Clones are cheap and belong to the same run of the handler.
pub struct Context<S = ()> {
    pub(crate) state: Arc<S>,
    pub(crate) run: Arc<Run>,
}

impl<S: Send + Sync> Context<S> {
    /// Returns the state that all handlers share. See [`with_state`](crate::Service::with_state).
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
        self.run.client.call(input).await
    }

    /// Returns the service's client. Its events have random IDs, so a retry repeats them.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_id_matches_the_example_in_the_protocol() {
        let fields =
            ["n1_stock", "shop.order.placed", "shop", "e1", "stock.reserved", "key", "lamp"];
        assert_eq!(
            event_id(hash_fields(fields), 0).as_str(),
            "0b8221dd-c026-89a0-bfff-890f8eeeb16c"
        );
    }
}
