use std::sync::Arc;
use std::time::Duration;

use mesh_core::identity::Principal;
use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{Address, Envelope, MsgType, MxPath, MxUri, Party, Shard, Topic};
use mesh_core::name::{InstanceName, RealmName};
use mesh_core::permissions::Permissions;
use mesh_core::port::{Clock as _, Connection, PublishOptions, SubscribeOptions};
use mesh_federation::edge::{EdgeConfig, GatewayOptions};
use mesh_federation::lease::FederationOptions;
use mesh_federation::router::{RouterBridge, RouterOptions, Routes};
use mesh_federation::{
    Call, CallOptions, LocalOptions, RealmClient, RealmOptions, ResolvedClient, SeededRandom,
    WatchEvent,
};
use mesh_transport_mem::InMemoryDurableBroker;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet};

use super::FederationAction;
use crate::SimulationError;
use crate::faults::Link;
use crate::rng::derive_seed;
use crate::schedule::Schedule;
use crate::trace::{RequestOutcome, TraceKind};
use crate::world::World;

/// The paths of requests, routed messages and events in each realm.
const REQUEST_PATH: &str = "echo.accepts.request";
const ROUTED_PATH: &str = "inbox.emits.message";
const EVENT_PATH: &str = "feed.emits.update";
/// The hop limit of a routed message.
const MAX_HOPS: u64 = 8;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of a realm that survives crashes of its gateway.
pub(crate) struct Realm {
    world: Arc<World>,
    name: RealmName,
    parent: Option<RealmName>,
    children: Vec<RealmName>,
    /// The principals of the gateway on the backbone, the gateway on the local bus, and the router.
    principals: [Principal; 3],
    backbone: InMemoryDurableBroker,
    local: InMemoryDurableBroker,
    pub(super) schedule: Schedule<FederationAction>,
    client: Mutex<Option<RealmClient>>,
}

impl Realm {
    pub(super) fn new(
        world: &Arc<World>,
        (name, number): (RealmName, usize),
        parent: Option<RealmName>,
        children: Vec<RealmName>,
        (backbone, local): (InMemoryDurableBroker, InMemoryDurableBroker),
    ) -> Result<Self, SimulationError> {
        let gateway = |role: &str| -> Result<Principal, SimulationError> {
            let name = InstanceName::new(format!("{role}{number}"));
            name.map(|name| Principal::Gateway { name }).map_err(|error| realm_error(&error))
        };
        let principals = [gateway("edge")?, gateway("inside")?, gateway("router")?];
        Ok(Self {
            world: Arc::clone(world),
            name,
            parent,
            children,
            principals,
            backbone,
            local,
            schedule: Schedule::default(),
            client: Mutex::new(None),
        })
    }

    /// Describes the requests that are pending in the realm's gateway, if there are any.
    pub(super) fn pending(&self) -> Option<String> {
        let client = self.client.lock().clone()?;
        let outgoing = client.pending_requests().counts().pending;
        let incoming = client.gateway().map_or(0, |gateway| gateway.status().pending);
        (outgoing + incoming > 0).then(|| {
            format!(
                "{} has {outgoing} outgoing and {incoming} incoming requests pending",
                self.name
            )
        })
    }

    /// Spawns a task that runs the realm and restarts it after each crash.
    pub(super) fn supervise(self: &Arc<Self>) -> JoinHandle<()> {
        let realm = Arc::clone(self);
        tokio::spawn(async move {
            for generation in 0_u64.. {
                if let Err(error) = realm.run_until_crash(generation).await {
                    tracing::debug!(realm = %realm.name, %error, "failed to start");
                }
                drop(realm.client.lock().take());
                realm.world.clock.sleep(realm.world.settings.restart_delay).await;
            }
        })
    }

