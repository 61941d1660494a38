//! Simulated realms on a shared backbone, each with a gateway, a facade, a router and components.

mod realm;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::RealmName;
use mesh_transport_mem::InMemoryDurableBroker;
use tokio::task::JoinHandle;

use crate::SimulationError;
use crate::rng::derive_seed;
use crate::world::World;

pub(crate) use realm::Realm;

/// An action of a simulated realm.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum FederationAction {
    /// Sends a request to a component of another realm and waits for the reply.
    Request {
        /// The calling realm.
        from: RealmName,
        /// The responding realm.
        to: RealmName,
    },
    /// Sends a one-way message through the tree of routers.
    RoutedMessage {
        /// The sending realm.
        from: RealmName,
        /// The destination realm.
        to: RealmName,
    },
    /// Emits an event, which the realm's children watch.
    Emit {
        /// The emitting realm.
        realm: RealmName,
    },
    /// Crashes the realm's gateway, router and components, which then restart.
    Crash {
        /// The realm.
        realm: RealmName,
    },
    /// Disconnects the realm from the backbone.
    Partition {
        /// The realm.
        realm: RealmName,
        /// The length of the partition.
        duration: Duration,
    },
}

/// All realms of a simulation.
#[derive(Default)]
pub(crate) struct Realms {
    realms: BTreeMap<RealmName, Arc<Realm>>,
}

impl Realms {
    /// Starts the realms in `tree`, which pairs each realm with its parent.
    pub(crate) fn start(
        world: &Arc<World>,
        tree: impl IntoIterator<Item = (RealmName, Option<RealmName>)>,
    ) -> Result<(Self, Vec<JoinHandle<()>>), SimulationError> {
        let tree: BTreeMap<RealmName, Option<RealmName>> = tree.into_iter().collect();
        let backbone = broker(world, "backbone");
        let mut realms = BTreeMap::new();
        for (number, (name, parent)) in tree.iter().enumerate() {
            if let Some(parent) = parent.as_ref().filter(|parent| !tree.contains_key(*parent)) {
                return Err(SimulationError::UnknownRealm(parent.clone()));
            }
            let mut children =
                tree.iter().filter(|(_, its_parent)| its_parent.as_ref() == Some(name));
            let children = children.by_ref().map(|(child, _)| child.clone()).collect();
            let local = broker(world, name.as_str());
            let brokers = (backbone.clone(), local);
            let realm =
                Realm::new(world, (name.clone(), number), parent.clone(), children, brokers)?;
            realms.insert(name.clone(), Arc::new(realm));
        }
        let tasks = realms.values().map(Realm::supervise).collect();
        Ok((Self { realms }, tasks))
    }

    /// Adds an action to the schedule of the realm that performs it.
    pub(crate) fn add(
        &self,
        at: Duration,
        number: u64,
        action: FederationAction,
    ) -> Result<(), SimulationError> {
        let actor = match &action {
            FederationAction::Request { from, to }
            | FederationAction::RoutedMessage { from, to } => {
                self.get(to)?;
                from
            }
            FederationAction::Emit { realm }
            | FederationAction::Crash { realm }
            | FederationAction::Partition { realm, .. } => realm,
        };
        self.get(actor)?.schedule.add(at, number, action);
        Ok(())
    }

    fn get(&self, name: &RealmName) -> Result<&Arc<Realm>, SimulationError> {
        self.realms.get(name).ok_or_else(|| SimulationError::UnknownRealm(name.clone()))
    }

    /// Returns the number of scheduled actions that have not started yet.
    pub(crate) fn queued_inputs(&self) -> usize {
        self.realms.values().map(|realm| realm.schedule.len()).sum()
    }

    /// Returns the deadline of the last scheduled action.
    pub(crate) fn last_deadline(&self) -> Option<Duration> {
        self.realms.values().filter_map(|realm| realm.schedule.last_deadline()).max()
    }

    /// Describes the requests that are still pending in the gateways.
    pub(crate) fn pending(&self) -> Vec<String> {
        self.realms.values().filter_map(|realm| realm.pending()).collect()
    }
}

fn broker(world: &World, name: &str) -> InMemoryDurableBroker {
    let seed = derive_seed(world.settings.seed, format_args!("realm broker {name}"));
    InMemoryDurableBroker::builder(Arc::new(world.clock.clone())).seed(seed).build()
}
