use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use super::TransportError;
use crate::dead_letter::DeadLetterReason;
use crate::message::Message;

/// A message received from a durable consumer.
///
/// Settle it with [`ack`](Self::ack), [`nak`](Self::nak) or [`terminate`](Self::terminate), each of
/// which consumes the delivery. Dropping an unsettled delivery releases the message for redelivery.
///
/// A delivery exposes no reply address, so a handler cannot accidentally reply to the
/// acknowledgement subject.
pub struct Delivery {
    message: Message,
    info: DeliveryInfo,
    sender_verified: bool,
    acker: Option<Box<dyn Acker>>,
    _guard: Option<Box<dyn Send + Sync>>,
}

/// The broker's metadata for a [`Delivery`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeliveryInfo {
    /// How often the message has been delivered, starting at 1. It comes from the broker, never
    /// from a header that a publisher can set. If the broker does not count deliveries, this is a
    /// lower bound.
    ///
    /// It includes deliveries that never reached a handler, so it is not a count of failures.
    pub delivery_count: u32,
    /// The broker's delivery limit, or `None` if unlimited.
    pub max_deliveries: Option<u32>,
    /// The time after which an unsettled message is redelivered
    /// ([`AckWait`](super::Capability::AckWait)). Call [`Delivery::progress`] well before it
    /// elapses.
    pub ack_wait: Option<Duration>,
    /// The sequence number in the stream ([`Sequences`](super::Capability::Sequences)).
    pub sequence: Option<u64>,
    /// Whether the consumer is [ordered](crate::topology::ConsumerConfig::ordered). Retry such a
    /// delivery without a nak, because a delayed message holds up the next subscriber.
    pub ordered: bool,
}

impl DeliveryInfo {
    /// Returns `true` if the broker will not deliver the message again.
    #[must_use]
    pub fn is_last_delivery(&self) -> bool {
        self.max_deliveries.is_some_and(|max| self.delivery_count >= max)
    }
}

/// The kinds of acknowledgement that settle a [`Delivery`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AckKind {
    /// The message was processed.
    Ack,
    /// The message was not processed and should be redelivered.
    Nak {
        /// The minimum time before redelivery.
        delay: Option<Duration>,
    },
    /// The message must not be redelivered and should be dead-lettered.
    Terminate(Reason),
}

/// The acknowledgement handle behind a [`Delivery`], implemented by adapters.
#[async_trait]
pub trait Acker: Send + Sync {
    /// Settles the delivery. Returns once the acknowledgement is queued ahead of anything that the
    /// connection sends later.
    async fn settle(self: Box<Self>, kind: AckKind) -> Result<(), TransportError>;

    /// Reports that processing is in progress, which restarts the `ack_wait` timer.
    async fn progress(&self) -> Result<(), TransportError>;

    /// Implements [`Delivery::record_failure`]. The default does nothing, which suits a broker that
    /// dead-letters every terminated message reliably.
    async fn record_failure(&self, _reason: &Reason) -> Result<(), TransportError> {
        Ok(())
    }

    /// Implements [`Delivery::revoked`]. The default never completes.
    async fn revoked(&self) {
        std::future::pending::<()>().await;
    }

    /// Releases the message for redelivery. This is called from `Drop` and must not block.
    fn release(self: Box<Self>);
}

impl Delivery {
    /// Creates a delivery. Intended for adapters.
    #[must_use]
    pub fn new(message: Message, info: DeliveryInfo, acker: Box<dyn Acker>) -> Self {
        Self { message, info, sender_verified: true, acker: Some(acker), _guard: None }
    }

    /// Keeps `guard` until the delivery is settled or dropped. Intended for decorators.
    #[must_use]
    pub fn with_guard(mut self, guard: impl Send + Sync + 'static) -> Self {
        self._guard = Some(Box::new(guard));
        self
    }

    /// Sets the result of [`is_sender_verified`](Self::is_sender_verified). Intended for adapters.
    /// Default: `true`.
    #[must_use]
    pub fn with_sender_verified(mut self, verified: bool) -> Self {
        self.sender_verified = verified;
        self
    }

    /// Returns `false` if the transport accepted the message without proof of its sender, as it does
    /// for [legacy modules](crate::credential::LegacyModules) on AMQP.
    #[must_use]
    pub fn is_sender_verified(&self) -> bool {
        self.sender_verified
    }

    /// Returns the message, which has no reply address.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Takes the message, and leaves one with only its subject. This frees the body of a delivery
    /// that stays unsettled for a long time.
    #[must_use]
    pub fn take_message(&mut self) -> Message {
        let empty = Message::new(self.message.subject().clone(), bytes::Bytes::new());
        std::mem::replace(&mut self.message, empty)
    }

    /// Returns the broker's delivery metadata.
    #[must_use]
    pub fn info(&self) -> &DeliveryInfo {
        &self.info
    }

    /// Returns `true` if the broker will not deliver the message again.
    #[must_use]
    pub fn is_last_delivery(&self) -> bool {
        self.info.is_last_delivery()
    }

    /// Acknowledges the message as processed.
    ///
    /// # Errors
    /// Fails if the acknowledgement cannot be sent. The message is then redelivered, so handlers
    /// should deduplicate by emitter, name and ID.
    pub async fn ack(self) -> Result<(), TransportError> {
        self.settle(AckKind::Ack).await
    }

    /// Requests redelivery, immediately or after `delay`.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack). A delay fails with `Unsupported` without
    /// [`DelayedNak`](super::Capability::DelayedNak), and with `Invalid` if it exceeds the
    /// transport's maximum. The message is then redelivered immediately.
    pub async fn nak(self, delay: Option<Duration>) -> Result<(), TransportError> {
        self.settle(AckKind::Nak { delay }).await
    }

