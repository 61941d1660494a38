//! The loop that commits the reconciler's changes and runs its tasks.
//!
//! Each round reads the desired state, commits one batch of changes, and starts the tasks that are
//! due. Tasks outlive the round that starts them. They follow only from committed records, so
//! nothing reaches a node or a provider that a restarted controller would not know about.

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

impl Dependency {
    fn of(task: &Task) -> Self {
        match task {
            Task::PublishDeclaration(_, side) | Task::PublishBuild(_, side) => Self::Broker(*side),
            Task::CallProvider(_, key) => Self::Provider(key.provider.clone()),
            Task::RemoveToken(..) => Self::Deployment,
        }
    }

    fn new_limit(&self) -> Arc<Semaphore> {
        Arc::new(Semaphore::new(match self {
            Self::Broker(_) => BATCH,
            Self::Provider(_) => 16,
            Self::Deployment => 1,
        }))
    }
}

impl Controller {
    /// Reconciles periodically. It never returns.
    pub(super) async fn drive(&self) {
        let mut running = FuturesUnordered::new();
        let mut limits = BTreeMap::new();
        let mut has_more = false;
        loop {
            let round = async {
                if has_more {
                    tokio::task::yield_now().await;
                } else {
                    self.clock().sleep(POLL_INTERVAL).await;
                    // Both failures here become warnings in the status, and the next round retries.
                    _ = self.refresh().await;
                }
                self.transact(|state| Ok(self.next_batch(state))).await.unwrap_or(false)
            };
            // The tasks are polled while the round waits. They never end it, which would cancel
            // its commit.
            let tasks = async {
                while running.next().await.is_some() {}
                pending().await
            };
            has_more = tokio::select! {
                biased;
                has_more = round => has_more,
                never = tasks => never,
            };
            for task in self.due_tasks() {
                let dependency = Dependency::of(&task);
                let limit = limits.entry(dependency).or_insert_with_key(Dependency::new_limit);
                running.push(self.attempt(task, Arc::clone(limit)));
            }
        }
    }

    /// Returns the writes for some of the nodes that need a change, and whether there are more.
    fn next_batch(&self, state: &State) -> (Vec<Write>, bool) {
        let Actions { changes, outcomes, .. } = reconcile(state, self.now());
        // A rollout's batch is committed whole, because its first part would count as under way.
        let is_moving = |change: &Change| matches!(change, Change::Declare(it) if !it.is_empty());
        let (mut batch, others): (Vec<_>, Vec<_>) =
            changes.into_iter().partition(|(_, changes)| changes.iter().any(is_moving));
        let has_more = others.len() > BATCH;
        batch.extend(others.into_iter().take(BATCH));

        // All nodes share the counter, so a node that is removed and added repeats no revision.
        let version = self.version.fetch_add(u64::from(!batch.is_empty()), Ordering::Relaxed);
        let fresh = DeclarationRevision { epoch: self.epoch, version };
        let max_bytes = self.max_declaration_bytes();
        let writes = batch.into_iter().map(|(name, changes)| {
            state.edit(&name, |node| {
                for change in changes {
                    match change {
                        Change::Declare(moving) => {
                            let Some(plan) = state.plans.get(&name) else { continue };
                            declare(node, &Inputs { state, plan, moving }, fresh, max_bytes);
                        }
                        Change::SetGrant(key, grant) => node.set_grant(&key, Some(grant)),
                        Change::Forget => node.forget(GrantDisposal::Withdraw),
                    }
                }
            })
        });
        (writes.chain(outcomes).collect(), has_more)
    }

    /// Returns the size of the largest content that every broker can carry.
    fn max_declaration_bytes(&self) -> usize {
        let links = [&self.ports.target].into_iter().chain(&self.ports.source);
        let payloads = links.map(|it| it.streams.transport().capabilities().limits().max_payload);
        // The revision and the node's name are outside the content.
        payloads.map(|it| it.saturating_sub(256)).fold(MAX_DECLARATION_BYTES, Ord::min)
    }

    /// Returns the tasks that are neither running nor waiting for a retry, and marks them running.
    fn due_tasks(&self) -> Vec<Task> {
        let mut state = self.state.lock();
        let now = self.now();
        let quiet = state.observed.keys().filter(|name| state.is_quiet(name, now));
        gauge!(QUIET).set(quiet.count() as f64);

        let needed: BTreeSet<Task> = reconcile(&state, now).tasks.into_iter().collect();
        // A failed task is forgotten once its cause has gone. A running one removes itself.
        state.attempts.retain(|task, attempt| attempt.retry_at.is_none() || needed.contains(task));
        let mut due = Vec::new();
        for task in needed {
            let is_due = match state.attempts.get(&task) {
                Some(attempt) => attempt.retry_at.is_some_and(|time| time <= now.monotonic),
                None => true,
            };
            if is_due {
                state.attempts.entry(task.clone()).or_default().retry_at = None;
                due.push(task);
            }
        }
        due
    }

    /// Runs a task, and schedules its retry if it fails.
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
        attempt.failures = attempt.failures.saturating_add(1);
        attempt.error = Some(error);
        state.attempts.insert(task, attempt);
    }
}
