//! Reads one subscription, runs a bounded number of tasks for its messages, and reopens it when it
//! is lost.
//!
//! | State | Work | Next state |
//! |---|---|---|
//! | Receiving | Spawns a task for each message | Reopening, when the stream ends |
//! | Reopening | Subscribes again with backoff, while earlier tasks continue | Receiving, or draining after a permanent error |
//! | Draining | Waits for the tasks. After a stop, releases waiting messages and aborts handlers at the deadline | None |
//!
//! Stopping or dropping the [`Worker`] leads to draining from either state. The subscription is
//! dropped before that, so that released messages go to other processes.
//!
//! Every `select!` here and in the dispatcher is biased, so that simulations are reproducible.

mod status;

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mesh_core::port::{
    Clock, ErrorKind, Incoming, Operation, ReceiveError, ServeOptions, TransportError,
};
use mesh_transport_util::flood_limit;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::coop::unconstrained;
use tokio::task::{JoinHandle, JoinSet};

pub(crate) use self::status::Status;
pub use self::status::{ShutdownReport, SubscriptionState};
use crate::observe::{Labels, Observer};
use crate::timeout::{RECOVERY_BACKOFF, jitter, with_timeout};

/// How long to wait for aborted tasks. A task that never yields cannot be aborted.
const ABORT_TIMEOUT: Duration = Duration::from_millis(100);

type Open<T> = dyn Fn() -> BoxFuture<'static, Result<Incoming<T>, TransportError>> + Send + Sync;

/// Decides when a worker takes another message from the transport.
pub(crate) trait Capacity: Send + Sync + 'static {
    fn wait_for_room(&self) -> impl Future<Output = ()> + Send;
}

/// Only the worker's limit on tasks applies.
impl Capacity for () {
    async fn wait_for_room(&self) {}
}

/// Describes a subscription and how to open it.
pub(crate) struct Source<T, C> {
    /// Identifies the subscription in logs and seeds its retry jitter.
    pub(crate) name: String,
    pub(crate) labels: Labels,
    pub(crate) observer: Arc<Observer>,
    pub(crate) operation: Operation,
    pub(crate) clock: Arc<dyn Clock>,
    /// The timeout that `open` passes to the transport.
    pub(crate) timeout: Duration,
    pub(crate) open: Box<Open<T>>,
    pub(crate) capacity: C,
}

/// How a message's task ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Finished,
    /// The message was returned to the broker unhandled.
    Released,
}

/// The handle of a running worker. Dropping it stops the worker but lets running handlers finish.
pub(crate) struct Worker {
    pub(crate) status: Arc<Status>,
    deadline: watch::Sender<Option<Duration>>,
    task: JoinHandle<ShutdownReport>,
}

impl Worker {
    /// Opens the subscription and spawns `handle` for each message, with at most `max_tasks` tasks
    /// at a time. `handle` is called in delivery order.
    pub(crate) async fn start<T, F, W>(
        source: Source<T, impl Capacity>,
        max_tasks: usize,
        handle: F,
    ) -> Result<Self, TransportError>
    where
        T: Send + 'static,
        F: Fn(T, Slot) -> W + Send + Sync + 'static,
        W: Future<Output = Outcome> + Send + 'static,
    {
        let incoming = source.open().await?;
        let status = Arc::new(Status::new(source.labels.clone()));
        let (deadline, stop) = watch::channel(None);
        let reader = Reader {
            source,
            status: Arc::clone(&status),
            slots: Arc::new(Semaphore::new(max_tasks.min(Semaphore::MAX_PERMITS))),
            stopping: Arc::new(Semaphore::new(0)),
        };
        let task = tokio::spawn(reader.run(incoming, handle, stop));
        Ok(Self { status, deadline, task })
    }

    /// Stops reading and waits for running tasks until the monotonic time `deadline`.
    pub(crate) async fn stop(self, deadline: Duration) -> ShutdownReport {
        self.deadline.send_replace(Some(deadline));
        self.task.await.unwrap_or_default()
    }
}

impl<T, C: Capacity> Source<T, C> {
    async fn open(&self) -> Result<Incoming<T>, TransportError> {
        with_timeout(&*self.clock, self.timeout, self.operation, (self.open)()).await
    }

    async fn next(&self, incoming: &mut Incoming<T>) -> Option<Result<T, ReceiveError>> {
        self.capacity.wait_for_room().await;
        incoming.next().await
    }
}

