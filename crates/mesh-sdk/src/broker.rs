use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use mesh_core::event::{DeliverySettings, EventPattern, PatternError, RetryPolicy};
use mesh_core::identity::Principal;
use mesh_core::name::ModuleName;
use mesh_core::port::{self, Connection, ErrorKind, Operation, TransportError};
use mesh_core::store::DedupStore;
use mesh_core::subject::Filter;
use mesh_core::tool::ToolRef;
use mesh_manifest::ModuleManifest;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, Semaphore};
use tracing::Instrument as _;

use crate::consumer::Consumer;
use crate::dedup::MemoryDedupStore;
use crate::error::BuildError;
use crate::observe::{HandlerWrapper, Observer, Propagator, describe_metrics, operation_span};
use crate::ready::ReadySignal;
use crate::scope::{Full, Has, Scope};
use crate::serve::ServedTools;
use crate::settings::{ErrorText, Settings};
use crate::timeout::TIMEOUT_MARGIN;
use crate::worker::{ShutdownReport, Status, Worker};

/// The longest wait for the broker to confirm that it sends no further calls.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A client of the mesh. Clones are cheap and share one connection.
///
/// The [`Scope`] parameter determines which operations are available:
///
/// | Operation | Purpose | [`Full`] | [`Events`](crate::Events) | [`Tools`](crate::Tools) | [`RequestOnly`](crate::RequestOnly) |
/// |---|---|---|---|---|---|
/// | [`publish`](Self::publish) | Publishes an event | ✓ | ✓ | | |
/// | [`subscribe`](Self::subscribe) | Handles events | ✓ | ✓ | | |
/// | [`request`](Self::request) | Calls a tool | ✓ | | ✓ | ✓ |
/// | [`handle`](Self::handle) | Serves a tool | ✓ | | ✓ | |
/// | [`close`](Self::close) | Shuts down gracefully | ✓ | ✓ | ✓ | ✓ |
///
/// The default scope is [`Full`]. Use [`build_scoped`](BrokerBuilder::build_scoped) for a narrower
/// one. Calling an operation outside the scope is a compile error:
///
/// ```compile_fail
/// # use mesh_sdk::{Broker, PublishError, RequestOnly};
/// async fn person(alice: Broker<RequestOnly>) -> Result<(), PublishError> {
///     alice.publish("sent", "bob").await?;
///     Ok(())
/// }
/// ```
///
/// The broker's identity comes only from the credential that opened the connection.
/// [`health`](Self::health) reports the state of the connection and the subscriptions.
///
/// Every operation returns within its timeout plus 500 ms, even if the transport hangs. The timeout
/// of `subscribe` and `handle` is 20 s, or 120 s for `subscribe` on RabbitMQ.
///
/// When the last clone is dropped, handlers receive no further messages, and running handlers
/// continue to completion. A handler that holds a clone keeps the broker alive until `close` is
/// called.
#[derive(Clone)]
pub struct Broker<S: Scope = Full>(pub(crate) Arc<Inner>, S);

pub(crate) struct Inner {
    pub(crate) connection: Connection,
    pub(crate) settings: Settings,
    pub(crate) observer: Arc<Observer>,
    pub(crate) dedup_store: Arc<dyn DedupStore>,
    /// The module's consumer, which the first `subscribe` starts.
    pub(crate) consumer: OnceCell<Consumer>,
    pub(crate) tools: ServedTools,
    pub(crate) state: Mutex<State>,
    /// Present until the module has told its host that it is ready.
    pub(crate) ready_signal: Mutex<Option<ReadySignal>>,
}

/// `close` moves a broker through these states in order.
pub(crate) enum State {
    Open(Vec<Worker>),
    /// The workers are stopping. Running handlers can still publish and call.
    Draining,
    Closed,
}

/// A builder for [`Broker`], created by [`Broker::builder`].
pub struct BrokerBuilder {
    connection: Connection,
    settings: Settings,
    consumes: Result<Vec<EventPattern>, PatternError>,
    retry: Option<RetryPolicy>,
    handler_timeout: Option<Duration>,
    dedup_store: Option<Arc<dyn DedupStore>>,
    propagator: Option<Arc<dyn Propagator>>,
    handler_wrapper: Option<HandlerWrapper>,
    manifest_name: Option<ModuleName>,
    calls: Vec<ToolRef>,
    seed: Option<u64>,
}

impl Broker {
    /// The default value of [`BrokerBuilder::concurrency`].
    pub const DEFAULT_CONCURRENCY: usize = 16;

