//! Handlers that run in a transaction.
//!
//! The last statement of the transaction marks the event as processed in the store's table, unless
//! it already is. Of two transactions for one event, the second therefore rolls back.

use std::fmt;
use std::time::Duration;

use mesh_core::event::{EventId, EventPattern};
use mesh_core::store::{DedupKey, Fingerprint};
use mesh_core::subject::Filter;
use mesh_sdk::ReceivedEvent;
use mesh_service::{Context, Event, Failure, Handler, Result};
use serde::Serialize;
use sqlx::PgConnection;
use tokio::time::sleep;

use crate::attachment::Attachment;
use crate::database::column;
use crate::event::NewEvent;
use crate::store::{Digest, UPKEEP_INTERVAL, digest};
use crate::transactions::Lease;
use crate::{Error, Outbox, PublishOptions};

/// How long the store may take to notice an outage that has hit a handler.
const NOTICE_TIME: Duration = UPKEEP_INTERVAL.saturating_mul(2);

/// The transaction of an [`inbox`] handler. `S` is the service's state.
pub struct Transaction<S = ()> {
    lease: Lease,
    context: Context<S>,
    outbox: Outbox,
    events: Vec<NewEvent>,
}

impl<S: Send + Sync> Transaction<S> {
    /// Returns the connection on which to run statements. See [`inbox`] for an example.
    pub fn connection(&mut self) -> &mut PgConnection {
        &mut self.lease.transaction
    }

    /// Adds an event that is published if the transaction commits, after earlier events with the same
    /// `key`. See [`inbox`] for an example.
    ///
    /// # Errors
    /// Fails like [`Outbox::publish`] if the event is undeclared, invalid or too large.
    pub fn publish<E>(&mut self, key: impl fmt::Display, event: &E) -> Result<(), Error>
    where
        E: Event + Serialize,
    {
        self.publish_with(key, event, PublishOptions::new()).map(drop)
    }

    /// Like [`publish`](Self::publish), with a delay, an ID or headers. Returns the event's ID.
    ///
    /// # Errors
    /// Fails like `publish`.
    pub fn publish_with<E: Event + Serialize>(
        &mut self,
        key: impl fmt::Display,
        event: &E,
        options: PublishOptions,
    ) -> Result<EventId, Error> {
        let event = self.outbox.prepare(&key.to_string(), event, options)?;
        Ok(self.events.push_mut(event).id.clone())
    }

    /// Cancels a delayed event if the transaction commits, and returns whether that was in time.
    ///
    /// # Errors
    /// Fails like [`Outbox::cancel`].
    pub async fn cancel<E: Event>(&mut self, id: &str) -> Result<bool, Error> {
        let name = self.outbox.declared_name::<E>()?;
        let count = self.events.len();
        self.events.retain(|it| !(it.due.is_some() && it.name == name && it.id.as_str() == id));
        let was_stored = self.outbox.cancel::<E>(&mut self.lease.transaction, id).await?;
        Ok(was_stored || self.events.len() < count)
    }

    /// Returns the state, the metadata of the event, and the means to call tools. What the context
    /// publishes is not part of the transaction.
    ///
    /// ```
    /// # fn run(tx: &mut mesh_postgres::Transaction<u32>) {
    /// let limit = *tx.context().state();
    /// # }
    /// ```
    #[must_use]
    pub fn context(&self) -> &Context<S> {
        &self.context
    }
}

impl<S> fmt::Debug for Transaction<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("context", &self.context).finish_non_exhaustive()
    }
}

