//! A live feed of guard decisions.

use std::sync::Arc;

use mesh_core::guard::{Outcome, Trace};
use mesh_core::mx::{MailboxKind, MsgType, Profile};
use mesh_core::time::Timestamp;
use tokio::sync::broadcast::{self, error::RecvError};

use super::incoming::IncomingMessage;

/// The gateway's decision about one message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DecisionRecord {
    /// The time of the decision.
    pub time: Timestamp,
    /// The kind of mailbox that received the message.
    pub mailbox: MailboxKind,
    /// The message, or `None` if it could not be decoded.
    pub message: Option<MessageSummary>,
    /// The size of the message in bytes.
    pub bytes: usize,
    /// The decision. In place of a guard, it names `decode` for an undecodable message, `overload`
    /// at a concurrency limit, or `route` for a failed check after the guards.
    pub outcome: Outcome,
    /// The result of each guard. Empty if the message could not be decoded.
    pub trace: Trace,
}

/// The header fields of a message, as stated by its untrusted sender.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageSummary {
    /// The wire profile.
    pub profile: Profile,
    /// The message type.
    pub kind: MsgType,
    /// The sending realm.
    pub from_realm: Option<String>,
    /// The destination path.
    pub to_path: Option<String>,
    /// The message ID.
    pub msg_id: Option<String>,
}

impl MessageSummary {
    pub(super) fn new(message: &IncomingMessage<'_>) -> Self {
        let inbound = message.inbound();
        Self {
            profile: message.profile(),
            kind: inbound.kind,
            from_realm: inbound.from_realm.map(str::to_owned),
            to_path: inbound.to_path.map(str::to_owned),
            msg_id: inbound.msg_id.map(str::to_owned),
        }
    }
}

/// A subscription created by [`EdgeGateway::decisions`](super::EdgeGateway::decisions).
#[derive(Debug)]
pub struct DecisionStream(pub(super) broadcast::Receiver<Arc<DecisionRecord>>);

/// The number of decisions that a slow subscriber missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("subscriber lagged by {0} decisions")]
pub struct Lagged(pub u64);

impl DecisionStream {
    /// Receives the next decision, or `None` once the gateway is dropped.
    ///
    /// # Errors
    /// Returns [`Lagged`] if decisions were skipped. The subscription remains usable.
    pub async fn next(&mut self) -> Option<Result<Arc<DecisionRecord>, Lagged>> {
        match self.0.recv().await {
            Ok(record) => Some(Ok(record)),
            Err(RecvError::Lagged(count)) => Some(Err(Lagged(count))),
            Err(RecvError::Closed) => None,
        }
    }
}
