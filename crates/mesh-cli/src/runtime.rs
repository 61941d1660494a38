//! Helpers for asynchronous commands: the runtime, broker connections and error formatting.

use std::error::Error;
use std::future::Future;
use std::path::Path;

use mesh_core::credential::redact_url;
use mesh_core::port::{Connection, ErrorKind};
use tokio::runtime::Runtime;

use crate::shell::{Exit, Failure, secret_file};

/// Runs a command until it completes or Ctrl-C is pressed.
pub(crate) fn until_interrupted<F>(command: F) -> Result<Exit, Failure>
where
    F: Future<Output = Result<Exit, Failure>>,
{
    new()?.block_on(async {
        tokio::select! {
            result = command => result,
            Ok(()) = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
        }
    })
}

pub(crate) fn new() -> Result<Runtime, Failure> {
    Runtime::new().map_err(|error| {
        Failure::new(
            format!("cannot start the async runtime: {error}"),
            "check the limits on threads and open files",
        )
    })
}

/// Formats an error followed by its sources, omitting sources that the message already contains.
pub(crate) fn error_chain(error: &(dyn Error + 'static)) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let text = error.to_string();
        if !message.to_lowercase().contains(&text.to_lowercase()) {
            message = format!("{message}: {text}");
        }
        cause = error.source();
    }
    message
}

/// Connects to the broker at the URL in a credential file.
pub(crate) async fn connect_broker(credential: &Path) -> Result<Connection, Failure> {
    secret_file::warn_if_exposed(credential);
    mesh_sdk::connect(credential).await.map_err(|error| connect_failure(&error, credential))
}

/// Adds a hint and the path of the credential file to a connection error.
pub(crate) fn connect_failure(error: &mesh_sdk::ConnectError, credential: &Path) -> Failure {
    let hint = match error {
        mesh_sdk::ConnectError::Bootstrap { .. } => {
            "use a credential that identifies a module, person or other principal"
        }
        mesh_sdk::ConnectError::StateDirectory { .. } | mesh_sdk::ConnectError::Store(_) => {
            "check the module's state directory, or select another one with MESH_STATE"
        }
        mesh_sdk::ConnectError::Transport(error) => match error.kind() {
            ErrorKind::Invalid => "check that the path is a readable, valid credential file",
            ErrorKind::Denied => {
                "check the certificate fingerprint, that the credential was not revoked or \
                     rotated, and that the broker has loaded the composed configuration"
            }
            _ => {
                "check that the broker is running at the credential's URL, and that its \
                     certificate matches the credential's fingerprint"
            }
        },
        _ => {
            "check that the file is readable, that the broker is running, and that the \
                 credential's fingerprint and password are current"
        }
    };
    let (message, path) = (error_chain(error), redact_url(&credential.to_string_lossy()));
    let names_file = message.contains(&path);
    let failure = Failure::new(message, hint);
    if names_file { failure } else { failure.with_location(path) }
}
