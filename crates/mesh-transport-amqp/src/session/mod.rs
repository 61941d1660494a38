//! A session: one connection for publishing and one for consuming.
//!
//! A broker that is short of memory or disk blocks a publishing connection completely, so
//! acknowledgements need a separate connection. When either connection is lost the session ends,
//! and the reconnect loop opens a new one.

mod connection;
mod exchange;
pub(crate) mod frame;
mod lookup;
mod publisher;
mod status;

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use lapin::options::{BasicConsumeOptions, QueueBindOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Consumer};
use mesh_core::binding::BindingPattern;
use mesh_core::credential::ServerAddress;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::topology::AmqpExchange;
use mesh_transport_util::{Endpoint, closed_error};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::counts::Silence;
use crate::error::{disconnected, session_lost, timed_out};
use crate::options::AmqpOptions;

#[cfg(feature = "raw")]
pub use connection::connect_lapin;
pub(crate) use connection::{Connection, Target};
use lookup::LatestLookup;
pub(crate) use lookup::declare_passive;
use publisher::Publisher;
pub(crate) use publisher::{Confirmation, Publication, correlation_id};
pub(crate) use status::{Cached, IsOpen, Status};

/// How long after a reconnect a queue may still be electing its leader.
const ELECTION_WINDOW: Duration = Duration::from_secs(30);

pub(crate) type Binding = (AmqpExchange, BindingPattern);

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: u64,
    opened_at: Instant,
    /// The login name, which the broker compares with the `user_id` of every message. It is unknown
    /// if the broker derives it from the client certificate.
    pub(crate) user_id: Option<ShortString>,
    /// The owner in the names of queues: the login name, if known.
    pub(crate) user: ShortString,
    pub(crate) status: Arc<Status>,
    pub(crate) publishing: Connection,
    pub(crate) consuming: Connection,
    publisher: Publisher,
    /// A channel of the consuming connection that passive queue declarations share.
    lookup_channel: Cached<Channel>,
    /// The queues that are being looked up after a failure of that channel.
    latest_lookups: Mutex<HashMap<String, Arc<LatestLookup>>>,
    /// The connection of [`probe_separately`](Self::probe_separately).
    probing: Cached<Connection>,
    /// Held while a consumer that acknowledges is starting; see [`consume`](Self::consume).
    starting: Arc<tokio::sync::Mutex<()>>,
    /// The exchanges that [`ensure_exchange`](Self::ensure_exchange) has found or declared.
    exchanges: Mutex<HashSet<AmqpExchange>>,
    /// The queues whose [lookup] is overdue. An entry expires with that lookup.
    stalled: Mutex<HashMap<String, Weak<()>>>,
    /// The queues whose latest declare was [silent](crate::counts).
    pub(crate) silences: Mutex<HashMap<String, Silence>>,
    /// Cloned by each task that waits for a lookup.
    lookups: Arc<()>,
    /// The event queues that are known to be in the [registry](crate::registry), each with the
    /// registry's length at the time.
    pub(crate) registered: Mutex<HashMap<String, u32>>,
    pub(crate) endpoint: Endpoint,
    /// The server of all connections.
    server: ServerAddress,
    options: AmqpOptions,
}

impl IsOpen for Connection {
    fn is_open(&self) -> bool {
        self.status.is_open()
    }
}

impl mesh_transport_util::Session for Session {
    fn id(&self) -> u64 {
        self.id
    }

    fn is_connected(&self) -> bool {
        self.is_open()
    }

    async fn ended(&self) -> TransportError {
        self.status.closed().await
    }

    fn end(&self, reason: &TransportError) {
        self.status.close(reason.clone());
        self.probing.clear();
        self.publishing.abort();
        self.consuming.abort();
    }

    fn ping_interval(&self) -> Duration {
        self.options.heartbeat
    }

    /// The publishing connection may be blocked.
    async fn ping(&self, deadline: Instant) -> Result<(), TransportError> {
        self.consuming.channel(Operation::Flush, deadline).await.map(drop)
    }
}