    /// Returns a builder for a broker that uses `connection`.
    ///
    /// By default the broker consumes no events, runs 16 handlers concurrently, uses the default
    /// [`RetryPolicy`], and has a publish timeout of 20 s.
    ///
    /// ```
    /// # use mesh_sdk::{Broker, BuildError, core::port::Connection, manifest::ModuleManifest};
    /// # fn run(connection: Connection, manifest: ModuleManifest) -> Result<(), BuildError> {
    /// let broker = Broker::builder(connection).manifest(&manifest).concurrency(64).build()?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn builder(connection: Connection) -> BrokerBuilder {
        BrokerBuilder {
            connection,
            settings: Settings {
                emits: Vec::new(),
                consumes: Vec::new(),
                provides: Vec::new(),
                requires: Vec::new(),
                delivery: DeliverySettings::default(),
                concurrency: Self::DEFAULT_CONCURRENCY,
                publish_timeout: port::DEFAULT_TIMEOUT,
                tool_errors: ErrorText::OnlyInLog,
            },
            consumes: Ok(Vec::new()),
            retry: None,
            handler_timeout: None,
            dedup_store: None,
            propagator: None,
            handler_wrapper: None,
            manifest_name: None,
            calls: Vec::new(),
            seed: None,
        }
    }
}

impl<S: Scope> Broker<S> {
    /// Returns the identity of the connection.
    ///
    /// ```
    /// # fn run(broker: mesh_sdk::Broker) {
    /// println!("connected as {}", broker.principal());
    /// # }
    /// ```
    #[must_use]
    pub fn principal(&self) -> &Principal {
        self.0.connection.principal()
    }

    /// Returns a handle to the same broker with a narrower scope. Like a clone, the handle keeps
    /// the broker alive and can close it.
    ///
    /// ```
    /// # use mesh_sdk::{Broker, RequestOnly};
    /// # fn run(broker: Broker) {
    /// let caller: Broker<RequestOnly> = broker.narrow();
    /// # }
    /// ```
    #[must_use]
    pub fn narrow<T: Scope>(&self) -> Broker<T>
    where
        S: Has<T>,
    {
        Broker(Arc::clone(&self.0), self.scope().clone())
    }

    /// Stops receiving, waits up to `timeout` for running handlers, aborts those that are still
    /// running, and closes the connection. Events whose handler has not started are requeued
    /// immediately. Neither they nor the aborted ones use an attempt.
    ///
    /// Calls that have arrived or are in transit are still answered.
    ///
    /// Closing completes even if this future is dropped. A handler that closes its own broker is
    /// aborted at the timeout. Later calls on any clone return an empty report.
    ///
    /// ```
    /// # async fn run(broker: mesh_sdk::Broker) {
    /// let report = broker.close(std::time::Duration::from_secs(5)).await;
    /// println!("{} messages were released unhandled", report.released);
    /// # }
    /// ```
    pub async fn close(&self, timeout: Duration) -> ShutdownReport {
        let workers = {
            let mut state = self.0.state.lock();
            let State::Open(workers) = &mut *state else { return ShutdownReport::default() };
            let workers = std::mem::take(workers);
            *state = State::Draining;
            workers
        };
        let deadline = self.0.connection.clock().monotonic().saturating_add(timeout);
        let span = operation_span!("close", kind: "internal", self.0.observer,);
        let close = Arc::clone(&self.0).close(workers, deadline).instrument(span);
        // A task of its own survives the caller, which may be a handler that is about to be aborted.
        match Handle::try_current() {
            Ok(runtime) => runtime.spawn(close).await.unwrap_or_default(),
            Err(_) => close.await,
        }
    }

    /// Returns this broker's scope as `T`, which holds the transport interfaces that the operations
    /// of `T` use.
    pub(crate) fn scope<T: Scope>(&self) -> &T
    where
        S: Has<T>,
    {
        self.1.as_scope()
    }
}

impl Inner {
    /// Keeps `worker` until `close`. If closing has begun, the worker is dropped, which stops it.
    pub(crate) fn add_worker(
        &self,
        worker: Worker,
        operation: Operation,
    ) -> Result<Arc<Status>, TransportError> {
        let State::Open(workers) = &mut *self.state.lock() else {
            return Err(TransportError::new(ErrorKind::Closed, operation));
        };
        let status = Arc::clone(&worker.status);
        workers.push(worker);
        Ok(status)
    }

    /// Leaves new calls to the other replicas, and waits for those that are in transit.
    async fn drain_calls(&self, deadline: Duration) {
        let is_serving = self.tools.lock().values().flatten().any(|it| it.state().is_active());
        if let Some(requests) = self.connection.requests().ok().filter(|_| is_serving) {
            let remaining = deadline.saturating_sub(self.connection.clock().monotonic());
            requests.drain(DRAIN_TIMEOUT.min(remaining / 2)).await;
        }
    }

