//! Begins and commits the transactions of inbox handlers.
//!
//! Taking a connection from the pool, beginning a transaction and returning the connection each take
//! a round trip. While events wait for a connection, a commit therefore begins the next transaction
//! in the same request, and hands it to the first of them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Executor as _, PgPool, Postgres};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

/// How long a connection is handed on before the pool can check, replace or close it.
const MAX_REUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Transactions {
    pool: PgPool,
    begin: String,
    permits: Arc<Semaphore>,
    waiting: Mutex<VecDeque<oneshot::Sender<Lease>>>,
}

/// An open transaction. Dropping it rolls it back, and returns its connection to the pool.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) transaction: sqlx::Transaction<'static, Postgres>,
    acquired_at: Instant,
    _permit: OwnedSemaphorePermit,
}

impl Transactions {
    pub(crate) fn new(pool: &PgPool, owner: i64) -> Self {
        // If transactions took every connection, a handler that also uses the pool would wait forever.
        let limit = pool.options().get_max_connections().saturating_sub(1).max(1);
        Self {
            pool: pool.clone(),
            // The name identifies the transaction to `Session::upkeep` in other processes.
            begin: format!("BEGIN; SET LOCAL application_name = 'mesh inbox {owner}'"),
            permits: Arc::new(Semaphore::new(limit as usize)),
            waiting: Mutex::default(),
        }
    }

    pub(crate) async fn begin(&self) -> sqlx::Result<Lease> {
        let (sender, handed_over) = oneshot::channel();
        self.waiting().push_back(sender);
        let permit = tokio::select! {
            biased;
            Ok(lease) = handed_over => return Ok(lease),
            Ok(permit) = Arc::clone(&self.permits).acquire_owned() => permit,
        };
        let transaction = self.pool.begin_with(AssertSqlSafe(self.begin.clone())).await?;
        Ok(Lease { transaction, acquired_at: Instant::now(), _permit: permit })
    }

    pub(crate) async fn commit(&self, mut lease: Lease) -> sqlx::Result<()> {
        // If the pool is exhausted, the application may be waiting for this connection.
        let has_spare = self.pool.num_idle() > 0
            || self.pool.size() < self.pool.options().get_max_connections();
        let may_reuse = has_spare && lease.acquired_at.elapsed() < MAX_REUSE;
        if !may_reuse || self.waiting().is_empty() {
            return lease.transaction.commit().await;
        }
        lease.transaction.execute(AssertSqlSafe(format!("COMMIT; {}", self.begin))).await?;
        // If no event is waiting any more, the new transaction is dropped.
        if let Some(next) = self.waiting().pop_front() {
            let _ = next.send(lease);
        }
        Ok(())
    }

    fn waiting(&self) -> parking_lot::MutexGuard<'_, VecDeque<oneshot::Sender<Lease>>> {
        let mut waiting = self.waiting.lock();
        waiting.retain(|sender| !sender.is_closed());
        waiting
    }
}
