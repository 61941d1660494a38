//! The client that a service uses to communicate with other realms on behalf of its own.
//!
//! A call to another realm takes these steps:
//!
//! 1. [`RealmClient::call_with`] registers a random `correlationId` in [`PendingRequests`].
//! 2. [`ResolvedClient::send`] signs the envelope and sends it to the other realm's mailbox.
//! 3. That realm's gateway forwards it to the component, and sends the reply to this realm's mailbox.
//! 4. This realm's gateway checks the reply and completes the entry, which wakes the caller.
//!
//! The client never resends a command. If the call is dropped or times out, its entry is removed.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::guard::{Inbound, Policy, PolicyDecision};
use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{Address, Envelope, MsgType, MxPath, MxUri, Party, Plane, Profile, Topic};
use mesh_core::name::RealmName;
use mesh_core::port::{self, Clock, Connection, PublishOptions, SubscribeOptions, TransportError};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};

use super::error::{RemoteError, StartError};
use super::resolved::{ResolvedClient, SendOutcome};
use crate::edge::{EdgeConfig, EdgeGateway, EdgeReport, GatewayOptions};
use crate::lease::{FederationFacade, FederationOptions, FederationStatus};
use crate::session::{SessionOptions, SessionsFacade};
use crate::{
    ComponentHost, Handler, HostError, HostOptions, LocalOptions, LocalRequestReplyClient,
    OsRandom, PendingRequests, Random, Registration, RequestLimits, Stores, TableClosedError,
};

/// The reply path in outgoing requests. It has no subscriber: replies are matched by realm and
/// `correlationId`.
const REPLY_PATH: &str = "client.accepts.reply";

/// The upper bound for [`RealmOptions::max_watches`], so that all permits can be acquired at once.
const MAX_WATCHES: usize = 1 << 20;

/// Calls and watches other realms, and serves this realm's components. Clones share the client.
///
/// Outgoing messages go to the other realm's mailbox, in the profile
/// [set for that realm](Self::set_profile). Incoming messages pass through this realm's gateway.
/// Realm names are unauthenticated unless the backbone or MXSEC/1 verifies them.
///
/// ```
/// use mesh_core::{json::RawJson, port::Connection};
/// use mesh_federation::edge::EdgeConfig;
/// use mesh_federation::{RealmClient, RealmOptions, ResolvedClient, WatchEvent};
///
/// # async fn run(backbone: Connection, local: Connection) -> Result<(), Box<dyn std::error::Error>> {
/// let config = EdgeConfig::new("home.example".parse()?);
/// let outbound = ResolvedClient::new(backbone);
/// let home = RealmClient::start(config, outbound, local, RealmOptions::default()).await?;
///
/// let count = home.call("matrix://shop.example/stock.accepts.count", &RawJson::NULL).await?;
/// let mut sales = home.watch("matrix://shop.example/stock.emits.sold").await?;
/// if let WatchEvent::Event(sale) = sales.next().await {
///     println!("{sale}");
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct RealmClient(pub(super) Arc<Inner>);

#[derive(Debug)]
pub(super) struct Inner {
    outbound: ResolvedClient,
    pending_requests: PendingRequests,
    host: ComponentHost,
    local: LocalRequestReplyClient,
    profiles: RwLock<HashMap<RealmName, Profile>>,
    pub(super) options: RealmOptions,
    /// Each watch holds a permit until its lease has ended.
    pub(super) watches: Arc<Semaphore>,
    pub(super) closing: watch::Sender<bool>,
    embedded: Embedded,
}

/// The parts of a gateway that [`RealmClient::start`] runs.
#[derive(Debug, Default)]
struct Embedded {
    gateway: Option<EdgeGateway>,
    leases: Mutex<Option<FederationFacade>>,
    sessions: Option<SessionsFacade>,
}

/// Allows a lease or a session only if both policies do.
#[derive(Debug)]
struct BothPolicies {
    gateway: Arc<dyn Policy>,
    additional: Option<Arc<dyn Policy>>,
}

