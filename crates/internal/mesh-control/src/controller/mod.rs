//! The controller, which brings the nodes to the desired state (protocol §2, §6).
//!
//! It commits each decision to its [`ControlStore`] before it acknowledges a message or causes a
//! side effect, and it can repeat every side effect. It can therefore be killed at any point.
//!
//! ```no_run
//! use mesh_control::controller::{Controller, ControllerError, Ports};
//!
//! # async fn control(ports: Ports) -> Result<(), ControllerError> {
//! let controller = Controller::open(ports).await?;
//! let (status, ()) = tokio::join!(controller.status(), controller.run());
//! # status.map(drop)
//! # }
//! ```

// The way from a desired state to a node: `plan` indexes it by node, `rollout` and `reconcile`
// compare it with the `records`, `drive` commits the changes, and `tasks` publishes them. The
// reports come back through `receive` and `validate`.
mod api;
mod catalog;
mod declare;
mod drive;
mod inspect;
mod keys;
mod logs;
mod plan;
mod ports;
mod receive;
mod reconcile;
mod records;
mod rollout;
mod sqlite;
mod state;
mod status;
mod tasks;
#[cfg(test)]
mod tests;
mod validate;

use std::fmt;
use std::future::pending;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use mesh_core::name::{ModuleName, NodeName};
use mesh_core::port::{Clock, Connection};
use mesh_manifest::Inspect;
use metrics::{Unit, describe_counter, describe_gauge};
use parking_lot::Mutex;

pub use self::api::*;
pub use self::keys::StoredKeys;
pub use self::ports::*;
use self::records::{BuildRecord, ControllerRecord, NodeRecord, Side, Token, Write};
pub use self::sqlite::*;
use self::state::{Now, Operation, State};
use crate::messages::{BuildRequest, Membership, NodeKeys};
use crate::signed::{SigningKey, VerifyingKey};

const REPORTS: &str = "mesh.controller.reports";
const REFUSED: &str = "mesh.controller.refused_messages";
const DECLARATIONS: &str = "mesh.controller.declarations";
const ERRORS: &str = "mesh.controller.errors";
const QUIET: &str = "mesh.controller.quiet_nodes";

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CONTROLLER_RECORD: &str = "controller";

/// The controller of one mesh. The caller must ensure that only one controller uses a store.
///
/// The operator's requests can be made concurrently with [`run`](Self::run). They fail with
/// [`ControllerError::Unavailable`] if they need a port that is unavailable.
pub struct Controller {
    ports: Ports,
    key: SigningKey,
    epoch: u64,
    /// The version of the next declarations.
    version: AtomicU64,
    state: Mutex<State>,
    readings: Mutex<inspect::Readings>,
    /// The readings of the dead letters, which can take long.
    scans: Mutex<inspect::Readings>,
    /// Held during a commit. Readers of `state` do not wait for the store.
    committing: tokio::sync::Mutex<()>,
    /// Held while the desired state is read, so that an older one never replaces a newer one.
    refreshing: tokio::sync::Mutex<()>,
}

impl Controller {
    /// Loads the state and starts a new epoch. Generates the signing key on first use.
    ///
    /// # Errors
    /// Fails if the store or the desired state cannot be read, or if a record is corrupt.
    pub async fn open(ports: Ports) -> Result<Self, ControllerError> {
        let controller = Self::load(ports).await.map_err(ControllerError::Unavailable)?;
        if let Err(error) = controller.find_lost_builds().await {
            tracing::warn!(%error, "cannot check that the broker still has the build requests");
        }
        Ok(controller)
    }

