//! A map whose entries expire, and conversions between monotonic and wall-clock deadlines.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeFrom;
use std::time::Duration;

use mesh_core::guard::Now;
use mesh_core::port::Clock;
use mesh_core::time::Timestamp;

/// An ordered map in which every entry has a deadline on the monotonic clock.
///
/// An expired entry stays in the map until its owner removes it; see [`expired`](Self::expired).
#[derive(Debug)]
pub(crate) struct ExpiringMap<K, V> {
    entries: BTreeMap<K, (V, Duration)>,
    deadlines: BTreeSet<(Duration, K)>,
}

impl<K, V> Default for ExpiringMap<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), deadlines: BTreeSet::new() }
    }
}

impl<K: Ord + Clone, V> ExpiringMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the value of `key`, even if it has expired.
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.entries.get(key).map(|(value, _)| value)
    }

    /// Returns the value of `key` unless it has expired.
    pub(crate) fn get_live(&self, key: &K, now: Duration) -> Option<&V> {
        self.entries.get(key).filter(|(_, deadline)| *deadline > now).map(|(value, _)| value)
    }

    /// Inserts or replaces an entry and returns the previous value.
    pub(crate) fn insert(&mut self, key: K, value: V, deadline: Duration) -> Option<V> {
        let previous = self.remove(&key);
        self.deadlines.insert((deadline, key.clone()));
        self.entries.insert(key, (value, deadline));
        previous
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (key, (value, deadline)) = self.entries.remove_entry(key)?;
        self.deadlines.remove(&(deadline, key));
        Some(value)
    }

    /// Returns the key with the earliest deadline, if that deadline has passed.
    pub(crate) fn expired(&self, now: Duration) -> Option<K> {
        self.deadlines.first().filter(|(deadline, _)| *deadline <= now).map(|(_, key)| key.clone())
    }

    /// Removes and returns the expired entries, earliest deadline first.
    pub(crate) fn remove_expired(&mut self, now: Duration) -> Vec<(K, V)> {
        std::iter::from_fn(|| {
            let key = self.expired(now)?;
            self.remove(&key).map(|value| (key, value))
        })
        .collect()
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Iterates over all entries in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.entries.iter().map(|(key, (value, _))| (key, value))
    }

    /// Iterates over the values from a key onwards, in key order.
    pub(crate) fn range(&self, keys: RangeFrom<K>) -> impl Iterator<Item = &V> {
        self.entries.range(keys).map(|(_, (value, _))| value)
    }
}

/// The number of entries per key, for enforcing quotas. Keys with a count of zero use no memory.
#[derive(Debug, Default)]
pub(crate) struct QuotaUsage(BTreeMap<String, usize>);

impl QuotaUsage {
    pub(crate) fn get(&self, key: &str) -> usize {
        self.0.get(key).copied().unwrap_or(0)
    }

    pub(crate) fn increment(&mut self, key: &str) {
        *self.0.entry(key.to_owned()).or_default() += 1;
    }

    pub(crate) fn decrement(&mut self, key: &str) {
        match self.0.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.0.remove(key)),
        }
    }
}

/// Sleeps until a monotonic deadline, or forever if there is none.
pub(crate) async fn sleep_until(clock: &dyn Clock, deadline: Option<Duration>) {
    match deadline {
        Some(deadline) => clock.sleep(deadline.saturating_sub(clock.monotonic())).await,
        None => std::future::pending().await,
    }
}

/// Converts a duration to whole milliseconds, saturating.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a monotonic deadline in milliseconds to wall-clock time.
pub(crate) fn to_wall_clock(deadline: u64, now: Now) -> Timestamp {
    let current = millis(now.monotonic);
    let offset = Duration::from_millis(deadline.abs_diff(current));
    if deadline >= current {
        now.wall.saturating_add(offset)
    } else {
        now.wall.saturating_sub(offset)
    }
}

/// Converts a Unix time in milliseconds to a monotonic deadline.
///
/// The result is at most `max` from now, because wall clocks differ between hosts and can jump.
pub(crate) fn to_monotonic(unix_millis: i64, max: Duration, now: Now) -> u64 {
    let current = millis(now.monotonic);
    let offset = unix_millis.saturating_sub(now.wall.as_millis());
    match u64::try_from(offset) {
        Ok(offset) => current.saturating_add(offset.min(millis(max))),
        Err(_) => current.saturating_sub(offset.unsigned_abs()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_at_their_latest_deadline() {
        let secs = Duration::from_secs;
        let mut map = ExpiringMap::default();
        for key in ["extended", "shortened", "removed"] {
            map.insert(key, 1, secs(10));
        }
        assert_eq!(map.insert("extended", 2, secs(30)), Some(1));
        map.insert("shortened", 2, secs(5));
        map.remove(&"removed");
        assert_eq!((map.expired(secs(4)), map.expired(secs(5))), (None, Some("shortened")));
        assert_eq!((map.get(&"shortened"), map.get_live(&"shortened", secs(5))), (Some(&2), None));
        map.remove(&"shortened");
        assert_eq!((map.expired(secs(29)), map.next_deadline()), (None, Some(secs(30))));
        assert_eq!((map.len(), map.deadlines.len()), (1, 1));
    }
}
