//! Publishes the events that transactions have added to the outbox table.
//!
//! Events with the same ordering key must be published in commit order, and an event that cannot be
//! published must not stop unrelated ones. Each event is a row in one of these states:
//!
//! ```text
//!              commit            confirmed
//!  uncommitted ──────▶  ready  ───────────▶ deleted
//!                       │   ▲
//!                   (1) ▼   │ (2)
//!                       parked
//! ```
//!
//! A row gets its *position* at the end of its transaction, and the relay reads the ready rows with the
//! lowest positions. It keeps no cursor, so it cannot miss a row that commits after one with a higher
//! position. The rows of one key form a *lane*, which publishes them one at a time. Lanes run
//! concurrently.
//!
//! 1. A row that cannot be published yet is *parked*. Parked rows are not in the index that the relay
//!    reads, so they do not slow it down. The column `waits_for` gives the reason. After a temporary
//!    failure, that is the event's name, because permissions and limits apply to names. After a
//!    permanent refusal, it is `#<id>`. A row is also parked, without an attempt, if an earlier row of
//!    its key is parked, or if an earlier row waits for the same event name.
//! 2. Every second, the oldest row of each reason is *released*, to test whether the reason still
//!    holds. Each row that gets past its reason releases two more, so a backlog resumes at a growing
//!    rate. A release is always safe, because the row is checked again. A refused row is not released
//!    until the application retries it.
//!
//! The relay also moves [delayed](crate::delayed) events into the outbox. Many can fall due at once, so
//! it moves more only as it publishes them, and new events do not queue behind them all.
//!
//! An advisory lock lets one replica work at a time, and is given up when there is nothing to do.
//! Order does not depend on it: every relay publishes a row only after the earlier ones of its key are
//! confirmed, so one that continues after losing the lock can only repeat events.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_core::event::{EventId, TraceContext};
use mesh_core::port::ErrorKind;
use mesh_core::text::{Printable, error_chain};
use mesh_sdk::{Broker, OutgoingEvent, PublishError};
use serde_json::value::RawValue;
use sqlx::postgres::PgRow;
use sqlx::{Executor as _, PgConnection, Row as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::Outbox;
use crate::database::{Connector, RECONNECT_BACKOFF, column, hash_number, with_timeout};
use crate::event::decode_headers;

/// The limits of the rows in flight. One further row may exceed the bytes.
const MAX_ROWS: i64 = 1024;
const MAX_BYTES: i64 = 16 << 20;
/// The most rows of one read, so that one key cannot take all of [`MAX_ROWS`].
const BATCH_ROWS: i64 = 512;
/// After a local event, the relay polls at the shortest interval, which then doubles. `NOTIFY` would
/// serialise the commits of all transactions that add events.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Lets the commits and confirmations of a busy relay accumulate, so that they share statements.
const BUSY_PAUSE: Duration = Duration::from_millis(5);
/// How long an idle relay keeps the lock, which saves two statements for each event of a steady flow.
const LINGER: Duration = Duration::from_millis(20);
/// How often the relay looks for delayed events that are due, and the most that it moves at once.
const DUE_INTERVAL: Duration = Duration::from_millis(200);
const DUE_ROWS: i64 = 256;
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Well above the 15 s in which a frozen relay loses its lock, and the time that a lane takes to
/// publish [`BATCH_ROWS`].
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the relay until the future is dropped.
pub(crate) async fn run(outbox: Outbox, connector: Connector, broker: Broker) {
    tokio::join!(
        keep_serving(&outbox, &connector, &broker),
        report(&outbox),
        detect_stalls(&outbox)
    );
}

/// Updates the health. It watches the table, because the relay that stalls may be another replica's.
async fn detect_stalls(outbox: &Outbox) {
    let mut last_position = None;
    let mut last_change = Instant::now();
    loop {
        sleep(REPORT_INTERVAL).await;
        // The store reports an outage.
        let Ok(position) = outbox.next_position().await else { continue };
        if position.is_none() || position != last_position {
            last_position = position;
            last_change = Instant::now();
        }
        let is_stalled = last_change.elapsed() >= STALL_TIMEOUT;
        let was_stalled = outbox.0.is_stalled.swap(is_stalled, Ordering::Relaxed);
        if is_stalled && !was_stalled {
            tracing::error!(waited = ?last_change.elapsed(), "no relay is publishing the outbox");
        }
    }
}

/// Updates the metrics.
async fn report(outbox: &Outbox) {
    let labels = [("mesh.module", outbox.0.module.clone())];
    loop {
        // The relay itself logs an outage.
        if let Ok(backlog) = outbox.backlog().await {
            metrics::gauge!("mesh.outbox.events", &labels).set(backlog.events as f64);
            metrics::gauge!("mesh.outbox.refused", &labels).set(backlog.refused as f64);
            metrics::gauge!("mesh.outbox.oldest_age", &labels).set(backlog.oldest);
        }
        sleep(REPORT_INTERVAL).await;
    }
}

async fn keep_serving(outbox: &Outbox, connector: &Connector, broker: &Broker) {
    let mut failures = 0;
    loop {
        let started = Instant::now();
        let Err(error) = serve(outbox, connector, broker).await;
        if started.elapsed() > REPORT_INTERVAL {
            failures = 0;
        }
        if failures % 30 == 0 {
            tracing::warn!(%error, "the outbox relay cannot use PostgreSQL");
        }
        sleep(RECONNECT_BACKOFF.max_delay(failures)).await;
        failures = failures.wrapping_add(1);
    }
}

async fn serve(outbox: &Outbox, connector: &Connector, broker: &Broker) -> sqlx::Result<!> {
    let mut relay = Relay {
        connection: connector.connect("mesh relay").await?,
        outbox,
        broker,
        lock: hash_number(&["relay", &outbox.0.module]),
        has_lock: false,
        lanes: JoinSet::new(),
        in_flight: HashMap::new(),
        last_busy: Instant::now(),
        next_release: Instant::now(),
        next_move: Instant::now(),
        has_more_due: false,
    };
    let mut interval = MIN_POLL_INTERVAL;
    let mut ended = Vec::new();
    loop {
        let found_rows = with_timeout(relay.step(std::mem::take(&mut ended))).await?;
        interval = if found_rows { MIN_POLL_INTERVAL } else { MAX_POLL_INTERVAL.min(interval * 2) };
        let next_poll = sleep(interval);
        // Without the lock, each local commit would otherwise cause an attempt to take it.
        if relay.rows_in_flight() > 1 || !relay.has_lock {
            sleep(BUSY_PAUSE).await;
        }
        tokio::select! {
            Some(outcome) = relay.lanes.join_next() => ended.push(outcome),
            () = outbox.0.activity.notified() => interval = MIN_POLL_INTERVAL,
            () = next_poll => {}
        }
        ended.extend(std::iter::from_fn(|| relay.lanes.try_join_next()));
    }
}

struct Relay<'a> {
    connection: PgConnection,
    outbox: &'a Outbox,
    broker: &'a Broker,
    lock: i64,
    has_lock: bool,
    lanes: JoinSet<Outcome>,
    /// The keys whose outcome is not written yet.
    in_flight: HashMap<i64, Load>,
    last_busy: Instant,
    next_release: Instant,
    next_move: Instant,
    has_more_due: bool,
}

