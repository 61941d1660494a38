//! Invariants that hold for arbitrary input.

use std::collections::HashMap;
use std::time::Duration;

use mesh_core::json::RawJson;
use mesh_core::message::Message;
use mesh_core::mx::{ReplyId, Topic};
use mesh_testkit::strategies::{few_envelopes, mailbox_bytes, mutated_bytes, raw_json};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::value::RawValue;

use super::*;

#[derive(Debug, Clone)]
enum Step {
    /// A message arrives, and publishing it locally may fail.
    Receive(Vec<u8>, MailboxKind, Option<ErrorKind>),
    /// An earlier message arrives again.
    Replay(Index, MailboxKind),
    Reply(Index, Vec<u8>),
    Advance(u32),
}

/// Generates envelopes for the local realm, some of which redirect their reply to a third realm.
fn addressed() -> impl Strategy<Value = Vec<u8>> {
    let name = || select(&["shop", "shop", "shop", "third", "acme.com"][..]);
    let kind =
        select(&[MsgType::Cmd, MsgType::Cmd, MsgType::Sub, MsgType::Unsub, MsgType::Evt][..]);
    let to = select(
        &["a.accepts.b", "a.emits.b", "_a.accepts.b", "x/_federation.accepts.subscribe"][..],
    );
    let fields = (kind, name(), name(), to, 0..6_u8, raw_json(), any::<bool>());
    fields.prop_map(|(kind, from, reply_to, to, id, body, has_path)| {
        let party = |name, path| Party::new(&realm(name), path).into_owned();
        let mut envelope = envelope(kind, to, &format!("m-{id}"));
        envelope.from = party(from, has_path.then(|| path("d.accepts.x")));
        envelope.reply_to = Some(party(reply_to, Some(path("d.accepts.y"))));
        envelope.body = Some(body);
        envelope.encode().unwrap()
    })
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    use ErrorKind::{Denied, NoResponders, TimedOut};
    let noise = || prop::collection::vec(any::<u8>(), 0..64);
    let message = prop_oneof![
        4 => few_envelopes().prop_filter_map("unencodable", |envelope| envelope.encode().ok()),
        3 => addressed(),
        3 => mailbox_bytes(),
        2 => mutated_bytes(prop_oneof![addressed(), mailbox_bytes()]),
        1 => noise(),
    ];
    let mailbox = || select(&[MX, LEGACY, MailboxKind::LegacyRaw][..]);
    let error = select(&[None, None, Some(NoResponders), Some(Denied), Some(TimedOut)][..]);
    let body = raw_json().prop_map(|json| json.as_str().as_bytes().to_vec());
    let reply = prop_oneof![body, noise(), mailbox_bytes()];
    let step = prop_oneof![
        6 => (message, mailbox(), error).prop_map(|(m, kind, e)| Step::Receive(m, kind, e)),
        2 => (any::<Index>(), mailbox()).prop_map(|(index, kind)| Step::Replay(index, kind)),
        3 => (any::<Index>(), reply).prop_map(|(index, bytes)| Step::Reply(index, bytes)),
        1 => (0..4_000_u32).prop_map(Step::Advance),
    ];
    prop::collection::vec(step, 1..40)
}

/// Applies steps to an edge and checks everything that it would publish.
struct Driver {
    edge: Edge,
    millis: u32,
    received: Vec<Vec<u8>>,
    /// All admitted requests in order, with the subject on which each expects its reply.
    requests: Vec<(ReplyId, String)>,
    replies: Vec<String>,
}

impl Driver {
    fn new(edge: Edge) -> Self {
        Self { edge, millis: 0, received: Vec::new(), requests: Vec::new(), replies: Vec::new() }
    }

