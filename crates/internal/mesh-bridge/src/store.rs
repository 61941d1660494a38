//! The record of the events that the outgoing routes have handled.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::event::EventId;
use mesh_core::port::Clock;
use mesh_core::store::{DedupStatus, DedupStore, RunHistory, RunKey, RunOutcome, StoreError};
use mesh_sdk::MemoryDedupStore;

use crate::convert::digest;

/// Differs from a service's store in two ways:
///
/// - It is in memory. A store on disk would blame an event for each kill of the process while the event
///   waits for RabbitMQ, and dead-letter it after the third.
/// - A replayed dead letter is a new event. Its echo has the same ID, and skipping that is a success.
#[derive(Debug)]
pub(crate) struct Store(MemoryDedupStore);

impl Store {
    pub(crate) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self(MemoryDedupStore::new(Arc::clone(clock)))
    }
}

#[async_trait]
impl DedupStore for Store {
    async fn begin(&self, run: &RunKey, expected: &RunHistory) -> Result<DedupStatus, StoreError> {
        self.0.begin(&separate_replay(run), expected).await
    }

    async fn finish(&self, run: &RunKey, outcome: RunOutcome) -> Result<(), StoreError> {
        self.0.finish(&separate_replay(run), outcome).await
    }

    fn window(&self) -> Duration {
        self.0.window()
    }

    fn is_shared(&self) -> bool {
        self.0.is_shared()
    }

    fn location(&self) -> String {
        self.0.location()
    }
}

fn separate_replay(run: &RunKey) -> RunKey {
    let mut run = run.clone();
    if let Some(replay) = run.replay {
        let id = EventId::new(digest(run.key.event.as_str(), &replay.to_be_bytes()));
        run.key.event = id.unwrap_or(run.key.event);
    }
    run
}