impl Policy for BothPolicies {
    fn decide(&self, inbound: &Inbound<'_>) -> PolicyDecision {
        match (self.gateway.decide(inbound), &self.additional) {
            (PolicyDecision::Allow, Some(additional)) => additional.decide(inbound),
            (decision, _) => decision,
        }
    }
}

/// Options for a [`RealmClient`].
#[derive(Debug, Clone)]
pub struct RealmOptions {
    /// Timeout for a call. Default: 10 s, twice the timeout of a remote gateway.
    pub timeout: Duration,
    /// The profile for realms that have none set. Default: MXENV/1.
    pub profile: Profile,
    /// The lease duration that watches request, from 3 s to 1 h. Default: 60 s.
    pub lease_duration: Duration,
    /// How long a watch tries to replace a lost lease. Default: 10 min.
    pub resubscribe_timeout: Duration,
    /// Maximum number of watches. Default: 1,024.
    pub max_watches: usize,
    /// Number of events buffered per watch. Further events are reported as missed. Default: 1,024.
    pub watch_buffer: NonZeroUsize,
    /// Limits on pending calls to other realms.
    pub request_limits: RequestLimits,
    /// Options for the embedded gateway. Its `pending_requests` field is ignored.
    pub gateway: GatewayOptions,
    /// Options for the embedded facade that lets other realms watch this one, or `None` to run
    /// without it. Its `policy` applies in addition to the gateway's rules. Default: enabled.
    pub leases: Option<FederationOptions>,
    /// Options for the embedded facade that lets other realms register sessions, or `None` to run
    /// without it. Its `policy` applies in addition to the gateway's. Default: none.
    pub sessions: Option<SessionOptions>,
    /// The stores for the embedded gateway's leases, sessions and replay entries. Default: none,
    /// which keeps them in memory.
    ///
    /// **Every replica of a realm needs the same stores**, or watched events and retried commands can
    /// be delivered twice. A gateway that finds a replica with other state logs an error, and is not
    /// [healthy](crate::edge::EdgeStatus::is_healthy).
    pub state: Option<Stores>,
    /// Options for serving this realm's components.
    pub host: HostOptions,
    /// Options for calls within this realm.
    pub local: LocalOptions,
    /// The source of IDs.
    pub random: Arc<dyn Random>,
}

impl Default for RealmOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            profile: Profile::MxEnv1,
            lease_duration: Duration::from_secs(60),
            resubscribe_timeout: Duration::from_secs(600),
            max_watches: 1024,
            watch_buffer: SubscribeOptions::default().buffer,
            request_limits: RequestLimits::default(),
            gateway: GatewayOptions::default(),
            leases: Some(FederationOptions::default()),
            sessions: None,
            state: None,
            host: HostOptions::default(),
            local: LocalOptions::default(),
            random: Arc::new(OsRandom::new()),
        }
    }
}

/// Options for one call or event.
#[derive(Debug, Clone, Default)]
pub struct CallOptions {
    /// Overrides the client's timeout.
    pub timeout: Option<Duration>,
    /// The `msgId`. Reuse it when retrying, so that the message is handled at most once; see
    /// [`RemoteError::OutcomeUnknown`]. Default: random.
    pub msg_id: Option<String>,
    /// The principal on whose behalf the message is sent: a string or `{"iss", "sub"}`.
    /// Under MXSEC/1, `iss` must be this realm or an issuer that the receiver has configured for it.
    pub principal: Option<RawJson<'static>>,
    /// Overrides the profile set for the realm.
    pub profile: Option<Profile>,
    /// The `traceId`. It is omitted in the `matrix3` profile.
    pub trace_id: Option<String>,
}

