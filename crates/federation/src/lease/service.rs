//! The running state of the lease facade: command handlers, source subscriptions, expiry and failover.
//!
//! A lease asks this realm to forward the events of a local *source* path to a *sink* in another realm.
//! A realm may have several gateways, which share their leases through a store. Only one of them, the
//! *active* gateway, forwards events and changes leases, so that a sink does not get a copy from each.
//!
//! Without a store, a gateway is always active. With one, the gateways compete for the *forwarder lock*
//! in the store, and `run_election` moves each between these states:
//!
//! | State | Holds the forwarder lock | `State::loaded` | Next state |
//! |---|---|---|---|
//! | standby | no | no | restoring, when it acquires the lock |
//! | restoring | yes | no | active, when all stored leases are in its in-memory table |
//! | active | yes | yes | standby, when it loses the lock; the table is then cleared |
//!
//! Events are not forwarded while no gateway holds the lock, so restoring a lease also tells its sink
//! that it may have missed some.
//!
//! Every command takes the same steps: it locks the lease, plans the change against the table,
//! writes it to the store, and then applies it to the table. A confirmed change therefore survives a
//! failover.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_core::guard::{Inbound, Now, Policy, PolicyDecision};
use mesh_core::json::RawJson;
use mesh_core::mx::{EdgeCode, ErrorBody, MsgType, MxPath, Profile, Topic};
use mesh_core::name::RealmName;
use mesh_core::port::{Clock, ErrorKind, Operation, SubscribeOptions, TransportError};
use mesh_core::store::StoreError;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, mpsc, watch};

use super::forward::{Counts, SinkSender, increment};
use super::notice::EndReason;
use super::request::{
    bad_request, grant_reply, parse_refresh, parse_subscribe, refusal_error, source_error,
    unavailable,
};
use super::store::LeaseStore;
use super::table::{Lease, LeaseId, LeaseLimits, LeaseTable};
use crate::expiring::sleep_until;
use crate::local::{RetryingSubscription, SubscriptionEvent, Task};
use crate::outbox::Outbox;
use crate::{Call, ComponentHost, Handler, HostError, Registration, Remote};

/// The delay before retrying a failed expiry, notice or command registration.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) type Reply = Result<RawJson<'static>, ErrorBody<'static>>;

/// The error returned when a facade cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FederationError {
    /// The commands could not be registered on the local bus.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The store could not be accessed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store holds the state of another realm.
    #[error("the state store belongs to the realm {owner}")]
    ForeignStore {
        /// The realm that used the store first.
        owner: String,
    },
    /// Subscribing to the source of a stored lease failed.
    #[error(transparent)]
    Source(#[from] TransportError),
}

pub(crate) struct LeaseService {
    pub(super) host: ComponentHost,
    /// The name of this gateway.
    pub(crate) name: String,
    pub(super) limits: LeaseLimits,
    pub(super) buffer: NonZeroUsize,
    pub(super) policy: Option<Arc<dyn Policy>>,
    pub(super) store: Option<LeaseStore>,
    pub(super) outbox: Arc<Outbox<SinkSender>>,
    pub(super) counts: Arc<Counts>,
    pub(super) state: Mutex<State>,
    /// Serialises changes to a lease, so that the store and the table apply them in the same order.
    pub(super) lease_locks: [tokio::sync::Mutex<()>; 64],
    pub(super) deadlines_changed: Notify,
    /// Whether another gateway was last seen to hold the forwarder lock.
    pub(super) standby: watch::Sender<bool>,
}

pub(super) struct State {
    pub(super) table: LeaseTable,
    /// One subscription per source, shared by all of its leases.
    pub(super) sources: BTreeMap<String, Source>,
    /// Whether the table contains all leases in the store.
    pub(super) loaded: bool,
}

#[derive(Default)]
pub(super) struct Source {
    task: Arc<OnceCell<Task>>,
    /// The number of [`SourceGuard`]s.
    guards: usize,
}

impl State {
    fn unsubscribe_if_unused(&mut self, source: &str) {
        let unguarded = self.sources.get(source).is_some_and(|source| source.guards == 0);
        if unguarded && !self.table.has_source(source) {
            self.sources.remove(source);
        }
    }

    /// Removes a lease, and its source subscription if no other lease uses that source.
    fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        self.table.remove(id).inspect(|lease| self.unsubscribe_if_unused(lease.source.as_str()))
    }

    /// Removes all leases and their subscriptions, and returns the previous table.
    pub(super) fn clear(&mut self) -> LeaseTable {
        self.loaded = false;
        self.sources.retain(|_, source| source.guards > 0);
        self.table.take()
    }
}

