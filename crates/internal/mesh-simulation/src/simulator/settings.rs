use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::identity::Instance;
use mesh_core::name::NodeName;
use mesh_core::port::Connection;
use mesh_core::store::DedupStore;

use super::invariants::{self, Invariant};
use crate::faults::Plan;

/// Decorates each broker connection, for example with a defect that an invariant should detect.
pub type ConnectionWrapper = Arc<dyn Fn(Connection) -> Connection + Send + Sync>;

/// Creates the deduplication store of a module instance. The store survives crashes, and the
/// simulation counts the interruptions.
pub type StoreFactory = Arc<dyn Fn(&Instance) -> Arc<dyn DedupStore> + Send + Sync>;

/// Creates the invariants of one run.
pub type InvariantFactory = Arc<dyn Fn() -> Vec<Box<dyn Invariant>> + Send + Sync>;

/// The configuration of a [`Simulation`](super::Simulation).
#[derive(Clone)]
#[non_exhaustive]
pub struct Settings {
    /// The source of all randomness: task order, latencies and handler outcomes.
    pub seed: u64,
    /// Whether to keep the [trace](super::Simulation::trace) in memory. Default: `false`.
    pub keep_trace: bool,
    /// The maximum number of times that a broker operation yields to other tasks on its way to the
    /// broker, and again on its way back. This randomises the task order. With 0, tasks run in the
    /// order in which they become ready. Default: 3.
    pub max_yields: u32,
    /// The maximum one-way latency to the broker. Default: zero.
    pub latency: Duration,
    /// The wall-clock offset of each node, in milliseconds. Default: none.
    pub clock_skew: BTreeMap<NodeName, i64>,
    /// The delay before a crashed process restarts. Default: 2 s.
    pub restart_delay: Duration,
    /// The faults to inject. Default: none.
    pub faults: Plan,
    /// Wraps each broker connection before fault injection is added on top of it. Default: none.
    pub wrap_connection: Option<ConnectionWrapper>,
    /// The deduplication stores. Default: in memory.
    pub stores: Option<StoreFactory>,
    /// The invariants to check. Default: [`invariants::all`].
    pub invariants: InvariantFactory,
}

impl Settings {
    /// Returns the default settings with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            keep_trace: false,
            max_yields: 3,
            latency: Duration::ZERO,
            clock_skew: BTreeMap::new(),
            restart_delay: Duration::from_secs(2),
            faults: Plan::default(),
            wrap_connection: None,
            stores: None,
            invariants: Arc::new(invariants::all),
        }
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("seed", &self.seed)
            .field("faults", &self.faults)
            .finish_non_exhaustive()
    }
}
