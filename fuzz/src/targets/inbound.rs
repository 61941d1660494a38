//! Sequences of messages, replies and timeouts at a gateway.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::guard::{Now, PrefixDeny, Quota};
use mesh_core::message::Message;
use mesh_core::mx::{InternalRequest, MailboxKind, ReplyId, Shard, Topic, decode};
use mesh_core::name::RealmName;
use mesh_core::port::ErrorKind;
use mesh_core::time::Timestamp;
use mesh_federation::SeededRandom;
use mesh_federation::edge::{Action, Edge, EdgeConfig, OutgoingReply, ReplyOutcome};
use serde_json::value::RawValue;

use super::SEPARATOR;

/// Runs a gateway through the steps of `input`. It must publish only to its realm and the caller's
/// mailbox, reply to each request exactly once and stay within its limits.
///
/// The first byte of a step selects what happens: a message arrives in one of the three mailboxes
/// (0 to 2), a request arrives that no component serves (3), a component replies to the latest
/// request (4) or to any earlier one (5), or time passes (6, 7).
pub(super) fn inbound(input: &[u8]) {
    let mut harness = Harness::new().expect("a valid configuration");
    for step in input.split(|byte| *byte == SEPARATOR).take(64) {
        let Some((selector, rest)) = step.split_first() else { continue };
        match selector % 8 {
            0 => harness.receive(rest, MailboxKind::Mx(Shard(0)), None),
            1 => harness.receive(rest, MailboxKind::Legacy, None),
            2 => harness.receive(rest, MailboxKind::LegacyRaw, None),
            3 => harness.receive(rest, MailboxKind::Legacy, Some(ErrorKind::NoResponders)),
            4 => harness.reply(harness.requests.len().wrapping_sub(1), rest),
            5 => harness.reply(usize::from(selector / 8) % harness.requests.len().max(1), rest),
            6 => harness.advance(Duration::from_secs(1)),
            _ => harness.advance(Duration::from_secs(3_600)),
        }
    }
    harness.advance(Duration::from_secs(10));
    assert!(harness.requests.iter().all(|request| request.completed), "a request without a result");
    assert_eq!((harness.edge.pending(), harness.edge.in_flight()), (0, 0));
}

struct Harness {
    edge: Edge,
    now: Now,
    requests: Vec<PendingRequest>,
}

struct PendingRequest {
    id: ReplyId,
    realm: String,
    mailbox: MailboxKind,
    completed: bool,
}

const MAX_PENDING: usize = 4;

impl Harness {
    fn new() -> Result<Self, Box<dyn std::error::Error>> {
        let mut config = EdgeConfig::new(RealmName::new("acme.com")?);
        config.limits.pending = MAX_PENDING;
        config.include_inbound_envelope = true;
        config.rules.rate.per_realm = Quota::per_second(8.try_into()?).with_burst(2.try_into()?);
        config.rules = config.rules.policy(PrefixDeny::new(["admin"]));
        let now = Now { wall: Timestamp::from_millis(1_000), monotonic: Duration::ZERO };
        let edge = Edge::new(config, Arc::new(SeededRandom::new(1)))?;
        Ok(Self { edge, now, requests: Vec::new() })
    }

    fn receive(&mut self, bytes: &[u8], mailbox: MailboxKind, publish_error: Option<ErrorKind>) {
        match self.edge.receive(bytes, mailbox, self.now) {
            Action::Reject(reply) | Action::RejectDuplicate { reply, .. } => {
                assert_valid_reply(&reply, &claimed_realm(bytes), mailbox);
            }
            Action::ForwardRequest(forward) => {
                assert_valid_internal_message(&forward.message);
                let realm = claimed_realm(bytes);
                let request = InternalRequest::decode(forward.message.payload(), usize::MAX)
                    .expect("a request that a component can read");
                assert_eq!(request.reply_to, Topic::internal_reply(self.edge.realm(), forward.id));
                assert_eq!(request.mx.expect("gateway metadata").from_realm.as_str(), realm);
                let id = forward.id;
                let failure =
                    publish_error.map(|kind| self.edge.request_failed(forward, kind, self.now));
                if let Some(reply) = failure.as_ref().and_then(|failure| failure.reply.as_ref()) {
                    assert_valid_reply(reply, &realm, mailbox);
                }
                self.requests.push(PendingRequest {
                    id,
                    realm,
                    mailbox,
                    completed: failure.is_some(),
                });
            }
            Action::ForwardEvent(event) => assert_valid_internal_message(&event.message),
            Action::Drop(_) | Action::CompleteRequest(_) => {}
            Action::AwaitGuard(_) => panic!("no configured guard is asynchronous"),
        }
        assert!(self.edge.pending() <= MAX_PENDING);
    }