/// Keeps a source subscribed until its lease is in the table.
struct SourceGuard<'a> {
    state: &'a Mutex<State>,
    source: &'a str,
}

impl Drop for SourceGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        if let Some(source) = state.sources.get_mut(self.source) {
            source.guards -= 1;
        }
        state.unsubscribe_if_unused(self.source);
    }
}

/// A command that is registered on the local bus except while the gateway is on standby.
pub(crate) struct ActiveRegistration {
    registration: Arc<Mutex<Option<Registration>>>,
    task: Task,
}

impl ActiveRegistration {
    /// Stops accepting the command and waits up to `timeout` for running handlers.
    pub(crate) async fn close(self, timeout: Duration) {
        drop(self.task);
        let registration = self.registration.lock().take();
        if let Some(registration) = registration {
            registration.close(timeout).await;
        }
    }
}

// Commands.
impl LeaseService {
    pub(super) fn clock(&self) -> &dyn Clock {
        &**self.host.local().clock()
    }

    pub(crate) fn now(&self) -> Now {
        Now::from_clock(self.clock())
    }

    fn holds_lock(&self) -> bool {
        self.store.as_ref().is_none_or(LeaseStore::holds_lock)
    }

    /// Returns whether this gateway may change leases.
    pub(super) fn is_active(&self) -> bool {
        self.state.lock().loaded && self.holds_lock()
    }

    /// Locks a lease for a change. Fails unless this gateway is the active forwarder.
    async fn lock(
        &self,
        id: LeaseId,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, ErrorBody<'static>> {
        let guard = self.lease_locks[id.0 as usize % self.lease_locks.len()].lock().await;
        if self.is_active() { Ok(guard) } else { Err(unavailable("not the active forwarder")) }
    }

    /// Registers a command that only the active forwarder can serve.
    ///
    /// The gateways of a realm share each command, so a standby gateway must not subscribe to it.
    pub(crate) async fn accept(
        &self,
        path: MxPath<'static>,
        handler: impl Handler + Clone,
    ) -> Result<ActiveRegistration, HostError> {
        let host = self.host.clone();
        let mut standby = self.standby.subscribe();
        let registration = Arc::new(Mutex::new(None));
        if !*standby.borrow_and_update() {
            let accepted = host.accept(path.clone(), handler.clone()).await?;
            *registration.lock() = Some(accepted);
        }
        let slot = Arc::downgrade(&registration);
        let task = Task::spawn(async move {
            while standby.changed().await.is_ok() {
                let Some(slot) = slot.upgrade() else { return };
                if *standby.borrow_and_update() {
                    *slot.lock() = None;
                } else if slot.lock().is_none() {
                    match host.accept(path.clone(), handler.clone()).await {
                        Ok(accepted) => *slot.lock() = Some(accepted),
                        Err(error) => {
                            tracing::warn!(%path, %error, "failed to register command; retrying");
                            host.local().clock().sleep(RETRY_DELAY).await;
                            standby.mark_changed();
                        }
                    }
                }
            }
        });
        Ok(ActiveRegistration { registration, task })
    }

    pub(super) async fn subscribe(self: Arc<Self>, call: Call) -> Reply {
        let reply = async {
            let remote = remote(&call)?;
            let request = parse_subscribe(self.host.realm(), remote, &call.params)?;
            self.authorize(remote, &request.source)?;
            let _lock = self.lock(request.id()).await?;
            let plan =
                || self.state.lock().table.plan_grant(&request, self.now()).map_err(refusal_error);
            // Check the limits before subscribing to the source. They are checked again afterwards,
            // because other leases may be granted in the meantime.
            plan()?;
            let _source = self.subscribe_source(&request.source).await.map_err(source_error)?;
            self.commit(remote, plan()?).await
        };
        self.count(&self.counts.granted, reply.await)
    }

    pub(super) async fn refresh(self: Arc<Self>, call: Call) -> Reply {
        let reply = async {
            let remote = remote(&call)?;
            let (id, duration) = parse_refresh(&call.params)?;
            let _lock = self.lock(id).await?;
            let lease =
                self.state.lock().table.plan_refresh(id, &remote.realm, duration, self.now());
            let lease = lease.map_err(refusal_error)?;
            self.authorize(remote, &lease.source)?;
            let source = lease.source.clone();
            let _source = self.subscribe_source(&source).await.map_err(source_error)?;
            self.commit(remote, lease).await
        };
        self.count(&self.counts.refreshed, reply.await)
    }

