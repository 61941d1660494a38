//! Inspects a mesh through its controller, with only a person's credential.

use std::time::Duration;

use clap::Args;
use mesh_admin::dead_letters::{Entry, Selection};
use mesh_core::catalog::InspectRequest;
use mesh_deploy::error_chain;
use mesh_deploy::inspection::{LetterQuery, Letters, Query};
use mesh_sdk::RequestError;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use crate::args::MeshArgs;
use crate::client::{CallError, Client, CredentialFiles, Role};
use crate::select::{ClientArgs, Options, Selected, UrlArgs};
use crate::shell::{Failure, Shell};
use crate::standalone::Bus;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than the controller waits for a slow broker. A silent controller fails one call much sooner.
const TIMEOUT: Duration = Duration::from_secs(240);
const ON_SITE: &str = "run this command on the controller's machine";

// The options of a command that only reads, and so also works with a person's credential.
#[derive(Debug, Args)]
pub(crate) struct SourceArgs {
    #[command(flatten)]
    mesh: MeshArgs,
    #[command(flatten)]
    url: UrlArgs,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) enum Source {
    Direct(Bus),
    Remote(Remote),
}

impl SourceArgs {
    pub(crate) fn select(&self, shell: &mut Shell) -> Result<Source, Failure> {
        let Self { mesh, url, client } = self;
        let options = Options { mesh: Some(mesh), url: Some(url), client: Some(client) };
        Ok(match options.select(Role::Person, shell)? {
            Selected::Directory(project) => Source::Direct(Bus::Managed(project)),
            Selected::Url(bus) => Source::Direct(Bus::Standalone(bus)),
            Selected::Credential(files) => {
                Source::Remote(Remote { files, client: OnceCell::new() })
            }
        })
    }

    /// Returns the option that selects `bus` in any directory, quoted for a POSIX shell.
    pub(crate) fn to_shell_words(&self, bus: &Bus) -> String {
        match (bus, &self.url.url) {
            (Bus::Managed(project), _) => {
                let file = project.mesh_file();
                let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
                format!("--mesh {}", shell_quote(&file.to_string_lossy()))
            }
            // A URL with a login must not be shown.
            (_, Some(url)) if !url.contains(['@', '?']) => format!("--url {}", shell_quote(url)),
            _ => r#"--url "$MESH_URL""#.to_owned(),
        }
    }
}

/// Returns `text` as one word of a POSIX shell.
pub(crate) fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// The controller of a mesh. The first query connects, so a console can start during an outage.
pub(crate) struct Remote {
    files: CredentialFiles,
    client: OnceCell<Client>,
}

impl Remote {
    pub(crate) async fn read<T: DeserializeOwned>(&self, query: Query) -> Result<T, Failure> {
        let text = timeout(TIMEOUT, self.read_text(query)).await.map_err(|_| {
            Failure::new(format!("the controller has no answer after {TIMEOUT:?}"), ON_SITE)
        })??;
        let answer: mesh_deploy::Result<T> =
            serde_json::from_str(&text).map_err(|_| malformed())?;
        answer.map_err(|error| Failure::from(error).with_location("the controller"))
    }

    async fn read_text(&self, query: Query) -> Result<String, Failure> {
        let client = self.client.get_or_try_init(|| Client::connect(&self.files)).await;
        let client = client.map_err(|CallError { message, hint, .. }| {
            Failure::new(
                format!("cannot connect to the bus with {message}"),
                format!("{hint}; or {ON_SITE}"),
            )
        })?;
        let mut text = String::new();
        let mut reading = None;
        loop {
            let request = InspectRequest { query: json!(query), reading, offset: text.len() };
            let part = client.inspect(request).await.map_err(explain)?;
            text += &part.text;
            reading = part.reading;
            if part.done {
                return Ok(text);
            }
            if part.text.is_empty() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Calls `visit` for each selected dead letter, and returns the controller's notes.
    pub(crate) async fn dead_letters(
        &self,
        selection: &Selection,
        with_events: bool,
        mut visit: impl FnMut(Entry),
    ) -> Result<Vec<String>, Failure> {
        let mut query = LetterQuery { selection: selection.clone(), after: 0, with_events };
        let mut is_empty = true;
        loop {
            let page: Letters = self.read(Query::DeadLetters(query.clone().into())).await?;
            is_empty &= page.entries.is_empty();
            for letter in page.entries {
                visit(letter.into_entry().ok_or_else(malformed)?);
            }
            match (page.next, page.unknown_consumer) {
                (Some(next), _) => query.after = next,
                (None, Some(error)) if is_empty => return Err(error.into()),
                (None, _) => return Ok(page.notes),
            }
        }
    }
}

fn explain(error: RequestError) -> Failure {
    let hint = format!("check the broker and `mesh up`, or {ON_SITE}");
    match error {
        RequestError::Tool(failure) => Failure::new(
            format!("the controller refused: {}", failure.message),
            format!("see docs/guides/on-call.md, or {ON_SITE}"),
        ),
        RequestError::Unavailable(_) => {
            Failure::new("the controller is not running, or is not connected to the bus", hint)
        }
        RequestError::TimedOut(_) => {
            Failure::new("the controller or the bus does not answer", hint)
        }
        RequestError::Transport(_) | RequestError::Denied(_) | RequestError::TooLarge(_) => {
            Failure::new(
                format!("cannot ask the controller: {}", error_chain(&error)),
                "check that the broker is running and that the credential was not revoked",
            )
        }
        _ => malformed(),
    }
}

fn malformed() -> Failure {
    Failure::new(
        "cannot read the controller's answer",
        "use the same version of mesh as the controller",
    )
}
