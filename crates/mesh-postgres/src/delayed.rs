//! Events that wait for their time.
//!
//! Such an event is a row of `_mesh.delayed`. It blocks no key, and the relay's reads of the outbox never
//! pass it. The relay moves it into the outbox once it is due. The move and a cancellation both delete
//! the row, so exactly one of them succeeds.
//!
//! The database's clock decides, because all replicas share it. A test mesh replaces it with its own.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use mesh_core::port::Clock;
use mesh_core::time::Timestamp;
use sqlx::{Executor as _, PgConnection, PgPool};

/// When an event may be published.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Due {
    /// The time since the Unix epoch.
    At(Duration),
    After(Duration),
}

impl Due {
    /// Returns `at_ms` and `delay_ms` of `_mesh.publish`.
    pub(crate) fn to_parameters(self) -> [Option<i64>; 2] {
        match self {
            Self::At(time) => [Some(millis(time)), None],
            Self::After(delay) => [None, Some(millis(delay))],
        }
    }
}

/// Rounds up, so that no event is early, and keeps within the range of PostgreSQL's times.
fn millis(duration: Duration) -> i64 {
    let millis = i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
    millis.min(Timestamp::MAX.as_millis())
}

/// The delayed events of one module.
#[derive(Debug)]
pub(crate) struct Schedule {
    module: String,
    /// The highest row number when the service was attached.
    last_old_row: i64,
    test_clock: OnceLock<TestClock>,
}

#[derive(Debug)]
struct TestClock {
    clock: Arc<dyn Clock>,
    /// The time since the Unix epoch at which the clock's monotonic time was zero.
    origin: Duration,
}

impl TestClock {
    fn now(&self) -> Duration {
        self.origin + self.clock.monotonic()
    }
}

impl Schedule {
    /// Returns a schedule for a service that will not start.
    pub(crate) fn unused(module: String) -> Self {
        Self { module, last_old_row: 0, test_clock: OnceLock::new() }
    }

    pub(crate) async fn open(pool: &PgPool, module: String) -> sqlx::Result<Self> {
        let sql = "SELECT coalesce(max(number), 0) FROM _mesh.delayed";
        let last_old_row = sqlx::query_scalar(sql).fetch_one(pool).await?;
        Ok(Self { last_old_row, ..Self::unused(module) })
    }

    /// Follows `clock`, and ignores the events that earlier tests have left in the database.
    pub(crate) fn use_test_clock(&self, clock: Arc<dyn Clock>) {
        let origin = real_time().saturating_sub(clock.monotonic());
        self.test_clock.get_or_init(|| TestClock { clock, origin });
    }

    pub(crate) fn has_test_clock(&self) -> bool {
        self.test_clock.get().is_some()
    }

    /// Puts a time on the test's clock, if there is one. The application still reads the real one.
    pub(crate) fn adjust(&self, due: Due) -> Due {
        let Some(clock) = self.test_clock.get() else { return due };
        let delay = match due {
            Due::At(time) => time.saturating_sub(real_time()),
            Due::After(delay) => delay,
        };
        Due::At(clock.now().saturating_add(delay))
    }

    /// Returns the current time, or `None` for the database's, and the last row to ignore.
    fn view(&self) -> (Option<i64>, i64) {
        self.test_clock.get().map_or((None, 0), |it| (Some(millis(it.now())), self.last_old_row))
    }

    /// Moves the `limit` events that have been due for longest into the outbox. Returns their number.
    pub(crate) async fn move_due(&self, on: &mut PgConnection, limit: i64) -> sqlx::Result<i64> {
        // A locked row is being cancelled. Each gets its position here, because the triggers would make
        // the relay wait for the applications' locks on its key.
        let sql = "WITH due AS (
                DELETE FROM _mesh.delayed WHERE number = ANY (ARRAY(
                    SELECT number FROM _mesh.delayed
                    WHERE module = $1 AND number > $3
                        AND due_at <= coalesce(timestamptz 'epoch' + $2 * interval '1 ms', now())
                    ORDER BY due_at, number LIMIT $4 FOR UPDATE SKIP LOCKED))
                RETURNING *)
            INSERT INTO _mesh.outbox (position,
                key, module, name, id, cause, traceparent, tracestate, baggage, schema, headers, data)
            SELECT nextval('_mesh.outbox_position'),
                key, module, name, id, cause, traceparent, tracestate, baggage, schema, headers, data
            FROM due ORDER BY due_at, number";
        let (now, ignored) = self.view();
        let query = sqlx::query(sql).bind(&self.module).bind(now).bind(ignored).bind(limit);
        Ok(on.execute(query).await?.rows_affected().cast_signed())
    }

    /// Returns the time until the next event is due, which is zero if one is.
    pub(crate) async fn next_due(&self, pool: &PgPool) -> sqlx::Result<Option<Duration>> {
        let sql = "SELECT ceil(extract(epoch FROM min(due_at)) * 1000
                - coalesce($2, extract(epoch FROM now()) * 1000))::bigint
            FROM _mesh.delayed WHERE module = $1 AND number > $3";
        let (now, ignored) = self.view();
        let query = sqlx::query_scalar(sql).bind(&self.module).bind(now).bind(ignored);
        let remaining: Option<i64> = query.fetch_one(pool).await?;
        Ok(remaining.map(|millis| Duration::from_millis(millis.max(0).unsigned_abs())))
    }
}

pub(crate) fn real_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