    fn reply(&mut self, number: usize, bytes: &[u8]) {
        let Some(request) = self.requests.get_mut(number) else { return };
        match self.edge.handle_reply(request.id, bytes, self.now) {
            ReplyOutcome::Forward(reply) => {
                assert!(!request.completed, "a second result");
                request.completed = true;
                assert_valid_reply(&reply, &request.realm, request.mailbox);
            }
            ReplyOutcome::Late | ReplyOutcome::Unknown => {
                assert!(request.completed, "a reply was lost");
            }
        }
    }

    fn advance(&mut self, duration: Duration) {
        self.now.monotonic += duration;
        let millis = self.now.wall.as_millis() + i64::try_from(duration.as_millis()).unwrap_or(0);
        self.now.wall = Timestamp::from_millis(millis);
        while let Some(reply) = self.edge.expire(self.now) {
            let request = self.requests.iter_mut().find(|request| {
                !request.completed
                    && request.realm == reply.realm().as_str()
                    && request.mailbox == reply.mailbox()
            });
            let request = request.expect("a timeout belongs to a pending request");
            request.completed = true;
            assert_valid_reply(&reply, &request.realm, request.mailbox);
        }
        self.edge.reclaim(self.now);
    }
}

/// Asserts that `reply` is a valid reply addressed to the calling realm, in the same kind of
/// mailbox as the one in which the request arrived.
fn assert_valid_reply(reply: &OutgoingReply, realm: &str, mailbox: MailboxKind) {
    let message = reply.message();
    let realm = RealmName::new(realm).expect("a realm");
    assert_eq!(message.subject(), &mailbox.subject(&realm));
    assert!(message.reply().is_none() && message.headers().is_empty());
    let decoded = decode(message.payload(), usize::MAX).expect("an envelope");
    assert!(decoded.as_reply().is_some());
}

/// Asserts that a message goes to a public component of the local realm.
fn assert_valid_internal_message(message: &Message) {
    assert!(message.reply().is_none() && message.headers().iter().all(|(n, _)| n == "x-mx-via"));
    let topic: Topic = message.subject().as_str().parse().expect("a topic");
    let Topic::Internal(realm, path) = topic else { panic!("{topic:?}") };
    assert_eq!(realm.as_str(), "acme.com");
    let leases = ["subscribe", "refresh", "unsubscribe"];
    let is_open = leases.iter().any(|verb| path.as_str() == format!("_federation.accepts.{verb}"));
    let hidden = path.as_str().split(['/', '.']).any(|part| part.starts_with('_'));
    assert!(!hidden || is_open, "{path}");
    assert!(!path.as_str().starts_with("admin."), "{path}");
    serde_json::from_slice::<Box<RawValue>>(message.payload()).expect("JSON");
}

/// Returns the source realm of a message, parsed independently with serde_json.
fn claimed_realm(bytes: &[u8]) -> String {
    type Object = HashMap<String, Box<RawValue>>;
    let object: Object = serde_json::from_slice(bytes).expect("an object");
    let starts = |key, prefix| object.get(key).is_some_and(|value| value.get().starts_with(prefix));
    let realm = if starts("msgType", '"') && starts("to", '{') {
        let from: Object = serde_json::from_str(object["from"].get()).expect("an object");
        from["realm"].get().to_owned()
    } else {
        object["fromRealm"].get().to_owned()
    };
    serde_json::from_str(&realm).expect("a realm")
}
