//! The public handle of the lease service.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_core::guard::Policy;
use mesh_core::log_limit::LogLimit;
use mesh_core::mx::MxPath;
use mesh_core::port::{self, Connection};
use mesh_core::store::KeyValue;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc, watch};

use super::forward::{
    Counts, FederationCounts, OutboxLimits, SinkSender, UNLISTED_BYTES, WARNING_INTERVAL,
};
use super::notice::EndReason;
use super::service::{ActiveRegistration, FederationError, LeaseService, Reply, State};
use super::store::{FailoverOptions, LeaseStore};
use super::table::{Lease, LeaseId, LeaseLimits, LeaseTable};
use crate::local::Task;
use crate::outbox::Outbox;
use crate::state::claim;
use crate::{Call, ComponentHost, HostError, ListedRealms, OsRandom, Random, Sign};

/// Forwards this realm's events to other realms that hold a lease on them (protocol §8).
///
/// It serves `_federation.accepts.subscribe`, `refresh` and `unsubscribe`.
///
/// - A source is subscribed before its first lease is confirmed, so every event that is emitted
///   after the reply is forwarded.
/// - Events are sent in the profile of the `subscribe` command, with the body unchanged and in the
///   order of their source.
/// - An event that arrived through leases is not sent to a realm that it has passed through, and
///   is forwarded by at most three consecutive leases.
/// - A sink receives a [`Notice`](super::Notice) when events are dropped, and when its lease ends
///   for any reason other than `unsubscribe`.
/// - With a [`store`](FederationOptions::store), leases survive a restart. Of the gateways that
///   share the store, one is the *active forwarder*: it serves the lease commands and forwards all
///   events. The others are on standby, and one of them takes over when it stops.
///
/// ```
/// use mesh_core::name::RealmName;
/// use mesh_federation::lease::{FederationFacade, FederationOptions};
/// use mesh_federation::{ComponentHost, HostOptions};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// # let local = mesh_transport_mem::InMemoryFilterBroker::default().connect_anonymous();
/// # let backbone = mesh_transport_mem::InMemoryExactBroker::default().connect_anonymous();
/// let host = ComponentHost::new(RealmName::new("home.example")?, local, HostOptions::default());
/// let options = FederationOptions::default();
/// let facade = FederationFacade::start(&host, backbone, options).await?;
/// assert_eq!(facade.status().leases, 0);
/// facade.close(std::time::Duration::from_secs(5)).await;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct FederationFacade {
    service: Arc<LeaseService>,
    registrations: Vec<ActiveRegistration>,
    tasks: Vec<Task>,
}

/// Options for a [`FederationFacade`].
#[derive(Debug, Clone)]
pub struct FederationOptions {
    /// Limits on the duration and number of leases.
    pub limits: LeaseLimits,
    /// Limits on the events that are queued for the backbone.
    pub outbox: OutboxLimits,
    /// The subscription buffer of each source, in messages. Default: 4,096.
    pub buffer: NonZeroUsize,
    /// The store that persists leases. Without one, leases end with the process.
    pub store: Option<Arc<dyn KeyValue>>,
    /// Options for failover between gateways, which apply if there is a store.
    pub failover: FailoverOptions,
    /// Signs outgoing events and notices.
    pub signer: Option<Arc<dyn Sign>>,
    /// Decides which realm may receive which events. Use
    /// [`EdgeConfig::facade_policy`](crate::edge::EdgeConfig::facade_policy) to follow a gateway's
    /// policy.
    ///
    /// Each `subscribe`, `refresh` and stored lease is evaluated as an unauthenticated command from
    /// that realm to the source path. Without a policy, every realm may lease every source that
    /// is not internal, that is, has no segment that starts with `_`.
    pub policy: Option<Arc<dyn Policy>>,
    /// The realms that are exempt from the total limits on leases, sources and queued events.
    /// [`RealmClient::start`](crate::RealmClient::start) replaces them with those of its gateway.
    pub listed: ListedRealms,
    /// The source of message IDs.
    pub random: Arc<dyn Random>,
}

