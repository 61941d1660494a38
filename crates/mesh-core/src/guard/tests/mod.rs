mod chain;
mod properties;
mod rate;
mod replay;

use std::time::Duration;

use super::*;
use crate::mx::MsgType;
use crate::name::RealmName;
use crate::time::Timestamp;

const SECRET: HashSecret = HashSecret::new([42; 16]);

fn realm(name: &str) -> RealmName {
    RealmName::new(name).unwrap()
}

/// Returns the time `millis` on both clocks.
fn time_at(millis: u64) -> Now {
    Now {
        wall: Timestamp::from_millis(i64::try_from(millis).unwrap()),
        monotonic: Duration::from_millis(millis),
    }
}

/// Returns a command to `acme.com`.
fn command<'a>(from: &'a str, id: &'a str) -> Inbound<'a> {
    Inbound {
        from_realm: Some(from),
        to_realm: Some("acme.com"),
        to_path: Some("mail.accepts.send"),
        reply_to_realm: Some(from),
        msg_id: Some(id),
        ..Inbound::new(MsgType::Cmd)
    }
}

fn metric(guard: &dyn Guard, name: &str) -> u64 {
    let metrics = guard.metrics();
    metrics.iter().find(|(key, _)| *key == name).unwrap().1
}

fn expect_refusal(result: GuardResult) -> Refusal {
    match result {
        GuardResult::Refuse(refusal) => refusal,
        other => panic!("{other:?}"),
    }
}

#[test]
fn messages_for_other_realms_are_rejected() {
    let guard = DestinationGuard::new(realm("acme.com"));
    let mut inbound = command("a", "m-1");
    assert_eq!(guard.check(&inbound, time_at(0)), GuardResult::Pass);
    for other in ["acme.org", "Acme.com", "acme.com.", ""] {
        inbound.to_realm = Some(other);
        let refusal = expect_refusal(guard.check(&inbound, time_at(0)));
        assert_eq!(refusal.reason(), "addressed to another realm");
        assert_eq!(refusal.code(), None);
    }
}

#[test]
fn message_without_destination_realm_passes() {
    let guard = DestinationGuard::new(realm("acme.com"));
    let mut inbound = command("a", "m-1");
    inbound.to_realm = None;
    assert_eq!(guard.check(&inbound, time_at(0)), GuardResult::Pass);
}

#[test]
fn messages_expire_at_timestamp_plus_ttl() {
    let guard = ExpiryGuard::default();
    let mut inbound = command("a", "m-1");
    inbound.timestamp = Some(Timestamp::from_millis(1_000));
    inbound.ttl_ms = Some(500);
    assert_eq!(guard.check(&inbound, time_at(0)), GuardResult::Pass);
    assert_eq!(guard.check(&inbound, time_at(1_499)), GuardResult::Pass);
    assert_eq!(expect_refusal(guard.check(&inbound, time_at(1_500))).reason(), "expired");
    let lenient = ExpiryGuard::new(Duration::from_millis(100), Duration::ZERO);
    assert_eq!(lenient.check(&inbound, time_at(1_599)), GuardResult::Pass);
    assert_eq!(expect_refusal(lenient.check(&inbound, time_at(1_600))).code(), None);
}

#[test]
fn expiry_needs_both_timestamp_and_ttl() {
    let guard = ExpiryGuard::default();
    let mut inbound = command("a", "m-1");
    inbound.ttl_ms = Some(0);
    assert_eq!(guard.check(&inbound, time_at(9_999)), GuardResult::Pass);
    inbound.ttl_ms = None;
    inbound.timestamp = Some(Timestamp::from_millis(0));
    assert_eq!(guard.check(&inbound, time_at(9_999)), GuardResult::Pass);
}

#[test]
fn future_timestamp_is_rejected_except_in_a_reply() {
    let guard = ExpiryGuard::default();
    let mut inbound = command("a", "m-1");
    inbound.timestamp = Some(Timestamp::from_millis(120_001));
    assert_eq!(guard.check(&inbound, time_at(1)), GuardResult::Pass);
    let refusal = expect_refusal(guard.check(&inbound, time_at(0)));
    assert_eq!(refusal.reason(), "timestamp is too far in the future");
    inbound.kind = MsgType::Result;
    assert_eq!(guard.check(&inbound, time_at(0)), GuardResult::Pass);
}

#[test]
fn extreme_times_do_not_overflow() {
    let guard = ExpiryGuard::new(Duration::MAX, Duration::MAX);
    let mut inbound = command("a", "m-1");
    inbound.timestamp = Some(Timestamp::from_millis(i64::MAX));
    inbound.ttl_ms = Some(u64::MAX);
    assert_eq!(guard.check(&inbound, time_at(0)), GuardResult::Pass);
    inbound.timestamp = Some(Timestamp::from_millis(i64::MIN));
    inbound.ttl_ms = Some(0);
    let result = ExpiryGuard::default().check(&inbound, time_at(0));
    assert_eq!(expect_refusal(result).reason(), "expired");
}

#[test]
fn reply_realm_must_match_sender() {
    let mut inbound = command("a", "m-1");
    assert_eq!(RelayGuard.check(&inbound, time_at(0)), GuardResult::Pass);
    inbound.reply_to_realm = None;
    assert_eq!(RelayGuard.check(&inbound, time_at(0)), GuardResult::Pass);
    for victim in ["b", "A", ""] {
        inbound.reply_to_realm = Some(victim);
        let refusal = expect_refusal(RelayGuard.check(&inbound, time_at(0)));
        assert_eq!(refusal.reason(), "reply realm differs from sender realm");
        assert_eq!(refusal.code(), None);
    }
    inbound.from_realm = None;
    inbound.reply_to_realm = Some("b");
    assert_eq!(expect_refusal(RelayGuard.check(&inbound, time_at(0))).code(), None);
}

#[test]
fn denied_prefixes_match_whole_segments() {
    let policy = PrefixDeny::new(["admin", "sys/"]);
    let denied = |path| {
        let mut inbound = command("a", "m-1");
        inbound.to_path = Some(path);
        policy.decide(&inbound) != PolicyDecision::Allow
    };
    for path in ["admin", "admin.accepts.stop", "admin/x.accepts.y", "sys/x.accepts.y"] {
        assert!(denied(path), "{path}");
    }
    for path in ["administration.accepts.x", "mail.accepts.admin", "system.accepts.x", "", "Admin"]
    {
        assert!(!denied(path), "{path}");
    }
    assert!(matches!(PrefixDeny::new([""]).decide(&command("a", "m")), PolicyDecision::Deny(_)));
}

#[test]
fn debug_output_omits_secret() {
    assert_eq!(format!("{SECRET:?}"), "HashSecret(..)");
    let replay = ReplayGuard::new(ReplayLimits::default(), SECRET);
    let rate = RateLimitGuard::new(&RateLimits::default(), SECRET);
    assert!(!format!("{replay:?}{rate:?}").contains("42, 42"));
}
