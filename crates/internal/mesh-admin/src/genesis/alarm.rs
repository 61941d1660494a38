//! The findings of a status, and how urgent each is.

use std::fmt::Display;

use mesh_core::name::ModuleName;
use mesh_core::port::Resource;
use mesh_core::topology::StreamName;
use serde::{Deserialize, Serialize};

use super::alarms::capacity::ALARM_PERCENT;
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
    /// A module is connected, but has finished none of its events for minutes.
    Stalled,
    /// A backlog is old, or waits behind a full window or failing events.
    Backlog,
    /// There are dead letters, or failures that wait to become one.
    DeadLetters,
    /// A disk is nearly full.
    Disk,
    /// The broker is near its limit of connections.
    Connections,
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
            | Self::NoSubscriber
            | Self::Stalled => Severity::Critical,
            Self::Backlog
            | Self::DeadLetters
            | Self::Disk
            | Self::Connections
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
    #[serde(skip)]
    pub(crate) cause: Option<Cause>,
}

/// What has raised an alarm, if a later step of the same inspection withdraws or rewords it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    EventLimit,
    DeadLetterLimit,
    Maintenance,
    Publisher(ModuleName),
    UnusedConsumer,
    Missing,
    Drift,
    NoDeadLetterArgument { consumer: String },
}

impl Alarm {
    /// Creates an alarm with the severity of its kind.
    #[must_use]
    pub fn new(kind: AlarmKind, message: impl Into<String>, hint: impl Into<String>) -> Self {
        let severity = kind.severity();
        Self {
            kind,
            severity,
            object: None,
            message: message.into(),
            hint: hint.into(),
            cause: None,
        }
    }

    /// Sets the [object](Self::object).
    #[must_use]
    pub fn about(self, object: impl Display) -> Self {
        Self { object: Some(object.to_string()), ..self }
    }

    pub(super) fn caused_by(self, cause: impl Into<Option<Cause>>) -> Self {
        Self { cause: cause.into(), ..self }
    }

    /// Returns an alarm if the dead letters take at least half of their space, which they never free.
    #[must_use]
    pub fn dead_letter_usage(percent: u64) -> Option<Self> {
        let kind = match percent {
            ..50 => return None,
            50..ALARM_PERCENT => AlarmKind::DeadLetters,
            _ => AlarmKind::StreamFull,
        };
        let message = format!("the dead letters take {percent}% of their space");
        let hint = "replay or drop some with `mesh dlq`, or raise `max_dead_letter_bytes` in \
                    `[bus.events]` and run `mesh apply`";
        let alarm = Self::new(kind, message, hint).about(StreamName::EventsDead);
        Some(alarm.caused_by(Cause::DeadLetterLimit))
    }

    pub(super) fn missing(resource: &Resource) -> Self {
        let name = display_name(resource);
        let noun = if matches!(resource, Resource::Stream(_)) { "stream" } else { "consumer" };
        Self::new(AlarmKind::Missing, format!("{noun} {name} is missing"), "run `mesh apply`")
            .about(name)
            .caused_by(Cause::Missing)
    }

    /// The alarm about a consumer's queue that depends on a policy, which AMQP cannot read.
    pub(super) fn no_dead_letter_argument(consumer: &str) -> Self {
        let hint = "unless `rabbitmqctl list_queues name effective_policy_definition` shows one, \
                    rejected events are lost: import the composed policies";
        Self::new(
            AlarmKind::Configuration,
            format!("the queue of {consumer} has no dead-letter exchange argument"),
            hint,
        )
        .caused_by(Cause::NoDeadLetterArgument { consumer: consumer.to_owned() })
    }

    /// Returns the consumer if this alarm only says that its queue may lack a dead-letter exchange.
    #[must_use]
    pub fn doubted_queue(&self) -> Option<&str> {
        let Some(Cause::NoDeadLetterArgument { consumer }) = &self.cause else { return None };
        Some(consumer)
    }

    /// If this alarm names the module that fills EVENTS, adds the command that locks out its `users`.
    pub fn name_publishers(&mut self, users: impl FnOnce(&ModuleName) -> Vec<String>) {
        let Some(Cause::Publisher(module)) = &self.cause else { return };
        let users = users(module).join(" ");
        if !users.is_empty() {
            self.hint += &format!(", or lock it out with `mesh credential revoke {users}`");
        }
    }

    pub(crate) fn drift(drift: &DriftReport) -> Self {
        let DriftReport { object, field, found, expected, .. } = drift;
        let message = format!("{object}: {field} is {found}, expected {expected}");
        Self::new(AlarmKind::Configuration, message, drift.hint.clone().unwrap_or_default())
            .caused_by(Cause::Drift)
    }

    /// Replaces a hint that needs a mesh file.
    pub(crate) fn adapt_to_standalone(&mut self) {
        let hint = match self.cause {
            Some(Cause::EventLimit) => {
                "check that the services are running and keeping up, or change the limits with `nats stream edit EVENTS`"
            }
            Some(Cause::DeadLetterLimit) => {
                "replay or drop some with `mesh dlq`, or raise the limit with `nats stream edit EVENTS_DEAD`"
            }
            Some(Cause::Maintenance) => {
                "at least one service must be running; if EVENTS_DEAD is over half full, make room with `mesh dlq`"
            }
            Some(Cause::UnusedConsumer) => {
                "check that the services are running, and delete unused consumers with `mesh consumer remove`"
            }
            Some(Cause::Missing) => "start a service with this URL in MESH_URL, and check its log",
            _ => return,
        };
        self.hint = hint.to_owned();
    }
}

pub(super) fn display_name(resource: &Resource) -> String {
    match resource {
        Resource::Consumer(consumer) => consumer.display_name(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standalone_hint_depends_on_the_cause() {
        for (cause, expected) in [(None, "mesh apply"), (Some(Cause::Missing), "MESH_URL")] {
            let mut alarm = Alarm::new(AlarmKind::Missing, "", "run `mesh apply`").caused_by(cause);
            alarm.adapt_to_standalone();
            assert!(alarm.hint.contains(expected), "{alarm:?}");
        }
    }
}