    pub(super) async fn unsubscribe(self: Arc<Self>, call: Call) -> Reply {
        let reply = async {
            let remote = remote(&call)?;
            let (id, _) = parse_refresh(&call.params)?;
            let _lock = self.lock(id).await?;
            self.state.lock().table.owned_by(id, &remote.realm).map_err(refusal_error)?;
            self.remove(id).await.map_err(unavailable)?;
            let body = serde_json::json!({ "id": id.to_string() });
            Ok(RawJson::from_serialize(&body).unwrap_or(RawJson::NULL))
        };
        self.count(&self.counts.unsubscribed, reply.await)
    }

    fn count(&self, successes: &AtomicU64, reply: Reply) -> Reply {
        increment(if reply.is_ok() { successes } else { &self.counts.refused });
        reply
    }

    /// Persists a lease and adds it to the table.
    async fn commit(&self, remote: &Remote, lease: Lease) -> Reply {
        if let Some(store) = &self.store {
            store.save(&lease).await.map_err(unavailable)?;
        }
        let reply = grant_reply(&lease, self.now());
        let mut state = self.state.lock();
        // If the lock was lost during the write, the next forwarder may not have loaded the lease.
        if !state.loaded || !self.holds_lock() {
            return Err(unavailable("lost the forwarder lock"));
        }
        // `reapply_policy` cannot see this lease yet, and the policy may have changed meanwhile.
        self.authorize(remote, &lease.source)?;
        state.table.insert(lease);
        self.deadlines_changed.notify_one();
        Ok(reply)
    }

    /// Removes a lease from the store and then from the table.
    async fn remove(&self, id: LeaseId) -> Result<(), StoreError> {
        if let Some(store) = &self.store {
            store.delete(id).await?;
        }
        self.state.lock().remove(id);
        Ok(())
    }

    /// Ends a lease and notifies its sink.
    ///
    /// Returns `false` if there is no such lease, the store failed or this gateway is not active.
    pub(crate) async fn end(&self, id: LeaseId, reason: EndReason) -> bool {
        let Ok(_lock) = self.lock(id).await else { return false };
        let Some(lease) = self.state.lock().table.lease(id) else { return false };
        // The lease may have been renewed while this call waited for the lock.
        let renewed = reason == EndReason::Expired && !lease.is_expired(self.now());
        if renewed || self.remove(id).await.is_err() {
            return false;
        }
        increment(&self.counts.ended);
        tracing::debug!(sink = %lease.sink_realm, lease = %id, ?reason, "lease ended");
        self.outbox.notify_ended(Arc::new(lease), reason);
        true
    }

    /// Ends the leases whose events the backbone denies.
    pub(super) async fn evict_denied(self: Arc<Self>, mut denied: mpsc::Receiver<LeaseId>) {
        while let Some(id) = denied.recv().await {
            self.end(id, EndReason::Evicted).await;
        }
    }

    /// Queues the `missed` notices that could not be sent again, unless their leases have ended.
    pub(super) async fn repeat_notices(self: Arc<Self>) {
        let sender = &self.outbox.sender;
        loop {
            sender.notice_failed.notified().await;
            self.clock().sleep(RETRY_DELAY).await;
            let unreported = std::mem::take(&mut *sender.unreported.lock());
            for (id, events) in unreported {
                let Some(lease) = self.state.lock().table.lease(id) else { continue };
                self.outbox.notify_missed(id, &Arc::new(lease), events);
            }
        }
    }

    /// Ends leases when they expire.
    pub(super) async fn expire(self: Arc<Self>) {
        loop {
            let expired = self.state.lock().table.next_expired(self.now());
            let deadline = match expired {
                Some(id) if self.is_active() && self.end(id, EndReason::Expired).await => continue,
                Some(_) => Some(self.clock().monotonic().saturating_add(RETRY_DELAY)),
                None => self.state.lock().table.next_expiry(),
            };
            tokio::select! {
                biased;
                () = sleep_until(self.clock(), deadline) => {}
                () = self.deadlines_changed.notified() => {}
            }
        }
    }

