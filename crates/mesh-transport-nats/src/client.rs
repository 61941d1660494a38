//! The state that a connection keeps across reconnects. Each network connection to the server is
//! called a session.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_core::credential::{Protocol, ServerAddress};
use mesh_core::identity::Principal;
use mesh_core::message::Message;
use mesh_core::name::ConsumerName;
use mesh_core::port::{
    Capabilities, Capability, Clock, ErrorKind, Limits, Operation, TransportError,
};
use mesh_core::time::Backoff;
use mesh_core::topology::StreamName;
use mesh_transport_util::{ConnectionSlot, NatsFeature, SystemClock, deadline, supervise};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::CredentialProvider;
use crate::dial::{Dialer, Members};
use crate::options::NatsOptions;
use crate::session::{Counters, Session};

/// Time allowed for queued messages to reach the server when a connection is dropped without `close`.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before the only retry of the first connection attempt.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(250);

pub(crate) struct Shared {
    pub(crate) slot: Arc<ConnectionSlot<Session>>,
    pub(crate) principal: Principal,
    /// The event consumer in the credential of the first session.
    pub(crate) consumer: Option<ConsumerName>,
    pub(crate) options: NatsOptions,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) capabilities: Capabilities,
    /// The server version reported in the first session.
    pub(crate) server_version: String,
    /// The account of the first session, if the server names it.
    pub(crate) account: Option<String>,
    /// Whether the server of the first session is a member of a cluster.
    pub(crate) is_clustered: bool,
    /// Whether the broker is a standalone bus, whose settings no mesh file describes.
    #[cfg(feature = "admin")]
    pub(crate) is_standalone: bool,
    /// Limits the JetStream publishes awaiting acknowledgement.
    pub(crate) append_window: Semaphore,
    /// The streams that have acknowledged a publish on this connection.
    pub(crate) known_streams: Mutex<BTreeSet<StreamName>>,
    /// Whether consumer info is imported from another account, once a request has shown it.
    pub(crate) imports_info: OnceLock<bool>,
    /// Becomes `true` to drain the served requests. Each has a receiver until it has done so.
    pub(crate) drain_calls: tokio::sync::watch::Sender<bool>,
    pub(crate) counters: Arc<Counters>,
}

impl Shared {
    /// Checks that the connection is open and that `message` is within the server's limits.
    pub(crate) fn validate(
        &self,
        message: &Message,
        operation: Operation,
    ) -> Result<(), TransportError> {
        self.slot.check_open(operation)?;
        message.check(self.capabilities.limits()).map_err(|error| {
            TransportError::from_message_error(error, operation, message.subject().as_str())
        })
    }

    /// Runs an idempotent operation, and repeats it in the next session if the connection is lost.
    pub(crate) async fn retry_on_disconnect<T, F>(
        &self,
        operation: Operation,
        subject: &str,
        deadline: Instant,
        attempt: impl Fn(Arc<Session>) -> F + Send,
    ) -> Result<T, TransportError>
    where
        F: Future<Output = Result<T, TransportError>> + Send,
    {
        self.slot.check_open(operation)?;
        loop {
            let session = self.slot.session_for_subject(operation, subject, deadline).await?;
            match attempt(session).await {
                Err(error)
                    if error.kind() == ErrorKind::Disconnected && Instant::now() < deadline => {}
                result => return result,
            }
        }
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let session = self.slot.current_session();
        f.debug_struct("Connection")
            .field("principal", &self.principal)
            .field("pending", &session.as_ref().map_or(0, |session| session.pending.calls()))
            .field("subscriptions", &self.slot.subscriptions().count())
            .field("counters", &self.counters)
            .field("session", &session)
            .finish_non_exhaustive()
    }
}

/// A handle that keeps a connection open. Ports, subscriptions and calls that await a reply each
/// hold a handle, while background tasks hold only [`Shared`]. Dropping the last handle closes the
/// connection.
#[derive(Debug, Clone)]
pub(crate) struct Handle(Arc<CloseOnDrop>);

