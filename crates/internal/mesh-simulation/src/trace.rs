//! The event log shared by the simulator and the test kit's `TestMesh`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mesh_core::dead_letter::DeadLetter;
use mesh_core::event::{EVENT_ID, EventId};
use mesh_core::identity::{Instance, Principal};
use mesh_core::message::{HeaderName, Headers, Message};
use mesh_core::name::{EventName, ModuleName};
use mesh_core::port::{AckKind, AppendAck, TransportError};
use mesh_core::subject::{Filter, Subject};
use mesh_core::tool::ToolFailure;
use mesh_core::topology::MeshSubject;
use parking_lot::Mutex;

use crate::faults::{Fault, InjectionPoint};

/// Identifies a mesh event. Events of different modules or names can share an ID.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct EventKey {
    /// The emitting module.
    pub module: ModuleName,
    /// The event name.
    pub name: EventName,
    /// The event ID.
    pub id: EventId,
}

impl EventKey {
    /// Returns the key of a message, or `None` if it is not an event.
    pub(crate) fn from_message(subject: &Subject, headers: &Headers) -> Option<Self> {
        let id = EventId::new(headers.value(EVENT_ID)?).ok()?;
        match MeshSubject::parse(subject).ok()? {
            MeshSubject::Event { module, event } | MeshSubject::Replay { module, event, .. } => {
                Some(Self { module, name: event, id })
            }
            _ => None,
        }
    }
}

impl fmt::Display for EventKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.module, self.id)
    }
}

/// One entry of an [`EventLog`]. `Display` prints the time, the actor and the kind on one line.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TraceEvent {
    /// The virtual time.
    pub at: Duration,
    /// The principal that performed or observed the operation.
    pub actor: Principal,
    /// The subject of the message, if there is one.
    pub subject: Option<Subject>,
    /// The key of the message, if it is a mesh event.
    pub key: Option<EventKey>,
    /// The payload of the message, if it passed through a connection.
    pub payload: Option<Bytes>,
    /// The operation.
    pub kind: TraceKind,
}

impl TraceEvent {
    /// Creates an entry that does not refer to a message.
    #[must_use]
    pub fn new(at: Duration, actor: &Principal, kind: TraceKind) -> Self {
        Self { at, actor: actor.clone(), subject: None, key: None, payload: None, kind }
    }

    /// Sets the subject and key from a message.
    #[must_use]
    pub fn with_message(self, subject: &Subject, headers: &Headers) -> Self {
        Self {
            subject: Some(subject.clone()),
            key: EventKey::from_message(subject, headers),
            ..self
        }
    }

    /// Returns the actor if it is a module.
    #[must_use]
    pub fn instance(&self) -> Option<Instance> {
        let Principal::Module { node, module } = &self.actor else { return None };
        Some(Instance { node: node.clone(), module: module.clone() })
    }

    /// Returns the error of a failed port operation.
    #[must_use]
    pub fn error(&self) -> Option<&TransportError> {
        match &self.kind {
            TraceKind::Failed(error)
            | TraceKind::Settled { error: Some(error), .. }
            | TraceKind::RequestCompleted { outcome: RequestOutcome::Failed(error), .. } => {
                Some(error)
            }
            _ => None,
        }
    }
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let actor = self.instance().map_or_else(|| self.actor.to_string(), |i| i.to_string());
        write!(f, "{:8.3} s  {actor}  {}", self.at.as_secs_f64(), self.kind)
    }
}

/// The operation that a [`TraceEvent`] records. [`Fault`](Self::Fault) and the variants after it
/// are recorded only by the simulator.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum TraceKind {
    /// A message is being sent to a stream.
    Appending,
    /// The broker confirmed that it stored a message.
    Appended(AppendAck),
    /// An at-most-once message was published.
    Published,
    /// An at-most-once message was received.
    Received,
    /// An append, publish or subscribe failed.
    Failed(TransportError),
    /// A consumer received a delivery.
    Delivered {
        /// The broker's delivery count, from 1.
        delivery_count: u32,
    },
    /// A consumer sent an ack, a nak or a termination for a delivery.
    Settled {
        /// The consumer's decision.
        ack_kind: AckKind,
        /// The error, if the broker did not confirm the decision.
        error: Option<TransportError>,
    },
    /// A consumer dropped a delivery without settling it.
    Released,
    /// The broker dead-lettered an event that it had delivered to the actor.
    DeadLettered(Box<DeadLetter>),
    /// A request started.
    RequestSent {
        /// Identifies the request in this log.
        id: u64,
    },
    /// A responder received a request.
    RequestReceived {
        /// The request's ID, if its sender is traced.
        id: Option<u64>,
    },
    /// A request ended for the caller.
    RequestCompleted {
        /// The request's ID.
        id: u64,
        /// The result.
        outcome: RequestOutcome,
    },
    /// A fault of the plan was injected.
    Fault(Fault, InjectionPoint),
    /// The handler with this pattern processed an event.
    Handled(Filter),
    /// A handler failed or timed out.
    HandlerFailed,
    /// A process ended during a handler.
    HandlerInterrupted {
        /// Whether the process was handling no other event.
        alone: bool,
    },
    /// A host applied its node's n-th declaration.
    DeclarationApplied(u64),
    /// A host ignored its node's n-th declaration as stale.
    DeclarationIgnored(u64),
    /// A process started.
    Started,
    /// A process crashed.
    Crashed,
    /// The broker restarted.
    BrokerRestarted,
    /// The actor's node was partitioned for this long.
    Partitioned(Duration),
}

