//! A round trip through a transaction. `m1` records an event, updates a row and adds an event to its
//! outbox, all in one transaction on a default pool. The operation ends when `m0` receives that event.

use std::sync::Arc;

use async_nats::Subject;
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::{self, Message};
use async_trait::async_trait;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _};
use mesh_postgres::{Transaction, inbox};
use mesh_service::{Context, Event, Handle, Service};
use serde::{Deserialize, Serialize};
use sqlx::{PgConnection, PgPool};
use tokio::sync::Notify;

use super::handler::EventHandler;
use super::sdk::Connector;
use super::{EVENT_ID, nats, random_id, spawn};
use crate::Result;
use crate::load::{Client, Order};

const BOOKED: Subject = Subject::from_static("mesh.events.m1.placed");
const SCHEMA: &str = "CREATE TABLE accounts (id integer PRIMARY KEY, balance bigint);
    INSERT INTO accounts SELECT generate_series(0, 9999), 0;
    CREATE TABLE inbox (id text PRIMARY KEY, handled_at timestamptz DEFAULT now());
    CREATE TABLE outbox (position bigserial PRIMARY KEY, id text, data text)";

#[derive(Serialize, Deserialize)]
struct Booked(Order);

impl Event for Booked {
    const NAME: &str = "m1.placed";
}

async fn open(url: &str) -> Result<PgPool> {
    let pool = PgPool::connect(url).await?;
    sqlx::raw_sql(SCHEMA).execute(&pool).await?;
    Ok(pool)
}

/// Updates a random account, and returns its number.
async fn book(connection: &mut PgConnection) -> Result<i32> {
    let account = rand::random_range(0..10_000);
    let update = sqlx::query("UPDATE accounts SET balance = balance + 1 WHERE id = $1");
    update.bind(account).execute(connection).await?;
    Ok(account)
}

pub(crate) struct Services {
    sender: Handle,
    _receiver: Handle,
}

impl Services {
    pub(crate) async fn start(connector: &Connector<'_>, database: &str) -> Result<Self> {
        async fn handle(tx: &mut Transaction, order: Order) -> Result {
            let account = book(tx.connection()).await?;
            Ok(tx.publish(account, &Booked(order))?)
        }
        async fn complete(_: Context, Booked(order): Booked) -> Result {
            order.handled();
            Ok(())
        }
        let sender = Service::new("m0").emits::<Order>().on(complete);
        let receiver = Service::new("m1").on(inbox(handle)).emits::<Booked>();
        let (receiver, _) = mesh_postgres::attach(receiver, &open(database).await?).await?;
        Ok(Self {
            sender: sender.start_on(connector.connect("m0", None).await?).await?,
            _receiver: receiver.start_on(connector.connect("m1", None).await?).await?,
        })
    }
}

#[async_trait]
impl Client for Services {
    async fn publish(&self, order: &Order) -> Result {
        self.sender.client().publish(order).await?;
        Ok(())
    }
}

/// The usual inbox and outbox. It counts no attempts, and its single relay ignores commit order.
pub(crate) struct HandWritten(jetstream::Context);

impl HandWritten {
    pub(crate) async fn start(url: &str, database: &str) -> Result<Self> {
        let pool = open(database).await?;
        let committed = Arc::new(Notify::new());
        let receiver = jetstream::new(async_nats::connect(url).await?);
        let consumer: PullConsumer = receiver.get_consumer_from_stream("n1_m1", "EVENTS").await?;
        let orders = consumer.messages().await?;
        spawn(relay(pool.acquire().await?.detach(), receiver, Arc::clone(&committed)));
        let handlers = orders.err_into().map_ok(move |message| {
            let task = tokio::spawn(transact(pool.clone(), message, Arc::clone(&committed)));
            async { task.await? }
        });
        spawn(handlers.try_buffer_unordered(mesh_sdk::Broker::DEFAULT_CONCURRENCY).try_collect());

        let sender = jetstream::new(async_nats::connect(url).await?);
        let consumer: PullConsumer = sender.get_consumer_from_stream("n1_m0", "EVENTS").await?;
        let mut events = consumer.messages().await?;
        spawn(async move {
            let mut handler = EventHandler::in_memory();
            while let Some(event) = events.next().await.transpose()? {
                handler.handle([(event_id(&event).map(str::as_bytes), &*event.payload)])?;
                event.ack().await?;
            }
            Ok(())
        });
        Ok(Self(sender))
    }
}

fn event_id(message: &Message) -> Option<&str> {
    Some(message.headers.as_ref()?.get(EVENT_ID)?.as_str())
}

async fn transact(pool: PgPool, message: Message, committed: Arc<Notify>) -> Result {
    let order: Order = serde_json::from_slice(&message.payload)?;
    let mut tx = pool.begin().await?;
    let record = sqlx::query("INSERT INTO inbox VALUES ($1) ON CONFLICT DO NOTHING");
    if record.bind(event_id(&message)).execute(&mut *tx).await?.rows_affected() == 1 {
        book(&mut tx).await?;
        let add = sqlx::query("INSERT INTO outbox (id, data) VALUES ($1, $2)").bind(random_id());
        add.bind(serde_json::to_string(&order)?).execute(&mut *tx).await?;
    }
    tx.commit().await?;
    committed.notify_one();
    message.ack().await
}

async fn relay(mut db: PgConnection, bus: jetstream::Context, committed: Arc<Notify>) -> Result {
    loop {
        let read =
            sqlx::query_as("SELECT position, id, data FROM outbox ORDER BY position LIMIT 512");
        let rows: Vec<(i64, String, String)> = read.fetch_all(&mut db).await?;
        if rows.is_empty() {
            committed.notified().await;
            continue;
        }
        let positions = Vec::from_iter(rows.iter().map(|row| row.0));
        let publishes =
            rows.into_iter().map(|(_, id, data)| nats::append(&bus, BOOKED, id, data.into()));
        try_join_all(publishes).await?;
        let delete = sqlx::query("DELETE FROM outbox WHERE position = ANY ($1)");
        delete.bind(positions).execute(&mut db).await?;
    }
}

#[async_trait]
impl Client for HandWritten {
    async fn publish(&self, order: &Order) -> Result {
        nats::append(&self.0, nats::EVENT, random_id(), serde_json::to_vec(order)?).await
    }
}
