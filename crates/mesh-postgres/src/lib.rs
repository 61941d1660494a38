#![doc = include_str!("../README.md")]

mod database;
mod inbox;
mod outbox;
mod relay;
mod store;
mod transactions;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub use database::migrate;
use futures_util::future::BoxFuture;
pub use inbox::{InboxHandler, Transaction, inbox};
use mesh_core::dead_letter::DeadLetter;
use mesh_core::topology::EventLimits;
use mesh_service::{Client, Extension, Service};
pub use outbox::{Backlog, Outbox, RefusedEvent};
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;
pub use store::PostgresStore;

use crate::database::Connector;
use crate::transactions::Transactions;

/// An error from preparing the database or using the outbox.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The service is invalid, or an event is undeclared or cannot be serialized.
    #[error(transparent)]
    Service(#[from] mesh_service::Error),
    /// The data of an event is larger than any broker accepts.
    #[error("{name} has {size} bytes of data, and the limit is {limit}")]
    TooLarge {
        /// The name of the event.
        name: &'static str,
        /// The size of its JSON, in bytes.
        size: usize,
        /// The largest allowed size, in bytes.
        limit: usize,
    },
    /// The tables cannot be created or updated.
    #[error("cannot migrate the schema `_mesh`: {0}")]
    Migrate(sqlx::Error),
    /// The store cannot open its own connection, or that connection leads to a pooler.
    #[error(
        "cannot open a session: {0}; behind a connection pooler, set `Options::direct` to the \
         same database without the pooler"
    )]
    Connect(sqlx::Error),
    /// A statement failed.
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

/// Prints the message, because Rust uses `Debug` for an error that `main` returns.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The settings of [`attach_with`] and [`PostgresStore::open`].
#[derive(Clone)]
pub struct Options {
    /// How long the bus keeps an event: `max_age` in the mesh file. Handled events are remembered
    /// for twice this time plus 30 days, which covers an event, its dead letter for as long as it can be
    /// replayed without a flag, and its replay.
    /// Default and maximum: 90 days.
    pub max_event_age: Duration,
    /// Where the store and the relay open their two connections, which hold session locks and so
    /// must bypass a connection pooler. Default: the options of the pool.
    pub direct: Option<PgConnectOptions>,
}

impl Options {
    fn retention(&self) -> Duration {
        self.max_event_age.min(EventLimits::MAX_AGE) * 2 + DeadLetter::SAFE_REPLAY_AGE
    }
}

impl Default for Options {
    fn default() -> Self {
        Self { max_event_age: EventLimits::MAX_AGE, direct: None }
    }
}

/// Omits the connection options, which contain a password.
impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("max_event_age", &self.max_event_age)
            .finish_non_exhaustive()
    }
}

/// [Migrates](migrate) the database, and gives `service` the [shared store](PostgresStore),
/// transactions for its [`inbox`] handlers, and a relay for the returned [`Outbox`].
///
/// Call it after declaring what the service emits. See the [crate's documentation](crate) for an
/// example.
///
/// # Errors
/// [`Error::Service`] if the service is invalid, and otherwise fails like [`PostgresStore::open`].
pub async fn attach<S: Send + Sync + 'static>(
    service: Service<S>,
    pool: &PgPool,
) -> Result<(Service<S>, Outbox), Error> {
    attach_with(service, pool, Options::default()).await
}

/// Like [`attach`], with other than the default options.
///
/// # Errors
/// Fails like [`attach`].
pub async fn attach_with<S: Send + Sync + 'static>(
    service: Service<S>,
    pool: &PgPool,
    options: Options,
) -> Result<(Service<S>, Outbox), Error> {
    let manifest = service.manifest()?;
    let outbox = Outbox::new(pool.clone(), &manifest);
    // The service will only print its manifest, which must not change the database.
    if std::env::var_os("MESH_PRINT_MANIFEST").is_some_and(|value| value == "1") {
        return Ok((service, outbox));
    }
    let store = Arc::new(PostgresStore::open(pool, &options).await?);
    let database = Database {
        pool: pool.clone(),
        connector: Connector::new(pool, &options),
        store: Arc::clone(&store),
        outbox: outbox.clone(),
        transactions: Transactions::new(pool, store.shared.owner),
    };
    Ok((service.dedup_store(store).extension(database), outbox))
}

/// What [`attach`] adds to a service.
#[derive(Debug)]
struct Database {
    pool: PgPool,
    connector: Connector,
    store: Arc<PostgresStore>,
    outbox: Outbox,
    transactions: Transactions,
}

impl Extension for Database {
    fn start(&self, client: &Client) -> BoxFuture<'static, ()> {
        self.outbox.0.broker.get_or_init(|| client.broker().clone());
        Box::pin(relay::run(self.outbox.clone(), self.connector.clone(), client.broker().clone()))
    }

    fn flush(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Err(error) = self.outbox.flush().await {
                tracing::warn!(%error, "cannot flush the outbox");
            }
        })
    }

    fn is_healthy(&self) -> bool {
        self.store.is_connected() && !self.outbox.0.is_stalled.load(Ordering::Relaxed)
    }

    fn is_idle(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            self.outbox.wake_relay();
            self.store.is_idle() && matches!(self.outbox.next_position().await, Ok(None))
        })
    }
}