/// The result of a request.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum RequestOutcome {
    /// The reply arrived. It may carry the responder's failure.
    Reply(Option<ToolFailure>),
    /// The reply to a different request arrived.
    WrongReply,
    /// The transport returned an error.
    Failed(TransportError),
    /// The caller stopped waiting.
    Cancelled,
}

impl fmt::Display for TraceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Appending => f.write_str("publishing"),
            Self::Appended(AppendAck { stream, sequence, duplicate }) => {
                let note = if *duplicate { " (duplicate)" } else { "" };
                write!(f, "published, {stream} {}{note}", sequence.unwrap_or_default())
            }
            Self::Published => f.write_str("published"),
            Self::Received => f.write_str("received"),
            Self::Failed(error) => write!(f, "failed: {error}"),
            Self::Delivered { delivery_count: 1 } => f.write_str("delivered"),
            Self::Delivered { delivery_count } => {
                write!(f, "redelivered, delivery {delivery_count}")
            }
            Self::Settled { ack_kind, error } => {
                match ack_kind {
                    AckKind::Ack => f.write_str("acked"),
                    AckKind::Nak { delay } => write!(f, "retry in {:?}", delay.unwrap_or_default()),
                    AckKind::Terminate(reason) => write!(f, "rejected: {reason}"),
                }?;
                error.as_ref().map_or(Ok(()), |error| write!(f, " (failed: {error})"))
            }
            Self::Released => f.write_str("dropped without an ack"),
            Self::DeadLettered(letter) => match &letter.error {
                Some(error) if error.as_str().starts_with(&format!("{}:", letter.reason)) => {
                    write!(f, "dead letter, {error}")
                }
                Some(error) => write!(f, "dead letter, {}: {error}", letter.reason),
                None => write!(f, "dead letter, {}", letter.reason),
            },
            Self::RequestSent { id } => write!(f, "sent request {id}"),
            Self::RequestReceived { id: Some(id) } => write!(f, "received request {id}"),
            Self::RequestReceived { id: None } => f.write_str("received a request"),
            Self::RequestCompleted { id, outcome } => write!(f, "request {id}: {outcome}"),
            Self::Fault(fault, point) => write!(f, "injected {fault} at {point}"),
            Self::Handled(pattern) => write!(f, "handled by {pattern}"),
            Self::HandlerFailed => f.write_str("handler failed"),
            Self::HandlerInterrupted { .. } => f.write_str("handler interrupted"),
            Self::DeclarationApplied(number) => write!(f, "applied declaration {number}"),
            Self::DeclarationIgnored(number) => write!(f, "ignored stale declaration {number}"),
            Self::Started => f.write_str("started"),
            Self::Crashed => f.write_str("crashed"),
            Self::BrokerRestarted => f.write_str("broker restarted"),
            Self::Partitioned(duration) => write!(f, "node partitioned for {duration:?}"),
        }
    }
}

impl fmt::Display for RequestOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reply(None) => f.write_str("reply received"),
            Self::Reply(Some(failure)) => write!(f, "tool failed: {failure}"),
            Self::WrongReply => f.write_str("received the reply to another request"),
            Self::Failed(error) => write!(f, "failed: {error}"),
            Self::Cancelled => f.write_str("cancelled"),
        }
    }
}

/// An in-memory list of [`TraceEvent`]s. Clones share the list.
///
/// [`Faults::wrap_logged`](crate::faults::Faults::wrap_logged) connects it to a connection.
#[derive(Debug, Clone, Default)]
pub struct EventLog(Arc<Mutex<Vec<TraceEvent>>>);

impl EventLog {
    /// Appends an entry.
    pub fn push(&self, event: TraceEvent) {
        self.0.lock().push(event);
    }

    /// Calls `read` with all entries, oldest first. The log is locked meanwhile, so `read` must not
    /// use a connection that writes to it.
    pub fn read<T>(&self, read: impl FnOnce(&[TraceEvent]) -> T) -> T {
        read(&self.0.lock())
    }
}

/// Receives the operations of a wrapped connection and may influence their timing.
#[async_trait]
pub(crate) trait Observer: Send + Sync + fmt::Debug {
    fn record(&self, event: TraceEvent);

    /// Runs before an operation reaches the broker, and again before its result reaches the client.
    async fn transit(&self) {}

    /// Runs before `consumer` settles a delivery of `message`.
    fn before_settle(&self, _consumer: &Principal, _message: &Message) {}
}

impl Observer for EventLog {
    fn record(&self, event: TraceEvent) {
        self.push(event);
    }
}

const REQUEST_ID: &str = "x-trace-request";

pub(crate) fn request_id(headers: &Headers) -> Option<u64> {
    headers.value(REQUEST_ID)?.parse().ok()
}

pub(crate) fn set_request_id(headers: &mut Headers, id: u64) {
    // The constant is a valid header name.
    if let Ok(name) = HeaderName::new(REQUEST_ID) {
        headers.set(name, id.into());
    }
}
