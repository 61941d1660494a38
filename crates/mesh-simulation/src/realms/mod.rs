//! Realms on a backbone, each with a gateway, a facade, a router and components, in the same world.

mod realm;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::RealmName;
use mesh_transport_mem::InMemoryDurableBroker;
use tokio::task::JoinHandle;

use crate::SimulationError;
use crate::draw::seed_of;
use crate::world::World;

pub(crate) use realm::Realm;

/// What a realm is to do.
#[derive(Debug, Clone)]
pub(crate) enum Deed {
    Ask(RealmName),
    Write(RealmName),
    Emit,
    Crash,
    Cut(Duration),
}

/// Something that one realm does to another.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Between {
    /// It asks a component of the other, and waits for the answer.
    Question {
        /// Who asks.
        from: RealmName,
        /// Who is asked.
        to: RealmName,
    },
    /// It sends a letter, which goes from router to router.
    Letter {
        /// Who sends it.
        from: RealmName,
        /// Who is to get it.
        to: RealmName,
    },
    /// It says something to whoever watches it: each realm watches the one above it.
    Emit {
        /// Who.
        realm: RealmName,
    },
    /// Its gateway, its router and its components are gone at once, and started again.
    Crash {
        /// Whose.
        realm: RealmName,
    },
    /// It reaches the backbone no more, for that long.
    Cut {
        /// Who.
        realm: RealmName,
        /// For how long.
        span: Duration,
    },
}

/// The realms of a world.
#[derive(Default)]
pub(crate) struct Realms {
    realms: BTreeMap<RealmName, Arc<Realm>>,
}

impl Realms {
    /// Starts these realms, each below its parent.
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
            let mut children = tree.iter().filter(|(_, above)| above.as_ref() == Some(name));
            let children = children.by_ref().map(|(child, _)| child.clone()).collect();
            let local = broker(world, name.as_str());
            let brokers = (backbone.clone(), local);
            let realm =
                Realm::new(world, (name.clone(), number), parent.clone(), children, brokers)?;
            realms.insert(name.clone(), Arc::new(realm));
        }
        let tasks = realms.values().map(Realm::keep).collect();
        Ok((Self { realms }, tasks))
    }

    /// Has that done.
    pub(crate) fn add(
        &self,
        at: Duration,
        number: u64,
        what: Between,
    ) -> Result<(), SimulationError> {
        let (of, deed) = match what {
            Between::Question { from, to } => (from, Deed::Ask(self.known(to)?)),
            Between::Letter { from, to } => (from, Deed::Write(self.known(to)?)),
            Between::Emit { realm } => (realm, Deed::Emit),
            Between::Crash { realm } => (realm, Deed::Crash),
            Between::Cut { realm, span } => (realm, Deed::Cut(span)),
        };
        let of = self.known(of)?;
        if let Some(realm) = self.realms.get(&of) {
            realm.add(at, number, deed);
        }
        Ok(())
    }

    fn known(&self, realm: RealmName) -> Result<RealmName, SimulationError> {
        if self.realms.contains_key(&realm) {
            return Ok(realm);
        }
        Err(SimulationError::UnknownRealm(realm))
    }

    /// How much waits to be done.
    pub(crate) fn waiting(&self) -> usize {
        self.realms.values().map(|realm| realm.deeds.len()).sum()
    }

    /// When the last of it is due.
    pub(crate) fn last(&self) -> Option<Duration> {
        self.realms.values().filter_map(|realm| realm.deeds.last()).max()
    }

    /// What waits in gateways, each in words.
    pub(crate) fn pending(&self) -> Vec<String> {
        self.realms.values().filter_map(|realm| realm.pending()).collect()
    }
}

fn broker(world: &World, name: &str) -> InMemoryDurableBroker {
    let seed = seed_of(world.settings.seed, format_args!("realm broker {name}"));
    InMemoryDurableBroker::builder(Arc::new(world.clock.clone())).seed(seed).build()
}