    /// Makes sure that a following [`terminate`](Self::terminate) produces a dead letter.
    ///
    /// nats-server can drop its report of a terminated message. On NATS, this method therefore
    /// stores a failure record and waits for the confirmation (protocol §2).
    ///
    /// # Errors
    /// Fails if the record was not stored, for example with `Full` while maintenance is not running.
    /// The delivery stays unsettled, so hold it and call this method again.
    pub async fn record_failure(&self, reason: &Reason) -> Result<(), TransportError> {
        match &self.acker {
            Some(acker) => acker.record_failure(reason).await,
            None => Ok(()),
        }
    }

    /// Ends redelivery and, with [`DeadLetters`](super::Capability::DeadLetters), sends the message
    /// to the dead-letter stream.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack).
    pub async fn terminate(self, reason: Reason) -> Result<(), TransportError> {
        self.settle(AckKind::Terminate(reason)).await
    }

    /// Settles the delivery with the given kind of acknowledgement.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack) and [`nak`](Self::nak).
    pub async fn settle(mut self, kind: AckKind) -> Result<(), TransportError> {
        match self.acker.take() {
            Some(acker) => acker.settle(kind).await,
            None => Ok(()),
        }
    }

    /// Completes when the message may have passed to another subscriber: the session has ended, or
    /// this subscriber of an ordered consumer is no longer the active one.
    ///
    /// Work that has started can finish. Otherwise, release the delivery.
    pub async fn revoked(&self) {
        if let Some(acker) = &self.acker {
            acker.revoked().await;
        }
    }

    /// Reports that processing is in progress, which restarts the `ack_wait` timer.
    ///
    /// # Errors
    /// Fails if the report cannot be sent.
    pub async fn progress(&self) -> Result<(), TransportError> {
        match &self.acker {
            Some(acker) => acker.progress().await,
            None => Ok(()),
        }
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Some(acker) = self.acker.take() {
            acker.release();
        }
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("message", &self.message)
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}

/// The reason for terminating a delivery: a single line of at most 512 bytes.
///
/// Longer text is truncated and control characters become spaces, so construction cannot fail and
/// the result is always a valid header value.
///
/// ```
/// use mesh_core::port::Reason;
/// assert_eq!(Reason::new("no such\r\naccount").as_str(), "no such  account");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    text: String,
    attempts: Option<u32>,
}

impl Reason {
    const MAX_BYTES: usize = 512;
    /// The kinds that a subscriber can report. The others come from the broker.
    const PREFIXES: [DeadLetterReason; 5] = [
        DeadLetterReason::Undecodable,
        DeadLetterReason::Unverifiable,
        DeadLetterReason::MaxAttempts,
        DeadLetterReason::Crashed,
        DeadLetterReason::Conflict,
    ];

    /// Creates a reason from `text`, sanitising and truncating it.
    #[must_use]
    pub fn new(text: impl AsRef<str>) -> Self {
        let mut reason = String::new();
        let is_blank = |c: char| c.is_control() || c.is_whitespace();
        for c in text.as_ref().trim_matches(is_blank).chars() {
            if reason.len() + c.len_utf8() > Self::MAX_BYTES {
                break;
            }
            reason.push(if c.is_control() { ' ' } else { c });
        }
        reason.truncate(reason.trim_end().len());
        Self { text: reason, attempts: None }
    }

    fn with_kind(kind: DeadLetterReason, text: &str) -> Self {
        Self::new(format!("{kind}: {text}"))
    }

    /// Creates the reason for a message that cannot be decoded. Its [`kind`](Self::kind) is
    /// `undecodable`.
    #[must_use]
    pub fn undecodable(text: impl AsRef<str>) -> Self {
        Self::with_kind(DeadLetterReason::Undecodable, text.as_ref())
    }

    /// Creates the reason for a message whose sender cannot be verified. Its [`kind`](Self::kind)
    /// is `unverifiable`.
    #[must_use]
    pub fn unverifiable(text: impl AsRef<str>) -> Self {
        Self::with_kind(DeadLetterReason::Unverifiable, text.as_ref())
    }

    /// Creates the reason for an event whose handler failed on every attempt. Its
    /// [`kind`](Self::kind) is `max-attempts`.
    #[must_use]
    pub fn max_attempts(text: impl AsRef<str>) -> Self {
        Self::with_kind(DeadLetterReason::MaxAttempts, text.as_ref())
    }

    /// Creates the reason for an event whose handler kills the process. Its [`kind`](Self::kind) is
    /// `crashed`.
    #[must_use]
    pub fn crashed(text: impl AsRef<str>) -> Self {
        Self::with_kind(DeadLetterReason::Crashed, text.as_ref())
    }

    /// Creates the reason for an event whose ID belongs to another one. Its [`kind`](Self::kind) is
    /// `conflict`.
    #[must_use]
    pub fn conflict(text: impl AsRef<str>) -> Self {
        Self::with_kind(DeadLetterReason::Conflict, text.as_ref())
    }

    /// Sets the number of times that the handler ran.
    #[must_use]
    pub fn with_attempts(self, attempts: u32) -> Self {
        Self { attempts: Some(attempts), ..self }
    }

    /// Returns the number of times that the handler ran, if it is known.
    #[must_use]
    pub fn attempts(&self) -> Option<u32> {
        self.attempts
    }

    /// Returns the dead-letter reason. It is encoded as a prefix of the text, because the broker
    /// forwards only one string.
    #[must_use]
    pub fn kind(&self) -> DeadLetterReason {
        let prefix = self.text.split_once(':').map_or("", |(prefix, _)| prefix);
        let kind = Self::PREFIXES.into_iter().find(|kind| kind.as_str() == prefix);
        kind.unwrap_or(DeadLetterReason::Rejected)
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}
