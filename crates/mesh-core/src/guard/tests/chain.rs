use std::sync::Arc;

use super::*;
use crate::mx::{EdgeCode, MsgType};

fn config() -> GuardConfig {
    let mut guard_config = GuardConfig::new(realm("acme.com"), SECRET);
    guard_config.policy = Some(Arc::new(PrefixDeny::new(["admin"])));
    guard_config.rate.per_realm = Quota::per_second(1.try_into().unwrap());
    guard_config
}

fn outcome(chain: &GuardChain, inbound: &Inbound<'_>, now: Now) -> String {
    chain.check(inbound, now).outcome.to_string()
}

#[test]
fn first_rejecting_guard_decides() {
    let chain = GuardChain::standard(config()).build();
    let mut inbound = command("a", "m-1");
    inbound.to_realm = Some("b");
    inbound.reply_to_realm = Some("c");
    inbound.to_path = Some("admin.accepts.stop");
    inbound.timestamp = Some(Timestamp::from_millis(0));
    inbound.ttl_ms = Some(10);
    let check = |inbound: &Inbound<'_>| outcome(&chain, inbound, time_at(10));
    assert_eq!(check(&inbound), "drop by addressed: addressed to another realm");
    inbound.to_realm = Some("acme.com");
    assert_eq!(check(&inbound), "drop by expiry: expired");
    inbound.ttl_ms = Some(11);
    assert_eq!(check(&inbound), "drop by relay: reply realm differs from sender realm");
    inbound.reply_to_realm = Some("a");
    assert_eq!(
        check(&inbound),
        "nack MX.EDGE.POLICY_DENIED by policy: this path is closed to other realms"
    );
    inbound.to_path = Some("mail.accepts.send");
    assert_eq!(check(&inbound), "pass");
    assert_eq!(check(&inbound), "drop by replay: duplicate message");
    inbound.msg_id = Some("m-2");
    assert_eq!(
        check(&inbound),
        "nack MX.EDGE.RATE_LIMITED by rate: rate limit exceeded for this realm; retry in 1000 ms"
    );
}

#[test]
fn only_requests_receive_nack() {
    let chain = GuardChain::builder().enforce(PolicyGuard::new(PrefixDeny::new([""]))).build();
    for kind in [MsgType::Cmd, MsgType::Sub, MsgType::Unsub] {
        let outcome = chain.check(&Inbound::new(kind), time_at(0)).outcome;
        assert_eq!(
            outcome,
            Outcome::Nack {
                guard: "policy",
                code: EdgeCode::PolicyDenied.as_str(),
                message: "this path is closed to other realms".into()
            },
            "{kind:?}"
        );
    }
    for kind in [MsgType::Evt, MsgType::Result, MsgType::Nack] {
        let outcome = chain.check(&Inbound::new(kind), time_at(0)).outcome;
        assert_eq!(
            outcome,
            Outcome::Drop { guard: "policy", reason: "this path is closed to other realms".into() },
            "{kind:?}"
        );
    }
}

#[test]
fn retry_after_nack_is_not_duplicate() {
    let chain = GuardChain::standard(config()).build();
    assert_eq!(outcome(&chain, &command("a", "m-1"), time_at(0)), "pass");
    assert_eq!(outcome(&chain, &command("a", "m-2"), time_at(0)), "pass");
    let third = command("a", "m-3");
    for _ in 0..3 {
        assert!(outcome(&chain, &third, time_at(0)).starts_with("nack MX.EDGE.RATE_LIMITED"));
    }
    assert_eq!(outcome(&chain, &third, time_at(1_000)), "pass");
    assert_eq!(outcome(&chain, &third, time_at(9_000)), "drop by replay: duplicate message");
}

#[test]
fn shadow_rejection_keeps_replay_entry() {
    let mut guard_config = config();
    guard_config.shadow = vec![Stage::Rate];
    guard_config.rate.per_realm =
        Quota::per_second(1.try_into().unwrap()).with_burst(1.try_into().unwrap());
    let chain = GuardChain::standard(guard_config).build();
    assert_eq!(outcome(&chain, &command("a", "m-1"), time_at(0)), "pass");
    assert_eq!(outcome(&chain, &command("a", "m-2"), time_at(0)), "pass");
    assert_eq!(
        outcome(&chain, &command("a", "m-2"), time_at(0)),
        "drop by replay: duplicate message"
    );
    let counters = chain.counters();
    let rate = counters.get("rate").unwrap();
    assert_eq!((rate.passed, rate.refused, rate.shadow_refused), (1, 0, 1));
}

