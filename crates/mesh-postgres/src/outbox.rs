//! Adds events to transactions, and reports on those that are not published yet.

use std::any::type_name;
use std::collections::HashSet;
use std::fmt::Display;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_core::event::{self, EventId, encode_header};
use mesh_core::json::JsonText;
use mesh_core::message::HeaderValue;
use mesh_core::port::{ErrorKind, Operation, TransportError};
use mesh_core::time::Timestamp;
use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, HandlerContext, PublishError};
use mesh_service::Event;
use serde::Serialize;
use sqlx::{Executor as _, PgConnection, PgPool};
use tokio::sync::Notify;

use crate::database::hash_number;
use crate::delayed::{Schedule, real_time};
use crate::event::{NewEvent, encode_headers};
use crate::{Error, PublishOptions};

const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The events of one module that have been committed and not yet published.
///
/// [`attach`](crate::attach) returns it. Clones are cheap, and work while the service is not running.
#[derive(Debug, Clone)]
pub struct Outbox(pub(crate) Arc<Inner>);

#[derive(Debug)]
pub(crate) struct Inner {
    pool: PgPool,
    pub(crate) module: String,
    /// The declared events, without the module.
    emits: HashSet<String>,
    pub(crate) schedule: Schedule,
    /// Set when the service starts.
    pub(crate) broker: OnceLock<Broker>,
    pub(crate) activity: Notify,
    /// Whether no relay, in this process or another, is publishing the waiting events.
    pub(crate) is_stalled: AtomicBool,
}

/// The number of events in an [`Outbox`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// All events that are not published yet, except delayed ones that are still waiting.
    pub events: u64,
    /// The events that the broker has [refused](Outbox::refused).
    pub refused: u64,
    /// The age of the oldest event, or zero.
    pub oldest: Duration,
}

/// An event that the broker has refused permanently.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RefusedEvent {
    /// The ID of the event.
    pub id: String,
    /// The name of the event, without the module.
    pub name: String,
    /// The JSON data.
    pub data: String,
    /// The reason for the refusal.
    pub error: String,
}

impl Outbox {
    pub(crate) const CANCEL: &str = "SELECT _mesh.cancel($1, $2, $3) AS cancelled";

    pub(crate) fn new(pool: PgPool, manifest: &ModuleManifest, schedule: Schedule) -> Self {
        Self(Arc::new(Inner {
            pool,
            module: manifest.name.to_string(),
            emits: manifest.emits.iter().map(ToString::to_string).collect(),
            schedule,
            broker: OnceLock::new(),
            activity: Notify::new(),
            is_stalled: AtomicBool::new(false),
        }))
    }

    /// Adds an event to a transaction, and returns its ID. It is published if the transaction commits.
    ///
    /// Events with the same `key`, such as the ID of an order, are published in the order in which
    /// they were committed. Different keys are published concurrently. After a failure, an event may
    /// be published again with the same ID. It keeps the current trace and, in a handler, its cause.
    ///
    /// ```
    /// # #[derive(serde::Serialize)] struct Placed { id: i64 }
    /// # impl mesh_service::Event for Placed { const NAME: &str = "shop.placed"; }
    /// # async fn run(pool: sqlx::PgPool, outbox: mesh_postgres::Outbox) -> mesh_service::Result {
    /// let mut tx = pool.begin().await?;
    /// sqlx::query("INSERT INTO orders VALUES (7)").execute(&mut *tx).await?;
    /// outbox.publish(&mut tx, 7, &Placed { id: 7 }).await?;
    /// tx.commit().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Service`] if the event is undeclared or cannot be serialized, [`Error::TooLarge`] for
    /// more than 900 KiB of data, or [`Error::Database`].
    pub async fn publish<E: Event + Serialize>(
        &self,
        transaction: &mut PgConnection,
        key: impl Display + Send,
        event: &E,
    ) -> Result<EventId, Error> {
        self.publish_with(transaction, key, event, PublishOptions::new()).await
    }

