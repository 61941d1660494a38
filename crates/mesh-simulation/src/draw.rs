use std::fmt::Display;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use siphasher::sip::SipHasher13;

/// Chance that follows from a seed.
#[derive(Debug, Clone)]
pub struct Draw(StdRng);

impl Draw {
    /// What follows from this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    /// What follows from a seed and a name: apart from what follows from it and other names, and the same
    /// whatever was drawn before.
    pub(crate) fn of(seed: u64, name: impl Display) -> Self {
        Self::new(seed_of(seed, name))
    }

    /// 64 bits.
    pub fn bits(&mut self) -> u64 {
        self.0.random()
    }

    /// 0 to less than `end`; 0 where that is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        if end == 0 { 0 } else { self.0.random_range(0..end) }
    }

    /// 0 to less than 1.
    pub fn part(&mut self) -> f64 {
        self.0.random()
    }

    /// Whether it is one of those `rate` of 1.
    pub fn chance(&mut self, rate: f64) -> bool {
        self.part() < rate
    }

    /// From `least` to `most`, in whole microseconds.
    pub fn span(&mut self, least: Duration, most: Duration) -> Duration {
        let width = most.saturating_sub(least).as_micros();
        let width = u64::try_from(width).unwrap_or(u64::MAX - 1);
        least.saturating_add(Duration::from_micros(self.below(width + 1)))
    }
}

/// Derives a platform-independent seed for the named component.
pub(crate) fn seed_of(seed: u64, name: impl Display) -> u64 {
    SipHasher13::new_with_keys(seed, 0).hash(name.to_string().as_bytes())
}
