use std::fmt::Display;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use siphasher::sip::SipHasher13;

/// A seeded random number generator.
#[derive(Debug, Clone)]
pub struct Rng(Xoshiro256PlusPlus);

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// Creates the generator of a named component. Its sequence is independent of other components.
    pub(crate) fn for_name(seed: u64, name: impl Display) -> Self {
        Self::new(derive_seed(seed, name))
    }

    /// Returns a number in `0..end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        if end == 0 { 0 } else { self.0.random_range(0..end) }
    }

    /// Returns a number in `0.0..1.0`.
    pub fn next_f64(&mut self) -> f64 {
        self.0.random()
    }

    /// Returns `true` with the given probability.
    pub fn chance(&mut self, probability: f64) -> bool {
        self.next_f64() < probability
    }

    /// Returns a duration in `min..=max`, in steps of one microsecond.
    pub fn duration_between(&mut self, min: Duration, max: Duration) -> Duration {
        let width = max.saturating_sub(min).as_micros();
        let width = u64::try_from(width).unwrap_or(u64::MAX - 1);
        min.saturating_add(Duration::from_micros(self.below(width + 1)))
    }
}

/// Derives a platform-independent seed for the named component.
pub(crate) fn derive_seed(seed: u64, name: impl Display) -> u64 {
    SipHasher13::new_with_keys(seed, 0).hash(name.to_string().as_bytes())
}
