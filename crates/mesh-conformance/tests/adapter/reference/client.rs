//! A client connection of the reference broker, with its validation and permission checks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use mesh_core::identity::Principal;
use mesh_core::message::{HeaderName, Headers, Message, MessageError, MessageParts};
use mesh_core::permissions::Permissions;
use mesh_core::port::{AppendAck, ErrorKind, Limits, Operation, QueueGroup, TransportError};
use mesh_core::subject::{Filter, Subject};
use parking_lot::Mutex;

use super::Broker;

/// A client connection.
#[derive(Debug)]
pub struct Client {
    pub broker: Arc<Broker>,
    pub id: u64,
    pub principal: Principal,
    /// A message that a defective transport has accepted but not sent.
    pub unsent: Mutex<Option<Message>>,
    /// A denial that a defective transport reports to the next call.
    pub deferred_denial: Mutex<Option<TransportError>>,
    /// The number of denied publishes.
    denials: AtomicUsize,
    no_responder_count: AtomicUsize,
    /// The confirmations that a defective transport returns in order, regardless of the caller.
    pub confirmations: Mutex<VecDeque<AppendAck>>,
    /// A lock that a defective transport fails to release when a call is cancelled.
    busy: AtomicBool,
}

impl Client {
    pub fn new(broker: Arc<Broker>, principal: Principal, permissions: Permissions) -> Self {
        let mut state = broker.lock();
        let id = state.allocate_id();
        state.principals.insert(id, principal.clone());
        state.permissions.insert(id, permissions);
        drop(state);
        Self::with_id(broker, id, principal)
    }

    /// Returns a second handle to this connection.
    pub fn clone_handle(&self) -> Self {
        Self::with_id(Arc::clone(&self.broker), self.id, self.principal.clone())
    }

    fn with_id(broker: Arc<Broker>, id: u64, principal: Principal) -> Self {
        Self {
            broker,
            id,
            principal,
            unsent: Mutex::default(),
            deferred_denial: Mutex::default(),
            denials: AtomicUsize::new(0),
            no_responder_count: AtomicUsize::new(0),
            confirmations: Mutex::default(),
            busy: AtomicBool::new(false),
        }
    }

    /// Returns the connection's current permissions.
    pub fn permissions(&self) -> Permissions {
        self.broker.lock().permissions.get(&self.id).cloned().unwrap_or_default()
    }

    /// Simulates a round trip to the broker, during which the call can be cancelled.
    pub async fn round_trip(&self) {
        if self.has_defect("hangs after a cancelled operation") {
            if self.busy.swap(true, Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            tokio::task::yield_now().await;
            self.busy.store(false, Ordering::Relaxed);
        } else {
            tokio::task::yield_now().await;
        }
    }

    pub fn has_defect(&self, defect: &str) -> bool {
        self.broker.has_defect(defect)
    }

    pub fn is_closed(&self) -> bool {
        self.broker.lock().closed.contains(&self.id)
    }

    /// Fails if the connection is closed. The check is skipped if the broker has the defect named
    /// `defect`.
    pub fn ensure_open(&self, operation: Operation, defect: &str) -> Result<(), TransportError> {
        if self.is_closed() && !self.has_defect(defect) {
            return Err(TransportError::new(ErrorKind::Closed, operation));
        }
        Ok(())
    }

    /// Checks limits and permissions, and returns the message to send.
    pub fn validate(
        &self,
        message: Message,
        operation: Operation,
    ) -> Result<Message, TransportError> {
        let limits = self.limits();
        assert!(!self.has_defect("panics"), "injected panic");
        match message.check(&limits) {
            Err(MessageError::DuplicateHeader { .. })
                if self.has_defect("accepts repeated headers") => {}
            Err(MessageError::BrokerHeader { .. })
                if self.has_defect("accepts reserved headers") => {}
            Err(error) if error.is_too_large() && self.has_defect("ignores size limits") => {}
            Err(error) => {
                let error = TransportError::from_message_error(
                    error,
                    operation,
                    message.subject().as_str(),
                );
                if self.has_defect("delivers rejected messages") {
                    self.broker.lock().deliver(&message, self.id);
                }
                if self.has_defect("disconnects after an invalid publish") {
                    self.broker.lock().closed.insert(self.id);
                }
                return Err(error);
            }
            Ok(())
                if message.payload().len() == limits.max_payload
                    && self.has_defect("refuses a payload at its limit") =>
            {
                return Err(TransportError::new(ErrorKind::TooLarge, operation));
            }
            Ok(()) => {}
        }
        self.check_publish(&message, operation)?;
        Ok(self.apply_message_defects(message))
    }

    fn limits(&self) -> Limits {
        *self.broker.capabilities.limits()
    }

    fn check_publish(&self, message: &Message, operation: Operation) -> Result<(), TransportError> {
        if let Some(denial) = self.deferred_denial.lock().take() {
            return Err(denial);
        }
        let subject = message.subject();
        let denied =
            TransportError::new(ErrorKind::Denied, operation).with_subject(subject.as_str());
        let is_reserved = |reply: &Subject| {
            let text = reply.as_str();
            ["$JS.ACK.", "_R_.", "$GR.", "_GR_."].iter().any(|prefix| text.starts_with(prefix))
        };
        if message.reply().is_some_and(is_reserved)
            && !self.has_defect("accepts reserved reply subjects")
        {
            return Err(denied);
        }
        if self.permissions().publish.permits(subject) || self.has_defect("permits every publish") {
            return Ok(());
        }
        let denials = self.denials.fetch_add(1, Ordering::Relaxed) + 1;
        if self.has_defect("misses denials under load") && denials.is_multiple_of(500) {
            return Ok(());
        }
        if self.has_defect("reports the wrong subject in denials") && denials > 1 {
            return Err(
                TransportError::new(ErrorKind::Denied, operation).with_subject("test.denied.0")
            );
        }
        if self.has_defect("reports a denial to the next publish") {
            *self.deferred_denial.lock() = Some(denied);
            return Ok(());
        }
        Err(denied)
    }

    /// Returns whether a publish without a subscriber is reported to the caller.
    pub fn reports_no_responders(&self) -> bool {
        let count = self.no_responder_count.fetch_add(1, Ordering::Relaxed) + 1;
        let forgets = self.has_defect("misses no-responders errors under load") && count > 10;
        !forgets && !self.has_defect("ignores require_receiver")
    }

    pub fn check_subscribe(
        &self,
        filter: &Filter,
        group: Option<&QueueGroup>,
        operation: Operation,
    ) -> Result<(), TransportError> {
        let permitted = self.permissions().subscribe.permits_filter(filter, group);
        if permitted || self.has_defect("permits every subscribe") {
            return Ok(());
        }
        Err(TransportError::new(ErrorKind::Denied, operation).with_subject(filter.as_str()))
    }

    /// Corrupts the message if the broker has a defect that does so.
    fn apply_message_defects(&self, message: Message) -> Message {
        let mut parts: MessageParts = message.into_parts();
        if self.has_defect("drops headers") {
            parts.headers = Headers::default();
        }
        if self.has_defect("drops the reply address") {
            parts.reply = None;
        }
        if self.has_defect("truncates payloads") {
            parts.payload.truncate(255);
        }
        if self.has_defect("lower-cases header names") {
            let headers = parts.headers.into_iter();
            let lower = |name: HeaderName| HeaderName::new(name.as_str().to_ascii_lowercase());
            parts.headers = headers.map(|(name, value)| (lower(name).unwrap(), value)).collect();
        }
        parts.into()
    }
}
