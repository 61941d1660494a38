use std::sync::Barrier;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use super::*;
use crate::mx::MsgType;

fn limits(per_realm: usize, pool: usize) -> ReplayLimits {
    ReplayLimits { per_realm, pool, ..ReplayLimits::default() }
}

fn passes(guard: &ReplayGuard, inbound: &Inbound<'_>, now: Now) -> bool {
    matches!(guard.check(inbound, now), GuardResult::Reserved(_))
}

fn refusal_reason(guard: &ReplayGuard, inbound: &Inbound<'_>, now: Now) -> String {
    expect_refusal(guard.check(inbound, now)).reason().to_owned()
}

/// In the first run the flooding realm reaches its own limit, and in the second it fills the pool.
#[test]
fn flood_from_other_realm_does_not_evict_entry() {
    for (per_realm, pool, accepted) in [(1_000, 2_000, 1_000), (1_000, 1_000, 999)] {
        let guard = ReplayGuard::new(limits(per_realm, pool), SECRET);
        assert!(passes(&guard, &command("victim", "m-1"), time_at(0)));
        let ids: Vec<String> = (0..5_000).map(|n| format!("fresh-{n}")).collect();
        let flood =
            ids.iter().filter(|id| passes(&guard, &command("flooder", id), time_at(1_000))).count();
        assert_eq!(flood, accepted);
        assert_eq!(
            refusal_reason(&guard, &command("victim", "m-1"), time_at(299_999)),
            "duplicate message"
        );
        let usage = guard.usage();
        assert_eq!(usage.realm_full + usage.pool_full, 5_000 - accepted as u64);
        assert_eq!((usage.entries, usage.realms, usage.replayed), (accepted + 1, 2, 1));
        assert!(usage.bytes <= limits(per_realm, pool).max_bytes());
    }
}

#[test]
fn unlisted_realms_cannot_fill_listed_capacity() {
    let guard = ReplayGuard::new(
        ReplayLimits { listed: vec![realm("partner.org")], ..limits(10, 100) },
        SECRET,
    );
    let names: Vec<String> = (0..1_000).map(|n| format!("invented-{n}")).collect();
    let passed =
        names.iter().filter(|name| passes(&guard, &command(name, "m"), time_at(0))).count();
    assert_eq!(passed, 100);
    assert_eq!(
        refusal_reason(&guard, &command("unlisted", "m"), time_at(0)),
        "shared replay pool full"
    );
    for n in 0..10 {
        assert!(passes(&guard, &command("partner.org", &n.to_string()), time_at(0)));
    }
    assert_eq!(
        refusal_reason(&guard, &command("partner.org", "10"), time_at(0)),
        "replay table full for this realm"
    );
    assert_eq!(guard.usage().pool_full, 901);
}

#[test]
fn overlong_ids_are_rejected() {
    let guard = ReplayGuard::new(ReplayLimits::default(), SECRET);
    assert!(passes(&guard, &command("a", &"x".repeat(256)), time_at(0)));
    for bytes in [257, 1 << 20] {
        assert_eq!(
            refusal_reason(&guard, &command("a", &"x".repeat(bytes)), time_at(0)),
            "message ID too long"
        );
    }
    assert_eq!((guard.usage().id_too_long, guard.usage().entries), (2, 1));
}

#[test]
fn wall_clock_jump_does_not_expire_entries() {
    let guard = ReplayGuard::new(ReplayLimits::default(), SECRET);
    assert!(passes(&guard, &command("a", "m-1"), time_at(0)));
    let jumped = Now { wall: Timestamp::from_millis(86_400_000), ..time_at(1) };
    assert_eq!(guard.reclaim(jumped), 0);
    assert_eq!(refusal_reason(&guard, &command("a", "m-1"), jumped), "duplicate message");
}

#[test]
fn expired_entries_are_reclaimed_without_traffic() {
    let guard = ReplayGuard::new(limits(100_000, 100_000), SECRET);
    let empty = guard.usage().bytes;
    for n in 0..50_000 {
        assert!(passes(&guard, &command("a", &n.to_string()), time_at(n)));
    }
    let full = guard.usage();
    assert!(full.bytes <= limits(100_000, 50_000).max_bytes(), "{full:?}");
    assert_eq!(guard.reclaim(time_at(299_999)), 0);
    assert_eq!(guard.reclaim(time_at(300_000 + 24_999)), 25_000);
    assert_eq!(guard.reclaim(time_at(900_000)), 25_000);
    let after = guard.usage();
    assert_eq!((after.entries, after.realms), (0, 0));
    assert!(after.bytes - empty <= 8_192, "{after:?}");
}