    /// Waits for the running handlers. The process may be killed meanwhile, which is not their fault.
    async fn stop_workers(&self, workers: Vec<Worker>, deadline: Duration) -> Vec<ShutdownReport> {
        let mark_runs = async {
            if let Some(consumer) = self.consumer.get() {
                consumer.mark_stopping().await;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            reports = join_all(workers.into_iter().map(|worker| worker.stop(deadline))) => reports,
            never = mark_runs => never,
        }
    }

    /// Stops the workers before it closes the connection, which their handlers still need.
    async fn close(self: Arc<Self>, workers: Vec<Worker>, deadline: Duration) -> ShutdownReport {
        self.drain_calls(deadline).await;
        let mut shutdown = ShutdownReport::default();
        for report in self.stop_workers(workers, deadline).await {
            shutdown.finished += report.finished;
            shutdown.released += report.released;
        }

        // The last acknowledgements get a moment even if the handlers have used up the timeout.
        let clock = self.connection.clock();
        let remaining = deadline.saturating_sub(clock.monotonic()).max(Duration::from_millis(100));
        let limit = remaining.saturating_add(TIMEOUT_MARGIN);
        let close_consumer = async {
            if let Some(consumer) = self.consumer.get() {
                port::timeout(&**clock, limit, consumer.close()).await;
            }
        };
        let close = port::timeout(&**clock, limit, self.connection.transport().close(remaining));
        let ((), closed) = join(close_consumer, close).await;
        match closed {
            Some(report) => {
                shutdown.finished += report.flushed;
                shutdown.released += report.released;
                shutdown.lost = report.lost;
            }
            None => shutdown.timed_out = true,
        }
        self.tools.lock().clear();
        *self.state.lock() = State::Closed;
        shutdown
    }
}

impl BrokerBuilder {
    /// Applies the `consumes`, `provides`, `requires` and `[delivery]` entries of the module's manifest.
    ///
    /// The events in `emits` and the tools in `calls` get their own metric labels. The `tools`
    /// entries are ignored.
    #[must_use]
    pub fn manifest(mut self, manifest: &ModuleManifest) -> Self {
        self.manifest_name = Some(manifest.name.clone());
        self.settings.emits.clone_from(&manifest.emits);
        self.calls.clone_from(&manifest.calls);
        self.settings.delivery = manifest.delivery;
        self.settings.provides.clone_from(&manifest.provides);
        let required = manifest.requires.iter().map(|required| required.provision.clone());
        self.settings.requires = required.collect();
        self.consumes = Ok(manifest.consumes.clone());
        self
    }

    /// Sets the events that the module consumes, in the [syntax](EventPattern) of a manifest.
    /// [`Broker::subscribe`] only accepts patterns that these filters cover.
    #[must_use]
    pub fn consumes(mut self, filters: impl IntoIterator<Item = Filter>) -> Self {
        self.consumes =
            filters.into_iter().map(|filter| EventPattern::new(filter.as_str())).collect();
        self
    }

    /// Sets the number of attempts of an event and the backoff between them, overriding the
    /// manifest.
    #[must_use]
    pub fn retry(mut self, policy: RetryPolicy) -> Self {
        self.retry = Some(policy);
        self
    }

    /// Sets how long an event handler may run, overriding the manifest. A handler that takes longer
    /// is cancelled at its next `.await`, which counts as a failure. Default: 5 minutes.
    #[must_use]
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.handler_timeout = Some(timeout);
        self
    }

