//! Subscribing to events.
//!
//! The first subscription starts the module's [`Consumer`]. Later ones only add handlers to it.

use std::sync::Arc;

use mesh_core::event::EventPattern;
use mesh_core::name::ConsumerName;
use mesh_core::port::Operation;
use mesh_core::subject::Filter;
use mesh_core::topology::Topology;
use tracing::Instrument as _;

use crate::broker::{Broker, Inner};
use crate::consumer::{Consumer, Handler};
use crate::error::SubscribeError;
use crate::event::{HandlerError, ReceivedEvent};
use crate::observe::{operation_span, record_error};
use crate::scope::{Events, Has};
use crate::subscribe_options::{Handlers, SubscribeOptions};
use crate::timeout::with_timeout;

impl<S: Has<Events>> Broker<S> {
    /// Handles the events that match a pattern over `<module>.<event>`, such as `mail.letter.sent`,
    /// `mail.*` or `ledger.>`. Pass [`SubscribeOptions`] to order events by key.
    ///
    /// Delivery starts with the first subscription. Use [`subscribe_all`](Self::subscribe_all) for
    /// handlers whose patterns overlap, because a later one misses the events handled before it.
    ///
    /// Each matching handler handles an event once, even if it is redelivered. A handler that
    /// fails, panics or times out is retried after a delay. The event is dead-lettered when the
    /// handler rejects it, has failed [`max_attempts`](crate::RetryPolicy::max_attempts) times, or
    /// keeps killing the process. Restarts and lost connections use no attempt.
    ///
    /// The subscription lasts until the broker is closed or its last clone is dropped. If the
    /// consumer is deleted or its permission is revoked, the SDK keeps trying to read it, and
    /// [`health`](Self::health) reports the loss.
    ///
    /// ```
    /// # async fn run(broker: mesh_sdk::Broker) -> Result<(), Box<dyn std::error::Error>> {
    /// broker.subscribe("shop.order.*", async |event| {
    ///     let order: u64 = event.decode()?;
    ///     println!("{}: order {order}", event.name);
    ///     Ok(())
    /// }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns [`SubscribeError::NotConsumed`] if the manifest does not cover the pattern,
    /// [`SubscribeError::AlreadySubscribed`] if the pattern already has a handler,
    /// [`SubscribeError::NotOrdered`] if it needs an ordered consumer, or the transport's error if
    /// the consumer cannot be read. The handler is then not registered.
    pub async fn subscribe<P, F, W>(&self, pattern: P, handler: F) -> Result<(), SubscribeError>
    where
        P: TryInto<SubscribeOptions>,
        SubscribeError: From<P::Error>,
        F: Fn(ReceivedEvent) -> W + Send + Sync + 'static,
        W: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.subscribe_all(Handlers::new().on(pattern, handler)).await
    }

    /// Like [`subscribe`](Self::subscribe), but registers several handlers at the same instant, so
    /// that each of them receives the whole backlog.
    ///
    /// ```
    /// use mesh_sdk::{Broker, Handlers, SubscribeError};
    ///
    /// # async fn run(broker: Broker) -> Result<(), SubscribeError> {
    /// let handlers = Handlers::new()
    ///     .on("shop.>", async |event| Ok(println!("audit {}", event.name)))
    ///     .on("shop.order.placed", async |event| Ok(println!("reserve {}", event.decode::<u64>()?)));
    /// broker.subscribe_all(handlers).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails like `subscribe`. None of the handlers is then registered.
    pub async fn subscribe_all(&self, handlers: Handlers) -> Result<(), SubscribeError> {
        let labels = self.0.observer.labels.consumer(self.scope::<Events>().consumer());
        let mut all = Vec::new();
        for entry in handlers.0 {
            let (options, callback) = entry?;
            all.push(Arc::new(Handler::new(options, callback, &labels)?));
        }
        let Some(first) = all.first() else { return Ok(()) };
        let span = operation_span!(
            "subscribe",
            kind: "internal",
            self.0.observer,
            messaging.destination.template = %Topology::events(&first.name),
        );
        let result = self.register(&all).instrument(span.clone()).await;
        record_error(&span, result.as_ref().err().map(SubscribeError::kind));
        result
    }

    /// Returns the name of the module's event consumer, which its replicas share.
    ///
    /// ```
    /// # fn run(broker: mesh_sdk::Broker) {
    /// println!("reading from {}", broker.consumer());
    /// # }
    /// ```
    #[must_use]
    pub fn consumer(&self) -> ConsumerName {
        self.scope::<Events>().consumer()
    }

    /// Starts the consumer if necessary, and adds the handlers if it can serve all of them.
    async fn register(&self, handlers: &[Arc<Handler>]) -> Result<(), SubscribeError> {
        let consumes = EventPattern::minimal_filters(&self.0.settings.consumes);
        if let Some(handler) = handlers.iter().find(|it| !is_covered(&it.pattern, &consumes)) {
            return Err(SubscribeError::NotConsumed { pattern: handler.name.clone() });
        }
        let batch_size = handlers.iter().map(|it| it.batch_size()).max().unwrap_or(1);
        self.active_consumer(batch_size).await?.register(handlers)?;
        self.0.signal_if_ready();
        Ok(())
    }

    /// Returns the consumer, once it is being read.
    async fn active_consumer(&self, batch_size: usize) -> Result<&Consumer, SubscribeError> {
        let start = async {
            let consumer =
                self.0.consumer.get_or_try_init(|| self.start_consumer(batch_size)).await?;
            consumer.ensure_active().await?;
            Ok(consumer)
        };
        // This timeout also covers waiting for a concurrent call that is starting the consumer.
        let timeout = Consumer::open_timeout(&self.0.connection);
        with_timeout(&**self.0.connection.clock(), timeout, Operation::Subscribe, async {
            Ok(start.await)
        })
        .await?
    }

    async fn start_consumer(&self, batch_size: usize) -> Result<Consumer, SubscribeError> {
        let Inner { connection, settings, dedup_store, observer, .. } = &*self.0;
        let events = self.scope::<Events>().clone();
        let (consumer, worker) =
            Consumer::start(events, connection, settings, dedup_store, observer, batch_size)
                .await?;
        self.0.add_worker(worker, Operation::Subscribe)?;
        Ok(consumer)
    }
}

/// Returns whether the filters select every event that `pattern` matches.
fn is_covered(pattern: &EventPattern, filters: &[Filter]) -> bool {
    pattern.filters().iter().all(|wanted| filters.iter().any(|filter| filter.contains(wanted)))
}
