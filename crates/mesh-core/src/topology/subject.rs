//! Typed mesh subjects.

use super::StreamName;
use crate::dead_letter::FailureRecord;
use crate::name::{
    CommandName, ConsumerName, EventName, ModuleName, NameError, NodeName, ToolName,
};
use crate::subject::{Subject, SubjectError};

/// A parsed mesh subject (protocol §2).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MeshSubject {
    /// `mesh.control.<node>.report`: a node's report.
    Report {
        /// The node.
        node: NodeName,
    },
    /// `mesh.control.enrol`: a request to join.
    Enrol,
    /// `mesh.control.built`: a build result.
    Built,
    /// `mesh.control.<node>.alive`: a heartbeat, never stored.
    Alive {
        /// The node.
        node: NodeName,
    },
    /// `mesh.node.<node>.declare`: a node's desired state.
    Declare {
        /// The node.
        node: NodeName,
    },
    /// `mesh.build.request`: work for a builder.
    BuildRequest,
    /// `mesh.events.<module>.<event>`: an event.
    Event {
        /// The emitting module, enforced by the broker.
        module: ModuleName,
        /// The event name.
        event: EventName,
    },
    /// `mesh.events.dead`: dead letters.
    DeadLetter,
    /// `mesh.failed.<consumer>`: a [`FailureRecord`].
    FailureRecord {
        /// The consumer that failed, enforced by the broker.
        consumer: ConsumerName,
    },
    /// `mesh.replay.<consumer>.<module>.<event>`: a dead letter replayed to one consumer.
    Replay {
        /// The consumer that failed.
        consumer: ConsumerName,
        /// The emitting module.
        module: ModuleName,
        /// The event name.
        event: EventName,
    },
    /// `mesh.tools.<module>.<tool>`: a call.
    Tool {
        /// The module that serves the tool.
        module: ModuleName,
        /// The tool name.
        tool: ToolName,
    },
    /// `mesh.ask.<node>.<command>`: a request from a node to the controller.
    Ask {
        /// The requesting node.
        node: NodeName,
        /// The command name.
        command: CommandName,
    },
}

/// The error returned for an invalid [`MeshSubject`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MeshSubjectError {
    /// The subject has no known shape.
    #[error("{subject} is not a valid mesh subject")]
    Unknown {
        /// The subject.
        subject: Subject,
    },
    /// The shape is known, but a name in it is invalid.
    #[error("in {subject}: {error}")]
    Name {
        /// The subject.
        subject: Subject,
        /// Byte offset in the subject where the name begins.
        name_offset: usize,
        /// The underlying error.
        error: NameError,
    },
}

impl MeshSubjectError {
    /// Returns the byte offset of an invalid name.
    #[must_use]
    pub fn offset(&self) -> Option<usize> {
        match self {
            Self::Unknown { .. } => None,
            Self::Name { name_offset, error, .. } => Some(name_offset + error.kind.offset()),
        }
    }
}

impl MeshSubject {
    /// Parses `subject`.
    ///
    /// # Errors
    /// Returns [`MeshSubjectError`] for an unknown shape or an invalid name.
    pub fn parse(subject: &Subject) -> Result<Self, MeshSubjectError> {
        let Some(shape) = shape(subject.as_str()) else {
            return Err(MeshSubjectError::Unknown { subject: subject.clone() });
        };
        shape.validate().map_err(|invalid| MeshSubjectError::Name {
            subject: subject.clone(),
            name_offset: invalid.offset_in(subject.as_str()),
            error: invalid.error,
        })
    }

    /// Returns the stream that stores subjects of this shape, without validating the names.
    #[must_use]
    pub fn stream_for(subject: &Subject) -> Option<StreamName> {
        shape(subject.as_str())?.stream()
    }

    /// Converts to a subject.
    ///
    /// # Errors
    /// Returns `TooLong` if the subject would exceed the maximum length.
    pub fn to_subject(&self) -> Result<Subject, SubjectError> {
        Subject::new(self.text())
    }

    /// Returns the stream that stores this subject, if any.
    #[must_use]
    pub fn stream(&self) -> Option<StreamName> {
        match self {
            Self::Report { .. } | Self::Enrol | Self::Built => Some(StreamName::Control),
            Self::Declare { .. } => Some(StreamName::Nodes),
            Self::BuildRequest => Some(StreamName::Builds),
            Self::Event { .. } | Self::Replay { .. } => Some(StreamName::Events),
            Self::DeadLetter => Some(StreamName::EventsDead),
            Self::FailureRecord { .. } => Some(StreamName::Advisories),
            Self::Alive { .. } | Self::Tool { .. } | Self::Ask { .. } => None,
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Report { node } => format!("mesh.control.{node}.report"),
            Self::Enrol => "mesh.control.enrol".into(),
            Self::Built => "mesh.control.built".into(),
            Self::Alive { node } => format!("mesh.control.{node}.alive"),
            Self::Declare { node } => format!("mesh.node.{node}.declare"),
            Self::BuildRequest => "mesh.build.request".into(),
            Self::Event { module, event } => format!("mesh.events.{module}.{event}"),
            Self::DeadLetter => "mesh.events.dead".into(),
            Self::FailureRecord { consumer } => FailureRecord::subject(consumer).to_string(),
            Self::Replay { consumer, module, event } => {
                format!("mesh.replay.{consumer}.{module}.{event}")
            }
            Self::Tool { module, tool } => format!("mesh.tools.{module}.{tool}"),
            Self::Ask { node, command } => format!("mesh.ask.{node}.{command}"),
        }
    }
}

