//! Reloading, the decision feed and asynchronous guards.

use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use futures_util::FutureExt as _;
use mesh_core::guard::{Outcome, Reservation};
use mesh_testkit::clock::ManualClock;

use super::*;

#[test]
fn reload_replaces_policy_and_keeps_counters_and_replay_cache() {
    let deny = || EdgeRules::default().policy(PrefixDeny::new(["stock"]));
    let edge = edge(|config| config.rules = deny());
    assert_eq!(receive(&edge, command("1")), DENIED);
    edge.reload(EdgeRules::default()).unwrap();
    assert_eq!(receive(&edge, command("1")), "request");
    let bytes = command("2");
    let in_flight = admit(&edge, &bytes);
    edge.reload(deny()).unwrap();
    assert_eq!(receive(&edge, command("1")), "duplicate");
    // A reservation made under the old rules can still be released.
    assert!(edge.request_failed(in_flight, ErrorKind::NoResponders, now_at(0)).reply.is_some());
    assert_eq!(receive(&edge, &bytes), DENIED);
    let guards = edge.guard_counters();
    let policy = guards.get("policy").unwrap();
    let replay = guards.get("replay").unwrap();
    assert_eq!((guards.checked, policy.refused, replay.passed), (5, 2, 4));
}

#[test]
fn reload_refills_token_buckets_only_if_limits_change() {
    let edge = edge(|config| config.rules = rate_limited(1));
    assert_eq!(receive(&edge, command("1")), "request");
    edge.reload(rate_limited(1)).unwrap();
    assert_eq!(receive(&edge, command("2")), RATE_LIMITED);
    edge.reload(rate_limited(2)).unwrap();
    assert_eq!(receive(&edge, command("2")), "request");
}

#[test]
fn invalid_configuration_is_rejected() {
    let edge = edge(|_| {});
    for stage in [Stage::Addressed, Stage::Relay] {
        let result = edge.reload(EdgeRules::default().shadow(stage));
        assert_eq!(result, Err(RulesError::ShadowNotAllowed(stage)));
    }
    let duplicate = EdgeRules::default().guard(Mode::Enforce, RefuseAll("replay"));
    assert_eq!(edge.reload(duplicate), Err(RulesError::DuplicateName("replay")));
    assert_eq!(receive(&edge, command("1")), "request");
    let mut config = config();
    config.limits.pending = 0;
    let error = Edge::new(config, Arc::new(SeededRandom::new(1))).unwrap_err();
    assert_eq!(error, RulesError::ZeroLimit("pending"));
}

#[test]
fn decisions_are_published_with_trace() {
    let edge = edge(|_| {});
    let mut decisions = edge.decisions();
    let mut decide = |bytes: Vec<u8>| {
        receive(&edge, bytes);
        decisions.next().now_or_never().unwrap().unwrap().unwrap()
    };
    let passed = decide(command("1"));
    assert_eq!(
        (&passed.outcome, passed.time, passed.mailbox),
        (&Outcome::Pass, now_at(0).wall, MX)
    );
    assert_eq!(passed.message.as_ref().unwrap().to_path.as_deref(), Some(COUNT));
    assert!(passed.trace.to_string().contains("replay: passed, reserved"));
    for (to, expected) in [("_a.accepts.b", "closed"), (CHANGED, "route")] {
        let refused = decide(encoded(MsgType::Cmd, to, "2"));
        assert!(matches!(refused.outcome, Outcome::Nack { guard, .. } if guard == expected));
        assert!(refused.trace.to_string().ends_with("replay: released"));
    }
    assert!(matches!(decide(b"{}".to_vec()).outcome, Outcome::Drop { guard: "decode", .. }));
    for _ in 0..1_030 {
        receive(&edge, "{}");
    }
    assert_eq!(decisions.next().now_or_never(), Some(Some(Err(Lagged(6)))));
}

/// A guard that refuses the message ID `forged` and panics on the ID `panic`. For any other message
/// it makes a reservation, which it counts.
#[derive(Debug)]
struct Reserving(Arc<AtomicU64>);

