//! What the orchestrator reports. Users are named as on AMQP, such as `n1.mail`, and all text is
//! safe to print.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::Phase;

/// A command that changes the state of a cutover, or follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
#[expect(missing_docs, reason = "each variant is named after a command")]
pub enum Command {
    Arm,
    Status,
    Switch,
    Finish,
    Rollback,
    Retire,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Arm => "arm",
            Self::Status => "status",
            Self::Switch => "switch",
            Self::Finish => "finish",
            Self::Rollback => "rollback",
            Self::Retire => "retire",
        })
    }
}

/// A blocker, a warning or a change in behaviour.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// A stable identifier, such as `legacy-module`.
    pub code: &'static str,
    /// The description, including the remedy if there is one.
    pub message: String,
}

impl Finding {
    pub(crate) fn new(code: &'static str, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// The result of [`Cutover::plan`](crate::Cutover::plan).
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Plan {
    /// The mesh's users, without the controller.
    pub users: Vec<UserStatus>,
    /// The event consumers.
    pub consumers: Vec<ConsumerStatus>,
    /// `arm` fails unless this is empty.
    pub blockers: Vec<Finding>,
    /// The risks that do not prevent a cutover.
    pub warnings: Vec<Finding>,
    /// The limits and guarantees that differ on the target.
    pub changes: Vec<Finding>,
}

/// The state of a cutover, as read from the journal and both brokers.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Status {
    /// Whether the command that returned this status completed. If not, repeat it. For
    /// [`status`](crate::Cutover::status), whether there is nothing to wait for.
    pub complete: bool,
    /// The phase in the journal.
    pub phase: Phase,
    /// The mesh's users, without the controller.
    pub users: Vec<UserStatus>,
    /// The event consumers.
    pub consumers: Vec<ConsumerStatus>,
    /// The totals of the source. `None` if it is unreachable or no longer read.
    pub source: Option<Load>,
    /// The totals of the target. `None` if it is unreachable.
    pub target: Option<Load>,
    /// What must happen before `next` can complete.
    pub waiting_for: Vec<Waiting>,
    /// The risks, such as a backlog that will expire.
    pub warnings: Vec<Finding>,
    /// The brokers that could not be read.
    pub errors: Vec<Finding>,
    /// The command to run next.
    pub next: Option<Command>,
}

/// The totals of the event consumers on one broker. A shared consumer counts once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Load {
    /// The number of events that wait for the consumers.
    pub backlog: u64,
    /// The number of deliveries so far, if the broker reports it. Two readings give a rate.
    pub deliveries: Option<u64>,
}

/// The state of one user.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct UserStatus {
    /// The user's name.
    pub user: String,
    /// The user's connections.
    pub state: UserState,
    /// Whether the source refuses the user's appends. It is `None` if the source is unreachable, or
    /// does not have the user.
    pub fenced: Option<bool>,
}

/// The brokers to which a user's processes are connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum UserState {
    /// Connected to neither broker.
    Offline,
    /// At least one process is connected only to the source, and can switch live.
    Source,
    /// At least one process is connected to the source and must be restarted to switch.
    RestartOnly,
    /// Every process is connected to both brokers.
    Armed,
    /// Connected only to the target.
    Target,
    /// A broker could not be read.
    Unknown,
}

/// The state of one event consumer.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The module that reads the consumer.
    pub user: String,
    /// The broker that delivers its events.
    pub state: ConsumerPhase,
    /// The number of ready messages on the source, if known.
    pub source_backlog: Option<u64>,
    /// The number of pending and unacknowledged messages on the target, if known.
    pub target_backlog: Option<u64>,
    /// The number of delivered and unacknowledged events on the source, as the armed processes
    /// report it. They are not part of `source_backlog`.
    pub source_unacknowledged: Option<u64>,
}

/// The broker that delivers a consumer's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ConsumerPhase {
    /// The source delivers all events.
    Source,
    /// The source delivers its backlog, and the target the new events.
    DrainingSource,
    /// The consumer has been handed over.
    Target,
    /// In a rollback, the target delivers its backlog, and the source the new events.
    DrainingTarget,
}

/// One condition that a command is waiting for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Waiting {
    /// The kind of condition.
    pub kind: WaitingKind,
    /// The user that it concerns.
    pub user: Option<String>,
    /// The condition, and what the operator can do about it.
    pub message: String,
    /// The message without the user's name.
    #[serde(skip)]
    pub(crate) condition: String,
}

impl Waiting {
    pub(crate) fn new(kind: WaitingKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { kind, user: None, condition: message.clone(), message }
    }

    /// `condition` continues a sentence that starts with the user's name.
    pub(crate) fn for_user(kind: WaitingKind, user: &str, condition: impl Into<String>) -> Self {
        let condition = condition.into();
        Self {
            kind,
            user: Some(user.to_owned()),
            message: format!("{user} {condition}"),
            condition,
        }
    }
}

/// The kinds of [`Waiting`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum WaitingKind {
    /// The user must connect to the target with its current `.move` file, or be named in `--without`.
    Arming,
    /// The user's connections must end.
    Disconnection,
    /// A queue or consumer must become empty.
    Backlog,
    /// The user has nothing to do, but its proof depends on other users.
    Proof,
    /// The operator must stop this restart-only module.
    Stop,
    /// The operator must start this module, with its current credential.
    Start,
    /// A restriction or the marker has vanished, so `switch` must be repeated.
    Fence,
    /// A broker must become reachable.
    Broker,
    /// The controller must answer, a build must end, or a node must apply its declaration.
    Controller,
}

/// A completed step, or a condition that a command is still waiting for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Progress {
    /// A stable identifier, such as `opened` or `handed-over`. A condition has `draining` or `waiting`.
    pub step: &'static str,
    /// The user that it concerns.
    pub user: Option<String>,
    /// The description.
    pub message: String,
}

/// The result of [`retire`](crate::retire).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case", tag = "result")]
#[non_exhaustive]
pub enum Retirement {
    /// The broker had no clients throughout the period, and has no messages or links.
    Proven,
    /// The broker is still in use.
    Disproven {
        /// The users that were seen.
        users: Vec<String>,
        /// The number of connections that were opened during the observation.
        connections_created: u64,
        /// The number of messages in each queue that may have any, or `None` if it is unknown.
        messages: BTreeMap<String, Option<u64>>,
        /// The shovels and federation upstreams.
        links: Vec<String>,
    },
    /// The observation had gaps.
    Unknown {
        /// The cause of the last gap.
        reason: String,
    },
}