impl Session {
    /// Opens both connections to the first server that accepts them.
    pub(crate) fn open<'a>(
        id: u64,
        endpoint: &'a Endpoint,
        options: &'a AmqpOptions,
    ) -> BoxFuture<'a, Result<Arc<Self>, TransportError>> {
        Box::pin(async move {
            options.validate().map_err(|detail| {
                let error = TransportError::new(ErrorKind::Invalid, Operation::Connect);
                error.with_detail(detail).with_subject(endpoint.to_string())
            })?;
            endpoint.connect_any(id, |server| Self::open_at(id, endpoint, server, options)).await
        })
    }

    async fn open_at(
        id: u64,
        endpoint: &Endpoint,
        server: ServerAddress,
        options: &AmqpOptions,
    ) -> Result<Arc<Self>, TransportError> {
        let target = Target::new(endpoint, &server, options)?;
        let user_id = target.user_id()?;
        let status = Arc::default();
        let publisher = Publisher::new(options.publish_window.get());
        let returns = Some(Arc::clone(&publisher.returns));
        let (consuming, publishing) = tokio::try_join!(
            Connection::open(&target, "consuming", &status, None),
            Connection::open(&target, "publishing", &status, returns),
        )?;
        Ok(Arc::new(Self {
            id,
            opened_at: Instant::now(),
            user: user_id.clone().unwrap_or_else(|| "external".into()),
            user_id,
            status,
            publishing,
            consuming,
            publisher,
            lookup_channel: Cached::default(),
            latest_lookups: Mutex::default(),
            probing: Cached::default(),
            starting: Arc::default(),
            exchanges: Mutex::default(),
            stalled: Mutex::default(),
            silences: Mutex::default(),
            lookups: Arc::default(),
            registered: Mutex::default(),
            endpoint: endpoint.clone(),
            server,
            options: options.clone(),
        }))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.status.is_open()
    }

    /// Returns whether queues may lack a leader. A restarted broker accepts connections before all
    /// its queues work, and rejects their messages with the same `basic.nack` as a full queue.
    pub(crate) fn may_lack_leaders(&self) -> bool {
        self.id > 1 && self.opened_at.elapsed() < ELECTION_WINDOW
    }

    /// Ends the session abruptly, so that the reconnect loop opens a new one.
    pub(crate) fn abort(&self, reason: &'static str) {
        mesh_transport_util::Session::end(self, &disconnected(reason));
    }

    /// Closes both connections with the AMQP handshake.
    pub(crate) async fn close(&self, deadline: Instant) {
        let idle = self.publisher.is_idle();
        let has_open_lookups = self.has_open_lookups();
        self.status.close(closed_error(Operation::Connect));
        // Outstanding confirms suggest a blocked connection, which cannot complete a handshake.
        if !idle {
            self.publishing.abort();
        }
        if has_open_lookups {
            self.consuming.abort();
        }
        tokio::join!(
            self.publishing.close(deadline),
            self.consuming.close(deadline),
            self.close_probing(deadline)
        );
    }

    /// Closes the connection of [`probe_separately`](Self::probe_separately), if it is open. One with
    /// an overdue call is dropped when that call ends.
    pub(crate) async fn close_probing(&self, deadline: Instant) {
        let probing = self.probing.get();
        self.probing.clear();
        if let Some(probing) = probing.and_then(Arc::into_inner) {
            probing.close(deadline).await;
        }
    }

    /// Awaits a lapin call until it completes, the session ends or `deadline` passes.
    pub(crate) async fn call<T>(
        &self,
        operation: Operation,
        deadline: Instant,
        call: impl Future<Output = lapin::Result<T>>,
    ) -> Result<T, TransportError> {
        self.status.call(operation, deadline, call).await
    }

    /// Applies `deadline` to a future that publishes. If the broker has blocked the connection, the
    /// timeout error says so.
    pub(crate) async fn with_deadline<T>(
        &self,
        operation: Operation,
        deadline: Instant,
        future: impl Future<Output = Result<T, TransportError>>,
    ) -> Result<T, TransportError> {
        let error = match timeout_at(deadline, future).await {
            Ok(Err(error)) if error.kind() == ErrorKind::TimedOut => error,
            Ok(result) => return result,
            Err(_) => timed_out(operation),
        };
        let blocked = self.status.blocked.lock().clone();
        Err(match blocked {
            Some(reason) => {
                error.with_detail(format!("connection blocked by the broker: {reason}"))
            }
            None => error,
        })
    }

    /// Runs `call` on a new channel, so that a channel error affects no other operation.
    pub(crate) async fn isolated<T, F>(
        &self,
        operation: Operation,
        deadline: Instant,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<T, TransportError>
    where
        F: Future<Output = lapin::Result<T>>,
    {
        let channel = self.consuming.channel(operation, deadline).await?;
        self.call(operation, deadline, call(channel)).await
    }

    /// Starts a consumer of `queue`. If the future is dropped, `channel` is closed.
    ///
    /// lapin keeps a consumer whose `basic.consume` was abandoned, and it would take messages until
    /// the connection ends. The next consumer waits for the close, so as not to overtake them.
    pub(crate) async fn consume(
        &self,
        channel: &Channel,
        queue: &str,
        options: BasicConsumeOptions,
    ) -> lapin::Result<Consumer> {
        let starting = Arc::clone(&self.starting);
        let guard = if options.no_ack { None } else { Some(starting.lock_owned().await) };
        let channel = channel.clone();
        let queue = queue.into();
        let status = Arc::clone(&self.status);
        let (sender, receiver) = oneshot::channel();
        let start = async move {
            let result = channel.basic_consume(queue, "".into(), options, FieldTable::default());
            if let Err(Ok(_abandoned)) = sender.send(result.await) {
                let _ = channel.close(200, "OK".into()).await;
            }
            drop(guard);
        };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = start => {}
                _ = status.closed() => {}
            }
        });
        receiver.await.map_err(io::Error::other)?
    }

    /// Opens the probing connection, whose loss does not end the session.
    async fn open_probing(&self, operation: Operation) -> Result<Connection, TransportError> {
        let target = Target::new(&self.endpoint, &self.server, &self.options)?;
        let status = Arc::default();
        tokio::select! {
            biased;
            reason = self.status.closed() => Err(session_lost(operation, reason)),
            opened = Connection::open(&target, "probing", &status, None) => opened,
        }
    }
}

/// Adds `bindings` to a queue. Existing bindings are unaffected.
pub(crate) async fn bind(
    channel: &Channel,
    queue: &str,
    bindings: &[Binding],
) -> lapin::Result<()> {
    for (exchange, pattern) in bindings {
        let exchange = exchange.as_str().into();
        let pattern = pattern.as_str().into();
        let options = QueueBindOptions::default();
        channel.queue_bind(queue.into(), exchange, pattern, options, FieldTable::default()).await?;
    }
    Ok(())
}