#[derive(Default)]
struct Load {
    rows: i64,
    bytes: i64,
}

/// The result of a lane.
struct Outcome {
    key: i64,
    published: Vec<Row>,
    /// The rows to park, of which the first is the cause.
    remaining: Vec<Row>,
    /// `None` if no rows remain, or if they stay ready.
    obstacle: Option<Obstacle>,
}

struct Obstacle {
    waits_for: String,
    refusal: Option<String>,
}

struct Row {
    number: i64,
    key: i64,
    /// The reason for which the row was last parked.
    waited_for: Option<String>,
    /// The reason for which it must be parked now.
    waits_for: Option<String>,
    name: String,
    id: String,
    cause: Option<String>,
    trace: TraceContext,
    schema: Option<String>,
    headers: Option<String>,
    data: String,
}

impl Relay<'_> {
    /// Writes the outcomes of lanes and starts new ones. Returns whether it found rows.
    async fn step(
        &mut self,
        ended: Vec<Result<Outcome, tokio::task::JoinError>>,
    ) -> sqlx::Result<bool> {
        let ended = ended.into_iter().collect::<Result<Vec<_>, _>>();
        self.write(&ended.map_err(std::io::Error::from)?).await?;
        if self.broker.health().connection.is_some_and(|state| !state.is_connected()) {
            // Another replica may still reach the broker.
            self.lanes = JoinSet::new();
            self.in_flight.clear();
            return self.unlock().await.map(|()| false);
        }
        if !self.try_lock().await? {
            return Ok(false);
        }
        if Instant::now() >= self.next_release {
            self.release_oldest().await?;
        }
        self.move_due().await?;
        let rows = self.start_lanes().await?;
        if rows == BATCH_ROWS {
            // This read skips the keys of the first, so their backlog does not delay other keys.
            self.start_lanes().await?;
        }
        if !self.in_flight.is_empty() {
            self.last_busy = Instant::now();
        } else if self.last_busy.elapsed() > LINGER {
            self.unlock().await?;
        }
        Ok(rows > 0)
    }

    async fn move_due(&mut self) -> sqlx::Result<()> {
        let schedule = &self.outbox.0.schedule;
        let can_continue = self.has_more_due && self.rows_in_flight() < DUE_ROWS;
        if can_continue || Instant::now() >= self.next_move || schedule.has_test_clock() {
            self.has_more_due =
                schedule.move_due(&mut self.connection, DUE_ROWS).await? == DUE_ROWS;
            self.next_move = Instant::now() + DUE_INTERVAL;
        }
        Ok(())
    }

    fn rows_in_flight(&self) -> i64 {
        self.in_flight.values().map(|load| load.rows).sum()
    }

    async fn try_lock(&mut self) -> sqlx::Result<bool> {
        if !self.has_lock {
            let lock = sqlx::query_scalar("SELECT pg_try_advisory_lock($1)").bind(self.lock);
            self.has_lock = lock.fetch_one(&mut self.connection).await?;
        }
        Ok(self.has_lock)
    }

    /// Gives up the lock. Without one, this still keeps the session from timing out.
    async fn unlock(&mut self) -> sqlx::Result<()> {
        self.has_lock = false;
        self.connection.execute(sqlx::query("SELECT pg_advisory_unlock_all()")).await.map(drop)
    }

    /// Reads the oldest ready rows whose keys are not in flight, and returns their number.
    async fn start_lanes(&mut self) -> sqlx::Result<i64> {
        let free_rows = MAX_ROWS - self.rows_in_flight();
        let free_bytes = MAX_BYTES - self.in_flight.values().map(|load| load.bytes).sum::<i64>();
        let sql =
            "SELECT number, key, waits_for, name, id, cause, traceparent, tracestate, baggage,
                schema, headers, data, coalesce(
                    (SELECT waits_for FROM _mesh.outbox
                    WHERE parked AND key = next.key AND position < next.position
                    ORDER BY position DESC LIMIT 1),
                    (SELECT waits_for FROM _mesh.outbox
                    WHERE parked AND module = $1 AND waits_for = next.name
                        AND position < next.position
                    ORDER BY position DESC LIMIT 1)) AS obstacle
            FROM (
                SELECT *, sum(octet_length(data))
                    OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) - octet_length(data) AS before
                FROM _mesh.outbox
                WHERE module = $1 AND NOT parked AND position IS NOT NULL
                    AND key NOT IN (SELECT unnest($2))
                ORDER BY position LIMIT $3
            ) AS next
            WHERE before < $4 ORDER BY position";
        let query = sqlx::query(sql)
            .bind(&self.outbox.0.module)
            .bind(Vec::from_iter(self.in_flight.keys().copied()))
            .bind(free_rows.min(BATCH_ROWS))
            .bind(free_bytes)
            .try_map(|row| Row::decode(&row));
        let mut lanes = BTreeMap::<_, Vec<_>>::new();
        let mut count = 0;
        for row in query.fetch_all(&mut self.connection).await? {
            count += 1;
            let load = self.in_flight.entry(row.key).or_default();
            load.rows += 1;
            load.bytes += i64::try_from(row.data.len()).unwrap_or(MAX_BYTES);
            lanes.entry(row.key).or_default().push(row);
        }
        for (key, rows) in lanes {
            self.lanes.spawn(run_lane(self.broker.clone(), key, rows));
        }
        Ok(count)
    }

    /// Deletes the published rows, parks the others, and releases their successors.
    async fn write(&mut self, outcomes: &[Outcome]) -> sqlx::Result<()> {
        let mut published = Vec::new();
        let mut parked = Vec::new();
        let mut releases = BTreeMap::<&str, i64>::new();
        for Outcome { key, published: done, remaining, obstacle } in outcomes {
            self.in_flight.remove(key);
            published.extend(done.iter().map(|row| row.number));
            let mut moved_on = Vec::from_iter(done);
            if let Some(Obstacle { waits_for, refusal }) = obstacle {
                let mut refusal = refusal.as_deref();
                parked.extend(remaining.iter().map(|row| (row.number, waits_for, refusal.take())));
                let has_new_reason = |row: &&Row| row.waited_for.as_ref() != Some(waits_for);
                moved_on.extend(remaining.iter().filter(has_new_reason));
            }
            for reason in moved_on.into_iter().filter_map(|row| row.waited_for.as_deref()) {
                *releases.entry(reason).or_default() += 2;
            }
        }

        if !published.is_empty() {
            // If the server loses this commit, the events are only published again.
            let sql = "DELETE FROM _mesh.outbox WHERE number = ANY ($1)
                AND (SELECT set_config('synchronous_commit', 'off', true)) = 'off'";
            self.connection.execute(sqlx::query(sql).bind(published)).await?;
        }
        if !parked.is_empty() {
            let sql = "UPDATE _mesh.outbox SET parked = true,
                    waits_for = $2[array_position($1, number)],
                    refusal = $3[array_position($1, number)]
                WHERE number = ANY ($1::bigint[])";
            let query = sqlx::query(sql)
                .bind(column(&parked, |row| row.0))
                .bind(column(&parked, |row| row.1.as_str()))
                .bind(column(&parked, |row| row.2));
            self.connection.execute(query).await?;
        }
        for (reason, count) in releases {
            let sql = "UPDATE _mesh.outbox SET parked = false WHERE refusal IS NULL AND number = ANY (
                ARRAY(SELECT number FROM _mesh.outbox WHERE parked AND module = $1 AND waits_for = $2
                    ORDER BY position LIMIT $3))";
            let query = sqlx::query(sql).bind(&self.outbox.0.module).bind(reason).bind(count);
            self.connection.execute(query).await?;
        }
        Ok(())
    }

    /// Releases the oldest row of each reason, with one index lookup for each.
    async fn release_oldest(&mut self) -> sqlx::Result<()> {
        let sql = "WITH RECURSIVE oldest (number, waits_for) AS (
                SELECT NULL::bigint, ''
                UNION ALL
                SELECT next.* FROM oldest, LATERAL (
                    SELECT number, waits_for FROM _mesh.outbox
                    WHERE parked AND module = $1 AND waits_for > oldest.waits_for
                    ORDER BY waits_for, position LIMIT 1) AS next)
            UPDATE _mesh.outbox SET parked = false
            WHERE number = ANY (ARRAY(SELECT number FROM oldest)) AND refusal IS NULL";
        self.connection.execute(sqlx::query(sql).bind(&self.outbox.0.module)).await?;
        self.next_release = Instant::now() + RELEASE_INTERVAL;
        Ok(())
    }
}