    /// Returns up to `limit` leases in ID order after skipping `offset`, and the total number.
    pub(crate) fn page(&self, offset: usize, limit: usize) -> (Vec<Arc<Lease>>, usize) {
        let table = &self.state.lock().table;
        (table.iter().skip(offset).take(limit).cloned().collect(), table.len())
    }

    /// Checks that the policy allows `remote` to receive the events of `source`.
    fn authorize(&self, remote: &Remote, source: &MxPath<'_>) -> Result<(), ErrorBody<'static>> {
        let Some(policy) = &self.policy else { return Ok(()) };
        let mut inbound = self.policy_input(&remote.realm, source, remote.profile);
        inbound.msg_id = remote.msg_id.as_deref();
        inbound.principal_key = remote.principal_key.as_deref();
        match policy.decide(&inbound) {
            PolicyDecision::Allow => Ok(()),
            PolicyDecision::Deny(reason) => {
                increment(&self.counts.denied);
                Err(ErrorBody::from_edge_code(EdgeCode::PolicyDenied, reason))
            }
        }
    }

    /// Evicts the leases that the policy no longer allows and returns their number.
    pub(crate) async fn reapply_policy(&self) -> usize {
        let mut denied = Vec::new();
        for lease in self.page(0, usize::MAX).0 {
            if self.is_denied(&lease) {
                denied.extend(self.state.lock().remove(lease.id()));
            }
            tokio::task::coop::consume_budget().await;
        }
        self.finish_eviction(&denied).await;
        denied.len()
    }

    fn is_denied(&self, lease: &Lease) -> bool {
        let inbound = self.policy_input(&lease.sink_realm, &lease.source, lease.profile);
        self.policy.as_ref().is_some_and(|policy| policy.decide(&inbound) != PolicyDecision::Allow)
    }

    /// Notifies the sinks of denied leases that are not in the table, and deletes their records.
    async fn finish_eviction(&self, denied: &[Lease]) {
        for lease in denied {
            increment(&self.counts.ended);
            self.outbox.notify_ended(Arc::new(lease.clone()), EndReason::Evicted);
        }
        let Some(store) = &self.store else { return };
        for id in denied.iter().map(Lease::id) {
            let Ok(_lock) = self.lock(id).await else { return };
            let granted_again = self.state.lock().table.lease(id).is_some();
            // A record that remains is checked again whenever it is loaded.
            if !granted_again && store.delete(id).await.is_err() {
                return;
            }
        }
    }

    /// Describes a lease to the policy as a command from `sink` to the source path.
    fn policy_input<'a>(
        &'a self,
        sink: &'a RealmName,
        source: &'a MxPath<'_>,
        profile: Profile,
    ) -> Inbound<'a> {
        let mut inbound = Inbound::new(MsgType::Cmd);
        inbound.profile = profile.name();
        inbound.from_realm = Some(sink.as_str());
        inbound.to_realm = Some(self.host.realm().as_str());
        inbound.to_path = Some(source.as_str());
        inbound
    }
}

// Source subscriptions.
impl LeaseService {
    /// Subscribes to `source` if necessary. Events emitted after this returns are received.
    async fn subscribe_source<'a>(
        self: &'a Arc<Self>,
        source: &'a MxPath<'static>,
    ) -> Result<SourceGuard<'a>, TransportError> {
        let task = {
            let mut state = self.state.lock();
            let entry = state.sources.entry(source.as_str().to_owned()).or_default();
            entry.guards += 1;
            Arc::clone(&entry.task)
        };
        let guard = SourceGuard { state: &self.state, source: source.as_str() };
        let subscribe = || async {
            let topic = Topic::internal(self.host.realm(), source).map_err(|error| {
                TransportError::new(ErrorKind::Invalid, Operation::Subscribe)
                    .with_detail(error.to_string())
            })?;
            let options = SubscribeOptions { buffer: self.buffer, ..SubscribeOptions::default() };
            let events =
                RetryingSubscription::open(self.host.local().clone(), topic.into(), options)
                    .await?;
            let receive = Self::receive(Arc::downgrade(self), source.clone(), events);
            Ok::<_, TransportError>(Task::spawn(receive))
        };
        task.get_or_try_init(subscribe).await?;
        Ok(guard)
    }

    async fn receive(
        service: Weak<Self>,
        source: MxPath<'static>,
        mut events: RetryingSubscription,
    ) {
        loop {
            let received = events.next().await;
            let Some(this) = service.upgrade() else { return };
            match received {
                SubscriptionEvent::Message(message) if this.holds_lock() => {
                    let state = this.state.lock();
                    this.outbox.forward(&message, state.table.sinks(&source, this.now()));
                }
                // This gateway has lost the lock. The next active forwarder tells the sinks that
                // they may have missed events.
                SubscriptionEvent::Message(_) => increment(&this.counts.withheld),
                SubscriptionEvent::Gap(lost) => this.report_gap(&source, lost.unwrap_or(0)),
                SubscriptionEvent::Resubscribed => this.report_gap(&source, 0),
                SubscriptionEvent::Lost(error) => {
                    tracing::warn!(%source, %error, "lease source subscription lost");
                    if error.kind() == ErrorKind::Denied {
                        // Ending the last lease also cancels this task.
                        this.end_source(&source).await;
                    }
                }
                SubscriptionEvent::Closed => return,
            }
        }
    }

    fn report_gap(&self, source: &MxPath<'_>, lost: u64) {
        increment(&self.counts.gaps);
        for (id, lease) in self.state.lock().table.sinks(source, self.now()) {
            self.outbox.notify_missed(id, lease, lost);
        }
    }

    async fn end_source(&self, source: &MxPath<'_>) {
        let ids: Vec<_> =
            self.state.lock().table.sinks(source, self.now()).map(|(id, _)| id).collect();
        for id in ids {
            self.end(id, EndReason::SourceGone).await;
        }
    }
}

