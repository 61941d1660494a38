//! Messages between the replicas of a realm, on its local bus (protocol §8).
//!
//! All replicas receive all of these messages, and tell them apart by their payload:
//!
//! | Payload | Meaning |
//! |---|---|
//! | An envelope | A reply or watched event that the sender could not match |
//! | Empty | The sender may have lost events of any watch |
//! | [`ALIVE`] | The sender is running, and has just written its ID to its replay store |
//!
//! A replica that does not find that ID in its own store has other state than the sender.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::message::{HeaderName, HeaderValue, Message};
use mesh_core::mx::{MailboxKind, MxPath, Topic, decode};
use mesh_core::name::RealmName;
use mesh_core::port::{self, ErrorKind, Operation, TransportError};
use mesh_core::store::{Precondition, StoreError, StoreKey};
use mesh_core::subject::Subject;

use super::{Phase, Shared};
use crate::counters::increment;
use crate::state::store_key;
use crate::{PendingRequests, ReplyMatch};

/// The header that identifies the sending replica.
const REPLICA_HEADER: &str = "x-mx-edge";
const ALIVE: &[u8] = br#""alive""#;
const GAP: &[u8] = b"";
/// How long a replica's ID stays in the store. It must outlast the delivery of one message.
const ID_LIFETIME: Duration = Duration::from_secs(300);
/// A conflict ends when the other replica has missed this many announcements.
const MISSED_ANNOUNCEMENTS: u32 = 3;

impl Shared {
    /// Processes a message from any replica, including this one.
    pub(super) async fn handle_replica_message(&self, message: Message) {
        let sender = message.headers().value(REPLICA_HEADER).unwrap_or_default();
        if sender == self.replica_id {
            return;
        }
        match &**message.payload() {
            GAP => {
                self.options.pending_requests.iter().for_each(PendingRequests::report_mailbox_gap);
            }
            ALIVE => self.check_state_of(sender).await,
            _ => self.handle_forwarded(&message).await,
        }
    }

    async fn handle_forwarded(&self, message: &Message) {
        if let Some(event) = self.watch_event(message) {
            if self.is_watched(&event) {
                // The other replica's guards dropped the event, so it must pass the guards here.
                self.handle(MailboxKind::default(), message.clone()).await;
            }
            return;
        }

        // A reply has already passed the other replica's guards.
        let decoded = decode(message.payload(), self.edge.limits.max_bytes);
        let reply = decoded.ok().and_then(|decoded| decoded.as_reply());
        match reply.map(|reply| self.complete(&reply)) {
            Some(ReplyMatch::Matched) => increment(&self.edge.counters.replies_from_replica),
            _ => increment(&self.edge.counters.replies_unmatched),
        }
    }

    /// Publishes an unmatched reply or watched event for the other replicas, which may expect it.
    /// Returns `false` if that has failed.
    pub(super) async fn forward_to_replicas(&self, message: &Message) -> bool {
        let counters = &self.edge.counters;
        if !self.options.forward_replies {
            increment(&counters.replies_unmatched);
            return true;
        }
        let result = self.publish_to_replicas(message.payload().clone()).await;
        match &result {
            Ok(()) => increment(&counters.replies_to_replica),
            Err(error) => {
                increment(&counters.replies_unmatched);
                if self.may_warn() {
                    tracing::warn!(%error, "failed to forward a reply to the other replicas");
                }
            }
        }
        result.is_ok()
    }

    /// Tells the other replicas that events of their watches may have been lost here. Returns
    /// `false` if that must be tried again.
    pub(super) async fn announce_gap(&self) -> bool {
        if !self.options.forward_replies {
            return true;
        }
        let publish = self.publish_to_replicas(GAP.into());
        let result = self.with_send_timeout(publish).await;
        result.is_some_and(|it| it.err().is_none_or(|error| error.kind() == ErrorKind::Denied))
    }

    /// Announces this replica at each cleanup interval, and at once when it finds a conflict.
    pub(super) async fn run_announcements(self: Arc<Self>) {
        let announce = async {
            loop {
                self.with_send_timeout(self.announce_alive()).await;
                tokio::select! {
                    biased;
                    () = self.backbone.clock().sleep(self.options.cleanup_interval) => {}
                    () = self.conflict_found.notified() => {}
                }
            }
        };
        tokio::select! {
            biased;
            () = self.reached(Phase::Draining) => {}
            () = announce => {}
        }
    }

    /// Failures are ignored: the next interval tries again, and other traffic reports an outage.
    async fn announce_alive(&self) -> Option<()> {
        if let Some(store) = self.edge.guard_set().replay_store() {
            let key = id_key(&self.replica_id).ok()?;
            let _ = store.write(&key, ALIVE.into(), ID_LIFETIME, Precondition::Any).await.ok()?;
        }
        self.publish_to_replicas(ALIVE.into()).await.ok()
    }

    async fn check_state_of(&self, replica: &str) {
        if let Some(store) = self.edge.guard_set().replay_store() {
            let read = async { store.read(&id_key(replica)?).await };
            // A store that fails proves nothing.
            if !matches!(self.with_send_timeout(read).await, Some(Ok(None))) {
                return;
            }
        }
        let is_new = !self.has_replica_conflict();
        let duration = self.options.cleanup_interval.saturating_mul(MISSED_ANNOUNCEMENTS);
        *self.conflict_until.lock() = self.now().monotonic.saturating_add(duration);
        if is_new {
            tracing::error!(
                realm = %self.edge.realm(),
                "another gateway of this realm does not share this one's state, so events and \
                 commands can be delivered twice; stop one, or give both the same `state` (in Rust, \
                 `RealmOptions::state`)"
            );
            self.conflict_found.notify_one();
        }
    }

    pub(super) fn has_replica_conflict(&self) -> bool {
        self.now().monotonic < *self.conflict_until.lock()
    }

    async fn with_send_timeout<F: Future + Send>(&self, future: F) -> Option<F::Output> {
        port::timeout(&**self.backbone.clock(), self.options.send_timeout, future).await
    }

    async fn publish_to_replicas(&self, payload: bytes::Bytes) -> Result<(), TransportError> {
        let mut message = Message::new(subject(self.edge.realm())?, payload);
        // This replica receives the message too, and recognises it by the header.
        if let Ok(name) = HeaderName::new(REPLICA_HEADER)
            && let Ok(value) = HeaderValue::new(self.replica_id.clone())
        {
            message = message.with_header(name, value);
        }
        self.publish_local(message).await
    }
}

/// Returns the subject of these messages. Other realms cannot send to it, because its path starts
/// with `_`.
pub(super) fn subject(realm: &RealmName) -> Result<Subject, TransportError> {
    let path = MxPath::new("_edge.emits.reply").map_err(Into::into);
    path.and_then(|path| Topic::internal(realm, &path)).map_err(|error| {
        TransportError::new(ErrorKind::Invalid, Operation::Subscribe).with_source(error)
    })
}

fn id_key(replica: &str) -> Result<StoreKey, StoreError> {
    store_key(format!("gateway.{replica}"))
}