#[async_trait]
impl AsyncGuard for Reserving {
    fn name(&self) -> &'static str {
        "async"
    }

    fn stage(&self) -> Stage {
        Stage::Replay
    }

    async fn check(&self, incoming: &IncomingMessage<'_>, _: Now) -> GuardResult {
        match incoming.inbound().msg_id {
            Some("forged") => GuardResult::Refuse(Refusal::silent("forged")),
            Some("panic") => panic!("injected"),
            _ => GuardResult::Reserved(Reservation::new(self.0.fetch_add(1, Ordering::Relaxed))),
        }
    }

    async fn release(&self, _: &IncomingMessage<'_>, _: Reservation) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns an edge with a [`Reserving`] guard and limits of one, and the guard's reservation count.
fn with_async_guard(mode: Mode) -> (Edge, Arc<AtomicU64>) {
    let reserved = Arc::new(AtomicU64::new(0));
    let rules = EdgeRules::default().async_guard(mode, Reserving(Arc::clone(&reserved)));
    let edge = edge(|c| (c.rules, c.limits.pending, c.limits.max_waiting) = (rules, 1, 1));
    (edge, reserved)
}

fn run_guards<'a>(edge: &Edge, bytes: &'a [u8]) -> Action<'a> {
    match edge.receive(bytes, MX, now_at(0)) {
        Action::AwaitGuard(check) => check.run(edge, &ManualClock::new()).now_or_never().unwrap(),
        action => action,
    }
}

#[test]
fn async_guard_runs_last_in_its_stage() {
    let (edge, _) = with_async_guard(Mode::Enforce);
    assert_eq!(summary(run_guards(&edge, &command("1"))), "request");
    assert_eq!(summary(run_guards(&edge, &command("1"))), "duplicate");
    let passed: Vec<_> = edge.guard_counters().guards.iter().map(|g| (g.guard, g.passed)).collect();
    let (before, after) = passed.split_at(3);
    assert_eq!(before, [("addressed", 2), ("expiry", 2), ("relay", 2)]);
    assert_eq!(after, [("replay", 1), ("async", 1), ("rate", 1), ("closed", 1)]);
}

#[test]
fn async_reservations_are_released_unless_message_is_delivered() {
    let (edge, reserved) = with_async_guard(Mode::Enforce);
    assert_eq!(summary(run_guards(&edge, &encoded(MsgType::Cmd, "_a.accepts.b", "1"))), DENIED);
    let bytes = command("1");
    let Action::ForwardRequest(request) = run_guards(&edge, &bytes) else { panic!() };
    assert_eq!(summary(run_guards(&edge, &command("2"))), RATE_LIMITED);
    assert_eq!(reserved.load(Ordering::Relaxed), 1);
    let release = edge.request_failed(request, ErrorKind::NoResponders, now_at(0)).release.unwrap();
    release.finish().now_or_never().unwrap();
    assert_eq!(reserved.load(Ordering::Relaxed), 0);
}

#[test]
fn async_refusal_or_panic_drops_message_unless_in_shadow_mode() {
    let (edge, _) = with_async_guard(Mode::Enforce);
    // Sending `forged` twice shows that its replay entry was released.
    for id in ["forged", "forged", "panic"] {
        assert_eq!(summary(run_guards(&edge, &command(id))), "dropped by async");
    }
    assert_eq!(edge.guard_counters().get("async").unwrap().refused, 3);
    let (edge, _) = with_async_guard(Mode::Shadow);
    assert_eq!(summary(run_guards(&edge, &command("forged"))), "request");
    assert_eq!(edge.guard_counters().get("async").unwrap().shadow_refused, 1);
}

#[test]
fn unlisted_realms_cannot_use_up_the_limits_of_a_listed_realm() {
    let rules = || {
        let mut rules = EdgeRules::default().async_guard(Mode::Enforce, Reserving(Arc::default()));
        rules.rate.total =
            Some(Quota::per_second(1.try_into().unwrap()).with_burst(1.try_into().unwrap()));
        rules
    };
    let edge = edge(|config| {
        (config.rules, config.replay.pool) = (rules(), 0);
        (config.replay.lifetime, config.limits.pending, config.limits.max_waiting) = (SECOND, 1, 1);
    });
    // One request stays in flight, and another waits for the guard.
    // Together they fill the replay pool.
    let first = legacy_command("a", "1");
    let second = legacy_command("b", "1");
    assert_eq!(summary(run_guards(&edge, &first)), "request");
    let _waiting = edge.receive(&second, MX, now_at(0));
    assert_eq!(summary(run_guards(&edge, &command("1"))), "dropped by replay");
    let mut rules = rules();
    rules.rate.listed.insert(
        realm("shop"),
        Quota::per_second(1.try_into().unwrap()).with_burst(1.try_into().unwrap()),
    );
    edge.reload(rules).unwrap();
    assert_eq!(summary(run_guards(&edge, &command("1"))), "request");
}

#[test]
fn messages_waiting_for_async_guard_are_limited() {
    let (edge, _) = with_async_guard(Mode::Enforce);
    let first = command("1");
    let check = edge.receive(&first, MX, now_at(0));
    assert_eq!((edge.waiting(), &*receive(&edge, command("2"))), (1, RATE_LIMITED));
    drop(check);
    assert_eq!(summary(run_guards(&edge, &command("2"))), "request");
}