#[test]
fn expired_entries_free_capacity_immediately() {
    let guard = ReplayGuard::new(limits(1_000, 1_000), SECRET);
    for n in 0..1_000 {
        assert!(passes(&guard, &command("a", &n.to_string()), time_at(0)));
    }
    // The pool is full of another realm's expired entries.
    for (n, name) in ["b", "c", "d", "a"].iter().enumerate() {
        assert!(passes(&guard, &command(name, "new"), time_at(300_000 + n as u64)));
    }
    guard.reclaim(time_at(300_003));
    assert_eq!(guard.usage().entries, 4);
}

#[test]
fn late_release_keeps_newer_entry() {
    let guard = ReplayGuard::new(ReplayLimits::default(), SECRET);
    let inbound = command("a", "m-1");
    let GuardResult::Reserved(first) = guard.check(&inbound, time_at(0)) else {
        panic!("expected a reservation");
    };
    assert!(passes(&guard, &inbound, time_at(300_000)));
    guard.release(&inbound, first);
    assert_eq!(refusal_reason(&guard, &inbound, time_at(300_001)), "duplicate message");
}

/// The first and last entries of the table's expiry queue stay live, so the released entries
/// between them cannot be popped from either end.
#[test]
fn release_and_reserve_cycles_do_not_grow_memory() {
    let limits = limits(4, 4);
    let guard = ReplayGuard::new(limits.clone(), SECRET);
    let reserve = |id: &str| match guard.check(&command("a", id), time_at(0)) {
        GuardResult::Reserved(reservation) => reservation,
        other => panic!("{other:?}"),
    };
    let _front = reserve("front");
    let mut anchor = ("anchor".to_owned(), reserve("anchor"));
    for n in 0..20_000_u32 {
        let reservation = reserve("m-1");
        let id = n.to_string();
        let next = (id.clone(), reserve(&id));
        guard.release(&command("a", "m-1"), reservation);
        guard.release(&command("a", &anchor.0), anchor.1);
        anchor = next;
    }
    assert_eq!(guard.usage().entries, 2);
    assert!(guard.usage().bytes <= limits.max_bytes(), "{:?}", guard.usage());
}

#[test]
fn correlation_id_is_fallback_key() {
    let guard = ReplayGuard::new(ReplayLimits::default(), SECRET);
    let correlated =
        |kind, id| Inbound { kind, msg_id: None, correlation_id: Some(id), ..command("a", "") };
    assert!(passes(&guard, &correlated(MsgType::Cmd, "c-1"), time_at(0)));
    assert_eq!(
        refusal_reason(&guard, &correlated(MsgType::Cmd, "c-1"), time_at(0)),
        "duplicate message"
    );
    assert_eq!(refusal_reason(&guard, &command("a", "c-1"), time_at(0)), "duplicate message");
    // A reply whose correlation ID equals the ID of the realm's own request.
    assert!(passes(&guard, &correlated(MsgType::Result, "c-1"), time_at(0)));
    assert_eq!(
        refusal_reason(&guard, &correlated(MsgType::Nack, "c-1"), time_at(0)),
        "duplicate message"
    );
    let mut anonymous = correlated(MsgType::Result, "c-2");
    anonymous.from_realm = None;
    assert!(passes(&guard, &anonymous, time_at(0)));
    assert_eq!(refusal_reason(&guard, &anonymous, time_at(0)), "duplicate message");
}

#[test]
fn message_without_id_is_rejected() {
    let guard = ReplayGuard::new(ReplayLimits::default(), SECRET);
    let mut inbound = command("a", "");
    assert_eq!(refusal_reason(&guard, &inbound, time_at(0)), "missing message ID");
    inbound.msg_id = None;
    assert_eq!(refusal_reason(&guard, &inbound, time_at(0)), "missing message ID");
    assert_eq!(guard.usage().no_id, 2);
}

#[test]
fn realm_and_id_are_hashed_separately() {
    let guard = ReplayGuard::new(ReplayLimits::default(), SECRET);
    assert!(passes(&guard, &command("ab", "c"), time_at(0)));
    assert!(passes(&guard, &command("a", "bc"), time_at(0)));
    assert!(passes(&guard, &command("A", "bc"), time_at(0)));
    assert_eq!(guard.usage().realms, 3);
}