/// An async function that takes a [`Transaction`] and an event `E`, and returns `Result<(), _>` with
/// any error type.
#[diagnostic::on_unimplemented(
    message = "this is not an inbox handler",
    note = "it looks like `async fn(&mut Transaction<State>, Payload) -> Result`"
)]
pub trait InboxHandler<'a, S, E>: Send + Sync + 'static {
    /// Runs the handler.
    fn call(&self, tx: &'a mut Transaction<S>, event: E) -> impl Future<Output = Result> + Send;
}

impl<'a, S: 'a, E, F, W, X> InboxHandler<'a, S, E> for F
where
    F: Fn(&'a mut Transaction<S>, E) -> W + Send + Sync + 'static,
    W: Future<Output = Result<(), X>> + Send,
    X: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    fn call(&self, tx: &'a mut Transaction<S>, event: E) -> impl Future<Output = Result> + Send {
        futures_util::TryFutureExt::map_err(self(tx, event), Into::into)
    }
}

/// Runs `handler` in a transaction, in which its writes, its events and the record of the handled
/// event commit together. An event therefore takes effect once, however often it is delivered.
///
/// An error rolls the transaction back, and has its usual effect. An outage of the database uses no
/// attempt. The service must be [attached](crate::attach), or else the handler fails.
///
/// ```
/// # use {mesh_service::{Event, Result, Service}, serde::{Deserialize, Serialize}};
/// # #[derive(Deserialize)] struct Placed { id: i64 }
/// # impl Event for Placed { const NAME: &str = "shop.placed"; }
/// # #[derive(Serialize)] struct Reserved { id: i64 }
/// # impl Event for Reserved { const NAME: &str = "stock.reserved"; }
/// use mesh_postgres::{Transaction, inbox};
///
/// async fn reserve(tx: &mut Transaction, Placed { id }: Placed) -> Result {
///     sqlx::query("INSERT INTO reservations VALUES ($1)").bind(id).execute(tx.connection()).await?;
///     Ok(tx.publish(id, &Reserved { id })?)
/// }
///
/// let stock = Service::new("stock").on(inbox(reserve)).emits::<Reserved>();
/// ```
pub fn inbox<S: Send + Sync + 'static, E: Event>(
    handler: impl for<'a> InboxHandler<'a, S, E>,
) -> impl Handler<S, E, ()> {
    Inbox { handler, name: handler_name(E::NAME) }
}

/// Returns the name under which the SDK records a handler, or `None` if the pattern is invalid, in
/// which case the service does not start.
pub(crate) fn handler_name(pattern: &str) -> Option<Filter> {
    match EventPattern::new(pattern).ok()?.filters() {
        [only] => Some(only.clone()),
        _ => Filter::new(pattern).ok(),
    }
}

/// Returns the key under which the store records the event for `handler`.
pub(crate) fn record_key(handler: Filter, received: &ReceivedEvent) -> Digest {
    digest(&DedupKey {
        consumer: received.consumer.clone(),
        handler,
        module: received.module.clone(),
        name: received.name.clone(),
        event: received.event.id().clone(),
    })
}

struct Inbox<H> {
    handler: H,
    name: Option<Filter>,
}

impl<S, E, H> Handler<S, E, ()> for Inbox<H>
where
    S: Send + Sync + 'static,
    E: Event,
    H: for<'a> InboxHandler<'a, S, E>,
{
    async fn call(&self, context: Context<S>, event: E) -> Result {
        let client = context.client().clone();
        let database: &Attachment =
            client.extension().ok_or("an inbox handler needs `mesh_postgres::attach`")?;
        let received = context.request().event().ok_or("an inbox handler serves only events")?;
        let key = record_key(self.name.clone().ok_or("the event's name is invalid")?, received);
        let fingerprint = Fingerprint::of(&received.event);

        // Without the store's lock, other processes take over the event and end this transaction.
        let mut connected = database.store.shared.connected.subscribe();
        let result = tokio::select! {
            biased;
            _ = connected.changed() => Err(unavailable("the connection was lost")),
            result = self.transact(database, &key, fingerprint, context, event) => result,
        };
        result.inspect(|()| database.store.mark_recorded(&key))
    }
}