// Failover.
impl LeaseService {
    /// Becomes the active forwarder unless another gateway holds the lock.
    pub(super) async fn try_activate(
        self: &Arc<Self>,
        store: &LeaseStore,
    ) -> Result<(), FederationError> {
        if !store.try_lock().await? {
            self.standby.send_replace(true);
            return Ok(());
        }
        self.standby.send_replace(false);
        // Loading may take longer than the lock's time to live.
        let restored = tokio::select! {
            biased;
            restored = self.restore(store) => restored,
            () = store.hold_lock() => Ok(()),
        };
        if restored.is_err() {
            self.state.lock().clear();
            store.unlock().await;
        }
        restored
    }

    /// Resumes the stored leases that the policy allows, and notifies their sinks that events may
    /// have been missed.
    async fn restore(self: &Arc<Self>, store: &LeaseStore) -> Result<(), FederationError> {
        // These leases are ended afterwards, because only an active gateway may change the store.
        let mut denied = Vec::new();
        let mut gone = Vec::new();
        for lease in store.load(self.host.realm(), self.limits.max_lifetime).await? {
            if self.is_denied(&lease) {
                denied.push(lease);
                continue;
            }
            if lease.is_expired(self.now()) {
                // The expiry task notifies the sink.
                self.state.lock().table.insert(lease);
                continue;
            }
            let id = lease.id();
            let lease = Arc::new(lease);
            let source = self.subscribe_source(&lease.source).await;
            match &source {
                Ok(_) => {
                    increment(&self.counts.restored);
                    self.outbox.notify_missed(id, &lease, 0);
                }
                Err(error) if error.kind() == ErrorKind::Denied => gone.push(id),
                Err(error) => return Err(error.clone().into()),
            }
            self.state.lock().table.insert(Lease::clone(&lease));
        }
        self.state.lock().loaded = true;
        self.deadlines_changed.notify_one();
        // The policy may have changed while the leases were loaded.
        self.reapply_policy().await;
        self.finish_eviction(&denied).await;
        for id in gone {
            self.end(id, EndReason::SourceGone).await;
        }
        Ok(())
    }

    /// Holds the forwarder lock or waits for it, after a first [`try_activate`](Self::try_activate).
    pub(super) async fn run_election(self: Arc<Self>) {
        let Some(store) = &self.store else { return };
        loop {
            if store.holds_lock() {
                store.hold_lock().await;
            }
            self.state.lock().clear();
            let result = async {
                self.try_activate(store).await?;
                if *self.standby.borrow() {
                    store.unlocked().await?;
                }
                Ok::<_, FederationError>(())
            };
            if let Err(error) = result.await {
                tracing::warn!(%error, "lease forwarder election failed; retrying");
                self.clock().sleep(store.renewal_interval()).await;
            }
        }
    }
}

/// Returns the calling realm as reported by the gateway, ignoring any claims in the body.
fn remote(call: &Call) -> Result<&Remote, ErrorBody<'static>> {
    call.remote.as_ref().ok_or_else(|| bad_request("only other realms can hold leases"))
}
