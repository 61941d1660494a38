//! The shared deduplication store.
//!
//! One task owns one connection, and sends all waiting calls as a single statement. The connection
//! holds an advisory lock on the process's random owner number, which tells other processes that
//! its runs are alive. The server releases the lock when the connection closes or stays idle.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mesh_core::store::{
    DedupKey, DedupStatus, DedupStore, Fingerprint, RunFailure, RunHistory, RunKey, RunOutcome,
    StoreError, StoreErrorKind,
};
use mesh_core::time::Timestamp;
use parking_lot::Mutex;
use sqlx::{Executor as _, PgConnection, PgPool};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::database::{Connector, RECONNECT_BACKOFF, column, hash, prepare, with_timeout};
use crate::{Error, Options};

const MAX_BATCH: usize = 256;
/// How often the task prunes, which also keeps the session alive and notices its loss.
pub(crate) const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
const PRUNE_BATCH: u32 = 1000;
/// How long other processes have to retake their locks after an outage of the database.
const RECONNECT_GRACE: Duration = Duration::from_secs(15);

/// The stored form of a key.
pub(crate) type Digest = [u8; 16];

pub(crate) fn digest(key: &DedupKey) -> Digest {
    let DedupKey { consumer, handler, module, name, event } = key;
    hash(&[consumer.as_str(), handler.as_str(), module.as_str(), name.as_str(), event.as_str()])
}

/// A [`DedupStore`] that processes on different machines share. [`attach`](crate::attach) gives a
/// service one, so only users of `mesh-sdk` need to open it themselves.
///
/// A killed process is noticed at once, and a frozen or unreachable one after 15 s. Dropping the
/// store cancels its unfinished runs.
///
/// ```no_run
/// # use {mesh_postgres::{Options, PostgresStore}, std::sync::Arc};
/// # async fn run(pool: sqlx::PgPool, builder: mesh_sdk::BrokerBuilder) -> mesh_service::Result {
/// let store = PostgresStore::open(&pool, &Options::default()).await?;
/// let broker = builder.dedup_store(Arc::new(store)).build()?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct PostgresStore {
    calls: mpsc::Sender<Call>,
    /// Each call in progress holds a clone, so a cancelled one is no longer counted.
    call_counter: Arc<()>,
    location: String,
    pub(crate) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) owner: i64,
    pub(crate) retention: Duration,
    pub(crate) connected: watch::Sender<bool>,
    /// The runs that this process has started and not finished, by event.
    started: Mutex<HashMap<Digest, Started>>,
}

#[derive(Debug)]
struct Started {
    run: Digest,
    /// Whether an inbox transaction has recorded the success.
    is_recorded: bool,
}

#[derive(Debug)]
struct Call {
    action: Action,
    event: Digest,
    run: Digest,
    /// The expected history, or the new failure.
    history: RunHistory,
    reply: oneshot::Sender<DedupStatus>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Begin,
    Succeed(Fingerprint),
    Fail,
    Cancel,
    Stop,
}

impl Action {
    fn as_str(self) -> &'static str {
        match self {
            Self::Begin => "begin",
            Self::Succeed(_) => "succeed",
            Self::Fail => "fail",
            Self::Cancel => "cancel",
            Self::Stop => "stop",
        }
    }

    fn fingerprint(self) -> Option<Fingerprint> {
        if let Self::Succeed(fingerprint) = self { Some(fingerprint) } else { None }
    }
}

