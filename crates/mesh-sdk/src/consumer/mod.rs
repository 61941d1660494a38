//! Reads a module's events and runs its handlers. The rest of the crate uses only [`Consumer`], to
//! which it gives [`Handler`]s.
//!
//! ```text
//! Worker ──▶ dispatch ──▶ runner ──▶ handler     a delivery goes from left to right
//!               │            │
//!               │            ├── batch           gathers events for one call
//!               │            ├── retry           decides what follows a failure
//!               │            └── failures        remembers the failures of all events
//!               ├── delivery                     decodes the event, and holds its permits
//!               ├── registry                     matches events with handlers, and queues them by key
//!               ├── failing_keys                 remembers the keys whose events fail
//!               ├── pool                         limits the handlers that run at once
//!               ├── pacer                        limits the rate of their starts
//!               └── window                       knows the broker's limit
//! ```
//!
//! Start with [`dispatch`], which has the states of a delivery. [`health`] summarises the parts.

mod batch;
mod delivery;
mod dispatch;
mod failing_keys;
mod failures;
mod handler;
mod health;
mod pacer;
mod pool;
mod registry;
mod retry;
mod runner;
mod window;

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_core::event::{DeliverySettings, EventPattern};
use mesh_core::port::{Capability, Connection, ConsumeOptions, Operation, TransportError};
use mesh_core::store::DedupStore;
use mesh_core::topology::Topology;

use self::dispatch::Dispatcher;
pub(crate) use self::handler::Handler;
use self::health::{ConsumerHealth, delivery_error};
use self::runner::Runner;
use self::window::Window;
use crate::error::SubscribeError;
use crate::observe::{HandlerContext, Observer};
use crate::scope::Events;
use crate::settings::Settings;
use crate::timeout::DEFAULT_TIMEOUT;
use crate::worker::{Source, Status, Worker};

/// The module's one consumer, which all subscriptions of a broker share.
pub(crate) struct Consumer {
    dispatcher: Arc<Dispatcher>,
    status: Arc<Status>,
}

impl Consumer {
    /// Returns how long the transport may take to open a consumer.
    pub(crate) fn open_timeout(connection: &Connection) -> Duration {
        // RabbitMQ, which has no ack wait, needs 12 round trips, or over 30 with an election.
        let has_ack_wait = connection.transport().capabilities().has(Capability::AckWait);
        if has_ack_wait { DEFAULT_TIMEOUT } else { 6 * DEFAULT_TIMEOUT }
    }

    /// Opens the consumer, which is read until the worker stops. It takes no event before the first
    /// [`register`](Self::register), whose largest batch has `batch_size` events.
    pub(crate) async fn start(
        events: Events,
        connection: &Connection,
        settings: &Settings,
        store: &Arc<dyn DedupStore>,
        observer: &Arc<Observer>,
        batch_size: usize,
    ) -> Result<(Self, Worker), SubscribeError> {
        let name = events.consumer();
        let streams = Arc::clone(&events.streams);
        let window = Window::new(connection, settings, streams, name.clone(), batch_size);
        let consumes = EventPattern::minimal_filters(&settings.consumes);
        let options = ConsumeOptions {
            patterns: Topology::event_filters(&name, &consumes)?,
            // The consumer has its own limit, which on NATS can change while the module runs.
            prefetch: const { NonZeroUsize::new(DeliverySettings::MAX_IN_FLIGHT as usize).unwrap() },
            read_ahead: NonZeroUsize::new(window.read_ahead),
            config: Some(settings.delivery.consumer_config()),
            timeout: Self::open_timeout(connection),
            ..ConsumeOptions::default()
        };
        let labels = observer.labels.consumer(&name);
        let runner = Runner::new(
            connection,
            settings,
            Arc::clone(store),
            Arc::clone(observer),
            &window,
            &labels,
        );
        let dispatcher = Arc::new(Dispatcher::new(connection, settings, window, runner, labels)?);

        let shared = Arc::clone(&dispatcher);
        let is_first = AtomicBool::new(true);
        let source = Source {
            name: name.to_string(),
            labels: dispatcher.labels.clone(),
            observer: Arc::clone(observer),
            operation: Operation::Consume,
            clock: Arc::clone(connection.clock()),
            timeout: options.timeout,
            open: Box::new(move || {
                // `mesh apply` may have given the module another consumer.
                shared.window.set_consumer(events.consumer());
                let consumer = shared.window.consumer();
                // Only a new process can have been preceded by a crash.
                let isolate_redeliveries = is_first.swap(false, Ordering::Relaxed);
                let options = ConsumeOptions { isolate_redeliveries, ..options.clone() };
                let streams = Arc::clone(&events.streams);
                async move { streams.consume(consumer, options).await }.boxed()
            }),
            capacity: Arc::clone(&dispatcher.pool),
        };
        let shared = Arc::clone(&dispatcher);
        let dispatch = move |delivery, slot| shared.dispatch(delivery, slot);
        let worker =
            Worker::start(source, DeliverySettings::MAX_IN_FLIGHT.into(), dispatch).await?;
        Ok((Self { dispatcher, status: Arc::clone(&worker.status) }, worker))
    }

    /// Succeeds if the consumer is being read. A lost one is tried again first.
    pub(crate) async fn ensure_active(&self) -> Result<(), TransportError> {
        self.status.ensure_active().await
    }

    /// Adds the handlers, if the consumer can serve all of them.
    pub(crate) fn register(&self, handlers: &[Arc<Handler>]) -> Result<(), SubscribeError> {
        // The applied manifest decides what the consumer delivers, and may differ from the code.
        let state = self.dispatcher.window.state();
        let needs_order = handlers.iter().find(|handler| handler.key_fn.is_some());
        if let Some(handler) = needs_order
            && !state.ordered
        {
            return Err(SubscribeError::NotOrdered { pattern: handler.name.clone() });
        }
        for error in handlers.iter().filter_map(|handler| delivery_error(handler, &state)) {
            tracing::warn!(%error, "the handler receives no events yet");
        }

        // The worker takes no event until the pool is open, so the first handlers miss none.
        self.dispatcher.registry.register(handlers, self.dispatcher.is_starting())?;
        self.dispatcher.pool.open();
        Ok(())
    }

    pub(crate) fn health(&self) -> ConsumerHealth {
        ConsumerHealth::new(&self.dispatcher, &self.status.state())
    }

    /// Records whether a full stream refuses what the handler of `context` publishes.
    pub(crate) fn set_refused(&self, context: &HandlerContext, is_refused: bool) {
        self.dispatcher.runner.set_refused(context, is_refused);
    }

    /// Records that a shutdown has begun, so that a kill does not count against the running events.
    pub(crate) async fn mark_stopping(&self) {
        self.dispatcher.runner.mark_stopping().await;
    }

    /// Drops the handlers, and records their unfinished runs. The worker must have stopped.
    pub(crate) async fn close(&self) {
        self.dispatcher.registry.close();
        self.dispatcher.runner.cancel_unfinished().await;
    }
}
