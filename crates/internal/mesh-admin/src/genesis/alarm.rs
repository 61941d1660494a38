//! The findings of a status, and how urgent each is.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use super::drift::DriftReport;

/// How urgent an [`Alarm`] is, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// The mesh is healthy nevertheless.
    Info,
    /// An operator has to act, but it can wait.
    Warning,
    /// Events have stopped or are lost, or that is imminent.
    Critical,
}

/// The category of an [`Alarm`], which decides its [`Severity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum AlarmKind {
    /// A server is down, cannot write or blocks publishers, or a cluster has lost a link or a leader.
    Server,
    /// A stream, a subject or the dead-letter queue is near its limit.
    StreamFull,
    /// A stream, consumer, binding or dead-letter exchange is missing.
    Missing,
    /// Events have been lost, or are about to be.
    DataLoss,
    /// A backlog has no subscriber, or its consumer is paused.
    NoSubscriber,
    /// A backlog is old, or waits behind a full window or failing events.
    Backlog,
    /// There are dead letters, or failures that wait to become one.
    DeadLetters,
    /// A disk is nearly full.
    Disk,
    /// The broker's settings or accounts are not those of the state directory.
    Configuration,
    /// The controller is not running, or one of its operations fails.
    Controller,
    /// A node is quiet, has failed or is not enrolled.
    Node,
    /// A rollout has halted.
    Rollout,
    /// The other broker of a cutover is unreachable, or in use when it should not be.
    Cutover,
    /// An event takes long, which may be intended.
    SlowEvent,
    /// Something that is worth knowing. It also stands for the kinds of a later version.
    #[serde(other)]
    Notice,
}

impl AlarmKind {
    fn severity(self) -> Severity {
        match self {
            Self::Server
            | Self::StreamFull
            | Self::Missing
            | Self::DataLoss
            | Self::NoSubscriber => Severity::Critical,
            Self::Backlog
            | Self::DeadLetters
            | Self::Disk
            | Self::Configuration
            | Self::Controller
            | Self::Node
            | Self::Rollout
            | Self::Cutover => Severity::Warning,
            Self::SlowEvent | Self::Notice => Severity::Info,
        }
    }
}

/// A condition that an operator should know of. Its text is untrusted, so escape it for display.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Alarm {
    /// The category.
    pub kind: AlarmKind,
    /// How urgent it is.
    pub severity: Severity,
    /// The consumer, stream, member, node or module, if it is about one.
    pub object: Option<String>,
    /// The condition.
    pub message: String,
    /// The operator's next step.
    pub hint: String,
}

impl Alarm {
    /// Creates an alarm with the severity of its kind.
    #[must_use]
    pub fn new(kind: AlarmKind, message: impl Into<String>, hint: impl Into<String>) -> Self {
        let severity = kind.severity();
        Self { kind, severity, object: None, message: message.into(), hint: hint.into() }
    }

    /// Sets the [object](Self::object).
    #[must_use]
    pub fn about(self, object: impl Display) -> Self {
        Self { object: Some(object.to_string()), ..self }
    }

    /// The alarm about a consumer's queue that depends on a policy, which AMQP cannot read.
    #[must_use]
    pub fn no_dead_letter_argument(consumer: &str) -> Self {
        let hint = "unless `rabbitmqctl list_queues name effective_policy_definition` shows one, \
                    rejected events are lost: import the composed policies";
        Self::new(
            AlarmKind::Configuration,
            format!("the queue of {consumer} has no dead-letter exchange argument"),
            hint,
        )
    }

    pub(crate) fn drift(drift: &DriftReport) -> Self {
        let DriftReport { object, field, found, expected, .. } = drift;
        let message = format!("{object}: {field} is {found}, expected {expected}");
        Self::new(AlarmKind::Configuration, message, drift.hint.clone().unwrap_or_default())
    }

    /// Replaces a hint that needs a mesh file.
    pub(crate) fn adapt_to_standalone(&mut self) {
        let replacements = [
            (
                "[bus.events]",
                "check that the services are running and keeping up, or change the limits with `nats stream edit EVENTS`",
            ),
            (
                "`mesh up`",
                "at least one service must be running; if EVENTS_DEAD is over half full, make room with `mesh dlq`",
            ),
            (
                "--prune",
                "check that the services are running, and delete unused consumers with `mesh consumer remove`",
            ),
            ("`mesh apply`", "start a service with this URL in MESH_URL, and check its log"),
        ];
        if let Some((_, hint)) = replacements.iter().find(|(term, _)| self.hint.contains(term)) {
            self.hint = (*hint).to_owned();
        }
    }
}