impl PostgresStore {
    /// [Migrates](crate::migrate) the database, and opens one connection in addition to those of the pool.
    /// The store reconnects by itself.
    ///
    /// # Errors
    /// [`Error::Migrate`], [`Error::Privileges`] or [`Error::Connect`].
    pub async fn open(pool: &PgPool, options: &Options) -> Result<Self, Error> {
        prepare(pool).await?;
        let shared = Arc::new(Shared {
            // At most 18 digits, which `upkeep` relies on.
            owner: rand::random_range(0..1 << 59),
            retention: options.retention(),
            connected: watch::Sender::new(true),
            started: Mutex::default(),
        });
        let connector = Connector::new(pool, options);
        let session = Session::open(&connector, &shared).await.map_err(Error::Connect)?;
        let (calls, receiver) = mpsc::channel(MAX_BATCH);
        tokio::spawn(run(session, connector, receiver));
        let server = pool.connect_options();
        let database = server.get_database().unwrap_or_else(|| server.get_username());
        let location = format!("postgres://{}:{}/{database}", server.get_host(), server.get_port());
        Ok(Self { calls, call_counter: Arc::default(), location, shared })
    }

    /// Returns whether the store has a connection. A closed one is noticed within a second, and an
    /// unresponsive one within 11 s.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        *self.shared.connected.borrow()
    }

    /// Returns whether no call is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        Arc::strong_count(&self.call_counter) == 1
    }

    /// Saves `finish` from recording a success again.
    pub(crate) fn mark_recorded(&self, event: &Digest) {
        if let Some(started) = self.shared.started.lock().get_mut(event) {
            // A replay has a row of its own, which remains to be deleted.
            started.is_recorded = started.run == *event;
        }
    }

    async fn call(
        &self,
        action: Action,
        key: &RunKey,
        history: RunHistory,
    ) -> Result<DedupStatus, StoreError> {
        let event = digest(&key.key);
        if let Some(fingerprint) = action.fingerprint() {
            let mut started = self.shared.started.lock();
            if started.get(&event).is_some_and(|started| started.is_recorded) {
                started.remove(&event);
                return Ok(DedupStatus::Processed(fingerprint));
            }
        }
        let unavailable =
            || StoreError::new(StoreErrorKind::Unavailable, "no connection to PostgreSQL");
        let replay = |id: u64| hash(&[&format!("{event:x?}"), &id.to_string()]);
        let _in_progress = Arc::clone(&self.call_counter);
        let (reply, status) = oneshot::channel();
        let call = Call { action, event, run: key.replay.map_or(event, replay), history, reply };
        // During an outage, the call waits in the queue, so it continues as soon as possible.
        self.calls.send(call).await.map_err(|_| unavailable())?;
        status.await.map_err(|_| unavailable())
    }
}

#[async_trait]
impl DedupStore for PostgresStore {
    async fn begin(&self, run: &RunKey, expected: &RunHistory) -> Result<DedupStatus, StoreError> {
        self.call(Action::Begin, run, expected.clone()).await
    }

    async fn finish(&self, run: &RunKey, outcome: RunOutcome) -> Result<(), StoreError> {
        let (action, last_failure) = match outcome {
            RunOutcome::Succeeded(fingerprint) => (Action::Succeed(fingerprint), None),
            RunOutcome::Failed(failure) => (Action::Fail, Some(failure)),
            RunOutcome::Cancelled => (Action::Cancel, None),
        };
        self.call(action, run, RunHistory { last_failure, ..RunHistory::default() }).await.map(drop)
    }