    /// Runs the realm's processes until one of them crashes.
    async fn run_until_crash(self: &Arc<Self>, generation: u64) -> Result<(), SimulationError> {
        let connect = |index: usize, broker: &InMemoryDurableBroker| {
            let principal = self.principals[index].clone();
            broker.connect(principal, Permissions::allow_all()).map(|c| self.world.attach(c))
        };
        let (edge, inside) = (connect(0, &self.backbone)?, connect(1, &self.local)?);
        let router = connect(2, &self.backbone)?;
        let mut tasks = JoinSet::new();
        let result = tokio::select! {
            biased;
            () = edge.1.crashed() => Ok(()),
            () = router.1.crashed() => Ok(()),
            () = inside.1.crashed() => Ok(()),
            result = self.run(generation, [&edge, &inside, &router], &mut tasks) => result,
        };
        for (_, link) in [edge, inside, router] {
            link.terminate();
        }
        result
    }

    fn trace(&self, kind: TraceKind) {
        self.world.trace(&self.principals[0], kind);
    }

    async fn run(
        self: &Arc<Self>,
        generation: u64,
        [(edge, edge_link), (inside, _), (router, router_link)]: [&(Connection, Arc<Link>); 3],
        tasks: &mut JoinSet<()>,
    ) -> Result<(), SimulationError> {
        let config = EdgeConfig::new(self.name.clone());
        let outbound = ResolvedClient::new(edge.clone());
        let starting =
            RealmClient::start(config, outbound, inside.clone(), self.options(generation));
        let client = starting.await.map_err(|error| realm_error(&error))?;
        *self.client.lock() = Some(client.clone());

        let mut routes = Routes::new(self.name.clone());
        for child in &self.children {
            routes.add_child(child.clone()).map_err(|error| realm_error(&error))?;
        }
        if let Some(parent) = &self.parent {
            routes = routes.with_parent(parent.clone()).map_err(|error| realm_error(&error))?;
        }
        let bridge = RouterBridge::start(router.clone(), routes, RouterOptions::default());
        let _bridge = bridge.await?;

        let realm = Arc::clone(self);
        let echo = move |call: Call| {
            let realm = Arc::clone(&realm);
            async move {
                realm.trace_handled(&call.params);
                Ok(call.params)
            }
        };
        let accepted = client.accept(path(REQUEST_PATH)?, echo).await;
        let _registration = accepted.map_err(|error| realm_error(&error))?;
        self.subscribe_routed(inside, tasks).await?;
        if let Some(parent) = &self.parent {
            tasks.spawn(Arc::clone(self).watch(client.clone(), parent.clone()));
        }
        self.trace(TraceKind::Started);
        loop {
            while tasks.try_join_next().is_some() {}
            let (number, action) = self.schedule.next(&self.world.clock).await;
            let realm = Arc::clone(self);
            match action {
                FederationAction::Request { to, .. } => {
                    let client = client.clone();
                    tasks.spawn(async move { realm.request(&client, number, to).await });
                }
                FederationAction::RoutedMessage { to, .. } => {
                    self.send_routed(router, number, &to).await?;
                }
                FederationAction::Emit { .. } => self.emit(&client, number).await,
                FederationAction::Crash { .. } => edge_link.crash(),
                FederationAction::Partition { duration, .. } => {
                    edge_link.partition(duration);
                    router_link.partition(duration);
                }
            }
        }
    }

    /// Returns options in which every random number generator is derived from the simulation's
    /// seed.
    fn options(&self, generation: u64) -> RealmOptions {
        let seed =
            derive_seed(self.world.settings.seed, format_args!("{} {generation}", self.name));
        let random = |name: &str| Arc::new(SeededRandom::new(derive_seed(seed, name)));
        RealmOptions {
            gateway: GatewayOptions { random: random("gateway"), ..GatewayOptions::default() },
            leases: Some(FederationOptions {
                random: random("events"),
                ..FederationOptions::default()
            }),
            local: LocalOptions { random: random("local"), ..LocalOptions::default() },
            random: random("client"),
            ..RealmOptions::default()
        }
    }

    fn trace_handled(&self, body: &RawJson<'_>) {
        if let Ok(id) = body.decode::<u64>() {
            self.trace(TraceKind::RealmMessageHandled(id));
        }
    }