    /// Sets the maximum number of concurrent handlers. The limit applies separately to events and
    /// to each tool. Default: 16. Minimum: 1.
    #[must_use]
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.settings.concurrency = handlers.clamp(1, Semaphore::MAX_PERMITS);
        self
    }

    /// Sets how long `publish` keeps retrying. It returns at most 250 ms after this timeout, even
    /// if the transport hangs. Default: 20 s.
    #[must_use]
    pub fn publish_timeout(mut self, timeout: Duration) -> Self {
        self.settings.publish_timeout = timeout;
        self
    }

    /// Sets the store that records handler runs, to skip duplicates and count attempts. Several
    /// brokers may share a store.
    ///
    /// Default: the [connection's store](Connection::dedup_store), which `connect` sets to a SQLite
    /// file. Without one, a [`MemoryDedupStore`], which is lost when the process exits.
    ///
    /// If a store call fails or takes more than 10 s, the event is held and the call is repeated.
    #[must_use]
    pub fn dedup_store(mut self, store: Arc<dyn DedupStore>) -> Self {
        self.dedup_store = Some(store);
        self
    }

    /// Sets the [`Propagator`] that connects message trace contexts to a tracer. By default the SDK
    /// propagates trace contexts itself.
    #[must_use]
    pub fn propagator(mut self, propagator: Arc<dyn Propagator>) -> Self {
        self.propagator = Some(propagator);
        self
    }

    /// Lets `mesh-testkit` see which handlers are running. Not part of the public API.
    #[doc(hidden)]
    #[must_use]
    pub fn wrap_handlers(mut self, wrapper: HandlerWrapper) -> Self {
        self.handler_wrapper = Some(wrapper);
        self
    }

    /// Lets a test read the text of a tool's unexpected failure. Not part of the public API.
    #[doc(hidden)]
    #[must_use]
    pub fn reveal_tool_errors(mut self) -> Self {
        self.settings.tool_errors = ErrorText::SentToCaller;
        self
    }

    /// Seeds the generator of event IDs, for reproducible tests. Default: a seed from the
    /// operating system.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Builds a module's broker with the [`Full`] scope. This causes no network traffic.
    ///
    /// # Errors
    /// Returns a [`BuildError`] if the principal is not a module, the manifest is another module's,
    /// the transport lacks a required capability, a pattern or the retry policy is invalid, or the
    /// deduplication window is too short.
    pub fn build(self) -> Result<Broker, BuildError> {
        self.build_scoped()
    }

    /// Builds a broker with the scope `S`. Use this for a person, who can only call tools, or for a
    /// transport that does not support every operation.
    ///
    /// ```
    /// use mesh_core::identity::Principal;
    /// use mesh_manifest::Mesh;
    /// use mesh_sdk::{Broker, RequestError, RequestOnly};
    /// use mesh_transport_mem::InMemoryMesh;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mesh = InMemoryMesh::start(Mesh::on_one_node(&"n1".parse()?, [])?).await?;
    /// let alice = mesh.connect(Principal::Person { name: "alice".parse()? })?;
    /// assert!(Broker::builder(alice.clone()).build().is_err()); // not a module
    /// let alice = Broker::builder(alice).build_scoped::<RequestOnly>()?;
    /// let denied: Result<(), _> = alice.request(("vault", "open"), &()).await;
    /// assert!(matches!(denied, Err(RequestError::Denied(_))));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails like [`build`](Self::build), but only checks the requirements of `S`.
    pub fn build_scoped<S: Scope>(mut self) -> Result<Broker<S>, BuildError> {
        let scope = S::from_connection(&self.connection)?;
        if let Principal::Module { module, .. } = self.connection.principal()
            && let Some(manifest) = self.manifest_name.filter(|name| name != module)
        {
            return Err(BuildError::WrongManifest { manifest, module: module.clone() });
        }
        self.settings.consumes = self.consumes?;
        let clock = Arc::clone(self.connection.clock());
        let delivery = &mut self.settings.delivery;
        delivery.retry = self.retry.unwrap_or(delivery.retry);
        delivery.handler_timeout = self.handler_timeout.unwrap_or(delivery.handler_timeout);
        let dedup_store = self.dedup_store.or_else(|| self.connection.dedup_store().cloned());
        let dedup_store = dedup_store.unwrap_or_else(|| Arc::new(MemoryDedupStore::new(clock)));
        check_retry_policy(delivery.retry, dedup_store.window())?;

        describe_metrics();
        let emits = self.settings.emits.clone();
        let mut observer =
            Observer::new(&self.connection, emits, self.calls, self.propagator, self.seed);
        observer.handler_wrapper = self.handler_wrapper;
        let inner = Inner {
            ready_signal: Mutex::new(ReadySignal::from_env(self.connection.principal())),
            connection: self.connection,
            settings: self.settings,
            observer: Arc::new(observer),
            dedup_store,
            consumer: OnceCell::new(),
            tools: Mutex::default(),
            state: Mutex::new(State::Open(Vec::new())),
        };
        inner.signal_if_ready();
        Ok(Broker(Arc::new(inner), scope))
    }
}

/// Checks the limits of `policy`, and that a store with this `window` remembers an event through
/// all of its attempts.
fn check_retry_policy(policy: RetryPolicy, window: Duration) -> Result<(), BuildError> {
    let RetryPolicy { max_attempts, max_delay, .. } = policy;
    let max_attempts = max_attempts.unwrap_or(RetryPolicy::MAX_ATTEMPTS);
    if max_delay > RetryPolicy::MAX_DELAY {
        let max = RetryPolicy::MAX_DELAY;
        return Err(BuildError::RetryDelayTooLong { requested: max_delay, max });
    }
    if !(1..=RetryPolicy::MAX_ATTEMPTS).contains(&max_attempts) {
        let max = RetryPolicy::MAX_ATTEMPTS;
        return Err(BuildError::InvalidMaxAttempts { requested: max_attempts, max });
    }
    let required = max_delay * max_attempts;
    if window < required {
        return Err(BuildError::DedupWindowTooShort { window, required });
    }
    Ok(())
}

impl<S: Scope> fmt::Debug for Broker<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker").field("principal", self.principal()).finish_non_exhaustive()
    }
}

impl fmt::Debug for BrokerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrokerBuilder")
            .field("principal", self.connection.principal())
            .finish_non_exhaustive()
    }
}