impl RealmClient {
    /// Starts a realm with an embedded gateway. Other realms can call and watch it once this returns.
    ///
    /// To run several replicas of a realm, give them one local bus, a backbone with queue groups and
    /// the same [`state`](RealmOptions::state).
    ///
    /// # Errors
    /// Fails if the configuration is invalid, or a subscription or a store fails.
    pub async fn start(
        mut config: EdgeConfig,
        outbound: ResolvedClient,
        local: Connection,
        options: RealmOptions,
    ) -> Result<Self, StartError> {
        let pending_requests = PendingRequests::new(options.request_limits);
        let backbone = outbound.backbone().clone();
        let host = ComponentHost::new(config.realm.clone(), local.clone(), options.host.clone());
        let state = options.state.as_ref();
        if let Some(stores) = state {
            config.share_replay(stores, Arc::clone(local.clock()), &*options.random);
        }
        let policy = |additional| {
            let gateway = config.facade_policy(Arc::clone(local.clock()));
            Some(Arc::new(BothPolicies { gateway, additional }) as _)
        };

        // The facades start first, so that their commands exist when the gateway admits a request.
        let mut embedded = Embedded::default();
        if let Some(mut leases) = options.leases.clone() {
            leases.store = state.map(|stores| Arc::clone(&stores.leases)).or(leases.store);
            leases.signer = leases.signer.or_else(|| outbound.signer.clone());
            leases.policy = policy(leases.policy);
            leases.listed = config.listed_realms();
            let facade = FederationFacade::start(&host, backbone.clone(), leases).await?;
            embedded.leases = Mutex::new(Some(facade));
        }
        if let Some(mut sessions) = options.sessions.clone() {
            sessions.store = state.map(|stores| Arc::clone(&stores.sessions)).or(sessions.store);
            sessions.signer = sessions.signer.or_else(|| outbound.signer.clone());
            sessions.policy = policy(sessions.policy);
            sessions.listed = config.listed_realms();
            embedded.sessions =
                Some(SessionsFacade::start(&host, backbone.clone(), sessions).await?);
        }
        let mut gateway = options.gateway.clone();
        gateway.pending_requests = Some(pending_requests.clone());
        gateway.signer = gateway.signer.or_else(|| outbound.signer.clone());
        embedded.gateway = Some(EdgeGateway::start(config, backbone, local, gateway).await?);
        Ok(Self::build(host, outbound, pending_requests, options, embedded).await?)
    }

    /// Creates a client for a separately started gateway that uses the same `pending_requests`
    /// table and local bus.
    ///
    /// # Errors
    /// Fails if the subscription for local replies fails.
    pub async fn new(
        realm: RealmName,
        outbound: ResolvedClient,
        local: Connection,
        pending_requests: PendingRequests,
        options: RealmOptions,
    ) -> Result<Self, TransportError> {
        let host = ComponentHost::new(realm, local, options.host.clone());
        Self::build(host, outbound, pending_requests, options, Embedded::default()).await
    }

    async fn build(
        host: ComponentHost,
        outbound: ResolvedClient,
        pending_requests: PendingRequests,
        mut options: RealmOptions,
        embedded: Embedded,
    ) -> Result<Self, TransportError> {
        let realm = host.realm().clone();
        let local = host.local().clone();
        options.max_watches = options.max_watches.min(MAX_WATCHES);
        Ok(Self(Arc::new(Inner {
            local: LocalRequestReplyClient::new(realm, local, options.local.clone()).await?,
            profiles: RwLock::default(),
            watches: Arc::new(Semaphore::new(options.max_watches)),
            closing: watch::Sender::new(false),
            outbound,
            pending_requests,
            host,
            options,
            embedded,
        })))
    }

    /// Returns the local realm.
    #[must_use]
    pub fn realm(&self) -> &RealmName {
        self.0.host.realm()
    }

    /// Returns the table of pending calls.
    #[must_use]
    pub fn pending_requests(&self) -> &PendingRequests {
        &self.0.pending_requests
    }

    /// Returns the outbound client.
    #[must_use]
    pub fn outbound(&self) -> &ResolvedClient {
        &self.0.outbound
    }

    /// Returns the host of this realm's components.
    #[must_use]
    pub fn host(&self) -> &ComponentHost {
        &self.0.host
    }

    /// Returns the embedded gateway, if any.
    #[must_use]
    pub fn gateway(&self) -> Option<&EdgeGateway> {
        self.0.embedded.gateway.as_ref()
    }

    /// Returns the embedded session facade, if [`RealmOptions::sessions`] is set.
    #[must_use]
    pub fn sessions(&self) -> Option<&SessionsFacade> {
        self.0.embedded.sessions.as_ref()
    }

