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
    Call, CallOptions, LocalOptions, RealmClient, RealmOptions, ResolvedClient, Seeded, Seen,
};
use mesh_transport_mem::InMemoryDurableBroker;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet};

use super::Deed;
use crate::SimulationError;
use crate::agenda::Agenda;
use crate::draw::seed_of;
use crate::faults::Link;
use crate::trace::{RequestOutcome, TraceKind};
use crate::world::World;

/// Where questions, letters and news go in each realm.
const DESK: &str = "desk.accepts.question";
const POST: &str = "post.emits.letter";
const NEWS: &str = "news.emits.said";
/// How far a letter may go.
const HOPS: u64 = 8;
const AGAIN: Duration = Duration::from_secs(1);

/// A realm, for as long as the world lasts, whatever becomes of its gateways.
pub(crate) struct Realm {
    world: Arc<World>,
    name: RealmName,
    parent: Option<RealmName>,
    children: Vec<RealmName>,
    /// Who its gateway is, between and inside, and its router.
    principals: [Principal; 3],
    backbone: InMemoryDurableBroker,
    local: InMemoryDurableBroker,
    pub(super) deeds: Agenda<Deed>,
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
        let gateway = |part: &str| -> Result<Principal, SimulationError> {
            let name = InstanceName::new(format!("{part}{number}"));
            name.map(|name| Principal::Gateway { name }).map_err(|error| of_realm(&error))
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
            deeds: Agenda::default(),
            client: Mutex::new(None),
        })
    }

    pub(super) fn add(self: &Arc<Self>, at: Duration, number: u64, deed: Deed) {
        self.deeds.add(at, number, deed);
    }

    /// What waits in its gateway, in words.
    pub(super) fn pending(&self) -> Option<String> {
        let client = self.client.lock().clone()?;
        let asked = client.answers().counts().pending;
        let edge = client.gateway().map_or(0, |gateway| gateway.status().pending);
        (asked + edge > 0).then(|| format!("{} waits for {asked}, and {edge} for it", self.name))
    }

    /// Starts its gateway, and each time that it crashes, another.
    pub(super) fn keep(self: &Arc<Self>) -> JoinHandle<()> {
        let realm = Arc::clone(self);
        tokio::spawn(async move {
            for life in 0_u64.. {
                if let Err(error) = realm.live(life).await {
                    tracing::debug!(realm = %realm.name, %error, "it could not be started");
                }
                drop(realm.client.lock().take());
                realm.world.clock.sleep(realm.world.settings.restart).await;
            }
        })
    }

    /// Runs the realm's processes until one of them crashes.
    async fn live(self: &Arc<Self>, life: u64) -> Result<(), SimulationError> {
        let connect = |index: usize, broker: &InMemoryDurableBroker| {
            let principal = self.principals[index].clone();
            broker.connect(principal, Permissions::everything()).map(|c| self.world.attach(c))
        };
        let (edge, inside) = (connect(0, &self.backbone)?, connect(1, &self.local)?);
        let router = connect(2, &self.backbone)?;
        let mut tasks = JoinSet::new();
        let result = tokio::select! {
            biased;
            () = edge.1.crashed() => Ok(()),
            () = router.1.crashed() => Ok(()),
            () = inside.1.crashed() => Ok(()),
            result = self.work(life, [&edge, &inside, &router], &mut tasks) => result,
        };
        for (_, link) in [edge, inside, router] {
            link.terminate();
        }
        result
    }

    fn trace(&self, kind: TraceKind) {
        self.world.trace(&self.principals[0], kind);
    }

    async fn work(
        self: &Arc<Self>,
        life: u64,
        [(edge, edge_link), (inside, _), (router, router_link)]: [&(Connection, Arc<Link>); 3],
        tasks: &mut JoinSet<()>,
    ) -> Result<(), SimulationError> {
        let config = EdgeConfig::new(self.name.clone());
        let outside = ResolvedClient::new(edge.clone());
        let started = RealmClient::start(config, outside, inside.clone(), self.options(life));
        let client = started.await.map_err(|error| of_realm(&error))?;
        *self.client.lock() = Some(client.clone());

        let mut routes = Routes::new(self.name.clone());
        for child in &self.children {
            routes.add_child(child.clone()).map_err(|error| of_realm(&error))?;
        }
        if let Some(parent) = &self.parent {
            routes = routes.with_parent(parent.clone()).map_err(|error| of_realm(&error))?;
        }
        let bridge = RouterBridge::start(router.clone(), routes, RouterOptions::default());
        let _bridge = bridge.await?;

        let me = Arc::clone(self);
        let answer = move |call: Call| {
            let me = Arc::clone(&me);
            async move {
                me.handled(&call.params);
                Ok(call.params)
            }
        };
        let desk = client.accept(path(DESK)?, answer).await;
        let _desk = desk.map_err(|error| of_realm(&error))?;
        self.hear_letters(inside, tasks).await?;
        if let Some(parent) = &self.parent {
            tasks.spawn(Arc::clone(self).watch(client.clone(), parent.clone()));
        }
        self.trace(TraceKind::Started);
        loop {
            while tasks.try_join_next().is_some() {}
            let (number, deed) = self.deeds.next(&self.world.clock).await;
            let me = Arc::clone(self);
            match deed {
                Deed::Ask(to) => {
                    let client = client.clone();
                    tasks.spawn(async move { me.ask(&client, number, to).await });
                }
                Deed::Write(to) => self.write(router, number, &to).await?,
                Deed::Emit => self.emit(&client, number).await,
                Deed::Crash => edge_link.crash(),
                Deed::Cut(span) => {
                    edge_link.partition(span);
                    router_link.partition(span);
                }
            }
        }
    }

    /// Everything that draws from chance draws from the seed.
    fn options(&self, life: u64) -> RealmOptions {
        let seed = seed_of(self.world.settings.seed, format_args!("{} {life}", self.name));
        let random = |of: &str| Arc::new(Seeded::new(seed_of(seed, of)));
        RealmOptions {
            gateway: GatewayOptions { random: random("gateway"), ..GatewayOptions::default() },
            events: Some(FederationOptions {
                random: random("events"),
                ..FederationOptions::default()
            }),
            local: LocalOptions { random: random("local"), ..LocalOptions::default() },
            random: random("client"),
            ..RealmOptions::default()
        }
    }

    fn handled(&self, body: &RawJson<'_>) {
        if let Ok(question) = body.to::<u64>() {
            self.trace(TraceKind::RealmMessageHandled(question));
        }
    }

    async fn hear_letters(
        self: &Arc<Self>,
        inside: &Connection,
        tasks: &mut JoinSet<()>,
    ) -> Result<(), SimulationError> {
        let topic = Topic::internal(&self.name, &path(POST)?).map_err(|error| of_realm(&error))?;
        let listening = inside.transport().subscribe(topic.into(), SubscribeOptions::default());
        let mut letters = listening.await?;
        let me = Arc::clone(self);
        tasks.spawn(async move {
            while let Some(arrival) = letters.next().await {
                if let Ok(letter) = arrival
                    && let Ok(body) = RawJson::from_slice(letter.payload(), usize::MAX)
                {
                    me.handled(&body);
                }
            }
        });
        Ok(())
    }

    /// Asks, and tells how that ends: also where it is dropped.
    async fn ask(&self, client: &RealmClient, question: u64, to: RealmName) {
        self.trace(TraceKind::RealmRequestSent(question, to.clone()));
        let mut guard =
            RequestGuard { realm: self, id: question, outcome: RequestOutcome::Cancelled };
        let Ok((uri, body)) = path(DESK).map(|path| MxUri::new(&to, path)).and_then(|uri| {
            Ok((uri, RawJson::from_serialize(&question).map_err(|e| of_realm(&e))?))
        }) else {
            return;
        };
        let answered = client.call_with(&uri, &body, &CallOptions::default()).await;
        guard.outcome = match answered {
            Ok(answer) if answer == body => RequestOutcome::Reply(None),
            Ok(_) => RequestOutcome::WrongReply,
            Err(error) => RequestOutcome::RemoteFailure(error.to_string()),
        };
    }

    /// Puts a letter into the own router's inbox.
    async fn write(
        &self,
        router: &Connection,
        number: u64,
        to: &RealmName,
    ) -> Result<(), SimulationError> {
        let from = Party::new(&self.name, None);
        let mut letter = Envelope::new(MsgType::Evt, from, Address::new(to, path(POST)?));
        letter.msg_id = Some(format!("letter-{number}").into());
        letter.ttl = Some(HOPS);
        letter.body = Some(RawJson::from_serialize(&number).map_err(|error| of_realm(&error))?);
        let bytes = letter.encode().map_err(|error| of_realm(&error))?;
        let inbox = Topic::route_inbox(&self.name, Shard::default());
        let transport = router.transport();
        if let Err(error) =
            transport.publish(Message::new(inbox, bytes), PublishOptions::default()).await
        {
            tracing::debug!(%error, "a letter could not be sent");
        }
        Ok(())
    }

    async fn emit(&self, client: &RealmClient, number: u64) {
        let said = path(NEWS).and_then(|path| {
            Ok((path, RawJson::from_serialize(&number).map_err(|error| of_realm(&error))?))
        });
        if let Ok((path, body)) = said
            && let Err(error) = client.emit(&path, &body).await
        {
            tracing::debug!(%error, "news could not be said");
        }
    }

    /// Watches the realm above for as long as it can.
    async fn watch(self: Arc<Self>, client: RealmClient, parent: RealmName) {
        let Ok(path) = path(NEWS) else { return };
        let uri = MxUri::new(&parent, path).to_string();
        loop {
            if let Ok(mut watch) = client.watch(&uri).await {
                loop {
                    match watch.next().await {
                        Seen::Event(body) => {
                            if let Ok(news) = body.to::<u64>() {
                                self.trace(TraceKind::RealmEventReceived(news));
                            }
                        }
                        Seen::Missed { .. } => {}
                        Seen::Ended(_) => break,
                    }
                }
            }
            self.world.clock.sleep(AGAIN).await;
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
    MxPath::new(text).map_err(|error| of_realm(&error))
}

fn of_realm(error: &dyn std::fmt::Display) -> SimulationError {
    SimulationError::Realm(error.to_string())
}
