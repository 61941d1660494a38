//! A standalone bus, which has a URL instead of a mesh file.

use std::time::Duration;

use mesh_admin::standalone::{self, Error};
use mesh_core::identity::Principal;
use mesh_core::port::{Connection, ErrorKind};
use mesh_deploy::{Project, error_chain};
use mesh_sdk::{ConnectError, Endpoint};

use crate::shell::Failure;

/// Closing takes this long if RabbitMQ has blocked the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) enum Bus {
    Managed(Project),
    Standalone(Box<Standalone>),
}

pub(crate) struct Standalone(Endpoint);

impl Standalone {
    /// Parses a URL, and adds the TLS settings of the environment.
    pub(crate) fn parse(url: &str) -> Result<Self, Failure> {
        let hint = "use a URL such as nats://localhost:4222 or amqp://guest:guest@localhost; \
            docs/reference/brokers.md lists its other settings";
        let endpoint = url.parse().and_then(Endpoint::with_env);
        endpoint.map(Self).map_err(|error| Failure::new(error_chain(&error), hint))
    }

    pub(crate) async fn connect(&self, principal: Principal) -> Result<Connection, Failure> {
        let connection =
            mesh_sdk::connect_endpoint(self.0.clone().into_standalone(principal)).await;
        connection.map_err(|error| {
            let hint = match &error {
                ConnectError::Transport(cause) if cause.kind() == ErrorKind::Unsupported => {
                    "upgrade the broker, or enable the feature that it lacks"
                }
                ConnectError::Transport(cause) if !cause.is_retryable() => {
                    "check the login and the TLS settings, in the URL or in variables such as \
                     NATS_CA; see docs/reference/brokers.md"
                }
                _ => "check the URL and its login, and that the broker is running",
            };
            Failure::new(error_chain(&error), hint)
        })
    }

    /// Runs `operation` on a new controller's connection, and closes that.
    pub(crate) async fn with_controller<T, E: Into<Failure>>(
        &self,
        operation: impl AsyncFnOnce(&Connection) -> Result<T, E>,
    ) -> Result<T, Failure> {
        let controller = self.connect(standalone::controller()).await?;
        let result = operation(&controller).await.map_err(Into::into);
        controller.transport().close(CLOSE_TIMEOUT).await;
        result
    }
}

/// The error of a command that needs the list of tools.
pub(crate) fn no_catalogue() -> Failure {
    let hint = "`mesh tool call MODULE.TOOL` works without one; for a list of the tools, add a mesh \
        file as docs/guides/from-url.md describes";
    Failure::new("a bus with only a URL has no catalogue of tools", hint)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let hint = match error {
            Error::NoConsumer(_) => "`mesh status` lists the consumers",
            Error::NoPattern(_) | Error::Subject(_) => "check the pattern",
            Error::InUse(_) => "stop all of its replicas",
            Error::PatternInUse(..) => "finish deploying the version without that handler",
            Error::PatternBacklog(..) => "start the service first, or pass --force",
            Error::Backlog(_) => "let the service handle them, or pass --force",
            Error::Wildcard(_) => "pass each of those to --keep, or pass --force if there are none",
            _ => "check the URL and the broker's log",
        };
        Self::new(error_chain(&error), hint)
    }
}
