//! Rate limiting.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use governor::clock::Clock;
use governor::middleware::NoOpMiddleware;
use governor::nanos::Nanos;
use governor::state::{InMemoryState, NotKeyed, StateStore};
use governor::{NotUntil, RateLimiter};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::{Guard, GuardResult, HashSecret, Inbound, Now, Refusal, Stage};
use crate::mx::EdgeCode;
use crate::name::RealmName;

/// A rate limiter with one token bucket per realm and one that all unlisted realms share.
///
/// - A [listed](RateLimits::listed) realm takes no shared token, so its quota is reserved.
/// - A realm over its own limit takes no shared token, so it cannot starve other realms. A message
///   rejected by the shared bucket still uses its realm's token.
/// - Tokens are not refunded when a later guard rejects the message.
/// - Attackers can invent realm names, so the number of buckets is limited. At the limit, messages
///   from new realms are rejected until a bucket has refilled and can be removed. Listed
///   realms are not affected.
/// - An [awaited](Inbound::awaited) reply takes no token.
pub struct RateLimitGuard {
    clock: ManualClock,
    secret: HashSecret,
    listed: FxHashMap<RealmName, Limiter>,
    unlisted: RateLimiter<u64, Buckets, ManualClock, NoOpMiddleware<Nanos>>,
    buckets: Buckets,
    total: Option<Limiter>,
    realm_refused: AtomicU64,
    total_refused: AtomicU64,
    table_full: AtomicU64,
}

type Limiter = RateLimiter<NotKeyed, InMemoryState, ManualClock, NoOpMiddleware<Nanos>>;

/// The bucket that had no token, and when it will have one.
enum Exhausted {
    Realm(NotUntil<Nanos>),
    Total(NotUntil<Nanos>),
}

/// The longest wait that is treated as real. Every bucket gains a token at least once a second, so
/// a longer wait means that the bucket table had no room for the realm.
const MAX_TOKEN_WAIT: Duration = Duration::from_secs(3_600);

impl RateLimitGuard {
    /// Creates a guard with the given limits.
    #[must_use]
    pub fn new(limits: &RateLimits, secret: HashSecret) -> Self {
        let clock = ManualClock::default();
        let buckets =
            Buckets { table: Arc::default(), capacity: limits.max_realms, clock: clock.clone() };
        let limiter = |quota: Quota| {
            Limiter::new(to_governor_quota(quota), InMemoryState::default(), clock.clone())
        };
        Self {
            listed: limits
                .listed
                .iter()
                .map(|(realm, quota)| (realm.clone(), limiter(*quota)))
                .collect(),
            unlisted: RateLimiter::new(
                to_governor_quota(limits.per_realm),
                buckets.clone(),
                clock.clone(),
            ),
            buckets,
            total: limits.total.map(limiter),
            realm_refused: AtomicU64::new(0),
            total_refused: AtomicU64::new(0),
            table_full: AtomicU64::new(0),
            clock,
            secret,
        }
    }

    /// Takes a token from the realm's bucket and then, unless it is listed, from the shared bucket.
    fn take_token(&self, realm: &str) -> Result<(), Exhausted> {
        if let Some(bucket) = self.listed.get(realm) {
            return bucket.check().map_err(Exhausted::Realm);
        }
        // The realm's own bucket comes first, so that a flood from it cannot drain the shared one.
        self.unlisted.check_key(&self.secret.realm(realm)).map_err(Exhausted::Realm)?;
        match &self.total {
            Some(bucket) => bucket.check().map_err(Exhausted::Total),
            None => Ok(()),
        }
    }

    /// Counts a rejection, and returns the reply for the sender.
    fn refuse(&self, exhausted: &Exhausted, now: Now) -> Refusal {
        let code = EdgeCode::RateLimited.as_str();
        let (counter, reason, until) = match exhausted {
            Exhausted::Realm(until) => {
                (&self.realm_refused, "rate limit exceeded for this realm", until)
            }
            Exhausted::Total(until) => (&self.total_refused, "global rate limit exceeded", until),
        };
        let wait = until.wait_time_from(now.nanos().into());
        if wait > MAX_TOKEN_WAIT {
            self.table_full.fetch_add(1, Ordering::Relaxed);
            return Refusal::with_reply(code, "too many active realms");
        }
        counter.fetch_add(1, Ordering::Relaxed);
        // Round up, so that a token is available after the reported wait.
        let millis = wait.as_nanos().div_ceil(1_000_000);
        Refusal::with_reply(code, format!("{reason}; retry in {millis} ms"))
    }
}

fn to_governor_quota(quota: Quota) -> governor::Quota {
    governor::Quota::per_second(quota.per_second).allow_burst(quota.burst)
}

impl Guard for RateLimitGuard {
    fn name(&self) -> &'static str {
        "rate"
    }

    fn stage(&self) -> Stage {
        Stage::Rate
    }

    fn check(&self, inbound: &Inbound<'_>, now: Now) -> GuardResult {
        if inbound.awaited {
            return GuardResult::Pass;
        }
        self.clock.advance(now.nanos());
        // Messages without a realm share the empty name, which is not a valid realm.
        match self.take_token(inbound.from_realm.unwrap_or("")) {
            Ok(()) => GuardResult::Pass,
            Err(exhausted) => GuardResult::Refuse(self.refuse(&exhausted, now)),
        }
    }

    fn reclaim(&self, now: Now) -> usize {
        self.clock.advance(now.nanos());
        self.buckets.table.lock().sweep(self.clock.now().as_u64())
    }

    fn metrics(&self) -> Vec<(&'static str, u64)> {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        vec![
            ("realms", self.buckets.table.lock().refilled_at.len() as u64),
            ("realm_refused", count(&self.realm_refused)),
            ("total_refused", count(&self.total_refused)),
            ("table_full", count(&self.table_full)),
        ]
    }
}

