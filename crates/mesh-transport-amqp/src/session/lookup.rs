//! Looking a queue up with a passive declare.
//!
//! A classic queue lives on one node of a cluster. If that node was stopped, a lookup fails at once.
//! If it has crashed, RabbitMQ holds the lookup and its channel for about a minute, or until the node
//! returns. [`Session::probe_queue`] reports both as `Unavailable` within seconds.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use lapin::{Channel, Queue};
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_transport_util::runtime_shutdown_error;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Connection, Session};
use crate::error::{optional, timed_out};

/// How much longer than other requests a lookup may take before its queue counts as unavailable.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long an overdue lookup is kept. RabbitMQ gives up earlier.
const OVERDUE_LIMIT: Duration = Duration::from_secs(120);
/// The longest time for which one lookup holds up the others on the shared channel.
const SHARED_CHANNEL_LIMIT: Duration = Duration::from_secs(1);

/// The message and consumer counts of a queue, or `None` if it does not exist.
type Lookup = Result<Option<Queue>, TransportError>;
/// The latest lookup of a queue, and when it began. The next one runs while this is locked.
pub(super) type LatestLookup = tokio::sync::Mutex<Option<(Instant, Lookup)>>;

impl Session {
    /// Looks a queue up, and waits for it until `deadline`. A quorum queue without a leader
    /// answers with zeros; see [`counts`](crate::counts).
    pub(crate) async fn queue_info(
        &self,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Lookup {
        let declare = |channel| async move { declare_passive(&channel, name).await };
        optional(self.isolated(operation, deadline, declare).await)
    }

    /// Looks a queue up, and fails with `Unavailable` if the answer is overdue.
    pub(crate) async fn probe_queue(
        self: &Arc<Self>,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Lookup {
        let queue = name.to_owned();
        let declare = |channel| async move { declare_passive(&channel, &queue).await };
        optional(self.probe_with(operation, deadline, name, declare).await)
    }

    /// Like [`probe_queue`](Self::probe_queue), for any call about the queue.
    pub(crate) async fn probe_with<T: Send + 'static, F>(
        self: &Arc<Self>,
        operation: Operation,
        deadline: Instant,
        name: &str,
        call: impl FnOnce(Channel) -> F + Send,
    ) -> Result<T, TransportError>
    where
        F: Future<Output = lapin::Result<T>> + Send + 'static,
    {
        let open = async { Ok((self.consuming.channel(operation, deadline).await?, None)) };
        self.probe(operation, deadline, name, open, call).await
    }

    /// Like [`probe_queue`](Self::probe_queue), for a call that the broker may answer by closing the
    /// whole connection.
    pub(crate) async fn probe_separately<T: Send + 'static, F>(
        self: &Arc<Self>,
        operation: Operation,
        deadline: Instant,
        name: &str,
        call: impl FnOnce(Channel) -> F + Send,
    ) -> Result<T, TransportError>
    where
        F: Future<Output = lapin::Result<T>> + Send + 'static,
    {
        let open = async {
            let connect = || self.open_probing(operation);
            // The broker may have a limit on connections.
            let probing = self.probing.get_or_create(operation, deadline, connect).await.ok();
            let connection = probing.as_deref().unwrap_or(&self.consuming);
            Ok((connection.channel(operation, deadline).await?, probing))
        };
        self.probe(operation, deadline, name, open, call).await
    }

