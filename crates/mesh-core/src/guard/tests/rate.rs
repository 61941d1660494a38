use super::*;

fn limits(per_realm: (u32, u32), total: Option<(u32, u32)>) -> RateLimits {
    let quota = |(burst, per_second): (u32, u32)| {
        Quota::per_second(per_second.try_into().unwrap()).with_burst(burst.try_into().unwrap())
    };
    RateLimits { per_realm: quota(per_realm), total: total.map(quota), ..RateLimits::default() }
}

fn count_passed(guard: &RateLimitGuard, from: &str, attempts: usize, now: Now) -> usize {
    (0..attempts).filter(|_| guard.check(&command(from, "m"), now) == GuardResult::Pass).count()
}

#[test]
fn rate_applies_after_burst() {
    let guard = RateLimitGuard::new(&limits((5, 10), None), SECRET);
    assert_eq!(count_passed(&guard, "a", 9, time_at(1_000)), 5);
    assert_eq!(count_passed(&guard, "a", 9, time_at(1_099)), 0);
    assert_eq!(count_passed(&guard, "a", 9, time_at(1_100)), 1);
    assert_eq!(count_passed(&guard, "a", 9, time_at(1_400)), 3);
    assert_eq!(count_passed(&guard, "a", 9, time_at(60_000)), 5);
    assert_eq!(count_passed(&guard, "b", 9, time_at(60_000)), 5);
}

#[test]
fn awaited_reply_uses_no_token_or_replay_entry() {
    let rate = RateLimitGuard::new(&limits((1, 1), Some((1, 1))), SECRET);
    let replay = ReplayGuard::new(ReplayLimits { per_realm: 1, pool: 1, ..<_>::default() }, SECRET);
    let reply = Inbound { kind: MsgType::Result, awaited: true, ..command("a", "m") };
    for _ in 0..9 {
        assert_eq!(rate.check(&reply, time_at(0)), GuardResult::Pass);
        assert_eq!(replay.check(&reply, time_at(0)), GuardResult::Pass);
    }
    // An unexpected reply is subject to the limits, which are still unused.
    let other = Inbound { awaited: false, ..reply };
    assert_eq!(rate.check(&other, time_at(0)), GuardResult::Pass);
    assert!(matches!(replay.check(&other, time_at(0)), GuardResult::Reserved(_)));
    assert!(matches!(rate.check(&other, time_at(0)), GuardResult::Refuse(_)));
    assert!(matches!(replay.check(&other, time_at(0)), GuardResult::Refuse(_)));
}

#[test]
fn rejection_has_code_and_retry_delay() {
    let guard = RateLimitGuard::new(&limits((1, 3), None), SECRET);
    assert_eq!(count_passed(&guard, "a", 1, time_at(0)), 1);
    let refusal = expect_refusal(guard.check(&command("a", "m"), time_at(100)));
    assert_eq!(refusal.code(), Some("MX.EDGE.RATE_LIMITED"));
    assert_eq!(refusal.reason(), "rate limit exceeded for this realm; retry in 234 ms");
    assert_eq!(count_passed(&guard, "a", 1, time_at(333)), 0);
    assert_eq!(count_passed(&guard, "a", 1, time_at(334)), 1);
}

#[test]
fn listed_quota_is_outside_the_shared_bucket() {
    let mut limits = limits((1, 1), Some((1, 1)));
    limits.listed.insert(
        realm("partner.org"),
        Quota::per_second(1.try_into().unwrap()).with_burst(7.try_into().unwrap()),
    );
    let guard = RateLimitGuard::new(&limits, SECRET);
    assert_eq!(count_passed(&guard, "partner.org", 3, time_at(0)), 3);
    assert_eq!(count_passed(&guard, "other.org", 9, time_at(0)), 1);
    assert_eq!(count_passed(&guard, "partner.org", 9, time_at(0)), 4);
}

#[test]
fn flooding_realm_cannot_exhaust_global_limit() {
    let guard = RateLimitGuard::new(&limits((3, 1), Some((5, 1))), SECRET);
    assert_eq!(count_passed(&guard, "flooder", 1_000, time_at(0)), 3);
    assert_eq!(count_passed(&guard, "a", 2, time_at(0)), 2);
    let result = guard.check(&command("b", "m"), time_at(0));
    assert_eq!(expect_refusal(result).reason(), "global rate limit exceeded; retry in 1000 ms");
    assert_eq!(metric(&guard, "realm_refused"), 997);
    assert_eq!(metric(&guard, "total_refused"), 1);
}

#[test]
fn full_table_rejects_new_realms_without_eviction() {
    let mut limits = limits((2, 1), None);
    limits.max_realms = 100;
    limits.listed.insert(
        realm("partner.org"),
        Quota::per_second(1.try_into().unwrap()).with_burst(1.try_into().unwrap()),
    );
    let guard = RateLimitGuard::new(&limits, SECRET);
    assert_eq!(count_passed(&guard, "victim", 9, time_at(0)), 2);
    let names: Vec<String> = (0..5_000).map(|n| format!("invented-{n}")).collect();
    let admitted = names.iter().filter(|name| count_passed(&guard, name, 1, time_at(1)) == 1);
    assert_eq!(admitted.count(), 99);
    assert_eq!(count_passed(&guard, "victim", 9, time_at(1)), 0);
    let result = guard.check(&command("new", "m"), time_at(1));
    assert_eq!(expect_refusal(result).reason(), "too many active realms");
    assert_eq!(metric(&guard, "realms"), 100);
    assert_eq!(metric(&guard, "table_full"), 4_902);
    assert_eq!(count_passed(&guard, "partner.org", 1, time_at(1)), 1);
    // All buckets except the victim's have refilled and can be removed.
    assert_eq!(count_passed(&guard, "new", 1, time_at(1_001)), 1);
    assert_eq!(count_passed(&guard, "victim", 9, time_at(1_001)), 1);
}

#[test]
fn refilled_buckets_are_reclaimed_without_traffic() {
    let guard = RateLimitGuard::new(&limits((10, 1), None), SECRET);
    count_passed(&guard, "a", 10, time_at(0));
    count_passed(&guard, "b", 1, time_at(0));
    assert_eq!(guard.reclaim(time_at(999)), 0);
    assert_eq!(guard.reclaim(time_at(1_000)), 1);
    assert_eq!(guard.reclaim(time_at(10_000)), 1);
    assert_eq!(metric(&guard, "realms"), 0);
}

#[test]
fn clock_extremes_do_not_refill_or_overflow() {
    let guard = RateLimitGuard::new(&limits((1, 1), Some((u32::MAX, 1))), SECRET);
    assert_eq!(count_passed(&guard, "a", 9, time_at(5_000)), 1);
    assert_eq!(count_passed(&guard, "a", 9, time_at(0)), 0);
    let end = Now { monotonic: Duration::MAX, ..time_at(0) };
    assert_eq!(count_passed(&guard, "a", 9, end), 1);
    assert_eq!(count_passed(&guard, "a", 9, end), 0);
}

#[test]
fn zero_capacity_table_admits_only_listed_realms() {
    let mut limits = limits((1, 1), None);
    limits.max_realms = 0;
    let guard = RateLimitGuard::new(&limits, SECRET);
    assert_eq!(count_passed(&guard, "a", 1, time_at(0)), 0);
}