    /// Returns the status of the embedded lease facade, if any.
    #[must_use]
    pub fn lease_status(&self) -> Option<FederationStatus> {
        self.0.embedded.leases.lock().as_ref().map(FederationFacade::status)
    }

    /// Evicts the leases that the policy denies and returns their number. Call this after reloading
    /// the [`gateway`](Self::gateway). See [`FederationFacade::reapply_policy`].
    pub async fn reapply_policy(&self) -> usize {
        let service = self.0.embedded.leases.lock().as_ref().map(FederationFacade::service);
        let Some(service) = service else { return 0 };
        service.reapply_policy().await
    }

    /// Returns the profile used for messages to `realm`.
    #[must_use]
    pub fn profile(&self, realm: &RealmName) -> Profile {
        self.0.profiles.read().get(realm).copied().unwrap_or(self.0.options.profile)
    }

    /// Sets the profile for later messages to `realm`. Pending calls are not affected.
    pub fn set_profile(&self, realm: RealmName, profile: Profile) {
        self.0.profiles.write().insert(realm, profile);
    }

    /// Serves the command `path` for local and remote callers.
    ///
    /// # Errors
    /// See [`ComponentHost::accept`].
    pub async fn accept(
        &self,
        path: MxPath<'static>,
        handler: impl Handler,
    ) -> Result<Registration, HostError> {
        self.0.host.accept(path, handler).await
    }

    /// Publishes an event of this realm to all watchers.
    ///
    /// # Errors
    /// See [`ComponentHost::emit`].
    pub async fn emit(&self, path: &MxPath<'_>, body: &RawJson<'_>) -> Result<(), HostError> {
        self.0.host.emit(path, body).await
    }