/// Publishes the rows of one key in order, up to the first that fails or must wait.
async fn run_lane(broker: Broker, key: i64, mut rows: Vec<Row>) -> Outcome {
    let mut count = 0;
    let mut obstacle = None;
    for row in &rows {
        if let Some(waits_for) = row.waits_for.clone() {
            obstacle = Some(Obstacle { waits_for, refusal: None });
            break;
        }
        if let Err(error) = row.publish(&broker).await {
            obstacle = row.obstacle(&*error);
            break;
        }
        count += 1;
    }
    let remaining = rows.split_off(count);
    Outcome { key, published: rows, remaining, obstacle }
}

impl Row {
    fn decode(row: &PgRow) -> sqlx::Result<Self> {
        let mut trace = TraceContext::default();
        trace.traceparent = row.try_get("traceparent")?;
        trace.tracestate = row.try_get("tracestate")?;
        trace.baggage = row.try_get("baggage")?;
        Ok(Self {
            number: row.try_get("number")?,
            key: row.try_get("key")?,
            waited_for: row.try_get("waits_for")?,
            waits_for: row.try_get("obstacle")?,
            name: row.try_get("name")?,
            id: row.try_get("id")?,
            cause: row.try_get("cause")?,
            // An invalid trace would otherwise keep the event from being published.
            trace: trace.sanitised(),
            schema: row.try_get("schema")?,
            headers: row.try_get("headers")?,
            data: row.try_get("data")?,
        })
    }

