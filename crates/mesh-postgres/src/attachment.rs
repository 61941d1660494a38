//! The store and the relay of one process, which a Rust service or `mesh runtime` runs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_core::event::EventId;
use mesh_core::json::JsonText;
use mesh_core::name::EventName;
use mesh_core::port::Clock;
use mesh_core::store::Fingerprint;
use mesh_manifest::ModuleManifest;
use mesh_sdk::{Broker, HandlerContext, PublishError, ReceivedEvent};
use mesh_service::{Client, Extension};
use sqlx::PgPool;

use crate::database::Connector;
use crate::delayed::Schedule;
use crate::event::NewEvent;
use crate::inbox::{handler_name, record_key};
use crate::transactions::Transactions;
use crate::{Error, Options, Outbox, PostgresStore, PublishOptions, relay};

/// What [`attach`](crate::attach) adds to a service.
#[derive(Debug)]
pub struct Attachment {
    pub(crate) pool: PgPool,
    connector: Connector,
    /// The service's deduplication store.
    pub store: Arc<PostgresStore>,
    pub(crate) outbox: Outbox,
    pub(crate) transactions: Transactions,
}

/// A statement that an application runs with its own driver.
#[derive(Debug)]
pub struct Statement {
    /// The text, with the placeholders `$1`, `$2` and so on, each once and in order.
    pub sql: &'static str,
    /// The values of the placeholders.
    pub parameters: Vec<Option<String>>,
}

impl Attachment {
    /// Migrates the database, and opens the store.
    ///
    /// # Errors
    /// Fails like [`PostgresStore::open`].
    pub async fn open(
        pool: &PgPool,
        options: &Options,
        manifest: &ModuleManifest,
    ) -> Result<Self, Error> {
        let store = Arc::new(PostgresStore::open(pool, options).await?);
        let schedule = Schedule::open(pool, manifest.name.to_string()).await?;
        Ok(Self {
            pool: pool.clone(),
            connector: Connector::new(pool, options),
            outbox: Outbox::new(pool.clone(), manifest, schedule),
            transactions: Transactions::new(pool, store.shared.owner),
            store,
        })
    }

    /// Returns the relay, which runs until it is dropped.
    pub fn relay(&self, broker: &Broker) -> BoxFuture<'static, ()> {
        self.outbox.0.broker.get_or_init(|| broker.clone());
        Box::pin(relay::run(self.outbox.clone(), self.connector.clone(), broker.clone()))
    }

    /// Returns the statement that adds a declared event to the outbox.
    ///
    /// # Errors
    /// Fails if no broker would accept the event.
    pub fn outbox_statement(
        &self,
        key: &str,
        name: &EventName,
        data: JsonText,
        context: HandlerContext,
        options: PublishOptions,
    ) -> Result<Statement, PublishError> {
        let event = self.outbox.new_event(key, name.as_str(), data, context, options)?;
        self.outbox.wake_relay();
        let parameters = event.into_parameters(&self.outbox.0.module).into();
        Ok(Statement { sql: NewEvent::SQL, parameters })
    }

    /// Returns the statement that cancels a delayed event.
    #[must_use]
    pub fn cancel_statement(&self, name: &EventName, id: &EventId) -> Statement {
        let parameters = [&self.outbox.0.module, name.as_str(), id.as_str()];
        Statement { sql: Outbox::CANCEL, parameters: parameters.map(|it| Some(it.into())).into() }
    }

    /// Returns the argument of `_mesh.inbox` for a run of the handler of `pattern`, unless that is invalid.
    #[must_use]
    pub fn inbox_ticket(&self, pattern: &str, event: &ReceivedEvent) -> Option<String> {
        let key = u128::from_be_bytes(record_key(handler_name(pattern)?, event));
        let fingerprint = Fingerprint::of(&event.event).to_bits();
        let shared = &self.store.shared;
        Some(format!("{key:032x} {fingerprint} {} {}", shared.retention.as_secs(), shared.owner))
    }

    /// Returns a future that tells whether the store has lost its session since this call. A handler
    /// that has failed meanwhile has probably lost its connection too.
    pub fn watch_for_outage(&self) -> impl Future<Output = bool> + Send + '_ {
        let mut connected = self.store.shared.connected.subscribe();
        async move {
            // The store takes up to a second to notice a loss, but its lock is free at once.
            let sql = "SELECT pg_try_advisory_xact_lock($1)";
            let is_free = sqlx::query_scalar(sql).bind(self.store.shared.owner);
            tokio::select! {
                biased;
                _ = connected.changed() => true,
                is_free = is_free.fetch_one(&self.pool) => is_free.unwrap_or(true),
            }
        }
    }

    /// Returns whether the store has no call in progress.
    #[must_use]
    pub fn is_store_idle(&self) -> bool {
        self.store.is_idle()
    }
}

impl Extension for Attachment {
    fn start(&self, client: &Client) -> BoxFuture<'static, ()> {
        self.relay(client.broker())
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
            // An event moves from the first table to the second, so this order cannot miss it.
            self.store.is_idle()
                && self.next_timer().await != Some(Duration::ZERO)
                && matches!(self.outbox.next_position().await, Ok(None))
        })
    }

    fn use_test_clock(&self, clock: Arc<dyn Clock>) {
        self.outbox.0.schedule.use_test_clock(clock);
    }

    fn next_timer(&self) -> BoxFuture<'_, Option<Duration>> {
        // An error must not let a test skip an event.
        let next = self.outbox.0.schedule.next_due(&self.pool);
        Box::pin(async { next.await.unwrap_or(Some(Duration::ZERO)) })
    }
}
