//! A bounded cache for data fetched from other realms.
//!
//! Realm names are untrusted. Failures are therefore cached separately, so that they cannot evict
//! values, and the numbers of concurrent fetches and waiting callers are limited.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use lru::LruCache;
use mesh_core::name::RealmName;
use mesh_core::port::Clock;
use parking_lot::Mutex;

use crate::Freshness;

/// The maximum number of cached values. The same limit applies separately to cached failures.
pub(crate) const CAPACITY: NonZeroUsize = NonZeroUsize::MIN.saturating_add(1023);
const MAX_CONCURRENT_FETCHES: usize = 16;
const MIN_TTL: Duration = Duration::from_secs(60);
const MAX_TTL: Duration = Duration::from_secs(24 * 3600);
const FAILURE_TTL: Duration = Duration::from_secs(30);
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// A limit on fetches or waiting callers was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Busy;

pub(crate) struct Cache<V, E> {
    clock: Arc<dyn Clock>,
    max_waiters: usize,
    max_waiters_per_realm: usize,
    /// The realms to which only `max_waiters_per_realm` applies.
    pub(crate) listed: HashSet<RealmName>,
    state: Mutex<State<V, E>>,
}

struct State<V, E> {
    values: LruCache<RealmName, Entry<V>>,
    /// Errors with their expiry times.
    failures: LruCache<RealmName, (E, Duration)>,
    /// One lock per realm that is being fetched. Each waiting caller holds a clone.
    fetches: HashMap<RealmName, Arc<tokio::sync::Mutex<()>>>,
    waiters: usize,
}

struct Entry<V> {
    value: Arc<V>,
    last_fetch: Duration,
    expiry: Duration,
}

impl<V: Send + Sync, E: Clone + PartialEq + From<Busy> + Send> Cache<V, E> {
    pub(crate) fn new(
        clock: Arc<dyn Clock>,
        max_waiters: usize,
        max_waiters_per_realm: usize,
        listed: HashSet<RealmName>,
    ) -> Self {
        let values = LruCache::new(CAPACITY);
        let failures = LruCache::new(CAPACITY);
        let state = Mutex::new(State { values, failures, fetches: HashMap::new(), waiters: 0 });
        Self { clock, max_waiters, max_waiters_per_realm, listed, state }
    }

    /// Returns the cached result for `realm`, or awaits `fetch` for a value and its TTL.
    ///
    /// Only one fetch per realm runs at a time; if it is cancelled, the next waiter fetches. A failed
    /// refresh returns the cached value. [`Busy`] errors are not cached.
    pub(crate) async fn get(
        &self,
        realm: &RealmName,
        freshness: Freshness,
        fetch: impl Future<Output = Result<(V, Duration), E>> + Send,
    ) -> Result<Arc<V>, E> {
        if let Some(result) = self.lookup(realm, freshness) {
            return result;
        }
        let waiter = self.join_fetch(realm)?;
        let _lock = waiter.lock.lock().await;
        if let Some(result) = self.lookup(realm, freshness) {
            return result;
        }
        // Recorded before the fetch, so that failed and cancelled refreshes are throttled too.
        if let Some(entry) = self.state.lock().values.peek_mut(realm) {
            entry.last_fetch = self.clock.monotonic();
        }
        let result = fetch.await;
        self.store(realm, result)
    }

    fn lookup(&self, realm: &RealmName, freshness: Freshness) -> Option<Result<Arc<V>, E>> {
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        if let Some(entry) = state.values.get(realm).filter(|entry| now < entry.expiry) {
            let is_recent = now < entry.last_fetch.saturating_add(MIN_REFRESH_INTERVAL);
            return (freshness == Freshness::Cached || is_recent)
                .then(|| Ok(Arc::clone(&entry.value)));
        }
        let (error, _) = state.failures.get(realm).filter(|(_, expiry)| now < *expiry)?;
        Some(Err(error.clone()))
    }

    fn join_fetch(&self, realm: &RealmName) -> Result<Waiter<'_, V, E>, Busy> {
        let mut state = self.state.lock();
        let is_shared = !self.listed.contains(realm);
        let is_full = match state.fetches.get(realm) {
            Some(lock) => Arc::strong_count(lock) > self.max_waiters_per_realm,
            None => is_shared && state.fetches.len() >= MAX_CONCURRENT_FETCHES,
        };
        if is_full || (is_shared && state.waiters >= self.max_waiters) {
            return Err(Busy);
        }
        state.waiters += 1;
        let lock = Arc::clone(state.fetches.entry(realm.clone()).or_default());
        Ok(Waiter { cache: self, realm: realm.clone(), lock })
    }

    fn store(&self, realm: &RealmName, result: Result<(V, Duration), E>) -> Result<Arc<V>, E> {
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        let error = match result {
            Ok((value, ttl)) => {
                let value = Arc::new(value);
                let expiry = now.saturating_add(ttl.clamp(MIN_TTL, MAX_TTL));
                let entry = Entry { value: Arc::clone(&value), last_fetch: now, expiry };
                state.failures.pop(realm);
                state.values.put(realm.clone(), entry);
                return Ok(value);
            }
            Err(error) => error,
        };
        if let Some(entry) = state.values.peek(realm).filter(|entry| now < entry.expiry) {
            return Ok(Arc::clone(&entry.value));
        }
        state.values.pop(realm);
        if error != Busy.into() {
            state.failures.put(realm.clone(), (error.clone(), now.saturating_add(FAILURE_TTL)));
        }
        Err(error)
    }
}

impl<V, E> fmt::Debug for Cache<V, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").finish_non_exhaustive()
    }
}