impl Default for FederationOptions {
    fn default() -> Self {
        Self {
            limits: LeaseLimits::default(),
            outbox: OutboxLimits::default(),
            buffer: NonZeroUsize::MIN.saturating_add(4_095),
            store: None,
            failover: FailoverOptions::default(),
            signer: None,
            policy: None,
            listed: ListedRealms::default(),
            random: Arc::new(OsRandom::new()),
        }
    }
}

/// A snapshot of a facade's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FederationStatus {
    /// The number of leases. It is zero on a standby gateway.
    pub leases: usize,
    /// The number of source subscriptions.
    pub sources: usize,
    /// The number of events and notices that are queued for the backbone.
    pub queued: usize,
    /// The number of realms with queued events or notices.
    pub queued_realms: usize,
    /// Whether this gateway is the active forwarder. Always `true` without a store.
    pub forwarding: bool,
    /// The counters since the facade was started.
    pub counts: FederationCounts,
}

/// The result of [`FederationFacade::close`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FederationReport {
    /// The number of queued events and notices that were discarded at the timeout.
    pub discarded: usize,
}

impl FederationFacade {
    /// Starts a facade for the host's realm.
    ///
    /// When this returns, the facade either serves the lease commands and has resumed any stored
    /// leases, or is on standby because another gateway is the active forwarder.
    ///
    /// # Errors
    /// Returns an error if the store or the local bus fails, or the store belongs to another realm.
    pub async fn start(
        host: &ComponentHost,
        backbone: Connection,
        options: FederationOptions,
    ) -> Result<Self, FederationError> {
        let (denied, denied_leases) = mpsc::channel(1_024);
        let service = Arc::new(new_service(host, backbone, options, denied));

        // From here on, an early return drops the facade, which stops its tasks.
        let mut facade =
            Self { service: Arc::clone(&service), registrations: Vec::new(), tasks: Vec::new() };
        if let Some(store) = &service.store {
            claim(&*store.store, host.realm()).await?;
            service.try_activate(store).await?;
            facade.tasks.push(Task::spawn(Arc::clone(&service).run_election()));
        }
        facade.tasks.push(Task::spawn(Arc::clone(&service).evict_denied(denied_leases)));
        facade.tasks.push(Task::spawn(Arc::clone(&service).repeat_notices()));
        facade.tasks.push(Task::spawn(service.expire()));
        facade.accept("subscribe", LeaseService::subscribe).await?;
        facade.accept("refresh", LeaseService::refresh).await?;
        facade.accept("unsubscribe", LeaseService::unsubscribe).await?;
        Ok(facade)
    }

