#![doc = include_str!("../README.md")]

// `journal` has the phases. `switch`, `drain`, `finish` and `rollback` have the commands' steps.
// A step that waits runs in rounds (`wait`): it reads both brokers (`survey`), which yields an
// `observation` of each user and a `status` with `advice`, and acts on that. Only what the brokers
// cannot show is journalled.
mod advice;
mod counting;
mod drain;
mod error;
#[cfg(feature = "files")]
mod files;
mod finish;
mod hosts;
mod import;
mod journal;
mod observation;
mod plan;
mod processes;
mod report;
mod retire;
mod rollback;
mod status;
mod survey;
mod switch;
mod target;
mod wait;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
pub use error::{CutoverError, RequestKind};
use error::{blocked, broker, storage};
#[cfg(feature = "files")]
pub use files::{FileCredentials, FileJournal};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
pub use hosts::Hosts;
use journal::Record;
pub use journal::{Journal, JournalError, MemoryJournal, Phase};
use mesh_core::cutover::UserPhase;
use mesh_core::identity::Principal;
use mesh_core::port::{
    BrokerAccounts, ClientDirectory, Clock, Connection, LogAdministration, TransportError,
};
use mesh_core::topology::{ConsumerRef, StreamName, Topology};
use mesh_manifest::Mesh;
pub use report::*;
pub use retire::retire;
pub use wait::within_deadline;
use wait::{Reported, Round, TimeLimit};

/// The maximum number of concurrent requests.
const CONCURRENCY: usize = 32;
/// The maximum age of the source's statistics.
const STATISTICS_LAG: Duration = Duration::from_secs(10);

type Result<T, E = CutoverError> = std::result::Result<T, E>;

/// The error of a [`Journal`], of [`Credentials`] or of [`Hosts`].
pub type StorageError = Box<dyn std::error::Error + Send + Sync>;

/// Distributes credentials to the mesh's processes. Every method is idempotent.
#[async_trait]
pub trait Credentials: Send + Sync + fmt::Debug {
    /// Returns the reason why [`stage`](Self::stage) would fail, if there is one. Changes nothing.
    async fn check(&self, user: &Principal) -> Option<String>;
    /// Gives the user its target credential in addition to the source credential.
    async fn stage(&self, user: &Principal) -> Result<(), StorageError>;
    /// Records the phase with the user's staged credential, if it has one. The phase must reach the
    /// user's processes while either broker is down, also those that start later.
    async fn set_phase(&self, user: &Principal, phase: UserPhase) -> Result<(), StorageError>;
    /// Makes the target credential the user's only credential.
    async fn promote(&self, user: &Principal) -> Result<(), StorageError>;
    /// Makes the source credential the user's only credential, also after `promote`.
    async fn restore(&self, user: &Principal) -> Result<(), StorageError>;
}

/// Everything that the orchestrator reads and changes.
#[derive(Debug, Clone)]
pub struct Ports {
    /// The controller's connection to the source broker, or the reason why there is none. Only a
    /// step that needs the connection fails with that error.
    pub source: Result<Connection, TransportError>,
    /// The source broker's users.
    pub accounts: Arc<dyn BrokerAccounts>,
    /// The controller's connection to the target broker, or the reason why there is none.
    pub target: Result<Connection, TransportError>,
    /// The controller's connection to the modules' account on the target, for requests to their
    /// processes. With a single account, it is a clone of `target`.
    pub requests: Result<Connection, TransportError>,
    /// The target broker's clients. Only a cutover with restart-only modules fails without them.
    pub clients: Arc<dyn ClientDirectory>,
    /// The distribution of credentials.
    pub credentials: Arc<dyn Credentials>,
    /// The record of completed steps.
    pub journal: Arc<dyn Journal>,
    /// The clock for all delays and timeouts.
    pub clock: Arc<dyn Clock>,
}

/// A cutover of one mesh. Run only one command at a time for each journal.
///
/// ```
/// use std::collections::BTreeSet;
///
/// use mesh_cutover::{Cutover, CutoverError};
///
/// async fn migrate(cutover: &Cutover) -> Result<bool, CutoverError> {
///     let nobody = BTreeSet::new();
///     cutover.arm().await?;
///     Ok(cutover.switch(&nobody).await?.complete && cutover.finish(&nobody).await?.complete)
/// }
/// ```
pub struct Cutover {
    mesh: Mesh,
    ports: Ports,
    hosts: Option<Arc<dyn Hosts>>,
    users: Vec<User>,
    restart_only: BTreeSet<String>,
    reported: parking_lot::Mutex<Reported>,
    /// How long the latest survey took to read a queue on the source.
    source_latency: parking_lot::Mutex<Duration>,
    /// How messages refer to the target's address.
    target_address: String,
    timeout: Duration,
    time_limit: parking_lot::Mutex<TimeLimit>,
    observer: Box<dyn Fn(&Progress) + Send + Sync>,
}

