use super::*;

fn limits(per_realm: (u32, u32), total: Option<(u32, u32)>) -> RateLimits {
    let quota = |(burst, per_second)| Quota::new(burst, per_second).unwrap();
    RateLimits { per_realm: quota(per_realm), total: total.map(quota), ..RateLimits::default() }
}

fn passed(guard: &Rate, from: &str, times: usize, now: Now) -> usize {
    (0..times).filter(|_| guard.check(&command(from, "m"), now) == Verdict::Pass).count()
}

#[test]
fn zero_quota_is_rejected() {
    assert_eq!(Quota::new(0, 1), None);
    assert_eq!(Quota::new(1, 0), None);
}

#[test]
fn burst_passes_then_the_rate_applies() {
    let guard = Rate::new(&limits((5, 10), None), SECRET);
    assert_eq!(passed(&guard, "a", 9, at(1_000)), 5);
    assert_eq!(passed(&guard, "a", 9, at(1_099)), 0);
    assert_eq!(passed(&guard, "a", 9, at(1_100)), 1);
    assert_eq!(passed(&guard, "a", 9, at(1_400)), 3);
    assert_eq!(passed(&guard, "a", 9, at(60_000)), 5);
    assert_eq!(passed(&guard, "b", 9, at(60_000)), 5);
}

#[test]
fn awaited_answers_use_no_token_or_mark() {
    let rate = Rate::new(&limits((1, 1), Some((1, 1))), SECRET);
    let replay = Replay::new(ReplayLimits { per_realm: 1, pool: 1, ..<_>::default() }, SECRET);
    let answer = Inbound { kind: MsgType::Result, awaited: true, ..command("a", "m") };
    for _ in 0..9 {
        assert_eq!(rate.check(&answer, at(0)), Verdict::Pass);
        assert_eq!(replay.check(&answer, at(0)), Verdict::Pass);
    }
    // An unexpected reply is subject to the limits, which are still unused.
    let other = Inbound { awaited: false, ..answer };
    assert_eq!(rate.check(&other, at(0)), Verdict::Pass);
    assert!(matches!(replay.check(&other, at(0)), Verdict::Reserved(_)));
    assert!(matches!(rate.check(&other, at(0)), Verdict::Refuse(_)));
    assert!(matches!(replay.check(&other, at(0)), Verdict::Refuse(_)));
}

#[test]
fn rejection_has_a_code_and_retry_delay() {
    let guard = Rate::new(&limits((1, 3), None), SECRET);
    assert_eq!(passed(&guard, "a", 1, at(0)), 1);
    let refusal = refusal(guard.check(&command("a", "m"), at(100)));
    assert_eq!(refusal.code(), Some("MX.EDGE.RATE_LIMITED"));
    assert_eq!(refusal.reason(), "this realm sends too fast; a token in 234 ms");
    assert_eq!(passed(&guard, "a", 1, at(333)), 0);
    assert_eq!(passed(&guard, "a", 1, at(334)), 1);
}

#[test]
fn listed_realms_have_their_own_limit() {
    let mut limits = limits((1, 1), None);
    limits.listed.insert(realm("partner.org"), Quota::new(7, 1).unwrap());
    let guard = Rate::new(&limits, SECRET);
    assert_eq!(passed(&guard, "partner.org", 9, at(0)), 7);
    assert_eq!(passed(&guard, "other.org", 9, at(0)), 1);
}

#[test]
fn flooding_realm_cannot_exhaust_the_global_limit() {
    let guard = Rate::new(&limits((3, 1), Some((5, 1))), SECRET);
    assert_eq!(passed(&guard, "flooder", 1_000, at(0)), 3);
    assert_eq!(passed(&guard, "a", 2, at(0)), 2);
    let refused = guard.check(&command("b", "m"), at(0));
    assert_eq!(refusal(refused).reason(), "all realms send too fast; a token in 1000 ms");
    assert_eq!(figure(&guard, "realm_refused"), 997);
    assert_eq!(figure(&guard, "total_refused"), 1);
}

#[test]
fn full_table_rejects_new_realms_without_eviction() {
    let mut limits = limits((2, 1), None);
    limits.max_realms = 100;
    limits.listed.insert(realm("partner.org"), Quota::new(1, 1).unwrap());
    let guard = Rate::new(&limits, SECRET);
    assert_eq!(passed(&guard, "victim", 9, at(0)), 2);
    let names: Vec<String> = (0..5_000).map(|n| format!("invented-{n}")).collect();
    let inside = names.iter().filter(|name| passed(&guard, name, 1, at(1)) == 1);
    assert_eq!(inside.count(), 99);
    assert_eq!(passed(&guard, "victim", 9, at(1)), 0);
    let refused = guard.check(&command("new", "m"), at(1));
    assert_eq!(refusal(refused).reason(), "too many realms send at once");
    assert_eq!(figure(&guard, "realms"), 100);
    assert_eq!(figure(&guard, "table_full"), 4_902);
    assert_eq!(passed(&guard, "partner.org", 1, at(1)), 1);
    // All buckets except the victim's have refilled and can be removed.
    assert_eq!(passed(&guard, "new", 1, at(1_001)), 1);
    assert_eq!(passed(&guard, "victim", 9, at(1_001)), 1);
}

#[test]
fn refilled_buckets_are_reclaimed_without_traffic() {
    let guard = Rate::new(&limits((10, 1), None), SECRET);
    passed(&guard, "a", 10, at(0));
    passed(&guard, "b", 1, at(0));
    assert_eq!(guard.reclaim(at(999)), 0);
    assert_eq!(guard.reclaim(at(1_000)), 1);
    assert_eq!(guard.reclaim(at(10_000)), 1);
    assert_eq!(figure(&guard, "realms"), 0);
}

#[test]
fn clock_extremes_do_not_refill_or_overflow() {
    let guard = Rate::new(&limits((1, 1), Some((u32::MAX, 1))), SECRET);
    assert_eq!(passed(&guard, "a", 9, at(5_000)), 1);
    assert_eq!(passed(&guard, "a", 9, at(0)), 0);
    let end = Now { monotonic: Duration::MAX, ..at(0) };
    assert_eq!(passed(&guard, "a", 9, end), 1);
    assert_eq!(passed(&guard, "a", 9, end), 0);
}

#[test]
fn zero_capacity_table_admits_only_listed_realms() {
    let mut limits = limits((1, 1), None);
    limits.max_realms = 0;
    let guard = Rate::new(&limits, SECRET);
    assert_eq!(passed(&guard, "a", 1, at(0)), 0);
}