struct Reader<T, C> {
    source: Source<T, C>,
    status: Arc<Status>,
    slots: Arc<Semaphore>,
    /// Has no permits, and is closed to stop the tasks. A `watch` channel would wake them in random
    /// order, which makes simulations irreproducible.
    stopping: Arc<Semaphore>,
}

impl<T: Send + 'static, C: Capacity> Reader<T, C> {
    /// The worker's task. `stop` receives the deadline of a shutdown.
    async fn run<W: Future<Output = Outcome> + Send + 'static>(
        self,
        incoming: Incoming<T>,
        handle: impl Fn(T, Slot) -> W + Send + Sync + 'static,
        mut stop: watch::Receiver<Option<Duration>>,
    ) -> ShutdownReport {
        let mut tasks = JoinSet::new();
        let mut incoming = Some(incoming);
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            () = self.read(&mut incoming, &handle, &mut tasks) => {}
        }
        // The broker redelivers events, but not calls. Either way, this drops the subscription.
        let is_closing_tool = self.source.operation == Operation::Serve && stop.borrow().is_some();
        if let Some(calls) = incoming.filter(|_| is_closing_tool) {
            self.spawn_buffered(calls, handle, &mut tasks);
        }
        self.status.end(TransportError::new(ErrorKind::Closed, self.source.operation));
        self.drain(tasks, stop).await
    }

    /// Reads until the subscription is lost permanently. `current` holds it while it is open.
    async fn read<W: Future<Output = Outcome> + Send + 'static>(
        &self,
        current: &mut Option<Incoming<T>>,
        handle: impl Fn(T, Slot) -> W + Send + Sync,
        tasks: &mut JoinSet<Outcome>,
    ) {
        let clock = &self.source.clock;
        let mut attempt = 0;
        while let Some(incoming) = current {
            let start = clock.monotonic();
            let error = self.receive(incoming, &handle, tasks).await;
            *current = None;
            // A subscription that fails soon after each reopening keeps its long backoff.
            if clock.monotonic().saturating_sub(start) >= RECOVERY_BACKOFF.max {
                attempt = 0;
            }
            let mut reopen = pin!(self.reopen(error, &mut attempt));
            *current = loop {
                tokio::select! {
                    biased;
                    reopened = &mut reopen => break reopened,
                    Some(_) = tasks.join_next() => {}
                }
            };
        }
    }

    /// Spawns a task per message, and returns the error that ends the stream.
    async fn receive<W: Future<Output = Outcome> + Send + 'static>(
        &self,
        incoming: &mut Incoming<T>,
        handle: &(impl Fn(T, Slot) -> W + Sync),
        tasks: &mut JoinSet<Outcome>,
    ) -> TransportError {
        // A message is only taken from the transport when a slot is ready for it.
        let mut slot = None;
        // Any module can have the server send its replies to this subscription.
        let log_limit = flood_limit();
        loop {
            tokio::select! {
                biased;
                // A finished task uses memory until it is joined.
                Some(_) = tasks.join_next() => {}
                permit = Arc::clone(&self.slots).acquire_owned(), if slot.is_none() => {
                    let stopping = Arc::clone(&self.stopping);
                    slot = permit.ok().map(|_permit| Slot { _permit, stopping });
                }
                next = self.source.next(incoming), if slot.is_some() => match next {
                    Some(Ok(message)) => {
                        if let Some(slot) = slot.take() {
                            tasks.spawn(handle(message, slot));
                        }
                    }
                    Some(Err(ReceiveError::Ended(error))) => return error,
                    Some(Err(error)) => {
                        if log_limit.admit(self.source.clock.monotonic()) {
                            tracing::warn!(name = self.source.name, %error, "receive error");
                        }
                        if matches!(error, ReceiveError::Refused { .. }) {
                            let Source { observer, labels, operation, .. } = &self.source;
                            observer.record_refusal(labels, *operation);
                        }
                    }
                    None => return TransportError::new(ErrorKind::Closed, self.source.operation),
                },
            }
        }
    }

    /// Spawns a task for each message that has already arrived, and unsubscribes.
    fn spawn_buffered<W: Future<Output = Outcome> + Send + 'static>(
        &self,
        mut incoming: Incoming<T>,
        handle: impl Fn(T, Slot) -> W + Send + Sync + 'static,
        tasks: &mut JoinSet<Outcome>,
    ) {
        let handle = Arc::new(handle);
        let buffered = std::iter::from_fn(|| unconstrained(incoming.next()).now_or_never()?);
        // The limit ends the loop even if messages keep arriving.
        for message in buffered.take(ServeOptions::default().buffer.get()).flatten() {
            let permit = Arc::clone(&self.slots).acquire_owned();
            let stopping = Arc::clone(&self.stopping);
            let handle = Arc::clone(&handle);
            tasks.spawn(async move {
                let Ok(_permit) = permit.await else { return Outcome::Released };
                handle(message, Slot { _permit, stopping }).await
            });
        }
    }

    /// Retries with backoff. Returns `None` after a permanent error.
    async fn reopen(&self, mut error: TransportError, attempt: &mut u32) -> Option<Incoming<T>> {
        let name = self.source.name.as_str();
        let mut logged = None;
        loop {
            if logged.replace(error.kind()) != Some(error.kind()) {
                tracing::error!(name, %error, cause = ?error, "subscription lost");
            }
            // `NotFound` and `Denied` are retried, because the controller may restore the consumer
            // or the permission.
            let permanent = match error.kind() {
                ErrorKind::Closed | ErrorKind::Unsupported | ErrorKind::Invalid => true,
                ErrorKind::Disconnected => !error.is_retryable(),
                _ => false,
            };
            if permanent {
                tracing::error!(name, "subscription ended permanently");
                self.status.end(error);
                return None;
            }
            self.status.set(SubscriptionState::Lost(error));
            let delay = jitter(RECOVERY_BACKOFF.max_delay(*attempt), name, *attempt);
            *attempt = attempt.saturating_add(1);
            tokio::select! {
                biased;
                () = self.status.retry_now.notified() => {}
                () = self.source.clock.sleep(delay) => {}
            }
            match self.source.open().await {
                Ok(incoming) => {
                    tracing::info!(name, "subscription restored");
                    self.status.set(SubscriptionState::Active);
                    return Some(incoming);
                }
                Err(next) => error = next,
            }
        }
    }

    /// Waits for the remaining tasks and aborts those that miss the deadline.
    async fn drain(
        &self,
        mut tasks: JoinSet<Outcome>,
        mut stop: watch::Receiver<Option<Duration>>,
    ) -> ShutdownReport {
        let clock = &self.source.clock;
        let mut timer: BoxFuture<'_, ()> = Box::pin(async {
            // There is no deadline if the `Worker` was dropped without a call to `stop`.
            let deadline = stop.wait_for(Option::is_some).await.map_or(None, |deadline| *deadline);
            // Messages whose handler has not started are released at once.
            self.stopping.close();
            match deadline {
                Some(deadline) => clock.sleep(deadline.saturating_sub(clock.monotonic())).await,
                None => pending().await,
            }
        });
        let mut report = ShutdownReport::default();
        let mut aborted = false;
        loop {
            tokio::select! {
                biased;
                outcome = tasks.join_next() => match outcome {
                    Some(Ok(Outcome::Finished)) => report.finished += 1,
                    // The task has panicked.
                    Some(Err(_)) if !aborted => report.finished += 1,
                    Some(_) => report.released += 1,
                    None => return report,
                },
                () = &mut timer => {
                    if aborted {
                        break;
                    }
                    tasks.abort_all();
                    aborted = true;
                    timer = Box::pin(clock.sleep(ABORT_TIMEOUT));
                }
            }
        }
        // When the transport closes, it counts unsettled deliveries as released, but not calls
        // awaiting a reply. Count those here.
        if self.source.operation == Operation::Serve {
            report.released += tasks.len() as u64;
        }
        report
    }
}

impl<T, C> Drop for Reader<T, C> {
    fn drop(&mut self) {
        // This has no effect after a normal stop, which has already set the state to `Closed`.
        let error = TransportError::new(ErrorKind::Broker, self.source.operation);
        self.status.end(error.with_detail("the reader task panicked or its runtime shut down"));
    }
}

/// The message must be returned to the broker unhandled, for example because the worker is stopping.
#[derive(Debug)]
pub(crate) struct Release;

/// One message's share of the worker's task limit.
pub(crate) struct Slot {
    _permit: OwnedSemaphorePermit,
    stopping: Arc<Semaphore>,
}

impl Slot {
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_closed()
    }

    /// Awaits `future`, unless the worker stops first.
    pub(crate) async fn unless_stopped<T>(
        &self,
        future: impl Future<Output = T> + Send,
    ) -> Result<T, Release> {
        tokio::select! {
            biased;
            _ = self.stopping.acquire() => Err(Release),
            output = future => Ok(output),
        }
    }
}
