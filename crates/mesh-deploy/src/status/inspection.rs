//! The read-only queries that the controller answers for people (protocol §6).
//!
//! Each answer is the JSON form of a [`Result`]. Only the `mesh` command depends on these types.

use std::sync::mpsc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mesh_admin::dead_letters::{self, Entry, ScanError, Selection};
use mesh_admin::genesis::SkippedCheck;
use mesh_core::message::{HeaderName, HeaderValue, Headers, Message};
use mesh_core::name::ConsumerName;
use mesh_core::port::Clock as _;
use mesh_core::subject::Subject;
use mesh_core::time::Timestamp;
use mesh_core::topology::{StreamName, Topology};
use mesh_cutover::Phase;
use mesh_manifest::Inspect;
use mesh_policy::graph::Flows;
use mesh_transport_util::SystemClock;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Status, TIMEOUT};
use crate::broker::health::Scope;
use crate::connect;
use crate::error::{Error, Result, error_chain};
use crate::event::Event;
use crate::project::Project;
use crate::project::files::MeshFiles;

/// The number of groups whose samples fit in an answer, however their bodies are escaped.
const SAMPLED_GROUPS: usize = 30;

/// What a person asks for.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Query {
    /// A [`Status`], without the audit of accounts.
    Status {
        /// See [`Project::status`].
        ignore_dead_letters_before: Option<Timestamp>,
    },
    /// An [`Overview`].
    Overview,
    /// A [`dead_letters::Preview`].
    Preview,
    /// [`Letters`].
    DeadLetters(Box<LetterQuery>),
}

/// The arguments of [`dead_letters::page`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LetterQuery {
    /// The filters.
    pub selection: Selection,
    /// The previous page's [`next`](Letters::next), or 0.
    pub after: u64,
    /// Whether to include the events' headers and bodies.
    pub with_events: bool,
}

/// A [`dead_letters::Page`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Letters {
    /// The dead letters.
    pub entries: Vec<Letter>,
    /// Where the next page starts.
    pub next: Option<u64>,
    /// Why the selection's consumer is unknown. A removed module may still have dead letters.
    pub unknown_consumer: Option<Error>,
    /// What the reader should know about the result.
    pub notes: Vec<String>,
}

/// An [`Entry`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Letter {
    id: String,
    subject: Subject,
    headers: Vec<(String, String)>,
    /// In base64.
    body: String,
}

impl Letter {
    fn new(Entry { id, message, .. }: Entry) -> Self {
        let headers = message.headers().iter().map(|(name, value)| (name.into(), value.into()));
        let body = BASE64_STANDARD.encode(message.payload());
        Self { id, subject: message.subject().clone(), headers: headers.collect(), body }
    }

    /// Returns `None` if it is malformed.
    #[must_use]
    pub fn into_entry(self) -> Option<Entry> {
        let mut headers = Headers::default();
        for (name, value) in self.headers {
            let name = HeaderName::new(name).ok()?;
            let value = HeaderValue::received(&name, value).ok()?;
            headers.append(name, value);
        }
        let message = Message::new(self.subject, BASE64_STANDARD.decode(self.body).ok()?);
        Some(Entry::new(self.id, message.with_headers(headers)))
    }
}

/// What the console shows.
#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    /// The name of the mesh's directory.
    pub name: String,
    /// When the reading ended.
    pub time: Timestamp,
    /// The live status.
    pub status: Result<Status>,
    /// The [`Flows`].
    pub flows: Value,
    /// The phase of the cutover.
    pub phase: Phase,
    /// The status of a cutover that is under way.
    pub cutover: Option<Result<Value>>,
    /// Whether the reader may see the contents of dead letters.
    pub has_contents: bool,
}

impl Overview {
    /// Reads what `grant` allows.
    pub async fn read(project: &Project, grant: Inspect) -> Self {
        // If the journal or the files are unreadable, `status` fails and says why.
        let phase = project.cutover_phase().unwrap_or_default();
        // This can wait for processes to answer. It goes first, so that all counters are read just
        // before the time is taken.
        let mut cutover = None;
        if phase.is_active() {
            cutover = Some(project.cutover().status().await.map(|status| json!(status)));
        }
        let status = live_status(project, grant, None).await;
        let path = project.mesh_file().canonicalize().unwrap_or_default();
        let directory = path.parent().and_then(|parent| parent.file_name()).unwrap_or_default();
        Self {
            name: directory.to_string_lossy().into_owned(),
            time: SystemClock::new().now(),
            status,
            flows: json!(project.files().map(|it| Flows::declared(it.mesh())).unwrap_or_default()),
            phase,
            cutover,
            has_contents: grant == Inspect::Contents,
        }
    }
}

