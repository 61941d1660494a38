//! One realm: its gateway, router and components, and the invariants that they must keep.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use mesh_core::guard::Quota;
use mesh_core::mx::{
    DEFAULT_MAX_BYTES, Envelope, ForwardedEnvelope, InternalRequest, MailboxKind, MsgType, Profile,
    ReplyId, Topic, decode,
};
use mesh_core::name::RealmName;
use mesh_core::port::ErrorKind;
use mesh_core::subject::Subject;
use rand::RngExt as _;
use serde::Deserialize;

use super::state::{Event, MAX_TIMER_DELAY, Simulation};
use super::workload::{SOURCE, encode, router_inbox};
use crate::edge::{Action, Edge, EdgeConfig, OutgoingReply, ReplyOutcome};
use crate::lease::{Lease, LeaseId, LeaseLimits, LeaseRequest, LeaseTable, check_source};
use crate::requests::ReplyFuture;
use crate::router::{Hop, Routes};
use crate::testing::{mailbox, path};
use crate::{PendingRequests, ReplyMatch, RequestLimits, SeededRandom};

/// The error codes that a caller may receive.
const CODES: [&str; 5] = [
    "APP.FAILED",
    "MX.EDGE.HANDLER_ERROR",
    "MX.EDGE.TIMEOUT",
    "MX.EDGE.RATE_LIMITED",
    "MX.EDGE.POLICY_DENIED",
];

pub(super) struct Node {
    pub(super) realm: RealmName,
    /// `None` while the node is down.
    pub(super) gateway: Option<Gateway>,
    routes: Routes,
    /// Whether `leases` survives a crash.
    durable: bool,
    /// The model of the lease table.
    leases: BTreeMap<LeaseId, Lease>,
    emitting: bool,
}

/// The state that a crash destroys.
pub(super) struct Gateway {
    pub(super) pending_requests: PendingRequests,
    /// This realm's pending calls, keyed by token (the message's index in
    /// [`Simulation::messages`]).
    pub(super) calls: BTreeMap<usize, ReplyFuture>,
    edge: Edge,
    table: LeaseTable,
    started: u64,
    timer: Option<u64>,
    /// The tokens of the messages that components have received.
    handled: HashSet<usize>,
    /// The number of replies that are due, by mailbox and correlation ID.
    due_replies: HashMap<(Subject, String), u32>,
}

/// The body of a generated message.
#[derive(Deserialize)]
struct Body {
    token: usize,
    source: Option<String>,
    millis: Option<u64>,
    /// The realm whose lease `refresh` or `unsubscribe` refers to.
    owner: Option<String>,
}

impl Node {
    pub(super) fn new(routes: Routes, durable: bool) -> Self {
        let realm = routes.realm().clone();
        Self { realm, gateway: None, routes, durable, leases: BTreeMap::new(), emitting: false }
    }

    /// Checks that nothing is pending at the end of a run.
    pub(super) fn assert_idle(&self) {
        let Gateway { pending_requests, calls, edge, table, due_replies, .. } =
            self.gateway.as_ref().unwrap();
        assert_eq!((edge.pending(), edge.in_flight(), edge.waiting()), (0, 0, 0));
        assert_eq!((pending_requests.counts().pending, calls.len()), (0, 0));
        assert_eq!((table.len(), self.leases.len()), (0, 0));
        assert!(due_replies.values().all(|due| *due == 0), "missing replies: {due_replies:?}");
    }
}

impl Gateway {
    /// Records that `request` must get one reply: to its sender, in the same kind of mailbox.
    fn expect_reply(&mut self, request: &Envelope<'_>, kind: MailboxKind) {
        let sender = &request.from.realm;
        assert!(request.reply_to.as_ref().is_none_or(|party| party.realm == *sender), "relayed");
        let id = request.correlation_id.as_deref().unwrap().to_owned();
        *self.due_replies.entry((kind.subject(&sender.to_name()), id)).or_default() += 1;
    }
}

/// Checks that a message reaches the addressed component, and never one that is closed to other
/// realms.
fn assert_local(realm: &RealmName, envelope: &Envelope<'_>, subject: &Subject) {
    let path = envelope.to.path.as_str();
    assert!(envelope.to.realm == *realm && subject.as_str() == format!("mx/1/{realm}/{path}"));
    let command = path.strip_prefix("_federation.accepts.");
    let open = matches!(command, Some("subscribe" | "refresh" | "unsubscribe"));
    assert!(open || !path.split(['/', '.']).any(|part| part.starts_with('_')), "{subject}");
}

