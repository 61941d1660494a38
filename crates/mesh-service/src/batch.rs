//! Handlers that take several events at once.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use serde::de::DeserializeOwned;
use tower::BoxError;

use crate::context::{Context, Running};
use crate::error::{Failure, Result};
use crate::message::Event;
use crate::service::{Callback, Entry, KeyFn, Kind, Service, ordering_key};

/// The events of one call of a [batch handler](Service::on_batch). It dereferences to their payloads,
/// and is never empty. `S` is the [shared state](Service::with_state).
pub struct Batch<E, S = ()> {
    state: Arc<S>,
    payloads: Vec<E>,
    contexts: Vec<Context<S>>,
}

impl<E, S> Batch<E, S> {
    /// Returns the state that all handlers share.
    #[must_use]
    pub fn state(&self) -> &S {
        &self.state
    }

    /// Iterates over the payloads, each with the context of its event. What that publishes has the
    /// event's cause and trace, and the same ID in whichever batch the event runs.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// async fn reserve(orders: mesh_service::Batch<OrderPlaced>) -> Result {
    ///     for (context, order) in orders.events() {
    ///         context.publish(&Reserved { id: order.id }).await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn events(&self) -> impl ExactSizeIterator<Item = (&Context<S>, &E)> {
        self.contexts.iter().zip(&self.payloads)
    }
}

impl<E, S> Deref for Batch<E, S> {
    type Target = [E];

    fn deref(&self) -> &[E] {
        &self.payloads
    }
}

impl<E, S> fmt::Debug for Batch<E, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").field("events", &self.len()).finish_non_exhaustive()
    }
}

/// An async function that takes a [`Batch`], and returns `Result<(), _>` with any error type.
#[diagnostic::on_unimplemented(
    message = "this is not a batch handler",
    note = "it looks like `async fn(Batch<Payload, State>) -> Result`"
)]
pub trait BatchHandler<S, E>: Send + Sync + 'static {
    /// Runs the handler.
    fn call(&self, batch: Batch<E, S>) -> impl Future<Output = Result> + Send;
}

impl<S, E, F, W, X> BatchHandler<S, E> for F
where
    F: Fn(Batch<E, S>) -> W + Send + Sync + 'static,
    W: Future<Output = Result<(), X>> + Send,
    X: Into<BoxError>,
{
    fn call(&self, batch: Batch<E, S>) -> impl Future<Output = Result> + Send {
        self(batch).map(|result| result.map_err(Into::into))
    }
}

impl<S: Send + Sync + 'static> Service<S> {
    /// Like [`on`](Self::on), but handles up to `size` events at once. A batch starts when it is full, or
    /// when its first event has waited for `wait`. The limits are 10,000 and 60 s.
    ///
    /// A batch counts as one running handler. If one of several events fails, each runs again in a batch
    /// of its own, without using an attempt. So does every retry.
    ///
    /// ```
    #[doc = include_str!("example_types.txt")]
    /// # use std::time::Duration;
    /// async fn save(orders: mesh_service::Batch<OrderPlaced>) -> Result {
    ///     println!("saving {} orders", orders.len());
    ///     Ok(())
    /// }
    ///
    /// let archive = Service::new("archive").on_batch(save, 500, Duration::from_millis(100));
    /// ```
    pub fn on_batch<E: Event + DeserializeOwned>(
        self,
        handler: impl BatchHandler<S, E>,
        size: usize,
        wait: Duration,
    ) -> Self {
        self.add_batch(handler, None, (size, wait))
    }

    /// Like [`on_batch`](Self::on_batch), with the order of [`on_ordered`](Self::on_ordered). A batch has
    /// at most one event of each key.
    pub fn on_ordered_batch<E: Event + DeserializeOwned, K: ToString>(
        mut self,
        handler: impl BatchHandler<S, E>,
        key: impl Fn(&E) -> K + Send + Sync + 'static,
        size: usize,
        wait: Duration,
    ) -> Self {
        self.declared.delivery.ordered = true;
        self.add_batch(handler, Some(ordering_key(key)), (size, wait))
    }

    fn add_batch<E: Event + DeserializeOwned>(
        mut self,
        handler: impl BatchHandler<S, E>,
        ordering_key: Option<KeyFn>,
        limits: (usize, Duration),
    ) -> Self {
        let handler = Arc::new(handler);
        let callback: Callback<S> = Arc::new(move |Context { state, run }| {
            let handler = Arc::clone(&handler);
            Box::pin(async move {
                let events = run.request.batch().unwrap_or_default();
                let payloads = events.iter().map(|event| event.decode::<E>());
                let payloads = payloads.collect::<Result<_, _>>();
                let payloads = payloads.map_err(|error| Failure::reject(error.to_string()))?;
                let runs = Vec::from_iter(events.iter().map(|event| Running(run.of_member(event))));
                let context =
                    |it: &Running| Context { state: Arc::clone(&state), run: Arc::clone(&it.0) };
                let contexts = runs.iter().map(context).collect();
                handler.call(Batch { state, payloads, contexts }).await.map(|()| None)
            })
        });
        self.declared.consumes.push(E::NAME);
        let kind = Kind::Event { ordering_key, batch: Some(limits) };
        self.handlers.push(Entry { name: E::NAME, kind, callback });
        self
    }
}