/// Each round fills the pool from different realms. The tables must shrink in between.
#[test]
fn memory_stays_bounded_under_realm_churn() {
    const POOL: usize = 4_000;
    let limits = limits(POOL, POOL);
    let guard = ReplayGuard::new(limits.clone(), SECRET);
    let mut peak_bytes = 0;
    for round in 0..40_u64 {
        let now = time_at(round * 299_000);
        for n in 0..POOL {
            let name = if round % 4 == 0 {
                format!("invented-{round}-{n}")
            } else {
                format!("round-{round}")
            };
            let _ = guard.check(&command(&name, &n.to_string()), now);
            // A later entry keeps the table from becoming empty.
            if n == 0 {
                let later = time_at(round * 299_000 + 298_000);
                let _ = guard.check(&command(&name, "late"), later);
            }
        }
        let usage = guard.usage();
        assert!(usage.entries <= POOL);
        assert!(usage.bytes <= limits.max_bytes(), "{usage:?}");
        peak_bytes = peak_bytes.max(usage.bytes);
    }
    assert!(peak_bytes > 64 * POOL, "the tables were never full: {peak_bytes}");
}

/// Counts capacity rejections for a listed realm that sends at its rate for ten minutes.
fn capacity_rejections(limits: ReplayLimits, rates: &RateLimits) -> u64 {
    let replay = ReplayGuard::new(limits, SECRET);
    let rate = RateLimitGuard::new(rates, SECRET);
    for number in 0..120_000_u64 {
        let now = time_at(number * 5);
        let id = format!("m-{number}");
        let realm = "busy.example";
        let inbound = command(realm, &id);
        if passes(&replay, &inbound, now) {
            assert!(matches!(rate.check(&inbound, now), GuardResult::Pass), "{number}");
        }
    }
    replay.usage().realm_full + replay.usage().pool_full
}

#[test]
fn realm_within_rate_limit_never_fills_table() {
    let mut rates = RateLimits::default();
    rates.listed.insert(
        "busy.example".parse().unwrap(),
        Quota::per_second(200.try_into().unwrap()).with_burst(100.try_into().unwrap()),
    );
    assert!(capacity_rejections(ReplayLimits::default(), &rates) > 0);
    assert_eq!(capacity_rejections(ReplayLimits::default().sized_for(&rates), &rates), 0);
}

#[test]
fn sizing_for_rates_is_capped_and_never_shrinks() {
    let per_realm = Quota::per_second(u32::MAX.try_into().unwrap());
    let rates = RateLimits { per_realm, ..RateLimits::default() };
    let sized = ReplayLimits::default().sized_for(&rates);
    assert_eq!((sized.per_realm, sized.pool), (500 * 300 + 1_000, 163_840));
    assert_eq!(sized.clone().sized_for(&rates), sized);
    let larger = ReplayLimits { per_realm: 1_000_000, pool: 2_000_000, ..ReplayLimits::default() };
    let same = larger.clone().sized_for(&RateLimits::default());
    assert_eq!(same, larger);
}

#[test]
fn newly_listed_realm_keeps_its_entries_and_leaves_the_pool() {
    let guard = ReplayGuard::new(ReplayLimits { pool: 1, ..ReplayLimits::default() }, SECRET);
    assert!(passes(&guard, &command("a", "1"), time_at(0)));
    let listed =
        [(realm("a"), Quota::per_second(1.try_into().unwrap()).with_burst(1.try_into().unwrap()))]
            .into();
    guard.grow_for(&RateLimits { listed, total: None, ..RateLimits::default() });
    let messages = [("b", "1"), ("c", "1"), ("a", "2"), ("a", "1")];
    let passed = messages.map(|(from, id)| passes(&guard, &command(from, id), time_at(7)));
    assert_eq!(passed, [true, false, true, false]);
    assert_eq!(guard.age(&command("a", "1"), time_at(9)), Some(Duration::from_millis(9)));
}

#[test]
fn concurrent_duplicates_pass_exactly_once() {
    const IDS: usize = 2_000;
    let mut config = GuardConfig::new(realm("acme.com"), SECRET);
    config.rate.per_realm =
        Quota::per_second(1.try_into().unwrap()).with_burst(u32::MAX.try_into().unwrap());
    config.rate.total = None;
    let chain = GuardChain::standard(config).build();
    let passed: Vec<AtomicUsize> = (0..IDS).map(|_| AtomicUsize::new(0)).collect();
    let start = Barrier::new(2);
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                start.wait();
                for (n, passed) in passed.iter().enumerate() {
                    let id = n.to_string();
                    if chain.check(&command("a", &id), time_at(0)).outcome.is_pass() {
                        passed.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    assert!(passed.iter().all(|n| n.load(Ordering::Relaxed) == 1));
    let replay = chain.counters().get("replay").cloned().unwrap();
    assert_eq!((replay.passed, replay.refused), (IDS as u64, IDS as u64));
}