    /// Like [`publish`](Self::publish), with a delay, an ID or headers.
    ///
    /// A delayed event is never published early. It takes its place among those of its key when the relay
    /// finds it due.
    ///
    /// ```
    /// # #[derive(serde::Serialize)] struct Expired { id: i64 }
    /// # impl mesh_service::Event for Expired { const NAME: &str = "shop.expired"; }
    /// # use {mesh_postgres::{Outbox, PublishOptions}, std::time::Duration};
    /// # async fn run(tx: &mut sqlx::PgConnection, outbox: Outbox) -> mesh_service::Result {
    /// let options = PublishOptions::new().delay(Duration::from_mins(10));
    /// let id = outbox.publish_with(tx, 7, &Expired { id: 7 }, options).await?;
    /// assert!(outbox.cancel::<Expired>(tx, id.as_str()).await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails like `publish`.
    pub async fn publish_with<E: Event + Serialize>(
        &self,
        transaction: &mut PgConnection,
        key: impl Display + Send,
        event: &E,
        options: PublishOptions,
    ) -> Result<EventId, Error> {
        let event = self.prepare(&key.to_string(), event, options)?;
        let id = event.id.clone();
        event.insert(transaction, &self.0.module).await?;
        self.wake_relay();
        Ok(id)
    }

    /// Cancels a delayed event if the transaction commits. Returns whether that was in time: `false`
    /// means that no event of this type and ID is waiting. See [`publish_with`](Self::publish_with) for
    /// an example.
    ///
    /// # Errors
    /// [`Error::Service`] if the event is undeclared, or [`Error::Database`].
    pub async fn cancel<E: Event>(
        &self,
        transaction: &mut PgConnection,
        id: &str,
    ) -> Result<bool, Error> {
        let query = sqlx::query_scalar(Self::CANCEL).bind(&self.0.module);
        Ok(query.bind(self.declared_name::<E>()?).bind(id).fetch_one(transaction).await?)
    }

    /// Serializes a typed event, with the current cause and trace.
    pub(crate) fn prepare<E: Event + Serialize>(
        &self,
        key: &str,
        event: &E,
        options: PublishOptions,
    ) -> Result<NewEvent, Error> {
        let invalid = |error: PublishError| Error::Service(error.into());
        let name = self.declared_name::<E>()?;
        let data = JsonText::from_value(event).map_err(|error| invalid(error.into()))?;
        let size = data.as_bytes().len();
        let context = self.0.broker.get().map(Broker::current_context).unwrap_or_default();
        self.new_event(key, name, data, context, options).map_err(|error| match error {
            PublishError::Transport(error) if error.kind() == ErrorKind::TooLarge => {
                Error::TooLarge { name: E::NAME, size, limit: event::Event::MAX_DATA_BYTES }
            }
            error => invalid(error),
        })
    }

    /// Refuses what the relay could never publish, and gives the event an ID if it has none.
    pub(crate) fn new_event(
        &self,
        key: &str,
        name: &str,
        data: JsonText,
        context: HandlerContext,
        PublishOptions { id, schema, headers, due }: PublishOptions,
    ) -> Result<NewEvent, PublishError> {
        let (size, limit) = (data.as_bytes().len(), event::Event::MAX_DATA_BYTES);
        if size > limit {
            let detail = format!("the event data has {size} bytes, the limit is {limit}");
            let error = TransportError::new(ErrorKind::TooLarge, Operation::Append);
            return Err(error.with_detail(detail).into());
        }
        if let Some(schema) = &schema {
            HeaderValue::new(encode_header(schema))?;
        }
        let now = Timestamp::UNIX_EPOCH.saturating_add(real_time());
        Ok(NewEvent {
            key: hash_number(&[&self.0.module, key]),
            name: name.to_owned(),
            id: id.unwrap_or_else(|| EventId::v7(now, rand::random())),
            context,
            schema,
            headers: encode_headers(&headers),
            due: due.map(|due| self.0.schedule.adjust(due)),
            data,
        })
    }