    /// Calls the command at `matrix://<realm>/<path>`. A call to this realm uses the local bus.
    ///
    /// # Errors
    /// See [`RemoteError`].
    pub async fn call(
        &self,
        uri: &str,
        body: &RawJson<'_>,
    ) -> Result<RawJson<'static>, RemoteError> {
        self.call_with(&MxUri::parse(uri)?, body, &CallOptions::default()).await
    }

    /// Calls the command at `uri` with the given options.
    ///
    /// # Errors
    /// See [`RemoteError`].
    pub async fn call_with(
        &self,
        uri: &MxUri<'_>,
        body: &RawJson<'_>,
        options: &CallOptions,
    ) -> Result<RawJson<'static>, RemoteError> {
        require_plane(uri, Plane::Accepts)?;
        let timeout = options.timeout.unwrap_or(self.0.options.timeout);
        if *uri.realm() == *self.realm() {
            return Ok(self.0.local.request_with_timeout(uri.path(), body, timeout).await?);
        }

        let correlation_id = self.0.options.random.id();
        let profile = self.profile_for(uri, options);
        let mut envelope = self.envelope(MsgType::Cmd, uri, body, profile, options);
        // Register before sending, since the reply may arrive before the send is confirmed.
        let reply =
            self.0.pending_requests.register(&uri.realm().to_name(), &correlation_id, profile)?;
        envelope.correlation_id = Some(correlation_id.into());
        envelope.reply_to = Some(Party::new(self.realm(), MxPath::new(REPLY_PATH).ok()));

        let exchange = async {
            // A reply may arrive even if the send was not confirmed.
            let _: SendOutcome = self.0.outbound.send(envelope, profile, timeout).await?;
            match reply.await {
                Ok(Ok(body)) => Ok(body),
                Ok(Err(error)) => Err(RemoteError::from(error)),
                Err(TableClosedError) => Err(RemoteError::Closed),
            }
        };
        port::timeout(self.clock(), timeout, exchange).await.unwrap_or(Err(RemoteError::TimedOut))
    }

    /// Sends an event to the `emits` path `uri`, where the receiving gateway publishes it.
    ///
    /// # Errors
    /// See [`RemoteError`]. After [`TimedOut`](RemoteError::TimedOut), the event may have been sent.
    pub async fn emit_to(
        &self,
        uri: &MxUri<'_>,
        body: &RawJson<'_>,
        options: &CallOptions,
    ) -> Result<(), RemoteError> {
        require_plane(uri, Plane::Emits)?;
        if *uri.realm() == *self.realm() {
            let topic = Topic::internal(self.realm(), uri.path())?;
            let message = Message::new(topic, body.as_str().to_owned());
            let local = self.0.host.local().transport();
            return Ok(local.publish(message, PublishOptions::confirmed()).await?);
        }
        let profile = self.profile_for(uri, options);
        let mut envelope = self.envelope(MsgType::Evt, uri, body, profile, options);
        if profile == Profile::Matrix3 {
            // The `matrix3` profile requires a `correlationId`, even for events.
            envelope.correlation_id = envelope.msg_id.clone();
        }
        let timeout = options.timeout.unwrap_or(self.0.options.timeout);
        let send = self.0.outbound.send(envelope, profile, timeout);
        match port::timeout(self.clock(), timeout, send).await.transpose()? {
            Some(SendOutcome::Direct | SendOutcome::Backbone) => Ok(()),
            Some(SendOutcome::InDoubt) | None => Err(RemoteError::TimedOut),
        }
    }

    /// Stops all watches, the lease facade, the gateway and the session facade, in that order, and
    /// waits up to `timeout` for each.
    /// Pending and later calls fail with [`RemoteError::Closed`]. The connections stay open.
    ///
    /// To restart a replica without a failed call, first await your own calls, then call this, and
    /// then [close](Registration::close) the registrations.
    pub async fn close(&self, timeout: Duration) -> EdgeReport {
        let inner = &*self.0;
        inner.closing.send_replace(true);
        // Each watch returns its permit when its lease has ended, which needs the gateway.
        let permits = u32::try_from(inner.options.max_watches).unwrap_or(u32::MAX);
        let stopped = async { drop(inner.watches.acquire_many(permits).await) };
        port::timeout(self.clock(), timeout, stopped).await;
        inner.watches.close();

        let facade = inner.embedded.leases.lock().take();
        if let Some(facade) = facade {
            facade.close(timeout).await;
        }
        let report = match &inner.embedded.gateway {
            Some(gateway) => gateway.close(timeout).await,
            None => EdgeReport::default(),
        };
        if let Some(sessions) = &inner.embedded.sessions {
            sessions.close(timeout).await;
        }
        inner.pending_requests.close();
        report
    }

    #[cfg(feature = "service")]
    pub(crate) fn local_requests(&self) -> &LocalRequestReplyClient {
        &self.0.local
    }

    pub(super) fn clock(&self) -> &dyn Clock {
        &**self.0.outbound.backbone().clock()
    }

    fn profile_for(&self, uri: &MxUri<'_>, options: &CallOptions) -> Profile {
        options.profile.unwrap_or_else(|| self.profile(&uri.realm().to_name()))
    }

    fn envelope<'e>(
        &'e self,
        kind: MsgType,
        uri: &'e MxUri<'_>,
        body: &'e RawJson<'_>,
        profile: Profile,
        options: &'e CallOptions,
    ) -> Envelope<'e> {
        let to = Address::new(uri.realm().borrowed(), uri.path().borrowed());
        let mut envelope = Envelope::new(kind, Party::new(self.realm(), None), to);
        let msg_id = options.msg_id.clone().unwrap_or_else(|| self.0.options.random.id());
        envelope.msg_id = Some(msg_id.into());
        envelope.timestamp = u64::try_from(self.clock().now().as_millis()).ok();
        envelope.principal = options.principal.as_ref().map(RawJson::borrowed);
        if profile == Profile::MxEnv1 {
            envelope.trace_id = options.trace_id.as_deref().map(Into::into);
        }
        envelope.body = Some(body.borrowed());
        envelope
    }
}

pub(super) fn require_plane(uri: &MxUri<'_>, expected: Plane) -> Result<(), RemoteError> {
    if uri.path().plane() != expected {
        return Err(RemoteError::Plane { path: uri.path().clone().into_owned(), expected });
    }
    Ok(())
}
