use std::collections::HashSet;
use std::time::Duration;

/// A set of numbers, each of which is kept for at least a TTL and removed some time later. Expiry
/// makes memory use depend on the event rate instead of the length of the run.
#[derive(Debug)]
pub(crate) struct ExpiringSet {
    half_ttl: Duration,
    /// The time at which the newest generation was started.
    rotated_at: Duration,
    /// Ordered from newest to oldest. Each generation covers half of the TTL.
    generations: [HashSet<u64>; 3],
}

impl ExpiringSet {
    /// Creates a set that keeps each entry for at least `ttl`.
    pub(crate) fn new(ttl: Duration) -> Self {
        Self { half_ttl: ttl / 2, rotated_at: Duration::ZERO, generations: Default::default() }
    }

    /// Inserts a number or renews its TTL. Returns `false` if it was already present.
    pub(crate) fn insert(&mut self, now: Duration, number: u64) -> bool {
        self.rotate(now);
        let [newest, older @ ..] = &mut self.generations;
        let was_older = older.iter_mut().any(|set| !set.is_empty() && set.remove(&number));
        newest.insert(number) && !was_older
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.generations.iter().any(|set| set.contains(&number))
    }

    fn rotate(&mut self, now: Duration) {
        let Some(elapsed) =
            now.checked_sub(self.rotated_at).filter(|elapsed| *elapsed >= self.half_ttl)
        else {
            return;
        };
        self.generations.rotate_right(1);
        self.generations[0] = HashSet::default();
        if elapsed >= self.half_ttl * 2 {
            // The set was idle for so long that the next generation has expired too.
            self.generations.rotate_right(1);
            self.generations[0] = HashSet::default();
        }
        if elapsed >= self.half_ttl * 3 {
            self.generations[2] = HashSet::default();
        }
        self.rotated_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn entries_expire_soon_after_ttl() {
        for gap in 1..40 {
            let mut set = ExpiringSet::new(seconds(10));
            for number in 0..100 {
                let now = seconds(number * gap);
                assert!(set.insert(now, number));
                for earlier in 0..=number {
                    let entry_age = (number - earlier) * gap;
                    assert!(
                        entry_age >= 10 || set.contains(earlier),
                        "{gap}: {earlier} at {now:?}"
                    );
                    assert!(
                        entry_age < 3 * (5 + gap) || !set.contains(earlier),
                        "{gap}: {earlier} at {now:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn reinsert_returns_false_and_extends_ttl() {
        let mut set = ExpiringSet::new(seconds(10));
        for second in [0, 6, 12, 18, 24] {
            assert_eq!(set.insert(seconds(second), 1), second == 0);
        }
        assert!(set.insert(seconds(60), 1));
    }
}