#[test]
fn shadow_replay_guard_reserves_and_releases() {
    let mut guard_config = config();
    guard_config.shadow = vec![Stage::Replay];
    let chain = GuardChain::standard(guard_config).build();
    let mut denied = command("a", "m-1");
    denied.to_path = Some("admin.accepts.stop");
    let traced = chain.check_traced(&denied, time_at(0));
    assert_eq!(
        traced.trace.unwrap().to_string(),
        "addressed: passed\n\
         expiry: passed\n\
         relay: passed\n\
         replay (shadow): passed, reserved\n\
         rate: passed\n\
         policy: refused MX.EDGE.POLICY_DENIED, this path is closed to other realms\n\
         replay (shadow): released"
    );
    assert_eq!(outcome(&chain, &command("a", "m-1"), time_at(0)), "pass");
    let traced = chain.check_traced(&command("a", "m-1"), time_at(5_000));
    assert_eq!(traced.outcome, Outcome::Pass);
    let steps = traced.trace.unwrap();
    assert_eq!(steps.steps()[3].to_string(), "replay (shadow): refused, duplicate message");
    assert_eq!(chain.counters().get("replay").unwrap().shadow_refused, 1);
}

#[test]
fn each_guard_counts_its_checks() {
    let chain = GuardChain::standard(config()).build();
    let mut misdirected = command("a", "m-1");
    misdirected.to_realm = Some("b");
    let _ = chain.check(&misdirected, time_at(0));
    for _ in 0..3 {
        let _ = chain.check(&command("a", "m-1"), time_at(0));
    }
    let counters = chain.counters();
    assert_eq!(counters.checked, 4);
    let counts: Vec<_> = counters.guards.iter().map(|g| (g.guard, g.passed, g.refused)).collect();
    assert_eq!(
        counts,
        [
            ("addressed", 3, 1),
            ("expiry", 3, 0),
            ("relay", 3, 0),
            ("replay", 1, 2),
            ("rate", 1, 0),
            ("policy", 1, 0)
        ]
    );
    let replay = counters.get("replay").unwrap();
    assert!(replay.metrics.contains(&("replayed", 2)));
    assert!(counters.get("unknown").is_none());
}

#[test]
fn chain_reclaims_guard_state() {
    let chain = GuardChain::standard(config()).build();
    let _ = chain.check(&command("a", "m-1"), time_at(0));
    // One replay entry and one bucket.
    assert_eq!(chain.reclaim(time_at(300_000)), 2);
    assert_eq!(chain.reclaim(time_at(300_000)), 0);
}

#[test]
fn tracing_is_opt_in() {
    let chain = GuardChain::standard(config()).build();
    assert_eq!(chain.check(&command("a", "m-1"), time_at(0)).trace, None);
    let traced = chain.check_traced(&command("a", "m-2"), time_at(0)).trace;
    assert_eq!(traced.unwrap().steps().len(), 6);
}

#[test]
fn undecodable_messages_are_counted_separately() {
    let chain = GuardChain::standard(config()).build();
    for (bytes, expected) in [
        (&b"{"[..], "drop by decode: envelope at offset 1: unexpected end of input"),
        (
            b"{}",
            "drop by decode: envelope at offset 0: unsupported envelope format (expected `msgType` and `to`, or a legacy envelope)",
        ),
    ] {
        let error = crate::mx::decode(bytes, 1024).unwrap_err();
        assert_eq!(chain.undecodable(&error).outcome.to_string(), expected);
    }
    let counters = chain.counters();
    assert_eq!((counters.undecodable, counters.checked), (2, 0));
    assert!(counters.guards.iter().all(|guard| guard.passed == 0 && guard.refused == 0));
    let _ = chain.check(&command("a", "m-1"), time_at(0));
    let counters = chain.counters();
    assert_eq!((counters.undecodable, counters.checked), (2, 1));
}
