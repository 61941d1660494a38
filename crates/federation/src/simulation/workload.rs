//! Random traffic, both valid and hostile.

use bytes::Bytes;
use mesh_core::mx::{Address, Envelope, MailboxKind, MsgType, Party, Profile, Shard, Topic};
use mesh_core::name::RealmName;
use mesh_core::subject::Subject;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::state::{Event, SentMessage, Simulation};
use crate::testing::{json, path, realm};

/// The event that other realms can lease.
pub(super) const SOURCE: &str = "feed.emits.tick";
const ECHO: &str = "app.accepts.echo";
const REPLY_PATH: &str = "app.accepts.reply";

pub(super) fn encode(profile: Profile, envelope: &Envelope<'_>) -> Bytes {
    profile.encode(envelope).unwrap().into()
}

pub(super) fn router_inbox(realm: &RealmName) -> Subject {
    Topic::route_inbox(realm, Shard::default())
}

impl Simulation {
    /// Records a new message and returns it. Its token (its index in [`Simulation::messages`])
    /// appears in its IDs and in `body.token`.
    pub(super) fn envelope(
        &mut self,
        kind: MsgType,
        from: &RealmName,
        to: &RealmName,
        to_path: &str,
        extra_fields: &str,
    ) -> Envelope<'static> {
        let token = self.messages.len();
        self.messages.push(SentMessage { from: from.clone(), to: to.clone(), forbidden: None });
        let from = Party::new(from, Some(path(REPLY_PATH))).into_owned();
        let mut envelope = Envelope::new(kind, from, Address::new(to, path(to_path)).into_owned());
        envelope.msg_id = Some(format!("m-{token}").into());
        envelope.correlation_id = Some(token.to_string().into());
        envelope.body = Some(json(&format!(r#"{{"token":{token}{extra_fields},"big":1e400}}"#)));
        envelope
    }

    /// Lets `node` send something to a random other realm.
    pub(super) fn generate(&mut self, node: usize) {
        let other = (node + self.rng.random_range(1..self.nodes.len())) % self.nodes.len();
        let from = self.nodes[node].realm.clone();
        let to = self.nodes[other].realm.clone();
        match self.rng.random_range(0..7) {
            0..=2 => {
                let command =
                    self.pick(&["echo", "echo", "slow", "silent", "twice", "fails", "absent"]);
                self.call(node, other, &format!("app.accepts.{command}"), "");
            }
            3 => {
                let event = self.envelope(MsgType::Evt, &from, &to, "app.emits.changed", "");
                self.post(node, &to, event);
            }
            4 | 5 => {
                // Most commands involve the same few realms, so that they refer to the same leases.
                let (node, other) =
                    if self.rng.random_ratio(2, 3) { (node % 4, 4) } else { (node, other) };
                let command = self.pick(&["subscribe", "subscribe", "refresh", "unsubscribe"]);
                let source = self.pick(&[SOURCE, SOURCE, SOURCE, SOURCE, ECHO, "_own.emits.x"]);
                let millis = self.rng.random_range(500..15_000);
                let victim = self.random_node() % 4;
                let owner = self.pick(&[node, node, node, victim]);
                let owner = &self.nodes[owner].realm;
                let fields = format!(r#","source":"{source}","millis":{millis},"owner":"{owner}""#);
                self.call(node, other, &format!("_federation.accepts.{command}"), &fields);
            }
            _ => self.attack(node, &from, &to),
        }
    }

    fn call(&mut self, node: usize, other: usize, to_path: &str, fields: &str) {
        let from = self.nodes[node].realm.clone();
        let to = self.nodes[other].realm.clone();
        let token = self.messages.len();
        let request = self.envelope(MsgType::Cmd, &from, &to, to_path, fields);
        let Some(gateway) = &mut self.nodes[node].gateway else { return };
        let reply =
            gateway.pending_requests.register(&to, &token.to_string(), Profile::MxEnv1).unwrap();
        gateway.calls.insert(token, reply);
        let timeout = self.rng.random_range(500..10_000);
        self.schedule(timeout, node, Event::Cancel(token));
        self.post(node, &to, request);
    }

    /// Sends a valid message by one or two random routes.
    fn post(&mut self, node: usize, to: &RealmName, mut envelope: Envelope<'static>) {
        let legacy = MailboxKind::Legacy.subject(to);
        let mailbox = MailboxKind::default().subject(to);
        let router = router_inbox(&self.nodes[node].realm);
        envelope.ttl = self.pick(&[None, Some(5), Some(20), Some(64)]);
        let (profile, subjects) = match self.rng.random_range(0..8) {
            0 | 1 => (Profile::MxEnv1, vec![mailbox]),
            2 => (Profile::MxEnv1, vec![legacy]),
            3 => (Profile::MxEnv1, vec![legacy, mailbox]),
            4 => (Profile::MxEnv1, vec![router]),
            5 => (Profile::MxEnv1, vec![router, mailbox]),
            6 => (Profile::Matrix3, vec![legacy]),
            _ => {
                envelope.ttl_ms = Some(self.rng.random_range(1..200));
                envelope.timestamp = u64::try_from(self.clock().wall.as_millis()).ok();
                envelope.msg_id = None;
                (Profile::Matrix3, vec![legacy])
            }
        };
        if profile == Profile::Matrix3 {
            envelope.ttl = None;
        }
        let bytes = encode(profile, &envelope);
        for subject in subjects {
            self.send(node, &subject, &bytes);
            self.captured.push((subject, bytes.clone()));
        }
    }

    fn attack(&mut self, node: usize, from: &RealmName, to: &RealmName) {
        let third = self.random_node();
        let third = self.nodes[third].realm.clone();
        let token = self.messages.len();
        let mut message = self.envelope(MsgType::Cmd, from, to, ECHO, "");
        let mut subject = MailboxKind::default().subject(to);
        let mut truncate = false;
        self.messages[token].forbidden = match self.rng.random_range(0..11) {
            0 if third != *from => {
                message.reply_to = Some(Party::new(&third, Some(path(REPLY_PATH))).into_owned());
                Some("relay attempt")
            }
            1 if third != *to => {
                subject = MailboxKind::Legacy.subject(&third);
                Some("wrong mailbox")
            }
            2 => {
                truncate = true;
                subject = if self.rng.random() { subject } else { router_inbox(from) };
                Some("truncated")
            }
            3 => {
                let paths =
                    ["_own.accepts.x", "a/_b/app.accepts.echo", "_federation.accepts.leases"];
                message.to.path = path(self.pick(&paths));
                Some("closed component")
            }
            4 => {
                (message.kind, message.to.path) = (MsgType::Evt, path("_own.emits.x"));
                Some("closed component")
            }
            5 | 6 => {
                message.ttl = Some(self.pick(&[0, 1, 65, u64::MAX]));
                subject = router_inbox(from);
                Some("invalid ttl")
            }
            7 => {
                // The third realm's router drops this message, unless the sender or the destination
                // happens to be in its subtree.
                subject = router_inbox(&third);
                None
            }
            8 => return self.send_to_unknown_realm(node, from),
            9 => return self.forge_reply(node, from),
            _ => {
                if let Some((subject, bytes)) = self.captured.choose(&mut self.rng).cloned() {
                    self.send(node, &subject, &bytes);
                }
                return;
            }
        };
        let mut bytes = encode(Profile::MxEnv1, &message);
        if truncate {
            bytes.truncate(self.rng.random_range(0..bytes.len()));
        }
        self.send(node, &subject, &bytes);
    }

    /// Sends a message that no router can deliver, into the routing loop if there is one.
    fn send_to_unknown_realm(&mut self, node: usize, own: &RealmName) {
        // Every hop can duplicate a message, so its ttl in the loop must be small.
        let (from, router, ttl) = if self.has_loop {
            (realm("loop-child.x"), realm("loop-a"), 16)
        } else {
            (own.clone(), own.clone(), 64)
        };
        let to = realm(self.pick(&["unknown", "root.unknown", "z.unknown"]));
        let mut message = self.envelope(MsgType::Cmd, &from, &to, ECHO, "");
        message.ttl = self.pick(&[None, Some(ttl)]);
        for subject in [router_inbox(&router), MailboxKind::default().subject(&to)] {
            self.send(node, &subject, &encode(Profile::MxEnv1, &message));
        }
    }

    /// Replies to a pending request that was sent to another realm.
    fn forge_reply(&mut self, node: usize, from: &RealmName) {
        let mut pending =
            self.nodes.iter().flat_map(|node| &node.gateway).flat_map(|g| g.calls.keys());
        let Some(&token) = pending.find(|token| self.messages[**token].to != *from) else { return };
        let caller = self.messages[token].from.clone();
        let mut reply = self.envelope(MsgType::Result, from, &caller, REPLY_PATH, "");
        reply.correlation_id = Some(token.to_string().into());
        let profile = self.pick(&[Profile::MxEnv1, Profile::Matrix3]);
        if profile == Profile::Matrix3 {
            // A legacy reply has no message ID.
            reply.msg_id = None;
        }
        self.send(node, &MailboxKind::default().subject(&caller), &encode(profile, &reply));
    }
}
