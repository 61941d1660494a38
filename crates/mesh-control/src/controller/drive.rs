//! The loop that commits the reconciler's changes and runs its tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use mesh_core::declaration::DeclarationRevision;
use mesh_core::name::ModuleName;
use mesh_core::port::Reason;
use mesh_core::text::Printable;
use mesh_core::time::Backoff;
use metrics::{counter, gauge};
use tokio::sync::Semaphore;

use super::declare::{Inputs, declare};
use super::reconcile::{Actions, Change, reconcile};
use super::records::{Side, Write};
use super::state::{State, Task};
use super::{Controller, ERRORS, GrantDisposal, POLL_INTERVAL, QUIET};

/// The maximum number of nodes in one commit, unless a rollout's batch is larger.
const BATCH: usize = 64;
/// The maximum size of a declaration's content, unless a broker's limit is lower.
const MAX_DECLARATION_BYTES: usize = 512 * 1024;
const RETRY: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(15) };

/// What a task waits for. Each has its own concurrency limit, so a slow one delays no other.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Dependency {
    Broker(Side),
    Provider(ModuleName),
    Deployment,
}

impl Controller {
    /// Reconciles periodically. It never returns.
    pub(super) async fn drive(&self) {
        let (mut running, mut limits) = (FuturesUnordered::new(), BTreeMap::new());
        let mut is_busy = false;
        loop {
            let round = async {
                if is_busy {
                    tokio::task::yield_now().await;
                } else {
                    self.clock().sleep(POLL_INTERVAL).await;
                    _ = self.refresh().await;
                }
                self.transact(|state| Ok(self.next_batch(state))).await.unwrap_or(false)
            };
            let tasks = async {
                while running.next().await.is_some() {}
                pending().await
            };
            is_busy = tokio::select! { biased; is_busy = round => is_busy, never = tasks => never };
            for task in self.due_tasks() {
                let (dependency, permits) = match &task {
                    Task::PublishDeclaration(_, side) | Task::PublishBuild(_, side) => {
                        (Dependency::Broker(*side), BATCH)
                    }
                    Task::CallProvider(_, key) => (Dependency::Provider(key.provider.clone()), 16),
                    Task::RemoveToken(..) => (Dependency::Deployment, 1),
                };
                let limit = limits.entry(dependency).or_insert(Arc::new(Semaphore::new(permits)));
                running.push(self.attempt(task, Arc::clone(limit)));
            }
        }
    }

    /// Returns the writes for some of the nodes that need a change, and whether there are more.
    fn next_batch(&self, state: &State) -> (Vec<Write>, bool) {
        let Actions { changes, outcomes, .. } = reconcile(state, self.now());
        // A rollout's batch is committed whole, because its first part would count as under way.
        let is_moving = |change: &Change| matches!(change, Change::Declare(it) if !it.is_empty());
        let (mut changes, others): (Vec<_>, Vec<_>) =
            changes.into_iter().partition(|(_, changes)| changes.iter().any(is_moving));
        let is_busy = others.len() > BATCH;
        changes.extend(others.into_iter().take(BATCH));
        // All nodes share the counter, so a node that is removed and added repeats no revision.
        let version = self.version.fetch_add(u64::from(!changes.is_empty()), Ordering::Relaxed);
        let fresh = DeclarationRevision { epoch: self.epoch, version };
        let links = [&self.ports.target].into_iter().chain(&self.ports.source);
        let payloads = links.map(|it| it.streams.transport().capabilities().limits().max_payload);
        // The revision and the node's name are outside the content.
        let max_bytes =
            payloads.map(|it| it.saturating_sub(256)).fold(MAX_DECLARATION_BYTES, Ord::min);
        let writes = changes.into_iter().map(|(name, changes)| {
            state.edit(&name, |node| {
                for change in changes {
                    match (change, state.plans.get(&name)) {
                        (Change::Declare(moving), Some(plan)) => {
                            declare(node, &Inputs { state, plan, moving }, fresh, max_bytes);
                        }
                        (Change::SetGrant(key, grant), _) => node.set_grant(&key, Some(grant)),
                        (Change::Forget, _) => node.forget(GrantDisposal::Withdraw),
                        (Change::Declare(_), None) => {}
                    }
                }
            })
        });
        (writes.chain(outcomes).collect(), is_busy)
    }

    /// Returns the tasks that are neither running nor waiting for a retry, and marks them running.
    fn due_tasks(&self) -> Vec<Task> {
        let (mut state, now) = (self.state.lock(), self.now());
        let quiet = state.observed.keys().filter(|name| state.is_quiet(name, now));
        gauge!(QUIET).set(quiet.count() as f64);
        let tasks: BTreeSet<Task> = reconcile(&state, now).tasks.into_iter().collect();
        state.attempts.retain(|task, attempt| attempt.retry_at.is_none() || tasks.contains(task));
        let due = tasks.into_iter().filter(|task| {
            let retry_at = state.attempts.get(task).map_or(Some(now.monotonic), |it| it.retry_at);
            let is_due = retry_at.is_some_and(|time| time <= now.monotonic);
            if is_due {
                state.attempts.entry(task.clone()).or_default().retry_at = None;
            }
            is_due
        });
        due.collect()
    }

    async fn attempt(&self, task: Task, limit: Arc<Semaphore>) {
        let _permit = limit.acquire().await;
        let result = self.execute(&task).await;
        let mut state = self.state.lock();
        let mut attempt = state.attempts.remove(&task).unwrap_or_default();
        let Err(error) = result else { return };
        // A provider chooses this text, and the status repeats it for every node.
        let error = Printable(Reason::new(error.to_string()).as_str()).to_string();
        counter!(ERRORS).increment(1);
        if attempt.failures == 0 {
            tracing::warn!(error, "cannot {task}; retrying");
        }
        attempt.retry_at = Some(self.now().monotonic + RETRY.max_delay(attempt.failures));
        (attempt.failures, attempt.error) = (attempt.failures.saturating_add(1), Some(error));
        state.attempts.insert(task, attempt);
    }
}