    /// Makes the next controller of `store` generate a new signing key. Hosts refuse its declarations
    /// until they have joined again. No controller may be running.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn discard_key(store: &dyn ControlStore) -> Result<(), PortError> {
        store.commit(vec![(CONTROLLER_RECORD.to_owned(), None)]).await
    }

    async fn load(ports: Ports) -> Result<Self, PortError> {
        let corrupt = |key: &str| format!("the record {key} is corrupt; restore a backup");
        let mut records = ports.store.load().await?;
        let mut own = match records.remove(CONTROLLER_RECORD) {
            Some(text) => serde_json::from_str(&text).map_err(|_| corrupt(CONTROLLER_RECORD))?,
            None => ControllerRecord { seed: *SigningKey::generate().expose_seed(), epoch: 0 },
        };
        let mut state = State::new(ports.deployment.desired().await?, ports.source.is_some());
        let now = Now::read(&**ports.target.streams.clock());
        for (key, value) in records {
            state.install(Write::decode(&key, &value).ok_or_else(|| corrupt(&key))?, now);
        }
        // The clock keeps the epoch increasing even if the store was restored from a backup.
        let now_millis = now.wall.as_millis().try_into().unwrap_or(0);
        own.epoch = own.epoch.saturating_add(1).max(now_millis);
        let record = (CONTROLLER_RECORD.to_owned(), Some(serde_json::to_string(&own)?));
        ports.store.commit(vec![record]).await?;
        Ok(Self {
            ports,
            key: SigningKey::from_seed(&own.seed),
            epoch: own.epoch,
            version: AtomicU64::new(1),
            state: Mutex::new(state),
            readings: Mutex::default(),
            scans: Mutex::default(),
            committing: tokio::sync::Mutex::default(),
            refreshing: tokio::sync::Mutex::default(),
        })
    }

    /// Runs until a target connection is closed. Errors are logged and retried. Dropping the future
    /// at any point loses nothing. Do not run it twice at the same time.
    pub async fn run(&self) {
        describe_metrics();
        self.state.lock().attempts.clear();
        let target = &self.ports.target;
        tokio::select! {
            () = closed(&target.streams) => {}
            () = closed(&target.requests) => {}
            () = self.drive() => {}
            () = self.take_readings(&self.readings) => {}
            () = self.take_readings(&self.scans) => {}
            () = self.receive(target, Side::Target) => {}
            () = self.receive_source() => {}
        }
    }

    /// Receives from the source until the cutover has finished. It never returns.
    async fn receive_source(&self) {
        if let Some(source) = &self.ports.source {
            let finished = async {
                while self.state.lock().desired.routing != Routing::Target {
                    self.clock().sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! { () = finished => {}, () = self.receive(source, Side::Source) => {} }
            self.state
                .lock()
                .errors
                .retain(|it, _| !matches!(it, Operation::Receive(_, Side::Source)));
            for connection in [&source.streams, &source.requests] {
                connection.transport().close(Duration::from_secs(5)).await;
            }
        }
        pending::<()>().await;
    }

    /// Compares the nodes with the current desired state.
    ///
    /// # Errors
    /// Fails if the desired state is unavailable. An unavailable store is only a warning.
    pub async fn status(&self) -> Result<Status, ControllerError> {
        self.status_for(Inspect::Contents).await
    }

    /// Like [`status`](Self::status), with only what a person with this `access` may read.
    pub async fn status_for(&self, access: Inspect) -> Result<Status, ControllerError> {
        self.refresh().await?;
        Ok(status::status(&self.state.lock(), self.now(), access))
    }

    /// Returns the release that a module's nodes return to if a rollout fails.
    pub fn accepted_release(&self, module: &ModuleName) -> Option<Release> {
        self.state.lock().releases.get(module).map(|record| record.accepted.clone())
    }

    /// Records a token, and returns the key that goes into it.
    ///
    /// # Errors
    /// Refuses a node that is enrolled or not in the mesh, and any node during a cutover.
    pub async fn add_token(&self, token: NewToken) -> Result<VerifyingKey, ControllerError> {
        self.refresh().await?;
        self.transact(|state| {
            validate::can_enrol(state, &token.node)?;
            let write = state.edit(&token.node, |node| {
                node.expire_tokens();
                node.tokens.insert(token.id.clone(), Token { issued: token.clone(), reply: None });
            });
            Ok((vec![write], self.key.verifying_key()))
        })
        .await
    }

    /// Registers a node without an enrolment. It is idempotent for the same keys.
    ///
    /// # Errors
    /// Refuses the same nodes as [`add_token`](Self::add_token), and a host without a credential.
    pub async fn add_node(
        &self,
        name: NodeName,
        keys: NodeKeys,
    ) -> Result<Membership, ControllerError> {
        self.refresh().await?;
        self.transact(|state| {
            let mut writes = Vec::new();
            if state.host(&name).is_none_or(|host| host.keys != keys) {
                validate::can_enrol(state, &name)?;
                writes.push(state.edit(&name, |node| {
                    node.expire_tokens();
                    node.enrol(keys.clone(), None);
                }));
            }
            Ok((writes, validate::membership(state, &name, &keys, self.key.verifying_key())?))
        })
        .await
    }

    /// Forgets a node's keys and tokens. It is idempotent.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    pub async fn remove_node(
        &self,
        name: NodeName,
        grants: GrantDisposal,
    ) -> Result<(), ControllerError> {
        self.edit(&name, |node| node.forget(grants)).await
    }

    /// Records a build, which is then published to the builders.
    ///
    /// # Errors
    /// Refuses a source or revision that is empty or starts with `-`, and text that has control
    /// characters or more than 2048 bytes. Also refuses if the mesh has no builder, if 100 builds
    /// are outstanding, if the applied mesh does not know the SDK, and during a cutover.
    pub async fn submit_build(&self, build: NewBuild) -> Result<Build, ControllerError> {
        self.refresh().await?;
        self.transact(|state| {
            validate::new_build(state, &build)?;
            let NewBuild { source, revision, reason, usage } = build;
            let check = usage.map(|usage| validate::sdk_check(state, usage)).transpose()?;
            let id = format!("{:032x}", rand::random::<u128>());
            let request = BuildRequest { id, source, revision, reason, check };
            let build = Build { request, submitted: self.now().wall, outcome: None };
            let number = state.builds.last_key_value().map_or(0, |(last, _)| last + 1);
            let record = BuildRecord { build: build.clone(), published: None };
            Ok((vec![Write::Build(number, Some(Box::new(record)))], build))
        })
        .await
    }

    /// Returns the outstanding builds and at most 100 finished ones, oldest first.
    pub async fn builds(&self) -> Vec<Build> {
        self.state.lock().builds.values().map(|record| record.build.clone()).collect()
    }

    async fn refresh(&self) -> Result<(), ControllerError> {
        let _guard = self.refreshing.lock().await;
        let desired = self.ports.deployment.desired().await;
        self.set_error(Operation::ReadDesired, desired.as_ref().err());
        self.state.lock().set_desired(desired.map_err(ControllerError::Unavailable)?);
        Ok(())
    }

    /// Commits the writes that `decide` returns. They appear in the state only after the commit.
    async fn transact<T: Send>(
        &self,
        decide: impl FnOnce(&State) -> Result<(Vec<Write>, T), String> + Send,
    ) -> Result<T, ControllerError> {
        let _guard = self.committing.lock().await;
        let (writes, value) = decide(&self.state.lock()).map_err(ControllerError::Refused)?;
        // After a failure, an empty commit detects that the store has recovered.
        if !writes.is_empty() || self.state.lock().errors.contains_key(&Operation::WriteStore) {
            let changes = writes.iter().map(Write::encode).collect::<Result<_, _>>();
            let changes = changes.map_err(ControllerError::Unavailable)?;
            let result = self.ports.store.commit(changes).await;
            self.set_error(Operation::WriteStore, result.as_ref().err());
            result.map_err(ControllerError::Unavailable)?;
        }
        let mut state = self.state.lock();
        let now = self.now();
        writes.into_iter().for_each(|write| state.install(write, now));
        Ok(value)
    }

    async fn commit(
        &self,
        decide: impl FnOnce(&State) -> Result<Vec<Write>, String> + Send,
    ) -> Result<(), ControllerError> {
        self.transact(|state| Ok((decide(state)?, ()))).await
    }

    async fn edit(
        &self,
        name: &NodeName,
        edit: impl FnOnce(&mut NodeRecord) + Send,
    ) -> Result<(), ControllerError> {
        self.commit(|state| Ok(vec![state.edit(name, edit)])).await
    }

    /// Sets or clears the warning about an operation, and logs the start of a failure.
    fn set_error(&self, operation: Operation, error: Option<impl fmt::Display>) {
        let errors = &mut self.state.lock().errors;
        let Some(error) = error else {
            errors.remove(&operation);
            return;
        };
        metrics::counter!(ERRORS).increment(1);
        if errors.insert(operation, error.to_string()).is_none() {
            tracing::error!(%error, "cannot {operation}; retrying");
        }
    }

    fn clock(&self) -> &dyn Clock {
        &**self.ports.target.streams.clock()
    }

    fn now(&self) -> Now {
        Now::read(self.clock())
    }
}

impl fmt::Debug for Controller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Controller").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

async fn closed(connection: &Connection) {
    let mut states = connection.transport().states();
    while states.next().await.is_some() {}
}

fn describe_metrics() {
    describe_counter!(REPORTS, Unit::Count, "Committed reports.");
    describe_counter!(REFUSED, Unit::Count, "Malformed, replayed or forged messages.");
    describe_counter!(DECLARATIONS, Unit::Count, "Published declarations, including repeats.");
    describe_counter!(ERRORS, Unit::Count, "Failed operations that the controller retries.");
    describe_gauge!(QUIET, Unit::Count, "Enrolled nodes that have been silent for 30 s.");
}