    async fn mark_stopping(&self, run: &RunKey) -> Result<(), StoreError> {
        self.call(Action::Stop, run, RunHistory::default()).await.map(drop)
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn location(&self) -> String {
        self.location.clone()
    }

    fn window(&self) -> Duration {
        self.shared.retention
    }
}

/// Serves calls until the store is dropped.
async fn run(mut session: Session, connector: Connector, mut calls: mpsc::Receiver<Call>) {
    let shared = Arc::clone(&session.shared);
    while let Err(error) = session.serve(&mut calls).await {
        drop(session);
        shared.connected.send_replace(false);
        tracing::warn!(%error, "the deduplication store has lost its connection to PostgreSQL");
        let mut attempt = 0;
        session = loop {
            sleep(RECONNECT_BACKOFF.max_delay(attempt)).await;
            attempt = attempt.saturating_add(1);
            match Session::open(&connector, &shared).await {
                Ok(session) => break Session { follows_outage: true, ..session },
                Err(_) if calls.is_closed() => return,
                Err(error) if attempt % 30 == 0 => tracing::warn!(%error, "cannot reconnect"),
                Err(_) => {}
            }
        };
        shared.connected.send_replace(true);
    }
}

struct Session {
    connection: PgConnection,
    shared: Arc<Shared>,
    opened: Instant,
    follows_outage: bool,
}

impl Session {
    async fn open(connector: &Connector, shared: &Arc<Shared>) -> sqlx::Result<Self> {
        let mut session = Self {
            connection: connector.connect("mesh store").await?,
            shared: Arc::clone(shared),
            opened: Instant::now(),
            follows_outage: false,
        };
        // The lock is shared, because the server may not have noticed the end of the last session.
        let lock = sqlx::query("SELECT pg_advisory_lock_shared($1)").bind(shared.owner);
        with_timeout(session.connection.execute(lock)).await?;
        // A lost reply or a failover can leave runs in the table that this process does not have.
        session.cancel_other_runs().await?;
        Ok(session)
    }