// The gateway.
impl Simulation {
    pub(super) fn start(&mut self, node: usize) {
        let current = &mut self.nodes[node];
        if current.gateway.is_some() {
            return;
        }
        let mut config = EdgeConfig::new(current.realm.clone());
        if self.low_limits {
            config.rules.rate.per_realm = Quota::per_second(1.try_into().unwrap());
            config.limits.pending_per_realm = 2;
        }
        let mut table = LeaseTable::new(LeaseLimits::default());
        current.leases.values().for_each(|lease| table.insert(lease.clone()));
        current.gateway = Some(Gateway {
            pending_requests: PendingRequests::new(RequestLimits::default()),
            calls: BTreeMap::new(),
            edge: Edge::new(config, Arc::new(SeededRandom::new(self.rng.random()))).unwrap(),
            table,
            started: self.now,
            timer: None,
            handled: HashSet::new(),
            due_replies: HashMap::new(),
        });
        self.set_timer(node);
    }

    pub(super) fn crash(&mut self, node: usize) {
        let current = &mut self.nodes[node];
        let Some(gateway) = current.gateway.take() else { return };
        if !current.durable {
            current.leases.clear();
        }
        self.cover("crash");
        gateway.pending_requests.close();
        for call in gateway.calls.into_values() {
            assert!(matches!(call.now_or_never(), Some(Err(_))));
            self.cover("call closed");
        }
    }

    pub(super) fn cancel(&mut self, node: usize, token: usize) {
        if self.nodes[node].gateway.as_mut().is_some_and(|g| g.calls.remove(&token).is_some()) {
            self.cover("call cancelled");
        }
    }

    pub(super) fn receive(&mut self, node: usize, kind: MailboxKind, bytes: &Bytes) {
        let now = self.clock();
        let Node { realm, gateway: Some(gateway), .. } = &mut self.nodes[node] else {
            return self.cover("gateway down");
        };
        let envelope = || decode(bytes, DEFAULT_MAX_BYTES).unwrap().into_envelope(realm).unwrap();
        let mut reply = None;
        let mut local = None;
        let mut expects_reply = true;
        let outcome = match gateway.edge.receive(bytes, kind, now) {
            Action::Drop(dropped) => {
                expects_reply = false;
                dropped.guard
            }
            // The delayed reply is not modelled.
            Action::RejectDuplicate { .. } => {
                expects_reply = false;
                "replay"
            }
            Action::Reject(refusal) => {
                reply = Some(refusal);
                "gateway refusal"
            }
            Action::ForwardRequest(request)
                if request.message.subject().as_str().ends_with(".absent") =>
            {
                reply = gateway.edge.request_failed(request, ErrorKind::NoResponders, now).reply;
                "no responders"
            }
            Action::ForwardRequest(request) => {
                local = Some(request.message);
                "request accepted"
            }
            Action::ForwardEvent(event) => {
                (local, expects_reply) = (Some(event.message), false);
                "event accepted"
            }
            Action::CompleteRequest(reply) => {
                expects_reply = false;
                match gateway.pending_requests.complete(&reply) {
                    ReplyMatch::Unknown => "unknown reply",
                    ReplyMatch::WrongRealm => "foreign reply",
                    // A call completes once, with its own reply.
                    ReplyMatch::Matched => {
                        let token = reply.correlation_id.parse().unwrap();
                        match gateway.calls.remove(&token).unwrap().now_or_never().unwrap().unwrap()
                        {
                            Ok(body) => assert_eq!(body.decode::<Body>().unwrap().token, token),
                            Err(error) => assert!(CODES.contains(&&*error.code), "{error:?}"),
                        }
                        "call replied"
                    }
                }
            }
            Action::AwaitGuard(_) => panic!("no guard is asynchronous"),
        };
        if expects_reply {
            gateway.expect_reply(&envelope(), kind);
        }
        if let Some(message) = local {
            assert_local(realm, &envelope(), message.subject());
            self.schedule(
                1,
                node,
                Event::Local(message.subject().clone(), message.payload().clone()),
            );
        }
        if let Some(reply) = reply {
            self.send_reply(node, &reply);
        }
        self.cover(outcome);
        self.set_timer(node);
    }

    fn send_reply(&mut self, node: usize, reply: &OutgoingReply) {
        let message = reply.message();
        let decoded = decode(message.payload(), DEFAULT_MAX_BYTES).unwrap();
        let key =
            (message.subject().clone(), decoded.as_reply().unwrap().correlation_id.to_string());
        let due = self.nodes[node].gateway.as_mut().unwrap().due_replies.entry(key).or_default();
        *due = due.checked_sub(1).expect("a reply without a request");
        self.send(node, message.subject(), message.payload());
    }