impl fmt::Debug for RateLimitGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RateLimitGuard").field("metrics", &self.metrics()).finish_non_exhaustive()
    }
}

/// The size and refill rate of a token bucket.
///
/// ```
/// use mesh_core::guard::{Quota, RateLimits};
///
/// let mut limits = RateLimits::default();
/// limits.listed.insert("shop.example".parse()?, Quota::per_second(500.try_into()?));
/// limits.per_realm = Quota::per_second(10.try_into()?).with_burst(200.try_into()?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// The maximum burst size.
    pub burst: NonZeroU32,
    /// The sustained rate in messages per second.
    pub per_second: NonZeroU32,
}

impl Quota {
    /// Allows `messages` a second, with bursts of twice as many.
    #[must_use]
    pub const fn per_second(messages: NonZeroU32) -> Self {
        Self { burst: messages.saturating_add(messages.get()), per_second: messages }
    }

    /// Sets the maximum burst size.
    #[must_use]
    pub const fn with_burst(self, burst: NonZeroU32) -> Self {
        Self { burst, ..self }
    }
}

/// Rate limits for inbound messages.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RateLimits {
    /// The quota of each unlisted realm. Default: a burst of 100 and 50 per second.
    pub per_realm: Quota,
    /// The quota of all unlisted realms together. Default: a burst of 1,000 and 500 per second.
    pub total: Option<Quota>,
    /// Realms with reserved quotas. They do not count towards `total` or `max_realms`.
    pub listed: BTreeMap<RealmName, Quota>,
    /// The maximum number of unlisted realms tracked at once. Default: 4,096.
    pub max_realms: usize,
}

impl Default for RateLimits {
    fn default() -> Self {
        Self {
            per_realm: Quota::per_second(NonZeroU32::MIN.saturating_add(49)),
            total: Some(Quota::per_second(NonZeroU32::MIN.saturating_add(499))),
            listed: BTreeMap::new(),
            max_realms: 4_096,
        }
    }
}

/// A bounded table of token buckets for unlisted realms. Clones share the table.
///
/// Only full buckets are removed, since a full bucket is equivalent to a missing one.
#[derive(Debug, Clone)]
struct Buckets {
    table: Arc<Mutex<BucketTable>>,
    capacity: usize,
    clock: ManualClock,
}

#[derive(Debug, Default)]
struct BucketTable {
    /// The time in nanoseconds at which each realm's bucket is full again.
    refilled_at: FxHashMap<u64, u64>,
    swept_at: Option<u64>,
}

/// The minimum interval between sweeps of a full table, in nanoseconds per entry. A sweep takes
/// about 1 ns per entry, so a flood of new realms spends at most 0.1% of the time sweeping.
const SWEEP_INTERVAL_PER_ENTRY: u64 = 1_000;

impl BucketTable {
    /// Removes full buckets and returns their number.
    fn sweep(&mut self, now: u64) -> usize {
        self.swept_at = Some(now);
        let before = self.refilled_at.len();
        self.refilled_at.retain(|_, refilled_at| *refilled_at > now);
        before - self.refilled_at.len()
    }

    /// Returns whether another bucket fits. A full table is swept first, unless it was recently.
    fn make_room(&mut self, capacity: usize, now: u64) -> bool {
        if self.refilled_at.len() < capacity {
            return true;
        }
        let interval = SWEEP_INTERVAL_PER_ENTRY.saturating_mul(capacity as u64);
        let is_sweep_due =
            self.swept_at.is_none_or(|swept_at| now.saturating_sub(swept_at) >= interval);
        is_sweep_due && self.sweep(now) > 0
    }
}

impl StateStore for Buckets {
    type Key = u64;

    fn measure_and_replace<T, F, E>(&self, realm: &u64, decide: F) -> Result<T, E>
    where
        F: Fn(Option<Nanos>) -> Result<(T, Nanos), E>,
    {
        let mut table = self.table.lock();
        let known = table.refilled_at.get(realm).copied();
        if known.is_none() && !table.make_room(self.capacity, self.clock.now().as_u64()) {
            // Treat a realm that does not fit as a bucket that never refills.
            return decide(Some(u64::MAX.into())).map(|(pass, _)| pass);
        }
        let (pass, refilled_at) = decide(known.map(Into::into))?;
        table.refilled_at.insert(*realm, refilled_at.into());
        Ok(pass)
    }
}

/// A clock for `governor` that shows the latest time passed to the guard.
#[derive(Debug, Clone, Default)]
struct ManualClock(Arc<AtomicU64>);

impl ManualClock {
    fn advance(&self, nanos: u64) {
        self.0.fetch_max(nanos, Ordering::Relaxed);
    }
}

impl Clock for ManualClock {
    type Instant = Nanos;

    fn now(&self) -> Nanos {
        self.0.load(Ordering::Relaxed).into()
    }
}