    async fn serve(&mut self, calls: &mut mpsc::Receiver<Call>) -> sqlx::Result<()> {
        let mut next_upkeep = Instant::now();
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                count = calls.recv_many(&mut batch, MAX_BATCH) => {
                    if count == 0 {
                        self.shared.started.lock().clear();
                        return self.cancel_other_runs().await;
                    }
                    self.update(batch).await?;
                }
                () = sleep_until(next_upkeep) => {
                    next_upkeep = Instant::now() + self.upkeep().await?;
                }
            }
        }
    }

    /// Cancels the runs of this owner that are not in [`Shared::started`].
    async fn cancel_other_runs(&mut self) -> sqlx::Result<()> {
        let runs = Vec::from_iter(self.shared.started.lock().values().map(|started| started.run));
        let sql = "UPDATE _mesh.runs SET owner = NULL, cancelled = true
            WHERE owner = $1 AND key <> ALL ($2)";
        let query = sqlx::query(sql).bind(self.shared.owner).bind(runs);
        with_timeout(self.connection.execute(query)).await.map(drop)
    }

    /// Performs a batch of calls in one transaction.
    async fn update(&mut self, mut batch: Vec<Call>) -> sqlx::Result<()> {
        // The SDK repeats a call that has timed out, and a failure must not count twice.
        batch.retain(|call| !call.reply.is_closed());
        // All processes lock rows in this order. The calls for one event keep theirs.
        batch.sort_by_key(|call| call.event);
        let is_started = {
            let started = self.shared.started.lock();
            column(&batch, |call| started.contains_key(&call.event))
        };
        let failures = column(&batch, |call| call.history.last_failure.as_ref());

        // Only outcomes wait for the disk. If the server loses a start, it forgets one interruption.
        let sql =
            "SELECT status, _failures, _interruptions, _cancelled, _error, _retry_at, _delay_ms,
                _fingerprint
            FROM unnest($5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15)
                WITH ORDINALITY AS call (action, event, run, is_started, a, b, c, d, e, f, g, index),
            _mesh.update_fingerprinted_run(
                $1, now() + make_interval(secs => $2),
                CASE WHEN $3 THEN CASE WHEN $4 THEN now() ELSE pg_postmaster_start_time() END END,
                action, event, run, is_started, a, b, c, d, e, f, g)
            WHERE (SELECT CASE WHEN 'begin' = ALL ($5)
                THEN set_config('synchronous_commit', 'off', true) = 'off' ELSE true END)
            ORDER BY index";
        let query = sqlx::query_as::<_, Reply>(sql)
            .bind(self.shared.owner)
            .bind(self.shared.retention.as_secs_f64())
            .bind(self.opened.elapsed() < RECONNECT_GRACE)
            .bind(self.follows_outage)
            .bind(column(&batch, |call| call.action.as_str()))
            .bind(column(&batch, |call| call.event))
            .bind(column(&batch, |call| call.run))
            .bind(is_started)
            .bind(column(&batch, |call| call.history.failures.cast_signed()))
            .bind(column(&batch, |call| call.history.interruptions.cast_signed()))
            .bind(column(&batch, |call| call.history.cancelled))
            .bind(column(&failures, |failure| failure.map(|it| it.error.as_bytes())))
            .bind(column(&failures, |failure| (*failure)?.retry_at.map(Timestamp::as_millis)))
            .bind(column(&failures, |failure| failure.map_or(0, |it| it.delay_ms.cast_signed())))
            .bind(column(&batch, |call| call.action.fingerprint().map_or(0, Fingerprint::to_bits)));
        let replies = with_timeout(query.fetch_all(&mut self.connection)).await?;

        let mut started = self.shared.started.lock();
        for (call, reply) in batch.into_iter().zip(replies) {
            let status = to_status(reply);
            match call.action {
                Action::Begin if status == DedupStatus::Started => {
                    started.insert(call.event, Started { run: call.run, is_recorded: false });
                }
                Action::Begin | Action::Stop => {}
                Action::Succeed(_) | Action::Fail | Action::Cancel => {
                    started.remove(&call.event);
                }
            }
            // The caller may have timed out.
            let _ = call.reply.send(status);
        }
        Ok(())
    }

    /// Deletes some expired rows, and ends the inbox transactions of processes that have lost their
    /// lock, whose row locks would otherwise last until TCP gives up. Returns the time until the
    /// next call.
    async fn upkeep(&mut self) -> sqlx::Result<Duration> {
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE CASE WHEN datname = current_database() AND usename = current_user
                AND application_name ~ '^mesh inbox [0-9]{1,18}$'
                AND application_name <> 'mesh inbox ' || $1
            THEN pg_try_advisory_xact_lock(substr(application_name, 12)::bigint) END";
        with_timeout(self.connection.execute(sqlx::query(sql).bind(self.shared.owner))).await?;

        // Each row of the inbox expires shortly before a run, so the number of runs sets the pace.
        let sql = "WITH inbox AS (DELETE FROM _mesh.inbox WHERE key = ANY (ARRAY(
                SELECT key FROM _mesh.inbox WHERE expires_at < now()
                ORDER BY expires_at LIMIT $1 FOR UPDATE SKIP LOCKED)))
            DELETE FROM _mesh.runs WHERE key = ANY (ARRAY(
                SELECT key FROM _mesh.runs WHERE expires_at < now()
                ORDER BY expires_at LIMIT $1 FOR UPDATE SKIP LOCKED))";
        let query = sqlx::query(sql).bind(i64::from(PRUNE_BATCH));
        let deleted = with_timeout(self.connection.execute(query)).await?.rows_affected();
        Ok(if deleted < PRUNE_BATCH.into() { UPKEEP_INTERVAL } else { UPKEEP_INTERVAL / 20 })
    }
}

/// The result of `_mesh.update_fingerprinted_run`.
type Reply = (String, i32, i32, bool, Option<Vec<u8>>, Option<i64>, i32, i64);

fn to_status(reply: Reply) -> DedupStatus {
    let (status, failures, interruptions, cancelled, error, retry_at, delay_ms, fingerprint) =
        reply;
    match status.as_str() {
        "processed" => DedupStatus::Processed(Fingerprint::from_bits(fingerprint)),
        "running" => DedupStatus::Running,
        "changed" => DedupStatus::Changed(RunHistory {
            failures: failures.cast_unsigned(),
            interruptions: interruptions.cast_unsigned(),
            cancelled,
            last_failure: error.map(|error| RunFailure {
                error: String::from_utf8_lossy(&error).into_owned(),
                retry_at: retry_at.map(Timestamp::from_millis),
                delay_ms: delay_ms.cast_unsigned(),
            }),
        }),
        _ => DedupStatus::Started,
    }
}