    pub(super) fn receive_local_reply(&mut self, node: usize, id: ReplyId, bytes: &Bytes) {
        let Some(gateway) = &self.nodes[node].gateway else { return };
        match gateway.edge.handle_reply(id, bytes, self.clock()) {
            ReplyOutcome::Forward(reply) => self.send_reply(node, &reply),
            ReplyOutcome::Late => self.cover("late local reply"),
            ReplyOutcome::Unknown => self.cover("unknown local reply"),
        }
    }

    /// Schedules the gateway's timer for its next deadline, or slightly later.
    fn set_timer(&mut self, node: usize) {
        let Some(gateway) = &mut self.nodes[node].gateway else { return };
        let deadlines = [gateway.edge.next_deadline(), gateway.table.next_expiry()];
        let Some(deadline) = deadlines.into_iter().flatten().min() else { return };
        let deadline = u64::try_from(deadline.as_micros().div_ceil(1_000)).unwrap().max(self.now);
        let time = deadline + self.rng.random_range(0..=self.timer_delay);
        if gateway.timer.is_none_or(|timer| time < timer) {
            gateway.timer = Some(time);
            self.schedule(time - self.now, node, Event::Timer);
        }
    }

    pub(super) fn fire_timer(&mut self, node: usize) {
        let now = self.clock();
        let Node { gateway: Some(gateway), leases, .. } = &mut self.nodes[node] else { return };
        if gateway.timer.take_if(|timer| *timer == self.now).is_none() {
            return;
        }
        let timeouts: Vec<_> = std::iter::from_fn(|| gateway.edge.expire(now)).collect();
        let expired: Vec<_> = std::iter::from_fn(|| gateway.table.expire(now)).collect();
        for lease in &expired {
            // A lease expires once, and promptly unless the gateway was down.
            let due = leases.remove(&lease.id()).unwrap().expiry_ms.max(gateway.started);
            assert!((due..=due + MAX_TIMER_DELAY).contains(&self.now), "lease was due at {due}");
        }
        if !expired.is_empty() {
            self.cover("lease expired");
        }
        for reply in timeouts {
            self.cover("local timeout");
            self.send_reply(node, &reply);
        }
        self.set_timer(node);
    }
}

// The router and the components.
impl Simulation {
    pub(super) fn route(&mut self, node: usize, bytes: &Bytes) {
        let Node { realm, routes, gateway: Some(_), .. } = &self.nodes[node] else { return };
        let Ok(parsed) = ForwardedEnvelope::decode(bytes, DEFAULT_MAX_BYTES) else {
            return self.cover("malformed");
        };
        let Envelope { from, to, ttl: received_ttl, .. } = parsed.envelope();
        let (outcome, next, ttl) = match routes.route(parsed.envelope()) {
            Hop::Drop(reason) => return self.cover(reason.as_str()),
            Hop::Deliver => {
                assert!(to.realm == *realm);
                self.send(node, &MailboxKind::default().subject(realm), bytes);
                return self.cover("delivered");
            }
            Hop::Down(child, ttl) => ("down", child, ttl),
            Hop::Up(parent, ttl) => ("up", parent, ttl),
        };
        let covers = |name: &str| {
            let mut prefixes = routes.children().chain([realm]);
            prefixes.any(|prefix| format!("{name}.").starts_with(&format!("{prefix}.")))
        };
        assert!(covers(from.realm.as_str()) || covers(to.realm.as_str()), "transit traffic");
        assert!(routes.parent() == Some(next) || routes.children().any(|child| child == next));
        assert!((1..64).contains(&ttl) && ttl + 1 == received_ttl.unwrap_or(8));
        let forwarded = Bytes::from(parsed.with_ttl(ttl));
        let reparsed = ForwardedEnvelope::decode(&forwarded, DEFAULT_MAX_BYTES).unwrap();
        assert_eq!((reparsed.ttl(), reparsed.with_ttl(0)), (Some(ttl), parsed.with_ttl(0)));
        self.send(node, &router_inbox(next), &forwarded);
        self.cover(outcome);
    }