    /// Counts the events that are not published yet.
    ///
    /// # Errors
    /// [`Error::Database`].
    pub async fn backlog(&self) -> Result<Backlog, Error> {
        let sql = "SELECT count(*), count(refusal),
                greatest(extract(epoch FROM now() - min(added_at)) * 1000, 0)::bigint
            FROM _mesh.outbox WHERE module = $1";
        let query = sqlx::query_as::<_, (i64, i64, i64)>(sql).bind(&self.0.module);
        let (events, refused, oldest) = query.fetch_one(&self.0.pool).await?;
        Ok(Backlog {
            events: events.unsigned_abs(),
            refused: refused.unsigned_abs(),
            oldest: Duration::from_millis(oldest.unsigned_abs()),
        })
    }

    /// Returns the 100 oldest events that the broker has refused permanently. Each holds back the later
    /// events of its key, until it is [retried](Self::retry) or [discarded](Self::discard).
    ///
    /// ```
    /// # async fn run(outbox: mesh_postgres::Outbox) -> mesh_service::Result {
    /// for event in outbox.refused().await? {
    ///     outbox.retry(&event.id).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Database`].
    pub async fn refused(&self) -> Result<Vec<RefusedEvent>, Error> {
        let sql = "SELECT id, name, data, refusal FROM _mesh.outbox
            WHERE module = $1 AND refusal IS NOT NULL ORDER BY position LIMIT 100";
        let rows = sqlx::query_as(sql).bind(&self.0.module).fetch_all(&self.0.pool).await?;
        let to_event = |(id, name, data, error)| RefusedEvent { id, name, data, error };
        Ok(rows.into_iter().map(to_event).collect())
    }

    /// Makes the relay try a [refused](Self::refused) event again. Returns whether there was one.
    ///
    /// # Errors
    /// [`Error::Database`].
    pub async fn retry(&self, id: &str) -> Result<bool, Error> {
        let sql = "UPDATE _mesh.outbox SET refusal = NULL
            WHERE module = $1 AND id = $2 AND refusal IS NOT NULL";
        self.resolve(sql, id).await
    }

    /// Deletes a [refused](Self::refused) event. Returns whether there was one.
    ///
    /// # Errors
    /// [`Error::Database`].
    pub async fn discard(&self, id: &str) -> Result<bool, Error> {
        let sql = "DELETE FROM _mesh.outbox WHERE module = $1 AND id = $2 AND refusal IS NOT NULL";
        self.resolve(sql, id).await
    }

    async fn resolve(&self, sql: &'static str, id: &str) -> Result<bool, Error> {
        let result = self.0.pool.execute(sqlx::query(sql).bind(&self.0.module).bind(id)).await?;
        Ok(result.rows_affected() > 0)
    }

    /// Waits until a relay has published or parked the events that are committed now.
    pub(crate) async fn flush(&self) -> sqlx::Result<()> {
        let sql = "SELECT max(position) FROM _mesh.outbox
            WHERE module = $1 AND NOT parked AND position <= $2";
        let mut newest = Some(i64::MAX);
        while let Some(limit) = newest {
            self.wake_relay();
            tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
            let query = sqlx::query_scalar(sql).bind(&self.0.module).bind(limit);
            newest = query.fetch_one(&self.0.pool).await?;
        }
        Ok(())
    }

    /// Returns the position of the oldest event that no relay has published or parked yet.
    pub(crate) async fn next_position(&self) -> sqlx::Result<Option<i64>> {
        let sql = "SELECT min(position) FROM _mesh.outbox
            WHERE module = $1 AND NOT parked AND waits_for IS NULL";
        sqlx::query_scalar(sql).bind(&self.0.module).fetch_one(&self.0.pool).await
    }

    /// Tells the relay that a commit has happened, or is about to.
    pub(crate) fn wake_relay(&self) {
        self.0.activity.notify_one();
    }

    pub(crate) fn declared_name<E: Event>(&self) -> Result<&'static str, Error> {
        let name = E::NAME.strip_prefix(&self.0.module).and_then(|rest| rest.strip_prefix('.'));
        name.filter(|name| self.0.emits.contains(*name)).ok_or_else(|| {
            let type_name = type_name::<E>();
            mesh_service::Error::Undeclared { name: E::NAME, method: "emits", type_name }.into()
        })
    }
}