/// A user of the source, other than the controller.
struct User {
    principal: Principal,
    name: String,
    /// Whether it publishes to a stream, as a module with `emits`, a host and a builder do.
    appends: bool,
    is_ordered: bool,
    /// Whether it serves tools, including those that provision resources.
    serves: bool,
    consumer: Option<ConsumerRef>,
}

impl User {
    /// Creates a user that neither appends nor consumes.
    fn new(principal: Principal) -> Self {
        let name = principal.amqp_user();
        Self { principal, name, appends: false, is_ordered: false, serves: false, consumer: None }
    }

    fn list(mesh: &Mesh) -> Vec<Self> {
        let mut users = Vec::new();
        for instance in mesh.instances() {
            let Some(module) = mesh.module(&instance.module) else { continue };
            let manifest = &module.manifest;
            let consumer = ConsumerRef::new(StreamName::Events, instance.consumer());
            users.push(Self {
                appends: !manifest.emits.is_empty(),
                is_ordered: manifest.delivery.ordered,
                serves: !manifest.tools.is_empty() || !manifest.provides.is_empty(),
                consumer: (!manifest.consumes.is_empty()).then_some(consumer),
                ..Self::new(instance.into())
            });
        }
        let appender = |principal| Self { appends: true, ..Self::new(principal) };
        for node in mesh.nodes() {
            users.push(appender(Principal::Host { node: node.clone() }));
            if mesh.builders().contains(node) {
                users.push(appender(Principal::Builder { node: node.clone() }));
            }
        }
        for (name, _) in mesh.people() {
            users.push(Self::new(Principal::Person { name: name.clone() }));
        }
        users
    }

    fn is_module(&self) -> bool {
        matches!(self.principal, Principal::Module { .. })
    }
}

impl Cutover {
    /// Creates an orchestrator. It makes no request.
    #[must_use]
    pub fn new(mesh: Mesh, ports: Ports) -> Self {
        Self {
            users: User::list(&mesh),
            mesh,
            ports,
            hosts: None,
            restart_only: BTreeSet::new(),
            reported: Default::default(),
            source_latency: Default::default(),
            target_address: "the address in that file".to_owned(),
            timeout: Duration::from_secs(60),
            time_limit: Default::default(),
            observer: Box::new(|_| {}),
        }
    }

    /// Makes `arm` wait for outstanding builds, and `finish` for every node. Default: `None`.
    #[must_use]
    pub fn with_hosts(self, hosts: Option<Arc<dyn Hosts>>) -> Self {
        Self { hosts, ..self }
    }

    /// Tells `plan` and `arm` that these users, which cannot switch live, work on the target after a
    /// restart. Any other such user is a blocker, because it may speak only AMQP. Default: none.
    #[must_use]
    pub fn with_restart_only(self, users: &BTreeSet<Principal>) -> Self {
        Self { restart_only: users.iter().map(Principal::amqp_user).collect(), ..self }
    }

    /// Names the target's address in the advice for a process that does not answer there.
    #[must_use]
    pub fn with_target_address(self, target_address: String) -> Self {
        Self { target_address, ..self }
    }

    /// Sets how long a command waits before it returns an incomplete [`Status`], or
    /// [`CutoverError::TimedOut`] if a broker does not answer. Default: 60 s.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Calls `observer` after each completed step, and up to once a second while a command waits.
    #[must_use]
    pub fn with_progress(self, observer: impl Fn(&Progress) + Send + Sync + 'static) -> Self {
        Self { observer: Box::new(observer), ..self }
    }

    /// Loads the journal, if `command` is valid in its phase and for these mesh files.
    async fn begin(&self, command: Command, phases: &[Phase]) -> Result<Record> {
        let record = self.load().await?;
        let phase = record.phase;
        if !phases.contains(&phase) {
            return Err(CutoverError::OutOfOrder { command, phase, next: Some(phase.next()) });
        }
        if phase.is_active() && record.modules != self.modules()? {
            let message = "modules or their consumed events have changed since `arm`; restore the \
                mesh files until the cutover is finished or rolled back";
            return Err(blocked("mesh-changed", message));
        }
        Ok(record)
    }

