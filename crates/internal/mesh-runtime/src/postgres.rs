//! The module's PostgreSQL database, and the statements that it runs in its own transactions.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::json::JsonText;
use mesh_core::port::ErrorKind;
use mesh_postgres::internal::{Attachment, SessionError, Statement, probe};
use mesh_postgres::{Options, PublishOptions};
use mesh_sdk::PublishError;
use serde_json::{Value, json};
use sqlx::ConnectOptions as _;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use tracing::Dispatch;

use crate::declared::Declared;
use crate::error::Error;
use crate::handlers::RemoteHandlers;
use crate::outgoing::Outgoing;
use crate::protocol::{self, parse_id};

pub(crate) const REQUIRED: &str = "the outbox, the inbox and delayed events are kept in PostgreSQL; \
    give the service the option `postgres`";

pub(crate) struct Database {
    pub(crate) attachment: Attachment,
    declared: Arc<Declared>,
}

impl Database {
    /// Connects and migrates. No error contains a part of the URL, which has a password.
    pub(crate) async fn open(url: &str, declared: Arc<Declared>) -> Result<Self, Error> {
        // The store and the relay have their own connections. This one serves health and metrics.
        let pool = PgPoolOptions::new().max_connections(1).connect_lazy_with(parse_url(url)?);
        probe(&pool).await?;
        let attachment = Attachment::open(&pool, &Options::default(), &declared.manifest).await?;
        Ok(Self { attachment, declared })
    }

    pub(crate) fn outbox(
        &self,
        params: protocol::Outbox,
        handlers: Option<&RemoteHandlers>,
    ) -> Result<Value, Error> {
        let protocol::Outbox { publish, key, at_ms, delay_ms } = params;
        let name = self.declared.own_event(&publish.event)?;
        let Outgoing { body, id, schema, headers, context } =
            Outgoing::new(publish, &self.declared.manifest.name, name, handlers)?;
        let options = PublishOptions::new().headers(headers);
        let options = id.into_iter().fold(options, PublishOptions::id);
        let options = schema.into_iter().fold(options, PublishOptions::schema);
        let options = match [at_ms, delay_ms].map(|millis| millis.map(Duration::from_millis)) {
            [None, None] => options,
            [Some(time), None] => options.at(std::time::UNIX_EPOCH + time),
            [None, Some(delay)] => options.delay(delay),
            [Some(_), Some(_)] => return Err(Error::invalid("give a time or a delay, not both")),
        };
        let data = JsonText::from_value(&body).map_err(PublishError::from)?;
        Ok(to_result(&self.attachment.outbox_statement(&key, name, data, context, options)?))
    }

    pub(crate) fn cancel(&self, params: protocol::Cancel) -> Result<Value, Error> {
        let name = self.declared.own_event(&params.event)?;
        let id = parse_id(params.id)?;
        Ok(to_result(&self.attachment.cancel_statement(name, &id)))
    }
}

fn to_result(Statement { sql, parameters }: &Statement) -> Value {
    json!({ "sql": sql, "parameters": parameters })
}

fn parse_url(url: &str) -> Result<PgConnectOptions, Error> {
    let invalid = |cause: &str| {
        Error::invalid(format!(
            "`postgres` is not a URL such as postgres://user:password@host:5432/database, with a \
             percent-encoded password: {cause}"
        ))
    };
    if !url.starts_with("postgres") {
        return Err(invalid("it has another beginning"));
    }
    // sqlx logs the values of the parameters that it does not know, such as `sslpassword`.
    let parsed = tracing::dispatcher::with_default(&Dispatch::none(), || url.parse());
    let options: PgConnectOptions = parsed.map_err(|error| invalid(&describe(&error)))?;
    Ok(options.disable_statement_logging())
}

/// Returns the message without sqlx's prefix, and without the line in the server's source.
fn describe(error: &sqlx::Error) -> String {
    match error {
        sqlx::Error::Database(error) => error.message().to_owned(),
        _ => std::error::Error::source(error).unwrap_or(error).to_string(),
    }
}

impl From<SessionError> for Error {
    fn from(error: SessionError) -> Self {
        use ErrorKind::{Denied, Invalid, Unavailable};
        let (kind, cause, hint) = match &error {
            SessionError::Unavailable(cause) => {
                (Unavailable, cause, "check the server, and the host and port in `postgres`")
            }
            SessionError::Login(cause) => (Denied, cause, "check the login in `postgres`"),
            SessionError::Pooler(cause) => (
                Invalid,
                cause,
                "`postgres` must bypass a connection pooler, which your own connections can still use",
            ),
            SessionError::Tls(cause) => (
                Invalid,
                cause,
                "check the TLS settings in `postgres`; `sslrootcert` must be the file of the authority \
                 that has issued the server's certificate, or absent for the system's authorities",
            ),
            SessionError::Other(cause) => (Invalid, cause, "check the URL in `postgres`"),
        };
        Self::new(kind, format!("cannot connect to PostgreSQL: {}; {hint}", describe(cause)))
    }
}

impl From<mesh_postgres::Error> for Error {
    fn from(error: mesh_postgres::Error) -> Self {
        use mesh_postgres::Error::{Connect, Database, Migrate};
        const INSUFFICIENT_PRIVILEGE: &str = "42501";
        let (Connect(cause) | Database(cause) | Migrate(cause)) = &error else {
            return Self::new(ErrorKind::Denied, error);
        };
        let message = format!("cannot prepare the schema `_mesh`: {}", describe(cause));
        match cause.as_database_error().and_then(|cause| cause.code()).as_deref() {
            Some(INSUFFICIENT_PRIVILEGE) => Self::new(
                ErrorKind::Denied,
                format!(
                    "{message}; start the service once with a role that may create and change it"
                ),
            ),
            _ => Self::new(ErrorKind::Unavailable, message),
        }
    }
}
