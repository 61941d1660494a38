//! Whether a route is forwarding, and what it waits for otherwise.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lapin::types::ShortString;
use mesh_core::name::ModuleName;
use mesh_core::port::TransportError;
use mesh_core::text::Printable;
use mesh_core::time::Backoff;
use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::rabbitmq::Address;

const MESSAGES: &str = "mesh.bridge.messages";
const READY: &str = "mesh.bridge.ready";

/// How often a route checks what it is connected to.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A route is not ready while a broker takes longer than this to answer.
const SLOW_ANSWER: Duration = Duration::from_secs(5);

/// Why a route cannot go on. The messages are for the log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("the mesh is unreachable")]
    MeshUnreachable,
    #[error("the connection to the mesh was interrupted")]
    MeshReconnected,
    #[error("the mesh failed: {0}")]
    Mesh(#[from] mesh_service::Error),
    #[error("no module consumes {0}; start one, or correct the route's `event`")]
    Unconsumed(String),
    #[error("{0} does not consume {1}; start it, or correct the route's `for` or `event`")]
    Unreceived(ModuleName, String),
    #[error(
        "the credential does not say that {0} consumes the route's events; give the assignment of \
         {1} `{2}`, run `mesh apply`, and replace any copy of the credential"
    )]
    Unvouched(ModuleName, ModuleName, String),
    #[error("cannot read the credential: {0}")]
    Credential(Box<dyn std::error::Error + Send + Sync>),
    #[error("its latest messages have all gone to {0}; correct the file, and use `--requeue`")]
    NothingConverted(ShortString),
    #[error("RabbitMQ failed: {0}")]
    RabbitMq(#[from] TransportError),
    #[error(
        "the queue has another consumer; stop that, or use `copy`. If a RabbitMQ node has crashed, \
         it may be a dead one, which counts until that node is started or removed"
    )]
    OtherConsumer,
    #[error("another copy of the bridge may have the queue: {0}")]
    OtherCopy(TransportError),
    #[error(
        "the routes are on standby; another bridge with this `module` is running, or has just stopped"
    )]
    Standby,
    #[error("RabbitMQ stopped delivering")]
    Cancelled,
    #[error("no queue is bound to {0}")]
    Unroutable(Address),
    #[error("a queue that is bound to {0} refuses messages; it may be full")]
    Refused(Address),
    #[error("{0} has not answered for {SLOW_ANSWER:?}")]
    Slow(Peer),
}

impl Obstacle {
    fn backoff(&self) -> Backoff {
        // The queues that are not full get another copy from each retry.
        let max = if matches!(self, Self::Refused(_)) { 30 } else { 1 };
        Backoff { min: Duration::from_millis(100), max: Duration::from_secs(max) }
    }
}

/// Whose answer a route is waiting for.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum Peer {
    #[error("the mesh")]
    Mesh,
    #[error("RabbitMQ, which may have a memory or disk alarm,")]
    RabbitMq,
    #[error("the queue {0}, which may lack a leader,")]
    Queue(ShortString),
}

/// The state of an incoming route, or of all outgoing ones. It is ready while no [`Wait`] exists.
#[derive(Debug)]
pub(crate) struct Status {
    direction: &'static str,
    route: String,
    ready: Gauge,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    waits: usize,
    /// The latest obstacle in the log, which is not repeated.
    logged: Option<String>,
}

/// Keeps a route from being ready until it is dropped.
pub(crate) struct Wait(Arc<Status>);

impl Status {
    /// Returns the status of a new route, and the wait that ends when it has started.
    pub(crate) fn new(direction: &'static str, route: &str) -> (Arc<Self>, Wait) {
        let route = Printable(route).to_string();
        let ready = metrics::gauge!(READY, "direction" => direction, "route" => route.clone());
        let status = Arc::new(Self { direction, route, ready, state: Mutex::default() });
        let starting = status.wait();
        (status, starting)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.state.lock().waits == 0
    }

    /// Keeps the route from being ready again, and so from logging that when its tasks are dropped.
    pub(crate) fn close(&self) {
        self.state.lock().waits += 1;
    }

    /// Returns the counter of the messages with this outcome.
    pub(crate) fn counter(&self, outcome: &'static str) -> Counter {
        let Self { direction, route, .. } = self;
        metrics::counter!(MESSAGES, "direction" => *direction, "route" => route.clone(), "outcome" => outcome)
    }

    fn wait(self: &Arc<Self>) -> Wait {
        let mut state = self.state.lock();
        state.waits += 1;
        self.ready.set(0);
        Wait(Arc::clone(self))
    }

    /// Logs an obstacle, and marks the route as waiting.
    pub(crate) fn wait_for(self: &Arc<Self>, obstacle: &Obstacle) -> Wait {
        let wait = self.wait();
        let text = Printable(&obstacle.to_string()).to_string();
        if self.state.lock().logged.replace(text.clone()).as_ref() != Some(&text) {
            tracing::warn!(direction = self.direction, route = self.route, "waiting: {text}");
        }
        wait
    }

    /// Awaits an answer of `peer` without a timeout, and marks the route as waiting if it is slow.
    pub(crate) async fn answer_of<T>(
        self: &Arc<Self>,
        peer: Peer,
        answer: impl Future<Output = T> + Send,
    ) -> T {
        let mut answer = pin!(answer);
        if let Ok(answer) = timeout(SLOW_ANSWER, &mut answer).await {
            return answer;
        }
        let _wait = self.wait_for(&Obstacle::Slow(peer));
        answer.await
    }

    /// Repeats `attempt` until it succeeds. The route is waiting from the first failure until then.
    pub(crate) async fn retry<T, F>(self: &Arc<Self>, attempt: impl Fn() -> F + Send) -> T
    where
        F: Future<Output = Result<T, Obstacle>> + Send,
    {
        let mut failures = 0;
        let mut _wait = None;
        loop {
            let pending = attempt();
            let obstacle = match pending.await {
                Ok(value) => return value,
                Err(obstacle) => obstacle,
            };
            _wait = Some(self.wait_for(&obstacle));
            // The random half keeps two copies of a bridge from trying at the same moments.
            let delay = obstacle.backoff().max_delay(failures);
            sleep(delay.mul_f64(rand::random_range(0.5..1.0))).await;
            failures = failures.saturating_add(1);
        }
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        let Status { direction, route, ready, state } = &*self.0;
        let mut state = state.lock();
        state.waits -= 1;
        if state.waits == 0 {
            ready.set(1);
            if state.logged.take().is_some() {
                tracing::info!(direction, route, "no longer waiting");
            }
        }
    }
}

pub(crate) fn describe_metrics() {
    metrics::describe_counter!(MESSAGES, "Messages and events that a route has finished with");
    metrics::describe_gauge!(READY, "1 while a route is forwarding, otherwise 0");
}