    async fn subscribe_routed(
        self: &Arc<Self>,
        inside: &Connection,
        tasks: &mut JoinSet<()>,
    ) -> Result<(), SimulationError> {
        let topic = Topic::internal(&self.name, &path(ROUTED_PATH)?)
            .map_err(|error| realm_error(&error))?;
        let subscribing = inside.transport().subscribe(topic.into(), SubscribeOptions::default());
        let mut subscription = subscribing.await?;
        let realm = Arc::clone(self);
        tasks.spawn(async move {
            while let Some(item) = subscription.next().await {
                if let Ok(message) = item
                    && let Ok(body) = RawJson::from_slice(message.payload(), usize::MAX)
                {
                    realm.trace_handled(&body);
                }
            }
        });
        Ok(())
    }

    /// Sends a request and traces its outcome, even if the future is dropped.
    async fn request(&self, client: &RealmClient, id: u64, to: RealmName) {
        self.trace(TraceKind::RealmRequestSent(id, to.clone()));
        let mut guard = RequestGuard { realm: self, id, outcome: RequestOutcome::Cancelled };
        let Ok((uri, body)) = path(REQUEST_PATH)
            .map(|path| MxUri::new(&to, path))
            .and_then(|uri| Ok((uri, RawJson::from_serialize(&id).map_err(|e| realm_error(&e))?)))
        else {
            return;
        };
        let result = client.call_with(&uri, &body, &CallOptions::default()).await;
        guard.outcome = match result {
            Ok(reply) if reply == body => RequestOutcome::Reply(None),
            Ok(_) => RequestOutcome::WrongReply,
            Err(error) => RequestOutcome::RemoteFailure(error.to_string()),
        };
    }

    /// Publishes a message to the inbox of this realm's own router.
    async fn send_routed(
        &self,
        router: &Connection,
        number: u64,
        to: &RealmName,
    ) -> Result<(), SimulationError> {
        let from = Party::new(&self.name, None);
        let mut envelope = Envelope::new(MsgType::Evt, from, Address::new(to, path(ROUTED_PATH)?));
        envelope.msg_id = Some(format!("routed-{number}").into());
        envelope.ttl = Some(MAX_HOPS);
        envelope.body =
            Some(RawJson::from_serialize(&number).map_err(|error| realm_error(&error))?);
        let bytes = envelope.encode().map_err(|error| realm_error(&error))?;
        let inbox = Topic::route_inbox(&self.name, Shard::default());
        let transport = router.transport();
        if let Err(error) =
            transport.publish(Message::new(inbox, bytes), PublishOptions::default()).await
        {
            tracing::debug!(%error, "failed to send a routed message");
        }
        Ok(())
    }

    async fn emit(&self, client: &RealmClient, number: u64) {
        let event = path(EVENT_PATH).and_then(|path| {
            Ok((path, RawJson::from_serialize(&number).map_err(|error| realm_error(&error))?))
        });
        if let Ok((path, body)) = event
            && let Err(error) = client.emit(&path, &body).await
        {
            tracing::debug!(%error, "failed to emit an event");
        }
    }

    /// Watches the parent realm's events, and starts a new watch whenever one ends.
    async fn watch(self: Arc<Self>, client: RealmClient, parent: RealmName) {
        let Ok(path) = path(EVENT_PATH) else { return };
        let uri = MxUri::new(&parent, path).to_string();
        loop {
            if let Ok(mut watch) = client.watch(&uri).await {
                loop {
                    match watch.next().await {
                        WatchEvent::Event(body) => {
                            if let Ok(number) = body.decode::<u64>() {
                                self.trace(TraceKind::RealmEventReceived(number));
                            }
                        }
                        WatchEvent::Missed { .. } => {}
                        WatchEvent::Ended(_) => break,
                    }
                }
            }
            self.world.clock.sleep(RETRY_DELAY).await;
        }
    }
}

/// Traces the outcome of a request, even if its future is dropped.
struct RequestGuard<'a> {
    realm: &'a Realm,
    id: u64,
    outcome: RequestOutcome,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.realm.trace(TraceKind::RealmRequestCompleted(self.id, self.outcome.clone()));
    }
}

fn path(text: &'static str) -> Result<MxPath<'static>, SimulationError> {
    MxPath::new(text).map_err(|error| realm_error(&error))
}

fn realm_error(error: &dyn std::fmt::Display) -> SimulationError {
    SimulationError::Realm(error.to_string())
}
