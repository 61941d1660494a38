//! Runs operations on one or two brokers and compares their observable state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug, Display};
use std::pin::pin;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use mesh_core::message::Message;
use mesh_core::port::{Capability, Incoming, ReceiveError, TransportError};
use tokio::time::Instant;

use crate::adapter::context::{Context, Failure, payload_text};
use crate::adapter::harness::Harness;

/// The first point at which a broker disagreed with its oracle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    step: usize,
    description: String,
    too_slow: bool,
}

impl Difference {
    /// Returns the index of the operation at which the difference appeared. If it appeared in the
    /// final check, returns the total number of operations.
    #[must_use]
    pub fn step(&self) -> usize {
        self.step
    }

    /// Returns whether the machine running the test was too slow to meet a real-time deadline,
    /// which makes the run inconclusive.
    #[must_use]
    pub fn is_too_slow(&self) -> bool {
        self.too_slow
    }
}

impl Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {}, {}", self.step, self.description)
    }
}

impl std::error::Error for Difference {}

/// The result of an operation as comparable text. It is empty if the operation was skipped.
pub(super) type Output = Result<String, Failure>;

/// One broker and the state of its clients.
#[async_trait]
pub(super) trait Session: Sized + Send {
    type Config: Copy + Send + Sync;
    type Operation: Debug + Copy + Send + Sync;

    /// Starts a broker. `shared` lists the capabilities that all compared brokers have.
    async fn open(
        context: &Context<'_>,
        shared: &[Capability],
        config: Self::Config,
    ) -> Result<Self, Failure>;

    async fn apply(&mut self, operation: Self::Operation) -> Output;

    async fn snapshot(&mut self) -> Result<Snapshot, Failure>;

    /// Drains the broker, so that leftover state becomes visible.
    async fn finish(&mut self) -> Output;

    /// Describes the real-time deadline that the test missed because the machine was too slow, if
    /// any.
    fn too_slow(&self) -> Option<String>;
}

/// The observable state of a broker.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub(super) values: BTreeMap<String, String>,
    /// A description of what the test is still waiting for, if the broker is not idle.
    pub(super) waiting_for: Option<String>,
}

impl Snapshot {
    pub(super) fn insert(&mut self, name: impl Display, value: impl Display) {
        self.values.insert(name.to_string(), value.to_string());
    }

    pub(super) fn list(&mut self, name: impl Display, items: &[String]) {
        self.insert(name, format_args!("[{}]", items.join(", ")));
    }

    fn diff(&self, other: &Self) -> Option<String> {
        let names: BTreeSet<_> = self.values.keys().chain(other.values.keys()).collect();
        let lines = names.into_iter().filter_map(|name| {
            let [a, b] = [self, other]
                .map(|snapshot| snapshot.values.get(name).map_or("nothing", String::as_str));
            (a != b).then(|| format!("{name}: first {a}, second {b}"))
        });
        lines.reduce(|all, line| format!("{all}; {line}"))
    }
}

pub(super) async fn run<S: Session>(
    required: &[Capability],
    harnesses: &[&dyn Harness],
    config: S::Config,
    operations: &[S::Operation],
) -> Result<(), Difference> {
    let contexts: Vec<_> = harnesses.iter().map(|harness| Context::new(*harness)).collect();
    let mut shared = Capability::ALL.to_vec();
    shared.retain(|capability| contexts.iter().all(|context| context.has_capability(*capability)));
    let timeout =
        harnesses.iter().map(|harness| harness.operation_timeout()).max().unwrap_or_default();
    let setup =
        |cause| Difference { step: 0, description: format!("setup: {cause}"), too_slow: false };
    if let Some(missing) = required.iter().find(|needed| !shared.contains(needed)) {
        return Err(setup(format!("the comparison needs {missing:?}")));
    }
    let compare = async {
        let opening = contexts.iter().map(|context| S::open(context, &shared, config));
        let opened: Result<Vec<_>, _> =
            futures_util::future::join_all(opening).await.into_iter().collect();
        let mut sessions = opened.map_err(|failure| setup(failure.to_string()))?;
        for step in 0..=operations.len() {
            let operation = operations.get(step).copied();
            if let Err(cause) = run_step(&mut sessions, operation, timeout).await {
                let slow = sessions.iter().find_map(S::too_slow);
                let name = operation
                    .map_or("final check".to_owned(), |operation| format!("{operation:?}"));
                let description = format!("{name}: {}", slow.as_ref().unwrap_or(&cause));
                return Err(Difference { step, description, too_slow: slow.is_some() });
            }
        }
        Ok(())
    };
    let result = compare.await;
    for context in &contexts {
        context.stop().await;
    }
    result
}