pub(crate) async fn answer(project: Project, query: Query, grant: Inspect) -> String {
    let project = &project.with_observer(drop);
    let read = async {
        Ok(match query {
            Query::Status { ignore_dead_letters_before } => {
                json!(live_status(project, grant, ignore_dead_letters_before).await?)
            }
            Query::Overview => json!(Overview::read(project, grant).await),
            Query::Preview => json!(preview(project, grant).await?),
            Query::DeadLetters(query) => json!(letters(project, *query, grant).await?),
        })
    };
    let result = timeout(TIMEOUT, Box::pin(read)).await.unwrap_or_else(|_| {
        let message = format!("the broker has not answered the controller within {TIMEOUT:?}");
        Err(Error::unavailable(message, "check the broker's log"))
    });
    json!(result).to_string()
}

/// An error includes the alarms about the servers, which a terminal would have shown as notes.
async fn live_status(
    project: &Project,
    grant: Inspect,
    ignore_before: Option<Timestamp>,
) -> Result<Status> {
    let (sender, events) = mpsc::channel();
    let project = project.clone().with_observer(move |event| drop(sender.send(event)));
    let mut result = project.inspect(Scope::Live, grant, ignore_before).await;
    match &mut result {
        Ok(status) => {
            let audit = "accounts and permissions: run `mesh status` on the controller's machine";
            status.bus.genesis.unsupported.push(SkippedCheck::Other(audit.to_owned()));
        }
        Err(error) => {
            for event in events.try_iter() {
                if let Event::Note(note) = event {
                    error.message += &format!("\n{note}");
                }
            }
        }
    }
    result
}

async fn preview(project: &Project, grant: Inspect) -> Result<dead_letters::Preview> {
    project.check_listing().await?;
    let controller = project.connect().await?;
    let preview = dead_letters::preview(&controller, grant).await;
    connect::close(controller).await;
    let mut preview = preview.map_err(|error| scan_error(&error))?;
    for group in preview.groups.iter().skip(SAMPLED_GROUPS) {
        preview.samples.remove(&group.id);
    }
    Ok(preview)
}

async fn letters(project: &Project, query: LetterQuery, grant: Inspect) -> Result<Letters> {
    const GRANT: &str = "`inspect = \"contents\"` in the mesh file";
    let LetterQuery { mut selection, after, with_events } = query;
    if grant < Inspect::Contents && selection.error.is_some() {
        return Err(Error::refused("you may not search the errors", format!("ask for {GRANT}")));
    }
    let files = project.files()?;
    selection.consumer = selection.consumer.map(|name| resolve_consumer(&files, name));
    project.check_listing().await?;
    let controller = project.connect().await?;
    let page = dead_letters::page(&controller, &selection, after, grant, with_events).await;
    let mut notes = Vec::from_iter(cutover_note(project, controller.system()));
    connect::close(controller).await;

    let page = page.map_err(|error| scan_error(&error))?;
    if grant < Inspect::Contents && !page.entries.is_empty() {
        notes.push(format!("errors, headers and bodies are hidden without {GRANT}"));
    }
    Ok(Letters {
        entries: page.entries.into_iter().map(Letter::new).collect(),
        next: page.next,
        unknown_consumer: selection.consumer.and_then(|name| check_consumer(&files, &name).err()),
        notes,
    })
}

fn scan_error(error: &ScanError) -> Error {
    Error::unavailable(error_chain(error), "check `mesh status`, then run the command again")
}

/// During a cutover, says that the dead letters are only those on the broker `system`.
#[must_use]
pub fn cutover_note(project: &Project, system: &str) -> Option<String> {
    project.cutover_phase().ok()?.is_active().then(|| {
        format!("using the dead letters on {system}; until `mesh cutover finish`, each broker has its own")
    })
}

/// Returns the consumer of the module `name` if it is named after something else, or else `name`.
#[must_use]
pub fn resolve_consumer(files: &MeshFiles, name: ConsumerName) -> ConsumerName {
    // The names that `mesh dlq list` prints always mean themselves.
    if files.mesh().modules().any(|module| module.consumer.as_ref() == Some(&name)) {
        return name;
    }
    let named = name.as_str().parse().ok().and_then(|module| {
        let consumer = files.mesh().module(&module)?.consumer.clone()?;
        consumer.module().is_none_or(|(_, named_after)| named_after != module).then_some(consumer)
    });
    named.unwrap_or(name)
}

/// Returns whether `name` is an event consumer, or the module of one.
#[must_use]
pub fn has_consumer(topology: &Topology, name: &ConsumerName) -> bool {
    let references = topology.consumers().iter().map(|spec| &spec.reference);
    references.filter(|it| it.stream == StreamName::Events).any(|it| {
        let module = it.consumer.module().map(|(_, module)| module);
        it.consumer == *name || module.is_some_and(|module| module.as_str() == name.as_str())
    })
}

/// Checks that `name` is a consumer or a module.
///
/// # Errors
/// The error suggests a similar name.
pub fn check_consumer(files: &MeshFiles, name: &ConsumerName) -> Result<()> {
    if has_consumer(files.composition().topology(), name) {
        return Ok(());
    }
    files.user(&name.as_str().replace('_', ".")).map(drop)
}