    async fn publish(&self, broker: &Broker) -> mesh_service::Result {
        let mut event = OutgoingEvent::try_from(self.name.as_str())?.id(EventId::new(&self.id)?);
        if let Some(cause) = &self.cause {
            event = event.caused_by(EventId::new(cause)?);
        }
        if !self.trace.is_empty() {
            event = event.trace_context(self.trace.clone());
        }
        if let Some(schema) = &self.schema {
            event = event.schema(schema);
        }
        if let Some(headers) = &self.headers {
            event = event.extra_headers(decode_headers(headers)?);
        }
        let data: &RawValue = serde_json::from_str(&self.data)?;
        broker.publish(event, data).await?;
        Ok(())
    }

    /// Logs a failure, and returns what the row must wait for.
    fn obstacle(&self, error: &(dyn std::error::Error + 'static)) -> Option<Obstacle> {
        let is_permanent = match error.downcast_ref() {
            Some(PublishError::Transport(error)) if error.kind() == ErrorKind::Closed => {
                return None;
            }
            Some(PublishError::Transport(error)) => {
                matches!(error.kind(), ErrorKind::TooLarge | ErrorKind::Invalid)
            }
            Some(PublishError::DuplicateId { .. }) => false,
            // The row itself is invalid.
            _ => true,
        };
        let Self { name, id, .. } = self;
        let error = Printable(&error_chain(error)).to_string();
        if is_permanent {
            tracing::error!(name, id, error, "keeping a refused event, and later ones of its key");
            Some(Obstacle { waits_for: format!("#{id}"), refusal: Some(error) })
        } else {
            tracing::warn!(name, id, error, "cannot publish an event of the outbox yet");
            Some(Obstacle { waits_for: name.clone(), refusal: None })
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::port::{Operation, TransportError};

    use super::*;

    #[test]
    fn denial_full_stream_and_timeout_are_not_permanent() {
        let row = Row {
            number: 1,
            key: 1,
            waited_for: None,
            waits_for: None,
            name: "placed".to_owned(),
            id: "e1".to_owned(),
            cause: None,
            trace: TraceContext::default(),
            schema: None,
            headers: None,
            data: "{}".to_owned(),
        };
        let is_permanent = |kind| {
            let error = PublishError::from(TransportError::new(kind, Operation::Append));
            row.obstacle(&error).unwrap().refusal.is_some()
        };
        assert!(is_permanent(ErrorKind::TooLarge));
        for kind in [
            ErrorKind::Denied,
            ErrorKind::Full,
            ErrorKind::TimedOut,
            ErrorKind::NotFound,
            ErrorKind::NoQuorum,
        ] {
            assert!(!is_permanent(kind), "{kind}");
        }
    }
}
