//! Settles one delivery.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::Subject;
use async_trait::async_trait;
use mesh_core::dead_letter::FailureRecord;
use mesh_core::port::{AckKind, Acker, AppendOptions, Operation, Reason, TransportError};
use mesh_core::topology::StreamName;
use mesh_transport_util::closed_error;

use super::{ACK, Consumer, IN_PROGRESS, NAK, ack_message};
use crate::publish;

/// The server stores the end of a delay as 63 bits of nanoseconds. An overflow redelivers immediately.
const MAX_NAK_DELAY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// Maximum size of a termination reason after JSON escaping. ADVISORIES accepts 2,048 bytes, and the
/// other fields of the server's advisory take less than 512.
const MAX_ESCAPED_REASON: usize = 1536;

pub(super) struct NatsAcker {
    consumer: Arc<Consumer>,
    id: u64,
    /// The value of [`Consumer::turn`] at the time of the delivery.
    turn: u64,
    /// Whether a failure record has been stored for this delivery.
    recorded: AtomicBool,
}

impl NatsAcker {
    pub(super) fn new(consumer: Arc<Consumer>, id: u64) -> Self {
        let turn = *consumer.turn.borrow();
        Self { consumer, id, turn, recorded: AtomicBool::new(false) }
    }

    /// Returns the ack subject, or `Closed` if the delivery can no longer be settled.
    fn ack_subject(&self, operation: Operation) -> Result<Subject, TransportError> {
        let unacked = self.consumer.state.lock().unacked.get(&self.id).cloned();
        unacked.map(|(subject, _)| subject).ok_or_else(|| closed_error(operation))
    }
}

#[async_trait]
impl Acker for NatsAcker {
    async fn settle(self: Box<Self>, kind: AckKind) -> Result<(), TransportError> {
        let payload = match kind {
            AckKind::Ack => ACK,
            AckKind::Nak { delay: None } => NAK,
            AckKind::Nak { delay: Some(delay) } => {
                format!("-NAK {{\"delay\": {}}}", delay.min(MAX_NAK_DELAY).as_nanos()).into()
            }
            // The advisory for a `+TERM` would report the failure a second time.
            AckKind::Terminate(_) if self.recorded.load(Ordering::Relaxed) => ACK,
            AckKind::Terminate(reason) => format!("+TERM {}", advisory_reason(&reason)).into(),
        };
        let Some(ack) = self.consumer.settle(self.id, payload)? else { return Ok(()) };
        if self.consumer.config().ordered && !ack.payload.starts_with(&NAK) {
            return self.consumer.send_confirmed(ack).await;
        }
        self.consumer.send(Operation::Settle, ack).await
    }

    async fn revoked(&self) {
        // This cannot fail while the consumer holds the sender.
        let _ = self.consumer.turn.subscribe().wait_for(|turn| *turn != self.turn).await;
    }

    async fn progress(&self) -> Result<(), TransportError> {
        let subject = self.ack_subject(Operation::Progress)?;
        self.consumer.send(Operation::Progress, ack_message(subject, IN_PROGRESS)).await
    }

    async fn record_failure(&self, reason: &Reason) -> Result<(), TransportError> {
        let Consumer { reference, shared, ack_prefix, .. } = &*self.consumer;
        if reference.stream != StreamName::Events || self.recorded.load(Ordering::Relaxed) {
            return Ok(());
        }
        let metadata = ack_prefix.parse(&self.ack_subject(Operation::Settle)?);
        let metadata = metadata.ok_or_else(|| closed_error(Operation::Settle))?;
        let record = FailureRecord {
            consumer: reference.consumer.clone(),
            sequence: metadata.stream_sequence,
            deliveries: metadata.delivered,
            reason: Some(reason.clone()),
        };
        let message = record.to_message();
        shared.validate(&message, Operation::Append)?;
        publish::append(shared, &message, &AppendOptions::default()).await?;
        self.recorded.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn release(self: Box<Self>) {
        if let Ok(Some(nak)) = self.consumer.settle(self.id, NAK) {
            self.consumer.send_detached(nak);
        }
    }
}

/// Returns the longest prefix of `reason` that fits into the server's advisory.
fn advisory_reason(reason: &Reason) -> &str {
    let text = reason.as_str();
    let mut escaped = 0;
    for (offset, character) in text.char_indices() {
        // Go's JSON encoder also escapes characters that are special in HTML and JavaScript.
        escaped += match character {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => 6,
            '"' | '\\' => 2,
            _ => character.len_utf8(),
        };
        if escaped > MAX_ESCAPED_REASON {
            return &text[..offset];
        }
    }
    text
}
