#![doc = include_str!("../README.md")]

mod attachment;
mod database;
mod delayed;
mod event;
mod inbox;
mod outbox;
mod relay;
mod store;
mod transactions;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use database::migrate;
pub use event::PublishOptions;
pub use inbox::{InboxHandler, Transaction, inbox};
use mesh_core::dead_letter::DeadLetter;
use mesh_core::topology::EventLimits;
use mesh_service::Service;
pub use outbox::{Backlog, Outbox, RefusedEvent};
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;
pub use store::PostgresStore;

use crate::attachment::Attachment;
use crate::delayed::Schedule;

/// What `mesh runtime` shares with typed services.
#[doc(hidden)]
pub mod internal {
    pub use crate::attachment::{Attachment, Statement};
    pub use crate::database::{SessionError, probe};
}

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
    /// The role lacks privileges in the schema `_mesh`.
    #[error(
        "the database role lacks privileges; as the owner of the schema `_mesh`, run: {grants}"
    )]
    Privileges {
        /// The statements that grant them.
        grants: String,
    },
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
    // The service will only print its manifest, which must not change the database.
    if std::env::var_os("MESH_PRINT_MANIFEST").is_some_and(|value| value == "1") {
        let schedule = Schedule::unused(manifest.name.to_string());
        return Ok((service, Outbox::new(pool.clone(), &manifest, schedule)));
    }
    let attachment = Attachment::open(pool, &options, &manifest).await?;
    let (store, outbox) = (Arc::clone(&attachment.store), attachment.outbox.clone());
    Ok((service.dedup_store(store).extension(attachment), outbox))
}
