//! Migrations, and the connections that do not belong to the application's pool.

use std::io::ErrorKind::{InvalidData, NotFound, PermissionDenied};
use std::time::Duration;
use std::{fmt, io};

use mesh_core::time::Backoff;
use sha2::{Digest as _, Sha256};
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _, Executor as _, PgConnection, PgPool};

use crate::{Error, Options};

/// The version that the first migration creates. An older schema is refused, because its keys are
/// hashes of other fields, and every handled event would look new.
const FIRST_VERSION: i32 = 2;
const MIGRATIONS: &[&str] = &[
    include_str!("../migrations/2.sql"),
    include_str!("../migrations/3.sql"),
    include_str!("../migrations/4.sql"),
];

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

/// Migrates the database, and fails unless the pool's role can use all of it. A missing privilege would
/// otherwise show only with the first event that needs it.
pub(crate) async fn prepare(pool: &PgPool) -> Result<(), Error> {
    // Reading the version needs privileges too, and a migration can add tables.
    check_privileges(pool).await?;
    migrate(pool).await?;
    check_privileges(pool).await
}

async fn check_privileges(pool: &PgPool) -> Result<(), Error> {
    let sql = "SELECT format('GRANT USAGE ON SCHEMA _mesh TO %1$I; '
            'GRANT USAGE ON ALL SEQUENCES IN SCHEMA _mesh TO %1$I; '
            'GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA _mesh TO %1$I', current_user)
        FROM pg_namespace AS schema JOIN pg_class AS object ON relnamespace = schema.oid
        WHERE nspname = '_mesh' AND NOT (has_schema_privilege(schema.oid, 'USAGE') AND CASE
            WHEN relname = 'outbox_position' THEN has_sequence_privilege(object.oid, 'USAGE')
            WHEN relname = 'migrations' THEN has_table_privilege(object.oid, 'SELECT')
            WHEN relkind = 'r' THEN (SELECT bool_and(has_table_privilege(object.oid, privilege))
                FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege)
            ELSE true END)
        LIMIT 1";
    let grants = sqlx::query_scalar(sql).fetch_optional(pool).await.map_err(Error::Migrate)?;
    grants.map_or(Ok(()), |grants| Err(Error::Privileges { grants }))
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

/// Why the store and the relay cannot open their sessions.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The server cannot be reached, or is starting or stopping.
    #[error(transparent)]
    Unavailable(sqlx::Error),
    /// The server refuses the role or its password.
    #[error(transparent)]
    Login(sqlx::Error),
    /// A pooler has refused or dropped the session's settings.
    #[error(transparent)]
    Pooler(sqlx::Error),
    /// The server has no TLS, or a certificate is untrusted or unreadable.
    #[error(transparent)]
    Tls(sqlx::Error),
    /// Any other cause, such as an unknown database.
    #[error(transparent)]
    Other(sqlx::Error),
}

/// Opens one session with the pool's options. A pool would retry, and then report only its timeout.
///
/// # Errors
/// [`SessionError`].
pub async fn probe(pool: &PgPool) -> Result<(), SessionError> {
    let error = match Connector::new(pool, &Options::default()).connect("mesh probe").await {
        Ok(connection) => {
            // An unannounced end only leaves a line in the server's log.
            drop(with_timeout(connection.close()).await);
            return Ok(());
        }
        Err(error) => error,
    };
    let code = error.as_database_error().and_then(|error| error.code()).unwrap_or_default();
    let kind = match (&error, &*code) {
        (sqlx::Error::Tls(_), _) => SessionError::Tls,
        // These come from a certificate, or from a file that the options name.
        (sqlx::Error::Io(error), _)
            if matches!(error.kind(), InvalidData | NotFound | PermissionDenied)
                && pool.connect_options().get_socket().is_none() =>
        {
            SessionError::Tls
        }
        (sqlx::Error::Io(_), _) | (_, "57P03" | "53300") => SessionError::Unavailable,
        (_, "28000" | "28P01") => SessionError::Login,
        (sqlx::Error::Configuration(_), _) | (_, "08P01") => SessionError::Pooler,
        _ => SessionError::Other,
    };
    Err(kind(error))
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