    /// Returns a description of the step's effects.
    fn step(&mut self, step: &Step) -> String {
        match step {
            Step::Receive(bytes, mailbox, error) => {
                self.received.push(bytes.clone());
                self.receive(bytes, *mailbox, *error)
            }
            Step::Replay(index, mailbox) if !self.received.is_empty() => {
                self.receive(&index.get(&self.received).clone(), *mailbox, None)
            }
            Step::Reply(index, bytes) if !self.requests.is_empty() => {
                let (id, subject) = index.get(&self.requests).clone();
                let reply = self.edge.handle_reply(id, bytes, now_at(self.millis)).into_reply();
                reply.map(|reply| self.complete(&reply, Some(&subject))).unwrap_or_default()
            }
            Step::Advance(millis) => {
                self.millis += millis;
                let expired: Vec<_> =
                    std::iter::from_fn(|| self.edge.expire(now_at(self.millis))).collect();
                expired.iter().map(|reply| self.complete(reply, None)).collect()
            }
            _ => String::new(),
        }
    }

    fn receive(&mut self, bytes: &[u8], mailbox: MailboxKind, error: Option<ErrorKind>) -> String {
        let subject = || mailbox.subject(&realm(&sender(bytes))).to_string();
        match self.edge.receive(bytes, mailbox, now_at(self.millis)) {
            Action::Reject(reply) | Action::RejectDuplicate { reply, .. } => {
                check_reply(&reply, Some(&subject()))
            }
            Action::ForwardEvent(event) => check_local(&event.message),
            Action::ForwardRequest(request) => {
                let internal =
                    InternalRequest::decode(request.message.payload(), usize::MAX).unwrap();
                assert_eq!(internal.reply_to, Topic::internal_reply(self.edge.realm(), request.id));
                assert_eq!(internal.mx.unwrap().from_realm.as_str(), sender(bytes));
                self.requests.push((request.id, subject()));
                let published = check_local(&request.message);
                let reply = error
                    .and_then(|e| self.edge.request_failed(request, e, now_at(self.millis)).reply);
                reply.map_or(published, |reply| self.complete(&reply, Some(&subject())))
            }
            other => summary(other),
        }
    }

    fn complete(&mut self, reply: &OutgoingReply, subject: Option<&str>) -> String {
        self.replies.push(reply.message().subject().to_string());
        check_reply(reply, subject)
    }
}

/// Returns the stated sender, using a parser other than the one under test.
fn sender(bytes: &[u8]) -> String {
    type Object = HashMap<String, Box<RawValue>>;
    let object: Object = serde_json::from_slice(bytes).unwrap();
    let starts =
        |key: &str, first| object.get(key).is_some_and(|value| value.get().starts_with(first));
    if starts("msgType", '"') && starts("to", '{') {
        let from: Object = serde_json::from_str(object["from"].get()).unwrap();
        return serde_json::from_str(from["realm"].get()).unwrap();
    }
    serde_json::from_str(object["fromRealm"].get()).unwrap()
}

fn check_reply(reply: &OutgoingReply, subject: Option<&str>) -> String {
    let message = reply.message();
    assert!(subject.is_none_or(|subject| subject == message.subject().as_str()));
    assert!(message.reply().is_none() && message.headers().is_empty());
    format!("{} {}", message.subject(), outcome(message.payload()))
}

/// Checks that a message is valid JSON for a public path of the local realm.
fn check_local(message: &Message) -> String {
    assert!(message.reply().is_none() && message.headers().iter().all(|(n, _)| n == "x-mx-via"));
    let Ok(Topic::Internal(realm, path)) = message.subject().as_str().parse() else { panic!() };
    assert_eq!(realm.as_str(), "acme.com");
    let command = path.as_str().strip_prefix("_federation.accepts.");
    let is_internal = path.as_str().split(['/', '.']).any(|segment| segment.starts_with('_'));
    assert!(!is_internal || matches!(command, Some("subscribe" | "refresh" | "unsubscribe")));
    assert!(serde_json::from_slice::<Box<RawValue>>(message.payload()).is_ok());
    format!("{} {}", message.subject(), text(message))
}

