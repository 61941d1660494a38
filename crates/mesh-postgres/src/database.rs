//! Migrations, and the connections that do not belong to the application's pool.

use std::time::Duration;
use std::{fmt, io};

use mesh_core::time::Backoff;
use sha2::{Digest as _, Sha256};
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Executor as _, PgConnection, PgPool};

use crate::{Error, Options};

/// The version that the first migration creates. An older schema is refused, because its keys are
/// hashes of other fields, and every handled event would look new.
const FIRST_VERSION: i32 = 2;
const MIGRATIONS: &[&str] =
    &[include_str!("../migrations/2.sql"), include_str!("../migrations/3.sql")];

pub(crate) const RECONNECT_BACKOFF: Backoff =
    Backoff { min: Duration::from_millis(50), max: Duration::from_secs(1) };
/// How long to wait for the server before giving up a connection.
const TIMEOUT: Duration = Duration::from_secs(10);

/// These are sent at login, where a pooler refuses or drops them. `SET` would leak to its other
/// clients.
const SESSION_SETTINGS: [(&str, &str); 9] = [
    // Releases the locks of a process that is frozen or cut off.
    ("idle_session_timeout", "15s"),
    ("tcp_user_timeout", "15s"),
    ("statement_timeout", "10s"),
    ("default_transaction_isolation", "read committed"),
    // The outbox grows from nothing to a large backlog faster than its statistics follow. Every
    // statement has an index that suits it at any size.
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("enable_sort", "off"),
    ("jit", "off"),
];

/// Creates or updates the schema `_mesh`. [`attach`](crate::attach) calls this.
///
/// Any number of processes may call it at once. A current schema needs no right to change it, so a
/// deployment step can call this with a more privileged role than the service has.
///
/// ```no_run
/// # async fn run(pool: sqlx::PgPool) -> Result<(), mesh_postgres::Error> {
/// mesh_postgres::migrate(&pool).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// [`Error::Migrate`], after which nothing has changed.
pub async fn migrate(pool: &PgPool) -> Result<(), Error> {
    apply_migrations(pool).await.map_err(Error::Migrate)
}

async fn apply_migrations(pool: &PgPool) -> sqlx::Result<()> {
    // Each statement must see what the previous holder of the lock has committed.
    let mut tx = pool.begin_with("BEGIN ISOLATION LEVEL READ COMMITTED").await?;
    let lock = sqlx::query("SELECT pg_advisory_xact_lock($1)").bind(hash_number(&["migrations"]));
    tx.execute(lock).await?;
    let exists = "SELECT FROM pg_tables WHERE schemaname = '_mesh' AND tablename = 'migrations'";
    if tx.fetch_optional(exists).await?.is_none() {
        if tx.fetch_optional("SELECT FROM pg_namespace WHERE nspname = '_mesh'").await?.is_none() {
            tx.execute("CREATE SCHEMA _mesh").await?;
        }
        tx.execute("CREATE TABLE _mesh.migrations (version integer PRIMARY KEY)").await?;
    }
    let current = sqlx::query_scalar("SELECT coalesce(max(version), 0) FROM _mesh.migrations");
    let current: i32 = current.fetch_one(&mut *tx).await?;
    if (1..FIRST_VERSION).contains(&current) {
        let message = format!(
            "schema version is {current}, expected at least {FIRST_VERSION}; use the version of mesh \
             that created it or, once `_mesh.outbox` is empty, drop the schema to start without a \
             record of handled events"
        );
        return Err(sqlx::Error::Configuration(message.into()));
    }
    for (version, migration) in (FIRST_VERSION..).zip(MIGRATIONS) {
        if version > current {
            tx.execute(*migration).await?;
            tx.execute(sqlx::query("INSERT INTO _mesh.migrations VALUES ($1)").bind(version))
                .await?;
        }
    }
    tx.commit().await
}

/// Opens connections outside the pool, so that busy handlers cannot starve the store or the relay.
#[derive(Clone)]
pub(crate) struct Connector {
    pool: PgPool,
    direct: Option<PgConnectOptions>,
}

impl Connector {
    pub(crate) fn new(pool: &PgPool, options: &Options) -> Self {
        Self { pool: pool.clone(), direct: options.direct.clone() }
    }

    pub(crate) async fn connect(&self, name: &str) -> sqlx::Result<PgConnection> {
        // The application may have given the pool a new password.
        let options = self.direct.clone().unwrap_or_else(|| (*self.pool.connect_options()).clone());
        let options = options.application_name(name).options(SESSION_SETTINGS);
        let mut connection = with_timeout(options.disable_statement_logging().connect()).await?;
        with_timeout(check_settings(&mut connection)).await?;
        Ok(connection)
    }
}

/// Fails if a pooler has dropped the [`SESSION_SETTINGS`]. Behind it, session locks would stay with
/// whichever connection to the server has taken them.
async fn check_settings(connection: &mut PgConnection) -> sqlx::Result<()> {
    // The value alone could also come from the role or the server's configuration.
    let sql = "SELECT FROM pg_settings WHERE name = 'idle_session_timeout' AND source = 'client'";
    let missing =
        || sqlx::Error::Configuration("the server did not receive the login's settings".into());
    connection.fetch_optional(sql).await?.map(drop).ok_or_else(missing)
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

/// Limits the wait for a server that does not answer. After an error, drop the connection.
pub(crate) async fn with_timeout<T>(
    operation: impl Future<Output = sqlx::Result<T>> + Send,
) -> sqlx::Result<T> {
    tokio::time::timeout(TIMEOUT, operation).await.map_err(io::Error::from)?
}

/// Returns 128 bits of the SHA-256 hash of a sequence of strings.
pub(crate) fn hash(parts: &[&str]) -> [u8; 16] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let hash = hash.finalize();
    std::array::from_fn(|index| hash[index])
}

/// Returns 64 bits of [`hash`].
pub(crate) fn hash_number(parts: &[&str]) -> i64 {
    let hash = hash(parts);
    i64::from_be_bytes(std::array::from_fn(|index| hash[index]))
}

/// Returns one field of each row, as an argument of `unnest`.
pub(crate) fn column<'a, R, T>(rows: &'a [R], field: impl FnMut(&'a R) -> T) -> Vec<T> {
    rows.iter().map(field).collect()
}