    /// Runs `call` on the channel from `open`, and fails with `Unavailable` if it is overdue.
    ///
    /// The overdue call continues in the background, and later probes fail at once until it ends.
    /// A queue therefore blocks few channels, and is used again as soon as its node returns.
    async fn probe<T: Send + 'static, F>(
        self: &Arc<Self>,
        operation: Operation,
        deadline: Instant,
        name: &str,
        open: impl Future<Output = Result<(Channel, Option<Arc<Connection>>), TransportError>> + Send,
        call: impl FnOnce(Channel) -> F + Send,
    ) -> Result<T, TransportError>
    where
        F: Future<Output = lapin::Result<T>> + Send + 'static,
    {
        if self.is_stalled(name) {
            return Err(unavailable(operation, name));
        }
        let started = Instant::now();
        let (channel, connection) = open.await?;
        // A slow broker was just as slow to open the channel.
        let patience = started.elapsed() * 2 + PATIENCE;
        let call = call(channel);
        let session = Arc::clone(self);
        let name = name.to_owned();
        let (answer, answered) = oneshot::channel();
        tokio::spawn(async move {
            let in_progress = Arc::clone(&session.lookups);
            let limit = started + patience + OVERDUE_LIMIT;
            let mut lookup = pin!(session.call(operation, limit, call));
            if let Ok(found) = timeout(patience, &mut lookup).await {
                drop((in_progress, connection));
                return drop(answer.send(found));
            }
            let is_pending = Arc::new(());
            session.stalled.lock().insert(name.clone(), Arc::downgrade(&is_pending));
            drop(answer.send(Err(unavailable(operation, &name))));
            drop(lookup.await);
        });
        let answer = timeout_at(deadline, answered).await.map_err(|_| timed_out(operation))?;
        answer.unwrap_or_else(|_| Err(runtime_shutdown_error(operation)))
    }

    /// Like [`probe_queue`](Self::probe_queue), but takes one round trip if the queue exists.
    pub(crate) async fn probe_queue_fast(
        self: &Arc<Self>,
        operation: Operation,
        deadline: Instant,
        name: &str,
    ) -> Lookup {
        if self.is_stalled(name) {
            return Err(unavailable(operation, name));
        }
        let asked = Instant::now();
        let open = || self.consuming.channel(operation, deadline);
        let shared = &self.lookup_channel;
        if let Ok(channel) = shared.get_or_create(operation, deadline, open).await {
            let now = Instant::now();
            let limit = now + SHARED_CHANNEL_LIMIT.min(deadline.saturating_duration_since(now) / 2);
            match self.call(operation, limit, declare_passive(&channel, name)).await {
                Ok(queue) => return Ok(Some(queue)),
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    shared.clear();
                    self.keep_until_answered(channel, operation, name);
                }
                Err(_) => {}
            }
        }
        // Another caller's queue may have closed or blocked the shared channel.
        Box::pin(self.probe_queue_jointly(operation, deadline, name, asked)).await
    }

    /// Like [`probe_queue`](Self::probe_queue), but concurrent callers share one lookup, so that a
    /// burst of calls cannot use up the connection's channels.
    ///
    /// A lookup that began before the caller `asked` does not count, because it can have missed a
    /// consumer that the caller knows of.
    async fn probe_queue_jointly(
        self: &Arc<Self>,
        operation: Operation,
        deadline: Instant,
        name: &str,
        asked: Instant,
    ) -> Lookup {
        let latest = {
            let mut queues = self.latest_lookups.lock();
            queues.retain(|_, latest| Arc::strong_count(latest) > 1);
            Arc::clone(queues.entry(name.to_owned()).or_default())
        };
        let latest = timeout_at(deadline, latest.lock()).await;
        let mut latest = latest.map_err(|_| timed_out(operation))?;
        if let Some((_, lookup)) = latest.as_ref().filter(|(began, _)| *began >= asked) {
            return lookup.clone();
        }
        let began = Instant::now();
        match self.probe_queue(operation, deadline, name).await {
            // The other callers have their own deadlines.
            Err(error) if error.kind() == ErrorKind::TimedOut => Err(error),
            lookup => latest.insert((began, lookup)).1.clone(),
        }
    }

    /// Keeps a blocked channel until the broker answers. Meanwhile it counts as an
    /// [open lookup](Self::has_open_lookups), so closing the session does not wait for it.
    fn keep_until_answered(
        self: &Arc<Self>,
        channel: Arc<Channel>,
        operation: Operation,
        name: &str,
    ) {
        let session = Arc::clone(self);
        let name = name.to_owned();
        let in_progress = Arc::clone(&self.lookups);
        tokio::spawn(async move {
            let _in_progress = in_progress;
            // A channel answers in order, so this follows the abandoned lookup.
            let lookup = declare_passive(&channel, &name);
            drop(session.call(operation, Instant::now() + OVERDUE_LIMIT, lookup).await);
        });
    }

    /// Returns whether the broker may be holding a lookup, and with it the close of its connection.
    pub(super) fn has_open_lookups(&self) -> bool {
        Arc::strong_count(&self.lookups) > 1
    }

    fn is_stalled(&self, name: &str) -> bool {
        let mut stalled = self.stalled.lock();
        stalled.retain(|_, lookup| lookup.strong_count() > 0);
        stalled.contains_key(name)
    }
}

fn unavailable(operation: Operation, name: &str) -> TransportError {
    TransportError::new(ErrorKind::Unavailable, operation)
        .with_detail(format!("queue {name} does not answer; its node may be down"))
}

/// Looks a queue up without changing it. The broker closes `channel` if the queue does not exist.
pub(crate) async fn declare_passive(channel: &Channel, name: &str) -> lapin::Result<Queue> {
    let options = QueueDeclareOptions { passive: true, ..Default::default() };
    channel.queue_declare(name.into(), options, FieldTable::default()).await
}