impl Handle {
    /// Connects and starts the task that reconnects.
    pub(crate) fn connect(
        provider: CredentialProvider,
        options: NatsOptions,
    ) -> BoxFuture<'static, Result<Self, TransportError>> {
        Box::pin(async move {
            let endpoint = provider.read()?;
            let counters = Arc::<Counters>::default();
            let members = Members::default();
            let dialer = Dialer { endpoint: &endpoint, options: &options, members: &members };
            let session = match Session::open(1, &dialer, &counters).await {
                // nats-server can reject or drop a valid login while it reloads its configuration.
                Err(error)
                    if matches!(error.kind(), ErrorKind::Denied | ErrorKind::Disconnected) =>
                {
                    tokio::time::sleep(CONNECT_RETRY_DELAY).await;
                    Session::open(1, &dialer, &counters).await?
                }
                result => result?,
            };
            let serves_hosts = NatsFeature::Hosts.check(&session.info.version).is_ok();
            let capabilities = Capability::ALL
                .into_iter()
                .filter(|capability| serves_hosts || *capability != Capability::NewestPerSubject);
            let shared = Arc::new(Shared {
                slot: ConnectionSlot::new(Arc::clone(&session)),
                principal: endpoint.principal,
                consumer: endpoint.consumer,
                clock: Arc::new(SystemClock::new()),
                capabilities: Capabilities::new(limits(session.info.max_payload), capabilities),
                server_version: crate::error::sanitize(&session.info.version),
                account: session.account.get().cloned(),
                is_clustered: session.info.cluster.is_some(),
                #[cfg(feature = "admin")]
                is_standalone: endpoint.standalone,
                append_window: Semaphore::new(options.append_window.get()),
                known_streams: Mutex::default(),
                imports_info: OnceLock::new(),
                drain_calls: tokio::sync::watch::Sender::new(false),
                options,
                counters,
            });
            tokio::spawn(reconnect(
                Arc::clone(&shared),
                provider,
                endpoint.servers,
                members,
                session,
            ));
            Ok(Self(Arc::new(CloseOnDrop(shared))))
        })
    }
}

impl Deref for Handle {
    type Target = Arc<Shared>;

    fn deref(&self) -> &Arc<Shared> {
        &self.0.0
    }
}

async fn reconnect(
    shared: Arc<Shared>,
    provider: CredentialProvider,
    servers: Vec<ServerAddress>,
    members: Members,
    first: Arc<Session>,
) {
    let shared = &shared;
    let provider = &provider;
    let servers = &Mutex::new(servers);
    let members = &members;
    let backoff = Backoff { min: shared.options.reconnect_min, max: shared.options.reconnect_max };
    let open = |id| async move {
        let endpoint = &provider.read_for(&shared.principal)?;
        if endpoint.protocol != Protocol::Nats {
            return Err(TransportError::new(ErrorKind::Invalid, Operation::Connect).with_detail(
                "the credential is no longer for NATS; restart the process to use it",
            ));
        }
        // Other servers may belong to another cluster.
        if std::mem::replace(&mut *servers.lock(), endpoint.servers.clone()) != endpoint.servers {
            members.clear();
        }
        let dialer = Dialer { endpoint, options: &shared.options, members };
        Session::open(id, &dialer, &shared.counters).await
    };
    supervise(Arc::clone(&shared.slot), backoff, Some(first), open).await;
}

/// Divides the server's `max_payload`, which covers the payload, the headers and their framing,
/// into a payload limit and a header limit.
fn limits(max_payload: usize) -> Limits {
    let headers = Limits::default().max_header_bytes.min(max_payload / 4);
    let framing = "NATS/1.0\r\n\r\n".len();
    Limits { max_payload: max_payload.saturating_sub(headers + framing), max_header_bytes: headers }
}

#[derive(Debug)]
struct CloseOnDrop(Arc<Shared>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let slot = &self.0.slot;
        if slot.is_closed() {
            return;
        }
        let session = slot.close();
        slot.notify_closed();
        let Some(session) = session else { return };
        slot.runtime().spawn(async move {
            if let Err(error) = session.barrier(Operation::Close, deadline(DROP_TIMEOUT)).await {
                tracing::warn!(%error, "connection dropped without close; messages may be lost");
            }
            session.disconnect("dropped");
        });
    }
}