fn in_shadow_mode(rules: EdgeRules) -> EdgeRules {
    [Stage::Expiry, Stage::Replay, Stage::Rate, Stage::Policy]
        .into_iter()
        .fold(rules, EdgeRules::shadow)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn publishes_only_locally_and_to_the_sender(steps in steps()) {
        let mut driver = Driver::new(edge(|config| {
            (config.limits.pending, config.limits.pending_per_realm) = (8, 4);
            config.rules = rate_limited(6).policy(PrefixDeny::new(["b"]));
            config.include_inbound_envelope = true;
        }));
        for step in steps.iter().chain([&Step::Advance(10_000)]) {
            driver.step(step);
            prop_assert!(driver.edge.pending() <= 8);
        }
        prop_assert_eq!((driver.edge.pending(), driver.edge.in_flight()), (0, 0));
prop_assert_eq!(driver.edge.in_flight.realms(), 0);
        // Every request has exactly one reply.
        let mut expected: Vec<_> = driver.requests.into_iter().map(|(_, subject)| subject).collect();
        expected.sort();
        driver.replies.sort();
        prop_assert_eq!(driver.replies, expected);
    }

    #[test]
    fn shadow_guards_never_change_the_outcome(steps in steps()) {
        let mut lax = Driver::new(edge(|config| {
            config.rules = in_shadow_mode(rate_limited(1_000_000));
            config.rules.leeway = Duration::from_secs(1 << 40);
        }));
        let mut strict = Driver::new(edge(|config| {
            let rules = rate_limited(1).policy(PrefixDeny::new(["a"]));
            config.rules = in_shadow_mode(rules.guard(Mode::Shadow, RefuseAll("custom")));
            config.replay.max_id_bytes = 1;
        }));
        for step in &steps {
            prop_assert_eq!(lax.step(step), strict.step(step));
        }
    }

    #[test]
    fn request_with_third_party_reply_address_is_dropped(
        from in select(&["shop", "third", "Shop", "shop.a"][..]),
        reply_to in select(&["victim", "acme.com", "shop ", "SHOP"][..]),
        kind in select(&[MsgType::Cmd, MsgType::Sub, MsgType::Unsub][..]),
        to in select(&["a.accepts.b", "a.emits.b", "_a.accepts.b"][..]),
    ) {
        let edge = edge(|config| config.rules = in_shadow_mode(EdgeRules::default()));
        for message in [
            format!(r#"{{"fromRealm":"{from}","toPath":"{to}","correlationId":"c","replyToRealm":"{reply_to}"}}"#),
            format!(r#"{{"msgType":"{kind}","msgId":"m","from":{{"realm":"{from}","path":"x.accepts.y"}},"to":{{"realm":"acme.com","path":"{to}"}},"replyTo":{{"realm":"{reply_to}","path":"x.accepts.y"}}}}"#),
        ] {
            prop_assert!(receive(&edge, message).starts_with("dropped"));
        }
    }

    #[test]
    fn bodies_are_forwarded_byte_for_byte(body in raw_json(), reply in raw_json()) {
        let edge = edge(|_| {});
        let mut request = envelope(MsgType::Cmd, COUNT, "1");
        request.body = Some(body.clone());
        let request = request.encode().unwrap();
        if let Action::ForwardRequest(request) = edge.receive(&request, MX, now_at(0)) {
            let internal = InternalRequest::decode(request.message.payload(), usize::MAX).unwrap();
            prop_assert_eq!(internal.params.as_str(), body.as_str());
            let wrapped = format!("{{\"ok\":true,\"body\":{}}}", reply.as_str());
            let sent = edge.handle_reply(request.id, wrapped.as_bytes(), now_at(0)).into_reply().unwrap();
            let fits = RawJson::new(wrapped).is_ok() && reply.fits_inside(1);
            prop_assert_eq!(outcome(sent.bytes()), if fits { reply.as_str() } else { HANDLER_ERROR });
        }
        let event = event(CHANGED, "2", body.as_str());
        if let Action::ForwardEvent(event) = edge.receive(&event, MX, now_at(0)) {
            prop_assert_eq!(text(&event.message), body.as_str());
        }
    }
}