/// Applies an operation, or runs the final check if `operation` is `None`. Then waits until the
/// brokers are idle and in the same state.
async fn run_step<S: Session>(
    sessions: &mut [S],
    operation: Option<S::Operation>,
    timeout: Duration,
) -> Result<(), String> {
    let failed = |index: usize, failure| format!("broker {}: {failure}", index + 1);
    let mut applying = Vec::new();
    for (index, session) in sessions.iter_mut().enumerate() {
        let future = match operation {
            Some(operation) => session.apply(operation),
            None => session.finish(),
        };
        applying.push(future.map(move |output| output.map_err(|failure| failed(index, failure))));
    }
    if let [first, second] = &try_join_all(applying).await?[..]
        && first != second
    {
        return Err(format!("first returned \"{first}\", second \"{second}\""));
    }
    let deadline = Instant::now() + timeout;
    let mut pause = Duration::from_millis(1);
    loop {
        let mut snapshots = Vec::new();
        for (index, session) in sessions.iter_mut().enumerate() {
            snapshots.push(session.snapshot().await.map_err(|failure| failed(index, failure))?);
        }
        let diff = snapshots.windows(2).find_map(|pair| pair[0].diff(&pair[1]));
        match diff.or_else(|| snapshots.into_iter().find_map(|snapshot| snapshot.waiting_for)) {
            None => return Ok(()),
            Some(cause) if Instant::now() >= deadline => return Err(cause),
            Some(_) => tokio::time::sleep(pause).await,
        }
        pause = (pause * 2).min(Duration::from_millis(200));
    }
}

/// Describes a result. Errors are reduced to the parts that the contract specifies.
pub(super) fn describe<T>(
    result: Result<T, TransportError>,
    ok: impl FnOnce(T) -> String,
) -> String {
    result.map_or_else(|error| describe_error(&error), ok)
}

pub(super) fn status<T>(result: Result<T, TransportError>) -> String {
    describe(result, |_| "ok".to_owned())
}

fn describe_error(error: &TransportError) -> String {
    let subject = mask_inbox(error.subject().unwrap_or("none"));
    let retryable = if error.is_retryable() { ", retryable" } else { "" };
    format!("{} on {subject}: {}{retryable}", error.operation(), error.kind())
}

/// Describes a message. Headers whose lowercase name starts with `ignored` are left out.
pub(super) fn describe_message(message: &Message, ignored: Option<&str>) -> String {
    let mut headers: Vec<_> = message.headers().iter().collect();
    headers.retain(|(name, _)| {
        ignored.is_none_or(|prefix| !name.to_ascii_lowercase().starts_with(prefix))
    });
    headers.sort_unstable();
    let reply = message.reply().map(|reply| mask_inbox(reply.as_str()));
    format!(
        "{} {:?} {headers:?} {reply:?}",
        mask_inbox(message.subject().as_str()),
        payload_text(message)
    )
}

/// Replaces the random token of an inbox subject.
fn mask_inbox(subject: &str) -> String {
    match subject.rsplit_once('.') {
        Some((inbox, _)) if inbox.starts_with("_INBOX.") => format!("{inbox}.*"),
        _ => subject.to_owned(),
    }
}

pub(super) fn describe_receive_error(error: &ReceiveError) -> String {
    match error {
        ReceiveError::Ended(error) => format!("ended: {}", describe_error(error)),
        other => other.to_string(),
    }
}

/// Takes the ready items and appends any errors to `errors`. Also returns whether `incoming` is still open.
pub(super) fn drain<T>(incoming: &mut Incoming<T>, errors: &mut Vec<String>) -> (Vec<T>, bool) {
    let mut items = Vec::new();
    // The limit guards against a broker that never stops delivering.
    for _ in 0..1000 {
        match pin!(incoming.next()).now_or_never() {
            None => break,
            Some(Some(Ok(item))) => items.push(item),
            Some(Some(Err(error))) => {
                errors.push(describe_receive_error(&error));
                if error.is_terminal() {
                    return (items, false);
                }
            }
            Some(None) => {
                errors.push("closed".to_owned());
                return (items, false);
            }
        }
    }
    (items, true)
}

/// Selects an element by `index` modulo the length.
pub(super) fn pick<T: Copy>(items: &[T], index: u8) -> Option<T> {
    items.get(usize::from(index).checked_rem(items.len())?).copied()
}