impl<H> Inbox<H> {
    async fn transact<S: Send + Sync, E: Send>(
        &self,
        database: &Attachment,
        key: &Digest,
        fingerprint: Fingerprint,
        context: Context<S>,
        event: E,
    ) -> Result
    where
        H: for<'a> InboxHandler<'a, S, E>,
    {
        let lease = database.transactions.begin().await.map_err(unavailable)?;
        let outbox = database.outbox.clone();
        let mut tx = Transaction { lease, context, outbox, events: Vec::new() };
        let result = self.handler.call(&mut tx, event).await;
        let Transaction { mut lease, events, .. } = tx;

        let has_events = !events.is_empty();
        let recorded = match result {
            Ok(()) => record(&mut lease.transaction, database, key, fingerprint, events)
                .await
                .map_err(Into::into),
            Err(error) => Err(error),
        };
        let (error, is_connected) = match recorded {
            Ok(Record::First) => match database.transactions.commit(lease).await {
                Ok(()) => {
                    if has_events {
                        database.outbox.wake_relay();
                    }
                    return Ok(());
                }
                Err(error) => {
                    let is_connected = is_caused_by_transaction(&error);
                    (error.into(), is_connected)
                }
            },
            Ok(Record::Duplicate) => (overtaken(), lease.transaction.rollback().await.is_ok()),
            Err(error) => (error, lease.transaction.rollback().await.is_ok()),
        };
        if !is_connected {
            // In an outage, the caller cancels this wait. If only this connection was lost, the
            // handler may be the cause, so the failure counts.
            sleep(NOTICE_TIME).await;
        }
        // The commit may have succeeded after all, or the handler may have failed on the writes of
        // another replica that handled the same event.
        let sql = "SELECT fingerprint FROM _mesh.runs WHERE key = $1 AND processed";
        let processed = sqlx::query_scalar(sql).bind(key).fetch_optional(&database.pool);
        match processed.await.map_err(unavailable)?.map(Fingerprint::from_bits) {
            Some(recorded) if recorded.matches(fingerprint) => Ok(()),
            Some(_) => Err(overtaken()),
            None => Err(error),
        }
    }
}

enum Record {
    First,
    Duplicate,
}

/// Marks the handled event as processed, and adds the handler's events to the outbox.
async fn record(
    connection: &mut PgConnection,
    database: &Attachment,
    key: &Digest,
    fingerprint: Fingerprint,
    events: Vec<NewEvent>,
) -> sqlx::Result<Record> {
    // The two statements give positions at different times, so all events must take the same one.
    let (plain, others) =
        if events.iter().all(NewEvent::is_plain) { (events, vec![]) } else { (vec![], events) };
    let events = plain.as_slice();
    let sql = "SELECT _mesh.finish_inbox(
        $1, now() + make_interval(secs => $2), $3, $4, $5, $6, $7, $8, $9, $10, $11, $12)";
    let query = sqlx::query_scalar(sql)
        .bind(key)
        .bind(database.store.shared.retention.as_secs_f64())
        .bind(&database.outbox.0.module)
        .bind(column(events, |event| event.key))
        .bind(column(events, |event| event.name.as_str()))
        .bind(column(events, |event| event.id.as_str()))
        .bind(column(events, |event| event.context.cause.as_ref().map(EventId::as_str)))
        .bind(column(events, |event| event.context.trace.traceparent.as_deref()))
        .bind(column(events, |event| event.context.trace.tracestate.as_deref()))
        .bind(column(events, |event| event.context.trace.baggage.as_deref()))
        .bind(column(events, |event| event.data.as_str()))
        .bind(fingerprint.to_bits());
    let is_first = query.fetch_one(&mut *connection).await?;
    if is_first && !others.is_empty() {
        NewEvent::insert_all(others, connection, &database.outbox.0.module).await?;
    }
    Ok(if is_first { Record::First } else { Record::Duplicate })
}

/// Returns whether a commit failed on a constraint (class 23) or a conflict (class 40).
fn is_caused_by_transaction(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(|error| error.code());
    code.is_some_and(|code| code.starts_with("23") || code.starts_with("40"))
}

/// Makes the SDK ask the store again, which shows whether the event is a repeat or a conflict.
fn overtaken() -> Box<dyn std::error::Error + Send + Sync> {
    Failure::store_unavailable("another process has handled an event with this ID").into()
}

fn unavailable(cause: impl fmt::Display) -> Box<dyn std::error::Error + Send + Sync> {
    Failure::store_unavailable(format!("PostgreSQL is unavailable: {cause}")).into()
}