    /// Lets a component handle a message from the gateway.
    pub(super) fn handle(&mut self, node: usize, subject: &Subject, bytes: &Bytes) {
        let Ok(Topic::Internal(_, path)) = subject.as_str().parse() else { panic!("{subject}") };
        let is_event = path.as_str().contains(".emits.");
        let request =
            (!is_event).then(|| InternalRequest::decode(bytes, DEFAULT_MAX_BYTES).unwrap());
        let params =
            request.as_ref().map_or(&bytes[..], |request| request.params.as_str().as_bytes());
        let body: Body = serde_json::from_slice(params).unwrap();
        let sent = &self.messages[body.token];
        let current = &mut self.nodes[node];
        assert_eq!((&sent.to, sent.forbidden), (&current.realm, None));
        // Replay entries are in memory, so a message may be handled again after a crash.
        let first =
            current.gateway.as_mut().is_none_or(|gateway| gateway.handled.insert(body.token));
        assert!(first, "message {} was handled twice", body.token);
        let Some(request) = request else { return self.cover("event handled") };
        let mx = request.mx.as_ref().unwrap();
        let caller = mx.from_realm.to_name();
        assert_eq!(caller, sent.from);
        let Ok(Topic::InternalReply(_, id)) = request.reply_to.as_str().parse() else { panic!() };
        let echo = format!(r#"{{"ok":true,"body":{}}}"#, request.params.as_str());
        let error = r#"{"error":{"code":"APP.FAILED","message":"injected"}}"#;
        let replies: &[(u64, &str)] = match path.message_name() {
            "silent" => &[],
            "slow" => &[(6_000, &echo)],
            "fails" => &[(2, error)],
            "twice" => &[(2, &echo), (4, error), (9, &echo)],
            "echo" => &[(3, &echo)],
            command if self.lease(node, command, &body, caller, mx.incoming_profile).is_some() => {
                &[(1, &echo)]
            }
            _ => {
                self.cover("lease refused");
                &[(1, error)]
            }
        };
        for (delay, reply) in replies {
            self.schedule(*delay, node, Event::LocalReply(id, Bytes::from((*reply).to_owned())));
        }
        self.cover("request handled");
    }

    /// Applies a lease command to the table and to its model. Returns `None` if it is refused.
    fn lease(
        &mut self,
        node: usize,
        command: &str,
        body: &Body,
        caller: RealmName,
        profile: Profile,
    ) -> Option<()> {
        let now = self.clock();
        let Node { realm, gateway, leases, emitting, .. } = &mut self.nodes[node];
        let table = &mut gateway.as_mut()?.table;
        let source = path(body.source.as_ref()?);
        let sink_path = path("app.emits.received");
        check_source(realm, &source).ok()?;
        let id = LeaseId::new(&source, body.owner.as_ref()?, &sink_path);
        let duration = body.millis.map(Duration::from_millis);
        let lease = match command {
            "subscribe" => {
                let sink_realm = caller.clone();
                let request = LeaseRequest { source, sink_realm, sink_path, profile, duration };
                table.grant(&request, now).unwrap()
            }
            "refresh" => table.refresh(id, &caller, duration, now).ok()?,
            _ => {
                table.end(id, &caller).ok()?;
                assert_eq!(leases.remove(&id).unwrap().sink_realm, caller);
                self.cover("lease ended");
                return Some(());
            }
        };
        // A lease belongs to its caller, lasts as long as requested and is never shortened.
        let previous = leases.insert(lease.id(), lease.clone()).map_or(0, |lease| lease.expiry_ms);
        assert_eq!(
            (lease.sink_realm, lease.expiry_ms),
            (caller, previous.max(self.now + body.millis?))
        );
        if !std::mem::replace(emitting, true) {
            self.schedule(300, node, Event::Emit);
        }
        self.cover(if command == "refresh" { "lease refreshed" } else { "lease granted" });
        self.set_timer(node);
        Some(())
    }

    /// Forwards one event to exactly the realms that have a valid lease.
    pub(super) fn emit(&mut self, node: usize) {
        let now = self.clock();
        let Node { realm, gateway, leases, emitting, .. } = &mut self.nodes[node];
        *emitting = !leases.is_empty();
        let mut sinks = Vec::new();
        if let Some(gateway) = gateway {
            sinks.extend(gateway.table.sinks(&path(SOURCE), now).map(|(_, l)| Lease::clone(l)));
            assert!(sinks.iter().eq(leases.values().filter(|lease| lease.expiry_ms > self.now)));
        }
        let from = realm.clone();
        if *emitting {
            self.schedule(300, node, Event::Emit);
        }
        for Lease { sink_realm, sink_path, profile, .. } in sinks {
            let event = self.envelope(MsgType::Evt, &from, &sink_realm, sink_path.as_str(), "");
            self.send(node, &mailbox(sink_realm.as_str(), profile), &encode(profile, &event));
            self.cover("event forwarded");
        }
    }
}
