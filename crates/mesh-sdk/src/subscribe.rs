//! Subscribing to events.
//!
//! All subscriptions of a broker share the module's one consumer. The first starts a [`Worker`],
//! which reads the consumer and passes each delivery to the [`Dispatcher`]. Later ones only add
//! handlers to the dispatcher's registry.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::event::{DeliverySettings, EventPattern};
use mesh_core::name::ConsumerName;
use mesh_core::port::{Capability, ConsumeOptions, Operation};
use mesh_core::subject::Filter;
use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use tracing::Instrument as _;

use crate::broker::{Broker, Settings};
use crate::dispatch::Dispatcher;
use crate::error::SubscribeError;
use crate::event::{HandlerError, ReceivedEvent};
use crate::health::delivery_error;
use crate::observe::{operation_span, record_error};
use crate::retry::{DEFAULT_TIMEOUT, with_timeout};
use crate::runner::Handler;
use crate::scope::{Events, Has};
use crate::subscribe_options::{Handlers, SubscribeOptions};
use crate::worker::{Source, Status, Worker};

/// How many events RabbitMQ may send ahead for each handler. Fewer would leave handlers waiting for
/// the network, and more would keep a short backlog from the other replicas.
const READ_AHEAD_PER_HANDLER: usize = 5;

/// The module's consumer, while a worker reads it.
pub(crate) struct RunningConsumer {
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) status: Arc<Status>,
}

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
        let dispatcher = self.active_dispatcher(&consumes).await?;

        // The applied manifest decides what the consumer delivers, and may differ from the code.
        let consumer = self.0.subscriber_state(&dispatcher);
        let needs_order = handlers.iter().find(|handler| handler.key_fn.is_some());
        if let Some(handler) = needs_order
            && !consumer.ordered
        {
            return Err(SubscribeError::NotOrdered { pattern: handler.name.clone() });
        }
        for error in handlers.iter().filter_map(|handler| delivery_error(handler, &consumer)) {
            tracing::warn!(%error, "the handler receives no events yet");
        }

        // The worker takes no event until the pool is open, so the first handlers miss none.
        dispatcher.registry.register(handlers, dispatcher.is_starting())?;
        dispatcher.pool.open();
        self.0.signal_if_ready();
        Ok(())
    }

    /// Returns the dispatcher, once its worker is reading the consumer.
    async fn active_dispatcher(
        &self,
        consumes: &[Filter],
    ) -> Result<Arc<Dispatcher>, SubscribeError> {
        let start = async {
            let running = self.0.consumer.get_or_try_init(|| self.start_consumer(consumes)).await?;
            running.status.ensure_active().await?;
            Ok(Arc::clone(&running.dispatcher))
        };
        // This timeout also covers waiting for a concurrent call that is starting the consumer.
        let clock = self.0.connection.clock();
        let timeout = self.subscribe_timeout();
        with_timeout(&**clock, timeout, Operation::Subscribe, start.map(Ok)).await?
    }

    async fn start_consumer(&self, consumes: &[Filter]) -> Result<RunningConsumer, SubscribeError> {
        let events = self.scope::<Events>().clone();
        let connection = &self.0.connection;
        let name = events.consumer();
        let options = ConsumeOptions {
            patterns: Topology::event_filters(&name, consumes)?,
            // The consumer has its own limit, which on NATS can change while the module runs.
            prefetch: const { NonZeroUsize::new(DeliverySettings::MAX_IN_FLIGHT as usize).unwrap() },
            read_ahead: NonZeroUsize::new(self.read_ahead()),
            config: Some(self.0.settings.delivery.consumer_config()),
            timeout: self.subscribe_timeout(),
            ..ConsumeOptions::default()
        };
        let window = self.window();
        let dispatcher =
            Arc::new(Dispatcher::new(name.clone(), &self.0, Arc::clone(&events.streams), window)?);

        let shared = Arc::clone(&dispatcher);
        let is_first = AtomicBool::new(true);
        let source = Source {
            name: name.to_string(),
            labels: dispatcher.labels.clone(),
            observer: Arc::clone(&dispatcher.runner.observer),
            operation: Operation::Consume,
            clock: Arc::clone(connection.clock()),
            timeout: options.timeout,
            open: Box::new(move || {
                // `mesh apply` may have given the module another consumer.
                let consumer = ConsumerRef::new(StreamName::Events, events.consumer());
                shared.current.lock().clone_from(&consumer);
                // Only a new process can have been preceded by a crash.
                let isolate_redeliveries = is_first.swap(false, Ordering::Relaxed);
                let options = ConsumeOptions { isolate_redeliveries, ..options.clone() };
                let streams = Arc::clone(&events.streams);
                async move { streams.consume(consumer, options).await }.boxed()
            }),
            pool: Some(Arc::clone(&dispatcher.pool)),
        };
        let shared = Arc::clone(&dispatcher);
        let dispatch = move |delivery, slot| shared.dispatch(delivery, slot);
        let worker =
            Worker::start(source, DeliverySettings::MAX_IN_FLIGHT.into(), dispatch).await?;
        let status = self.0.add_worker(worker, Operation::Subscribe)?;
        Ok(RunningConsumer { dispatcher, status })
    }

    fn subscribe_timeout(&self) -> Duration {
        // RabbitMQ, which has no ack wait, needs 12 round trips, or about 25 with an election.
        if self.has_ack_wait() { DEFAULT_TIMEOUT } else { 5 * DEFAULT_TIMEOUT }
    }

    fn read_ahead(&self) -> usize {
        let Settings { concurrency, delivery, .. } = self.0.settings;
        if delivery.ordered {
            delivery.max_in_flight.unwrap_or(DeliverySettings::FIXED_PREFETCH)
        } else {
            concurrency.saturating_mul(READ_AHEAD_PER_HANDLER)
        }
    }

    /// Returns the number of unsettled events at which the broker stops delivering.
    fn window(&self) -> usize {
        let delivery = self.0.settings.delivery;
        if delivery.ordered && !self.has_ack_wait() {
            self.read_ahead()
        } else {
            delivery.consumer_config().max_ack_pending
        }
    }

    fn has_ack_wait(&self) -> bool {
        self.0.connection.transport().capabilities().has(Capability::AckWait)
    }
}

impl Events {
    fn consumer(&self) -> ConsumerName {
        self.streams.event_consumer().unwrap_or_else(|| self.instance.consumer())
    }
}

/// Returns whether the filters select every event that `pattern` matches.
fn is_covered(pattern: &EventPattern, filters: &[Filter]) -> bool {
    pattern.filters().iter().all(|wanted| filters.iter().any(|filter| filter.contains(wanted)))
}
