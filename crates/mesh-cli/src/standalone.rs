//! `--url`, which selects a standalone bus instead of a mesh file or a credential.

use std::env;
use std::time::Duration;

use clap::Args;
use mesh_admin::standalone::{self, Error};
use mesh_core::identity::Principal;
use mesh_core::port::{Connection, ErrorKind};
use mesh_deploy::{Project, error_chain, find_mesh_file};
use mesh_sdk::{ConnectError, Endpoint};

use crate::args::MeshArgs;
use crate::shell::{Failure, Shell};

/// Closing takes this long if RabbitMQ has blocked the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct UrlArgs {
    /// The broker of services that run with MESH_URL, such as nats://localhost:4222. Default:
    /// MESH_URL, unless there is a mesh file, MESH_CREDENTIAL or MESH_CONTEXT.
    // A string, because clap would echo an invalid value with its password.
    #[arg(long)]
    url: Option<String>,
}

impl UrlArgs {
    /// Returns the standalone bus, if one is selected. `other` names an option on the command line
    /// that selects a managed mesh.
    pub(crate) fn select(
        &self,
        other: Option<&str>,
        shell: &mut Shell,
    ) -> Result<Option<Standalone>, Failure> {
        let url = match (&self.url, other) {
            (Some(_), Some(other)) => {
                return Err(Failure::new(format!("--url conflicts with {other}"), "pass only one"));
            }
            (Some(url), None) => Some(url.clone()),
            (None, Some(_)) => None,
            (None, None) => url_from_env(shell),
        };
        let hint = "use a URL such as nats://localhost:4222 or amqp://guest:guest@localhost; \
            docs/reference/brokers.md lists its other settings";
        let endpoint = url.map(|url| url.parse().and_then(Endpoint::with_env)).transpose();
        Ok(endpoint.map_err(|error| Failure::new(error_chain(&error), hint))?.map(Standalone))
    }
}

/// Returns `MESH_URL`, unless something else in the environment selects a managed mesh.
fn url_from_env(shell: &mut Shell) -> Option<String> {
    let url = env::var("MESH_URL").ok().filter(|url| !url.is_empty())?;
    let variable =
        ["MESH_CREDENTIAL", "MESH_CONTEXT"].into_iter().find(|name| env::var_os(name).is_some());
    let file = || Some(find_mesh_file(None).ok()?.display().to_string());
    let Some(other) = variable.map(String::from).or_else(file) else { return Some(url) };
    shell.print_note(&format!("ignoring MESH_URL because of {other}; pass --url to use it"));
    None
}

// The options of a command that works on either kind of bus.
#[derive(Debug, Args)]
pub(crate) struct BusArgs {
    #[command(flatten)]
    mesh: MeshArgs,
    #[command(flatten)]
    url: UrlArgs,
}

pub(crate) enum Bus {
    Managed(Project),
    Standalone(Box<Standalone>),
}

impl BusArgs {
    /// Returns the name of an option that is on the command line.
    pub(crate) fn given(&self) -> Option<&'static str> {
        self.mesh.given().or(self.url.url.as_ref().map(|_| "--url"))
    }

    pub(crate) fn select(&self, shell: &mut Shell) -> Result<Bus, Failure> {
        match self.url.select(self.mesh.given(), shell)? {
            Some(bus) => Ok(Bus::Standalone(bus.into())),
            None => self.mesh.project(shell).map(Bus::Managed),
        }
    }

    /// Returns the option that selects `bus` in any directory, quoted for a POSIX shell.
    pub(crate) fn to_shell_words(&self, bus: &Bus) -> String {
        let quote = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        match (bus, &self.url.url) {
            (Bus::Managed(project), _) => {
                let file = project.mesh_file();
                let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
                format!("--mesh {}", quote(&file.to_string_lossy()))
            }
            // A URL with a login must not be shown.
            (_, Some(url)) if !url.contains(['@', '?']) => format!("--url {}", quote(url)),
            _ => r#"--url "$MESH_URL""#.to_owned(),
        }
    }
}

pub(crate) struct Standalone(Endpoint);

impl Standalone {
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
