//! An event on its way into the outbox, and the statement that adds it.

use std::time::{Duration, SystemTime};

use mesh_core::event::{EventId, ExtraHeaders};
use mesh_core::json::JsonText;
use mesh_sdk::HandlerContext;
use sqlx::{Executor as _, PgConnection};

use crate::database::column;
use crate::delayed::Due;

/// The settings of one event, for [`Outbox::publish_with`](crate::Outbox::publish_with) and
/// [`Transaction::publish_with`](crate::Transaction::publish_with).
///
/// ```
/// # use {mesh_postgres::PublishOptions, std::time::Duration};
/// let options = PublishOptions::new().id("order-7".parse()?).delay(Duration::from_mins(10));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct PublishOptions {
    pub(crate) id: Option<EventId>,
    pub(crate) schema: Option<String>,
    pub(crate) headers: ExtraHeaders,
    pub(crate) due: Option<Due>,
}

impl PublishOptions {
    /// Returns the defaults: a random ID, no headers and no delay.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the ID, which must be unique among the events of one name.
    pub fn id(self, id: EventId) -> Self {
        Self { id: Some(id), ..self }
    }

    /// Sets the version of the data's schema.
    pub fn schema(self, version: impl Into<String>) -> Self {
        Self { schema: Some(version.into()), ..self }
    }

    /// Sets the sender's own headers, such as `x-tenant`.
    pub fn headers(self, headers: ExtraHeaders) -> Self {
        Self { headers, ..self }
    }

    /// Holds the event back until `time`, by the database's clock. This replaces a delay.
    pub fn at(self, time: SystemTime) -> Self {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Self { due: Some(Due::At(since_epoch)), ..self }
    }

    /// Holds the event back for `delay`, from when it is written. This replaces a time.
    pub fn delay(self, delay: Duration) -> Self {
        Self { due: Some(Due::After(delay)), ..self }
    }
}

/// A valid event that is not in a table yet.
#[derive(Debug)]
pub(crate) struct NewEvent {
    pub(crate) key: i64,
    /// Without the module.
    pub(crate) name: String,
    pub(crate) id: EventId,
    pub(crate) context: HandlerContext,
    pub(crate) schema: Option<String>,
    /// `None` if there are none.
    pub(crate) headers: Option<String>,
    pub(crate) due: Option<Due>,
    pub(crate) data: JsonText,
}

impl NewEvent {
    pub(crate) const SQL: &str =
        "SELECT _mesh.publish($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13) AS id";

    /// Returns whether `_mesh.finish_inbox` can add the event, which saves a statement.
    pub(crate) fn is_plain(&self) -> bool {
        self.schema.is_none() && self.headers.is_none() && self.due.is_none()
    }

    /// Returns the parameters of [`SQL`](Self::SQL).
    pub(crate) fn into_parameters(self, module: &str) -> [Option<String>; 13] {
        let Self { key, name, id, context, schema, headers, due, data } = self;
        let [at, delay] = due.map_or([None; 2], Due::to_parameters);
        [
            Some(module.to_owned()),
            Some(name),
            Some(key.to_string()),
            Some(id.to_string()),
            context.cause.map(|id| id.to_string()),
            context.trace.traceparent,
            context.trace.tracestate,
            context.trace.baggage,
            schema,
            headers,
            at.map(|millis| millis.to_string()),
            delay.map(|millis| millis.to_string()),
            Some(data.as_str().to_owned()),
        ]
    }

    pub(crate) async fn insert(self, to: &mut PgConnection, module: &str) -> sqlx::Result<()> {
        let parameters = self.into_parameters(module).into_iter();
        let query = parameters.fold(sqlx::query(Self::SQL), sqlx::query::Query::bind);
        to.execute(query).await.map(drop)
    }

    /// Adds events in their order, with one statement.
    pub(crate) async fn insert_all(
        events: Vec<Self>,
        to: &mut PgConnection,
        module: &str,
    ) -> sqlx::Result<()> {
        let rows = Vec::from_iter(events.into_iter().map(|event| event.into_parameters(module)));
        let sql = "SELECT _mesh.publish(a, b, c, d, e, f, g, h, i, j, k, l, m)
            FROM unnest($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)
                AS event (a, b, c, d, e, f, g, h, i, j, k, l, m)";
        let columns = (0..13).map(|index| column(&rows, |row| row[index].as_deref()));
        to.execute(columns.fold(sqlx::query(sql), sqlx::query::Query::bind)).await.map(drop)
    }
}

/// Returns the column `headers`.
pub(crate) fn encode_headers(headers: &ExtraHeaders) -> Option<String> {
    let pairs = Vec::from_iter(headers.iter());
    (!pairs.is_empty()).then(|| serde_json::json!(pairs).to_string())
}

pub(crate) fn decode_headers(column: &str) -> serde_json::Result<ExtraHeaders> {
    let pairs: Vec<(String, String)> = serde_json::from_str(column)?;
    Ok(ExtraHeaders::read(pairs.iter().map(|(name, value)| (&**name, &**value))))
}