    async fn accept<F: Future<Output = Reply> + Send + 'static>(
        &mut self,
        command: &str,
        handle: fn(Arc<LeaseService>, Call) -> F,
    ) -> Result<(), HostError> {
        #[expect(clippy::expect_used, reason = "the command names are constants")]
        let path = MxPath::new(format!("_federation.accepts.{command}")).expect("valid path");
        let service = Arc::clone(&self.service);
        let handler = move |call: Call| handle(Arc::clone(&service), call);
        self.registrations.push(self.service.accept(path, handler).await?);
        Ok(())
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> FederationStatus {
        self.status_reader()()
    }

    /// Returns a function that reads the current status without borrowing the facade.
    pub(crate) fn status_reader(&self) -> impl Fn() -> FederationStatus + Send + Sync + 'static {
        let service = Arc::clone(&self.service);
        move || {
            let (backlog, queued_realms) = service.outbox.backlog();
            let forwarding = service.is_active();
            let state = service.state.lock();
            FederationStatus {
                leases: state.table.len(),
                sources: state.sources.len(),
                queued: backlog.items,
                queued_realms,
                forwarding,
                counts: service.counts.read(),
            }
        }
    }

    /// Returns the lease with this ID. A standby gateway has no leases.
    #[must_use]
    pub fn lease(&self, id: LeaseId) -> Option<Lease> {
        self.service.state.lock().table.lease(id)
    }

    /// Ends a lease and notifies its sink.
    ///
    /// Returns `false` if this gateway has no such lease or could not update the store.
    pub async fn evict(&self, id: LeaseId) -> bool {
        self.service.end(id, EndReason::Evicted).await
    }

    /// Evicts the leases that the [policy](FederationOptions::policy) no longer allows and returns
    /// their number.
    ///
    /// Call this after changing the policy; otherwise a lease is only checked when it is refreshed.
    /// Forwarding stops even if the store is unavailable.
    /// The policy is evaluated without a message ID or principal, which leases do not record.
    pub async fn reapply_policy(&self) -> usize {
        self.service.reapply_policy().await
    }

    /// Stops serving commands and sends the queued events, within `timeout`.
    ///
    /// With a store, the leases are left to the next active forwarder. Without one, they end and
    /// their sinks are notified.
    pub async fn close(mut self, timeout: Duration) -> FederationReport {
        let service = Arc::clone(&self.service);
        let clock = service.clock();
        let deadline = clock.monotonic().saturating_add(timeout);
        let remaining = || deadline.saturating_sub(clock.monotonic());
        for registration in self.registrations.drain(..) {
            registration.close(remaining()).await;
        }
        self.tasks.clear();
        service.outbox.sender.is_closing.store(true, Ordering::Relaxed);
        let leases = service.state.lock().clear();
        if let Some(store) = &service.store {
            port::timeout(clock, remaining(), store.unlock()).await;
        } else {
            for lease in leases.iter() {
                service.outbox.notify_ended(Arc::clone(lease), EndReason::ShuttingDown);
            }
        }
        port::timeout(clock, remaining(), service.outbox.drained()).await;
        FederationReport { discarded: service.outbox.abort() }
    }

    pub(crate) fn service(&self) -> Arc<LeaseService> {
        Arc::clone(&self.service)
    }
}

impl Drop for FederationFacade {
    fn drop(&mut self) {
        // Other handles to the service, such as `status_reader`, may outlive the facade.
        self.service.state.lock().clear();
        self.service.outbox.abort();
    }
}

impl fmt::Debug for FederationFacade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FederationFacade")
            .field("realm", self.service.host.realm())
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

/// Creates a service without leases. It reports to `denied` the leases whose events the backbone denies.
fn new_service(
    host: &ComponentHost,
    backbone: Connection,
    options: FederationOptions,
    denied: mpsc::Sender<LeaseId>,
) -> LeaseService {
    let FederationOptions {
        limits,
        outbox,
        buffer,
        store,
        failover,
        signer,
        policy,
        listed,
        random,
    } = options;
    let counts = Arc::<Counts>::default();
    let name = match &failover.gateway {
        Some(name) => name.clone(),
        None if store.is_some() => random.id(),
        None => "local".to_owned(),
    };
    let store = store.map(|store| LeaseStore {
        store,
        clock: Arc::clone(host.local().clock()),
        counts: Arc::clone(&counts),
        options: failover,
        owner: format!("{name}.{}", random.id()),
        locked_until: Mutex::default(),
    });

    let mut table = LeaseTable::new(limits);
    table.listed = listed.clone();

    let outbox = Outbox::new(SinkSender {
        realm: host.realm().clone(),
        backbone,
        random,
        signer,
        limits: outbox,
        // Allow one `missed` notice per lease, plus as many `ended` notices as the limit on
        // queued events.
        max_notices: limits.per_realm.saturating_add(outbox.per_realm),
        counts: Arc::clone(&counts),
        queued_bytes: Arc::default(),
        missed: Mutex::default(),
        unreported: Mutex::default(),
        notice_failed: Notify::new(),
        is_closing: AtomicBool::new(false),
        listed,
        unlisted_bytes: Arc::new(Semaphore::new(UNLISTED_BYTES)),
        denied,
        warnings: LogLimit::new(1, WARNING_INTERVAL),
    });
    let state = State { table, sources: BTreeMap::new(), loaded: store.is_none() };
    LeaseService {
        host: host.clone(),
        name,
        limits,
        buffer,
        policy,
        store,
        outbox,
        counts,
        state: Mutex::new(state),
        lease_locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
        deadlines_changed: Notify::new(),
        standby: watch::Sender::new(false),
    }
}