    /// Starts the time limit of a command that is tried only once, and loads the journal.
    async fn start(&self) -> Result<Record> {
        self.start_timer();
        self.load().await
    }

    fn start_timer(&self) {
        let now = self.ports.clock.monotonic();
        *self.time_limit.lock() = TimeLimit::new(now, self.timeout);
        *self.reported.lock() = Reported::new(now);
    }

    async fn load(&self) -> Result<Record> {
        Record::load(&*self.ports.journal).await.map_err(storage("reading the journal"))
    }

    /// Writes the journal, and then gives each user the phase that follows from it.
    async fn save(&self, record: &Record) -> Result<()> {
        self.write_journal(record).await?;
        self.distribute_phases(record).await
    }

    async fn write_journal(&self, record: &Record) -> Result<()> {
        record.save(&*self.ports.journal).await.map_err(storage("writing the journal"))
    }

    async fn distribute_phases(&self, record: &Record) -> Result<()> {
        for user in self.users_in(&record.staged) {
            let Some(phase) = record.phase_of(&user.name) else { continue };
            let result = self.ports.credentials.set_phase(&user.principal, phase).await;
            result.map_err(storage(format!("updating the phase of {}", user.name)))?;
        }
        Ok(())
    }

    /// Changes the record, and saves it if it differs.
    async fn update(&self, record: &mut Record, change: impl FnOnce(&mut Record)) -> Result<()> {
        let before = record.clone();
        change(record);
        if *record == before { Ok(()) } else { self.save(record).await }
    }

    /// Returns the filters of each module's consumer.
    fn modules(&self) -> Result<BTreeMap<String, Vec<String>>> {
        let topology = self.topology()?;
        let modules = self.users.iter().filter(|user| user.is_module()).map(|user| {
            let spec = user.consumer.as_ref().and_then(|consumer| topology.consumer(consumer));
            let filters = spec.iter().flat_map(|spec| &spec.filters).map(ToString::to_string);
            (user.name.clone(), filters.collect())
        });
        Ok(modules.collect())
    }

    fn topology(&self) -> Result<Topology> {
        self.mesh.topology().map_err(|error| blocked("invalid-mesh", error.to_string()))
    }

    fn consumers(&self) -> impl Iterator<Item = (&User, &ConsumerRef)> {
        self.users.iter().filter_map(|user| Some((user, user.consumer.as_ref()?)))
    }

    fn users_in<'a>(&'a self, names: &'a BTreeSet<String>) -> impl Iterator<Item = &'a User> {
        self.users.iter().filter(|user| names.contains(&user.name))
    }

    /// Returns whether the cutover replaces this user's credential. It always does for a module.
    /// Any other user may never have been given one.
    async fn delivers_to(&self, user: &User) -> bool {
        user.is_module() || self.ports.credentials.check(&user.principal).await.is_none()
    }

    fn source(&self) -> Result<&Connection> {
        self.ports.source.as_ref().map_err(|error| broker(RequestKind::Source)(error.clone()))
    }

    fn target(&self) -> Result<&Connection> {
        self.ports.target.as_ref().map_err(|error| broker(RequestKind::Target)(error.clone()))
    }

    fn target_admin(&self) -> Result<&dyn LogAdministration> {
        Ok(&**self.target()?.require_log().map_err(broker(RequestKind::Target))?)
    }

    fn report(&self, step: &'static str, user: Option<&User>, message: impl Into<String>) {
        let user = user.map(|user| user.name.clone());
        (self.observer)(&Progress { step, user, message: message.into() });
    }
}

impl fmt::Debug for Cutover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cutover").field("ports", &self.ports).finish_non_exhaustive()
    }
}

/// Runs `futures` concurrently, and returns their outputs in order or the first error.
fn all<T: Send, E: Send, F: Future<Output = Result<T, E>> + Send>(
    futures: impl Iterator<Item = F>,
) -> stream::TryCollect<stream::Buffered<stream::Iter<std::vec::IntoIter<F>>>, Vec<T>> {
    // Without the iterator's closures in its type, the compiler can prove that the future is `Send`.
    stream::iter(futures.collect::<Vec<_>>()).buffered(CONCURRENCY).try_collect()
}