/// The shape of a subject, with unvalidated names.
pub(super) enum Shape<'a> {
    Report(&'a str),
    Enrol,
    Built,
    Alive(&'a str),
    Declare(&'a str),
    BuildRequest,
    Event(&'a str, &'a str),
    DeadLetter,
    FailureRecord(&'a str),
    Replay(&'a str, &'a str, &'a str),
    Tool(&'a str, &'a str),
    Ask(&'a str, &'a str),
}

pub(super) fn shape(text: &str) -> Option<Shape<'_>> {
    let (branch, rest) = text.strip_prefix("mesh.")?.split_once('.')?;
    branch_shape(branch, rest)
}

/// Returns the shape of `mesh.<branch>.<rest>`.
pub(super) fn branch_shape<'a>(branch: &str, rest: &'a str) -> Option<Shape<'a>> {
    let pair = || rest.split_once('.');
    Some(match (branch, rest) {
        ("control", "enrol") => Shape::Enrol,
        ("control", "built") => Shape::Built,
        ("control", _) => match pair()? {
            (node, "report") => Shape::Report(node),
            (node, "alive") => Shape::Alive(node),
            _ => return None,
        },
        ("node", _) => match pair()? {
            (node, "declare") => Shape::Declare(node),
            _ => return None,
        },
        ("build", "request") => Shape::BuildRequest,
        ("events", "dead") => Shape::DeadLetter,
        ("events", _) => pair().map(|(module, event)| Shape::Event(module, event))?,
        ("failed", _) if pair().is_none() => Shape::FailureRecord(rest),
        ("replay", _) => {
            let (consumer, rest) = pair()?;
            let (module, event) = rest.split_once('.')?;
            Shape::Replay(consumer, module, event)
        }
        ("tools", _) => pair().map(|(module, tool)| Shape::Tool(module, tool))?,
        ("ask", _) => pair().map(|(node, command)| Shape::Ask(node, command))?,
        _ => return None,
    })
}

/// An invalid name in a subject or routing key.
pub(super) struct InvalidName<'a> {
    part: &'a str,
    pub(super) error: NameError,
}

impl InvalidName<'_> {
    /// Returns the offset of the name in `text`, of which it must be a slice.
    pub(super) fn offset_in(&self, text: &str) -> usize {
        self.part.as_ptr().addr().saturating_sub(text.as_ptr().addr())
    }
}

/// Validates a name.
pub(super) fn parse_name<'a, N>(part: &'a str) -> Result<N, InvalidName<'a>>
where
    N: TryFrom<&'a str, Error = NameError>,
{
    N::try_from(part).map_err(|error| InvalidName { part, error })
}

impl<'a> Shape<'a> {
    pub(super) fn stream(&self) -> Option<StreamName> {
        match self {
            Self::Report(_) | Self::Enrol | Self::Built => Some(StreamName::Control),
            Self::Declare(_) => Some(StreamName::Nodes),
            Self::BuildRequest => Some(StreamName::Builds),
            Self::Event(..) | Self::Replay(..) => Some(StreamName::Events),
            Self::DeadLetter => Some(StreamName::EventsDead),
            Self::FailureRecord(_) => Some(StreamName::Advisories),
            Self::Alive(_) | Self::Tool(..) | Self::Ask(..) => None,
        }
    }

    pub(super) fn validate(&self) -> Result<MeshSubject, InvalidName<'a>> {
        Ok(match *self {
            Self::Report(node) => MeshSubject::Report { node: parse_name(node)? },
            Self::Enrol => MeshSubject::Enrol,
            Self::Built => MeshSubject::Built,
            Self::Alive(node) => MeshSubject::Alive { node: parse_name(node)? },
            Self::Declare(node) => MeshSubject::Declare { node: parse_name(node)? },
            Self::BuildRequest => MeshSubject::BuildRequest,
            Self::Event(module, event) => {
                MeshSubject::Event { module: parse_name(module)?, event: parse_name(event)? }
            }
            Self::DeadLetter => MeshSubject::DeadLetter,
            Self::FailureRecord(consumer) => {
                MeshSubject::FailureRecord { consumer: parse_name(consumer)? }
            }
            Self::Replay(consumer, module, event) => MeshSubject::Replay {
                consumer: parse_name(consumer)?,
                module: parse_name(module)?,
                event: parse_name(event)?,
            },
            Self::Tool(module, tool) => {
                MeshSubject::Tool { module: parse_name(module)?, tool: parse_name(tool)? }
            }
            Self::Ask(node, command) => {
                MeshSubject::Ask { node: parse_name(node)?, command: parse_name(command)? }
            }
        })
    }
}
