//! Subscribing to events.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt as _;
use mesh_core::port::{Capability, ConsumeOptions, Operation, TransportError};
use mesh_core::subject::Filter;
use mesh_core::topology::{ConsumerConfig, ConsumerRef, StreamName, Topology};
use tracing::Instrument as _;

use crate::broker::{Broker, Settings};
use crate::dispatch::Dispatcher;
use crate::error::SubscribeError;
use crate::event::{HandlerError, ReceivedEvent};
use crate::observe::{operation_span, record_error};
use crate::retry::{DEFAULT_TIMEOUT, default_timeout, with_timeout};
use crate::runner::Callback;
use crate::scope::{Events, Has};
use crate::subscribe_options::SubscribeOptions;
use crate::worker::{Source, Status, Worker};

/// On a broker that limits unsettled events per subscriber, the number of events to prefetch beyond
/// the handler concurrency. It keeps events that wait for a retry from blocking the others.
const RETRY_ALLOWANCE: usize = 64;

impl<S: Has<Events>> Broker<S> {
    /// Handles the events that match a filter over `<module>.<event>`, such as `mail.letter.sent`,
    /// `mail.*` or `ledger.>`. Pass [`SubscribeOptions`] to order events by key.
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
    /// # Errors
    /// Returns [`SubscribeError::NotConsumed`] if the manifest does not cover the pattern,
    /// [`SubscribeError::AlreadySubscribed`] if the pattern already has a handler, or the
    /// transport's error if the consumer cannot be read. The handler is then not registered. The
    /// consumer may still start after a failed or cancelled call; its events wait 30 s for a
    /// handler and are requeued, so call `subscribe` again.
    pub async fn subscribe<P, F, W>(&self, pattern: P, handler: F) -> Result<(), SubscribeError>
    where
        P: TryInto<SubscribeOptions>,
        SubscribeError: From<P::Error>,
        F: Fn(ReceivedEvent) -> W + Send + Sync + 'static,
        W: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let options = pattern.try_into()?;
        let span = operation_span!(
            "subscribe",
            kind: "internal",
            self.0.observer,
            messaging.destination.template = %Topology::events(&options.pattern),
        );
        let callback: Callback = Box::new(move |event| handler(event).boxed());
        let result = self.register(options, callback).instrument(span.clone()).await;
        record_error(&span, result.as_ref().err().map(SubscribeError::kind));
        result
    }

    async fn register(
        &self,
        options: SubscribeOptions,
        callback: Callback,
    ) -> Result<(), SubscribeError> {
        let consumes = &self.0.settings.consumes;
        if !consumes.iter().any(|consumed| consumed.contains(&options.pattern)) {
            return Err(SubscribeError::NotConsumed { pattern: options.pattern });
        }
        let patterns =
            Topology::event_filters(&self.scope::<Events>().instance.consumer(), consumes)?;
        let start = async {
            let consumer = self.0.consumer.get_or_try_init(|| self.start_consumer(patterns));
            let (dispatcher, status) = consumer.await?;
            status.ensure_active().await.map(|()| dispatcher)
        };
        // This timeout also covers waiting for a concurrent call that is starting the consumer.
        let clock = self.0.connection.clock();
        let timeout = default_timeout(&self.0.connection, DEFAULT_TIMEOUT);
        let dispatcher = with_timeout(&**clock, timeout, Operation::Subscribe, start).await?;
        dispatcher.register(options, callback)
    }

    async fn start_consumer(
        &self,
        patterns: Vec<Filter>,
    ) -> Result<(Arc<Dispatcher>, Arc<Status>), TransportError> {
        let Events { instance, streams } = self.scope();
        let connection = &self.0.connection;
        let Settings { concurrency, delivery, .. } = self.0.settings;
        let prefetch = if connection.transport().capabilities().has(Capability::AckWait) {
            // The broker pushes this many events in any case.
            delivery.max_in_flight
        } else {
            delivery.max_in_flight.min(concurrency.saturating_add(RETRY_ALLOWANCE))
        };
        let config = ConsumerConfig {
            max_ack_pending: delivery.max_in_flight,
            ..ConsumerConfig::for_stream(StreamName::Events)
        };
        let options = ConsumeOptions {
            patterns,
            prefetch: NonZeroUsize::new(prefetch).unwrap_or(NonZeroUsize::MIN),
            config: Some(config),
            timeout: default_timeout(connection, DEFAULT_TIMEOUT),
            ..ConsumeOptions::default()
        };
        let is_first = AtomicBool::new(true);
        let name = instance.consumer();
        let dispatcher = Arc::new(Dispatcher::new(name.clone(), &self.0));
        let streams = Arc::clone(streams);
        let source = Source {
            name: name.to_string(),
            labels: dispatcher.labels.clone(),
            observer: Arc::clone(&dispatcher.runner.observer),
            operation: Operation::Consume,
            clock: Arc::clone(connection.clock()),
            timeout: options.timeout,
            open: Box::new(move || {
                let consumer = ConsumerRef::new(StreamName::Events, name.clone());
                let isolate_redeliveries = is_first.swap(false, Ordering::Relaxed);
                let options = ConsumeOptions { isolate_redeliveries, ..options.clone() };
                let streams = Arc::clone(&streams);
                async move { streams.consume(consumer, options).await }.boxed()
            }),
            paused: Some(dispatcher.pool.paused.subscribe()),
        };
        let shared = Arc::clone(&dispatcher);
        let dispatch = move |delivery, slot| shared.dispatch(delivery, slot);
        // The target of a cutover may push the consumer's whole limit.
        let may_move = connection.transport().cutover().is_some();
        let max_tasks = if may_move { delivery.max_in_flight } else { prefetch };
        let worker = Worker::start(source, max_tasks, dispatch).await?;
        Ok((dispatcher, self.0.add_worker(worker, Operation::Subscribe)?))
    }
}
