use std::collections::HashSet;
use std::time::Duration;

/// Numbers, each remembered for a span and not much longer: what can matter no more is forgotten,
/// so that a long run needs no more memory than a busy one.
#[derive(Debug)]
pub(crate) struct Recent {
    half: Duration,
    /// When the newest set was begun.
    begun: Duration,
    /// From the newest to the oldest, each of half the span.
    sets: [HashSet<u64>; 3],
}

impl Recent {
    /// Remembers each for that long at least.
    pub(crate) fn of(span: Duration) -> Self {
        Self { half: span / 2, begun: Duration::ZERO, sets: Default::default() }
    }

    /// Remembers it, anew if it was known; `false`: it was.
    pub(crate) fn insert(&mut self, now: Duration, number: u64) -> bool {
        self.age(now);
        let [newest, older @ ..] = &mut self.sets;
        let was_older = older.iter_mut().any(|set| !set.is_empty() && set.remove(&number));
        newest.insert(number) && !was_older
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.sets.iter().any(|set| set.contains(&number))
    }

    fn age(&mut self, now: Duration) {
        let Some(passed) = now.checked_sub(self.begun).filter(|passed| *passed >= self.half) else {
            return;
        };
        self.sets.rotate_right(1);
        self.sets[0] = HashSet::default();
        if passed >= self.half * 2 {
            // Nothing came for so long that the next set is over as well.
            self.sets.rotate_right(1);
            self.sets[0] = HashSet::default();
        }
        if passed >= self.half * 3 {
            self.sets[2] = HashSet::default();
        }
        self.begun = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn each_is_remembered_for_its_span_and_not_much_longer() {
        for gap in 1..40 {
            let mut recent = Recent::of(seconds(10));
            for number in 0..100 {
                let now = seconds(number * gap);
                assert!(recent.insert(now, number));
                for before in 0..=number {
                    let age = (number - before) * gap;
                    assert!(age >= 10 || recent.contains(before), "{gap}: {before} at {now:?}");
                    assert!(
                        age < 3 * (5 + gap) || !recent.contains(before),
                        "{gap}: {before} at {now:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn what_comes_again_is_told_and_remembered_anew() {
        let mut recent = Recent::of(seconds(10));
        for second in [0, 6, 12, 18, 24] {
            assert_eq!(recent.insert(seconds(second), 1), second == 0);
        }
        assert!(recent.insert(seconds(60), 1));
    }
}