/// Counts a caller as waiting until it is dropped.
struct Waiter<'c, V, E> {
    cache: &'c Cache<V, E>,
    realm: RealmName,
    lock: Arc<tokio::sync::Mutex<()>>,
}

impl<V, E> Drop for Waiter<'_, V, E> {
    fn drop(&mut self) {
        let mut state = self.cache.state.lock();
        state.waiters -= 1;
        // Drop this waiter's `Arc` while `state` is locked, so that exactly one waiter sees that it
        // was the last.
        drop(std::mem::take(&mut self.lock));
        if state.fetches.get(&self.realm).is_some_and(|lock| Arc::strong_count(lock) == 1) {
            state.fetches.remove(&self.realm);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt as _;
    use mesh_testkit::clock::ManualClock;

    use super::*;
    use crate::Freshness::{Cached, Refresh};
    use crate::discovery::DiscoveryError::{self, NoUrl};
    use crate::test_network::{SECOND, realm};

    type Result<T> = std::result::Result<T, DiscoveryError>;

    fn cache() -> (Cache<u32, DiscoveryError>, ManualClock) {
        let clock = ManualClock::new();
        (Cache::new(Arc::new(clock.clone()), 3, 2, [realm("listed")].into()), clock)
    }

    /// Gets `name` with a fetch that returns `value` and a TTL of 100 s.
    fn get(
        cache: &Cache<u32, DiscoveryError>,
        name: &str,
        freshness: Freshness,
        value: Result<u32>,
    ) -> Result<u32> {
        let fetch = ready(value.map(|value| (value, 100 * SECOND)));
        cache.get(&realm(name), freshness, fetch).now_or_never().unwrap().map(|value| *value)
    }

    #[tokio::test]
    async fn value_expires_after_clamped_ttl() {
        for (ttl, expected) in [(0, MIN_TTL), (100, 100 * SECOND), (1_000_000, MAX_TTL)] {
            let (cache, clock) = cache();
            cache.get(&realm("a"), Cached, ready(Ok((1, ttl * SECOND)))).await.unwrap();
            clock.advance(expected - SECOND).await;
            assert_eq!(get(&cache, "a", Cached, Ok(2)), Ok(1));
            clock.advance(SECOND).await;
            assert_eq!(get(&cache, "a", Cached, Ok(3)), Ok(3));
        }
    }

    #[tokio::test]
    async fn failures_except_busy_are_cached_briefly() {
        let (cache, clock) = cache();
        assert_eq!(get(&cache, "a", Cached, Err(Busy.into())), Err(Busy.into()));
        assert_eq!(get(&cache, "a", Cached, Err(NoUrl)), Err(NoUrl));
        clock.advance(FAILURE_TTL - SECOND).await;
        assert_eq!(get(&cache, "a", Cached, Ok(1)), Err(NoUrl));
        clock.advance(SECOND).await;
        assert_eq!(get(&cache, "a", Cached, Ok(2)), Ok(2));
    }

    #[tokio::test]
    async fn refresh_is_throttled_and_its_failure_keeps_the_value() {
        let (cache, clock) = cache();
        assert_eq!(get(&cache, "a", Cached, Ok(1)), Ok(1));
        assert_eq!(get(&cache, "a", Refresh, Ok(2)), Ok(1));
        clock.advance(MIN_REFRESH_INTERVAL).await;
        assert_eq!(get(&cache, "a", Refresh, Err(NoUrl)), Ok(1));
        assert_eq!(get(&cache, "a", Refresh, Ok(3)), Ok(1));
        clock.advance(MIN_REFRESH_INTERVAL).await;
        assert_eq!(get(&cache, "a", Refresh, Ok(4)), Ok(4));
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_fetch_and_are_limited_per_realm() {
        let (cache, _) = cache();
        let a = realm("a");
        let (send, receive) = tokio::sync::oneshot::channel();
        let mut first = Box::pin(cache.get(&a, Cached, receive.map(|value| value.unwrap())));
        let mut second = Box::pin(cache.get(&a, Cached, pending()));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        assert_eq!(get(&cache, "a", Cached, Ok(1)), Err(Busy.into()));
        assert_eq!(get(&cache, "b", Cached, Ok(2)), Ok(2));
        // At the total limit, only a listed realm can still be fetched.
        let c = realm("c");
        let mut third = Box::pin(cache.get(&c, Cached, pending()));
        assert!((&mut third).now_or_never().is_none());
        assert_eq!(get(&cache, "d", Cached, Ok(3)), Err(Busy.into()));
        assert_eq!(get(&cache, "listed", Cached, Ok(4)), Ok(4));
        send.send(Ok((7, SECOND))).unwrap();
        assert_eq!((*first.await.unwrap(), *second.await.unwrap()), (7, 7));
    }

    #[tokio::test]
    async fn next_waiter_fetches_after_cancellation() {
        let (cache, _) = cache();
        let a = realm("a");
        let mut first = Box::pin(cache.get(&a, Cached, pending()));
        let mut second = Box::pin(cache.get(&a, Cached, ready(Ok((2, SECOND)))));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        drop(first);
        assert_eq!(*second.await.unwrap(), 2);
        let state = cache.state.lock();
        assert_eq!((state.fetches.len(), state.waiters), (0, 0));
    }

    #[test]
    fn failures_do_not_evict_values() {
        let (cache, _) = cache();
        assert_eq!(get(&cache, "a", Cached, Ok(1)), Ok(1));
        for n in 0..=CAPACITY.get() {
            assert_eq!(get(&cache, &format!("x{n}"), Cached, Err(NoUrl)), Err(NoUrl));
        }
        assert_eq!(get(&cache, "a", Cached, Ok(2)), Ok(1));
        assert_eq!(cache.state.lock().failures.len(), CAPACITY.get());
    }
}
